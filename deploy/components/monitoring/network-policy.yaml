# Lets Prometheus, wherever it runs, reach the metrics and nothing else.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: zoofleet-metrics
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: zoofleet
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector: {}
          podSelector:
            matchLabels:
              app.kubernetes.io/name: prometheus
      ports:
        - {protocol: TCP, port: metrics}
