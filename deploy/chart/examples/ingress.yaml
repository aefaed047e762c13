# Published through ingress-nginx, which is retired: prefer gateway.yaml or traefik.yaml.
# Needs the Secrets zoofleet-tokens (docs/kubernetes.md) and zoofleet-example-com.
tokens:
  existingSecret: zoofleet-tokens
ingress:
  enabled: true
  className: nginx
  host: zoofleet.example.com
  tlsSecret: zoofleet-example-com
