//! The queries 0 to 8 of the Nexmark benchmark: an auction site with people, auctions and bids.
//!
//! Start `kauri dev`, then `cargo run -p kauri-streams --example nexmark`. It prints the hottest auctions of query 5.

#[expect(dead_code, reason = "the events have timestamps, so they are sent here")]
mod demo;

use kauri_client::{Client, NewRecord};
use kauri_streams::{App, Hopping, Json, Rekeyed, SECOND, Store, Stream, Topic, Topology, Tumbling, Windowed, Within};
use serde::{Deserialize, Serialize};

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Person {
    pub(crate) name: String,
    pub(crate) state: String,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Auction {
    pub(crate) id: u64,
    pub(crate) seller: u64,
    pub(crate) category: u64,
    /// Milliseconds since 1970.
    pub(crate) expires: i64,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Bid {
    pub(crate) auction: u64,
    pub(crate) price: u64,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Event {
    Person(Person),
    Auction(Auction),
    Bid(Bid),
}

/// Final results wait this long for late events, in place of the default two minutes.
pub(crate) const GRACE: std::time::Duration = std::time::Duration::from_secs(2);

/// By their ids. Bids are by their bidders.
const PEOPLE: Topic<u64, Json<Person>> = Topic::new("nexmark-people");
const AUCTIONS: Topic<u64, Json<Auction>> = Topic::new("nexmark-auctions");
const BIDS: Topic<u64, Json<Bid>> = Topic::new("nexmark-bids");

/// Each query's results are pairs of numbers. A window's key is its start.
pub(crate) fn results(query: usize) -> Topic<u64, (u64, u64)> {
    Topic::named(format!("nexmark-q{query}"))
}

pub(crate) fn topics() -> Vec<&'static str> {
    [PEOPLE.name(), AUCTIONS.name(), BIDS.name()].into_iter().chain((0..=8).map(|it| results(it).name())).collect()
}

pub(crate) fn queries(t: &Topology) {
    // 0 to 2: all bids, their prices in euros, and those for some auctions.
    t.stream(BIDS).map_values(|bid| (bid.auction, bid.price)).to(results(0));
    t.stream(BIDS).map_values(|bid| (bid.auction, bid.price * 908 / 1000)).to(results(1));
    t.stream(BIDS).filter(|_, bid| bid.auction % 123 == 0).map_values(|bid| (bid.auction, bid.price)).to(results(2));

    // 3: who sells in category 10 from three states?
    let by_seller = t.stream(AUCTIONS).rekey(|_, auction| auction.seller).repartition::<u64, Json<Auction>>("sellers");
    let people = t.table(PEOPLE, Store::<u64, Json<Person>>::new("people"));
    let local = people.filter(|_, person| ["OR", "ID", "CA"].contains(&&*person.state));
    by_seller.clone().filter(|_, it| it.category == 10).join(local, |it, _| (it.id, it.category)).to(results(3));

    // 4: the number and the mean price of the sales in each category.
    let by_auction = t.stream(BIDS).rekey(|_, bid| bid.auction).repartition::<u64, Json<Bid>>("auctions");
    let sales = winning_bids(t.stream(AUCTIONS), by_auction.clone());
    let prices = sales.clone().map(|_, (it, price)| (it.category, price)).repartition::<u64, u64>("categories");
    let sums =
        prices.aggregate(Store::<u64, (u64, u64)>::new("sums"), (0, 0), |(count, sum), _, it| (count + 1, sum + it));
    sums.updates().map_values(|(count, sum)| (count, sum / count)).to(results(4));

    // 5: the auction with the most bids in the last 10 seconds, every 2 seconds.
    let counts = by_auction.clone().window(Hopping::of(SECOND * 10, SECOND * 2).grace(GRACE));
    let counts = counts.count(Store::<Windowed<u64>, u64>::new("bid-counts")).on_close();
    largest(counts.map(|window, count| (window.start as u64, (count, window.key))), "hottest").to(results(5));

    // 6: the mean price of each seller's last ten sales.
    let prices = sales.map(|_, (auction, price)| (auction.seller, price)).repartition::<u64, u64>("sales");
    let last_ten =
        prices.aggregate(Store::<u64, Json<Vec<u64>>>::new("last-sales"), Vec::new(), |mut last, _, price| {
            last.push(*price);
            last.split_off(last.len().saturating_sub(10))
        });
    last_ten.updates().map_values(|it| (it.len() as u64, it.iter().sum::<u64>() / it.len() as u64)).to(results(6));

    // 7: the highest bid of each 10 seconds.
    let prices = by_auction.map_values(|bid| bid.price).window(Tumbling::of(SECOND * 10).grace(GRACE));
    let highest = prices.reduce(Store::<Windowed<u64>, u64>::new("prices"), u64::max).on_close();
    largest(highest.map(|window, price| (window.start as u64, (price, window.key))), "highest").to(results(7));

    // 8: the auctions that people have opened within 10 seconds of joining.
    let stores = (Store::<u64, Json<Person>>::new("new-people"), Store::<u64, Json<Auction>>::new("new-auctions"));
    t.stream(PEOPLE)
        .join_within(by_seller, Within::of(SECOND * 10), stores, |_, it| (it.id, it.category))
        .to(results(8));
}

/// Each auction that has a bid, with its highest price, when it expires.
fn winning_bids(auctions: Stream<u64, Auction>, bids: Stream<u64, Bid>) -> Stream<u64, (Auction, u64)> {
    let events = auctions.map_values(Event::Auction).merge(bids.map_values(Event::Bid));
    let open = events.process_values(Store::<u64, Json<(Auction, Option<u64>)>>::new("open"), |context, id, event| {
        match (event, context.get(&id)?) {
            (Event::Auction(auction), _) => {
                context.set_timer(auction.expires)?;
                context.put(&id, &(auction, None))?;
            }
            (Event::Bid(bid), Some((auction, best))) => context.put(&id, &(auction, best.max(Some(bid.price))))?,
            _ => {}
        }
        Ok(())
    });
    let closed = open.on_timer(|context, id| {
        if let Some((auction, Some(price))) = context.get(&id)? {
            context.send((auction, price));
        }
        Ok(context.delete(&id)?)
    });
    closed.outputs()
}

/// The largest of the final results of each window. They all have the same timestamp.
fn largest(results: Stream<u64, (u64, u64), Rekeyed>, name: &str) -> Stream<u64, (u64, u64), Rekeyed> {
    let same_time = results.repartition::<u64, (u64, u64)>(name).window(Tumbling::of(SECOND));
    same_time.reduce(Store::<Windowed<u64>, (u64, u64)>::named(name), Ord::max).on_close().rekey(|window, _| window.key)
}

/// The key and the content of the event with this number and time. Of 50, one is a person and three are auctions.
pub(crate) fn event(number: u64, time: i64) -> (u64, Event) {
    let round = number / 50;
    let random = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
    let person = round.saturating_sub(random % 400);
    match number % 50 {
        0 => {
            let state = ["OR", "ID", "CA", "WA", "NY"][random as usize % 5].to_owned();
            (round, Event::Person(Person { name: format!("person {round}"), state }))
        }
        place @ 1..=3 => {
            let id = 3 * round + place - 1;
            let expires = time + 1 + (random % 5_000) as i64;
            (id, Event::Auction(Auction { id, seller: person, category: 10 + random / 7 % 5, expires }))
        }
        _ => (
            person,
            Event::Bid(Bid { auction: (3 * round + 2).saturating_sub(random / 3 % 100), price: random % 9_973 }),
        ),
    }
}

/// Puts an event into the client's buffer.
pub(crate) async fn send(kauri: &Client, number: u64, time: i64) -> kauri_streams::Result<()> {
    let (topic, record): (_, NewRecord<'_>) = match event(number, time) {
        (key, Event::Person(person)) => (PEOPLE.name(), PEOPLE.encode(key, person)?),
        (key, Event::Auction(auction)) => (AUCTIONS.name(), AUCTIONS.encode(key, auction)?),
        (key, Event::Bid(bid)) => (BIDS.name(), BIDS.encode(key, bid)?),
    };
    Ok(kauri.send(topic, record.timestamp(time)).enqueue().await.map(drop)?)
}

#[tokio::main]
#[expect(clippy::disallowed_methods, reason = "the events have real times")]
async fn main() -> demo::Result {
    let (kauri, state) = demo::connect().await?;
    demo::create_topics(&kauri, &topics()).await?;
    let hottest = demo::Results::of(&kauri, results(5)).await?;
    let app = App::new("nexmark", queries).state_directory(state).start(&kauri).await?;
    let events = async {
        for number in 0.. {
            send(
                &kauri,
                number,
                std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_millis() as i64,
            )
            .await?;
            tokio::time::sleep(SECOND / 1000).await;
        }
        demo::Result::Ok(())
    };
    tokio::select! {
        printed = hottest.print(5) => drop(printed?),
        sent = events => sent?,
        () = kauri_streams::stop_signal() => {}
        error = app.failed() => return Err(error.into()),
    }
    Ok(app.close().await?)
}
