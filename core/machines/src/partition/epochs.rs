//! Which leader epoch each offset was written in.
//!
//! Invariant: epochs strictly increase, and start offsets never decrease. Epochs without records are not listed. Beyond
//! [`LEADER_EPOCHS_MAX`], the second oldest epoch is merged into the oldest, so every offset keeps an epoch. A query
//! for a merged epoch returns an older epoch with a later end offset, which never makes a client truncate wrongly.

use kauri_base::ids::{LeaderEpoch, Offset};

/// Leader epochs remembered per partition.
const LEADER_EPOCHS_MAX: usize = 1024;

record! {
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct LeaderEpochs(Vec<(LeaderEpoch, Offset)>) where Self::check;
}

impl LeaderEpochs {
    /// A batch is written at `offset` in `epoch`.
    pub fn wrote(&mut self, epoch: LeaderEpoch, offset: Offset) {
        match self.0.last() {
            Some(&(last, _)) if last == epoch => {}
            Some(&(last, start)) => {
                assert!(last < epoch && start <= offset, "terms and offsets of a log only grow");
                self.0.push((epoch, offset));
                if self.0.len() > LEADER_EPOCHS_MAX {
                    self.0.remove(1);
                }
            }
            None => self.0.push((epoch, offset)),
        }
    }

    /// The newest epoch; unknown if there is none.
    pub(super) fn last(&self) -> LeaderEpoch {
        self.0.last().map_or(LeaderEpoch::UNKNOWN, |&(epoch, _)| epoch)
    }

    /// The first offset of the newest epoch.
    pub(super) fn last_start(&self) -> Offset {
        self.0.last().map_or(Offset(0), |&(_, start)| start)
    }

    /// Drops the epochs that end before the new log start offset.
    pub fn forget_before(&mut self, log_start: Offset) {
        let begun = self.0.partition_point(|&(_, start)| start <= log_start);
        self.0.drain(..begun.saturating_sub(1));
    }

    /// The latest epoch at or below `epoch` that has records (`epoch` itself if none does), and its end offset
    /// (KIP-320). `next` is the log end offset.
    pub fn end_of(&self, epoch: LeaderEpoch, next: Offset) -> (LeaderEpoch, Offset) {
        let behind = self.0.partition_point(|&(known, _)| known <= epoch);
        let found = self.0[..behind].last().map_or(epoch, |&(known, _)| known);
        (found, self.0.get(behind).map_or(next, |&(_, start)| start))
    }

    /// The epoch in which the record at `offset` was written.
    pub fn epoch_at(&self, offset: Offset) -> Option<LeaderEpoch> {
        let behind = self.0.partition_point(|&(_, start)| start <= offset);
        Some(self.0[..behind].last()?.0)
    }

    fn check(&self) -> Result<(), &'static str> {
        let is_valid =
            self.0.len() <= LEADER_EPOCHS_MAX && self.0.is_sorted_by(|one, next| one.0 < next.0 && one.1 <= next.1);
        if is_valid { Ok(()) } else { Err("the leader epochs of a partition") }
    }
}

#[cfg(test)]
mod tests {
    use kauri_base::codec::Codec;

    use super::*;

    #[test]
    fn epochs_are_bounded_and_every_offset_keeps_one() {
        let mut epochs = LeaderEpochs::default();
        let count = LEADER_EPOCHS_MAX as i32 + 500;
        for epoch in 1..=count {
            epochs.wrote(LeaderEpoch(epoch), Offset(i64::from(epoch) * 10));
        }
        assert_eq!(epochs.0.len(), LEADER_EPOCHS_MAX);
        assert_eq!(epochs.epoch_at(Offset(10)), Some(LeaderEpoch(1)));
        assert_eq!(epochs.epoch_at(Offset(3000)), Some(LeaderEpoch(1)), "dropped epochs merge into the oldest");
        assert_eq!(epochs.epoch_at(Offset(i64::from(count) * 10)), Some(LeaderEpoch(count)));
        assert_eq!(LeaderEpochs::from_bytes(&epochs.to_bytes()), Ok(epochs));
    }

    #[test]
    fn an_epoch_ends_where_the_next_begins() {
        let mut epochs = LeaderEpochs::default();
        for (epoch, offset) in [(2, 0), (2, 5), (4, 10), (7, 10 + 20)] {
            epochs.wrote(LeaderEpoch(epoch), Offset(offset));
        }
        let end = |epoch| epochs.end_of(LeaderEpoch(epoch), Offset(50));
        assert_eq!(end(1), (LeaderEpoch(1), Offset(0)));
        assert_eq!(end(2), (LeaderEpoch(2), Offset(10)));
        assert_eq!(end(3), (LeaderEpoch(2), Offset(10)));
        assert_eq!(end(4), (LeaderEpoch(4), Offset(30)));
        assert_eq!(end(9), (LeaderEpoch(7), Offset(50)));
        assert_eq!(epochs.epoch_at(Offset(9)), Some(LeaderEpoch(2)));
        assert_eq!(epochs.epoch_at(Offset(10)), Some(LeaderEpoch(4)));
        epochs.forget_before(Offset(10));
        assert_eq!(epochs.epoch_at(Offset(10)), Some(LeaderEpoch(4)));
        assert_eq!(epochs.end_of(LeaderEpoch(2), Offset(50)), (LeaderEpoch(2), Offset(10)));
        epochs.forget_before(Offset(50));
        assert_eq!(epochs.epoch_at(Offset(50)), Some(LeaderEpoch(7)), "the log end has the latest epoch");
    }
}
