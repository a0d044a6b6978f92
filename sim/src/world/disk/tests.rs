//! Tests which disk contents survive a crash.

use bytes::Bytes;
use kauri_core::{
    ids::{FileSequence, OperationId},
    io::{Directory, DiskAction, DiskError, DiskOperation, DiskOutput, FileName, Issuer},
};

use super::{
    queue::{Boundary, DiskSpeed, Queue},
    *,
};
use crate::time::{Instant, Span};

const FILE: FileName = FileName::Wal(FileSequence(1));

fn perform(disk: &mut Disk, action: DiskAction) -> DiskOutput {
    let through = disk.sequence();
    disk.perform(action, through).expect("no disk fault is armed")
}

fn write(disk: &mut Disk, offset: u64, bytes: &[u8]) {
    perform(disk, DiskAction::Write { file: FILE, offset, slices: vec![Bytes::copy_from_slice(bytes)] });
}

fn sync(disk: &mut Disk) {
    perform(disk, DiskAction::Sync { file: FILE });
    perform(disk, DiskAction::SyncDirectory { directory: Directory::Wal });
}

fn lose_power(disk: &mut Disk, mode: PowerMode, seed: u64) -> FaultEffects {
    let mut fault_effects = FaultEffects::default();
    disk.lose_power(&mut Rng::new(seed, "test", 0, 0), mode, 512, &mut fault_effects);
    fault_effects
}

#[test]
fn synced_data_survives_every_mode() {
    for mode in PowerMode::ALL {
        for seed in 0..50 {
            let mut disk = Disk::default();
            write(&mut disk, 0, &[7; 5_000]);
            sync(&mut disk);
            write(&mut disk, 6_000, &[8; 3_000]);
            lose_power(&mut disk, mode, seed);
            let content = disk.content(FILE).expect("the directory entry is synced");
            assert_eq!(&content[..5_000], &[7; 5_000][..]);
            if !matches!(mode, PowerMode::Garbage | PowerMode::SizeWithoutData) {
                assert!(content[5_000..].iter().all(|byte| matches!(byte, 0 | 8)));
            }
        }
    }
}

#[test]
fn mode_a_loses_everything_that_was_not_synced() {
    let mut disk = Disk::default();
    write(&mut disk, 0, b"old");
    sync(&mut disk);
    write(&mut disk, 0, b"new");
    let fault_effects = lose_power(&mut disk, PowerMode::None, 1);
    assert_eq!(disk.content(FILE).unwrap(), &b"old"[..]);
    assert_eq!(fault_effects.of(FaultEffect::UnsyncedLost), 1);
}

#[test]
fn mode_b_keeps_a_prefix() {
    let mut lengths = std::collections::BTreeSet::new();
    for seed in 0..100 {
        let mut disk = Disk::default();
        write(&mut disk, 0, b"x");
        sync(&mut disk);
        for position in 1..10u64 {
            write(&mut disk, position, b"x");
        }
        lose_power(&mut disk, PowerMode::Prefix, seed);
        let content = disk.content(FILE).unwrap();
        assert!(content.iter().all(|byte| *byte == b'x'), "a later write survived an earlier one");
        lengths.insert(content.len());
    }
    assert!(lengths.len() > 3, "{lengths:?}");
}

#[test]
fn mode_c_keeps_a_later_write_without_an_earlier_one_and_tears_none() {
    let mut reordered = 0;
    for seed in 0..50 {
        let mut disk = Disk::default();
        write(&mut disk, 0, &[0; 8_192]);
        sync(&mut disk);
        write(&mut disk, 0, &[1; 2_048]);
        write(&mut disk, 4_096, &[2; 2_048]);
        lose_power(&mut disk, PowerMode::Subset, seed);
        let content = disk.content(FILE).unwrap();
        for (range, byte) in [(0..2_048, 1), (4_096..6_144, 2)] {
            let part = &content[range];
            assert!(part.iter().all(|found| *found == byte) || part.iter().all(|found| *found == 0));
        }
        reordered += usize::from(content[0] == 0 && content[4_096] == 2);
    }
    assert!(reordered > 0);
}

