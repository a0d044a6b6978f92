//! How often each kind of fault changed an outcome.
//!
//! Invariant: only faults with an effect count; a network partition that delays no byte does not. A kind of fault that
//! never has an effect is a bug in the simulator.

use std::collections::BTreeMap;

use crate::plan::{CrashKind, DiskFault, Fault, Operation, line::named_enum};

named_enum! {
    /// One kind of fault, or one way in which a fault changes a run.
    pub enum FaultEffect {
        /// A path between two sites was cut with bytes in flight.
        Partition = "partition",
        /// Bytes were delayed by a clogged path.
        Clog = "clog",
        /// A TCP segment was lost, and later segments waited for its retransmission.
        Loss = "loss",
        /// A connection with bytes in flight was reset.
        Reset = "reset",
        /// A Raft message was dropped, delayed or duplicated, or it triggered a crash.
        Message = "message",
        /// A connection closed in the middle of a frame.
        TornFrame = "torn_frame",
        /// A connection timed out with unacknowledged bytes.
        SendTimeout = "send_timeout",
        /// Bytes of a connection arrived after its sender had closed it.
        LateBytes = "late_bytes",
        /// A connection attempt failed.
        DialFailed = "dial_failed",
        /// A sender had to wait because the buffer of its connection was full.
        BufferFull = "buffer_full",
        /// A frame waited for read credit. This takes 8 MiB in flight; only network tests and custom clients get there.
        CreditExhausted = "credit_exhausted",
        /// A planned crash killed a running process.
        Kill = "kill",
        /// A planned crash cut the power of a running node.
        PowerOff = "power_off",
        /// A process shut down gracefully.
        Shutdown = "shutdown",
        /// A process was killed while it was running, for whatever reason.
        ProcessCrash = "process_crash",
        /// A node lost its power, for whatever reason.
        PowerLoss = "power_loss",
        /// A crash hit the disk operation that it was aimed at.
        AimedCrash = "aimed_crash",
        /// All nodes crashed at once.
        CrashAll = "crash_all",
        /// A majority of the disks was lost at once, and `kauri recover` ran on the rest.
        Disaster = "disaster",
        /// Several disks were restored from backups while all nodes were stopped.
        Restore = "restore",
        /// A node found that a replica's log has diverged from its group's.
        Diverged = "diverged",
        /// A running process was paused.
        Pause = "pause",
        /// A turn took longer because its node was slow.
        SlowNode = "slow_node",
        /// An event loop turn had more than 100 pending inputs.
        Backlog = "backlog",
        /// An operation was in flight when its process was killed, and was carried out only in part.
        OperationCut = "operation_cut",
        /// Unsynced operations were lost with the power.
        UnsyncedLost = "unsynced_lost",
        /// An operation survived a power loss although an earlier one did not.
        Reordered = "reordered",
        /// A write survived a power loss in part.
        TornWrite = "torn_write",
        /// A power loss left a sector with neither its old nor its new content.
        SectorGarbage = "sector_garbage",
        /// A file's new size survived a power loss, but the appended data did not.
        SizeWithoutData = "size_without_data",
        /// Appended data survived a power loss, but the file's new size did not.
        DataWithoutSize = "data_without_size",
        /// A change to a directory survived a power loss, although an earlier change to the same directory was lost.
        NamesReordered = "names_reordered",
        /// An unsynced entry of a directory was lost with the power.
        DirectoryEntryLost = "directory_entry_lost",
        /// An operation waited for a stalled disk.
        DiskStall = "disk_stall",
        /// An operation took longer because its disk was slow.
        SlowDisk = "slow_disk",
        /// A sync failed and dropped the unsynced data.
        SyncError = "sync_error",
        /// A sync reported that an earlier sync had dropped data.
        LateSyncError = "late_sync_error",
        /// A broken or read-only disk failed a modifying operation.
        BrokenDisk = "broken_disk",
        /// An operation failed because the disk was full.
        FullDisk = "full_disk",
        /// A read hit an unreadable sector.
        SectorError = "sector_error",
        /// Bits of a file flipped.
        BitRot = "bit_rot",
        /// Bits of a segment flipped, in a byte that may be damaged on another node, too.
        TwinRot = "twin_rot",
        /// Two consecutive write headers in a WAL were damaged.
        HeadRot = "head_rot",
        /// A write went to the wrong position.
        MisdirectedWrite = "misdirected_write",
        /// A read returned data from the wrong position.
        MisdirectedRead = "misdirected_read",
        /// A sync succeeded and made nothing durable.
        PhantomWrite = "phantom_write",
        /// A read returned outdated data.
        StaleRead = "stale_read",
        /// A disk was empty when its node started again.
        Wipe = "wipe",
        /// A node restarted with an older copy of its disk.
        Rollback = "rollback",
        /// A node that may have lost votes or acknowledgements rejoined under a new directory id.
        IncarnationBegan = "incarnation_began",
        /// A replica fell so far behind that it needed a snapshot.
        StateTransfer = "state_transfer",
        /// A replica repaired a damaged entry from another replica.
        EntryRepaired = "entry_repaired",
        /// A replica stopped applying at an entry that its build could not apply.
        Held = "held",
        /// A wall clock jumped.
        ClockJump = "clock_jump",
        /// A node was told that its disk has little free space.
        LowDisk = "low_disk",
        /// A request met a fault of the store.
        Store = "store",
        /// The operator reassigned a partition.
        Reassigned = "reassigned",
        /// A move was cancelled.
        Cancelled = "cancelled",
        /// A partition was unpinned.
        Unpinned = "unpinned",
        /// The balancer reassigned a partition.
        Balanced = "balanced",
        /// The balancer reassigned a partition to even out traffic.
        TrafficBalanced = "traffic_balanced",
        /// A partition regained a replica that it had lost when a node was removed.
        FactorRestored = "factor_restored",
        /// A node was cordoned.
        Cordoned = "cordoned",
        /// The maintenance of a node began.
        Maintenance = "maintenance",
        /// A node began to leave.
        Leaving = "leaving",
        /// A node was assigned another node as its replacement.
        Replaced = "replaced",
        /// A node restarted with a different build.
        BuildChanged = "build_changed",
        /// The operator raised the feature level.
        LevelFinalized = "level_finalized",
        /// A node joined a cluster that had formed.
        NodeJoined = "node_joined",
        /// A node was removed from its cluster.
        NodeRemoved = "node_removed",
    }
}

