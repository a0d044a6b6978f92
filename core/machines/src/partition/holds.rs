//! The holds of a partition. Each keeps the records of one cut readable for a backup.
//!
//! Invariant: while a hold lasts, no compaction takes effect that was proposed after it, and no record from its start
//! on is deleted. To a hold, one that was proposed before it is the same as a replica whose compaction lags.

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
        /// The deferred compaction was proposed after the cut, and so waits for this hold.
        pub(super) defers: bool,
    }

    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Holds {
        /// The oldest first.
        holds: Vec<Hold>,
        /// Waits only for the holds that preceded it, so that backups that always overlap do not defer it for ever.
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

    pub(super) fn deferred(&self) -> Option<Compaction> {
        self.deferred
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
        self.take_due()
    }

    /// Returns the compaction that may now take effect. `next` is dropped if it would make the deferred one wait for
    /// more holds. The leader proposes it again.
    pub(super) fn admit(&mut self, next: Compaction) -> Option<Compaction> {
        if self.deferred.is_none() || self.holds.iter().all(|hold| hold.defers) {
            self.deferred = Some(next);
            self.holds.iter_mut().for_each(|hold| hold.defers = true);
        }
        self.take_due()
    }

    fn take_due(&mut self) -> Option<Compaction> {
        self.deferred.take_if(|_| !self.holds.iter().any(|hold| hold.defers))
    }
}
