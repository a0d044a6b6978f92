//! DeleteTopics: deletes topics by name or id. This node stops serving the topic before it responds; all nodes delete
//! its files later. This node's image may be stale, so names are resolved after a linearizable metadata read.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        DeleteTopicsRequest, DeleteTopicsResponse,
        delete_topics::{DeletableTopicResult, DeleteTopicState},
    },
    wire::{Str, Uuid},
};

use super::{
    CONFIRM_WAIT, MetadataRead, Operation, Progress, RequestContext, Resource, access, done, quotas::charge_mutations,
    topics, wait, waits_for,
};
use crate::{
    broker::Broker,
    ids::{TopicId, Waiter},
    metadata::MetadataOutcome,
    time::Now,
    waits::ControllerError,
};

#[derive(Debug)]
struct Deleting {
    response: DeleteTopicsResponse,
    open: BTreeSet<u32>,
}

/// How often a request names a topic. Reset to `Never` once the duplicate has been reported.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occurrences {
    Never,
    Once,
    More,
}

waits_for! {
    enum Event {
        Controller { part: u32, outcome: Result<MetadataOutcome, ControllerError> },
        Deadline,
    }
}

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    mut request: DeleteTopicsRequest,
) -> Progress {
    if context.version < 6 {
        let by_name = |name| DeleteTopicState { name: Some(name), ..Default::default() };
        request.topics = std::mem::take(&mut request.topic_names).into_iter().map(by_name).collect();
    }
    let access = access(broker, context);
    let may_delete =
        |name: &Str| access.may_on_cluster(Operation::Delete) || access.may(Operation::Delete, Resource::Topic, name);
    if !request.topics.iter().any(|topic| topic.name.as_ref().is_none_or(may_delete)) {
        return delete(broker, now, context, request);
    }
    broker.cluster.controller_client_mut().confirm_metadata(context.id);
    // The metadata read gets `CONFIRM_WAIT` even if the client's timeout is shorter.
    broker.waits.set_deadline(context.id, now.monotonic + timeout(&request).max(CONFIRM_WAIT));
    wait(request, confirmed)
}

fn timeout(request: &DeleteTopicsRequest) -> Duration {
    Duration::from_millis(u64::try_from(request.timeout_ms).unwrap_or(0))
}

fn delete(broker: &mut Broker, now: Now, context: &RequestContext, request: DeleteTopicsRequest) -> Progress {
    let timeout = timeout(&request);
    let requested = request.topics;
    let mut pending = Deleting { response: DeleteTopicsResponse::default(), open: BTreeSet::new() };
    let mut times: BTreeMap<(Option<Str>, Uuid), Occurrences> = BTreeMap::new();
    for topic in &requested {
        let known = times.entry((topic.name.clone(), topic.topic_id)).or_insert(Occurrences::Never);
        *known = if *known == Occurrences::Never { Occurrences::Once } else { Occurrences::More };
    }
    for topic in requested {
        let mut result =
            DeletableTopicResult { name: topic.name.clone(), topic_id: topic.topic_id, ..Default::default() };
        let times = times.get_mut(&(topic.name.clone(), topic.topic_id)).expect("every requested topic was counted");
        match times {
            Occurrences::Once => {}
            Occurrences::More => {
                // As in Kafka, a topic that is named twice is not deleted and gets one error.
                *times = Occurrences::Never;
                let error = ControllerError::new(ErrorCode::InvalidRequest, "the topic is named more than once");
                fail(context, &mut result, &error);
                pending.response.responses.push(result);
                continue;
            }
            Occurrences::Never => continue,
        }
        let part = u32::try_from(pending.response.responses.len()).expect("a frame holds fewer than 2^32 topics");
        let waiter = Waiter { request: context.id, part };
        let started = find(broker, context, &topic, &mut result).and_then(|(id, partitions)| {
            charge_mutations(broker, now, context, partitions, &mut pending.response.throttle_time_ms)?;
            topics::delete_topic(broker, now, id, context.client.user_id(), waiter)
        });
        match started {
            Ok(()) => {
                pending.open.insert(part);
            }
            Err(error) => fail(context, &mut result, &error),
        }
        pending.response.responses.push(result);
    }
    if pending.open.is_empty() {
        return done(context, &pending.response);
    }
    broker.waits.set_deadline(context.id, now.monotonic + timeout);
    wait(pending, resume)
}

fn confirmed(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: DeleteTopicsRequest,
    read: MetadataRead,
) -> Progress {
    match read {
        MetadataRead::MetadataConfirmed => delete(broker, now, context, request),
        MetadataRead::Deadline => done(context, &not_confirmed(context, request)),
    }
}

fn resume(_: &mut Broker, _: Now, context: &RequestContext, mut pending: Deleting, event: Event) -> Progress {
    match event {
        Event::Controller { part, outcome } => {
            if pending.open.remove(&part)
                && let Err(error) = outcome
            {
                fail(context, &mut pending.response.responses[part as usize], &error);
            }
            if !pending.open.is_empty() {
                return wait(pending, resume);
            }
        }
        Event::Deadline => {
            let error = ControllerError::new(ErrorCode::RequestTimedOut, "the topic may still be deleted");
            for part in std::mem::take(&mut pending.open) {
                fail(context, &mut pending.response.responses[part as usize], &error);
            }
        }
    }
    done(context, &pending.response)
}

fn not_confirmed(context: &RequestContext, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let error = ControllerError::not_confirmed();
    let result = |topic: DeleteTopicState| {
        let mut result = DeletableTopicResult { name: topic.name, topic_id: topic.topic_id, ..Default::default() };
        fail(context, &mut result, &error);
        result
    };
    DeleteTopicsResponse { responses: request.topics.into_iter().map(result).collect(), ..Default::default() }
}

/// The topic's id and partition count, if the client may delete it. Fills the fields of `result` that the client may
/// see.
fn find(
    broker: &Broker,
    context: &RequestContext,
    requested: &DeleteTopicState,
    result: &mut DeletableTopicResult,
) -> Result<(TopicId, usize), ControllerError> {
    let (image, access) = (broker.image(), access(broker, context));
    let authorize = |name| access.topic_or_cluster(Operation::Delete, name, Operation::Delete);
    let topic = match &requested.name {
        Some(_) if requested.topic_id != Uuid::ZERO => {
            return Err(ControllerError::new(ErrorCode::InvalidRequest, "name a topic or its id, not both"));
        }
        Some(name) => {
            authorize(name).and_then(|()| image.topic_by_name(name).ok_or(ErrorCode::UnknownTopicOrPartition))?
        }
        None => {
            let topic = image.topic(TopicId(requested.topic_id)).ok_or(ErrorCode::UnknownTopicId)?;
            let name = topic.name.as_str();
            result.name = access.may(Operation::Describe, Resource::Topic, name).then(|| Str::from(name));
            authorize(name).map(|()| topic)?
        }
    };
    result.topic_id = topic.id.0;
    Ok((topic.id, topic.partitions.len()))
}

fn fail(context: &RequestContext, result: &mut DeletableTopicResult, error: &ControllerError) {
    result.error_code = error.code;
    if context.version >= 5 {
        result.error_message = Some(Str::from(error.message.as_str()));
    }
}
