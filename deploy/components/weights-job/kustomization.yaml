# Fills the volume of ../weights-cache before workers need it. The overlay says which models, by their names in `zoofleet models
# list`. A job that has run is gone after an hour; to fetch others before that, delete it first. List it after ../weights-mirror.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [job.yaml]
# A Job is immutable, so it cannot refer to the workers' ConfigMap, whose name changes with each setting. It gets a copy.
configMapGenerator:
  - name: zoofleet-weights
    literals: [COPIED=below]
    options:
      disableNameSuffixHash: true
replacements:
  - source: {kind: ConfigMap, name: zoofleet-worker, fieldPath: data}
    targets:
      - select: {kind: ConfigMap, name: zoofleet-weights}
        fieldPaths: [data]
  - source: {kind: Deployment, name: zoofleet-worker, fieldPath: spec.template.spec.containers.0.image}
    targets:
      - select: {kind: Job, name: zoofleet-weights}
        fieldPaths: [spec.template.spec.containers.0.image]
