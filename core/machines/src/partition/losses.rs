//! The parts of a partition's objects that a leader has found missing or damaged. They outlast restarts and leaders.
//!
//! Invariant: no read, upload or deletion depends on a loss, until an operator turns it into a [gap](super::Gaps).

use kauri_base::ids::Offset;
use kauri_log::segment::Row;

use super::Gaps;

record! {
    /// A page, the index of an object, or a block.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Loss {
        pub row: Row,
        /// The object's name in the store.
        pub name: String,
        pub first_byte: u64,
        pub end_byte: u64,
    }

    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Losses {
        losses: Vec<Loss>,
    }
}

impl Losses {
    /// Bounds the state when a whole store is emptied. `kauri storage verify` lists all.
    pub const MAX: usize = 32;

    pub fn iter(&self) -> impl Iterator<Item = &Loss> {
        self.losses.iter()
    }

    pub fn contains(&self, row: &Row) -> bool {
        self.iter().any(|loss| loss.row == *row)
    }

    /// The loss with the most offsets among those that have this one.
    pub fn largest_at(&self, offset: Offset) -> Option<&Loss> {
        let at_offset = self.iter().filter(|loss| loss.row.offsets().contains(&offset));
        at_offset.max_by_key(|loss| loss.row.end.0 - loss.row.start.0)
    }

    /// Whether a loss of this row would be added. The oldest offsets win, because they are given up first.
    pub fn accepts(&self, row: &Row) -> bool {
        (self.losses.len() < Self::MAX || self.iter().any(|loss| loss.row.end > row.end)) && !self.contains(row)
    }

    pub(super) fn insert(&mut self, loss: Loss) {
        if self.accepts(&loss.row) {
            self.losses.push(loss);
            self.losses.sort_by_key(|loss| loss.row.end);
            self.losses.truncate(Self::MAX);
        }
    }

    pub(super) fn remove(&mut self, row: &Row) {
        self.losses.retain(|loss| loss.row != *row);
    }

    pub(super) fn forget_within(&mut self, gaps: &Gaps) {
        self.losses.retain(|loss| !gaps.covers(loss.row.offsets()));
    }

    pub(super) fn forget_before(&mut self, kept_start: Offset) {
        self.losses.retain(|loss| loss.row.end > kept_start);
    }
}
