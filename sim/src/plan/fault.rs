//! The faults that a plan can hold: their text, their limits, their duration and the sites that they name.

use std::{cell::RefCell, fmt};

use super::{
    DiskFault, Operation,
    limits::{CLOCK_MILLISECONDS, DISK_BYTES_MAX, FACTORS},
    line::{named_enum, plan_entries},
};
use crate::{rng::Chance, time::Span};

/// A fault and when it begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimedFault {
    pub at: Span,
    pub fault: Fault,
}

impl fmt::Display for TimedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { at, fault } = self;
        write!(f, "at {at} {fault}")
    }
}

named_enum! {
    /// How a process ends against its will.
    pub enum CrashKind {
        /// kill -9: the page cache survives.
        Process = "process",
        /// The machine loses power, as its disk's mode says.
        Power = "power",
    }
}

named_enum! {
    /// A moment around an operation of the disk, at which a crash is worth aiming.
    pub enum Moment {
        /// A write to a WAL file is done, and its sync is not.
        WalWritten = "wal-written",
        /// The sync of a WAL file is done, and the core does not know yet.
        WalSynced = "wal-synced",
        /// As [`Moment::WalWritten`], of a write that records a new term or vote.
        VoteWritten = "vote-written",
        /// As [`Moment::WalSynced`], of a write that records a new term or vote.
        VoteSynced = "vote-synced",
        /// Any other operation that changes the disk is done.
        OtherDone = "other-done",
        /// Whichever operation that changes the disk is done.
        AnyDone = "any-done",
        /// Whichever operation that changes the disk is under way: some of it may be done.
        AnyBegun = "any-begun",
    }
}

plan_entries! {
    /// One fault with its end.
    pub enum Fault {
        /// Some nodes crash at once and start again after `down`.
        Crash = "crash" { nodes: Vec<usize>, kind: CrashKind, down: Span },
        /// A node crashes at the `count`-th such moment of its disk from now on, if that comes `within` a time.
        Aimed = "aimed" {
            node: usize,
            moment: Moment,
            count: u32 [1..=u32::MAX],
            kind: CrashKind,
            down: Span,
            within: Span,
        },
        /// A node is asked to stop, and starts again `down` after it did.
        Shutdown = "shutdown" { node: usize, down: Span },
        /// A process does nothing for a while.
        Pause = "pause" { node: usize, lasting: Span as "for" },
        /// A processor takes `factor` times as long.
        SlowNode = "slow-node" { node: usize, factor: u64 [FACTORS], lasting: Span as "for" },
        SlowDisk = "slow-disk" { node: usize, factor: u64 [FACTORS], lasting: Span as "for" },
        DiskStall = "disk-stall" { node: usize, lasting: Span as "for" },
        /// Nothing passes in these directions.
        Cut = "cut" { ways: Vec<(usize, usize)>, lasting: Span as "for" },
        /// Everything waits in these directions, and comes out in this order, one after the other.
        Clog = "clog" { ways: Vec<(usize, usize)>, lasting: Span as "for" },
        /// More segments are lost in these directions.
        Loss = "loss" { ways: Vec<(usize, usize)>, loss: Chance as "ppm", lasting: Span as "for" },
        /// All connections between two sites are reset.
        Reset = "reset" { a: usize, b: usize },
        /// Some nodes are started anew with a build that cannot apply the records with this number, and at the end with one
        /// that can.
        Poison = "poison" { nodes: Vec<usize>, number: u32, lasting: Span as "for" },
        /// All nodes lose their power at once, and the disks of all but these are gone for good. `kauri recover` goes on with
        /// what is left, and the others start with empty disks.
        Disaster = "disaster" { left: Vec<usize> },
        /// The disks of `copied` are copied in this order, `apart` from each other. As much later all nodes lose their power, and the
        /// copies replace the disks. The nodes start in the order of `started`, each `late` after the one before.
        Restore = "restore" { copied: Vec<usize>, apart: Span, started: Vec<usize>, late: Span },
        /// A wall clock jumps.
        ClockJump = "clock-jump" { node: usize, milliseconds: i64 [CLOCK_MILLISECONDS] },
        /// A file system reports so many free bytes at most, as if something else filled it. Writes still succeed.
        LowDisk = "low-disk" { node: usize, free: u64 [0..=DISK_BYTES_MAX], lasting: Span as "for" },
    }
    nested {
        /// Something else is wrong with a disk.
        Disk { node: usize, fault: DiskFault },
        /// The operator of an elastic cluster sends a request.
        Operator(Operation),
    }
}

impl Fault {
    /// From when it begins to when all of it is over.
    pub fn lasting(&self) -> Span {
        match self {
            Self::Crash { down, .. } | Self::Shutdown { down, .. } => *down,
            Self::Aimed { down, within, .. } => *down + *within,
            Self::Pause { lasting, .. }
            | Self::SlowNode { lasting, .. }
            | Self::SlowDisk { lasting, .. }
            | Self::DiskStall { lasting, .. }
            | Self::Cut { lasting, .. }
            | Self::Clog { lasting, .. }
            | Self::Loss { lasting, .. }
            | Self::LowDisk { lasting, .. }
            | Self::Poison { lasting, .. } => *lasting,
            Self::Operator(operation) => operation.lasting().unwrap_or_default(),
            Self::Disk { fault, .. } => fault.lasting(),
            Self::Disaster { .. } | Self::Reset { .. } | Self::ClockJump { .. } => Span::ZERO,
            Self::Restore { copied, apart, started, late } => {
                *apart * copied.len() as u64 + crate::fault::restore::DOWN + *late * started.len() as u64
            }
        }
    }

    /// Whether acknowledged records may be gone afterwards. A plan has at most one such fault.
    pub(crate) fn loses_records(&self) -> bool {
        matches!(self, Self::Disaster { .. } | Self::Restore { .. })
    }

    /// Nodes and clients that it is about.
    pub fn sites(&self) -> Vec<usize> {
        let sites = RefCell::new(Vec::new());
        self.renumbered(|site| {
            sites.borrow_mut().push(site);
            Some(site)
        });
        sites.into_inner()
    }

    /// The same fault of sites that have other numbers now. None if no site is left to be hit.
    pub(super) fn renumbered(&self, number: impl Fn(usize) -> Option<usize>) -> Option<Self> {
        let mut fault = self.clone();
        let all = |sites: &mut Vec<usize>| {
            *sites = sites.iter().filter_map(|site| number(*site)).collect();
            !sites.is_empty()
        };
        let is_left = match &mut fault {
            Self::Restore { copied, started, .. } => all(copied) && all(started),
            Self::Crash { nodes, .. } | Self::Poison { nodes, .. } | Self::Disaster { left: nodes } => all(nodes),
            Self::Aimed { node, .. }
            | Self::Shutdown { node, .. }
            | Self::Pause { node, .. }
            | Self::SlowNode { node, .. }
            | Self::SlowDisk { node, .. }
            | Self::DiskStall { node, .. }
            | Self::Disk { node, .. }
            | Self::LowDisk { node, .. }
            | Self::ClockJump { node, .. } => {
                *node = number(*node)?;
                true
            }
            Self::Cut { ways, .. } | Self::Clog { ways, .. } | Self::Loss { ways, .. } => {
                *ways = ways.iter().filter_map(|(from, to)| Some((number(*from)?, number(*to)?))).collect();
                !ways.is_empty()
            }
            Self::Operator(operation) => operation.nodes_mut().is_none_or(all),
            Self::Reset { a, b } => {
                (*a, *b) = (number(*a)?, number(*b)?);
                true
            }
        };
        is_left.then_some(fault)
    }
}
