//! Starts and ends a plan's disk faults, and checks how processes react to disk errors.
//!
//! Invariant: after a failed write or sync (except on a full disk), the process exits in the turn in which it sees the
//! error. The next process reads durable bytes, not pages that the failed sync left in the cache.

use std::{collections::BTreeMap, ops::Range};

use kauri_core::{
    io::{Directory, DiskError, Exit, FileName},
    limits::segment_chunk_bytes,
};

use crate::{
    check::{inside::no_false_alarm::Cause, may_stop::Stopped, refilled},
    failure::Failure,
    fault::{
        budget::{DamageKind, DurableBytes, HEADER_BYTES},
        effect::FaultEffect,
    },
    plan::{CrashKind, DiskFault, DiskRegion, Fault},
    report::trace::{self, Kind},
    rng::Rng,
    time::Span,
    workload,
    world::{
        World,
        core::Core,
        disk::{Disk, OneShotFault, damage::UNREADABLE_BYTES},
        node::{Node, node_id},
    },
};

/// How many positions a fault tries before it gives up.
const PICKS_MAX: usize = 32;
/// The supervisor's restart delay after a process exits because of its disk.
const RESTART: Span = Span::seconds(1);
const RESTART_DAMAGED: Span = Span::seconds(5);

impl<C: Core> World<C> {
    /// Starts a disk fault. Returns its duration if it must be ended explicitly.
    pub(crate) fn disk_fault_begins(&mut self, entry: usize, node: usize, fault: DiskFault) -> Option<Span> {
        let now = self.schedule.now();
        let name = fault.name();
        if !matches!(fault, DiskFault::SyncError { .. } | DiskFault::Broken { .. } | DiskFault::Full { .. }) {
            self.nodes[node].has_disk_fault = true;
        }
        self.update_retained_replicas();
        let rng = |draw| Rng::new(draw, name, node, 0);
        let loses_node = match &fault {
            DiskFault::LateSyncError { .. } | DiskFault::PhantomWrite { .. } => Some("its disk lies about a sync"),
            DiskFault::MisdirectedWrite { .. } => Some("a write goes astray"),
            DiskFault::MisdirectedRead { .. } | DiskFault::StaleRead { .. } => Some("its disk returns other bytes"),
            DiskFault::Wipe { .. } => Some("its disk is empty"),
            // A rollback is charged to the budget later, when the copy is restored.
            DiskFault::Rollback { .. }
            | DiskFault::SyncError { .. }
            | DiskFault::Broken { .. }
            | DiskFault::Full { .. }
            | DiskFault::SectorError { .. }
            | DiskFault::BitRot { .. }
            | DiskFault::TwinRot { .. }
            | DiskFault::HeadRot { .. } => None,
        };
        if let Some(reason) = loses_node
            && !self.try_charge_node(node, reason)
        {
            return None;
        }
        let queue = &mut self.nodes[node].queue;
        match fault {
            DiskFault::SyncError { within, draw } => queue.arm(OneShotFault::SyncError, now + within, rng(draw)),
            DiskFault::LateSyncError { within, draw } => {
                queue.arm(OneShotFault::LateSyncError, now + within, rng(draw));
            }
            DiskFault::PhantomWrite { place, within, draw } => {
                queue.arm(OneShotFault::PhantomWrite(place), now + within, rng(draw));
            }
            DiskFault::MisdirectedWrite { place, within, draw } => {
                queue.arm(OneShotFault::MisdirectedWrite(place), now + within, rng(draw));
            }
            DiskFault::MisdirectedRead { place, within, draw } => {
                queue.arm(OneShotFault::MisdirectedRead(place), now + within, rng(draw));
            }
            DiskFault::StaleRead { place, within, draw } => {
                let before = Box::new(queue.disk().durable_state());
                queue.arm(OneShotFault::StaleRead(place, before), now + within, rng(draw));
            }
            DiskFault::Broken { read_only, after, lasting } => {
                queue.set_broken(Some(read_only));
                queue.spare(after);
                return Some(lasting);
            }
            DiskFault::Full { room, lasting } => {
                queue.set_free_bytes(Some(room));
                self.inside.no_false_alarm.injected(Cause::FullDisk);
                return Some(lasting);
            }
            DiskFault::SectorError { place, sectors, draw } => {
                let mut rng = rng(draw);
                for _ in 0..sectors {
                    if let Some((file, at)) = self.charge_position(node, place, DamageKind::Unreadable, &mut rng) {
                        self.nodes[node].queue.disk_mut().make_unreadable(file, at);
                    }
                }
            }
            DiskFault::BitRot { place, bits, draw } => {
                let mut rng = rng(draw);
                for _ in 0..bits {
                    if let Some((file, at)) = self.charge_position(node, place, DamageKind::Flipped, &mut rng) {
                        self.flip(node, file, at, rng.below(8));
                        self.fault_effects.add(FaultEffect::BitRot);
                    }
                }
            }
            DiskFault::HeadRot { draw } => {
                let mut rng = rng(draw);
                let durable_bytes = DurableBytes::of(self.nodes.iter().map(Node::durable_content));
                if let Some((file, heads)) = durable_bytes.pick_heads(node, &mut rng)
                    && self.try_charge_node(node, "two headers of its log in a row are damaged")
                {
                    self.note(Some(node), || format!("the headers at {heads:?} of {} are damaged", file.path()));
                    for at in heads {
                        self.flip(node, file, at + rng.below(HEADER_BYTES), rng.below(8));
                    }
                    self.fault_effects.add(FaultEffect::HeadRot);
                }
            }
            DiskFault::TwinRot { bits, draw } => {
                let mut rng = rng(draw);
                for _ in 0..bits {
                    if let Some((file, at)) = self.charge_position(node, DiskRegion::Log, DamageKind::Flipped, &mut rng)
                    {
                        let bit = rng.below(8);
                        self.flip(node, file, at, bit);
                        self.fault_effects.add(FaultEffect::TwinRot);
                        self.damage_other_copy(node, file, at, bit, &mut rng);
                    }
                }
            }
            DiskFault::Wipe { down } => {
                self.fault_effects.add(FaultEffect::Wipe);
                self.crash(node, CrashKind::Power, down);
                self.nodes[node].queue.disk_mut().replace_by(None);
                self.copies.wiped(node);
                self.directory_lost(node);
                self.nodes[node].copies.clear();
                let lost = self.nodes[node].view.groups.iter().map(|group| (group.group, group.replica));
                self.lost.extend(lost);
                self.deliver();
            }
            DiskFault::Rollback { age, .. } => {
                let copy = queue.disk().durable_state();
                self.nodes[node].copies.insert(entry, copy);
                return Some(age);
            }
        }
        None
    }

