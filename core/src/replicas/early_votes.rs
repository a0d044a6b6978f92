//! Vote requests for replicas that this node has not created yet.
//!
//! A new partition's preferred replica campaigns at once, often before other nodes know the topic. They buffer its vote
//! request until their replicas exist. Otherwise another replica would win, and then have to transfer leadership.
//!
//! Invariant: there is at most one request per group, and at most [`EARLY_VOTES_MAX`] in all. Dropping one is safe.

use std::collections::BTreeMap;

use crate::{
    ids::{GroupId, NodeId},
    replication::{RaftMessage, is_plain_vote_request, peer::Envelope},
};

/// Vote requests kept for replicas that are about to be created.
const EARLY_VOTES_MAX: usize = 10_000;

#[derive(Debug, Default)]
pub(super) struct EarlyVotes {
    requests: BTreeMap<GroupId, (NodeId, Envelope, RaftMessage)>,
}

impl EarlyVotes {
    /// Buffers a vote request. Drops other messages: they are resent anyway, and would keep their frames in memory.
    pub(super) fn keep(&mut self, from: NodeId, envelope: Envelope, message: RaftMessage) {
        let has_room = self.requests.len() < EARLY_VOTES_MAX || self.requests.contains_key(&envelope.group);
        if is_plain_vote_request(&message) && has_room {
            sometimes!(EarlyVoteKept);
            self.requests.insert(envelope.group, (from, envelope, message));
        }
    }

    pub(super) fn take(&mut self, group: GroupId) -> Option<(NodeId, Envelope, RaftMessage)> {
        self.requests.remove(&group)
    }

    pub(super) fn retain(&mut self, is_expected: impl Fn(GroupId) -> bool) {
        self.requests.retain(|group, _| is_expected(*group));
    }
}
