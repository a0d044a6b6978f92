//! Lower bounds of each partition's end offset over time, with the evidence for each.
//!
//! Invariant: a bound holds only from the time at which a client observed it.

use std::collections::BTreeMap;

use kauri_core::ids::Offset;

use crate::{
    history::{History, Outcome, Partition, Source},
    time::Instant,
    world::node::node_id,
};

/// An observed end offset, which no later operation may contradict.
pub(super) struct End {
    known: Instant,
    pub(super) end: Offset,
    pub(super) reason: String,
}

pub(super) struct Ends(BTreeMap<Partition, Vec<End>>);

impl Ends {
    /// Collects the bounds from acknowledgements, fetches and ListOffsets responses.
    pub(super) fn of(history: &History) -> Self {
        let mut ends: BTreeMap<Partition, Vec<End>> = BTreeMap::new();
        for send in history.sends() {
            if let Outcome::Acknowledged { offset, at } = send.outcome {
                let reason = format!("{} was acknowledged at offset {offset}", send.value);
                ends.entry(send.partition).or_default().push(End { known: at, end: offset.plus(1), reason });
            }
        }
        for read in history.reads() {
            if let Some((offset, value)) = read.records.last() {
                let reason = format!("{value} was read at offset {offset}");
                ends.entry(read.partition).or_default().push(End { known: read.at, end: offset.plus(1), reason });
            }
            if let (Source::Replica(node), Some(end)) = (read.source, read.high_watermark) {
                let reason = format!("node {} told the high watermark {end}", node_id(node));
                ends.entry(read.partition).or_default().push(End { known: read.at, end, reason });
            }
        }
        for probe in history.probes() {
            if let Some((at, end)) = probe.response {
                let reason = format!("an earlier answer was {end}");
                ends.entry(probe.partition).or_default().push(End { known: at, end, reason });
            }
        }
        for ends in ends.values_mut() {
            // Keep only the bounds that exceed all earlier ones.
            ends.sort_by_key(|end| (end.known, end.end));
            let mut highest = Offset(i64::MIN);
            ends.retain(|end| {
                let is_higher = end.end > highest;
                highest = highest.max(end.end);
                is_higher
            });
        }
        Self(ends)
    }

    /// The highest end that was known before a moment.
    pub(super) fn before(&self, partition: Partition, moment: Instant) -> Option<&End> {
        let known = self.0.get(&partition)?;
        known.partition_point(|end| end.known < moment).checked_sub(1).map(|last| &known[last])
    }
}
