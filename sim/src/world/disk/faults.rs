//! Faults of disk operations: errors, silent corruption and full disks.
//!
//! Invariant: an inactive fault costs nothing and draws no random numbers. Each fault has its own random stream. The
//! plan decides when faults begin.

use kauri_core::io::{DiskAction, DiskError, DiskOutput, FileName};

use super::{Disk, file::Sequence};
use crate::{
    fault::effect::{FaultEffect, FaultEffects},
    plan::DiskRegion,
    rng::Rng,
    time::Instant,
};

/// EIO.
pub(super) const DEVICE_ERROR: DiskError = DiskError::Io { errno: 5 };
/// EROFS.
const READ_ONLY: DiskError = DiskError::Io { errno: 30 };

/// A one-shot fault that hits the next matching operation.
#[derive(Debug)]
pub enum OneShotFault {
    /// A sync fails and drops the unsynced data.
    SyncError,
    /// A sync drops the unsynced data but succeeds; the next sync reports the error.
    LateSyncError,
    /// A sync drops the unsynced data, and no error is ever reported.
    PhantomWrite(DiskRegion),
    /// A sync persists one write at the wrong position.
    MisdirectedWrite(DiskRegion),
    MisdirectedRead(DiskRegion),
    /// A read returns outdated data.
    StaleRead(DiskRegion, Box<Disk>),
}

#[derive(Debug)]
struct ArmedFault {
    fault: OneShotFault,
    until: Instant,
    rng: Rng,
}

/// The active operation faults of one disk.
#[derive(Debug, Default)]
pub(super) struct OperationFaults {
    armed: Vec<ArmedFault>,
    /// The error with which all modifying operations fail.
    broken: Option<DiskError>,
    /// How many changes of the current process still succeed, the limit for any process, and the processes so far.
    spared: u32,
    spared_max: u32,
    processes: u32,
    /// The limit on the total size of all files.
    capacity: Option<u64>,
    /// Whether a sync error is waiting to be reported.
    unreported: bool,
}

impl OperationFaults {
    pub(super) fn arm(&mut self, fault: OneShotFault, until: Instant, rng: Rng) {
        self.armed.push(ArmedFault { fault, until, rng });
    }

    pub(super) fn set_broken(&mut self, read_only: Option<bool>) {
        self.broken = read_only.map(|read_only| if read_only { READ_ONLY } else { DEVICE_ERROR });
    }

    pub(super) fn spare(&mut self, most: u32) {
        (self.spared, self.spared_max) = (most, most);
    }

    pub(super) fn set_capacity(&mut self, capacity: Option<u64>) {
        self.capacity = capacity.map(|capacity| self.capacity.map_or(capacity, |known| known.min(capacity)));
    }

    pub(super) fn capacity(&self) -> Option<u64> {
        self.capacity
    }

    /// Drops an unreported error, because the process's file descriptors are gone.
    pub(super) fn process_ended(&mut self) {
        self.unreported = false;
        self.processes += 1;
        // A prime step visits all numbers.
        self.spared = (7 * self.processes).checked_rem(self.spared_max).unwrap_or(0);
    }

    pub(super) fn is_broken(&self) -> bool {
        self.broken.is_some()
    }

