//! Every API in every version and both directions against an independent implementation, the crate kafka-protocol.
//!
//! Both crates decode and re-encode random messages generated from the schema, and must produce the same bytes. Field
//! names and numbers are compared too, because bytes do not reveal two swapped fields of the same type.

#![cfg(test)]

#[path = "../../tests/integration/support/mod.rs"]
mod support;

use std::fmt::Debug;

use bytes::{Bytes, BytesMut};
use kafka_protocol::{
    messages as oracle,
    protocol::{Decodable, Encodable, HeaderVersion},
};
use kauri_protocol::{
    API_TABLE, ApiKey, ErrorCode, Message, Reader, RequestHeader, ResponseHeader, Str, Writer, messages::*,
};
use support::{Random, write_struct};

const ROUNDS: u64 = 60;

fn encode_oracle<O: Encodable>(message: &O, version: i16) -> Bytes {
    let mut bytes = BytesMut::new();
    message.encode(&mut bytes, version).unwrap();
    bytes.freeze()
}

fn decode<M: Message>(bytes: &Bytes, version: i16) -> M {
    let mut reader = Reader::new(bytes.clone());
    let message = M::decode(&mut reader, version).unwrap();
    reader.finish().unwrap();
    message
}

fn encode<M: Message>(message: &M, version: i16) -> Bytes {
    let mut writer = Writer::new();
    message.encode(&mut writer, version).unwrap();
    let length = writer.len();
    let segments = writer.into_segments();
    assert_eq!(segments.iter().map(Bytes::len).sum::<usize>(), length);
    segments.concat().into()
}

/// The names and values of integer fields, in order. The oracle wraps some integers in newtypes.
fn numbers(message: &impl Debug) -> Vec<(String, i64)> {
    let text = format!("{message:?}");
    let mut pairs = Vec::new();
    for (colon, _) in text.match_indices(": ") {
        let name = text[..colon].rsplit(|letter: char| !letter.is_alphanumeric() && letter != '_').next().unwrap();
        let value = text[colon + 2..].split([',', '}', ' ']).next().unwrap();
        let value = match value.split_once('(') {
            Some((_, wrapped)) => wrapped.trim_end_matches(')'),
            None => value,
        };
        if let Ok(number) = value.parse::<i64>()
            && !name.ends_with("error_code")
        {
            pairs.push((name.to_owned(), number));
        }
    }
    pairs
}

/// The oracle lacks the versions that Kafka added after 4.1. Java's and franz-go's clients check those.
fn known_versions(api: &kauri_protocol::api::Api) -> std::ops::RangeInclusive<i16> {
    let is_newer = matches!(
        api.key,
        ApiKey::ApiVersions
            | ApiKey::TxnOffsetCommit
            | ApiKey::ListOffsets
            | ApiKey::OffsetCommit
            | ApiKey::OffsetFetch
            | ApiKey::WriteTxnMarkers
            | ApiKey::DescribeLogDirs
            | ApiKey::DeleteGroups
            | ApiKey::ShareFetch
            | ApiKey::ShareAcknowledge
            | ApiKey::DescribeShareGroupOffsets
    );
    api.supported.min..=api.supported.max - i16::from(is_newer)
}

