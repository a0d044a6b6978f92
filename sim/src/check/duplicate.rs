//! No record is in the log twice, however often its producer retries. The exceptions are a producer whose state may
//! have expired, and a client library that resends a record in a new epoch.

use std::collections::BTreeMap;

use super::Log;
use crate::{failure::Failure, history::History};

pub fn check(history: &History, log: &Log) -> Result<(), Failure> {
    let mut seen = BTreeMap::new();
    for (partition, offset, value) in log.records_once() {
        if let Some((other, first)) = seen.insert(value, (partition, offset))
            && !history.is_repeatable(value)
        {
            let explanation =
                format!("{value} is at offset {first} of {other} and again at offset {offset} of {partition}");
            return Err(Failure::new("duplicate", explanation));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{super::fixtures::HistoryBuilder, *};
    use crate::time::Span;

    #[test]
    fn a_record_at_two_offsets_is_caught() {
        HistoryBuilder::default()
            .acknowledged(1, 1, 0)
            .read(1, 0, &[(1, 1), (2, 1), (1, 1)], 3)
            .caught_by(check, "p1-1 is at offset 0 of partition #3 and again at offset 2 of partition #3");
    }

    #[test]
    fn a_record_marked_as_repeatable_may_be_stored_twice() {
        let mut builder = HistoryBuilder::default().acknowledged(1, 1, 0).read(1, 0, &[(1, 1), (1, 1)], 2);
        builder.history.may_repeat([super::super::fixtures::value(1, 1)]);
        builder.passes(check);
    }

    #[test]
    fn a_duplicate_passes_only_if_its_producer_may_have_expired() {
        let builder = |seconds: u64| {
            let mut builder = HistoryBuilder::default();
            builder.history = History::with_expiry(Some(Span::seconds(40)));
            let builder = builder.unknown(1, 1).read(1, 0, &[(1, 1)], 1);
            (0..seconds * 1_000).fold(builder, |builder, _| builder.later()).read(1, 1, &[(1, 1)], 2)
        };
        builder(20).caught_by(check, "p1-1 is at offset 0 of partition #3 and again at offset 1 of partition #3");
        builder(41).passes(check);
    }

    #[test]
    fn two_consumers_may_read_the_same_record_and_one_may_read_it_again() {
        HistoryBuilder::default()
            .acknowledged(1, 1, 0)
            .read(1, 0, &[(1, 1)], 1)
            .read(2, 0, &[(1, 1)], 1)
            .read(2, 0, &[(1, 1)], 1)
            .passes(check);
    }
}
