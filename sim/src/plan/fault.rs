//! The faults that a plan can hold: their text, their limits, their duration and the sites that they name.

use std::{cell::RefCell, fmt};

use kauri_core::coverage::CoveragePoint;

use super::{
    ByRole, DiskFault, GroupName, MessageAction, MessageKind, Operation,
    format::site_number,
    limits::{CLOCK_MILLISECONDS, DISK_BYTES_MAX, FACTORS},
    line::{Field, Value, named_enum, plan_entries},
};
use crate::{rng::Chance, time::Span};

/// How long a node stays down, unless its fault says so.
pub(super) const DOWN: Span = Span::seconds(1);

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
    /// How a node crashes.
    pub enum CrashKind {
        /// kill -9: the page cache survives.
        Process = "process",
        /// The machine loses power. The disk's power mode decides which unsynced data survives.
        Power = "power",
    }
}

named_enum! {
    /// A point in a disk operation at which a crash can be triggered.
    pub enum Moment {
        /// A WAL write has completed, but its sync has not.
        WalWritten = "wal-written",
        /// A WAL sync has completed, but the core has not seen the result.
        WalSynced = "wal-synced",
        /// Like [`Moment::WalWritten`], for a write that records a new term or vote.
        VoteWritten = "vote-written",
        /// Like [`Moment::WalSynced`], for a write that records a new term or vote.
        VoteSynced = "vote-synced",
        /// A modifying disk operation other than a WAL write or sync has completed.
        OtherDone = "other-done",
        /// Any operation that changes the disk has completed.
        AnyDone = "any-done",
        /// Any operation that changes the disk is in flight, and may be partly done.
        AnyBegun = "any-begun",
    }
}

named_enum! {
    /// How the store of tiered storage misbehaves.
    pub enum StoreFault {
        /// Every request fails.
        Down = "down",
        /// Every request is refused, as with expired credentials.
        Denying = "denying",
        /// Requests take up to a minute.
        Slow = "slow",
        /// Half of the requests fail. A failed write may take effect later, and a read may be short or have a wrong bit.
        Flaky = "flaky",
        /// Reads find no object, as if all were lost and later put back.
        Hiding = "hiding",
        /// Uploads succeed, and their objects are lost.
        Forgetful = "forgetful",
        /// Each node works on its own copy of the store, as with a stale mount. What it writes there is lost.
        Stale = "stale",
    }
}

/// What an aimed fault waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Aim {
    Disk(Moment),
    /// The end of the turn in which the node reaches it.
    Point(CoveragePoint),
}

impl Value for Aim {
    fn parse(text: &str) -> Option<Self> {
        Moment::parse(text).map(Self::Disk).or(CoveragePoint::parse(text).map(Self::Point))
    }

    fn print(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Disk(moment) => moment.name(),
            Self::Point(point) => point.name(),
        })
    }

    fn words() -> Vec<&'static str> {
        Moment::words().into_iter().chain(CoveragePoint::ALL.iter().map(|point| point.name())).collect()
    }
}

plan_entries! {
    /// One fault, including its duration.
    pub enum Fault {
        /// Some nodes crash at once and start again after `down`.
        Crash = "crash" {
            nodes: Vec<usize>,
            kind: CrashKind = Default(CrashKind::Process),
            down: Span = Default(DOWN),
        },
        /// A node crashes at the `count`-th occurrence of `moment`, unless `within` elapses first.
        /// With `cuts` it is cut off from the other nodes for `down` instead.
        Aimed = "aimed" {
            node: usize,
            moment: Aim,
            count: u32 [1..=u32::MAX] = Default(1),
            kind: CrashKind = Default(CrashKind::Process),
            cuts: bool = Implied(false),
            down: Span = Default(DOWN),
            within: Span,
        },
        /// A node is killed, and starts again only when the clients have finished their work after the chaos.
        StaysDown = "stays-down" { node: usize },
        /// A node shuts down gracefully, and restarts `down` after it has exited.
        Shutdown = "shutdown" { node: usize, down: Span = Default(DOWN) },
        /// A node loses power, and its disk starts again on another host.
        Rehost = "rehost" { node: usize, host: usize, down: Span = Default(DOWN) },
        /// A process does nothing for a while.
        Pause = "pause" { node: usize, lasting: Span as "for" },
        /// The node's CPU is `factor` times slower.
        SlowNode = "slow-node" { node: usize, factor: u64 [FACTORS], lasting: Span as "for" },
        SlowDisk = "slow-disk" { node: usize, factor: u64 [FACTORS], lasting: Span as "for" },
        DiskStall = "disk-stall" { node: usize, lasting: Span as "for" },
        /// These one-way paths are cut.
        Cut = "cut" { ways: Vec<(usize, usize)>, lasting: Span as "for" },
        /// Traffic on these one-way paths is delayed. The paths reopen one at a time, in this order.
        Clog = "clog" { ways: Vec<(usize, usize)>, lasting: Span as "for" },
        /// These one-way paths lose more TCP segments.
        Loss = "loss" { ways: Vec<(usize, usize)>, loss: Chance as "ppm", lasting: Span as "for" },
        /// All connections between two sites are reset.
        Reset = "reset" { a: usize, b: usize },
        /// Acts on the `count`-th Raft message that matches and arrives `within` this time.
        Message = "message" {
            message: MessageKind as "type",
            group: Option<GroupName>,
            from: Option<usize>,
            to: Option<usize>,
            count: u32 [1..=u32::MAX] = Implied(1),
            action: MessageAction,
            lasting: Span as "for" = Implied(Span::ZERO),
            within: Span,
        },
        /// Some nodes restart with a build that cannot apply any producer's `number`-th record, and later with a fixed
        /// build.
        Poison = "poison" { nodes: Vec<usize>, number: u32, lasting: Span as "for" },
        /// All nodes lose power at once, and all disks except `left` are lost. `kauri recover` runs on the surviving
        /// disks, and the other nodes start empty.
        Disaster = "disaster" { left: Vec<usize> },
        /// Copies the disks of `copied` in order, at intervals of `apart`. One interval later, all nodes lose power and
        /// the copies replace the disks. The nodes start in the order of `started`, at intervals of `late`.
        Restore = "restore" { copied: Vec<usize>, apart: Span, started: Vec<usize>, late: Span },
        /// A wall clock jumps.
        ClockJump = "clock-jump" { node: usize, milliseconds: i64 [CLOCK_MILLISECONDS] },
        /// A file system reports at most `free` free bytes, as if something else filled it. Writes still succeed.
        LowDisk = "low-disk" { node: usize, free: u64 [0..=DISK_BYTES_MAX], lasting: Span as "for" },
        /// The store misbehaves for these nodes. It needs a `tiering` line.
        Store = "store" { kind: StoreFault, nodes: Vec<usize>, lasting: Span as "for" },
    }
    nested {
        /// A disk fault other than slowness.
        Disk { node: usize, fault: DiskFault },
        /// The operator of an elastic cluster sends a request.
        Operator(Operation),
        /// A fault whose nodes are chosen when it begins.
        ByRole(ByRole),
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let numbered = self.renumbered(&|site| Some(site_number(site)));
        Verbatim(numbered.as_ref().unwrap_or(self)).fmt(f)
    }
}

