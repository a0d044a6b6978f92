//! DescribeMirrors (21006, Kauri's own): the topics that are or were mirrors, from a linearizable read of the metadata.

use crate::error::ErrorCode;
use crate::wire::{Str, Uuid};

message! {
    DescribeMirrors request -> DescribeMirrorsResponse
    pub struct DescribeMirrorsRequest {
        /// `None` selects all. Missing topics and those that never were mirrors are left out.
        topics: Option<Vec<Str>> [0..],
    }
}

message! {
    DescribeMirrors response
    pub struct DescribeMirrorsResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        topics: Vec<DescribedMirror> [0..],
    }
}

structure! {
    pub struct DescribedMirror {
        name: Str [0..],
        topic_id: Uuid [0..],
        partitions: i32 [0..],
        /// A constant of [`super::alter_mirror`].
        state: i8 [0..],
        source_cluster_id: Str [0..],
        source_topic_id: Uuid [0..],
    }
}
