# promtool test rules docs/monitoring/rules-test.yml
rule_files: [rules.yml]
evaluation_interval: 1m
tests:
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
