//! A disk's operation queue: ordering, latency, and interruption by crashes.
//!
//! Invariant: WAL operations run sequentially; all others may be reordered. An operation changes the disk at the moment
//! it completes, and its result reaches the core after that.

use std::collections::{BTreeMap, VecDeque};

use kauri_core::{
    ids::OperationId,
    io::{DiskAction, DiskError, DiskOperation, DiskOutput},
};

use super::{Disk, OneShotFault, PowerMode, faults::OperationFaults, file::Sequence};
use crate::{
    fault::effect::{FaultEffect, FaultEffects},
    plan::{
        limits::{DISK_TIME_MAX, SPEED_MAX},
        line::plan_line,
    },
    rng::Rng,
    time::{Instant, Span},
};

plan_line! {
    pub struct DiskSpeed {
        /// The mean latency of a write, a read or a directory operation.
        pub operation: Span [Span::ZERO..=DISK_TIME_MAX] = Default(Span::microseconds(50)),
        /// The mean latency of a file or directory sync.
        pub sync: Span [Span::ZERO..=DISK_TIME_MAX] = Default(Span::microseconds(500)),
        pub bytes_per_microsecond: u64 [1..=SPEED_MAX] = Default(500),
        /// How many non-WAL operations run concurrently.
        pub depth: usize [1..=1_024] = Default(4),
        /// The unit of atomicity: 512 or 4096.
        pub sector_bytes: u64 as "sector" = Default(512),
    }
}

/// Identifies an operation in flight, for [`Queue::complete`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slot(pub u32);

/// A point in a disk operation at which a crash can be triggered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Boundary {
    /// A WAL write has completed, but its sync has not.
    WalWritten,
    /// A WAL sync has completed, but the core has not seen the result.
    WalSynced,
    /// A modifying operation other than a WAL write or WAL sync has completed.
    OtherDone,
    /// An operation that changes the disk is under way.
    Begun,
}

/// A disk and its operations in flight.
#[derive(Debug)]
pub struct Queue {
    disk: Disk,
    changes: u64,
    speed: DiskSpeed,
    rng: Rng,
    wal_waiting: VecDeque<DiskOperation>,
    wal_busy: bool,
    waiting: VecDeque<DiskOperation>,
    busy: usize,
    in_flight: BTreeMap<Slot, InFlight>,
    next_slot: u32,
    slow_factor: u64,
    stalled_until: Instant,
    faults: OperationFaults,
}

/// The maximum latency of an operation; an OS would declare a much slower device dead. Without this cap, a sync started
/// during the chaos phase can outlast the healing phase and make the cluster look stuck (seed 41223).
const OPERATION_MAX: Span = Span::seconds(20);

#[derive(Debug)]
struct InFlight {
    operation: DiskOperation,
    through: Sequence,
    wal: bool,
}

#[derive(Debug)]
pub struct Completion {
    pub operation: OperationId,
    pub result: Result<DiskOutput, DiskError>,
    /// None if the operation cannot change the disk.
    pub boundary: Option<Boundary>,
    /// Whether the process must exit, because an I/O error left the disk's state unknown.
    pub must_exit: bool,
}

impl Queue {
    pub fn new(speed: DiskSpeed, rng: Rng) -> Self {
        assert!(speed.depth > 0 && speed.bytes_per_microsecond > 0, "a disk's depth and speed are positive");
        Self {
            disk: Disk::default(),
            changes: 0,
            speed,
            rng,
            wal_waiting: VecDeque::new(),
            wal_busy: false,
            waiting: VecDeque::new(),
            busy: 0,
            in_flight: BTreeMap::new(),
            next_slot: 0,
            slow_factor: 1,
            stalled_until: Instant::default(),
            faults: OperationFaults::default(),
        }
    }

    pub fn disk(&self) -> &Disk {
        &self.disk
    }

