//! Validates a produced batch and proposes it to its partition.

use bytes::Bytes;
use kauri_protocol::{error::ErrorCode, records::BatchHeader};

use super::views;
use crate::{
    broker::{Broker, host},
    cluster::Refusal,
    coordinators::Write,
    ids::{FeatureLevel, GroupId, LeaderEpoch, Offset, ProducerId, Waiter},
    limits::{BATCH_DETACHED_BYTES_MIN, BATCH_SHARED_BYTES_MIN},
    metadata::topic::MirrorState,
    participant::ProducerIdentity,
    partition::{AppendOutcome, Conditions, PartitionCommand, Rules, Valid},
    replicas::{Machine, Proposal, ProposalOrigin},
    replication::group::CHECKSUMMED_BYTES_MIN,
    requests::{Holder, Outcome, Unvalidated},
    session::RequestContext,
    time::Now,
};

/// One partition of a Produce request.
pub(crate) struct Produced<'a> {
    pub(crate) topic: &'a str,
    pub(crate) index: i32,
    pub(crate) records: Bytes,
    pub(crate) transactional_id: Option<&'a str>,
    /// The request has acks=0.
    pub(crate) silent: bool,
}

/// An idempotent batch that breaks the topic's present rules. It may be the retry of one that earlier rules admitted,
/// and its client would then store the records again. So its refusal waits until all earlier batches are applied.
#[derive(Debug)]
pub(crate) struct PossibleRetry {
    group: GroupId,
    header: BatchHeader,
    refusal: Refusal,
}

impl PossibleRetry {
    /// The result of the original batch if it is stored, or else the refusal. Call it once the barrier is applied.
    pub(crate) fn resolve(self, broker: &Broker) -> Result<AppendOutcome, Refusal> {
        let state = broker.replicas.partition_state(self.group).ok_or(ErrorCode::NotLeaderOrFollower)?;
        state.original_of(&self.header).ok_or(self.refusal)
    }

    pub(crate) fn record_errors(&self) -> usize {
        self.refusal.records.len()
    }
}

/// The first version of Produce that adds its partitions to the transaction itself (KIP-890).
const JOINS_TRANSACTION_FROM: i16 = 12;

/// Checks a batch and queues it for its partition's group. The waiter is notified when the batch is applied.
pub(crate) fn append(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    Produced { topic, index, records, transactional_id, silent }: Produced<'_>,
    record_errors_max: usize,
    waiter: Waiter,
) -> Result<Option<PossibleRetry>, Refusal> {
    let group = group_to_append(broker, topic, index)?;
    let topic = broker.cluster.image().topic_by_name(topic).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    if topic.is_internal() {
        let message = "this is an internal topic, which takes no records";
        return Err(Refusal::explained(ErrorCode::InvalidTopicException, message));
    }
    let mirror = topic.mirror.as_ref().and_then(|_| broker.replicas.partition_state(group)?.mirror_state(topic));
    if let Some(error) = mirror.and_then(MirrorState::produce_error) {
        broker.replicas.batch_refused(group, &records);
        return Err(Refusal::explained(error, "the topic is a mirror, and takes records once it is promoted"));
    }
    let rules = Rules { record_errors_max, ..Rules::of(&topic.configs) };
    if let Some(reason) = broker.replicas.refuses_batch(&broker.network, group, &records) {
        return Err(Refusal::explained(ErrorCode::KafkaStorageError, reason));
    }
    let wall = broker.network.wall(now);
    let idempotent = BatchHeader::parse(&records).ok().filter(|header| header.producer.id >= 0);
    let unvalidated = Unvalidated { part: waiter.part, partition: index, records, rules };
    let valid = broker.decompression.validate(context, wall, unvalidated);
    let Valid { batch, max_timestamp, is_converted, conditions } = match (valid, idempotent) {
        (Err(invalid), Some(header)) if invalid.depends_on_rules() => {
            check_producer_id(broker, context, &header, transactional_id)?;
            // The barrier: a command without effect, which is applied after all earlier batches.
            let command = PartitionCommand::AdvanceLogStart { to: Offset(0) };
            let proposal = Proposal::new(command.kind(), command.into_data(), ProposalOrigin::Produce(waiter));
            broker.replicas.queue_proposal(&broker.network, group, Proposal { is_barrier: true, ..proposal });
            return Ok(Some(PossibleRetry { group, header, refusal: invalid.into() }));
        }
        (valid, _) => valid?,
    };
    let batch = if is_converted { batch } else { detached_if_small(batch, context) };
    let header = BatchHeader::parse(&batch).expect("a validated batch has a valid header");
    check_producer_id(broker, context, &header, transactional_id)?;
    // The batch's checksum gives that of the entry, unless conditions follow the batch there.
    let has_crc = batch.len() >= CHECKSUMMED_BYTES_MIN && conditions == Conditions::None;
    let crc = has_crc.then(|| header.crc_of_whole(&batch));
    let command = match conditions {
        Conditions::None => PartitionCommand::Append(batch),
        Conditions::InHeaders => unreachable!("validation extracts the conditions"),
        Conditions::Extracted(records) => {
            check_conditions_allowed(broker, silent)?;
            PartitionCommand::AppendIf { batch, records }
        }
    };
    let proposal = Proposal::new(command.kind(), command.into_data(), ProposalOrigin::Produce(waiter));
    let proposal = Proposal { correction: max_timestamp, crc, ..proposal };
    if !header.attributes.is_transactional() {
        broker.replicas.queue_proposal(&broker.network, group, proposal);
        return Ok(None);
    }
    let id = transactional_id.ok_or_else(|| {
        Refusal::explained(
            ErrorCode::TransactionalIdAuthorizationFailed,
            "a transactional batch needs a transactional id",
        )
    })?;
    let producer = ProducerIdentity::new(header.producer.id, header.producer.epoch);
    let version = if context.version >= JOINS_TRANSACTION_FROM { 2 } else { 1 };
    let fingerprint = header.producer.base_sequence.unsigned_abs().into();
    // Only transaction version 1 must check for a batch delayed from an earlier transaction. In version 2, such a batch
    // has an old producer epoch.
    if version == 1 && !broker.coordinators.admits_request(&broker.replicas, group, id, producer, context, fingerprint)
    {
        return Err(Refusal::explained(
            ErrorCode::NotEnoughReplicas,
            "send the batch again to confirm this connection",
        ));
    }
    broker.coordinators.write_in_transaction(
        host!(broker, coordinators),
        now,
        (id, version),
        (group, producer),
        Write::Batch(proposal),
    );
    Ok(None)
}

