//! When records without a timestamp were written, so that they can expire.
//!
//! Kafka takes the modification time of the segment file. That differs between replicas and changes with every move, so
//! the partition's state keeps a few (offset, time) *marks* instead.
//!
//! Invariant: all records below a mark's offset were written by its time. Dropping a mark only makes them look younger.

use kauri_base::{ids::Offset, time::Wall};

/// With this many marks, a record's age is underestimated by at most about 1/15 of the log's time span.
const MARKS_MAX: usize = 32;

record! {
    /// Marks with ascending offsets and times.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct WriteTimes(Vec<(Offset, Wall)>) where Self::check;
}

impl WriteTimes {
    /// The offset below which all records are known to have been written before `time`.
    pub fn written_before(&self, time: Wall) -> Offset {
        self.0.iter().rfind(|(_, at)| *at < time).map_or(Offset(0), |(end, _)| *end)
    }

    /// Records that all offsets below `end` were written by `at`.
    pub(super) fn mark(&mut self, end: Offset, at: Wall) {
        let marks = &mut self.0;
        match marks.last_mut() {
            Some(last) if last.0 == end => {}
            Some(last) if at <= last.1 => last.0 = end,
            _ => marks.push((end, at)),
        }
        if marks.len() > MARKS_MAX {
            let gap_without = |index: &usize| marks[index + 1].1.0.saturating_sub(marks[index - 1].1.0);
            let index = (1..MARKS_MAX).min_by_key(gap_without).expect("MARKS_MAX is above 1");
            marks.remove(index);
        }
    }

    pub(super) fn forget_before(&mut self, log_start: Offset) {
        self.0.retain(|(end, _)| *end > log_start);
    }

    fn check(&self) -> Result<(), &'static str> {
        let is_valid = self.0.len() <= MARKS_MAX && self.0.is_sorted_by(|one, next| one.0 < next.0 && one.1 < next.1);
        if is_valid { Ok(()) } else { Err("the write times of a partition") }
    }
}

#[cfg(test)]
mod tests {
    use kauri_base::codec::Codec;

    use super::*;

    #[test]
    fn steady_writes_expire_never_early_and_only_a_little_late() {
        let (mut times, mut log_start) = (WriteTimes::default(), Offset(0));
        // The record at offset n is written at time n, and is kept for 1,000 ms.
        for now in 0..10_000 {
            times.mark(Offset(now + 1), Wall(now));
            log_start = log_start.max(times.written_before(Wall(now - 1000)));
            times.forget_before(log_start);
            assert!((now - 1080..=(now - 1000).max(0)).contains(&log_start.0), "{log_start:?} at {now}");
        }
        times.mark(Offset(20_000), Wall(0));
        assert!(times.written_before(Wall(9999)) < Offset(10_000), "a clock that steps back ages no record");
        assert_eq!(WriteTimes::from_bytes(&times.to_bytes()), Ok(times));
    }
}