fn compare<M, O>(version: i16)
where
    M: Message + Debug + PartialEq,
    O: Encodable + Decodable + Debug + PartialEq,
{
    for seed in 0..ROUNDS {
        let case = format!("{} version {version} seed {seed}", M::STRUCT.name);
        let mut random = Random(seed);
        let mut wire = Vec::new();
        write_struct(&mut wire, M::STRUCT, version, M::API.is_flexible(version), &mut random);
        let wire = Bytes::from(wire);

        let ours: M = decode(&wire, version);
        // Re-encoding gives canonical bytes: no unknown tags, and no tagged fields with their default value.
        let canonical = encode(&ours, version);
        assert_eq!(decode::<M>(&canonical, version), ours, "{case}");

        let mut rest = canonical.clone();
        let theirs = O::decode(&mut rest, version).unwrap_or_else(|error| panic!("{case}: {error}\n{ours:?}"));
        assert!(rest.is_empty(), "{case}: {} bytes are left", rest.len());
        assert_eq!(encode_oracle(&theirs, version), canonical, "{case}");
        // If we gave a field the wrong tag number, the oracle would keep it as an unknown tagged field.
        let unknown = format!("{theirs:?}").matches("unknown_tagged_fields: {").count();
        let none = format!("{theirs:?}").matches("unknown_tagged_fields: {}").count();
        assert_eq!(unknown, none, "{case}: {theirs:?}");

        let mut their_numbers = numbers(&theirs).into_iter();
        let is_newer = |name: &str| {
            matches!(
                (M::API.key, name),
                (ApiKey::ApiVersions, "node_id")
                    | (ApiKey::WriteTxnMarkers, "transaction_version")
                    | (ApiKey::ShareFetch, "share_acquire_mode")
                    | (ApiKey::ShareAcknowledge, "acquisition_lock_timeout_ms")
                    | (ApiKey::DescribeShareGroupOffsets, "lag")
            )
        };
        for pair in numbers(&ours).into_iter().filter(|(name, _)| !is_newer(name)) {
            assert!(their_numbers.any(|theirs| theirs == pair), "{case}: {pair:?}\n{ours:?}\n{theirs:?}");
        }
    }
}