    pub(crate) fn disk_fault_ends(&mut self, entry: usize, node: usize, fault: &DiskFault) {
        let others = self.active_faults().filter_map(|fault| match fault {
            Fault::Disk { node: of, fault } if *of == node => Some(fault),
            _ => None,
        });
        let (mut broken, mut is_full) = (None, false);
        for other in others {
            match other {
                DiskFault::Broken { read_only, .. } => broken = Some(*read_only),
                DiskFault::Full { .. } => is_full = true,
                _ => {}
            }
        }
        let queue = &mut self.nodes[node].queue;
        match fault {
            DiskFault::Broken { .. } => queue.set_broken(broken),
            DiskFault::Full { .. } if is_full => {}
            DiskFault::Full { .. } => queue.set_free_bytes(None),
            DiskFault::Rollback { down, .. } => {
                // The disk copy is gone if the node has since begun a new incarnation, which would refuse to start from
                // it.
                let Some(copy) = self.nodes[node].copies.remove(&entry) else { return };
                if self.try_charge_node(node, "its disk is an older one") {
                    self.fault_effects.add(FaultEffect::Rollback);
                    self.crash(node, CrashKind::Power, *down);
                    self.nodes[node].queue.disk_mut().replace_by(Some(copy));
                    self.deliver();
                }
            }
            DiskFault::SyncError { .. }
            | DiskFault::LateSyncError { .. }
            | DiskFault::SectorError { .. }
            | DiskFault::BitRot { .. }
            | DiskFault::TwinRot { .. }
            | DiskFault::HeadRot { .. }
            | DiskFault::MisdirectedWrite { .. }
            | DiskFault::MisdirectedRead { .. }
            | DiskFault::PhantomWrite { .. }
            | DiskFault::StaleRead { .. }
            | DiskFault::Wipe { .. } => unreachable!("one-shot disk faults have no end event"),
        }
    }

    /// Charges the loss of a node's hard state or identity to the damage budget. Returns whether it fits.
    fn try_charge_node(&mut self, node: usize, reason: &str) -> bool {
        let durable_bytes = DurableBytes::of(self.nodes.iter().map(Node::durable_content));
        match self.copies.charge_node(&durable_bytes, node, reason) {
            Ok(()) => true,
            Err(over_budget) => {
                self.note(Some(node), || format!("held back: {over_budget}"));
                false
            }
        }
    }

