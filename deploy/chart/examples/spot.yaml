# One worker on a regular node, and a pool on spot nodes that grows with the queue. A preempted worker's items are requeued.
# Give the spot nodes the label spot=true and the taint spot=true:NoSchedule, which keeps schedulers and Redis off them.
keda:
  enabled: true
defaultPool: spot
pools:
  default:
    autoscaling: {enabled: false}
  spot:
    autoscaling: {maxReplicas: 40}
    settings:
      ZOOFLEET_GRACE: 10 # GKE gives pods about 15 seconds
    nodeSelector: {spot: "true"}
    tolerations:
      - {key: spot, operator: Exists, effect: NoSchedule}
      - {key: kubernetes.azure.com/scalesetpriority, value: spot, effect: NoSchedule} # AKS adds this taint
