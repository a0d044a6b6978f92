//! Import: checks batches of another log, proposes them to partitions of mirror topics, and responds with the position
//! of each. Apply decides whether an import is taken.
//!
//! A request for the position alone is linearizable, as in ListOffsets.

use kauri_protocol::{
    api::ApiKey,
    error::ErrorCode,
    messages::{
        ImportRequest, ImportResponse,
        cut::ShareProgress,
        import::{ImportPartition, ImportPartitionResponse, ImportTopicResponse},
    },
    wire::Str,
};

use super::{
    CONFIRM_WAIT, Operation, Progress, RequestContext, access, append, decode, done, produce, quotas, views, wait,
    waits_for,
};
use crate::{
    broker::Broker,
    cluster::Refusal,
    codec::Codec,
    command::ImportTag,
    coordinator::group::names::GroupName,
    ids::{GroupId, LeaderEpoch, Offset, TopicId, Waiter},
    limits::SHARE_NAME_BYTES_MAX,
    metadata::{Topic, security::QuotaKey},
    partition::{
        AppendOutcome, Imported, PartitionCommand, check_import,
        share::{IMPORTED_BYTES_MAX, ShareRanges},
    },
    replicas::{Proposal, ProposalOrigin},
    session::Request,
    time::{Now, Wall},
};

/// The `from_offset` that only asks for the position.
const POSITION: i64 = -1;

#[derive(Debug)]
struct Pending {
    /// Pending partitions are preset to REQUEST_TIMED_OUT.
    response: ImportResponse,
    /// For each part: its topic's and its own position in the response, and its group unless it was refused.
    parts: Vec<(usize, usize, Option<GroupId>)>,
    open: usize,
}

waits_for! {
    enum Event {
        Appended { part: u32, outcome: Result<AppendOutcome, ErrorCode> },
        Confirmed { part: u32, result: Result<Offset, ErrorCode> },
        Deadline,
    }
}

/// As [`produce::offload`]. An import holds many batches, so it is worth a job even without compression.
pub(super) fn offload(broker: &mut Broker, request: &Request) -> bool {
    let context = &request.context;
    if context.api != ApiKey::Import
        || request.prepared.is_some()
        || context.frame_bytes < produce::offloaded_bytes_min()
        || !access(broker, context).may_on_cluster(Operation::Alter)
    {
        return false;
    }
    let Ok(import) = decode::<ImportRequest>(&mut request.body.clone(), context.version) else { return false };
    let partitions = import.topics.into_iter().flat_map(|topic| topic.partitions);
    let records = partitions.map(|partition| partition.records.unwrap_or_default().to_bytes()).collect();
    broker.decompression.offload_imports(&mut broker.ids, context, records);
    true
}

pub(super) fn start(broker: &mut Broker, now: Now, context: &RequestContext, request: ImportRequest) -> Progress {
    let authorized = access(broker, context).cluster(Operation::Alter);
    let throttle_time_ms = quotas::charge(broker, now, context, QuotaKey::ProducerBytes, context.frame_bytes);
    let (mut response, mut parts) = (ImportResponse { throttle_time_ms, topics: Vec::new() }, Vec::new());
    for topic in request.topics {
        let known = broker.image().topic(TopicId(topic.topic_id)).cloned().ok_or(ErrorCode::UnknownTopicId);
        let known = authorized.and(known);
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for partition in topic.partitions {
            let part = u32::try_from(parts.len()).expect("a frame holds fewer than 2^32 partitions");
            let (waiter, index) = (Waiter { request: context.id, part }, partition.partition);
            let started =
                known.clone().map_err(Refusal::from).and_then(|it| begin(broker, context, &it, partition, waiter));
            parts.push((response.topics.len(), partitions.len(), started.as_ref().ok().copied()));
            let refusal = started.err().unwrap_or_else(|| ErrorCode::RequestTimedOut.into());
            partitions.push(ImportPartitionResponse {
                partition: index,
                error_code: refusal.error,
                error_message: refusal.message.map(Str::from),
                ..Default::default()
            });
        }
        response.topics.push(ImportTopicResponse { topic_id: topic.topic_id, partitions });
    }
    let open = parts.iter().filter(|(_, _, group)| group.is_some()).count();
    if open == 0 {
        return done(context, &response);
    }
    broker.waits.set_deadline(context.id, context.deadline(request.timeout_ms).max(now.monotonic + CONFIRM_WAIT));
    wait(Pending { response, parts, open }, resume)
}

