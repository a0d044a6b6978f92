//! The wire-level table of APIs (`core/src/api/table.rs` names their handlers): keys, names, versions, headers.
//!
//! To add an API, add a line here and a file in [`crate::messages`]. Decoding, ApiVersions, headers, tests and fuzzers
//! follow the table. Version rules: KIP-35, KIP-482 (flexible), KIP-511 (ApiVersions), KIP-896 (minima).

use std::fmt;

use crate::schema::Versions;

/// Calls `$callback!` with the table. The codec handles `supported` versions; ApiVersions lists `advertised` ones. Some
/// old versions are advertised but refused, because clients disable features if a range starts too high.
macro_rules! with_api_table {
    ($callback:ident) => {
        $callback! {
            // librdkafka silently turns compression off unless version 0 is advertised (KAFKA-18659).
            Produce = 0, supported 3..=13, advertised from 0, flexible from 9, records InRequest,
                produce::{ProduceRequest, ProduceResponse};
            // Versions 17 and 18 only add tagged fields for Kafka's followers, which are skipped like all unknown tags.
            Fetch = 1, supported 4..=18, advertised from 4, flexible from 12, records InResponse,
                fetch::{FetchRequest, FetchResponse};
            ListOffsets = 2, supported 1..=11, advertised from 1, flexible from 6, records No,
                list_offsets::{ListOffsetsRequest, ListOffsetsResponse};
            Metadata = 3, supported 0..=13, advertised from 0, flexible from 9, records No,
                metadata::{MetadataRequest, MetadataResponse};
            OffsetCommit = 8, supported 2..=10, advertised from 2, flexible from 8, records No,
                offset_commit::{OffsetCommitRequest, OffsetCommitResponse};
            OffsetFetch = 9, supported 1..=10, advertised from 1, flexible from 6, records No,
                offset_fetch::{OffsetFetchRequest, OffsetFetchResponse};
            FindCoordinator = 10, supported 0..=6, advertised from 0, flexible from 3, records No,
                find_coordinator::{FindCoordinatorRequest, FindCoordinatorResponse};
            // librdkafka enables consumer groups only if all of these APIs advertise version 0.
            JoinGroup = 11, supported 0..=9, advertised from 0, flexible from 6, records No,
                join_group::{JoinGroupRequest, JoinGroupResponse};
            Heartbeat = 12, supported 0..=4, advertised from 0, flexible from 4, records No,
                heartbeat::{HeartbeatRequest, HeartbeatResponse};
            LeaveGroup = 13, supported 0..=5, advertised from 0, flexible from 4, records No,
                leave_group::{LeaveGroupRequest, LeaveGroupResponse};
            SyncGroup = 14, supported 0..=5, advertised from 0, flexible from 4, records No,
                sync_group::{SyncGroupRequest, SyncGroupResponse};
            DescribeGroups = 15, supported 0..=6, advertised from 0, flexible from 5, records No,
                describe_groups::{DescribeGroupsRequest, DescribeGroupsResponse};
            ListGroups = 16, supported 0..=5, advertised from 0, flexible from 3, records No,
                list_groups::{ListGroupsRequest, ListGroupsResponse};
            // After a version 0 handshake, the client sends raw SASL tokens without a request header.
            SaslHandshake = 17, supported 0..=1, advertised from 0, flexible from 2, records No,
                sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
            ApiVersions = 18, supported 0..=5, advertised from 0, flexible from 3, records No,
                api_versions::{ApiVersionsRequest, ApiVersionsResponse};
            CreateTopics = 19, supported 2..=7, advertised from 2, flexible from 5, records No,
                create_topics::{CreateTopicsRequest, CreateTopicsResponse};
            DeleteTopics = 20, supported 1..=6, advertised from 1, flexible from 4, records No,
                delete_topics::{DeleteTopicsRequest, DeleteTopicsResponse};
            DeleteRecords = 21, supported 0..=2, advertised from 0, flexible from 2, records No,
                delete_records::{DeleteRecordsRequest, DeleteRecordsResponse};
            InitProducerId = 22, supported 0..=5, advertised from 0, flexible from 2, records No,
                init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
            OffsetForLeaderEpoch = 23, supported 2..=4, advertised from 2, flexible from 4, records No,
                offset_for_leader_epoch::{OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse};
            AddPartitionsToTxn = 24, supported 0..=3, advertised from 0, flexible from 3, records No,
                add_partitions_to_txn::{AddPartitionsToTxnRequest, AddPartitionsToTxnResponse};
            AddOffsetsToTxn = 25, supported 0..=4, advertised from 0, flexible from 3, records No,
                add_offsets_to_txn::{AddOffsetsToTxnRequest, AddOffsetsToTxnResponse};
            EndTxn = 26, supported 0..=5, advertised from 0, flexible from 3, records No,
                end_txn::{EndTxnRequest, EndTxnResponse};
            WriteTxnMarkers = 27, supported 1..=2, advertised from 1, flexible from 1, records No,
                write_txn_markers::{WriteTxnMarkersRequest, WriteTxnMarkersResponse};
            TxnOffsetCommit = 28, supported 0..=6, advertised from 0, flexible from 3, records No,
                txn_offset_commit::{TxnOffsetCommitRequest, TxnOffsetCommitResponse};
            DescribeAcls = 29, supported 1..=3, advertised from 1, flexible from 2, records No,
                describe_acls::{DescribeAclsRequest, DescribeAclsResponse};
            CreateAcls = 30, supported 1..=3, advertised from 1, flexible from 2, records No,
                create_acls::{CreateAclsRequest, CreateAclsResponse};
            DeleteAcls = 31, supported 1..=3, advertised from 1, flexible from 2, records No,
                delete_acls::{DeleteAclsRequest, DeleteAclsResponse};
            DescribeConfigs = 32, supported 1..=4, advertised from 1, flexible from 4, records No,
                describe_configs::{DescribeConfigsRequest, DescribeConfigsResponse};
            AlterConfigs = 33, supported 0..=2, advertised from 0, flexible from 2, records No,
                alter_configs::{AlterConfigsRequest, AlterConfigsResponse};
            DescribeLogDirs = 35, supported 1..=5, advertised from 1, flexible from 2, records No,
                describe_log_dirs::{DescribeLogDirsRequest, DescribeLogDirsResponse};
            SaslAuthenticate = 36, supported 0..=2, advertised from 0, flexible from 2, records No,
                sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
            CreatePartitions = 37, supported 0..=3, advertised from 0, flexible from 2, records No,
                create_partitions::{CreatePartitionsRequest, CreatePartitionsResponse};
            DeleteGroups = 42, supported 0..=3, advertised from 0, flexible from 2, records No,
                delete_groups::{DeleteGroupsRequest, DeleteGroupsResponse};
            ElectLeaders = 43, supported 0..=2, advertised from 0, flexible from 2, records No,
                elect_leaders::{ElectLeadersRequest, ElectLeadersResponse};
            IncrementalAlterConfigs = 44, supported 0..=1, advertised from 0, flexible from 1, records No,
                incremental_alter_configs::{IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse};
            AlterPartitionReassignments = 45, supported 0..=1, advertised from 0, flexible from 0, records No,
                alter_partition_reassignments::{AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse};
            ListPartitionReassignments = 46, supported 0..=0, advertised from 0, flexible from 0, records No,
                list_partition_reassignments::{ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse};
            OffsetDelete = 47, supported 0..=0, advertised from 0, flexible from 1, records No,
                offset_delete::{OffsetDeleteRequest, OffsetDeleteResponse};
            DescribeClientQuotas = 48, supported 0..=1, advertised from 0, flexible from 1, records No,
                describe_client_quotas::{DescribeClientQuotasRequest, DescribeClientQuotasResponse};
            AlterClientQuotas = 49, supported 0..=1, advertised from 0, flexible from 1, records No,
                alter_client_quotas::{AlterClientQuotasRequest, AlterClientQuotasResponse};
            DescribeUserScramCredentials = 50, supported 0..=0, advertised from 0, flexible from 0, records No,
                describe_user_scram_credentials::{
                    DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse
                };
            AlterUserScramCredentials = 51, supported 0..=0, advertised from 0, flexible from 0, records No,
                alter_user_scram_credentials::{AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse};
            DescribeQuorum = 55, supported 0..=2, advertised from 0, flexible from 0, records No,
                describe_quorum::{DescribeQuorumRequest, DescribeQuorumResponse};
            UpdateFeatures = 57, supported 0..=2, advertised from 0, flexible from 0, records No,
                update_features::{UpdateFeaturesRequest, UpdateFeaturesResponse};
            DescribeCluster = 60, supported 0..=2, advertised from 0, flexible from 0, records No,
                describe_cluster::{DescribeClusterRequest, DescribeClusterResponse};
            DescribeProducers = 61, supported 0..=0, advertised from 0, flexible from 0, records No,
                describe_producers::{DescribeProducersRequest, DescribeProducersResponse};
            UnregisterBroker = 64, supported 0..=0, advertised from 0, flexible from 0, records No,
                unregister_broker::{UnregisterBrokerRequest, UnregisterBrokerResponse};
            DescribeTransactions = 65, supported 0..=0, advertised from 0, flexible from 0, records No,
                describe_transactions::{DescribeTransactionsRequest, DescribeTransactionsResponse};
            ListTransactions = 66, supported 0..=2, advertised from 0, flexible from 0, records No,
                list_transactions::{ListTransactionsRequest, ListTransactionsResponse};
            ConsumerGroupHeartbeat = 68, supported 0..=1, advertised from 0, flexible from 0, records No,
                consumer_group_heartbeat::{ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse};
            ConsumerGroupDescribe = 69, supported 0..=1, advertised from 0, flexible from 0, records No,
                consumer_group_describe::{ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse};
            ListConfigResources = 74, supported 0..=1, advertised from 0, flexible from 0, records No,
                list_config_resources::{ListConfigResourcesRequest, ListConfigResourcesResponse};
            DescribeTopicPartitions = 75, supported 0..=0, advertised from 0, flexible from 0, records No,
                describe_topic_partitions::{DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse};
            ShareGroupHeartbeat = 76, supported 1..=1, advertised from 1, flexible from 0, records No,
                share_group_heartbeat::{ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse};
            ShareGroupDescribe = 77, supported 1..=1, advertised from 1, flexible from 0, records No,
                share_group_describe::{ShareGroupDescribeRequest, ShareGroupDescribeResponse};
            ShareFetch = 78, supported 1..=2, advertised from 1, flexible from 0, records InResponse,
                share_fetch::{ShareFetchRequest, ShareFetchResponse};
            ShareAcknowledge = 79, supported 1..=2, advertised from 1, flexible from 0, records No,
                share_acknowledge::{ShareAcknowledgeRequest, ShareAcknowledgeResponse};
            DescribeShareGroupOffsets = 90, supported 0..=1, advertised from 0, flexible from 0, records No,
                describe_share_group_offsets::{DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse};
            AlterShareGroupOffsets = 91, supported 0..=0, advertised from 0, flexible from 0, records No,
                alter_share_group_offsets::{AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse};
            DeleteShareGroupOffsets = 92, supported 0..=0, advertised from 0, flexible from 0, records No,
                delete_share_group_offsets::{DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse};
            // Kauri's own APIs. Clients skip unknown keys; other vendors' keys start at 10000 and 15000.
            AlterNodes = 21000, supported 0..=1, advertised from 0, flexible from 0, records No,
                alter_nodes::{AlterNodesRequest, AlterNodesResponse};
            DescribeBalance = 21001, supported 0..=0, advertised from 0, flexible from 0, records No,
                describe_balance::{DescribeBalanceRequest, DescribeBalanceResponse};
            UnpinPartitions = 21002, supported 0..=0, advertised from 0, flexible from 0, records No,
                unpin_partitions::{UnpinPartitionsRequest, UnpinPartitionsResponse};
            CheckStop = 21003, supported 0..=0, advertised from 0, flexible from 0, records No,
                check_stop::{CheckStopRequest, CheckStopResponse};
            DescribeReplicas = 21004, supported 0..=0, advertised from 0, flexible from 0, records No,
                describe_replicas::{DescribeReplicasRequest, DescribeReplicasResponse};
            AlterMirror = 21005, supported 0..=0, advertised from 0, flexible from 0, records No,
                alter_mirror::{AlterMirrorRequest, AlterMirrorResponse};
            DescribeMirrors = 21006, supported 0..=0, advertised from 0, flexible from 0, records No,
                describe_mirrors::{DescribeMirrorsRequest, DescribeMirrorsResponse};
            Import = 21007, supported 0..=0, advertised from 0, flexible from 0, records InRequest,
                import::{ImportRequest, ImportResponse};
            ExportUsers = 21008, supported 0..=0, advertised from 0, flexible from 0, records No,
                export_users::{ExportUsersRequest, ExportUsersResponse};
            ImportSecurity = 21009, supported 1..=1, advertised from 1, flexible from 0, records No,
                import_security::{ImportSecurityRequest, ImportSecurityResponse};
            Cut = 21010, supported 0..=0, advertised from 0, flexible from 0, records No,
                cut::{CutRequest, CutResponse};
            DescribeTier = 21011, supported 0..=0, advertised from 0, flexible from 0, records No,
                describe_tier::{DescribeTierRequest, DescribeTierResponse};
            AdoptTier = 21012, supported 0..=0, advertised from 0, flexible from 0, records No,
                adopt_tier::{AdoptTierRequest, AdoptTierResponse};
            GiveUpOffsets = 21013, supported 0..=0, advertised from 0, flexible from 0, records No,
                give_up_offsets::{GiveUpOffsetsRequest, GiveUpOffsetsResponse};
            AuthorizeSchemaChange = 21014, supported 0..=0, advertised from 0, flexible from 0, records No,
                authorize_schema_change::{AuthorizeSchemaChangeRequest, AuthorizeSchemaChangeResponse};
        }
    };
}
pub(crate) use with_api_table;

