# One address outside of the cluster, by the Gateway API. The gateway ends TLS with the certificate in the Secret
# zoofleet-gateway, and speaks to the schedulers without it. Give the namespace of its proxies the label zoofleet-clients=allowed.
# It includes ../tokens, so that callers must authenticate. With Envoy Gateway, also apply envoy-gateway.yaml.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [gateway.yaml]
components: [../tokens]
patches:
  - target: {kind: ConfigMap, name: zoofleet-checks}
    patch: |
      - {op: remove, path: /data/gateway-terminates-tls-and-cannot-be-combined-with-tls}
      - {op: remove, path: /data/gateway-requires-tokens-which-keda-cannot-send}
