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