impl Fault {
    /// The counter for the effects of this kind of fault.
    fn effect(&self) -> FaultEffect {
        match self {
            Self::Crash { kind: CrashKind::Process, .. } => FaultEffect::Kill,
            Self::Crash { kind: CrashKind::Power, .. } | Self::Rehost { .. } => FaultEffect::PowerOff,
            Self::Aimed { .. } => FaultEffect::AimedCrash,
            Self::StaysDown { .. } => FaultEffect::Kill,
            Self::Shutdown { .. } => FaultEffect::Shutdown,
            Self::Pause { .. } => FaultEffect::Pause,
            Self::SlowNode { .. } => FaultEffect::SlowNode,
            Self::SlowDisk { .. } => FaultEffect::SlowDisk,
            Self::DiskStall { .. } => FaultEffect::DiskStall,
            Self::Disk { fault, .. } => fault.effect(),
            Self::Cut { .. } => FaultEffect::Partition,
            Self::Clog { .. } => FaultEffect::Clog,
            Self::Loss { .. } => FaultEffect::Loss,
            Self::Message { .. } => FaultEffect::Message,
            Self::ByRole(by_role) => by_role.fault().effect(),
            Self::Reset { .. } => FaultEffect::Reset,
            Self::Poison { .. } => FaultEffect::Held,
            Self::Disaster { .. } => FaultEffect::Disaster,
            Self::Restore { .. } => FaultEffect::Restore,
            Self::ClockJump { .. } => FaultEffect::ClockJump,
            Self::Store { .. } => FaultEffect::Store,
            Self::LowDisk { .. } => FaultEffect::LowDisk,
            Self::Operator(Operation::Reassign { .. }) => FaultEffect::Reassigned,
            Self::Operator(Operation::Cancel { .. }) => FaultEffect::Cancelled,
            Self::Operator(Operation::Unpin) => FaultEffect::Unpinned,
            Self::Operator(Operation::Cordon { .. }) => FaultEffect::Cordoned,
            Self::Operator(Operation::Maintenance { .. }) => FaultEffect::Maintenance,
            Self::Operator(Operation::Remove { .. }) => FaultEffect::Leaving,
            Self::Operator(Operation::Replace { .. }) => FaultEffect::Replaced,
            Self::Operator(Operation::Install { .. }) => FaultEffect::BuildChanged,
            Self::Operator(Operation::Finalize) => FaultEffect::LevelFinalized,
        }
    }
}

