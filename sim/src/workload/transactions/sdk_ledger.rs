//! Checks the results and records that the SDK returns to the [simulated applications](super::sdk).
//!
//! Invariants:
//! - A record is in the input topic at most once. It is present if its send, a later flush or closing the producer
//!   succeeded, and absent if its send error says that it was not written.
//! - The worker never gets a record before it has processed all earlier ones.
//! - The output has the records of each input partition once and in their order.
//! - The queue delivers each record until a taker has done it or it is a dead letter, and makes no further attempt
//!   after a confirmed accept or reject. Only a record that was rejected or is out of attempts is a dead letter.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use kauri_client::{Delivered, Record, Result};

use crate::history::History;

/// Partitions of the input topic.
pub(super) const INPUTS: usize = 3;

/// The queue's `share.delivery.count.limit`.
pub(super) const ATTEMPTS_MAX: u16 = 4;

/// A partition of the input, and an offset.
type Position = (i32, i64);

#[derive(Default)]
pub(super) struct Ledger {
    /// Whether a majority of the clocks may jump far enough to expire offsets, which permits duplicate copies.
    pub(super) may_expire: bool,
    pub(super) has_topics: bool,
    pub(super) is_healing: bool,
    /// The writer has ended.
    pub(super) is_written: bool,
    next_number: u64,
    /// The partition and offset of a record by its number; `None` if it was not written.
    positions: BTreeMap<u64, Option<(i32, i64)>>,
    processed_numbers: BTreeSet<u64>,
    /// Records that must be in the input, and are not processed yet.
    missing: BTreeSet<u64>,
    /// Per input partition, the offset after the last processed record, and after the last one copied to the output.
    processed: [i64; INPUTS],
    copied: [i64; INPUTS],
    has_queue: bool,
    /// The jobs that were done or have a dead letter.
    finished_jobs: BTreeSet<Position>,
    /// The attempt whose accept or reject was confirmed.
    confirmed_jobs: BTreeMap<Position, u16>,
    /// Pending messages for the history, each with whether faults explain it.
    reports: Vec<(bool, String)>,
    last_report: String,
}

impl Ledger {
    pub(super) fn new(may_expire: bool, has_queue: bool) -> Self {
        Self { may_expire, has_queue, ..Self::default() }
    }

