//! Nexmark's queries on real processes, against a batch computation: live, on a backlog, and with an instance killed.

#[expect(dead_code, reason = "the example's `main`")]
#[path = "../../../../platform/streams/examples/nexmark.rs"]
pub(crate) mod example;

use std::{
    collections::BTreeMap,
    time::{Duration, Instant, SystemTime},
};

use kauri_client::NewTopic;
use kauri_tests::cluster::{ApacheKafka, Cluster};

use self::example::{Event, event, results};
use crate::harness::{Application, WAIT_MAX};

const PARTITIONS: i32 = 4;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Run on Apache Kafka, from this directory of jars
    #[arg(long)]
    apache_kafka: Option<std::path::PathBuf>,
    /// The events of each run, one for each millisecond
    #[arg(long, default_value_t = 30_000)]
    events: u64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Run {
    Live,
    Backlog,
    Killed,
}

type Results = [Vec<(u64, (u64, u64))>; 9];

pub(crate) fn run(options: &Options) {
    for run in [Run::Live, Run::Backlog, Run::Killed] {
        match &options.apache_kafka {
            Some(jars) => {
                let settings = "offsets.topic.num.partitions=3\ntransaction.state.log.num.partitions=3";
                check(ApacheKafka::start(jars, 1, settings).bootstrap(), run, options.events);
            }
            None => check(Cluster::start(1).bootstrap(), run, options.events),
        }
    }
}

fn check(bootstrap: String, run: Run, events: u64) {
    let app = Application::new(bootstrap, "nexmark", 1);
    for topic in example::topics() {
        let topic = NewTopic::new(topic).partitions(PARTITIONS);
        app.runtime.block_on(app.kauri.admin().create_topic(topic)).expect("the cluster runs");
    }
    let start = || [0, 1].map(|number| app.start(number, &["--nexmark"]));
    let mut instances = (run != Run::Backlog).then(start);
    (0..2).filter(|_| instances.is_some()).for_each(|it| drop(app.until_metrics(it, |it| it["tasks"] != 0)));

    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("it is after 1970").as_millis() as i64;
    let (first, began) = (if run == Run::Backlog { now - events as i64 } else { now }, Instant::now());
    app.runtime.block_on(async {
        for number in 0..events {
            if let Some([_, second]) = &mut instances {
                tokio::time::sleep_until((began + Duration::from_millis(number)).into()).await;
                if run == Run::Killed && number == events / 3 {
                    second.kill();
                }
            }
            example::send(&app.kauri, number, first + number as i64).await.expect("the input is written");
        }
        app.kauri.flush().await.expect("the input is written");
    });
    let _instances = instances.unwrap_or_else(start);

    let mut count = 0;
    for (query, mut expected) in oracle(first, events).into_iter().enumerate() {
        let mut found = app.runtime.block_on(read(&app, query, expected.len()));
        [&mut found, &mut expected].into_iter().for_each(|results| results.sort_unstable());
        let wrong = found.iter().zip(&expected).find(|(found, expected)| found != expected);
        assert!(
            found == expected && !found.is_empty(),
            "query {query}: {} results of {}; {wrong:?}",
            found.len(),
            expected.len()
        );
        count += found.len();
    }
    println!(
        "{run:?}: {count} results of {events} events equal the oracle, {:.1?} after the first event",
        began.elapsed()
    );
}

/// All results of a query, once there are `count`.
async fn read(app: &Application, query: usize, count: usize) -> Vec<(u64, (u64, u64))> {
    let (topic, mut found) = (results(query), Vec::new());
    let mut records = app.kauri.subscribe(topic.name()).await.expect("the topic exists");
    let mut add =
        |record| topic.decode(&record).map(|it| found.push((it.key, it.value))).expect("a result is two numbers");
    for _ in 0..count {
        let Ok(Some(Ok(record))) = tokio::time::timeout(WAIT_MAX / 3, records.next()).await else { break };
        add(record);
    }
    let offsets = app.kauri.admin().offsets(topic.name()).await.expect("the topic exists");
    let ends = Vec::from_iter(offsets.into_iter().map(|(partition, offsets)| (topic.name(), partition, offsets.end)));
    while let Some(record) = records.next_until(&ends).await.expect("the topic can be read") {
        add(record);
    }
    found
}

/// The queries over the list of all events.
fn oracle(first: i64, events: u64) -> Results {
    let (mut results, last) = (Results::default(), first + events as i64 - 1);
    let (mut people, mut auctions, mut bids) = (BTreeMap::new(), Vec::new(), Vec::new());
    for (number, time) in (0..events).zip(first..) {
        match event(number, time) {
            (id, Event::Person(person)) => drop(people.insert(id, (time, person))),
            (_, Event::Auction(auction)) => auctions.push((time, auction)),
            (bidder, Event::Bid(bid)) => bids.push((time, bidder, bid)),
        }
    }
    let (mut counts, mut highest) = (BTreeMap::<_, BTreeMap<_, u64>>::new(), BTreeMap::new());
    for (time, bidder, bid) in &bids {
        results[0].push((*bidder, (bid.auction, bid.price)));
        results[1].push((*bidder, (bid.auction, bid.price * 908 / 1000)));
        results[2].extend((bid.auction % 123 == 0).then_some((*bidder, (bid.auction, bid.price))));
        for start in (0..5).map(|back| (time / 2_000 - back) * 2_000) {
            *counts.entry(start).or_default().entry(bid.auction).or_default() += 1;
        }
        let best = highest.entry(time / 10_000 * 10_000).or_insert((0, 0));
        *best = (bid.price, bid.auction).max(*best);
    }
    // The second window closes a millisecond after the first.
    let has_closed = |(start, _): &(i64, _)| start + 10_000 + (example::GRACE.as_millis() as i64) < last;
    let hottest =
        counts.into_iter().filter_map(|(start, it)| Some((start, it.into_iter().map(|(id, n)| (n, id)).max()?)));
    results[5].extend(hottest.filter(has_closed).map(|(start, hottest)| (start as u64, hottest)));
    results[7].extend(highest.into_iter().filter(has_closed).map(|(start, bid)| (start as u64, bid)));

    let mut sales = Vec::new();
    for (opened, auction) in &auctions {
        let ((joined, seller), result) = (&people[&auction.seller], (auction.seller, (auction.id, auction.category)));
        results[3].extend((auction.category == 10 && ["OR", "ID", "CA"].contains(&&*seller.state)).then_some(result));
        results[8].extend((opened - joined <= 10_000).then_some(result));
        let valid =
            bids.iter().filter(|(time, _, bid)| bid.auction == auction.id && (*opened..auction.expires).contains(time));
        let price = valid.map(|(.., bid)| bid.price).max().filter(|_| auction.expires <= last);
        let partition = kauri_client::partition_of_key(&auction.id.to_be_bytes(), PARTITIONS);
        sales.extend(
            price.map(|price| ((auction.expires, partition, auction.id), auction.category, auction.seller, price)),
        );
    }
    sales.sort_unstable();
    let (mut by_category, mut by_seller) = (BTreeMap::<_, Vec<u64>>::new(), BTreeMap::<_, Vec<u64>>::new());
    let mean = |prices: &[u64]| (prices.len() as u64, prices.iter().sum::<u64>() / prices.len() as u64);
    for (_, category, seller, price) in sales {
        let (all, own) = (by_category.entry(category).or_default(), by_seller.entry(seller).or_default());
        [&mut *all, &mut *own].into_iter().for_each(|prices| prices.push(price));
        results[4].push((category, mean(all)));
        results[6].push((seller, mean(&own[own.len().saturating_sub(10)..])));
    }
    results
}
