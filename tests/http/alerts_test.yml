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
