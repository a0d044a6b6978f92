//! Which part of a log retention deletes, by Kafka's rules: whole segments from the front, by time and by size. Compacted data
//! expires chunk by chunk, because each pass rewrites its file, and the newest record says nothing about the age of the others.

use kauri_base::ids::Offset;

use super::{PartitionLog, file::Segment};

/// What a topic keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// A segment without a younger record goes. Milliseconds since 1970.
    pub before: Option<i64>,
    /// A segment goes if the others hold at least so many bytes.
    pub bytes: Option<u64>,
}

/// What goes as a whole: a segment, or what begins in one chunk of a compacted file.
struct Piece {
    next_offset: Offset,
    bytes: u64,
    /// The largest timestamp.
    last: Option<i64>,
}

impl Piece {
    fn of(segment: &Segment) -> Self {
        let last = segment.max_timestamp.map(|(last, _)| last);
        Self { next_offset: segment.next_offset, bytes: segment.bytes, last }
    }
}

impl PartitionLog {
    /// Where the log may start if no more is kept than this: at a segment, or at its end, never before where it starts now.
    pub fn start_to_keep(&self, retention: Retention) -> Offset {
        let compacted = self.compacted.stretches().map(|stretch| Piece {
            next_offset: stretch.next_offset,
            bytes: stretch.bytes,
            last: Some(stretch.max_timestamp),
        });
        let compacted = compacted.filter(|piece| piece.next_offset > self.log_start);
        let read_from = self.log_start.max(self.compacted.until());
        let segments = self.segments.iter().skip_while(|segment| segment.next_offset <= read_from);
        let pieces: Vec<Piece> = compacted.chain(segments.map(Piece::of)).collect();
        let mut bytes: u64 = pieces.iter().map(|piece| piece.bytes).sum();
        let mut may_go = |piece: &&Piece| {
            // Nobody knows how old records are that have no timestamp.
            let is_old = piece.last.filter(|last| *last >= 0).zip(retention.before);
            let is_old = is_old.is_some_and(|(last, before)| last < before);
            let rest = bytes - piece.bytes;
            let is_too_much = retention.bytes.is_some_and(|most| rest >= most);
            bytes = rest;
            is_old || is_too_much
        };
        let last = pieces.iter().take_while(|piece| may_go(piece)).last();
        last.map_or(self.log_start, |piece| piece.next_offset)
    }
}
