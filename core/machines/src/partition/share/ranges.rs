//! A map from offsets to values, stored as ranges.
//!
//! Invariant: ranges are not empty and do not overlap, and adjacent ones have different values.

use std::collections::BTreeMap;

use kauri_base::{
    codec::{Codec, CodecError, Decoder, Encode},
    ids::Offset,
};

record! {
    /// The offsets from `start` up to, but without, `end`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Span {
        pub start: Offset,
        pub end: Offset,
    }
}

impl Span {
    pub const ALL: Self = Self::new(Offset(0), Offset(i64::MAX));

    pub const fn new(start: Offset, end: Offset) -> Self {
        Self { start, end }
    }

    pub fn len(self) -> u64 {
        if self.is_empty() { 0 } else { self.end.0.abs_diff(self.start.0) }
    }

    pub fn is_empty(self) -> bool {
        self.end <= self.start
    }

    /// The part at and after `offset`.
    #[must_use]
    pub fn since(self, offset: Offset) -> Self {
        Self::new(self.start.max(offset), self.end)
    }

    /// The part before `offset`.
    #[must_use]
    pub fn before(self, offset: Offset) -> Self {
        Self::new(self.start, self.end.min(offset))
    }

    /// At most the first `count` offsets.
    #[must_use]
    pub fn take(self, count: u64) -> Self {
        self.before(Offset(self.start.0.saturating_add_unsigned(count)))
    }
}

/// Gives some offsets a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ranges<T> {
    /// The end and the value of each range, by its start.
    by_start: BTreeMap<Offset, (Offset, T)>,
    offsets: u64,
}

impl<T> Default for Ranges<T> {
    fn default() -> Self {
        Self { by_start: BTreeMap::new(), offsets: 0 }
    }
}

impl<T: Copy + Eq> Ranges<T> {
    /// The number of ranges.
    pub fn len(&self) -> usize {
        self.by_start.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_start.is_empty()
    }

    /// The number of offsets that have a value.
    pub fn offsets(&self) -> u64 {
        self.offsets
    }

    pub fn iter(&self) -> impl Iterator<Item = (Span, T)> {
        self.by_start.iter().map(|(start, (end, value))| (Span::new(*start, *end), *value))
    }

    /// The ranges that overlap `span`, cut to it.
    pub fn within(&self, span: Span) -> impl Iterator<Item = (Span, T)> {
        let first = self.by_start.range(..=span.start).next_back().filter(|(_, (end, _))| *end > span.start);
        self.by_start
            .range(first.map_or(span.start, |(start, _)| *start)..)
            .map(move |(start, (end, value))| (Span::new(*start, *end).since(span.start).before(span.end), *value))
            .take_while(|(part, _)| !part.is_empty())
    }

    pub fn set(&mut self, span: Span, value: T) {
        if span.is_empty() {
            return;
        }
        self.remove(span);
        self.offsets += span.len();
        let mut end = span.end;
        if let Some(&(next_end, _)) = self.by_start.get(&end).filter(|(_, next)| *next == value) {
            self.by_start.remove(&end);
            end = next_end;
        }
        match self.by_start.range_mut(..span.start).next_back() {
            Some((_, previous)) if *previous == (span.start, value) => previous.0 = end,
            _ => drop(self.by_start.insert(span.start, (end, value))),
        }
    }

    pub fn remove(&mut self, span: Span) {
        while !span.is_empty()
            && let Some((&start, &(end, value))) = self.by_start.range(..span.end).next_back()
            && end > span.start
        {
            self.offsets -= Span::new(start, end).since(span.start).before(span.end).len();
            if end > span.end {
                self.by_start.insert(span.end, (end, value));
            }
            if start < span.start {
                self.by_start.insert(start, (span.start, value));
            } else {
                self.by_start.remove(&start);
            }
        }
    }

    /// Removes and returns the ranges whose value matches.
    pub fn extract(&mut self, matches: impl Fn(T) -> bool) -> Vec<(Span, T)> {
        let found: Vec<(Span, T)> = self.iter().filter(|(_, value)| matches(*value)).collect();
        found.iter().for_each(|(span, _)| self.remove(*span));
        found
    }
}

impl<T: Codec + Copy + Eq> Codec for Ranges<T> {
    const BYTES_MIN: usize = 4;

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_count(self.len());
        self.iter().for_each(|range| range.encode(out));
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let mut ranges = Self::default();
        for (span, value) in from.read::<Vec<(Span, T)>>()? {
            if span.start < Offset(0) {
                return Err(CodecError::Value("a range of offsets"));
            }
            ranges.set(span, value);
        }
        Ok(ranges)
    }
}
