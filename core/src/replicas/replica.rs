//! One replica on this node: its Raft group, its state machine, and who waits for what was proposed.
//!
//! Invariant: a waiter is answered once: by the response of its own entry (same replica, term and token), or with an
//! error when this replica's term or role changes. Proposals beyond the group's byte budget wait in a queue, which
//! together with those of other groups has a budget of its own (see [`super::proposals`]).

use std::collections::{BTreeMap, BTreeSet};

use super::{
    assignment::ReplicaAssignment,
    machine::{Machine, Partition},
    proposals::{Proposal, ProposalQueue},
    recovery::{Hold, Transferred},
};
use crate::{
    command::{CommandHeader, WaiterToken},
    coordinator::runtime::Ticket,
    ids::{FeatureLevel, ImageVersion, NodeId, ProducerId, ReplicaId, Term, Waiter},
    limits::{GROUP_PROPOSED_BYTES_MAX, PROPOSAL_ENTRIES_MAX},
    metadata::{GroupCreation, Topic},
    partition::{PartitionCommand, RefusedBatches},
    replication::{
        group::{Group, ProposeError, ReadToken},
        peer::campaign::Campaign,
    },
    time::{Monotonic, Wall},
};

/// See the module head.
pub struct Replica {
    /// Where this one runs.
    node: NodeId,
    pub(crate) group: Group,
    pub(crate) creation: GroupCreation,
    pub(crate) places: ReplicaAssignment,
    /// The group shall not have the members, or not all of them, that it was created with.
    pub(crate) has_moved: bool,
    pub(crate) machine: Machine,
    /// A transferred state is about to take this one's place: the group is left alone until it has.
    pub(crate) suspended: bool,
    /// An entry cannot be applied here: the group is left alone for as long as this process runs.
    pub(crate) hold: Option<Hold>,
    /// Its history differs from that of its group: it is left alone until it is removed.
    pub(crate) has_diverged: bool,
    /// The machine's image that a transfer brought, until a checkpoint holds one that is as new.
    pub(crate) transferred: Option<Transferred>,
    pub(crate) queue: ProposalQueue,
    pub(crate) proposed: BTreeMap<WaiterToken, Proposed>,
    /// Owners of commands that were refused, to be told.
    refused: Vec<ProposalOrigin>,
    pub(super) refused_batches: RefusedBatches,
    /// Producers whose transaction was open when this leader began to serve. After `kauri recover` it may have ended.
    pub(crate) inherited_transactions: BTreeSet<ProducerId>,
    next_token: u64,
    pub(crate) confirming: BTreeMap<ReadToken, Waiter>,
    /// Runs while no leader is known.
    pub(super) campaign: Option<Campaign>,
    /// The term in which this replica, as leader, has applied its own first entry. Nothing else makes it serve: a term
    /// that passed meanwhile ends that, however short it was and whoever led it.
    pub(super) served_term: Option<Term>,
    /// Since when this replica leads.
    pub(crate) led_since: Option<Monotonic>,
    /// The version of the last configuration that this leadership proposed.
    pub(super) configured: Option<ImageVersion>,
    /// It leaves it to others to lead until then.
    pub(super) campaigns_from: Monotonic,
}

/// A command that is in the log of this term.
#[derive(Debug)]
pub(crate) struct Proposed {
    pub(crate) term: Term,
    pub(crate) owner: ProposalOrigin,
}

/// Who waits for a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProposalOrigin {
    Nobody,
    /// One partition of a client's request to append a batch, or to delete records.
    Produce(Waiter),
    /// A call of this node to the metadata group.
    Call(u64),
    /// What the leader of the metadata group says about a node being up.
    Liveness(NodeId),
    /// A batch of commands of a coordinator.
    Coordinator(Ticket),
    /// A transaction marker that a coordinator on this node or another one sent.
    Marker {
        node: NodeId,
        call: u64,
    },
    /// A call that another node forwarded to us.
    Forwarded {
        node: NodeId,
        call: u64,
    },
}

/// What a producer sent.
fn is_batch(proposal: &Proposal) -> bool {
    matches!(proposal.owner, ProposalOrigin::Produce(_)) && PartitionCommand::is_batch(proposal.kind)
}

