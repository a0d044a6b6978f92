//! Recycling of WAL files. Neither crashes nor stale contents change the records recovered from a checkpoint.

use bytes::Bytes;
use kauri_base::{
    ids::{FileSequence, GroupId, LogIndex, ReplicaId, Term, WriteNumber},
    io::{DiskAction, Exit, FileName},
    limits::WAL_BLOCK_BYTES,
    testing::sample,
};

use super::{
    MODES,
    crash::ended,
    machine::{CONFIG, End, FILE_BYTES, Machine, Process},
};
use crate::{
    record::{EntryKind, EntryRecord, WalRecord},
    recovery::{Base, Recovery},
    wal::{Fill, format::Header},
};

fn entry(index: u64, length: u64) -> WalRecord {
    WalRecord::Entry(EntryRecord {
        group: GroupId(1),
        index: LogIndex(index),
        term: Term(1),
        kind: EntryKind::Normal,
        context: Bytes::new(),
        data: vec![index as u8; length as usize].into(),
        data_crc: None,
    })
}

/// Fills `files` more files, with a checkpoint at the start of each.
fn recycle_files(machine: &mut Machine, process: &mut Process, files: u64) {
    let mut index = 1;
    for _ in 0..files {
        machine.begin_checkpoint(process);
        let file = process.wal.current_file();
        while process.wal.current_file() == file {
            index += 1;
            machine.append(process, vec![entry(index, 9000)]);
            machine.settle(process).unwrap();
        }
        machine.finish_checkpoint(process);
    }
}

/// The writes in each file.
fn describe(machine: &Machine) -> Vec<String> {
    let writes = |file: FileName| {
        let FileName::Wal(sequence) = file else { panic!("expected a WAL file") };
        let bytes = machine.disk.content(file);
        let mut text = format!("{sequence} ({} bytes):", bytes.len());
        let mut at = 0;
        while let Some(Ok((header, _))) = bytes.get(at..).map(|bytes| Header::decode(bytes, CONFIG.key))
            && header.belongs(sequence, at as u64)
        {
            text += &format!(" {}{}<-{}", header.number, if header.opens { "!" } else { "" }, header.previous.file);
            at = header.end() as usize;
        }
        text
    };
    machine.wal_files().into_iter().map(writes).collect()
}

/// A running process whose WAL files have been recycled several times.
fn ring(seed: u64) -> (Machine, Process) {
    let mut machine = Machine::new(seed);
    let mut process = machine.start_and_check().unwrap();
    recycle_files(&mut machine, &mut process, 30);
    (machine, process)
}

#[test]
fn a_recycled_wal_needs_no_new_file_and_stays_small() {
    let (mut machine, mut process) = ring(1);
    let files = machine.wal_files().len();
    let created = machine.disk.creations;
    recycle_files(&mut machine, &mut process, 40);
    assert_eq!(machine.disk.creations, created, "released files are used again");
    assert_eq!(machine.wal_files().len(), files);
    assert!(files <= 6, "two checkpoints a file apart, one file made ahead: {files} files");
    assert!(process.wal.current_file() > FileSequence(60), "a recycled file gets a new name");
    assert_eq!(process.wal.disk_bytes(), machine.disk.wal_bytes());
    machine.start_and_check().unwrap();
}

#[test]
fn without_checkpoints_the_log_and_its_fill_grow() {
    let mut machine = Machine::new(2);
    let mut process = machine.start_and_check().unwrap();
    let mut fill = process.wal.fill();
    assert!(fill < Fill(20), "{fill:?}");
    for index in 1..150 {
        machine.append(&mut process, vec![entry(index, 9000)]);
        machine.settle(&mut process).unwrap();
        assert!(process.wal.fill() >= fill);
        fill = process.wal.fill();
    }
    // Needed files are kept even beyond the budget.
    assert!(fill > Fill(1000) && machine.disk.wal_bytes() > CONFIG.budget_bytes, "{fill:?}");
    machine.begin_checkpoint(&mut process);
    machine.settle(&mut process).unwrap();
    machine.finish_checkpoint(&mut process);
    machine.settle(&mut process).unwrap();
    assert!(process.wal.fill() < Fill(100), "{:?}", process.wal.fill());
    assert!(machine.disk.wal_bytes() <= CONFIG.budget_bytes, "surplus files are removed");
    assert_eq!(process.wal.disk_bytes(), machine.disk.wal_bytes());
    machine.start_and_check().unwrap();
}

