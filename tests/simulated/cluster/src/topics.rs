//! Tests of creating, configuring, describing and deleting topics.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        AlterConfigsRequest, CreatePartitionsRequest, CreateTopicsRequest, DeleteTopicsRequest, DescribeConfigsRequest,
        DescribeTopicPartitionsRequest, FindCoordinatorRequest, IncrementalAlterConfigsRequest, MetadataRequest,
        alter_configs::{AlterConfigsResource, AlterableConfig},
        create_topics::CreatableTopicConfig,
        describe_configs::DescribeConfigsResource,
        describe_topic_partitions::TopicRequest,
        incremental_alter_configs::{ChangedConfig, ChangedResource},
        metadata::MetadataRequestTopic,
    },
    wire::Str,
};

use super::{client::*, world::World};
use kauri_core::{
    ids::{GroupId, NodeId},
    limits::CONFIG_TEXT_BYTES_MAX,
    shard::Shard,
};

#[test]
fn new_topic_has_leaders_when_creation_returns() {
    let mut world = World::formed(3);
    for (round, node) in [1, 2, 3].into_iter().map(NodeId).enumerate() {
        let name = format!("{TOPIC}{round}");
        let response = world.create_topics(node, &[&name], 3, 3);
        assert_eq!(response.topics[0].error_code, ErrorCode::None);
        let metadata = world.metadata(node, &[&name]);
        for partition in &metadata.topics[0].partitions {
            assert_eq!(partition.error_code, ErrorCode::None);
            assert_eq!(partition.leader_id, partition.replica_nodes[0], "the preferred replica leads from the start");
        }
    }
    world.assert_nothing_waits();
}

#[test]
fn deleted_topic_can_be_recreated_through_a_stale_node() {
    let mut world = World::formed(3);
    world.create_topic(3);
    let leader = world.run_until_led(GroupId::METADATA);
    let behind = *world.nodes.keys().find(|node| **node != leader).unwrap();
    let others: Vec<NodeId> = world.nodes.keys().copied().filter(|node| *node != behind).collect();
    world.cuts.extend(others.iter().map(|other| (*other, behind)));
    let connection = world.connect(leader);
    let deleted = world.call(connection, &delete_request(), 6);
    assert_eq!(deleted.responses[0].error_code, ErrorCode::None);
    let connection = world.connect(behind);
    world.send(connection, &create_request(&[TOPIC], 1, 3), 7);
    world.run_for(Duration::from_millis(100));
    assert!(!world.has_response(connection), "a node with stale metadata waits");
    world.cuts.clear();
    let created = world.wait::<CreateTopicsRequest>(connection);
    assert_eq!(created.topics[0].error_code, ErrorCode::None);
}

const LARGEST: &str = "max.message.bytes";

/// Returns a topic config's value on `node`, and whether the topic sets it explicitly.
fn described(world: &mut World, node: NodeId, name: &str) -> (String, bool) {
    let resource =
        DescribeConfigsResource { resource_type: 2, resource_name: Str::from(TOPIC), configuration_keys: None };
    let connection = world.connect(node);
    let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
    let response = world.call(connection, &request, 4);
    world.close(connection);
    let config = response.results[0].configs.iter().find(|config| config.name == name).unwrap();
    (config.value.as_ref().unwrap().to_string(), config.config_source == 1)
}

fn change(world: &mut World, node: NodeId, changes: &[(&'static str, i8, Option<&'static str>)]) -> ErrorCode {
    let configs = changes.iter().map(|(name, config_operation, value)| ChangedConfig {
        name: Str::from(*name),
        config_operation: *config_operation,
        value: value.map(Str::from),
    });
    let resource = ChangedResource { resource_type: 2, resource_name: Str::from(TOPIC), configs: configs.collect() };
    let connection = world.connect(node);
    let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
    let response = world.call(connection, &request, 1);
    world.close(connection);
    response.responses[0].error_code
}

