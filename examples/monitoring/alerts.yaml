# To learn what to do about an alert, search docs/troubleshooting.md for its name.
groups:
  - name: kvserver
    rules:
      - alert: KvserverMemberDown
        expr: up{job=~"kvserver.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not responding."

      - alert: KvserverMajorityLost
        # Spares do not count. A cluster without a join token does not say how many voters it has.
        expr: >-
          sum by (job) (up{job=~"kvserver.*"} unless on (job, instance) etcd_server_is_learner{job=~"kvserver.*"} == 1)
          <= (
            max by (job) (kvserver_cluster_voters{job=~"kvserver.*"})
            or count by (job) (up{job=~"kvserver.*"} unless on (job, instance) etcd_server_is_learner{job=~"kvserver.*"} == 1)
          ) / 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has lost its quorum. Voters responding: {{ $value }}."

      - alert: KvserverNoLeader
        expr: etcd_server_has_leader{job=~"kvserver.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader."

      - alert: KvserverMemberStale
        expr: kvserver_member_stale{job=~"kvserver.*"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot keep up with its leader, and rejects clients."

      - alert: KvserverElectionsOften
        expr: max by (job) (increase(etcd_server_leader_changes_seen_total{job=~"kvserver.*"}[15m])) > 3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} elected {{ $value | humanize }} leaders in 15 minutes."

      - alert: KvserverDiskSlow
        expr: >-
          histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~"kvserver.*"}[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 fsync latency of {{ $labels.instance }} is {{ $value | humanizeDuration }}."

      - alert: KvserverNetworkSlow
        expr: >-
          histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket{job=~"kvserver.*"}[5m])) > 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 round-trip time from {{ $labels.instance }} to member {{ $labels.To }} is {{ $value | humanizeDuration }}."

      - alert: KvserverMemberBehind
        expr: >-
          max by (job) (etcd_server_proposals_applied_total{job=~"kvserver.*"})
          - on (job) group_right () etcd_server_proposals_applied_total{job=~"kvserver.*"} > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value | humanize }} writes behind."

      # History that is compacted when space is short does not count. A member of etcd reports only its size.
      - alert: KvserverSpaceLow
        expr: >-
          (kvserver_space_live_ratio{job=~"kvserver.*"}
          or etcd_mvcc_db_total_size_in_bytes{job=~"kvserver.*"} / etcd_server_quota_backend_bytes{job=~"kvserver.*"})
          > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has used {{ $value | humanizePercentage }} of its space."

      - alert: KvserverSpaceOut
        expr: >-
          (kvserver_space_live_ratio{job=~"kvserver.*"}
          or etcd_mvcc_db_total_size_in_bytes{job=~"kvserver.*"} / etcd_server_quota_backend_bytes{job=~"kvserver.*"})
          > 0.95
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} will soon reject writes: {{ $value | humanizePercentage }} of its space is used."

      - alert: KvserverSpaceShrinksFast
        expr: >-
          (predict_linear(kvserver_space_live_ratio{job=~"kvserver.*"}[4h], 4 * 3600)
          or predict_linear(etcd_mvcc_db_total_size_in_bytes{job=~"kvserver.*"}[4h], 4 * 3600)
          / etcd_server_quota_backend_bytes{job=~"kvserver.*"})
          > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will be full within four hours at the current rate."

      # Per member: the cluster goes on without a member whose disk is full, so the rules above may stay silent.
      - alert: KvserverDiskLow
        expr: kvserver_disk_live_ratio{job=~"kvserver.*"} > 0.8
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full or nearly full."

      - alert: KvserverAlarm
        expr: max by (job, alarm) (kvserver_alarm_active{job=~"kvserver.*"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The cluster rejects writes: the {{ $labels.alarm }} alarm is raised."

      - alert: KvserverSpaceRejectsWrites
        expr: sum by (job) (increase(kvserver_space_rejections_total{job=~"kvserver.*"}[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Writes were rejected for lack of space in the last five minutes.

      - alert: KvserverHistoryShort
        expr: sum by (job) (increase(kvserver_pressure_compactions_total{job=~"kvserver.*"}[10m])) > 20
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: History is compacted several times a minute to make room.

      - alert: KvserverCallsFail
        expr: >-
          sum by (job, instance) (rate(grpc_server_handled_total{job=~"kvserver.*",
          grpc_code=~"Unavailable|Internal|Unknown|DataLoss|ResourceExhausted|DeadlineExceeded"}[5m]))
          / sum by (job, instance) (rate(grpc_server_handled_total{job=~"kvserver.*"}[5m])) > 0.01
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls to {{ $labels.instance }} fail."

      - alert: KvserverBusy
        expr: histogram_quantile(0.99, rate(kvserver_loop_stall_seconds_bucket{job=~"kvserver.*"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 event loop stall of {{ $labels.instance }} is {{ $value | humanizeDuration }}."

      - alert: KvserverWatchersBehind
        expr: etcd_debugging_mvcc_slow_watcher_total{job=~"kvserver.*"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} watchers of {{ $labels.instance }} are falling behind."

      - alert: KvserverDescriptorsLow
        expr: os_fd_used{job=~"kvserver.*"} / os_fd_limit{job=~"kvserver.*"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptor limit."

      - alert: KvserverHealingWaits
        expr: max by (job) (kvserver_cluster_waiting{job=~"kvserver.*"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has an unfinished membership change."

      - alert: KvserverBackupOld
        expr: time() - max by (job) (kvserver_backup_last_success_timestamp_seconds{job=~"kvserver.*"}) > 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has had no successful backup for a day."

      - alert: KvserverCertificateEndsSoon
        expr: floor(kvserver_certificate_days_left{job=~"kvserver.*"}) < 30
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A certificate in --{{ $labels.flag }} of {{ $labels.instance }} has {{ $value }} days left."

      - alert: KvserverCertificateEnds
        expr: floor(kvserver_certificate_days_left{job=~"kvserver.*"}) < 7
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "A certificate in --{{ $labels.flag }} of {{ $labels.instance }} has {{ $value }} days left."

  - name: recipes   # from `kvctl metrics`
    rules:
      - alert: RecipesExporterDown
        expr: up{job=~"recipes.*"} == 0 or recipes_up{job=~"recipes.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The exporter {{ $labels.instance }} is down or cannot read the store."

      - alert: RecipesQueueWaits
        expr: recipes_queue_oldest_waiting_seconds{job=~"recipes.*"} > 900
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "An item of {{ $labels.prefix }}{{ $labels.name }} has waited for {{ $value | humanizeDuration }}."

      - alert: RecipesQueueNoWorker
        expr: >-
          recipes_queue_without_worker{job=~"recipes.*"} == 1
          unless recipes_queue_paused{job=~"recipes.*"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.prefix }}{{ $labels.name }} has ready items but no worker."

      - alert: RecipesQueueFailing
        expr: >-
          recipes_queue_failing{job=~"recipes.*"} == 1
          unless recipes_queue_paused{job=~"recipes.*"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The recent attempts of {{ $labels.prefix }}{{ $labels.name }} have all failed."

      - alert: RecipesQueueStalled
        expr: recipes_queue_stalled{job=~"recipes.*"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.prefix }}{{ $labels.name }} has all slots busy, and starts no job."

      - alert: RecipesQueueLong
        expr: recipes_queue_items{job=~"recipes.*", state="waiting"} > 10000
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} items wait in {{ $labels.prefix }}{{ $labels.name }}."

      - alert: RecipesItemStuck
        expr: recipes_queue_oldest_claim_seconds{job=~"recipes.*"} > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "An item of {{ $labels.prefix }}{{ $labels.name }} has been running for {{ $value | humanizeDuration }}."

      - alert: RecipesItemsFailed
        expr: recipes_queue_items{job=~"recipes.*", state="failed"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.prefix }}{{ $labels.name }} has dead-lettered {{ $value }} of its items."

      - alert: RecipesProblem
        expr: recipes_service_problems{job=~"recipes.*"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.prefix }}{{ $labels.name }} reports the problem {{ $labels.kind }}."

      - alert: RecipesGroupStuck
        expr: recipes_group_stuck{job=~"recipes.*"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} is stuck in {{ $labels.prefix }}{{ $labels.name }}."

      - alert: RecipesGroupBehind
        expr: recipes_group_lag_seconds{job=~"recipes.*"} > 900
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} is {{ $value | humanizeDuration }} behind in {{ $labels.prefix }}{{ $labels.name }}."

      - alert: RecipesGroupNearRetention
        expr: recipes_group_retention_used_ratio{job=~"recipes.*"} > 0.5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} lags by {{ $value | humanizePercentage }} of the retention of {{ $labels.prefix }}{{ $labels.name }}."

      - alert: RecipesTopicFilling
        expr: recipes_group_capacity_used_ratio{job=~"recipes.*"} > 0.5
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The backlog of {{ $labels.group }} takes {{ $value | humanizePercentage }} of {{ $labels.prefix }}{{ $labels.name }}, which refuses messages when full."

      - alert: RecipesMessagesLost
        expr: recipes_group_lost_messages{job=~"recipes.*"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.group }} lost {{ $value }} of the messages in {{ $labels.prefix }}{{ $labels.name }}."

      - alert: RecipesMessagesFailed
        expr: recipes_group_failed_messages{job=~"recipes.*"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} has dead-lettered {{ $value }} of the messages in {{ $labels.prefix }}{{ $labels.name }}."

      - alert: RecipesServiceDown
        expr: recipes_service_instances{job=~"recipes.*", state="up"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No instance of {{ $labels.prefix }}{{ $labels.name }} is up."

      # An election looks like a lock, and leaders stay: let this pattern name your locks.
      - alert: RecipesLockHeldLong
        expr: recipes_lock_held_seconds{job=~"recipes.*", name=~"(.*/)?(locks|jobs)/.*"} > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }} has been held for {{ $value | humanizeDuration }}."

      - alert: RecipesRunFailed
        expr: recipes_timetable_last_run_failed{job=~"recipes.*"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The last run of {{ $labels.prefix }}{{ $labels.name }} failed."

      - alert: RecipesRunOverdue
        expr: >-
          time() - recipes_timetable_last_run_timestamp_seconds{job=~"recipes.*"}
          > 1.5 * recipes_timetable_longest_gap_seconds{job=~"recipes.*"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No run of {{ $labels.prefix }}{{ $labels.name }} for {{ $value | humanizeDuration }}."

      - alert: RecipesScheduleUnserved
        expr: >-
          recipes_timetable_overdue_seconds{job=~"recipes.*"} > 0
          or recipes_task_schedules_overdue_seconds{job=~"recipes.*"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.prefix }}{{ $labels.name }} was due {{ $value | humanizeDuration }} ago."

      - alert: RecipesConfigRefused
        expr: recipes_config_refusals{job=~"recipes.*"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }} is rejected by {{ $value }} of its instances."