#[test]
fn an_oversized_file_is_not_recycled() {
    let (mut machine, mut process) = ring(3);
    machine.append(&mut process, vec![entry(1, FILE_BYTES * 2)]);
    machine.settle(&mut process).unwrap();
    recycle_files(&mut machine, &mut process, 10);
    for file in machine.wal_files() {
        assert_eq!(machine.disk.content(file).len() as u64, FILE_BYTES);
    }
    machine.start_and_check().unwrap();
}

#[test]
fn a_crash_at_every_operation_of_a_recycled_wal_loses_nothing_durable() {
    for mode in MODES {
        for seed in sample(0..5, 5) {
            let (first, _) = ring(10 + seed);
            for operations in sample(0.., 5) {
                let mut machine = first.clone();
                machine.operations_left = Some(operations);
                let mut run = || {
                    let mut process = machine.start_and_check()?;
                    machine.work_with_checkpoints(&mut process, 25)?;
                    machine.settle(&mut process)
                };
                let crashed = ended(run()).is_none();
                machine.cut_power(mode);
                machine.operations_left = None;
                machine.start_and_check().unwrap();
                if !crashed {
                    break;
                }
            }
        }
    }
}

#[test]
fn many_restarts_from_either_checkpoint_lose_nothing_durable() {
    for seed in sample(0..150, 31) {
        let mut machine = Machine::new(2000 + seed);
        for incarnation in 0..14 {
            machine.operations_left = Some(machine.random.below(120));
            let turns = machine.random.below(150);
            let mut run = || {
                // Sometimes use the older checkpoint, as if the newest were damaged.
                let newest = machine.random.below(3) > 0;
                let base = if newest { machine.kept.last() } else { machine.kept.first() }.copied();
                let (mut process, records) = machine.start_from(base)?;
                machine.check_from(base, &records);
                machine.durable = process.wal.durable();
                machine.work_with_checkpoints(&mut process, turns)?;
                if incarnation % 2 == 0 { machine.settle(&mut process) } else { Ok(()) }
            };
            ended(run());
            if machine.random.below(3) > 0 {
                let mode = MODES[machine.random.below(4) as usize];
                machine.cut_power(mode);
            }
        }
        machine.operations_left = None;
        machine.start_and_check().unwrap();
        assert!(machine.disk.wal_bytes() <= CONFIG.budget_bytes + 4 * FILE_BYTES, "{} bytes", machine.disk.wal_bytes());
    }
}

#[test]
fn short_runs_use_a_bounded_number_of_files() {
    for mode in MODES {
        for seed in sample(0..20, 20) {
            let (mut machine, mut process) = ring(40 + seed);
            machine.work(&mut process, 5).unwrap();
            let before = machine.wal_files().len();
            for start in 0..60 {
                machine.operations_left = Some(machine.random.below(40));
                let mut run = || {
                    let mut process = machine.start_and_check()?;
                    // Some runs crash at once, some after a mark or a few hard states, none writes a checkpoint.
                    for _ in 0..machine.random.below(3) {
                        let vote = WalRecord::Destroy { group: GroupId(start), replica: ReplicaId(1) };
                        machine.append(&mut process, vec![vote]);
                        machine.settle(&mut process)?;
                    }
                    Ok(())
                };
                ended(run());
                if machine.random.below(2) == 0 {
                    machine.cut_power(mode);
                }
                let files = machine.wal_files().len();
                assert!(
                    files <= before + 4,
                    "{files} files after {start} starts, {before} before: {:#?} {:?}",
                    describe(&machine),
                    machine.kept
                );
            }
        }
    }
}

#[test]
fn only_the_records_of_a_small_run_are_rewritten() {
    let (mut machine, process) = ring(60);
    drop(process);
    let mut process = machine.start_and_check().unwrap();
    let mut numbers = vec![process.wal.durable()];
    machine.append(&mut process, vec![entry(1, 100)]);
    machine.settle(&mut process).unwrap();
    let first = process.wal.current_file();
    for start in 2..40 {
        let (mut next, records) = machine.start().unwrap();
        machine.check(&records);
        let kept = records.iter().filter(|found| matches!(found.record, WalRecord::Entry(_))).count();
        assert!(kept >= start - 1, "the entries of all earlier starts are recovered");
        numbers.push(next.wal.durable());
        machine.durable = next.wal.durable();
        machine.append(&mut next, vec![entry(start as u64, 100)]);
        machine.settle(&mut next).unwrap();
    }
    assert!(numbers.is_sorted_by(|before, after| before < after), "WAL write numbers strictly increase");
    assert!(!machine.wal_files().contains(&FileName::Wal(first)), "the first WAL file was recycled");
    // A run that wrote a quarter of a file is not rewritten.
    let mut process = machine.start_and_check().unwrap();
    machine.append(&mut process, vec![entry(100, FILE_BYTES / 4)]);
    machine.settle(&mut process).unwrap();
    let large = process.wal.current_file();
    for _ in 0..3 {
        machine.start_and_check().unwrap();
    }
    assert!(machine.wal_files().contains(&FileName::Wal(large)));
}

