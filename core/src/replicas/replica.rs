//! One replica on this node: its Raft group, its state machine, and its pending proposals.
//!
//! Invariant: a waiter gets exactly one result: its own entry's response (same replica, term and token), or an error
//! when the term or role changes. Proposals beyond the group's byte budget are queued; all queues share another budget.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    assignment::ReplicaAssignment,
    machine::{Machine, Partition},
    proposals::{Proposal, ProposalQueue},
    recovery::{QuarantineState, Transferred},
};
use crate::{
    command::{CommandHeader, WaiterToken},
    coordinator::runtime::Ticket,
    ids::{FeatureLevel, ImageVersion, NodeId, ProducerId, ReplicaId, Term, Waiter},
    limits::GROUP_PROPOSED_BYTES_MAX,
    metadata::{GroupCreation, Topic},
    partition::{CutId, PartitionCommand, RefusedBatches},
    replication::{
        group::{Group, ProposeError, ReadToken},
        peer::campaign::Campaign,
    },
    time::{Monotonic, Wall},
};

/// Entries proposed to Raft at once.
const PROPOSAL_ENTRIES_MAX: usize = 1024;

/// A Raft group member on this node, with its state machine and proposals.
pub struct Replica {
    node: NodeId,
    pub(crate) group: Group,
    pub(crate) creation: GroupCreation,
    pub(crate) assignment: ReplicaAssignment,
    /// The assigned replicas differ from those that the group was created with.
    pub(crate) has_moved: bool,
    pub(crate) machine: Machine,
    /// The group is paused until a snapshot or a rebuilt state replaces the current one.
    pub(crate) suspended: bool,
    /// Set if an entry cannot be applied. The group is then paused until this process exits.
    pub(crate) hold: Option<QuarantineState>,
    /// The replica's history differs from its group's, so it is paused until it is removed.
    pub(crate) has_diverged: bool,
    /// The image of the last received snapshot, kept until a checkpoint covers it.
    pub(crate) transferred: Option<Transferred>,
    pub(crate) queue: ProposalQueue,
    pub(crate) proposed: BTreeMap<WaiterToken, Proposed>,
    /// The origins of refused commands that have not been notified yet.
    refused: Vec<ProposalOrigin>,
    pub(super) refused_batches: RefusedBatches,
    /// Producers that had an open transaction when this leader began to serve. After `kauri recover`, such a
    /// transaction may in fact have ended.
    pub(crate) inherited_transactions: BTreeSet<ProducerId>,
    next_token: u64,
    pub(crate) confirming: BTreeMap<ReadToken, Waiter>,
    /// Runs while no leader is known.
    pub(super) campaign: Option<Campaign>,
    /// The term in which this replica, as leader, applied its own first entry. It serves only in that term.
    pub(super) served_term: Option<Term>,
    pub(crate) led_since: Option<Monotonic>,
    /// The version of the last topic configuration that this replica proposed since it became leader.
    pub(super) configured: Option<ImageVersion>,
    /// The replica does not campaign before this time.
    pub(super) campaigns_from: Monotonic,
}

/// A proposed command that awaits its result.
#[derive(Debug)]
pub(crate) struct Proposed {
    pub(crate) term: Term,
    pub(crate) owner: ProposalOrigin,
}

/// The source of a proposal, which receives its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProposalOrigin {
    Nobody,
    /// One partition of a client's request to append or import batches, or to delete records.
    Produce(Waiter),
    /// A call of this node to the metadata group.
    Call(u64),
    /// The controller's liveness command for a node.
    Liveness(NodeId),
    /// A batch of commands of a coordinator.
    Coordinator(Ticket),
    /// A transaction marker that a coordinator on this node or another one sent.
    Marker {
        node: NodeId,
        call: u64,
    },
    /// Commands or dead letters of share groups, by the number that their owner gave them.
    ShareGroups(u64),
    /// The entry that marks a consistent cut in this log.
    Cut(CutId),
    /// A call that another node forwarded to us.
    Forwarded {
        node: NodeId,
        call: u64,
    },
}

/// Whether the proposal holds record batches. An import may hold none.
fn is_batch(proposal: &Proposal) -> bool {
    matches!(proposal.owner, ProposalOrigin::Produce(_) | ProposalOrigin::ShareGroups(_))
        && PartitionCommand::is_batch(proposal.kind)
        && !proposal.data.is_empty()
}

