//! Turns requests about topics into metadata commands: chooses ids and places replicas.

use kauri_protocol::error::ErrorCode;

use crate::{
    broker::Broker,
    coordinator::{REGISTRY, kind_for_topic},
    ids::{GroupId, MachineKind, NodeId, TopicId, UserId, Waiter},
    metadata::{
        MetadataCommand, Topic, TopicName,
        commands::{AddPartitions, CreateTopic, DeleteTopic},
        placement::{PlacementRequest, Placer},
        refusal::Refusal,
    },
    replicas::Machine,
    time::Now,
    waits::ControllerError,
};

/// Builds the command that creates a topic. `placer` accounts for the other topics of the same request.
pub(super) fn plan_topic(
    broker: &mut Broker,
    placer: &mut Placer,
    name: &str,
    demand: &PlacementRequest,
    configs: Vec<(String, String)>,
    owner: Option<UserId>,
) -> Result<CreateTopic, ControllerError> {
    // Check the name before the placement, as Kafka does: "topic exists" is the more useful error.
    let key = TopicName::new(name)?.collision_key();
    // Internal topics are created at their first use, so their names must stay free.
    if let Some(internal) = REGISTRY.iter().find(|known| known.topic == &*key && known.topic != name) {
        return Err(Refusal::TopicNameCollision(internal.topic.to_owned()).into());
    }
    if broker.cluster.image().topic_by_name(name).is_some() {
        return Err(Refusal::TopicExists.into());
    }
    let partitions = placer.place(demand, broker.process.id_rng_mut().next_u64())?;
    let topic = TopicId(broker.process.random_uuid());
    let machine = kind_for_topic(name);
    let owner = owner.filter(|_| machine == MachineKind::PARTITION);
    Ok(CreateTopic { name: name.to_owned(), topic, machine, partitions, chosen: demand.chosen(), configs, owner })
}

/// Whether the topic could be created, as far as this node knows.
pub(super) fn check_topic(broker: &Broker, command: &CreateTopic) -> Result<(), ControllerError> {
    if let Some(Machine::Metadata(state)) = broker.replicas.get(&GroupId::METADATA).map(|replica| &replica.machine) {
        command.check(state)?;
    }
    Ok(())
}

pub(super) fn create_topic(
    broker: &mut Broker,
    now: Now,
    command: CreateTopic,
    waiter: Waiter,
) -> Result<(), ControllerError> {
    broker.cluster.controller_client_mut().call_for(
        command.owner,
        now.monotonic,
        MetadataCommand::CreateTopic(command),
        waiter,
    )
}

/// Builds the command that grows a topic to `count` partitions, on the given `nodes` if the client chose them.
pub(super) fn plan_partitions(
    broker: &mut Broker,
    placer: &mut Placer,
    topic: &Topic,
    count: i32,
    nodes: Option<Vec<Vec<NodeId>>>,
    user: Option<UserId>,
) -> Result<AddPartitions, ControllerError> {
    let has = i32::try_from(topic.partitions.len()).expect("a partition count fits 31 bits");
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
            let replicas = i16::try_from(topic.partitions[0].replicas.len())
                .expect("a replication factor is at most REPLICAS_MAX");
            let demand = PlacementRequest::numbers(count - has, replicas);
            placer.place_additional(&topic.partitions, &demand, broker.process.id_rng_mut().next_u64())?
        }
    };
    Ok(AddPartitions { topic: topic.id, to: has.cast_unsigned(), partitions, are_pinned, user })
}

/// Validates the new partitions against this node's metadata.
pub(super) fn check_partitions(broker: &Broker, command: &AddPartitions) -> Result<(), ControllerError> {
    if let Some(Machine::Metadata(state)) = broker.replicas.get(&GroupId::METADATA).map(|replica| &replica.machine) {
        command.check(state)?;
    }
    Ok(())
}

pub(super) fn add_partitions(
    broker: &mut Broker,
    now: Now,
    command: AddPartitions,
    waiter: Waiter,
) -> Result<(), ControllerError> {
    broker.cluster.controller_client_mut().call_for(
        command.user,
        now.monotonic,
        MetadataCommand::AddPartitions(command),
        waiter,
    )
}

/// Creates the internal topic of a coordinator.
pub(super) fn create_internal_topic(
    broker: &mut Broker,
    now: Now,
    name: &str,
    partitions: i32,
    waiter: Waiter,
) -> Result<(), ControllerError> {
    let demand = PlacementRequest::default_factor(partitions, broker.config.replication_factor());
    let command = plan_topic(broker, &mut Placer::new(broker.cluster.image()), name, &demand, Vec::new(), None)?;
    create_topic(broker, now, command, waiter)
}

/// Auto-creates a topic with the default settings.
pub(super) fn create_default_topic(
    broker: &mut Broker,
    now: Now,
    placer: &mut Placer,
    name: &str,
    owner: Option<UserId>,
    waiter: Waiter,
) -> Result<(), ControllerError> {
    let demand = PlacementRequest::default_factor(broker.config.default_partitions, broker.config.replication_factor());
    let command = plan_topic(broker, placer, name, &demand, Vec::new(), owner)?;
    create_topic(broker, now, command, waiter)
}

pub(super) fn delete_topic(
    broker: &mut Broker,
    now: Now,
    topic: TopicId,
    user: Option<UserId>,
    waiter: Waiter,
) -> Result<(), ControllerError> {
    let command = DeleteTopic { topic, last_term: broker.cluster.last_term_of(topic) };
    broker.cluster.controller_client_mut().call_for(user, now.monotonic, MetadataCommand::DeleteTopic(command), waiter)
}
