//! ImportUsers (21009, Kauri's own): creates users with the credentials of ExportUsers. Only for super users.

use super::export_users::StoredCredential;
use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    ImportUsers request -> ImportUsersResponse
    pub struct ImportUsersRequest {
        /// A user that exists keeps its credentials, so an import cannot lock anybody out.
        credentials: Vec<StoredCredential> [0..],
    }
}

message! {
    ImportUsers response
    pub struct ImportUsersResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
    }
}
