//! AlterNodes (21000, Kauri's own): cordons nodes, begins their maintenance or removal, or makes them active again.

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    AlterNodes request -> AlterNodesResponse
    pub struct AlterNodesRequest {
        /// All of them get the intent, or none does.
        node_ids: Vec<i32> [0..],
        /// `active`, `cordoned`, `maintenance` or `leaving`.
        intent: Str [0..],
        /// Nodes may leave although partitions have more replicas than nodes stay.
        lower_replicas: bool [0..],
        validate_only: bool [0..],
        /// With one leaving node: the node that replaces it, and that need not have joined yet.
        successor_id: i32 [1..] = -1,
    }
}

message! {
    AlterNodes response
    pub struct AlterNodesResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
    }
}
