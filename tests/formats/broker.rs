//! The state of the broker: metadata, records, the tier, groups, queues and transactions.

use std::{fs, mem::forget, os::unix::fs::PermissionsExt, time::Duration};

use kauri_client::{
    Compression, ErrorCode, GroupProtocol, NewRecord, NewTopic, Payload,
    admin::{Acl, AclFilter, ConfigResource, GroupType, NodeIntent, OffsetAt, Operation, Pattern, Resource},
};
use kauri_protocol::{
    RequestMessage,
    messages::{
        EndTxnRequest, ProduceRequest, TxnOffsetCommitRequest,
        produce::{PartitionProduceData, TopicProduceData},
        txn_offset_commit::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
    },
};
use kauri_tests::{kafka, polling, process::Process};

use crate::site::{EPOCH, Site, WAIT_MAX, read, succeed, until, values};

/// Each becomes an object, so that the manifest gets a page.
const TIERED_RECORDS: i64 = 140;
/// More than a page of their index holds.
const ABORTS: i64 = 520;
/// Of sessions and transactions. It counts only while a node runs.
const TIMEOUT: Duration = Duration::from_secs(900);
const MEMBERS: [(&str, GroupProtocol, GroupType); 2] = [
    ("classic", GroupProtocol::Classic, GroupType::Classic),
    ("managed", GroupProtocol::Consumer, GroupType::Consumer),
];
/// After an aborted and a committed transaction of one record.
const OPEN_OFFSET: i64 = 4;
const MOVE_RATE: &str = "follower.replication.throttled.rate";

/// Enough for a closed and an open segment. A checkpoint keeps less in itself.
fn large_values() -> [String; 5] {
    ["a", "b", "c", "d", "e"].map(|letter| letter.repeat(300_000))
}

/// Over 1 MiB of ACLs, so that a checkpoint stores the metadata image in a separate file.
fn prefixed_acls() -> Vec<Acl> {
    let acl = |number| Acl::allow("User:bob", Operation::Read, Resource::Group, &format!("{number:0>1000}"));
    (0..1100).map(|number| Acl { pattern: Pattern::Prefixed, ..acl(number) }).collect()
}

/// Writes what a sample has only once.
pub(crate) async fn write_cluster(site: &mut Site) {
    site.join();
    site.kauri("node remove 4");
    site.cluster.nodes.pop();

    let (kauri, timeout) = (site.client().await, TIMEOUT.as_millis().to_string());
    let configs = [
        ("log.retention.ms", Some("-1")),
        ("group.consumer.max.session.timeout.ms", Some(&timeout)),
        ("group.consumer.session.timeout.ms", Some(&timeout)),
    ];
    kauri.admin().alter_configs(ConfigResource::AllBrokers, configs).await.unwrap();
    fs::write(site.path("ann.password"), site.kauri("user add ann")).unwrap();
    fs::set_permissions(site.path("ann.password"), fs::Permissions::from_mode(0o600)).unwrap();
    site.kauri("acl allow ann --operation read --topic compacted");
    let administrator = site.administrator().await;
    for acls in prefixed_acls().chunks(100) {
        administrator.admin().create_acls(acls.to_vec()).await.unwrap();
    }

    site.kauri("topic create compacted --config cleanup.policy=compact --config segment.ms=1 --config min.cleanable.dirty.ratio=0");
    for (time, value) in (EPOCH..).step_by(10).zip(["a1", "b1", "a2", "c1"]) {
        kauri.send("compacted", value).key(&value[..1]).timestamp(time).await.unwrap();
    }
    until(["b1", "a2", "c1"], async || values(&kauri, "compacted").await).await;

    site.kauri("topic create tiered --replication-factor 1 --config remote.storage.enable=true --config segment.ms=1 --config local.retention.ms=1");
    for number in 0..TIERED_RECORDS {
        kauri.send("tiered", number.to_string()).timestamp(EPOCH + 10 * number).await.unwrap();
        let described =
            || serde_json::from_str::<serde_json::Value>(&site.kauri("topic describe tiered --json")).unwrap();
        until(0, async || described()[0]["partitions"][0]["local_bytes"].take()).await;
    }

    site.kauri("topic create large --config segment.bytes=1048576 --config compression.type=uncompressed");
    for value in large_values() {
        kauri.send("large", value).timestamp(EPOCH).await.unwrap();
    }

    site.kauri("topic create moving --replication-factor 1 --config compression.type=uncompressed");
    site.kauri("topic reassign moving --partition 0 --to 1");
    until(0, async || kauri.admin().list_reassignments().await.unwrap().len()).await;
    for value in large_values() {
        kauri.send("moving", value).timestamp(EPOCH).await.unwrap();
    }
    kauri.admin().alter_configs(ConfigResource::AllBrokers, [(MOVE_RATE, Some("1"))]).await.unwrap();
    site.kauri("topic reassign moving --partition 0 --to 2");

    site.kauri("topic create aborts --replication-factor 1");
    let mut producer = kauri.transactions("aborts").await.unwrap();
    for number in 0..ABORTS {
        let mut transaction = producer.begin().await.unwrap();
        transaction.send("aborts", "aborted").timestamp(EPOCH).await.unwrap();
        until(2 * number + 1, async || kauri.admin().offsets("aborts").await.unwrap()[&0].end).await;
        transaction.abort().await.unwrap();
    }
    kauri.send("aborts", "visible").timestamp(EPOCH).await.unwrap();

    let source = Site::new(1);
    source.kauri("topic create mirrored --config retention.ms=-1");
    source.client().await.send("mirrored", "copy").timestamp(EPOCH).await.unwrap();
    let mut mirror = site.command(&format!("mirror run --from {}", source.cluster.bootstrap()));
    let _mirror = Process::spawn(mirror.env("KAURI_CLUSTER_KEY", "cluster.key"));
    until(Some(1), async || Some(kauri.admin().offsets("mirrored").await.ok()?[&0].end)).await;
}

