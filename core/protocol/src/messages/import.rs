//! Import (21007, Kauri's own): appends record batches to partitions of mirror topics, at the offsets that they carry.

use bytes::Bytes;

use super::cut::ShareProgress;
use crate::error::ErrorCode;
use crate::wire::{Records, Str, Uuid};

message! {
    Import request -> ImportResponse
    pub struct ImportRequest {
        timeout_ms: i32 [0..],
        topics: Vec<ImportTopic> [0..],
    }
}

structure! {
    pub struct ImportTopic {
        /// The id in this cluster, not that of the source.
        topic_id: Uuid [0..],
        partitions: Vec<ImportPartition> [0..],
    }
}

structure! {
    /// It is applied whole or not at all.
    pub struct ImportPartition {
        partition: i32 [0..],
        /// The import is applied only if the log ends here. -1 changes nothing, and asks for the position.
        from_offset: i64 [0..] = -1,
        /// Whole batches with ascending offsets, from `from_offset` on. The offsets that they skip become gaps.
        records: Option<Records> [0..],
        /// The log start advances to this offset after the batches. If that is past the end, the end moves too.
        log_start_offset: i64 [0..] = -1,
        /// When the sender last knew that the copy lacks no tombstone, in milliseconds since 1970. The latest is kept.
        synced_ms: i64 [0..] = -1,
        /// If there are any, the partition takes only their ranges. AlterShareGroupOffsets must have started the groups.
        shares: Vec<ShareProgress> [0..],
    }
}

message! {
    Import response
    pub struct ImportResponse {
        throttle_time_ms: i32 [0..],
        topics: Vec<ImportTopicResponse> [0..],
    }
}

structure! {
    pub struct ImportTopicResponse {
        topic_id: Uuid [0..],
        partitions: Vec<ImportPartitionResponse> [0..],
    }
}

structure! {
    /// The partition's position afterwards. An import that does not begin at the end is ignored without an error.
    pub struct ImportPartitionResponse {
        partition: i32 [0..],
        /// POLICY_VIOLATION for an import into a topic that is no mirror. A promoted topic still tells its position.
        error_code: ErrorCode [0..],
        /// Names the offset of a batch that was refused.
        error_message: Option<Str> [0..],
        log_start_offset: i64 [0..] = -1,
        /// The offset after the last import. In a promoted topic, producers have written from here on.
        end_offset: i64 [0..] = -1,
        /// The leader epoch of the last imported batch; -1 if there is none at or after the log start.
        last_epoch: i32 [0..] = -1,
        /// The header of the last imported batch, as the source had it; empty if there is none.
        last_batch: Bytes [0..],
        synced_ms: i64 [0..] = -1,
    }
}
