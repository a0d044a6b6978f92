//! Turns requests about topics into metadata commands: chooses ids and places replicas.

use kauri_protocol::error::ErrorCode;

use super::{Broker, Machine, controller_client::ControllerError};
use crate::{
    coordinator::{REGISTRY, kind_for_topic},
    ids::{GroupId, MachineKind, NodeId, Term, TopicId, UserId, Waiter},
    metadata::{
        MetadataCommand, Topic, TopicName,
        commands::{AddPartitions, CreateTopic, DeleteTopic},
        placement::{Demand, Placer},
        refusal::Refusal,
    },
    time::Now,
};

impl Broker {
    /// The command that creates a topic, placed beside others of the same request.
    pub(crate) fn plan_topic(
        &mut self,
        placer: &mut Placer,
        name: &str,
        demand: &Demand,
        configs: Vec<(String, String)>,
        owner: Option<UserId>,
    ) -> Result<CreateTopic, ControllerError> {
        // The name comes before the placement, as in Kafka: a topic that exists is the more useful answer.
        let key = TopicName::new(name)?.collision_key();
        // Internal topics are created at their first use, so their names must stay free.
        if let Some(internal) = REGISTRY.iter().find(|known| known.topic == &*key && known.topic != name) {
            return Err(Refusal::TopicNameCollision(internal.topic.to_owned()).into());
        }
        if self.image.topic_by_name(name).is_some() {
            return Err(Refusal::TopicExists.into());
        }
        let partitions = placer.place(demand, self.mint.next_u64())?;
        let topic = TopicId(self.random_uuid());
        let machine = kind_for_topic(name);
        let owner = owner.filter(|_| machine == MachineKind::PARTITION);
        Ok(CreateTopic { name: name.to_owned(), topic, machine, partitions, chosen: demand.chosen(), configs, owner })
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
        self.controller_client.call_for(command.owner, now.monotonic, MetadataCommand::CreateTopic(command), waiter)
    }

    /// The command that gives a topic so many partitions as the client wants, or on the nodes that it names.
    pub(crate) fn plan_partitions(
        &mut self,
        placer: &mut Placer,
        topic: &Topic,
        count: i32,
        nodes: Option<Vec<Vec<NodeId>>>,
        user: Option<UserId>,
    ) -> Result<AddPartitions, ControllerError> {
        let has = i32::try_from(topic.partitions.len()).expect("a topic has few partitions");
        if count <= has {
            return Err(Refusal::HasPartitions(has).into());
        }
        let are_pinned = nodes.is_some();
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
        Ok(AddPartitions { topic: topic.id, to: has.cast_unsigned(), partitions, are_pinned, user })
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
        self.controller_client.call_for(command.user, now.monotonic, MetadataCommand::AddPartitions(command), waiter)
    }

    /// Creates the internal topic of a coordinator.
    pub(crate) fn create_internal_topic(
        &mut self,
        now: Now,
        name: &str,
        partitions: i32,
        waiter: Waiter,
    ) -> Result<(), ControllerError> {
        let demand = Demand::default_factor(partitions, self.config.replication_factor());
        let command = self.plan_topic(&mut Placer::new(&self.image), name, &demand, Vec::new(), None)?;
        self.create_topic(now, command, waiter)
    }

    /// Creates a topic that a client asked about, with the defaults.
    pub(crate) fn create_default_topic(
        &mut self,
        now: Now,
        placer: &mut Placer,
        name: &str,
        owner: Option<UserId>,
        waiter: Waiter,
    ) -> Result<(), ControllerError> {
        let demand = Demand::default_factor(self.config.default_partitions, self.config.replication_factor());
        let command = self.plan_topic(placer, name, &demand, Vec::new(), owner)?;
        self.create_topic(now, command, waiter)
    }

    /// The highest term of the topic's partitions that this node has heard of.
    pub(super) fn last_term_of(&self, topic: TopicId) -> Term {
        let partitions = self.image.topic(topic).into_iter().flat_map(|topic| &topic.partitions);
        partitions
            .filter_map(|partition| self.leaders.record(partition.group))
            .map(|known| known.term)
            .max()
            .unwrap_or_default()
    }

    pub(crate) fn delete_topic(
        &mut self,
        now: Now,
        topic: TopicId,
        user: Option<UserId>,
        waiter: Waiter,
    ) -> Result<(), ControllerError> {
        let command = DeleteTopic { topic, last_term: self.last_term_of(topic) };
        self.controller_client.call_for(user, now.monotonic, MetadataCommand::DeleteTopic(command), waiter)
    }
}
