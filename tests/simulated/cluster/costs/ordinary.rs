//! The ordinary request of every API, and an order in which they succeed.
//!
//! Values go by the names and types of fields, so a new API that uses Kafka's names needs no entry here.

use std::collections::BTreeMap;

use bytes::Bytes;
use kauri_core::metadata::MetadataImage;
use kauri_protocol::{
    api::{API_TABLE, ApiKey, ApiKey::*},
    error::ErrorCode,
    records::Compression,
    schema::Type,
};

use super::{
    extremes,
    request::{Change, Request, Site, Value},
};

pub(super) const TOPIC: &str = "t";
pub(super) const MIRROR: &str = "copy";
pub(super) const DEAD_LETTERS: &str = "dlq.t";
pub(super) const GROUPS: [&str; 3] = ["classic", "consumer", "share"];
const PARTITIONS: i64 = 16;

/// These come first, because others need their results.
pub(super) const BUILDERS: [ApiKey; 15] = [
    InitProducerId,
    AddPartitionsToTxn,
    AddOffsetsToTxn,
    Produce,
    Import,
    JoinGroup,
    SyncGroup,
    OffsetCommit,
    TxnOffsetCommit,
    ConsumerGroupHeartbeat,
    AlterShareGroupOffsets,
    ShareGroupHeartbeat,
    ShareFetch,
    ShareAcknowledge,
    AlterUserScramCredentials,
];
/// These come last, because they remove what others need.
pub(super) const REMOVERS: [ApiKey; 9] = [
    WriteTxnMarkers,
    EndTxn,
    LeaveGroup,
    OffsetDelete,
    DeleteShareGroupOffsets,
    DeleteGroups,
    DeleteAcls,
    DeleteRecords,
    DeleteTopics,
];
/// The ordinary requests that need a password, a second node, a hanging transaction or an empty group.
/// `None` is a closed connection.
pub(super) const REFUSED: &[(ApiKey, Option<ErrorCode>)] = &[
    (SaslAuthenticate, None),
    (ElectLeaders, Some(ErrorCode::ElectionNotNeeded)),
    (UnregisterBroker, Some(ErrorCode::PolicyViolation)),
    (AdoptTier, Some(ErrorCode::PolicyViolation)),
    (WriteTxnMarkers, Some(ErrorCode::InvalidTxnState)),
    (DeleteShareGroupOffsets, Some(ErrorCode::NonEmptyGroup)),
];

/// Every API, in order.
pub(super) fn script() -> impl Iterator<Item = ApiKey> {
    let others = API_TABLE.iter().map(|api| api.key).filter(|api| !BUILDERS.contains(api) && !REMOVERS.contains(api));
    BUILDERS.into_iter().chain(others).chain(REMOVERS)
}

/// The requests that create the topics, and give the share group dead letters.
pub(super) fn set_up() -> Vec<Request> {
    let request = |api, changes: &[(&str, Value)]| {
        let changes = changes.iter().map(|(path, value)| ((*path).into(), Change::Set(value.clone()))).collect();
        Request { changes, ..Request::ordinary(api) }
    };
    let topic = |api, name: &str, partitions, key: &str, value: &str| {
        let (key, value) = ((".topics[].configs[].name", key.into()), (".topics[].configs[].value", value.into()));
        request(
            api,
            &[(".topics[].name", name.into()), (".topics[].num_partitions", Value::Number(partitions)), key, value],
        )
    };
    let configure = |key: &str, value: &str| {
        let changes = [(".resources[].configs[].name", key.into()), (".resources[].configs[].value", value.into())];
        request(IncrementalAlterConfigs, &changes)
    };
    vec![
        topic(CreateTopics, TOPIC, PARTITIONS, "retention.ms", "-1"),
        topic(CreateTopics, DEAD_LETTERS, 1, "errors.deadletterqueue.group.enable", "true"),
        topic(AlterMirror, MIRROR, 1, "cleanup.policy", "compact"),
        configure("errors.deadletterqueue.topic.name", DEAD_LETTERS),
        configure("errors.deadletterqueue.copy.record.enable", "true"),
        request(FindCoordinator, &[]),
        request(FindCoordinator, &[(".key_type", Value::Number(1))]),
    ]
}

/// What a client has learned: the ids of topics, and by group the ids and epochs that it must repeat.
#[derive(Default)]
pub(super) struct Known {
    topics: BTreeMap<&'static str, Bytes>,
    fields: BTreeMap<(&'static str, String), Value>,
}

impl Known {
    /// Returns the response's first error code.
    pub(super) fn learn(&mut self, image: &MetadataImage, request: &Request, response: &Bytes) -> Option<i64> {
        let id = |name| Some((name, Bytes::copy_from_slice(&image.topic_by_name(name)?.id.0.0)));
        self.topics.extend([TOPIC, MIRROR].into_iter().filter_map(id));
        let (mut error, mut learned) = (None, BTreeMap::new());
        // Later requests use the names that this one has chosen.
        for name in ["group_id", "group_instance_id", "transactional_id"] {
            if let Some(Change::Set(value @ Value::Bytes(_))) = request.change(&format!(".{name}")) {
                learned.insert(name, value.clone());
            }
        }
        request.read_response(response, &mut |name, value| match (name, &value) {
            (_, Value::Number(code)) if name.ends_with("error_code") && *code != 0 => error = error.or(Some(*code)),
            ("member_id" | "member_epoch" | "generation_id" | "producer_id" | "producer_epoch" | "last_offset", _) => {
                learned.entry(name).or_insert(value);
            }
            _ => {}
        });
        if error.is_none() && BUILDERS.contains(&request.api) {
            self.fields.extend(learned.into_iter().map(|(name, value)| ((group_of(request), name.into()), value)));
        }
        error
    }

