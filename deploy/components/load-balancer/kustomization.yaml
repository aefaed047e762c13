# An address outside of the cluster, at which the schedulers themselves end TLS and ask for certificates: for overlays with ../tls.
# Add its DNS name to the schedulers' Certificate.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [service.yaml]
patches:
  - target: {kind: ConfigMap, name: zoofleet-checks}
    patch: |
      - {op: remove, path: /data/load-balancer-is-unauthenticated-unless-tls-comes-first}
