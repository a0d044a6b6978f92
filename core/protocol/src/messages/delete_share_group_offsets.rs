//! DeleteShareGroupOffsets (92): deletes what a share group without members knows about some topics (KIP-932).

use crate::error::ErrorCode;
use crate::wire::{Str, Uuid};

message! {
    DeleteShareGroupOffsets request -> DeleteShareGroupOffsetsResponse
    pub struct DeleteShareGroupOffsetsRequest {
        group_id: Str [0..],
        topics: Vec<DeleteShareGroupOffsetsRequestTopic> [0..],
    }
}

structure! {
    pub struct DeleteShareGroupOffsetsRequestTopic {
        topic_name: Str [0..],
    }
}

message! {
    DeleteShareGroupOffsets response
    pub struct DeleteShareGroupOffsetsResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        responses: Vec<DeleteShareGroupOffsetsResponseTopic> [0..],
    }
}

structure! {
    pub struct DeleteShareGroupOffsetsResponseTopic {
        topic_name: Str [0..],
        topic_id: Uuid [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
    }
}
