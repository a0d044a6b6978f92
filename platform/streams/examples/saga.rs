//! An order saga across three services: reserve the item, charge the customer, and return the item if that fails.
//!
//! Each step commits with the message that it answers, so no step is lost or repeated. The services share only topics,
//! and would be three programs. Start `kauri dev`, then `cargo run -p kauri-streams --example saga`.

mod demo;

use std::path::Path;

use kauri_client::Client;
use kauri_streams::{App, Json, Store, Topic, Topology};
use serde::{Deserialize, Serialize};

#[derive(Clone, Serialize, Deserialize)]
struct Order {
    customer: String,
    item: String,
    cents: u64,
}

/// A message to the order service.
#[derive(Serialize, Deserialize)]
enum Step {
    Place(Order),
    Reserved(bool),
    Charged(bool),
}

/// A message to the stock service or the payment service.
#[derive(Clone, Serialize, Deserialize)]
enum Change {
    Add(u64),
    Take { amount: u64, order: String },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    Confirmed,
    SoldOut,
    NotPaid,
}

/// What the order service sends.
#[derive(Clone)]
enum Sent {
    Stock(Change),
    Payment(Change),
    Done(Outcome),
}

/// By the order's id, as are the outcomes.
const STEPS: Topic<String, Json<Step>> = Topic::new("saga-steps");
const OUTCOMES: Topic<String, Json<Outcome>> = Topic::new("saga-outcomes");
/// By item.
const STOCK: Topic<String, Json<Change>> = Topic::new("saga-stock");
/// By customer.
const PAYMENTS: Topic<String, Json<Change>> = Topic::new("saga-payments");

const OPEN_ORDERS: Store<String, Json<Order>> = Store::new("open-orders");
const ITEMS: Store<String, u64> = Store::new("items");
const CREDIT: Store<String, u64> = Store::new("credit");

fn order_service(t: &Topology) {
    let steps = t.stream(STEPS).process(OPEN_ORDERS, |context, id, step| {
        let take = |amount| Change::Take { amount, order: id.clone() };
        let outcome = match (step, context.get(&id)?) {
            (Step::Place(order), None) => {
                context.put(&id, &order)?;
                context.send(order.item, Ok(Sent::Stock(take(1))));
                None
            }
            (Step::Reserved(true), Some(order)) => {
                context.send(order.customer, Ok(Sent::Payment(take(order.cents))));
                None
            }
            (Step::Reserved(false), Some(_)) => Some(Outcome::SoldOut),
            (Step::Charged(true), Some(_)) => Some(Outcome::Confirmed),
            (Step::Charged(false), Some(order)) => {
                context.send(order.item, Ok(Sent::Stock(Change::Add(1))));
                Some(Outcome::NotPaid)
            }
            (Step::Place(_), Some(_)) | (_, None) => {
                context.send(id.clone(), Err("the step does not fit the state of the order"));
                None
            }
        };
        if let Some(outcome) = outcome {
            context.delete(&id)?;
            context.send(id, Ok(Sent::Done(outcome)));
        }
        Ok(())
    });
    let sent = steps.outputs().or_dead_letter("saga-unexpected");
    sent.clone().flat_map_values(|sent| if let Sent::Stock(it) = sent { Some(it) } else { None }).to(STOCK);
    sent.clone().flat_map_values(|sent| if let Sent::Payment(it) = sent { Some(it) } else { None }).to(PAYMENTS);
    sent.flat_map_values(|sent| if let Sent::Done(it) = sent { Some(it) } else { None }).to(OUTCOMES);
}

fn stock_service(t: &Topology) {
    ledger(t, STOCK, ITEMS, Step::Reserved);
}

fn payment_service(t: &Topology) {
    ledger(t, PAYMENTS, CREDIT, Step::Charged);
}

/// Keeps an amount for each key, and replies whether there was enough to take.
fn ledger(t: &Topology, changes: Topic<String, Json<Change>>, amounts: Store<String, u64>, reply: fn(bool) -> Step) {
    let replies = t.stream(changes).process(amounts, move |context, key, change| {
        let before = context.get(&key)?.unwrap_or(0);
        let after = match change {
            Change::Add(amount) => before.checked_add(amount).ok_or("the amount is too large")?,
            Change::Take { amount, order } => {
                context.send(order, reply(amount <= before));
                before.checked_sub(amount).unwrap_or(before)
            }
        };
        Ok(context.put(&key, &after)?)
    });
    replies.outputs().to(STEPS);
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
) -> demo::Result<Vec<(String, Outcome)>> {
    let topics = [STEPS.name(), OUTCOMES.name(), STOCK.name(), PAYMENTS.name(), "saga-unexpected"];
    demo::create_topics(kauri, &topics).await?;
    let outcomes = demo::Results::of(kauri, OUTCOMES).await?;
    demo::send(kauri, STOCK, "tea", Change::Add(2)).await?;
    demo::send(kauri, PAYMENTS, "ann", Change::Add(300)).await?;
    for (id, customer, item) in [("1", "ann", "tea"), ("2", "ann", "gold"), ("3", "bob", "tea")] {
        let order = Order { customer: customer.to_owned(), item: item.to_owned(), cents: 300 };
        demo::send(kauri, STEPS, id, Step::Place(order)).await?;
    }

    let start = |name, topology: fn(&Topology)| App::new(name, topology).state_directory(state).start(kauri);
    let (orders, stock, payments) = tokio::try_join!(
        start("orders", order_service),
        start("stock", stock_service),
        start("payments", payment_service)
    )?;
    let outcomes = tokio::select! {
        outcomes = outcomes.print(3) => outcomes?,
        error = orders.failed() => return Err(error.into()),
        error = stock.failed() => return Err(error.into()),
        error = payments.failed() => return Err(error.into()),
        _ = stop => Vec::new(),
    };
    tokio::try_join!(orders.close(), stock.close(), payments.close())?;
    Ok(outcomes)
}

#[cfg(test)]
mod tests {
    use kauri_streams::TestDriver;

    use super::*;

    #[test]
    fn an_order_that_is_not_paid_returns_its_item() {
        let mut test = TestDriver::new(|t| [order_service, stock_service, payment_service].iter().for_each(|it| it(t)));
        test.send(STOCK, "tea", Change::Add(1)).send(PAYMENTS, "ann", Change::Add(700));
        for (id, customer) in [("1", "bob"), ("2", "ann"), ("3", "ann")] {
            let order = Order { customer: customer.to_owned(), item: "tea".to_owned(), cents: 300 };
            test.send(STEPS, id, Step::Place(order));
        }
        let outcomes = test.receive(OUTCOMES).into_iter().map(|record| record.value);
        assert_eq!(Vec::from_iter(outcomes), [Outcome::NotPaid, Outcome::Confirmed, Outcome::SoldOut]);
        assert_eq!(test.view(CREDIT).get(&"ann".to_owned()), Ok(Some(400)));
        assert_eq!(test.view(OPEN_ORDERS).range(..).count(), 0);
    }
}