    /// Picks a position in a node's files that the budget allows to damage, and charges it. `None` if none was found.
    fn charge_position(
        &mut self,
        node: usize,
        region: DiskRegion,
        damage_kind: DamageKind,
        rng: &mut Rng,
    ) -> Option<(FileName, u64)> {
        let durable_bytes = DurableBytes::of(self.nodes.iter().map(Node::durable_content));
        let unit_bytes = match damage_kind {
            DamageKind::Flipped => 1,
            DamageKind::Unreadable => UNREADABLE_BYTES,
        };
        for _ in 0..PICKS_MAX {
            let (file, at) = match region {
                DiskRegion::Entries => durable_bytes.pick_payload(node, unit_bytes, rng)?,
                DiskRegion::Forks => durable_bytes.pick_fork(node, unit_bytes, rng)?,
                DiskRegion::Headers => {
                    let (file, [_, head]) = durable_bytes.pick_heads(node, rng)?;
                    (file, head + rng.below(HEADER_BYTES))
                }
                DiskRegion::LastChunk => pick_last_chunk(self.nodes[node].queue.disk(), rng)?,
                DiskRegion::Any
                | DiskRegion::Identity
                | DiskRegion::Wal
                | DiskRegion::Log
                | DiskRegion::Checksums
                | DiskRegion::Compacted => pick_position(self.nodes[node].queue.disk(), region, rng)?,
            };
            match self.copies.charge_position(&durable_bytes, node, (file, at), damage_kind) {
                Ok(()) => {
                    self.note(Some(node), || format!("byte {at} of {} is damaged", file.path()));
                    return Some((file, at));
                }
                Err(over_budget) => {
                    let text = || trace::Event::Note { node: Some(node), text: format!("held back: {over_budget}") };
                    self.trace.event(self.schedule.now(), Kind::Fault, text);
                }
            }
        }
        None
    }

    fn flip(&mut self, node: usize, file: FileName, at: u64, bit: u64) {
        self.nodes[node].has_disk_fault = true;
        let disk = self.nodes[node].queue.disk_mut();
        let byte = disk.durable_content(file, at, 1).expect("the chosen file is durable")[0];
        disk.overwrite(file, at, &[byte ^ (1 << bit)]);
    }

    /// Flips another bit of the same segment byte on a second node, if the budget allows, so all three copies differ.
    fn damage_other_copy(&mut self, node: usize, file: FileName, at: u64, bit: u64, rng: &mut Rng) {
        let mut others: Vec<usize> = (0..self.nodes.len()).filter(|other| *other != node).collect();
        rng.shuffle(&mut others);
        let other_bit = (bit + rng.range(1, 7)) % 8;
        for other in others {
            let durable_bytes = DurableBytes::of(self.nodes.iter().map(Node::durable_content));
            let exists =
                self.nodes[other].queue.disk().durable_content(file, at, 1).is_some_and(|byte| !byte.is_empty());
            // A third node's checksum file must cover the chunk, or a restart could drop that last intact copy.
            let is_kept = (0..self.nodes.len())
                .filter(|third| ![node, other].contains(third) && !self.copies.may_have_lost_state(*third))
                .any(|third| durable_bytes.names_chunk(third, file, at));
            if exists
                && is_kept
                && self.copies.charge_position(&durable_bytes, other, (file, at), DamageKind::Flipped).is_ok()
            {
                self.note(Some(other), || format!("byte {at} of {} is damaged, too", file.path()));
                return self.flip(other, file, at, other_bit);
            }
        }
    }

    /// Whether a disk error or injected damage justifies this exit.
    pub(crate) fn may_exit(&self, index: usize, exit: &Exit) -> bool {
        let process = self.nodes[index].process.as_ref().expect("an exiting node still has its process");
        let is_node_damaged = self.copies.is_node_damaged(index);
        match exit {
            Exit::DiskFailed { error: DiskError::Io { .. }, .. } => process.seen_errors.io,
            // Only a first start needs room. Later ones must succeed, because only a running node frees space.
            Exit::DiskFailed { error: DiskError::Full, .. } => {
                process.seen_errors.full && self.nodes[index].queue.disk().list(Directory::Wal).is_empty()
            }
            Exit::DiskFailed { error: DiskError::NotFound, .. }
            | Exit::Damaged { .. }
            | Exit::Refused(_)
            | Exit::Removed(_) => is_node_damaged,
            Exit::Restart(_) => is_node_damaged || self.disaster_recovery.has_happened || self.copies.is_over_budget(),
            Exit::Stopped => false,
        }
    }

