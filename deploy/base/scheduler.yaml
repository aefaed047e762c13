apiVersion: v1
kind: ServiceAccount
metadata:
  name: zoofleet-scheduler
automountServiceAccountToken: false
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: zoofleet-scheduler
  labels:
    app.kubernetes.io/component: scheduler
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: zoofleet
      app.kubernetes.io/component: scheduler
  strategy:
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
  template:
    metadata:
      labels:
        app.kubernetes.io/name: zoofleet
        app.kubernetes.io/component: scheduler
    spec:
      serviceAccountName: zoofleet-scheduler
      automountServiceAccountToken: false
      enableServiceLinks: false
      # The preStop pause, ZOOFLEET_SHUTDOWN_GRACE, and what it takes to end after that.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - &spread
          maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: zoofleet
              app.kubernetes.io/component: scheduler
        - <<: *spread
          topologyKey: topology.kubernetes.io/zone
      containers:
        - name: scheduler
          image: zoofleet-scheduler
          args: [scheduler]
          terminationMessagePolicy: FallbackToLogsOnError # `kubectl describe pod` says why it ended
          envFrom:
            - configMapRef:
                name: zoofleet-scheduler
          env:
            - name: ZOOFLEET_SHUTDOWN_GRACE
              value: "10"
          ports:
            - name: grpc
              containerPort: 50051
            - name: status
              containerPort: 50080
          # `liveness` is SERVING from the start: without Redis a restart would change nothing. The name "" is SERVING
          # once Redis has answered, and stays so, since interactive calls go on without it.
          startupProbe:
            grpc: {port: 50051, service: liveness}
            periodSeconds: 2
            failureThreshold: 30
          readinessProbe:
            grpc: {port: 50051}
            periodSeconds: 5
            timeoutSeconds: 3
          livenessProbe:
            grpc: {port: 50051, service: liveness}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          lifecycle:
            preStop:
              sleep:
                seconds: 5 # until clients and proxies know that it goes
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {cpu: "2", memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: tmp
          emptyDir:
            sizeLimit: 1Gi
---
# One address, for what balances no load by itself.
apiVersion: v1
kind: Service
metadata:
  name: zoofleet
  labels:
    app.kubernetes.io/component: scheduler
spec:
  selector:
    app.kubernetes.io/name: zoofleet
    app.kubernetes.io/component: scheduler
  ports:
    - name: grpc
      port: 50051
      targetPort: grpc
      appProtocol: kubernetes.io/h2c
    - name: status # the status page, for browsers
      port: 50080
      targetPort: status
---
# All addresses, for gRPC clients that go round robin: dns:///zoofleet-schedulers.zoofleet:50051
apiVersion: v1
kind: Service
metadata:
  name: zoofleet-schedulers
  labels:
    app.kubernetes.io/component: scheduler
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: zoofleet
    app.kubernetes.io/component: scheduler
  ports:
    - name: grpc
      port: 50051
      targetPort: grpc
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: zoofleet-scheduler
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: zoofleet
      app.kubernetes.io/component: scheduler
