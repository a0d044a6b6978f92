//! The holds of a partition. Each keeps the records of one cut readable for a backup.
//!
//! Invariant: while a hold lasts, the compaction point stays, and no record from its start on leaves the log.

use kauri_base::ids::Offset;
use kauri_log::segment::Compaction;

/// One more hold ends the oldest. Its backup then makes a new cut.
const HOLDS_MAX: usize = 16;

record! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub struct CutId(pub i64);

    /// The log start and the log end at a cut.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Hold {
        pub cut: CutId,
        pub start: Offset,
        pub end: Offset,
    }

    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Holds {
        /// The oldest first.
        holds: Vec<Hold>,
        /// Takes effect with the last release, so that any gap between two backups is enough.
        deferred: Option<Compaction>,
    }
}

impl Holds {
    /// The oldest first.
    pub fn iter(&self) -> impl Iterator<Item = Hold> {
        self.holds.iter().copied()
    }

    pub fn get(&self, cut: CutId) -> Option<Hold> {
        self.iter().find(|hold| hold.cut == cut)
    }

    pub fn defers_compaction(&self) -> bool {
        self.deferred.is_some()
    }

    pub(super) fn insert(&mut self, hold: Hold) {
        self.holds.retain(|known| known.cut != hold.cut);
        if self.holds.len() >= HOLDS_MAX {
            self.holds.remove(0);
        }
        self.holds.push(hold);
    }

    /// Returns the compaction that may now take effect.
    pub(super) fn release(&mut self, cut: CutId) -> Option<Compaction> {
        self.holds.retain(|hold| hold.cut != cut);
        self.deferred.take().and_then(|next| self.admit(next))
    }

    /// Returns the compaction, or keeps it for later.
    pub(super) fn admit(&mut self, next: Compaction) -> Option<Compaction> {
        self.deferred = Some(next);
        self.deferred.take_if(|_| self.holds.is_empty())
    }
}