fn check_conditions_allowed(broker: &Broker, silent: bool) -> Result<(), Refusal> {
    let message = if broker.process.entry_level() < FeatureLevel::SECOND {
        "conditions need feature level 2: upgrade all nodes, and run `kauri upgrade finalize`"
    } else if silent {
        "with acks=0 a producer would not learn of a conflict"
    } else {
        return Ok(());
    };
    Err(Refusal::explained(ErrorCode::InvalidRecord, message))
}

/// Copies a small batch, so that it does not keep a larger buffer alive. A tiny one that fills at least half of its
/// frame is not copied here, because the log copies it later.
pub(super) fn detached_if_small(records: Bytes, context: &RequestContext) -> Bytes {
    let is_brief = records.len() < BATCH_DETACHED_BYTES_MIN && records.len() * 2 >= context.frame_bytes;
    if records.len() >= BATCH_SHARED_BYTES_MIN || is_brief { records } else { Bytes::copy_from_slice(&records) }
}

/// Refuses a producer id that belongs to another user, with Kafka's error for an unauthorized idempotent write
/// (KIP-98).
fn check_producer_id(
    broker: &Broker,
    context: &RequestContext,
    header: &BatchHeader,
    transactional_id: Option<&str>,
) -> Result<(), Refusal> {
    let id = ProducerId(header.producer.id);
    let transactional_id = transactional_id.filter(|_| header.attributes.is_transactional());
    let holder = context.client.user_id().map(|user| Holder::new(user, transactional_id));
    if holder.is_none_or(|holder| holder.may_use(id)) {
        return Ok(());
    }
    let reason = "another user or another transactional id got this producer id";
    broker.security.audit().record(context, Outcome::Refused, "IdempotentWrite", &format!("ProducerId:{id}"), reason);
    let message = Some(format!("{reason}: start a new producer"));
    Err(Refusal { message, ..ErrorCode::ClusterAuthorizationFailed.into() })
}

/// The group of a partition that this node leads, even if it does not serve yet. Batches are then queued rather than
/// refused, because the client may already have sent the next one.
pub(super) fn group_to_append(broker: &Broker, topic: &str, index: i32) -> Result<GroupId, Refusal> {
    match views::unserved(broker, topic, index, LeaderEpoch::UNKNOWN) {
        Some(group) => Ok(group),
        None => broker.cluster.led_group(&broker.network, &broker.replicas, topic, index, LeaderEpoch::UNKNOWN),
    }
}

/// Proposes to delete the records before an offset, or all committed records. The waiter gets the new log start offset.
pub(super) fn delete_records(
    broker: &mut Broker,
    (topic, index): (&str, i32),
    before: Option<Offset>,
    waiter: Waiter,
) -> Result<(), Refusal> {
    let group = broker.cluster.led_group(&broker.network, &broker.replicas, topic, index, LeaderEpoch::UNKNOWN)?;
    let topic = broker.cluster.image().topic_by_name(topic);
    if topic.is_some_and(|topic| topic.is_mirror() || !topic.configs.deletes_old_records()) {
        return Err(ErrorCode::PolicyViolation.into());
    }
    let Machine::Partition(partition) = &broker.replicas[&group].machine else {
        return Err(ErrorCode::InvalidTopicException.into());
    };
    // The offset is validated on apply, because a deposed leader may have a stale end offset.
    let to = before.unwrap_or(partition.state.next_offset());
    broker.replicas.propose_to_partition(
        &broker.network,
        group,
        PartitionCommand::AdvanceLogStart { to },
        ProposalOrigin::Produce(waiter),
    );
    Ok(())
}
