//! At the end of a run, every acknowledged record can be read at its acknowledged offset.
//!
//! If a final re-read exists, even an empty one, only it counts, because a record that was read earlier may have been
//! lost since. Otherwise the earlier reads count. Histories do not model deliberate deletion of records: clients that
//! delete records use their own topics and check those themselves.
//!
//! Some client libraries infer from one response that other records are stored too, and report them as delivered. These
//! records must be in their partition, at any offset.
//!
//! If some client is stuck, each partition is judged as far as it was re-read. [`unread`] names the rest.

use std::collections::{BTreeMap, BTreeSet};

use super::Log;
use crate::{
    failure::Failure,
    history::{FINAL_READER, History, Outcome, Partition, Read, Send},
    time::Span,
};

/// For how long a follower or a deposed leader may name an old high watermark after the chaos.
const STALE_MAX: Span = Span::seconds(10);

/// Checks a run in which all clients have finished.
pub fn check(history: &History, log: &Log) -> Result<(), Failure> {
    let again = final_reads(history).next().is_some().then(|| Log::of_reads(final_reads(history)));
    missing(history, again.as_ref().unwrap_or(log)).next().map_or(Ok(()), |send| Err(lost(send)))
}

/// Checks the records that the final readers have passed, or that lie beyond the end of their partition.
pub fn check_reread(history: &History) -> Result<(), Failure> {
    let log = Log::of_reads(final_reads(history));
    let is_lost = |send: &&Send| {
        let read = log.end(send.partition);
        let reached = history.reached_end(send.partition).filter(|reached| reached.end >= read);
        if let Outcome::Acknowledged { offset, at } = send.outcome {
            offset < read || reached.is_some_and(|reached| reached.until >= reached.since.max(at) + STALE_MAX)
        } else {
            reached.is_some_and(|reached| reached.end >= history.acknowledged_end(send.partition))
        }
    };
    missing(history, &log).find(is_lost).map_or(Ok(()), |send| Err(lost(send)))
}

/// How many acknowledged records of each partition no final reader has seen.
pub fn unread(history: &History) -> BTreeMap<Partition, usize> {
    let mut counts = BTreeMap::new();
    for send in missing(history, &Log::of_reads(final_reads(history))) {
        *counts.entry(send.partition).or_default() += 1;
    }
    counts
}

fn final_reads(history: &History) -> impl Iterator<Item = &Read> {
    history.reads().iter().filter(|read| read.consumer >= FINAL_READER)
}

/// The acknowledged and delivered records that `log` lacks.
fn missing<'a>(history: &'a History, log: &Log) -> impl Iterator<Item = &'a Send> {
    let stored: BTreeSet<_> = log.records().map(|(partition, _, value)| (partition, value)).collect();
    history.sends().iter().filter(move |send| match send.outcome {
        Outcome::Acknowledged { offset, .. } => log.at(send.partition, offset).is_none(),
        Outcome::Delivered => !stored.contains(&(send.partition, send.value)),
        Outcome::Unknown | Outcome::Deleted | Outcome::Failed { .. } => false,
    })
}

fn lost(Send { partition, value, outcome, .. }: &Send) -> Failure {
    let explanation = if let Outcome::Acknowledged { offset, .. } = outcome {
        format!("{value} was acknowledged at offset {offset} of {partition} and is not there")
    } else {
        format!("{value} was reported as delivered, and is not in {partition}")
    };
    Failure::new("acknowledged_lost", explanation)
}

#[cfg(test)]
mod tests {
    use kauri_core::ids::Offset;

    use super::{
        super::fixtures::{HistoryBuilder, P, value},
        *,
    };
    use crate::time::Instant;

    #[test]
    fn an_acknowledged_record_that_nobody_reads_is_lost() {
        HistoryBuilder::default()
            .acknowledged(1, 1, 0)
            .acknowledged(1, 2, 1)
            .read(1, 0, &[(1, 1)], 1)
            .caught_by(check, "p1-2 was acknowledged at offset 1 of partition #3 and is not there");
    }

    #[test]
    fn a_record_that_was_read_once_and_is_gone_is_lost() {
        HistoryBuilder::default()
            .acknowledged(1, 1, 0)
            .acknowledged(1, 2, 1)
            .read(1, 0, &[(1, 1), (1, 2)], 2)
            .read(FINAL_READER, 1, &[(1, 2)], 2)
            .caught_by(check, "p1-1 was acknowledged at offset 0 of partition #3 and is not there");
    }

    #[test]
    fn an_empty_final_read_means_that_all_records_are_lost() {
        HistoryBuilder::default()
            .acknowledged(1, 1, 0)
            .read(1, 0, &[(1, 1)], 1)
            .read(FINAL_READER, 0, &[], 0)
            .caught_by(check, "p1-1 was acknowledged at offset 0 of partition #3 and is not there");
    }

    #[test]
    fn a_record_reported_as_delivered_must_be_in_its_partition() {
        let mut builder = HistoryBuilder::default().unknown(1, 1).acknowledged(1, 2, 1);
        let send = builder.history.send(P, value(1, 3), Instant(9));
        builder.history.deliver(send);
        builder.clone().read(1, 0, &[(1, 3), (1, 2)], 2).passes(check);
        let lost = "p1-3 was reported as delivered, and is not in partition #3";
        builder.clone().read(1, 0, &[(1, 1), (1, 2)], 2).caught_by(check, lost);
        builder.history.delete(P);
        builder.read(1, 0, &[], 0).passes(check);
    }

    #[test]
    fn earlier_reads_count_without_a_final_read() {
        HistoryBuilder::default().acknowledged(1, 1, 0).read(1, 0, &[(1, 1)], 1).read(2, 0, &[], 1).passes(check);
    }

    #[test]
    fn a_final_read_may_be_empty_at_first_or_if_nothing_was_acknowledged() {
        let builder = HistoryBuilder::default().acknowledged(1, 1, 0).read(FINAL_READER, 0, &[], 1);
        builder.read(FINAL_READER, 0, &[(1, 1)], 1).passes(check);
        HistoryBuilder::default().unknown(1, 1).read(1, 0, &[(1, 1)], 1).read(FINAL_READER, 0, &[], 1).passes(check);
    }

    #[test]
    fn unacknowledged_records_may_be_present_or_absent() {
        HistoryBuilder::default()
            .acknowledged(1, 1, 0)
            .unknown(1, 2)
            .unknown(1, 3)
            .failed(1, 4)
            .read(1, 0, &[(1, 1), (1, 3)], 2)
            .passes(check);
    }

    #[test]
    fn an_unfinished_final_read_is_checked_up_to_its_position() {
        let builder = HistoryBuilder::default().acknowledged(1, 1, 0).acknowledged(1, 2, 1);
        assert!(check_reread(&builder.clone().read(FINAL_READER, 1, &[(1, 2)], 2).history).is_err());

        let mut history = builder.read(FINAL_READER, 0, &[(1, 1)], 1).history;
        history.reach_end(P, Offset(1), Instant(9));
        assert_eq!((check_reread(&history), unread(&history)), (Ok(()), [(P, 1)].into()), "end offsets may be stale");
        history.reach_end(P, Offset(1), Instant(9) + STALE_MAX);
        assert!(check_reread(&history).is_err());
    }
}
