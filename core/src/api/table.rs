//! The table of APIs: for each one its versions, handler, access rule, memory budget and behaviour after a disconnect.
//!
//! Invariant: every [`ApiKey`] has a complete row, or the crate does not compile. Versions are declared with the messages in
//! [`kauri_protocol::api`], because the client shares them. Nothing enforces access rules yet.

use kauri_protocol::{api::ApiKey, schema::Versions};

pub use super::authorized_operations::{Operation, Resource};
use super::{Progress, decode};
use crate::{
    broker::Broker,
    session::{Budget, Reply, Request},
    time::Now,
};

#[derive(Clone, Copy, Debug)]
pub struct Row {
    pub versions: Versions,
    pub(super) handler: fn(&mut Broker, Now, &mut Request) -> Progress,
    /// The operation that the principal needs on each resource of a type that the request names, as in Apache Kafka.
    pub access: &'static [(Operation, Resource)],
    pub budget: Budget,
    pub after_disconnect: AfterDisconnect,
}

/// What becomes of a request that has arrived, and not started, when its connection closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterDisconnect {
    Drop,
    /// Clients send it and close without waiting for the response.
    Run,
}

macro_rules! table {
    ($($api:ident: $module:ident::$handler:ident, [$($operation:ident $resource:ident),*], $budget:ident, $fate:ident;)*) => {
        /// The row of an API.
        pub fn row(api: ApiKey) -> &'static Row {
            match api {
                $(ApiKey::$api => const { &Row {
                    versions: ApiKey::$api.api().supported,
                    handler: |broker, now, request| match decode(request) {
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
    Metadata: metadata::start, [Describe Topic], Responses, Drop;
    OffsetCommit: offset_commit::start, [Read Group, Read Topic], Proposals, Run;
    OffsetFetch: offset_fetch::start, [Describe Group, Describe Topic], Responses, Drop;
    FindCoordinator: find_coordinator::start, [Describe Group, Describe TransactionalId], Responses, Drop;
    JoinGroup: join_group::start, [Read Group], Responses, Drop;
    Heartbeat: heartbeat::start, [Read Group], Responses, Drop;
    LeaveGroup: leave_group::start, [Read Group], Responses, Run;
    SyncGroup: sync_group::start, [Read Group], Responses, Drop;
    DescribeGroups: describe_groups::start, [Describe Group], Responses, Drop;
    ListGroups: list_groups::start, [Describe Group], Responses, Drop;
    ApiVersions: api_versions::start, [], Responses, Drop;
    CreateTopics: create_topics::start, [Create Topic], Responses, Drop;
    DeleteTopics: delete_topics::start, [Delete Topic], Responses, Drop;
    DeleteRecords: delete_records::start, [Delete Topic], Responses, Drop;
    InitProducerId: init_producer_id::start, [IdempotentWrite Cluster, Write TransactionalId], Responses, Drop;
    OffsetForLeaderEpoch: offset_for_leader_epoch::start, [Describe Topic], Responses, Drop;
    AddPartitionsToTxn: add_partitions_to_txn::start, [Write TransactionalId, Write Topic], Proposals, Drop;
    AddOffsetsToTxn: add_offsets_to_txn::start, [Write TransactionalId, Read Group], Responses, Drop;
    EndTxn: end_txn::start, [Write TransactionalId], Responses, Drop;
    WriteTxnMarkers: write_txn_markers::start, [Alter Cluster], Responses, Drop;
    TxnOffsetCommit: txn_offset_commit::start, [Write TransactionalId, Read Group, Read Topic], Proposals, Drop;
    DescribeAcls: acls::describe, [Describe Cluster], Responses, Drop;
    CreateAcls: acls::create, [Alter Cluster], Responses, Drop;
    DeleteAcls: acls::delete, [Alter Cluster], Responses, Drop;
    DescribeConfigs: describe_configs::start, [DescribeConfigs Topic, DescribeConfigs Group, DescribeConfigs Cluster], Responses, Drop;
    AlterConfigs: alter_configs::start, [AlterConfigs Topic, AlterConfigs Cluster], Responses, Drop;
    DescribeLogDirs: describe_log_dirs::start, [Describe Cluster], Responses, Drop;
    CreatePartitions: create_partitions::start, [Alter Topic], Responses, Drop;
    DeleteGroups: delete_groups::start, [Delete Group], Responses, Drop;
    ElectLeaders: elect_leaders::start, [Alter Cluster], Responses, Drop;
    IncrementalAlterConfigs: alter_configs::start_incremental, [AlterConfigs Topic, AlterConfigs Cluster], Responses, Drop;
    ListPartitionReassignments: list_partition_reassignments::start, [Describe Cluster], Responses, Drop;
    OffsetDelete: offset_delete::start, [Delete Group, Read Topic], Responses, Drop;
    DescribeClientQuotas: describe_client_quotas::start, [DescribeConfigs Cluster], Responses, Drop;
    DescribeUserScramCredentials: describe_user_scram_credentials::start, [Describe Cluster], Responses, Drop;
    DescribeQuorum: describe_quorum::start, [Describe Cluster], Responses, Drop;
    DescribeCluster: describe_cluster::start, [], Responses, Drop;
    DescribeProducers: describe_producers::start, [Read Topic], Responses, Drop;
    DescribeTransactions: describe_transactions::start, [Describe TransactionalId, Describe Topic], Responses, Drop;
    ListTransactions: list_transactions::start, [Describe TransactionalId], Responses, Drop;
    ListConfigResources: list_config_resources::start, [DescribeConfigs Cluster], Responses, Drop;
    DescribeTopicPartitions: describe_topic_partitions::start, [Describe Topic], Responses, Drop;
}

#[cfg(test)]
mod tests {
    use kauri_protocol::api::API_TABLE;

    use super::*;

    #[test]
    fn every_api_but_those_for_discovery_needs_an_operation_that_its_resource_has() {
        for api in API_TABLE {
            let access = row(api.key).access;
            assert_eq!(
                access.is_empty(),
                matches!(api.key, ApiKey::ApiVersions | ApiKey::DescribeCluster),
                "{}",
                api.name
            );
            assert!(
                access.iter().all(|(operation, resource)| resource.operations().contains(operation)),
                "{}",
                api.name
            );
        }
    }
}
