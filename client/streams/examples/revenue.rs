//! Keeps each customer's revenue up to date, from the changes of a table of orders.
//!
//! It is the middle of a pipeline in docs/guide/connect.md: `postgres-source` writes its input, and `sql-sink` reads
//! its output. Run it with `cargo run -p kauri-streams --example revenue -- STATE_DIRECTORY`.

use kauri_client::{Builder, NewTopic};
use kauri_streams::{App, BoxError, Json, Store, Topic, Topology};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Order {
    customer: String,
    cents: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Revenue {
    orders: i64,
    cents: i64,
}

/// By the row's primary key, as JSON. A tombstone is a deleted row.
const ORDERS: Topic<String, Json<Order>> = Topic::new("sales.public.orders");
/// By the customer's name.
const REVENUE: Topic<String, Json<Revenue>> = Topic::new("revenue");
const ROWS: Store<String, Json<Order>> = Store::new("rows");
const SUMS: Store<String, Json<Revenue>> = Store::new("sums");

fn revenue(t: &Topology) {
    t.table(ORDERS, ROWS)
        .group_by::<String, i64>("by-customer", |_, order| (order.customer, order.cents))
        .aggregate(
            SUMS,
            Revenue::default(),
            |_, cents, sum| Revenue { orders: sum.orders + 1, cents: sum.cents + cents },
            |_, cents, sum| Revenue { orders: sum.orders - 1, cents: sum.cents - cents },
        )
        .updates()
        .to(REVENUE);
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let state = std::env::args().nth(1).ok_or("name a directory for the state")?;
    let kauri = Builder::from_env()?.connect().await?;
    for topic in [ORDERS.name(), REVENUE.name()] {
        kauri.admin().ensure_topic(NewTopic::new(topic)).await?;
    }
    Ok(App::new("revenue", revenue).state_directory(state).run_until(&kauri, tokio::signal::ctrl_c()).await?)
}
