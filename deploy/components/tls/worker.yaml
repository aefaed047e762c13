apiVersion: apps/v1
kind: Deployment
metadata:
  name: zoofleet-worker
spec:
  template:
    spec:
      containers:
        - name: worker
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: callers, mountPath: /callers, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: zoofleet-worker-tls, defaultMode: 0440}
        - name: callers
          configMap: {name: zoofleet-callers}