    pub(super) fn next_number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number
    }

    pub(super) fn sent(&mut self, number: u64, result: &Result<Delivered>) {
        match result {
            Ok(delivered) => {
                self.flushed([number]);
                delivered
                    .offset
                    .into_iter()
                    .for_each(|offset| self.record_position(number, Some((delivered.partition, offset))));
            }
            Err(error) if error.may_have_succeeded() => {}
            Err(_) => self.record_position(number, None),
        }
    }

    pub(super) fn flushed(&mut self, numbers: impl IntoIterator<Item = u64>) {
        self.missing.extend(numbers.into_iter().filter(|number| !self.processed_numbers.contains(number)));
    }

    pub(super) fn process(&mut self, record: &Record) {
        let Ok(number) = record.bytes().try_into().map(u64::from_be_bytes) else {
            return self.report(false, format!("the input has {record:?}"));
        };
        self.record_position(number, Some((record.partition, record.offset)));
        self.missing.remove(&number);
        self.processed_numbers.insert(number);
        let next = self.processed[record.partition as usize];
        if record.offset > next {
            let Record { offset, partition, .. } = record;
            self.report(
                false,
                format!("the worker gets offset {offset} of input {partition}, and {next} is not processed"),
            );
        }
        self.processed[record.partition as usize] = next.max(record.offset + 1);
    }

    pub(super) fn read_copy(&mut self, record: &Record) {
        let (Some(&[input]), Ok(offset)) = (record.key.as_deref(), record.bytes().try_into().map(i64::from_be_bytes))
        else {
            return self.report(false, format!("the output has {record:?}"));
        };
        let next = self.copied[usize::from(input)];
        if offset > next || offset < next && !self.may_expire {
            let at = record.offset;
            self.report(
                false,
                format!("the output has offset {offset} of input {input} at {at}, where {next} is next"),
            );
        }
        self.copied[usize::from(input)] = next.max(offset + 1);
    }

    /// An earlier attempt may reach its taker late, so only a later one is wrong.
    pub(super) fn take_job(&mut self, position: Position, attempt: u16) {
        let last = self.confirmed_jobs.get(&position).copied().unwrap_or(ATTEMPTS_MAX);
        if !(1..=last).contains(&attempt) {
            self.report(false, format!("job {position:?} has attempt {attempt}, and {last} was its last one"));
        }
    }

    /// Returns whether the job is done, and not rejected.
    pub(super) fn finish_job(&mut self, position: Position) -> bool {
        if !is_rejected(position) {
            self.finished_jobs.insert(position);
        }
        !is_rejected(position)
    }

    pub(super) fn confirm_job(&mut self, position: Position, attempt: u16) {
        self.confirmed_jobs.insert(position, attempt);
    }

    pub(super) fn read_dead_letter(&mut self, letter: &Record) {
        let number = |name| str::from_utf8(&letter.header(&format!("__dlq.errors.{name}"))?).ok()?.parse::<i32>().ok();
        let (Some(partition), Some(offset), Some(attempts)) =
            (number("partition"), number("offset"), number("delivery.count"))
        else {
            return self.report(false, format!("a dead letter lacks headers: {letter:?}"));
        };
        let position = (partition, offset.into());
        self.finished_jobs.insert(position);
        if !is_rejected(position)
            && (attempts != i32::from(ATTEMPTS_MAX) || self.confirmed_jobs.contains_key(&position))
        {
            let accepted = self.confirmed_jobs.get(&position).copied();
            self.report(false, format!("job {position:?} is dead after {attempts} attempts; accepted: {accepted:?}"));
        }
    }

    /// The first record that the worker has seen and the queue has not finished.
    fn unfinished_job(&self) -> Option<Position> {
        let positions = (0..).zip(self.processed).flat_map(|(input, end)| (0..end).map(move |offset| (input, offset)));
        positions.take_while(|_| self.has_queue).find(|position| !self.finished_jobs.contains(position))
    }

    pub(super) fn report(&mut self, is_explained: bool, context: String) {
        self.reports.push((is_explained, context));
    }

    pub(super) fn flush_reports(&mut self, name: &str, history: &mut History) {
        for (is_explained, context) in self.reports.drain(..) {
            match is_explained {
                true => history.note(|| format!("{name}: {context}")),
                false => history.refuse(format!("{name}: {context}")),
            }
            self.last_report = context;
        }
    }

    /// Whether everything that was written is processed, copied and finished as a job.
    pub(super) fn is_complete(&self) -> bool {
        let is_copied = self.processed.iter().zip(self.copied).all(|(processed, copied)| copied >= *processed);
        self.is_written && self.missing.is_empty() && is_copied && self.unfinished_job().is_none()
    }

    fn record_position(&mut self, number: u64, position: Option<(i32, i64)>) {
        if let Some(known) = self.positions.insert(number, position).filter(|known| *known != position) {
            self.report(
                false,
                format!("record {number} has the partition and offset {known:?}, and also {position:?}"),
            );
        }
    }
}

/// Whether takers reject this job.
fn is_rejected((_, offset): Position) -> bool {
    offset % 16 == 5
}

impl fmt::Display for Ledger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { is_written, missing, processed, copied, last_report, .. } = self;
        let (writer, missing) = (if *is_written { "has ended" } else { "goes on" }, missing.len());
        write!(f, "the writer {writer}; {missing} written records are not processed; ")?;
        self.unfinished_job().map_or(Ok(()), |position| write!(f, "job {position:?} is not finished; "))?;
        write!(f, "{processed:?} are processed and {copied:?} copied; the last error was {last_report:?}")
    }
}
