apiVersion: batch/v1
kind: CronJob
metadata:
  name: zoofleet-deletion-cost
  labels:
    app.kubernetes.io/component: deletion-cost
spec:
  schedule: "* * * * *"
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 1
  jobTemplate:
    spec:
      backoffLimit: 0 # the next minute brings another
      activeDeadlineSeconds: 55
      template:
        metadata:
          labels:
            app.kubernetes.io/name: zoofleet
            app.kubernetes.io/component: deletion-cost
        spec:
          serviceAccountName: zoofleet-deletion-cost
          automountServiceAccountToken: true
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
            - name: deletion-cost
              image: zoofleet-scheduler
              args: [workers, deletion-costs]
              envFrom:
                - configMapRef:
                    name: zoofleet-worker # with ../tls it says where the certificate is
              env:
                - name: ZOOFLEET_ADDRESS
                  value: zoofleet:50051
              terminationMessagePolicy: FallbackToLogsOnError
              resources:
                requests: {cpu: 50m, memory: 128Mi}
                limits: {cpu: "1", memory: 256Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
              volumeMounts:
                - {name: tls, mountPath: /tls, readOnly: true}
          volumes:
            - name: tls
              secret: {secretName: zoofleet-deletion-cost-tls, defaultMode: 0440, optional: true}