macro_rules! declare_api_keys {
    ($($name:ident = $key:literal, supported $min:literal ..= $max:literal, advertised from $advertised:literal,
        flexible from $flexible:literal, records $records:ident, $module:ident::{$request:ident, $response:ident};)*) => {
        /// The APIs that Kauri speaks.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(i16)]
        pub enum ApiKey {
            $($name = $key,)*
        }

        /// Every API, by ascending key.
        pub static API_TABLE: &[Api] = &[$(*ApiKey::$name.api(),)*];

        impl ApiKey {
            /// The API's line of the table.
            #[must_use]
            pub const fn api(self) -> &'static Api {
                match self {
                    $(Self::$name => const { &Api {
                        key: Self::$name,
                        name: stringify!($name),
                        supported: Versions { min: $min, max: $max },
                        advertised: Versions { min: $advertised, max: $max },
                        flexible_from: $flexible,
                        records: CarriesRecords::$records,
                    } },)*
                }
            }
        }

        impl TryFrom<i16> for ApiKey {
            type Error = UnknownApiKey;

            fn try_from(key: i16) -> Result<Self, UnknownApiKey> {
                match key {
                    $($key => Ok(Self::$name),)*
                    _ => Err(UnknownApiKey { key }),
                }
            }
        }
    };
}
with_api_table!(declare_api_keys);

