# Input for `promtool test rules`. Each case lists all alerts that fire, so an unexpected alert also fails the test.
rule_files: [../../docs/alerts.yml]
evaluation_interval: 170s
tests:
  - name: an unhealthy node triggers its alerts
    interval: 1m
    input_series:
      - { series: 'kvstore_has_leader{instance="a"}', values: '0x1600' }
      - { series: 'kvstore_leader_changes_total{instance="a"}', values: '0+1x1600' }
      - { series: 'kvstore_commit_duration_seconds_bucket{instance="a",le="0.1"}', values: '0+1x1600' }
      - { series: 'kvstore_commit_duration_seconds_bucket{instance="a",le="0.2"}', values: '0+100x1600' }
      - { series: 'kvstore_commit_duration_seconds_bucket{instance="a",le="+Inf"}', values: '0+100x1600' }
      - { series: 'kvstore_log_sync_duration_seconds_bucket{instance="a",le="0.02"}', values: '0+1x1600' }
      - { series: 'kvstore_log_sync_duration_seconds_bucket{instance="a",le="0.05"}', values: '0+100x1600' }
      - { series: 'kvstore_log_sync_duration_seconds_bucket{instance="a",le="+Inf"}', values: '0+100x1600' }
      - { series: 'kvstore_link_up{instance="a",member="2"}', values: '0x1600' }
      - { series: 'kvstore_member_lag_entries{instance="a",member="2"}', values: '0+1000x1600' }
      - { series: 'kvstore_responses_total{instance="a",result="busy"}', values: '0+10x1600' }
      - { series: 'kvstore_responses_total{instance="a",result="ok"}', values: '0+100x1600' }
      - { series: 'kvstore_bound_used{instance="a",bound="viewers"}', values: '15x1600' }
      - { series: 'kvstore_bound_limit{instance="a",bound="viewers"}', values: '16x1600' }
      - { series: 'kvstore_disk_free_bytes{instance="a"}', values: '15x1600' }
      - { series: 'kvstore_disk_reserve_bytes{instance="a"}', values: '16x1600' }
      - { series: 'kvstore_certificate_expiry_timestamp_seconds{instance="a"}', values: '100x1600' }
      - { series: 'kvstore_build_info{instance="a",version="0.1.0"}', values: '1x1600' }
      - { series: 'kvstore_build_info{instance="b",version="0.2.0"}', values: '1x1600' }
      - { series: 'up{job="kvstore",instance="a"}', values: '1x1600' }
      - { series: 'kvstore_voters{instance="a"}', values: '3x1600' }
      - { series: 'kvstore_tolerated_failures{instance="a"}', values: '0x1600' }
      - { series: 'kvstore_is_joining{instance="a"}', values: '1x1600' }
      - { series: 'process_resident_memory_bytes{instance="a"}', values: '3000000000x1600' }
      - { series: 'kvstore_data_bytes{instance="a"}', values: '1000x1600' }
      - { series: 'kvstore_keys{instance="a"}', values: '10x1600' }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 26h
        exp_samples:
          - { labels: '{alertname="KvstoreJoinStalled",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreMemoryHigh",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreNoLeader",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreLeaderChanges",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreSlowCommits",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreSlowDisk",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreLinkDown",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreMemberFallsBehind",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreBusy",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreBoundNearlyReached",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreDiskNearlyFull",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreCertificateExpires",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreNoFailureTolerated"}', value: 1 }
          - { labels: '{alertname="KvstoreVersionsDiffer"}', value: 1 }
  - name: a healthy node with a large data set triggers no alerts
    interval: 1m
    input_series:
      - { series: 'up{job="kvstore",instance="a"}', values: '1x1600' }
      - { series: 'kvstore_voters{instance="a"}', values: '3x1600' }
      - { series: 'kvstore_tolerated_failures{instance="a"}', values: '1x1600' }
      - { series: 'kvstore_is_joining{instance="a"}', values: '0x1600' }
      - { series: 'process_resident_memory_bytes{instance="a"}', values: '6000000000x1600' }
      - { series: 'kvstore_data_bytes{instance="a"}', values: '4000000000x1600' }
      - { series: 'kvstore_keys{instance="a"}', values: '1000000x1600' }
      - { series: 'kvstore_has_leader{instance="a"}', values: '1x1600' }
      - { series: 'kvstore_leader_changes_total{instance="a"}', values: '7x1600' }
      - { series: 'kvstore_commit_duration_seconds_bucket{instance="a",le="0.02"}', values: '0+100x1600' }
      - { series: 'kvstore_commit_duration_seconds_bucket{instance="a",le="+Inf"}', values: '0+100x1600' }
      - { series: 'kvstore_log_sync_duration_seconds_bucket{instance="a",le="0.02"}', values: '0+100x1600' }
      - { series: 'kvstore_log_sync_duration_seconds_bucket{instance="a",le="+Inf"}', values: '0+100x1600' }
      - { series: 'kvstore_link_up{instance="a",member="2"}', values: '1x1600' }
      - { series: 'kvstore_member_lag_entries{instance="a",member="2"}', values: '5x1600' }
      - { series: 'kvstore_responses_total{instance="a",result="busy"}', values: '0+1x1600' }
      - { series: 'kvstore_responses_total{instance="a",result="ok"}', values: '0+1000x1600' }
      - { series: 'kvstore_bound_used{instance="a",bound="viewers"}', values: '2x1600' }
      - { series: 'kvstore_bound_limit{instance="a",bound="viewers"}', values: '16x1600' }
      - { series: 'kvstore_disk_free_bytes{instance="a"}', values: '100x1600' }
      - { series: 'kvstore_disk_reserve_bytes{instance="a"}', values: '16x1600' }
      - { series: 'kvstore_certificate_expiry_timestamp_seconds{instance="a"}', values: '31536000x1600' }
      - { series: 'kvstore_build_info{instance="a",version="0.1.0"}', values: '1x1600' }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 26h
        exp_samples: []
  - name: a single-node cluster is not expected to tolerate a failure
    interval: 1m
    input_series:
      - { series: 'up{job="kvstore",instance="a"}', values: '1x60' }
      - { series: 'kvstore_voters{instance="a"}', values: '1x60' }
      - { series: 'kvstore_tolerated_failures{instance="a"}', values: '0x60' }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: two nodes go down one after the other
    interval: 1m
    input_series:
      - { series: 'up{job="kvstore",instance="a"}', values: '1x9 0x60' }
      - { series: 'up{job="kvstore",instance="b"}', values: '1x29 0x60' }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - { labels: '{alertname="KvstoreNodeDown",instance="a"}', value: 1 }
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="KvstoreNodeDown",instance="a"}', value: 1 }
          - { labels: '{alertname="KvstoreNodeDown",instance="b"}', value: 1 }
          - { labels: '{alertname="KvstoreClusterDown"}', value: 1 }
  - name: the job has no targets
    interval: 1m
    input_series:
      - { series: 'up{job="other",instance="c"}', values: '1x60' }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="KvstoreClusterDown"}', value: 1 }
