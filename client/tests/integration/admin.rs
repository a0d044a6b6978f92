//! Administration: routing, retries, timeouts and cancellation.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use kauri_client::{
    Admin, Builder, Error, ErrorCode, ErrorKind, NewTopic, Result, Start,
    admin::{ConfigResource, OffsetAt},
    error::{AdminError, OffsetError},
};

use crate::support::{
    cluster_config,
    coordinator::Group,
    fill,
    host::{Harness, run},
    world::World,
};

const TIMEOUT: Duration = Duration::from_secs(5);

fn administer(test: impl AsyncFnOnce(&Harness, Admin)) {
    let mut world = World::new(&[1, 2, 3]);
    world.brokers.create("t", 3);
    run(world, async |harness| {
        let client = Builder::from(cluster_config()).timeout(TIMEOUT).connect_lazy_on(harness.host.clone()).unwrap();
        test(harness, client.admin()).await;
    });
}

fn refusal<T>(result: &Result<T>) -> Option<ErrorCode> {
    result.as_ref().err()?.code()
}

/// Breaks the controller's connections as soon as the operation has changed topic `a`.
async fn lose_response<T>(harness: &Harness, operation: impl Future<Output = T>) -> T {
    let partitions = || harness.world().brokers.topics.get("a").map(Vec::len);
    let (before, mut operation) = (partitions(), pin!(operation));
    while partitions() == before {
        assert!(harness.timeout(Duration::from_micros(10), &mut operation).await.is_none());
    }
    harness.world().cut(1);
    operation.await
}

#[test]
fn errors_mention_an_attempt_whose_response_was_lost() {
    administer(async |harness, admin| {
        let created = lose_response(harness, admin.create_topic("a")).await;
        let grown = lose_response(harness, admin.grow_topic("a", 2)).await;
        let deleted = lose_response(harness, admin.delete_topics(["a"])).await.unwrap()["a"].clone();
        let codes = ["TOPIC_ALREADY_EXISTS", "INVALID_PARTITIONS", "UNKNOWN_TOPIC_OR_PARTITION"];
        for (result, code) in [created, grown, deleted].into_iter().zip(codes) {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(code) && error.contains("earlier attempt"), "{error}");
        }
        assert!(!admin.create_topic("t").await.unwrap_err().to_string().contains("earlier attempt"));
    });
}

#[test]
fn topic_creation_is_routed_to_the_controller() {
    administer(async |harness, admin| {
        harness.world().brokers.controller = 3;
        let topics = [NewTopic::new("new").partitions(4), NewTopic::new("t")];
        let created = admin.create_topics(topics, false).await.unwrap();
        assert_eq!(created["new"].as_ref().unwrap().partitions, Some(4));
        assert_eq!(refusal(&created["t"]), Some(ErrorCode::TopicAlreadyExists));
        assert_eq!(harness.world().brokers.topics["new"].len(), 4);
    });
}

#[test]
fn a_controller_that_moves_or_dies_is_followed() {
    administer(async |harness, admin| {
        assert!(admin.describe_all_topics().await.is_ok());
        harness.world().brokers.controller = 2;
        harness.world().down(1);
        let created = admin.create_topics([NewTopic::new("a")], false).await.unwrap();
        assert!(created["a"].is_ok(), "{created:?}");
        harness.world().brokers.controller = 3;
        let deleted = admin.delete_topics(["a", "b"]).await.unwrap();
        assert!(deleted["a"].is_ok(), "{deleted:?}");
        assert_eq!(refusal(&deleted["b"]), Some(ErrorCode::UnknownTopicOrPartition));
    });
}

#[test]
fn validate_only_creates_nothing() {
    administer(async |harness, admin| {
        let created = admin.create_topics([NewTopic::new("a")], true).await.unwrap();
        assert!(created["a"].is_ok());
        assert!(!harness.world().brokers.topics.contains_key("a"));
    });
}

#[test]
fn topics_configs_and_the_cluster_are_described() {
    administer(async |harness, admin| {
        harness.world().brokers.create("u", 1);
        let topics = admin.describe_all_topics().await.unwrap();
        assert_eq!(topics.keys().map(|name| name.to_string()).collect::<Vec<_>>(), ["t", "u"]);

        let topics = admin.describe_topics(["t", "nowhere"]).await.unwrap();
        let leaders: Vec<Option<i32>> = topics["t"].as_ref().unwrap().partitions.values().map(|it| it.leader).collect();
        assert_eq!(leaders, [Some(1), Some(2), Some(3)]);
        assert_eq!(refusal(&topics["nowhere"]), Some(ErrorCode::UnknownTopicOrPartition));

        let configs = admin.describe_configs(ConfigResource::Topic("t".to_owned())).await.unwrap();
        assert_eq!(configs["retention.ms"].value.as_deref(), Some("604800000"));
        assert!(configs["retention.ms"].is_default);
        assert_eq!(
            refusal(&admin.describe_configs(ConfigResource::Topic("nowhere".to_owned())).await),
            Some(ErrorCode::UnknownTopicOrPartition)
        );

        let cluster = admin.describe_cluster().await.unwrap();
        assert_eq!((&*cluster.cluster_id, cluster.controller, cluster.nodes.len()), ("c", Some(1), 3));
    });
}

