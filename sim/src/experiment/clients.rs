//! How long producers and consumers waited, computed from the history alone.
//!
//! Invariant: a partition counts from its first acknowledgement on, so the start of the cluster is no outage. A time in
//! which nobody writes is none either.

use std::collections::BTreeMap;

use crate::{
    history::{History, Outcome, Send},
    time::{Instant, Span},
};

/// Each list is sorted, and covers all partitions.
#[derive(Debug, Default)]
pub(super) struct Waits {
    /// The periods in which a record waited, and its partition acknowledged none.
    pub(super) stalls: Vec<Span>,
    /// From each send to its acknowledgement.
    pub(super) produce: Vec<Span>,
    /// From each send to the first read of its record.
    pub(super) end_to_end: Vec<Span>,
}

impl Waits {
    /// Measures the first `partitions`. `unhealed` is the end of a run in which clients were still waiting.
    pub(super) fn of(history: &History, partitions: u32, unhealed: Option<Instant>) -> Self {
        let mut read = BTreeMap::new();
        for poll in history.reads() {
            for (_, value) in &poll.records {
                read.entry(*value).or_insert(poll.at);
            }
        }
        let mut sends = vec![Vec::new(); partitions as usize];
        // Hostile clients record their damaged batches as failed at once, and wait for nothing.
        for send in history.sends().iter().filter(|send| send.outcome != Outcome::Failed { at: send.invoked }) {
            if let Some(sends) = sends.get_mut(send.partition.0 as usize) {
                sends.push(send);
            }
        }
        let mut waits = Self::default();
        for sends in sends {
            let first = sends.iter().filter_map(|send| acknowledged(send)).min();
            for send in sends.iter().filter(|send| first.is_some_and(|first| send.invoked >= first)) {
                waits.produce.extend(acknowledged(send).map(|at| at.since(send.invoked)));
                waits.end_to_end.extend(read.get(&send.value).map(|at| at.since(send.invoked)));
            }
            waits.stalls.extend(stalls(&sends, unhealed));
        }
        for list in [&mut waits.stalls, &mut waits.produce, &mut waits.end_to_end] {
            list.sort_unstable();
        }
        waits
    }
}

fn acknowledged(send: &Send) -> Option<Instant> {
    if let Outcome::Acknowledged { at, .. } = send.outcome { Some(at) } else { None }
}

/// The stalls of one partition. A record that is never acknowledged waits until the next acknowledgement of another.
fn stalls(sends: &[&Send], unhealed: Option<Instant>) -> Vec<Span> {
    let mut ends: Vec<Instant> = sends.iter().filter_map(|send| acknowledged(send)).collect();
    let has_served = !ends.is_empty();
    ends.extend(unhealed);
    ends.sort_unstable();
    ends.dedup();
    // For the period before each end, when the first record that waited in it was sent.
    let mut began: Vec<Option<Instant>> = vec![None; ends.len()];
    for send in sends {
        let first = ends.partition_point(|end| *end <= send.invoked);
        let last = acknowledged(send).map_or(first, |at| ends.partition_point(|end| *end < at));
        for began in began.iter_mut().take(last + 1).skip(first) {
            began.get_or_insert(send.invoked);
        }
    }
    let stall = |index: usize| {
        let before = index.checked_sub(1).map(|before| ends[before]).unwrap_or_default();
        Some(ends[index].since(began[index]?.max(before)))
    };
    (usize::from(has_served)..ends.len()).filter_map(stall).collect()
}

#[cfg(test)]
mod tests {
    use kauri_core::ids::Offset;

    use super::*;
    use crate::history::{Partition, Value};

    /// The stalls of sends, each with the times of its start and its acknowledgement.
    fn stalls(sends: &[(u64, Option<u64>)], unhealed: Option<u64>) -> Vec<u64> {
        let mut history = History::default();
        for (number, (invoked, at)) in (0..).zip(sends) {
            let send = history.send(Partition(0), Value { producer: 0, number }, Instant(*invoked));
            if let Some(at) = at {
                history.acknowledge(send, Offset(number.into()), Instant(*at));
            }
        }
        Waits::of(&history, 1, unhealed.map(Instant)).stalls.iter().map(|stall| stall.0).collect()
    }

    #[test]
    fn the_start_and_idle_times_are_no_stalls() {
        assert_eq!(stalls(&[(0, Some(500)), (900, Some(903))], None), [3]);
    }

    #[test]
    fn any_acknowledgement_ends_a_stall_and_a_waiting_record_begins_the_next() {
        assert_eq!(stalls(&[(0, Some(1)), (10, Some(100)), (20, Some(30))], None), [20, 70]);
    }

    #[test]
    fn unacknowledged_records_count_as_waiting() {
        assert_eq!(stalls(&[(0, Some(1)), (10, None), (90, Some(100)), (200, None)], None), [90]);
        assert_eq!(stalls(&[(0, Some(1)), (10, None)], Some(50)), [40]);
        assert_eq!(stalls(&[(10, None)], Some(50)), [40]);
    }
}
