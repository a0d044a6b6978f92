//! Turns the changes of three tables into shipments, and into revenue per country in ten-second windows.
//!
//! Invariant: the results equal the views `expected_shipments` and `expected_revenue` of schema.sql.

use std::time::Duration;

use kauri_schema::{Avro, Registry};
use kauri_streams::{Json, Store, Topic, Topology, Tumbling, Windowed, Within};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// An order lapses unless it is paid within this time.
const PAYMENT_TERM: Duration = Duration::from_secs(30);
const WINDOW: Duration = Duration::from_secs(10);
/// The rows of one transaction have the same time, and a crash of their source may delay some of them.
const GRACE: Duration = Duration::from_secs(1);

pub(crate) const SHIPMENTS: &str = "shipments";
const SHIPMENT: &str = r#"{"type": "record", "name": "Shipment", "fields": [
    {"name": "order_id", "type": "long"}, {"name": "country", "type": "string"}, {"name": "cents", "type": "long"}]}"#;
const REVENUE: &str = r#"{"type": "record", "name": "Revenue", "fields": [
    {"name": "country", "type": "string"}, {"name": "start_ms", "type": "long"},
    {"name": "orders", "type": "long"}, {"name": "cents", "type": "long"}]}"#;

#[derive(Clone, Serialize, Deserialize)]
struct Key {
    id: i64,
}

/// The part of Debezium's envelope that is needed here. The shop deletes no rows.
#[derive(Serialize, Deserialize)]
struct Change<Row> {
    after: Row,
}

#[derive(Serialize, Deserialize)]
struct Customer {
    country: String,
    changed_ms: i64,
}

#[derive(Serialize, Deserialize)]
struct Order {
    id: i64,
    customer_id: i64,
    cents: i64,
    placed_ms: i64,
}

#[derive(Serialize, Deserialize)]
struct Payment {
    order_id: i64,
    paid_ms: i64,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Shipment {
    pub(crate) order_id: i64,
    pub(crate) country: String,
    pub(crate) cents: i64,
}

#[derive(Serialize, Deserialize)]
struct Revenue {
    country: String,
    start_ms: i64,
    orders: i64,
    cents: i64,
}

pub(crate) fn topology(t: &Topology, registry: &Registry) {
    // A key in Avro includes the id of its schema, so each input is repartitioned by a plain number.
    let countries = t
        .stream(changes::<Customer>("customers", registry).timestamp_by(|change| change.after.changed_ms))
        .map(|key, change| (key.id, change.after.country))
        .repartition::<i64, String>("customers")
        .table(Store::<i64, String>::new("countries"));
    let payments = t
        .stream(changes::<Payment>("payments", registry).timestamp_by(|change| change.after.paid_ms))
        .map(|key, change| (change.after.order_id, key.id))
        .repartition::<i64, i64>("payments");

    // An order goes to the country in which its customer lived when it was placed.
    let stores = (Store::<i64, Json<Shipment>>::new("recent-orders"), Store::<i64, i64>::new("recent-payments"));
    let paid = t
        .stream(changes::<Order>("orders", registry).timestamp_by(|change| change.after.placed_ms))
        .map(|_, change| (change.after.customer_id, change.after))
        .repartition::<i64, Json<Order>>("by-customer")
        .join(countries, |order, country| Shipment { order_id: order.id, country, cents: order.cents })
        .rekey(|_, shipment| shipment.order_id)
        .repartition::<i64, Json<Shipment>>("by-order")
        .join_within(payments, Within::of(PAYMENT_TERM).grace(GRACE), stores, |shipment, _| shipment.clone());
    paid.clone().to(Topic::<i64, Avro<Shipment>>::new(SHIPMENTS).values(Avro::new(registry).schema(SHIPMENT)));

    let sums = Store::<Windowed<String>, Json<(i64, i64)>>::new("sums");
    paid.map(|_, shipment| (shipment.country, shipment.cents))
        .repartition::<String, i64>("by-country")
        .window(Tumbling::of(WINDOW).grace(GRACE))
        .aggregate(sums, (0, 0), |(orders, sum), _, cents| (orders + 1, sum + cents))
        .on_close()
        .map(|Windowed { key, start, .. }, (orders, cents)| {
            (key.clone(), Revenue { country: key, start_ms: start, orders, cents })
        })
        .to(Topic::<String, Avro<Revenue>>::new("revenue").values(Avro::new(registry).schema(REVENUE)));
}

fn changes<Row>(table: &str, registry: &Registry) -> Topic<Avro<Key>, Avro<Change<Row>>>
where
    Row: Serialize + DeserializeOwned + Send + Sync + 'static,
{
    Topic::named(format!("shop.public.{table}")).keys(Avro::new(registry)).values(Avro::new(registry))
}
