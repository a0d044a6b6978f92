//! How often each kind of fault changed an outcome.
//!
//! Invariant: a count grows only when something went another way than it would have gone without the fault: a
//! partition that holds no byte back does not count. A fault that never bites is a defect of the simulator.

use std::collections::BTreeMap;

use crate::plan::{CrashKind, DiskFault, Fault, Operation, line::named_enum};

named_enum! {
    /// One kind of fault, or one way in which a fault changes a run.
    pub enum FaultEffect {
        /// A way between two sites was cut while bytes were on it.
        Partition = "partition",
        /// Bytes waited because their way was clogged.
        Clog = "clog",
        /// A segment was lost, and all behind it waited for its retransmission.
        Loss = "loss",
        /// A connection with bytes in flight was reset.
        Reset = "reset",
        /// A connection ended after a part of a frame.
        TornFrame = "torn_frame",
        /// An end gave up because its bytes were not acknowledged for too long.
        SendTimeout = "send_timeout",
        /// Bytes of a connection arrived after its sender had closed it.
        LateBytes = "late_bytes",
        /// A dial found nobody.
        DialFailed = "dial_failed",
        /// A sender had to wait because the buffer of its connection was full.
        BufferFull = "buffer_full",
        /// A frame waited because its receiver had given no credit. No client of a plan has the eight mebibytes under way that this
        /// takes; the tests of the network show that it works, and a client of one's own may come to it.
        CreditExhausted = "credit_exhausted",
        /// A crash of the plan killed a process that was running.
        Kill = "kill",
        /// A crash of the plan took the power of a node that was running.
        PowerOff = "power_off",
        /// A process that was asked to stop did.
        Shutdown = "shutdown",
        /// A process was killed while it was running, for whatever reason.
        ProcessCrash = "process_crash",
        /// A node lost its power, for whatever reason.
        PowerLoss = "power_loss",
        /// A crash fell on an operation of the disk that it had been aimed at.
        AimedCrash = "aimed_crash",
        /// All nodes crashed at once.
        CrashAll = "crash_all",
        /// Most disks were gone at once, and `kauri recover` went on with the rest.
        Disaster = "disaster",
        /// Several disks were put back from copies during a full stop.
        Restore = "restore",
        /// A node found that a replica has another history than its group.
        Diverged = "diverged",
        /// Inputs waited for a paused process.
        Pause = "pause",
        /// A turn took longer because its node was slow.
        SlowNode = "slow_node",
        /// A turn found more than 100 inputs.
        Backlog = "backlog",
        /// An operation was in flight when its process was killed, and was carried out only in part.
        OperationCut = "operation_cut",
        /// Unsynced operations were lost with the power.
        UnsyncedLost = "unsynced_lost",
        /// An operation survived a power loss although an earlier one did not.
        Reordered = "reordered",
        /// A write survived a power loss in part.
        TornWrite = "torn_write",
        /// A sector that was being written when the power went holds neither the old nor the new.
        SectorGarbage = "sector_garbage",
        /// A file had grown when the power went, and what it had grown by is not what was written.
        SizeWithoutData = "size_without_data",
        /// The bytes that made a file grow survived a power loss, and its size did not.
        DataWithoutSize = "data_without_size",
        /// A change of a directory survived a power loss although an earlier one in it did not.
        NamesReordered = "names_reordered",
        /// An unsynced entry of a directory was lost with the power.
        DirectoryEntryLost = "directory_entry_lost",
        /// An operation waited for a stalled disk.
        DiskStall = "disk_stall",
        /// An operation took longer because its disk was slow.
        SlowDisk = "slow_disk",
        /// A sync failed, and what it had to make durable was dropped.
        SyncError = "sync_error",
        /// A sync reported what an earlier one had dropped.
        LateSyncError = "late_sync_error",
        /// A broken or read-only disk refused to change.
        BrokenDisk = "broken_disk",
        /// A full disk refused to take more.
        FullDisk = "full_disk",
        /// A read met a sector that cannot be read.
        SectorError = "sector_error",
        /// Bits of a file flipped.
        BitRot = "bit_rot",
        /// Bits of a segment flipped, in a byte that may be damaged on another node, too.
        TwinRot = "twin_rot",
        /// Two headers of a write-ahead log in a row were damaged.
        HeadRot = "head_rot",
        /// A write landed elsewhere.
        MisdirectedWrite = "misdirected_write",
        /// A read returned what lies elsewhere.
        MisdirectedRead = "misdirected_read",
        /// A sync succeeded and made nothing durable.
        PhantomWrite = "phantom_write",
        /// A read returned what was there once.
        StaleRead = "stale_read",
        /// A disk was empty when its node started again.
        Wipe = "wipe",
        /// A disk was an older one when its node started again.
        Rollback = "rollback",
        /// A node that could not know any more what it had promised began anew, under another directory id.
        IncarnationBegan = "incarnation_began",
        /// A replica missed so much that it had to fetch the state.
        StateTransfer = "state_transfer",
        /// A replica got an entry that its disk had lost from another one.
        EntryRepaired = "entry_repaired",
        /// A replica was held before an entry that its build could not apply.
        Held = "held",
        /// A wall clock jumped.
        ClockJump = "clock_jump",
        /// A node was told that its disk has little free space.
        LowDisk = "low_disk",
        /// The operator gave a partition another target.
        Reassigned = "reassigned",
        /// A move was cancelled.
        Cancelled = "cancelled",
        /// A partition is not pinned any more.
        Unpinned = "unpinned",
        /// The balancer gave a partition another target.
        Balanced = "balanced",
        /// It did so for traffic.
        TrafficBalanced = "traffic_balanced",
        /// A partition has regained a replica that a removal took.
        FactorRestored = "factor_restored",
        /// A node was cordoned.
        Cordoned = "cordoned",
        /// The maintenance of a node began.
        Maintenance = "maintenance",
        /// A node began to leave.
        Leaving = "leaving",
        /// A node was given a successor.
        Replaced = "replaced",
        /// A node started with another build than before.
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
    /// What counts when a fault of this kind changed something.
    fn effect(&self) -> FaultEffect {
        match self {
            Self::Crash { kind: CrashKind::Process, .. } => FaultEffect::Kill,
            Self::Crash { kind: CrashKind::Power, .. } => FaultEffect::PowerOff,
            Self::Aimed { .. } => FaultEffect::AimedCrash,
            Self::Shutdown { .. } => FaultEffect::Shutdown,
            Self::Pause { .. } => FaultEffect::Pause,
            Self::SlowNode { .. } => FaultEffect::SlowNode,
            Self::SlowDisk { .. } => FaultEffect::SlowDisk,
            Self::DiskStall { .. } => FaultEffect::DiskStall,
            Self::Disk { fault, .. } => fault.effect(),
            Self::Cut { .. } => FaultEffect::Partition,
            Self::Clog { .. } => FaultEffect::Clog,
            Self::Loss { .. } => FaultEffect::Loss,
            Self::Reset { .. } => FaultEffect::Reset,
            Self::Poison { .. } => FaultEffect::Held,
            Self::Disaster { .. } => FaultEffect::Disaster,
            Self::Restore { .. } => FaultEffect::Restore,
            Self::ClockJump { .. } => FaultEffect::ClockJump,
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

    /// Whether no fault of this kind changed anything: its moment never came, there was nothing for it to hit, or the
    /// budget of the disks held it back.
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
    fn no_kind_of_fault_hides_behind_another_one() {
        let mut kinds = BTreeMap::new();
        for seed in 0..200 {
            let plan = Plan::draw_with(seed, &"all".parse().expect("a name of a swarm"));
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
