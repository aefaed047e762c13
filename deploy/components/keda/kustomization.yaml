# As many workers as the work needs, none where there is none: KEDA asks the schedulers (docs/kubernetes.md, Scaling).
# It needs KEDA 2.20 or newer: older versions keep using their first client certificate after it has expired.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [scaledobject.yaml, network.yaml]
configMapGenerator:
  - name: zoofleet-scheduler
    behavior: merge
    # New workers find items at once. Videos count only once they are in this window.
    literals: [ZOOFLEET_MANIFEST_WINDOW=100000]
patches:
  # The number of replicas is KEDA's: applying the manifests again must not change it.
  - target: {kind: Deployment, name: zoofleet-worker}
    patch: |
      - op: remove
        path: /spec/replicas
  - target: {kind: ConfigMap, name: zoofleet-checks}
    patch: |
      - {op: remove, path: /data/gateway-requires-tokens-which-keda-cannot-send}
