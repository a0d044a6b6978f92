//! Common service bugs. Each must be found and shrunk to a few faults, and its fix must pass.

#[expect(dead_code, reason = "its main function")]
#[path = "../../template/main.rs"]
mod template;

use std::{collections::BTreeMap, time::Duration};

use kauri_client::{Event, NewRecord, Rebalance, connect};
use kauri_sim_services::{Failure, Outside, Simulation};
use tokio::time::{sleep, timeout};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const ORDERS: usize = 200;

#[derive(Clone, Copy, PartialEq)]
enum Version {
    Mistaken,
    Corrected,
}

/// Declares the tests of a bug and of its fix. The failure message must contain `$symptom`.
macro_rules! mistake {
    ($name:ident, $symptom:literal) => {
        mod $name {
            use super::Version;

            #[test]
            fn is_found() {
                let failure = super::$name(Version::Mistaken).expect("a seed fails");
                println!("{failure}");
                assert!(failure.message.starts_with("the check panicked") && failure.message.contains($symptom));
                assert!(failure.seed < 50 && (1..=3).contains(&failure.faults.len()));
            }

            #[test]
            fn is_corrected() {
                if let Some(failure) = super::$name(Version::Corrected) {
                    panic!("{failure}");
                }
            }
        }
    };
}

mistake!(commit_before_the_work, "was not shipped");
mistake!(output_outside_of_the_transaction, "found 2, expected 1");
mistake!(state_kept_across_a_lost_partition, "wrong counts");
mistake!(repeated_send_of_unknown_outcome, "wrong values in tickets");
mistake!(write_that_is_not_idempotent, "wrong number of charges");

fn orders() -> impl Iterator<Item = String> {
    (0..ORDERS).map(|number| format!("order {number}"))
}

fn simulation(version: Version) -> Simulation {
    Simulation::new().seeds(if version == Version::Mistaken { 0..50 } else { 0..10 })
}

fn with_orders(version: Version) -> Simulation {
    let input = orders().map(|order| NewRecord::new(order.clone()).key(order));
    simulation(version).topic("orders", 3).input("orders", input)
}

fn commit_before_the_work(version: Version) -> Option<Failure> {
    let shipping = async move |_| -> Result {
        let kauri = connect("kauri:9092").await?;
        let mut records = kauri.subscribe("orders").group("shipping").await?;
        while let Some(order) = records.next().await {
            if version == Version::Mistaken {
                records.commit().await?;
            }
            sleep(Duration::from_millis(100)).await;
            kauri.send("shipments", NewRecord::copy_of(&order?)).await?;
        }
        Ok(())
    };
    with_orders(version).service("shipping", 2, shipping).find_failure(|run| {
        let shipped = run.table("shipments");
        orders().for_each(|order| assert!(shipped.contains_key(&order), "{order} was not shipped"));
    })
}

/// Two services in a chain, so the run must also wait for the second one.
fn output_outside_of_the_transaction(version: Version) -> Option<Failure> {
    let copy = async move |id: &str, input: &str, output: &str| -> Result {
        let kauri = connect("kauri:9092").await?;
        let mut transactions = kauri.transactions(id).await?;
        let mut records = kauri.subscribe(input).group(output).transactional().await?;
        while let Some(batch) = records.next_batch(100).await {
            let mut transaction = transactions.begin_with(&records).await?;
            for record in batch?.iter().map(NewRecord::copy_of) {
                match version {
                    Version::Mistaken => drop(kauri.send(output, record).await?),
                    Version::Corrected => transaction.send(output, record).await?,
                }
            }
            transaction.commit().await.or_else(|error| if error.is_retriable() { Ok(()) } else { Err(error) })?;
        }
        Ok(())
    };
    with_orders(version)
        .service("billing", 2, async move |instance| copy(instance.name(), "orders", "invoices").await)
        .service("mailing", 1, async move |instance| copy(instance.name(), "invoices", "letters").await)
        .find_failure(|run| run.assert_exactly_once("letters", orders()))
}

