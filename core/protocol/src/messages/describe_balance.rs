//! DescribeBalance (21001, Kauri's own): the nodes, running moves and the balancer's plan. Controller only.

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    DescribeBalance request -> DescribeBalanceResponse
    pub struct DescribeBalanceRequest {
        /// The plan is made as if these nodes were leaving.
        assume_leaving: Vec<i32> [0..],
    }
}

message! {
    DescribeBalance response
    pub struct DescribeBalanceResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        /// Set even with NOT_CONTROLLER; -1 if the controller is unknown.
        controller_id: i32 [0..] = -1,
        /// `auto`, `suggest` or `off`.
        mode: Str [0..],
        /// Partitions whose nodes an operator chose.
        pinned_partitions: i32 [0..],
        /// The cluster's `kauri.version`.
        feature_level: i16 [0..],
        /// How long all nodes have supported a higher feature level; -1 if some node does not.
        upgraded_ms: i64 [0..] = -1,
        nodes: Vec<BalanceNode> [0..],
        /// Running moves, then planned moves in starting order, then moves that cannot be planned.
        moves: Vec<BalanceMove> [0..],
    }
}

structure! {
    pub struct BalanceNode {
        node_id: i32 [0..],
        /// `active`, `cordoned`, `maintenance` or `leaving`.
        intent: Str [0..],
        is_up: bool [0..],
        /// How long the controller has known that the node is down.
        down_ms: i64 [0..],
        /// Whether the node is a voter in the metadata group.
        is_voter: bool [0..],
        rack: Option<Str> [0..],
        /// `host:port` of the node's peer listener; empty if the node has never started.
        peer_address: Str [0..],
        /// The highest `kauri.version` that the node supported at its last start.
        newest_level: i16 [0..],
        /// Includes replicas that are being added or removed.
        replicas: i32 [0..],
        leaders: i32 [0..],
        /// The number of this node's partitions that have no other replica to take over as leader.
        sole_replicas: i32 [0..],
        bytes: i64 [0..],
        /// The size of the node's file system; -1 if unknown.
        total_bytes: i64 [0..] = -1,
        usable_bytes: i64 [0..] = -1,
        /// The node that replaces this one, or -1.
        successor_id: i32 [0.., tag 0] = -1,
        /// Record bytes per second, in and out, if every partition had its preferred leader; -1 if not measured yet.
        traffic: i64 [0.., tag 1] = -1,
        /// The node is in maintenance while its intent is `cordoned` or `leaving`.
        is_also_in_maintenance: bool [0.., tag 2],
        /// The name of the machine that the node shares with others; empty if it has registered none.
        host: Str [0.., tag 3],
    }
}

structure! {
    pub struct BalanceMove {
        topic: Str [0..],
        partition_index: i32 [0..],
        from: Vec<i32> [0..],
        /// The target nodes or, if no move can be planned, the nodes that can stay.
        to: Vec<i32> [0..],
        /// `repair`, `removal`, `restore`, `operator`, `cancellation`, `factor`, `hosts`, `racks`, `disk`, `traffic`,
        /// `replicas` or `leaders`.
        cause: Str [0..],
        /// -1 if the move has not started.
        running_ms: i64 [0..] = -1,
        /// The bytes to copy, summed over all new replicas.
        bytes: i64 [0..],
        bytes_left: i64 [0..],
        /// Why the move is blocked, and how to unblock it.
        obstacle: Option<Str> [0..],
    }
}
