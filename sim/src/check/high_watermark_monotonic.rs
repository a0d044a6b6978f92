//! A consumer never sees a partition's high watermark decrease, and reads nothing beyond it.
//!
//! A deposed leader may still serve committed records with a stale high watermark. Clients that track leader epochs
//! never return to it (KIP-320). For other clients, only responses of the same node are compared.
//!
//! A follower's high watermark is its applied offset, which may be lower after a restart. It must not exceed the
//! committed offset: [`super::list_offsets_linearizable`] compares it with the leader's.

use std::collections::BTreeMap;

use super::Log;
use crate::{
    failure::Failure,
    history::{History, Source},
};

pub fn check(history: &History, _log: &Log) -> Result<(), Failure> {
    let mut highest: BTreeMap<_, i64> = BTreeMap::new();
    for read in history.reads() {
        let Some(reported) = read.high_watermark else { continue };
        let subject = format!("consumer {} of {}", read.consumer, read.partition);
        if let Some((offset, value)) = read.records.last()
            && *offset >= reported
        {
            let explanation = format!("{subject} got {value} at offset {offset} with a high watermark of {reported}");
            return Err(Failure::new("high_watermark_monotonic", explanation).at(read.at));
        }
        // Compare with earlier responses of the same node, or of this leader epoch and older ones.
        let (node, epoch) = match read.source {
            Source::Followed => (None, 0),
            Source::Leader { epoch } => (None, epoch),
            Source::Node(node) => (Some(node), 0),
            Source::Replica(_) => continue,
        };
        let key = (read.consumer, read.partition, node);
        let before = highest.range((key, i32::MIN)..=(key, epoch)).map(|(_, reported)| *reported).max();
        if let Some(before) = before
            && reported.0 < before
        {
            let explanation = format!("{subject} was told the high watermark {before} and then {reported}");
            return Err(Failure::new("high_watermark_monotonic", explanation).at(read.at));
        }
        highest.insert((key, epoch), reported.0);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{super::fixtures::HistoryBuilder, *};

    #[test]
    fn a_decreasing_high_watermark_is_caught() {
        HistoryBuilder::default()
            .read(1, 0, &[], 5)
            .read(1, 0, &[], 4)
            .caught_by(check, "consumer 1 of partition #3 was told the high watermark 5 and then 4");
    }

    #[test]
    fn a_record_beyond_the_high_watermark_is_caught() {
        HistoryBuilder::default()
            .read(1, 0, &[(1, 1), (1, 2)], 1)
            .caught_by(check, "consumer 1 of partition #3 got p1-2 at offset 1 with a high watermark of 1");
    }

    #[test]
    fn another_consumer_may_be_behind() {
        HistoryBuilder::default().read(1, 0, &[], 5).read(2, 0, &[], 4).read(1, 0, &[(1, 1)], 5).passes(check);
    }

    #[test]
    fn a_leader_that_was_deposed_may_be_behind() {
        HistoryBuilder::default()
            .read_of(Source::Leader { epoch: 3 }, 1, 0, &[], 5)
            .read_of(Source::Leader { epoch: 2 }, 1, 0, &[], 4)
            .read_of(Source::Leader { epoch: 3 }, 1, 0, &[], 5)
            .passes(check);
    }

    #[test]
    fn a_later_leader_that_is_behind_is_caught() {
        HistoryBuilder::default()
            .read_of(Source::Leader { epoch: 2 }, 1, 0, &[], 5)
            .read_of(Source::Leader { epoch: 3 }, 1, 0, &[], 4)
            .caught_by(check, "consumer 1 of partition #3 was told the high watermark 5 and then 4");
    }

    #[test]
    fn without_epochs_a_decrease_on_one_node_is_caught() {
        HistoryBuilder::default()
            .read_of(Source::Node(0), 1, 0, &[], 5)
            .read_of(Source::Node(1), 1, 0, &[], 3)
            .read_of(Source::Node(1), 1, 0, &[], 2)
            .caught_by(check, "consumer 1 of partition #3 was told the high watermark 3 and then 2");
    }
}
