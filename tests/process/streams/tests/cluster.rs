//! Applications against a cluster in this process: the examples, restarts, scaling, and what must be refused.
#![expect(dead_code, reason = "the `main` functions of the examples")]
#![expect(clippy::duplicate_mod, reason = "each example includes its helpers")]

#[path = "../../../../client/streams/examples/accounts.rs"]
mod accounts;
#[path = "../../../../client/streams/examples/orders.rs"]
mod orders;
#[path = "../../../../client/streams/examples/purchases.rs"]
mod purchases;
#[path = "../../../../client/streams/examples/saga.rs"]
mod saga;

use std::{collections::BTreeMap, time::Duration};

use kauri::testing::Cluster;
use kauri_client::{Client, NewRecord, NewTopic};
use kauri_streams::{App, Error, Running, SECOND, Store, Topic, Topology, Tumbling, Windowed};
use tokio::time::{sleep, timeout};

const WAIT_MAX: Duration = Duration::from_secs(120);
const WORDS: Topic<String, String> = Topic::new("words");
const TOTALS: Topic<String, u64> = Topic::new("totals");
const COUNTS: Store<String, u64> = Store::new("counts");

fn count(t: &Topology) {
    t.stream(WORDS).count(COUNTS).updates().to(TOTALS);
}

/// One node, and the topic of words.
async fn cluster(partitions: i32) -> (Cluster, Client) {
    let cluster = Cluster::builder().nodes(1).set("group_initial_rebalance_delay_ms", 0).start().await.unwrap();
    let kauri = kauri_client::connect(cluster.bootstrap()).await.unwrap();
    kauri.admin().create_topic(NewTopic::new("words").partitions(partitions)).await.unwrap();
    (cluster, kauri)
}

async fn send(kauri: &Client, keys: impl IntoIterator<Item = u32>) {
    kauri.send_all("words", keys.into_iter().map(|key| NewRecord::new("word").key(key.to_string()))).await.unwrap();
}

async fn within<T>(future: impl Future<Output = T>) -> T {
    timeout(WAIT_MAX, future).await.expect("the future completes within WAIT_MAX")
}

