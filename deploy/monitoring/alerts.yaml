# Prometheus alert rules for one Borough cluster. Test them with `promtool test rules alerts.test.yaml`.
# To make runbook_url a link, set the external label borough_docs to the URL of docs/ in your repository or on the manual's site.
groups:
  - name: borough
    rules:
      - alert: ShardsUnavailable
        # Only a meta leader reports the cluster metrics. Without one, each node's own view counts.
        expr: |
          max(borough_cluster_shards{state="unavailable"}) > 0
          or (max(borough_replicas_leaderless) > 0 and sum(borough_meta_leader) < 1)
        for: 30s
        labels: {severity: page}
        annotations:
          summary: Some shards have no quorum, and their requests fail
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#lost-quorum'
      - alert: NoMetaLeader
        expr: sum(borough_meta_leader) < 1 or absent(borough_meta_leader)
        for: 1m
        labels: {severity: page}
        annotations:
          summary: The cluster has no meta leader and cannot repair itself
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#lost-quorum'
      - alert: Errors
        expr: |
          sum(rate(borough_router_requests_total{status=~"500|504"}[5m])) > 1
          and sum(rate(borough_router_requests_total{status=~"500|504"}[5m]))
            > 0.01 * sum(rate(borough_router_requests_total[5m]))
        for: 5m
        labels: {severity: page}
        annotations:
          summary: More than 1% of requests fail or time out
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#errors-and-timeouts'
      - alert: RouterDisconnected
        expr: |
          borough_router_nodes_connected == 0
          and on (instance) rate(borough_router_requests_total{status="503"}[5m]) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: A router reaches no node, and its requests fail
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#an-unreachable-node'
      - alert: NodeDown
        expr: |
          max(borough_cluster_nodes{state="down"}) > 0
          or (max(borough_peer_silence_seconds) > 10 and sum(borough_meta_leader) < 1)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A node is down
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#a-failed-node'
      - alert: SlowStart
        expr: max(borough_cluster_nodes{state="starting"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A node has been opening its data for an hour, and its shards lack a replica meanwhile
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#a-slow-start'
      - alert: UnderReplicated
        expr: |
          max(borough_cluster_shards{state="under_replicated"}) > 0
          unless max(borough_cluster_nodes{state="starting"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Some shards lack a replica and are not being repaired
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#a-failed-node'
      - alert: WritesBlocked
        expr: max(borough_cluster_conditions{kind="writes_blocked"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Shards refuse writes, because they have no quorum with disk space
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#a-full-disk'
      - alert: DiskFull
        expr: borough_disk_full == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A node rejects writes for lack of disk space
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#a-full-disk'
      - alert: DiskFillsUp
        expr: predict_linear(borough_disk_free_bytes[6h], 86400) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A node's disk will be full within a day
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#a-full-disk'
      - alert: TooManyOpenFiles
        expr: max(borough_cluster_conditions{kind="open_files_high"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A node uses over three quarters of its limit on open files
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#too-many-open-files'
      - alert: Overloaded
        expr: |
          avg_over_time(borough_admitted_ratio[1m]) < 0.9 or rate(borough_router_refusals_total{reason="window"}[1m]) > 0
          or max(borough_cluster_conditions{kind="shards_behind"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Requests are being shed because of overload, or a node is far behind in applying writes
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#overload'
      - alert: CollectionNearQuota
        expr: max(borough_cluster_quota_used_ratio) >= 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A collection is at or near its maxBytes, past which writes get 507
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#a-collection-at-its-quota'
      - alert: BacklogGrows
        # The age also finds a stopped worker whose backlog is small.
        expr: |
          max(borough_subscription_backlog_age_seconds) > 900
          or sum(borough_subscription_backlog_events) > sum(borough_subscription_backlog_events offset 5m) + 1000
          or max(borough_cluster_conditions{kind="jobs_held_back"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A subscription's workers have stopped or do not keep up
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#a-growing-backlog'
      - alert: BacklogHalfFull
        expr: max(borough_cluster_conditions{kind="backlog_filling"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A subscription's backlog is at least half full, and once it is full, writes get 503 or events are dropped
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#a-growing-backlog'
      - alert: EventsDropped
        # A seek resets the gauge, so a worker that seeks by itself must not hide the loss.
        expr: max(max_over_time(borough_subscription_missing_events[5m])) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: A subscription has dropped events, and its pulls fail until a seek
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#dropped-events'
      - alert: NoRoomForKeys
        expr: borough_idempotency_window_seconds < 3600 or rate(borough_idempotency_refused_total[5m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Idempotency keys are evicted within an hour, or writes with new keys are refused
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#no-room-for-idempotency-keys'
      - alert: DamageFound
        expr: borough_replicas_damaged > 0 or increase(borough_damage_found_total[1h]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has found damaged data or lost files; its disk may be failing'
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#corrupt-data'
      - alert: DataAtRisk
        expr: max(borough_cluster_conditions{kind=~"repair_blocked|replicas_differ"}) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: A damaged replica cannot be rebuilt, or replicas hold different data
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#when-a-replica-cannot-be-rebuilt'
      - alert: SlowLog
        expr: |
          histogram_quantile(0.99, rate(borough_log_flush_duration_seconds_bucket[5m])) > 0.1
          or max(borough_cluster_conditions{kind="disk_slow"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than 1% of a node's fsyncs take over 100 ms
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#a-slow-disk'
      - alert: OperationStuck
        expr: |
          max without (instance, pod) (borough_cluster_operation_age_seconds) > 21600
          or max(borough_cluster_conditions{kind="copy_restarted"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: An operation has been running for more than six hours, or the copy of a replica had to start again
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#a-stuck-operation'
      - alert: TokenExpires
        expr: max(borough_cluster_conditions{kind="token_expiring"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A long-lived token expires soon
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#an-expiring-token'
      - alert: TokenExpires
        expr: max(borough_cluster_token_expiry_timestamp_seconds > 0) - time() < 2 * 24 * 3600
        for: 1h
        labels: {severity: page}
        annotations:
          summary: A long-lived token expires within two days, or has just expired
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#an-expiring-token'
      - alert: ErasureOverdue
        expr: max(borough_cluster_conditions{kind="erasure_overdue"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Files may hold data that was deleted more than twice purge-period ago
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#an-overdue-purge'
      - alert: NoRecentBackup
        expr: max(borough_cluster_conditions{kind=~"backup_missing|backup_stale"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The cluster has no backup, or its newest one is older than backup-age-max
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#missing-or-failing-backups'
      - alert: RestoreUnfinished
        expr: max(borough_cluster_conditions{kind="restore_unfinished"}) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: A restore has stopped before it finished, and requests to its collections fail
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#an-unfinished-restore'
      - alert: StandbyBehind
        expr: max(borough_cluster_conditions{kind="standby_behind"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The standby's lag is above standby-lag-max, or it holds no complete backup
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#a-standby-that-is-behind'
      - alert: BackupFailing
        expr: max(borough_cluster_conditions{kind="backup_failing"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The last backup failed, and none has succeeded since
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#missing-or-failing-backups'
      - alert: BackupGap
        expr: max(borough_cluster_conditions{kind="backup_gap"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A restored collection is in no backup, or recent moments cannot be restored
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#missing-or-failing-backups'
      - alert: CertificateExpires
        expr: |
          borough_tls_certificate_expiry_timestamp_seconds - time() < 30 * 24 * 3600
          unless borough_tls_certificate_expiry_timestamp_seconds - time() > borough_tls_certificate_warning_seconds
          or max(borough_cluster_conditions{kind="certificate_expiring"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A certificate expires within 45 days
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#certificates-and-exposure'
      - alert: CertificateExpires
        expr: |
          borough_tls_certificate_expiry_timestamp_seconds - time() < 2 * 24 * 3600
          unless borough_tls_certificate_expiry_timestamp_seconds - time() > borough_tls_certificate_warning_seconds / 3
        for: 1h
        labels: {severity: page}
        annotations:
          summary: A certificate expires within two days
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#certificates-and-exposure'
      - alert: Exposed
        expr: borough_exposed == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Other machines can reach a process without TLS
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#certificates-and-exposure'
      - alert: ClockWrong
        expr: abs(borough_clock_offset_seconds) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A node ignores its system clock, which most nodes' clocks do not confirm
          runbook_url: '{{ or $externalLabels.borough_docs "docs" }}/operate/incidents.md#a-wrong-clock'