#[test]
fn config_change_applies_to_producers_and_is_visible_on_the_same_node() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let producer = world.connect(leader);
    assert_eq!(world.produce(producer, batch(&["a", "b"])).error_code, ErrorCode::None);
    for node in [1, 2, 3].into_iter().map(NodeId) {
        assert_eq!(change(&mut world, node, &[(LARGEST, 0, Some("10"))]), ErrorCode::None);
        assert_eq!(described(&mut world, node, LARGEST), ("10".to_owned(), true));
        world.run_for(Duration::from_millis(200));
        assert_eq!(world.produce(producer, batch(&["c"])).error_code, ErrorCode::MessageTooLarge);
        assert_eq!(change(&mut world, node, &[(LARGEST, 1, None)]), ErrorCode::None);
        assert_eq!(described(&mut world, node, LARGEST), ("1048588".to_owned(), false));
        world.run_for(Duration::from_millis(200));
        assert_eq!(world.produce(producer, batch(&["d"])).error_code, ErrorCode::None);
    }
    world.run_until_equal(GroupId(1));
    world.assert_nothing_waits();
}

#[test]
fn invalid_config_change_has_no_effect() {
    let mut world = World::formed(1);
    let node = world.create_topic(1);
    for (changes, error) in [
        (&[(LARGEST, 0, Some("10")), ("retention.ms", 0, Some("soon"))][..], ErrorCode::InvalidConfig),
        (&[(LARGEST, 0, Some("10")), (LARGEST, 1, None)], ErrorCode::InvalidRequest),
        (&[(LARGEST, 2, Some("10"))], ErrorCode::InvalidConfig),
        (&[(LARGEST, 0, None)], ErrorCode::InvalidRequest),
        (&[(LARGEST, 9, Some("10"))], ErrorCode::InvalidRequest),
        (&[(LARGEST, 0, Some("10")), ("largest.message", 0, Some("10"))], ErrorCode::InvalidConfig),
    ] {
        assert_eq!(change(&mut world, node, changes), error, "{changes:?}");
    }
    assert_eq!(described(&mut world, node, LARGEST), ("1048588".to_owned(), false));
}

#[test]
fn alter_configs_replaces_all_overrides() {
    let mut world = World::formed(1);
    let node = world.create_topic(1);
    assert_eq!(change(&mut world, node, &[(LARGEST, 0, Some("10"))]), ErrorCode::None);
    let configs = vec![AlterableConfig { name: Str::from("retention.ms"), value: Some(Str::from("7")) }];
    let resource = AlterConfigsResource { resource_type: 2, resource_name: Str::from(TOPIC), configs };
    let connection = world.connect(node);
    for (validate_only, expected) in [(true, ("10", "604800000")), (false, ("1048588", "7"))] {
        let request = AlterConfigsRequest { resources: vec![resource.clone()], validate_only };
        assert_eq!(world.call(connection, &request, 2).responses[0].error_code, ErrorCode::None);
        let is = (described(&mut world, node, LARGEST).0, described(&mut world, node, "retention.ms").0);
        assert_eq!((is.0.as_str(), is.1.as_str()), expected);
    }
}

#[test]
fn topic_created_and_deleted_between_metadata_images_leaves_no_replica() {
    let mut world = World::formed_with(3, |config| config.checkpoint_interval = Duration::from_secs(5));
    world.create_topics(NodeId(1), &["older"], 1, 3);
    world.run_for(Duration::from_secs(12));
    let created = world.create_topics(NodeId(1), &[TOPIC], 1, 3);
    assert_eq!(created.topics[0].error_code, ErrorCode::None);
    let brief = GroupId(2);
    world.run_until("every node has a replica", |world| {
        world.nodes.keys().all(|node| world.groups(*node).contains_key(&brief))
    });
    // Node 3's checkpoint predates the topic, but its WAL contains the replica.
    world.kill(NodeId(3));
    let connection = world.connect(NodeId(1));
    let deleted = world.call(connection, &delete_request(), 6);
    assert_eq!(deleted.responses[0].error_code, ErrorCode::None);
    world.start(NodeId(3));
    world.run_for(Duration::from_secs(10));
    assert!(world.groups(NodeId(3)).contains_key(&GROUP), "the older topic is there");
    assert!(!world.groups(NodeId(3)).contains_key(&brief));
}

