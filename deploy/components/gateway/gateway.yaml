apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: zoofleet
spec:
  gatewayClassName: example # yours: kubectl get gatewayclasses
  listeners:
    - name: grpc
      protocol: HTTPS
      port: 443
      hostname: zoofleet.example.com
      tls:
        mode: Terminate
        certificateRefs:
          - name: zoofleet-gateway
---
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata:
  name: zoofleet
spec:
  parentRefs:
    - name: zoofleet
  hostnames: [zoofleet.example.com]
  rules:
    # What clients need. Workers register within the cluster only.
    - matches:
        - method: {service: zoofleet.v1.Jobs}
        - method: {service: zoofleet.v1.Vision}
        - method: {service: zoofleet.v1.Models}
        - method: {service: zoofleet.v1.DeadLetters}
        - method: {service: zoofleet.v1.Weights}
        - method: {service: zoofleet.v1.Streams}
        - method: {service: zoofleet.v1.Fleet, method: GetWorker}
        - method: {service: zoofleet.v1.Fleet, method: ListWorkers}
        - method: {service: inference.GRPCInferenceService}
        - method: {service: grpc.health.v1.Health}
      backendRefs:
        - name: zoofleet
          port: 50051