/// The keys and names of Kafka APIs that Kauri does not support, for error messages.
#[rustfmt::skip]
static UNSUPPORTED: &[(i16, &str)] = &[
    (34, "AlterReplicaLogDirs"),
    (38, "CreateDelegationToken"),
    (39, "RenewDelegationToken"),
    (40, "ExpireDelegationToken"),
    (41, "DescribeDelegationToken"),
    (52, "Vote"),
    (53, "BeginQuorumEpoch"),
    (54, "EndQuorumEpoch"),
    (56, "AlterPartition"),
    (58, "Envelope"),
    (59, "FetchSnapshot"),
    (62, "BrokerRegistration"),
    (63, "BrokerHeartbeat"),
    (67, "AllocateProducerIds"),
    (70, "ControllerRegistration"),
    (71, "GetTelemetrySubscriptions"),
    (72, "PushTelemetry"),
    (73, "AssignReplicasToDirs"),
    (80, "AddRaftVoter"),
    (81, "RemoveRaftVoter"),
    (82, "UpdateRaftVoter"),
    (83, "InitializeShareGroupState"),
    (84, "ReadShareGroupState"),
    (85, "WriteShareGroupState"),
    (86, "DeleteShareGroupState"),
    (87, "ReadShareGroupStateSummary"),
    (88, "StreamsGroupHeartbeat"),
    (89, "StreamsGroupDescribe"),
    (93, "StreamsGroupTopologyDescriptionUpdate"),
    (94, "UnregisterController"),
];

