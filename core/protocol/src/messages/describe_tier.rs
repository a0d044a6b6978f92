//! DescribeTier (21011, Kauri's own): where the cluster keeps tiered records, and the manifests that one node leads.

use bytes::Bytes;

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    DescribeTier request -> DescribeTierResponse
    pub struct DescribeTierRequest {
        /// Null: all topics.
        topic: Option<Str> [0..],
    }
}

message! {
    DescribeTier response
    pub struct DescribeTierResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        /// The node's `remote_storage`.
        location: Option<Str> [0..],
        /// The tier's directory there; null if the cluster has no tier.
        tier_id: Option<Str> [0..],
        /// The partitions of tiered topics, and those with objects that this node leads.
        partitions: Vec<TieredPartition> [0..],
    }
}

structure! {
    pub struct TieredPartition {
        topic: Str [0..],
        partition_index: i32 [0..],
        /// Relative to the location.
        directory: Str [0..],
        /// The rest is set only by the leader.
        is_leader: bool [0..],
        /// Objects that end at or before this offset are being deleted.
        kept_start: i64 [0..],
        local_start: i64 [0..],
        /// The rows of the manifest, as docs/reference/segment-format.md describes them.
        rows: Bytes [0..],
        /// The offsets that were given up.
        gaps: Vec<TierGap> [0.., tag 0, ignorable],
    }
}

structure! {
    pub struct TierGap {
        start_offset: i64 [0..],
        end_offset: i64 [0..],
    }
}
