//! Generates the documentation page that lists the supported Kafka APIs and versions, and explains the missing ones.

use std::fmt::Write as _;

use kauri_protocol::API_TABLE;

const HEAD: &str = "# APIs

What Apache Kafka 4.4 speaks, and what Kauri does. Of each API that Kauri has, it serves every version that Kafka serves to clients. Clients ask for the versions and take the highest that both sides have. A request with any other key closes the connection, as in Kafka.

This page is made from [`core/protocol/src/api.rs`](../../core/protocol/src/api.rs) and [`tests/docs/tables/apis.rs`](../../tests/docs/tables/apis.rs) by `cargo run -p kauri-tests -- docs`.

| key | API | Kafka | Kauri | |
|---|---|---|---|---|
";

/// An API of Kafka.
struct KafkaApi {
    key: i16,
    name: &'static str,
    versions: (i16, i16),
    /// Differences from Kafka, or the reason why the API is missing.
    note: &'static str,
}

const fn api(key: i16, name: &'static str, versions: (i16, i16), note: &'static str) -> KafkaApi {
    KafkaApi { key, name, versions, note }
}

#[rustfmt::skip]
const KAFKA: &[KafkaApi] = &[
    api(0, "Produce", (3, 13), "One batch of format 2 per partition. librdkafka switches compression off if 0 is not advertised; a request below 3 is refused. Version 12 adds its partitions to the transaction. Version 13 has topic ids."),
    api(1, "Fetch", (4, 18), "Incremental sessions, long poll, topics by id from 13 on, where the leader is from 16 on, [from followers](../guide/follower-fetch.md) from 11 on."),
    api(2, "ListOffsets", (1, 11), "Earliest, latest, by timestamp, largest timestamp. Linearizable. Also the first local offset, the last tiered one, and the first that is not uploaded."),
    api(3, "Metadata", (0, 13), "Creates missing topics if both sides allow it. A topic is called unknown only after a majority of the metadata group confirmed it; LEADER_NOT_AVAILABLE if that takes over 2 s."),
    api(8, "OffsetCommit", (2, 10), "On a majority before the answer. Versions 2 to 4 may name their own retention. Version 10 has topic ids."),
    api(9, "OffsetFetch", (1, 10), "On a majority before the answer; reads are linearizable."),
    api(10, "FindCoordinator", (0, 6), "The first request creates `__consumer_offsets` or `__transaction_state`."),
    api(11, "JoinGroup", (0, 9), "The classic protocol, static members and cooperative rebalancing included."),
    api(12, "Heartbeat", (0, 4), "The classic protocol, static members and cooperative rebalancing included."),
    api(13, "LeaveGroup", (0, 5), "The classic protocol, static members and cooperative rebalancing included."),
    api(14, "SyncGroup", (0, 5), "The classic protocol, static members and cooperative rebalancing included."),
    api(15, "DescribeGroups", (0, 6), ""),
    api(16, "ListGroups", (0, 5), ""),
    api(17, "SaslHandshake", (0, 1), "SCRAM-SHA-256, SCRAM-SHA-512, PLAIN and OAUTHBEARER. After version 0 the SASL messages have no header, and a failed login only closes the connection."),
    api(18, "ApiVersions", (0, 5), "Version 5: REBOOTSTRAP_REQUIRED if the client means another node or cluster."),
    api(19, "CreateTopics", (2, 7), ""),
    api(20, "DeleteTopics", (1, 6), "By name or id."),
    api(21, "DeleteRecords", (0, 2), "On a majority before the answer, which takes up to 2 s even if the client names less time."),
    api(22, "InitProducerId", (0, 5), "A [transactional id](../guide/transactions.md) has at most 1,024 bytes."),
    api(23, "OffsetForLeaderEpoch", (2, 4), "By which consumers see, when a leader changes, that what they read is still there. Linearizable."),
    api(24, "AddPartitionsToTxn", (0, 5), "Later versions are for Kafka's brokers."),
    api(25, "AddOffsetsToTxn", (0, 4), ""),
    api(26, "EndTxn", (0, 5), ""),
    api(27, "WriteTxnMarkers", (1, 2), "Only aborts, for `kafka-transactions abort`. The coordinator aborts the whole transaction."),
    api(28, "TxnOffsetCommit", (0, 6), "Version 6 has topic ids."),
    api(29, "DescribeAcls", (1, 3), "Without a cluster key: SECURITY_DISABLED, as Kafka responds without an authorizer."),
    api(30, "CreateAcls", (1, 3), "Responds when every node that can be reached enforces the rules. Host names are refused."),
    api(31, "DeleteAcls", (1, 3), "Responds when every node that can be reached has dropped the rules."),
    api(32, "DescribeConfigs", (1, 4), "Topics, [groups](group-configuration.md) and the asked broker. Client metrics and loggers have no configurations."),
    api(33, "AlterConfigs", (0, 2), "Topics, [groups](group-configuration.md) and [brokers](broker-configuration.md). In force for the next batch once the partition's leader has heard of it."),
    api(34, "AlterReplicaLogDirs", (1, 2), "A node has one data directory."),
    api(35, "DescribeLogDirs", (1, 5), "The asked broker. Total and usable bytes are a few seconds old; 0 bytes are usable while writes fail for lack of space."),
    api(36, "SaslAuthenticate", (0, 2), ""),
    api(37, "CreatePartitions", (0, 3), "On nodes of the cluster's choice, or as the client names them. Not for internal topics, whose groups and transactional ids are found by the number of partitions."),
    api(38, "CreateDelegationToken", (1, 3), "There are no delegation tokens."),
    api(39, "RenewDelegationToken", (1, 2), "There are no delegation tokens."),
    api(40, "ExpireDelegationToken", (1, 2), "There are no delegation tokens."),
    api(41, "DescribeDelegationToken", (1, 3), "There are no delegation tokens."),
    api(42, "DeleteGroups", (0, 3), ""),
    api(43, "ElectLeaders", (0, 2), "Waits until the preferred replicas lead. An unclean election does not exist."),
    api(44, "IncrementalAlterConfigs", (0, 1), "Topics, [groups](group-configuration.md) and [brokers](broker-configuration.md). In force for the next batch once the partition's leader has heard of it."),
    api(45, "AlterPartitionReassignments", (0, 1), "At most 10,000 partitions in a request. The [balancer](../operations/elasticity.md#kafkas-tools) leaves a reassigned partition alone."),
    api(46, "ListPartitionReassignments", (0, 0), "The balancer's moves too."),
    api(47, "OffsetDelete", (0, 0), ""),
    api(48, "DescribeClientQuotas", (0, 1), ""),
    api(49, "AlterClientQuotas", (0, 1), "All [quotas](../operations/security.md#quotas) of Kafka."),
    api(50, "DescribeUserScramCredentials", (0, 0), ""),
    api(51, "AlterUserScramCredentials", (0, 0), "Over TLS only. One request may change both mechanisms of a user."),
    api(52, "Vote", (0, 2), "Kafka's nodes talk to each other by it."),
    api(53, "BeginQuorumEpoch", (0, 1), "Kafka's nodes talk to each other by it."),
    api(54, "EndQuorumEpoch", (0, 1), "Kafka's nodes talk to each other by it."),
    api(55, "DescribeQuorum", (0, 2), "The metadata group, as its leader sees it, through any node. Offsets are indexes of its Raft log."),
    api(56, "AlterPartition", (2, 3), "Kafka's nodes talk to each other by it."),
    api(57, "UpdateFeatures", (0, 2), "Raises `kauri.version` after an [upgrade](../operations/upgrading.md). No level can be lowered."),
    api(58, "Envelope", (0, 0), "Kafka's nodes talk to each other by it."),
    api(59, "FetchSnapshot", (0, 1), "Kafka's nodes talk to each other by it."),
    api(60, "DescribeCluster", (0, 2), "A registered node that is down is a fenced broker."),
    api(61, "DescribeProducers", (0, 0), "What a replica remembers of idempotent producers, and their open transactions."),
    api(62, "BrokerRegistration", (0, 4), "Kafka's nodes talk to each other by it."),
    api(63, "BrokerHeartbeat", (0, 2), "Kafka's nodes talk to each other by it."),
    api(64, "UnregisterBroker", (0, 0), "POLICY_VIOLATION while the node has replicas. `kauri node remove` moves them away first."),
    api(65, "DescribeTransactions", (0, 0), ""),
    api(66, "ListTransactions", (0, 2), "Version 2 filters by a regular expression."),
    api(67, "AllocateProducerIds", (0, 0), "Kafka's nodes talk to each other by it."),
    api(68, "ConsumerGroupHeartbeat", (0, 1), "The assignors are `uniform` and `range`. The interval adapts, from 100 ms up. A member of a group that no longer exists gets UNKNOWN_MEMBER_ID."),
    api(69, "ConsumerGroupDescribe", (0, 1), "Linearizable."),
    api(70, "ControllerRegistration", (0, 0), "Kafka's nodes talk to each other by it."),
    api(71, "GetTelemetrySubscriptions", (0, 0), "Clients that do not find it keep their measurements to themselves."),
    api(72, "PushTelemetry", (0, 0), "Clients that do not find it keep their measurements to themselves."),
    api(73, "AssignReplicasToDirs", (0, 0), "Kafka's nodes talk to each other by it."),
    api(74, "ListConfigResources", (0, 1), "Topics, brokers, and the groups that have set a configuration."),
    api(75, "DescribeTopicPartitions", (0, 0), ""),
    api(76, "ShareGroupHeartbeat", (1, 1), ""),
    api(77, "ShareGroupDescribe", (1, 1), ""),
    api(78, "ShareFetch", (1, 2), "Markers, aborted records and compacted gaps are never acquired. BatchSize is ignored."),
    api(79, "ShareAcknowledge", (1, 2), ""),
    api(80, "AddRaftVoter", (0, 1), "The cluster chooses the voters of the metadata group."),
    api(81, "RemoveRaftVoter", (0, 0), "The cluster chooses the voters of the metadata group."),
    api(82, "UpdateRaftVoter", (0, 0), "Kafka's nodes talk to each other by it."),
    api(83, "InitializeShareGroupState", (0, 0), "Kafka's nodes talk to each other by it."),
    api(84, "ReadShareGroupState", (0, 0), "Kafka's nodes talk to each other by it."),
    api(85, "WriteShareGroupState", (0, 1), "Kafka's nodes talk to each other by it."),
    api(86, "DeleteShareGroupState", (0, 0), "Kafka's nodes talk to each other by it."),
    api(87, "ReadShareGroupStateSummary", (0, 1), "Kafka's nodes talk to each other by it."),
    api(88, "StreamsGroupHeartbeat", (0, 1), "Kafka Streams uses the classic protocol of groups."),
    api(89, "StreamsGroupDescribe", (0, 1), "Kafka Streams uses the classic protocol of groups."),
    api(90, "DescribeShareGroupOffsets", (0, 1), ""),
    api(91, "AlterShareGroupOffsets", (0, 0), ""),
    api(92, "DeleteShareGroupOffsets", (0, 0), ""),
    api(93, "StreamsGroupTopologyDescriptionUpdate", (0, 0), "Kafka Streams uses the classic protocol of groups."),
    api(94, "UnregisterController", (0, 0), "There are no separate controllers."),
];

