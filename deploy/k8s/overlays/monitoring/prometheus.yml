global:
  scrape_interval: 10s
  evaluation_interval: 10s

rule_files: [/etc/borough/rules/alerts.yaml]

# Headless services list their pods in DNS, so Prometheus needs no access to the Kubernetes API.
scrape_configs:
  - job_name: borough-node
    dns_sd_configs:
      - {names: [borough-node.borough.svc], type: A, port: 7071}
  - job_name: borough-router
    scheme: https
    tls_config: {ca_file: /etc/borough/tls/ca.crt, server_name: router.borough.internal}
    dns_sd_configs:
      - {names: [borough-router.borough.svc], type: A, port: 8080}
