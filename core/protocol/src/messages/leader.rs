//! Hints about the current leader, which save a client the round trip of a metadata request (KIP-951).

use crate::wire::Str;

structure! {
    /// The current leader of a partition, as a hint in an error response.
    pub struct LeaderIdAndEpoch {
        leader_id: i32 [0..] = -1,
        leader_epoch: i32 [0..] = -1,
    }
}

structure! {
    /// Where a leader named in the same response can be reached.
    pub struct NodeEndpoint {
        node_id: i32 [0..],
        host: Str [0..],
        port: i32 [0..],
        rack: Option<Str> [0..],
    }
}