/// Checks what a backup has of [`write_cluster`].
pub(crate) async fn check_shared(site: &Site) {
    let kauri = site.client().await;
    let consume = r"consume compacted --exit --format %o:%s, --ca ca.pem --user ann --password-file ann.password";
    assert_eq!(succeed(&mut site.command(consume)), "1:b1,2:a2,3:c1,");
    let mut acls = site.administrator().await.admin().describe_acls(AclFilter::default()).await.unwrap();
    acls.sort_by(|one, other| one.name.cmp(&other.name));
    assert_eq!(acls.pop(), Some(Acl::allow("User:ann", Operation::Read, Resource::Topic, "compacted")));
    assert!(acls == prefixed_acls());
    assert!(values(&kauri, "large").await == large_values());
    assert_eq!(values(&kauri, "aborts").await, ["visible"]);
    assert_eq!(values(&kauri, "tiered").await, Vec::from_iter((0..TIERED_RECORDS).map(|it| it.to_string())));
    let found = kauri.admin().list_offsets([("tiered", 0, OffsetAt::Timestamp(EPOCH + 65))]).await.unwrap();
    assert_eq!(found.into_values().next().unwrap().unwrap().unwrap().offset, 7);
}

/// Checks the metadata that only the directories have.
pub(crate) async fn check_cluster(site: &Site) {
    let kauri = site.client().await;
    let balance = kauri.admin().describe_balance(&[]).await.unwrap();
    let intents = Vec::from_iter(balance.nodes.iter().map(|(id, node)| (*id, node.intent.unwrap())));
    assert_eq!(intents, [(1, NodeIntent::Active), (2, NodeIntent::Active), (3, NodeIntent::Cordoned)]);
    assert_eq!(balance.pinned_partitions, 3);
    assert_eq!(kauri.admin().list_reassignments().await.unwrap()[&("moving".into(), 0)].adding, [2]);
    kauri.admin().alter_configs(ConfigResource::AllBrokers, [(MOVE_RATE, None)]).await.unwrap();
    until([2], async || kauri.admin().describe_topic("moving").await.unwrap().partitions[&0].replicas.clone()).await;
    assert!(values(&kauri, "moving").await == large_values());
    let configs = kauri.admin().describe_configs(ConfigResource::AllBrokers).await.unwrap();
    assert_eq!(configs["log.retention.ms"].value.as_deref(), Some("-1"));
    assert_eq!(values(&kauri, "mirrored").await, ["copy"]);
    assert_eq!(kauri.send("mirrored", "own").await.unwrap_err().code(), Some(ErrorCode::PolicyViolation));
}

/// The topics of a set. Its groups and its transactional id have the names of their topics.
fn topics(set: &str) -> [String; 4] {
    ["records", "jobs", "transactions", "deleted"].map(|name| format!("{set}-{name}"))
}