impl Replica {
    pub(crate) fn new(node: NodeId, group: Group, creation: GroupCreation, machine: Machine) -> Self {
        Self {
            node,
            group,
            assignment: ReplicaAssignment::of_creation(&creation),
            has_moved: false,
            creation,
            machine,
            suspended: false,
            hold: None,
            has_diverged: false,
            transferred: None,
            queue: ProposalQueue::default(),
            proposed: BTreeMap::new(),
            refused: Vec::new(),
            refused_batches: RefusedBatches::default(),
            inherited_transactions: BTreeSet::new(),
            next_token: 0,
            confirming: BTreeMap::new(),
            campaign: None,
            served_term: None,
            led_since: None,
            configured: None,
            campaigns_from: Monotonic::default(),
        }
    }

    /// Sets the quarantine and the snapshot that start-up found.
    pub(crate) fn found_at_start(&mut self, hold: Option<QuarantineState>, transferred: Option<Transferred>) {
        self.hold = hold;
        self.transferred = transferred;
    }

    /// Whether the replica currently ignores ticks and messages.
    pub(crate) fn is_paused(&self) -> bool {
        self.suspended || self.hold.is_some() || self.has_diverged
    }

    /// Whether the state machine may be invalid because it is being rebuilt after a failed apply.
    pub(crate) fn is_rebuilding(&self) -> bool {
        self.suspended && self.hold.is_some()
    }

    /// Whether the replica leads, has applied an entry of its own term, and has the configuration it needs.
    pub(crate) fn is_serving(&self) -> bool {
        self.served_term == Some(self.group.term()) && self.group.is_leader()
    }

