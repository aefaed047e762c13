# Envoy Gateway ends calls after 15 seconds, and a GRPCRoute has no field to change that. Not tested.
apiVersion: gateway.envoyproxy.io/v1alpha1
kind: BackendTrafficPolicy
metadata:
  name: zoofleet
  namespace: zoofleet
spec:
  targetRefs:
    - {group: gateway.networking.k8s.io, kind: GRPCRoute, name: zoofleet}
  timeout:
    http: {requestTimeout: 0s, maxStreamDuration: 0s, streamIdleTimeout: 0s}
---
# By default, it also limits an upload to 64 KiB per round trip. Use the name and namespace of your Gateway.
apiVersion: gateway.envoyproxy.io/v1alpha1
kind: ClientTrafficPolicy
metadata:
  name: zoofleet
  namespace: zoofleet
spec:
  targetRefs:
    - {group: gateway.networking.k8s.io, kind: Gateway, name: zoofleet}
  http2: {initialStreamWindowSize: 8Mi, initialConnectionWindowSize: 32Mi}
