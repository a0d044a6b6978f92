//! ListGroups (16): the groups that a broker coordinates.

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    ListGroups request -> ListGroupsResponse
    pub struct ListGroupsRequest {
        /// An empty list matches all states (KIP-518).
        states_filter: Vec<Str> [4..],
        types_filter: Vec<Str> [5..],
    }
}

message! {
    ListGroups response
    pub struct ListGroupsResponse {
        throttle_time_ms: i32 [1.., ignorable],
        error_code: ErrorCode [0..],
        groups: Vec<ListedGroup> [0..],
    }
}

structure! {
    pub struct ListedGroup {
        group_id: Str [0..],
        protocol_type: Str [0..],
        group_state: Str [4.., ignorable],
        group_type: Str [5.., ignorable],
    }
}
