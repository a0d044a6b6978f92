//! DescribeAcls (29): access rules that match a filter. Numbers of types, patterns, operations and permissions are
//! those of Kafka's own enumerations.

use crate::error::ErrorCode;
use crate::wire::Str;

/// The pattern of a rule that names its resource exactly.
pub const LITERAL: i8 = 3;

message! {
    DescribeAcls request -> DescribeAclsResponse
    pub struct DescribeAclsRequest {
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
    DescribeAcls response
    pub struct DescribeAclsResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        resources: Vec<DescribeAclsResource> [0..],
    }
}

structure! {
    pub struct DescribeAclsResource {
        resource_type: i8 [0..],
        resource_name: Str [0..],
        pattern_type: i8 [1..] = LITERAL,
        acls: Vec<AclDescription> [0..],
    }
}

structure! {
    pub struct AclDescription {
        principal: Str [0..],
        host: Str [0..],
        operation: i8 [0..],
        permission_type: i8 [0..],
    }
}
