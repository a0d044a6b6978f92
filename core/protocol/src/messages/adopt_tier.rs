//! AdoptTier (21012, Kauri's own): a recovered cluster takes over the objects of the one that it replaces.

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    AdoptTier request -> AdoptTierResponse
    pub struct AdoptTierRequest {
        validate_only: bool [0..],
    }
}

message! {
    AdoptTier response
    pub struct AdoptTierResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
    }
}
