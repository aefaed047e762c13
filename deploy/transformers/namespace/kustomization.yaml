# For an overlay with another `namespace:`. List this folder under `transformers:`, which run after the namespace is set.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [replacements.yaml]
