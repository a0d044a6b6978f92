//! OffsetForLeaderEpoch: the end offset of a leader epoch, which consumers use to detect truncation.
//!
//! The read is linearizable, as in ListOffsets. Otherwise a deposed or newly elected leader could return an end offset
//! before the consumer's position, and the consumer would assume that records were lost.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
        offset_for_leader_epoch::{EpochEndOffset, OffsetForLeaderTopicResult},
    },
};

use super::{Operation, Progress, RequestContext, access, done, views, wait, waits_for};
use crate::{
    broker::Broker,
    ids::{GroupId, LeaderEpoch, Offset, Waiter},
    time::Now,
};

/// The default request timeout of Kafka's clients. This request carries no timeout.
const WAIT_MAX: Duration = Duration::from_secs(30);

#[derive(Debug)]
struct Pending {
    /// Pending partitions are preset to REQUEST_TIMED_OUT.
    response: OffsetForLeaderEpochResponse,
    waiting: Vec<Part>,
    open: usize,
}

#[derive(Debug)]
struct Part {
    topic_slot: usize,
    slot: usize,
    group: GroupId,
    current: LeaderEpoch,
    requested: LeaderEpoch,
}

waits_for! {
    enum Event {
        Confirmed { part: u32, result: Result<Offset, ErrorCode> },
        Deadline,
    }
}

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: OffsetForLeaderEpochRequest,
) -> Progress {
    let mut response = OffsetForLeaderEpochResponse::default();
    let mut waiting = Vec::new();
    for topic in request.topics {
        let authorized =
            access(broker, context).topic_or_cluster(Operation::Describe, &topic.topic, Operation::ClusterAction);
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for partition in topic.partitions {
            let current = LeaderEpoch(partition.current_leader_epoch);
            let part = u32::try_from(waiting.len()).expect("a frame holds fewer than 2^32 partitions");
            let started = authorized.and_then(|()| {
                views::fetch_view(broker, &topic.topic, partition.partition, current).map_err(|refusal| refusal.error)
            });
            let started = started.and_then(|view| {
                broker.replicas.confirm(view.group, Waiter { request: context.id, part })?;
                Ok(view.group)
            });
            let error_code = match started {
                Ok(group) => {
                    let requested = LeaderEpoch(partition.leader_epoch);
                    let topic_slot = response.topics.len();
                    waiting.push(Part { topic_slot, slot: partitions.len(), group, current, requested });
                    ErrorCode::RequestTimedOut
                }
                Err(error) => error,
            };
            partitions.push(EpochEndOffset { error_code, partition: partition.partition, ..Default::default() });
        }
        response.topics.push(OffsetForLeaderTopicResult { topic: topic.topic, partitions });
    }
    if waiting.is_empty() {
        return done(context, &response);
    }
    broker.waits.set_deadline(context.id, now.monotonic + WAIT_MAX);
    wait(Pending { response, open: waiting.len(), waiting }, resume)
}

fn resume(broker: &mut Broker, _: Now, context: &RequestContext, mut pending: Pending, event: Event) -> Progress {
    match event {
        Event::Confirmed { part, result } => {
            let Part { topic_slot, slot, group, current, requested } = pending.waiting[part as usize];
            let response = &mut pending.response.topics[topic_slot].partitions[slot];
            let end = result
                .and_then(|_| views::epoch_end(broker, group, current, requested).map_err(|refusal| refusal.error));
            response.error_code = end.err().unwrap_or(ErrorCode::None);
            if let Ok(Some((epoch, end))) = end {
                response.leader_epoch = epoch.0;
                response.end_offset = end.0;
            }
            pending.open -= 1;
        }
        Event::Deadline => pending.open = 0,
    }
    if pending.open == 0 {
        return done(context, &pending.response);
    }
    wait(pending, resume)
}