#[test]
fn list_offsets_has_a_result_for_each_partition() {
    administer(async |_, admin| {
        let wanted = [("t", 0, OffsetAt::Latest), ("t", 2, OffsetAt::Earliest), ("t", 9, OffsetAt::Latest)];
        let offsets = admin.list_offsets(wanted).await.unwrap();
        assert_eq!(offsets.len(), 3);
        for partition in [0, 2] {
            assert_eq!(offsets[&("t".into(), partition)].as_ref().unwrap().unwrap().offset, 0);
        }
        assert!(matches!(offsets[&("t".into(), 9)], Err(OffsetError::TimedOut { .. })));
        assert_eq!(admin.list_offsets([]).await, Ok(BTreeMap::new()));
    });
}

#[test]
fn a_planned_reset_stays_within_the_log() {
    administer(async |harness, admin| {
        fill(&mut harness.world(), 0, 5, 1);
        let partitions = [("t".into(), 0), ("t".into(), 9)];
        for (to, expected) in [
            (Start::Earliest, 0),
            (Start::Latest, 5),
            (Start::Offset(-1), 0),
            (Start::Offset(3), 3),
            (Start::Offset(99), 5),
            (Start::Timestamp(20), 2),
            (Start::Timestamp(999), 5),
        ] {
            let plan = admin.plan_offset_reset(&partitions, to).await.unwrap();
            assert_eq!(plan[&partitions[0]], Ok(expected), "{to:?}");
            assert!(matches!(plan[&partitions[1]], Err(OffsetError::TimedOut { .. })), "{to:?}");
        }
    });
}

#[test]
fn configurations_are_set_and_reset() {
    administer(async |harness, admin| {
        let topic = |name: &str| ConfigResource::Topic(name.to_owned());
        let changes = [("retention.ms", Some("5")), ("segment.ms", None)];
        assert_eq!(admin.alter_configs(topic("t"), changes).await, Ok(()));
        let expected = [("retention.ms".into(), 0, Some("5".into())), ("segment.ms".into(), 1, None)];
        assert_eq!(harness.world().brokers.altered, expected);
        assert_eq!(
            refusal(&admin.alter_configs(topic("nowhere"), changes).await),
            Some(ErrorCode::UnknownTopicOrPartition)
        );
    });
}

#[test]
fn without_a_broker_every_operation_ends_in_time_and_says_why() {
    administer(async |harness, admin| {
        for node in 1..=3 {
            harness.world().down(node);
        }
        let start = harness.world().now.monotonic;
        let error = admin.describe_all_topics().await.unwrap_err();
        assert!(matches!(error, Error::Admin(AdminError::TimedOut { .. })), "{error}");
        let created = admin.create_topics([NewTopic::new("a")], false).await.unwrap();
        assert!(matches!(created["a"], Err(Error::Admin(AdminError::TimedOut { .. }))));
        assert_eq!(harness.world().now.monotonic.since(start).as_secs(), 10);
    });
}

#[test]
fn a_topic_gets_more_partitions() {
    administer(async |harness, admin| {
        assert_eq!(admin.grow_topic("t", 5).await, Ok(()));
        assert_eq!(harness.world().brokers.topics["t"].len(), 5);
        assert_eq!(refusal(&admin.grow_topic("t", 4).await), Some(ErrorCode::InvalidPartitions));
    });
}

#[test]
fn an_isolated_broker_does_not_get_every_retry() {
    administer(async |harness, admin| {
        harness.world().brokers.isolated = Some(1);
        admin.describe_cluster().await.unwrap();
    });
}

#[test]
fn a_loading_coordinator_is_retried_and_followed_to_another_broker() {
    administer(async |harness, admin| {
        harness.world().brokers.group.insert(Group::new(2)).loads = true;
        let error = admin.group_offsets("g").await.unwrap_err().to_string();
        assert!(error.contains("not done in time: COORDINATOR_LOAD_IN_PROGRESS"), "{error}");
        let mut offsets = pin!(admin.group_offsets("g"));
        assert_eq!(harness.timeout(TIMEOUT / 5, &mut offsets).await, None);
        harness.world().down(2);
        harness.world().brokers.group = Some(Group::new(3));
        assert_eq!(offsets.await, Ok(BTreeMap::new()));
    });
}

#[test]
fn dropping_the_future_or_closing_the_client_ends_the_retries() {
    run(World::new(&[1, 2]), async |harness| {
        harness.world().brokers.controller = 2;
        harness.world().down(2);
        let client = harness.connect(|builder| builder).await;
        let admin = client.admin();
        assert_eq!(harness.timeout(TIMEOUT, admin.create_topic("dropped")).await, None);
        harness.world().up(2);
        harness.sleep(TIMEOUT).await;
        assert!(harness.world().brokers.topics.is_empty());

        harness.world().brokers.group.insert(Group::new(2)).loads = true;
        let mut idle = pin!(admin.group_offsets("g"));
        assert_eq!(harness.timeout(TIMEOUT, &mut idle).await, None);
        assert_eq!(harness.timeout(TIMEOUT, client.close()).await, Some(Ok(())));
        assert_eq!(idle.await.unwrap_err().kind(), ErrorKind::Closed);
    });
}
