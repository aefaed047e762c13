# A small cluster on one machine, with images from `kind load docker-image zoofleet-scheduler:dev zoofleet-worker:dev`.
image:
  tag: dev
scheduler:
  replicas: 1
worker:
  resources:
    requests: {cpu: "1", memory: 2Gi, ephemeral-storage: 1Gi}
    limits: {cpu: "2", memory: 4Gi}
