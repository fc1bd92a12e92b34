# promtool test rules ops/alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 30s
tests:
  - name: every alert fires
    interval: 30s
    input_series:
      - { series: 'minfs_raft_is_leader{instance="m1"}', values: "0x60" }
      - { series: 'minfs_requests_total{job="minfs-metaserver",status="OK"}', values: "0+90x60" }
      - { series: 'minfs_requests_total{job="minfs-metaserver",status="UNAVAILABLE"}', values: "0+10x60" }
      - { series: 'minfs_s3_requests_total{instance="g1",status="200"}', values: "0+90x60" }
      - { series: 'minfs_s3_requests_total{instance="g1",status="503"}', values: "0+10x60" }
      - { series: 'minfs_connections_closed_total{port="s3",reason="evicted"}', values: "0+10x60" }
      - { series: 'minfs_connections_accept_failures_total{port="clients"}', values: "0+10x60" }
      - { series: 'minfs_writes_refused{instance="m1"}', values: "1x60" }
      - { series: 'up{job="minfs-dataserver",instance="d1"}', values: "0x60" }
      - { series: 'minfs_raft_peer_lag_entries{peer="m2"}', values: "20000x60" }
      - { series: 'minfs_raft_log_flush_duration_seconds_bucket{le="0.1"}', values: "0x60" }
      - { series: 'minfs_raft_log_flush_duration_seconds_bucket{le="0.25"}', values: "0+10x60" }
      - { series: 'minfs_raft_log_flush_duration_seconds_bucket{le="+Inf"}', values: "0+10x60" }
      - { series: minfs_blocks_missing, values: "1x60" }
      - { series: minfs_at_risk, values: "1x60" }
      - { series: minfs_blocks_under_replicated, values: "1x60" }
      - { series: minfs_replicas_unplaceable, values: "1x60" }
      - { series: minfs_heartbeat_accepted, values: "0x60" }
      - { series: minfs_disk_failed, values: "1x60" }
      - { series: minfs_corrupt_blocks, values: "1x60" }
      - { series: minfs_failed_checks_total, values: "0+1x60" }
      - { series: minfs_blocks_held_back, values: "1x60" }
      - { series: 'minfs_s3_events_stuck_seconds{target="hook"}', values: "0+30x60" }
      - { series: 'minfs_s3_events_lost_timestamp_seconds{target="hook"}', values: "60x60" }
      - { series: minfs_follower_lag_seconds, values: "0+60x60" }
      - { series: 'minfs_backup_failed{instance="m1"}', values: "0x60" }
      - { series: 'minfs_backup_age_seconds{instance="m1"}', values: "7300x60" }
      - { series: 'minfs_backup_every_seconds{instance="m1"}', values: "3600x60" }
      # There was none yet.
      - { series: 'minfs_backup_failed{instance="m2"}', values: "1x60" }
      # The first try does not end.
      - { series: 'minfs_backup_every_seconds{instance="m3"}', values: "3600x60" }
      - { series: minfs_disk_free_bytes, values: "150x60" }
      - { series: minfs_disk_required_bytes, values: "100x60" }
      - { series: minfs_data_servers_free_bytes, values: "9x60" }
      - { series: minfs_data_servers_capacity_bytes, values: "100x60" }
      # Time begins at 0 in these tests.
      - { series: 'minfs_certificate_expiry_timestamp_seconds{certificate="own"}', values: "1000000x60" }
      - { series: 'minfs_certificate_expiry_timestamp_seconds{certificate="authority"}', values: "5000000x60" }
      - { series: minfs_history_start_timestamp_seconds, values: "0x60" }
      - { series: minfs_history_keep_seconds, values: "604800x60" }
      - { series: minfs_encryption_key_lost, values: "1x60" }
      - { series: minfs_problems, values: "1x60" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - { labels: '{alertname="MinfsAtRisk"}', value: 1 }
          - { labels: '{alertname="MinfsBlocksMissing"}', value: 1 }
          - { labels: '{alertname="MinfsCertificateExpires"}', value: 2 }
          - { labels: '{alertname="MinfsChecksFail"}', value: 1 }
          - { labels: '{alertname="MinfsConnectionsAtLimit"}', value: 2 }
          - { labels: '{alertname="MinfsCorruptBlocks"}', value: 1 }
          - { labels: '{alertname="MinfsDataServersNearlyFull"}', value: 1 }
          - { labels: '{alertname="MinfsDeletesHeldBack"}', value: 1 }
          - { labels: '{alertname="MinfsDiskFailed"}', value: 1 }
          - { labels: '{alertname="MinfsEncryptionKeyLost"}', value: 1 }
          - { labels: '{alertname="MinfsEventsLost"}', value: 1 }
          - { labels: '{alertname="MinfsEventsStuck"}', value: 1 }
          - { labels: '{alertname="MinfsFollowerBehind"}', value: 1 }
          - { labels: '{alertname="MinfsHeartbeatsRefused"}', value: 1 }
          - { labels: '{alertname="MinfsHistoryShort"}', value: 1 }
          - { labels: '{alertname="MinfsNoBackup"}', value: 3 }
          - { labels: '{alertname="MinfsNoLeader"}', value: 1 }
          - { labels: '{alertname="MinfsPeerBehind"}', value: 1 }
          - { labels: '{alertname="MinfsProblem"}', value: 1 }
          - { labels: '{alertname="MinfsReplicasMissing"}', value: 1 }
          - { labels: '{alertname="MinfsReplicasUnplaceable"}', value: 1 }
          - { labels: '{alertname="MinfsRequestsFail"}', value: 1 }
          - { labels: '{alertname="MinfsS3RequestsFail"}', value: 1 }
          - { labels: '{alertname="MinfsServerDown"}', value: 1 }
          - { labels: '{alertname="MinfsSlowLog"}', value: 1 }
          - { labels: '{alertname="MinfsStateDiskNearlyFull"}', value: 1 }
          - { labels: '{alertname="MinfsWritesRefused"}', value: 1 }

  - name: a cluster without problems fires none
    interval: 30s
    input_series:
      - { series: 'minfs_raft_is_leader{instance="m1"}', values: "0x60" }
      - { series: 'minfs_raft_is_leader{instance="m2"}', values: "1x60" }
      - { series: 'minfs_requests_total{job="minfs-metaserver",status="OK"}', values: "0+1000x60" }
      - { series: 'minfs_requests_total{job="minfs-metaserver",status="NOT_FOUND"}', values: "0+500x60" }
      - { series: 'minfs_requests_total{job="minfs-metaserver",status="UNAVAILABLE"}', values: "0+1x60" }
      - { series: 'minfs_s3_requests_total{status="200"}', values: "0+1000x60" }
      - { series: 'minfs_s3_requests_total{status="404"}', values: "0+500x60" }
      - { series: 'minfs_s3_requests_total{status="501"}', values: "0+500x60" }
      - { series: 'minfs_s3_requests_total{status="503"}', values: "0+1x60" }
      - { series: 'minfs_connections_closed_total{reason="timeout"}', values: "0+10x60" }
      # One burst.
      - { series: 'minfs_connections_closed_total{reason="evicted"}', values: "0x10 500x50" }
      - { series: minfs_connections_accept_failures_total, values: "0x60" }
      - { series: minfs_writes_refused, values: "0x60" }
      - { series: 'up{job="minfs-dataserver"}', values: "1x60" }
      - { series: 'up{job="other"}', values: "0x60" }
      - { series: 'minfs_raft_peer_lag_entries{peer="m2"}', values: "20x60" }
      - { series: 'minfs_raft_log_flush_duration_seconds_bucket{le="0.1"}', values: "0+10x60" }
      - { series: 'minfs_raft_log_flush_duration_seconds_bucket{le="+Inf"}', values: "0+10x60" }
      - { series: minfs_blocks_missing, values: "0x60" }
      - { series: minfs_at_risk, values: "0x10 1x20 0x30" }
      # A repair that ends within 15 minutes.
      - { series: minfs_blocks_under_replicated, values: "0x10 9x20 0x30" }
      - { series: 'minfs_blocks_under_replicated{instance="m3"}', values: "9x60" }
      - { series: 'minfs_data_servers_away{instance="m3",mode="maintenance"}', values: "1x60" }
      - { series: minfs_replicas_unplaceable, values: "0x60" }
      - { series: minfs_heartbeat_accepted, values: "1x60" }
      - { series: minfs_disk_failed, values: "0x60" }
      - { series: minfs_corrupt_blocks, values: "0x60" }
      - { series: minfs_failed_checks_total, values: "0x10 1x50" }
      - { series: minfs_blocks_held_back, values: "0x60" }
      - { series: minfs_s3_events_stuck_seconds, values: "0+30x10 0x50" }
      - { series: minfs_s3_events_lost_timestamp_seconds, values: "0x60" }
      # One try fails, and the next one does not.
      - { series: minfs_follower_lag_seconds, values: "8x60" }
      - { series: minfs_backup_failed, values: "0x10 1x10 0x40" }
      - { series: minfs_backup_age_seconds, values: "3700x60" }
      - { series: minfs_backup_every_seconds, values: "3600x60" }
      - { series: minfs_disk_free_bytes, values: "300x60" }
      - { series: minfs_disk_required_bytes, values: "100x60" }
      - { series: minfs_data_servers_free_bytes, values: "50x60" }
      - { series: minfs_data_servers_capacity_bytes, values: "100x60" }
      - { series: minfs_history_start_timestamp_seconds, values: "0x60" }
      - { series: minfs_history_keep_seconds, values: "0x60" }
      - { series: 'minfs_certificate_expiry_timestamp_seconds{certificate="own"}', values: "1300000x60" }
      - { series: 'minfs_certificate_expiry_timestamp_seconds{certificate="authority"}', values: "5300000x60" }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[30m])', eval_time: 30m, exp_samples: [] }