    pub(super) fn value(&self, request: &Request, site: &Site) -> Value {
        let name = site.path.rsplit('.').next().unwrap().trim_start_matches("v3_and_below_");
        let name = match name {
            "generation_id_or_member_epoch" => "generation_id",
            "groups[]" | "group_ids[]" | "groups_names[]" => "group_id",
            "transactional_ids[]" => "transactional_id",
            other => other,
        };
        let (api, group) = (request.api, group_of(request));
        match (site.type_, self.fields.get(&(group, name.into()))) {
            (Type::String { .. }, _) if (api, name) == (Produce, "transactional_id") => Value::Null,
            (_, Some(learned)) => learned.clone(),
            (Type::String { .. }, None) if name == "group_id" => group.into(),
            (Type::String { .. }, None) => match text(api, &site.path, name) {
                None if site.is_nullable => Value::Null,
                text => text.unwrap_or(TOPIC).into(),
            },
            (Type::Uuid, None) => Value::Bytes(match (api, name) {
                (Import, _) => self.topics[MIRROR].clone(),
                (_, "topic_id") => self.topics[TOPIC].clone(),
                _ => vec![7; 16].into(),
            }),
            (Type::Bytes { .. }, None) => Value::Bytes(match name {
                "records" => extremes::batch(Compression::None, 2, b"value", 1),
                "metadata" => extremes::subscription(1, 0),
                "assignment" => extremes::assignment(1, 1),
                _ => vec![7; 32].into(),
            }),
            (Type::Array { .. }, None) => match (api, name) {
                (CreatePartitions, "assignments") | (_, "configuration_keys") => Value::Null,
                (CreateTopics, "assignments")
                | (ConsumerGroupHeartbeat, "topic_partitions")
                | (ShareFetch, "acknowledgement_batches")
                | (Import, "shares")
                | (_, "forgotten_topics_data" | "deletions" | "assume_leaving") => Value::Number(0),
                _ => Value::Number((api == DeleteAcls || !name.contains("filter")).into()),
            },
            (Type::NullableStruct(_), None) => Value::Null,
            (Type::Bool, None) => Value::Number((name.starts_with("include") || name.starts_with("allow")).into()),
            (_, None) => Value::Number(number(api, name)),
        }
    }
}

fn group_of(request: &Request) -> &'static str {
    let is_named =
        |group: &&str| matches!(request.change(".group_id"), Some(Change::Set(Value::Bytes(it))) if it == group);
    let is_for = |group: &&str| request.api.api().name.to_lowercase().contains(group);
    GROUPS.into_iter().find(is_named).or_else(|| GROUPS.into_iter().find(is_for)).unwrap_or(GROUPS[0])
}

/// `None` stands for null, or else for the name of the topic, which serves as any other name too.
fn text(api: ApiKey, path: &str, name: &str) -> Option<&'static str> {
    Some(match (api, name) {
        (IncrementalAlterConfigs, "name") => "share.auto.offset.reset",
        (IncrementalAlterConfigs, "value") => "earliest",
        (IncrementalAlterConfigs | DescribeConfigs, "resource_name") => GROUPS[2],
        (_, "name") if path.contains("configs") => "retention.ms",
        (_, "value") => "-1",
        (CreateTopics, "name") => "new",
        (AlterMirror, "name") => "new-copy",
        (DescribeQuorum, "topic_name") => "__cluster_metadata",
        (JoinGroup, "member_id") => "",
        (Metadata, "name") | (_, "member_id" | "group_instance_id" | "transactional_id" | "entity_name") => TOPIC,
        (_, "protocol_type") => "consumer",
        (_, "entity_type") => "user",
        (_, "key") => "producer_byte_rate",
        (_, "principal") => "User:t",
        (_, "host") => "*",
        (_, "intent") => "active",
        (_, "feature") => kauri_protocol::messages::update_features::KAURI_VERSION,
        (_, "mechanism") => "SCRAM-SHA-256",
        _ => return None,
    })
}

fn number(api: ApiKey, name: &str) -> i64 {
    match (api, name) {
        (IncrementalAlterConfigs | DescribeConfigs, "resource_type") => 32,
        (ShareAcknowledge, "share_session_epoch") | (AlterMirror, "partitions") => 1,
        (DescribeAcls | DeleteAcls, _) => 1,
        (_, "resource_type" | "resource_types[]" | "match_type") => 2,
        // An acknowledgement of type 3 rejects its records.
        (_, "resource_pattern_type" | "operation" | "permission_type" | "acknowledge_types[]") => 3,
        (_, "num_partitions" | "replication_factor" | "mechanism" | "endpoint_type" | "max_version_level") => 1,
        (_, "node_ids[]" | "broker_ids[]" | "replicas[]" | "broker_id" | "upgrade_type" | "min_bytes") => 1,
        (_, "acks" | "state" | "replica_id" | "node_id" | "successor_id" | "producer_id" | "producer_epoch") => -1,
        (_, "current_leader_epoch" | "last_fetched_epoch" | "duration_filter" | "retention_time_ms") => -1,
        (_, "count") => PARTITIONS + 1,
        (_, "iterations") => 4096,
        (_, "max_wait_ms" | "rebalance_timeout_ms") => 500,
        _ if name.ends_with("timeout_ms") => 600_000,
        _ if name.contains("max_") || name.ends_with("limit") || ["value", "batch_size"].contains(&name) => 1 << 20,
        _ => 0,
    }
}
