//! The table of APIs: versions, handler, access rule, memory budget, processor cost and behaviour after a disconnect.
//!
//! Invariant: every [`ApiKey`] has a complete row, or the crate does not compile. Versions are declared with the
//! messages in [`kauri_protocol::api`], because the client shares them. A handler can check only the access that its
//! row names, and a test sends every API as a user without rights.

use kauri_protocol::{api::ApiKey, schema::Versions};

use super::{Operation, Progress, Resource, decode, work::Cost};
use crate::{
    broker::Broker,
    session::{Budget, Reply, Request},
    time::Now,
};

#[derive(Clone, Copy, Debug)]
pub struct Row {
    pub versions: Versions,
    pub(super) handler: fn(&mut Broker, Now, &mut Request) -> Progress,
    /// The operation that the principal needs on each resource of a type that the request names, as in Apache Kafka. A
    /// cluster operation listed next to a topic or group operation covers all topics or groups.
    pub access: &'static [(Operation, Resource)],
    pub budget: Budget,
    pub(super) cost: Cost,
    pub after_disconnect: AfterDisconnect,
}

/// How a received request that has not started is treated when its connection closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterDisconnect {
    Drop,
    /// Run the request anyway: clients send it and close without waiting for the response.
    Run,
}

macro_rules! table {
    ($($api:ident: $module:ident::$handler:ident, [$($operation:ident $resource:ident),*],
        $budget:ident, $cost:ident, $after_disconnect:ident;)*) => {
        pub fn row(api: ApiKey) -> &'static Row {
            match api {
                $(ApiKey::$api => const { &Row {
                    versions: ApiKey::$api.api().supported,
                    handler: |broker, now, request| match decode(&mut request.body, request.context.version) {
                        Ok(body) => super::$module::$handler(broker, now, &request.context, body),
                        Err(reason) => Progress::Done(Reply::Close(reason)),
                    },
                    access: &[$((Operation::$operation, Resource::$resource)),*],
                    budget: Budget::$budget,
                    cost: Cost::$cost,
                    after_disconnect: AfterDisconnect::$after_disconnect,
                } },)*
            }
        }
    };
}

