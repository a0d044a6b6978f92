//! Decides the conditions of a batch from the keys of a partition's last offsets (docs/design/conditional-append.md).
//!
//! Invariant: a condition holds only if the window proves it. The window never forgets a key without forgetting its
//! offset, so a batch that had a conflict has one for ever.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
};

use kauri_base::{
    codec::{self, Codec, CodecError, Decoder, Encode},
    ids::Offset,
};
use kauri_protocol::error::ErrorCode;

/// The offsets that a window covers at most. Part of the format, because all replicas must decide alike.
const WINDOW_OFFSETS: usize = 4096;

record! {
    /// Stands for a key. A collision can only cause a conflict.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub struct KeyHash(pub u64);

    /// What apply needs to know about one record of a conditional batch.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct ConditionalRecord {
        pub key: KeyHash,
        pub requires: Requirement,
    }

    /// A record's condition, after the leader has checked the partition that it names.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Requirement {
        Nothing = 0,
        KeyUnchanged(Offset) = 1,
        PartitionUnchanged(Offset) = 2,
    }
}

impl KeyHash {
    /// Of a marker, or a record without a key.
    pub(super) const NONE: Self = Self(0);

    pub(super) fn of(key: Option<&[u8]>) -> Self {
        key.map_or(Self::NONE, |key| Self(codec::hash(key)))
    }
}

/// The first condition of a batch that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unmet {
    /// The record's index in its batch.
    pub record: u32,
    /// The offset that its condition names.
    pub since: Offset,
    pub cause: UnmetCause,
}

/// What stands in the way of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnmetCause {
    KeyChanged {
        at: Offset,
    },
    /// An earlier record of the same batch has the key.
    KeyInBatch,
    PartitionChanged {
        next: Offset,
    },
    BelowWindow {
        start: Offset,
    },
    /// No conflict, but a mistake: nobody can have read that far.
    BeyondEnd {
        end: Offset,
    },
}

impl Unmet {
    pub fn code(self) -> ErrorCode {
        if let UnmetCause::BeyondEnd { .. } = self.cause {
            ErrorCode::InvalidRecord
        } else {
            ErrorCode::OffsetOutOfRange
        }
    }
}

impl fmt::Display for Unmet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the condition of record {} of the batch names offset {}, but ", self.record, self.since)?;
        match self.cause {
            UnmetCause::KeyChanged { at } => write!(f, "its key was written at offset {at}"),
            UnmetCause::KeyInBatch => write!(f, "an earlier record of the batch has its key"),
            UnmetCause::PartitionChanged { next } => write!(f, "it would get offset {next}"),
            UnmetCause::BelowWindow { start } => write!(f, "the partition knows the keys only from offset {start} on"),
            UnmetCause::BeyondEnd { end } => write!(f, "the partition ends at offset {end}"),
        }
    }
}

/// The keys of the offsets before `end`. It is void once the log ends elsewhere, so no way of appending can hide a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct KeyWindow {
    end: Offset,
    keys: VecDeque<KeyHash>,
}

impl KeyWindow {
    /// Checks a batch for a log that ends at `end`.
    pub(super) fn check(&self, end: Offset, records: &[ConditionalRecord]) -> Result<(), Unmet> {
        let start = self.start(end);
        let mut last_writes = self.last_writes(end, records);
        for (index, record) in (0..).zip(records) {
            let next = end.plus(i64::from(index));
            let last_write = last_writes.insert(record.key, Some(next)).flatten();
            let (Requirement::KeyUnchanged(since) | Requirement::PartitionUnchanged(since)) = record.requires else {
                continue;
            };
            let cause = match last_write {
                _ if since == next => continue,
                _ if since > next => UnmetCause::BeyondEnd { end },
                _ if record.requires == Requirement::PartitionUnchanged(since) => UnmetCause::PartitionChanged { next },
                Some(at) if at >= since && at >= end => UnmetCause::KeyInBatch,
                Some(at) if at >= since => UnmetCause::KeyChanged { at },
                _ if since < start => UnmetCause::BelowWindow { start },
                _ => continue,
            };
            return Err(Unmet { record: index, since, cause });
        }
        Ok(())
    }