/// Calls `$check!` with the name of an API's request, which is the same in both crates.
macro_rules! each_request {
    ($api:expr, $check:ident) => {
        match $api {
            ApiKey::Produce => $check!(ProduceRequest),
            ApiKey::Fetch => $check!(FetchRequest),
            ApiKey::ListOffsets => $check!(ListOffsetsRequest),
            ApiKey::Metadata => $check!(MetadataRequest),
            ApiKey::OffsetCommit => $check!(OffsetCommitRequest),
            ApiKey::OffsetFetch => $check!(OffsetFetchRequest),
            ApiKey::FindCoordinator => $check!(FindCoordinatorRequest),
            ApiKey::JoinGroup => $check!(JoinGroupRequest),
            ApiKey::Heartbeat => $check!(HeartbeatRequest),
            ApiKey::LeaveGroup => $check!(LeaveGroupRequest),
            ApiKey::SyncGroup => $check!(SyncGroupRequest),
            ApiKey::DescribeGroups => $check!(DescribeGroupsRequest),
            ApiKey::ListGroups => $check!(ListGroupsRequest),
            ApiKey::ApiVersions => $check!(ApiVersionsRequest),
            ApiKey::CreateTopics => $check!(CreateTopicsRequest),
            ApiKey::DeleteTopics => $check!(DeleteTopicsRequest),
            ApiKey::DeleteRecords => $check!(DeleteRecordsRequest),
            ApiKey::InitProducerId => $check!(InitProducerIdRequest),
            ApiKey::DescribeConfigs => $check!(DescribeConfigsRequest),
            ApiKey::AlterConfigs => $check!(AlterConfigsRequest),
            ApiKey::IncrementalAlterConfigs => $check!(IncrementalAlterConfigsRequest),
            ApiKey::DeleteGroups => $check!(DeleteGroupsRequest),
            ApiKey::OffsetDelete => $check!(OffsetDeleteRequest),
            ApiKey::OffsetForLeaderEpoch => $check!(OffsetForLeaderEpochRequest),
            ApiKey::DescribeCluster => $check!(DescribeClusterRequest),
            ApiKey::DescribeLogDirs => $check!(DescribeLogDirsRequest),
            ApiKey::DescribeProducers => $check!(DescribeProducersRequest),
            ApiKey::CreatePartitions => $check!(CreatePartitionsRequest),
            ApiKey::ElectLeaders => $check!(ElectLeadersRequest),
            ApiKey::DescribeQuorum => $check!(DescribeQuorumRequest),
            ApiKey::UpdateFeatures => $check!(UpdateFeaturesRequest),
            ApiKey::DescribeTopicPartitions => $check!(DescribeTopicPartitionsRequest),
            ApiKey::ListPartitionReassignments => $check!(ListPartitionReassignmentsRequest),
            ApiKey::DescribeAcls => $check!(DescribeAclsRequest),
            ApiKey::CreateAcls => $check!(CreateAclsRequest),
            ApiKey::DeleteAcls => $check!(DeleteAclsRequest),
            ApiKey::DescribeClientQuotas => $check!(DescribeClientQuotasRequest),
            ApiKey::DescribeUserScramCredentials => $check!(DescribeUserScramCredentialsRequest),
            ApiKey::ListConfigResources => $check!(ListConfigResourcesRequest),
            ApiKey::AddPartitionsToTxn => $check!(AddPartitionsToTxnRequest),
            ApiKey::AddOffsetsToTxn => $check!(AddOffsetsToTxnRequest),
            ApiKey::EndTxn => $check!(EndTxnRequest),
            ApiKey::SaslHandshake => $check!(SaslHandshakeRequest),
            ApiKey::SaslAuthenticate => $check!(SaslAuthenticateRequest),
            ApiKey::AlterClientQuotas => $check!(AlterClientQuotasRequest),
            ApiKey::AlterUserScramCredentials => $check!(AlterUserScramCredentialsRequest),
            ApiKey::WriteTxnMarkers => $check!(WriteTxnMarkersRequest),
            ApiKey::TxnOffsetCommit => $check!(TxnOffsetCommitRequest),
            ApiKey::DescribeTransactions => $check!(DescribeTransactionsRequest),
            ApiKey::ListTransactions => $check!(ListTransactionsRequest),
            ApiKey::AlterPartitionReassignments => $check!(AlterPartitionReassignmentsRequest),
            ApiKey::UnregisterBroker => $check!(UnregisterBrokerRequest),
            ApiKey::ConsumerGroupHeartbeat => $check!(ConsumerGroupHeartbeatRequest),
            ApiKey::ConsumerGroupDescribe => $check!(ConsumerGroupDescribeRequest),
            ApiKey::ShareGroupHeartbeat => $check!(ShareGroupHeartbeatRequest),
            ApiKey::ShareGroupDescribe => $check!(ShareGroupDescribeRequest),
            ApiKey::ShareFetch => $check!(ShareFetchRequest),
            ApiKey::ShareAcknowledge => $check!(ShareAcknowledgeRequest),
            ApiKey::DescribeShareGroupOffsets => $check!(DescribeShareGroupOffsetsRequest),
            ApiKey::AlterShareGroupOffsets => $check!(AlterShareGroupOffsetsRequest),
            ApiKey::DeleteShareGroupOffsets => $check!(DeleteShareGroupOffsetsRequest),
            ApiKey::AlterNodes
            | ApiKey::DescribeBalance
            | ApiKey::DescribeTier
            | ApiKey::AdoptTier
            | ApiKey::GiveUpOffsets
            | ApiKey::AuthorizeSchemaChange
            | ApiKey::UnpinPartitions
            | ApiKey::CheckStop
            | ApiKey::DescribeReplicas
            | ApiKey::AlterMirror
            | ApiKey::DescribeMirrors
            | ApiKey::Import
            | ApiKey::ExportUsers
            | ApiKey::ImportSecurity
            | ApiKey::Cut => {
                unreachable!("the oracle has no Kauri-specific APIs")
            }
        }
    };
}

