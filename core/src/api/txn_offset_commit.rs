//! TxnOffsetCommit: offsets that stay pending until their transaction ends (KIP-98, KIP-447).

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        TxnOffsetCommitRequest, TxnOffsetCommitResponse,
        offset_commit::{OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponseTopic},
        txn_offset_commit::{TxnOffsetCommitRequestTopic, TxnOffsetCommitResponseTopic},
    },
};

use super::{Operation, Progress, RequestContext, access, done, groups, groups::GroupEvent, offset_commit, wait};
use crate::{
    broker::{Broker, host},
    codec::{self, Encode},
    coordinator::group::{commands::CommitOffsets, names::GroupName, offsets::Positions},
    ids::Waiter,
    participant::ProducerIdentity,
    time::Now,
};

/// The first version that knows TRANSACTION_ABORTABLE.
const ABORTABLE_FROM: i16 = 4;
/// The first version that adds the group to the transaction itself (KIP-890).
const JOINS_TRANSACTION_FROM: i16 = 5;
/// The first version that knows STALE_MEMBER_EPOCH.
const MEMBER_EPOCH_FROM: i16 = 6;

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    mut request: TxnOffsetCommitRequest,
) -> Progress {
    let access = access(broker, context);
    let authorized = access.transactional_id(Operation::Write, &request.transactional_id);
    let authorized = authorized.and_then(|()| access.group(Operation::Read, &request.group_id));
    let (mut results, mut positions) = (Vec::new(), Positions::new());
    for TxnOffsetCommitRequestTopic { name, topic_id, partitions } in std::mem::take(&mut request.topics) {
        let partitions = partitions.into_iter().map(|sent| OffsetCommitRequestPartition {
            partition_index: sent.partition_index,
            committed_offset: sent.committed_offset,
            committed_leader_epoch: sent.committed_leader_epoch,
            committed_metadata: sent.committed_metadata,
        });
        let topic = OffsetCommitRequestTopic { name, topic_id, partitions: partitions.collect() };
        let (checked, taken) = offset_commit::positions(broker, context, authorized, &[topic]);
        let result = |it: OffsetCommitResponseTopic| TxnOffsetCommitResponseTopic {
            name: it.name,
            topic_id,
            partitions: it.partitions,
        };
        results.extend(checked.into_iter().map(result));
        positions.extend(taken);
    }
    if positions.is_empty() {
        return finish(context, results, ErrorCode::None);
    }
    match commit(broker, now, context, &request, positions) {
        Ok(()) => wait(results, |_, _, context, results, GroupEvent { outcome }| {
            finish(context, results, outcome.err().unwrap_or(ErrorCode::None))
        }),
        Err(error) => finish(context, results, error),
    }
}

fn commit(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: &TxnOffsetCommitRequest,
    topics: Positions,
) -> Result<(), ErrorCode> {
    let group = GroupName::new(&request.group_id);
    let partition = offset_commit::coordinated_with_room(broker, context, &group, &topics)?;
    // Check for a delayed duplicate in every request version: even within one transaction it would rewind offsets.
    let producer = ProducerIdentity::new(request.producer_id, request.producer_epoch);
    if !broker.coordinators.admits_request(
        &broker.replicas,
        partition,
        &request.transactional_id,
        producer,
        context,
        fingerprint(&topics),
    ) {
        // kafkajs, which sends version 1, retries only UNKNOWN_TOPIC_OR_PARTITION. Some newer clients do not retry it.
        return Err(if context.version <= 1 {
            ErrorCode::UnknownTopicOrPartition
        } else {
            ErrorCode::CoordinatorLoadInProgress
        });
    }
    let (member, instance) = (groups::member(&request.member_id), groups::instance(request.group_instance_id.as_ref()));
    let commit = CommitOffsets { generation: request.generation_id, member, instance, topics };
    let id = (request.transactional_id.as_str(), if context.version >= JOINS_TRANSACTION_FROM { 2 } else { 1 });
    broker.coordinators.commit_in_transaction(
        host!(broker, coordinators),
        now,
        id,
        (partition, producer),
        (context.client.owner(), group, commit),
        Waiter { request: context.id, part: 0 },
    );
    Ok(())
}

/// A hash of the offsets that does not depend on their order.
fn fingerprint(topics: &Positions) -> u64 {
    let hashes = topics.iter().flat_map(|(_, partitions)| partitions).map(|(_, position)| {
        let mut bytes = Vec::new();
        bytes.put_u64(position.log.0);
        bytes.put_i64(position.offset.0);
        codec::hash(&bytes)
    });
    hashes.fold(0, u64::wrapping_add)
}

fn finish(context: &RequestContext, mut topics: Vec<TxnOffsetCommitResponseTopic>, error: ErrorCode) -> Progress {
    let error = match error {
        ErrorCode::InvalidTxnState if context.version >= ABORTABLE_FROM => ErrorCode::TransactionAbortable,
        ErrorCode::StaleMemberEpoch if context.version < MEMBER_EPOCH_FROM => ErrorCode::IllegalGeneration,
        ErrorCode::NotLeaderOrFollower => ErrorCode::NotCoordinator,
        ErrorCode::NotEnoughReplicas => ErrorCode::CoordinatorLoadInProgress,
        error => error,
    };
    topics.iter_mut().for_each(|topic| offset_commit::set_error(&mut topic.partitions, error));
    done(context, &TxnOffsetCommitResponse { topics, ..Default::default() })
}
