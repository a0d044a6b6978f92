# For Prometheus: what it takes two nodes to know, and what somebody should look at. See ../monitoring.md.
groups:
  - name: kauri
    rules:
      # How many records a group is behind, for each partition: the end is told by the partition's leader, what is
      # committed by the group's coordinator.
      - record: kauri:group_lag
        expr: >-
          max by (topic, partition) (kauri_partition_end_offset)
          - on (topic, partition) group_right ()
          max by (group, topic, partition) (kauri_group_committed_offset)
      - alert: KauriPartitionsWithoutLeader
        expr: kauri_leaderless_partitions > 0
        for: 1m
        annotations:
          summary: "{{ $value }} partitions with a replica on {{ $labels.instance }} have no leader: a majority of their nodes is down"
      - alert: KauriUnderReplicated
        expr: kauri_under_replicated_partitions > 0
        for: 10m
        annotations:
          summary: "{{ $value }} partitions led by {{ $labels.instance }} lack a replica: one more failure may stop them"
      - alert: KauriMoveStalled
        # One move is blocked, or no move gets bytes. The labels are dropped because the controller may change.
        expr: >
          sum(kauri_moves{state="blocked"}) > 0
          or (sum(kauri_moves) > 0 and sum(rate(kauri_moved_bytes_total[2m])) == 0)
        for: 10m
        annotations:
          summary: "{{ $value }} moves have not advanced for 10 minutes: kauri balance says why"
      - alert: KauriLostPartitions
        expr: kauri_lost_partitions > 0
        annotations:
          summary: "{{ $value }} partitions stand still because no replica holds an entry any more: see kauri recover"
      - alert: KauriHeldReplicas
        expr: kauri_held_replicas > 0
        for: 5m
        annotations:
          summary: "{{ $value }} replicas on {{ $labels.instance }} cannot apply an entry: its log names them"
      - alert: KauriWriteAheadLogFills
        expr: kauri_wal_fill_ratio > 0.7
        for: 5m
        annotations:
          summary: "producers are slowed down by {{ $labels.instance }}: its write-ahead log is fuller than 70 %"
      - alert: KauriDiskFull
        expr: kauri_disk_full > 0
        annotations:
          summary: "{{ $labels.instance }} has no room on its disk and takes no records"
      - alert: KauriClockWrong
        expr: abs(kauri_clock_offset_seconds) > 60
        for: 10m
        annotations:
          summary: "the clock of {{ $labels.instance }} differs from the others by {{ $value }} s"