pub(crate) async fn write(site: &Site, set: &str) {
    let (kauri, topics) = (site.client().await, topics(set));
    let (admin, [records, jobs, transactions, deleted]) = (kauri.admin(), topics.each_ref().map(String::as_str));
    site.kauri("node activate 3");
    for topic in &topics {
        admin.create_topic(NewTopic::new(topic)).await.unwrap();
    }
    admin.delete_topic(deleted).await.unwrap();
    admin.grow_topic(records, 2).await.unwrap();
    admin.set_topic_config(records, "max.message.bytes", Some("5000")).await.unwrap();
    site.kauri(&format!("topic reassign {records} --partition 1 --to 2,1"));
    site.kauri(&format!("quota set {set} --produce-bytes 123456"));
    site.kauri("node cordon 3");

    kauri.send(records, "deleted").partition(0).timestamp(EPOCH).await.unwrap();
    for (time, compression) in (EPOCH..).zip(Compression::ALL) {
        let record = NewRecord::new(compression.name().repeat(50)).key("key").header("header", "value");
        let producer = site.builder().compression(compression).connect().await.unwrap();
        producer.send(records, record.partition(0).timestamp(time)).await.unwrap();
    }
    admin.delete_records(records, 0, 1).await.unwrap();
    for (name, protocol, _) in MEMBERS {
        let member = kauri.subscribe(records).group(&format!("{set}-{name}")).protocol(protocol).instance_id(name);
        let member = if protocol == GroupProtocol::Classic { member.session_timeout(TIMEOUT) } else { member };
        let mut member = member.processing_time_max(TIMEOUT).manual_commits().await.unwrap();
        let first = member.next().await.unwrap().unwrap();
        member.commit_record(&first).await.unwrap();
        forget(member);
    }

    admin.set_group_config(jobs, "share.auto.offset.reset", Some("earliest")).await.unwrap();
    kauri
        .send_all(jobs, ["accept", "release", "reject", "accept"].map(|it| NewRecord::new(it).timestamp(EPOCH)))
        .await
        .unwrap();
    let (mut queue, mut held) = (kauri.queue(jobs, jobs).await.unwrap(), None);
    for _ in 0..4 {
        let job = queue.next().await.unwrap().unwrap();
        match job.text().unwrap() {
            "accept" => job.accept().await.unwrap(),
            "reject" => job.reject().await.unwrap(),
            _ => held = Some(job),
        }
    }
    queue.close().await.unwrap();
    drop(held);

    let mut producer = kauri.transactions(transactions).timeout(TIMEOUT).await.unwrap();
    for (end, value) in [(1, "aborted"), (3, "committed"), (OPEN_OFFSET + 1, "open")] {
        let mut transaction = producer.begin().await.unwrap();
        transaction.send(transactions, value).timestamp(EPOCH).await.unwrap();
        until(end, async || admin.offsets(transactions).await.unwrap()[&0].end).await;
        match value {
            "aborted" => transaction.abort().await.unwrap(),
            "committed" => transaction.commit().await.unwrap(),
            _ => forget(transaction),
        }
    }
    forget(producer);
    // The SDK sends offsets only with the commit.
    let open = admin.describe_transaction(transactions).await.unwrap();
    let partitions = vec![TxnOffsetCommitRequestPartition { committed_offset: 3, ..Default::default() }];
    let request = TxnOffsetCommitRequest {
        transactional_id: open.id,
        group_id: transactions.into(),
        producer_id: open.producer_id,
        producer_epoch: open.producer_epoch,
        topics: vec![TxnOffsetCommitRequestTopic { name: records.into(), partitions, ..Default::default() }],
        ..Default::default()
    };
    call(site, &request, 5, |response| response.topics[0].partitions[0].error_code);
}

