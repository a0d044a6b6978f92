//! Topics and producer ids: requests that become commands of the metadata group.

use std::time::Duration;

use kauri_protocol::error::ErrorCode;
use slog::warn;

use super::{
    Broker, Machine,
    controller::{Caller, ControllerError, Ended, Forwarded, Step},
    producer_ids,
    proposals::Proposal,
    replica::{Owner, Replica},
};
use crate::{
    api::Event,
    coordinator::kind_for_topic,
    ids::{GroupId, NodeId, ProducerId, RequestId, TopicId, Waiter},
    io::Effects,
    metadata::{
        MetadataCommand, MetadataOutcome, MetadataResponse, Topic, TopicName,
        commands::{AddPartitions, AllocateProducerIds, CreateTopic, DeleteTopic, RegisterNode, ReplaceNode},
        node::Registration,
        placement::{Demand, Placer},
        refusal::Refusal,
    },
    time::{Monotonic, Now},
};

/// A registration that was refused or lost is tried again after this.
const REGISTER_PAUSE: Duration = Duration::from_millis(200);
/// No registration is due, because one is under way.
const UNDER_WAY: Monotonic = Monotonic(u64::MAX);

impl Broker {
    /// The command that creates a topic, placed beside others of the same request.
    pub(crate) fn plan_topic(
        &mut self,
        placer: &mut Placer,
        name: &str,
        demand: &Demand,
        configs: Vec<(String, String)>,
    ) -> Result<CreateTopic, ControllerError> {
        // The name comes before the placement, as in Kafka: a topic that exists is the more useful answer.
        TopicName::new(name)?;
        if self.image.topic_by_name(name).is_some() {
            return Err(Refusal::TopicExists.into());
        }
        let partitions = placer.place(demand, self.mint.next_u64())?;
        let topic = TopicId(self.random_uuid());
        Ok(CreateTopic { name: name.to_owned(), topic, machine: kind_for_topic(name), partitions, configs })
    }

    /// Whether the topic could be created, as far as this node knows.
    pub(crate) fn check_topic(&self, command: &CreateTopic) -> Result<(), ControllerError> {
        if let Some(Machine::Metadata(state)) = self.replicas.get(&GroupId::METADATA).map(|replica| &replica.machine) {
            command.check(state)?;
        }
        Ok(())
    }

    pub(crate) fn create_topic(
        &mut self,
        now: Now,
        command: CreateTopic,
        waiter: Waiter,
    ) -> Result<(), ControllerError> {
        self.call(now, MetadataCommand::CreateTopic(command), waiter)
    }

    /// The command that gives a topic so many partitions as the client wants, or on the nodes that it names.
    pub(crate) fn plan_partitions(
        &mut self,
        placer: &mut Placer,
        topic: &Topic,
        count: i32,
        nodes: Option<Vec<Vec<NodeId>>>,
    ) -> Result<AddPartitions, ControllerError> {
        let has = i32::try_from(topic.partitions.len()).expect("a topic has few partitions");
        if count <= has {
            return Err(Refusal::HasPartitions(has).into());
        }
        let partitions = match nodes {
            Some(nodes) if nodes.len() as i64 == i64::from(count - has) => nodes,
            Some(nodes) => {
                let message = format!("nodes are named for {} partitions, and {} are new", nodes.len(), count - has);
                return Err(ControllerError::new(ErrorCode::InvalidReplicaAssignment, message));
            }
            None => {
                let replicas = i16::try_from(topic.partitions[0].replicas.len()).expect("a partition has few replicas");
                let demand = Demand::numbers(count - has, replicas);
                placer.place_beside(&topic.partitions, &demand, self.mint.next_u64())?
            }
        };
        Ok(AddPartitions { topic: topic.id, to: has.cast_unsigned(), partitions })
    }

    /// Whether the topic could get them, as far as this node knows.
    pub(crate) fn check_partitions(&self, command: &AddPartitions) -> Result<(), ControllerError> {
        if let Some(Machine::Metadata(state)) = self.replicas.get(&GroupId::METADATA).map(|replica| &replica.machine) {
            command.check(state)?;
        }
        Ok(())
    }

    pub(crate) fn add_partitions(
        &mut self,
        now: Now,
        command: AddPartitions,
        waiter: Waiter,
    ) -> Result<(), ControllerError> {
        self.call(now, MetadataCommand::AddPartitions(command), waiter)
    }

    /// Creates the internal topic of a coordinator.
    pub(crate) fn create_internal_topic(
        &mut self,
        now: Now,
        name: &str,
        partitions: i32,
        waiter: Waiter,
    ) -> Result<(), ControllerError> {
        let demand = Demand::numbers(partitions, self.config.default_replication_factor);
        let command = self.plan_topic(&mut Placer::new(&self.image), name, &demand, Vec::new())?;
        self.create_topic(now, command, waiter)
    }

