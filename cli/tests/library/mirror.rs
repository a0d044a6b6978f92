//! Mirrors one test cluster into another, through the library behind `kauri mirror`.

use std::{cell::RefCell, time::Duration};

use kauri::testing::Cluster;
use kauri_client::{
    Client, ErrorCode, NewTopic,
    admin::{ConfigResource, NodeChange, NodeIntent, QuotaName, QuotaTarget},
    connect,
};
use kauri_mirror::{
    Destination, DestinationState, Error, Mirror, Pattern, Position, Source, SourceOptions, Stop, Writer,
    mirror::{Event, Options, Promotion, Status, Step, TopicState, force_promotion},
};
use tokio::time::{sleep, timeout};

const TOPIC: &str = "orders";
const TIMEOUT: Duration = Duration::from_secs(60);
const QUICK: Promotion = Promotion { quiet: Duration::from_millis(300), timeout: TIMEOUT };

struct Pair {
    _clusters: [Cluster; 2],
    source: Client,
    destination: Client,
    mirror: Mirror,
    warnings: RefCell<Vec<String>>,
}

impl Pair {
    /// The source has the topic with three records, in one batch each.
    async fn start() -> Self {
        let clusters = [Cluster::start(1).await.unwrap(), Cluster::start(1).await.unwrap()];
        let source = connect(clusters[0].bootstrap()).await.unwrap();
        let destination = connect(clusters[1].bootstrap()).await.unwrap();
        source.admin().create_topic(NewTopic::new(TOPIC).partitions(1).config("retention.ms", "-1")).await.unwrap();
        send(&source, ["a", "b", "c"]).await;
        let mirror = Mirror::new(&source, &destination, Options::default());
        Self { _clusters: clusters, source, destination, mirror, warnings: RefCell::default() }
    }

    async fn run(&self) -> Result<(), Error> {
        let on_event = |event: Event<'_>| {
            if let Event::Warning(warning) = event {
                self.warnings.borrow_mut().push(warning.to_owned());
            }
        };
        timeout(TIMEOUT, self.mirror.run(on_event)).await.unwrap_or_else(|_| panic!("timed out: {:?}", self.warnings))
    }

    /// Runs the mirror until its status is as wanted, and then kills it.
    async fn run_until(&self, is_wanted: impl Fn(&Status) -> bool) {
        let wait = async {
            while !is_wanted(&self.mirror.status().await.unwrap()) {
                sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            result = self.run() => panic!("the mirror ended: {result:?}"),
            () = wait => {}
        }
    }

    async fn catch_up(&self) {
        let is_copied =
            |status: &Status| status.topics[0].partitions.iter().all(|it| it.end == it.source.high_watermark);
        self.run_until(|status| status.topics[0].state == TopicState::Mirroring && is_copied(status)).await;
    }

    async fn differences(&self) -> Vec<String> {
        let mut found = Vec::new();
        self.mirror.verify(|verified, _| found.extend(verified.difference)).await.unwrap();
        found
    }
}

async fn send<const N: usize>(client: &Client, values: [&str; N]) {
    for value in values {
        client.send(TOPIC, value).partition(0).await.unwrap();
    }
}

/// The committed records of partition 0 as `offset:value`, up to the one with the value `last`.
async fn read(client: &Client, last: &str) -> String {
    let (mut records, mut found) = (client.subscribe(TOPIC).await.unwrap(), Vec::new());
    while !found.last().is_some_and(|it: &String| it.ends_with(last)) {
        let record = timeout(TIMEOUT, records.next()).await.unwrap().unwrap().unwrap();
        found.push(format!("{}:{}", record.offset, String::from_utf8_lossy(record.bytes())));
    }
    found.join(" ")
}

