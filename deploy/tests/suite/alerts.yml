# Input for `promtool test rules`. Each case lists all alerts that fire at any time, so an unexpected alert also fails it.
rule_files: [../../../docs/monitoring/alerts.yml]
evaluation_interval: 1m
tests:
  # Cluster y is just within each threshold. Its node has the same instance name, and must not hide the problems of x.
  - name: an unhealthy cluster triggers its alerts, and a healthy one beside it triggers none
    interval: 1m
    input_series:
      - { series: 'up{job="kvstore",namespace="x",instance="a"}', values: '1x60' }
      - { series: 'kvstore_has_leader{job="kvstore",namespace="x",instance="a"}', values: '0x60' }
      - { series: 'kvstore_data_directory_lost{job="kvstore",namespace="x",instance="a"}', values: '1x60' }
      - { series: 'kvstore_corruption_alarm{job="kvstore",namespace="x",instance="a"}', values: '1x60' }
      - { series: 'kvstore_cluster_conflict{job="kvstore",namespace="x",instance="a"}', values: '1x60' }
      - { series: 'kvstore_quarantines_total{job="kvstore",namespace="x",instance="a"}', values: '0x20 1x39' }
      - { series: 'kvstore_voters{job="kvstore",namespace="x",instance="a"}', values: '3x60' }
      - { series: 'kvstore_tolerated_failures{job="kvstore",namespace="x",instance="a"}', values: '0x60' }
      - { series: 'kvstore_is_joining{job="kvstore",namespace="x",instance="a"}', values: '1x60' }
      - { series: 'kvstore_elections_total{job="kvstore",namespace="x",instance="a",cause="timeout"}', values: '0+1x60' }
      - { series: 'kvstore_link_up{job="kvstore",namespace="x",instance="a",member="2"}', values: '0x60' }
      - { series: 'kvstore_link_up{job="kvstore",namespace="x",instance="a",member="3"}', values: '1x60' }
      - { series: 'kvstore_peer_port_blocked{job="kvstore",namespace="x",instance="a",member="2",address="b:2380"}', values: '1x60' }
      - { series: 'kvstore_member_lag_entries{job="kvstore",namespace="x",instance="a",member="3"}', values: '0+1000x60' }
      - { series: 'kvstore_certificate_expiry_timestamp_seconds{job="kvstore",namespace="x",instance="a"}', values: '2500000x60' }
      - { series: 'kvstore_commit_duration_seconds_bucket{job="kvstore",namespace="x",instance="a",le="0.1"}', values: '0+90x60' }
      - { series: 'kvstore_commit_duration_seconds_bucket{job="kvstore",namespace="x",instance="a",le="0.2"}', values: '0+100x60' }
      - { series: 'kvstore_commit_duration_seconds_bucket{job="kvstore",namespace="x",instance="a",le="+Inf"}', values: '0+100x60' }
      - { series: 'kvstore_log_sync_duration_seconds_bucket{job="kvstore",namespace="x",instance="a",le="0.02"}', values: '0+90x60' }
      - { series: 'kvstore_log_sync_duration_seconds_bucket{job="kvstore",namespace="x",instance="a",le="0.05"}', values: '0+100x60' }
      - { series: 'kvstore_log_sync_duration_seconds_bucket{job="kvstore",namespace="x",instance="a",le="+Inf"}', values: '0+100x60' }
      - { series: 'kvstore_responses_total{job="kvstore",namespace="x",instance="a",result="busy"}', values: '0+20x60' }
      - { series: 'kvstore_responses_total{job="kvstore",namespace="x",instance="a",result="ok"}', values: '0+1000x60' }
      - { series: 'kvstore_bound_used{job="kvstore",namespace="x",instance="a",bound="watches"}', values: '81x60' }
      - { series: 'kvstore_bound_limit{job="kvstore",namespace="x",instance="a",bound="watches"}', values: '100x60' }
      - { series: 'kvstore_disk_free_bytes{job="kvstore",namespace="x",instance="a"}', values: '134217759x60' }
      - { series: 'kvstore_disk_reserve_bytes{job="kvstore",namespace="x",instance="a"}', values: '16x60' }
      - { series: 'kvstore_set_aside_bytes{job="kvstore",namespace="x",instance="a",command="rm -r old"}', values: '9x60' }
      - { series: 'process_resident_memory_bytes{job="kvstore",namespace="x",instance="a"}', values: '3000000000x60' }
      - { series: 'kvstore_memory_limit_bytes{job="kvstore",namespace="x",instance="a"}', values: '3900000000x60' }
      - { series: 'kvstore_memory_needed_bytes{job="kvstore",namespace="x",instance="a"}', values: '8000000000x60' }
      - { series: 'kvstore_live_bytes{job="kvstore",namespace="x",instance="a"}', values: '81x60' }
      - { series: 'kvstore_quota_bytes{job="kvstore",namespace="x",instance="a"}', values: '100x60' }
      - { series: 'kvstore_data_bytes{job="kvstore",namespace="x",instance="a"}', values: '1000x60' }
      - { series: 'kvstore_keys{job="kvstore",namespace="x",instance="a"}', values: '10x60' }
      - { series: 'kvstore_history_bytes{job="kvstore",namespace="x",instance="a"}', values: '67000000x60' }
      - { series: 'kvstore_history_max_bytes{job="kvstore",namespace="x",instance="a"}', values: '67108864x60' }
      - { series: 'kvstore_history_age_seconds{job="kvstore",namespace="x",instance="a"}', values: '50x60' }
      - { series: 'kvstore_leases_expired_total{job="kvstore",namespace="x",instance="a"}', values: '0x40 20x19' }
      - { series: 'kvstore_turn_duration_seconds_count{job="kvstore",namespace="x",instance="a"}', values: '0+2000x60' }
      - { series: 'kvstore_watches_ended_total{job="kvstore",namespace="x",instance="a"}', values: '0+1x60' }
      - { series: 'up{job="kvstore-gateway",namespace="x",instance="a"}', values: '1x50 0x9' }
      - { series: 'etcd_server_has_leader{job="kvstore-gateway",namespace="x",instance="a"}', values: '0x60' }
      - { series: 'grpc_server_handled_total{job="kvstore-gateway",namespace="x",instance="a",grpc_method="Put",grpc_code="OK"}', values: '0+1000x60' }
      - { series: 'grpc_server_handled_total{job="kvstore-gateway",namespace="x",instance="a",grpc_method="Put",grpc_code="Unavailable"}', values: '0+20x60' }
      - { series: 'grpc_server_handled_total{job="kvstore-gateway",namespace="x",instance="a",grpc_method="Watch",grpc_code="Canceled"}', values: '0+100x60' }
      - { series: 'kv_gateway_evicted_connections_total{job="kvstore-gateway",namespace="x",instance="a"}', values: '0x20 1x39' }
      - { series: 'kv_gateway_certificate_expiry_timestamp_seconds{job="kvstore-gateway",namespace="x",instance="a",certificate="ca"}', values: '2500000x60' }
      - { series: 'kv_gateway_watches{job="kvstore-gateway",namespace="x",instance="a"}', values: '27000x60' }
      - { series: 'kv_gateway_limit{job="kvstore-gateway",namespace="x",instance="a",limit="watches"}', values: '32768x60' }

      - { series: 'up{job="kvstore",namespace="y",instance="a"}', values: '1x60' }
      - { series: 'kvstore_has_leader{job="kvstore",namespace="y",instance="a"}', values: '1x20 0 1x38' }
      - { series: 'kvstore_corruption_alarm{job="kvstore",namespace="y",instance="a"}', values: '0x20 1 0x38' }
      - { series: 'kvstore_cluster_conflict{job="kvstore",namespace="y",instance="a"}', values: '0x20 1 0x38' }
      - { series: 'kvstore_quarantines_total{job="kvstore",namespace="y",instance="a"}', values: '1x60' }
      - { series: 'kvstore_voters{job="kvstore",namespace="y",instance="a"}', values: '3x60' }
      - { series: 'kvstore_tolerated_failures{job="kvstore",namespace="y",instance="a"}', values: '1x60' }
      - { series: 'kvstore_is_joining{job="kvstore",namespace="y",instance="a"}', values: '1x20 0x39' }
      - { series: 'kvstore_elections_total{job="kvstore",namespace="y",instance="a",cause="timeout"}', values: '0x20 3x39' }
      - { series: 'kvstore_link_up{job="kvstore",namespace="y",instance="a",member="2"}', values: '1x60' }
      - { series: 'kvstore_link_up{job="kvstore",namespace="y",instance="a",member="3"}', values: '1x60' }
      - { series: 'kvstore_member_lag_entries{job="kvstore",namespace="y",instance="a",member="3"}', values: '0+10x60' }
      - { series: 'kvstore_certificate_expiry_timestamp_seconds{job="kvstore",namespace="y",instance="a"}', values: '2700000x60' }
      - { series: 'kvstore_commit_duration_seconds_bucket{job="kvstore",namespace="y",instance="a",le="0.1"}', values: '0+100x60' }
      - { series: 'kvstore_commit_duration_seconds_bucket{job="kvstore",namespace="y",instance="a",le="0.2"}', values: '0+100x60' }
      - { series: 'kvstore_commit_duration_seconds_bucket{job="kvstore",namespace="y",instance="a",le="+Inf"}', values: '0+100x60' }
      - { series: 'kvstore_log_sync_duration_seconds_bucket{job="kvstore",namespace="y",instance="a",le="0.02"}', values: '0+100x60' }
      - { series: 'kvstore_log_sync_duration_seconds_bucket{job="kvstore",namespace="y",instance="a",le="0.05"}', values: '0+100x60' }
      - { series: 'kvstore_log_sync_duration_seconds_bucket{job="kvstore",namespace="y",instance="a",le="+Inf"}', values: '0+100x60' }
      - { series: 'kvstore_responses_total{job="kvstore",namespace="y",instance="a",result="busy"}', values: '0+5x60' }
      - { series: 'kvstore_responses_total{job="kvstore",namespace="y",instance="a",result="ok"}', values: '0+1000x60' }
      - { series: 'kvstore_bound_used{job="kvstore",namespace="y",instance="a",bound="watches"}', values: '79x60' }
      - { series: 'kvstore_bound_limit{job="kvstore",namespace="y",instance="a",bound="watches"}', values: '100x60' }
      - { series: 'kvstore_disk_free_bytes{job="kvstore",namespace="y",instance="a"}', values: '134217761x60' }
      - { series: 'kvstore_disk_reserve_bytes{job="kvstore",namespace="y",instance="a"}', values: '16x60' }
      - { series: 'kvstore_set_aside_bytes{job="kvstore",namespace="y",instance="a",command="rm -r old"}', values: '9x60' }
      - { series: 'process_resident_memory_bytes{job="kvstore",namespace="y",instance="a"}', values: '9000000000x60' }
      - { series: 'kvstore_memory_limit_bytes{job="kvstore",namespace="y",instance="a"}', values: '12100000000x60' }
      - { series: 'kvstore_memory_needed_bytes{job="kvstore",namespace="y",instance="a"}', values: '0x60' }
      - { series: 'kvstore_live_bytes{job="kvstore",namespace="y",instance="a"}', values: '79x60' }
      - { series: 'kvstore_quota_bytes{job="kvstore",namespace="y",instance="a"}', values: '100x60' }
      - { series: 'kvstore_data_bytes{job="kvstore",namespace="y",instance="a"}', values: '2000000000x60' }
      - { series: 'kvstore_keys{job="kvstore",namespace="y",instance="a"}', values: '1000000x60' }
      - { series: 'kvstore_history_bytes{job="kvstore",namespace="y",instance="a"}', values: '536000000x60' }
      - { series: 'kvstore_history_max_bytes{job="kvstore",namespace="y",instance="a"}', values: '536870912x60' }
      - { series: 'kvstore_history_age_seconds{job="kvstore",namespace="y",instance="a"}', values: '70x60' }
      - { series: 'kvstore_leases_expired_total{job="kvstore",namespace="y",instance="a"}', values: '0+100x60' }
      - { series: 'kvstore_turn_duration_seconds_count{job="kvstore",namespace="y",instance="a"}', values: '0+2000x60' }
      - { series: 'kvstore_watches_ended_total{job="kvstore",namespace="y",instance="a"}', values: '0x20 50x39' }
      - { series: 'up{job="kvstore-gateway",namespace="y",instance="a"}', values: '1x20 0x2 1x36' }
      - { series: 'etcd_server_has_leader{job="kvstore-gateway",namespace="y",instance="a"}', values: '1x20 0 1x38' }
      - { series: 'grpc_server_handled_total{job="kvstore-gateway",namespace="y",instance="a",grpc_method="Put",grpc_code="OK"}', values: '0+1000x60' }
      - { series: 'grpc_server_handled_total{job="kvstore-gateway",namespace="y",instance="a",grpc_method="Put",grpc_code="Unavailable"}', values: '0+5x60' }
      - { series: 'grpc_server_handled_total{job="kvstore-gateway",namespace="y",instance="a",grpc_method="Watch",grpc_code="Canceled"}', values: '0+100x60' }
      - { series: 'kv_gateway_evicted_connections_total{job="kvstore-gateway",namespace="y",instance="a"}', values: '7x60' }
      - { series: 'kv_gateway_certificate_expiry_timestamp_seconds{job="kvstore-gateway",namespace="y",instance="a",certificate="ca"}', values: '2700000x60' }
      - { series: 'kv_gateway_watches{job="kvstore-gateway",namespace="y",instance="a"}', values: '26000x60' }
      - { series: 'kv_gateway_limit{job="kvstore-gateway",namespace="y",instance="a",limit="watches"}', values: '32768x60' }
    promql_expr_test:
      - expr: group by (alertname, namespace, instance) (last_over_time(ALERTS{alertstate="firing"}[2d]))
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="KvstoreNoLeader",namespace="x"}', value: 1 }
          - { labels: '{alertname="KvstoreDataDirectoryLost",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreDataCorrupt",namespace="x"}', value: 1 }
          - { labels: '{alertname="KvstoreClusterConflict",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreNodeQuarantined",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreNoFailureTolerated",namespace="x"}', value: 1 }
          - { labels: '{alertname="KvstoreFrequentElections",namespace="x"}', value: 1 }
          - { labels: '{alertname="KvstoreLeaseExpirySpike",namespace="x"}', value: 1 }
          - { labels: '{alertname="KvstoreHistoryTooShort",namespace="x"}', value: 1 }
          - { labels: '{alertname="KvstoreJoinStalled",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreLinkDown",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstorePeerPortBlocked",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreMemberFallsBehind",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreCertificateExpires",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreSlowCommits",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreSlowDisk",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreBusy",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreBoundNearlyReached",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreDiskNearlyFull",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreSetAsideDataFillsDisk",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreQuotaNearlyReached",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreMemoryNearLimit",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreMemberTooSmall",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreMemoryHigh",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreWatchesEnded",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreGatewayDown",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreGatewayNoLeader",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreGatewayErrors",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreGatewayEvictsConnections",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreGatewayCertificateExpires",namespace="x",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreGatewayWatchesNearLimit",namespace="x",instance="a"}', value: 1 }
  - name: a rolling update in which each node is down for 4 minutes triggers no alerts
    interval: 1m
    input_series:
      - { series: 'up{job="kvstore",namespace="x",instance="a"}', values: '1x29 0x3 1x30' }
      - { series: 'kvstore_has_leader{job="kvstore",namespace="x",instance="a"}', values: '1x29 stale _x3 0 1x30' }
      - { series: 'kvstore_elections_total{job="kvstore",namespace="x",instance="a",cause="leadership transfer"}', values: '0x28 2 stale _x3 0 1x30' }
      - { series: 'up{job="kvstore",namespace="x",instance="b"}', values: '1x33 0x3 1x30' }
      - { series: 'kvstore_has_leader{job="kvstore",namespace="x",instance="b"}', values: '1x33 stale _x3 0 1x30' }
      - { series: 'kvstore_elections_total{job="kvstore",namespace="x",instance="b",cause="leadership transfer"}', values: '0x32 2 stale _x3 0 1x30' }
      - { series: 'up{job="kvstore",namespace="x",instance="c"}', values: '1x37 0x3 1x30' }
      - { series: 'kvstore_has_leader{job="kvstore",namespace="x",instance="c"}', values: '1x37 stale _x3 0 1x30' }
      - { series: 'kvstore_elections_total{job="kvstore",namespace="x",instance="c",cause="leadership transfer"}', values: '0x36 2 stale _x3 0 1x30' }
      - { series: 'kvstore_voters{job="kvstore",namespace="x",instance="a"}', values: '3x60' }
      - { series: 'kvstore_tolerated_failures{job="kvstore",namespace="x",instance="a"}', values: '1x29 0x12 1x20' }
      - { series: 'kvstore_link_up{job="kvstore",namespace="x",instance="a",member="2"}', values: '1x33 0x3 1x30' }
      - { series: 'kvstore_member_lag_entries{job="kvstore",namespace="x",instance="a",member="2"}', values: '0x33 5000+5000x3 3000 0x30' }
      - { series: 'kvstore_bound_used{job="kvstore",namespace="x",instance="a",bound="in_flight_bytes"}', values: '0x37 100x3 0x20' }
      - { series: 'kvstore_bound_limit{job="kvstore",namespace="x",instance="a",bound="in_flight_bytes"}', values: '100x60' }
      # The restarted node applies the 500 expiries in its log again.
      - { series: 'kvstore_leases_expired_total{job="kvstore",namespace="x",instance="a"}', values: '0x29 stale _x3 0 500x30' }
      - { series: 'kvstore_turn_duration_seconds_count{job="kvstore",namespace="x",instance="a"}', values: '0+2000x29 stale _x3 10+2000x30' }
      - { series: 'kvstore_build_info{job="kvstore",namespace="x",instance="a",version="1"}', values: '1x29 stale' }
      - { series: 'kvstore_build_info{job="kvstore",namespace="x",instance="a",version="2"}', values: '_x34 1x30' }
      - { series: 'kvstore_build_info{job="kvstore",namespace="x",instance="c",version="1"}', values: '1x37 stale' }
    promql_expr_test:
      - expr: group by (alertname, namespace, instance) (last_over_time(ALERTS{alertstate="firing"}[2d]))
        eval_time: 1h
        exp_samples: []
  - name: a single node without gateways or watchers triggers no alerts
    interval: 1m
    input_series:
      - { series: 'up{job="kvstore",instance="a"}', values: '1x60' }
      - { series: 'kvstore_has_leader{job="kvstore",instance="a"}', values: '1x60' }
      - { series: 'kvstore_voters{job="kvstore",instance="a"}', values: '1x60' }
      - { series: 'kvstore_tolerated_failures{job="kvstore",instance="a"}', values: '0x60' }
      - { series: 'kvstore_history_bytes{job="kvstore",instance="a"}', values: '100x60' }
      - { series: 'kvstore_history_max_bytes{job="kvstore",instance="a"}', values: '100x60' }
      - { series: 'kvstore_history_age_seconds{job="kvstore",instance="a"}', values: '5x60' }
      - { series: 'kvstore_bound_used{job="kvstore",instance="a",bound="watches"}', values: '0x60' }
    promql_expr_test:
      - expr: group by (alertname, namespace, instance) (last_over_time(ALERTS{alertstate="firing"}[2d]))
        eval_time: 1h
        exp_samples: []
  - name: a history that is short because it was compacted triggers no alerts
    interval: 1m
    input_series:
      - { series: 'up{job="kvstore",namespace="x",instance="a"}', values: '1x60' }
      - { series: 'kvstore_history_bytes{job="kvstore",namespace="x",instance="a"}', values: '10x60' }
      - { series: 'kvstore_history_max_bytes{job="kvstore",namespace="x",instance="a"}', values: '100x60' }
      - { series: 'kvstore_history_age_seconds{job="kvstore",namespace="x",instance="a"}', values: '5x60' }
      - { series: 'kvstore_bound_used{job="kvstore",namespace="x",instance="a",bound="watches"}', values: '1x60' }
    promql_expr_test:
      - expr: group by (alertname, namespace, instance) (last_over_time(ALERTS{alertstate="firing"}[2d]))
        eval_time: 1h
        exp_samples: []
  - name: a certificate that is renewed soon after its last 30 days have begun triggers no alerts
    interval: 1m
    input_series:
      - { series: 'up{job="kvstore",namespace="x",instance="a"}', values: '1x60' }
      - { series: 'kvstore_certificate_expiry_timestamp_seconds{job="kvstore",namespace="x",instance="a"}', values: '2592000x10 7776000x49' }
    promql_expr_test:
      - expr: group by (alertname, namespace, instance) (last_over_time(ALERTS{alertstate="firing"}[2d]))
        eval_time: 1h
        exp_samples: []
  - name: a node without a leader is not an outage, and is expected while it joins
    interval: 1m
    input_series:
      - { series: 'up{job="kvstore",namespace="x",instance="a"}', values: '1x60' }
      - { series: 'kvstore_has_leader{job="kvstore",namespace="x",instance="a"}', values: '1x60' }
      - { series: 'kvstore_has_leader{job="kvstore",namespace="x",instance="b"}', values: '0x60' }
      - { series: 'kvstore_is_joining{job="kvstore",namespace="x",instance="b"}', values: '0x60' }
      - { series: 'kvstore_has_leader{job="kvstore",namespace="x",instance="c"}', values: '0x60' }
      - { series: 'kvstore_is_joining{job="kvstore",namespace="x",instance="c"}', values: '1x60' }
    promql_expr_test:
      - expr: group by (alertname, namespace, instance) (last_over_time(ALERTS{alertstate="firing"}[2d]))
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="KvstoreNodeWithoutLeader",namespace="x",instance="b"}', value: 1 }
  - name: two nodes without a namespace go down one after the other
    interval: 1m
    input_series:
      - { series: 'up{job="kvstore",instance="a"}', values: '1x9 0x60' }
      - { series: 'up{job="kvstore",instance="b"}', values: '1x29 0x60' }
    promql_expr_test:
      - expr: group by (alertname, namespace, instance) (last_over_time(ALERTS{alertstate="firing"}[2d]))
        eval_time: 9m
        exp_samples: []
      - expr: group by (alertname, namespace, instance) (last_over_time(ALERTS{alertstate="firing"}[2d]))
        eval_time: 25m
        exp_samples:
          - { labels: '{alertname="KvstoreNodeDown",instance="a"}', value: 1 }
      - expr: group by (alertname, namespace, instance) (last_over_time(ALERTS{alertstate="firing"}[2d]))
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="KvstoreNodeDown",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreNodeDown",instance="b"}', value: 1 }
          - { labels: '{alertname="KvstoreClusterDown"}', value: 1 }
  - name: the pods of one cluster are deleted while another cluster runs
    interval: 1m
    input_series:
      - { series: 'up{job="kvstore",namespace="x",instance="a"}', values: '1x9 stale' }
      - { series: 'up{job="kvstore",namespace="y",instance="a"}', values: '1x60' }
    promql_expr_test:
      - expr: group by (alertname, namespace, instance) (last_over_time(ALERTS{alertstate="firing"}[2d]))
        eval_time: 9m
        exp_samples: []
      - expr: group by (alertname, namespace, instance) (last_over_time(ALERTS{alertstate="firing"}[2d]))
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="KvstoreClusterDown",namespace="x"}', value: 1 }
  - name: the job has no targets
    interval: 1m
    input_series:
      - { series: 'up{job="other",instance="c"}', values: '1x60' }
    promql_expr_test:
      - expr: group by (alertname, namespace, instance) (last_over_time(ALERTS{alertstate="firing"}[2d]))
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="KvstoreClusterDown"}', value: 1 }
  - name: versions may differ between clusters, but not within one
    interval: 4m
    input_series:
      - { series: 'up{job="kvstore",namespace="x",instance="a"}', values: '1x400' }
      - { series: 'kvstore_build_info{job="kvstore",namespace="x",instance="a",version="1"}', values: '1x400' }
      - { series: 'kvstore_build_info{job="kvstore",namespace="x",instance="b",version="2"}', values: '1x400' }
      - { series: 'kvstore_build_info{job="kvstore",namespace="y",instance="a",version="3"}', values: '1x400' }
      - { series: 'kvstore_build_info{job="kvstore",namespace="y",instance="b",version="3"}', values: '1x400' }
    promql_expr_test:
      - expr: group by (alertname, namespace, instance) (last_over_time(ALERTS{alertstate="firing"}[2d]))
        eval_time: 23h
        exp_samples: []
      - expr: group by (alertname, namespace, instance) (last_over_time(ALERTS{alertstate="firing"}[2d]))
        eval_time: 25h
        exp_samples:
          - { labels: '{alertname="KvstoreVersionsDiffer",namespace="x"}', value: 1 }
