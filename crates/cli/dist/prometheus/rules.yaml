# Alerts for Kelson and etcd, which have the same metrics. The name of the scrape job has to contain
# "etcd". Check changes with: promtool test rules rules_test.yaml
groups:
  - name: etcd
    rules:
      - alert: etcdInsufficientMembers
        expr: sum by (job) (up{job=~".*etcd.*"}) <= count by (job) (up{job=~".*etcd.*"}) / 2
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Most members of {{ $labels.job }} do not run, so it refuses writes.
      - alert: etcdMembersDown
        expr: up{job=~".*etcd.*"} == 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: The member {{ $labels.instance }} of {{ $labels.job }} does not answer.
      - alert: etcdNoLeader
        expr: etcd_server_has_leader{job=~".*etcd.*"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The member {{ $labels.instance }} of {{ $labels.job }} knows no leader.
      - alert: etcdHighNumberOfLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total{job=~".*etcd.*"}[15m]) >= 4
        labels: { severity: warning }
        annotations:
          summary: The leader of {{ $labels.job }} changed {{ $value | printf "%.0f" }} times in 15 minutes.
          description: Look for slow disks and for lost connections between members.
      - alert: etcdAlarm
        expr: etcd_debugging_server_alarms{job=~".*etcd.*"} > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} has the alarm {{ $labels.alarm_type }} and refuses writes."
      - alert: etcdDatabaseQuotaLowSpace
        expr: >-
          etcd_mvcc_db_total_size_in_bytes{job=~".*etcd.*"}
          / etcd_server_quota_backend_bytes{job=~".*etcd.*"} > 0.95
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: The database of {{ $labels.instance }} has reached {{ $value | humanizePercentage }} of its quota.
          description: When it is full, writes fail. Delete keys and compact, or raise --quota-backend-bytes.
      - alert: etcdExcessiveDatabaseGrowth
        expr: >-
          predict_linear(etcd_mvcc_db_total_size_in_bytes{job=~".*etcd.*"}[4h], 4 * 3600)
          > etcd_server_quota_backend_bytes{job=~".*etcd.*"}
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: The database of {{ $labels.instance }} will reach its quota within four hours.
      - alert: etcdHighFsyncDurations
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*etcd.*"}[5m]))) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The disk of {{ $labels.instance }} needs {{ $value | humanizeDuration }} for a sync.
      - alert: etcdHighNumberOfFailedProposals
        expr: increase(etcd_server_proposals_failed_total{job=~".*etcd.*"}[15m]) > 50
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | printf \"%.0f\" }} writes failed on {{ $labels.instance }} in 15 minutes."
      - alert: etcdHighNumberOfFailedGRPCRequests
        expr: >-
          sum by (job, instance, grpc_method) (rate(grpc_server_handled_total{job=~".*etcd.*",
          grpc_code=~"Unknown|DeadlineExceeded|ResourceExhausted|Internal|Unavailable|DataLoss"}[5m]))
          / sum by (job, instance, grpc_method) (rate(grpc_server_handled_total{job=~".*etcd.*"}[5m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls of {{ $labels.grpc_method }} fail on {{ $labels.instance }}."
      - alert: etcdFileDescriptorsLow
        expr: process_open_fds{job=~".*etcd.*"} / process_max_fds{job=~".*etcd.*"} > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors."
          description: At the limit, new client connections wait. Raise the limit of open files.
      - alert: etcdBackupTooOld
        expr: >-
          time() - max by (job) (kelson_backup_verified_timestamp_seconds{job=~".*etcd.*"})
          > 3 * max by (job) (kelson_backup_interval_seconds{job=~".*etcd.*"})
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: The newest good backup of {{ $labels.job }} is {{ $value | humanizeDuration }} old.
          description: The log of the leader says why it cannot make or verify one.
      - alert: etcdBackupChangesTooOld
        expr: time() - max by (job) (kelson_backup_changes_timestamp_seconds{job=~".*etcd.*"}) > 600
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The changes of {{ $labels.job }} were saved {{ $value | humanizeDuration }} ago for the last time.
          description: Later moments cannot be restored. The log of the leader says why it cannot save them.
      - alert: etcdBackupsStopped
        expr: >-
          max by (job) (kelson_backups_expected{job=~".*etcd.*"}) == 1
          unless on (job) kelson_backup_interval_seconds{job=~".*etcd.*"}
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} has made backups before, but no member has --backup-to any more."
          description: Give the members that flag again. If no backups are wanted, run kelson backup off.
      - alert: etcdRollbackWindowGivenUp
        expr: kelson_rollback_given_up{job=~".*etcd.*"} == 1
        labels: { severity: warning }
        annotations:
          summary: etcd's binary no longer starts on the files of {{ $labels.instance }}.
          description: Run kelson doctor for the reason, and for the steps of a rollback.
