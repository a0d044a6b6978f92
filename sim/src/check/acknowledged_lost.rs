//! At the end of a run, every acknowledged record can be read at its acknowledged offset.
//!
//! If a final re-read exists, even an empty one, only it counts, because a record that was read earlier may have been
//! lost since. Otherwise the earlier reads count. Histories do not model deliberate deletion of records: clients that
//! delete records use their own topics and check those themselves.
//!
//! Some client libraries infer from one response that other records are stored too, and report them as delivered. These
//! records must be in their partition, at any offset.

use std::collections::BTreeSet;

use super::Log;
use crate::{
    failure::Failure,
    history::{FINAL_READER, History, Outcome},
};

pub fn check(history: &History, log: &Log) -> Result<(), Failure> {
    let mut reads_again = history.reads().iter().filter(|read| read.consumer >= FINAL_READER).peekable();
    let again = reads_again.peek().is_some().then(|| Log::of_reads(reads_again));
    let log = again.as_ref().unwrap_or(log);
    for (send, offset) in history.acknowledged() {
        if log.at(send.partition, offset).is_none() {
            let (partition, value) = (send.partition, send.value);
            let explanation = format!("{value} was acknowledged at offset {offset} of {partition} and is not there");
            return Err(Failure::new("acknowledged_lost", explanation));
        }
    }
    let is_delivered = |outcome| outcome == Outcome::Delivered;
    let stored: BTreeSet<_> = log.records().map(|(partition, _, value)| (partition, value)).collect();
    let mut delivered = history.sends().iter().filter(|send| is_delivered(send.outcome));
    match delivered.find(|send| !stored.contains(&(send.partition, send.value))) {
        None => Ok(()),
        Some(send) => {
            let explanation = format!("{} was reported as delivered, and is not in {}", send.value, send.partition);
            Err(Failure::new("acknowledged_lost", explanation))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::story::{HistoryBuilder, P, value},
        *,
    };
    use crate::time::Instant;

    #[test]
    fn an_acknowledged_record_that_nobody_reads_is_lost() {
        HistoryBuilder::default()
            .acknowledged(1, 1, 0)
            .acknowledged(1, 2, 1)
            .read(1, 0, &[(1, 1)], 1)
            .caught_by(check, "p1-2 was acknowledged at offset 1 of partition 3 and is not there");
    }

    #[test]
    fn a_record_that_was_read_once_and_is_gone_is_lost() {
        HistoryBuilder::default()
            .acknowledged(1, 1, 0)
            .acknowledged(1, 2, 1)
            .read(1, 0, &[(1, 1), (1, 2)], 2)
            .read(FINAL_READER, 1, &[(1, 2)], 2)
            .caught_by(check, "p1-1 was acknowledged at offset 0 of partition 3 and is not there");
    }

    #[test]
    fn an_empty_final_read_means_that_all_records_are_lost() {
        HistoryBuilder::default()
            .acknowledged(1, 1, 0)
            .read(1, 0, &[(1, 1)], 1)
            .read(FINAL_READER, 0, &[], 0)
            .caught_by(check, "p1-1 was acknowledged at offset 0 of partition 3 and is not there");
    }

    #[test]
    fn a_record_reported_as_delivered_must_be_in_its_partition() {
        let mut story = HistoryBuilder::default().unknown(1, 1).acknowledged(1, 2, 1);
        let send = story.history.send(P, value(1, 3), Instant(9));
        story.history.deliver(send);
        story.clone().read(1, 0, &[(1, 3), (1, 2)], 2).passes(check);
        let lost = "p1-3 was reported as delivered, and is not in partition 3";
        story.clone().read(1, 0, &[(1, 1), (1, 2)], 2).caught_by(check, lost);
        story.history.delete(P);
        story.read(1, 0, &[], 0).passes(check);
    }

    #[test]
    fn earlier_reads_count_without_a_final_read() {
        HistoryBuilder::default().acknowledged(1, 1, 0).read(1, 0, &[(1, 1)], 1).read(2, 0, &[], 1).passes(check);
    }

    #[test]
    fn a_final_read_may_be_empty_at_first_or_if_nothing_was_acknowledged() {
        let story = HistoryBuilder::default().acknowledged(1, 1, 0).read(FINAL_READER, 0, &[], 1);
        story.read(FINAL_READER, 0, &[(1, 1)], 1).passes(check);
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
}