pub(super) fn page() -> String {
    let mut page = HEAD.to_owned();
    for KafkaApi { key, name, versions: (first, last), note } in KAFKA {
        assert_eq!(kauri_protocol::api::name(*key), Some(*name));
        let ours =
            API_TABLE.iter().find(|api| i16::from(api.key) == *key).map(|api| kauri_core::api::table::row(api.key));
        let ours = ours.map_or_else(|| "-".to_owned(), |row| range(row.versions.min, row.versions.max));
        writeln!(page, "| {key} | {name} | {} | {ours} | {note} |", range(*first, *last))
            .expect("a String is writable");
    }
    page.push_str("\n## Kauri's own\n\n`kauri node`, `kauri balance`, `kauri upgrade`, `kauri storage`, mirrors and backups use these. Other clients skip keys that they do not know.\n\n");
    page.push_str("| key | API | versions |\n|---|---|---|\n");
    for api in API_TABLE.iter().filter(|api| api.is_own()) {
        let (key, versions) = (i16::from(api.key), range(api.supported.min, api.supported.max));
        writeln!(page, "| {key} | {} | {versions} |", api.name).expect("a String is writable");
    }
    page
}

fn range(first: i16, last: i16) -> String {
    if first == last { first.to_string() } else { format!("{first}-{last}") }
}