#[tokio::test]
async fn a_migration_keeps_offsets_configurations_and_the_positions_of_groups() {
    let pair = Pair::start().await;
    let mut transactions = pair.source.transactions("t").await.unwrap();
    let mut aborted = transactions.begin().await.unwrap();
    aborted.send(TOPIC, "never").await.unwrap();
    // An abort drops records that are not sent yet.
    pair.run_until(|status| {
        status.topics[0].partitions[0].transaction.as_ref().is_some_and(|it| it.contains("of producer"))
    })
    .await;
    aborted.abort().await.unwrap();
    // The marker is written after the response.
    pair.run_until(|status| status.topics[0].partitions[0].end == 5).await;
    send(&pair.source, ["d"]).await;
    pair.source.admin().set_group_offsets("billing", [(TOPIC, 0, 2)]).await.unwrap();
    pair.source.admin().set_group_offsets("past-the-end", [(TOPIC, 0, 5000)]).await.unwrap();
    pair.catch_up().await;
    assert_eq!(
        kauri_console::inspect::mirrors(&pair.destination.admin(), None).await.unwrap()[TOPIC].state,
        "mirroring"
    );
    let refused = pair.destination.send(TOPIC, "too early").await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::PolicyViolation));

    pair.source.admin().grow_topic(TOPIC, 2).await.unwrap();
    pair.source.admin().set_group_offsets("billing", [(TOPIC, 0, 6)]).await.unwrap();
    let (ran, promoted) = tokio::join!(pair.run(), pair.mirror.promote(QUICK, |_| {}));
    assert_eq!((ran, promoted), (Ok(()), Ok(vec![TOPIC.into()])));
    send(&pair.destination, ["e"]).await;

    assert_eq!(read(&pair.source, "d").await, "0:a 1:b 2:c 5:d");
    assert_eq!(read(&pair.destination, "e").await, "0:a 1:b 2:c 5:d 6:e");
    let admin = pair.destination.admin();
    assert_eq!(admin.group_offsets("billing").await.unwrap()[&(TOPIC.into(), 0)], 6);
    assert_eq!(admin.topic_config(TOPIC).await.unwrap()["retention.ms"].value.as_deref(), Some("-1"));
    assert_eq!(admin.describe_topic(TOPIC).await.unwrap().partitions.len(), 2);
    assert_eq!(pair.differences().await, [""; 0]);
    let groups = pair.mirror.status().await.unwrap().groups;
    assert_eq!(groups.iter().map(|group| group.equal).collect::<Vec<_>>(), [1, 1]);
}

#[tokio::test]
async fn conflicts_are_named_and_stop_no_other_topic() {
    let pair = Pair::start().await;
    pair.destination.admin().create_topic(TOPIC).await.unwrap();
    let error = pair.run().await.unwrap_err().to_string();
    assert!(error.contains("topic orders exists here"), "{error}");

    pair.source.admin().create_topic(NewTopic::new("free").partitions(1)).await.unwrap();
    pair.source.send("free", "a").await.unwrap();
    pair.catch_up().await;
    assert!(pair.warnings.borrow().iter().any(|it| it.contains("topic orders exists here")));
    assert!(matches!(&pair.differences().await[..], [only] if only.contains("no mirror")));

    let error = Mirror::new(&pair.source, &pair.source, Options::default()).run(|_| {}).await.unwrap_err();
    assert!(error.to_string().contains("the same cluster"), "{error}");
}

#[tokio::test]
async fn a_promotion_never_leaves_records_behind_silently() {
    let pair = Pair::start().await;
    pair.catch_up().await;
    send(&pair.source, ["d", "e"]).await;
    // No mirror runs.
    let impatient = Promotion { quiet: Duration::ZERO, timeout: Duration::from_millis(1) };
    let error = pair.mirror.promote(impatient, |_| {}).await.unwrap_err();
    assert!(
        matches!(&error, Error::NotPromoted(why) if why[0].starts_with("offsets 3 to 4 of partition 0")),
        "{error}"
    );
    assert_eq!(pair.mirror.status().await.unwrap().topics[0].state, TopicState::Mirroring);

    force_promotion(&Destination::new(&pair.destination), &Pattern::default()).await.unwrap();
    send(&pair.destination, ["x", "y"]).await;
    let error = pair.mirror.promote(QUICK, |step| assert_ne!(step, Step::Promoting)).await.unwrap_err();
    assert_eq!(error, Error::LeftBehind(vec!["offsets 3 to 4 of partition 0 of topic orders".to_owned()]));
}

