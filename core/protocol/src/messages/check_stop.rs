//! CheckStop (21003, Kauri's own, read-only): the Raft groups that would have no majority if some nodes stopped.

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    CheckStop request -> CheckStopResponse
    pub struct CheckStopRequest {
        node_ids: Vec<i32> [0..],
    }
}

message! {
    CheckStop response
    pub struct CheckStopResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        /// Whether the metadata group would lose its majority.
        includes_metadata: bool [0..],
        topics: Vec<UnavailableTopic> [0..],
        /// The other nodes of the affected groups that are down, lagging or in maintenance.
        missing_node_ids: Vec<i32> [0..],
        /// Some group would lack a majority even if all of its replicas on other nodes were healthy.
        has_too_few_replicas: bool [0..],
    }
}

structure! {
    pub struct UnavailableTopic {
        name: Str [0..],
        partition_indexes: Vec<i32> [0..],
    }
}
