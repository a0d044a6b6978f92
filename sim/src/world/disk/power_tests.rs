//! Tests power loss modes E to H: garbage, file sizes and directory entries.

use bytes::Bytes;
use kauri_core::{
    ids::FileSequence,
    io::{Directory, DiskAction, FileName},
};

use super::*;

const FILE: FileName = FileName::Wal(FileSequence(1));
const OTHER: FileName = FileName::Wal(FileSequence(2));

fn perform(disk: &mut Disk, action: DiskAction) {
    let through = disk.sequence();
    disk.perform(action, through).expect("no disk fault is armed");
}

fn write(disk: &mut Disk, file: FileName, offset: u64, bytes: &[u8]) {
    perform(disk, DiskAction::Write { file, offset, slices: vec![Bytes::copy_from_slice(bytes)] });
}

fn sync(disk: &mut Disk, file: FileName) {
    perform(disk, DiskAction::Sync { file });
    perform(disk, DiskAction::SyncDirectory { directory: Directory::Wal });
}

fn lose_power(disk: &mut Disk, mode: PowerMode, sector_bytes: u64, seed: u64) -> FaultEffects {
    let mut fault_effects = FaultEffects::default();
    disk.lose_power(&mut Rng::new(seed, "test", 0, 0), mode, sector_bytes, &mut fault_effects);
    fault_effects
}

#[test]
fn mode_e_leaves_garbage_in_sectors_that_were_being_written_and_nowhere_else() {
    for sector_bytes in [512, 4_096] {
        let (mut zeros, mut random, mut corrupt_neighbours) = (0, 0, 0);
        for seed in 0..200 {
            let mut disk = Disk::default();
            write(&mut disk, FILE, 0, &[1; 32_768]);
            sync(&mut disk, FILE);
            write(&mut disk, FILE, 8_300, &[2; 9_000]);
            let fault_effects = lose_power(&mut disk, PowerMode::Garbage, sector_bytes, seed);
            let content = disk.content(FILE).unwrap();
            assert_eq!(content.len(), 32_768);
            let (first, end) = (8_300 / sector_bytes, 17_300u64.div_ceil(sector_bytes));
            for (number, sector) in content.chunks(sector_bytes as usize).enumerate() {
                let was_written = (first..end).contains(&(number as u64));
                assert!(was_written || sector.iter().all(|byte| *byte == 1), "seed {seed}: sector {number}");
                let is_unexpected = sector.iter().any(|byte| !matches!(byte, 0..=2));
                random += usize::from(is_unexpected);
                zeros += usize::from(was_written && sector.iter().all(|byte| *byte == 0));
                // Synced bytes share this sector with unsynced ones.
                corrupt_neighbours += usize::from(number as u64 == first && sector[0] != 1);
            }
            let is_garbage = content.iter().any(|byte| !matches!(byte, 1 | 2));
            assert!(fault_effects.of(FaultEffect::SectorGarbage) > 0 || !is_garbage);
        }
        assert!(zeros > 5 && random > 20 && corrupt_neighbours > 5, "{zeros} {random} {corrupt_neighbours}");
    }
}

#[test]
fn mode_f_keeps_the_size_and_shows_zeros_or_stale_data() {
    let (mut zeros, mut stale, mut whole) = (0, 0, 0);
    for seed in 0..100 {
        let mut disk = Disk::default();
        write(&mut disk, OTHER, 0, &[9; 65_536]);
        sync(&mut disk, OTHER);
        perform(&mut disk, DiskAction::Remove { file: OTHER });
        write(&mut disk, FILE, 0, &[1; 4_096]);
        sync(&mut disk, FILE);
        write(&mut disk, FILE, 4_096, &[2; 30_000]);
        let fault_effects = lose_power(&mut disk, PowerMode::SizeWithoutData, 512, seed);
        let content = disk.content(FILE).unwrap();
        assert_eq!(content.len(), 34_096, "the file size always survives");
        assert_eq!(&content[..4_096], &[1; 4_096][..]);
        let tail = &content[4_096..];
        assert!(tail.iter().all(|byte| matches!(byte, 0 | 1 | 2 | 9)));
        zeros += usize::from(tail.iter().all(|byte| *byte == 0));
        stale += usize::from(tail.contains(&9));
        whole += usize::from(tail.iter().all(|byte| *byte == 2));
        assert_eq!(fault_effects.of(FaultEffect::SizeWithoutData) > 0, !tail.iter().all(|byte| *byte == 2));
    }
    assert!(zeros > 5 && stale > 5 && whole > 5, "{zeros} {stale} {whole}");
}

#[test]
fn mode_g_keeps_overwrites_and_loses_the_tail() {
    let (mut hidden, mut overwritten) = (0, 0);
    for seed in 0..100 {
        let mut disk = Disk::default();
        write(&mut disk, FILE, 0, &[1; 4_096]);
        sync(&mut disk, FILE);
        write(&mut disk, FILE, 4_096, &[2; 5_000]);
        write(&mut disk, FILE, 0, &[3; 512]);
        let fault_effects = lose_power(&mut disk, PowerMode::DataWithoutSize, 512, seed);
        let content = disk.content(FILE).unwrap();
        assert!(content.len() >= 4_096, "the synced size survives");
        hidden += usize::from(fault_effects.of(FaultEffect::DataWithoutSize) > 0);
        overwritten += usize::from(content.len() == 4_096 && content[0] == 3);
    }
    assert!(hidden > 10 && overwritten > 10, "{hidden} {overwritten}");
}

#[test]
fn mode_h_keeps_any_subset_of_the_changes_of_a_directory() {
    let mut outcomes = std::collections::BTreeSet::new();
    for seed in 0..100 {
        let mut disk = Disk::default();
        for file in 1..=3 {
            write(&mut disk, FileName::Wal(FileSequence(file)), 0, b"x");
        }
        sync(&mut disk, FILE);
        perform(&mut disk, DiskAction::Remove { file: FILE });
        write(&mut disk, FileName::Wal(FileSequence(4)), 0, b"x");
        perform(&mut disk, DiskAction::Remove { file: OTHER });
        lose_power(&mut disk, PowerMode::NamesReordered, 512, seed);
        let names: Vec<FileName> = disk.names().collect();
        assert!(names.contains(&FileName::Wal(FileSequence(3))), "an unchanged file survives");
        outcomes.insert(names);
    }
    assert_eq!(outcomes.len(), 8, "each of the three changes survives or not");
}

#[test]
fn no_mode_damages_a_synced_sector_that_was_not_rewritten() {
    for mode in PowerMode::ALL {
        for seed in 0..60 {
            let mut disk = Disk::default();
            write(&mut disk, FILE, 0, &[7; 8_192]);
            sync(&mut disk, FILE);
            write(&mut disk, FILE, 8_192, &[8; 20_000]);
            write(&mut disk, OTHER, 0, &[8; 20_000]);
            lose_power(&mut disk, mode, 4_096, seed);
            assert_eq!(&disk.content(FILE).expect("the directory entry is synced")[..8_192], &[7; 8_192][..]);
        }
    }
}