/// Kafka's name for an API key, even if Kauri does not support the API.
#[must_use]
pub fn name(key: i16) -> Option<&'static str> {
    match ApiKey::try_from(key) {
        Ok(known) => Some(known.api().name),
        Err(_) => UNSUPPORTED.iter().find(|(unsupported, _)| *unsupported == key).map(|(_, name)| *name),
    }
}

impl From<ApiKey> for i16 {
    fn from(key: ApiKey) -> Self {
        key as Self
    }
}

impl fmt::Display for ApiKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.api().name)
    }
}

/// An API key that Kauri does not support.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("API key {key} is not known")]
pub struct UnknownApiKey {
    pub key: i16,
}

/// One line of [`API_TABLE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Api {
    pub key: ApiKey,
    pub name: &'static str,
    /// The versions that can be decoded and encoded.
    pub supported: Versions,
    /// The versions listed in the ApiVersions response.
    pub advertised: Versions,
    /// The first version with compact lengths and tagged fields.
    pub flexible_from: i16,
    pub records: CarriesRecords,
}

/// Whether an API carries record batches. This selects its frame limit, byte rate quota and traffic metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CarriesRecords {
    No,
    InRequest,
    InResponse,
}

impl Api {
    /// Whether this API is specific to Kauri.
    #[must_use]
    pub const fn is_own(&self) -> bool {
        self.key as i16 >= ApiKey::AlterNodes as i16
    }

