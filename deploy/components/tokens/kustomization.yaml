# Authentication by tokens, where a gateway or a service mesh provides TLS. Use it instead of ../tls, and after ../deletion-cost.
# KEDA cannot send a token, so scale with ../hpa. Create the Secret zoofleet-tokens (docs/security.md) with the keys
#   tokens         the hashes of all tokens, with their tenants and roles
#   cluster.token  the cluster's own token, listed there with the tenant zoofleet and the roles worker,read
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: zoofleet-scheduler
    behavior: merge
    literals: &settings
      - ZOOFLEET_INSECURE=1 # no TLS within the cluster; tokens are still required
      - ZOOFLEET_TOKENS_FILE=/tokens/tokens
      - ZOOFLEET_TOKEN_FILE=/tokens/cluster.token
  - name: zoofleet-worker
    behavior: merge
    literals: *settings
patches:
  - target: {kind: Deployment, name: zoofleet-(scheduler|worker)}
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/-
        value: {name: tokens, mountPath: /tokens, readOnly: true}
      - op: add
        path: /spec/template/spec/volumes/-
        value: {name: tokens, secret: {secretName: zoofleet-tokens, defaultMode: 0440}}
  - target: {kind: CronJob, name: zoofleet-deletion-cost}
    patch: |
      - op: add
        path: /spec/jobTemplate/spec/template/spec/containers/0/volumeMounts/-
        value: {name: tokens, mountPath: /tokens, readOnly: true}
      - op: add
        path: /spec/jobTemplate/spec/template/spec/volumes/-
        value: {name: tokens, secret: {secretName: zoofleet-tokens, defaultMode: 0440}}