    /// Notes that a node abandoned its data directory. Fails unless damage may have cost it votes or acknowledgements.
    pub(crate) fn incarnation_began(&mut self, index: usize) -> Result<(), Failure> {
        if !self.copies.may_have_lost_state(index) {
            let explanation =
                format!("node {} gives its replicas up, but nothing is lost that others cannot repair", node_id(index));
            self.plan.checks.inside(Err(Failure::new("given_up_only_if_lost", explanation).at(self.schedule.now())))?;
        }
        self.fault_effects.add(FaultEffect::IncarnationBegan);
        self.copies.wiped(index);
        self.directory_lost(index);
        self.nodes[index].copies.clear();
        let lost = self.nodes[index].view.groups.iter().map(|group| (group.group, group.replica));
        self.lost.extend(lost);
        Ok(())
    }

    /// Checks that a process exited in the turn in which it saw a failed write or sync.
    pub(crate) fn check_exited(&mut self, index: usize, start: u32) -> Result<(), Failure> {
        if self.nodes[index].starts == start && self.nodes[index].process.is_some() {
            let explanation = format!("node {} goes on although a write or sync of it failed", node_id(index));
            return Err(Failure::new("disk_failure_ends_process", explanation).at(self.schedule.now()));
        }
        Ok(())
    }

    /// Handles an exit caused by the disk. Returns the restart delay.
    pub(crate) fn disk_failed(&mut self, index: usize, exit: &Exit) -> Span {
        let node = &mut self.nodes[index];
        node.queue.disk_mut().evict_clean_pages();
        node.disk_exit = Some(exit.to_string());
        match exit {
            Exit::DiskFailed { .. } | Exit::Restart(_) | Exit::Stopped => RESTART,
            // A supervisor backs off, because a restart alone does not repair damage.
            Exit::Damaged { .. } | Exit::Refused(_) | Exit::Removed(_) => RESTART_DAMAGED,
        }
    }

    /// Collects the evidence about stopped groups and nodes after the chaos.
    pub(crate) fn stopped(&self) -> Stopped<'_> {
        let partitions =
            self.nodes.iter().filter_map(|node| node.process.as_ref()).map(|process| process.core.partitions());
        let mut groups = BTreeMap::new();
        for (topic, index, group) in partitions.flatten() {
            if let Some(partition) = workload::partition(&self.plan, &topic, index) {
                groups.insert(partition, group);
            }
        }
        Stopped {
            lost_groups: self.copies.lost_groups().clone(),
            groups,
            reported_lost: self.nodes.iter().flat_map(|node| node.view.lost.iter().copied()).collect(),
            damaged: self.nodes.iter().any(|node| node.view.damaged > 0),
            stuck: self.stuck_partitions(),
            disk_exit: self.nodes.iter().filter_map(|node| Some((node.index, node.disk_exit.as_deref()?))).collect(),
        }
    }

    /// Whether every node that lost its disk has its replicas again.
    pub(crate) fn check_replicas_restored(&self) -> Result<(), Failure> {
        if self.restore.has_happened() {
            self.have_one_history()?;
        } else if self.lost.is_empty() {
            return Ok(());
        }
        let members = |node: &Node<C>| node.process.as_ref().map(|process| process.core.members()).unwrap_or_default();
        let nodes: Vec<_> = self.nodes.iter().map(members).collect();
        refilled::check(&nodes, &self.lost, &self.partition_replicas())
    }

    /// Nodes with no damage outside their segments.
    pub(crate) fn nodes_with_intact_wal(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.nodes.len()).filter(|node| !self.copies.has_damage_beyond_segments(*node))
    }

    /// Running nodes that must have repaired all their segments.
    pub(crate) fn repairable(&self) -> impl Iterator<Item = usize> + '_ {
        let runs = |node: &usize| self.nodes[*node].process.is_some();
        (0..self.nodes.len()).filter(runs).filter(|node| !self.copies.has_damage_beyond_segments(*node))
    }

    /// Whether no fault has yet tried to change or lose data that the node had synced.
    pub(crate) fn is_undamaged(&self, node: usize) -> bool {
        !self.nodes[node].has_disk_fault && !self.disaster_recovery.has_happened
    }

    pub(crate) fn is_over_budget(&self) -> bool {
        self.copies.is_over_budget()
    }
}