#[test]
fn mode_d_tears_a_write_between_sectors_and_never_within_one() {
    let mut torn = 0;
    for seed in 0..50 {
        let mut disk = Disk::default();
        write(&mut disk, 0, &[1; 4_096]);
        sync(&mut disk);
        // The write neither starts nor ends on a sector boundary.
        write(&mut disk, 100, &[2; 2_000]);
        lose_power(&mut disk, PowerMode::Torn, seed);
        let content = disk.content(FILE).unwrap();
        let sectors: Vec<bool> = (0..5)
            .map(|sector| {
                let bytes = &content[(sector * 512).max(100)..((sector + 1) * 512).min(2_100)];
                assert!(bytes.iter().all(|byte| *byte == bytes[0]), "seed {seed}: sector {sector} is torn");
                bytes[0] == 2
            })
            .collect();
        torn += usize::from(sectors.contains(&true) && sectors.contains(&false));
    }
    assert!(torn > 5, "{torn}");
}

#[test]
fn a_file_whose_directory_was_not_synced_is_gone() {
    let mut disk = Disk::default();
    write(&mut disk, 0, b"content");
    perform(&mut disk, DiskAction::Sync { file: FILE });
    lose_power(&mut disk, PowerMode::None, 1);
    assert_eq!(disk.content(FILE), None);
}

#[test]
fn a_file_that_was_not_synced_is_there_and_empty() {
    let mut disk = Disk::default();
    write(&mut disk, 0, b"content");
    perform(&mut disk, DiskAction::SyncDirectory { directory: Directory::Wal });
    lose_power(&mut disk, PowerMode::None, 1);
    assert_eq!(disk.content(FILE).unwrap(), Bytes::new());
}

#[test]
fn a_rename_is_atomic() {
    for mode in PowerMode::ALL {
        for seed in 0..20 {
            let mut disk = Disk::default();
            let put = |disk: &mut Disk, file, bytes: &'static [u8]| {
                perform(disk, DiskAction::Write { file, offset: 0, slices: vec![Bytes::from_static(bytes)] });
                perform(disk, DiskAction::Sync { file });
            };
            put(&mut disk, FileName::Identity, b"old");
            perform(&mut disk, DiskAction::SyncDirectory { directory: Directory::Root });
            put(&mut disk, FileName::IdentityNew, b"new");
            perform(&mut disk, DiskAction::Rename { from: FileName::IdentityNew, to: FileName::Identity });
            lose_power(&mut disk, mode, seed);
            let content = disk.content(FileName::Identity).expect("the old or the new file survives");
            assert!(content == b"old"[..] || content == b"new"[..]);
        }
    }
}

#[test]
fn a_removed_file_comes_back_unless_its_directory_was_synced() {
    let mut disk = Disk::default();
    write(&mut disk, 0, b"content");
    sync(&mut disk);
    perform(&mut disk, DiskAction::Remove { file: FILE });
    assert_eq!(disk.content(FILE), None);
    let mut synced = Disk::default();
    write(&mut synced, 0, b"content");
    sync(&mut synced);
    perform(&mut synced, DiskAction::Remove { file: FILE });
    perform(&mut synced, DiskAction::SyncDirectory { directory: Directory::Wal });
    lose_power(&mut disk, PowerMode::None, 1);
    lose_power(&mut synced, PowerMode::None, 1);
    assert_eq!(disk.content(FILE).unwrap(), &b"content"[..]);
    assert_eq!(synced.content(FILE), None);
}

#[test]
fn a_sync_covers_only_writes_completed_before_it_was_issued() {
    let mut disk = Disk::default();
    write(&mut disk, 0, b"1");
    let issued = disk.sequence();
    write(&mut disk, 1, b"2");
    disk.perform(DiskAction::Sync { file: FILE }, issued).unwrap();
    perform(&mut disk, DiskAction::SyncDirectory { directory: Directory::Wal });
    lose_power(&mut disk, PowerMode::None, 1);
    assert_eq!(disk.content(FILE).unwrap(), &b"1"[..]);
}