#[tokio::test]
async fn a_promotion_waits_for_a_group_that_has_moved_before_its_offsets() {
    let pair = Pair::start().await;
    pair.catch_up().await;
    let mut member = pair.destination.subscribe(TOPIC).group("billing").await.unwrap();
    member.next().await.unwrap().unwrap();
    pair.source.admin().set_group_offsets("billing", [(TOPIC, 0, 3)]).await.unwrap();
    let impatient = Promotion { quiet: Duration::ZERO, timeout: Duration::from_millis(1) };
    let error = pair.mirror.promote(impatient, |_| {}).await.unwrap_err();
    assert!(error.to_string().contains("group billing has members here"), "{error}");

    member.close().await.unwrap();
    // A group that has moved with its offsets is no obstacle.
    for client in [&pair.source, &pair.destination] {
        client.admin().set_group_offsets("moved", [(TOPIC, 0, 1)]).await.unwrap();
    }
    let mut member = pair.destination.subscribe(TOPIC).group("moved").await.unwrap();
    member.next().await.unwrap().unwrap();
    pair.mirror.promote(QUICK, |_| {}).await.unwrap();
    assert_eq!(pair.destination.admin().group_offsets("billing").await.unwrap()[&(TOPIC.into(), 0)], 3);
}

#[tokio::test]
async fn the_copy_follows_deleted_records_and_never_a_topic_that_was_created_again() {
    let pair = Pair::start().await;
    pair.catch_up().await;
    send(&pair.source, ["d", "e", "f"]).await;
    pair.source.admin().delete_records(TOPIC, 0, 5).await.unwrap();
    pair.catch_up().await;
    assert_eq!(
        *pair.warnings.borrow(),
        ["partition 0 of topic orders: the source deleted offsets 3 to 4 before they were copied"]
    );
    assert_eq!(read(&pair.destination, "f").await, "5:f");

    pair.source.admin().delete_topic(TOPIC).await.unwrap();
    assert_eq!(pair.mirror.status().await.unwrap().topics[0].state, TopicState::Deleted);
    pair.source.admin().create_topic(TOPIC).await.unwrap();
    let stopped = format!("partition 0 of topic orders has stopped: {}", Stop::replaced());
    pair.run_until(|status| {
        status.topics[0].state == TopicState::Diverged && pair.warnings.borrow().contains(&stopped)
    })
    .await;
    assert!(matches!(pair.mirror.promote(QUICK, |_| {}).await, Err(Error::Conflicts(_))));
    assert_eq!(pair.destination.admin().offsets(TOPIC).await.unwrap()[&0], 5..6);
}

#[tokio::test]
async fn a_lack_of_nodes_postpones_only_new_topics_and_partitions() {
    let pair = Pair::start().await;
    pair.catch_up().await;
    let set_intent = async |intent| {
        let change =
            NodeChange { nodes: vec![1], intent, lower_replicas: false, validate_only: false, successor: None };
        pair.destination.admin().alter_nodes(change).await.unwrap();
    };
    set_intent(NodeIntent::Cordoned).await;
    pair.source.admin().grow_topic(TOPIC, 2).await.unwrap();
    pair.source.admin().create_topic("returns").await.unwrap();
    send(&pair.source, ["d"]).await;
    pair.catch_up().await;
    assert_eq!(pair.warnings.borrow().iter().filter(|it| it.contains("kauri node activate 1")).count(), 2);

    set_intent(NodeIntent::Active).await;
    pair.run_until(|status| status.topics[1].state == TopicState::Mirroring).await;
}

