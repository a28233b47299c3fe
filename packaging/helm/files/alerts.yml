# Alert rules for a Prometheus job named "metcd". The metrics are described in docs/metrics.md.
# Validate changes with `promtool check rules config/prometheus/alerts.yml`. Tests check that all metrics used here are documented.
groups:
  - name: metcd
    rules:
      - alert: MetcdMemberDown
        expr: up{job="metcd"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "metcd on {{ $labels.instance }} is down"
          description: "The cluster remains available while it has a quorum. If the machine cannot be recovered, replace the member."

      - alert: MetcdNoLeader
        # Also fires if no member can be scraped.
        expr: max by (job) (metcd_raft_leader) == 0 or absent(metcd_raft_leader)
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "the cluster has no leader"
          description: "Writes and linearizable reads fail. Check that a majority of the members is running and that their peer ports are reachable."

      - alert: MetcdNoReadyMember
        # Also covers a leader that cannot commit.
        expr: max by (job) (metcd_ready) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "no member is ready: writes fail"
          description: "GET /readyz?verbose and metcd status report the reason."

      - alert: MetcdNotReady
        expr: metcd_ready == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "metcd on {{ $labels.instance }} is not ready"
          description: "GET /readyz?verbose reports the reason."

      - alert: MetcdLeaderUnstable
        expr: sum(increase(metcd_raft_leader_changes_total[15m])) > 12
        labels: { severity: warning }
        annotations:
          summary: "frequent leader changes"
          description: "Check for slow disks, packet loss and CPU starvation. If network latency is high, increase raft.election_ticks."

      - alert: MetcdQuarantined
        expr: metcd_quarantined == 1
        labels: { severity: critical }
        annotations:
          summary: "the state of {{ $labels.instance }} differs from the majority"
          description: "The member is quarantined and serves no requests. Keep its data directory for analysis and replace the member."

      - alert: MetcdStoreReadFailed
        expr: metcd_store_read_failed == 1
        labels: { severity: critical }
        annotations:
          summary: "the store of {{ $labels.instance }} has reported corruption or an I/O error"
          description: "Check the member's log and its disk. A restart rebuilds a sled store. Otherwise replace the member, or restore a backup if no member is intact."

      - alert: MetcdClusterConflict
        # The delay ignores an address that is reused only while a pod restarts.
        expr: metcd_cluster_conflict == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has a conflict with another cluster or with its configuration"
          description: "metcd status names the remedy. Clients can be writing to the wrong cluster, so compare the clusters before you delete a data directory."

      - alert: MetcdPeerBehind
        expr: metcd_peer_lag_entries > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "member {{ $labels.id }} lags by {{ $value }} entries"
          description: "The disk, network or CPU of the member is too slow. While it lags, the cluster tolerates one failure fewer."

      - alert: MetcdDataStale
        # Each member reports its own age, so the alert also works at a standby site that cannot reach the leader.
        expr: metcd_data_age_seconds > 10
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "the data of {{ $labels.instance }} can be {{ $value | humanizeDuration }} old"
          description: "Its serializable reads can be stale, and a takeover by this member can lose writes. Check its disk and its connection to the leader."

      - alert: MetcdPeerUnreachable
        # Only the leader reports this metric. One response per minute prevents the alert.
        expr: max by (job, id) (max_over_time(metcd_peer_active[1m])) == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "the leader cannot reach member {{ $labels.id }}"
          description: "Check that the member is running, its peer URL is correct and its peer port is reachable. The leader logs the reason."

      - alert: MetcdMemberImpaired
        # The member and the leader both report it. They have already waited for several seconds.
        expr: max by (job, id, resource) (metcd_impaired_seconds)
        labels: { severity: warning }
        annotations:
          summary: "the {{ $labels.resource }} of member {{ $labels.id }} has been slow or stalled for {{ $value | humanizeDuration }}"
          description: "metcd status names the remedy. An impaired leader transfers its leadership if its peers are healthy."

      - alert: MetcdSlowDisk
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(metcd_wal_sync_duration_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "p99 log sync latency on {{ $labels.instance }} exceeds 100 ms"
          description: "Slow syncs delay writes and can cause elections. Check for other load on the disk and for hardware failure."

      - alert: MetcdSlowRequests
        expr: sum by (instance) (rate(metcd_http_slow_requests_total[5m])) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "metcd on {{ $labels.instance }} has more than one slow request per second"
          description: "The warnings in the member's log show the time per phase: queue, replication, log, apply."

      - alert: MetcdServerErrors
        expr: |
          sum by (instance) (rate(metcd_http_requests_total{status=~"5..",status!="507"}[5m]))
            > 0.01 * sum by (instance) (rate(metcd_http_requests_total[5m]))
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "more than 1 % of the responses of {{ $labels.instance }} are 5xx"
          description: "500 indicates a bug or a disk failure (see the log). 503 and 504 indicate quorum loss or overload."

      - alert: MetcdOverloaded
        expr: sum by (instance) (rate(metcd_http_requests_total{status="429"}[5m])) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "metcd on {{ $labels.instance }} rejects requests with 429"
          description: "The detail field of the response names the table or queue that is full."

      - alert: MetcdGrpcErrors
        # Streams are excluded, because a shutdown ends them with Unavailable. Lock and Campaign end at the deadline of their client.
        expr: |
          sum by (instance) (rate(grpc_server_handled_total{job="metcd",grpc_type="unary",grpc_method!~"Lock|Campaign",grpc_code=~"Unavailable|DeadlineExceeded|Internal|DataLoss"}[5m]))
            > 0.01 * sum by (instance) (rate(grpc_server_handled_total{job="metcd",grpc_type="unary"}[5m]))
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "more than 1 % of the etcd API calls to {{ $labels.instance }} fail"
          description: "Unavailable and DeadlineExceeded indicate quorum loss or overload. For other codes, see the log."

      - alert: MetcdGrpcOverloaded
        expr: sum by (instance) (rate(grpc_server_handled_total{job="metcd",grpc_code="ResourceExhausted"}[5m])) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "metcd on {{ $labels.instance }} rejects etcd API calls with ResourceExhausted"
          description: "metcd status names the limit, or reports a full store."

      - alert: MetcdGrpcSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(grpc_server_handling_seconds_bucket{job="metcd"}[5m]))) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "p99 latency of the etcd API on {{ $labels.instance }} exceeds 500 ms"
          description: "metcd status names an impaired member, and metcd top the busiest clients."

      - alert: MetcdLimitExhausted
        expr: increase(metcd_limit_rejections_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "the limit {{ $labels.limit }} rejects requests on {{ $labels.instance }}"
          description: "The log of the member names the setting and the remedy."

      - alert: MetcdDiskFull
        expr: metcd_disk_full == 1
        labels: { severity: critical }
        annotations:
          summary: "the disk of {{ $labels.instance }} is nearly full: writes fail with 507"
          description: "Free disk space. Deletes and compaction still work. Writes resume automatically."

      - alert: MetcdDiskTooSmall
        expr: metcd_disk_too_small == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the disk of {{ $labels.instance }} is too small for a snapshot of the keys"
          description: "The log will fill the disk. Enlarge the disk, or delete keys and compact the history."

      - alert: MetcdStoreNearLimit
        # The peak counts, because each periodic compaction would reset the alert.
        expr: metcd_store_limit_bytes > 0 and max_over_time(metcd_store_bytes[15m]) > 0.8 * metcd_store_limit_bytes
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the store of {{ $labels.instance }} has exceeded 80 % of limits.max_store_bytes in the last 15 minutes"
          description: "At the limit, writes fail with 507. Reduce history.retain, delete keys or increase the limit on every member."

      - alert: MetcdMemoryNearLimit
        expr: max_over_time(metcd_store_memory_percent[15m]) > 80
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has used over 80 % of the memory for its store in the last 15 minutes"
          description: "At the limit, writes fail with 507 or the kernel kills the member. Reduce history.retain, delete keys or add memory."

      - alert: MetcdIdempotencyTableNearLimit
        expr: metcd_idempotency_entries > 0.8 * metcd_idempotency_limit_entries
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "over 80 % of idempotency.max_entries are in use"
          description: "At the limit, requests with a new Idempotency-Key fail with 429. Reduce idempotency.retain or increase the limit."

      - alert: MetcdCertificateEnds
        expr: metcd_tls_expiry_seconds < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "the certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Replace the certificate and key files. The member reloads them within 10 seconds, without a restart."

      - alert: MetcdCertificateUnusable
        expr: increase(metcd_tls_reload_errors_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} failed to reload its certificate"
          description: "The member continues to use the previous certificate until it expires. The member's log contains the error."

      - alert: MetcdBackupBehind
        # Assumes the default of backup.max_lag. Also fires if no member uploads.
        expr: max by (job) (metcd_backup_at_risk_seconds) > 60 or max by (job) (metcd_backup_uploader) == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "recent changes are not in the backup"
          description: "The field backup of GET /status on the leader reports the reason. All members need backup.url."

      - alert: MetcdBackupFailing
        expr: metcd_backup_failing == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot use the backup destination, or backup.url must change"
          description: "The field backup of GET /status reports the reason."

      - alert: MetcdBackupRetentionFailing
        expr: metcd_backup_retention_failing == 1
        for: 3h
        labels: { severity: warning }
        annotations:
          summary: "obsolete objects of the backup are not deleted"
          description: "The field backup.retention_error of GET /status on {{ $labels.instance }} reports the reason."

      - alert: MetcdBackupNotVerified
        # Assumes the default of backup.full_interval. Also fires if no verification has ever passed.
        expr: max by (job) (metcd_backup_uploader) unless min by (job) (metcd_backup_verified_age_seconds) < 2 * 3600
        for: 1h
        labels: { severity: critical }
        annotations:
          summary: "no recent backup has passed its verification"
          description: "Run metcd backup verify, and read the field backup of GET /status on the leader."

      - alert: MetcdBackupCorrupted
        expr: max by (job) (max_over_time(metcd_backup_verification_failed[1h])) == 1
        labels: { severity: warning }
        annotations:
          summary: "a backup failed its verification"
          description: "The leader writes a new full backup automatically. Its log names the object. Check the storage."

      - alert: MetcdBackupGap
        expr: increase(metcd_backup_gaps_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "the backup has a gap"
          description: "metcd backup list shows the revisions that cannot be restored. After an outage, consider a larger backup.buffer_bytes."

      - alert: MetcdVersionsDiffer
        expr: count(count by (version) (metcd_build_info)) > 1
        for: 1d
        labels: { severity: info }
        annotations:
          summary: "members have been running different versions for a day"
          description: "A rolling upgrade is incomplete."
