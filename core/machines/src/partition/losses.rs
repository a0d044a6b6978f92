//! The parts of a partition's objects that a leader has found missing or damaged. They outlast restarts and leaders.
//!
//! Invariant: a loss is only a report. No read, upload or deletion depends on it.

use kauri_base::ids::Offset;
use kauri_log::segment::Row;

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

    /// Whether a loss of this row would be added.
    pub fn accepts(&self, row: &Row) -> bool {
        self.losses.len() < Self::MAX && !self.contains(row)
    }

    pub(super) fn insert(&mut self, loss: Loss) {
        if self.accepts(&loss.row) {
            self.losses.push(loss);
        }
    }

    pub(super) fn remove(&mut self, row: &Row) {
        self.losses.retain(|loss| loss.row != *row);
    }

    pub(super) fn forget_before(&mut self, kept_start: Offset) {
        self.losses.retain(|loss| loss.row.end > kept_start);
    }
}
