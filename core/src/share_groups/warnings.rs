//! Limits the warnings about share groups.
//!
//! Invariant: a period has one warning for each group and reason, so a group that keeps failing hides no other.

use std::{collections::BTreeSet, time::Duration};

use super::Key;
use crate::{coordinator::group::names::GroupName, time::Monotonic};

const PERIOD: Duration = Duration::from_secs(60);
const PERIOD_WARNINGS_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Warnings {
    given: BTreeSet<(GroupName, &'static str)>,
    period_end: Monotonic,
}

impl Warnings {
    /// Whether the caller should log its warning now.
    pub(super) fn is_due(&mut self, now: Monotonic, (_, group): &Key, reason: &'static str) -> bool {
        if self.period_end <= now {
            *self = Self { given: BTreeSet::new(), period_end: now + PERIOD };
        }
        self.given.len() < PERIOD_WARNINGS_MAX && self.given.insert((group.clone(), reason))
    }
}
