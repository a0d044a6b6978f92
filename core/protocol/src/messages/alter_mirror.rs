//! AlterMirror (21005, Kauri's own): creates, enlarges, configures and promotes mirror topics.

use crate::error::ErrorCode;
use crate::wire::{Str, Uuid};

/// The topic takes imports, and refuses producers.
pub const MIRRORING: i8 = 1;
/// The topic takes imports, and tells producers to retry.
pub const PROMOTING: i8 = 2;
/// The topic is ordinary. It never becomes a mirror again.
pub const PROMOTED: i8 = 3;

message! {
    AlterMirror request -> AlterMirrorResponse
    pub struct AlterMirrorRequest {
        /// Each topic succeeds or fails alone.
        topics: Vec<AlterMirrorTopic> [0..],
        timeout_ms: i32 [0..],
        validate_only: bool [0..],
    }
}

structure! {
    pub struct AlterMirrorTopic {
        name: Str [0..],
        /// An existing topic must have this source, or the result is TOPIC_ALREADY_EXISTS.
        source_cluster_id: Str [0..],
        source_topic_id: Uuid [0..],
        /// The new state of an existing topic. -1 keeps the state, and creates a missing topic as [`MIRRORING`].
        state: i8 [0..] = -1,
        /// The topic grows to this count. It never shrinks.
        partitions: i32 [0..] = -1,
        /// The highest leader epoch of the source's partitions. The terms of new partitions start far above it.
        leader_epoch: i32 [0..] = -1,
        /// The values in force at the source, which replace the topic's overrides. `None` keeps those.
        configs: Option<Vec<SourceConfig>> [0..],
    }
}

structure! {
    pub struct SourceConfig {
        name: Str [0..],
        value: Str [0..],
        /// Set on the source's topic itself. Other values become overrides only if they differ from the default here.
        is_override: bool [0..],
    }
}

message! {
    AlterMirror response
    pub struct AlterMirrorResponse {
        throttle_time_ms: i32 [0..],
        topics: Vec<AlterMirrorResult> [0..],
    }
}

structure! {
    pub struct AlterMirrorResult {
        name: Str [0..],
        /// POLICY_VIOLATION if the topic is promoted, unless the request only promotes it again.
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        /// The keys that were left out, because Kauri does not know them or refuses their value.
        skipped_configs: Vec<Str> [0..],
    }
}
