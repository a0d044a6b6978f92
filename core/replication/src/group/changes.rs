//! Membership changes.
//!
//! Invariants: one change runs at a time, a leader never removes itself, a voter starts as a learner, and a removed id
//! is never reused. A change takes effect when it is applied. Every leader proposes to leave a joint configuration,
//! because raft-rs may lose its own attempt in a leader change.

use kauri_base::{
    ids::{AssignmentNumber, LogIndex, ReplicaId, Term},
    limits,
};
use prost::Message as _;
use raft::{
    INVALID_ID,
    prelude::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, Entry, EntryType},
};

use super::{Group, Membership, MembershipApplied, ProposeError, ReplicationState, Role, ready::membership_change};

/// One step of a change. Several steps become one joint change, so that replicas may be swapped at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipStep {
    AddLearner(ReplicaId),
    /// A learner that has caught up becomes a voter.
    Promote(ReplicaId),
    /// A voter becomes a learner.
    Demote(ReplicaId),
    Remove(ReplicaId),
    /// Leaves the members unchanged, and only records the new assignment number.
    Confirm,
}

/// Why a change is not proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    #[error("this replica does not lead its group")]
    NotLeader { leader: Option<ReplicaId> },
    #[error("leadership is being handed over")]
    Transferring,
    #[error("an earlier change is not finished")]
    InProgress,
    #[error("there is nothing to change")]
    Empty,
    #[error("replica {0} stands in the change twice")]
    Twice(ReplicaId),
    #[error("replica {0} is already a member")]
    Member(ReplicaId),
    #[error("replica {0} was a member once, and ids are never used again")]
    Reused(ReplicaId),
    #[error("replica {0} is not a learner")]
    NotLearner(ReplicaId),
    #[error("replica {0} is not a voter")]
    NotVoter(ReplicaId),
    #[error("replica {0} is not a member")]
    NotMember(ReplicaId),
    #[error("replica {0} has not caught up")]
    NotCaughtUp(ReplicaId),
    #[error("a leader does not remove itself")]
    RemovesLeader,
    #[error("a group has at most {max} voters", max = VOTERS_MAX)]
    TooManyVoters,
}

const VOTERS_MAX: usize =
    if limits::REPLICAS_MAX > limits::METADATA_VOTERS_MAX { limits::REPLICAS_MAX } else { limits::METADATA_VOTERS_MAX };

impl Group {
    /// Proposes a change. [`super::GroupOutput::memberships`] reports when it takes effect. A joint configuration is
    /// left automatically, and the change ends when a non-joint membership is reported.
    pub fn propose_membership(
        &mut self,
        steps: &[MembershipStep],
        assignment: AssignmentNumber,
    ) -> Result<(Term, LogIndex), MembershipError> {
        if !self.is_leader() {
            return Err(MembershipError::NotLeader { leader: self.leader() });
        }
        if self.is_changing() {
            return Err(MembershipError::InProgress);
        }
        self.check_steps(steps)?;
        let single = |&step: &MembershipStep| {
            let (change_type, replica) = match step {
                MembershipStep::AddLearner(replica) | MembershipStep::Demote(replica) => {
                    (ConfChangeType::AddLearnerNode, replica)
                }
                MembershipStep::Confirm => (ConfChangeType::AddNode, self.replica),
                MembershipStep::Promote(replica) => (ConfChangeType::AddNode, replica),
                MembershipStep::Remove(replica) => (ConfChangeType::RemoveNode, replica),
            };
            ConfChangeSingle { change_type: change_type as i32, node_id: replica.0 }
        };
        let transition = if steps.len() == 1 { ConfChangeTransition::Auto } else { ConfChangeTransition::Explicit };
        let change = ConfChangeV2 {
            transition: transition as i32,
            changes: steps.iter().map(single).collect(),
            context: assignment.0.to_be_bytes().to_vec().into(),
        };
        self.append_change(&change).map_err(|error| match error {
            ProposeError::NotLeader { leader } => MembershipError::NotLeader { leader },
            ProposeError::Transferring | ProposeError::Busy | ProposeError::TooLarge(_) => {
                MembershipError::Transferring
            }
        })
    }

    fn check_steps(&self, steps: &[MembershipStep]) -> Result<(), MembershipError> {
        if steps.is_empty() {
            return Err(MembershipError::Empty);
        }
        let members = &self.membership;
        let mut named = std::collections::BTreeSet::new();
        let mut voters = members.voters.clone();
        for &step in steps {
            let replica = match step {
                MembershipStep::AddLearner(replica)
                | MembershipStep::Promote(replica)
                | MembershipStep::Demote(replica)
                | MembershipStep::Remove(replica) => replica,
                MembershipStep::Confirm => self.replica,
            };
            if !named.insert(replica) {
                return Err(MembershipError::Twice(replica));
            }
            match step {
                MembershipStep::AddLearner(_) if members.contains(replica) => {
                    return Err(MembershipError::Member(replica));
                }
                MembershipStep::AddLearner(_) if self.removed.contains(&replica) || replica == ReplicaId(0) => {
                    return Err(MembershipError::Reused(replica));
                }
                MembershipStep::AddLearner(_) | MembershipStep::Confirm => {}
                MembershipStep::Promote(_) if !members.learners.contains(&replica) => {
                    return Err(MembershipError::NotLearner(replica));
                }
                MembershipStep::Promote(_) if !self.has_caught_up(replica) => {
                    return Err(MembershipError::NotCaughtUp(replica));
                }
                MembershipStep::Promote(_) => {
                    voters.insert(replica);
                }
                MembershipStep::Demote(_) | MembershipStep::Remove(_) if replica == self.replica => {
                    return Err(MembershipError::RemovesLeader);
                }
                MembershipStep::Demote(_) if !members.voters.contains(&replica) => {
                    return Err(MembershipError::NotVoter(replica));
                }
                MembershipStep::Remove(_) if !members.contains(replica) => {
                    return Err(MembershipError::NotMember(replica));
                }
                MembershipStep::Demote(_) | MembershipStep::Remove(_) => {
                    voters.remove(&replica);
                }
            }
        }
        if voters.len() > VOTERS_MAX { Err(MembershipError::TooManyVoters) } else { Ok(()) }
    }

