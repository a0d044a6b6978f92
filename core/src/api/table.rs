//! The table of APIs: for each one its versions, handler, access rule, memory budget and behaviour after a disconnect.
//!
//! Invariant: every [`ApiKey`] has a complete row, or the crate does not compile. Versions are declared with the
//! messages in [`kauri_protocol::api`], because the client shares them. A handler can check only the access that its
//! row names, and a test sends every API as a user without rights.

use kauri_protocol::{api::ApiKey, schema::Versions};

use super::{Operation, Progress, Resource, decode};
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
    ($($api:ident: $module:ident::$handler:ident, [$($operation:ident $resource:ident),*], $budget:ident, $fate:ident;)*) => {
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
                    after_disconnect: AfterDisconnect::$fate,
                } },)*
            }
        }
    };
}

table! {
    Produce: produce::start, [Write Topic, Write TransactionalId], Proposals, Run;
    Fetch: fetch::start, [Read Topic], Records, Drop;
    ListOffsets: list_offsets::start, [Describe Topic], Responses, Drop;
    Metadata: metadata::start, [Describe Topic, Create Topic, Create Cluster], Responses, Drop;
    OffsetCommit: offset_commit::start, [Read Group, Read Topic, Alter Cluster], Proposals, Run;
    OffsetFetch: offset_fetch::start, [Describe Group, Describe Topic], Responses, Drop;
    FindCoordinator: find_coordinator::start, [Describe Group, Describe TransactionalId], Responses, Drop;
    JoinGroup: join_group::start, [Read Group], Responses, Drop;
    Heartbeat: heartbeat::start, [Read Group], Responses, Drop;
    LeaveGroup: leave_group::start, [Read Group], Responses, Run;
    SyncGroup: sync_group::start, [Read Group], Responses, Drop;
    DescribeGroups: describe_groups::start, [Describe Group], Responses, Drop;
    ListGroups: list_groups::start, [Describe Group, Describe Cluster], Responses, Drop;
    SaslHandshake: sasl::handshake, [], Login, Drop;
    ApiVersions: api_versions::start, [], Responses, Drop;
    CreateTopics: create_topics::start, [Create Topic, Create Cluster, DescribeConfigs Topic], Responses, Drop;
    DeleteTopics: delete_topics::start, [Delete Topic, Delete Cluster, Describe Topic], Responses, Drop;
    DeleteRecords: delete_records::start, [Delete Topic], Responses, Drop;
    InitProducerId: init_producer_id::start, [IdempotentWrite Cluster, Write TransactionalId], Responses, Drop;
    OffsetForLeaderEpoch: offset_for_leader_epoch::start, [Describe Topic, ClusterAction Cluster], Responses, Drop;
    AddPartitionsToTxn: add_partitions_to_txn::start, [Write TransactionalId, Write Topic], Proposals, Drop;
    AddOffsetsToTxn: add_offsets_to_txn::start, [Write TransactionalId, Read Group], Responses, Drop;
    EndTxn: end_txn::start, [Write TransactionalId], Responses, Drop;
    WriteTxnMarkers: write_txn_markers::start, [Alter Cluster, ClusterAction Cluster], Responses, Drop;
    TxnOffsetCommit: txn_offset_commit::start, [Write TransactionalId, Read Group, Read Topic], Proposals, Drop;
    DescribeAcls: acls::describe, [Describe Cluster], Responses, Drop;
    CreateAcls: acls::create, [Alter Cluster], Responses, Drop;
    DeleteAcls: acls::delete, [Alter Cluster], Responses, Drop;
    DescribeConfigs: describe_configs::start, [DescribeConfigs Topic, DescribeConfigs Group, DescribeConfigs Cluster], Responses, Drop;
    AlterConfigs: alter_configs::start, [AlterConfigs Topic, AlterConfigs Group, AlterConfigs Cluster, Write Topic], Responses, Drop;
    DescribeLogDirs: describe_log_dirs::start, [Describe Cluster], Responses, Drop;
    SaslAuthenticate: sasl::authenticate, [], Login, Drop;
    CreatePartitions: create_partitions::start, [Alter Topic], Responses, Drop;
    DeleteGroups: delete_groups::start, [Delete Group], Responses, Drop;
    ElectLeaders: elect_leaders::start, [Alter Cluster], Responses, Drop;
    IncrementalAlterConfigs: alter_configs::start_incremental, [AlterConfigs Topic, AlterConfigs Group, AlterConfigs Cluster, Write Topic], Responses, Drop;
    AlterPartitionReassignments: reassignments::alter, [Alter Cluster], Responses, Drop;
    ListPartitionReassignments: reassignments::list, [Describe Cluster], Responses, Drop;
    OffsetDelete: offset_delete::start, [Delete Group, Read Topic], Responses, Drop;
    DescribeClientQuotas: quotas::describe, [DescribeConfigs Cluster], Responses, Drop;
    AlterClientQuotas: quotas::alter, [AlterConfigs Cluster], Responses, Drop;
    DescribeUserScramCredentials: users::describe, [Describe Cluster], Responses, Drop;
    AlterUserScramCredentials: users::alter, [Alter Cluster], Responses, Drop;
    DescribeQuorum: describe_quorum::start, [Describe Cluster], Responses, Drop;
    UpdateFeatures: update_features::start, [Alter Cluster], Responses, Drop;
    DescribeCluster: describe_cluster::start, [], Responses, Drop;
    DescribeProducers: describe_producers::start, [Read Topic], Responses, Drop;
    UnregisterBroker: nodes::unregister, [Alter Cluster], Responses, Drop;
    DescribeTransactions: describe_transactions::start, [Describe TransactionalId, Describe Topic], Responses, Drop;
    ListTransactions: list_transactions::start, [Describe TransactionalId], Responses, Drop;
    ConsumerGroupHeartbeat: consumer_group_heartbeat::start, [Read Group, Describe Topic], Responses, Run;
    ConsumerGroupDescribe: consumer_group_describe::start, [Describe Group, Describe Topic], Responses, Drop;
    ListConfigResources: list_config_resources::start, [DescribeConfigs Cluster], Responses, Drop;
    DescribeTopicPartitions: describe_topic_partitions::start, [Describe Topic], Responses, Drop;
    ShareGroupHeartbeat: share_group_heartbeat::start, [Read Group, Describe Topic], Responses, Run;
    ShareGroupDescribe: share_group_describe::start, [Describe Group, Describe Topic], Responses, Drop;
    ShareFetch: share_fetch::start, [Read Group, Read Topic], Records, Drop;
    ShareAcknowledge: share_acknowledge::start, [Read Group, Read Topic], Responses, Run;
    DescribeShareGroupOffsets: share_group_offsets::describe, [Describe Group, Describe Topic], Responses, Drop;
    AlterShareGroupOffsets: share_group_offsets::alter, [Read Group, Read Topic], Responses, Drop;
    DeleteShareGroupOffsets: share_group_offsets::delete, [Delete Group, Read Topic], Responses, Drop;
    AlterNodes: nodes::alter, [Alter Cluster], Responses, Drop;
    DescribeBalance: describe_balance::start, [Describe Cluster], Responses, Drop;
    UnpinPartitions: reassignments::unpin, [Alter Cluster], Responses, Drop;
    CheckStop: check_stop::start, [Describe Cluster], Responses, Drop;
    DescribeReplicas: describe_replicas::start, [Describe Cluster], Responses, Drop;
    AlterMirror: mirrors::alter, [Alter Cluster], Responses, Drop;
    DescribeMirrors: mirrors::describe, [Describe Cluster], Responses, Drop;
    Import: import::start, [Alter Cluster], Proposals, Drop;
    ExportUsers: users::export, [Alter Cluster], Responses, Drop;
    ImportUsers: users::import, [Alter Cluster], Responses, Drop;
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
