# promtool test rules rules_test.yaml
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - name: One of three members is down.
    interval: 1m
    input_series:
      - { series: 'up{job="etcd", instance="m1"}', values: 1x10 }
      - { series: 'up{job="etcd", instance="m2"}', values: 1x10 }
      - { series: 'up{job="etcd", instance="m3"}', values: 0x10 }
    alert_rule_test:
      - eval_time: 5m
        alertname: etcdMembersDown
        exp_alerts:
          - exp_labels: { severity: warning, job: etcd, instance: m3 }
            exp_annotations: { summary: The member m3 of etcd does not answer. }
      - { eval_time: 5m, alertname: etcdInsufficientMembers, exp_alerts: [] }
  - name: Two of four members are down, which is no majority.
    interval: 1m
    input_series:
      - { series: 'up{job="etcd", instance="m1"}', values: 1x10 }
      - { series: 'up{job="etcd", instance="m2"}', values: 1x10 }
      - { series: 'up{job="etcd", instance="m3"}', values: 0x10 }
      - { series: 'up{job="etcd", instance="m4"}', values: 0x10 }
    alert_rule_test:
      - eval_time: 5m
        alertname: etcdInsufficientMembers
        exp_alerts:
          - exp_labels: { severity: critical, job: etcd }
            exp_annotations: { summary: "Most members of etcd do not run, so it refuses writes." }
  - name: The database is full, its alarm is raised, and the leader changes all the time.
    interval: 1m
    input_series:
      - { series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd", instance="m1"}', values: 98x20 }
      - { series: 'etcd_server_quota_backend_bytes{job="etcd", instance="m1"}', values: 100x20 }
      - { series: 'etcd_debugging_server_alarms{job="etcd", instance="m1", alarm_type="NOSPACE"}', values: 1x20 }
      - { series: 'etcd_server_leader_changes_seen_total{job="etcd", instance="m1"}', values: 0+1x20 }
      - { series: 'etcd_server_has_leader{job="etcd", instance="m1"}', values: 0x20 }
    alert_rule_test:
      - eval_time: 15m
        alertname: etcdDatabaseQuotaLowSpace
        exp_alerts:
          - exp_labels: { severity: critical, job: etcd, instance: m1 }
            exp_annotations:
              summary: The database of m1 has reached 98% of its quota.
              description: When it is full, writes fail. Delete keys and compact, or raise --quota-backend-bytes.
      - eval_time: 15m
        alertname: etcdAlarm
        exp_alerts:
          - exp_labels: { severity: critical, job: etcd, instance: m1, alarm_type: NOSPACE }
            exp_annotations: { summary: etcd has the alarm NOSPACE and refuses writes. }
      - eval_time: 15m
        alertname: etcdHighNumberOfLeaderChanges
        exp_alerts:
          - exp_labels: { severity: warning, job: etcd, instance: m1 }
            exp_annotations:
              summary: The leader of etcd changed 15 times in 15 minutes.
              description: Look for slow disks and for lost connections between members.
      - eval_time: 15m
        alertname: etcdNoLeader
        exp_alerts:
          - exp_labels: { severity: critical, job: etcd, instance: m1 }
            exp_annotations: { summary: The member m1 of etcd knows no leader. }
  - name: A quarter of the puts fail, and each sync takes a second.
    interval: 1m
    input_series:
      - { series: 'grpc_server_handled_total{job="etcd", instance="m1", grpc_method="Put", grpc_code="OK"}', values: 0+30x20 }
      - { series: 'grpc_server_handled_total{job="etcd", instance="m1", grpc_method="Put", grpc_code="Unavailable"}', values: 0+10x20 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="m1", le="0.512"}', values: 0x20 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="m1", le="1.024"}', values: 0+60x20 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="m1", le="+Inf"}', values: 0+60x20 }
    alert_rule_test:
      - eval_time: 18m
        alertname: etcdHighNumberOfFailedGRPCRequests
        exp_alerts:
          - exp_labels: { severity: warning, job: etcd, instance: m1, grpc_method: Put }
            exp_annotations: { summary: 25% of the calls of Put fail on m1. }
      - eval_time: 18m
        alertname: etcdHighFsyncDurations
        exp_alerts:
          - exp_labels: { severity: warning, job: etcd, instance: m1 }
            exp_annotations: { summary: The disk of m1 needs 1.019s for a sync. }
  - name: A new leader finds a good backup, and then no more are made. The former leader knows an older one.
    interval: 1m
    input_series:
      - { series: 'kelson_backup_interval_seconds{job="etcd", instance="m1"}', values: 3600x300 }
      - { series: 'kelson_backup_interval_seconds{job="etcd", instance="m2"}', values: 3600x300 }
      - { series: 'kelson_backup_verified_timestamp_seconds{job="etcd", instance="m1"}', values: 0x300 }
      - { series: 'kelson_backup_verified_timestamp_seconds{job="etcd", instance="m2"}', values: 3600x300 }
    alert_rule_test:
      - { eval_time: 4h, alertname: etcdBackupTooOld, exp_alerts: [] }
      - eval_time: 5h
        alertname: etcdBackupTooOld
        exp_alerts:
          - exp_labels: { severity: critical, job: etcd }
            exp_annotations:
              summary: The newest good backup of etcd is 4h 0m 0s old.
              description: The log of the leader says why it cannot make or verify one.
  - name: The leader saves changes for ten minutes, and then no more.
    interval: 1m
    input_series:
      - { series: 'kelson_backup_changes_timestamp_seconds{job="etcd", instance="m1"}', values: 0+60x10 600x30 }
      - { series: 'kelson_backup_changes_timestamp_seconds{job="etcd", instance="m2"}', values: 0x40 }
    alert_rule_test:
      - { eval_time: 20m, alertname: etcdBackupChangesTooOld, exp_alerts: [] }
      - eval_time: 30m
        alertname: etcdBackupChangesTooOld
        exp_alerts:
          - exp_labels: { severity: critical, job: etcd }
            exp_annotations:
              summary: The changes of etcd were saved 20m 0s ago for the last time.
              description: Later moments cannot be restored. The log of the leader says why it cannot save them.
  - name: All members lose their repository.
    interval: 1m
    input_series:
      - { series: 'kelson_backups_expected{job="etcd", instance="m1"}', values: 1x40 }
      - { series: 'kelson_backup_interval_seconds{job="etcd", instance="m1"}', values: 3600x15 stale }
    alert_rule_test:
      - { eval_time: 14m, alertname: etcdBackupsStopped, exp_alerts: [] }
      - eval_time: 30m
        alertname: etcdBackupsStopped
        exp_alerts:
          - exp_labels: { severity: critical, job: etcd }
            exp_annotations:
              summary: etcd has made backups before, but no member has --backup-to any more.
              description: Give the members that flag again. If no backups are wanted, run kelson backup off.
  - name: A member gives its rollback window up.
    interval: 1m
    input_series:
      - { series: 'kelson_rollback_given_up{job="etcd", instance="m1"}', values: 0x10 1x10 }
    alert_rule_test:
      - { eval_time: 5m, alertname: etcdRollbackWindowGivenUp, exp_alerts: [] }
      - eval_time: 15m
        alertname: etcdRollbackWindowGivenUp
        exp_alerts:
          - exp_labels: { severity: warning, job: etcd, instance: m1 }
            exp_annotations:
              summary: etcd's binary no longer starts on the files of m1.
              description: Run kelson doctor for the reason, and for the steps of a rollback.
