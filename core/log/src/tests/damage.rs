//! A flipped bit is either reported at its location or harmless. It never loses a record silently.

use bytes::Bytes;
use kauri_base::{
    ids::{FileSequence, GroupId, ReplicaId},
    io::{DiskAction, Exit, FileName},
    limits::{SECTOR_BYTES, WAL_BLOCK_BYTES},
    testing::{sample, stride},
};

use super::machine::{CONFIG, End, Machine};
use crate::{
    record::{EntryRecord, PayloadState, WalRecord},
    recovery::Recovery,
    wal::{
        entry_crc,
        format::{HEADER_BYTES, Header},
    },
};

/// A machine after several restarts, whose last write is followed by a sync mark.
pub(super) fn restarted_machine(seed: u64) -> Machine {
    let mut machine = Machine::new(seed);
    for incarnation in 0..3 {
        let mut process = machine.start_and_check().unwrap();
        machine.work(&mut process, 15 + 10 * incarnation).unwrap();
    }
    let mut process = machine.start_and_check().unwrap();
    machine.work(&mut process, 40).unwrap();
    machine.settle(&mut process).unwrap();
    machine
}

fn sequence(file: FileName) -> FileSequence {
    let FileName::Wal(sequence) = file else { panic!("expected a WAL file") };
    sequence
}

/// The write that a byte belongs to, found without recovery's help.
fn write_around(machine: &Machine, file: FileName, byte: usize) -> Option<(u64, u64)> {
    let sequence = sequence(file);
    let bytes = machine.disk.content(file);
    (0..=byte / WAL_BLOCK_BYTES).rev().find_map(|block| {
        let at = block * WAL_BLOCK_BYTES;
        let (header, _) = Header::decode(&bytes[at..], CONFIG.key).ok()?;
        header.belongs(sequence, at as u64).then(|| (header.offset, header.end()))
    })
}

enum Outcome {
    Reported,
    /// The payload of one entry was handed out as damaged.
    EntryReported,
    ReportedElsewhere(String),
    Harmless,
    /// Records are missing without an error.
    Silent,
}

fn flip(machine: &Machine, file: FileName, byte: usize, bit: u8, recovery: Recovery) -> Outcome {
    let around = write_around(machine, file, byte);
    let mut damaged = machine.clone();
    damaged.disk.flip_bit(file, byte, bit);
    match damaged.start_with(recovery) {
        Ok((_, records)) => {
            let expected = damaged.history.values().flatten();
            if records.len() != expected.clone().count() {
                return Outcome::Silent;
            }
            let mut differing = records.iter().zip(expected).filter(|(found, expected)| found.record != **expected);
            match differing.next() {
                None => Outcome::Harmless,
                // Exactly one payload is damaged, and its metadata must be intact.
                Some((found, expected)) if differing.next().is_none() => match (expected, &found.record) {
                    (WalRecord::Entry(was), WalRecord::Entry(is)) | (WalRecord::Fill(was), WalRecord::Fill(is)) => {
                        let empty = EntryRecord { context: Bytes::new(), data: Bytes::new(), ..was.clone() };
                        assert_eq!((is, found.payload), (&empty, PayloadState::Damaged));
                        let location = found.location.unwrap();
                        assert_eq!(location.crc, entry_crc(was.group, was.index, was.term, &was.context, &was.data));
                        let length = u64::from(location.context_length) + u64::from(location.data_length);
                        let byte_range = location.offset..location.offset + length;
                        assert!(location.file.name() == file && byte_range.contains(&(byte as u64)));
                        Outcome::EntryReported
                    }
                    _ => Outcome::Silent,
                },
                Some(_) => Outcome::Silent,
            }
        }
        Err(End::Exit(Exit::Damaged { file: named, offset, what })) => {
            let is_hit = around.is_some_and(|(start, end)| named == file.path() && (start..end).contains(&offset));
            if is_hit { Outcome::Reported } else { Outcome::ReportedElsewhere(format!("{named} at {offset}: {what}")) }
        }
        Err(End::Exit(exit)) => panic!("{exit}"),
        Err(End::Crashed) => panic!("unexpected crash"),
    }
}

/// Calls `check` on a sample of WAL bits, mostly near block starts. Returns the sampling stride, for scaling counts.
pub(super) fn for_some_bits(machine: &Machine, step: usize, mut check: impl FnMut(FileName, usize, u8)) -> usize {
    let mut bits = Vec::new();
    let mut random = machine.random.clone();
    for file in machine.wal_files() {
        let bytes = machine.disk.content(file).len();
        for block in (0..bytes).step_by(WAL_BLOCK_BYTES) {
            for byte in (block..block + HEADER_BYTES + 100).step_by(7) {
                bits.push((file, byte, (random.next_u64() % 8) as u8));
            }
            for _ in 0..8 {
                bits.push((file, block + random.below(WAL_BLOCK_BYTES as u64) as usize, (random.next_u64() % 8) as u8));
            }
        }
    }
    sample(bits, step).for_each(|(file, byte, bit)| check(file, byte, bit));
    stride(step)
}

