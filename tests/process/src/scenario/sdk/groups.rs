//! Consumer groups: commits, rebalances and static members.

use std::{collections::BTreeSet, time::Duration};

use kauri_client::{Assignor, Client, ErrorCode, ErrorKind, Result, Subscription};
use tokio::time::timeout;

use super::{STEP_TIMEOUT, await_value, next, texts, with_topic};

pub(super) const PARTITIONS: i32 = 4;

pub(super) async fn commits(bootstrap: &str) -> Result<()> {
    const NAME: &str = "commits";
    let client = with_topic(bootstrap, NAME, 1).await?;
    let admin = client.admin();
    let committed = async || Ok::<_, kauri_client::Error>(admin.group_offsets(NAME).await?.into_values().next());
    client.send_all(NAME, (0..10).map(|number| number.to_string())).await?;

    let mut records = client.subscribe(NAME).group(NAME).await?;
    assert_eq!(texts(&mut records, 3).await?, ["0", "1", "2"]);
    let group = admin.describe_group(NAME).await?;
    assert_eq!((group.state.as_str(), group.members.len()), ("Stable", 1));
    assert_eq!(group.members[0].assignment, BTreeSet::from([(NAME.into(), 0)]));
    assert!(admin.list_groups().await?.iter().any(|listed| listed.group == NAME));
    assert_eq!(admin.delete_group(NAME).await.expect_err("group is in use").code(), Some(ErrorCode::NonEmptyGroup));
    records.close().await?;
    assert_eq!(committed().await?, Some(3));

    let mut records = client.subscribe(NAME).group(NAME).await?;
    assert_eq!(texts(&mut records, 2).await?, ["3", "4"]);
    records.abandon().await;
    assert_eq!(committed().await?, Some(4), "the last record was not processed");

    admin.set_group_offsets(NAME, [(NAME, 0, 7)]).await?;
    let mut records = client.subscribe(NAME).group(NAME).manual_commits().await?;
    let seventh = next(&mut records).await?;
    assert_eq!((seventh.offset, next(&mut records).await?.offset), (7, 8));
    records.commit_record(&seventh).await?;
    records.close().await?;
    assert_eq!(committed().await?, Some(8));

    admin.delete_group(NAME).await?;
    await_value(None, committed).await;
    assert_eq!(admin.describe_group(NAME).await.expect_err("the group is deleted").kind(), ErrorKind::NotFound);
    client.close().await
}

/// A second member joins and the first one leaves. No member fails, so each record comes once.
pub(super) async fn rebalances(bootstrap: &str) -> Result<()> {
    for assignor in [Assignor::Range, Assignor::RoundRobin, Assignor::Sticky, Assignor::CooperativeSticky] {
        let name = &assignor.name();
        let client = with_topic(bootstrap, name, PARTITIONS).await?;
        let join = || {
            client.subscribe(name).group(name).group_config(|config| {
                config.assignors = vec![assignor];
                config.heartbeat_interval = Duration::from_millis(100);
            })
        };
        let mut members = vec![join().await?];
        share(&client, name, &mut members, "alone").await?;
        members.push(join().await?);
        share(&client, name, &mut members, "together").await?;
        assert_eq!(client.admin().describe_group(name).await?.assignor, *name);
        members.remove(0).close().await?;
        share(&client, name, &mut members, "left").await?;
        client.close().await?;
    }
    Ok(())
}

/// Waits until the members have equal shares, and checks that each gets the new records of its share and no others.
pub(super) async fn share(client: &Client, topic: &str, members: &mut [Subscription], value: &str) -> Result<()> {
    let each = PARTITIONS as usize / members.len();
    let balanced = async {
        while members.iter().any(|member| member.assignment().len() != each) {
            // A member takes part in a rebalance when its application asks for records.
            for member in &mut *members {
                let record = timeout(Duration::from_millis(10), member.next()).await;
                assert!(record.is_err(), "{topic}: nothing new was sent, and {record:?} came");
            }
        }
    };
    timeout(STEP_TIMEOUT, balanced).await.expect("the group gives all members equal shares");
    for partition in 0..PARTITIONS {
        client.send(topic, value).partition(partition).enqueue().await?;
    }
    client.flush().await?;
    let mut read = BTreeSet::new();
    for member in members {
        for _ in 0..each {
            let record = next(member).await?;
            assert_eq!(record.text()?, value, "{topic}");
            read.insert(record.partition);
        }
    }
    assert_eq!(read, (0..PARTITIONS).collect(), "{topic}");
    Ok(())
}

pub(super) async fn static_members(bootstrap: &str) -> Result<()> {
    const NAME: &str = "static";
    let client = with_topic(bootstrap, NAME, 1).await?;
    let join = || {
        let member = client.subscribe(NAME).group(NAME).instance_id("pod-0");
        member.group_config(|config| config.heartbeat_interval = Duration::from_millis(100))
    };
    client.send(NAME, "first").await?;
    let mut old = join().await?;
    next(&mut old).await?;
    old.commit().await?;
    let generation = old.membership().map(|(_, generation)| generation);

    let mut new = join().await?;
    let (fenced, ()) = tokio::join!(next(&mut old), async {
        let joined = async {
            while new.assignment().is_empty() {
                assert!(timeout(Duration::from_millis(10), new.next()).await.is_err(), "no record is redelivered");
            }
        };
        timeout(STEP_TIMEOUT, joined).await.expect("the new process gets the partition");
    });
    assert_eq!(fenced.expect_err("a new member took over the instance id").kind(), ErrorKind::Fenced);
    client.send(NAME, "second").await?;
    assert_eq!(next(&mut new).await?.text()?, "second");
    assert_eq!(new.membership().map(|(_, generation)| generation), generation, "the group did not rebalance");
    client.close().await
}
