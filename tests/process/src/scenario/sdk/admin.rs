//! The administration of topics.

use kauri_client::{ErrorCode, ErrorKind, NewTopic, Result};

use super::{await_value, next, with_topic};

const TOPIC: &str = "administered";

pub(super) async fn topics(bootstrap: &str) -> Result<()> {
    let client = with_topic(bootstrap, TOPIC, 2).await?;
    let admin = client.admin();
    assert_eq!(admin.describe_cluster().await?.nodes.into_keys().collect::<Vec<_>>(), [1, 2, 3]);
    assert_eq!(admin.create_topic(TOPIC).await.expect_err("the topic exists").kind(), ErrorKind::AlreadyExists);
    admin.ensure_topic(TOPIC).await?;
    for (topic, code) in [
        (NewTopic::new("wrong").replication_factor(4), ErrorCode::InvalidReplicationFactor),
        (NewTopic::new("wrong").config("no.such.key", "1"), ErrorCode::InvalidConfig),
    ] {
        assert_eq!(admin.create_topic(topic).await.expect_err("the new topic is invalid").code(), Some(code));
    }

    let is_listed = async || Ok(admin.list_topics().await?.iter().any(|name| name == TOPIC));
    await_value(true, is_listed).await;
    let replicas = async || {
        let partitions = admin.describe_topic(TOPIC).await?.partitions;
        Ok(partitions.values().map(|partition| partition.replicas.len()).collect::<Vec<_>>())
    };
    await_value(vec![3, 3], replicas).await;
    client.send(TOPIC, "first").partition(1).await?;
    admin.grow_topic(TOPIC, 3).await?;
    client.send(TOPIC, "second").partition(2).await?;
    await_value(vec![0..0, 0..1, 0..1], async || Ok(admin.offsets(TOPIC).await?.into_values().collect())).await;

    let retention = async || {
        let entry = admin.topic_config(TOPIC).await?.remove("retention.ms").expect("every topic has this key");
        Ok((entry.value.map(|value| value.to_string()), entry.is_default))
    };
    admin.set_topic_config(TOPIC, "retention.ms", Some("3600000")).await?;
    await_value((Some("3600000".to_owned()), false), retention).await;
    admin.set_topic_config(TOPIC, "retention.ms", None).await?;
    await_value(true, async || Ok(retention().await?.1)).await;

    admin.delete_topic(TOPIC).await?;
    await_value(false, is_listed).await;
    assert_eq!(admin.delete_topic("never-created").await.expect_err("no such topic").kind(), ErrorKind::NotFound);
    // The producer still holds the deleted topic's id and sequence numbers.
    admin.create_topic(NewTopic::new(TOPIC).partitions(2)).await?;
    assert_eq!(client.send(TOPIC, "again").partition(1).await?.offset, Some(0));
    assert_eq!(next(&mut client.subscribe(TOPIC).partitions([1]).await?).await?.text()?, "again");
    client.close().await
}
