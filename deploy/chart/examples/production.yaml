# Needs cert-manager, KEDA, the Prometheus operator, a bucket, and the Secret zoofleet-redis for your own Redis.
scheduler:
  replicas: 3
  settings:
    ZOOFLEET_SCHEDULER_URI_PREFIXES: [s3://acme-photos/]
    ZOOFLEET_OUTPUT_PREFIXES: [s3://acme-results/]
worker:
  settings:
    ZOOFLEET_URI_PREFIXES: [s3://acme-photos/]
tls:
  issuer: cert-manager
clients:
  uploader: {tenant: acme, roles: [submit, read]}
redis:
  embedded: false
  existingSecret: zoofleet-redis
blobStore:
  uri: s3://acme-zoofleet/store
keda:
  enabled: true
deletionCost:
  enabled: true
monitoring:
  enabled: true
  labels: {release: kube-prometheus-stack}
networkPolicy:
  cloudIdentity: true
