# A Prometheus configuration for members and gateways that serve their metrics on port 2381. That is
# `--listen-metrics-urls http://0.0.0.0:2381` for kv_etcd, and `--http 0.0.0.0:2381` for kvstore and kv_gateway.
# Keep the job names, because alerts.yml and dashboard.json select them.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: kvstore
    static_configs:
      # Repeat this entry for each cluster. The label `namespace` tells clusters apart, and is optional if there is only one.
      - targets: ["10.0.0.1:2381", "10.0.0.2:2381", "10.0.0.3:2381"]
        labels: { namespace: prod }

  # Omit this job if you run no gateway.
  - job_name: kvstore-gateway
    static_configs:
      - targets: ["10.0.0.5:2381"]
        labels: { namespace: prod }