impl Replica {
    pub(crate) fn new(node: NodeId, group: Group, creation: GroupCreation, machine: Machine) -> Self {
        Self {
            node,
            group,
            places: ReplicaAssignment::of_creation(&creation),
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

    /// What the start says beside the rest.
    pub(crate) fn found_at_start(&mut self, hold: Option<Hold>, transferred: Option<Transferred>) {
        self.hold = hold;
        self.transferred = transferred;
    }

    /// Neither ticks, nor votes, nor takes anything.
    pub(crate) fn is_paused(&self) -> bool {
        self.suspended || self.hold.is_some() || self.has_diverged
    }

    /// The machine is not what the entries up to the applied one made of it.
    pub(crate) fn is_rebuilding(&self) -> bool {
        self.suspended && self.hold.is_some()
    }

    /// Leads, has applied its own first entry, and has the configuration it needs.
    pub(crate) fn is_serving(&self) -> bool {
        self.served_term == Some(self.group.term()) && self.group.is_leader()
    }

    /// Where a replica of the group runs, if it runs at all. Another one that was placed on this node is gone with a disk
    /// that this node had, though the members, or the places known so far, may still name it.
    pub(crate) fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        if replica == self.group.replica() {
            return Some(self.node);
        }
        self.places.node_of(replica).filter(|node| *node != self.node)
    }

    /// The metadata place the group's replicas there. `has_moved`: they are not those of the creation.
    pub(super) fn place(&mut self, places: ReplicaAssignment, has_moved: bool) {
        for (replica, _) in places.ranked() {
            // It may speak before this replica hears that it was added.
            self.group.introduce(replica);
        }
        self.places = places;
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

    /// Puts what waits into the log, as far as the budget goes: one message to Raft for all of it. `producers_max`: what
    /// may be proposed and not applied for another batch of a producer to join it. `topic`: whose configuration the log
    /// has to hold ahead of a batch; a partition's.
    pub(super) fn propose_queued(
        &mut self,
        wall: Wall,
        cluster_level: FeatureLevel,
        producers_max: usize,
        topic: Option<&Topic>,
    ) {
        if producers_max < GROUP_PROPOSED_BYTES_MAX && self.queue.iter().any(is_batch) {
            // What keeps the group and the cluster going does not wait behind batches that are held back.
            self.queue.put_last(is_batch);
        }
        loop {
            let mut bytes = self.group.unapplied_bytes();
            let mut count = 0;
            for proposal in self.queue.iter().take(PROPOSAL_ENTRIES_MAX) {
                let max = if is_batch(proposal) { producers_max } else { GROUP_PROPOSED_BYTES_MAX };
                let with_it = bytes + proposal.data.len() + CommandHeader::BYTES_MAX;
                // At least one: a group with room takes a command that is larger than the budget.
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
            let entry = |kind, token, (correction, transaction), data| {
                let header = CommandHeader { kind, level, origin, token, stamp: wall, correction, transaction };
                (header.encode(), data)
            };
            let has_batch = self.queue.iter().take(count).any(is_batch);
            let configuration = topic.filter(|_| has_batch).and_then(|topic| self.outdated_configuration(topic));
            let configured = configuration.as_ref().and(topic).map(|topic| topic.configs_version);
            let configuration = configuration
                .map(|command| entry(command.kind(), WaiterToken::NONE, (None, None), command.into_data()));
            let queued = self.queue.iter().take(count).zip(first_token..);
            let queued = queued.map(|(proposal, token)| {
                entry(
                    proposal.kind,
                    WaiterToken(token),
                    (proposal.correction, proposal.transaction),
                    proposal.data.clone(),
                )
            });
            let entries = configuration.into_iter().chain(queued).collect();
            match self.group.propose(entries) {
                Ok((term, _)) => {
                    self.configured = configured.or(self.configured);
                    for (proposal, token) in self.queue.take(count).zip(first_token..) {
                        if proposal.owner != ProposalOrigin::Nobody {
                            self.proposed.insert(WaiterToken(token), Proposed { term, owner: proposal.owner });
                        }
                        self.next_token = token;
                    }
                }
                // While leadership is handed over, what waits goes on waiting: it is refused when another replica leads, and
                // proposed if none takes over.
                Err(ProposeError::Busy | ProposeError::Transferring) => return,
                // Another replica leads: nothing of this is in the log. Who waits is told, and tries again there.
                Err(ProposeError::NotLeader { .. }) => {
                    self.refused.extend(self.queue.take_all().map(|proposal: Proposal| proposal.owner));
                    return;
                }
                Err(ProposeError::TooLarge(_)) => unreachable!("what is queued was checked against smaller limits"),
            }
        }
    }

    /// The command that puts the topic's configuration in force, unless that or a newer one is in the log already.
    fn outdated_configuration(&self, topic: &Topic) -> Option<PartitionCommand> {
        let is_proposed = self.configured.is_some_and(|version| version >= topic.configs_version);
        let partition = self.partition().filter(|_| !is_proposed)?;
        partition.state.configure(topic.configs_version, &topic.configs)
    }

    /// Batches that are not in the log yet find no room there: whoever sent them tries again.
    pub(super) fn refuse_batches(&mut self) {
        for proposal in self.queue.iter().filter(|proposal| is_batch(proposal)) {
            self.refused.push(proposal.owner);
            self.refused_batches.insert(&proposal.data);
        }
        self.queue.retain(|proposal| !is_batch(proposal));
    }

    /// What counts as proposed by this node: nothing that another leader sent.
    pub(crate) fn proposed_bytes(&self) -> usize {
        self.queue.bytes() + if self.group.is_leader() { self.group.unapplied_bytes() } else { 0 }
    }

    /// Everybody who waits, because the replica ends.
    pub(super) fn take_all(&mut self) -> Vec<(ProposalOrigin, bool)> {
        let proposed = std::mem::take(&mut self.proposed).into_values().map(|proposed| (proposed.owner, false));
        proposed.chain(self.queue.take_all().map(|proposal| (proposal.owner, true))).collect()
    }

    /// Everybody who waits for a command of another term, or of a leadership that is over; `true` with those whose
    /// command was never in a log.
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
