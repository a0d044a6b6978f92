//! SaslHandshake (17): a client names the mechanism that it logs in with (KIP-43).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    SaslHandshake request -> SaslHandshakeResponse
    pub struct SaslHandshakeRequest {
        mechanism: Str [0..],
    }
}

message! {
    SaslHandshake response
    pub struct SaslHandshakeResponse {
        error_code: ErrorCode [0..],
        /// The mechanisms that the broker accepts.
        mechanisms: Vec<Str> [0..],
    }
}
