//! The offline reader reports all damage that stops recovery, at the same location.

use bytes::Bytes;
use kauri_base::io::{Exit, FileName};

use super::{
    damage::{for_some_bits, restarted_machine},
    machine::{CONFIG, End, Machine},
};
use crate::{
    offline::{Finding, wal},
    record::{EntryRecord, PayloadState, WalRecord},
};

fn findings(machine: &Machine) -> Vec<Finding> {
    let files: Vec<wal::WalFile> = machine
        .wal_files()
        .into_iter()
        .map(|name| {
            let FileName::Wal(sequence) = name else { panic!("expected a WAL file") };
            wal::scan(CONFIG.key, sequence, &Bytes::copy_from_slice(machine.disk.content(name)), |_| ())
        })
        .collect();
    wal::damage(&files, None, None)
}

#[test]
fn an_intact_log_has_no_findings_and_lists_every_record() {
    for seed in 0..4 {
        let machine = restarted_machine(seed);
        assert_eq!(findings(&machine), []);
        let mut reported = 0;
        for name in machine.wal_files() {
            let FileName::Wal(sequence) = name else { panic!("expected a WAL file") };
            let bytes = Bytes::copy_from_slice(machine.disk.content(name));
            wal::scan(CONFIG.key, sequence, &bytes, |item| {
                assert!(item.intact);
                reported += 1;
            });
        }
        let written: usize = machine.history.values().map(Vec::len).sum();
        // Writes that recovery rewrote appear in two files.
        assert!(reported >= written && written > 50, "{reported} records reported, {written} written");
    }
}

#[test]
fn both_fatal_and_recoverable_damage_is_found() {
    let machine = restarted_machine(1);
    let (mut found, mut repaired, mut clean) = (0, 0, 0);
    let weight = for_some_bits(&machine, 37, |file, byte, bit| {
        let mut damaged = machine.clone();
        damaged.disk.flip_bit(file, byte, bit);
        let findings = findings(&damaged);
        match damaged.start() {
            Ok((_, records)) => {
                // Recovery marks damaged entry payloads, and rebuilds record directories and headers from neighbouring
                // writes.
                let is_reported = |finding: &Finding| match finding.entry {
                    Some((group, index)) => records.iter().any(|found| {
                        let hits = |entry: &EntryRecord| (entry.group, entry.index) == (group, index);
                        found.payload == PayloadState::Damaged
                            && matches!(&found.record, WalRecord::Entry(entry) | WalRecord::Fill(entry) if hits(entry))
                    }),
                    None => finding.file == file,
                };
                assert!(findings.iter().all(is_reported), "recovery overlooks {findings:?}");
                if findings.is_empty() { clean += 1 } else { repaired += 1 }
            }
            Err(End::Exit(Exit::Damaged { file: named, offset, what })) => {
                let same = findings.iter().any(|finding| finding.file.path() == named && finding.offset == offset);
                assert!(same, "recovery says {named} at {offset}: {what}; found {findings:?}");
                found += 1;
            }
            Err(end) => panic!("{end:?}"),
        }
    });
    assert!(
        found * weight > 50 && repaired * weight > 50 && clean * weight > 100,
        "{found} found, {repaired} repaired, {clean} clean"
    );
}

#[test]
fn a_missing_file_is_a_finding() {
    let machine = restarted_machine(3);
    let files = machine.wal_files();
    assert!(files.len() > 2);
    let rest: Vec<wal::WalFile> = files
        .iter()
        .enumerate()
        .filter(|(number, _)| *number != 1)
        .map(|(_, name)| {
            let FileName::Wal(sequence) = *name else { panic!("expected a WAL file") };
            wal::scan(CONFIG.key, sequence, &Bytes::copy_from_slice(machine.disk.content(*name)), |_| ())
        })
        .collect();
    let findings = wal::damage(&rest, None, None);
    assert_eq!(findings.len(), 1);
    assert_eq!(findings[0].file, files[1]);
}
