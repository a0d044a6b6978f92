//! UnpinPartitions (21002, Kauri's own): lets the balancer move partitions whose nodes an operator chose.

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    UnpinPartitions request -> UnpinPartitionsResponse
    pub struct UnpinPartitionsRequest {
        /// `None` selects all topics.
        topics: Option<Vec<Str>> [0..],
    }
}

message! {
    UnpinPartitions response
    pub struct UnpinPartitionsResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        /// The number of partitions that were unpinned.
        unpinned: i32 [0..],
    }
}
