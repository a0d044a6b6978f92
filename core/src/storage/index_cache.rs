//! Bounds the memory that the indexes of closed segments take. A read loads an evicted index from its side file again.
//!
//! Invariant: after a sweep the indexes that can be evicted fit into the budget. The least recently used go first.

use std::time::Duration;

use super::Host;
use crate::{ids::GroupId, time::Monotonic};

/// The interval between index evictions. Indexes grow only 28 bytes per 64 KiB written, so it can be long.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct IndexCache {
    sweep_at: Monotonic,
    /// Bytes of side files loaded since the last sweep.
    loaded_bytes: usize,
}

impl IndexCache {
    /// Called each turn with the bytes read from side files. Needs no deadline: nothing grows on an idle node.
    pub(super) fn poll(&mut self, host: &mut Host<'_>, now: Monotonic, loaded_bytes: usize) {
        let budget = host.config.resources.segment_index_bytes;
        self.loaded_bytes += loaded_bytes;
        if now < self.sweep_at && self.loaded_bytes <= budget / 8 {
            return;
        }
        *self = Self { sweep_at: now + SWEEP_INTERVAL, loaded_bytes: 0 };
        let partitions = host.replicas.partitions_mut(GroupId(0)).map(|(_, partition)| partition);
        crate::log::segment::evict_indexes(partitions.map(|partition| &mut partition.log), budget);
    }
}
