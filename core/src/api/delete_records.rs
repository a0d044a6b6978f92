//! DeleteRecords: advances the log start offset of partitions, which hides earlier records from readers.
//!
//! The response is sent when the change is committed and the leader has applied it.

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

/// The offset that requests deletion of all committed records.
const HIGH_WATERMARK: i64 = -1;

#[derive(Debug)]
struct Pending {
    /// Pending partitions are preset to REQUEST_TIMED_OUT.
    response: DeleteRecordsResponse,
    /// The topic's and partition's position in the response, for each pending part.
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
            let key = (&*topic.name, partition.partition_index);
            let started = match (authorized, partition.offset) {
                (Err(refused), _) => Err(refused.into()),
                (_, HIGH_WATERMARK) => append::delete_records(broker, key, None, waiter),
                (_, offset @ 0..) => append::delete_records(broker, key, Some(Offset(offset)), waiter),
                _ => Err(ErrorCode::OffsetOutOfRange.into()),
            };
            let error_code = match started {
                Ok(()) => {
                    waiting.push((response.topics.len(), partitions.len()));
                    ErrorCode::RequestTimedOut
                }
                // This error makes Kafka's clients look up the leader and retry.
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
    // Kafka deletes even with a timeout of 0. Here the change must commit first, so allow a minimum time.
    let timeout = Duration::from_millis(request.timeout_ms.max(0).unsigned_abs().into());
    broker.waits.set_deadline(context.id, now.monotonic + timeout.max(CONFIRM_WAIT));
    wait(Pending { response, open: waiting.len(), waiting }, resume)
}

fn resume(broker: &mut Broker, _: Now, context: &RequestContext, mut pending: Pending, event: Event) -> Progress {
    match event {
        Event::Appended { part, outcome } => {
            let (topic, partition) = pending.waiting[part as usize];
            let response = &mut pending.response.topics[topic].partitions[partition];
            response.error_code = outcome.err().unwrap_or(ErrorCode::None);
            response.low_watermark = outcome.map_or(-1, |outcome| outcome.log_start_offset.0);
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
