//! A record's offset is higher than every offset that any client knew to exist before the record was sent.

use std::collections::BTreeMap;

use kauri_core::ids::Offset;

use super::{Log, ends::Ends};
use crate::{
    failure::Failure,
    history::{History, Partition, Value},
};

pub fn check(history: &History, log: &Log) -> Result<(), Failure> {
    let ends = Ends::of(history);
    let read: BTreeMap<(Partition, Value), Offset> =
        log.records().map(|(partition, offset, value)| ((partition, value), offset)).collect();
    let told: BTreeMap<(Partition, Value), Offset> =
        history.acknowledged().map(|(send, offset)| ((send.partition, send.value), offset)).collect();
    for send in history.sends() {
        let place = (send.partition, send.value);
        let Some(offset) = told.get(&place).or_else(|| read.get(&place)) else { continue };
        if let Some(end) = ends.before(send.partition, send.invoked)
            && *offset < end.end
        {
            let (value, partition) = (send.value, send.partition);
            let explanation =
                format!("{value} stands at offset {offset} of {partition}, and was sent after {}", end.reason);
            return Err(Failure::new("real_time_order", explanation));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{super::story::HistoryBuilder, *};

    #[test]
    fn a_record_before_one_that_was_acknowledged_earlier_is_caught() {
        HistoryBuilder::default()
            .acknowledged(1, 1, 1)
            .acknowledged(2, 1, 0)
            .read(1, 0, &[(2, 1), (1, 1)], 2)
            .caught_by(
                check,
                "p2-1 stands at offset 0 of partition 3, and was sent after p1-1 was acknowledged at offset 1",
            );
    }

    #[test]
    fn a_record_below_an_earlier_latest_offset_is_caught() {
        HistoryBuilder::default()
            .unknown(1, 1)
            .probed(1)
            .acknowledged(1, 2, 0)
            .caught_by(check, "p1-2 stands at offset 0 of partition 3, and was sent after an earlier answer was 1");
    }

    #[test]
    fn unacknowledged_records_that_were_read_are_ordered_too() {
        HistoryBuilder::default()
            .unknown(1, 1)
            .read(1, 1, &[(1, 1)], 2)
            .unknown(2, 1)
            .read(2, 0, &[(2, 1), (1, 1)], 2)
            .caught_by(check, "p2-1 stands at offset 0 of partition 3, and was sent after p1-1 was read at offset 1");
    }

    #[test]
    fn concurrent_records_may_have_any_order() {
        let mut story = HistoryBuilder::default();
        let (one, other) = (story.now(), story.now());
        let send = |story: &mut HistoryBuilder, producer, at| {
            story.history.send(super::super::story::P, super::super::story::value(producer, 1), at)
        };
        let (one, other) = (send(&mut story, 1, one), send(&mut story, 2, other));
        let at = story.now();
        story.history.acknowledge(one, Offset(1), at);
        story.history.acknowledge(other, Offset(0), at);
        story.read(1, 0, &[(2, 1), (1, 1)], 2).acknowledged(1, 2, 2).passes(check);
    }
}
