//! AuthorizeSchemaChange (21014, Kauri's own): a registry asks, with its caller's login, whether the ACLs allow a change.

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    AuthorizeSchemaChange request -> AuthorizeSchemaChangeResponse
    pub struct AuthorizeSchemaChangeRequest {
        /// It has the registry's state, so whoever may write to it may make any change.
        registry_topic: Str [0..],
        /// Otherwise this operation on this topic is needed: Write, Delete or AlterConfigs. The topic need not exist.
        operation: i8 [0..],
        topic: Str [0..],
        /// For the audit log.
        description: Str [0..],
    }
}

message! {
    AuthorizeSchemaChange response
    pub struct AuthorizeSchemaChangeResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        user: Str [0..],
        may_write_registry_topic: bool [0..],
    }
}
