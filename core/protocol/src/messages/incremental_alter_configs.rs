//! IncrementalAlterConfigs (44): changes single configurations of a topic or a broker (KIP-339).

use super::alter_configs::AlterConfigsResourceResponse;
use crate::wire::Str;

message! {
    IncrementalAlterConfigs request -> IncrementalAlterConfigsResponse
    pub struct IncrementalAlterConfigsRequest {
        resources: Vec<ChangedResource> [0..],
        /// Validates the request without applying it.
        validate_only: bool [0..],
    }
}

structure! {
    /// Kafka's schema calls it AlterConfigsResource, too.
    pub struct ChangedResource {
        /// 2 is a topic, 4 a broker, 8 a broker's loggers.
        resource_type: i8 [0..],
        resource_name: Str [0..],
        configs: Vec<ChangedConfig> [0..],
    }
}

structure! {
    /// Kafka's schema calls it AlterableConfig, too.
    pub struct ChangedConfig {
        name: Str [0..],
        /// 0 sets the value, 1 returns to the default, 2 appends to a list, 3 takes away from one.
        config_operation: i8 [0..],
        value: Option<Str> [0..],
    }
}

message! {
    IncrementalAlterConfigs response
    pub struct IncrementalAlterConfigsResponse {
        throttle_time_ms: i32 [0..],
        responses: Vec<AlterConfigsResourceResponse> [0..],
    }
}