#[test]
fn replicas_of_a_new_topic_start_in_sync() {
    let mut world = World::formed(3);
    world.create_topics(NodeId(1), &[TOPIC], 3, 3);
    for _ in 0..40 {
        for node in [1, 2, 3].map(NodeId) {
            let metadata = world.metadata(node, &[TOPIC]);
            let smallest = metadata.topics[0].partitions.iter().map(|partition| partition.isr_nodes.len()).min();
            assert_eq!(smallest, Some(3), "on node {node}, {:?}", world.now);
        }
        world.run_for(Duration::from_millis(250));
    }
    world.kill(NodeId(3));
    world.run_until("the one that is gone is not in sync", |world| world.leader(GROUP).is_some());
    world.run_for(A_WHILE);
    let metadata = world.metadata(NodeId(1), &[TOPIC]);
    assert!(metadata.topics[0].partitions.iter().all(|partition| partition.isr_nodes.len() == 2), "{metadata:?}");
}

#[test]
fn topic_creation_waits_for_founders_to_register() {
    let mut world = World::new(3);
    // Node 3 helps to form the cluster, then dies before it registers.
    while !world.groups(NodeId(1)).contains_key(&GroupId::METADATA) {
        world.step(NodeId(3));
    }
    world.kill(NodeId(3));
    world.run_until_led(GroupId::METADATA);
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.metadata(NodeId(1), &[]).brokers.len(), 2);
    let connection = world.connect(NodeId(1));
    let mut request = create_request(&[TOPIC], 1, 3);
    request.timeout_ms = 500;
    let refused = world.call(connection, &request, 7);
    assert_eq!(refused.topics[0].error_code, ErrorCode::InvalidReplicationFactor, "the wait has timed out");
    world.send(connection, &create_request(&[TOPIC], 1, 3), 7);
    let impossible = world.create_topics(NodeId(1), &["other"], 1, 4);
    assert_eq!(impossible.topics[0].error_code, ErrorCode::InvalidReplicationFactor, "four replicas need four nodes");
    world.run_for(Duration::from_secs(1));
    assert!(!world.has_response(connection));
    world.start(NodeId(3));
    let created = world.wait::<CreateTopicsRequest>(connection);
    assert_eq!(created.topics[0].error_code, ErrorCode::None, "{created:?}");
    world.assert_nothing_waits();
}

