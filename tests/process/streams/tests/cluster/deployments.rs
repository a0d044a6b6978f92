//! What a deployment brings: changed types, an old instance that restarts, a longer grace, and a reset.

use std::time::Duration;

use kauri_client::{Client, NewRecord, NewTopic};
use kauri_streams::{App, Error, Json, SECOND, Store, Topic, Topology, Tumbling, Windowed, Within};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{WORDS, catch_up, clock, cluster, count, refusal, send, until, until_counts, within};

const OTHER: Topic<String, String> = Topic::new("other");
const RESULTS: Topic<String, String> = Topic::new("results");

/// The committed values.
async fn results(kauri: &Client) -> Vec<String> {
    let offsets = kauri.admin().offsets("results").await.unwrap();
    let ends = Vec::from_iter(offsets.into_iter().map(|(partition, offsets)| ("results", partition, offsets.end)));
    let mut records = kauri.subscribe("results").await.unwrap();
    let mut values = Vec::new();
    while let Some(record) = records.next_until(&ends).await.unwrap() {
        values.push(RESULTS.decode(&record).unwrap().value);
    }
    values
}

#[tokio::test(flavor = "multi_thread")]
async fn one_entry_that_the_new_types_do_not_read_is_found_without_any_input() {
    fn last<T: Serialize + DeserializeOwned + 'static>(t: &Topology) {
        t.or_dead_letter("letters");
        drop(t.table(Topic::<String, Json<T>>::new("words"), Store::<String, Json<T>>::new("last")));
    }
    let (_cluster, kauri) = cluster(1).await;
    let row = |key: u32| NewRecord::new(if key == 0 { "-1" } else { "1" }).key(key.to_string());
    kauri.send_all("words", (0..500).map(row)).await.unwrap();
    catch_up(&kauri, last::<i64>).await;
    assert!(refusal(App::new("app", last::<String>), &kauri).await.contains("does not fit its types"));
    let error = within(App::new("app", last::<u64>).run(&kauri)).await.unwrap_err();
    assert!(matches!(&error, Error::Upgrade(text) if text.starts_with("store last has an entry")), "{error}");

    // The changelog still has that entry, but the state does not.
    kauri.send("words", "1").key("0").await.unwrap();
    catch_up(&kauri, last::<i64>).await;
    kauri.send("words", "2").key("0").await.unwrap();
    catch_up(&kauri, last::<u64>).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_version_takes_over_again_only_when_asked_to() {
    let (_cluster, kauri) = cluster(2).await;
    let with_windows = |name: &'static str| {
        move |t: &Topology| {
            count(t);
            drop(t.stream(WORDS).window(Tumbling::of(SECOND)).count(Store::<Windowed<String>, u64>::new(name)));
        }
    };
    send(&kauri, [0]).await;
    catch_up(&kauri, count).await;
    let new = App::new("app", with_windows("second")).start(&kauri).await.unwrap();
    assert!(refusal(App::new("app", count), &kauri).await.contains("App::roll_back_from(2)"));
    send(&kauri, [0]).await;
    until_counts(&[&new], [(0, 2)]).await;
    new.close().await.unwrap();

    let old = || App::new("app", count).roll_back_from(2);
    let running = old().start(&kauri).await.unwrap();
    send(&kauri, [0]).await;
    until_counts(&[&running], [(0, 3)]).await;
    // The setting that was left in place does not undo the next upgrade.
    let _next = App::new("app", with_windows("fourth")).start(&kauri).await.unwrap();
    assert!(refusal(old(), &kauri).await.contains("App::roll_back_from(4)"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_version_does_not_rewrite_entries_without_their_new_field() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Old {
        count: u64,
    }
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct New {
        count: u64,
        #[serde(default)]
        bytes: u64,
    }
    fn totals<T: Clone + Default + Serialize + DeserializeOwned + Send + Sync + 'static>(t: &Topology) {
        drop(t.stream(WORDS).aggregate(Store::<String, Json<T>>::new("totals"), T::default(), |totals, _, _| totals));
    }
    let (_cluster, kauri) = cluster(1).await;
    for version in [totals::<Old>, totals::<New>] {
        send(&kauri, [0]).await;
        catch_up(&kauri, version).await;
    }
    assert!(refusal(App::new("app", totals::<Old>), &kauri).await.contains("App::roll_back_from(2)"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_takes_a_longer_grace_and_matches_nothing_that_it_has_sent_as_unmatched() {
    let (_cluster, kauri) = cluster(1).await;
    kauri.admin().create_topic(NewTopic::new("other").partitions(1)).await.unwrap();
    let join = |within: Within| {
        move |t: &Topology| {
            let stores = (Store::<String, String>::new("left"), Store::<String, String>::new("right"));
            let pair = |left: &String, right: Option<&String>| format!("{left} {}", right.is_some());
            t.stream(WORDS).left_join_within(t.stream(OTHER), within, stores, pair).to(RESULTS);
        }
    };
    let start = clock() - 100_000;
    let send =
        async |topic, key: &str, time: i64| kauri.send(topic, key).key(key).timestamp(start + time).await.unwrap();
    send("words", "a", 0).await;
    send("words", "b", 1_001).await;
    catch_up(&kauri, join(Within::of(SECOND).grace(Duration::ZERO))).await;

    send("other", "c", 90_000).await;
    send("other", "a", 0).await;
    send("other", "b", 1_001).await;
    let running = App::new("app", join(Within::of(SECOND))).start(&kauri).await.unwrap();
    until(async || running.metrics().processed == 3).await;
    assert_eq!(results(&kauri).await, ["a false", "b true"]);
    assert_eq!(running.metrics().late, 1);
    let shorter = App::new("app", join(Within::of(SECOND).grace(SECOND)));
    assert!(refusal(shorter, &kauri).await.contains("with a grace of 120000 ms"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_loads_the_same_rows_first_until_the_history_is_deleted() {
    let (_cluster, kauri) = cluster(1).await;
    kauri.admin().create_topic(NewTopic::new("other").partitions(1)).await.unwrap();
    let join = |t: &Topology| {
        let prices = t.table(OTHER.load_first(), Store::<String, String>::new("prices"));
        t.stream(WORDS).join(prices, |_, price| price).to(RESULTS);
    };
    kauri.send("words", "sale").key("0").timestamp(clock() - 60_000).await.unwrap();
    kauri.send("other", "first").key("0").await.unwrap();
    catch_up(&kauri, join).await;
    kauri.send("other", "second").key("0").await.unwrap();
    for _ in 0..2 {
        App::new("app", join).reset(&kauri).await.unwrap();
    }
    catch_up(&kauri, join).await;
    App::new("app", join).reset(&kauri).await.unwrap();
    kauri.admin().delete_topic("app-topology").await.unwrap();
    catch_up(&kauri, join).await;
    assert_eq!(results(&kauri).await, ["first", "first", "second"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sort_keeps_its_waiting_records_when_their_keys_get_another_encoding() {
    fn sort<K: From<u8> + Serialize + DeserializeOwned + 'static>(t: &Topology) {
        let store = Store::<Json<K>, String>::new("sorted");
        let sorted = t.stream(WORDS).rekey(|_, _| K::from(1)).sort_by_time(store, SECOND);
        sorted.rekey(|_, _| String::new()).to(RESULTS);
    }
    let (_cluster, kauri) = cluster(1).await;
    kauri.send("words", "waiting").key("0").timestamp(clock() - 60_000).await.unwrap();
    catch_up(&kauri, sort::<u8>).await;
    kauri.send("words", "later").key("0").await.unwrap();
    // This version reads the key `1`, and would write it as `1.0`.
    catch_up(&kauri, sort::<f64>).await;
    assert_eq!(results(&kauri).await, ["waiting"]);
}
