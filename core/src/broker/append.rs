//! A producer's batch on its way into a partition's log.

use bytes::Bytes;
use kauri_protocol::{error::ErrorCode, messages::produce::BatchIndexAndErrorMessage, records::BatchHeader};

use super::{
    Broker, Replica,
    proposals::Proposal,
    replica::ProposalOrigin,
    security::{audit::Outcome, producer_tags::Holder},
    transactions::Write,
    views::Leader,
};
use crate::{
    ids::{GroupId, LeaderEpoch, ProducerId, RequestId, Waiter},
    limits::BATCH_SHARED_BYTES_MIN,
    participant::ProducerIdentity,
    partition::{Invalid, PartitionCommand, Rules, Valid, validate},
    session::RequestContext,
    time::Now,
};

/// Why a request about a partition is refused, for its client.
#[derive(Clone, Debug, PartialEq)]
pub struct Refusal {
    pub error: ErrorCode,
    pub message: Option<String>,
    /// Whom to ask instead, if that is known (KIP-951).
    pub leader: Option<Leader>,
    /// The records of a batch that are to blame (KIP-467).
    pub records: Vec<BatchIndexAndErrorMessage>,
}

impl From<ErrorCode> for Refusal {
    fn from(error: ErrorCode) -> Self {
        Self { error, message: None, leader: None, records: Vec::new() }
    }
}

/// One partition of a Produce request.
pub(crate) struct Produced<'a> {
    pub(crate) topic: &'a str,
    pub(crate) index: i32,
    pub(crate) records: Bytes,
    pub(crate) transactional_id: Option<&'a str>,
}

/// The first version of Produce that adds its partitions to the transaction itself (KIP-890).
const JOINS_TRANSACTION_FROM: i16 = 12;

impl Broker {
    /// Checks a batch and queues it for its partition's group. The waiter hears of it when it is applied.
    pub(crate) fn append(
        &mut self,
        now: Now,
        context: &RequestContext,
        Produced { topic, index, records, transactional_id }: Produced<'_>,
        record_errors_max: usize,
        waiter: Waiter,
    ) -> Result<(), Refusal> {
        let group = self.group_to_append(topic, index)?;
        let topic = self.image.topic_by_name(topic).ok_or(ErrorCode::UnknownTopicOrPartition)?;
        if topic.is_internal() {
            return Err(Refusal {
                message: Some("this is an internal topic, which takes no records".to_owned()),
                ..ErrorCode::InvalidTopicException.into()
            });
        }
        let rules = Rules { record_errors_max, ..Rules::of(&topic.configs) };
        let is_empty = || self.replicas[&group].partition().is_some_and(|own| own.state.next_offset().0 == 0);
        let full = if self.has_full_disk() || rare!(BatchRefused) || (rare!(FirstBatchRefused) && is_empty()) {
            Some("the disk of this broker is full")
        } else if !self.majority_has_room(&self.replicas[&group]) {
            Some("the disks of most replicas of this partition are full")
        } else {
            None
        };
        let refused = &mut self.replicas.get_mut(&group).expect("it was just found to lead").refused_batches;
        let full = full.inspect(|_| refused.insert(&records));
        let behind = "an earlier batch of this producer was refused because a disk was full";
        if let Some(sentence) =
            full.or_else(|| (refused.holds_back(&records) && !planted!(RefusalForgotten)).then_some(behind))
        {
            return Err(Refusal { message: Some(sentence.to_owned()), ..ErrorCode::KafkaStorageError.into() });
        }
        let wall = self.wall(now);
        let allowed = self.decompression.allowance(context, rules.message_bytes_max);
        let mut left = allowed;
        let valid = validate(records, context.version, rules, wall, &mut left);
        self.decompression.unpacked(allowed - left);
        let Valid { batch, max_timestamp } = valid.map_err(|Invalid { code: error, message, records }| Refusal {
            message: Some(message),
            records,
            ..error.into()
        })?;
        // A small batch must not keep a frame alive that is much larger.
        let shared = batch.len() >= BATCH_SHARED_BYTES_MIN || batch.len() * 2 >= context.frame_bytes;
        let batch = if shared { batch } else { Bytes::copy_from_slice(&batch) };
        let header = BatchHeader::parse(&batch).expect("it was just validated");
        self.check_producer_id(context, &header, transactional_id)?;
        let command = PartitionCommand::Append(batch);
        let proposal = Proposal::new(command.kind(), command.into_data(), ProposalOrigin::Produce(waiter));
        let proposal = Proposal { correction: max_timestamp, ..proposal };
        if !header.attributes.is_transactional() {
            self.queue_proposal(group, proposal);
            return Ok(());
        }
        let refusal = |error: ErrorCode, message: &str| Refusal { message: Some(message.to_owned()), ..error.into() };
        let id = transactional_id.ok_or_else(|| {
            refusal(ErrorCode::TransactionalIdAuthorizationFailed, "a transactional batch needs a transactional id")
        })?;
        let producer = ProducerIdentity::new(header.producer.id, header.producer.epoch);
        let version = if context.version >= JOINS_TRANSACTION_FROM { 2 } else { 1 };
        let fingerprint = header.producer.base_sequence.unsigned_abs().into();
        // From version 2 on, a late batch has the epoch of an earlier transaction.
        if version == 1 && !self.admits_request(group, id, producer, context, fingerprint) {
            return Err(refusal(ErrorCode::NotEnoughReplicas, "send the batch again to confirm this connection"));
        }
        self.write_in_transaction(now, (id, version), (group, producer), Write::Batch(proposal));
        Ok(())
    }