macro_rules! each_response {
    ($api:expr, $check:ident) => {
        match $api {
            ApiKey::Produce => $check!(ProduceResponse),
            ApiKey::Fetch => $check!(FetchResponse),
            ApiKey::ListOffsets => $check!(ListOffsetsResponse),
            ApiKey::Metadata => $check!(MetadataResponse),
            ApiKey::OffsetCommit => $check!(OffsetCommitResponse),
            ApiKey::OffsetFetch => $check!(OffsetFetchResponse),
            ApiKey::FindCoordinator => $check!(FindCoordinatorResponse),
            ApiKey::JoinGroup => $check!(JoinGroupResponse),
            ApiKey::Heartbeat => $check!(HeartbeatResponse),
            ApiKey::LeaveGroup => $check!(LeaveGroupResponse),
            ApiKey::SyncGroup => $check!(SyncGroupResponse),
            ApiKey::DescribeGroups => $check!(DescribeGroupsResponse),
            ApiKey::ListGroups => $check!(ListGroupsResponse),
            ApiKey::ApiVersions => $check!(ApiVersionsResponse),
            ApiKey::CreateTopics => $check!(CreateTopicsResponse),
            ApiKey::DeleteTopics => $check!(DeleteTopicsResponse),
            ApiKey::DeleteRecords => $check!(DeleteRecordsResponse),
            ApiKey::InitProducerId => $check!(InitProducerIdResponse),
            ApiKey::DescribeConfigs => $check!(DescribeConfigsResponse),
            ApiKey::AlterConfigs => $check!(AlterConfigsResponse),
            ApiKey::IncrementalAlterConfigs => $check!(IncrementalAlterConfigsResponse),
            ApiKey::DeleteGroups => $check!(DeleteGroupsResponse),
            ApiKey::OffsetDelete => $check!(OffsetDeleteResponse),
            ApiKey::OffsetForLeaderEpoch => $check!(OffsetForLeaderEpochResponse),
            ApiKey::DescribeCluster => $check!(DescribeClusterResponse),
            ApiKey::DescribeLogDirs => $check!(DescribeLogDirsResponse),
            ApiKey::DescribeProducers => $check!(DescribeProducersResponse),
            ApiKey::CreatePartitions => $check!(CreatePartitionsResponse),
            ApiKey::ElectLeaders => $check!(ElectLeadersResponse),
            ApiKey::DescribeQuorum => $check!(DescribeQuorumResponse),
            ApiKey::UpdateFeatures => $check!(UpdateFeaturesResponse),
            ApiKey::DescribeTopicPartitions => $check!(DescribeTopicPartitionsResponse),
            ApiKey::ListPartitionReassignments => $check!(ListPartitionReassignmentsResponse),
            ApiKey::DescribeAcls => $check!(DescribeAclsResponse),
            ApiKey::CreateAcls => $check!(CreateAclsResponse),
            ApiKey::DeleteAcls => $check!(DeleteAclsResponse),
            ApiKey::DescribeClientQuotas => $check!(DescribeClientQuotasResponse),
            ApiKey::DescribeUserScramCredentials => $check!(DescribeUserScramCredentialsResponse),
            ApiKey::ListConfigResources => $check!(ListConfigResourcesResponse),
            ApiKey::AddPartitionsToTxn => $check!(AddPartitionsToTxnResponse),
            ApiKey::AddOffsetsToTxn => $check!(AddOffsetsToTxnResponse),
            ApiKey::EndTxn => $check!(EndTxnResponse),
            ApiKey::SaslHandshake => $check!(SaslHandshakeResponse),
            ApiKey::SaslAuthenticate => $check!(SaslAuthenticateResponse),
            ApiKey::AlterClientQuotas => $check!(AlterClientQuotasResponse),
            ApiKey::AlterUserScramCredentials => $check!(AlterUserScramCredentialsResponse),
            ApiKey::WriteTxnMarkers => $check!(WriteTxnMarkersResponse),
            ApiKey::TxnOffsetCommit => $check!(TxnOffsetCommitResponse),
            ApiKey::DescribeTransactions => $check!(DescribeTransactionsResponse),
            ApiKey::ListTransactions => $check!(ListTransactionsResponse),
            ApiKey::AlterPartitionReassignments => $check!(AlterPartitionReassignmentsResponse),
            ApiKey::UnregisterBroker => $check!(UnregisterBrokerResponse),
            ApiKey::ConsumerGroupHeartbeat => $check!(ConsumerGroupHeartbeatResponse),
            ApiKey::ConsumerGroupDescribe => $check!(ConsumerGroupDescribeResponse),
            ApiKey::ShareGroupHeartbeat => $check!(ShareGroupHeartbeatResponse),
            ApiKey::ShareGroupDescribe => $check!(ShareGroupDescribeResponse),
            ApiKey::ShareFetch => $check!(ShareFetchResponse),
            ApiKey::ShareAcknowledge => $check!(ShareAcknowledgeResponse),
            ApiKey::DescribeShareGroupOffsets => $check!(DescribeShareGroupOffsetsResponse),
            ApiKey::AlterShareGroupOffsets => $check!(AlterShareGroupOffsetsResponse),
            ApiKey::DeleteShareGroupOffsets => $check!(DeleteShareGroupOffsetsResponse),
            ApiKey::AlterNodes
            | ApiKey::DescribeBalance
            | ApiKey::DescribeTier
            | ApiKey::AdoptTier
            | ApiKey::GiveUpOffsets
            | ApiKey::AuthorizeSchemaChange
            | ApiKey::UnpinPartitions
            | ApiKey::CheckStop
            | ApiKey::DescribeReplicas
            | ApiKey::AlterMirror
            | ApiKey::DescribeMirrors
            | ApiKey::Import
            | ApiKey::ExportUsers
            | ApiKey::ImportSecurity
            | ApiKey::Cut => {
                unreachable!("the oracle has no Kauri-specific APIs")
            }
        }
    };
}

