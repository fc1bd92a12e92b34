# Alerts for Prometheus. docs/reference/alerts.md says what to do for each one. `severity: page` needs somebody now, `ticket` within a
# day or two. Test a change with: promtool test rules ops/alerts_test.yml
groups:
  - name: minfs
    rules:
      # --- the cluster serves ---
      - alert: MinfsNoLeader
        expr: max by (cluster) (minfs_raft_is_leader) == 0
        for: 30s
        labels: { severity: page }
        annotations: { summary: "No MetaServer leads: all requests fail" }
      - alert: MinfsRequestsFail
        expr: |
          sum by (cluster, job) (rate(minfs_requests_total{status=~"UNKNOWN|DEADLINE_EXCEEDED|RESOURCE_EXHAUSTED|INTERNAL|UNAVAILABLE|DATA_LOSS"}[5m]))
            / sum by (cluster, job) (rate(minfs_requests_total[5m])) > 0.01
        for: 5m
        labels: { severity: page }
        annotations: { summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.job }} fail" }
      - alert: MinfsS3RequestsFail
        # 501 answers a request for a feature that MinFS lacks.
        expr: |
          sum by (cluster, instance) (rate(minfs_s3_requests_total{status=~"5..",status!="501"}[5m]))
            / sum by (cluster, instance) (rate(minfs_s3_requests_total[5m])) > 0.01
        for: 5m
        labels: { severity: page }
        annotations: { summary: "{{ $value | humanizePercentage }} of the S3 requests to {{ $labels.instance }} fail" }
      - alert: MinfsConnectionsAtLimit
        expr: |
          sum without (reason) (rate(minfs_connections_closed_total{reason=~"refused|evicted"}[5m])) > 0
            or rate(minfs_connections_accept_failures_total[5m]) > 0
        for: 10m
        labels: { severity: ticket }
        annotations: { summary: "The port {{ $labels.port }} of {{ $labels.instance }} has too many connections" }
      - alert: MinfsWritesRefused
        expr: minfs_writes_refused == 1
        for: 1m
        labels: { severity: page }
        annotations: { summary: "{{ $labels.instance }} refuses writes for lack of disk space" }
      - alert: MinfsServerDown
        expr: up{job=~"minfs-.+"} == 0
        for: 2m
        labels: { severity: ticket }
        annotations: { summary: "{{ $labels.instance }} ({{ $labels.job }}) does not answer" }
      - alert: MinfsPeerBehind
        expr: minfs_raft_peer_lag_entries > 10000
        for: 10m
        labels: { severity: ticket }
        annotations: { summary: "{{ $labels.peer }} lacks {{ $value }} log entries" }
      - alert: MinfsSlowLog
        expr: |
          histogram_quantile(0.99, rate(minfs_raft_log_flush_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: { severity: ticket }
        annotations: { summary: "The disk of {{ $labels.instance }} needs {{ $value | humanizeDuration }} for a write to the log" }
      - alert: MinfsCertificateExpires
        # A new CA needs more time: all certificates change with it.
        expr: |
          minfs_certificate_expiry_timestamp_seconds{certificate="own"} - time() < 14 * 86400
            or minfs_certificate_expiry_timestamp_seconds{certificate="authority"} - time() < 60 * 86400
        for: 10m
        labels: { severity: ticket }
        annotations: { summary: "A certificate ({{ $labels.certificate }}) of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}" }

      # --- the files are safe ---
      - alert: MinfsEncryptionKeyLost
        expr: minfs_encryption_key_lost == 1
        for: 2m
        labels: { severity: page }
        annotations: { summary: "The key file of {{ $labels.instance }} does not open its data any more" }

      - alert: MinfsBlocksMissing
        expr: minfs_blocks_missing > 0
        for: 1m
        labels: { severity: page }
        annotations: { summary: "{{ $value }} blocks have no replica that can be read" }
      - alert: MinfsAtRisk
        expr: minfs_at_risk == 1
        for: 15m
        labels: { severity: ticket }
        annotations: { summary: "A single failure would lose files or stop the cluster: see minfs cluster" }
      - alert: MinfsReplicasMissing
        # While a DataServer is in maintenance, its blocks have fewer replicas on purpose.
        expr: minfs_blocks_under_replicated > 0 unless on (instance) minfs_data_servers_away{mode="maintenance"} > 0
        for: 15m
        labels: { severity: ticket }
        annotations: { summary: "{{ $value }} blocks have too few replicas" }
      - alert: MinfsReplicasUnplaceable
        expr: minfs_replicas_unplaceable > 0
        for: 5m
        labels: { severity: ticket }
        annotations: { summary: "No DataServer can take {{ $value }} missing replicas" }
      - alert: MinfsHeartbeatsRefused
        expr: minfs_heartbeat_accepted == 0
        for: 2m
        labels: { severity: ticket }
        annotations: { summary: "The cluster does not accept the heartbeats of {{ $labels.instance }}" }
      - alert: MinfsDiskFailed
        # A disk that fails again and again works in between.
        expr: max_over_time(minfs_disk_failed[10m]) == 1
        labels: { severity: ticket }
        annotations: { summary: "The disk of {{ $labels.instance }} has failed" }
      - alert: MinfsProblem
        expr: minfs_problems > 0
        for: 5m
        labels: { severity: ticket }
        annotations: { summary: "{{ $labels.instance }} runs, but could not do something: see `minfs cluster`" }
      - alert: MinfsCorruptBlocks
        expr: minfs_corrupt_blocks > 0
        for: 15m
        labels: { severity: ticket }
        annotations: { summary: "{{ $labels.instance }} has {{ $value }} damaged blocks" }
      - alert: MinfsChecksFail
        expr: increase(minfs_failed_checks_total[1h]) >= 3
        labels: { severity: ticket }
        annotations: { summary: "{{ $labels.instance }} sends data that fail their checksums" }
      - alert: MinfsDeletesHeldBack
        expr: minfs_blocks_held_back > 0
        for: 15m
        labels: { severity: ticket }
        annotations: { summary: "{{ $value }} orphan blocks wait for your decision" }
      - alert: MinfsNoBackup
        expr: >
          minfs_backup_failed == 1 or minfs_backup_age_seconds > 2 * minfs_backup_every_seconds
          or (minfs_backup_every_seconds unless minfs_backup_age_seconds)
        for: 15m
        labels: { severity: ticket }
        annotations: { summary: "{{ $labels.instance }} makes no backups" }

      # --- events arrive ---
      - alert: MinfsFollowerBehind
        expr: minfs_follower_lag_seconds > 300
        labels: { severity: ticket }
        annotations: { summary: "The copy at the second site is {{ $value | humanizeDuration }} behind" }
      - alert: MinfsEventsStuck
        expr: minfs_s3_events_stuck_seconds > 600
        labels: { severity: ticket }
        annotations: { summary: "Events for {{ $labels.target }} have not got through for {{ $value | humanizeDuration }}" }
      - alert: MinfsEventsLost
        expr: minfs_s3_events_lost_timestamp_seconds > 0 and time() - minfs_s3_events_lost_timestamp_seconds < 86400
        labels: { severity: ticket }
        annotations: { summary: "{{ $labels.target }} may have missed the removal of objects" }

      # --- there is space ---
      - alert: MinfsStateDiskNearlyFull
        expr: minfs_disk_free_bytes < 2 * minfs_disk_required_bytes
        for: 10m
        labels: { severity: ticket }
        annotations: { summary: "{{ $labels.instance }} has only {{ $value | humanize1024 }}B of free space for its state" }
      - alert: MinfsDataServersNearlyFull
        expr: minfs_data_servers_free_bytes / minfs_data_servers_capacity_bytes < 0.1
        for: 10m
        labels: { severity: ticket }
        annotations: { summary: "Only {{ $value | humanizePercentage }} of the DataServers' space is free" }
      - alert: MinfsHistoryShort
        expr: time() - minfs_history_start_timestamp_seconds < minfs_history_keep_seconds / 2
        for: 10m
        labels: { severity: ticket }
        annotations: { summary: "Deleted files can be brought back only for {{ $value | humanizeDuration }}" }