impl DiskFault {
    fn effect(&self) -> FaultEffect {
        match self {
            Self::SyncError { .. } => FaultEffect::SyncError,
            Self::LateSyncError { .. } => FaultEffect::LateSyncError,
            Self::Broken { .. } => FaultEffect::BrokenDisk,
            Self::Full { .. } => FaultEffect::FullDisk,
            Self::SectorError { .. } => FaultEffect::SectorError,
            Self::BitRot { .. } => FaultEffect::BitRot,
            Self::TwinRot { .. } => FaultEffect::TwinRot,
            Self::HeadRot { .. } => FaultEffect::HeadRot,
            Self::MisdirectedWrite { .. } => FaultEffect::MisdirectedWrite,
            Self::MisdirectedRead { .. } => FaultEffect::MisdirectedRead,
            Self::PhantomWrite { .. } => FaultEffect::PhantomWrite,
            Self::StaleRead { .. } => FaultEffect::StaleRead,
            Self::Wipe { .. } => FaultEffect::Wipe,
            Self::Rollback { .. } => FaultEffect::Rollback,
        }
    }
}

/// One count for each [`FaultEffect`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FaultEffects(BTreeMap<FaultEffect, u64>);

impl FaultEffects {
    pub fn add(&mut self, effect: FaultEffect) {
        *self.0.entry(effect).or_default() += 1;
    }

    pub fn add_if(&mut self, bit: bool, effect: FaultEffect) {
        if bit {
            self.add(effect);
        }
    }

    pub fn of(&self, effect: FaultEffect) -> u64 {
        self.0.get(&effect).copied().unwrap_or_default()
    }

    /// Whether no fault of this kind had an effect: it never triggered, had no target, or exceeded the damage budget.
    pub fn is_idle(&self, fault: &Fault) -> bool {
        self.of(fault.effect()) == 0
    }

    pub fn merge(&mut self, other: &Self) {
        for (effect, count) in &other.0 {
            *self.0.entry(*effect).or_default() += count;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        plan::{Plan, TimedFault},
        time::Span,
    };

    #[test]
    fn a_fault_is_idle_until_one_of_its_kind_changed_something() {
        let cut = Fault::Cut { ways: vec![(0, 1)], lasting: Span::seconds(1) };
        let crash = |kind| Fault::Crash { nodes: vec![0], kind, down: Span::seconds(1) };
        let mut fault_effects = FaultEffects::default();
        assert!(fault_effects.is_idle(&cut) && fault_effects.is_idle(&crash(CrashKind::Power)));
        fault_effects.add(FaultEffect::Partition);
        fault_effects.add(FaultEffect::Kill);
        assert!(!fault_effects.is_idle(&cut) && !fault_effects.is_idle(&crash(CrashKind::Process)));
        assert!(fault_effects.is_idle(&crash(CrashKind::Power)));
        assert!(fault_effects.is_idle(&Fault::Shutdown { node: 0, down: Span::seconds(1) }));
    }

    #[test]
    fn each_kind_of_fault_has_its_own_counter() {
        let mut kinds = BTreeMap::new();
        for seed in 0..200 {
            let plan = Plan::draw_with(seed, &"all".parse().expect("`all` names all disk faults"));
            for TimedFault { fault, .. } in plan.faults {
                let name = fault.name().to_owned();
                let kind = if let Fault::Crash { kind, .. } = fault { format!("{name} {kind:?}") } else { name };
                let same = kinds.insert(fault.effect(), kind.clone()).is_none_or(|before| before == kind);
                assert!(same, "{kind} has no counter of its own");
            }
        }
        assert!(kinds.len() > 20, "{kinds:?}");
    }
}