    /// A counter that increases whenever the disk may have changed.
    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }

    /// Takes operations from the core.
    pub fn submit(
        &mut self,
        wal: impl IntoIterator<Item = DiskOperation>,
        other: impl IntoIterator<Item = DiskOperation>,
    ) {
        self.wal_waiting.extend(wal);
        self.waiting.extend(other);
    }

    /// Starts as many operations as possible, and passes each completion time to `started`. Call after
    /// [`Queue::submit`] and [`Queue::complete`].
    pub fn start(&mut self, now: Instant, fault_effects: &mut FaultEffects, mut started: impl FnMut(Instant, Slot)) {
        while !self.wal_busy
            && let Some(operation) = self.wal_waiting.pop_front()
        {
            self.wal_busy = true;
            let (done, slot) = self.launch(now, operation, true, fault_effects);
            started(done, slot);
        }
        while self.busy < self.speed.depth
            && let Some(operation) = self.waiting.pop_front()
        {
            self.busy += 1;
            let (done, slot) = self.launch(now, operation, false, fault_effects);
            started(done, slot);
        }
    }

    fn launch(
        &mut self,
        now: Instant,
        operation: DiskOperation,
        wal: bool,
        fault_effects: &mut FaultEffects,
    ) -> (Instant, Slot) {
        let (mean, bytes) = match &operation.action {
            DiskAction::Create { size, .. } => (self.speed.operation, *size),
            DiskAction::Write { slices, .. } => {
                (self.speed.operation, slices.iter().map(|slice| slice.len() as u64).sum())
            }
            DiskAction::Read { length, .. } => (self.speed.operation, *length as u64),
            DiskAction::Sync { .. } | DiskAction::SyncDirectory { .. } => (self.speed.sync, 0),
            DiskAction::Allocate { .. }
            | DiskAction::Truncate { .. }
            | DiskAction::Rename { .. }
            | DiskAction::Previous(_)
            | DiskAction::Remove { .. }
            | DiskAction::List { .. } => (self.speed.operation, 0),
        };
        let transfer = Span::microseconds(bytes / self.speed.bytes_per_microsecond);
        if self.slow_factor > 1 {
            fault_effects.add(FaultEffect::SlowDisk);
        }
        let mut done = now + ((self.rng.exponential(mean) + transfer) * self.slow_factor).min(OPERATION_MAX);
        if done < self.stalled_until {
            fault_effects.add(FaultEffect::DiskStall);
            done = self.stalled_until;
        }
        let slot = Slot(self.next_slot);
        self.next_slot += 1;
        let through = self.disk.sequence();
        self.in_flight.insert(slot, InFlight { operation, through, wal });
        (done, slot)
    }

    /// Completes the operation in `slot` and applies it to the disk.
    pub fn complete(&mut self, now: Instant, slot: Slot, fault_effects: &mut FaultEffects) -> Completion {
        let InFlight { operation, through, wal } =
            self.in_flight.remove(&slot).expect("only operations in flight complete");
        if wal {
            self.wal_busy = false;
        } else {
            self.busy -= 1;
        }
        let boundary = boundary(&operation.action, wal);
        self.changes += u64::from(boundary.is_some());
        let result = self.faults.perform(now, &mut self.disk, operation.action, through, fault_effects);
        let must_exit = boundary.is_some() && matches!(result, Err(DiskError::Io { .. }));
        Completion { operation: operation.id, result, boundary, must_exit }
    }

    /// Whether an operation that was started changes the disk.
    pub fn is_change(&self, slot: Slot) -> bool {
        self.in_flight.get(&slot).is_some_and(|started| boundary(&started.operation.action, started.wal).is_some())
    }

    /// Simulates a kill: operations in flight may be partly performed, and queued ones are dropped.
    pub fn kill(&mut self, rng: &mut Rng, fault_effects: &mut FaultEffects) {
        self.wal_waiting.clear();
        self.waiting.clear();
        self.wal_busy = false;
        self.busy = 0;
        self.faults.process_ended();
        self.changes += 1;
        for InFlight { operation, through, .. } in std::mem::take(&mut self.in_flight).into_values() {
            if self.faults.is_broken() {
                continue;
            }
            self.disk.perform_partially(rng, operation.action, through, fault_effects);
        }
    }

    /// Simulates a power loss. Call after `kill`.
    pub fn lose_power(&mut self, rng: &mut Rng, mode: PowerMode, fault_effects: &mut FaultEffects) {
        self.changes += 1;
        self.disk.lose_power(rng, mode, self.speed.sector_bytes, fault_effects);
        self.stalled_until = Instant::default();
    }

    /// Every operation takes `factor` times as long from now on.
    pub fn slow_down(&mut self, factor: u64) {
        self.slow_factor = factor;
    }

    /// Delays the completion of newly started operations until `until`.
    pub fn stall(&mut self, until: Instant) {
        self.stalled_until = self.stalled_until.max(until);
    }

    pub(crate) fn disk_mut(&mut self) -> &mut Disk {
        self.changes += 1;
        &mut self.disk
    }

    /// Arms a fault for the next matching operation. It expires at `until`.
    pub fn arm(&mut self, fault: OneShotFault, until: Instant, rng: Rng) {
        self.faults.arm(fault, until, rng);
    }

    /// Fails all changes with EROFS (`Some(true)`) or EIO (`Some(false)`). `None` repairs the disk.
    pub fn set_broken(&mut self, read_only: Option<bool>) {
        self.faults.set_broken(read_only);
    }

    /// Lets a broken disk carry out up to `most` changes for each process.
    pub(crate) fn spare(&mut self, most: u32) {
        self.faults.spare(most);
    }

    /// Limits the total growth of all files to `room` bytes, unless an earlier limit is lower. `None` lifts it.
    pub fn set_free_bytes(&mut self, room: Option<u64>) {
        let used = self.disk.used_bytes();
        self.faults.set_capacity(room.map(|room| used + room));
    }

    /// The used bytes, and the free bytes if the capacity is limited.
    pub(crate) fn space(&self) -> (u64, Option<u64>) {
        let used = self.disk.used_bytes();
        (used, self.faults.capacity().map(|capacity| capacity.saturating_sub(used)))
    }
}

/// The crash point at the operation's completion. `None` if it cannot change the disk.
fn boundary(action: &DiskAction, wal: bool) -> Option<Boundary> {
    match action {
        DiskAction::Read { .. } | DiskAction::List { .. } => None,
        DiskAction::Write { .. } if wal => Some(Boundary::WalWritten),
        DiskAction::Sync { .. } if wal => Some(Boundary::WalSynced),
        DiskAction::Create { .. }
        | DiskAction::Allocate { .. }
        | DiskAction::Write { .. }
        | DiskAction::Sync { .. }
        | DiskAction::SyncDirectory { .. }
        | DiskAction::Truncate { .. }
        | DiskAction::Rename { .. }
        | DiskAction::Previous(_)
        | DiskAction::Remove { .. } => Some(Boundary::OtherDone),
    }
}
