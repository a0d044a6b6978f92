//! Produce: runs the stateless checks on each batch, proposes it to its partition, and responds when it is applied.
//! acks=1 and acks=all both mean synced on a majority. acks=0 gets no response, so a failure closes the connection.

use std::collections::BTreeMap;

use kauri_protocol::{
    api::ApiKey,
    error::ErrorCode,
    messages::{
        ProduceRequest, ProduceResponse,
        leader::{LeaderIdAndEpoch, NodeEndpoint},
        produce::{PartitionProduceResponse, TopicProduceResponse},
    },
    records::{BatchHeader, Compression},
    wire::Str,
};

use super::{
    Operation, Progress, RequestContext, Resource, access, add_endpoint, append,
    append::{PossibleRetry, Produced},
    decode, done, quotas, views, wait, waits_for,
};
use crate::{
    broker::Broker,
    cluster::{Leader, Refusal},
    ids::{LeaderEpoch, TopicId, Waiter},
    limits::RECORD_ERRORS_MAX,
    metadata::security::QuotaKey,
    partition::{AppendOutcome, Rules, Unmet},
    requests::Unvalidated,
    session::{CloseReason, Reply, Request},
    time::Now,
};

/// The first version that names topics by id (KIP-516).
const TOPIC_IDS_FROM: i16 = 13;
/// The minimum timeout of a request with acks=1 or without a positive timeout. Kafka uses the timeout only for
/// acks=all, so other producers may send any value.
const UNSET_TIMEOUT_MS: i32 = 5_000;
/// Fewer compressed bytes decompress in about the time that it takes to wake another thread and to be woken again.
const OFFLOADED_BYTES_MIN: usize = 4 << 10;

/// The response under construction, and its pending parts.
#[derive(Debug)]
struct Pending {
    response: ProduceResponse,
    /// Each part's (topic, partition) position in the response; `None` once it has a result.
    open: Vec<Option<(usize, usize)>>,
    open_count: usize,
    possible_retries: BTreeMap<u32, PossibleRetry>,
    /// acks=0: no response is sent. The request still waits, so that a client cannot exceed its in-flight limit.
    silent: bool,
    failed: bool,
    /// The client understands TRANSACTION_ABORTABLE, and can recover from it (KIP-890).
    is_abortable: bool,
}

waits_for! {
    enum Event {
        Appended { part: u32, outcome: Result<AppendOutcome, ErrorCode>, unmet: Option<Unmet> },
        Deadline,
    }
}

/// Queues a job that validates the request's compressed batches, if they are worth one, and converts those whose topics
/// have another compression. The caller then pauses the request until the job ends.
pub(super) fn offload(broker: &mut Broker, now: Now, request: &Request) -> bool {
    let context = &request.context;
    if context.api != ApiKey::Produce || request.prepared.is_some() {
        return false;
    }
    if broker.config.requires_login() && context.client.user_id().is_none() {
        return false;
    }
    let Ok(produce) = decode::<ProduceRequest>(&mut request.body.clone(), context.version) else { return false };
    let (image, mut parts, mut batches, mut converts) = (broker.image(), 0.., Vec::new(), false);
    for topic in produce.topic_data {
        let by_id = context.version >= TOPIC_IDS_FROM;
        let known = if by_id { image.topic(TopicId(topic.topic_id)) } else { image.topic_by_name(&topic.name) };
        let (wanted, mut rules) = (known.and_then(|known| known.configs.compression()), None);
        for (partition, part) in topic.partition_data.into_iter().zip(&mut parts) {
            let records = partition.records.unwrap_or_default();
            let Ok(header) = BatchHeader::parse(&records) else { continue };
            if header.attributes.compression() == Ok(Compression::None)
                && wanted.is_none_or(|(to, _)| to == Compression::None)
            {
                continue;
            }
            let rules = rules.get_or_insert_with(|| {
                let may_write = |name| access(broker, context).may(Operation::Write, Resource::Topic, name);
                known.filter(|known| may_write(known.name.as_str())).map(|known| Rules::of(&known.configs))
            });
            converts |= rules.is_some_and(|rules| rules.converts(&header));
            batches.extend(rules.map(|rules| Unvalidated { part, partition: partition.index, records, rules }));
        }
    }
    // At a high level, even a small batch takes milliseconds to compress.
    let is_worth_a_job =
        converts || batches.iter().map(|batch| batch.records.len()).sum::<usize>() >= offloaded_bytes_min();
    if is_worth_a_job {
        broker.decompression.offload(&mut broker.ids, context, broker.network.wall(now), batches);
    }
    is_worth_a_job
}

