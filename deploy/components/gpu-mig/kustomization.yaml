# Workers with a part of a GPU each, which has its own memory and its own faults (MIG: A100, H100 and newer). Take it after
# ../gpu. The nodes' GPUs must be cut up, and NVIDIA's device plugin must run with migStrategy `mixed`.
# The profile depends on the card: 1g.10gb with 80 GB, 1g.5gb with 40 GB. `kubectl describe node` lists those that a node offers;
# for another one, move the limit again in your overlay.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: Deployment, name: zoofleet-worker}
    patch: |
      - op: move
        from: /spec/template/spec/containers/0/resources/limits/nvidia.com~1gpu
        path: /spec/template/spec/containers/0/resources/limits/nvidia.com~1mig-1g.10gb
      - {op: replace, path: /spec/template/spec/containers/0/resources/requests/cpu, value: "2"}
      - {op: replace, path: /spec/template/spec/containers/0/resources/requests/memory, value: 8Gi}
      - {op: replace, path: /spec/template/spec/containers/0/resources/limits/cpu, value: "2"}
      - {op: replace, path: /spec/template/spec/containers/0/resources/limits/memory, value: 8Gi}