    /// The node that hosts a member. `None` for an earlier replica on this node, which was lost with a previous disk.
    pub(crate) fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        if replica == self.group.replica() {
            return Some(self.node);
        }
        self.assignment.node_of(replica).filter(|node| *node != self.node)
    }

    /// Updates the replica assignment from the metadata. `has_moved` is set if it is not the group's first assignment.
    pub(super) fn reassign(&mut self, assignment: ReplicaAssignment, has_moved: bool) {
        for (replica, _) in assignment.ranked() {
            // A new member may send messages before this replica learns that it was added.
            self.group.allow_sender(replica);
        }
        self.assignment = assignment;
        self.has_moved = has_moved;
    }

    /// The node that leads the group, as far as this replica knows.
    pub(crate) fn leader_node(&self) -> Option<NodeId> {
        self.node_of(self.group.leader()?)
    }

    pub(crate) fn partition(&self) -> Option<&Partition> {
        match &self.machine {
            Machine::Partition(partition) => Some(partition),
            Machine::Metadata(_) | Machine::Coordinator(_) => None,
        }
    }

    /// Proposes queued commands in batches, as far as the budget allows. `producers_max` limits the unapplied bytes for
    /// record batches. `topic` supplies the configuration that must precede a record batch in the log.
    pub(super) fn propose_queued(
        &mut self,
        wall: Wall,
        cluster_level: FeatureLevel,
        producers_max: usize,
        topic: Option<&Topic>,
    ) {
        if producers_max < GROUP_PROPOSED_BYTES_MAX && self.queue.iter().any(is_batch) {
            // Control commands must not wait behind throttled record batches.
            self.queue.put_last(|proposal| is_batch(proposal) || proposal.is_barrier);
        }
        loop {
            let mut bytes = self.group.unapplied_bytes();
            let mut count = 0;
            for proposal in self.queue.iter().take(PROPOSAL_ENTRIES_MAX) {
                let max = if is_batch(proposal) { producers_max } else { GROUP_PROPOSED_BYTES_MAX };
                let with_it = bytes + proposal.data.len() + CommandHeader::BYTES_MAX;
                // Always take one command if the group has room, even if it exceeds the budget.
                let fits = if count == 0 { bytes < max } else { with_it <= max };
                if !fits {
                    break;
                }
                bytes = with_it;
                count += 1;
            }
            if count == 0 {
                return;
            }
            let first_token = self.next_token + 1;
            let (level, origin) = (self.machine.level().max(cluster_level), self.group.replica());
            let entry = |kind, token, (correction, transaction, import), data, crc| {
                let header = CommandHeader { kind, level, origin, token, stamp: wall, correction, transaction, import };
                (header.encode(), data, crc)
            };
            let has_batch = self.queue.iter().take(count).any(|it| is_batch(it) || it.import.is_some());
            let configuration = topic.filter(|_| has_batch).and_then(|topic| self.outdated_configuration(topic));
            let configured = configuration.as_ref().and(topic).map(|topic| topic.configs_version);
            let configuration = configuration
                .map(|command| entry(command.kind(), WaiterToken::NONE, (None, None, None), command.into_data(), None));
            let queued = self.queue.iter().take(count).zip(first_token..);
            let queued = queued.map(|(proposal, token)| {
                entry(
                    proposal.kind,
                    WaiterToken(token),
                    (proposal.correction, proposal.transaction, proposal.import),
                    proposal.data.clone(),
                    proposal.crc,
                )
            });
            let entries = configuration.into_iter().chain(queued).collect();
            match self.group.propose_with_checksums(entries) {
                Ok((term, _)) => {
                    self.configured = configured.or(self.configured);
                    for (proposal, token) in self.queue.take(count).zip(first_token..) {
                        if proposal.owner != ProposalOrigin::Nobody {
                            self.proposed.insert(WaiterToken(token), Proposed { term, owner: proposal.owner });
                        }
                        self.next_token = token;
                    }
                }
                // Keep the commands queued: they are refused if leadership moves, and proposed otherwise.
                Err(ProposeError::Busy | ProposeError::Transferring) => return,
                // Nothing was appended, so the waiters can safely retry at the new leader.
                Err(ProposeError::NotLeader { .. }) => {
                    self.refused.extend(self.queue.take_all().map(|proposal: Proposal| proposal.owner));
                    return;
                }
                Err(ProposeError::TooLarge(_)) => unreachable!("a queued proposal has passed a stricter size limit"),
            }
        }
    }

    /// The command that sets the topic's configuration; `None` if the log already has this version or a newer one.
    fn outdated_configuration(&self, topic: &Topic) -> Option<PartitionCommand> {
        let is_proposed = self.configured.is_some_and(|version| version >= topic.configs_version);
        let partition = self.partition().filter(|_| !is_proposed)?;
        partition.state.configure(topic)
    }

    /// Refuses the queued record batches because disks are full. Their producers retry.
    pub(super) fn refuse_batches(&mut self) {
        for proposal in self.queue.iter().filter(|proposal| is_batch(proposal)) {
            self.refused.push(proposal.owner);
            if proposal.import.is_none() {
                self.refused_batches.insert(&proposal.data);
            }
        }
        self.queue.retain(|proposal| !is_batch(proposal));
    }

    /// The queued bytes, plus the unapplied bytes if this replica leads.
    pub(crate) fn proposed_bytes(&self) -> usize {
        self.queue.bytes() + if self.group.is_leader() { self.group.unapplied_bytes() } else { 0 }
    }

    /// Takes the origins of all pending commands, each with `true` if it was never proposed.
    pub(super) fn take_all(&mut self) -> Vec<(ProposalOrigin, bool)> {
        let proposed = std::mem::take(&mut self.proposed).into_values().map(|proposed| (proposed.owner, false));
        proposed.chain(self.queue.take_all().map(|proposal| (proposal.owner, true))).collect()
    }

    /// Takes the origins of commands that were refused or whose leadership ended, each with `true` if never proposed.
    pub(super) fn take_failed(&mut self) -> Vec<(ProposalOrigin, bool)> {
        let leads = self.group.is_leader();
        let term = self.group.term();
        let mut failed: Vec<_> = self.refused.drain(..).map(|owner| (owner, true)).collect();
        if self.proposed.values().any(|proposed| !leads || proposed.term != term) {
            self.proposed.retain(|_, proposed| {
                let keep = leads && proposed.term == term;
                if !keep {
                    failed.push((proposed.owner, false));
                }
                keep
            });
        }
        if !leads {
            failed.extend(self.queue.take_all().map(|proposal| (proposal.owner, true)));
        }
        failed
    }
}
