# Alerts for Prometheus 2 and later: name this file under `rule_files`. What each figure is: docs/metrics.md.
# The thresholds are for a cluster with the default timings; with longer heartbeats raise them in proportion.
# The first two rules expect the scrape job to be named `kvstore`.
groups:
  - name: kvstore
    rules:
      # Dead nodes export no metrics, so no other rule fires when all are dead. This one also fires if the job has no targets.
      - alert: KvstoreClusterDown
        expr: absent(up{job="kvstore"} == 1)
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "No kvstore node responds to Prometheus"
      - alert: KvstoreNodeDown
        expr: up{job="kvstore"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is down, unreachable or still loading its data directory"
      - alert: KvstoreNoFailureTolerated
        expr: max by (job) (kvstore_tolerated_failures) < 1 and max by (job) (kvstore_voters) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The cluster cannot lose another voter: see kv_client member list"
      - alert: KvstoreJoinStalled
        expr: kvstore_is_joining == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has been joining for 30 minutes: see its log and kv_client member list"
      # A generous estimate. If the node has a memory limit, compare with that instead.
      - alert: KvstoreMemoryHigh
        expr: process_resident_memory_bytes > 3 * kvstore_data_bytes + 256 * kvstore_keys + 2 * 2^30
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses far more memory than its data needs"
      - alert: KvstoreNoLeader
        expr: kvstore_has_leader == 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} knows no leader: its clients cannot write"
      - alert: KvstoreLeaderChanges
        expr: increase(kvstore_leader_changes_total[15m]) > 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} saw more than three changes of the leader in a quarter of an hour"
      - alert: KvstoreSlowCommits
        expr: histogram_quantile(0.99, rate(kvstore_commit_duration_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "One write in a hundred takes the leader {{ $labels.instance }} longer than 100 ms"
      - alert: KvstoreSlowDisk
        expr: histogram_quantile(0.99, rate(kvstore_log_sync_duration_seconds_bucket[5m])) > 0.03
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "One sync in a hundred takes {{ $labels.instance }} longer than a heartbeat"
      - alert: KvstoreLinkDown
        expr: kvstore_link_up == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} hears nothing of node {{ $labels.member }}"
      - alert: KvstoreMemberFallsBehind
        expr: deriv(kvstore_member_lag_entries[5m]) > 0 and kvstore_member_lag_entries > 1000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.member }} takes entries more slowly than they are written"
      - alert: KvstoreBusy
        expr: >
          sum by (instance) (rate(kvstore_responses_total{result="busy"}[5m]))
          / sum by (instance) (rate(kvstore_responses_total[5m])) > 0.01
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses more than one request in a hundred as busy"
      # The tables of library sessions may be full: they forget what is of no use any more (docs/bounds.md).
      - alert: KvstoreBoundNearlyReached
        expr: kvstore_bound_used{bound!~"library_.*"} / kvstore_bound_limit > 0.8
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses more than 80 % of {{ $labels.bound }}: docs/bounds.md says what follows"
      - alert: KvstoreDiskNearlyFull
        expr: kvstore_disk_free_bytes < 2 * kvstore_disk_reserve_bytes
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} will soon take no writes"
      - alert: KvstoreCertificateExpires
        expr: kvstore_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} or a CA in its chain expires within 30 days: kv_client status says which"
      - alert: KvstoreVersionsDiffer
        expr: count by (job) (count by (job, version) (kvstore_build_info)) > 1
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: "Nodes have run different versions for a day"