/// Proposes the import of one partition, or starts to confirm its position. The waiter then gets one event.
fn begin(
    broker: &mut Broker,
    context: &RequestContext,
    topic: &Topic,
    requested: ImportPartition,
    waiter: Waiter,
) -> Result<GroupId, Refusal> {
    if topic.mirror.is_none() {
        return Err(Refusal::explained(ErrorCode::PolicyViolation, "the topic is no mirror"));
    }
    if !requested.shares.is_empty() {
        return import_shares(broker, topic, &requested, waiter);
    }
    if requested.from_offset == POSITION {
        let group = views::fetch_view(broker, topic.name.as_str(), requested.partition, LeaderEpoch::UNKNOWN)?.group;
        broker.replicas.confirm(group, waiter)?;
        return Ok(group);
    }
    let group = append::group_to_append(broker, topic.name.as_str(), requested.partition)?;
    let records = requested.records.unwrap_or_default().to_bytes();
    // An import without batches is taken even on a full disk, because its log start frees space.
    if !records.is_empty()
        && let Some(reason) = broker.replicas.lacks_room(&broker.network, group)
    {
        return Err(Refusal::explained(ErrorCode::KafkaStorageError, reason));
    }
    let tag = ImportTag {
        from: Offset(requested.from_offset),
        log_start: Offset(requested.log_start_offset),
        synced: Wall(requested.synced_ms),
    };
    let offsets = check_import(tag, &records, LeaderEpoch::from_term(broker.replicas[&group].group.term()))?;
    broker.decompression.validate_import(waiter.part, &records)?;
    if !broker.storage.admit_import(&broker.replicas, group, offsets) {
        let reason = "the gaps between imported offsets need more segments than the node allows now";
        return Err(Refusal::explained(ErrorCode::ThrottlingQuotaExceeded, reason));
    }
    let command = PartitionCommand::Import(append::detached_if_small(records, context));
    let proposal = Proposal::new(command.kind(), command.into_data(), ProposalOrigin::Produce(waiter));
    broker.replicas.queue_proposal(&broker.network, group, Proposal { import: Some(tag), ..proposal });
    Ok(group)
}

fn import_shares(
    broker: &mut Broker,
    topic: &Topic,
    requested: &ImportPartition,
    waiter: Waiter,
) -> Result<GroupId, Refusal> {
    let group = append::group_to_append(broker, topic.name.as_str(), requested.partition)?;
    if !topic.is_mirror() {
        return Err(Refusal::explained(ErrorCode::PolicyViolation, "the topic is promoted"));
    }
    if requested.shares.iter().map(|it| it.group.len() + it.ranges.len()).sum::<usize>() > IMPORTED_BYTES_MAX {
        return Err(Refusal::explained(ErrorCode::MessageTooLarge, "the states of the share groups are too large"));
    }
    let decode = |it: &ShareProgress| {
        let is_name = (1..=SHARE_NAME_BYTES_MAX).contains(&it.group.len());
        ShareRanges::from_bytes(&it.ranges).ok().filter(|_| is_name).map(|ranges| (GroupName::new(&it.group), ranges))
    };
    let groups = requested.shares.iter().map(decode).collect::<Option<_>>();
    let groups =
        groups.ok_or_else(|| Refusal::explained(ErrorCode::InvalidRecord, "a share group's state is malformed"))?;
    let command = PartitionCommand::ImportShares { groups, seen: broker.image().version() };
    broker.replicas.propose_to_partition(&broker.network, group, command, ProposalOrigin::Produce(waiter));
    Ok(group)
}

fn resume(broker: &mut Broker, now: Now, context: &RequestContext, mut pending: Pending, event: Event) -> Progress {
    match event {
        Event::Appended { part, outcome } => {
            // Imported states may have pending dead letters.
            let group = pending.parts[part as usize].2.expect("only a started import is applied");
            broker.share_groups.resume_letters(&broker.replicas, now, group);
            pending.fill(part, outcome.map(|it| (it.log_start_offset, it.imported)));
        }
        Event::Confirmed { part, result } => {
            let group = pending.parts[part as usize].2.expect("only a started import gets a confirmation");
            // Leadership may have changed since the confirmation, so check it again.
            let led = broker.cluster.check_led(&broker.network, &broker.replicas, group, LeaderEpoch::UNKNOWN);
            let state = led.ok().and_then(|it| Some(&it.partition()?.state)).ok_or(ErrorCode::NotLeaderOrFollower);
            pending.fill(part, result.and(state).map(|state| (state.log_start(), state.imported())));
        }
        Event::Deadline => {
            broker.replicas.withdraw(context.id);
            pending.open = 0;
        }
    }
    if pending.open == 0 { done(context, &pending.response) } else { wait(pending, resume) }
}

impl Pending {
    fn fill(&mut self, part: u32, position: Result<(Offset, Imported), ErrorCode>) {
        let (topic, partition, _) = self.parts[part as usize];
        let response = &mut self.response.topics[topic].partitions[partition];
        self.open -= 1;
        response.error_code = position.err().unwrap_or(ErrorCode::None);
        if let Ok((log_start, Imported { until, last_epoch, last_batch, synced })) = position {
            (response.log_start_offset, response.end_offset) = (log_start.0, until.0);
            (response.last_epoch, response.synced_ms) = (last_epoch.0, synced.0);
            response.last_batch = last_batch.map(|header| header.encode().to_vec().into()).unwrap_or_default();
        }
    }
}
