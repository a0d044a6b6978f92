//! AlterConfigs (33): replaces the whole configuration of a topic or a broker.

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    AlterConfigs request -> AlterConfigsResponse
    pub struct AlterConfigsRequest {
        resources: Vec<AlterConfigsResource> [0..],
        /// Validates the request without applying it.
        validate_only: bool [0..],
    }
}

structure! {
    pub struct AlterConfigsResource {
        /// 2 is a topic, 4 a broker, 8 a broker's loggers.
        resource_type: i8 [0..],
        resource_name: Str [0..],
        /// Keys that are not listed return to their defaults.
        configs: Vec<AlterableConfig> [0..],
    }
}

structure! {
    pub struct AlterableConfig {
        name: Str [0..],
        value: Option<Str> [0..],
    }
}

message! {
    AlterConfigs response
    pub struct AlterConfigsResponse {
        throttle_time_ms: i32 [0..],
        responses: Vec<AlterConfigsResourceResponse> [0..],
    }
}

structure! {
    /// Also part of IncrementalAlterConfigs.
    pub struct AlterConfigsResourceResponse {
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        resource_type: i8 [0..],
        resource_name: Str [0..],
    }
}
