# Denies Zoofleet's pods all traffic but DNS. The other policies add what each component needs.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: zoofleet-default
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: zoofleet
  policyTypes: [Ingress, Egress]
  egress:
    - ports: # name servers, which some clusters have on each node and not in a pod
        - {protocol: UDP, port: 53}
        - {protocol: TCP, port: 53}
---
# Clients are the pods of this namespace, and those of namespaces with the label zoofleet-clients=allowed.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: zoofleet-scheduler
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: zoofleet
      app.kubernetes.io/component: scheduler
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector: {}
        - namespaceSelector:
            matchLabels:
              zoofleet-clients: allowed
      ports:
        - {protocol: TCP, port: 50051}
        - {protocol: TCP, port: 50080}
  egress:
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: zoofleet
              app.kubernetes.io/component: worker
      ports:
        - {protocol: TCP, port: 50052}
    # Manifests, outputs and the blob store, in buckets.
    - ports:
        - {protocol: TCP, port: 443}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: zoofleet-worker
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: zoofleet
      app.kubernetes.io/component: worker
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: zoofleet
              app.kubernetes.io/component: scheduler
      ports:
        - {protocol: TCP, port: 50052}
  egress:
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: zoofleet
              app.kubernetes.io/component: scheduler
      ports:
        - {protocol: TCP, port: 50051}
    # Weights, and media at URIs.
    - ports:
        - {protocol: TCP, port: 443}
