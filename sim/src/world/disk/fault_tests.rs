//! Tests failed and faked syncs, damaged media, and full or broken disks.

use bytes::Bytes;
use kauri_core::{
    ids::{FileSequence, OperationId},
    io::{Directory, DiskAction, DiskError, DiskOperation, DiskOutput, FileName, Issuer},
};

use super::{
    queue::{DiskSpeed, Queue},
    *,
};
use crate::{
    plan::DiskRegion,
    time::{Instant, Span},
};

const FILE: FileName = FileName::Wal(FileSequence(1));
const OTHER: FileName = FileName::Wal(FileSequence(2));

/// A disk without latencies.
struct Fixture {
    queue: Queue,
    fault_effects: FaultEffects,
    next: u64,
}

impl Fixture {
    fn new() -> Self {
        let speed = DiskSpeed {
            operation: Span::ZERO,
            sync: Span::ZERO,
            bytes_per_microsecond: 1,
            depth: 1,
            sector_bytes: 512,
        };
        Self { queue: Queue::new(speed, Rng::new(1, "latency", 0, 0)), fault_effects: FaultEffects::default(), next: 0 }
    }

    fn run(&mut self, action: DiskAction) -> Result<DiskOutput, DiskError> {
        self.next += 1;
        self.queue.submit([DiskOperation { id: OperationId { number: self.next, issuer: Issuer::Wal }, action }], []);
        let mut slot = None;
        self.queue.start(Instant::default(), &mut self.fault_effects, |_, started| slot = Some(started));
        self.queue
            .complete(Instant::default(), slot.expect("an idle disk starts the operation"), &mut self.fault_effects)
            .result
    }

    fn write(&mut self, file: FileName, offset: u64, bytes: &[u8]) -> Result<DiskOutput, DiskError> {
        self.run(DiskAction::Write { file, offset, slices: vec![Bytes::copy_from_slice(bytes)] })
    }

    fn sync(&mut self, file: FileName) -> Result<DiskOutput, DiskError> {
        self.run(DiskAction::SyncDirectory { directory: Directory::Wal })?;
        self.run(DiskAction::Sync { file })
    }

    fn read(&mut self, file: FileName) -> Result<Bytes, DiskError> {
        match self.run(DiskAction::Read { file, offset: 0, length: 1 << 20 })? {
            DiskOutput::Read(bytes) => Ok(bytes),
            DiskOutput::Done | DiskOutput::List(_) => unreachable!("a read returns bytes"),
        }
    }

    fn synced(mut self, file: FileName, bytes: &[u8]) -> Self {
        self.write(file, 0, bytes).unwrap();
        self.sync(file).unwrap();
        self
    }

    fn arm(&mut self, fault: OneShotFault, seed: u64) {
        self.queue.arm(fault, Instant(1), Rng::new(seed, "trap", 0, 0));
    }

    fn lose_power(&mut self) {
        self.queue.kill(&mut Rng::new(1, "kill", 0, 0), &mut self.fault_effects);
        self.queue.lose_power(&mut Rng::new(1, "power", 0, 0), PowerMode::None, &mut self.fault_effects);
    }
}

const DEVICE_ERROR: DiskError = DiskError::Io { errno: 5 };

#[test]
fn a_failed_sync_drops_unsynced_data_and_the_next_one_succeeds() {
    let mut old = 0;
    for seed in 0..20 {
        let mut disk = Fixture::new().synced(FILE, b"old");
        disk.write(FILE, 0, b"new").unwrap();
        disk.arm(OneShotFault::SyncError, seed);
        assert_eq!(disk.sync(FILE).unwrap_err(), DEVICE_ERROR);
        assert_eq!(disk.fault_effects.of(FaultEffect::SyncError), 1);
        assert_eq!(disk.read(FILE).unwrap(), &b"new"[..], "the page cache has the write");
        disk.sync(FILE).expect("a sync error is reported only once");
        disk.queue.disk_mut().evict_clean_pages();
        let read = disk.read(FILE).unwrap();
        old += usize::from(read == b"old"[..]);
        disk.lose_power();
        assert_eq!(disk.read(FILE).unwrap(), read, "no write was pending");
    }
    assert!((1..20).contains(&old), "the write is durable in some seeds: {old}");
}

