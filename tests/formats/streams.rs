//! A streams application that stops with open windows and unmatched records. Each later result needs its stored state.

use std::time::Duration;

use kauri_client::{Client, NewTopic};
use kauri_streams::{App, MINUTE, SECOND, Session, Store, Topic, Topology, Tumbling, Windowed, Within};

use crate::site::{EPOCH, Site, until, values};

/// The customer of each order.
pub(crate) const ORDERS: Topic<String, String> = Topic::new("orders");
/// By order.
const PAYMENTS: Topic<String, String> = Topic::new("payments");
/// By customer.
const CITIES: Topic<String, String> = Topic::new("cities");
pub(crate) const RESULTS: Topic<String, String> = Topic::new("results");

const BEFORE: [&str; 7] = [
    "ann has 1",
    "ann has 2",
    "order 1 goes to Auckland",
    "order 2 goes to Auckland",
    "Auckland has 1",
    "order 1 of ann: card",
    "sorted card",
];
const AFTER: [&str; 15] = [
    "ann has 3",
    "bob has 1",
    "order 3 goes to Auckland",
    "order 1 goes to Nelson",
    "order 2 goes to Nelson",
    "order 3 goes to Nelson",
    "Auckland has 0",
    "Nelson has 1",
    "order 2 of ann: cash",
    "order 3 of ann: unpaid",
    "minute of ann: 3",
    "session of ann: 3",
    "sorted stray",
    "sorted cash",
    "order 4 of bob: gold",
];

/// It states the grace that was the default of 0.1.0, so that all samples have this topology.
fn shop(t: &Topology) {
    let (texts, counts, windows) =
        (Store::<String, String>::new, Store::<String, u64>::new, Store::<Windowed<String>, u64>::new);
    let (orders, payments, cities) = (t.stream(ORDERS), t.stream(PAYMENTS), t.table(CITIES, texts("cities")));
    let total = |key: String, count: u64| (String::new(), format!("{key} has {count}"));
    let closed = |kind: &'static str| {
        move |window: Windowed<String>, count: u64| (String::new(), format!("{kind} of {}: {count}", window.key))
    };
    let order = |order: String, text: String| (String::new(), format!("order {order} {text}"));

    let by_customer = orders.clone().rekey(|_, customer| customer.clone()).repartition::<String, String>("by-customer");
    by_customer.clone().count(counts("totals")).updates().map(total).to(RESULTS);
    by_customer
        .clone()
        .window(Tumbling::of(MINUTE).grace(Duration::ZERO))
        .count(windows("minutes"))
        .on_close()
        .map(closed("minute"))
        .to(RESULTS);
    by_customer
        .window(Session::with_gap(MINUTE).grace(Duration::ZERO))
        .count(windows("sessions"))
        .on_close()
        .map(closed("session"))
        .to(RESULTS);

    let paid =
        |customer: &String, payment: Option<&String>| format!("of {customer}: {}", payment.map_or("unpaid", |it| it));
    orders
        .clone()
        .left_join_within(
            payments.clone(),
            Within::of(MINUTE).grace(Duration::ZERO),
            (texts("ordered"), texts("paid")),
            paid,
        )
        .map(order)
        .to(RESULTS);
    payments.sort_by_time(texts("sorted"), 5 * SECOND).map_values(|it| format!("sorted {it}")).to(RESULTS);

    let stores = (texts("references"), texts("shipments"));
    let shipments = orders.table(texts("orders")).join_by(
        cities.clone(),
        |_, it| Some(it.clone()),
        stores,
        |_, city| format!("goes to {city}"),
    );
    shipments.updates().flat_map_values(|it| it).map(order).to(RESULTS);
    cities
        .group_by::<String, String>("by-city", |customer, city| (city, customer.clone()))
        .count(counts("residents"))
        .updates()
        .map(total)
        .to(RESULTS);
}

pub(crate) fn app(site: &Site) -> App {
    App::new("shop", shop).state_directory(site.path("state"))
}

pub(crate) async fn create_topics(kauri: &Client) {
    for (topic, partitions) in [(ORDERS, 2), (PAYMENTS, 2), (CITIES, 2), (RESULTS, 1)] {
        kauri.admin().create_topic(NewTopic::new(topic.name()).partitions(partitions)).await.unwrap();
    }
}

pub(crate) async fn write(site: &Site) {
    create_topics(&site.client().await).await;
    let input = [
        (0, CITIES, "ann", "Auckland"),
        (1, ORDERS, "1", "ann"),
        (2, ORDERS, "2", "ann"),
        (3, PAYMENTS, "1", "card"),
        (10, PAYMENTS, "9", "stray"),
    ];
    run(site, &input, BEFORE.into()).await;
}

/// Returns how many changelog records the application has restored.
pub(crate) async fn check(site: &Site) -> u64 {
    let input = [
        (20, ORDERS, "3", "ann"),
        (21, PAYMENTS, "2", "cash"),
        (22, CITIES, "ann", "Nelson"),
        (600, ORDERS, "4", "bob"),
        (601, PAYMENTS, "4", "gold"),
    ];
    run(site, &input, [&BEFORE[..], &AFTER].concat()).await
}

/// Each input has its second, topic, key and value.
async fn run(site: &Site, input: &[(i64, Topic<String, String>, &str, &str)], mut expected: Vec<&str>) -> u64 {
    let kauri = site.client().await;
    for &(second, topic, key, value) in input {
        kauri.send(topic.name(), value).key(key).timestamp(EPOCH + 1000 * second).await.unwrap();
    }
    let running = app(site).start(&kauri).await.unwrap();
    let results = async || {
        let mut results = values(&kauri, RESULTS.name()).await;
        results.sort();
        results
    };
    expected.sort_unstable();
    tokio::select! {
        () = until(expected, results) => {}
        error = running.failed() => panic!("{error}"),
    }
    let restored = running.metrics().restored;
    running.close().await.unwrap();
    restored
}
