//! A producer's batch on its way into a partition's log.

use bytes::Bytes;
use kauri_protocol::{error::ErrorCode, messages::produce::BatchIndexAndErrorMessage};

use super::{Broker, Replica, proposals::Proposal, replica::ProposalOrigin, views::Leader};
use crate::{
    ids::{GroupId, LeaderEpoch, RequestId, Waiter},
    limits::BATCH_SHARED_BYTES_MIN,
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

impl Broker {
    /// Checks a batch and queues it for its partition's group. The waiter hears of it when it is applied.
    pub(crate) fn append(
        &mut self,
        now: Now,
        context: &RequestContext,
        (topic, index): (&str, i32),
        records: Bytes,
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
        let allowed = self.decompression.allowance(context);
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
        let command = PartitionCommand::Append(batch);
        let owner = ProposalOrigin::Produce(waiter);
        let replica = self.replicas.get_mut(&group).expect("it was just found to lead");
        replica.queue.push(Proposal {
            kind: command.kind(),
            data: command.into_data(),
            correction: max_timestamp,
            owner,
        });
        self.report_proposed(group);
        self.mark(group);
        Ok(())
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
