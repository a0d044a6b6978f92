//! Imports, from the leader's checks through apply into a log.
//!
//! The input is the log start offset (8 bytes), then batches. They are imported one by one, then all at once.
#![no_main]

use bytes::Bytes;
use kauri_core::{
    command::{ApplyOutput, CommandHeader, Entry, ImportTag, StateMachine},
    ids::{GroupId, ImageVersion, LeaderEpoch, LogIndex, Offset, ReplicaId, Term},
    log::segment::{LogSettings, PartitionLog, Read, ReadResult},
    metadata::topic::MirrorState,
    partition::{ApplyConfig, PartitionCommand, PartitionState, check_import, validate_import},
    time::{Monotonic, Wall},
};
use kauri_protocol::records::{BatchView, Batches, CHECKSUM_START};
use libfuzzer_sys::fuzz_target;

const TERM: Term = Term(100_000);

fuzz_target!(|input: &[u8]| {
    let Some((log_start, records)) = input.split_first_chunk() else { return };
    let log_start = Offset(i64::from_be_bytes(*log_start));
    let sealed = Batches::new(Bytes::copy_from_slice(records)).flatten().map(|batch| {
        let mut bytes = batch.bytes().to_vec();
        let checksum = crc32c::crc32c(&bytes[CHECKSUM_START..]);
        bytes[CHECKSUM_START - 4..CHECKSUM_START].copy_from_slice(&checksum.to_be_bytes());
        Bytes::from(bytes)
    });
    let sealed: Vec<Bytes> = sealed.collect();
    import(log_start, &sealed);
    let rest = &records[sealed.iter().map(Bytes::len).sum()..];
    import(log_start, &[[&sealed.concat(), rest].concat().into()]);
});

fn import(log_start: Offset, imports: &[Bytes]) {
    let (group, replica, start) = (GroupId(1), ReplicaId(1), Offset(0));
    let settings = LogSettings { group, replica, start, segment_bytes: 1 << 20, segment_ms: 1000, prove_chunks: 1 };
    let (mut state, mut log, mut taken) = (PartitionState::new(), PartitionLog::new(settings), Vec::new());
    let config = ApplyConfig { message_bytes_max: 0, log_append_time: false, mirror: Some(MirrorState::Mirroring) };
    apply(&mut state, &mut log, PartitionCommand::Configure { version: ImageVersion(1), config }, None);
    for records in imports {
        let tag = ImportTag { from: state.next_offset(), log_start, synced: Wall(0) };
        let checked = check_import(tag, records, LeaderEpoch::from_term(TERM));
        if checked.is_ok() && validate_import(records.clone(), &mut 0).is_ok() {
            apply(&mut state, &mut log, PartitionCommand::Import(records.clone()), Some(tag));
            taken.extend(Batches::new(records.clone()).map(|batch| batch.expect("it was checked")));
        }
    }
    let mut image = Vec::new();
    state.encode_image(&mut image);
    assert_eq!(PartitionState::restore_image(&image).as_ref(), Ok(&state));

    let (from, upper) = (state.log_start(), state.last_stable_offset());
    let (mut served, mut next) = (Vec::new(), Some(from));
    while let Some(from) = next {
        let batches = match log.read(Read { from, upper, max_bytes: usize::MAX / 2, at_least_one: true }) {
            ReadResult::Ready(batches) => batches,
            ReadResult::Empty => break,
            other => panic!("the log is in memory: {other:?}"),
        };
        served.extend(batches.slices.concat());
        next = batches.next_offset;
    }
    // A batch without records is served only if it is the last.
    taken.retain(|batch| batch.header().record_count > 0 || batch.header().next_offset() == upper.0);
    // Only the leader epoch may differ.
    let without_epoch = |batch: BatchView| batch.patched(batch.header().base_offset, 0, None).to_bytes();
    let served = Batches::new(served.into()).map(|batch| without_epoch(batch.expect("a log holds batches")));
    assert!(served.eq(taken.into_iter().filter(|batch| batch.header().next_offset() > from.0).map(without_epoch)));
}

fn apply(state: &mut PartitionState, log: &mut PartitionLog, command: PartitionCommand, import: Option<ImportTag>) {
    let header = CommandHeader { kind: command.kind(), import, ..CommandHeader::default() };
    assert_eq!(CommandHeader::decode(&header.encode()), Ok(header));
    let mut out = ApplyOutput::default();
    state.apply(&Entry { index: LogIndex(2), term: TERM, header, data: command.into_data() }, &mut out);
    out.batches.into_iter().for_each(|batch| log.append(Monotonic(0), batch).expect("the log has no files"));
    assert_eq!(log.next_offset(), state.next_offset());
    log.advance_local_start(state.local_start());
}