/// Prints a fault without converting its sites from indexes to numbers.
pub(super) struct Verbatim<'a>(pub(super) &'a Fault);

impl fmt::Display for Verbatim<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.name())?;
        self.0.write("", f)
    }
}

impl Fault {
    /// The fault's total duration.
    pub fn lasting(&self) -> Span {
        match self {
            Self::Crash { down, .. } | Self::Shutdown { down, .. } | Self::Rehost { down, .. } => *down,
            Self::Aimed { down, within, .. } => *down + *within,
            Self::Message { lasting, within, .. } => *lasting + *within,
            Self::ByRole(by_role) => by_role.fault().lasting(),
            Self::Pause { lasting, .. }
            | Self::SlowNode { lasting, .. }
            | Self::SlowDisk { lasting, .. }
            | Self::DiskStall { lasting, .. }
            | Self::Cut { lasting, .. }
            | Self::Clog { lasting, .. }
            | Self::Loss { lasting, .. }
            | Self::LowDisk { lasting, .. }
            | Self::Store { lasting, .. }
            | Self::Poison { lasting, .. } => *lasting,
            Self::Operator(operation) => operation.lasting().unwrap_or_default(),
            Self::Disk { fault, .. } => fault.lasting(),
            Self::Disaster { .. } | Self::Reset { .. } | Self::ClockJump { .. } | Self::StaysDown { .. } => Span::ZERO,
            Self::Restore { copied, apart, started, late } => {
                *apart * copied.len() as u64 + crate::fault::restore::DOWN + *late * started.len() as u64
            }
        }
    }

    /// Whether acknowledged records may be gone afterwards. A plan has at most one such fault.
    pub(crate) fn loses_records(&self) -> bool {
        matches!(self, Self::Disaster { .. } | Self::Restore { .. })
    }

    /// The nodes and clients that the fault names by number.
    pub fn sites(&self) -> Vec<usize> {
        let sites = RefCell::new(Vec::new());
        self.renumbered(&|site| {
            sites.borrow_mut().push(site);
            Some(site)
        });
        sites.into_inner()
    }

    /// The Raft groups that the fault names.
    pub(crate) fn groups(&self) -> Vec<&GroupName> {
        match self {
            Self::Message { group, .. } => group.iter().collect(),
            Self::ByRole(by_role) => by_role.groups().chain(by_role.fault().groups()).collect(),
            _ => Vec::new(),
        }
    }

    /// The same fault with renumbered sites. `None` if it has no target left.
    pub(super) fn renumbered(&self, number: &dyn Fn(usize) -> Option<usize>) -> Option<Self> {
        let mut fault = self.clone();
        let all = |sites: &mut Vec<usize>| {
            *sites = sites.iter().filter_map(|site| number(*site)).collect();
            !sites.is_empty()
        };
        let remains = match &mut fault {
            Self::Restore { copied, started, .. } => all(copied) && all(started),
            Self::Crash { nodes, .. }
            | Self::Poison { nodes, .. }
            | Self::Store { nodes, .. }
            | Self::Disaster { left: nodes } => all(nodes),
            Self::Aimed { node, .. }
            | Self::StaysDown { node }
            | Self::Shutdown { node, .. }
            | Self::Rehost { node, .. }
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
            Self::ByRole(by_role) => {
                *by_role = by_role.renumbered(number)?;
                true
            }
            Self::Message { from, to, .. } => {
                for node in [from, to].into_iter().flatten() {
                    *node = number(*node)?;
                }
                true
            }
            Self::Reset { a, b } => {
                (*a, *b) = (number(*a)?, number(*b)?);
                true
            }
        };
        remains.then_some(fault)
    }
}
