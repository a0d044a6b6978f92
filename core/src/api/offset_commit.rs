//! OffsetCommit: up to where a member, or a client without a group, has read. Answered when a majority has it on disk.

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        OffsetCommitRequest, OffsetCommitResponse,
        offset_commit::{OffsetCommitRequestPartition, OffsetCommitResponsePartition, OffsetCommitResponseTopic},
    },
};

use super::{Progress, RequestContext, done, groups, groups::GroupEvent, wait};
use crate::{
    broker::Broker,
    coordinator::group::{
        commands::{Action, CommitOffsets},
        names::GroupName,
        offsets::{Position, Positions},
        state::GroupsState,
    },
    ids::{LeaderEpoch, Offset, PartitionIndex, Waiter},
    limits::OFFSET_METADATA_BYTES_MAX,
    metadata::Topic,
    time::Now,
};

/// The answer if the group takes the commit: with errors for partitions that it was not asked about.
#[derive(Debug)]
struct Pending {
    response: OffsetCommitResponse,
}

pub(super) fn start(broker: &mut Broker, now: Now, context: &RequestContext, request: OffsetCommitRequest) -> Progress {
    let mut response = OffsetCommitResponse::default();
    let mut topics = Vec::new();
    for topic in &request.topics {
        let known = broker.image().topic_by_name(&topic.name).map(AsRef::as_ref);
        let mut taken = Vec::new();
        let partitions = topic.partitions.iter().map(|partition| {
            let result = position(known, partition).map(|position| taken.push(position));
            let error_code = result.err().unwrap_or(ErrorCode::None);
            OffsetCommitResponsePartition { partition_index: partition.partition_index, error_code }
        });
        let partitions = partitions.collect();
        response.topics.push(OffsetCommitResponseTopic { name: topic.name.clone(), partitions });
        if !taken.is_empty() {
            topics.push((topic.name.as_str().into(), taken));
        }
    }
    if topics.is_empty() {
        return done(context, &response);
    }
    let pending = Pending { response };
    match commit(broker, now, context, &request, topics) {
        Ok(()) => wait(pending, resume),
        Err(error) => done(context, &pending.refused(error)),
    }
}

fn position(
    topic: Option<&Topic>,
    asked: &OffsetCommitRequestPartition,
) -> Result<(PartitionIndex, Position), ErrorCode> {
    let index = PartitionIndex(asked.partition_index);
    let partition = topic.and_then(|topic| topic.partition(index)).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let metadata = asked.committed_metadata.as_deref().unwrap_or_default();
    if metadata.len() > OFFSET_METADATA_BYTES_MAX {
        return Err(ErrorCode::OffsetMetadataTooLarge);
    }
    let position = Position {
        log: partition.group,
        offset: Offset(asked.committed_offset),
        leader_epoch: LeaderEpoch(asked.committed_leader_epoch),
        metadata: metadata.into(),
    };
    Ok((index, position))
}

fn commit(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: &OffsetCommitRequest,
    topics: Positions,
) -> Result<(), ErrorCode> {
    let group = GroupName::new(&request.group_id);
    let partition = broker.coordinated_with_room::<GroupsState>(group.as_str())?;
    if groups::is_full(broker, partition) {
        let known = groups::get(broker, partition, &group).map(|group| group.offsets());
        let is_known = |topic: &str, index| known.is_some_and(|offsets| offsets.get(topic, index).is_some());
        if !topics.iter().all(|(topic, partitions)| partitions.iter().all(|(index, _)| is_known(topic, *index))) {
            return Err(ErrorCode::InvalidCommitOffsetSize);
        }
    }
    let member = groups::member(&request.member_id);
    if let Some(member) = &member {
        groups::heard(broker, now, partition, &group, member);
    }
    let instance = groups::instance(request.group_instance_id.as_ref());
    let commit = CommitOffsets { generation: request.generation_id_or_member_epoch, member, instance, topics };
    groups::submit(broker, partition, &group, Action::CommitOffsets(commit), Waiter { request: context.id, part: 0 });
    Ok(())
}

fn resume(_: &mut Broker, _: Now, context: &RequestContext, pending: Pending, event: GroupEvent) -> Progress {
    match event.outcome {
        Ok(_) => done(context, &pending.response),
        Err(error) => done(context, &pending.refused(error)),
    }
}

impl Pending {
    /// The group took nothing.
    fn refused(mut self, error: ErrorCode) -> OffsetCommitResponse {
        for partition in self.response.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
            if partition.error_code == ErrorCode::None {
                partition.error_code = error;
            }
        }
        self.response
    }
}