#[test]
fn topics_that_are_created_together_are_spread() {
    let mut world = World::formed(3);
    let names: Vec<String> = (0..30).map(|number| format!("t{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let response = world.create_topics(NodeId(2), &names, 1, 1);
    assert!(response.topics.iter().all(|topic| topic.error_code == ErrorCode::None), "{response:?}");
    let metadata = world.metadata(NodeId(1), &names);
    for node in 1..=3 {
        let led = metadata.topics.iter().filter(|topic| topic.partitions[0].leader_id == node).count();
        assert_eq!(led, 10, "on node {node}");
    }
    world.assert_nothing_waits();
}

#[test]
fn partitions_per_create_request_are_limited() {
    let mut world = World::formed(1);
    let response = world.create_topics(NodeId(1), &["a", "b"], 6000, 1);
    let errors: Vec<ErrorCode> = response.topics.iter().map(|topic| topic.error_code).collect();
    assert_eq!(errors, [ErrorCode::None, ErrorCode::InvalidPartitions]);
    world.assert_nothing_waits();
}

#[test]
fn a_topic_that_is_asked_for_a_thousand_times_is_described_once() {
    let mut world = World::formed(1);
    world.create_topic(1);
    let connection = world.connect(NodeId(1));
    let topic = MetadataRequestTopic { name: Some(Str::from(TOPIC)), ..Default::default() };
    let request = MetadataRequest { topics: Some(vec![topic; 1000]), ..Default::default() };
    assert_eq!(world.call(connection, &request, 12).topics.len(), 1);
}

#[test]
fn metadata_request_auto_creates_a_topic() {
    let mut world = World::formed(3);
    let metadata = world.metadata(NodeId(3), &["asked", "b d"]);
    let error =
        |name: &str| metadata.topics.iter().find(|topic| topic.name.as_deref() == Some(name)).unwrap().error_code;
    assert_eq!((error("asked"), error("b d")), (ErrorCode::None, ErrorCode::InvalidTopicException));
    world.run_until_led(GroupId(1));
}

#[test]
fn create_topics_on_an_isolated_controller_reports_its_true_outcome() {
    let mut world = World::formed(3);
    let leader = world.run_until_led(GroupId::METADATA);
    world.isolate(leader);
    let connection = world.connect(leader);
    world.send(connection, &create_request(&["lonely"], 1, 3), 7);
    world.settle();
    let other = NodeId(if leader == NodeId(1) { 2 } else { 1 });
    world.run_until("others elect a leader", |world| world.leader(GroupId::METADATA) != Some(leader));
    let response = world.create_topics(other, &["together"], 1, 1);
    assert_eq!(response.topics[0].error_code, ErrorCode::None);
    world.cuts.clear();
    world.run_for(A_WHILE * 3);
    let response = world.wait::<CreateTopicsRequest>(connection);
    let there = world.metadata(other, &[]).topics.len();
    assert_eq!(there, 1 + usize::from(response.topics[0].error_code == ErrorCode::None));
    world.assert_nothing_waits();
}

#[test]
fn a_topic_named_twice_is_not_deleted() {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    let topic_names = vec![Str::from(TOPIC), Str::from("other"), Str::from(TOPIC)];
    let request = DeleteTopicsRequest { topic_names, timeout_ms: 30_000, ..Default::default() };
    let response = world.call(connection, &request, 3);
    let result: Vec<_> = response.responses.iter().map(|one| (one.name.as_deref(), one.error_code)).collect();
    let expected = [(Some(TOPIC), ErrorCode::InvalidRequest), (Some("other"), ErrorCode::UnknownTopicOrPartition)];
    assert_eq!(result, expected);
    assert_eq!(world.metadata(leader, &[TOPIC]).topics[0].error_code, ErrorCode::None, "the topic exists");
}

#[test]
fn a_topic_can_be_created_while_one_of_its_nodes_is_down() {
    let mut world = World::formed(3);
    world.kill(NodeId(3));
    world.run_until("it is called down", |world| {
        world.nodes[&NodeId(1)]
            .shard
            .as_ref()
            .and_then(Shard::broker)
            .is_some_and(|broker| !broker.cluster.is_live(NodeId(3)))
    });
    let leader = world.create_topic(3);
    let connection = world.connect(leader);
    assert_eq!(world.produce(connection, batch(&["a"])).error_code, ErrorCode::None);
    world.start(NodeId(3));
    world.run_until_equal(GROUP);
    assert!(world.groups(NodeId(3)).contains_key(&GROUP), "the returning node created its replica");
}

#[test]
fn find_coordinator_limits_error_messages_per_response() {
    let mut world = World::formed(1);
    let connection = world.connect(NodeId(1));
    let coordinator_keys = (0..1000).map(|key| Str::from(key.to_string().as_str())).collect();
    let request = FindCoordinatorRequest { coordinator_keys, key_type: 2, ..Default::default() };
    let response = world.call(connection, &request, 4);
    assert_eq!(response.coordinators.len(), 1000);
    assert!(response.coordinators.iter().all(|one| one.error_code == ErrorCode::InvalidRequest));
    let explained = response.coordinators.iter().filter(|one| one.error_message.is_some()).count();
    assert_eq!(explained, 100, "error messages per response are limited");
}

#[test]
fn a_topic_gets_more_partitions_that_can_be_written_at_once() {
    let mut world = World::formed(3);
    world.create_topics(NodeId(1), &[TOPIC, "other"], 2, 3);
    for node in [1, 2, 3].map(NodeId) {
        let connection = world.connect(node);
        let count = 2 + 3 * node.0;
        let response = world.call(connection, &more_partitions_request(&[(TOPIC, count), ("nowhere", 9)]), 3);
        let errors: Vec<ErrorCode> = response.results.iter().map(|result| result.error_code).collect();
        assert_eq!(errors, [ErrorCode::None, ErrorCode::UnknownTopicOrPartition], "{response:?}");
        let metadata = world.metadata(node, &[TOPIC]);
        let partitions = &metadata.topics[0].partitions;
        assert_eq!(partitions.len(), count as usize);
        assert!(partitions.iter().all(|partition| partition.leader_id >= 0), "{partitions:?}");
        let last = partitions.last().unwrap();
        let connection = world.connect(NodeId(last.leader_id));
        let written = world.call(connection, &produce_parts(-1, vec![(count - 1, batch(&["new"]))]), 9);
        assert_eq!(only_part(written).error_code, ErrorCode::None);
    }
    let metadata = world.metadata(NodeId(1), &[TOPIC]);
    for node in 1..=3 {
        let led = metadata.topics[0].partitions.iter().filter(|partition| partition.leader_id == node).count();
        assert!((3..=4).contains(&led), "node {node} leads {led} of 11");
    }
    let connection = world.connect(NodeId(1));
    let refused = world.call(connection, &more_partitions_request(&[(TOPIC, 11)]), 3);
    let message = refused.results[0].error_message.as_ref().unwrap();
    assert_eq!(refused.results[0].error_code, ErrorCode::InvalidPartitions);
    assert!(message.contains("11 partitions already"), "{message}");
    world.assert_nothing_waits();
}

#[test]
fn elect_leaders_elects_the_preferred_leader() {
    let mut world = World::formed_with(3, |config| config.preferred_leader_after = Duration::from_secs(600));
    let preferred = world.create_topic(3);
    world.kill(preferred);
    world.run_until("another node leads", |world| world.leader(GROUP).is_some());
    let other = *world.nodes.keys().find(|node| **node != preferred).unwrap();
    let call = |world: &mut World, partitions: Option<&[i32]>| {
        let connection = world.connect(other);
        let response = world.call(connection, &elect_request(partitions), 2);
        let results = response.replica_election_results.into_iter().flat_map(|topic| topic.partition_result);
        results.map(|result| (result.partition_id, result.error_code)).collect::<Vec<_>>()
    };
    world.run_for(A_WHILE);
    assert_eq!(call(&mut world, Some(&[0])), [(0, ErrorCode::PreferredLeaderNotAvailable)]);
    world.start(preferred);
    world.run_until_equal(GROUP);
    world.run_for(Duration::from_secs(3));
    assert_eq!(call(&mut world, None), [(0, ErrorCode::None)]);
    assert_eq!(world.leader(GROUP), Some(preferred));
    assert_eq!(call(&mut world, None), [], "no election is needed");
    let again = call(&mut world, Some(&[7, 0]));
    assert_eq!(again, [(0, ErrorCode::ElectionNotNeeded), (7, ErrorCode::UnknownTopicOrPartition)]);
    world.assert_nothing_waits();
}

#[test]
fn topics_are_described_in_pages() {
    let mut world = World::formed(3);
    world.create_topics(NodeId(1), &["a", "b", "c"], 4, 3);
    let connection = world.connect(NodeId(2));
    let mut request = DescribeTopicPartitionsRequest { response_partition_limit: 5, ..Default::default() };
    let mut pages = Vec::new();
    loop {
        let response = world.call(connection, &request, 0);
        let page = response.topics.iter().flat_map(|topic| {
            let name = topic.name.as_ref().unwrap();
            topic.partitions.iter().map(move |partition| format!("{name}{}", partition.partition_index))
        });
        pages.push(page.collect::<Vec<_>>().join(" "));
        request.cursor = response.next_cursor;
        if request.cursor.is_none() {
            break;
        }
    }
    assert_eq!(pages, ["a0 a1 a2 a3 b0", "b1 b2 b3 c0 c1", "c2 c3"]);
    request.topics = vec![TopicRequest { name: Str::from("nowhere") }];
    assert_eq!(world.call(connection, &request, 0).topics[0].error_code, ErrorCode::UnknownTopicOrPartition);
    world.assert_nothing_waits();
}

#[test]
fn any_node_describes_the_metadata_group() {
    let mut world = World::formed(3);
    let leader = world.run_until_led(GroupId::METADATA);
    for node in [1, 2, 3].map(NodeId) {
        let connection = world.connect(node);
        let response = world.call(connection, &quorum_request("__cluster_metadata"), 2);
        let partition = &response.topics[0].partitions[0];
        assert_eq!(partition.leader_id, leader.0);
        let ends: Vec<i64> = partition.current_voters.iter().map(|voter| voter.log_end_offset).collect();
        assert!(ends.len() == 3 && ends.iter().all(|end| *end == partition.high_watermark), "{partition:?}");
        assert_eq!(response.nodes.len(), 3);
        assert_eq!(world.call(connection, &quorum_request("other"), 2).error_code, ErrorCode::InvalidRequest);
    }
    world.assert_nothing_waits();
}

/// After a reconnect, the leader must relearn the follower's progress, although an idle partition sends no appends.
#[test]
fn an_idle_partition_goes_back_to_its_preferred_leader_after_a_link_broke() {
    let mut world = World::formed_with(3, |config| config.preferred_leader_after = Duration::from_secs(15));
    let preferred = world.create_topic(3);
    world.kill(preferred);
    world.run_until("another node leads", |world| world.leader(GROUP).is_some());
    world.start(preferred);
    world.run_until_equal(GROUP);
    world.run_for(Duration::from_secs(3));
    let leader = world.run_until_led(GROUP);
    assert_ne!(leader, preferred);
    world.cut(leader, preferred);
    world.run_for(Duration::from_secs(2));
    world.cuts.clear();
    world.run_for(Duration::from_secs(60));
    assert_eq!(world.leader(GROUP), Some(preferred));
}

/// The response to a forwarded command is sent only once, so it must not be dropped when the send window is full.
#[test]
fn forwarded_topic_creation_succeeds_with_full_send_windows() {
    use kauri_core::coverage::{Rare, RareSites, SmallLimits};

    let mut world = World::formed(3);
    let leader = world.run_until_led(GroupId::METADATA);
    let other = *world.nodes.keys().find(|node| **node != leader).unwrap();
    let connection = world.connect(other);
    world.fakes_full_windows = true;
    kauri_core::coverage::begin(RareSites::default().with(Rare::WindowFull), SmallLimits::default());
    for round in 0..100 {
        let response = world.call(connection, &create_request(&[&format!("{TOPIC}{round}")], 1 + round % 7, 3), 7);
        assert_eq!(response.topics[0].error_code, ErrorCode::None, "round {round}: {response:?}");
    }
    kauri_core::coverage::begin(RareSites::default(), SmallLimits::default());
}

#[test]
fn a_creation_whose_partitions_get_no_leader_in_time_does_not_succeed() {
    let mut world = World::formed(3);
    let controller = world.run_until_led(GroupId::METADATA);
    assert_eq!(world.create_topics(controller, &["grown"], 3, 1).topics[0].error_code, ErrorCode::None);
    // The metadata still lists this node as up, so it gets one of each three new partitions.
    let dead = NodeId(controller.0 % 3 + 1);
    world.kill(dead);
    let (creating, growing) = (world.connect(controller), world.connect(controller));
    world.send(creating, &CreateTopicsRequest { timeout_ms: 2_000, ..create_request(&[TOPIC], 3, 1) }, 7);
    world.send(growing, &more_partitions_request(&[("grown", 6)]), 3);
    assert_eq!(world.wait::<CreateTopicsRequest>(creating).topics[0].error_code, ErrorCode::RequestTimedOut);
    assert_eq!(world.wait::<CreatePartitionsRequest>(growing).results[0].error_code, ErrorCode::RequestTimedOut);

    world.start(dead);
    world.run_for(Duration::from_secs(3));
    let topics = world.metadata(controller, &[TOPIC, "grown"]).topics;
    assert_eq!(topics.iter().map(|topic| topic.partitions.len()).collect::<Vec<_>>(), [3, 6]);
    world.assert_nothing_waits();
}

#[test]
fn clients_never_see_a_partition_count_that_the_topic_did_not_have() {
    // Try both other nodes, so that in one run the dead node does not host the first new partition.
    for distance in [0, 1] {
        let mut world = World::formed(3);
        let controller = world.run_until_led(GroupId::METADATA);
        assert_eq!(world.create_topics(controller, &["grown"], 3, 1).topics[0].error_code, ErrorCode::None);
        world.kill(NodeId((controller.0 + distance) % 3 + 1));
        let (creating, growing) = (world.connect(controller), world.connect(controller));
        world.send(creating, &create_request(&[TOPIC], 3, 1), 7);
        world.send(growing, &more_partitions_request(&[("grown", 6)]), 3);
        for (seconds, counts) in [(2, [0, 3]), (20, [3, 6])] {
            world.run_for(Duration::from_secs(seconds));
            let topics = world.metadata(controller, &[TOPIC, "grown"]).topics;
            assert_eq!(topics.iter().map(|topic| topic.partitions.len()).collect::<Vec<_>>(), counts);
        }
    }
}

#[test]
fn user_topics_cannot_block_the_creation_of_internal_topics() {
    let mut world = World::formed(1);
    let response = world.create_topics(NodeId(1), &["__consumer.offsets", "_.transaction_state"], 1, 1);
    assert!(response.topics.iter().all(|topic| topic.error_code == ErrorCode::InvalidTopicException), "{response:?}");
    let connection = world.connect(NodeId(1));
    for key_type in [0, 1] {
        let request = FindCoordinatorRequest { key: Str::from("any"), key_type, ..Default::default() };
        assert_eq!(world.call(connection, &request, 3).error_code, ErrorCode::None);
    }
}

#[test]
fn config_values_cannot_make_the_metadata_too_large_for_a_snapshot() {
    const VALUE_BYTES: usize = 4096;
    const TEXTS: [&str; 2] = ["leader.replication.throttled.replicas", "message.format.version"];
    let mut world = World::formed(1);
    let node = world.create_topic(1);
    let connection = world.connect(node);
    let value = Some(Str::from("x".repeat(VALUE_BYTES)));
    let configs = TEXTS.map(|name| CreatableTopicConfig { name: Str::from(name), value: value.clone() });
    let mut created = 0;
    for round in 0..6 {
        let names: Vec<String> = (0..100).map(|number| format!("{round}-{number}")).collect();
        let mut request = create_request(&names.iter().map(String::as_str).collect::<Vec<_>>(), 1, 1);
        request.topics.iter_mut().for_each(|topic| topic.configs = configs.to_vec());
        let results = world.call(connection, &request, 7).topics;
        created += results.iter().filter(|topic| topic.error_code == ErrorCode::None).count();
    }
    assert_eq!(created, CONFIG_TEXT_BYTES_MAX / (TEXTS.len() * VALUE_BYTES));
    assert_eq!(change(&mut world, node, &[(TEXTS[0], 0, Some("*"))]), ErrorCode::PolicyViolation);
    assert_eq!(change(&mut world, node, &[(LARGEST, 0, Some("10"))]), ErrorCode::None, "numeric configs are exempt");
    let deletion =
        DeleteTopicsRequest { topic_names: vec![Str::from("0-0")], timeout_ms: 30_000, ..Default::default() };
    assert_eq!(world.call(connection, &deletion, 5).responses[0].error_code, ErrorCode::None);
    assert_eq!(change(&mut world, node, &[(TEXTS[0], 0, Some("*"))]), ErrorCode::None);
}

#[test]
fn a_cluster_takes_no_more_replicas_than_its_memory_holds() {
    let mut world = World::formed_with(3, |config| config.resources.replicas = 10);
    let create =
        |world: &mut World, name, partitions| world.create_topics(NodeId(1), &[name], partitions, 3).topics.remove(0);
    assert_eq!(create(&mut world, TOPIC, 8).error_code, ErrorCode::None);
    let refused = create(&mut world, "more", 3);
    assert!(refused.error_code == ErrorCode::PolicyViolation && refused.error_message.unwrap().contains("30 replicas"));
    let connection = world.connect(NodeId(1));
    let grown = world.call(connection, &more_partitions_request(&[(TOPIC, 11)]), 3);
    assert_eq!(grown.results[0].error_code, ErrorCode::PolicyViolation);
    world.call(connection, &delete_request(), 6);
    assert_eq!(create(&mut world, "more", 10).error_code, ErrorCode::None);
}
