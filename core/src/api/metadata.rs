//! Metadata: brokers, topics, partitions and leaders, from this node's image and leader gossip.
//!
//! One node's responses never go backwards: the image is versioned and leaders are ordered by term. A missing topic is
//! created if the client and the configuration allow it; the response then waits for the topic and its leaders.
//! Invariant: a topic is reported as unknown only if it did not exist in the cluster when the request arrived, because
//! clients may discard their state for it.

use std::{collections::BTreeSet, time::Duration};

use kauri_protocol::{
    ApiKey,
    acl::CLUSTER_NAME,
    error::ErrorCode,
    messages::{
        MetadataRequest, MetadataResponse,
        leader::NodeEndpoint,
        metadata::{MetadataRequestTopic, MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic},
    },
    wire::{Str, Uuid},
};

use super::{
    CONFIRM_WAIT, Operation, Progress, RequestContext, Resource, access, done, quotas::charge_mutations, topics, views,
    wait, waits_for,
};
use crate::{
    broker::Broker,
    coordinator::kind_for_topic,
    ids::{LeaderEpoch, MachineKind, NodeId, TopicId, Waiter},
    metadata::{Partition, Topic, TopicName, placement::Placer},
    time::Now,
};

/// Topics that one Metadata request creates.
const AUTO_CREATED_TOPICS_MAX: usize = 100;
/// How long to wait for an auto-created topic. Shorter than the client's timeout; the client then retries.
const CREATE_WAIT_MAX: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Pending {
    request: MetadataRequest,
    awaits: Awaited,
}

#[derive(Debug)]
enum Awaited {
    /// Topics that are being created.
    Topics(BTreeSet<u32>),
    /// Serving leaders for the created partitions.
    Leaders,
    /// A linearizable metadata read, to confirm that unknown topics do not exist.
    Confirmation,
}

waits_for! {
    enum Event {
        Controller { part: u32 },
        MetadataConfirmed,
        Woken,
        Deadline,
    }
}

pub(super) fn start(broker: &mut Broker, now: Now, context: &RequestContext, mut request: MetadataRequest) -> Progress {
    if let Some(topics) = &mut request.topics {
        // The Java client sends an empty name beside an id.
        for topic in topics.iter_mut().filter(|topic| topic.topic_id != Uuid::ZERO) {
            topic.name.take_if(|name| name.is_empty());
        }
        // Deduplicate, so that a small request cannot cause a huge response.
        let mut seen = BTreeSet::new();
        topics.retain(|topic| seen.insert(topic.name.clone().ok_or(TopicId(topic.topic_id))));
    }
    let mut open = BTreeSet::new();
    if creates_topics(broker, context, &request) {
        let missing: BTreeSet<&Str> = request
            .topics
            .iter()
            .flatten()
            .filter_map(|topic| topic.name.as_ref())
            .filter(|name| broker.image().topic_by_name(name).is_none() && TopicName::new(name).is_ok())
            // Internal topics are created when their coordinator is first needed.
            .filter(|name| kind_for_topic(name) == MachineKind::PARTITION)
            .filter(|name| access(broker, context).may(Operation::Describe, Resource::Topic, name))
            .take(AUTO_CREATED_TOPICS_MAX)
            .filter(|name| access(broker, context).topic_or_cluster(Operation::Create, name, Operation::Create).is_ok())
            .collect();
        // Most requests name only existing topics and need no placer.
        let mut placer = (!missing.is_empty()).then(|| Placer::new(broker.image()));
        for (name, part) in missing.into_iter().zip(0..) {
            let waiter = Waiter { request: context.id, part };
            let placer = placer.as_mut().expect("a placer exists whenever a topic is missing");
            let partitions = broker.config.default_partitions.unsigned_abs() as usize;
            if charge_mutations(broker, now, context, partitions, &mut 0).is_ok()
                && topics::create_default_topic(broker, now, placer, name, context.client.owner(), waiter).is_ok()
            {
                open.insert(part);
            }
        }
    }
    if open.is_empty() {
        return confirm(broker, now, context, request);
    }
    broker.waits.set_deadline(context.id, now.monotonic + CREATE_WAIT_MAX);
    wait(Pending { request, awaits: Awaited::Topics(open) }, resume)
}

fn creates_topics(broker: &Broker, context: &RequestContext, request: &MetadataRequest) -> bool {
    broker.config.auto_create_topics && (context.version < 4 || request.allow_auto_topic_creation)
}

/// The requested topics that the client may describe. Other topics must not affect the response time.
fn visible<'a>(
    broker: &'a Broker,
    context: &'a RequestContext,
    request: &'a MetadataRequest,
) -> impl Iterator<Item = &'a MetadataRequestTopic> {
    let may_see = |name: &Str| access(broker, context).may(Operation::Describe, Resource::Topic, name);
    request.topics.iter().flatten().filter(move |topic| topic.name.as_ref().is_none_or(may_see))
}

