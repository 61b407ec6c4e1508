# Scrape jobs for a site that keeps the alerts that it used with etcd. Those select each job whose name contains "etcd".
# docs/operating/alerts.md says which of them apply.
scrape_configs:
  # Point your existing job at the gateways.
  - job_name: etcd
    static_configs:
      - targets: ["10.0.0.5:2381"]

  # The gateways stay up when nodes die, so the alerts about members and their disks need this job.
  - job_name: etcd-nodes
    static_configs:
      - targets: ["10.0.0.1:9101", "10.0.0.2:9101", "10.0.0.3:9101"]
    metric_relabel_configs:
      - source_labels: [__name__]
        regex: kvstore_log_sync_duration_seconds_(.+)
        target_label: __name__
        replacement: etcd_disk_wal_fsync_duration_seconds_$1
      - source_labels: [__name__]
        regex: kvstore_peer_(.+)
        target_label: __name__
        replacement: etcd_network_peer_$1
      - source_labels: [member]
        target_label: To
      # etcd's dashboard shows one job at a time, so these series join the gateways' job.
      - source_labels: [__name__]
        regex: etcd_.+
        target_label: job
        replacement: etcd
      # The job `kvstore` collects the rest, and a second series would trigger kvstore's alerts twice.
      - source_labels: [__name__]
        regex: etcd_.+|process_.+
        action: keep