    /// Refuses the producer id of another user, with Kafka's error for an idempotent write that is not allowed (KIP-98).
    fn check_producer_id(
        &self,
        context: &RequestContext,
        header: &BatchHeader,
        transactional_id: Option<&str>,
    ) -> Result<(), Refusal> {
        let id = ProducerId(header.producer.id);
        let transactional_id = transactional_id.filter(|_| header.attributes.is_transactional());
        let holder = context.client.user_id().map(|user| Holder::new(user, transactional_id));
        if holder.is_none_or(|holder| holder.may_use(id)) || planted!(ForeignProducerAccepted) {
            return Ok(());
        }
        let reason = "another user or another transactional id got this producer id";
        self.security.audit.record(context, Outcome::Refused, "IdempotentWrite", &format!("ProducerId:{id}"), reason);
        let message = Some(format!("{reason}: start a new producer"));
        Err(Refusal { message, ..ErrorCode::ClusterAuthorizationFailed.into() })
    }

    /// Queues a command for a group that this node leads.
    pub(super) fn queue_proposal(&mut self, group: GroupId, proposal: Proposal) {
        self.replicas.get_mut(&group).expect("the caller found it to lead").queue.push(proposal);
        self.report_proposed(group);
        self.schedule.mark(group);
    }

    /// The group of a partition that this node leads. A leader that does not serve yet will in a moment: batches wait in
    /// its queue, because a client whose first batch is refused has sent the next one already.
    fn group_to_append(&self, topic: &str, index: i32) -> Result<GroupId, Refusal> {
        match self.unserved(topic, index, LeaderEpoch::UNKNOWN) {
            Some(group) => Ok(group),
            None => self.led_group(topic, index, LeaderEpoch::UNKNOWN),
        }
    }

    /// Whether a produce request may start. A node that refuses it at once needs no room for that.
    pub(crate) fn has_proposal_room(&self) -> bool {
        self.has_full_disk() || self.proposed_bytes.has_room() && self.decompression.has_room()
    }

    /// Whether batches may be checked whose client is gone: they do not wait for another turn.
    pub(crate) fn may_check_last_batches(&self) -> bool {
        self.decompression.has_room_for_last()
    }

    /// To be called when a group's queue, its log or its role may have changed.
    pub(super) fn report_proposed(&mut self, group: GroupId) {
        // What nobody else has room for is no reason to keep other partitions waiting.
        let counted = self.replicas.get(&group).filter(|replica| self.majority_has_room(replica));
        let bytes = counted.map_or(0, Replica::proposed_bytes);
        self.proposed_bytes.report(group, bytes);
    }

    /// Takes back what was not proposed of a request that is answered: its client may send as much again, and what
    /// waits for a group that does not move must not grow with every attempt.
    pub(crate) fn withdraw(&mut self, request: RequestId) {
        for (group, replica) in self.replicas.iter_mut().filter(|(_, replica)| !replica.queue.is_empty()) {
            replica.queue.retain(|proposal| match proposal.owner {
                ProposalOrigin::Produce(waiter) => waiter.request != request,
                ProposalOrigin::Nobody
                | ProposalOrigin::Call(_)
                | ProposalOrigin::Liveness(_)
                | ProposalOrigin::Forwarded { .. }
                | ProposalOrigin::Marker { .. }
                | ProposalOrigin::Coordinator(_) => true,
            });
            self.proposed_bytes.report(*group, replica.proposed_bytes());
        }
    }

    /// A client is gone. What it sent is written all the same, unless too much waits already.
    pub(super) fn withdraw_if_crowded(&mut self, request: RequestId) {
        if !self.proposed_bytes.has_room() {
            self.withdraw(request);
        }
    }
}
