//! DeleteAcls (31): deletes the ACLs that match any of several filters.

use super::describe_acls::LITERAL;
use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    DeleteAcls request -> DeleteAclsResponse
    pub struct DeleteAclsRequest {
        filters: Vec<DeleteAclsFilter> [0..],
    }
}

structure! {
    pub struct DeleteAclsFilter {
        resource_type_filter: i8 [0..],
        /// `None` matches any name. The same holds for principal and host.
        resource_name_filter: Option<Str> [0..],
        pattern_type_filter: i8 [1..] = LITERAL,
        principal_filter: Option<Str> [0..],
        host_filter: Option<Str> [0..],
        operation: i8 [0..],
        permission_type: i8 [0..],
    }
}

message! {
    DeleteAcls response
    pub struct DeleteAclsResponse {
        throttle_time_ms: i32 [0..],
        /// One for each filter, in the order of the request.
        filter_results: Vec<DeleteAclsFilterResult> [0..],
    }
}

structure! {
    pub struct DeleteAclsFilterResult {
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        matching_acls: Vec<DeleteAclsMatchingAcl> [0..],
    }
}

structure! {
    pub struct DeleteAclsMatchingAcl {
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        resource_type: i8 [0..],
        resource_name: Str [0..],
        pattern_type: i8 [1..] = LITERAL,
        principal: Str [0..],
        host: Str [0..],
        operation: i8 [0..],
        permission_type: i8 [0..],
    }
}
