# promtool test rules docs/operations/monitoring/rules-test.yml
rule_files: [rules.yml]
evaluation_interval: 1m
tests:
  # Compaction is stuck on a, catches up on b, and keeps up with bursts on c.
  - interval: 1m
    input_series:
      - series: kauri_compaction_backlog_bytes{instance="a"}
        values: 2147483648x80
      - series: kauri_compaction_backlog_bytes{instance="b"}
        values: 9000000000-10000000x80
      - series: kauri_compaction_backlog_bytes{instance="c"}
        values: 0+500000000x20 0+500000000x20 0+500000000x20 0+500000000x20
    alert_rule_test:
      - alertname: KauriCompactionBacklog
        eval_time: 80m
        exp_alerts:
          - exp_labels: {instance: a}
            exp_annotations:
              summary: "compaction on a is 2GiB behind and does not catch up: see docs/guide/compaction.md"
  # Node 3 is cut off. It misses node 1, which is not down.
  - interval: 1m
    input_series:
      - series: kauri_peer_up{job="kauri", instance="a", peer="3"}
        values: 1 0x10
      - series: kauri_peer_up{job="kauri", instance="b", peer="3"}
        values: 1 0x10
      - series: kauri_peer_up{job="kauri", instance="b", peer="1"}
        values: 1x11
      - series: kauri_peer_up{job="kauri", instance="c", peer="1"}
        values: 1 0x10
    alert_rule_test:
      - alertname: KauriNodeDown
        eval_time: 3m
      - alertname: KauriNodeDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: kauri, peer: "3"}
            exp_annotations:
              summary: "no other node reaches node 3: start it or remove it, and stop no other node"
  # The only node fails, and then its target disappears.
  - interval: 1m
    input_series:
      - series: up{job="kauri", instance="a"}
        values: 1x10 0x10 stale
    alert_rule_test:
      - alertname: KauriNotScraped
        eval_time: 12m
      - alertname: KauriNotScraped
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: kauri, instance: a}
            exp_annotations:
              summary: "Prometheus gets no metrics from a"
      - alertname: KauriNotScraped
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: kauri}
            exp_annotations:
              summary: "Prometheus gets no metrics from any node"
  # Produce keeps failing. Fetch has one leader change, and errors that clients cause.
  - interval: 1m
    input_series:
      - series: kauri_request_seconds_count{instance="a", api="Produce"}
        values: 0+600x20
      - series: kauri_request_errors_total{instance="a", api="Produce", error="KAFKA_STORAGE_ERROR"}
        values: 0+60x20
      - series: kauri_request_seconds_count{instance="a", api="Fetch"}
        values: 0+600x20
      - series: kauri_request_errors_total{instance="a", api="Fetch", error="NOT_LEADER_OR_FOLLOWER"}
        values: 0x13 500x7
      - series: kauri_request_errors_total{instance="a", api="Fetch", error="OFFSET_OUT_OF_RANGE"}
        values: 0+300x20
    alert_rule_test:
      - alertname: KauriRequestErrors
        eval_time: 15m
        exp_alerts:
          - exp_labels: {instance: a, api: Produce}
            exp_annotations:
              summary: "10% of the Produce requests to a fail: run kauri doctor"
  # The disk of a is low and steady. That of b fills.
  - interval: 1m
    input_series:
      - series: kauri_disk_size_bytes{instance="a"}
        values: 1000x60
      - series: kauri_disk_free_bytes{instance="a"}
        values: 100x60
      - series: kauri_disk_size_bytes{instance="b"}
        values: 1000x60
      - series: kauri_disk_free_bytes{instance="b"}
        values: 450-2x60
    alert_rule_test:
      - alertname: KauriDiskLow
        eval_time: 60m
        exp_alerts:
          - exp_labels: {instance: a}
            exp_annotations:
              summary: "10% of the disk of a is free: add space, or lower the local retention of tiered topics; a lower retention deletes records"
      - alertname: KauriDiskFillingUp
        eval_time: 60m
        exp_alerts:
          - exp_labels: {instance: b}
            exp_annotations:
              summary: "the disk of b will be full within 6 hours at this rate"
  # Damage on b is repaired.
  - interval: 1m
    input_series:
      - series: kauri_damaged_replicas{instance="a"}
        values: 2x20
      - series: kauri_damaged_replicas{instance="b"}
        values: 1x3 0x17
    alert_rule_test:
      - alertname: KauriDamagedReplicas
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a}
            exp_annotations:
              summary: "2 replicas on a are damaged and not repaired: its log names them"
  # A move that verifies is not stalled.
  - interval: 1m
    input_series:
      - series: kauri_moves{instance="a", state="running"}
        values: 1x40
      - series: kauri_moved_bytes_total{instance="b"}
        values: 5x40
      - series: kauri_move_verified_bytes_total{instance="b"}
        values: 0+1000x40
    alert_rule_test:
      - alertname: KauriMoveStalled
        eval_time: 35m
  - interval: 1m
    input_series:
      - series: kauri_partition_end_offset{instance="a", topic="orders", partition="0"}
        values: 10 20
      - series: kauri_partition_end_offset{instance="b", topic="orders", partition="1"}
        values: 5 5
      - series: kauri_group_committed_offset{instance="c", group="billing", topic="orders", partition="0"}
        values: 4 18
      - series: kauri_group_committed_offset{instance="c", group="shipping", topic="orders", partition="0"}
        values: 10 10
    promql_expr_test:
      - expr: kauri:group_lag
        eval_time: 1m
        exp_samples:
          - labels: kauri:group_lag{group="billing", topic="orders", partition="0"}
            value: 2
          - labels: kauri:group_lag{group="shipping", topic="orders", partition="0"}
            value: 10
  - interval: 1m
    input_series:
      - series: kauri_moves{instance="a", cause="removal", state="running"}
        values: 2x40
      - series: kauri_moved_bytes_total{instance="b"}
        values: 0+1000x20 20000x20
    alert_rule_test:
      - alertname: KauriMoveStalled
        eval_time: 25m
      - alertname: KauriMoveStalled
        eval_time: 35m
        exp_alerts:
          - exp_annotations:
              summary: "2 moves have not advanced for 10 minutes: kauri balance says why"
