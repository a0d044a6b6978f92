//! What some seeds with a transactor get in addition: offsets that expire, and disks that stay full.
//!
//! Invariant: each draws from a stream of its own, so all other seeds stay as they are.

use super::{
    ClientKind, DiskFault, Fault, Plan, TimedFault, Workload,
    draw::{CHAOS, LAST_END},
};
use crate::{rng::Rng, time::Span};

/// Most transactors commit their next offset sooner.
const OFFSETS_EXPIRE: Span = Span::seconds(8);
/// The WAL runs out of files, a transaction times out, and its markers are overdue.
const FULL_FOR: Span = Span::seconds(30);
/// A node with larger files hardly needs another one in that time.
const WAL_FILE_BYTES_MAX: u64 = 256 << 10;

impl Workload {
    /// Whether a client takes an expired offset for a lost one.
    pub(super) fn relies_on_offsets(&self) -> bool {
        !(self.members.is_empty() && self.committers.is_empty())
            || self.transactors.iter().any(|transactor| transactor.client == ClientKind::Sdk)
    }
}

impl Plan {
    /// In a third of the seeds in which only a plain transactor commits offsets.
    pub(super) fn draw_offset_expiry(&mut self) {
        let is_possible = !self.workload.transactors.is_empty() && !self.workload.relies_on_offsets();
        if is_possible && Rng::new(self.seed, "plan offset expiry", 0, 0).below(3) == 0 {
            self.configuration.offsets_expire = Some(OFFSETS_EXPIRE);
        }
    }

    /// One disk or all are full for longer than most transactions may last.
    pub(super) fn draw_long_full_disks(&mut self) {
        let mut rng = Rng::new(self.seed, "plan long full disks", 0, 0);
        let is_possible =
            !self.workload.transactors.is_empty() && self.configuration.wal_file_bytes <= WAL_FILE_BYTES_MAX;
        if !is_possible || rng.below(5) > 0 {
            return;
        }
        let at = rng.span(Span::seconds(10), CHAOS - LAST_END - FULL_FOR);
        let only = rng.coin().then(|| rng.index(self.nodes.len()));
        for node in (0..self.nodes.len()).filter(|node| only.is_none_or(|only| only == *node)) {
            let fault = Fault::Disk { node, fault: DiskFault::Full { room: 0, lasting: FULL_FOR } };
            self.faults.push(TimedFault { at, fault });
        }
        self.faults.sort_by_key(|fault| fault.at);
    }
}