#[test]
fn a_sync_error_waits_for_a_sync_with_unsynced_data() {
    let mut disk = Fixture::new().synced(FILE, b"old");
    disk.arm(OneShotFault::SyncError, 1);
    disk.sync(FILE).expect("a sync without unsynced data succeeds");
    disk.write(FILE, 0, b"new").unwrap();
    disk.sync(FILE).unwrap_err();
}

#[test]
fn a_late_sync_error_is_reported_by_the_next_sync_of_any_file() {
    let mut disk = Fixture::new().synced(FILE, b"old").synced(OTHER, b"other");
    disk.write(FILE, 0, b"new").unwrap();
    disk.arm(OneShotFault::LateSyncError, 3);
    disk.sync(FILE).expect("a late error does not fail the first sync");
    assert_eq!(disk.sync(OTHER).unwrap_err(), DEVICE_ERROR);
    disk.sync(OTHER).expect("a sync error is reported only once");
    assert_eq!(disk.fault_effects.of(FaultEffect::LateSyncError), 1);
}

#[test]
fn a_broken_disk_fails_all_changes_until_it_is_repaired() {
    let mut disk = Fixture::new().synced(FILE, b"old");
    disk.write(FILE, 0, b"lost").unwrap();
    disk.queue.set_broken(Some(true));
    let read_only = DiskError::Io { errno: 30 };
    assert_eq!(disk.write(FILE, 0, b"new").unwrap_err(), read_only);
    assert_eq!(disk.run(DiskAction::Sync { file: FILE }).unwrap_err(), read_only);
    assert_eq!(disk.run(DiskAction::Remove { file: FILE }).unwrap_err(), read_only);
    assert_eq!(disk.run(DiskAction::Create { file: OTHER, size: 9 }).unwrap_err(), read_only);
    assert_eq!(disk.read(FILE).unwrap(), &b"lost"[..]);
    disk.queue.set_broken(None);
    disk.lose_power();
    assert_eq!(disk.read(FILE).unwrap(), &b"old"[..]);
}

#[test]
fn a_phantom_write_is_seen_until_the_cache_is_gone() {
    let mut disk = Fixture::new().synced(FILE, b"old");
    disk.write(FILE, 0, b"new").unwrap();
    disk.arm(OneShotFault::PhantomWrite(DiskRegion::Wal), 1);
    disk.sync(FILE).expect("a phantom write reports success");
    assert_eq!(disk.read(FILE).unwrap(), &b"new"[..]);
    disk.lose_power();
    assert_eq!(disk.read(FILE).unwrap(), &b"old"[..]);
    assert_eq!(disk.fault_effects.of(FaultEffect::PhantomWrite), 1);
}

#[test]
fn a_misdirected_write_lands_at_another_position() {
    let mut disk = Fixture::new().synced(FILE, &[1; 8_192]).synced(OTHER, &[2; 8_192]);
    disk.write(FILE, 4_096, &[3; 4_096]).unwrap();
    disk.arm(OneShotFault::MisdirectedWrite(DiskRegion::Wal), 5);
    disk.sync(FILE).expect("a misdirected write reports success");
    disk.lose_power();
    let (own, other) = (disk.read(FILE).unwrap(), disk.read(OTHER).unwrap());
    assert_eq!(disk.fault_effects.of(FaultEffect::MisdirectedWrite), 1);
    let hits = own.iter().chain(&other).filter(|byte| **byte == 3).count();
    assert_eq!(hits, 4_096, "all misdirected bytes are on the disk");
    assert_eq!((own.len(), other.len()), (8_192, 8_192));
}

#[test]
fn a_misdirected_or_stale_read_is_wrong_once() {
    let mut disk = Fixture::new().synced(FILE, &[1; 8_192]).synced(OTHER, &[2; 8_192]);
    disk.arm(OneShotFault::MisdirectedRead(DiskRegion::Wal), 1);
    let read = disk.read(FILE).unwrap();
    assert!(read.len() == 8_192 && read.iter().any(|byte| *byte != 1));
    assert_eq!(disk.read(FILE).unwrap(), &[1; 8_192][..]);
    assert_eq!(disk.fault_effects.of(FaultEffect::MisdirectedRead), 1);

    let before = Box::new(disk.queue.disk().durable_state());
    disk.arm(OneShotFault::StaleRead(DiskRegion::Wal, before), 1);
    assert_eq!(disk.read(FILE).unwrap(), &[1; 8_192][..], "nothing is stale yet");
    disk.write(FILE, 0, &[4; 8_192]).unwrap();
    let read = disk.read(FILE).unwrap();
    assert!(read.iter().all(|byte| matches!(byte, 1 | 4)) && read.contains(&1));
    assert_eq!(disk.read(FILE).unwrap(), &[4; 8_192][..]);
    assert_eq!(disk.fault_effects.of(FaultEffect::StaleRead), 1);
}