fn resume(broker: &mut Broker, now: Now, context: &RequestContext, mut pending: Pending, event: Event) -> Progress {
    let is_confirmed = match event {
        Event::Controller { part } => {
            if let Awaited::Topics(open) = &mut pending.awaits {
                open.remove(&part);
                if open.is_empty() {
                    // Ignore the creations' results: the image shows which topics exist.
                    return wait_for_leaders(broker, now, context, pending.request);
                }
            }
            return wait(pending, resume);
        }
        Event::Woken => {
            return match pending.awaits {
                Awaited::Leaders => wait_for_leaders(broker, now, context, pending.request),
                Awaited::Topics(_) | Awaited::Confirmation => wait(pending, resume),
            };
        }
        Event::MetadataConfirmed => true,
        Event::Deadline => false,
    };
    done(context, &build_response(broker, context, pending.request, is_confirmed))
}

/// Waits until the created topics are visible to clients. The deadline set for their creation still applies.
fn wait_for_leaders(broker: &mut Broker, now: Now, context: &RequestContext, request: MetadataRequest) -> Progress {
    let names = visible(broker, context, &request).filter_map(|topic| topic.name.as_ref());
    let topics = names.filter_map(|name| broker.image().topic_by_name(name));
    let new = topics.filter(|topic| broker.cluster.shown_partitions(topic) < topic.partitions.len());
    let new: Vec<TopicId> = new.map(|topic| topic.id).collect();
    if new.is_empty() {
        return confirm(broker, now, context, request);
    }
    for topic in new {
        views::watch_topic(broker, topic, context.id);
    }
    wait(Pending { request, awaits: Awaited::Leaders }, resume)
}

/// Responds to the request. If a topic is unknown to this node, first does a linearizable metadata read.
fn confirm(broker: &mut Broker, now: Now, context: &RequestContext, request: MetadataRequest) -> Progress {
    let image = broker.image();
    let is_unknown = |requested: &MetadataRequestTopic| match &requested.name {
        Some(name) => image.topic_by_name(name).is_none() && TopicName::new(name).is_ok(),
        None => requested.topic_id != Uuid::ZERO && image.topic(TopicId(requested.topic_id)).is_none(),
    };
    let is_confirmed = !visible(broker, context, &request).any(is_unknown);
    if is_confirmed {
        return done(context, &build_response(broker, context, request, true));
    }
    broker.cluster.controller_client_mut().confirm_metadata(context.id);
    broker.waits.set_deadline(context.id, now.monotonic + CONFIRM_WAIT);
    wait(Pending { request, awaits: Awaited::Confirmation }, resume)
}

/// Builds the response. Missing topics are reported as unknown only if `is_confirmed`.
fn build_response(
    broker: &Broker,
    context: &RequestContext,
    request: MetadataRequest,
    is_confirmed: bool,
) -> MetadataResponse {
    let image = broker.image();
    let all = match &request.topics {
        None => true,
        // Version 0 has no null list; an empty list requests all topics.
        Some(topics) => context.version == 0 && topics.is_empty(),
    };
    let (of_cluster, of_topics) =
        (request.include_cluster_authorized_operations, request.include_topic_authorized_operations);
    let (access, creates) = (access(broker, context), creates_topics(broker, context, &request));
    let mut topics: Vec<MetadataResponseTopic> = if all {
        let shown = image.topics().filter(|topic| broker.cluster.shown_partitions(topic) > 0);
        let shown = shown.filter(|topic| access.may(Operation::Describe, Resource::Topic, topic.name.as_str()));
        shown.map(|topic| describe(broker, context, topic)).collect()
    } else {
        let requested = request.topics.into_iter().flatten();
        requested.map(|requested| describe_requested(broker, context, requested, is_confirmed, creates)).collect()
    };
    for topic in topics.iter_mut().filter(|topic| topic.error_code != ErrorCode::TopicAuthorizationFailed) {
        topic.topic_authorized_operations =
            access.operations(of_topics, Resource::Topic, topic.name.as_deref().unwrap_or_default());
    }
    MetadataResponse {
        cluster_authorized_operations: access.operations(of_cluster, Resource::Cluster, CLUSTER_NAME),
        brokers: brokers(broker, context),
        cluster_id: broker.process.cluster_id().map(|id| Str::from(id.to_string())),
        // Every node forwards admin requests, so naming this node as the controller saves the client a hop.
        controller_id: broker.config.node.0,
        topics,
        ..Default::default()
    }
}

