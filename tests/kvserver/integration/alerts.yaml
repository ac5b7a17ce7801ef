# For promtool: what members say, and which alerts have to come of it. `1x60` is the value for an hour.
rule_files: [../../../examples/monitoring/alerts.yaml]
evaluation_interval: 1m

tests:
  - name: a healthy cluster, which nobody is called for
    interval: 1m
    input_series:
      - {series: 'up{job="kvserver", instance="a"}', values: "1x300"}
      - {series: 'up{job="kvserver", instance="b"}', values: "1x300"}
      - {series: 'etcd_server_has_leader{job="kvserver", instance="a"}', values: "1x300"}
      - {series: 'etcd_server_leader_changes_seen_total{job="kvserver", instance="a"}', values: "1x300"}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kvserver", instance="a", le="0.008"}', values: "0+60x300"}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kvserver", instance="a", le="+Inf"}', values: "0+60x300"}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="kvserver", instance="a"}', values: "50x300"}
      - {series: 'etcd_server_quota_backend_bytes{job="kvserver", instance="a"}', values: "100x300"}
      - {series: 'grpc_server_handled_total{job="kvserver", instance="a", grpc_code="OK"}', values: "0+1000x300"}
      - {series: 'grpc_server_handled_total{job="kvserver", instance="a", grpc_code="NotFound"}', values: "0+500x300"}
      - {series: 'os_fd_used{job="kvserver", instance="a"}', values: "100x300"}
      - {series: 'os_fd_limit{job="kvserver", instance="a"}', values: "1024x300"}
    promql_expr_test:
      - {expr: 'count(ALERTS) or vector(0)', eval_time: 5h, exp_samples: [{labels: "{}", value: 0}]}

  - name: a member is stale
    interval: 1m
    input_series:
      - {series: 'kvserver_member_stale{job="kvserver", instance="a"}', values: "0x5 1x10"}
    alert_rule_test:
      - {alertname: KvserverMemberStale, eval_time: 5m, exp_alerts: []}
      - alertname: KvserverMemberStale
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvserver, instance: a}
            exp_annotations: {summary: "a cannot keep up with its leader, and rejects clients."}

  - name: one of three is down, then two
    interval: 1m
    input_series:
      - {series: 'up{job="kvserver", instance="a"}', values: "1x60"}
      - {series: 'up{job="kvserver", instance="b"}', values: "1x20 0x40"}
      - {series: 'up{job="kvserver", instance="c"}', values: "0x60"}
      - {series: 'etcd_server_has_leader{job="kvserver", instance="a"}', values: "1x20 0x40"}
    alert_rule_test:
      - alertname: KvserverMemberDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvserver, instance: c}
            exp_annotations: {summary: c is not responding.}
      - {alertname: KvserverMajorityLost, eval_time: 10m, exp_alerts: []}
      - alertname: KvserverMajorityLost
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvserver}
            exp_annotations: {summary: "kvserver has lost its quorum. Voters responding: 1."}
      - alertname: KvserverNoLeader
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvserver, instance: a}
            exp_annotations: {summary: a has no leader.}

  - name: of three voters and two spares, a voter and both spares are down; then two voters; then all
    interval: 1m
    input_series:
      - {series: 'up{job="kvserver", instance="a"}', values: "1x40 0x20"}
      - {series: 'up{job="kvserver", instance="b"}', values: "1x20 0x40"}
      - {series: 'up{job="kvserver", instance="c"}', values: "0x60"}
      - {series: 'up{job="kvserver", instance="d"}', values: "0x20 1x19 0x20"}
      - {series: 'up{job="kvserver", instance="e"}', values: "0x20 1x19 0x20"}
      - {series: 'etcd_server_is_learner{job="kvserver", instance="a"}', values: "0x40 stale"}
      - {series: 'etcd_server_is_learner{job="kvserver", instance="d"}', values: "_x21 1x19 stale"}
      - {series: 'etcd_server_is_learner{job="kvserver", instance="e"}', values: "_x21 1x19 stale"}
      - {series: 'kvserver_cluster_voters{job="kvserver", instance="a"}', values: "3x40 stale"}
    alert_rule_test:
      - {alertname: KvserverMajorityLost, eval_time: 10m, exp_alerts: []}
      - alertname: KvserverMajorityLost
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvserver}
            exp_annotations: {summary: "kvserver has lost its quorum. Voters responding: 1."}
      - alertname: KvserverMajorityLost
        eval_time: 50m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvserver}
            exp_annotations: {summary: "kvserver has lost its quorum. Voters responding: 0."}

  - name: an election every three minutes, a slow disk, a slow network, a busy loop
    interval: 1m
    input_series:
      - {series: 'etcd_server_leader_changes_seen_total{job="kvserver", instance="a"}', values: "1 1 2 2 2 3 3 3 4 4 4 5 5 5 6 6 6 7 7 7 8 8 8 9 9 9 10 10 10 11 11"}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kvserver", instance="a", le="0.256"}', values: "0+90x60"}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kvserver", instance="a", le="0.512"}', values: "0+100x60"}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kvserver", instance="a", le="+Inf"}', values: "0+100x60"}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="kvserver", instance="a", To="b2", le="0.2"}', values: "0+10x60"}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="kvserver", instance="a", To="b2", le="+Inf"}', values: "0+10x60"}
      - {series: 'kvserver_loop_stall_seconds_bucket{job="kvserver", instance="a", le="0.1"}', values: "0+90x60"}
      - {series: 'kvserver_loop_stall_seconds_bucket{job="kvserver", instance="a", le="0.25"}', values: "0+100x60"}
      - {series: 'kvserver_loop_stall_seconds_bucket{job="kvserver", instance="a", le="+Inf"}', values: "0+100x60"}
    alert_rule_test:
      - alertname: KvserverElectionsOften
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvserver}
            exp_annotations: {summary: kvserver elected 5 leaders in 15 minutes.}
      - alertname: KvserverDiskSlow
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvserver, instance: a}
            exp_annotations: {summary: The p99 fsync latency of a is 486.4ms.}
      - alertname: KvserverNetworkSlow
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvserver, instance: a, To: b2}
            exp_annotations: {summary: The p99 round-trip time from a to member b2 is 198ms.}
      - alertname: KvserverBusy
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvserver, instance: a}
            exp_annotations: {summary: The p99 event loop stall of a is 235ms.}

  - name: a store that fills up, and is full
    interval: 1m
    input_series:
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="kvserver", instance="a"}', values: "0+1x300"}
      - {series: 'etcd_server_quota_backend_bytes{job="kvserver", instance="a"}', values: "300x300"}
    alert_rule_test:
      - {alertname: KvserverSpaceLow, eval_time: 4h, exp_alerts: []}
      - alertname: KvserverSpaceShrinksFast
        eval_time: 3h
        exp_alerts:
          - exp_labels: {severity: warning, job: kvserver, instance: a}
            exp_annotations: {summary: a will be full within four hours at the current rate.}
      - alertname: KvserverSpaceLow
        eval_time: 270m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvserver, instance: a}
            exp_annotations: {summary: a has used 90% of its space.}
      - alertname: KvserverSpaceOut
        eval_time: 5h
        exp_alerts:
          - exp_labels: {severity: critical, job: kvserver, instance: a}
            exp_annotations: {summary: "a will soon reject writes: 100% of its space is used."}

  - name: history that is compacted in time is no shortage of space
    interval: 1m
    input_series:
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="kvserver", instance="a"}', values: "0+1x300"}
      - {series: 'etcd_server_quota_backend_bytes{job="kvserver", instance="a"}', values: "300x300"}
      - {series: 'kvserver_space_live_ratio{job="kvserver", instance="a"}', values: "0.1x300"}
      - {series: 'kvserver_alarm_active{job="kvserver", instance="a", alarm="NOSPACE"}', values: "0x300"}
      - {series: 'kvserver_space_rejections_total{job="kvserver", instance="a"}', values: "3x300"}
      - {series: 'kvserver_pressure_compactions_total{job="kvserver", instance="a"}', values: "0+1x300"}
    promql_expr_test:
      - {expr: 'count(ALERTS) or vector(0)', eval_time: 5h, exp_samples: [{labels: "{}", value: 0}]}

  - name: one member's disk is full, and the others go on
    interval: 1m
    input_series:
      - {series: 'kvserver_disk_live_ratio{job="kvserver", instance="a"}', values: "0.1x10"}
      - {series: 'kvserver_disk_live_ratio{job="kvserver", instance="b"}', values: "1x10"}
    alert_rule_test:
      - alertname: KvserverDiskLow
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvserver, instance: b}
            exp_annotations: {summary: The disk of b is full or nearly full.}

  - name: live data fills the memory budget, far below the quota
    interval: 1m
    input_series:
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="kvserver", instance="a"}', values: "10x60"}
      - {series: 'etcd_server_quota_backend_bytes{job="kvserver", instance="a"}', values: "300x60"}
      - {series: 'kvserver_space_live_ratio{job="kvserver", instance="a"}', values: "0.9x60"}
      - {series: 'kvserver_alarm_active{job="kvserver", instance="a", alarm="NOSPACE"}', values: "1x60"}
      - {series: 'kvserver_space_rejections_total{job="kvserver", instance="a"}', values: "0+5x60"}
      - {series: 'kvserver_pressure_compactions_total{job="kvserver", instance="a"}', values: "0+5x60"}
    alert_rule_test:
      - alertname: KvserverSpaceLow
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvserver, instance: a}
            exp_annotations: {summary: a has used 90% of its space.}
      - alertname: KvserverAlarm
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvserver, alarm: NOSPACE}
            exp_annotations: {summary: "The cluster rejects writes: the NOSPACE alarm is raised."}
      - alertname: KvserverSpaceRejectsWrites
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvserver}
            exp_annotations: {summary: Writes were rejected for lack of space in the last five minutes.}
      - alertname: KvserverHistoryShort
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvserver}
            exp_annotations: {summary: History is compacted several times a minute to make room.}

  - name: a member that lags, calls that fail, watchers that hang, connections that are never closed
    interval: 1m
    input_series:
      - {series: 'etcd_server_proposals_applied_total{job="kvserver", instance="a"}', values: "50000x60"}
      - {series: 'etcd_server_proposals_applied_total{job="kvserver", instance="b"}', values: "30000x60"}
      - {series: 'grpc_server_handled_total{job="kvserver", instance="a", grpc_code="OK"}', values: "0+95x60"}
      - {series: 'grpc_server_handled_total{job="kvserver", instance="a", grpc_code="Unavailable"}', values: "0+5x60"}
      - {series: 'etcd_debugging_mvcc_slow_watcher_total{job="kvserver", instance="a"}', values: "3x60"}
      - {series: 'os_fd_used{job="kvserver", instance="a"}', values: "1000x60"}
      - {series: 'os_fd_limit{job="kvserver", instance="a"}', values: "1024x60"}
    alert_rule_test:
      - alertname: KvserverMemberBehind
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvserver, instance: b}
            exp_annotations: {summary: b is 20k writes behind.}
      - alertname: KvserverCallsFail
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvserver, instance: a}
            exp_annotations: {summary: 5% of the calls to a fail.}
      - alertname: KvserverWatchersBehind
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvserver, instance: a}
            exp_annotations: {summary: 3 watchers of a are falling behind.}
      - alertname: KvserverDescriptorsLow
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvserver, instance: a}
            exp_annotations: {summary: a uses 97.66% of its file descriptor limit.}

  - name: backups stop  # 23 and 22 hours before the start, which saves evaluating all rules for a day
    interval: 1m
    input_series:
      - {series: 'kvserver_backup_last_success_timestamp_seconds{job="kvserver", instance="a"}', values: "-82800x180"}
      - {series: 'kvserver_backup_last_success_timestamp_seconds{job="kvserver", instance="b"}', values: "-79200x180"}
    alert_rule_test:
      - {alertname: KvserverBackupOld, eval_time: 1h, exp_alerts: []}
      - alertname: KvserverBackupOld
        eval_time: 3h
        exp_alerts:
          - exp_labels: {severity: warning, job: kvserver}
            exp_annotations: {summary: kvserver has had no successful backup for a day.}

  - name: a spare replaces one voter, and none is left for the next
    interval: 1m
    input_series:
      - {series: 'kvserver_cluster_waiting{job="kvserver", instance="a"}', values: "1x5 0x10 1x30"}
    alert_rule_test:
      - {alertname: KvserverHealingWaits, eval_time: 5m, exp_alerts: []}
      - alertname: KvserverHealingWaits
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvserver}
            exp_annotations: {summary: kvserver has an unfinished membership change.}

  - name: nobody renews a certificate
    interval: 1m
    input_series:
      - series: 'kvserver_certificate_days_left{job="kvserver", instance="a", flag="cert-file"}'
        values: "30.5x60 29.5x60 6.5x60"
    alert_rule_test:
      - {alertname: KvserverCertificateEndsSoon, eval_time: 1h, exp_alerts: []}
      - alertname: KvserverCertificateEndsSoon
        eval_time: 2h
        exp_alerts:
          - exp_labels: {severity: warning, job: kvserver, instance: a, flag: cert-file}
            exp_annotations: {summary: A certificate in --cert-file of a has 29 days left.}
      - {alertname: KvserverCertificateEnds, eval_time: 2h, exp_alerts: []}
      - alertname: KvserverCertificateEnds
        eval_time: 3h
        exp_alerts:
          - exp_labels: {severity: critical, job: kvserver, instance: a, flag: cert-file}
            exp_annotations: {summary: A certificate in --cert-file of a has 6 days left.}

  # Of the recipes: all is well for ten minutes, then not for twenty, then well again.
  - name: RecipesExporterDown comes and goes
    interval: 1m
    input_series:
      - {series: 'recipes_up{job="recipes", instance="a"}', values: "1x9 0x19 1x10"}
      - {series: 'up{job="recipes", instance="b"}', values: "1x9 0x19 1x10"}
    alert_rule_test:
      - {alertname: RecipesExporterDown, eval_time: 10m}
      - alertname: RecipesExporterDown
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warning, job: recipes, instance: "a"}
            exp_annotations: {summary: "The exporter a is down or cannot read the store."}
          - exp_labels: {severity: warning, job: recipes, instance: "b"}
            exp_annotations: {summary: "The exporter b is down or cannot read the store."}
      - {alertname: RecipesExporterDown, eval_time: 31m}

  - name: RecipesQueueWaits comes and goes
    interval: 1m
    input_series:
      - {series: 'recipes_queue_oldest_waiting_seconds{job="recipes", prefix="shop/", name="mail"}', values: "800x9 1200x19 800x10"}
    alert_rule_test:
      - {alertname: RecipesQueueWaits, eval_time: 10m}
      - alertname: RecipesQueueWaits
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warning, job: recipes, prefix: "shop/", name: "mail"}
            exp_annotations: {summary: "An item of shop/mail has waited for 20m 0s."}
      - {alertname: RecipesQueueWaits, eval_time: 31m}

  - name: RecipesQueueNoWorker comes and goes, but not for a paused queue
    interval: 1m
    input_series:
      - {series: 'recipes_queue_without_worker{job="recipes", prefix="shop/", name="mail"}', values: "0x9 1x19 0x10"}
      - {series: 'recipes_queue_paused{job="recipes", prefix="shop/", name="mail"}', values: "0x40"}
      - {series: 'recipes_queue_without_worker{job="recipes", prefix="shop/", name="print"}', values: "1x40"}
      - {series: 'recipes_queue_paused{job="recipes", prefix="shop/", name="print"}', values: "1x40"}
    alert_rule_test:
      - {alertname: RecipesQueueNoWorker, eval_time: 10m}
      - alertname: RecipesQueueNoWorker
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: critical, job: recipes, prefix: "shop/", name: "mail"}
            exp_annotations: {summary: "shop/mail has ready items but no worker."}
      - {alertname: RecipesQueueNoWorker, eval_time: 31m}

  - name: RecipesQueueFailing comes and goes, but not for a paused queue
    interval: 1m
    input_series:
      - {series: 'recipes_queue_failing{job="recipes", prefix="shop/", name="mail"}', values: "0x9 1x19 0x10"}
      - {series: 'recipes_queue_failing{job="recipes", prefix="shop/", name="print"}', values: "1x40"}
      - {series: 'recipes_queue_paused{job="recipes", prefix="shop/", name="print"}', values: "1x40"}
    alert_rule_test:
      - {alertname: RecipesQueueFailing, eval_time: 10m}
      - alertname: RecipesQueueFailing
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warning, job: recipes, prefix: "shop/", name: "mail"}
            exp_annotations: {summary: "The recent attempts of shop/mail have all failed."}
      - {alertname: RecipesQueueFailing, eval_time: 31m}

  - name: RecipesQueueStalled comes and goes
    interval: 1m
    input_series:
      - {series: 'recipes_queue_stalled{job="recipes", prefix="shop/", name="mail"}', values: "0x9 1x19 0x10"}
    alert_rule_test:
      - {alertname: RecipesQueueStalled, eval_time: 10m}
      - alertname: RecipesQueueStalled
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warning, job: recipes, prefix: "shop/", name: "mail"}
            exp_annotations: {summary: "shop/mail has all slots busy, and starts no job."}
      - {alertname: RecipesQueueStalled, eval_time: 31m}

  - name: RecipesQueueLong comes and goes
    interval: 1m
    input_series:
      - {series: 'recipes_queue_items{job="recipes", prefix="shop/", name="mail", state="waiting"}', values: "9000x9 20000x19 9000x10"}
      - {series: 'recipes_queue_items{job="recipes", prefix="shop/", name="mail", state="later"}', values: "50000x40"}
    alert_rule_test:
      - {alertname: RecipesQueueLong, eval_time: 10m}
      - alertname: RecipesQueueLong
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warning, job: recipes, prefix: "shop/", name: "mail", state: "waiting"}
            exp_annotations: {summary: "20000 items wait in shop/mail."}
      - {alertname: RecipesQueueLong, eval_time: 31m}

  - name: RecipesItemStuck comes and goes
    interval: 1m
    input_series:
      - {series: 'recipes_queue_oldest_claim_seconds{job="recipes", prefix="shop/", name="mail"}', values: "3000x9 7200x19 3000x10"}
    alert_rule_test:
      - {alertname: RecipesItemStuck, eval_time: 10m}
      - alertname: RecipesItemStuck
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warning, job: recipes, prefix: "shop/", name: "mail"}
            exp_annotations: {summary: "An item of shop/mail has been running for 2h 0m 0s."}
      - {alertname: RecipesItemStuck, eval_time: 31m}

  - name: RecipesItemsFailed comes and goes
    interval: 1m
    input_series:
      - {series: 'recipes_queue_items{job="recipes", prefix="shop/", name="mail", state="failed"}', values: "0x9 2x19 0x10"}
      - {series: 'recipes_queue_items{job="recipes", prefix="shop/", name="mail", state="waiting"}', values: "5x40"}
    alert_rule_test:
      - {alertname: RecipesItemsFailed, eval_time: 10m}
      - alertname: RecipesItemsFailed
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warning, job: recipes, prefix: "shop/", name: "mail", state: "failed"}
            exp_annotations: {summary: "shop/mail has dead-lettered 2 of its items."}
      - {alertname: RecipesItemsFailed, eval_time: 31m}

  - name: RecipesProblem comes and goes
    interval: 1m
    input_series:
      - {series: 'recipes_service_problems{job="recipes", prefix="shop/", name="orders", kind="shard_stopped"}', values: "0x9 1x19 0x10"}
    alert_rule_test:
      - {alertname: RecipesProblem, eval_time: 10m}
      - alertname: RecipesProblem
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warning, job: recipes, prefix: "shop/", name: "orders", kind: "shard_stopped"}
            exp_annotations: {summary: "shop/orders reports the problem shard_stopped."}
      - {alertname: RecipesProblem, eval_time: 31m}

  - name: RecipesGroupStuck comes and goes
    interval: 1m
    input_series:
      - {series: 'recipes_group_stuck{job="recipes", prefix="shop/", name="orders", group="billing"}', values: "0x9 1x19 0x10"}
    alert_rule_test:
      - {alertname: RecipesGroupStuck, eval_time: 10m}
      - alertname: RecipesGroupStuck
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warning, job: recipes, prefix: "shop/", name: "orders", group: "billing"}
            exp_annotations: {summary: "billing is stuck in shop/orders."}
      - {alertname: RecipesGroupStuck, eval_time: 31m}

  - name: RecipesGroupBehind comes and goes
    interval: 1m
    input_series:
      - {series: 'recipes_group_lag_seconds{job="recipes", prefix="shop/", name="orders", group="billing"}', values: "800x9 1200x19 800x10"}
    alert_rule_test:
      - {alertname: RecipesGroupBehind, eval_time: 10m}
      - alertname: RecipesGroupBehind
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warning, job: recipes, prefix: "shop/", name: "orders", group: "billing"}
            exp_annotations: {summary: "billing is 20m 0s behind in shop/orders."}
      - {alertname: RecipesGroupBehind, eval_time: 31m}

  - name: RecipesGroupNearRetention comes and goes
    interval: 1m
    input_series:
      - {series: 'recipes_group_retention_used_ratio{job="recipes", prefix="shop/", name="orders", group="billing"}', values: "0.4x9 0.6x19 0.4x10"}
    alert_rule_test:
      - {alertname: RecipesGroupNearRetention, eval_time: 10m}
      - alertname: RecipesGroupNearRetention
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warning, job: recipes, prefix: "shop/", name: "orders", group: "billing"}
            exp_annotations: {summary: "billing lags by 60% of the retention of shop/orders."}
      - {alertname: RecipesGroupNearRetention, eval_time: 31m}

  - name: RecipesTopicFilling comes and goes
    interval: 1m
    input_series:
      - {series: 'recipes_group_capacity_used_ratio{job="recipes", prefix="shop/", name="orders", group="billing"}', values: "0.4x9 0.6x19 0.4x10"}
    alert_rule_test:
      - {alertname: RecipesTopicFilling, eval_time: 10m}
      - alertname: RecipesTopicFilling
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: critical, job: recipes, prefix: "shop/", name: "orders", group: "billing"}
            exp_annotations: {summary: "The backlog of billing takes 60% of shop/orders, which refuses messages when full."}
      - {alertname: RecipesTopicFilling, eval_time: 31m}

  - name: RecipesMessagesLost comes and goes
    interval: 1m
    input_series:
      - {series: 'recipes_group_lost_messages{job="recipes", prefix="shop/", name="orders", group="billing"}', values: "0x9 300x19 0x10"}
    alert_rule_test:
      - {alertname: RecipesMessagesLost, eval_time: 10m}
      - alertname: RecipesMessagesLost
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: critical, job: recipes, prefix: "shop/", name: "orders", group: "billing"}
            exp_annotations: {summary: "billing lost 300 of the messages in shop/orders."}
      - {alertname: RecipesMessagesLost, eval_time: 31m}

  - name: RecipesMessagesFailed comes and goes
    interval: 1m
    input_series:
      - {series: 'recipes_group_failed_messages{job="recipes", prefix="shop/", name="orders", group="billing"}', values: "0x9 2x19 0x10"}
    alert_rule_test:
      - {alertname: RecipesMessagesFailed, eval_time: 10m}
      - alertname: RecipesMessagesFailed
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warning, job: recipes, prefix: "shop/", name: "orders", group: "billing"}
            exp_annotations: {summary: "billing has dead-lettered 2 of the messages in shop/orders."}
      - {alertname: RecipesMessagesFailed, eval_time: 31m}

  - name: RecipesServiceDown comes and goes
    interval: 1m
    input_series:
      - {series: 'recipes_service_instances{job="recipes", prefix="shop/", name="mail", state="up"}', values: "1x9 0x19 1x10"}
      - {series: 'recipes_service_instances{job="recipes", prefix="shop/", name="mail", state="down"}', values: "0x40"}
    alert_rule_test:
      - {alertname: RecipesServiceDown, eval_time: 10m}
      - alertname: RecipesServiceDown
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: critical, job: recipes, prefix: "shop/", name: "mail", state: "up"}
            exp_annotations: {summary: "No instance of shop/mail is up."}
      - {alertname: RecipesServiceDown, eval_time: 31m}

  - name: RecipesLockHeldLong comes and goes
    interval: 1m
    input_series:
      - {series: 'recipes_lock_held_seconds{job="recipes", name="shop/jobs/nightly"}', values: "3000x9 7200x19 3000x10"}
      - {series: 'recipes_lock_held_seconds{job="recipes", name="shop/scheduler"}', values: "90000x40"}
    alert_rule_test:
      - {alertname: RecipesLockHeldLong, eval_time: 10m}
      - alertname: RecipesLockHeldLong
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warning, job: recipes, name: "shop/jobs/nightly"}
            exp_annotations: {summary: "shop/jobs/nightly has been held for 2h 0m 0s."}
      - {alertname: RecipesLockHeldLong, eval_time: 31m}

  - name: RecipesRunFailed comes and goes
    interval: 1m
    input_series:
      - {series: 'recipes_timetable_last_run_failed{job="recipes", name="report"}', values: "0x9 1x19 0x10"}
    alert_rule_test:
      - {alertname: RecipesRunFailed, eval_time: 10m}
      - alertname: RecipesRunFailed
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warning, job: recipes, name: "report"}
            exp_annotations: {summary: "The last run of report failed."}
      - {alertname: RecipesRunFailed, eval_time: 31m}

  - name: RecipesRunOverdue comes and goes
    interval: 1m
    input_series:
      - {series: 'recipes_timetable_last_run_timestamp_seconds{job="recipes", name="report"}', values: "0x29 1800x10"}
      - {series: 'recipes_timetable_longest_gap_seconds{job="recipes", name="report"}', values: "600x40"}
    alert_rule_test:
      - {alertname: RecipesRunOverdue, eval_time: 10m}
      - alertname: RecipesRunOverdue
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warning, job: recipes, name: "report"}
            exp_annotations: {summary: "No run of report for 28m 0s."}
      - {alertname: RecipesRunOverdue, eval_time: 31m}

  - name: RecipesScheduleUnserved comes and goes
    interval: 1m
    input_series:
      - {series: 'recipes_timetable_overdue_seconds{job="recipes", name="report"}', values: "0x9 120x19 0x10"}
      - {series: 'recipes_task_schedules_overdue_seconds{job="recipes", name="sync"}', values: "0x9 180x19 0x10"}
    alert_rule_test:
      - {alertname: RecipesScheduleUnserved, eval_time: 10m}
      - alertname: RecipesScheduleUnserved
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warning, job: recipes, name: "report"}
            exp_annotations: {summary: "report was due 2m 0s ago."}
          - exp_labels: {severity: warning, job: recipes, name: "sync"}
            exp_annotations: {summary: "sync was due 3m 0s ago."}
      - {alertname: RecipesScheduleUnserved, eval_time: 31m}

  - name: RecipesConfigRefused comes and goes
    interval: 1m
    input_series:
      - {series: 'recipes_config_refusals{job="recipes", name="config/app"}', values: "0x9 3x19 0x10"}
    alert_rule_test:
      - {alertname: RecipesConfigRefused, eval_time: 10m}
      - alertname: RecipesConfigRefused
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warning, job: recipes, name: "config/app"}
            exp_annotations: {summary: "config/app is rejected by 3 of its instances."}
      - {alertname: RecipesConfigRefused, eval_time: 31m}
