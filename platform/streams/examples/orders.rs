//! Joins orders with their customers. An order of an unknown customer becomes a dead letter.
//!
//! Start `kauri dev`, then `cargo run -p kauri-streams --example orders`.

mod demo;

use std::path::Path;

use kauri_client::Client;
use kauri_streams::{App, Json, Store, Topic, Topology};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Order {
    customer: String,
    item: String,
}

#[derive(Serialize, Deserialize)]
struct Customer {
    city: String,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Shipment {
    pub(crate) item: String,
    pub(crate) city: String,
}

/// By the order's id.
const ORDERS: Topic<String, Json<Order>> = Topic::new("placed-orders");
/// By the customer's name, as are the shipments.
const CUSTOMERS: Topic<String, Json<Customer>> = Topic::new("customers");
const SHIPMENTS: Topic<String, Json<Shipment>> = Topic::new("shipments");
const UNKNOWN: &str = "orders-without-customer";
const ADDRESSES: Store<String, Json<Customer>> = Store::new("addresses");

fn shipping(t: &Topology) {
    t.stream(ORDERS)
        .rekey(|_, order| order.customer.clone())
        .repartition::<String, Json<Order>>("by-customer")
        .left_join(t.table(CUSTOMERS, ADDRESSES), |order, customer| match customer {
            Some(Customer { city }) => Ok(Shipment { item: order.item, city }),
            None => Err(format!("there is no customer {}", order.customer)),
        })
        .or_dead_letter(UNKNOWN)
        .to(SHIPMENTS);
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
) -> demo::Result<Vec<(String, Shipment)>> {
    demo::create_topics(kauri, &[ORDERS.name(), CUSTOMERS.name(), SHIPMENTS.name(), UNKNOWN]).await?;
    let shipments = demo::Results::of(kauri, SHIPMENTS).await?;
    for (name, city) in [("ann", "Auckland"), ("bob", "Berlin")] {
        demo::send(kauri, CUSTOMERS, name, Customer { city: city.to_owned() }).await?;
    }
    for (id, customer, item) in [("1", "ann", "tea"), ("2", "bob", "rice")] {
        demo::send(kauri, ORDERS, id, Order { customer: customer.to_owned(), item: item.to_owned() }).await?;
    }

    let app = App::new("shipping", shipping).state_directory(state).start(kauri).await?;
    let shipments = tokio::select! {
        shipments = shipments.print(2) => shipments?,
        error = app.failed() => return Err(error.into()),
        _ = stop => Vec::new(),
    };
    app.close().await?;
    Ok(shipments)
}

#[cfg(test)]
mod tests {
    use kauri_streams::TestDriver;

    use super::*;

    #[test]
    fn an_order_goes_to_the_current_address_or_becomes_a_dead_letter() {
        let mut test = TestDriver::new(shipping);
        let order = |item: &str| Order { customer: "ann".to_owned(), item: item.to_owned() };
        test.send(CUSTOMERS, "ann", Customer { city: "Auckland".to_owned() }).send(ORDERS, "1", order("tea"));
        test.send(CUSTOMERS, "ann", Customer { city: "Nelson".to_owned() }).send(ORDERS, "2", order("rice"));
        test.delete(CUSTOMERS, "ann").send(ORDERS, "3", order("salt"));

        let shipments = test.receive(SHIPMENTS).into_iter().map(|it| format!("{} to {}", it.value.item, it.value.city));
        assert_eq!(Vec::from_iter(shipments), ["tea to Auckland", "rice to Nelson"]);
        assert_eq!(test.receive(Topic::<String, Json<Order>>::new(UNKNOWN))[0].value.item, "salt");
    }
}
