//! Serves share groups (KIP-932) on the leaders of partitions: sessions, record locks, dead letters, and the calls
//! from group coordinators. See docs/design/share-groups.md.
//!
//! Invariant: [`ShareGroups`] owns nothing durable, and has locks only in partitions that this node leads. A caller
//! learns of a change only after the partition has applied it.

mod batches;
mod calls;
mod claims;
mod dead_letters;
mod deliveries;
mod envelope;
mod given_up;
mod sessions;
mod warnings;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_protocol::ErrorCode;
use slog::{Logger, o};

pub(crate) use self::{
    batches::BatchCursor,
    deliveries::Delivery,
    sessions::{Member, Place},
};
use self::{
    calls::{Confirmations, Purpose, Reply, Request},
    claims::Claims,
    dead_letters::DeadLetters,
    given_up::GivenUp,
    sessions::Sessions,
    warnings::Warnings,
};
use crate::{
    cluster::Cluster,
    config::NodeConfig,
    coordinator::group::names::GroupName,
    ids::{ConnectionId, GroupId, NodeId, ReplicaId, RequestId, Waiter},
    log::segment::Read,
    network::{Calls, Network, PeerMessage},
    partition::{
        PartitionCommand,
        share::{ShareAction, ShareCommand, ShareState},
    },
    replicas::{ProposalOrigin, Replicas},
    time::{Monotonic, Now, Wall, earliest},
    waits::{Event, ReadOutcome, Waits},
};

/// How long a planned leader transfer waits for the acknowledgements of locked records.
const DRAIN_MAX: Duration = Duration::from_secs(2);
/// The reads of [`ShareGroups`] itself carry this connection, which no client has.
const OWN_READS: ConnectionId = ConnectionId(u64::MAX);

/// One share group in one partition.
pub(crate) type Key = (GroupId, GroupName);

pub(crate) struct ShareGroups {
    sessions: Sessions,
    claims: Claims,
    deliveries: BTreeMap<GroupId, BTreeMap<GroupName, Delivery>>,
    /// When locks or delays end. An outdated timer finds nothing to do.
    timers: BTreeSet<(Monotonic, Key)>,
    /// The fetches that wait for the disk.
    readers: BTreeMap<RequestId, Key>,
    /// The commands of this turn. Those of one partition share an entry.
    unproposed: BTreeMap<GroupId, Vec<(ShareCommand, Caller)>>,
    proposed: BTreeMap<u64, Proposed>,
    /// The partitions that are about to get another leader, and when the transfer starts at the latest.
    drains: BTreeMap<GroupId, (ReplicaId, Monotonic)>,
    dead_letters: DeadLetters,
    given_up: GivenUp,
    calls: Calls<Request, Reply, Purpose>,
    /// The open call of each order of a coordinator.
    orders: BTreeMap<Key, u64>,
    confirmations: Confirmations,
    /// The calls that this node is serving. It ignores their repetitions.
    serving: BTreeSet<(NodeId, u64)>,
    unstarted_reads: Vec<(Waiter, GroupId, Lookup)>,
    reads: BTreeMap<u64, Reading>,
    finished_reads: Vec<(Waiter, ReadOutcome)>,
    /// Numbers proposals and reads.
    last_number: u64,
    warnings: Warnings,
}

/// The parts of the node that [`ShareGroups`] may read and call.
pub(crate) struct Host<'a> {
    pub(crate) config: &'a NodeConfig,
    pub(crate) logger: &'a Logger,
    pub(crate) network: &'a Network,
    pub(crate) cluster: &'a Cluster,
    pub(crate) waits: &'a mut Waits,
    pub(crate) replicas: &'a mut Replicas,
}

/// Who waits for a command.
#[derive(Clone, Copy, Debug)]
enum Caller {
    /// Gets an [`Event::Settled`].
    Client(Waiter),
    Node(NodeId, u64),
    /// The job that stores the group's dead letters.
    DeadLetters,
    Nobody,
}

#[derive(Debug)]
enum Proposed {
    Commands(GroupId, Vec<(ShareCommand, Caller)>),
    /// The dead letters of a node's call.
    Letters(NodeId, u64),
}

/// A read that the broker starts for [`ShareGroups`], and ends with [`ShareGroups::on_read`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Lookup {
    Records(Read),
    /// The first record with this timestamp or a later one.
    Since(Wall),
}

#[derive(Debug)]
enum Reading {
    /// The start of a `Reset`. The command's own start holds if no record is found.
    Start {
        partition: GroupId,
        command: ShareCommand,
        node: NodeId,
        call: u64,
    },
    Letters(Key, Read),
}

impl Host<'_> {
    /// The group's applied state, if this node serves the partition.
    fn state(&self, (partition, group): &Key) -> Option<&ShareState> {
        self.replicas.get(partition).filter(|replica| replica.is_serving())?.partition()?.state.shares().get(group)
    }

    /// A logger that names the share group and the partition.
    fn logger_of(&self, (partition, group): &Key) -> Logger {
        let name =
            self.cluster.image().topic_of_group(*partition).map(|(topic, index)| format!("{}-{index}", topic.name));
        self.logger.new(o!("share_group" => group.as_str().escape_debug().to_string(), "partition" => name))
    }
}