/// The service counts the orders of each partition in memory, and stores each count with the offset that it covers.
fn state_kept_across_a_lost_partition(version: Version) -> Option<Failure> {
    #[derive(Clone, Copy, Default)]
    struct Count {
        orders: usize,
        next_offset: i64,
    }

    let database = Outside::new([Count::default(); 3]);
    let counting = async move |_| -> Result {
        let mut records = connect("kauri:9092").await?.subscribe("orders").group("counting").await?;
        let mut cache = BTreeMap::new();
        while let Some(event) = records.next_event().await {
            match event? {
                Event::Rebalance(Rebalance::Assigned(_)) => {}
                Event::Rebalance(Rebalance::Lost(_)) if version == Version::Mistaken => {}
                Event::Rebalance(Rebalance::Lost(_) | Rebalance::Revoking(_)) => cache.clear(),
                Event::Record(order) => {
                    let partition = order.partition as usize;
                    let mut count = match cache.get(&partition) {
                        Some(count) => *count,
                        None => database.call(move |counts| counts[partition]).await?,
                    };
                    if order.offset >= count.next_offset {
                        count = Count { orders: count.orders + 1, next_offset: order.offset + 1 };
                    }
                    cache.insert(partition, count);
                    let store = move |counts: &mut [Count; 3]| {
                        if count.next_offset > counts[partition].next_offset {
                            counts[partition] = count;
                        }
                    };
                    database.call(store).await?;
                }
            }
        }
        Ok(())
    };
    with_orders(version).service("counting", 2, counting).find_failure(|_| {
        assert_eq!(database.lock().iter().map(|count| count.orders).sum::<usize>(), ORDERS, "wrong counts");
    })
}

/// The service issues each ticket at most once. A crash may skip a number.
fn repeated_send_of_unknown_outcome(version: Version) -> Option<Failure> {
    let numbers = Outside::new(0..);
    let issuing = async move |_| -> Result {
        let kauri = connect("kauri:9092").await?;
        while let Some(number) = numbers.call(Iterator::next).await? {
            let ticket = format!("ticket {number}");
            let mut delivery = kauri.send("tickets", &ticket).key(&ticket).enqueue().await?;
            while timeout(Duration::from_secs(5), &mut delivery).await.is_err() {
                // The bug: the SDK is still retrying the first send idempotently, so sending again creates a duplicate.
                if version == Version::Mistaken {
                    delivery = kauri.send("tickets", &ticket).key(&ticket).enqueue().await?;
                }
            }
            sleep(Duration::from_millis(500)).await;
        }
        Ok(())
    };
    simulation(version)
        .service("issuing", 2, issuing)
        .until(|run| run.records("tickets").len() >= 50)
        .find_failure(|run| run.assert_exactly_once("tickets", run.table("tickets").keys()))
}

fn write_that_is_not_idempotent(version: Version) -> Option<Failure> {
    let database = Outside::new(Vec::new());
    let charging = async move |_| -> Result {
        let mut records = connect("kauri:9092").await?.subscribe("orders").group("charging").await?;
        while let Some(order) = records.next().await {
            let order = order?.text()?.to_owned();
            let charge = move |charges: &mut Vec<String>| {
                if version == Version::Mistaken || !charges.contains(&order) {
                    charges.push(order);
                }
            };
            database.call(charge).await?;
        }
        Ok(())
    };
    with_orders(version)
        .service("charging", 2, charging)
        .find_failure(|_| assert_eq!(database.lock().len(), ORDERS, "wrong number of charges"))
}

#[test]
fn a_service_that_keeps_failing_is_found_to_be_stuck() {
    let main = async |_| -> Result {
        let mut records = connect("kauri:9092").await?.subscribe("amounts").group("adding").await?;
        while let Some(amount) = records.next().await {
            amount?.text()?.parse::<u32>()?;
        }
        Ok(())
    };
    let simulation = Simulation::new().duration(Duration::ZERO).input("amounts", ["seven"]).service("adding", 1, main);
    let failure = simulation.seeds(0..1).find_failure(|_| {}).expect("the run fails");
    assert!(failure.message.contains("stuck") && failure.message.contains("adding-0: invalid digit"), "{failure}");
}