    /// Adds the keys of a conditional batch that is stored at `base`.
    pub(super) fn extend(&mut self, base: Offset, keys: impl IntoIterator<Item = KeyHash>) {
        if self.end != base {
            *self = Self { end: base, keys: VecDeque::new() };
        }
        let offsets_max = limit!(KeyWindow, WINDOW_OFFSETS);
        for key in keys {
            if self.keys.len() >= offsets_max {
                self.keys.pop_front();
            }
            self.keys.push_back(key);
            self.end = self.end.plus(1);
        }
    }

    /// A marker changes no key. It begins no window, so that topics without conditions have none.
    pub(super) fn add_marker(&mut self, at: Offset) {
        if self.start(at) < at {
            self.extend(at, [KeyHash::NONE]);
        }
    }

    /// The first offset whose key is known, in a log that ends at `end`.
    fn start(&self, end: Offset) -> Offset {
        if self.end == end { end.plus(-(self.keys.len() as i64)) } else { end }
    }

    /// The last offset of each key that has a condition. It searches back only to the oldest of those conditions.
    fn last_writes(&self, end: Offset, records: &[ConditionalRecord]) -> BTreeMap<KeyHash, Option<Offset>> {
        let mut last_writes = BTreeMap::new();
        let mut oldest = end;
        for record in records {
            if let Requirement::KeyUnchanged(since) = record.requires {
                last_writes.insert(record.key, None);
                oldest = oldest.min(since);
            }
        }
        let offsets = oldest.max(self.start(end)).0..end.0;
        for (offset, key) in offsets.rev().zip(self.keys.iter().rev()) {
            if let Some(last_write) = last_writes.get_mut(key) {
                last_write.get_or_insert(Offset(offset));
            }
        }
        last_writes
    }
}

impl Codec for KeyWindow {
    const BYTES_MIN: usize = 12;

    fn encode(&self, out: &mut Vec<u8>) {
        self.end.encode(out);
        out.put_count(self.keys.len());
        for key in &self.keys {
            key.encode(out);
        }
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let end: Offset = from.read()?;
        let keys: Vec<KeyHash> = from.read()?;
        if keys.len() > WINDOW_OFFSETS || end.0 < keys.len() as i64 {
            return Err(CodecError::Value("the window of a partition's keys"));
        }
        Ok(Self { end, keys: keys.into() })
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn record(key: u64, since: i64) -> ConditionalRecord {
        ConditionalRecord { key: KeyHash(key), requires: Requirement::KeyUnchanged(Offset(since)) }
    }

    #[test]
    fn the_window_covers_4096_offsets_and_is_void_after_any_other_append() {
        let mut window = KeyWindow::default();
        window.extend(Offset(0), (1..5000).map(KeyHash));
        window.add_marker(Offset(4999));
        let cause = |end, since| window.check(Offset(end), &[record(1, since)]).err().map(|unmet| unmet.cause);
        assert_eq!(cause(5000, 904), None);
        assert_eq!(cause(5000, 903), Some(UnmetCause::BelowWindow { start: Offset(904) }));
        assert_eq!(cause(5001, 5000), Some(UnmetCause::BelowWindow { start: Offset(5001) }));
        assert_eq!(cause(5001, 5001), None);
    }

    proptest! {
        #[test]
        fn a_batch_passes_exactly_if_the_whole_history_allows_it(
            batches in vec(vec((1..6u64, 0..6usize), 1..4), 1..40),
        ) {
            let mut window = KeyWindow::default();
            let mut log: Vec<u64> = Vec::new();
            for batch in batches {
                let end = log.len();
                let mut records = Vec::new();
                let mut holds = true;
                for (key, lag) in batch {
                    let since = end.saturating_sub(lag);
                    holds &= !log[since..].contains(&key);
                    log.push(key);
                    records.push(record(key, since as i64));
                }
                prop_assert_eq!(window.check(Offset(end as i64), &records).is_ok(), holds);
                if holds {
                    window.extend(Offset(end as i64), records.iter().map(|record| record.key));
                } else {
                    log.truncate(end);
                }
            }
        }
    }
}
