# Each alert stays pending for its `for` time and then fires. A healthy cluster fires none.
rule_files: [alerts.yaml]
evaluation_interval: 30s
tests:
  - name: ShardsUnavailable (page)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_shards{state="unavailable"}', values: '2x200'}
    alert_rule_test: [{eval_time: 0s, alertname: ShardsUnavailable, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="ShardsUnavailable", severity="page", alertstate="firing"})
        eval_time: 90s
        exp_samples: [{labels: '{}', value: 1}]
  - name: NoMetaLeader (page)
    interval: 30s
    input_series:
      - {series: 'borough_meta_leader', values: '0x200'}
    alert_rule_test: [{eval_time: 30s, alertname: NoMetaLeader, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="NoMetaLeader", severity="page", alertstate="firing"})
        eval_time: 120s
        exp_samples: [{labels: '{}', value: 1}]
  - name: Errors (page)
    interval: 30s
    input_series:
      - {series: 'borough_router_requests_total{status="200"}', values: '0+30000x200'}
      - {series: 'borough_router_requests_total{status="504"}', values: '0+1500x200'}
    alert_rule_test: [{eval_time: 270s, alertname: Errors, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="Errors", severity="page", alertstate="firing"})
        eval_time: 360s
        exp_samples: [{labels: '{}', value: 1}]
  - name: Two of three nodes are dead
    interval: 30s
    input_series:
      - {series: 'borough_meta_leader', values: '0x200'}
      - {series: 'borough_replicas_leaderless', values: '32x200'}
      - {series: 'borough_peer_silence_seconds{peer="2"}', values: '0+30x200'}
    promql_expr_test:
      - expr: count(ALERTS{alertname=~"ShardsUnavailable|NodeDown|NoMetaLeader", alertstate="firing"})
        eval_time: 150s
        exp_samples: [{labels: '{}', value: 3}]
  - name: RouterDisconnected (page)
    interval: 30s
    input_series:
      - {series: 'borough_router_nodes_connected{instance="idle"}', values: '0x200'}
      - {series: 'borough_router_nodes_connected{instance="busy"}', values: '0x200'}
      - {series: 'borough_router_requests_total{instance="busy", status="503"}', values: '0+30x200'}
    alert_rule_test: [{eval_time: 60s, alertname: RouterDisconnected, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="RouterDisconnected", severity="page", alertstate="firing"})
        eval_time: 150s
        exp_samples: [{labels: '{}', value: 1}]
  - name: NodeDown (warning)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_nodes{state="down"}', values: '1x200'}
    alert_rule_test: [{eval_time: 30s, alertname: NodeDown, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="NodeDown", severity="warning", alertstate="firing"})
        eval_time: 120s
        exp_samples: [{labels: '{}', value: 1}]
  - name: SlowStart (warning), and no other alert for its shards
    interval: 30s
    input_series:
      - {series: 'borough_meta_leader', values: '1x200'}
      - {series: 'borough_cluster_nodes{state="starting"}', values: '1x200'}
      - {series: 'borough_cluster_shards{state="under_replicated"}', values: '8x200'}
    alert_rule_test:
      - {eval_time: 3570s, alertname: SlowStart, exp_alerts: []}
      - {eval_time: 3660s, alertname: UnderReplicated, exp_alerts: []}
    promql_expr_test:
      - expr: count(ALERTS{alertname="SlowStart", severity="warning", alertstate="firing"})
        eval_time: 3660s
        exp_samples: [{labels: '{}', value: 1}]
  - name: UnderReplicated (warning)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_shards{state="under_replicated"}', values: '8x200'}
    alert_rule_test: [{eval_time: 870s, alertname: UnderReplicated, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="UnderReplicated", severity="warning", alertstate="firing"})
        eval_time: 960s
        exp_samples: [{labels: '{}', value: 1}]
  - name: WritesBlocked (page)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_conditions{kind="writes_blocked"}', values: '1x200'}
    alert_rule_test: [{eval_time: 30s, alertname: WritesBlocked, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="WritesBlocked", severity="page", alertstate="firing"})
        eval_time: 120s
        exp_samples: [{labels: '{}', value: 1}]
  - name: DiskFull (warning)
    interval: 30s
    input_series:
      - {series: 'borough_disk_full', values: '1x200'}
    alert_rule_test: [{eval_time: 30s, alertname: DiskFull, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="DiskFull", severity="warning", alertstate="firing"})
        eval_time: 120s
        exp_samples: [{labels: '{}', value: 1}]
  - name: DiskFillsUp (warning)
    interval: 30s
    input_series:
      - {series: 'borough_disk_free_bytes', values: '1000000-1000x200'}
    alert_rule_test: [{eval_time: 3570s, alertname: DiskFillsUp, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="DiskFillsUp", severity="warning", alertstate="firing"})
        eval_time: 3660s
        exp_samples: [{labels: '{}', value: 1}]
  - name: Overloaded (warning)
    interval: 30s
    input_series:
      - {series: 'borough_admitted_ratio', values: '0.5x200'}
    alert_rule_test: [{eval_time: 270s, alertname: Overloaded, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="Overloaded", severity="warning", alertstate="firing"})
        eval_time: 360s
        exp_samples: [{labels: '{}', value: 1}]
  - name: Overloaded (window)
    interval: 10s
    input_series:
      - {series: 'borough_router_refusals_total{reason="window"}', values: '0+100x200'}
    alert_rule_test: [{eval_time: 270s, alertname: Overloaded, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="Overloaded", severity="warning", alertstate="firing"})
        eval_time: 420s
        exp_samples: [{labels: '{}', value: 1}]
  - name: Overloaded (shards_behind)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_conditions{kind="shards_behind"}', values: '1x200'}
    alert_rule_test: [{eval_time: 4m, alertname: Overloaded, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="Overloaded", severity="warning", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{}', value: 1}]
  - name: BacklogGrows (jobs_held_back)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_conditions{kind="jobs_held_back"}', values: '1x200'}
    alert_rule_test: [{eval_time: 14m, alertname: BacklogGrows, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="BacklogGrows", severity="warning", alertstate="firing"})
        eval_time: 16m
        exp_samples: [{labels: '{}', value: 1}]
  - name: OperationStuck (copy_restarted)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_conditions{kind="copy_restarted"}', values: '1x200'}
    alert_rule_test: [{eval_time: 9m, alertname: OperationStuck, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="OperationStuck", severity="warning", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{labels: '{}', value: 1}]
  - name: DamageFound (warning)
    interval: 30s
    input_series:
      - {series: 'borough_damage_found_total', values: '0x10 1x100'}
    alert_rule_test: [{eval_time: 5m, alertname: DamageFound, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="DamageFound", severity="warning", alertstate="firing"})
        eval_time: 8m
        exp_samples: [{labels: '{}', value: 1}]
  - name: DataAtRisk (page)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_conditions{kind="repair_blocked"}', values: '1x100'}
    alert_rule_test: [{eval_time: 4m, alertname: DataAtRisk, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="DataAtRisk", severity="page", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{}', value: 1}]
  - name: SlowLog (warning)
    interval: 30s
    input_series:
      - {series: 'borough_log_flush_duration_seconds_bucket{le="0.1"}', values: '0+900x200'}
      - {series: 'borough_log_flush_duration_seconds_bucket{le="1"}', values: '0+1000x200'}
      - {series: 'borough_log_flush_duration_seconds_bucket{le="+Inf"}', values: '0+1000x200'}
    alert_rule_test: [{eval_time: 570s, alertname: SlowLog, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="SlowLog", severity="warning", alertstate="firing"})
        eval_time: 660s
        exp_samples: [{labels: '{}', value: 1}]
  - name: SlowLog (disk_slow)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_conditions{kind="disk_slow"}', values: '1x200'}
    alert_rule_test: [{eval_time: 9m, alertname: SlowLog, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="SlowLog", severity="warning", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{labels: '{}', value: 1}]
  - name: OperationStuck (warning)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_operation_age_seconds', values: '21630+30x200'}
    alert_rule_test: [{eval_time: 570s, alertname: OperationStuck, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="OperationStuck", severity="warning", alertstate="firing"})
        eval_time: 660s
        exp_samples: [{labels: '{}', value: 1}]
  - name: OperationStuck, for a long operation that keeps waiting but not for one that waits briefly
    interval: 30s
    input_series:
      - {series: 'borough_cluster_operation_age_seconds{kind="index", instance="leader"}', values: '21630+30x200'}
      - {series: 'borough_cluster_operation_age_seconds{kind="index", instance="follower"}', values: '0x200'}
      - {series: 'borough_cluster_operation_age_seconds{kind="replicas", instance="leader"}', values: '21630+30x200'}
      - {series: 'borough_cluster_operation_age_seconds{kind="engine", instance="leader"}', values: '21630+30x10 0 21990+30x188'}
    promql_expr_test:
      - expr: count by (kind) (ALERTS{alertname="OperationStuck", alertstate="firing"})
        eval_time: 660s
        exp_samples: [{labels: '{kind="index"}', value: 1}, {labels: '{kind="replicas"}', value: 1}]
  - name: ErasureOverdue (warning)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_conditions{kind="erasure_overdue", instance="leader"}', values: '1x20 0x20'}
      - {series: 'borough_cluster_conditions{kind="erasure_overdue", instance="follower"}', values: '0x40'}
    alert_rule_test:
      - {eval_time: 4m, alertname: ErasureOverdue, exp_alerts: []}
      - {eval_time: 12m, alertname: ErasureOverdue, exp_alerts: []}
    promql_expr_test:
      - expr: count(ALERTS{alertname="ErasureOverdue", severity="warning", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{}', value: 1}]
  - name: NoRecentBackup, without any
    interval: 30s
    input_series:
      - {series: 'borough_cluster_conditions{kind="backup_missing", instance="leader"}', values: '1x200'}
      - {series: 'borough_cluster_conditions{kind="backup_missing", instance="follower"}', values: '0x200'}
    alert_rule_test: [{eval_time: 59m, alertname: NoRecentBackup, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="NoRecentBackup", severity="warning", alertstate="firing"})
        eval_time: 61m
        exp_samples: [{labels: '{}', value: 1}]
  - name: NoRecentBackup, with an old one
    interval: 30s
    input_series:
      - {series: 'borough_cluster_conditions{kind="backup_stale", instance="leader"}', values: '1x200'}
      - {series: 'borough_cluster_conditions{kind="backup_stale", instance="follower"}', values: '0x200'}
    alert_rule_test: [{eval_time: 59m, alertname: NoRecentBackup, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="NoRecentBackup", severity="warning", alertstate="firing"})
        eval_time: 61m
        exp_samples: [{labels: '{}', value: 1}]
  - name: StandbyBehind (warning)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_conditions{kind="standby_behind", instance="leader"}', values: '1x20 0x20'}
      - {series: 'borough_cluster_conditions{kind="standby_behind", instance="follower"}', values: '0x40'}
    alert_rule_test:
      - {eval_time: 4m, alertname: StandbyBehind, exp_alerts: []}
      - {eval_time: 12m, alertname: StandbyBehind, exp_alerts: []}
    promql_expr_test:
      - expr: count(ALERTS{alertname="StandbyBehind", severity="warning", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{}', value: 1}]
  - name: TokenExpires (warning)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_conditions{kind="token_expiring", instance="leader"}', values: '1x200'}
      - {series: 'borough_cluster_conditions{kind="token_expiring", instance="follower"}', values: '0x200'}
    alert_rule_test: [{eval_time: 3570s, alertname: TokenExpires, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="TokenExpires", severity="warning", alertstate="firing"})
        eval_time: 3660s
        exp_samples: [{labels: '{}', value: 1}]
  - name: TokenExpires (page)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_token_expiry_timestamp_seconds{instance="leader"}', values: '170000x200'}
      - {series: 'borough_cluster_token_expiry_timestamp_seconds{instance="follower"}', values: '0x200'}
    alert_rule_test: [{eval_time: 3570s, alertname: TokenExpires, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="TokenExpires", severity="page", alertstate="firing"})
        eval_time: 3660s
        exp_samples: [{labels: '{}', value: 1}]
  - name: RestoreUnfinished (page)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_conditions{kind="restore_running", instance="leader"}', values: '1x119 0x80'}
      - {series: 'borough_cluster_conditions{kind="restore_unfinished", instance="leader"}', values: '0x119 1x80'}
    alert_rule_test: [{eval_time: 64m, alertname: RestoreUnfinished, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="RestoreUnfinished", severity="page", alertstate="firing"})
        eval_time: 66m
        exp_samples: [{labels: '{}', value: 1}]
  - name: BackupFailing (warning)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_conditions{kind="backup_failing", instance="leader"}', values: '1x200'}
      - {series: 'borough_cluster_conditions{kind="backup_failing", instance="follower"}', values: '0x200'}
    alert_rule_test: [{eval_time: 14m, alertname: BackupFailing, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="BackupFailing", severity="warning", alertstate="firing"})
        eval_time: 16m
        exp_samples: [{labels: '{}', value: 1}]
  - name: BackupGap (warning)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_conditions{kind="backup_gap", instance="leader"}', values: '1x200'}
      - {series: 'borough_cluster_conditions{kind="backup_gap", instance="follower"}', values: '0x200'}
    alert_rule_test: [{eval_time: 14m, alertname: BackupGap, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="BackupGap", severity="warning", alertstate="firing"})
        eval_time: 16m
        exp_samples: [{labels: '{}', value: 1}]
  - name: CertificateExpires (warning)
    interval: 30s
    input_series:
      - {series: 'borough_tls_certificate_expiry_timestamp_seconds', values: '2500000x200'}
    alert_rule_test: [{eval_time: 3570s, alertname: CertificateExpires, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="CertificateExpires", severity="warning", alertstate="firing"})
        eval_time: 3660s
        exp_samples: [{labels: '{}', value: 1}]
  - name: CertificateExpires (page)
    interval: 30s
    input_series:
      - {series: 'borough_tls_certificate_expiry_timestamp_seconds', values: '170000x200'}
    alert_rule_test: [{eval_time: 3570s, alertname: CertificateExpires, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="CertificateExpires", severity="page", alertstate="firing"})
        eval_time: 3660s
        exp_samples: [{labels: '{}', value: 1}]
  - name: Exposed (warning)
    interval: 30s
    input_series:
      - {series: 'borough_exposed', values: '1x200'}
    alert_rule_test: [{eval_time: 3570s, alertname: Exposed, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="Exposed", severity="warning", alertstate="firing"})
        eval_time: 3660s
        exp_samples: [{labels: '{}', value: 1}]
  - name: ClockWrong (warning)
    interval: 30s
    input_series:
      - {series: 'borough_clock_offset_seconds', values: '-60x200'}
    alert_rule_test: [{eval_time: 270s, alertname: ClockWrong, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="ClockWrong", severity="warning", alertstate="firing"})
        eval_time: 360s
        exp_samples: [{labels: '{}', value: 1}]
  - name: CollectionNearQuota (warning)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_quota_used_ratio', values: '0.9x200'}
    alert_rule_test: [{eval_time: 270s, alertname: CollectionNearQuota, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="CollectionNearQuota", severity="warning", alertstate="firing"})
        eval_time: 360s
        exp_samples: [{labels: '{}', value: 1}]
  - name: NoRoomForKeys (warning)
    interval: 30s
    input_series:
      - {series: 'borough_idempotency_window_seconds{instance="evicts"}', values: '20x200'}
      - {series: 'borough_idempotency_refused_total{instance="refuses"}', values: '0+1x200'}
    alert_rule_test: [{eval_time: 30s, alertname: NoRoomForKeys, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="NoRoomForKeys", severity="warning", alertstate="firing"})
        eval_time: 180s
        exp_samples: [{labels: '{}', value: 2}]
  - name: TooManyOpenFiles (warning)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_conditions{kind="open_files_high"}', values: '1x200'}
    alert_rule_test: [{eval_time: 270s, alertname: TooManyOpenFiles, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="TooManyOpenFiles", severity="warning", alertstate="firing"})
        eval_time: 360s
        exp_samples: [{labels: '{}', value: 1}]
  - name: BacklogGrows with a stopped worker (warning)
    interval: 30s
    input_series:
      - {series: 'borough_subscription_backlog_events', values: '1x200'}
      - {series: 'borough_subscription_backlog_age_seconds', values: '0+30x200'}
    alert_rule_test: [{eval_time: 30m, alertname: BacklogGrows, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="BacklogGrows", severity="warning", alertstate="firing"})
        eval_time: 31m
        exp_samples: [{labels: '{}', value: 1}]
  - name: BacklogGrows with slow workers (warning)
    interval: 30s
    input_series:
      - {series: 'borough_subscription_backlog_events', values: '0+200x200'}
      - {series: 'borough_subscription_backlog_age_seconds', values: '0+1x200'}
    alert_rule_test: [{eval_time: 19m, alertname: BacklogGrows, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="BacklogGrows", severity="warning", alertstate="firing"})
        eval_time: 21m
        exp_samples: [{labels: '{}', value: 1}]
  - name: BacklogHalfFull (warning)
    interval: 30s
    input_series:
      - {series: 'borough_cluster_conditions{kind="backlog_filling"}', values: '1x200'}
    alert_rule_test: [{eval_time: 30s, alertname: BacklogHalfFull, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="BacklogHalfFull", severity="warning", alertstate="firing"})
        eval_time: 120s
        exp_samples: [{labels: '{}', value: 1}]
  - name: EventsDropped, although a seek follows at once (page)
    interval: 30s
    input_series:
      - {series: 'borough_subscription_missing_events', values: '0 0 7 0x200'}
    alert_rule_test: [{eval_time: 90s, alertname: EventsDropped, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="EventsDropped", severity="page", alertstate="firing"})
        eval_time: 150s
        exp_samples: [{labels: '{}', value: 1}]
  - name: no node can be scraped
    interval: 30s
    external_labels: {borough_docs: 'https://example.com/docs'}
    alert_rule_test:
      - eval_time: 2m
        alertname: NoMetaLeader
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: The cluster has no meta leader and cannot repair itself
              runbook_url: https://example.com/docs/operate/incidents.md#lost-quorum
  - name: healthy, with values near the thresholds
    interval: 30s
    input_series:
      - {series: 'borough_cluster_shards{state="unavailable"}', values: '0x200'}
      - {series: 'borough_meta_leader', values: '1x200'}
      - {series: 'borough_router_requests_total{status="200"}', values: '0+30000x200'}
      - {series: 'borough_router_requests_total{status="504"}', values: '0+150x200'}
      - {series: 'borough_cluster_nodes{state="down"}', values: '0x200'}
      - {series: 'borough_cluster_shards{state="under_replicated"}', values: '0x180 8x20'}
      - {series: 'borough_disk_full', values: '0x200'}
      - {series: 'borough_disk_free_bytes', values: '1000000-100x200'}
      - {series: 'borough_admitted_ratio', values: '0.95x200'}
      - {series: 'borough_log_flush_duration_seconds_bucket{le="0.1"}', values: '0+995x200'}
      - {series: 'borough_log_flush_duration_seconds_bucket{le="1"}', values: '0+1000x200'}
      - {series: 'borough_log_flush_duration_seconds_bucket{le="+Inf"}', values: '0+1000x200'}
      - {series: 'borough_cluster_operation_age_seconds', values: '0+30x200'}
      - {series: 'borough_tls_certificate_expiry_timestamp_seconds', values: '2700000x200'}
      - {series: 'borough_tls_certificate_expiry_timestamp_seconds{use="rest"}', values: '86400x200'}
      - {series: 'borough_tls_certificate_warning_seconds{use="rest"}', values: '21600x200'}
      - {series: 'borough_idempotency_window_seconds', values: '3600x200'}
      - {series: 'borough_cluster_conditions{kind="backup_failing"}', values: '0x100 1x20 0x80'}
      - {series: 'borough_cluster_quota_used_ratio', values: '0.89x200'}
      - {series: 'borough_cluster_token_expiry_timestamp_seconds', values: '0x200'}
      # A burst that the workers clear, and a backlog that moves to another leader.
      - {series: 'borough_subscription_backlog_events{instance="a"}', values: '0+5000x20 100000-5000x20 9000x60 0x100'}
      - {series: 'borough_subscription_backlog_events{instance="b"}', values: '0x102 9000x100'}
      - {series: 'borough_subscription_backlog_age_seconds', values: '900x200'}
      - {series: 'borough_subscription_missing_events', values: '0x200'}
      - {series: 'borough_exposed', values: '0x200'}
      - {series: 'borough_clock_offset_seconds', values: '1x200'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[100m])', eval_time: 100m, exp_samples: []}
