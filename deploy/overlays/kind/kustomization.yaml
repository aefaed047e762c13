# A cluster on one machine (kind, minikube), with images that were built there:
#   kind load docker-image zoofleet-scheduler:dev zoofleet-worker:dev
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: zoofleet
resources: [../../base]
components:
  - ../../components/redis
  - ../../components/insecure
images:
  - {name: zoofleet-scheduler, newTag: dev}
  - {name: zoofleet-worker, newTag: dev}
replicas:
  - {name: zoofleet-scheduler, count: 1}
  - {name: zoofleet-worker, count: 1}
patches:
  - target: {kind: Deployment, name: zoofleet-worker}
    patch: |
      - op: replace
        path: /spec/template/spec/containers/0/resources
        value:
          requests: {cpu: "1", memory: 2Gi, ephemeral-storage: 1Gi}
          limits: {cpu: "2", memory: 4Gi}