#[test]
fn every_request_of_every_version_agrees() {
    for api in API_TABLE.iter().filter(|api| !api.is_own()) {
        for version in known_versions(api) {
            macro_rules! check {
                ($message:ident) => {
                    compare::<$message, oracle::$message>(version)
                };
            }
            each_request!(api.key, check);
        }
    }
}

#[test]
fn every_response_of_every_version_agrees() {
    for api in API_TABLE.iter().filter(|api| !api.is_own()) {
        for version in known_versions(api) {
            macro_rules! check {
                ($message:ident) => {
                    compare::<$message, oracle::$message>(version)
                };
            }
            each_response!(api.key, check);
        }
    }
}

#[test]
fn the_default_messages_of_the_oracle_round_trip() {
    for api in API_TABLE.iter().filter(|api| !api.is_own()) {
        for version in known_versions(api) {
            macro_rules! check {
                ($message:ident) => {{
                    let wire = encode_oracle(&oracle::$message::default(), version);
                    assert_eq!(encode(&decode::<$message>(&wire, version), version), wire, "{} {version}", api.name);
                }};
            }
            each_request!(api.key, check);
            each_response!(api.key, check);
        }
    }
}

#[test]
fn our_defaults_can_be_sent_in_every_version() {
    for api in API_TABLE.iter().filter(|api| !api.is_own()) {
        for version in known_versions(api) {
            macro_rules! check {
                ($message:ident) => {
                    assert_eq!(decode::<$message>(&encode(&$message::default(), version), version), $message::default())
                };
            }
            // Our default topic list is null (all topics), which version 0 of Metadata cannot encode.
            if (api.key, version) != (ApiKey::Metadata, 0) {
                each_request!(api.key, check);
            }
            each_response!(api.key, check);
        }
    }
}

#[test]
fn header_versions_and_headers_agree() {
    for api in API_TABLE.iter().filter(|api| !api.is_own()) {
        for version in known_versions(api) {
            macro_rules! check_request {
                ($message:ident) => {
                    assert_eq!(api.request_header_version(version), oracle::$message::header_version(version))
                };
            }
            macro_rules! check_response {
                ($message:ident) => {
                    assert_eq!(api.response_header_version(version), oracle::$message::header_version(version))
                };
            }
            each_request!(api.key, check_request);
            each_response!(api.key, check_response);

            let mut writer = Writer::new();
            let client_id = Some(Str::from("größe"));
            let header = RequestHeader { api_key: api.key, api_version: version, correlation_id: 77, client_id };
            header.encode(&mut writer).unwrap();
            let mut bytes = writer.into_bytes();
            let theirs = oracle::RequestHeader::decode(&mut bytes, api.request_header_version(version)).unwrap();
            assert!(bytes.is_empty());
            assert_eq!((theirs.request_api_key, theirs.request_api_version), (api.key.into(), version));
            assert_eq!((theirs.correlation_id, theirs.client_id.as_deref()), (77, Some("größe")));

            let mut writer = Writer::new();
            ResponseHeader { correlation_id: -1 }.encode(&mut writer, api.key, version);
            let mut bytes = writer.into_bytes();
            let theirs = oracle::ResponseHeader::decode(&mut bytes, api.response_header_version(version)).unwrap();
            assert!(bytes.is_empty());
            assert_eq!(theirs.correlation_id, -1);
        }
    }
}