#[test]
fn a_page_that_cannot_be_read_can_be_written_again() {
    let mut disk = Fixture::new().synced(FILE, &[1; 8_192]);
    disk.queue.disk_mut().make_unreadable(FILE, 1_000);
    assert_eq!(disk.read(FILE).unwrap_err(), DEVICE_ERROR);
    assert_eq!(disk.fault_effects.of(FaultEffect::SectorError), 1);
    let part = disk.run(DiskAction::Read { file: FILE, offset: 4_096, length: 100 });
    assert!(part.is_ok(), "the next page is fine");
    disk.lose_power();
    assert_eq!(disk.read(FILE).unwrap_err(), DEVICE_ERROR, "a restart heals nothing");
    disk.write(FILE, 0, &[2; 4_096]).unwrap();
    assert_eq!(disk.read(FILE).unwrap()[..4_096], [2; 4_096]);
}

#[test]
fn a_partial_write_to_an_unreadable_page_zeroes_the_rest() {
    let mut disk = Fixture::new().synced(FILE, &[1; 8_192]);
    disk.queue.disk_mut().make_unreadable(FILE, 5_000);
    disk.write(FILE, 4_196, &[2; 1_000]).unwrap();
    disk.sync(FILE).unwrap();
    disk.lose_power();
    let expected = [&[1; 4_096][..], &[0; 100], &[2; 1_000], &[0; 2_996]].concat();
    assert_eq!(disk.read(FILE).unwrap(), expected);
}

#[test]
fn media_damage_does_not_affect_unsynced_writes() {
    let mut disk = Fixture::new().synced(FILE, &[1; 1_024]);
    disk.write(FILE, 512, &[2; 512]).unwrap();
    disk.queue.disk_mut().overwrite(FILE, 100, &[9]);
    disk.queue.disk_mut().overwrite(FILE, 600, &[9]);
    let read = disk.read(FILE).unwrap();
    assert_eq!((read[100], read[600]), (9, 2));
    disk.sync(FILE).unwrap();
    disk.lose_power();
    assert_eq!(disk.read(FILE).unwrap(), read);
}

#[test]
fn a_full_disk_refuses_growth_and_nothing_else_until_there_is_room() {
    let mut disk = Fixture::new().synced(FILE, &[1; 1_000]);
    disk.queue.set_free_bytes(Some(500));
    disk.write(FILE, 0, &[2; 1_000]).expect("an overwrite needs no space");
    assert_eq!(disk.run(DiskAction::Create { file: OTHER, size: 2_000 }).unwrap_err(), DiskError::Full);
    assert_eq!(disk.queue.disk().list(Directory::Wal), [(FILE, 1_000), (OTHER, 500)], "the write is partial");
    disk.run(DiskAction::Remove { file: OTHER }).unwrap();
    assert_eq!(disk.write(FILE, 900, &[3; 700]).unwrap_err(), DiskError::Full);
    disk.queue.set_free_bytes(None);
    disk.write(FILE, 900, &[3; 700]).unwrap();
    assert_eq!(disk.fault_effects.of(FaultEffect::FullDisk), 2);
}

#[test]
fn a_disk_can_be_rolled_back_or_wiped() {
    let mut disk = Fixture::new().synced(FILE, b"old");
    disk.write(FILE, 0, b"new").unwrap();
    let copy = disk.queue.disk().durable_state();
    disk.sync(FILE).unwrap();
    disk.queue.disk_mut().replace_by(Some(copy));
    assert_eq!(disk.read(FILE).unwrap(), &b"old"[..]);
    disk.queue.disk_mut().replace_by(None);
    assert_eq!(disk.read(FILE).unwrap_err(), DiskError::NotFound);
}