#[test]
fn a_file_with_a_checkpoint_is_not_rewritten() {
    let (mut machine, process) = ring(61);
    drop(process);
    let mut process = machine.start_and_check().unwrap();
    let file = process.wal.current_file();
    machine.begin_checkpoint(&mut process);
    machine.settle(&mut process).unwrap();
    machine.finish_checkpoint(&mut process);
    assert_eq!(machine.kept[1].file, file);
    for start in [machine.kept[1], machine.kept[0]] {
        let mut machine = machine.clone();
        let (_, records) = machine.start_from(Some(start)).unwrap();
        machine.check_from(Some(start), &records);
        assert!(machine.wal_files().contains(&FileName::Wal(file)));
    }
}

#[test]
fn recovery_begins_at_its_base() {
    let (mut machine, mut process) = ring(62);
    machine.work(&mut process, 30).unwrap();
    machine.settle(&mut process).unwrap();
    let base = machine.kept[1];
    let (_, records) = machine.clone().start_from(Some(base)).unwrap();
    assert!(records.iter().all(|found| found.write >= base.write));
    assert!(records.iter().any(|found| found.write == base.write));

    // If a checkpoint's WAL is lost, the error names the missing file.
    let later = Base { file: FileSequence(base.file.0 + 50), write: WriteNumber(base.write.0 + 1000) };
    match machine.clone().start_from(Some(later)) {
        Err(End::Exit(Exit::Damaged { file, .. })) => assert_eq!(file, FileName::Wal(later.file).path()),
        _ => panic!("the log does not reach this base"),
    }
    let earlier = Base { write: WriteNumber(1), ..base };
    assert!(matches!(machine.clone().start_from(Some(earlier)), Err(End::Exit(Exit::Damaged { .. }))));
}

#[test]
fn only_files_from_the_base_on_are_required() {
    let (mut machine, mut process) = ring(63);
    // Fill several WAL files after the newest checkpoint.
    for index in 1..30 {
        machine.append(&mut process, vec![entry(index, 9000)]);
        machine.settle(&mut process).unwrap();
    }
    let base = machine.kept[1];
    let last = process.wal.current_file();
    let mut missed = 0;
    for file in machine.wal_files() {
        let FileName::Wal(sequence) = file else { panic!("expected a WAL file") };
        if sequence == last {
            // A node cannot detect the loss of its last WAL file. Only its peers can: they remember its last durable
            // write.
            continue;
        }
        let mut machine = machine.clone();
        machine.disk.run(DiskAction::Remove { file }).unwrap();
        match machine.start() {
            Ok((_, records)) => {
                assert!(sequence < base.file || sequence > last, "lost file {sequence} undetected, base {}", base.file);
                machine.check(&records);
            }
            Err(End::Exit(Exit::Damaged { .. })) => {
                assert!((base.file..=last).contains(&sequence), "recovery failed without unneeded WAL file {sequence}");
                missed += 1;
            }
            Err(end) => panic!("{end:?}"),
        }
    }
    assert!(missed > 2, "{missed} files are needed");
}

#[test]
fn reading_changes_nothing_on_disk() {
    let (mut machine, mut process) = ring(64);
    machine.work(&mut process, 20).unwrap();
    drop(process);
    let before = machine.disk.clone();
    machine.read_only(Recovery::new(CONFIG, true, machine.kept.last().copied())).unwrap();
    assert_eq!(machine.disk.changes(), before.changes());
    machine.start_and_check().unwrap();
}

#[test]
fn a_recycled_wal_starts_and_runs_on_a_full_disk() {
    let (mut machine, process) = ring(65);
    drop(process);
    machine.disk.capacity = Some(machine.disk.wal_bytes() as usize);
    let mut process = machine.start_and_check().unwrap();
    recycle_files(&mut machine, &mut process, 20);
    assert!(!process.wal.is_full());
}

#[test]
fn stale_writes_in_recycled_files_are_not_replayed() {
    for seed in 0..20 {
        let (mut machine, mut process) = ring(100 + seed);
        machine.operations_left = Some(3 * seed);
        ended(machine.work_with_checkpoints(&mut process, 1000));
        machine.operations_left = None;
        let base = machine.kept.last().copied();
        let (_, records) = machine.start_from(base).unwrap();
        machine.check_from(base, &records);
    }
}

