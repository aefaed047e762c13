# Makes invalid combinations of components fail to render, with the reason. It is not sent to the cluster.
# Components that exclude each other both remove the same key. A component that needs another removes a key that the other adds.
apiVersion: v1
kind: ConfigMap
metadata:
  name: zoofleet-checks
  annotations:
    config.kubernetes.io/local-config: "true"
data:
  gateway-terminates-tls-and-cannot-be-combined-with-tls: ""
  gateway-requires-tokens-which-keda-cannot-send: ""
