# Several workers on one GPU, which take turns (time slicing). Take it after ../gpu, for small models that leave a GPU idle.
# All workers of a GPU go down with it. NVIDIA's device plugin must give each GPU out as often as
# ZOOFLEET_DEVICE_SHARERS says:
#   sharing: {timeSlicing: {renameByDefault: true, resources: [{name: nvidia.com/gpu, replicas: 4}]}}
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: zoofleet-worker
    behavior: merge
    literals:
      - ZOOFLEET_DEVICE_SHARERS=4 # each may use a quarter of the GPU's memory
      - ZOOFLEET_HOST_OFFLOAD_BYTES=2500000000 # 30 % of the pod's limit, which it does not share
patches:
  - target: {kind: Deployment, name: zoofleet-worker}
    patch: |
      - op: move
        from: /spec/template/spec/containers/0/resources/limits/nvidia.com~1gpu
        path: /spec/template/spec/containers/0/resources/limits/nvidia.com~1gpu.shared
      - {op: replace, path: /spec/template/spec/containers/0/resources/requests/cpu, value: "2"}
      - {op: replace, path: /spec/template/spec/containers/0/resources/requests/memory, value: 8Gi}
      - {op: replace, path: /spec/template/spec/containers/0/resources/limits/cpu, value: "2"}
      - {op: replace, path: /spec/template/spec/containers/0/resources/limits/memory, value: 8Gi}
