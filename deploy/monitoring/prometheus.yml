# A Prometheus configuration for nodes that run with `--http 0.0.0.0:9101` and gateways that run with `--http 0.0.0.0:2381`.
# Keep the job names, because alerts.yml and dashboard.json select them.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: kvstore
    static_configs:
      # Repeat this entry for each cluster. The label `namespace` tells clusters apart, and is optional if there is only one.
      - targets: ["10.0.0.1:9101", "10.0.0.2:9101", "10.0.0.3:9101"]
        labels: { namespace: prod }

  # Omit this job if you run no gateway.
  - job_name: kvstore-gateway
    static_configs:
      - targets: ["10.0.0.5:2381"]
        labels: { namespace: prod }