#[test]
fn create_replaces_a_file_with_zeros_of_the_given_size() {
    let mut disk = Disk::default();
    write(&mut disk, 0, &[9; 10_000]);
    perform(&mut disk, DiskAction::Create { file: FILE, size: 6_000 });
    assert_eq!(disk.content(FILE).unwrap(), vec![0; 6_000]);
    sync(&mut disk);
    perform(&mut disk, DiskAction::Truncate { file: FILE, length: 100 });
    assert_eq!(disk.list(Directory::Wal), vec![(FILE, 100)]);
    lose_power(&mut disk, PowerMode::None, 1);
    assert_eq!(disk.list(Directory::Wal), vec![(FILE, 6_000)]);
}

#[test]
fn a_missing_file_is_not_found() {
    let mut disk = Disk::default();
    let read = disk.perform(DiskAction::Read { file: FILE, offset: 0, length: 1 }, 0);
    assert!(matches!(read, Err(DiskError::NotFound)));
    assert!(disk.perform(DiskAction::Remove { file: FILE }, 0).is_ok());
    assert!(disk.list(Directory::Wal).is_empty());
}

fn queue() -> Queue {
    let speed = DiskSpeed {
        operation: Span::microseconds(10),
        sync: Span::microseconds(100),
        bytes_per_microsecond: 100,
        depth: 4,
        sector_bytes: 512,
    };
    Queue::new(speed, Rng::new(1, "queue", 0, 0))
}

fn wal_write(id: u64) -> [DiskOperation; 2] {
    let write = DiskAction::Write { file: FILE, offset: id * 8, slices: vec![Bytes::from_static(b"12345678")] };
    let sync = DiskAction::Sync { file: FILE };
    [(id, write), (id + 1, sync)]
        .map(|(number, action)| DiskOperation { id: OperationId { number, issuer: Issuer::Wal }, action })
}

#[test]
fn operations_on_the_wal_are_done_one_after_the_other() {
    let mut queue = queue();
    let mut fault_effects = FaultEffects::default();
    queue.submit(wal_write(1).into_iter().chain(wal_write(3)), []);
    let mut order = Vec::new();
    let mut now = Instant::default();
    loop {
        let mut started = Vec::new();
        queue.start(now, &mut fault_effects, |done, slot| started.push((done, slot)));
        let Some((done, slot)) = started.pop() else { break };
        assert!(started.is_empty(), "WAL operations run one at a time");
        now = done;
        let completion = queue.complete(now, slot, &mut fault_effects);
        order.push((completion.operation.number, completion.boundary));
    }
    let (written, synced) = (Some(Boundary::WalWritten), Some(Boundary::WalSynced));
    assert_eq!(order, [(1, written), (2, synced), (3, written), (4, synced)]);
}

#[test]
fn a_kill_interrupts_running_operations_and_drops_queued_ones() {
    let mut sizes = std::collections::BTreeSet::new();
    for seed in 0..40 {
        let mut queue = queue();
        let mut fault_effects = FaultEffects::default();
        queue.submit(wal_write(1).into_iter().chain(wal_write(3)), []);
        queue.start(Instant::default(), &mut fault_effects, |_, _| {});
        queue.kill(&mut Rng::new(seed, "kill", 0, 0), &mut fault_effects);
        sizes.insert(queue.disk().content(FILE).map(|content| content.len()));
        let mut started = 0;
        queue.start(Instant::default(), &mut fault_effects, |_, _| started += 1);
        assert_eq!(started, 0);
    }
    assert!(sizes.contains(&None) && sizes.contains(&Some(16)), "lost and complete writes occur: {sizes:?}");
    assert!(sizes.len() > 2, "partial writes occur: {sizes:?}");
}
