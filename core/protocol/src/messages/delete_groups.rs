//! DeleteGroups (42): deletes empty groups and their committed offsets (KIP-229).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    DeleteGroups request -> DeleteGroupsResponse
    pub struct DeleteGroupsRequest {
        groups_names: Vec<Str> [0..],
    }
}

message! {
    DeleteGroups response
    pub struct DeleteGroupsResponse {
        throttle_time_ms: i32 [0.., ignorable],
        results: Vec<DeletableGroupResult> [0..],
    }
}

structure! {
    pub struct DeletableGroupResult {
        group_id: Str [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [3.., ignorable],
    }
}
