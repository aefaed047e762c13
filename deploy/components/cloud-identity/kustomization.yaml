# Lets schedulers and workers fetch bucket credentials with GKE Workload Identity or EKS Pod Identity.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: NetworkPolicy, name: zoofleet-(scheduler|worker)}
    patch: |
      - op: add
        path: /spec/egress/-
        value:
          to: [{ipBlock: {cidr: 169.254.169.252/32}}] # GKE
          ports: [{protocol: TCP, port: 988}]
      - op: add
        path: /spec/egress/-
        value:
          to:
            - ipBlock: {cidr: 169.254.169.254/32} # GKE with Dataplane V2
            - ipBlock: {cidr: 169.254.170.23/32} # EKS Pod Identity
            - ipBlock: {cidr: "fd00:ec2::23/128"}
          ports: [{protocol: TCP, port: 80}]