#[tokio::test]
async fn verify_finds_a_batch_that_the_copy_lacks() {
    let pair = Pair::start().await;
    let (source, destination) =
        (Source::new(&pair.source, SourceOptions::default()), Destination::new(&pair.destination));
    let topic = source.topics(&Pattern::default()).await.unwrap().remove(0);
    let prepared = destination.prepare(&[(TOPIC.into(), &topic)], false).await.unwrap();
    let DestinationState::Mirror(mirror) = &prepared[0].state else { panic!("{prepared:?}") };
    let mut chunk = source.read(&mut source.reader(&topic, 0, Position::default()), 1 << 20).await.unwrap().unwrap();
    chunk.batches.remove(1);
    destination.write(&mut Writer::new(mirror, 0), &chunk).await.unwrap();
    assert_eq!(pair.differences().await, ["the copy lacks the batch at offset 1"]);
}

#[tokio::test]
async fn other_records_at_the_same_offsets_and_in_the_same_epoch_stop_the_mirror_and_the_promotion() {
    let (pair, lost) = (Pair::start().await, Pair::start().await);
    send(&pair.source, ["new", "newer"]).await;
    send(&lost.source, ["old"]).await;
    // The copy gets the batches of another cluster, as if its source had lost those.
    let [source, earlier] = [&pair, &lost].map(|it| Source::new(&it.source, SourceOptions::default()));
    let topic = earlier.topics(&Pattern::default()).await.unwrap().remove(0);
    let chunk = earlier.read(&mut earlier.reader(&topic, 0, Position::default()), 1 << 20).await.unwrap().unwrap();
    let (topic, destination) =
        (source.topics(&Pattern::default()).await.unwrap().remove(0), Destination::new(&pair.destination));
    let prepared = destination.prepare(&[(TOPIC.into(), &topic)], false).await.unwrap();
    let DestinationState::Mirror(mirror) = &prepared[0].state else { panic!("{prepared:?}") };
    destination.write(&mut Writer::new(mirror, 0), &chunk).await.unwrap();

    let stop = "diverged: the source has other records than the copy at offset 3";
    let error = pair.mirror.promote(QUICK, |_| {}).await.unwrap_err();
    assert!(error.to_string().contains(stop), "{error}");
    pair.run_until(|_| pair.warnings.borrow().iter().any(|it| it.contains(stop))).await;
    // A backup continues in this way from the position in its catalog.
    let error = source.read(&mut source.reader(&topic, 0, chunk.after), 1 << 20).await.unwrap_err();
    assert!(error.to_string().contains(stop), "{error}");
}

#[tokio::test]
async fn resets_and_deletions_of_offsets_are_copied_or_stop_the_promotion() {
    let pair = Pair::start().await;
    let (there, here) = (pair.source.admin(), pair.destination.admin());
    let groups = ["deleted", "moved", "reset", "tried"];
    for group in groups {
        there.set_group_offsets(group, [(TOPIC, 0, 2)]).await.unwrap();
    }
    pair.run_until(|status| status.groups.iter().all(|group| group.equal == 1)).await;
    for group in ["moved", "tried"] {
        here.set_group_offsets(group, [(TOPIC, 0, 3)]).await.unwrap();
    }
    for (deleted, reset) in [("deleted", "reset"), ("moved", "tried")] {
        there.delete_group(deleted).await.unwrap();
        there.set_group_offsets(reset, [(TOPIC, 0, 1)]).await.unwrap();
    }
    let error = pair.mirror.promote(QUICK, |step| assert_ne!(step, Step::Promoting)).await.unwrap_err();
    assert!(matches!(&error, Error::Differences(it) if it.len() == 1 && it[0].contains("tried was reset")), "{error}");

    let options = Options { accepts_differences: true, ..Options::default() };
    Mirror::new(&pair.source, &pair.destination, options).promote(QUICK, |_| {}).await.unwrap();
    for (group, expected) in groups.into_iter().zip([None, Some(3), Some(1), Some(3)]) {
        assert_eq!(here.group_offsets(group).await.unwrap().into_values().next(), expected, "{group}");
    }
}

