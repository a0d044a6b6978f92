//! Chunks of which nobody has the beginning any more, because it held deleted records.
//!
//! Segments end at different places on different replicas, so one of them may still hold what all others let go of, in
//! one chunk with records that are needed. If that chunk is damaged nobody can tell what it was, and without it the rest
//! cannot be verified. So something else takes the place of what is deleted: a batch without records, as long as all that
//! it stands for, with four bytes that give the chunk the checksum it had.
//!
//! Invariant: nothing is replaced that a reader or the state machine may come to, and no checksum of a chunk or of the log
//! ever changes. What was replaced is no batch that another replica could verify, so none gets it: its log begins behind.

use bytes::Bytes;
use kauri_base::ids::Offset;
use kauri_protocol::records::{Attributes, BatchHeader, BatchView, HEADER_BYTES, NO_PRODUCER};

use super::{Batches, PartitionLog, batch, file::CHUNK, repair::Want};

/// So many bytes give any others whatever checksum is wanted.
const FREE_BYTES: usize = 4;
/// Where a batch header has bytes that mean nothing without records: the base timestamp.
const FREE_IN_HEADER: usize = 27;

/// What another replica gets of batches that were read for it.
#[derive(Debug, PartialEq, Eq)]
pub enum Kept {
    /// Those before the first one that was replaced.
    Batches(Vec<Bytes>),
    /// The first ones were replaced: its log is to begin behind them, at this offset and after so many bytes of the partition.
    Begins(Offset, u64),
}

impl PartitionLog {
    /// What another replica can verify of batches that [`PartitionLog::read_kept`] led to.
    pub fn without_replaced(&self, batches: Batches) -> Kept {
        let needed_from = self.needed_from();
        let (Some(place), [bytes]) = (batches.place, &batches.slices[..]) else { return Kept::Batches(batches.slices) };
        let is_replaced = |(at, header): &(usize, batch::BatchHeader)| {
            let view = || BatchView::new(bytes.slice(*at..at + header.bytes));
            header.next_offset <= needed_from && view().and_then(|view| view.validate_crc()).is_err()
        };
        let all = || batch::batches(bytes).map_while(Result::ok);
        if let Some((at, last)) = all().take_while(is_replaced).last() {
            let segment = &self.segments[self.segment_of(last.base_offset)];
            return Kept::Begins(last.next_offset, (segment.start + place + (at + last.bytes) as u64).0);
        }
        let end = all().find(is_replaced).map_or(bytes.len(), |(at, _)| at);
        Kept::Batches(vec![bytes.slice(..end)])
    }