    /// Performs an operation, subject to the active faults.
    pub(super) fn perform(
        &mut self,
        now: Instant,
        disk: &mut Disk,
        action: DiskAction,
        through: Sequence,
        fault_effects: &mut FaultEffects,
    ) -> Result<DiskOutput, DiskError> {
        if let Some(error) = self.broken
            && is_change(&action)
        {
            if self.spared == 0 {
                fault_effects.add(FaultEffect::BrokenDisk);
                if let DiskAction::Sync { file } = action {
                    disk.drop_unsynced(file, through, |_| false);
                }
                return Err(error);
            }
            self.spared -= 1;
        }
        if let Some(capacity) = self.capacity
            && let Some(refused) = refuse(disk, &action, capacity)
        {
            fault_effects.add(FaultEffect::FullDisk);
            if let Some(part) = refused {
                disk.perform(part, through)?;
            }
            return Err(DiskError::Full);
        }
        if !self.armed.is_empty() || self.unreported {
            self.armed.retain(|armed| armed.until >= now);
            if let DiskAction::Sync { file } = action {
                if self.unreported {
                    self.unreported = false;
                    fault_effects.add(FaultEffect::LateSyncError);
                    return Err(DEVICE_ERROR);
                }
                if let Some(result) = self.inject_sync_fault(disk, file, through, fault_effects) {
                    return result;
                }
            }
        }
        let read = match action {
            DiskAction::Read { file, offset, .. } => Some((file, offset)),
            DiskAction::Create { .. }
            | DiskAction::Allocate { .. }
            | DiskAction::Write { .. }
            | DiskAction::Sync { .. }
            | DiskAction::SyncDirectory { .. }
            | DiskAction::Truncate { .. }
            | DiskAction::Rename { .. }
            | DiskAction::Previous(_)
            | DiskAction::Remove { .. }
            | DiskAction::List { .. } => None,
        };
        let result = disk.perform(action, through);
        match (read, result) {
            (Some(_), Err(DiskError::Io { errno })) => {
                fault_effects.add(FaultEffect::SectorError);
                Err(DiskError::Io { errno })
            }
            (Some((file, offset)), Ok(DiskOutput::Read(bytes))) if !self.armed.is_empty() && !bytes.is_empty() => {
                Ok(DiskOutput::Read(self.inject_read_fault(disk, file, offset, bytes, fault_effects)))
            }
            (Some(_) | None, result) => result,
        }
    }

    /// Applies an armed fault to a sync. `None` if the sync should run normally.
    fn inject_sync_fault(
        &mut self,
        disk: &mut Disk,
        file: FileName,
        through: Sequence,
        fault_effects: &mut FaultEffects,
    ) -> Option<Result<DiskOutput, DiskError>> {
        if !disk.has_unsynced(file, through) {
            return None;
        }
        let index = self.armed.iter().position(|armed| match armed.fault {
            OneShotFault::SyncError | OneShotFault::LateSyncError => true,
            OneShotFault::PhantomWrite(region) | OneShotFault::MisdirectedWrite(region) => region.holds(file),
            OneShotFault::MisdirectedRead(_) | OneShotFault::StaleRead(..) => false,
        })?;
        let ArmedFault { fault, mut rng, .. } = self.armed.remove(index);
        match fault {
            OneShotFault::SyncError => {
                fault_effects.add(FaultEffect::SyncError);
                // Each change may or may not have reached the disk before the error.
                disk.drop_unsynced(file, through, |_| rng.coin());
                Some(Err(DEVICE_ERROR))
            }
            OneShotFault::LateSyncError => {
                self.unreported = true;
                disk.drop_unsynced(file, through, |_| rng.coin());
                Some(Ok(DiskOutput::Done))
            }
            OneShotFault::PhantomWrite(_) => {
                fault_effects.add(FaultEffect::PhantomWrite);
                disk.drop_unsynced(file, through, |_| false);
                Some(Ok(DiskOutput::Done))
            }
            OneShotFault::MisdirectedWrite(_) => {
                let hit = disk.misdirect(&mut rng, file, through);
                fault_effects.add_if(hit, FaultEffect::MisdirectedWrite);
                hit.then_some(Ok(DiskOutput::Done))
            }
            OneShotFault::MisdirectedRead(_) | OneShotFault::StaleRead(..) => {
                unreachable!("a sync fires no read fault")
            }
        }
    }

