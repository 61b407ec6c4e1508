# Alerting rules for Prometheus. Add this file to `rule_files`.
#
# - Each `runbook_url` says what to do about its alert. To point these links at your web server or Git host, run:
#     sed -i -E '/^ +runbook_url/s|: (file:.*/kvstore/)?|: https://git.example.com/kvstore/|' alerts.yml
# - The scrape jobs must be named `kvstore` and `kvstore-gateway`.
# - If one Prometheus scrapes several clusters, the label `namespace` must tell them apart.
# - A rolling update causes no alert if each node is back within 5 minutes.
# - The thresholds assume the default timings. If you increase the heartbeat interval, scale them to match.
groups:
  - name: kvstore-availability
    rules:
      # Service discovery drops the targets of deleted pods, so this rule remembers each cluster for an hour.
      - alert: KvstoreClusterDown
        expr: |
          (
            count by (job, namespace) (last_over_time(up{job="kvstore"}[1h]))
            unless on (job, namespace) up{job="kvstore"} == 1
          )
          or absent_over_time(up{job="kvstore"}[1h])
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "No node of the kvstore cluster responds to Prometheus"
          runbook_url: docs/troubleshooting.md#kvstoreclusterdown
      - alert: KvstoreNoLeader
        expr: max by (job, namespace) (kvstore_has_leader) == 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "The kvstore cluster has no leader, so clients cannot write"
          runbook_url: docs/troubleshooting.md#kvstorenoleader
      - alert: KvstoreDataCorrupt
        expr: max by (job, namespace) (kvstore_corruption_alarm) == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "A member of the kvstore cluster has wrong data, and has not been repaired"
          runbook_url: docs/troubleshooting.md#kvstoredatacorrupt
      - alert: KvstoreDataDirectoryLost
        expr: kvstore_data_directory_lost == 1
        labels: { severity: critical }
        annotations:
          summary: "The data directory of {{ $labels.instance }} was deleted, moved or replaced: do not restart it yet"
          runbook_url: docs/troubleshooting.md#kvstoredatadirectorylost
      # Both clusters may accept writes, and one side's will have to be discarded.
      - alert: KvstoreClusterConflict
        expr: kvstore_cluster_conflict == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has found another cluster that claims a member's address: check its log"
          runbook_url: docs/troubleshooting.md#kvstoreclusterconflict
      # A repair usually ends between two scrapes, so only the counter shows it.
      - alert: KvstoreNodeQuarantined
        expr: increase(kvstore_quarantines_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} found its data to be wrong, which means faulty memory or a bug"
          runbook_url: docs/troubleshooting.md#kvstorenodequarantined
      - alert: KvstoreNodeDown
        expr: up{job="kvstore"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is down, unreachable or still loading its data directory"
          runbook_url: docs/troubleshooting.md#kvstorenodedown
      - alert: KvstoreNodeWithoutLeader
        expr: |
          (kvstore_has_leader == 0 unless kvstore_is_joining == 1)
          and on (job, namespace) kvstore_has_leader == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has no leader, although other nodes have one"
          runbook_url: docs/troubleshooting.md#kvstorenodewithoutleader
      - alert: KvstoreLinkDown
        expr: kvstore_link_up == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is receiving no messages from node {{ $labels.member }}"
          runbook_url: docs/troubleshooting.md#kvstorelinkdown
      - alert: KvstorePeerPortBlocked
        expr: kvstore_peer_port_blocked == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.member }} can only dial out: let {{ $labels.instance }} connect to {{ $labels.address }}"
          runbook_url: docs/troubleshooting.md#kvstorepeerportblocked
      # This waits longer than the rules above, because some node is down throughout a rolling update.
      - alert: KvstoreNoFailureTolerated
        expr: max by (job, namespace) (kvstore_tolerated_failures) < 1 and max by (job, namespace) (kvstore_voters) > 1
        for: 20m
        labels: { severity: warning }
        annotations:
          summary: "The kvstore cluster cannot tolerate another voter failure: check kv_client member list"
          runbook_url: docs/troubleshooting.md#kvstorenofailuretolerated
      - alert: KvstoreJoinStalled
        expr: kvstore_is_joining == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has been joining for 30 minutes: check its log and kv_client member list"
          runbook_url: docs/troubleshooting.md#kvstorejoinstalled
      # Leadership transfers are not counted, because a rolling update can cause one per node.
      - alert: KvstoreFrequentElections
        expr: sum by (job, namespace) (increase(kvstore_elections_total{cause=~"timeout|lost connection"}[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: "The kvstore cluster held more than 5 unplanned elections in 15 minutes"
          runbook_url: docs/troubleshooting.md#kvstorefrequentelections
      - alert: KvstoreMemberFallsBehind
        expr: deriv(kvstore_member_lag_entries[5m]) > 0 and kvstore_member_lag_entries > 1000 and kvstore_link_up == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.member }} is more than 1,000 entries behind the leader, and the lag is growing"
          runbook_url: docs/troubleshooting.md#kvstorememberfallsbehind
      - alert: KvstoreVersionsDiffer
        expr: count by (job, namespace) (count by (job, namespace, version) (kvstore_build_info)) > 1
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: "The nodes of the kvstore cluster have been running different versions for more than a day"
          runbook_url: docs/troubleshooting.md#kvstoreversionsdiffer
      - alert: KvstoreCertificateExpires
        expr: >-
          kvstore_certificate_expiry_timestamp_seconds - time() < 30 * 86400
          or kvstore_client_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        # By default, cert-manager renews a certificate when exactly 30 days are left.
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} or a CA in its chain expires within 30 days: run kv_client status for details"
          runbook_url: docs/troubleshooting.md#kvstorecertificateexpires
      # Only one node learns of each backup, and forgets it when it restarts, so this rule looks at the past samples
      # of all nodes. It fires after 23 + 3 hours, which suits a daily backup and needs only a day of samples. A cluster is
      # exempt until it has been scraped for that long. The rule sees only that a download has completed, and not whether
      # it was stored. It misses a backup if the node that served it restarts before the next scrape.
      - alert: KvstoreBackupTooOld
        expr: |
          count by (job, namespace) (up{job="kvstore"})
          and on (job, namespace) last_over_time(up{job="kvstore"}[1d] offset 23h)
          unless on (job, namespace) time() - max_over_time(kvstore_last_backup_timestamp_seconds[23h]) < 23 * 3600
        for: 3h
        labels: { severity: warning }
        annotations:
          summary: "No backup of the kvstore cluster has completed in the last 26 hours"
          runbook_url: docs/troubleshooting.md#kvstorebackuptooold

  - name: kvstore-resources
    rules:
      - alert: KvstoreSlowCommits
        expr: histogram_quantile(0.99, rate(kvstore_commit_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "p99 commit latency on leader {{ $labels.instance }} is above 100 ms"
          runbook_url: docs/troubleshooting.md#kvstoreslowcommits
      - alert: KvstoreSlowDisk
        expr: histogram_quantile(0.99, rate(kvstore_log_sync_duration_seconds_bucket[5m])) > 0.03
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "p99 log sync latency on {{ $labels.instance }} is above the heartbeat interval (30 ms)"
          runbook_url: docs/troubleshooting.md#kvstoreslowdisk
      - alert: KvstoreBusy
        expr: |
          sum without (result) (rate(kvstore_responses_total{result="busy"}[5m]))
          / sum without (result) (rate(kvstore_responses_total[5m])) > 0.01
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is rejecting more than 1% of requests as busy"
          runbook_url: docs/troubleshooting.md#kvstorebusy
      # This also covers the numbers of leases and watches. The excluded limits are reached in normal operation: idle
      # ephemeral sessions stay until they are evicted, and a follower that catches up fills its window.
      - alert: KvstoreBoundNearlyReached
        expr: kvstore_bound_used{bound!~"library_.*|in_flight_bytes"} / kvstore_bound_limit > 0.8
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is above 80% of its {{ $labels.bound }} limit: see docs/reference/limits.md"
          runbook_url: docs/troubleshooting.md#kvstoreboundnearlyreached
      # The reserve alone can be under 1 MiB, because preallocated files count towards it.
      - alert: KvstoreDiskNearlyFull
        expr: kvstore_disk_free_bytes < 2 * kvstore_disk_reserve_bytes + 128 * 2^20
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full, so writes may soon be rejected"
          runbook_url: docs/troubleshooting.md#kvstoredisknearlyfull
      # Only kv_etcd exports this metric.
      - alert: KvstoreSetAsideDataFillsDisk
        expr: kvstore_set_aside_bytes and ignoring (command) kvstore_disk_free_bytes < 2 * kvstore_disk_reserve_bytes + 128 * 2^20
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The nearly full disk of {{ $labels.instance }} has {{ $value | humanize1024 }}B of data that was set aside. If the cluster has all the data that you need, remove it with: {{ $labels.command }}"
          runbook_url: etcd/docs/alerts.md#kvstoresetasidedatafillsdisk
      - alert: KvstoreQuotaNearlyReached
        expr: kvstore_live_bytes > 0.8 * kvstore_quota_bytes
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The data on {{ $labels.instance }} is above 80% of the quota, so writes may soon be rejected"
          runbook_url: docs/troubleshooting.md#kvstorequotanearlyreached
      # At 85%, puts that need the node are rejected.
      - alert: KvstoreMemoryNearLimit
        expr: process_resident_memory_bytes > 0.75 * kvstore_memory_limit_bytes
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} uses more than 75% of the memory that it may use"
          runbook_url: docs/troubleshooting.md#kvstorememorynearlimit
      # The delay allows for a rolling restart that gives every member more memory.
      - alert: KvstoreMemberTooSmall
        expr: kvstore_memory_needed_bytes > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot hold the cluster's quota: give it {{ $value | humanize1024 }}B of memory"
          runbook_url: docs/troubleshooting.md#kvstoremembertoosmall
      # The threshold is a generous estimate of normal usage.
      - alert: KvstoreMemoryHigh
        expr: process_resident_memory_bytes > 3 * (kvstore_data_bytes + kvstore_history_bytes) + 256 * kvstore_keys + 2 * 2^30
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses far more memory than its data needs"
          runbook_url: docs/troubleshooting.md#kvstorememoryhigh

  - name: kvstore-leases-and-watches
    rules:
      # Some workloads let leases expire all the time, so the rule compares with the 30 minutes before, and ignores a
      # node that was not scraped then. It also ignores a node that has just restarted, because that node counts the
      # expiries in its log again.
      - alert: KvstoreLeaseExpirySpike
        expr: |
          max by (job, namespace) (
            increase(kvstore_leases_expired_total[5m]) > 10 + 5 * 300 * rate(kvstore_leases_expired_total[30m] offset 5m)
            and kvstore_leases_expired_total offset 35m
            unless resets(kvstore_turn_duration_seconds_count[10m]) > 0
          )
        labels: { severity: warning }
        annotations:
          summary: "Leases expire at more than 5 times the usual rate, so clients may be losing their locks"
          runbook_url: docs/troubleshooting.md#kvstoreleaseexpiryspike
      - alert: KvstoreWatchesEnded
        expr: rate(kvstore_watches_ended_total[5m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps ending watches, because they fall behind the history or the node is cut off"
          runbook_url: docs/troubleshooting.md#kvstorewatchesended
      - alert: KvstoreHistoryTooShort
        expr: |
          min by (job, namespace) (kvstore_history_age_seconds and kvstore_history_bytes > 0.9 * kvstore_history_max_bytes) < 60
          and on (job, namespace) kvstore_bound_used{bound="watches"} > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The history covers less than a minute, so a watcher that is disconnected for longer cannot resume"
          runbook_url: docs/troubleshooting.md#kvstorehistorytooshort

  # No rule in this group tests for absence, so a site without gateways gets none of these alerts. The rules
  # that use etcd's metric names select the job, so that a real etcd does not trigger them.
  - name: kvstore-gateway
    rules:
      - alert: KvstoreGatewayDown
        expr: up{job="kvstore-gateway"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Gateway {{ $labels.instance }} is down or unreachable"
          runbook_url: etcd/docs/alerts.md#kvstoregatewaydown
      - alert: KvstoreGatewayNoLeader
        expr: etcd_server_has_leader{job="kvstore-gateway"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Gateway {{ $labels.instance }} cannot reach a leader, so its callers cannot write"
          runbook_url: etcd/docs/alerts.md#kvstoregatewaynoleader
      # The other codes report a caller's own mistake or decision, such as a missing lease or a cancelled watch.
      - alert: KvstoreGatewayErrors
        expr: |
          sum by (job, namespace, instance) (
            rate(grpc_server_handled_total{job=~"kvstore(-gateway)?", grpc_code=~"Unavailable|ResourceExhausted|DeadlineExceeded"}[5m])
          )
          / sum by (job, namespace, instance) (rate(grpc_server_handled_total{job=~"kvstore(-gateway)?"}[5m])) > 0.01
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "More than 1% of the calls to gateway {{ $labels.instance }} fail with Unavailable, ResourceExhausted or DeadlineExceeded"
          runbook_url: etcd/docs/alerts.md#kvstoregatewayerrors
      - alert: KvstoreGatewayEvictsConnections
        expr: increase(kv_gateway_evicted_connections_total[10m]) > 0 or increase(kv_gateway_evicted_calls_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Gateway {{ $labels.instance }} closed connections or ended calls to stay within a limit: see docs/reference/limits.md"
          runbook_url: etcd/docs/alerts.md#kvstoregatewayevictsconnections
      - alert: KvstoreGatewayCertificateExpires
        expr: kv_gateway_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        # By default, cert-manager renews a certificate when exactly 30 days are left.
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.certificate }} certificate of gateway {{ $labels.instance }} expires within 30 days"
          runbook_url: etcd/docs/alerts.md#kvstoregatewaycertificateexpires
      - alert: KvstoreGatewayWatchesNearLimit
        expr: kv_gateway_watches > ignoring (limit) 0.8 * kv_gateway_limit{limit="watches"}
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Gateway {{ $labels.instance }} is above 80% of its limit on watches"
          runbook_url: etcd/docs/alerts.md#kvstoregatewaywatchesnearlimit