#[tokio::test]
async fn queues_and_quotas_move_and_other_defaults_are_named() {
    let pair = Pair::start().await;
    let (there, here) = (pair.source.admin(), pair.destination.admin());
    let address = QuotaTarget { address: Some(QuotaName::Named("192.0.2.1".into())), ..QuotaTarget::default() };
    there.alter_quotas(address, [("connection_creation_rate", Some(10.0))]).await.unwrap();
    there.alter_configs(ConfigResource::AllBrokers, [("group.share.delivery.count.limit", Some("7"))]).await.unwrap();
    there.set_group_config("unborn", "share.auto.offset.reset", Some("earliest")).await.unwrap();
    for group in ["moved", "waiting"] {
        there.set_share_group_offsets(group, [(TOPIC, 0, 2)]).await.unwrap();
    }
    pair.run_until(|status| status.groups.iter().filter(|group| group.is_share && group.equal == 1).count() == 2).await;
    let mut worker = pair.destination.queue(TOPIC, "moved").await.unwrap();
    let job = worker.next().await.unwrap().unwrap();
    assert_eq!(job.offset, 2);
    job.accept().await.unwrap();
    worker.close().await.unwrap();
    there.set_share_group_offsets("waiting", [(TOPIC, 0, 1)]).await.unwrap();

    let mut steps = String::new();
    pair.mirror.promote(QUICK, |step| steps += &format!("{step:?}")).await.unwrap();
    let (before, _) = steps.split_once("Promoting").unwrap();
    assert!(before.contains("count.limit=7 at the source, and 5 here") && before.contains("moved has run"), "{steps}");
    let (copy, all) = (Source::new(&pair.destination, SourceOptions::default()), Pattern::default());
    let starts = copy.share_offsets(&all, &[TOPIC.into()].into()).await.unwrap();
    assert_eq!(["moved", "waiting"].map(|group| starts[group][&(TOPIC.into(), 0)]), [3, 1]);
    assert_eq!(copy.group_configs(&all).await.unwrap()["unborn"]["share.auto.offset.reset"], "earliest");
    assert_eq!(here.describe_quotas().await.unwrap().len(), 1);
}

#[tokio::test]
async fn offsets_and_positions_never_overtake_the_records_of_other_topics() {
    let pair = Pair::start().await;
    let there = pair.source.admin();
    there.create_topic(NewTopic::new("positions").partitions(1).config("cleanup.policy", "compact")).await.unwrap();
    there.create_topic(NewTopic::new("results").partitions(1)).await.unwrap();
    // The transaction keeps a later result from being copied.
    let mut transactions = pair.source.transactions("t").await.unwrap();
    let mut open = transactions.begin().await.unwrap();
    open.send("results", "open").await.unwrap();
    pair.run_until(|status| status.topics[2].partitions[0].transaction.is_some()).await;
    pair.source.send("results", "of all orders").await.unwrap();
    pair.source.send("positions", "3").key("relay").await.unwrap();
    there.set_group_offsets("relay", [(TOPIC, 0, 3)]).await.unwrap();

    let here = pair.destination.admin();
    let first_offset = async {
        loop {
            match here.group_offsets("relay").await.unwrap().into_values().next() {
                Some(offset) => break offset,
                None => sleep(Duration::from_millis(100)).await,
            }
        }
    };
    tokio::select! {
        result = pair.run() => panic!("the mirror ended: {result:?}"),
        offset = first_offset => assert_eq!(offset, 0),
    }
    assert_eq!(here.offsets("positions").await.unwrap()[&0], 0..0);
    open.abort().await.unwrap();
    pair.run_until(|status| status.topics[1].partitions[0].end == 1 && status.groups[0].equal == 1).await;
}
