//! DeleteRecords: the log start offset of partitions moves, and what lies before it is gone for readers.
//!
//! An answer says that a majority has it, and that the leader has applied it: as with everything that is acknowledged.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        DeleteRecordsRequest, DeleteRecordsResponse,
        delete_records::{DeleteRecordsPartitionResult, DeleteRecordsTopicResult},
    },
};

use super::{CONFIRM_WAIT, Operation, Progress, RequestContext, access, append, done, wait, waits_for};
use crate::{
    broker::Broker,
    ids::{Offset, Waiter},
    partition::AppendOutcome,
    time::Now,
};

/// Everything that is committed is to go.
const HIGH_WATERMARK: i64 = -1;

#[derive(Debug)]
struct Pending {
    /// Partitions that wait have the error that they keep if the time runs out.
    response: DeleteRecordsResponse,
    /// Places of topic and partition in the response.
    waiting: Vec<(usize, usize)>,
    open: usize,
}

waits_for! {
    enum Event {
        Appended { part: u32, outcome: Result<AppendOutcome, ErrorCode> },
        Deadline,
    }
}

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: DeleteRecordsRequest,
) -> Progress {
    let mut response = DeleteRecordsResponse::default();
    let mut waiting = Vec::new();
    for topic in request.topics {
        let authorized = access(broker, context).topic(Operation::Delete, &topic.name);
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for partition in topic.partitions {
            let part = u32::try_from(waiting.len()).expect("a frame holds fewer than 2^32 partitions");
            let waiter = Waiter { request: context.id, part };
            let place = (&*topic.name, partition.partition_index);
            let started = match (authorized, partition.offset) {
                (Err(refused), _) => Err(refused.into()),
                (_, HIGH_WATERMARK) => append::delete_records(broker, place, None, waiter),
                (_, offset @ 0..) => append::delete_records(broker, place, Some(Offset(offset)), waiter),
                _ => Err(ErrorCode::OffsetOutOfRange.into()),
            };
            let error_code = match started {
                Ok(()) => {
                    waiting.push((response.topics.len(), partitions.len()));
                    ErrorCode::RequestTimedOut
                }
                // Kafka's clients look for another leader then.
                Err(refusal) if refusal.error == ErrorCode::OffsetNotAvailable => ErrorCode::NotLeaderOrFollower,
                Err(refusal) => refusal.error,
            };
            let partition_index = partition.partition_index;
            partitions.push(DeleteRecordsPartitionResult { partition_index, error_code, ..Default::default() });
        }
        response.topics.push(DeleteRecordsTopicResult { name: topic.name, partitions });
    }
    if waiting.is_empty() {
        return done(context, &response);
    }
    // Kafka deletes for clients that give it no time, too; here a majority has to have it first.
    let timeout = Duration::from_millis(request.timeout_ms.max(0).unsigned_abs().into());
    broker.waits.set_deadline(context.id, now.monotonic + timeout.max(CONFIRM_WAIT));
    wait(Pending { response, open: waiting.len(), waiting }, resume)
}

fn resume(broker: &mut Broker, _: Now, context: &RequestContext, mut pending: Pending, event: Event) -> Progress {
    match event {
        Event::Appended { part, outcome } => {
            let (topic, partition) = pending.waiting[part as usize];
            let answer = &mut pending.response.topics[topic].partitions[partition];
            answer.error_code = outcome.err().unwrap_or(ErrorCode::None);
            answer.low_watermark = outcome.map_or(-1, |outcome| outcome.log_start_offset.0);
            pending.open -= 1;
        }
        Event::Deadline => {
            broker.replicas.withdraw(context.id);
            pending.open = 0;
        }
    }
    if pending.open == 0 {
        return done(context, &pending.response);
    }
    wait(pending, resume)
}
