//! OffsetDelete: single commits of a group, of topics that no member reads.

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        OffsetDeleteRequest, OffsetDeleteResponse,
        offset_delete::{OffsetDeleteResponsePartition, OffsetDeleteResponseTopic},
    },
};

use super::{Progress, RequestContext, done, groups, groups::GroupEvent, wait};
use crate::{
    broker::Broker,
    coordinator::group::{
        commands::{Action, DeleteOffsets},
        names::GroupName,
        reply::{GroupReply, Refusal},
        state::GroupsState,
    },
    ids::{PartitionIndex, Waiter},
    time::Now,
};

#[derive(Debug)]
struct Pending {
    response: OffsetDeleteResponse,
}

pub(super) fn start(broker: &mut Broker, _: Now, context: &RequestContext, request: OffsetDeleteRequest) -> Progress {
    match delete(broker, context, &request) {
        Ok(()) => {}
        Err(error_code) => return done(context, &OffsetDeleteResponse { error_code, ..Default::default() }),
    }
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.into_iter().map(|partition| OffsetDeleteResponsePartition {
            partition_index: partition.partition_index,
            ..Default::default()
        });
        OffsetDeleteResponseTopic { name: topic.name, partitions: partitions.collect() }
    });
    let response = OffsetDeleteResponse { topics: topics.collect(), ..Default::default() };
    wait(Pending { response }, resume)
}

fn delete(broker: &mut Broker, context: &RequestContext, request: &OffsetDeleteRequest) -> Result<(), ErrorCode> {
    let group = GroupName::new(&request.group_id);
    let partition = broker.coordinated::<GroupsState>(group.as_str())?;
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| PartitionIndex(partition.partition_index));
        (topic.name.as_str().into(), partitions.collect())
    });
    let delete = Action::DeleteOffsets(DeleteOffsets { topics: topics.collect() });
    groups::submit(broker, partition, &group, delete, Waiter { request: context.id, part: 0 });
    Ok(())
}

fn resume(_: &mut Broker, _: Now, context: &RequestContext, mut pending: Pending, event: GroupEvent) -> Progress {
    match event.outcome {
        Ok(GroupReply::Each(results)) => {
            let partitions = pending.response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
            for (partition, result) in partitions.zip(results) {
                partition.error_code = result.map_or_else(Refusal::code, |()| ErrorCode::None);
            }
        }
        Err(error_code) => {
            pending.response = OffsetDeleteResponse { error_code, ..Default::default() };
        }
        Ok(other) => unreachable!("OffsetDelete waits for its group, not for {other:?}"),
    }
    done(context, &pending.response)
}
