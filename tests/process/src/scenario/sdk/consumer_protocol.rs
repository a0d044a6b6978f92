//! Consumer groups whose coordinator assigns (KIP-848).

use std::{collections::BTreeSet, time::Duration};

use kauri_client::{
    Assignor, Client, ErrorCode, ErrorKind, Event, GroupProtocol, NewTopic, Rebalance, Result, Subscribe,
    admin::GroupType,
};
use tokio::time::timeout;

use super::{
    STEP_TIMEOUT, await_value,
    groups::{PARTITIONS, share},
    next, texts, with_topic,
};

fn subscribe(client: &Client, name: &str) -> Subscribe {
    client.subscribe(name).group(name).protocol(GroupProtocol::Consumer)
}

/// A group changes its protocol member by member, and back. No member fails, so each record comes once.
pub(super) async fn migration(bootstrap: &str) -> Result<()> {
    const NAME: &str = "migration";
    let client = with_topic(bootstrap, NAME, PARTITIONS).await?;
    let admin = client.admin();
    let classic = || {
        let member = client.subscribe(NAME).group(NAME);
        member.group_config(|config| config.heartbeat_interval = Duration::from_millis(100))
    };
    let kinds = async || {
        let group = admin.describe_group(NAME).await?;
        Ok((group.group_type, group.members.iter().filter(|member| member.is_classic).count()))
    };
    let mut members = vec![classic().await?];
    share(&client, NAME, &mut members, "classic").await?;
    members.push(subscribe(&client, NAME).server_assignor("range").await?);
    share(&client, NAME, &mut members, "mixed").await?;
    await_value((GroupType::Consumer, 1), kinds).await;

    members.remove(0).close().await?;
    members.push(subscribe(&client, NAME).server_assignor("range").await?);
    share(&client, NAME, &mut members, "new").await?;
    let group = admin.describe_group(NAME).await?;
    assert_eq!((group.assignor.as_str(), group.members.len()), ("range", 2));
    for member in &members {
        let described = group.members.iter().find(|it| it.id == member.membership().expect("the member has joined").0);
        let described = described.expect("the group has the member");
        assert_eq!(described.assignment, BTreeSet::from_iter(member.assignment()));
        assert_eq!(described.target_assignment.as_ref(), Some(&described.assignment));
        assert_eq!(described.topics, [NAME.into()].into());
    }
    assert!(admin.list_groups().await?.iter().any(|it| it.group == NAME && it.group_type == GroupType::Consumer));

    members.remove(0).close().await?;
    members.push(classic().await?);
    share(&client, NAME, &mut members, "mixed again").await?;
    members.remove(0).close().await?;
    share(&client, NAME, &mut members, "classic again").await?;
    await_value((GroupType::Classic, 1), kinds).await;
    client.close().await
}

pub(super) async fn regular_expressions(bootstrap: &str) -> Result<()> {
    let client = with_topic(bootstrap, "logs.a", 1).await?;
    client.admin().create_topic("other.logs.a").await?;
    client.send("other.logs.a", "not matched").await?;
    client.send("logs.a", "a").await?;
    let mut records = client.subscribe_matching(r"logs\..*").group("regex").await?;
    assert_eq!(next(&mut records).await?.text()?, "a");
    client.admin().create_topic(NewTopic::new("logs.b").partitions(1)).await?;
    client.send("logs.b", "b").await?;
    assert_eq!(next(&mut records).await?.text()?, "b");
    assert_eq!(records.assignment(), [("logs.a".into(), 0), ("logs.b".into(), 0)]);

    let malformed = client.subscribe_matching("logs[").group("regex");
    let unknown = subscribe(&client, "logs.a").server_assignor("unknown");
    for (member, code) in [(malformed, ErrorCode::InvalidRegularExpression), (unknown, ErrorCode::UnsupportedAssignor)]
    {
        let error = next(&mut member.await?).await.expect_err("the broker refuses the member's settings");
        assert_eq!((error.kind(), error.code()), (ErrorKind::Config, Some(code)));
    }
    client.close().await
}

/// A static member's successor waits for it, and continues where it has stopped.
pub(super) async fn static_members(bootstrap: &str) -> Result<()> {
    const NAME: &str = "successors";
    let client = with_topic(bootstrap, NAME, 1).await?;
    client.send_all(NAME, ["first", "second"]).await?;
    let mut old = subscribe(&client, NAME).instance_id("pod-0").await?;
    assert_eq!(next(&mut old).await?.text()?, "first");
    let epoch = client.admin().describe_group(NAME).await?.epoch;
    let mut new = subscribe(&client, NAME).instance_id("pod-0").await?;
    assert!(timeout(Duration::from_millis(300), new.next()).await.is_err(), "the instance id is in use");
    old.close().await?;
    assert_eq!(next(&mut new).await?.text()?, "second");
    assert_eq!(client.admin().describe_group(NAME).await?.epoch, epoch, "the group did not rebalance");
    client.close().await
}

/// An eager member releases its partition in a rebalance and gets it back, while a transaction has its first record.
/// The coordinator sees one owner throughout (KIP-1251), so only the client knows that the record is read twice.
pub(super) async fn transactions(bootstrap: &str) -> Result<()> {
    const NAME: &str = "reread";
    let client = with_topic(bootstrap, NAME, 1).await?;
    client.admin().create_topic("reread-copies").await?;
    client.admin().create_topic("reread-other").await?;
    client.send_all(NAME, ["a"]).await?;
    let mut transactions = client.transactions(NAME).await?;
    let other = client.subscribe("reread-other").group(NAME).protocol(GroupProtocol::Consumer);
    let _first = other.clone().await?;
    await_value(1, async || Ok(client.admin().describe_group(NAME).await?.members.len())).await;
    let eager = client.subscribe(NAME).group(NAME).transactional().group_config(|config| {
        (config.assignors, config.heartbeat_interval) = (vec![Assignor::Range], Duration::from_millis(100));
    });
    let mut records = eager.await?;
    let record = next(&mut records).await?;
    let mut transaction = transactions.begin_with(&records).await?;
    transaction.send("reread-copies", record.bytes()).await?;
    let _second = other.await?;
    let event = timeout(STEP_TIMEOUT, records.next_event()).await.expect("the group rebalances");
    assert!(matches!(event, Some(Ok(Event::Rebalance(Rebalance::Revoking(_))))), "{event:?}");
    transaction.send("reread-copies", next(&mut records).await?.bytes()).await?;
    assert_eq!(transaction.commit().await.expect_err("a record was copied twice").kind(), ErrorKind::Aborted);
    records.close().await?;

    client.send(NAME, "b").await?;
    let mut records = subscribe(&client, NAME).transactional().await?;
    for (expected, commits) in [("a", false), ("a", true), ("b", true)] {
        let record = next(&mut records).await?;
        assert_eq!(record.text()?, expected);
        let mut transaction = transactions.begin_with(&records).await?;
        transaction.send("reread-copies", record.bytes()).await?;
        if commits { transaction.commit().await? } else { transaction.abort().await? }
    }
    assert_eq!(texts(&mut client.subscribe("reread-copies").await?, 2).await?, ["a", "b"]);
    client.close().await
}