    /// Whether a member may become a voter: it is active, has every applied entry, and is replicating or up to date.
    pub fn has_caught_up(&self, replica: ReplicaId) -> bool {
        self.progress_of(replica).is_some_and(|progress| {
            let takes_entries = match progress.state {
                ReplicationState::Replicate => true,
                // After a state transfer, the member stays in the probe state until the next entry is appended.
                ReplicationState::Probe => progress.matched >= self.last_index(),
                ReplicationState::Snapshot => false,
            };
            takes_entries && progress.recently_active && progress.matched >= self.applied
        })
    }

    /// Whether a majority of the voters has durably recorded that this membership is committed. Until then an election
    /// after a restart may need the votes of replicas that were removed. False on a replica that does not lead.
    ///
    /// Replicas persist their commit index only together with entries. So this waits for the commit of an entry that
    /// the leader appended after it had applied the membership.
    pub fn is_membership_known(&self) -> bool {
        self.is_leader()
            && !self.is_changing()
            && self.node.raft.commit_to_current_term()
            && self.commit_index() > self.last_at_membership
    }

    /// Whether a membership change is proposed but not applied, or the configuration is still joint.
    pub fn is_changing(&self) -> bool {
        self.membership.is_joint() || self.node.raft.has_pending_conf()
    }

    fn append_change(&mut self, change: &ConfChangeV2) -> Result<(Term, LogIndex), ProposeError> {
        let mut entry = Entry { data: change.encode_to_vec().into(), ..Entry::default() };
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        self.append_proposal(vec![entry])
    }

    /// Leaves a joint configuration. A leader that will no longer be a voter first tries to transfer leadership.
    pub(super) fn leave_joint_configuration(&mut self) {
        if !self.membership.is_joint()
            || !self.is_leader()
            || self.node.raft.has_pending_conf()
            || self.node.raft.lead_transferee.is_some()
        {
            return;
        }
        if !self.membership.voters.contains(&self.replica) && self.handed_over_in != Some(self.term()) {
            // A voter declines leadership until it has applied the joint configuration, so pick one that saw it commit.
            let successor = self
                .progress()
                .into_iter()
                .filter(|member| self.membership.voters.contains(&member.replica) && member.recently_active)
                .filter(|member| member.committed >= self.membership_since)
                .max_by_key(|member| member.matched);
            if let Some(successor) = successor {
                self.handed_over_in = Some(self.term());
                self.transfer_leader(successor.replica).expect("the successor is another voter");
            }
            return;
        }
        // Refused only while leadership is handed over; tried again afterwards.
        let _ = self.append_change(&ConfChangeV2::default());
    }

    /// Applies the change in a committed entry.
    pub(super) fn apply_membership(&mut self, index: LogIndex, entry_type: EntryType, data: &[u8]) {
        let term = self.log().log_term(index);
        let Some(change) = membership_change(entry_type, data) else {
            slog::error!(self.logger, "malformed membership change entry"; "index" => index.0);
            return;
        };
        let conf_state = match self.raft(|node| node.apply_conf_change(&change)) {
            Ok(conf_state) => conf_state,
            // The error depends only on the log, so every replica ignores the change.
            Err(error) => {
                slog::error!(self.logger, "a membership change is refused"; "index" => index.0, "error" => %error);
                return;
            }
        };
        let membership = self.membership.changed(&change, &conf_state);
        for member in self.membership.members() {
            if !membership.contains(member) {
                self.removed.insert(member);
                self.known.remove(&member);
            }
        }
        self.known.extend(membership.members());
        if (Membership { assignment: membership.assignment, ..self.membership.clone() }) != membership {
            self.last_at_membership = self.last_index();
        }
        self.membership = membership;
        self.membership_since = index;
        // Step down if no longer a voter: raft-rs would keep leading, and panic when it next updates its own progress.
        if self.role() == Role::Leader && !self.node.raft.promotable() {
            self.raft(|node| node.raft.become_follower(node.raft.term, INVALID_ID));
        }
        self.applied_memberships.push(MembershipApplied {
            index,
            term,
            membership: self.membership.clone(),
            removed: !self.membership.contains(self.replica),
        });
    }
}
