//! Counts the memory copies of produced data: large batches are shared, and small ones are copied at most twice.

use std::{collections::BTreeSet, ops::Range};

use bytes::Bytes;
use kauri_protocol::{header::request_frame, messages::ProduceRequest, records::HEADER_BYTES, wire::Str};

use super::{
    client::*,
    world::{CapturedOutput, World},
};
use kauri_core::limits::BATCH_SHARED_BYTES_MIN;

fn addresses(bytes: &[u8]) -> Range<usize> {
    let range = bytes.as_ptr_range();
    range.start as usize..range.end as usize
}

fn contains(outer: &Range<usize>, inner: &Range<usize>) -> bool {
    outer.start <= inner.start && inner.end <= outer.end
}

/// The buffers that a produced batch passed through, starting with its request frame.
struct BatchBuffers {
    frame: Bytes,
    body: Range<usize>,
    /// The slices that the leader wrote to the WAL, peers and clients.
    seen: CapturedOutput,
}

/// Produces a batch and fetches it twice. The batches in `beside` pad the request and target unknown partitions.
fn produce_and_fetch(bytes: usize, beside: &[Bytes]) -> BatchBuffers {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let batch = batch_of_bytes(bytes, 0x5a);
    let parts = [batch.clone()].into_iter().chain(beside.iter().cloned());
    let parts = (0..).zip(parts).collect();
    let frame = request_frame(&produce_parts(-1, parts), 9, 1, Some(Str::from("story"))).unwrap().concat();
    let frame = Bytes::from(frame).slice(4..);
    let at = frame.windows(batch.len()).position(|window| window == batch).unwrap();
    let body = addresses(&frame[at + HEADER_BYTES..at + batch.len()]);
    let (writer, reader) = (world.connect(leader), world.connect(leader));
    world.seen = Some((leader, CapturedOutput::default()));
    world.clients.get_mut(&writer).unwrap().in_flight.push_back((1, 9));
    world.send_frame(writer, frame.clone());
    assert_eq!(only_part(world.wait::<ProduceRequest>(writer)).base_offset, 0);
    for _ in 0..2 {
        assert_eq!(values_of(&world.fetch(reader, 0)), ["Z".repeat(bytes)]);
    }
    let (_, seen) = world.seen.take().unwrap();
    BatchBuffers { frame, body, seen }
}

#[test]
fn a_batch_of_32_kib_is_never_copied() {
    let BatchBuffers { frame: _frame, body, seen } = produce_and_fetch(BATCH_SHARED_BYTES_MIN, &[]);
    for (what, slices) in [("WAL", &seen.wal), ("peers", &seen.peers), ("clients", &seen.clients)] {
        let shared = slices.iter().any(|slice| contains(&addresses(slice), &body));
        assert!(shared, "{what}: the body goes out from the frame that it came in");
        let copied = slices.iter().any(|slice| {
            !contains(&addresses(slice), &body)
                && slice.windows(1024).any(|window| window.iter().all(|byte| *byte == 0x5a))
        });
        assert!(!copied, "{what}: the body is not copied");
    }
}

#[test]
fn a_batch_of_16_kib_is_copied_once_for_the_wal_the_peers_and_all_readers() {
    let BatchBuffers { frame, seen, .. } = produce_and_fetch(16 << 10, &[]);
    let written = copies(&seen.wal);
    assert!(written.len() == 1 && written.is_disjoint(&copies([&frame])), "the frame is not kept");
    assert_eq!((copies(&seen.peers), copies(&seen.clients)), (written.clone(), written));
}

/// Returns the address of each distinct copy of a small batch's body in `slices`.
fn copies<'a>(slices: impl IntoIterator<Item = &'a Bytes>) -> BTreeSet<usize> {
    let address = |slice: &Bytes| {
        let at = slice.windows(1000).position(|window| window.iter().all(|byte| *byte == 0x5a))?;
        Some(slice.as_ptr() as usize + at)
    };
    slices.into_iter().filter_map(address).collect()
}

/// A batch that fills most of its request frame reaches the WAL without a copy. It is copied once per follower, and
/// once into the in-memory log tail, which all fetch responses share.
#[test]
fn a_small_batch_is_copied_once_for_all_readers() {
    let BatchBuffers { frame, seen, .. } = produce_and_fetch(1000, &[]);
    assert_eq!(copies(&seen.wal), copies([&frame]));
    assert_eq!(copies(&seen.peers).len(), 2, "the batch is copied once for each follower");
    let read = copies(&seen.clients);
    assert_eq!(read.len(), 1, "two responses share one copy");
    assert!(read.is_disjoint(&copies(&seen.wal)));
}

/// The batch is first copied out of a much larger frame, so that it does not keep the frame alive.
#[test]
fn a_small_batch_in_a_larger_frame_is_copied_twice_at_most() {
    let BatchBuffers { frame, seen, .. } = produce_and_fetch(1000, &[batch_of_bytes(5000, 1)]);
    let (received, written, read) = (copies([&frame]), copies(&seen.wal), copies(&seen.clients));
    assert_eq!((received.len(), written.len(), read.len()), (1, 1, 1), "two responses share one copy");
    assert!(received.is_disjoint(&written) && written.is_disjoint(&read) && received.is_disjoint(&read));
    assert_eq!(copies(&seen.peers).len(), 2, "each follower gets one copy");
}