    /// What takes the place of the first bytes that are wanted, up to the first that may be needed; `None` if they are. What
    /// follows in the chunk has to come from another replica. `begin`: where the log of one begins that let go of them.
    pub fn replace_deleted(&self, want: &mut Want, begin: Option<(Offset, u64)>) -> Option<Bytes> {
        let number = self.segment_at(want.position)?;
        let segment = Some(&self.segments[number]).filter(|segment| segment.known)?;
        let chunk = want.chunks.start;
        if want.chunks.len() != 1 || !segment.marks.knows_checksum(chunk) {
            return None;
        }
        let place_of = |place: u32| (segment.start + u64::from(place)).0;
        let behind = segment.index.stretch_from(chunk + 1);
        let behind = behind.map(|next| (segment.base.plus(next.offset_delta), place_of(next.place)));
        let is_deleted = |(offset, position): &(Offset, u64)| {
            *offset <= self.needed_from() && *position > want.position && *position <= segment.end().0
        };
        let (next_offset, next_position) = behind.filter(is_deleted).or(begin.filter(is_deleted))?;

        let bytes = usize::try_from(next_position - want.position).unwrap_or(usize::MAX).min(want.bytes);
        let mut replaced = vec![0; bytes];
        let first = segment.index.of_chunk(chunk);
        let first = first.map(|first| (first, (u64::from(first.place) % CHUNK) as usize)).filter(|(_, at)| *at < bytes);
        if let Some((first, at)) = first {
            let base = segment.base.plus(first.offset_delta);
            // Where another replica's log begins is what that one says.
            let offsets = u32::try_from(next_offset.0.checked_sub(base.0)?).ok().filter(|offsets| *offsets > 0)?;
            let batch_bytes = usize::try_from(next_position - place_of(first.place)).expect("inside a segment");
            if batch_bytes < HEADER_BYTES {
                return None;
            }
            let header = BatchHeader {
                base_offset: base.0,
                batch_bytes,
                partition_leader_epoch: 0,
                checksum: 0,
                attributes: Attributes(0),
                last_offset_delta: i32::try_from(offsets - 1).ok()?,
                base_timestamp: 0,
                max_timestamp: first.max_timestamp,
                producer: NO_PRODUCER,
                record_count: 0,
            };
            // It may end in the next chunk, which still has the end of the one that was here.
            let length = HEADER_BYTES.min(bytes - at);
            replaced[at..at + length].copy_from_slice(&header.encode()[..length]);
        }
        // What lies before the first batch is the end of one that is deleted, too.
        let header_at = first.map_or(bytes, |(_, at)| at);
        let free = if header_at >= FREE_BYTES { 0 } else { header_at + FREE_IN_HEADER };

        // The next write brings back what stood in the last block.
        let edge = self.writeback.edge();
        let grows = want.position + want.bytes as u64 == self.writeback.synced().0;
        let edge_at = if grows { want.bytes - edge.len() } else { want.bytes };
        let is_cut = header_at < edge_at && edge_at < header_at + HEADER_BYTES && edge_at < bytes;
        if is_cut || free + FREE_BYTES > edge_at.min(bytes) {
            return None;
        }
        if edge_at < bytes {
            replaced[edge_at..].copy_from_slice(&edge[..bytes - edge_at]);
        }

        let own = want.copies.first().map_or(&[][..], |own| &own[..]);
        if let Some(rest) = own.get(bytes..want.bytes).or((bytes == want.bytes).then_some(&[])) {
            want.witnesses = vec![[&replaced, rest].concat().into()];
        }
        want.free = Some(free);
        Some(replaced.into())
    }
}

/// The same bytes, but for the [`FREE_BYTES`] at `free`, which give them this checksum.
pub(super) fn with_checksum(bytes: &Bytes, free: usize, wanted: u32) -> Bytes {
    let mut bytes = bytes.to_vec();
    let found = crc32c::crc32c(&bytes);
    // What each bit changes in the checksum, by the highest bit of the change. Together they can change it to anything.
    let mut changes = [(0u32, 0u32); 32];
    for bit in 0..32 {
        let place = free + bit / 8;
        bytes[place] ^= 1 << (bit % 8);
        let (mut change, mut bits) = (crc32c::crc32c(&bytes) ^ found, 1 << bit);
        bytes[place] ^= 1 << (bit % 8);
        while change != 0 {
            let known = &mut changes[change.leading_zeros() as usize];
            if known.0 == 0 {
                *known = (change, bits);
                break;
            }
            (change, bits) = (change ^ known.0, bits ^ known.1);
        }
    }
    let (mut missing, mut bits) = (found ^ wanted, 0u32);
    while missing != 0 {
        let known = changes[missing.leading_zeros() as usize];
        assert_ne!(known.0, 0, "no two values of four bytes lead to the same checksum");
        (missing, bits) = (missing ^ known.0, bits ^ known.1);
    }
    for (byte, change) in bytes[free..free + FREE_BYTES].iter_mut().zip(bits.to_le_bytes()) {
        *byte ^= change;
    }
    bytes.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn four_bytes_give_any_checksum() {
        let bytes = Bytes::from((0..70_000u32).map(|n| (n * 7) as u8).collect::<Vec<_>>());
        for (free, wanted) in [(0, 0), (27, 0xdead_beef), (69_996, u32::MAX), (1_000, crc32c::crc32c(&bytes))] {
            let made = with_checksum(&bytes, free, wanted);
            assert_eq!(crc32c::crc32c(&made), wanted);
            assert_eq!((&made[..free], &made[free + 4..]), (&bytes[..free], &bytes[free + 4..]));
        }
    }
}
