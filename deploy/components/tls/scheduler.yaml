apiVersion: apps/v1
kind: Deployment
metadata:
  name: zoofleet-scheduler
spec:
  template:
    spec:
      containers:
        - name: scheduler
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: callers, mountPath: /callers, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: zoofleet-scheduler-tls, defaultMode: 0440}
        - name: callers
          configMap: {name: zoofleet-callers}
