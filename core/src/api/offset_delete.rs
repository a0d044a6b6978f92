//! OffsetDelete: deletes a consumer group's committed offsets for topics that no member subscribes to.

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        OffsetDeleteRequest, OffsetDeleteResponse,
        offset_delete::{OffsetDeleteResponsePartition, OffsetDeleteResponseTopic},
    },
};

use super::{Operation, Progress, RequestContext, access, done, groups, groups::GroupEvent, views, wait};
use crate::{
    broker::Broker,
    coordinator::group::{
        commands::{Action, DeleteOffsets},
        names::GroupName,
        reply::{GroupReply, Refusal},
        state::GroupsState,
    },
    ids::PartitionIndex,
    time::Now,
};

#[derive(Debug)]
struct Pending {
    response: OffsetDeleteResponse,
}

pub(super) fn start(broker: &mut Broker, _: Now, context: &RequestContext, request: OffsetDeleteRequest) -> Progress {
    match delete(broker, context, request) {
        Ok(response) => wait(Pending { response }, resume),
        Err(error_code) => done(context, &OffsetDeleteResponse { error_code, ..Default::default() }),
    }
}

/// Proposes the deletion. Partitions without an error in the returned response await the coordinator's result.
fn delete(
    broker: &mut Broker,
    context: &RequestContext,
    request: OffsetDeleteRequest,
) -> Result<OffsetDeleteResponse, ErrorCode> {
    access(broker, context).group(Operation::Delete, &request.group_id)?;
    let group = GroupName::new(&request.group_id);
    let partition = views::coordinated::<GroupsState>(broker, group.as_str())?;
    let (mut response, mut topics) = (OffsetDeleteResponse::default(), Vec::new());
    for topic in request.topics {
        let indexes = topic.partitions.iter().map(|partition| partition.partition_index);
        let error_code = access(broker, context).topic(Operation::Read, &topic.name).err().unwrap_or_default();
        if error_code == ErrorCode::None {
            topics.push((topic.name.as_str().into(), indexes.clone().map(PartitionIndex).collect()));
        }
        let partitions =
            indexes.map(|partition_index| OffsetDeleteResponsePartition { partition_index, error_code }).collect();
        response.topics.push(OffsetDeleteResponseTopic { name: topic.name, partitions });
    }
    let delete = Action::DeleteOffsets(DeleteOffsets { topics });
    groups::submit(broker, context, partition, &group, delete, 0);
    Ok(response)
}

fn resume(_: &mut Broker, _: Now, context: &RequestContext, mut pending: Pending, event: GroupEvent) -> Progress {
    match event.outcome {
        Ok(GroupReply::Each(results)) => {
            let partitions = pending.response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
            for (partition, result) in partitions.filter(|partition| !partition.error_code.is_error()).zip(results) {
                partition.error_code = result.map_or_else(Refusal::code, |()| ErrorCode::None);
            }
        }
        Err(error_code) => {
            pending.response = OffsetDeleteResponse { error_code, ..Default::default() };
        }
        Ok(other) => unreachable!("unexpected coordinator reply to OffsetDelete: {other:?}"),
    }
    done(context, &pending.response)
}