pub(super) fn offloaded_bytes_min() -> usize {
    if rare!(SmallBatchOffloaded) { 1 } else { OFFLOADED_BYTES_MIN }
}

pub(super) fn start(broker: &mut Broker, now: Now, context: &RequestContext, request: ProduceRequest) -> Progress {
    let silent = request.acks == 0;
    let transactional_id = request.transactional_id.as_deref();
    let refused = transactional_id.and_then(|id| access(broker, context).transactional_id(Operation::Write, id).err());
    let invalid = (!(-1..=1).contains(&request.acks)).then_some(ErrorCode::InvalidRequiredAcks);
    let throttle_time_ms = quotas::charge(broker, now, context, QuotaKey::ProducerBytes, context.frame_bytes);
    let mut response = ProduceResponse { throttle_time_ms, ..Default::default() };
    let (mut open, mut possible_retries) = (Vec::new(), BTreeMap::new());
    let mut failed = false;
    let mut record_errors_left = if context.version >= 8 { RECORD_ERRORS_MAX } else { 0 };
    for mut topic in request.topic_data {
        let mut refused = refused;
        if context.version >= TOPIC_IDS_FROM {
            match broker.image().topic(TopicId(topic.topic_id)) {
                Some(known) => topic.name = Str::from(known.name.as_str()),
                None => refused = refused.or(Some(ErrorCode::UnknownTopicId)),
            }
        }
        let refused =
            refused.or_else(|| access(broker, context).topic(Operation::Write, &topic.name).err()).or(invalid);
        let mut partitions = Vec::with_capacity(topic.partition_data.len());
        for partition in topic.partition_data {
            let part = u32::try_from(open.len()).expect("a frame holds fewer than 2^32 partitions");
            let waiter = Waiter { request: context.id, part };
            let result = match refused {
                Some(error) => Err(Refusal::from(error)),
                None => {
                    let records = partition.records.unwrap_or_default();
                    let produced =
                        Produced { topic: &topic.name, index: partition.index, records, transactional_id, silent };
                    append::append(broker, now, context, produced, record_errors_left, waiter)
                }
            };
            let mut entry = PartitionProduceResponse { index: partition.index, base_offset: -1, ..Default::default() };
            match result {
                Ok(possible_retry) => {
                    open.push(Some((response.responses.len(), partitions.len())));
                    if let Some(batch) = possible_retry {
                        record_errors_left = record_errors_left.saturating_sub(batch.record_errors());
                        possible_retries.insert(part, batch);
                    }
                }
                Err(refusal) => {
                    failed = true;
                    fill_refusal(context, &mut response.node_endpoints, &mut entry, broker, refusal);
                    record_errors_left = record_errors_left.saturating_sub(entry.record_errors.len());
                    open.push(None);
                }
            }
            partitions.push(entry);
        }
        response.responses.push(TopicProduceResponse {
            name: topic.name,
            topic_id: topic.topic_id,
            partition_responses: partitions,
        });
    }
    let open_count = open.iter().flatten().count();
    let is_abortable = transactional_id.is_some() && context.version >= 11;
    let pending = Pending { response, open, open_count, possible_retries, silent, failed, is_abortable };
    if open_count == 0 || (silent && failed) {
        return pending.finish(context);
    }
    if !silent {
        let is_unset = request.acks == 1 || request.timeout_ms <= 0;
        let timeout_ms = if is_unset { request.timeout_ms.max(UNSET_TIMEOUT_MS) } else { request.timeout_ms };
        broker.waits.set_deadline(context.id, context.deadline(timeout_ms));
    }
    wait(pending, resume)
}

