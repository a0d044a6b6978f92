//! OffsetCommit: stores the offsets of a group member or standalone consumer. Responds once a majority has synced them.
//!
//! With [`MIRROR_GENERATION`] or [`REWIND_GENERATION`], a mirror copies offsets. It needs Alter on the cluster, and
//! only mirror topics change.

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        OffsetCommitRequest, OffsetCommitResponse,
        offset_commit::{
            MIRROR_GENERATION, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponsePartition,
            OffsetCommitResponseTopic, REWIND_GENERATION,
        },
    },
};

use super::{
    Operation, Progress, RequestContext, access, done, groups, groups::GroupEvent, security_changes::confirmed, views,
    wait,
};
use crate::{
    broker::Broker,
    coordinator::group::{
        commands::{Action, CommitOffsets},
        names::GroupName,
        offsets::{Position, Positions},
        state::GroupsState,
    },
    ids::{GroupId, LeaderEpoch, Offset, PartitionIndex},
    limits::OFFSET_METADATA_BYTES_MAX,
    metadata::Topic,
    time::Now,
};

/// The first version that knows STALE_MEMBER_EPOCH.
const MEMBER_EPOCH_FROM: i16 = 9;

pub(super) fn start(broker: &mut Broker, now: Now, context: &RequestContext, request: OffsetCommitRequest) -> Progress {
    if matches!(request.generation_id_or_member_epoch, MIRROR_GENERATION | REWIND_GENERATION) {
        return match access(broker, context).cluster(Operation::Alter) {
            // Stale metadata would drop the offsets of a new mirror, and take those of a promoted one.
            Ok(()) => confirmed(broker, now, context, request, |broker, now, context, request, ready| {
                copy(broker, now, context, request, ready.map_err(|(code, _)| code))
            }),
            refused => copy(broker, now, context, request, refused),
        };
    }
    let authorized = access(broker, context).group(Operation::Read, &request.group_id);
    let positions = positions(broker, context, authorized, &request.topics);
    store(broker, now, context, &request, positions)
}

/// Commits the offsets of a mirror. Those of other topics succeed without effect.
fn copy(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    mut request: OffsetCommitRequest,
    ready: Result<(), ErrorCode>,
) -> Progress {
    // Drop metadata that is too long, because a part of it could mislead its reader. The offset matters more.
    for partition in request.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
        partition.committed_metadata.take_if(|metadata| metadata.len() > OFFSET_METADATA_BYTES_MAX);
    }
    // A mirror must not pass for a member.
    request.member_id = Default::default();
    let positions = collect(&request.topics, |topic| {
        let name = ready.map(|()| groups::topic_name(broker, context, &topic.name, topic.topic_id))?;
        Ok(name.ok().and_then(|name| broker.image().topic_by_name(name)).map(AsRef::as_ref).filter(|it| it.is_mirror()))
    });
    store(broker, now, context, &request, positions)
}

fn store(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: &OffsetCommitRequest,
    (results, topics): (Vec<OffsetCommitResponseTopic>, Positions),
) -> Progress {
    if topics.is_empty() {
        return finish(context, results, ErrorCode::None);
    }
    match commit(broker, now, context, request, topics) {
        Ok(()) => wait(results, |_, _, context, results, GroupEvent { outcome }| {
            finish(context, results, outcome.err().unwrap_or(ErrorCode::None))
        }),
        Err(error) => finish(context, results, error),
    }
}

/// Returns the response to send if the commit succeeds, and the offsets to commit for the valid partitions.
/// `authorized` is the result of the caller's access checks; topic access is checked here.
pub(super) fn positions(
    broker: &Broker,
    context: &RequestContext,
    authorized: Result<(), ErrorCode>,
    sent: &[OffsetCommitRequestTopic],
) -> (Vec<OffsetCommitResponseTopic>, Positions) {
    collect(sent, |topic| {
        let name = authorized.and_then(|()| groups::topic_name(broker, context, &topic.name, topic.topic_id))?;
        access(broker, context).topic(Operation::Read, name)?;
        broker.image().topic_by_name(name).map(|known| Some(&**known)).ok_or(ErrorCode::UnknownTopicOrPartition)
    })
}

