# Outages for `promtool test rules`.
rule_files: [../../config/prometheus/alerts.yml]
evaluation_interval: 15s
tests:
  - name: a leader exists, and first one member and then all members are not ready
    interval: 1m
    input_series:
      - { series: 'metcd_raft_leader{job="metcd",instance="a"}', values: "3x6" }
      - { series: 'metcd_ready{job="metcd",instance="a"}', values: "0 0 0 0 0 1 1" }
      - { series: 'metcd_ready{job="metcd",instance="b"}', values: "1 1 1 0 0 1 1" }
    alert_rule_test:
      - { eval_time: 2m30s, alertname: MetcdNoReadyMember, exp_alerts: [] }
      - { eval_time: 4m, alertname: MetcdNoLeader, exp_alerts: [] }
      - eval_time: 4m
        alertname: MetcdNoReadyMember
        exp_alerts:
          - exp_labels: { job: metcd, severity: critical }
            exp_annotations:
              summary: "no member is ready: writes fail"
              description: "GET /readyz?verbose and metcd status report the reason."
      - { eval_time: 5m, alertname: MetcdNoReadyMember, exp_alerts: [] }
  - name: a ready member reports another cluster, first briefly and then for minutes
    interval: 30s
    input_series:
      - { series: 'metcd_cluster_conflict{job="metcd",instance="a"}', values: "0 1 0 1 1 1 1 0" }
    alert_rule_test:
      - { eval_time: 45s, alertname: MetcdClusterConflict, exp_alerts: [] }
      - eval_time: 3m
        alertname: MetcdClusterConflict
        exp_alerts:
          - exp_labels: { job: metcd, instance: a, severity: warning }
            exp_annotations:
              summary: "a has a conflict with another cluster or with its configuration"
              description: "metcd status names the remedy. Clients can be writing to the wrong cluster, so compare the clusters before you delete a data directory."
      - { eval_time: 3m30s, alertname: MetcdClusterConflict, exp_alerts: [] }
  - name: a learner lags briefly, and later loses its connection
    interval: 1m
    input_series:
      - { series: 'metcd_data_age_seconds{job="metcd",instance="d"}', values: "0.5 20 0.5 60 120 180 0.5" }
    alert_rule_test:
      - { eval_time: 1m45s, alertname: MetcdDataStale, exp_alerts: [] }
      - eval_time: 4m30s
        alertname: MetcdDataStale
        exp_alerts:
          - exp_labels: { job: metcd, instance: d, severity: warning }
            exp_annotations:
              summary: "the data of d can be 2m 0s old"
              description: "Its serializable reads can be stale, and a takeover by this member can lose writes. Check its disk and its connection to the leader."
      - { eval_time: 6m, alertname: MetcdDataStale, exp_alerts: [] }
  - name: a disk hangs, and calls of etcd's API fail
    interval: 1m
    input_series:
      - { series: 'metcd_impaired_seconds{job="metcd",instance="a",id="1",resource="disk"}', values: "7 stale" }
      - { series: 'metcd_impaired_seconds{job="metcd",instance="b",id="1",resource="disk"}', values: "3 stale" }
      - { series: 'grpc_server_handled_total{job="metcd",instance="a",grpc_type="unary",grpc_method="Put",grpc_code="Unavailable"}', values: "0+9x9" }
      - { series: 'grpc_server_handled_total{job="metcd",instance="b",grpc_type="unary",grpc_method="Lock",grpc_code="DeadlineExceeded"}', values: "0+9x9" }
    alert_rule_test:
      - eval_time: 0s
        alertname: MetcdMemberImpaired
        exp_alerts:
          - exp_labels: { job: metcd, id: "1", resource: disk, severity: warning }
            exp_annotations:
              summary: "the disk of member 1 has been slow or stalled for 7s"
              description: "metcd status names the remedy. An impaired leader transfers its leadership if its peers are healthy."
      - { eval_time: 2m, alertname: MetcdMemberImpaired, exp_alerts: [] }
      - eval_time: 8m
        alertname: MetcdGrpcErrors
        exp_alerts:
          - exp_labels: { instance: a, severity: warning }
            exp_annotations:
              summary: "more than 1 % of the etcd API calls to a fail"
              description: "Unavailable and DeadlineExceeded indicate quorum loss or overload. For other codes, see the log."
  - name: each compaction takes the store below 80 % for a moment
    interval: 1m
    input_series:
      - { series: 'metcd_store_bytes{job="metcd",instance="a"}', values: "75+5x4 75+5x4 75+5x4 50x20" }
      - { series: 'metcd_store_limit_bytes{job="metcd",instance="a"}', values: "100x35" }
    alert_rule_test:
      - eval_time: 10m
        alertname: MetcdStoreNearLimit
        exp_alerts:
          - exp_labels: { job: metcd, instance: a, severity: warning }
            exp_annotations:
              summary: "the store of a has exceeded 80 % of limits.max_store_bytes in the last 15 minutes"
              description: "At the limit, writes fail with 507. Reduce history.retain, delete keys or increase the limit on every member."
      - { eval_time: 31m, alertname: MetcdStoreNearLimit, exp_alerts: [] }
  - name: a disk is too small for a snapshot, first briefly and then for minutes
    interval: 1m
    input_series:
      - { series: 'metcd_disk_too_small{job="metcd",instance="a"}', values: "1 0 1x6 0" }
    alert_rule_test:
      - { eval_time: 30s, alertname: MetcdDiskTooSmall, exp_alerts: [] }
      - eval_time: 8m
        alertname: MetcdDiskTooSmall
        exp_alerts:
          - exp_labels: { job: metcd, instance: a, severity: warning }
            exp_annotations:
              summary: "the disk of a is too small for a snapshot of the keys"
              description: "The log will fill the disk. Enlarge the disk, or delete keys and compact the history."
      - { eval_time: 9m30s, alertname: MetcdDiskTooSmall, exp_alerts: [] }
