# Workers with a GPU each. The overlay names the image zoofleet-worker-cuda for them. Where no node has a GPU that is free,
# they stay Pending, and their events say so.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: zoofleet-worker
    behavior: merge
    literals: ["ZOOFLEET_DEVICE=cuda:0"] # not auto: without its GPU the worker ends and says why
patches:
  - target: {kind: Deployment, name: zoofleet-worker}
    patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: zoofleet-worker
      spec:
        strategy: # a new pod would wait for a GPU that the old one has
          rollingUpdate: {maxUnavailable: 1, maxSurge: 0}
        template:
          spec:
            tolerations:
              - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
            containers:
              - name: worker
                resources:
                  requests: {cpu: "15", memory: 32Gi}
                  limits: {cpu: "15", memory: 32Gi, nvidia.com/gpu: "1"}
  # After ../keda: work that only CPUs can run does not start GPU workers.
  - target: {kind: ScaledObject, name: zoofleet-worker}
    patch: |
      - {op: add, path: /spec/triggers/0/metadata/device, value: cuda}