fn resume(broker: &mut Broker, _: Now, context: &RequestContext, mut pending: Pending, event: Event) -> Progress {
    match event {
        Event::Appended { part, mut outcome, unmet } => {
            if let Some(unmet) = unmet {
                broker.clients.count_conflict(unmet.cause);
                pending.explain(
                    broker,
                    context,
                    part,
                    Refusal { message: Some(unmet.to_string()), ..unmet.code().into() },
                );
            }
            if let Some(batch) = pending.possible_retries.remove(&part).filter(|_| outcome.is_ok()) {
                outcome = batch.resolve(broker).map_err(|refusal| pending.explain(broker, context, part, refusal));
            }
            if outcome == Err(ErrorCode::NotLeaderOrFollower) {
                pending.add_leader_hint(broker, context, part);
            }
            pending.fill(part, outcome);
            if pending.open_count > 0 {
                return wait(pending, resume);
            }
        }
        Event::Deadline => {
            // The batch may still be committed: the outcome is unknown, which is what REQUEST_TIMED_OUT means.
            broker.replicas.withdraw(context.id);
            for part in 0..pending.open.len() {
                pending
                    .fill(u32::try_from(part).expect("a partition count fits a u32"), Err(ErrorCode::RequestTimedOut));
            }
        }
    }
    pending.finish(context)
}

impl Pending {
    /// Names this node as the current leader in the error for a sequence gap. Otherwise franz-go waits for its next
    /// metadata refresh before each retry, 5 s by default.
    fn add_leader_hint(&mut self, broker: &Broker, context: &RequestContext, part: u32) {
        let Some((topic, partition)) = self.open[part as usize] else { return };
        let topic = &self.response.responses[topic];
        let response = &topic.partition_responses[partition];
        if let Ok(view) = views::fetch_view(broker, &topic.name, response.index, LeaderEpoch::UNKNOWN) {
            let leader = Some(Leader { node: broker.config.node, epoch: view.leader_epoch });
            self.explain(broker, context, part, Refusal { leader, ..ErrorCode::NotLeaderOrFollower.into() });
        }
    }

    /// Adds the details of a refusal to an open part, and returns its error.
    fn explain(&mut self, broker: &Broker, context: &RequestContext, part: u32, refusal: Refusal) -> ErrorCode {
        let error = refusal.error;
        if let Some((topic, partition)) = self.open[part as usize] {
            let entry = &mut self.response.responses[topic].partition_responses[partition];
            fill_refusal(context, &mut self.response.node_endpoints, entry, broker, refusal);
        }
        error
    }

    fn finish(self, context: &RequestContext) -> Progress {
        match (self.silent, self.failed) {
            (false, _) => done(context, &self.response),
            (true, false) => Progress::Done(Reply::Silent),
            (true, true) => Progress::Done(Reply::Close(CloseReason::SilentFailure)),
        }
    }

    fn fill(&mut self, part: u32, outcome: Result<AppendOutcome, ErrorCode>) {
        let Some((topic, partition)) = self.open[part as usize].take() else { return };
        self.open_count -= 1;
        let response = &mut self.response.responses[topic].partition_responses[partition];
        match outcome {
            Ok(appended) => {
                response.base_offset = appended.base_offset.0;
                response.log_append_time_ms = appended.log_append_time.map_or(-1, |time| time.0);
                response.log_start_offset = appended.log_start_offset.0;
            }
            Err(error) => {
                self.failed = true;
                let is_abortable = self.is_abortable && error == ErrorCode::InvalidTxnState;
                response.error_code = if is_abortable { ErrorCode::TransactionAbortable } else { error };
            }
        }
    }
}

fn fill_refusal(
    context: &RequestContext,
    endpoints: &mut Vec<NodeEndpoint>,
    entry: &mut PartitionProduceResponse,
    broker: &Broker,
    refusal: Refusal,
) {
    entry.error_code = refusal.error;
    if context.version >= 8 {
        entry.error_message = refusal.message.as_deref().map(Str::from);
        // Each refused batch reports at least one record error, so that its client can make progress.
        entry.record_errors = refusal.records;
    }
    if let Some(leader) = refusal.leader.filter(|_| context.version >= 10) {
        entry.current_leader = LeaderIdAndEpoch { leader_id: leader.node.0, leader_epoch: leader.epoch.0 };
        add_endpoint(broker, context, endpoints, leader.node);
    }
}
