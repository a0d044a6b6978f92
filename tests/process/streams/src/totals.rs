//! The application of the test of schemas: it sums a captured table in Avro by customer, into a topic in Avro.

use kauri_schema::{Avro, Registry};
use kauri_streams::{Json, Store, Topic, Topology};
use serde::{Deserialize, Serialize};

const TOTAL: &str = r#"{"type": "record", "name": "Total", "fields": [{"name": "cents", "type": "long"}]}"#;
const CUSTOMER: &str = r#"{"type": "record", "name": "Customer", "fields": [{"name": "id", "type": "long"}]}"#;

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Id {
    id: i64,
}

#[derive(Clone, Serialize, Deserialize)]
struct Order {
    customer: i64,
    cents: i64,
    /// A column that is added later.
    fee: Option<i64>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Change {
    after: Option<Order>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Total {
    cents: i64,
}

pub(crate) fn topology(t: &Topology, registry: &Registry) {
    // With `or_skip`, a record that an outage made malformed would be missing from the sums.
    let changes = Topic::new("shop.public.orders")
        .keys(Avro::<Id>::new(registry))
        .values(Some(Avro::<Change>::new(registry)))
        .or_skip();
    let totals = Topic::new("totals")
        .keys(Avro::<Id>::new(registry).schema(CUSTOMER))
        .values(Avro::<Total>::new(registry).schema(TOTAL));
    t.stream(changes)
        .map_values(|change| change?.after)
        .table(Store::<Json<Id>, Json<Order>>::new("orders"))
        .group_by::<Json<Id>, i64>("by-customer", |_, it| (Id { id: it.customer }, it.cents + it.fee.unwrap_or(0)))
        .aggregate(Store::<Json<Id>, i64>::new("sums"), 0, |sum, _, cents| sum + cents, |sum, _, cents| sum - cents)
        .updates()
        .map_values(|cents| Total { cents })
        .to(totals);
}
