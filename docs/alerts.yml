# Alerting rules for Prometheus 2 and later. Add this file to `rule_files`. docs/metrics.md describes the metrics.
# The thresholds assume the default timings. If you increase the heartbeat interval, scale them to match.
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
          summary: "The cluster cannot tolerate another voter failure: check kv_client member list"
      - alert: KvstoreJoinStalled
        expr: kvstore_is_joining == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has been joining for 30 minutes: check its log and kv_client member list"
      # The threshold is a generous estimate of normal usage. If the node has a memory limit, alert on that limit instead.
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
          summary: "{{ $labels.instance }} has no leader, so its clients cannot write"
      - alert: KvstoreLeaderChanges
        expr: increase(kvstore_leader_changes_total[15m]) > 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} saw more than 3 leader changes in 15 minutes"
      - alert: KvstoreSlowCommits
        expr: histogram_quantile(0.99, rate(kvstore_commit_duration_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "p99 commit latency on leader {{ $labels.instance }} is above 100 ms"
      - alert: KvstoreSlowDisk
        expr: histogram_quantile(0.99, rate(kvstore_log_sync_duration_seconds_bucket[5m])) > 0.03
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "p99 log sync latency on {{ $labels.instance }} is above the heartbeat interval (30 ms)"
      - alert: KvstoreLinkDown
        expr: kvstore_link_up == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is receiving no messages from node {{ $labels.member }}"
      - alert: KvstoreMemberFallsBehind
        expr: deriv(kvstore_member_lag_entries[5m]) > 0 and kvstore_member_lag_entries > 1000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.member }} is more than 1,000 entries behind the leader, and the lag is growing"
      - alert: KvstoreBusy
        expr: >
          sum by (instance) (rate(kvstore_responses_total{result="busy"}[5m]))
          / sum by (instance) (rate(kvstore_responses_total[5m])) > 0.01
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is rejecting more than 1% of requests as busy"
      # Ephemeral session limits are excluded: a full table is normal, because idle sessions are evicted (docs/bounds.md).
      - alert: KvstoreBoundNearlyReached
        expr: kvstore_bound_used{bound!~"library_.*"} / kvstore_bound_limit > 0.8
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is above 80% of its {{ $labels.bound }} limit: see docs/bounds.md"
      - alert: KvstoreDiskNearlyFull
        expr: kvstore_disk_free_bytes < 2 * kvstore_disk_reserve_bytes
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full, so writes may soon be rejected"
      - alert: KvstoreCertificateExpires
        expr: kvstore_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} or a CA in its chain expires within 30 days: run kv_client status for details"
      - alert: KvstoreVersionsDiffer
        expr: count by (job) (count by (job, version) (kvstore_build_info)) > 1
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: "Nodes have been running different versions for more than a day"
