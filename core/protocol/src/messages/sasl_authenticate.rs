//! SaslAuthenticate (36): one message of a login in each direction (KIP-152).

use bytes::Bytes;

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    SaslAuthenticate request -> SaslAuthenticateResponse
    pub struct SaslAuthenticateRequest {
        /// May hold a password: never log it.
        auth_bytes: Bytes [0..],
    }
}

message! {
    SaslAuthenticate response
    pub struct SaslAuthenticateResponse {
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        auth_bytes: Bytes [0..],
        /// The client must log in again within this time; 0: never (KIP-368).
        session_lifetime_ms: i64 [1.., ignorable],
    }
}
