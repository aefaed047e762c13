# Where workers become fewer, Kubernetes stops those first that have the least to lose: the fewest items in their hands, then
# the fewest loaded models. Each minute a job tells it. Its service account is the only one with a token, and may list and
# patch the pods of this namespace.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [account.yaml, cronjob.yaml]
replacements: # the image and tag that the overlay chose
  - source: {kind: Deployment, name: zoofleet-scheduler, fieldPath: spec.template.spec.containers.0.image}
    targets:
      - select: {kind: CronJob, name: zoofleet-deletion-cost}
        fieldPaths: [spec.jobTemplate.spec.template.spec.containers.0.image]