    /// Creates a topic that a client asked about, with the defaults.
    pub(crate) fn create_default_topic(
        &mut self,
        now: Now,
        placer: &mut Placer,
        name: &str,
        waiter: Waiter,
    ) -> Result<(), ControllerError> {
        let demand = Demand::numbers(self.config.default_partitions, self.config.default_replication_factor);
        let command = self.plan_topic(placer, name, &demand, Vec::new())?;
        self.create_topic(now, command, waiter)
    }

    /// Sends a command to the metadata group. The waiter gets its outcome.
    pub(crate) fn call(&mut self, now: Now, command: MetadataCommand, waiter: Waiter) -> Result<(), ControllerError> {
        if self.calls.is_full() {
            return Err(ControllerError::new(
                ErrorCode::RequestTimedOut,
                "too many changes of the metadata wait for their turn; nothing was done",
            ));
        }
        self.calls.start(now.monotonic, command, Caller::Request(waiter));
        Ok(())
    }

    pub(crate) fn delete_topic(&mut self, now: Now, topic: TopicId, waiter: Waiter) -> Result<(), ControllerError> {
        let groups = self.image.topic(topic).into_iter().flat_map(|topic| &topic.partitions);
        let last_term =
            groups.filter_map(|partition| self.leaders.record(partition.group)).map(|known| known.term).max();
        let command = DeleteTopic { topic, last_term: last_term.unwrap_or_default() };
        self.call(now, MetadataCommand::DeleteTopic(command), waiter)
    }

    pub(crate) fn take_producer_id(&mut self) -> Option<ProducerId> {
        self.producer_ids.take()
    }

    pub(crate) fn wait_for_producer_ids(&mut self, request: RequestId) {
        self.producer_ids.wait(request);
    }

    /// Everything about the metadata group that the groups' progress made possible.
    pub(super) fn advance_metadata(&mut self, now: Now, effects: &mut Effects) {
        self.advance_formation(now, effects);
        if std::mem::take(&mut self.image_moved) {
            self.follow_image(now);
            // Fetches wait for topics that did not exist.
            self.watch.wake(GroupId::METADATA);
        }
        self.register_if_due(now);
        if self.producer_ids.should_ask(now.monotonic) {
            let command = AllocateProducerIds { node: self.config.node, count: producer_ids::BLOCK };
            self.calls.start(now.monotonic, MetadataCommand::AllocateProducerIds(command), Caller::ProducerIds);
        }
        self.poll_calls(now);
        for ended in self.calls.take_ended() {
            self.call_ended(now, ended);
        }
        for bytes in self.leaders.take_delta() {
            let others: Vec<NodeId> = self.other_nodes().collect();
            for node in others {
                // Whoever is not connected gets everything when it is.
                self.outbox.send(now, &mut self.peers, node, super::peering::GOSSIP, bytes.clone());
            }
        }
    }

    fn poll_calls(&mut self, now: Now) {
        if !self.calls.are_open() {
            return;
        }
        let (own, leader) = (self.config.node, self.metadata_leader());
        let mut steps = Vec::new();
        self.calls.poll(now.monotonic, own, leader, &mut steps);
        for step in steps {
            match step {
                Step::Propose { call } => {
                    let command = self.calls.command(call).expect("it was just asked for").clone();
                    self.propose_metadata(command, Owner::Call(call));
                }
                Step::Forward { to, bytes } => {
                    let call = super::controller::decode_forward(&bytes).expect("it was just encoded").0;
                    if self.peers.send_control(now, to, super::controller::FORWARD, bytes).is_err() {
                        self.calls.not_proposed(call);
                    }
                }
            }
        }
    }

    /// The node that leads the metadata group, if it can be reached. One that does not serve yet will in a moment.
    pub(super) fn metadata_leader(&self) -> Option<NodeId> {
        let leader = self.leader_of(GroupId::METADATA)?.node;
        let is_there = if leader == self.config.node { self.leads_metadata() } else { self.peers.is_up(leader) };
        is_there.then_some(leader)
    }

    fn leads_metadata(&self) -> bool {
        self.replicas.get(&GroupId::METADATA).is_some_and(Replica::is_serving)
    }

    /// Queues a command of the metadata group, which this node leads.
    pub(super) fn propose_metadata(&mut self, command: MetadataCommand, owner: Owner) {
        let Some(replica) = self.replicas.get_mut(&GroupId::METADATA) else {
            self.fail_owner(owner, true);
            return;
        };
        replica.queue.push(Proposal { kind: command.kind(), data: command.encode(), correction: None, owner });
        self.mark(GroupId::METADATA);
    }

    /// When this node registers, or tries again.
    pub(super) fn register_deadline(&self) -> Option<Monotonic> {
        let waits = !self.is_registered() && self.identity.cluster.is_some() && self.register_at != UNDER_WAY;
        waits.then_some(self.register_at)
    }

