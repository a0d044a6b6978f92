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
    let acknowledged: BTreeMap<(Partition, Value), Offset> =
        history.acknowledged().map(|(send, offset)| ((send.partition, send.value), offset)).collect();
    for send in history.sends() {
        let key = (send.partition, send.value);
        let Some(offset) = acknowledged.get(&key).or_else(|| read.get(&key)) else { continue };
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
    use super::{super::fixtures::HistoryBuilder, *};

    #[test]
    fn a_record_before_one_that_was_acknowledged_earlier_is_caught() {
        HistoryBuilder::default()
            .acknowledged(1, 1, 1)
            .acknowledged(2, 1, 0)
            .read(1, 0, &[(2, 1), (1, 1)], 2)
            .caught_by(
                check,
                "p2-1 stands at offset 0 of partition #3, and was sent after p1-1 was acknowledged at offset 1",
            );
    }

    #[test]
    fn a_record_below_an_earlier_latest_offset_is_caught() {
        HistoryBuilder::default()
            .unknown(1, 1)
            .probed(1)
            .acknowledged(1, 2, 0)
            .caught_by(check, "p1-2 stands at offset 0 of partition #3, and was sent after an earlier answer was 1");
    }

    #[test]
    fn unacknowledged_records_that_were_read_are_ordered_too() {
        HistoryBuilder::default()
            .unknown(1, 1)
            .read(1, 1, &[(1, 1)], 2)
            .unknown(2, 1)
            .read(2, 0, &[(2, 1), (1, 1)], 2)
            .caught_by(check, "p2-1 stands at offset 0 of partition #3, and was sent after p1-1 was read at offset 1");
    }

    #[test]
    fn concurrent_records_may_have_any_order() {
        let mut builder = HistoryBuilder::default();
        let (one, other) = (builder.now(), builder.now());
        let send = |builder: &mut HistoryBuilder, producer, at| {
            builder.history.send(super::super::fixtures::P, super::super::fixtures::value(producer, 1), at)
        };
        let (one, other) = (send(&mut builder, 1, one), send(&mut builder, 2, other));
        let at = builder.now();
        builder.history.acknowledge(one, Offset(1), at);
        builder.history.acknowledge(other, Offset(0), at);
        builder.read(1, 0, &[(2, 1), (1, 1)], 2).acknowledged(1, 2, 2).passes(check);
    }
}
