//! Retention by Kafka's rules: deletes whole segments from the front, by time and by size. The compacted file expires
//! chunk by chunk: each pass adds newer records to it, so as a whole it might never expire.

use kauri_base::ids::Offset;

use super::{
    compacted::Compacted,
    object::{Row, RowKind},
    store::{Segment, Segments},
};

/// A topic's retention limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// A segment is deleted if all its records are older than this time, in milliseconds since 1970.
    pub before: Option<i64>,
    /// A segment is deleted if the later ones hold at least this many bytes.
    pub bytes: Option<u64>,
}

/// The unit of deletion: a segment, a row of the tier, or the batches that start in one chunk of a compacted file.
struct Piece {
    next_offset: Offset,
    bytes: u64,
    /// The largest timestamp.
    last: Option<i64>,
    /// Some of its records have no timestamp. They expire by the time when they were written, not by `last`.
    has_untimed: bool,
}

impl Piece {
    /// The part of a segment from `offset` on. Its size is not overestimated, so retention keeps enough.
    fn of(segment: &Segment, offset: Offset) -> Self {
        let last = segment.max_timestamp.map(|(last, _)| last);
        Self { next_offset: segment.next_offset, bytes: *segment.bytes_from(offset).start(), last, has_untimed: false }
    }

    fn of_row(row: &Row) -> Self {
        let has_untimed = matches!(row.kind, RowKind::Page { has_untimed: true, .. });
        Self { next_offset: row.end, bytes: row.bytes, last: Some(row.max_timestamp), has_untimed }
    }
}

impl Retention {
    pub(crate) fn start_to_keep(
        self,
        segments: &Segments,
        compacted: &Compacted,
        tiered: &[Row],
        log_start: Offset,
        untimed_until: Offset,
    ) -> Offset {
        let uploaded = tiered.last().map_or(Offset(0), |row| row.end);
        let read_from = log_start.max(compacted.until()).max(uploaded);
        let compacted = compacted.chunk_summaries().map(|index_entry| Piece {
            next_offset: index_entry.next_offset,
            bytes: index_entry.bytes,
            last: Some(index_entry.max_timestamp),
            has_untimed: false,
        });
        let older = compacted.chain(tiered.iter().map(Piece::of_row)).filter(|piece| piece.next_offset > log_start);
        let segments = segments.iter().skip_while(|segment| segment.next_offset <= read_from);
        let pieces: Vec<Piece> = older.chain(segments.map(|segment| Piece::of(segment, uploaded))).collect();
        let mut bytes: u64 = pieces.iter().map(|piece| piece.bytes).sum();
        let mut start = log_start;
        for piece in pieces {
            bytes -= piece.bytes;
            start = match piece.last.filter(|last| *last >= 0) {
                _ if self.bytes.is_some_and(|most| bytes >= most) => piece.next_offset,
                Some(_) if piece.has_untimed && untimed_until < piece.next_offset => start,
                Some(last) if self.before.is_some_and(|before| last < before) => piece.next_offset,
                Some(_) => start,
                None => untimed_until.min(piece.next_offset).max(start),
            };
            if start < piece.next_offset {
                break;
            }
        }
        start
    }
}
