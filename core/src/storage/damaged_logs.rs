//! The partition logs with unrepaired damage. Every reader reports to this list, and segment repair works through it.
//!
//! Invariant: a damaged log stays queued until it is found intact or is removed.

use std::collections::{BTreeMap, BTreeSet};

use slog::{Logger, error};

use super::work_queue::WorkQueue;
use crate::{
    ids::{GroupId, Offset},
    log::segment::ReadError,
};

pub(super) struct DamagedLogs {
    logger: Logger,
    /// Where each log's repair resumes, so that a failing chunk does not block later ones.
    pub(super) positions: BTreeMap<GroupId, u64>,
    /// The order in which the logs are repaired.
    pub(super) queue: WorkQueue,
    /// Logs that were just found to lack compacted records, and must copy them from another replica.
    pub(super) needs_copy: BTreeSet<GroupId>,
    /// For each log whose last repair found no intact copy, the offset after that chunk.
    pub(super) unrepaired: BTreeMap<GroupId, Offset>,
    /// How often damage was found since the start.
    pub(super) found: u64,
}

impl DamagedLogs {
    /// Queues repairs for the groups that start-up found damaged.
    pub(super) fn new(logger: Logger, groups: Vec<GroupId>) -> Self {
        let mut logs = Self {
            logger,
            positions: BTreeMap::new(),
            queue: WorkQueue::default(),
            needs_copy: BTreeSet::new(),
            unrepaired: BTreeMap::new(),
            found: groups.len() as u64,
        };
        groups.into_iter().for_each(|group| logs.queue_repair(group));
        logs
    }

    /// Logs and counts a failed read, and queues a repair. The log has already marked the range as damaged.
    pub(super) fn report(&mut self, group: GroupId, what: &ReadError) {
        error!(self.logger, "a segment is damaged"; "group" => group.0, "what" => %what);
        self.found += 1;
        self.queue_repair(group);
    }

    /// Queues a repair for a group whose read hit, or may have hit, damage.
    pub(super) fn queue_repair(&mut self, group: GroupId) {
        self.positions.entry(group).or_default();
        self.queue.push(group);
    }

    pub(super) fn cancel_repair(&mut self, group: GroupId) {
        self.positions.remove(&group);
        self.unrepaired.remove(&group);
        self.queue.remove(group);
    }
}