    fn inject_read_fault(
        &mut self,
        disk: &Disk,
        file: FileName,
        offset: u64,
        bytes: bytes::Bytes,
        fault_effects: &mut FaultEffects,
    ) -> bytes::Bytes {
        let index = self.armed.iter().position(|armed| match &armed.fault {
            OneShotFault::MisdirectedRead(region) => region.holds(file),
            // A read can be stale only if the range has changed since the fault was armed.
            OneShotFault::StaleRead(region, before) => {
                region.holds(file) && before.peek(file, offset, bytes.len()).is_some_and(|then| then != bytes)
            }
            OneShotFault::SyncError
            | OneShotFault::LateSyncError
            | OneShotFault::PhantomWrite(_)
            | OneShotFault::MisdirectedWrite(_) => false,
        });
        let Some(index) = index else { return bytes };
        let ArmedFault { fault, mut rng, .. } = self.armed.remove(index);
        let (effect, wrong_bytes) = match fault {
            OneShotFault::MisdirectedRead(_) => {
                (FaultEffect::MisdirectedRead, disk.read_elsewhere(&mut rng, file, bytes.len()))
            }
            OneShotFault::StaleRead(_, before) => {
                (FaultEffect::StaleRead, before.peek(file, offset, bytes.len()).expect("the old disk has the file"))
            }
            OneShotFault::SyncError
            | OneShotFault::LateSyncError
            | OneShotFault::PhantomWrite(_)
            | OneShotFault::MisdirectedWrite(_) => {
                unreachable!("a read fires no sync fault")
            }
        };
        let mut corrupted = bytes.to_vec();
        // Corrupt some sectors, and keep the requested length.
        let sectors = bytes.len().div_ceil(512);
        let first = rng.index(sectors);
        let end = (first + 1 + rng.index(sectors - first)).min(sectors);
        let range = first * 512..(end * 512).min(bytes.len());
        for at in range {
            corrupted[at] = wrong_bytes.get(at).copied().unwrap_or(0);
        }
        fault_effects.add_if(corrupted != bytes, effect);
        corrupted.into()
    }
}

fn is_change(action: &DiskAction) -> bool {
    match action {
        DiskAction::Create { .. }
        | DiskAction::Allocate { .. }
        | DiskAction::Write { .. }
        | DiskAction::Sync { .. }
        | DiskAction::SyncDirectory { .. }
        | DiskAction::Truncate { .. }
        | DiskAction::Rename { .. }
        | DiskAction::Previous(_)
        | DiskAction::Remove { .. } => true,
        DiskAction::Read { .. } | DiskAction::List { .. } => false,
    }
}

/// Returns `None` if the operation fits on the disk. Otherwise returns the part of it that fits, if any.
fn refuse(disk: &Disk, action: &DiskAction, capacity: u64) -> Option<Option<DiskAction>> {
    let (file, written) = match action {
        DiskAction::Create { file, size } | DiskAction::Allocate { file, size } => (*file, 0..*size),
        DiskAction::Write { file, offset, slices } => {
            (*file, *offset..offset + slices.iter().map(|slice| slice.len() as u64).sum::<u64>())
        }
        DiskAction::Truncate { file, length } => (*file, *length..*length),
        DiskAction::Sync { .. }
        | DiskAction::SyncDirectory { .. }
        | DiskAction::Read { .. }
        | DiskAction::Rename { .. }
        | DiskAction::Previous(_)
        | DiskAction::Remove { .. }
        | DiskAction::List { .. } => return None,
    };
    let end = written.end;
    let growth = disk.growth(file, written);
    let room = capacity.saturating_sub(disk.used());
    if growth <= room {
        return None;
    }
    // The disk fills up partway through the operation.
    Some(match action {
        DiskAction::Create { file, size } => Some(DiskAction::Create { file: *file, size: room.min(*size) }),
        DiskAction::Allocate { file, size } => Some(DiskAction::Allocate { file: *file, size: size - growth + room }),
        DiskAction::Write { file, offset, slices } => {
            let fits = (end - growth + room).saturating_sub(*offset);
            super::file::Change::write(*offset, slices.clone()).prefix(fits).into_write(*file)
        }
        DiskAction::Truncate { .. }
        | DiskAction::Sync { .. }
        | DiskAction::SyncDirectory { .. }
        | DiskAction::Read { .. }
        | DiskAction::Rename { .. }
        | DiskAction::Previous(_)
        | DiskAction::Remove { .. }
        | DiskAction::List { .. } => None,
    })
}
