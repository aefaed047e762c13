# An authority of our own, which signs for this namespace only.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: zoofleet-root
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: zoofleet-ca
spec:
  isCA: true
  commonName: zoofleet
  secretName: zoofleet-ca
  duration: 87600h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never} # a new key would invalidate all certificates
  issuerRef: {name: zoofleet-root, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: zoofleet
spec:
  ca:
    secretName: zoofleet-ca
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: zoofleet-scheduler
spec:
  secretName: zoofleet-scheduler-tls
  dnsNames:
    - zoofleet-scheduler # who it is, in the file `callers`
    - zoofleet
    - zoofleet.zoofleet
    - zoofleet.zoofleet.svc
    - zoofleet.zoofleet.svc.cluster.local
    - zoofleet-schedulers
    - zoofleet-schedulers.zoofleet
    - zoofleet-schedulers.zoofleet.svc
    - zoofleet-schedulers.zoofleet.svc.cluster.local
  usages: [server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {name: zoofleet, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: zoofleet-worker
spec:
  secretName: zoofleet-worker-tls
  dnsNames: [zoofleet-worker]
  usages: [server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {name: zoofleet, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: zoofleet-deletion-cost # for ../deletion-cost
spec:
  secretName: zoofleet-deletion-cost-tls
  dnsNames: [zoofleet-deletion-cost]
  usages: [client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {name: zoofleet, kind: Issuer}
