//! UnregisterBroker (64): removes a broker from the cluster (KIP-631).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    UnregisterBroker request -> UnregisterBrokerResponse
    pub struct UnregisterBrokerRequest {
        broker_id: i32 [0..],
    }
}

message! {
    UnregisterBroker response
    pub struct UnregisterBrokerResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
    }
}
