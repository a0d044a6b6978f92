//! Finds batches by offset or timestamp: in the tail, or else by planning a read of a segment.
//!
//! Invariant: every plan pins its segment until the caller returns it.

use kauri_base::ids::Offset;

use super::{
    read::{Goal, ReadPlan, ReadResult, Scan},
    segments::Segments,
    selection::{ReadLimits, Selection},
    tail::Tail,
};
use crate::segment::format::ReadError;

pub(crate) struct Reader<'a> {
    pub(crate) segments: &'a mut Segments,
    pub(crate) tail: &'a mut Tail,
}

impl Reader<'_> {
    pub(crate) fn search(&mut self, from: Offset, goal: Goal) -> ReadResult {
        match goal {
            Goal::Batches(allowance) => self.search_batches(from, allowance),
            Goal::Timestamp { timestamp, upper } => self.search_timestamp(from, timestamp, upper),
        }
    }

    fn search_batches(&mut self, from: Offset, allowance: ReadLimits) -> ReadResult {
        if from >= allowance.upper {
            return ReadResult::Empty;
        }
        if self.tail.first_offset().is_some_and(|first| from >= first) {
            let mut selection = Selection::new(allowance);
            self.tail.select(from, &mut selection);
            return ReadResult::Ready(selection.finish());
        }
        let number = self.segments.segment_of(from);
        let segment = &self.segments[number];
        let goal = Goal::Batches(allowance);
        if !segment.is_loaded {
            return self.plan_checksum_file(number, from, goal);
        }
        let entry = segment.index.at_or_before(segment.base, from);
        self.plan(number, entry.file_pos, 0, from, goal)
    }

    fn plan_checksum_file(&mut self, segment: usize, from: Offset, goal: Goal) -> ReadResult {
        self.segments.pin(segment);
        ReadResult::NeedsDisk(ReadPlan::of_checksum_file(&self.segments[segment], from, goal))
    }

    fn plan(&mut self, segment: usize, file_pos: u64, needed: usize, from: Offset, goal: Goal) -> ReadResult {
        match ReadPlan::new(&self.segments[segment], file_pos, needed, from, goal) {
            Some(plan) => {
                self.segments.pin(segment);
                self.segments[segment].idle_sweeps = 0;
                ReadResult::NeedsDisk(plan)
            }
            None => ReadResult::Damaged,
        }
    }

    fn search_timestamp(&mut self, from: Offset, timestamp: i64, upper: Offset) -> ReadResult {
        if from >= upper {
            return ReadResult::Empty;
        }
        let goal = Goal::Timestamp { timestamp, upper };
        let later = self.segments.iter().enumerate().skip(self.segments.segment_of(from));
        let later = later.take_while(|(_, segment)| segment.base < upper);
        let mut candidates =
            later.filter(|(_, segment)| segment.max_timestamp.is_some_and(|(most, _)| most >= timestamp));
        let candidate = candidates.find_map(|(number, segment)| {
            let entry = segment.is_loaded.then(|| segment.index.timestamp(segment.base, from, timestamp));
            // Without its index in memory, a segment is always a candidate.
            let is_index_complete = segment.marks.first_unknown().is_none();
            (!is_index_complete || entry.is_none_or(|entry| entry.is_some()))
                .then(|| (number, entry.flatten(), is_index_complete))
        });
        let Some((number, entry, is_index_complete)) = candidate else { return ReadResult::Empty };
        if !is_index_complete {
            // Some of the segment's index entries are lost.
            return ReadResult::Damaged;
        }
        let Some(entry) = entry else { return self.plan_checksum_file(number, from, goal) };
        let from = from.max(entry.offset);
        if from >= upper {
            return ReadResult::Empty;
        }
        if self.tail.first_offset().is_none_or(|first| from < first) {
            return self.plan(number, entry.file_pos, 0, from, goal);
        }
        let Some(offset) = self.tail.find_timestamp(from, upper, timestamp) else { return ReadResult::Empty };
        let mut selection = Selection::new(ReadLimits::one_batch(upper));
        self.tail.select(offset, &mut selection);
        ReadResult::Ready(selection.finish())
    }

    /// Continues a search with the result of a read.
    pub(crate) fn resume(&mut self, plan: &ReadPlan, scanned: Scan) -> Result<ReadResult, ReadError> {
        match scanned {
            Scan::Found(batches) => Ok(ReadResult::Ready(batches)),
            Scan::Checksums(found) => {
                let segment = self.segments.segment_of(plan.base);
                self.segments[segment].load_checksums(&found);
                Ok(self.search(plan.from, plan.goal))
            }
            Scan::NoMatch { next } => Ok(self.search(next, plan.goal)),
            Scan::Short { next, .. } if self.tail.first_offset().is_some_and(|first| next >= first) => {
                Ok(self.search(next, plan.goal))
            }
            Scan::Short { file_pos, needed, next } => {
                let number = self.segments.segment_of(plan.base);
                let segment = &self.segments[number];
                assert_eq!(segment.base, plan.base, "a segment is not removed during a read");
                if file_pos + needed as u64 > segment.disk_bytes {
                    return Err(plan.no_batch(file_pos).into());
                }
                Ok(self.plan(number, file_pos, needed, next, plan.goal))
            }
        }
    }
}