/// Picks a position that holds written data.
fn pick_position(disk: &Disk, region: DiskRegion, rng: &mut Rng) -> Option<(FileName, u64)> {
    let files: Vec<(FileName, u64)> = disk.durable_files(region).into_iter().filter(|(_, size)| *size > 0).collect();
    if files.is_empty() {
        return None;
    }
    (0..PICKS_MAX).find_map(|_| {
        let (file, size) = *rng.pick(&files);
        let at = rng.below(size);
        // Skip the preallocated zeros that make up most of a WAL file: damage there has no effect.
        let sector = disk.durable_content(file, at / UNREADABLE_BYTES * UNREADABLE_BYTES, UNREADABLE_BYTES as usize)?;
        sector.iter().any(|byte| *byte != 0).then_some((file, at))
    })
}

/// Picks a position in the last finished chunk of a segment.
fn pick_last_chunk(disk: &Disk, rng: &mut Rng) -> Option<(FileName, u64)> {
    let files: Vec<FileName> = disk.durable_files(DiskRegion::LastChunk).into_iter().map(|(file, _)| file).collect();
    let chunk_bytes = segment_chunk_bytes() as u64;
    let chunks: Vec<(FileName, Range<u64>)> = files
        .iter()
        .filter_map(|file| {
            let content = disk.durable_content(*file, 0, usize::MAX)?;
            // Ignore the preallocated zeros after the data.
            let end = content.iter().rposition(|byte| *byte != 0)? as u64 + 1;
            let is_closed = files.iter().any(|later| is_behind(*later, *file));
            let end = if is_closed { end } else { end / chunk_bytes * chunk_bytes };
            let start = end.checked_sub(1)? / chunk_bytes * chunk_bytes;
            Some((*file, start..end))
        })
        .collect();
    if chunks.is_empty() {
        return None;
    }
    let (file, chunk) = rng.pick(&chunks);
    Some((*file, rng.range(chunk.start, chunk.end - 1)))
}

/// Whether a segment follows another one of the same partition.
fn is_behind(later: FileName, file: FileName) -> bool {
    let FileName::Segment { group: of, base: next, .. } = later else { return false };
    let FileName::Segment { group, base, .. } = file else { return false };
    of == group && next > base
}

#[cfg(test)]
mod tests {
    use kauri_core::limits::SEGMENT_CHUNK_BYTES;
    use std::collections::BTreeSet;

    use bytes::Bytes;
    use kauri_core::{
        ids::{GroupId, Offset},
        io::{Directory, DiskAction, SegmentFile},
    };

    use super::*;

    fn log(base: i64) -> FileName {
        FileName::Segment { group: GroupId(4), base: Offset(base), kind: SegmentFile::Log }
    }

    /// Durably writes segment bytes, followed by preallocated zeros.
    fn write(disk: &mut Disk, file: FileName, bytes: usize) {
        let slices = vec![Bytes::from(vec![7; bytes]), Bytes::from(vec![0; 3 * SEGMENT_CHUNK_BYTES])];
        disk.perform(DiskAction::Write { file, offset: 0, slices }, 0).unwrap();
        disk.perform(DiskAction::Sync { file }, u64::MAX).unwrap();
        disk.perform(DiskAction::SyncDirectory { directory: Directory::Group(GroupId(4)) }, u64::MAX).unwrap();
    }

    fn picked(disk: &Disk) -> BTreeSet<(FileName, u64)> {
        let mut rng = Rng::new(1, "test", 0, 0);
        let picks = (0..200).filter_map(|_| pick_last_chunk(disk, &mut rng));
        picks.map(|(file, at)| (file, at / SEGMENT_CHUNK_BYTES as u64)).collect()
    }

    #[test]
    fn the_last_chunk_that_is_finished_is_full_or_ends_a_closed_segment() {
        let mut disk = Disk::default();
        write(&mut disk, log(0), SEGMENT_CHUNK_BYTES / 2);
        assert_eq!(picked(&disk), [].into());
        write(&mut disk, log(0), SEGMENT_CHUNK_BYTES * 5 / 2);
        assert_eq!(picked(&disk), [(log(0), 1)].into());
        write(&mut disk, log(900), SEGMENT_CHUNK_BYTES);
        assert_eq!(picked(&disk), [(log(0), 2), (log(900), 0)].into());
    }
}
