//! Follows the leaders of all Raft groups through a run's trace, and counts its faults.
//!
//! Invariant: a group has a leader while a running process leads it in the highest term that any replica has reached.
//! A leader that is cut off therefore counts until it steps down or another replica begins a term.

use std::collections::BTreeMap;

use kauri_core::ids::{GroupId, Term};

use crate::{
    report::trace::Event,
    time::{Instant, Span},
};

#[derive(Debug, Default)]
pub(super) struct Leaders {
    groups: BTreeMap<GroupId, Group>,
    faults: usize,
}

#[derive(Debug, Default)]
struct Group {
    term: Term,
    leader: Option<usize>,
    /// When the last leader was lost, until there is a new one.
    lost: Option<Instant>,
    gaps: Vec<Span>,
}

impl Group {
    fn lose_leader(&mut self, at: Instant) {
        if self.leader.take().is_some() {
            self.lost = Some(at);
        }
    }
}

impl Leaders {
    pub(super) fn observe(&mut self, at: Instant, event: &Event) {
        match *event {
            Event::Replica { node, replica } => {
                let group = self.groups.entry(replica.group).or_default();
                if replica.term > group.term || group.leader == Some(node) && !replica.is_leader {
                    group.lose_leader(at);
                }
                group.term = group.term.max(replica.term);
                if replica.is_leader && replica.term == group.term {
                    group.leader = Some(node);
                    group.gaps.extend(group.lost.take().map(|lost| at.since(lost)));
                }
            }
            Event::Crashed { node, .. } | Event::Exited { node, .. } => {
                let led = self.groups.values_mut().filter(|group| group.leader == Some(node));
                led.for_each(|group| group.lose_leader(at));
            }
            // A fault with roles is counted as the faults that it resolves to.
            Event::FaultBegan { ref injected, .. } => self.faults += injected.len(),
            _ => {}
        }
    }

    /// The periods without a leader, from the group's first leader until `end`.
    pub(super) fn gaps(&self, group: GroupId, end: Instant) -> Vec<Span> {
        let Some(group) = self.groups.get(&group) else { return Vec::new() };
        group.gaps.iter().copied().chain(group.lost.map(|lost| end.since(lost))).collect()
    }

    /// The number of elections won after the first.
    pub(super) fn elections(&self, group: GroupId) -> usize {
        self.groups.get(&group).map_or(0, |group| group.gaps.len())
    }

    pub(super) fn faults(&self) -> usize {
        self.faults
    }
}
