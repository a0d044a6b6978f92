//! Applications against a cluster in this process: the examples, restarts, scaling, and what must be refused.
#![expect(dead_code, reason = "the `main` functions of the examples")]
#![expect(clippy::duplicate_mod, reason = "each example includes its helpers")]

#[path = "../../../../platform/streams/examples/accounts.rs"]
mod accounts;
#[path = "../../../../platform/streams/examples/orders.rs"]
mod orders;
#[path = "../../../../platform/streams/examples/purchases.rs"]
mod purchases;
#[path = "../../../../platform/streams/examples/saga.rs"]
mod saga;

#[path = "cluster/chains.rs"]
mod chains;
#[path = "cluster/deployments.rs"]
mod deployments;

use std::{
    collections::BTreeMap,
    future::pending,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use kauri::testing::Cluster;
use kauri_client::{Client, NewRecord, NewTopic};
use kauri_streams::{App, Error, Json, MINUTE, Running, SECOND, Store, Timer, Topic, Topology, Tumbling, Windowed};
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

/// Milliseconds since 1970.
fn clock() -> i64 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64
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
        Err(Error::Topics(text) | Error::Upgrade(text)) => text,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_examples_print_their_results() {
    let ((_cluster, kauri), state) = (cluster(1).await, tempfile::tempdir().unwrap());
    let (kauri, state) = (&kauri, state.path());
    let counts = within(purchases::demonstrate(kauri, state, pending::<()>())).await.unwrap();
    // The five minutes may end between two purchases.
    let windows: BTreeMap<_, _> = counts.into_iter().collect();
    assert_eq!(windows.iter().filter(|(window, _)| window.key == "ann").map(|(_, count)| count).sum::<u64>(), 2);

    let shipments = BTreeMap::from_iter(within(orders::demonstrate(kauri, state, pending::<()>())).await.unwrap());
    assert_eq!((&*shipments["ann"].city, &*shipments["bob"].item), ("Auckland", "rice"));

    for balance in [300, 600] {
        assert_eq!(
            within(accounts::demonstrate(kauri, state, pending::<()>())).await.unwrap(),
            [("ann".to_owned(), balance)]
        );
    }

    let outcomes = BTreeMap::from_iter(within(saga::demonstrate(kauri, state, pending::<()>())).await.unwrap());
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

    assert!(failure("renamed", "new").await.contains("the table new is new, but its input has been read"));
    admin.set_group_offsets("renamed", [("other", 0, 0)]).await.unwrap();
    let running = app("renamed", "new").start(&kauri).await.unwrap();
    until(async || running.view(Store::<String, String>::new("new")).range(..).count() == 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_application_without_state_stops_if_its_offsets_are_lost() {
    let (_cluster, kauri) = cluster(1).await;
    let admin = kauri.admin();
    let app = || App::new("copy", |t| t.stream(WORDS).to(Topic::<String, String>::new("copies")));
    let copy_one = async |key| {
        send(&kauri, [key]).await;
        let running = app().start(&kauri).await.unwrap();
        until(async || running.metrics().processed == 1).await;
        running.close().await.unwrap();
        admin.stable_group_offsets("copy").await.unwrap();
    };
    copy_one(0).await;
    until(async || admin.delete_group("copy").await.is_ok()).await;
    let error = within(app().run(&kauri)).await.unwrap_err().to_string();
    assert!(error.contains("partition 0 of topic words was deleted or has expired"), "{error}");
    until(async || admin.set_group_offsets("copy", [("words", 0, 1)]).await.is_ok()).await;
    copy_one(1).await;

    // The offsets of a deleted topic are not missed.
    admin.delete_topic("words").await.unwrap();
    admin.create_topic(NewTopic::new("words").partitions(1)).await.unwrap();
    copy_one(2).await;
    let mut copies = kauri.subscribe("copies").await.unwrap();
    for key in ["0", "1", "2"] {
        assert_eq!(within(copies.next()).await.unwrap().unwrap().key.unwrap(), key);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_window_stays_closed_after_a_tool_has_set_the_offsets() {
    let (_cluster, kauri) = cluster(1).await;
    let windows = Store::<Windowed<String>, u64>::new("windows");
    let now = kauri.send("words", "word").key("0").await.unwrap().timestamp;
    for (offset, late) in [(1, 0), (2, 1)] {
        let app = App::new("app", |t| {
            drop(t.stream(WORDS).window(Tumbling::of(SECOND).grace(Duration::ZERO)).count(windows));
        });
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

/// The sum of the final counts of all windows of a minute, by value.
fn count_by_value(t: &Topology) {
    let moved = t.stream(WORDS).map(|key, value| (value, key)).repartition::<String, String>("values");
    let closed = moved
        .window(Tumbling::of(MINUTE).grace(Duration::ZERO))
        .count(Store::<Windowed<String>, u64>::new("windows"))
        .on_close();
    let all = closed.rekey(|_, _| "0".to_owned()).repartition_with(Topic::<String, u64>::new("all"), 1);
    drop(all.reduce(COUNTS, |sum, count| sum + count));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_beside_an_empty_partition_is_counted_in_its_windows_also_after_the_input_has_grown() {
    let (_cluster, kauri) = cluster(4).await;
    let send = async |numbers: std::ops::Range<i64>, partitions: i64| {
        let record =
            |number: i64| NewRecord::new((number % 50).to_string()).key("x".repeat(1000)).timestamp(number * 500);
        let records = numbers.map(|number| record(number).partition((number % partitions) as i32));
        kauri.send_all("words", records).await.unwrap();
    };
    kauri.admin().set_topic_config("words", "retention.ms", Some("-1")).await.unwrap();
    send(0..7_201, 3).await;
    let running = App::new("app", count_by_value).workers(2).start(&kauri).await.unwrap();
    until_counts(&[&running], [(0, 7_200)]).await;
    let metrics = running.metrics();
    assert_eq!((metrics.late, metrics.stragglers), (0, 0));
    running.close().await.unwrap();

    kauri.admin().grow_topic("words", 6).await.unwrap();
    send(7_201..7_441, 6).await;
    let running = App::new("app", count_by_value).start(&kauri).await.unwrap();
    until_counts(&[&running], [(0, 7_440)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_transaction_holds_time_back_and_is_named() {
    let (_cluster, kauri) = cluster(2).await;
    let mut transactions = kauri.transactions("slow").await.unwrap();
    let mut open = transactions.begin().await.unwrap();
    let now = clock() - 120_000;
    kauri.send("words", "word").key("0").partition(0).timestamp(now).await.unwrap();
    open.send("words", NewRecord::new("word").key("1").partition(1).timestamp(now)).await.unwrap();
    until(async || kauri.admin().offsets("words").await.unwrap()[&1].end > 0).await;
    kauri.send("words", "word").key("0").partition(0).timestamp(now + 120_000).await.unwrap();
    let app = App::new("app", count_by_value).idle_after(Duration::ZERO);
    let running = app.start(&kauri).await.unwrap();
    until(async || running.metrics().watermark.is_some_and(|it| (&*it.topic, it.partition) == ("words", 1))).await;
    open.commit().await.unwrap();
    // With `idle_after`, the window of the last record may close too.
    until(async || running.view(COUNTS).get(&"0".to_owned()).is_ok_and(|sum| matches!(sum, Some(2 | 3)))).await;
    assert_eq!(running.metrics().late, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn records_behind_an_open_transaction_count_as_lag() {
    let (_cluster, kauri) = cluster(1).await;
    let mut transactions = kauri.transactions("slow").await.unwrap();
    let mut open = transactions.begin().await.unwrap();
    open.send("words", "word").key("0").await.unwrap();
    until(async || kauri.admin().offsets("words").await.unwrap()[&0].end > 0).await;
    send(&kauri, 0..9).await;
    let running = App::new("app", count_by_value).start(&kauri).await.unwrap();
    until(async || running.metrics().lag == Some(10)).await;
    open.commit().await.unwrap();
    until(async || running.metrics().lag == Some(0)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_timestamp_far_ahead_of_the_clock_is_counted_at_once() {
    let (_cluster, kauri) = cluster(2).await;
    kauri.send("words", "word").key("0").timestamp(clock() + 50 * 60_000).await.unwrap();
    send(&kauri, [0]).await;
    let app = App::new("app", |t| drop(t.stream(WORDS).repartition::<String, String>("moved").count(COUNTS)));
    until_counts(&[&app.start(&kauri).await.unwrap()], [(0, 2)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_the_topology_that_would_give_wrong_results_is_refused() {
    const TABLE: Store<String, String> = Store::new("table");
    let (_cluster, kauri) = cluster(2).await;
    let table = |t: &Topology| t.table(WORDS, TABLE);
    let moved = |t: &Topology| drop(t.stream(WORDS).repartition::<String, String>("moved").count(COUNTS));
    // An open transaction in the other partition holds the record back in the repartition topic.
    let other = 1 - kauri_client::partition_of_key(b"0", 2);
    let mut transactions = kauri.transactions("slow").await.unwrap();
    let mut open = transactions.begin().await.unwrap();
    open.send("words", "aborted").partition(other).await.unwrap();
    until(async || kauri.admin().offsets("words").await.unwrap()[&other].end > 0).await;
    let first = App::new("app", |t| drop((table(t), moved(t)))).start(&kauri).await.unwrap();
    send(&kauri, [0]).await;
    until(async || first.metrics().processed == 1).await;
    let without_repartition = || App::new("app", |t| drop(table(t)));
    assert!(refusal(without_repartition(), &kauri).await.contains("the earlier version still writes it"));
    first.close().await.unwrap();
    assert!(refusal(without_repartition(), &kauri).await.contains("has records that are not processed"));
    open.abort().await.unwrap();

    let grouped = |t: &Topology| {
        moved(t);
        drop(
            table(t)
                .group_by::<String, String>("all", |_, it| (it.clone(), it))
                .count(Store::<String, u64>::new("sums")),
        );
    };
    assert!(refusal(App::new("app", grouped), &kauri).await.contains("would lack the entries of input that"));
    let floats = |t: &Topology| {
        let moved = t.stream(WORDS).repartition::<String, String>("moved");
        drop(moved.aggregate(Store::<String, f64>::new("counts"), 0.0, |sum, _, _| sum + 1.0));
    };
    let expected = "counts was the count of String to u64, and is now the aggregate of String to f64";
    assert!(refusal(App::new("app", floats), &kauri).await.contains(expected));

    let second = App::new("app", moved).start(&kauri).await.unwrap();
    until_counts(&[&second], [(0, 1)]).await;
    until(async || second.metrics().lag == Some(0)).await;
    second.close().await.unwrap();
    assert!(refusal(without_repartition(), &kauri).await.contains("the store table was removed for a while"));
    App::new("app", count).start(&kauri).await.unwrap().close().await.unwrap();
}

/// Runs a version until it has committed all input.
async fn catch_up(kauri: &Client, topology: impl FnOnce(&Topology)) {
    let running = App::new("app", topology).start(kauri).await.unwrap();
    until(async || running.metrics().processed > 0 && running.metrics().lag == Some(0)).await;
    running.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_whose_entries_would_change_their_meaning_is_refused() {
    const TABLE: Store<String, String> = Store::new("table");
    let (_cluster, kauri) = cluster(1).await;
    kauri.admin().create_topic(NewTopic::new("other").partitions(1)).await.unwrap();
    send(&kauri, [7]).await;
    let version = |change: &'static str| {
        move |t: &Topology| {
            let numbers = t.stream(WORDS).map_values(|_| 1);
            drop(if change == "reduce" { numbers.reduce(COUNTS, u64::max) } else { numbers.count(COUNTS) });
            let windows = Tumbling::of(MINUTE).grace(if change == "grace" { SECOND } else { MINUTE });
            drop(t.stream(WORDS).window(windows).count(Store::<Windowed<String>, u64>::new("windows")));
            drop(t.table(if change == "source" { Topic::new("other") } else { WORDS }, TABLE));
            drop((change == "table").then(|| t.table(WORDS, Store::<String, String>::new("new"))));
            let mut process = t.stream(WORDS).process(Store::<String, u64>::new("timed"), |_, _, _| Ok(()));
            for interval in (change == "timer").then_some(SECOND).into_iter().chain([MINUTE]) {
                process = process.every(Timer::StreamTime(interval), |_| Ok(()));
            }
            process.without_outputs();
        }
    };
    catch_up(&kauri, version("")).await;
    for (change, expected) in [
        ("reduce", "counts was the count of String to u64, and is now the reduce"),
        ("grace", "windows waited 60000 ms"),
        ("source", "table has rows of words, which no longer reaches it"),
        ("table", "Give counts and windows and timed a new name too"),
        ("timer", "timed-timers was the timers, every 60000 ms"),
    ] {
        let refusal = refusal(App::new("app", version(change)), &kauri).await;
        assert!(refusal.contains(expected), "{refusal}");
    }

    let other = |t: &Topology| drop(t.stream(WORDS).count(Store::<String, u64>::new("timers")));
    assert!(refusal(App::new("app-timed", other), &kauri).await.contains("belongs to the application app"));
    assert!(App::new("app-timed", other).reset(&kauri).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_of_another_type_in_json_is_refused() {
    let (_cluster, kauri) = cluster(1).await;
    send(&kauri, [7]).await;
    catch_up(&kauri, |t| drop(t.stream(WORDS).count(Store::<Json<String>, u64>::new("counts")))).await;
    let numbers = |t: &Topology| {
        drop(t.stream(Topic::<Json<u64>, String>::new("words")).count(Store::<Json<u64>, u64>::new("counts")));
    };
    assert!(
        within(App::new("app", numbers).run(&kauri)).await.unwrap_err().to_string().contains("keys of another type")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repartition_may_be_inserted_and_a_deleted_topic_before_a_store_is_noticed() {
    let (_cluster, kauri) = cluster(2).await;
    send(&kauri, 0..9).await;
    catch_up(&kauri, count).await;
    send(&kauri, 0..9).await;
    let moved = |t: &Topology| drop(t.stream(WORDS).repartition::<String, String>("moved").count(COUNTS));
    let running = App::new("app", moved).start(&kauri).await.unwrap();
    until_counts(&[&running], (0..9).map(|key| (key, 2))).await;
    running.close().await.unwrap();

    kauri.admin().delete_topic("app-moved-repartition").await.unwrap();
    assert!(refusal(App::new("app", moved), &kauri).await.contains("app-moved-repartition was deleted"));
    kauri.admin().set_group_offsets("app", [0, 1].map(|it| ("app-moved-repartition", it, 0))).await.unwrap();
    let running = App::new("app", moved).start(&kauri).await.unwrap();
    kauri.admin().delete_topic("words").await.unwrap();
    kauri.admin().create_topic(NewTopic::new("words").partitions(2)).await.unwrap();
    assert!(within(running.failed()).await.to_string().contains("words was created again, and counts has state"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_input_is_not_created_again() {
    let (_cluster, kauri) = cluster(2).await;
    let running = App::new("app", count).start(&kauri).await.unwrap();
    kauri.admin().delete_topic("words").await.unwrap();
    assert!(kauri.subscribe("words").existing_topics_only().await.is_err());
    assert!(within(running.failed()).await.to_string().contains("words"));
    assert!(kauri.admin().describe_topic("words").await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_does_not_look_for_keys_where_another_partitioner_puts_them() {
    let (_cluster, kauri) = cluster(4).await;
    kauri.admin().create_topic(NewTopic::new("totals").partitions(4)).await.unwrap();
    // librdkafka puts this key into partition 1.
    assert_ne!(kauri_client::partition_of_key(b"0", 4), 1);
    let send = async || kauri.send("words", "word").key("0").partition(1).await.unwrap();
    send().await;
    let moved = |t: &Topology| drop(t.stream(WORDS).repartition::<String, String>("moved").count(COUNTS));
    let running = App::new("moved", moved).start(&kauri).await.unwrap();
    until_counts(&[&running], [(0, 1)]).await;
    running.close().await.unwrap();
    kauri.admin().stable_group_offsets("moved").await.unwrap();
    send().await;
    let error = within(App::new("moved", count).run(&kauri)).await.unwrap_err().to_string();
    assert!(error.contains("a repartition that was removed"), "{error}");

    let table = |t: &Topology| t.table(WORDS, Store::<String, String>::new("table"));
    catch_up(&kauri, |t| drop(table(t))).await;
    kauri.admin().stable_group_offsets("app").await.unwrap();
    let joined = App::new("app", |t| drop(t.stream(TOTALS).left_join(table(t), |total, _| total)));
    assert!(refusal(joined, &kauri).await.contains("is now joined without Topic::own_partitioner"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_by_a_foreign_key_ends_right_after_its_rows_were_read_again() {
    const LOCATED: Store<String, String> = Store::new("located");
    let (_cluster, kauri) = cluster(4).await;
    kauri.admin().create_topic(NewTopic::new("cities").partitions(4)).await.unwrap();
    kauri.send_all("cities", (0..8).map(|it| NewRecord::new(format!("city {it}")).key(it.to_string()))).await.unwrap();
    let moves =
        |round: u32| (0..40).map(move |key: u32| NewRecord::new(((key + round) % 9).to_string()).key(key.to_string()));
    kauri.send_all("words", (0..6).flat_map(moves)).await.unwrap();
    let topology = |t: &Topology| {
        let cities = t.table(Topic::<String, String>::new("cities"), Store::<String, String>::new("cities"));
        let (users, rows) =
            (t.table(WORDS, Store::<String, String>::new("users")), Store::<String, String>::new("rows"));
        drop(users.join_by(cities, |_, city| Some(city.clone()), (rows, LOCATED), |_, city| city.clone()));
    };
    let expected = (0..40).map(|key| (key.to_string(), (key + 5) % 9)).filter(|(_, city)| *city < 8);
    let expected = BTreeMap::from_iter(expected.map(|(key, city)| (key, format!("city {city}"))));
    for _ in 0..2 {
        let running = App::new("app", topology).start(&kauri).await.unwrap();
        // Each of 240 changes is three steps at least.
        until(async || running.metrics().processed >= 720 && running.metrics().lag == Some(0)).await;
        until(async || {
            running.view(LOCATED).range(..).collect::<Result<BTreeMap<_, _>, _>>().as_ref() == Ok(&expected)
        })
        .await;
        running.close().await.unwrap();
        kauri.admin().stable_group_offsets("app").await.unwrap();
        kauri.admin().set_group_offsets("app", (0..4).map(|partition| ("words", partition, 0))).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_that_outlast_the_transaction_timeout_are_made_once_also_across_a_restart() {
    static CALLS: AtomicUsize = AtomicUsize::new(0);
    let (_cluster, kauri) = cluster(1).await;
    send(&kauri, 0..8).await;
    let slow = |t: &Topology| {
        // This output must not begin the transaction.
        t.stream(WORDS).to(Topic::<String, String>::new("copies"));
        let called = t.stream(WORDS).map_async(TOTALS, 4, |_, _| {
            CALLS.fetch_add(1, Ordering::Relaxed);
            async {
                sleep(SECOND * 5).await;
                1
            }
        });
        drop(called.count(COUNTS));
    };
    let start = || App::new("app", slow).transaction_timeout(SECOND * 4).start(&kauri);
    let first = start().await.unwrap();
    until(async || CALLS.load(Ordering::Relaxed) > 0).await;
    first.close().await.unwrap();
    until_counts(&[&start().await.unwrap()], (0..8).map(|key| (key, 1))).await;
    assert_eq!(CALLS.load(Ordering::Relaxed), 8);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebalance_during_a_call_does_not_repeat_it() {
    static CALLS: AtomicUsize = AtomicUsize::new(0);
    static RESPONSES: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(0);
    let (_cluster, kauri) = cluster(1).await;
    send(&kauri, [0]).await;
    let slow = |t: &Topology| {
        let called = t.stream(WORDS).map_async(TOTALS, 1, |_, _| {
            CALLS.fetch_add(1, Ordering::Relaxed);
            async { u64::from(RESPONSES.acquire().await.is_ok()) }
        });
        drop(called.count(COUNTS));
    };
    let first = App::new("app", slow).start(&kauri).await.unwrap();
    until(async || CALLS.load(Ordering::Relaxed) > 0).await;
    let second = App::new("app", slow).start(&kauri).await.unwrap();
    // It has a lag once it is a member of the next generation.
    until(async || second.metrics().lag.is_some()).await;
    RESPONSES.add_permits(1);
    until_counts(&[&first, &second], [(0, 1)]).await;
    assert_eq!(CALLS.load(Ordering::Relaxed), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_window_stays_closed_after_its_grace_was_raised() {
    const CLOSED: Topic<Windowed<String>, u64> = Topic::new("closed");
    let (_cluster, kauri) = cluster(1).await;
    let now = kauri.send("words", "word").key("0").await.unwrap().timestamp;
    for (grace, timestamp, late) in [(Duration::ZERO, now + 1_000, 0), (MINUTE, now, 1)] {
        let sent = kauri.send("words", "word").key("0").timestamp(timestamp).await.unwrap();
        let windows = (Tumbling::of(SECOND).grace(grace), Store::<Windowed<String>, u64>::new("windows"));
        let app = App::new("app", |t| t.stream(WORDS).window(windows.0).count(windows.1).on_close().to(CLOSED));
        let running = app.start(&kauri).await.unwrap();
        until(async || kauri.admin().group_offsets("app").await.unwrap().into_values().max() > sent.offset).await;
        until(async || running.metrics().processed > 0 && running.metrics().late == late).await;
        running.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_upgrade_that_adds_a_join_moves_all_tasks_to_the_new_version() {
    let (_cluster, kauri) = cluster(4).await;
    kauri.admin().create_topic(NewTopic::new("other").partitions(4)).await.unwrap();
    let old = App::new("app", count).start(&kauri).await.unwrap();
    send(&kauri, 0..20).await;
    until_counts(&[&old], (0..20).map(|key| (key, 1))).await;
    let joined = |t: &Topology| {
        let table = t.table(Topic::<String, String>::new("other"), Store::<String, String>::new("table"));
        drop(t.stream(WORDS).left_join(table, |word, _| word).count(COUNTS));
    };
    let new = tokio::try_join!(App::new("app", joined).start(&kauri), App::new("app", joined).start(&kauri)).unwrap();
    send(&kauri, 0..20).await;
    until(async || [&old, &new.0, &new.1].map(|it| it.metrics().tasks) == [0, 2, 2]).await;
    until_counts(&[&new.0, &new.1], (0..20).map(|key| (key, 2))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_keeps_its_task_until_the_next_one_has_restored_it() {
    const KEYS: u32 = 22_000;
    let (_cluster, kauri) = cluster(2).await;
    let first = App::new("app", count).start(&kauri).await.unwrap();
    send(&kauri, 0..KEYS).await;
    until(async || first.metrics().processed == u64::from(KEYS)).await;
    let second = App::new("app", count).start(&kauri).await.unwrap();
    until(async || first.metrics().tasks == 1).await;
    assert!(second.metrics().restored > 10_000);
    until(async || second.metrics().tasks == 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_after_retention_has_deleted_only_aborted_records_goes_on() {
    let (_cluster, kauri) = cluster(1).await;
    let running = App::new("app", count).start(&kauri).await.unwrap();
    send(&kauri, [0]).await;
    let mut transactions = kauri.transactions("aborted").await.unwrap();
    let mut transaction = transactions.begin().await.unwrap();
    transaction.send("words", "word").key("0").await.unwrap();
    until(async || kauri.admin().offsets("words").await.unwrap()[&0].end == 2).await;
    transaction.abort().await.unwrap();
    until(async || kauri.admin().group_offsets("app").await.unwrap().into_values().eq([3])).await;
    kauri.admin().delete_records("words", 0, 3).await.unwrap();
    running.close().await.unwrap();
    let running = App::new("app", count).start(&kauri).await.unwrap();
    send(&kauri, [0]).await;
    until_counts(&[&running], [(0, 2)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_run_side_by_side_within_their_limit_and_keep_their_order_even_beyond_the_timeout() {
    static RUNNING: LazyLock<Arc<()>> = LazyLock::new(Arc::default);
    static MOST: AtomicUsize = AtomicUsize::new(0);
    let (_cluster, kauri) = cluster(1).await;
    send(&kauri, [0]).await;
    let call = async |number: u64| {
        let running = Arc::clone(&RUNNING);
        MOST.fetch_max(Arc::strong_count(&running) - 1, Ordering::Relaxed);
        // One step makes all calls, and they outlast the timeout.
        sleep(Duration::from_millis(if number == 30 { 1_500 } else { number * 7 % 20 })).await;
        number
    };
    let app = App::new("app", |t| {
        let numbers = t.stream(WORDS).flat_map_values(|_| 0..31);
        numbers.map_async(Topic::<String, u64>::new("called"), 8, move |_, number| call(number)).to(TOTALS);
    });
    let _running = app.transaction_timeout(SECOND).start(&kauri).await.unwrap();
    let mut results = kauri.subscribe("totals").await.unwrap();
    for number in 0..31 {
        assert_eq!(TOTALS.decode(&within(results.next()).await.unwrap().unwrap()).unwrap().value, number);
    }
    assert_eq!(MOST.load(Ordering::Relaxed), 8);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_timer_that_outlasts_its_transaction_gets_a_longer_one() {
    // An unoptimised build needs several times the timeout to send them.
    const KEYS: u32 = 50_000;
    let (_cluster, kauri) = cluster(1).await;
    let now = kauri.send("words", "word").key("0").await.unwrap().timestamp;
    kauri.send("words", "word").key("0").timestamp(now + 1_000).await.unwrap();
    let app = App::new("app", |t| {
        let process = t.stream(WORDS).process(COUNTS, |_, _, _| Ok(()));
        let billing = process.every(Timer::StreamTime(SECOND), |context| {
            for key in (0..KEYS).map(|key| key.to_string()) {
                context.put(&key, &1)?;
                context.send(key, 1);
            }
            Ok(())
        });
        billing.outputs().to(TOTALS);
    });
    let running = app.transaction_timeout(SECOND / 4).start(&kauri).await.unwrap();
    until(async || running.metrics().processed == 2).await;
    until_counts(&[&running], (0..KEYS).map(|key| (key, 1))).await;
}
