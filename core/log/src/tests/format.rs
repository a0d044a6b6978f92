//! Golden bytes of the WAL, and rejection of unknown formats.

use bytes::Bytes;
use kauri_base::{
    ids::{FileSequence, GroupId, LogIndex, Offset, ReplicaId, Term, WriteNumber},
    io::{Exit, FileName},
};

use super::machine::{CONFIG, End, Machine};
use crate::{
    record::{EntryKind, EntryRecord, WalRecord},
    wal::{
        WalKey, entry_crc,
        format::{HEADER_BYTES, Header, HeaderError, Item},
    },
};

/// One record of each kind.
fn records() -> Vec<WalRecord> {
    let (group, replica) = (GroupId(0x11), ReplicaId(0x22));
    let entry = EntryRecord {
        group,
        index: LogIndex(0x33),
        term: Term(0x44),
        kind: EntryKind::ConfChangeV2,
        context: Bytes::from_static(b"context"),
        data: Bytes::from_static(b"data"),
        data_crc: None,
    };
    vec![
        WalRecord::Create { group, replica, creation: Bytes::from_static(b"creation") },
        WalRecord::Entry(entry.clone()),
        WalRecord::HardState { group, replica, term: Term(0x44), vote: ReplicaId(0x55), commit: LogIndex(0x66) },
        WalRecord::Fill(EntryRecord { kind: EntryKind::ConfChange, context: Bytes::new(), ..entry.clone() }),
        WalRecord::Entry(EntryRecord { kind: EntryKind::Normal, data: Bytes::new(), ..entry }),
        WalRecord::Switch { group, replica, state: Bytes::from_static(b"state") },
        WalRecord::Quarantine { group, replica, index: LogIndex(0x77), build: Bytes::from_static(b"build") },
        WalRecord::CheckpointDone { checkpoint: Bytes::from_static(b"checkpoint") },
        WalRecord::Destroy { group, replica },
    ]
}

#[test]
fn the_wal_matches_golden_bytes() {
    let mut machine = Machine::new(1);
    let mut process = machine.start_and_check().unwrap();
    machine.append(&mut process, records());
    machine.settle(&mut process).unwrap();
    // Three blocks: the first write after startup, the write with the records, and the empty sync mark.
    let file = machine.disk.content(FileName::Wal(FileSequence(1)));
    let (blocks, rest) = file.split_at(3 * 4096);
    assert!(rest.iter().all(|byte| *byte == 0));
    let mut written = String::new();
    for (block, bytes) in blocks.chunks(4096).enumerate() {
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        written += &format!("block {block}\n");
        for line in bytes[..used].chunks(16) {
            written += &line.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" ");
            written += "\n";
        }
    }
    assert_eq!(written, include_str!("wal-v1.hex"), "the format of version 1 never changes:\n{written}");
    machine.start_and_check().unwrap();
}

#[test]
fn a_trim_record_encodes_as_its_kind_and_four_numbers() {
    let record = WalRecord::Trim { group: GroupId(1), replica: ReplicaId(2), before: Offset(0x0304), position: 5 };
    let mut bytes = Vec::new();
    Item::of(&record, 0).encode(&mut bytes);
    assert_eq!(bytes, [&[9, 1][..], &[0; 7], &[2], &[0; 7], &[4, 3], &[0; 6], &[5], &[0; 7]].concat());
}

#[test]
fn an_unknown_kind_stops_recovery() {
    let mut machine = Machine::new(2);
    let mut process = machine.start_and_check().unwrap();
    machine.append(&mut process, vec![WalRecord::Destroy { group: GroupId(1), replica: ReplicaId(2) }]);
    machine.settle(&mut process).unwrap();
    // Rewrite the record with an unknown kind and valid checksums.
    let name = FileName::Wal(FileSequence(1));
    let mut bytes = machine.disk.content(name).to_vec();
    bytes.truncate(8192);
    let (mut header, _) = Header::decode(&bytes[4096..], CONFIG.key).unwrap();
    let directory = 4096 + HEADER_BYTES..4096 + HEADER_BYTES + header.directory.length as usize;
    bytes[directory.start] = 200;
    header.directory.crc = crc32c::crc32c(&bytes[directory]);
    bytes[4096..4096 + HEADER_BYTES].copy_from_slice(&header.encode().0);
    bytes.resize(machine.disk.content(name).len(), 0);
    machine.disk.put(name, bytes);
    match machine.start() {
        Err(End::Exit(Exit::Refused(message))) => {
            assert!(message.contains("record kind 200") && message.contains("byte 4224"), "{message}");
        }
        _ => panic!("an unknown record was passed over"),
    }
}

#[test]
fn an_unknown_version_stops_recovery() {
    let mut machine = Machine::new(3);
    let mut process = machine.start_and_check().unwrap();
    machine.work(&mut process, 5).unwrap();
    machine.settle(&mut process).unwrap();
    let name = FileName::Wal(FileSequence(1));
    let mut bytes = machine.disk.content(name).to_vec();
    bytes[8] = 2;
    let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[..12]), &bytes[16..HEADER_BYTES]);
    bytes[12..16].copy_from_slice(&crc.to_le_bytes());
    assert_eq!(Header::decode(&bytes, CONFIG.key), Err(HeaderError::Version(2)));
    assert_eq!(Header::decode(&bytes, WalKey(1)), Err(HeaderError::Foreign));
    machine.disk.put(name, bytes);
    match machine.start() {
        Err(End::Exit(Exit::Refused(message))) => assert!(message.contains("version 2"), "{message}"),
        _ => panic!("an unknown version was passed over"),
    }
}

/// Regression: a forged header with valid checksums overflowed a counter in `kauri log verify`.
#[test]
fn a_header_with_a_huge_number_is_rejected() {
    let mut machine = Machine::new(1);
    let mut process = machine.start_and_check().unwrap();
    machine.append(&mut process, records());
    machine.settle(&mut process).unwrap();
    let file = machine.disk.content(FileName::Wal(FileSequence(1)));
    let key = WalKey(u64::from_le_bytes(file[16..24].try_into().unwrap()));
    let (header, _) = Header::decode(file, key).unwrap();
    for forged in [
        Header { number: WriteNumber(u64::MAX), ..header },
        Header { synced: WriteNumber(u64::MAX), ..header },
        Header { file: FileSequence(u64::MAX), ..header },
    ] {
        assert_eq!(Header::decode(&forged.encode().0, key).unwrap_err(), HeaderError::Absent);
    }
}

#[test]
fn an_entry_crc_covers_group_index_and_term() {
    let crc = entry_crc(GroupId(1), LogIndex(2), Term(3), b"ab", b"c");
    assert_eq!(crc, entry_crc(GroupId(1), LogIndex(2), Term(3), b"ab", b"c"));
    for other in [
        entry_crc(GroupId(2), LogIndex(2), Term(3), b"ab", b"c"),
        entry_crc(GroupId(1), LogIndex(3), Term(3), b"ab", b"c"),
        entry_crc(GroupId(1), LogIndex(2), Term(4), b"ab", b"c"),
        entry_crc(GroupId(1), LogIndex(2), Term(3), b"a", b"bc"),
    ] {
        assert_ne!(crc, other);
    }
}
