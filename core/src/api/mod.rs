//! The handlers of Kafka's APIs, one file each.
//!
//! Invariant: every started request ends in exactly one [`Reply`]. A handler either responds at once, or names the
//! function that resumes it and the events it waits for (see `wait.rs`). Handlers never change durable state directly:
//! they propose commands, whose results are decided on apply.
//!
//! [`table`] maps API keys to handlers.

mod aborted_transactions;
mod access;
mod acls;
mod add_offsets_to_txn;
mod add_partitions_to_txn;
mod alter_configs;
mod api_versions;
mod append;
pub mod broker_config;
mod check_stop;
mod consumer_group_describe;
mod consumer_group_heartbeat;
mod create_partitions;
mod create_topics;
mod cut;
mod delete_groups;
mod delete_records;
mod delete_topics;
mod describe_balance;
mod describe_cluster;
mod describe_configs;
mod describe_groups;
mod describe_log_dirs;
mod describe_producers;
mod describe_quorum;
mod describe_replicas;
mod describe_topic_partitions;
mod describe_transactions;
mod elect_leaders;
mod end_txn;
mod fetch;
mod find_coordinator;
mod give_up_offsets;
mod groups;
mod heartbeat;
mod import;
mod import_security;
mod init_producer_id;
mod join_group;
mod leave_group;
mod list_config_resources;
mod list_groups;
mod list_offsets;
mod list_transactions;
mod member_heartbeat;
mod metadata;
mod mirrors;
mod new_leaders;
mod nodes;
mod offset_commit;
mod offset_delete;
mod offset_fetch;
mod offset_for_leader_epoch;
mod produce;
mod quotas;
mod reassignments;
mod sasl;
mod schema_changes;
mod security_changes;
mod share_acknowledge;
mod share_fetch;
mod share_group_describe;
mod share_group_heartbeat;
mod share_group_offsets;
mod sync_group;
pub mod table;
mod tier;
mod topics;
mod transactions;
mod txn_offset_commit;
mod update_features;
mod users;
mod views;
mod wait;
pub(crate) mod work;
mod write_txn_markers;

use std::time::Duration;

use kauri_protocol::{
    api::ApiKey,
    header::ResponseHeader,
    messages::{Message, leader::NodeEndpoint},
    wire::{EncodeError, Reader, Writer},
};

use self::{
    access::{Operation, Resource, access},
    wait::{MetadataRead, wait, waits_for},
};
use crate::{
    broker::Broker,
    ids::NodeId,
    session::{CloseReason, Reply, Request, RequestContext},
    time::Now,
};

pub(crate) use self::{
    quotas::{over_byte_rate_until, throttled_until},
    wait::{Pending, Progress},
};

/// The limit on (length of a request's longest string) * (number of its array elements). It bounds CPU time, because
/// handlers look up a name for each partition. No valid topic name is long enough to reach it.
const REQUEST_COMPARISON_BYTES_MAX: usize = 128 << 20;
/// The minimum time that a request waits for a linearizable metadata read.
const CONFIRM_WAIT: Duration = Duration::from_secs(2);

/// Queues a job that validates the request's batches, if they are worth one. The caller then pauses the request.
pub(crate) fn offload(broker: &mut Broker, now: Now, request: &Request) -> bool {
    produce::offload(broker, now, request) || import::offload(broker, request)
}

pub(crate) fn start(broker: &mut Broker, now: Now, request: &mut Request) -> Progress {
    if !access(broker, &request.context).admits(now) {
        return Progress::Done(Reply::Close(CloseReason::NotLoggedIn));
    }
    if request.unknown_version {
        return Progress::Done(api_versions::unsupported(&request.context));
    }
    broker.decompression.begin_request(request);
    let row = table::row(request.context.api);
    let progress = (row.handler)(broker, now, request);
    broker.decompression.end_request();
    let work = work::of_request(row.cost, &request.context, request.body.elements(), broker.image());
    broker.clients.add_work(work);
    quotas::charge_request(broker, now, &request.context, work);
    progress
}

/// Handles a request while the node has no metadata: serves ApiVersions, and otherwise closes the connection.
pub(crate) fn refuse_during_startup(mut request: Request) -> Reply {
    if request.unknown_version {
        return api_versions::unsupported(&request.context);
    }
    if request.context.api != ApiKey::ApiVersions {
        return Reply::Close(CloseReason::NotServing);
    }
    decode(&mut request.body, request.context.version)
        .map_or_else(Reply::Close, |body| api_versions::build_response(&request.context, body, None))
}

/// Adds a leader's endpoint to the response, once. This saves the client a Metadata request (KIP-951).
fn add_endpoint(broker: &Broker, context: &RequestContext, endpoints: &mut Vec<NodeEndpoint>, leader: NodeId) {
    let is_listed = endpoints.iter().any(|known| known.node_id == leader.0);
    endpoints.extend(broker.cluster.node_endpoint(leader, &context.client.listener).filter(|_| !is_listed));
}

/// Decodes a request body. Ignores trailing bytes, as Kafka does: librdkafka sends three when it requests all topics.
fn decode<M: Message>(body: &mut Reader, version: i16) -> Result<M, CloseReason> {
    let message = M::decode(body, version).map_err(|_| CloseReason::Malformed)?;
    (body.comparison_bytes() <= REQUEST_COMPARISON_BYTES_MAX).then_some(message).ok_or(CloseReason::TooLarge)
}

fn respond<M: Message>(context: &RequestContext, body: &M) -> Reply {
    respond_in_version(context, body, context.version)
}

/// Encodes a response whose records keep `extra_held_bytes` of additional buffer memory alive.
fn respond_with_records<M: Message>(context: &RequestContext, body: &M, extra_held_bytes: usize) -> Reply {
    match respond(context, body) {
        Reply::Frame { slices, extra_held_bytes: own, errors } => {
            Reply::Frame { slices, extra_held_bytes: own + extra_held_bytes, errors }
        }
        reply @ (Reply::Silent | Reply::Close(_)) => reply,
    }
}

fn respond_in_version<M: Message>(context: &RequestContext, body: &M, version: i16) -> Reply {
    let mut writer = Writer::for_frame();
    ResponseHeader { correlation_id: context.correlation }.encode(&mut writer, context.api, version);
    let encoded = body.encode(&mut writer, version);
    let errors = writer.take_errors();
    match encoded.and_then(|()| writer.into_frame()) {
        Ok(slices) => Reply::Frame { slices, extra_held_bytes: 0, errors },
        // Not a bug: an error message may quote an overlong name from the client.
        Err(EncodeError::TooLong { .. }) => Reply::Close(CloseReason::TooLarge),
        Err(error) => panic!("a response sets only fields of its API version: {error}"),
    }
}

fn done<M: Message>(context: &RequestContext, body: &M) -> Progress {
    Progress::Done(respond(context, body))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kauri_protocol::messages::MetadataRequest;

    use super::*;

    #[test]
    fn trailing_bytes_from_librdkafka_are_ignored() {
        // The body of Metadata 12 as librdkafka 2.16 sends it, with trailing bytes left from reserving a wider count.
        let mut body = Reader::new(Bytes::from_static(&[0, 0, 0, 0, 1, 0, 0]));
        assert_eq!(decode::<MetadataRequest>(&mut body, 12).unwrap().topics, None);
    }
}
