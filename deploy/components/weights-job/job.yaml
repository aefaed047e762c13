apiVersion: batch/v1
kind: Job
metadata:
  name: zoofleet-weights
  labels:
    app.kubernetes.io/component: weights
spec:
  backoffLimit: 3 # it goes on where it ended
  activeDeadlineSeconds: 3600
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels:
        app.kubernetes.io/name: zoofleet
        app.kubernetes.io/component: weights
    spec:
      serviceAccountName: zoofleet-worker
      automountServiceAccountToken: false
      enableServiceLinks: false
      restartPolicy: Never
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: weights
          image: zoofleet-worker
          args: [models, pull, resnet50, fasterrcnn_resnet50_fpn_v2]
          env:
            - name: ZOOFLEET_WEIGHTS_MIRROR
              valueFrom:
                configMapKeyRef: {name: zoofleet-weights, key: ZOOFLEET_WEIGHTS_MIRROR, optional: true}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests: {cpu: 100m, memory: 512Mi}
            limits: {cpu: "1", memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: tmp
              mountPath: /tmp
            - name: weights
              mountPath: /cache/torch/hub/checkpoints
      volumes:
        - name: tmp
          emptyDir:
            sizeLimit: 1Gi
        - name: weights
          persistentVolumeClaim:
            claimName: zoofleet-weights
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: zoofleet-weights
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: zoofleet
      app.kubernetes.io/component: weights
  policyTypes: [Ingress, Egress]
  egress:
    - ports:
        - {protocol: TCP, port: 443}