#[test]
fn a_flipped_bit_is_reported_where_it_is_or_has_no_effect() {
    for seed in sample(0..2, 2) {
        let machine = restarted_machine(seed);
        let (mut reported, mut entries, mut harmless) = (0, 0, 0);
        let weight = for_some_bits(&machine, 37, |file, byte, bit| {
            match flip(&machine, file, byte, bit, Recovery::new(CONFIG, true, None)) {
                Outcome::Reported => reported += 1,
                Outcome::EntryReported => entries += 1,
                Outcome::Harmless => harmless += 1,
                Outcome::ReportedElsewhere(other) => {
                    panic!("bit {bit} of byte {byte} of {} is damaged, not {other}", file.path())
                }
                Outcome::Silent => panic!("flipping bit {bit} of byte {byte} of {} lost records silently", file.path()),
            }
        });
        assert!(
            reported * weight > 100 && entries * weight > 20,
            "too few bit flips were detected: {reported} as WAL damage, {entries} as damaged entries"
        );
        assert!(harmless * weight > 100, "only {harmless} bit flips were harmless");
    }
}

/// A header in a bad sector is rebuilt if a later write refers to it.
#[test]
fn a_bad_sector_loses_only_payloads_or_fails_startup() {
    let machine = restarted_machine(1);
    let expected: Vec<WalRecord> = machine.history.values().flatten().cloned().collect();
    let (mut whole, mut entries, mut ended) = (0usize, 0, 0);
    for file in machine.wal_files() {
        for byte in sample((0..machine.disk.content(file).len()).step_by(SECTOR_BYTES), 11) {
            let mut damaged = machine.clone();
            damaged.disk.bad_sector = Some((file, byte));
            match damaged.start() {
                Ok((_, records)) => {
                    assert_eq!(records.len(), expected.len(), "damage at byte {byte} of {} loses records", file.path());
                    let differing =
                        records.iter().zip(&expected).filter(|(found, expected)| found.record != **expected);
                    let lost = differing.inspect(|(found, _)| assert_eq!(found.payload, PayloadState::Damaged)).count();
                    if lost == 0 { whole += 1 } else { entries += 1 }
                }
                Err(End::Exit(Exit::Damaged { file: named, .. })) => {
                    assert_eq!(named, file.path());
                    ended += 1;
                }
                Err(End::Exit(Exit::DiskFailed { operation: "read", file: named, .. })) => {
                    assert_eq!(named, file.path());
                    ended += 1;
                }
                Err(End::Exit(exit)) => panic!("{exit}"),
                Err(End::Crashed) => panic!("unexpected crash"),
            }
        }
    }
    assert!(whole.min(entries) * stride(11) > 20, "too few recoveries: {whole} complete, {entries} with lost payloads");
    assert!(0 < ended && ended < whole, "damage stopped {ended} recoveries: expected some, but a minority");
}

#[test]
fn truncation_is_damage_unless_the_bytes_were_unused() {
    let machine = restarted_machine(2);
    let (mut reported, mut harmless) = (0, 0);
    for file in machine.wal_files() {
        // Keep the first block: an empty file looks as if a crash had interrupted its creation.
        for length in (0..machine.disk.content(file).len() as u64).step_by(WAL_BLOCK_BYTES).skip(1) {
            let mut cut = machine.clone();
            cut.disk.run(DiskAction::Truncate { file, length }).unwrap();
            match cut.start() {
                Ok((_, records)) => {
                    cut.check(&records);
                    harmless += 1;
                }
                Err(End::Exit(Exit::Damaged { file: named, .. })) => {
                    assert_eq!(named, file.path());
                    reported += 1;
                }
                Err(_) => panic!("recovery failed with an error other than `Exit::Damaged`"),
            }
        }
    }
    assert!(reported > 10 && harmless > 10, "too few cases of damage: {reported} reported, {harmless} harmless");
}

#[test]
fn a_torn_first_write_proves_that_the_previous_file_was_synced() {
    let mut machine = Machine::new(3);
    let mut process = machine.start_and_check().unwrap();
    // Append until a write starts the second file, and so a third is preallocated.
    let mut index = 0;
    while machine.wal_files().len() < 3 {
        index += 1;
        let record = WalRecord::Create {
            group: GroupId(index),
            replica: ReplicaId(1),
            creation: vec![index as u8; 6000].into(),
        };
        machine.append(&mut process, vec![record]);
        machine.turn(&mut process).unwrap();
        while machine.complete_one(&mut process).unwrap() {
            machine.turn(&mut process).unwrap();
        }
    }
    let files = machine.wal_files();
    let payload_of = |machine: &Machine, file: FileName, number: u64| {
        let bytes = machine.disk.content(file);
        let headers = bytes.chunks(WAL_BLOCK_BYTES).filter_map(|block| Header::decode(block, CONFIG.key).ok());
        let (header, _) = headers.into_iter().find(|(header, _)| header.number.0 == number).unwrap();
        (header.payload_start() + 10) as usize
    };
    let last = machine.durable.0;
    let torn = payload_of(&machine, files[1], last);
    machine.disk.flip_bit(files[1], torn, 0);
    machine.durable.0 -= 1;
    let damaged = payload_of(&machine, files[0], last - 1);

    let mut undamaged = machine.clone();
    undamaged.start_and_check().unwrap();
    machine.disk.flip_bit(files[0], damaged, 0);
    match machine.start() {
        Err(End::Exit(Exit::Damaged { file, offset, .. })) => {
            assert_eq!((file, offset), (files[0].path(), damaged as u64 - 10));
        }
        _ => panic!("recovery did not report the damaged write before the torn write"),
    }
}
