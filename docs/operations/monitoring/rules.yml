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
      - alert: KauriNodeDown
        # By the other nodes, so that it also fires when service discovery has dropped the target.
        expr: max by (job, peer) (kauri_peer_up) == 0
        for: 5m
        annotations:
          summary: "no other node reaches node {{ $labels.peer }}: start it or remove it, and stop no other node"
      - alert: KauriNotScraped
        # Without it, no alert fires when all nodes are down.
        expr: up{job="kauri"} == 0 or absent(up{job="kauri"})
        for: 5m
        annotations:
          summary: 'Prometheus gets no metrics from {{ or $labels.instance "any node" }}'
      - alert: KauriRequestErrors
        # Only errors that the cluster causes. Clients retry them, so a leader change must not fire.
        expr: >-
          sum by (instance, api) (rate(kauri_request_errors_total{error=~"UNKNOWN_SERVER_ERROR|KAFKA_STORAGE_ERROR|REQUEST_TIMED_OUT|NOT_ENOUGH_REPLICAS|LEADER_NOT_AVAILABLE|NOT_LEADER_OR_FOLLOWER|OFFSET_NOT_AVAILABLE|COORDINATOR_NOT_AVAILABLE|COORDINATOR_LOAD_IN_PROGRESS"}[2m]))
          / sum by (instance, api) (rate(kauri_request_seconds_count[2m])) > 0.01
        for: 10m
        annotations:
          summary: "{{ $value | humanizePercentage }} of the {{ $labels.api }} requests to {{ $labels.instance }} fail: run kauri doctor"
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
      - alert: KauriDeadLettersPending
        # A pending letter holds its group's start offset back.
        expr: kauri_share_group_pending_dead_letters > 0 and changes(kauri_share_group_start_offset[2m]) == 0
        for: 5m
        annotations:
          summary: "Dead letters of the share group {{ $labels.group }} are not stored: the log of {{ $labels.instance }} says why"
      - alert: KauriMoveStalled
        # One move is blocked, or no move copies or verifies bytes. The labels are dropped because the controller may change.
        expr: >
          sum(kauri_moves{state="blocked"}) > 0
          or (sum(kauri_moves) > 0 and sum(rate(kauri_moved_bytes_total[2m])) == 0
          unless sum(rate(kauri_move_verified_bytes_total[2m])) > 0)
        for: 10m
        annotations:
          summary: "{{ $value }} moves have not advanced for 10 minutes: kauri balance says why"
      - alert: KauriLostPartitions
        expr: kauri_lost_partitions > 0
        annotations:
          summary: "{{ $value }} partitions stand still because no replica holds an entry any more: see kauri recover"
      - alert: KauriDamagedReplicas
        expr: kauri_damaged_replicas > 0
        for: 15m
        annotations:
          summary: "{{ $value }} replicas on {{ $labels.instance }} are damaged and not repaired: its log names them"
      - alert: KauriDivergedReplicas
        expr: kauri_diverged_replicas > 0
        annotations:
          summary: "{{ $labels.instance }} gave up {{ $value }} replicas whose history differed: diverged/ has their only copy, so move it to a safe place"
      - alert: KauriOffsetsGivenUp
        expr: kauri_given_up_offsets > 0
        annotations:
          summary: "{{ $labels.instance }} gave up {{ $labels.first }} to {{ $labels.last }} of {{ $labels.name }}, and keeps them in diverged/"
      - alert: KauriConflictingPartitions
        expr: kauri_conflicting_partitions > 0
        annotations:
          summary: "{{ $value }} partitions have stopped because no majority shares a history: start all nodes, or see kauri recover"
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
      - alert: KauriDiskLow
        expr: kauri_disk_free_bytes / kauri_disk_size_bytes < 0.15
        for: 5m
        annotations:
          summary: "{{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} is free: add space, or lower the local retention of tiered topics; a lower retention deletes records"
      - alert: KauriDiskFillingUp
        expr: predict_linear(kauri_disk_free_bytes[1h], 6 * 3600) < 0 and kauri_disk_free_bytes / kauri_disk_size_bytes < 0.5
        for: 15m
        annotations:
          summary: "the disk of {{ $labels.instance }} will be full within 6 hours at this rate"
      - alert: KauriDiskFull
        expr: kauri_disk_full > 0
        annotations:
          summary: "{{ $labels.instance }} has no room on its disk and takes no records"
      - alert: KauriTierFailing
        expr: kauri_tier_failing_seconds >= 600
        annotations:
          summary: "{{ $labels.instance }} cannot upload to remote storage or delete from it: `kauri doctor` shows why"
      - alert: KauriTierObjectLost
        expr: kauri_tier_lost_objects > 0
        annotations:
          summary: "{{ $labels.instance }} has found a missing or damaged object: run `kauri storage verify`"
      - alert: KauriTierReadOnly
        expr: kauri_tier_read_only > 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} does not own or find the tier, and uploads nothing: `kauri doctor` shows why"
      - alert: KauriCompactionBacklog
        # A busy node may always have some. One that shrinks needs nobody.
        expr: >-
          min_over_time(kauri_compaction_backlog_bytes[30m]) > 2^30
          and min_over_time(kauri_compaction_backlog_bytes[30m]) >= min_over_time(kauri_compaction_backlog_bytes[30m] offset 30m)
        for: 30m
        annotations:
          summary: "compaction on {{ $labels.instance }} is {{ $value | humanize1024 }}B behind and does not catch up: see docs/guide/compaction.md"
      - alert: KauriClockWrong
        expr: abs(kauri_clock_offset_seconds) > 60
        for: 10m
        annotations:
          summary: "the clock of {{ $labels.instance }} differs from the others by {{ $value }} s"
