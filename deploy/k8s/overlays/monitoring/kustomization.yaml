# The tls overlay, a Prometheus server with the alert rules, and the Grafana dashboard as a ConfigMap.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../tls, ../../../monitoring, server.yaml]
configMapGenerator:
  - {name: borough-prometheus, namespace: borough, files: [prometheus.yml]}