    #[inline]
    #[must_use]
    pub const fn is_flexible(&self, version: i16) -> bool {
        version >= self.flexible_from
    }

    /// Version of the header in front of a request of `version`.
    #[must_use]
    pub const fn request_header_version(&self, version: i16) -> i16 {
        if self.is_flexible(version) { 2 } else { 1 }
    }

    /// Version of the header in front of a response of `version`. ApiVersions always uses version 0, because the client
    /// does not know yet what this broker understands (KIP-511).
    #[must_use]
    pub const fn response_header_version(&self, version: i16) -> i16 {
        if self.is_flexible(version) && !matches!(self.key, ApiKey::ApiVersions) { 1 } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_convert_both_ways_and_ascend() {
        for api in API_TABLE {
            assert_eq!(ApiKey::try_from(i16::from(api.key)), Ok(api.key));
            assert_eq!(api.key.api(), api);
            assert_eq!(api.key.to_string(), api.name);
        }
        assert!(API_TABLE.windows(2).all(|pair| pair[0].key < pair[1].key));
        assert_eq!(ApiKey::try_from(-1), Err(UnknownApiKey { key: -1 }));
    }

    #[test]
    fn the_api_versions_response_never_has_a_flexible_header() {
        assert_eq!(ApiKey::ApiVersions.api().request_header_version(3), 2);
        assert_eq!(ApiKey::ApiVersions.api().response_header_version(4), 0);
        assert_eq!(ApiKey::Metadata.api().response_header_version(8), 0);
        assert_eq!(ApiKey::Metadata.api().response_header_version(9), 1);
    }
}
