//! AlterNodes (21000, Kauri's own): cordons nodes, begins their maintenance or removal, or makes them active again.

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    AlterNodes request -> AlterNodesResponse
    pub struct AlterNodesRequest {
        /// The change is atomic across these nodes.
        node_ids: Vec<i32> [0..],
        /// `active`, `cordoned`, `maintenance` or `leaving`.
        intent: Str [0..],
        /// Lets nodes leave even if fewer nodes remain than a partition has replicas.
        lower_replicas: bool [0..],
        validate_only: bool [0..],
        /// The node that replaces the single leaving node. It need not have joined yet.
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
