//! How much of a bounded resource each user holds.
//!
//! A user gets more only while it holds no more than the remaining free capacity. So one user takes at most half, a
//! second one half of the rest, and a user who holds little still finds room. Nobody has to configure a limit for each
//! user. Network switches divide their buffers this way (Choudhury and Hahne, "Dynamic queue length thresholds", 1998).
//!
//! Invariant: the total is the sum of all shares plus the unowned usage. Callers pass the capacity.

use std::collections::BTreeMap;

use crate::ids::UserId;

/// The usage of one resource, by user. Clients without a login (`None`) are limited only by the total capacity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FairLimits {
    total: usize,
    by_owner: BTreeMap<UserId, usize>,
}

impl FairLimits {
    pub fn total(&self) -> usize {
        self.total
    }

    /// The owner's share, or 0 for `None`.
    pub fn of(&self, owner: Option<UserId>) -> usize {
        owner.and_then(|owner| self.by_owner.get(&owner)).copied().unwrap_or(0)
    }

    pub fn largest(&self) -> usize {
        self.by_owner.values().copied().max().unwrap_or(0)
    }

    /// Records that an item of this owner has changed its size from `before` to `after`.
    pub fn resize(&mut self, owner: Option<UserId>, before: usize, after: usize) {
        self.total = self.total - before + after;
        let Some(user) = owner.filter(|_| before != after) else { return };
        match self.of(owner) - before + after {
            0 => self.by_owner.remove(&user),
            share => self.by_owner.insert(user, share),
        };
    }

    /// Like [`Self::resize`], for an item whose owner may have changed too.
    pub fn replace(&mut self, before: (Option<UserId>, usize), after: (Option<UserId>, usize)) {
        self.resize(before.0, before.1, 0);
        self.resize(after.0, 0, after.1);
    }

    /// Whether the owner may take `growth` more.
    pub fn has_room(&self, owner: Option<UserId>, growth: usize, capacity: usize) -> bool {
        self.has_room_times(1, owner, growth, capacity)
    }

    /// Like [`Self::has_room`], but a user may hold `factor` times the free capacity.
    pub fn has_room_times(&self, factor: usize, owner: Option<UserId>, growth: usize, capacity: usize) -> bool {
        let free = capacity.checked_sub(self.total + growth);
        free.is_some_and(|free| owner.is_none() || self.of(owner) + growth <= factor * free)
    }
}

impl FromIterator<(Option<UserId>, usize)> for FairLimits {
    fn from_iter<I: IntoIterator<Item = (Option<UserId>, usize)>>(parts: I) -> Self {
        let mut limits = Self::default();
        parts.into_iter().for_each(|(owner, amount)| limits.resize(owner, 0, amount));
        limits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_user_takes_at_most_half_of_what_the_others_leave() {
        let mut limits = FairLimits::default();
        let taken = [Some(UserId(1)), Some(UserId(2)), Some(UserId(3)), None].map(|owner| {
            let before = limits.total();
            while limits.has_room(owner, 1, 800) {
                limits.resize(owner, 0, 1);
            }
            limits.total() - before
        });
        assert_eq!((taken, limits.largest()), ([400, 200, 100, 100], 400));
    }

    #[test]
    fn a_user_without_usage_has_no_entry() {
        let mut limits = FairLimits::from_iter([(Some(UserId(1)), 7)]);
        limits.replace((Some(UserId(1)), 7), (None, 3));
        assert_eq!(limits, FairLimits::from_iter([(None, 3)]));
    }
}