table! {
    Produce: produce::start, [Write Topic, Write TransactionalId], Proposals, Light, Run;
    Fetch: fetch::start, [Read Topic, Alter Cluster], Records, Light, Drop;
    ListOffsets: list_offsets::start, [Describe Topic], Responses, Light, Drop;
    Metadata: metadata::start, [Describe Topic, Create Topic, Create Cluster], Responses, Search, Drop;
    OffsetCommit: offset_commit::start, [Read Group, Read Topic, Alter Cluster], Proposals, Light, Run;
    OffsetFetch: offset_fetch::start, [Describe Group, Describe Topic], Responses, Search, Drop;
    FindCoordinator: find_coordinator::start, [Describe Group, Describe TransactionalId], Responses, Light, Drop;
    JoinGroup: join_group::start, [Read Group], Responses, Search, Drop;
    Heartbeat: heartbeat::start, [Read Group], Responses, Light, Drop;
    LeaveGroup: leave_group::start, [Read Group], Responses, Search, Run;
    SyncGroup: sync_group::start, [Read Group], Responses, Search, Drop;
    DescribeGroups: describe_groups::start, [Describe Group], Responses, Search, Drop;
    ListGroups: list_groups::start, [Describe Group, Describe Cluster], Responses, Search, Drop;
    SaslHandshake: sasl::handshake, [], Login, Search, Drop;
    ApiVersions: api_versions::start, [], Responses, Light, Drop;
    CreateTopics: create_topics::start, [Create Topic, Create Cluster, DescribeConfigs Topic], Responses, AllPartitions, Drop;
    DeleteTopics: delete_topics::start, [Delete Topic, Delete Cluster, Describe Topic], Responses, AllPartitions, Drop;
    DeleteRecords: delete_records::start, [Delete Topic], Responses, Search, Drop;
    InitProducerId: init_producer_id::start, [IdempotentWrite Cluster, Write TransactionalId], Responses, Search, Drop;
    OffsetForLeaderEpoch: offset_for_leader_epoch::start, [Describe Topic, ClusterAction Cluster], Responses, Search, Drop;
    AddPartitionsToTxn: add_partitions_to_txn::start, [Write TransactionalId, Write Topic], Proposals, Light, Drop;
    AddOffsetsToTxn: add_offsets_to_txn::start, [Write TransactionalId, Read Group], Responses, Light, Drop;
    EndTxn: end_txn::start, [Write TransactionalId], Responses, Light, Drop;
    WriteTxnMarkers: write_txn_markers::start, [Alter Cluster, ClusterAction Cluster], Responses, Search, Drop;
    TxnOffsetCommit: txn_offset_commit::start, [Write TransactionalId, Read Group, Read Topic], Proposals, Light, Drop;
    DescribeAcls: acls::describe, [Describe Cluster], Responses, AllSecurity, Drop;
    CreateAcls: acls::create, [Alter Cluster], Responses, AllSecurity, Drop;
    DeleteAcls: acls::delete, [Alter Cluster], Responses, AllSecurity, Drop;
    DescribeConfigs: describe_configs::start, [DescribeConfigs Topic, DescribeConfigs Group, DescribeConfigs Cluster], Responses, Search, Drop;
    AlterConfigs: alter_configs::start, [AlterConfigs Topic, AlterConfigs Group, AlterConfigs Cluster, Write Topic], Responses, AllPartitions, Drop;
    DescribeLogDirs: describe_log_dirs::start, [Describe Cluster], Responses, Search, Drop;
    SaslAuthenticate: sasl::authenticate, [], Login, Search, Drop;
    CreatePartitions: create_partitions::start, [Alter Topic], Responses, AllPartitions, Drop;
    DeleteGroups: delete_groups::start, [Delete Group], Responses, Search, Drop;
    ElectLeaders: elect_leaders::start, [Alter Cluster], Responses, AllPartitions, Drop;
    IncrementalAlterConfigs: alter_configs::start_incremental, [AlterConfigs Topic, AlterConfigs Group, AlterConfigs Cluster, Write Topic], Responses, AllPartitions, Drop;
    AlterPartitionReassignments: reassignments::alter, [Alter Cluster], Responses, AllPartitions, Drop;
    ListPartitionReassignments: reassignments::list, [Describe Cluster], Responses, AllPartitions, Drop;
    OffsetDelete: offset_delete::start, [Delete Group, Read Topic], Responses, Search, Drop;
    DescribeClientQuotas: quotas::describe, [DescribeConfigs Cluster], Responses, AllSecurity, Drop;
    AlterClientQuotas: quotas::alter, [AlterConfigs Cluster], Responses, AllSecurity, Drop;
    DescribeUserScramCredentials: users::describe, [Describe Cluster], Responses, Search, Drop;
    AlterUserScramCredentials: users::alter, [Alter Cluster], Responses, AllSecurity, Drop;
    DescribeQuorum: describe_quorum::start, [Describe Cluster], Responses, Search, Drop;
    UpdateFeatures: update_features::start, [Alter Cluster], Responses, Search, Drop;
    DescribeCluster: describe_cluster::start, [], Responses, Search, Drop;
    DescribeProducers: describe_producers::start, [Read Topic], Responses, Search, Drop;
    UnregisterBroker: nodes::unregister, [Alter Cluster], Responses, AllPartitions, Drop;
    DescribeTransactions: describe_transactions::start, [Describe TransactionalId, Describe Topic], Responses, Search, Drop;
    ListTransactions: list_transactions::start, [Describe TransactionalId], Responses, Search, Drop;
    ConsumerGroupHeartbeat: consumer_group_heartbeat::start, [Read Group, Describe Topic], Responses, LightIfEmpty, Run;
    ConsumerGroupDescribe: consumer_group_describe::start, [Describe Group, Describe Topic], Responses, Search, Drop;
    ListConfigResources: list_config_resources::start, [DescribeConfigs Cluster], Responses, Search, Drop;
    DescribeTopicPartitions: describe_topic_partitions::start, [Describe Topic], Responses, Search, Drop;
    ShareGroupHeartbeat: share_group_heartbeat::start, [Read Group, Describe Topic], Responses, LightIfEmpty, Run;
    ShareGroupDescribe: share_group_describe::start, [Describe Group, Describe Topic], Responses, Search, Drop;
    ShareFetch: share_fetch::start, [Read Group, Read Topic], Records, Light, Drop;
    ShareAcknowledge: share_acknowledge::start, [Read Group, Read Topic], Responses, Light, Run;
    DescribeShareGroupOffsets: share_group_offsets::describe, [Describe Group, Describe Topic], Responses, Search, Drop;
    AlterShareGroupOffsets: share_group_offsets::alter, [Read Group, Read Topic], Responses, Search, Drop;
    DeleteShareGroupOffsets: share_group_offsets::delete, [Delete Group, Read Topic], Responses, Search, Drop;
    AlterNodes: nodes::alter, [Alter Cluster], Responses, AllPartitions, Drop;
    DescribeBalance: describe_balance::start, [Describe Cluster], Responses, AllPartitions, Drop;
    UnpinPartitions: reassignments::unpin, [Alter Cluster], Responses, AllPartitions, Drop;
    CheckStop: check_stop::start, [Describe Cluster], Responses, AllPartitions, Drop;
    DescribeReplicas: describe_replicas::start, [Describe Cluster], Responses, Search, Drop;
    AlterMirror: mirrors::alter, [Alter Cluster], Responses, AllPartitions, Drop;
    DescribeMirrors: mirrors::describe, [Describe Cluster], Responses, Search, Drop;
    Import: import::start, [Alter Cluster], Proposals, Light, Drop;
    ExportUsers: users::export, [Alter Cluster], Responses, Search, Drop;
    ImportSecurity: import_security::start, [Alter Cluster, AlterConfigs Cluster], Responses, AllSecurity, Drop;
    Cut: cut::start, [Alter Cluster, Describe Topic], Responses, AllPartitions, Drop;
    DescribeTier: tier::describe, [Describe Cluster], Responses, AllPartitions, Drop;
    AdoptTier: tier::adopt, [Alter Cluster], Responses, Light, Drop;
    GiveUpOffsets: give_up_offsets::start, [Delete Topic], Responses, Search, Drop;
    AuthorizeSchemaChange: schema_changes::authorize, [Write Topic, Delete Topic, AlterConfigs Topic], Responses, Light, Drop;
}

#[cfg(test)]
mod tests {
    use kauri_protocol::api::API_TABLE;

    use super::*;

    #[test]
    fn every_api_but_those_for_discovery_and_login_needs_an_operation() {
        for api in API_TABLE {
            let access = row(api.key).access;
            assert_eq!(
                access.is_empty(),
                matches!(
                    api.key,
                    ApiKey::ApiVersions | ApiKey::DescribeCluster | ApiKey::SaslHandshake | ApiKey::SaslAuthenticate
                ),
                "{}",
                api.name
            );
        }
    }
}