#[test]
fn error_codes_agree() {
    for code in -1..=133 {
        let Some(theirs) = kafka_protocol::error::ResponseError::try_from_code(code) else {
            assert_eq!(ErrorCode::from(code), ErrorCode::None);
            continue;
        };
        let ours = ErrorCode::from(code);
        assert_eq!(format!("{ours:?}"), format!("{theirs:?}").split('(').next().unwrap(), "{code}");
        // Kafka made CONCURRENT_TRANSACTIONS retriable after the oracle's list was written.
        if ours != ErrorCode::ConcurrentTransactions {
            assert_eq!(ours.is_retriable(), theirs.is_retriable(), "{ours}");
        }
    }
}

mod records {
    use indexmap::IndexMap;
    use kafka_protocol::records::{
        Compression as OracleCompression, Record as OracleRecord, RecordBatchDecoder, RecordBatchEncoder,
        RecordEncodeOptions, TimestampType,
    };
    use kauri_protocol::records::{BatchBuilder, BatchView, Compression, Producer};

    use super::*;

    #[test]
    fn batches_agree_in_both_directions() {
        for seed in 0..200 {
            let mut random = Random(seed);
            let producer = Producer { id: 5, epoch: 2, base_sequence: random.below(1000) as i32 };
            let mut builder = BatchBuilder::new(Compression::None);
            let mut theirs = Vec::new();
            for index in 0..1 + random.below(20) {
                let optional = |random: &mut Random| {
                    let count = random.below(300);
                    (!random.once_in(4)).then(|| Bytes::from(random.bytes(count)))
                };
                let (key, value) = (optional(&mut random), optional(&mut random));
                // Use distinct header keys, because the oracle drops duplicates.
                let names: Vec<String> = (0..random.below(3)).map(|number| format!("header-{number}")).collect();
                let values: Vec<Option<Bytes>> = names.iter().map(|_| optional(&mut random)).collect();
                let headers: Vec<_> =
                    std::iter::zip(&names, &values).map(|(name, value)| (name.as_bytes(), value.as_deref())).collect();
                let timestamp = 1_700_000_000_000 + random.below(100_000) as i64;
                builder.append(timestamp, key.as_deref(), value.as_deref(), &headers).unwrap();
                theirs.push(OracleRecord {
                    transactional: false,
                    control: false,
                    delete_horizon: false,
                    partition_leader_epoch: -1,
                    producer_id: producer.id,
                    producer_epoch: producer.epoch,
                    timestamp_type: TimestampType::Creation,
                    offset: index as i64,
                    sequence: producer.base_sequence + index as i32,
                    timestamp,
                    key,
                    value,
                    headers: std::iter::zip(names, values)
                        .map(|(name, value)| (name.into(), value))
                        .collect::<IndexMap<_, _>>(),
                });
            }
            let ours = builder.build(producer).unwrap();

            let decoded = RecordBatchDecoder::decode(&mut ours.clone()).unwrap();
            assert_eq!(decoded.records, theirs, "seed {seed}");

            let mut encoded = BytesMut::new();
            let options = RecordEncodeOptions { version: 2, compression: OracleCompression::None };
            RecordBatchEncoder::encode(&mut encoded, &theirs, &options).unwrap();
            let encoded = BatchView::new(encoded.freeze()).unwrap();
            encoded.validate_crc().unwrap();
            let ours = BatchView::new(ours).unwrap();
            let records = |batch: &BatchView| batch.records(1 << 20).unwrap().collect::<Result<Vec<_>, _>>().unwrap();
            assert_eq!(records(&encoded), records(&ours), "seed {seed}");
            assert_eq!(encoded.header().producer, producer);
        }
    }
}