    fn register_if_due(&mut self, now: Now) {
        if self.is_registered() || now.monotonic < self.register_at || self.identity.cluster.is_none() {
            return;
        }
        self.register_at = UNDER_WAY;
        let own = self.config.peers.iter().find(|peer| peer.node == self.config.node);
        let registration = RegisterNode {
            node: self.config.node,
            directory: self.identity.directory,
            registration: Registration::new(
                self.identity.boot,
                self.config.advertised.clone(),
                self.config.rack.clone(),
                own.map_or("", |peer| &peer.address),
            ),
        };
        let command = if self.formation.is_replacement() {
            MetadataCommand::ReplaceNode(ReplaceNode(registration))
        } else {
            MetadataCommand::RegisterNode(registration)
        };
        self.calls.start(now.monotonic, command, Caller::Registration);
    }

    fn call_ended(&mut self, now: Now, ended: Ended) {
        let Ended { caller, outcome } = ended;
        match caller {
            Caller::Request(waiter) => {
                self.events.push_back((waiter.request, Event::Controller { part: waiter.part, outcome }));
            }
            Caller::Registration => match outcome {
                Ok(_) => {
                    self.knows_topics();
                }
                Err(error) if error.code == ErrorCode::DuplicateBrokerRegistration => {
                    self.exit.get_or_insert(crate::io::Exit::Refused(error.message));
                }
                Err(error) => {
                    warn!(self.logger, "this node is not registered yet"; "reason" => error.message);
                    self.register_at = now.monotonic + REGISTER_PAUSE;
                }
            },
            Caller::ProducerIds => match outcome {
                Ok(MetadataOutcome::ProducerIds { first, count }) => {
                    for request in self.producer_ids.arrived(now.monotonic, first, count) {
                        self.events.push_back((request, Event::ProducerIds));
                    }
                }
                Ok(_) | Err(_) => self.producer_ids.failed(now.monotonic),
            },
        }
    }

    /// Another node wants a command proposed.
    pub(super) fn forwarded(&mut self, now: Now, from: NodeId, bytes: &[u8]) {
        let Ok((call, command)) = super::controller::decode_forward(bytes) else {
            warn!(self.logger, "a forwarded command cannot be read"; "from" => from.0);
            return;
        };
        if self.leads_metadata() {
            self.propose_metadata(command, Owner::Forwarded { node: from, call });
        } else {
            self.send_forwarded(now, from, call, &Forwarded::NotProposed);
        }
    }

    pub(super) fn forward_answered(&mut self, now: Now, from: NodeId, bytes: &[u8]) {
        let Ok((call, outcome)) = Forwarded::decode(bytes) else {
            warn!(self.logger, "the answer to a forwarded command cannot be read"; "from" => from.0);
            return;
        };
        if !self.calls.is_at(call, from) {
            // It was given up meanwhile.
            return;
        }
        match outcome {
            Forwarded::Applied(response) => {
                if let Ok(MetadataOutcome::NodeRegistered { replica, members }) = &response.result {
                    self.taken_in(now, response.version, *replica, members.clone());
                }
                self.calls.answered(call, response, self.image.version());
            }
            Forwarded::NotProposed => self.calls.not_proposed(call),
            Forwarded::Lost => self.calls.lost(call),
        }
    }

    pub(super) fn answer_forwarded(&mut self, node: NodeId, call: u64, response: MetadataResponse) {
        self.forward_answers.push((node, call, Forwarded::Applied(response)));
    }

    pub(super) fn answer_forwarded_failure(&mut self, node: NodeId, call: u64, never_proposed: bool) {
        let outcome = if never_proposed { Forwarded::NotProposed } else { Forwarded::Lost };
        self.forward_answers.push((node, call, outcome));
    }

    pub(super) fn send_forward_answers(&mut self, now: Now) {
        for (node, call, outcome) in std::mem::take(&mut self.forward_answers) {
            self.send_forwarded(now, node, call, &outcome);
        }
    }

    fn send_forwarded(&mut self, now: Now, to: NodeId, call: u64, outcome: &Forwarded) {
        self.outbox.send(now, &mut self.peers, to, super::controller::FORWARDED, outcome.encode(call));
    }

    /// The state of the metadata group as this node applied it.
    pub(super) fn metadata_image(&self) -> Option<&crate::metadata::MetadataImage> {
        // One that could not apply an entry has no state until it is made again; this node goes on with the image it has.
        match &self.replicas.get(&GroupId::METADATA).filter(|replica| !replica.is_rebuilding())?.machine {
            Machine::Metadata(state) => Some(state.image()),
            Machine::Partition(_) | Machine::Coordinator(_) => None,
        }
    }
}
