# Input for `promtool test rules`. This case spans two days, so it evaluates the rules less often than alerts.yml does.
rule_files: [../../../docs/monitoring/alerts.yml]
evaluation_interval: 1h
tests:
  # Each cluster except "new" is scraped from the start. A sample's value is the time of the backup, such as 72000 for 20h.
  - name: the last backup is remembered for 26 hours, across nodes and their restarts
    interval: 4m
    input_series:
      - { series: 'up{job="kvstore",namespace="never",instance="a"}', values: '1x750' }
      - { series: 'up{job="kvstore",namespace="new",instance="a"}', values: '_x450 1x300' }
      - { series: 'up{job="kvstore",namespace="deleted",instance="a"}', values: '1x300 stale' }
      - { series: 'up{job="kvstore",namespace="stopped",instance="a"}', values: '1x750' }
      - { series: 'kvstore_last_backup_timestamp_seconds{job="kvstore",namespace="stopped",instance="a"}', values: '_x300 72000x450' }
      - { series: 'up{job="kvstore",namespace="restarted",instance="a"}', values: '1x750' }
      - { series: 'kvstore_last_backup_timestamp_seconds{job="kvstore",namespace="restarted",instance="a"}', values: '_x15 3600x735' }
      - { series: 'kvstore_last_backup_timestamp_seconds{job="kvstore",namespace="restarted",instance="b"}', values: '_x375 90000x1 stale' }
    promql_expr_test:
      - expr: group by (namespace) (last_over_time(ALERTS{alertname="KvstoreBackupTooOld",alertstate="firing"}[3d]))
        eval_time: 25h
        exp_samples: []
      - expr: group by (namespace) (last_over_time(ALERTS{alertname="KvstoreBackupTooOld",alertstate="firing"}[3d]))
        eval_time: 45h
        exp_samples:
          - { labels: '{namespace="never"}', value: 1 }
      - expr: group by (namespace) (last_over_time(ALERTS{alertname="KvstoreBackupTooOld",alertstate="firing"}[3d]))
        eval_time: 47h
        exp_samples:
          - { labels: '{namespace="never"}', value: 1 }
          - { labels: '{namespace="stopped"}', value: 1 }