impl ShareGroups {
    /// `incarnation` is unique to this process of the node.
    pub(crate) fn new(node: NodeId, incarnation: u64) -> Self {
        Self {
            sessions: Sessions::default(),
            claims: Claims::new(incarnation),
            deliveries: BTreeMap::new(),
            timers: BTreeSet::new(),
            readers: BTreeMap::new(),
            unproposed: BTreeMap::new(),
            proposed: BTreeMap::new(),
            drains: BTreeMap::new(),
            dead_letters: DeadLetters::default(),
            given_up: GivenUp::default(),
            calls: Calls::new(node, incarnation),
            orders: BTreeMap::new(),
            confirmations: Confirmations::new(),
            serving: BTreeSet::new(),
            unstarted_reads: Vec::new(),
            reads: BTreeMap::new(),
            finished_reads: Vec::new(),
            last_number: 0,
            warnings: Warnings::default(),
        }
    }

    pub(crate) fn poll(&mut self, host: &mut Host<'_>, now: Now) {
        while let Some(member) = self.sessions.next_disconnected() {
            self.close_session(host, now, &member, None);
        }
        self.expire_locks(host, now);
        self.given_up.log_if_due(host, now.monotonic);
        self.advance_claims(host, now.monotonic);
        for (waiter, outcome) in std::mem::take(&mut self.finished_reads) {
            match self.reads.remove(&waiter.request.sequence).expect("a share group's read completes only once") {
                Reading::Start { partition, command, node, call } => {
                    self.start_found(host, partition, command, (node, call), &outcome);
                }
                Reading::Letters(key, read) => self.dead_letters.on_read(key, read, outcome),
            }
        }
        self.advance_letters(host, now);
        self.advance_calls(host, now);
        for (partition, commands) in std::mem::take(&mut self.unproposed) {
            let command = PartitionCommand::Share(commands.iter().map(|(command, _)| command.clone()).collect());
            self.propose(host, partition, command, Proposed::Commands(partition, commands));
        }
        self.advance_drains(host, now);
    }

