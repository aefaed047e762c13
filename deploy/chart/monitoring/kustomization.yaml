# The chart and ../../components/monitoring share these files. They are here because Helm reads only its own folder.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [rules.yaml]
configMapGenerator:
  - name: zoofleet-dashboards
    files:
      - dashboards/zoofleet-queue.json
      - dashboards/zoofleet-tenants.json
      - dashboards/zoofleet-video.json
      - dashboards/zoofleet-workers.json
    options:
      labels:
        grafana_dashboard: "1" # Grafana's sidecar loads ConfigMaps with this label
