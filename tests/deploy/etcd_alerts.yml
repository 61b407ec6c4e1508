# Rules like those that users of etcd have, with its metric names and labels. They fire without a delay.
groups:
  - name: etcd
    rules:
      - alert: EtcdNoLeader
        expr: etcd_server_has_leader{job=~".*etcd.*"} == 0
      - alert: EtcdMembersDown
        expr: count by (job) (up{job=~".*etcd.*"} == 0)
      - alert: EtcdInsufficientMembers
        expr: avg by (job) (up{job=~".*etcd.*"}) <= 0.5
      - alert: EtcdFailedRequests
        expr: |
          sum by (grpc_service, grpc_method) (rate(grpc_server_handled_total{job=~".*etcd.*", grpc_code=~"Unknown|Unavailable|DeadlineExceeded"}[5m]))
          / sum by (grpc_service, grpc_method) (rate(grpc_server_handled_total{job=~".*etcd.*"}[5m])) > 0.05
      - alert: EtcdSlowRequests
        expr: histogram_quantile(0.99, rate(grpc_server_handling_seconds_bucket{job=~".*etcd.*", grpc_type="unary"}[5m])) > 0.15
      - alert: EtcdFailedProposals
        expr: increase(etcd_server_proposals_failed_total{job=~".*etcd.*"}[5m]) > 0
      # The thresholds of the rules below are out of reach, however slow the machine is. The test checks their data.
      - alert: EtcdLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total{job=~".*etcd.*"}[5m]) > 1000
      - alert: EtcdSlowFsync
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*etcd.*"}[5m])) > 60
      - alert: EtcdSlowPeers
        expr: histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket{job="etcd", To=~".+"}[5m])) > 60
      - alert: EtcdPeerTrafficIn
        expr: rate(etcd_network_peer_received_bytes_total{job="etcd"}[5m]) > 1000000000000
      - alert: EtcdPeerTrafficOut
        expr: rate(etcd_network_peer_sent_bytes_total{job="etcd"}[5m]) > 1000000000000
      - alert: EtcdClientTrafficIn
        expr: rate(etcd_network_client_grpc_received_bytes_total{job="etcd"}[5m]) > 1000000000000
      - alert: EtcdClientTrafficOut
        expr: rate(etcd_network_client_grpc_sent_bytes_total{job="etcd"}[5m]) > 1000000000000
      - alert: EtcdQuotaLowSpace
        expr: etcd_mvcc_db_total_size_in_bytes{job=~".*etcd.*"} / etcd_server_quota_backend_bytes{job=~".*etcd.*"} > 0.95
      - alert: EtcdOutOfDescriptors
        expr: process_open_fds{job=~".*etcd.*"} / process_max_fds{job=~".*etcd.*"} > 0.8