    pub(crate) fn has_work(&self, now: Monotonic) -> bool {
        !(self.unproposed.is_empty() && self.finished_reads.is_empty() && self.confirmations.is_empty())
            || self.sessions.has_disconnected()
            || self.calls.has_received()
            || self.claims.next_deadline().is_some_and(|due| due <= now)
            || self.dead_letters.next_deadline().is_some_and(|due| due <= now)
            || self.given_up.next_deadline().is_some_and(|due| due <= now)
            || self.calls.next_deadline().is_some_and(|due| due <= now)
            || self.drains.keys().any(|partition| self.in_flight(*partition) == 0)
    }

    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        if self.has_work(Monotonic(0)) || self.calls.has_unsent() || self.claims.has_unsent() {
            return Some(Monotonic(0));
        }
        let (timer, drain) = (self.timers.first().map(|(at, _)| *at), self.drains.values().map(|(_, at)| *at).min());
        let deadlines = [
            self.calls.next_deadline(),
            self.claims.next_deadline(),
            self.dead_letters.next_deadline(),
            self.given_up.next_deadline(),
        ];
        deadlines.into_iter().fold(earliest(timer, drain), earliest)
    }

    /// Sends the queued messages. Called once per turn, so that all messages to a node share frames.
    pub(crate) fn flush_messages(&mut self, network: &mut Network, now: Now) {
        self.claims.flush(network, now);
        for (node, bytes) in self.calls.take_frames() {
            network.send(now, node, PeerMessage::ShareGroups, bytes);
        }
    }

    /// Resumes the pending dead letters of a partition that this node leads.
    pub(crate) fn resume_letters(&mut self, replicas: &Replicas, now: Now, partition: GroupId) {
        let groups = replicas.partition_state(partition).into_iter().flat_map(|state| state.shares().iter());
        for (group, _) in groups.filter(|(_, state)| !state.letters().is_empty()) {
            self.dead_letters.wake(now.monotonic, (partition, group.clone()));
        }
    }

    /// Forgets the locks of a partition whose replica has changed its role or was removed.
    pub(crate) fn resign(&mut self, waits: &mut Waits, partition: GroupId) {
        self.deliveries.remove(&partition);
        self.drains.remove(&partition);
        if let Some(commands) = self.unproposed.remove(&partition) {
            self.fail(waits, Proposed::Commands(partition, commands));
        }
    }

    /// Handles the entry of a [`ProposalOrigin::ShareGroups`] that was just applied.
    pub(crate) fn on_applied(&mut self, host: &mut Host<'_>, now: Now, number: u64, result: Result<(), ErrorCode>) {
        let (partition, commands) = match self.proposed.remove(&number).expect("an applied proposal is still tracked") {
            Proposed::Commands(partition, commands) => (partition, commands),
            Proposed::Letters(node, call) => return self.respond(node, call, result.map(|()| Reply::Stored)),
        };
        let states = host.replicas.partition_state(partition).expect("the applying partition is hosted here").shares();
        if let Some(groups) = self.deliveries.get_mut(&partition) {
            // A reset or drop voids the locks at once.
            groups.retain(|group, delivery| states.get(group).is_some_and(|it| it.epoch() == delivery.locks.epoch()));
        }
        for (command, caller) in commands {
            let key = (partition, command.group.clone());
            let current = states.get(&command.group).filter(|state| state.epoch() == command.epoch);
            if let (ShareAction::Settle { changes, .. }, Some(state)) = (&command.action, current) {
                self.settled(host.cluster.image(), now, &key, changes);
                if !state.letters().is_empty() {
                    self.dead_letters.wake(now.monotonic, key.clone());
                }
            }
            match caller {
                Caller::Client(Waiter { request, part }) => {
                    let result = current.map(drop).ok_or(ErrorCode::InvalidRecordState);
                    host.waits.notify(request, Event::Settled { part, result });
                }
                Caller::Node(node, call) => self.respond(node, call, Ok(Reply::State(states.reply_to(&command)))),
                Caller::DeadLetters => self.dead_letters.finish(now.monotonic, key),
                Caller::Nobody => {}
            }
        }
    }

    pub(crate) fn on_proposal_failed(&mut self, waits: &mut Waits, number: u64) {
        let proposed = self.proposed.remove(&number).expect("a failed proposal is still tracked");
        self.fail(waits, proposed);
    }

    /// Whether a partition hands out no records, because its leadership is about to move.
    pub(crate) fn is_draining(&self, replicas: &Replicas, partition: GroupId) -> bool {
        self.drains.contains_key(&partition) || replicas.get(&partition).is_some_and(|it| it.group.is_transferring())
    }

    pub(crate) fn given_up(&self) -> &GivenUp {
        &self.given_up
    }

    pub(crate) fn take_reads(&mut self) -> Vec<(Waiter, GroupId, Lookup)> {
        std::mem::take(&mut self.unstarted_reads)
    }

    /// Whether [`Self::take_reads`] returned this waiter.
    pub(crate) fn awaits_read(waiter: Waiter) -> bool {
        waiter.request.connection == OWN_READS
    }

    pub(crate) fn on_read(&mut self, waiter: Waiter, outcome: ReadOutcome) {
        self.finished_reads.push((waiter, outcome));
    }

    pub(crate) fn assert_invariants(&self, replicas: &Replicas) {
        for partition in self.deliveries.keys().chain(self.drains.keys()) {
            assert!(replicas.may_lead(*partition), "group {partition} has record locks, so it must be led here");
        }
    }

    fn submit(&mut self, partition: GroupId, command: ShareCommand, caller: Caller) {
        self.unproposed.entry(partition).or_default().push((command, caller));
    }

    fn propose(&mut self, host: &mut Host<'_>, partition: GroupId, command: PartitionCommand, proposed: Proposed) {
        self.last_number += 1;
        self.proposed.insert(self.last_number, proposed);
        host.replicas.propose_to_partition(
            host.network,
            partition,
            command,
            ProposalOrigin::ShareGroups(self.last_number),
        );
    }

    /// Commands fail only when the leadership ends, which also drops the locks that wait for them.
    fn fail(&mut self, waits: &mut Waits, proposed: Proposed) {
        let error = ErrorCode::NotLeaderOrFollower;
        let (partition, commands) = match proposed {
            Proposed::Commands(partition, commands) => (partition, commands),
            Proposed::Letters(node, call) => return self.respond(node, call, Err(error)),
        };
        for (command, caller) in commands {
            match caller {
                Caller::Client(Waiter { request, part }) => {
                    waits.notify(request, Event::Settled { part, result: Err(error) });
                }
                Caller::Node(node, call) => self.respond(node, call, Err(error)),
                Caller::DeadLetters => self.dead_letters.finish(Monotonic(0), (partition, command.group)),
                Caller::Nobody => {}
            }
        }
    }

    fn start_read(&mut self, partition: GroupId, lookup: Lookup, reading: Reading) {
        self.last_number += 1;
        self.reads.insert(self.last_number, reading);
        let request = RequestId { connection: OWN_READS, sequence: self.last_number };
        self.unstarted_reads.push((Waiter { request, part: 0 }, partition, lookup));
    }

    /// Starts the leader transfers of partitions that have no locked records any more, or have waited long enough.
    fn advance_drains(&mut self, host: &mut Host<'_>, now: Now) {
        for (partition, to) in host.replicas.take_wanted_transfers() {
            self.drains.entry(partition).or_insert((to, now.monotonic + DRAIN_MAX)).0 = to;
            // A client cannot acknowledge while its fetch waits.
            host.waits.wake(partition);
        }
        for (partition, (to, until)) in std::mem::take(&mut self.drains) {
            if until <= now.monotonic || self.in_flight(partition) == 0 {
                host.replicas.transfer_drained(partition, to);
            } else {
                self.drains.insert(partition, (to, until));
            }
        }
    }
}
