//! ExportUsers (21008, Kauri's own): the stored SCRAM credentials of all users. Only for super users.

use bytes::Bytes;

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    ExportUsers request -> ExportUsersResponse
    pub struct ExportUsersRequest {
        /// `None` selects all. Unknown users are left out.
        users: Option<Vec<Str>> [0..],
    }
}

message! {
    ExportUsers response
    pub struct ExportUsersResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        credentials: Vec<StoredCredential> [0..],
    }
}

structure! {
    /// What a server keeps of a password (RFC 5802). It allows guessing the password, so never write it to a log.
    pub struct StoredCredential {
        user: Str [0..],
        /// A [`crate::sasl::scram::Hash`].
        mechanism: i8 [0..],
        iterations: i32 [0..],
        salt: Bytes [0..],
        stored_key: Bytes [0..],
        server_key: Bytes [0..],
    }
}
