//! A service that writes one invoice for each order, and its test in Kauri's simulator.

use kauri_client::{Builder, Result};

#[tokio::main]
async fn main() -> Result<()> {
    // Each process needs an id of its own, which stays the same when it restarts.
    billing(&std::env::args().nth(1).unwrap_or_else(|| "billing-0".to_owned())).await
}

async fn billing(id: &str) -> Result<()> {
    let kauri = Builder::from_env()?.connect().await?;
    let mut transactions = kauri.transactions(id).await?;
    let mut orders = kauri.subscribe("orders").group("billing").transactional().await?;
    while let Some(batch) = orders.next_batch(100).await {
        let mut transaction = transactions.begin_with(&orders).await?;
        let billed = async {
            for order in batch? {
                let order = order.text()?;
                tracing::info!(order, "billing");
                transaction.send("invoices", format!("invoice for {order}")).await?;
            }
            transaction.commit().await
        };
        match billed.await {
            Err(error) if error.is_retriable() => tracing::warn!(%error, "these orders will come again"),
            result => result?,
        }
    }
    Ok(())
}

#[test]
fn every_order_is_billed_once() {
    let orders = || (0..200).map(|number| format!("order {number}"));
    kauri_sim_services::Simulation::new()
        .topic("orders", 3)
        .input("orders", orders())
        .service("billing", 3, async |instance| billing(instance.name()).await)
        .seeds(0..50)
        .check(|run| run.assert_exactly_once("invoices", orders().map(|order| format!("invoice for {order}"))));
}