/// The brokers to list. Nodes that have been down for long are omitted, because clients would try to reach them.
fn brokers(broker: &Broker, context: &RequestContext) -> Vec<MetadataResponseBroker> {
    let endpoints = broker.cluster.endpoints(&context.client.listener);
    endpoints
        .map(|NodeEndpoint { node_id, host, port, rack }| MetadataResponseBroker { node_id, host, port, rack })
        .collect()
}

fn describe_requested(
    broker: &Broker,
    context: &RequestContext,
    requested: MetadataRequestTopic,
    is_confirmed: bool,
    creates: bool,
) -> MetadataResponseTopic {
    let (image, access) = (broker.image(), access(broker, context));
    // Clients soon retry after LEADER_NOT_AVAILABLE.
    let unknown = |error| if is_confirmed { error } else { ErrorCode::LeaderNotAvailable };
    let Some(name) = requested.name else {
        let topic = image.topic(TopicId(requested.topic_id)).filter(|_| requested.topic_id != Uuid::ZERO);
        let error_code = match topic.map(|topic| (topic, access.topic(Operation::Describe, topic.name.as_str()))) {
            Some((topic, Ok(()))) => return describe(broker, context, topic),
            Some((_, Err(refused))) => refused,
            None => unknown(ErrorCode::UnknownTopicId),
        };
        let name = if context.version >= 12 { None } else { Some(Str::default()) };
        return MetadataResponseTopic { error_code, name, topic_id: requested.topic_id, ..Default::default() };
    };
    let may_create =
        || access.may_on_cluster(Operation::Create) || access.may(Operation::Create, Resource::Topic, &name);
    let error_code = match (access.topic(Operation::Describe, &name), image.topic_by_name(&name)) {
        (Err(refused), _) => refused,
        (Ok(()), Some(topic)) => return describe(broker, context, topic),
        (Ok(()), None) if TopicName::new(&name).is_err() => ErrorCode::InvalidTopicException,
        (Ok(()), None) if creates && !may_create() => unknown(ErrorCode::TopicAuthorizationFailed),
        (Ok(()), None) => unknown(ErrorCode::UnknownTopicOrPartition),
    };
    MetadataResponseTopic { error_code, name: Some(name), ..Default::default() }
}

fn describe(broker: &Broker, context: &RequestContext, topic: &Topic) -> MetadataResponseTopic {
    let shown = broker.cluster.shown_partitions(topic);
    let partitions = topic.partitions.iter().take(shown).zip(0..);
    let partitions = partitions.map(|(partition, index)| describe_partition(broker, context, partition, index));
    MetadataResponseTopic {
        // A topic without visible partitions is still being created; clients retry.
        error_code: if shown == 0 { ErrorCode::LeaderNotAvailable } else { ErrorCode::None },
        name: Some(Str::from(topic.name.as_str())),
        topic_id: topic.id.0,
        is_internal: topic.is_internal(),
        partitions: partitions.collect(),
        ..Default::default()
    }
}

pub(super) fn describe_partition(
    broker: &Broker,
    context: &RequestContext,
    partition: &Partition,
    partition_index: i32,
) -> MetadataResponsePartition {
    let nodes = |filter: &dyn Fn(NodeId) -> bool| {
        partition.all_replicas().map(|replica| replica.node).filter(|node| filter(*node)).map(|node| node.0).collect()
    };
    let known = broker.cluster.leader_of(&broker.replicas, partition.group);
    // Omit a leader whose node is down or cannot lead: it is about to be replaced.
    let leader =
        known.as_ref().filter(|known| broker.cluster.is_live(known.node) && broker.network.can_lead(known.node));
    let has_listener = |node| broker.cluster.has_listener(node, &context.client.listener);
    let (error_code, leader_id) = match leader {
        Some(leader) if has_listener(leader.node) => (ErrorCode::None, leader.node.0),
        // As in Kafka: clients before Metadata 6 do not know this error.
        Some(_) if context.api == ApiKey::Metadata && context.version >= 6 => (ErrorCode::ListenerNotFound, -1),
        Some(_) | None => (ErrorCode::LeaderNotAvailable, -1),
    };
    MetadataResponsePartition {
        error_code,
        partition_index,
        leader_id,
        // Without a known leader, -1 would make clients forget the epoch that they have. A mirror starts its own terms
        // from this value, so 0 would be too low for a partition whose first term is high.
        leader_epoch: known.as_ref().map_or(LeaderEpoch::from_term(partition.first_term), |known| known.epoch).0,
        replica_nodes: nodes(&|_| true),
        isr_nodes: match &known {
            Some(known) => known.in_sync.iter().map(|node| node.0).collect(),
            None => nodes(&|node| broker.cluster.is_live(node)),
        },
        offline_replicas: nodes(&|node| !(broker.cluster.is_live(node) && has_listener(node))),
    }
}
