//! ListConfigResources (74): configurable resources (KIP-1142); in version 0, only metrics subscriptions (KIP-714).

use crate::error::ErrorCode;
use crate::wire::Str;

/// The resource type of client metrics subscriptions.
pub const CLIENT_METRICS: i8 = 16;

message! {
    ListConfigResources request -> ListConfigResourcesResponse
    pub struct ListConfigResourcesRequest {
        /// As in DescribeConfigs; an empty list asks for all.
        resource_types: Vec<i8> [1..],
    }
}

message! {
    ListConfigResources response
    pub struct ListConfigResourcesResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        config_resources: Vec<ConfigResource> [0..],
    }
}

structure! {
    pub struct ConfigResource {
        resource_name: Str [0..],
        resource_type: i8 [1.., ignorable] = CLIENT_METRICS,
    }
}
