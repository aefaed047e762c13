# As many workers as the work needs, by a HorizontalPodAutoscaler on a metric of Prometheus, where there is no KEDA. One worker
# at least stays. It needs ../monitoring, and the Prometheus adapter with the rule in prometheus-adapter.yaml.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [autoscaler.yaml]
configMapGenerator:
  - name: zoofleet-scheduler
    behavior: merge
    # New workers find items at once. Videos count only once they are in this window.
    literals: [ZOOFLEET_MANIFEST_WINDOW=100000]
patches:
  # The number of replicas is the autoscaler's: applying the manifests again must not change it.
  - target: {kind: Deployment, name: zoofleet-worker}
    patch: |
      - {op: add, path: /spec/replicas, value: 1} # ../keda may have removed it
      - {op: remove, path: /spec/replicas}
  # It replaces ../keda in an overlay that has it.
  - target: {kind: ScaledObject}
    patch: &delete |
      $patch: delete
      kind: Any
      metadata: {name: any}
  - target: {name: "zoofleet-(scheduler-)?keda"}
    patch: *delete
  - target: {kind: ConfigMap, name: zoofleet-checks}
    patch: |
      - {op: add, path: /data/gateway-requires-tokens-which-keda-cannot-send, value: ""}
