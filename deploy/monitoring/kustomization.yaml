# The alert rules and the dashboard as ConfigMaps. Grafana's dashboard sidecar looks for the label.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: borough
configMapGenerator:
  - name: borough-alerts
    files: [alerts.yaml]
  - name: borough-dashboard
    files: [borough.json]
    options:
      disableNameSuffixHash: true
      labels: {grafana_dashboard: "1"}