/// As [`positions`]. If `find` returns no topic, its offsets are ignored.
fn collect<'a>(
    sent: &[OffsetCommitRequestTopic],
    find: impl Fn(&OffsetCommitRequestTopic) -> Result<Option<&'a Topic>, ErrorCode>,
) -> (Vec<OffsetCommitResponseTopic>, Positions) {
    let (mut results, mut topics) = (Vec::new(), Vec::new());
    for topic in sent {
        let known = find(topic);
        let mut taken = Vec::new();
        let partitions = topic.partitions.iter().map(|partition| {
            let position = known.and_then(|known| known.map(|known| position(known, partition)).transpose());
            let result = position.map(|position| taken.extend(position));
            let error_code = result.err().unwrap_or(ErrorCode::None);
            OffsetCommitResponsePartition { partition_index: partition.partition_index, error_code }
        });
        let partitions = partitions.collect();
        results.push(OffsetCommitResponseTopic { name: topic.name.clone(), topic_id: topic.topic_id, partitions });
        if let (Ok(Some(known)), false) = (known, taken.is_empty()) {
            topics.push((known.name.as_str().into(), taken));
        }
    }
    (results, topics)
}

fn position(topic: &Topic, requested: &OffsetCommitRequestPartition) -> Result<(PartitionIndex, Position), ErrorCode> {
    let index = PartitionIndex(requested.partition_index);
    let partition = topic.partition(index).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let metadata = requested.committed_metadata.as_deref().unwrap_or_default();
    if metadata.len() > OFFSET_METADATA_BYTES_MAX {
        return Err(ErrorCode::OffsetMetadataTooLarge);
    }
    let position = Position {
        log: partition.group,
        offset: Offset(requested.committed_offset),
        leader_epoch: LeaderEpoch(requested.committed_leader_epoch),
        metadata: metadata.into(),
        retention_ms: None,
    };
    Ok((index, position))
}

fn commit(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: &OffsetCommitRequest,
    mut topics: Positions,
) -> Result<(), ErrorCode> {
    for (_, position) in topics.iter_mut().flat_map(|(_, partitions)| partitions) {
        position.retention_ms = Some(request.retention_time_ms).filter(|retention| *retention != -1);
    }
    let group = GroupName::new(&request.group_id);
    let partition = coordinated_with_room(broker, context, &group, &topics)?;
    let member = groups::member(&request.member_id);
    if let Some(member) = &member {
        let known = groups::get(broker, partition, &group).and_then(|known| known.managed()?.members().get(member));
        if context.version < MEMBER_EPOCH_FROM && known.is_some_and(|known| !known.is_classic()) {
            return Err(ErrorCode::UnsupportedVersion);
        }
        groups::renew_session(broker, now, partition, &group, member);
    }
    let instance = groups::instance(request.group_instance_id.as_ref());
    let commit = CommitOffsets { generation: request.generation_id_or_member_epoch, member, instance, topics };
    groups::submit(broker, context, partition, &group, Action::CommitOffsets(commit), 0);
    Ok(())
}

/// The partition that holds the group, if this node coordinates it and has room for these offsets.
pub(super) fn coordinated_with_room(
    broker: &Broker,
    context: &RequestContext,
    group: &GroupName,
    topics: &Positions,
) -> Result<GroupId, ErrorCode> {
    let partition = views::coordinated_with_room::<GroupsState>(broker, group.as_str())?;
    let known = groups::get(broker, partition, group).map(|group| group.offsets());
    let is_known = |topic: &str, index| known.is_some_and(|offsets| offsets.get(topic, index).is_some());
    if !topics.iter().all(|(topic, partitions)| partitions.iter().all(|(index, _)| is_known(topic, *index)))
        && groups::is_full(broker, context, partition, group)
    {
        return Err(ErrorCode::InvalidCommitOffsetSize);
    }
    Ok(partition)
}

/// Sets `error` on every partition that has no error of its own.
pub(super) fn set_error(partitions: &mut [OffsetCommitResponsePartition], error: ErrorCode) {
    for partition in partitions.iter_mut().filter(|partition| partition.error_code == ErrorCode::None) {
        partition.error_code = error;
    }
}

fn finish(context: &RequestContext, mut topics: Vec<OffsetCommitResponseTopic>, error: ErrorCode) -> Progress {
    topics.iter_mut().for_each(|topic| set_error(&mut topic.partitions, error));
    done(context, &OffsetCommitResponse { topics, ..Default::default() })
}
