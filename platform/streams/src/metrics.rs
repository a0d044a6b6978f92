//! The numbers that an instance reports.

/// The state of one instance. Records are counted when their transaction commits, so none is counted twice. Counters
/// start at zero with the instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct Metrics {
    /// Records read from input and repartition topics.
    pub processed: u64,
    /// Records that came after their grace: a window has dropped them, or a join of streams has dropped records that they
    /// might match. Unless `late_to` keeps them, they are logged as errors.
    pub late: u64,
    /// Records that were processed out of the order of time: their partition had been quiet, their timestamp was ahead
    /// of the clock, or they reached a lookup or a `sort_by_time` after newer ones. That alone drops none, but lookups,
    /// folds and timers may give other results than on a replay.
    pub stragglers: u64,
    /// Records dropped by `or_skip`, and for a null key or value.
    pub skipped: u64,
    /// Records of an inner stream-table join whose key was not in the table.
    pub unmatched: u64,
    /// Records written by `or_dead_letter`.
    pub dead_letters: u64,
    /// Transactions that committed, each with the output, state and offsets of its records.
    pub commits: u64,
    /// Transactions whose work was repeated, as after a rebalance.
    pub aborts: u64,
    /// Changelog records read to restore state.
    pub restored: u64,

    /// Tasks that are processing now.
    pub tasks: u64,
    /// Tasks that are restoring or waiting to, also those that another instance runs meanwhile.
    pub restoring_tasks: u64,
    /// Offsets that the running restores have yet to read.
    pub left_to_restore: u64,
    /// Offsets that the assigned partitions have yet to be processed; `None` until that is known. Those behind an
    /// open transaction count only for tasks that wait for watermarks.
    pub lag: Option<u64>,
    /// The least event time of the tasks that have records or timers waiting; `None` if none waits.
    pub watermark: Option<Watermark>,
    /// Why a task repeats a step; see [`Error::Retry`](crate::Error::Retry).
    pub retrying: Option<String>,
}

/// The event time that a task has reached, and the input partition that holds it there.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[non_exhaustive]
pub struct Watermark {
    /// Milliseconds since 1970; -1 before the first record.
    pub time: i64,
    /// An input of the application, never a repartition topic. Another instance may read it.
    pub topic: String,
    /// The partition's index, counted from 0.
    pub partition: i32,
    /// The application whose output is awaited there, if one of this library writes the topic. A table waits for all
    /// that write it, whose names are separated by commas.
    pub writer: Option<String>,
}

impl Metrics {
    /// Adds the record counts of a task.
    pub(crate) fn add(&mut self, counts: Counts) {
        self.processed += counts.processed;
        self.late += counts.late;
        self.stragglers += counts.stragglers;
        self.skipped += counts.skipped;
        self.unmatched += counts.unmatched;
        self.dead_letters += counts.dead_letters;
    }
}

/// What a task has counted since its last commit; see [`Metrics`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) processed: u64,
    pub(crate) late: u64,
    pub(crate) stragglers: u64,
    pub(crate) skipped: u64,
    pub(crate) unmatched: u64,
    pub(crate) dead_letters: u64,
}