/// Checks what a backup has of [`write`].
pub(crate) async fn check(site: &Site, set: &str) {
    let (kauri, [records, jobs, transactions, deleted]) = (site.client().await, topics(set));
    let admin = kauri.admin();
    assert!(!admin.list_topics().await.unwrap().contains(&deleted.into()));
    assert_eq!(admin.offsets(&records).await.unwrap(), [(0, 1..6), (1, 0..0)].into());
    assert_eq!(admin.topic_config(&records).await.unwrap()["max.message.bytes"].value.as_deref(), Some("5000"));
    let quotas = site.kauri("quota list");
    assert!(quotas.lines().any(|line| line.contains(set) && line.contains("123456")), "{quotas}");

    assert_eq!(values(&kauri, &records).await, Compression::ALL.map(|it| it.name().repeat(50)));
    for (time, record) in (EPOCH..).zip(read(&kauri, &records).await) {
        assert_eq!((record.timestamp, record.header("header")), (time, Some("value".into())));
        assert_eq!(record.key, Some("key".into()));
    }
    // A producer id that is given out again would make this a duplicate.
    assert_eq!(kauri.send(&records, Payload::NULL).partition(0).await.unwrap().offset, Some(6));
    for (name, ..) in MEMBERS {
        assert_eq!(admin.group_offsets(&format!("{set}-{name}")).await.unwrap()[&(records.as_str().into(), 0)], 2);
    }
    assert_eq!(values(&kauri, &transactions).await, ["committed"]);

    let configs = admin.describe_configs(ConfigResource::Group(jobs.clone())).await.unwrap();
    assert_eq!(configs["share.auto.offset.reset"].value.as_deref(), Some("earliest"));
    kauri.send(&jobs, "new").await.unwrap();
    let mut queue = kauri.queue(&jobs, &jobs).await.unwrap();
    let jobs = [queue.next().await.unwrap().unwrap(), queue.next().await.unwrap().unwrap()];
    assert_eq!(jobs.each_ref().map(|job| (job.text().unwrap(), job.delivery_count())), [("release", 2), ("new", 1)]);
}

/// Checks the rest of [`write`]: the members are still in their groups, and the producer ends its transaction.
pub(crate) async fn check_sessions(site: &Site, set: &str) {
    let (kauri, [records, _, transactions, _]) = (site.client().await, topics(set));
    let admin = kauri.admin();
    assert_eq!(admin.describe_topic(&records).await.unwrap().partitions[&1].replicas, [2, 1]);
    for (name, _, group_type) in MEMBERS {
        let group = admin.describe_group(&format!("{set}-{name}")).await.unwrap();
        let members = Vec::from_iter(group.members.iter().map(|it| (it.instance_id.as_deref(), it.assignment.len())));
        assert_eq!((group.group_type, &*group.state, members), (group_type, "Stable", vec![(Some(name), 2)]));
    }

    // Only a producer with an open transaction never expires, so this one repeats its last batch.
    let open = admin.describe_transaction(&transactions).await.unwrap();
    let batch = kafka::Client::new(&site.cluster.bootstrap(), WAIT_MAX).fetch(&transactions, 0, OPEN_OFFSET, 1 << 10);
    let batch = [&[0; 8], &batch[8..]].concat();
    let partition_data = vec![PartitionProduceData { index: 0, records: Some(batch.into()) }];
    let topic_data = vec![TopicProduceData { name: open.id.clone(), partition_data, ..Default::default() }];
    let request = ProduceRequest { transactional_id: Some(open.id.clone()), acks: -1, timeout_ms: 10_000, topic_data };
    let response = call(site, &request, 12, |response| response.responses[0].partition_responses[0].error_code);
    assert_eq!(response.responses[0].partition_responses[0].base_offset, OPEN_OFFSET);

    let offsets = async || Vec::from_iter(admin.group_offsets(&transactions).await.unwrap().into_values());
    assert_eq!(offsets().await, [0_i64; 0]);
    let (producer_id, producer_epoch) = (open.producer_id, open.producer_epoch);
    let request = EndTxnRequest { transactional_id: open.id, producer_id, producer_epoch, committed: true };
    call(site, &request, 5, |response| response.error_code);
    until(["committed", "open"], async || values(&kauri, &transactions).await).await;
    until([3], offsets).await;
}

/// Sends a request to each node, until the one that leads accepts it.
fn call<M: RequestMessage>(site: &Site, request: &M, version: i16, code: fn(&M::Response) -> ErrorCode) -> M::Response {
    let mut nodes = site.cluster.nodes.iter().cycle();
    polling::until("a response of the leader", WAIT_MAX, || {
        let response = nodes.next()?.connect().call(request, version).unwrap();
        assert!(code(&response).is_ok() || code(&response).is_retriable(), "{}", code(&response).name());
        code(&response).is_ok().then_some(response)
    })
}
