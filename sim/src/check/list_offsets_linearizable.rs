//! ListOffsets for the latest offset is linearizable: the result covers every offset that clients saw before the
//! request, and no record sent after the response.

use std::collections::BTreeMap;

use super::{Log, ends::Ends, record_offsets::RecordOffsets};
use crate::{
    failure::Failure,
    history::{History, Partition},
    time::Instant,
};

pub fn check(history: &History, log: &Log) -> Result<(), Failure> {
    let (ends, record_offsets) = (Ends::of(history), RecordOffsets::of(history, log));
    let mut sent: BTreeMap<Partition, Vec<Instant>> = BTreeMap::new();
    for send in history.sends() {
        sent.entry(send.partition).or_default().push(send.invoked);
    }
    sent.values_mut().for_each(|times| times.sort_unstable());
    for probe in history.probes() {
        let Some((at, response)) = probe.response else { continue };
        if let Some(known) = ends.before(probe.partition, probe.invoked)
            && response < known.end
        {
            let explanation =
                format!("the latest offset of {} was {response} although before {}", probe.partition, known.reason);
            return Err(Failure::new("list_offsets_linearizable", explanation).at(at));
        }
        let sent = sent.get(&probe.partition).map_or(0, |times| times.partition_point(|invoked| *invoked <= at));
        let repeated = log.repeated_below(probe.partition, response);
        if usize::try_from(response.0).map_or(true, |response| response > sent + repeated) {
            let explanation =
                format!("the latest offset of {} was {response} when {sent} records had been sent", probe.partition);
            return Err(Failure::new("list_offsets_linearizable", explanation).at(at));
        }
        let later = record_offsets.get(&probe.partition).and_then(|record_offsets| record_offsets.sent_after(at));
        if let Some((offset, send)) = later.filter(|(offset, _)| *offset < response) {
            let explanation = format!(
                "the latest offset of {} was {response}, and {} was sent after that and stands at offset {offset}",
                probe.partition, send.value
            );
            return Err(Failure::new("list_offsets_linearizable", explanation).at(at));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kauri_core::ids::Offset;

    use super::{
        super::fixtures::{HistoryBuilder, P},
        *,
    };

    #[test]
    fn a_response_that_misses_an_acknowledged_record_is_caught() {
        HistoryBuilder::default().acknowledged(1, 1, 0).acknowledged(1, 2, 1).probed(1).caught_by(
            check,
            "the latest offset of partition #3 was 1 although before p1-2 was acknowledged at offset 1",
        );
    }

    #[test]
    fn a_response_below_an_earlier_one_is_caught() {
        HistoryBuilder::default()
            .unknown(1, 1)
            .probed(1)
            .probed(0)
            .caught_by(check, "the latest offset of partition #3 was 0 although before an earlier answer was 1");
    }

    #[test]
    fn a_response_beyond_the_sent_records_is_caught() {
        HistoryBuilder::default()
            .unknown(1, 1)
            .probed(2)
            .caught_by(check, "the latest offset of partition #3 was 2 when 1 records had been sent");
    }

    #[test]
    fn a_response_that_covers_a_record_sent_later_is_caught() {
        HistoryBuilder::default().unknown(1, 1).unknown(1, 2).probed(2).acknowledged(2, 1, 1).caught_by(
            check,
            "the latest offset of partition #3 was 2, and p2-1 was sent after that and stands at offset 1",
        );
        HistoryBuilder::default().unknown(1, 1).unknown(1, 2).probed(2).acknowledged(2, 1, 2).passes(check);
    }

    #[test]
    fn a_response_may_miss_a_concurrently_acknowledged_record() {
        let mut builder = HistoryBuilder::default();
        let invoked = builder.now();
        let probe = builder.history.probe(P, invoked);
        let mut builder = builder.acknowledged(1, 1, 0);
        let at = builder.now();
        builder.history.answer(probe, Offset(0), at);
        builder.probed(1).passes(check);
    }

    #[test]
    fn a_record_with_an_unknown_outcome_may_count_or_not() {
        HistoryBuilder::default().unknown(1, 1).probed(0).probed(1).passes(check);
        HistoryBuilder::default().unknown(1, 1).probed(0).probed(0).passes(check);
    }
}
