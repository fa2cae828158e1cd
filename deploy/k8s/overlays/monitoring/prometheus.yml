global:
  scrape_interval: 10s
  evaluation_interval: 10s

rule_files: [/etc/borough/rules/alerts.yaml]

# Headless services list their pods in DNS, so Prometheus needs no access to the Kubernetes API.
scrape_configs:
  - job_name: borough-node
    dns_sd_configs:
      # SRV records give the pods' names, which stay the same after a restart.
      - {names: [_admin._tcp.borough-node.borough.svc], type: SRV}
    relabel_configs:
      - {source_labels: [__address__], regex: '([^.]+)\..*', target_label: instance}
  - job_name: borough-router
    scheme: https
    tls_config: {ca_file: /etc/borough/tls/ca.crt, server_name: router.borough.internal}
    dns_sd_configs:
      - {names: [borough-router.borough.svc], type: A, port: 8080}
