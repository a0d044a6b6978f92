//! One application behind another, which is behind, stopped or retired, or reads the second one's output in turn.

use kauri_client::{Client, NewRecord, NewTopic};
use kauri_streams::{App, MINUTE, Running, Store, Stream, Topic, Topology, Tumbling, Windowed};

use super::{COUNTS, WORDS, catch_up, clock, cluster, until, until_counts};

const MIDDLE: Topic<String, String> = Topic::new("middle");

/// It runs as `app`.
fn first(t: &Topology) {
    t.stream(WORDS).map(|key, value| (value, key)).to(MIDDLE);
}

fn add_windows(records: Stream<String, String>) {
    drop(records.window(Tumbling::of(MINUTE)).count(Store::<Windowed<String>, u64>::new("windows")));
}

fn second(t: &Topology) {
    drop(t.stream(MIDDLE).count(COUNTS));
    add_windows(t.stream(MIDDLE));
}

/// One record for each of these minutes of the last hour.
async fn send(kauri: &Client, partition: i32, minutes: std::ops::Range<i64>) {
    let record =
        |minute: i64| NewRecord::new("0").key("user").partition(partition).timestamp(clock() - (60 - minute) * 60_000);
    kauri.send_all("words", minutes.map(record)).await.unwrap();
}

/// The first application has passed on all of partition 0, and has stopped after ten minutes of partition 1.
async fn second_behind_a_stopped_first(kauri: &Client) -> Running {
    kauri.admin().create_topic(NewTopic::new("middle").partitions(2)).await.unwrap();
    send(kauri, 0, 0..60).await;
    catch_up(kauri, first).await;
    send(kauri, 1, 0..10).await;
    catch_up(kauri, first).await;
    send(kauri, 1, 10..60).await;
    let running = App::new("second", second).start(kauri).await.unwrap();
    until_counts(&[&running], [(0, 20)]).await;
    until(async || running.metrics().watermark.is_some_and(|it| it.writer.as_deref() == Some("app"))).await;
    running
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_waits_for_the_backlog_of_a_stopped_writer_and_names_it() {
    let (_cluster, kauri) = cluster(2).await;
    let running = second_behind_a_stopped_first(&kauri).await;
    // This application's count ends only after a second of silence, so the reader has had one too.
    let witness = App::new("witness", |t| drop(t.stream(WORDS).repartition::<String, String>("moved").count(COUNTS)));
    let witness = witness.start(&kauri).await.unwrap();
    until(async || witness.metrics().processed == 240).await;
    catch_up(&kauri, first).await;
    until_counts(&[&running], [(0, 120)]).await;
    assert_eq!((running.metrics().late, running.metrics().stragglers), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_goes_on_once_the_group_of_a_retired_writer_is_deleted() {
    let (_cluster, kauri) = cluster(2).await;
    let running = second_behind_a_stopped_first(&kauri).await;
    kauri.admin().delete_group("app").await.unwrap();
    until_counts(&[&running], [(0, 70)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_version_without_windows_repeats_nothing_that_a_lane_had_processed() {
    let (_cluster, kauri) = cluster(2).await;
    second_behind_a_stopped_first(&kauri).await.close().await.unwrap();
    let running = App::new("second", |t| drop(t.stream(MIDDLE).count(COUNTS))).start(&kauri).await.unwrap();
    until(async || running.metrics().processed > 0 && running.metrics().lag == Some(0)).await;
    until_counts(&[&running], [(0, 70)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_applications_that_read_each_other_do_not_wait_for_ever() {
    let (_cluster, kauri) = cluster(2).await;
    kauri.admin().create_topic(NewTopic::new("middle").partitions(2)).await.unwrap();
    let shorten = |from, to| {
        move |t: &Topology| {
            add_windows(t.stream(from));
            t.stream(from).flat_map_values(|text: String| text.get(1..).map(str::to_owned)).to(to);
        }
    };
    kauri.send("words", "xx").key("0").await.unwrap();
    kauri.send("middle", "xx").key("0").await.unwrap();
    let one = App::new("one", shorten(WORDS, MIDDLE)).start(&kauri).await.unwrap();
    let other = App::new("other", shorten(MIDDLE, WORDS)).start(&kauri).await.unwrap();
    until(async || one.metrics().processed + other.metrics().processed == 6).await;
}
