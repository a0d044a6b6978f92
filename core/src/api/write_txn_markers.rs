//! WriteTxnMarkers: an operator aborts a transaction that is open in a partition (`kafka-transactions abort`, KIP-664).
//!
//! The coordinator aborts the whole transaction, as after a timeout, unless the outcome is already decided. Kafka
//! instead aborts only in this partition, and lets the other partitions commit. This API cannot commit.

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        WriteTxnMarkersRequest, WriteTxnMarkersResponse,
        write_txn_markers::{WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult},
    },
};

use super::{Operation, Progress, RequestContext, access, done, wait, waits_for};
use crate::{
    broker::{Broker, host},
    ids::Waiter,
    participant::ProducerIdentity,
    time::Now,
};

/// The most transactions that one request may abort. Kafka's tool sends one.
const ABORTS_MAX: usize = 100;

#[derive(Debug, Default)]
struct Pending {
    response: WriteTxnMarkersResponse,
    /// Each part's (marker, topic, partition) position in the response.
    slots: Vec<(usize, usize, usize)>,
    ended: usize,
}

waits_for! {
    enum Event {
        Aborted { part: u32, result: Result<(), ErrorCode> },
    }
}

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: WriteTxnMarkersRequest,
) -> Progress {
    let authorized = access(broker, context).cluster_or(Operation::Alter, Operation::ClusterAction);
    let mut pending = Pending::default();
    for marker in request.markers {
        let (producer, mut topics) = (ProducerIdentity::new(marker.producer_id, marker.producer_epoch), Vec::new());
        for topic in marker.topics {
            let mut partitions = Vec::new();
            for partition_index in topic.partition_indexes {
                let started = if authorized.is_err() {
                    authorized
                } else if marker.transaction_result || pending.slots.len() == ABORTS_MAX {
                    Err(ErrorCode::InvalidRequest)
                } else {
                    let waiter = Waiter { request: context.id, part: pending.slots.len() as u32 };
                    broker.coordinators.abort_transaction(
                        host!(broker, coordinators),
                        now,
                        (&topic.name, partition_index),
                        producer,
                        waiter,
                    )
                };
                if started.is_ok() {
                    pending.slots.push((pending.response.markers.len(), topics.len(), partitions.len()));
                }
                let error_code = started.err().unwrap_or(ErrorCode::None);
                partitions.push(WritableTxnMarkerPartitionResult { partition_index, error_code });
            }
            topics.push(WritableTxnMarkerTopicResult { name: topic.name, partitions });
        }
        pending.response.markers.push(WritableTxnMarkerResult { producer_id: marker.producer_id, topics });
    }
    respond_if_complete(context, pending)
}

fn respond_if_complete(context: &RequestContext, pending: Pending) -> Progress {
    if pending.ended == pending.slots.len() {
        return done(context, &pending.response);
    }
    wait(pending, |_, _, context, mut pending, Event::Aborted { part, result }| {
        let (marker, topic, partition) = pending.slots[part as usize];
        let error_code = result.err().unwrap_or(ErrorCode::None);
        pending.response.markers[marker].topics[topic].partitions[partition].error_code = error_code;
        pending.ended += 1;
        respond_if_complete(context, pending)
    })
}
