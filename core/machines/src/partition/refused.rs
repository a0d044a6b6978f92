//! Batches that a leader refused before they reached the log, because a disk was full or a mirror was being promoted.
//!
//! The replicated state does not see such a batch. If the producer's later batches kept reaching the log, the state
//! would treat the sequence gap as final (see [`super::producers`]). So the leader refuses those as well.
//!
//! Invariant: after one refusal, the leader refuses at most as many later batches as a producer can have in flight. So
//! a producer that has abandoned the refused batch is not blocked.

use std::collections::BTreeMap;

use kauri_base::limits::PRODUCER_BATCHES;
use kauri_protocol::records::{BatchHeader, Producer};

use super::producers::is_ahead;

/// The producers tracked per partition. Any others rely on the replicated state's gap check alone.
const PRODUCERS_MAX: usize = 64;

/// By producer id: the first refused batch, and how many more may be in flight after it.
#[derive(Debug, Default)]
pub struct RefusedBatches(BTreeMap<i64, (Producer, usize)>);

impl RefusedBatches {
    /// Remembers that the batch was refused.
    pub fn insert(&mut self, batch: &[u8]) {
        if !self.holds_back(batch)
            && let Some(producer) = producer_of(batch)
        {
            if self.0.len() == PRODUCERS_MAX {
                self.0.pop_first();
            }
            self.0.insert(producer.id, (producer, PRODUCER_BATCHES - 1));
        }
    }

    /// Whether the batch was sent after a refused one, and has to be refused, too.
    pub fn holds_back(&mut self, batch: &[u8]) -> bool {
        if self.0.is_empty() {
            return false;
        }
        let Some(producer) = producer_of(batch) else { return false };
        let Some((refused, left)) = self.0.remove(&producer.id) else { return false };
        let is_behind = producer.epoch == refused.epoch && is_ahead(producer.base_sequence, refused.base_sequence);
        if is_behind && left > 1 {
            self.0.insert(producer.id, (refused, left - 1));
        }
        is_behind
    }
}

fn producer_of(batch: &[u8]) -> Option<Producer> {
    BatchHeader::parse(batch).ok().map(|header| header.producer).filter(|producer| producer.id >= 0)
}

#[cfg(test)]
mod tests {
    use kauri_protocol::records::{BatchBuilder, Compression};

    use super::*;

    /// Whether each of these (producer, epoch, sequence) is held back after (1, 0, 0) was refused.
    fn held<const N: usize>(batches: [(i64, i16, i32); N]) -> [bool; N] {
        let batch = |(id, epoch, base_sequence)| {
            let mut builder = BatchBuilder::new(Compression::None);
            builder.append(0, None, None, &[]).unwrap();
            builder.build(Producer { id, epoch, base_sequence }).unwrap()
        };
        let mut refused = RefusedBatches::default();
        refused.insert(&batch((1, 0, 0)));
        batches.map(|next| refused.holds_back(&batch(next)))
    }

    #[test]
    fn batches_are_held_back_until_the_refused_one_comes_again_or_is_given_up() {
        assert_eq!(held([(2, 0, 1), (1, 0, 1), (1, 0, 0), (1, 0, 1)]), [false, true, false, false]);
        assert_eq!(held([(1, 1, 1)]), [false], "a new epoch is not held back");
        assert_eq!(held([(1, 0, 1); 5]), [true, true, true, true, false]);
    }
}