#[test]
fn a_damaged_header_or_directory_is_restored_from_the_next_write() {
    let (mut machine, mut process) = ring(66);
    for index in 1..20 {
        machine.append(&mut process, vec![entry(index, 300), entry(index + 1, 9000)]);
        machine.settle(&mut process).unwrap();
    }
    let base = machine.kept[1];
    let (_, expected) = machine.clone().start().unwrap();
    let mut restored = 0;
    for file in machine.wal_files() {
        let FileName::Wal(sequence) = file else { panic!("expected a WAL file") };
        if sequence < base.file || sequence > process.wal.current_file() {
            continue;
        }
        let bytes = machine.disk.content(file).to_vec();
        // Skip each file's first write and the log's last write, which cannot be rebuilt.
        for at in (WAL_BLOCK_BYTES..bytes.len()).step_by(WAL_BLOCK_BYTES) {
            let Ok((header, _)) = Header::decode(&bytes[at..], CONFIG.key) else { continue };
            if !header.belongs(sequence, at as u64) || header.number == process.wal.durable() {
                continue;
            }
            let mut places = vec![at + 20, at + 110];
            if header.directory.length > 0 {
                places.push(header.directory_start() as usize + 5);
            }
            for byte in places {
                let mut damaged = machine.clone();
                damaged.disk.flip_bit(file, byte, 3);
                let (_, mut records) =
                    damaged.start().unwrap_or_else(|end| panic!("{} at {byte}: {end:?}", file.path()));
                // The damage does not affect the locations of rewritten records.
                records.retain(|found| expected.contains(found));
                assert_eq!(records, expected, "{} at {byte}", file.path());
                restored += 1;
            }
        }
    }
    assert!(restored > 60, "only {restored} damaged WALs were restored");
}

#[test]
fn the_last_write_of_a_file_is_restored_from_a_newest_file_with_few_writes() {
    for is_settled in [false, true] {
        let mut machine = Machine::new(69);
        let mut process = machine.start_and_check().unwrap();
        for index in 1..4 {
            machine.append(&mut process, vec![entry(index, FILE_BYTES / 8)]);
            machine.settle(&mut process).unwrap();
        }
        let older = process.wal.current_file();
        let mut process = machine.start_and_check().unwrap();
        if is_settled {
            machine.settle(&mut process).unwrap();
        }
        let file = FileName::Wal(process.wal.current_file());
        let (first, _) = Header::decode(machine.disk.content(file), CONFIG.key).unwrap();
        assert_eq!(first.previous.file, older);
        let bytes = machine.disk.content(FileName::Wal(older)).to_vec();
        let header_at = |at: usize| Some(Header::decode(&bytes[at..], CONFIG.key).ok()?.0);
        let mut headers = (0..bytes.len()).step_by(WAL_BLOCK_BYTES).filter_map(header_at);
        let last = headers.find(|header| header.end() == first.previous.end).unwrap();
        let (_, expected) = machine.clone().start().unwrap();
        machine.disk.flip_bit(FileName::Wal(older), last.offset as usize + 20, 3);
        assert_eq!(machine.start().unwrap().1, expected);
    }
}

#[test]
fn a_large_write_is_rewritten_by_each_restart() {
    let mut machine = Machine::new(67);
    let mut process = machine.start_and_check().unwrap();
    machine.settle(&mut process).unwrap();
    // A complete write without a successor, larger than recovery's read buffer.
    let number = machine.append(&mut process, vec![entry(1, 3 << 20)]);
    while process.wal.durable() < number {
        machine.turn(&mut process).unwrap();
        machine.complete_one(&mut process).unwrap();
    }
    for _ in 0..5 {
        // Each run ends after its first write.
        machine.start_and_check().unwrap();
        assert!(machine.wal_files().len() <= 5, "{:#?}", describe(&machine));
    }
    let mut process = machine.start_and_check().unwrap();
    machine.settle(&mut process).unwrap();
    machine.start_and_check().unwrap();
}

#[test]
fn a_first_write_that_fills_its_file_does_not_deadlock() {
    let mut machine = Machine::new(68);
    let mut process = machine.start_and_check().unwrap();
    machine.settle(&mut process).unwrap();
    let number = machine.append(&mut process, vec![entry(1, FILE_BYTES - 2500)]);
    while process.wal.durable() < number {
        machine.turn(&mut process).unwrap();
        machine.complete_one(&mut process).unwrap();
    }
    assert_eq!(process.wal.current_file(), FileSequence(2), "the write fills a whole file");
    let mut process = machine.start_and_check().unwrap();
    let number = machine.append(&mut process, vec![entry(2, 10)]);
    machine.settle(&mut process).unwrap();
    assert!(process.wal.durable() >= number);
    machine.start_and_check().unwrap();
}
