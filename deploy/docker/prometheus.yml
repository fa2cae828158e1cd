global:
  scrape_interval: 10s
  evaluation_interval: 10s

rule_files: [alerts.yaml]

scrape_configs:
  - job_name: borough-node
    static_configs:
      - targets: ["node-1:7071", "node-2:7071", "node-3:7071"]
  - job_name: borough-router
    static_configs:
      - targets: ["router-1:8080", "router-2:8080"]
