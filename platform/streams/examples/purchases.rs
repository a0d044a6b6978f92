//! Counts each user's purchases per five minutes.
//!
//! Start `kauri dev`, then `cargo run -p kauri-streams --example purchases`. Run it again to see the counts go on.

mod demo;

use std::path::Path;

use kauri_client::Client;
use kauri_streams::{App, Json, MINUTE, Store, Topic, Topology, Tumbling, Windowed};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Event {
    kind: String,
}

const EVENTS: Topic<String, Json<Event>> = Topic::new("raw-events");
const COUNTS: Topic<Json<Windowed<String>>, Json<u64>> = Topic::new("purchase-counts");
const PURCHASES: Store<Windowed<String>, u64> = Store::new("purchases");

fn purchases(t: &Topology) {
    t.stream(EVENTS)
        .filter(|_, event| event.kind == "purchase")
        .window(Tumbling::of(MINUTE * 5))
        .count(PURCHASES)
        .updates()
        .to(COUNTS);
}

#[tokio::main]
async fn main() -> demo::Result {
    let (kauri, state) = demo::connect().await?;
    demonstrate(&kauri, &state, kauri_streams::stop_signal()).await.map(drop)
}

pub(crate) async fn demonstrate(
    kauri: &Client,
    state: &Path,
    stop: impl Future,
) -> demo::Result<Vec<(Windowed<String>, u64)>> {
    demo::create_topics(kauri, &[EVENTS.name(), COUNTS.name()]).await?;
    let counts = demo::Results::of(kauri, COUNTS).await?;
    for (user, kind) in [("ann", "purchase"), ("bob", "visit"), ("bob", "purchase"), ("ann", "purchase")] {
        demo::send(kauri, EVENTS, user, Event { kind: kind.to_owned() }).await?;
    }

    // A service would call `run_until(kauri, stop_signal())` instead.
    let shop = App::new("shop", purchases).state_directory(state).start(kauri).await?;
    let counts = tokio::select! {
        counts = counts.print(3) => counts?,
        error = shop.failed() => return Err(error.into()),
        _ = stop => Vec::new(),
    };
    shop.close().await?;
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use kauri_streams::TestDriver;

    use super::*;

    #[test]
    fn purchases_are_counted_in_their_windows() {
        let mut test = TestDriver::new(purchases);
        for (at, kind) in [(1_000, "purchase"), (2_000, "visit"), (299_999, "purchase"), (300_000, "purchase")] {
            test.at(at).send(EVENTS, "ann", Event { kind: kind.to_owned() });
        }
        let counts = test.receive(COUNTS).into_iter().map(|record| (record.key.start, record.value));
        assert_eq!(Vec::from_iter(counts), [(0, 1), (0, 2), (300_000, 1)]);
    }
}