async fn until(mut is_so: impl AsyncFnMut() -> bool) {
    within(async {
        while !is_so().await {
            sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

/// Waits until the views of all instances together hold these counts.
async fn until_counts(instances: &[&Running], expected: impl IntoIterator<Item = (u32, u64)>) {
    let expected: BTreeMap<_, _> = expected.into_iter().map(|(key, count)| (key.to_string(), count)).collect();
    let views: Vec<_> = instances.iter().map(|instance| instance.view(COUNTS)).collect();
    let counts = || views.iter().flat_map(|view| view.range(..)).collect::<Result<BTreeMap<_, _>, _>>();
    until(async || counts().is_ok_and(|counts| counts == expected)).await;
}

async fn refusal(app: App, kauri: &Client) -> String {
    match app.start(kauri).await {
        Err(Error::Topics(text)) => text,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_examples_print_their_results() {
    let ((_cluster, kauri), state) = (cluster(1).await, tempfile::tempdir().unwrap());
    let (kauri, state) = (&kauri, state.path());
    let counts = within(purchases::demonstrate(kauri, state)).await.unwrap();
    // The five minutes may end between two purchases.
    let windows: BTreeMap<_, _> = counts.into_iter().collect();
    assert_eq!(windows.iter().filter(|(window, _)| window.key == "ann").map(|(_, count)| count).sum::<u64>(), 2);

    let shipments = BTreeMap::from_iter(within(orders::demonstrate(kauri, state)).await.unwrap());
    assert_eq!((&*shipments["ann"].city, &*shipments["bob"].item), ("Auckland", "rice"));

    for balance in [300, 600] {
        assert_eq!(within(accounts::demonstrate(kauri, state)).await.unwrap(), [("ann".to_owned(), balance)]);
    }

    let outcomes = BTreeMap::from_iter(within(saga::demonstrate(kauri, state)).await.unwrap());
    let expected = [saga::Outcome::Confirmed, saga::Outcome::SoldOut, saga::Outcome::NotPaid];
    assert_eq!(Vec::from_iter(outcomes.into_values()), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn instances_share_the_tasks_and_take_over_their_state() {
    let (_cluster, kauri) = cluster(6).await;
    let first = App::new("app", count).workers(2).start(&kauri).await.unwrap();
    send(&kauri, 0..100).await;
    until_counts(&[&first], (0..100).map(|key| (key, 1))).await;

    let second = App::new("app", count).start(&kauri).await.unwrap();
    send(&kauri, 0..100).await;
    until(async || (first.metrics().tasks, second.metrics().tasks) == (4, 2)).await;
    until_counts(&[&first, &second], (0..100).map(|key| (key, 2))).await;
    let views = [first.view(COUNTS), second.view(COUNTS)];
    let has_one_owner = |key: u32| match views.each_ref().map(|view| view.get(&key.to_string())) {
        [Ok(Some(2)), Err(Error::NotHere { partition })] => views[0].partitions().contains(&partition),
        [Err(Error::NotHere { partition }), Ok(Some(2))] => views[1].partitions().contains(&partition),
        _ => false,
    };
    until(async || (0..100).all(has_one_owner)).await;

    first.close().await.unwrap();
    send(&kauri, 0..100).await;
    until_counts(&[&second], (0..100).map(|key| (key, 3))).await;
    until(async || second.metrics().lag == Some(0)).await;
    assert_eq!(views[0].partitions(), [0; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_uses_its_directory_and_a_damaged_or_outdated_one_is_rebuilt() {
    let ((_cluster, kauri), state) = (cluster(2).await, tempfile::tempdir().unwrap());
    let app = || App::new("app", count).state_directory(state.path());
    let run = async |expected: u64| {
        let running = app().start(&kauri).await.unwrap();
        send(&kauri, 0..200).await;
        until_counts(&[&running], (0..200).map(|key| (key, expected))).await;
        assert!(app().start(&kauri).await.unwrap_err().to_string().contains("another instance runs in it"));
        assert!(app().reset(&kauri).await.unwrap_err().to_string().contains("the application app is running"));
        let restored = running.metrics().restored;
        running.close().await.unwrap();
        restored
    };
    assert_eq!((run(1).await, run(2).await), (0, 0));

    std::fs::write(state.path().join("app/stores/version"), "damaged").unwrap();
    assert!(run(3).await >= 200);

    // With the old local state the counts would be 7.
    app().reset(&kauri).await.unwrap();
    assert_eq!(run(4).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_record_stops_the_application_after_all_before_it_have_committed() {
    let (_cluster, kauri) = cluster(1).await;
    let values: [&[u8]; 4] = [b"one", b"two", b"\xff", b"three"];
    kauri.send_all("words", values.map(|value| NewRecord::new(value).key("0"))).await.unwrap();
    for _ in 0..2 {
        let error = within(App::new("app", count).run(&kauri)).await.unwrap_err();
        assert!(
            error.to_string().starts_with("cannot process offset 2 in partition 0 of topic words: the value"),
            "{error}"
        );
        until(async || kauri.admin().group_offsets("app").await.unwrap().into_values().eq([2])).await;
    }
    let skipping = App::new("app", |t| drop(t.stream(WORDS.or_skip()).count(COUNTS))).start(&kauri).await.unwrap();
    until_counts(&[&skipping], [(0, 3)]).await;
    until(async || skipping.metrics().skipped == 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn topics_that_do_not_fit_are_refused_by_name() {
    let (_cluster, kauri) = cluster(2).await;
    let admin = kauri.admin();
    let join =
        |t: &Topology| drop(t.stream(WORDS).join(t.table(Topic::<String, u64>::new("other"), COUNTS), |_, _| ()));
    assert!(refusal(App::new("join", join), &kauri).await.starts_with("input topics do not exist: other;"));
    admin.create_topic(NewTopic::new("other").partitions(3)).await.unwrap();
    assert!(refusal(App::new("join", join), &kauri).await.contains("other has 3 and words has 2"));

    admin.create_topic(NewTopic::new("plain-counts-changelog").partitions(2)).await.unwrap();
    assert!(
        refusal(App::new("plain", count), &kauri).await.contains("plain-counts-changelog has cleanup.policy=delete")
    );

    let running = App::new("app", count).start(&kauri).await.unwrap();
    let copy = App::new("copy", |t| t.stream(WORDS).to(Topic::<String, String>::new("copies")));
    let copy = copy.start(&kauri).await.unwrap();
    admin.grow_topic("words", 4).await.unwrap();
    let expected = "app-counts-changelog has 2 partitions, but the input topics now have 4";
    assert!(within(running.failed()).await.to_string().contains(expected));
    assert!(refusal(App::new("app", count), &kauri).await.contains(expected));
    // Without state, more partitions are only more tasks.
    until(async || copy.metrics().tasks == 4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn state_that_does_not_fit_its_offsets_is_refused() {
    const OTHER: Topic<String, String> = Topic::new("other");
    let (_cluster, kauri) = cluster(1).await;
    let admin = kauri.admin();
    admin.create_topic(NewTopic::new("other").partitions(1)).await.unwrap();
    let app = |name, table| {
        App::new(name, |t| {
            let table = t.table(OTHER, Store::<String, String>::new(table));
            drop(t.stream(WORDS).left_join(table, |word, _| word).count(COUNTS));
        })
    };
    send(&kauri, [0]).await;
    kauri.send("other", "value").key("0").await.unwrap();
    for name in ["offsets", "changelog", "renamed"] {
        let running = app(name, "table").start(&kauri).await.unwrap();
        until(async || running.metrics().processed == 2).await;
        running.close().await.unwrap();
    }
    let failure = async |name, table| within(app(name, table).run(&kauri)).await.unwrap_err().to_string();

    until(async || admin.delete_group("offsets").await.is_ok()).await;
    assert!(
        refusal(app("offsets", "table"), &kauri).await.contains("the group offsets has no offsets for other, words,")
    );
    admin.set_group_offsets("offsets", [("other", 0, 1)]).await.unwrap();
    assert!(failure("offsets", "table").await.contains("the group offsets has no offsets for words,"));

    admin.delete_topic("changelog-counts-changelog").await.unwrap();
    assert!(failure("changelog", "table").await.contains("the state of store counts is lost"));

    assert!(failure("renamed", "new").await.starts_with("the table new is new, but its topic has been read"));
    admin.set_group_offsets("renamed", [("other", 0, 0)]).await.unwrap();
    let running = app("renamed", "new").start(&kauri).await.unwrap();
    until(async || running.view(Store::<String, String>::new("new")).range(..).count() == 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_window_stays_closed_after_a_tool_has_set_the_offsets() {
    let (_cluster, kauri) = cluster(1).await;
    let windows = Store::<Windowed<String>, u64>::new("windows");
    let now = kauri.send("words", "word").key("0").await.unwrap().timestamp;
    for (offset, late) in [(1, 0), (2, 1)] {
        let app = App::new("app", |t| drop(t.stream(WORDS).window(Tumbling::of(SECOND)).count(windows)));
        let running = app.start(&kauri).await.unwrap();
        until(async || running.metrics().processed == 1).await;
        assert_eq!(running.metrics().late, late);
        running.close().await.unwrap();
        kauri.admin().stable_group_offsets("app").await.unwrap();
        kauri.admin().set_group_offsets("app", [("words", 0, offset)]).await.unwrap();
        kauri.send("words", "word").key("0").timestamp(now - 5_000).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_whose_output_cannot_be_written_is_named_after_all_before_it_have_committed() {
    let (_cluster, kauri) = cluster(1).await;
    let values = (0..100).map(|number| NewRecord::new(number.to_string()).key("0"));
    kauri.send_all("words", values).await.unwrap();
    // The client refuses the first output, and the broker the second.
    let large = |t: &Topology| {
        let values = t.stream(WORDS).map_values(|it| if it == "57" { "x".repeat(2 << 20) } else { it });
        values.to(Topic::<String, String>::new("large"));
    };
    let future = |t: &Topology| {
        let timestamp = |it: &String| if it == "57" { 1 << 50 } else { 0 };
        t.stream(WORDS.timestamp_by(timestamp)).to(Topic::<String, String>::new("future"));
    };
    for (name, topology) in [("large", large as fn(&Topology)), ("future", future)] {
        let error = within(App::new(name, topology).run(&kauri)).await.unwrap_err().to_string();
        assert!(error.starts_with("cannot process offset 57 in partition 0 of topic words: its output"), "{error}");
        assert!(kauri.admin().stable_group_offsets(name).await.unwrap().into_values().eq([57]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_input_that_is_created_again_is_read_from_its_start() {
    let (cluster, kauri) = cluster(1).await;
    // The application has its own thread, so that blocking the thread also stops its fetches.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (handle, bootstrap) = (runtime.handle().clone(), cluster.bootstrap());
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let thread = tokio::task::spawn_blocking(move || {
        let app = App::new("app", |t| t.stream(WORDS).to(Topic::<String, String>::new("copies")));
        runtime.block_on(async { app.run_until(&kauri_client::connect(bootstrap).await?, stopped).await })
    });
    let mut copies = kauri.subscribe("copies").await.unwrap();
    let mut expect = async |keys: std::ops::Range<u32>| {
        for key in keys {
            assert_eq!(within(copies.next()).await.unwrap().unwrap().key.unwrap(), key.to_string());
        }
    };
    send(&kauri, 0..3).await;
    expect(0..3).await;
    kauri.admin().stable_group_offsets("app").await.unwrap();

    let (pause, (resume, resumed)) = (tokio::sync::oneshot::channel(), std::sync::mpsc::channel::<()>());
    handle.spawn(async move { (pause.0.send(()), resumed.recv()) });
    pause.1.await.unwrap();
    kauri.admin().delete_topic("words").await.unwrap();
    kauri.admin().create_topic(NewTopic::new("words").partitions(1)).await.unwrap();
    send(&kauri_client::connect(cluster.bootstrap()).await.unwrap(), 10..18).await;
    drop(resume);
    expect(10..18).await;
    drop(stop);
    thread.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn input_that_was_deleted_unread_stops_the_application() {
    let (_cluster, kauri) = cluster(1).await;
    send(&kauri, 0..10).await;
    kauri.admin().set_group_offsets("app", [("words", 0, 3)]).await.unwrap();
    kauri.admin().delete_records("words", 0, 5).await.unwrap();
    let error = within(App::new("app", count).run(&kauri)).await.unwrap_err().to_string();
    assert!(error.starts_with("the next offset to process, 3, is not in partition 0 of topic words"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn committed_records_leave_the_repartition_topic() {
    let (_cluster, kauri) = cluster(1).await;
    let app = App::new("app", |t| drop(t.stream(WORDS).repartition::<String, String>("again").count(COUNTS)));
    let running = app.start(&kauri).await.unwrap();
    send(&kauri, 0..50).await;
    until_counts(&[&running], (0..50).map(|key| (key, 1))).await;
    running.close().await.unwrap();
    assert!(kauri.admin().offsets("app-again-repartition").await.unwrap()[&0].start >= 50);
}
