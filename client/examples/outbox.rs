//! An outbox: a shop stores an order and its event in one SQLite transaction, and a relay sends the events to a topic.
//!
//! The relay deletes an event only after it is acknowledged, so it may send one twice. Each event has an id, and the
//! consumer stores that id in the transaction that applies the event. So each order is billed once.

use std::time::Duration;

use kauri_client::{Builder, Client, NewRecord, Record};
use rusqlite::Connection;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const TOPIC: &str = "orders.placed";
const SHOP_SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS orders (customer TEXT NOT NULL, cents INTEGER NOT NULL);
    CREATE TABLE IF NOT EXISTS outbox (
        position INTEGER PRIMARY KEY AUTOINCREMENT,
        id TEXT NOT NULL DEFAULT (hex(randomblob(16))),
        key TEXT NOT NULL,
        value TEXT NOT NULL
    );";
const BILLING_SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS applied_events (id BLOB PRIMARY KEY);
    CREATE TABLE IF NOT EXISTS debts (customer TEXT PRIMARY KEY, cents INTEGER NOT NULL);";

// SQLite blocks this thread while it writes. The client's tasks run on the runtime's other threads.
#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["order", path, customer, cents] => place_order(&mut open(path, SHOP_SCHEMA)?, customer, cents.parse()?),
        ["relay", path] => {
            let (shop, kauri) = (open(path, SHOP_SCHEMA)?, Builder::from_env()?.connect().await?);
            loop {
                if relay(&shop, &kauri).await? == 0 {
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
            }
        }
        ["bill", path] => {
            let (mut billing, kauri) = (open(path, BILLING_SCHEMA)?, Builder::from_env()?.connect().await?);
            let mut events = kauri.subscribe(TOPIC).group("billing").await?;
            while let Some(event) = events.next().await {
                bill(&mut billing, &event?)?;
            }
            Ok(())
        }
        _ => Err("usage: outbox order FILE CUSTOMER CENTS | outbox relay FILE | outbox bill FILE".into()),
    }
}

fn open(path: &str, schema: &str) -> Result<Connection> {
    let database = Connection::open(path)?;
    database.execute_batch(schema)?;
    Ok(database)
}

/// Stores an order and its event. It uses only SQLite, so it works while the cluster is down.
fn place_order(shop: &mut Connection, customer: &str, cents: u32) -> Result<()> {
    let transaction = shop.transaction()?;
    transaction.execute("INSERT INTO orders VALUES (?1, ?2)", (customer, cents))?;
    transaction.execute("INSERT INTO outbox (key, value) VALUES (?1, ?2)", (customer, cents.to_string()))?;
    Ok(transaction.commit()?)
}

/// Sends the oldest events, and returns how many.
async fn relay(shop: &Connection, kauri: &Client) -> Result<usize> {
    let events: Vec<(i64, String, String, String)> = shop
        .prepare("SELECT position, id, key, value FROM outbox ORDER BY position LIMIT 500")?
        .query_map((), |row| row.try_into())?
        .collect::<rusqlite::Result<_>>()?;
    let Some((last, ..)) = events.last() else { return Ok(0) };
    let records = events.iter().map(|(_, id, key, value)| NewRecord::new(value).key(key).header("event-id", id));
    kauri.send_all(TOPIC, records).await?;
    // A crash here sends these events again. SQLite has one writer at a time, so no new row gets a position before
    // `last`. With concurrent writers, as in PostgreSQL, delete the rows by their ids.
    shop.execute("DELETE FROM outbox WHERE position <= ?1", [last])?;
    Ok(events.len())
}

/// Applies an event unless it was applied before.
fn bill(billing: &mut Connection, event: &Record) -> Result<()> {
    let id = event.header("event-id").ok_or("the event has no header event-id")?;
    let customer = str::from_utf8(event.key.as_deref().ok_or("the event has no key")?)?;
    let cents: u32 = event.text()?.parse()?;

    let transaction = billing.transaction()?;
    if transaction.execute("INSERT OR IGNORE INTO applied_events VALUES (?1)", [&id[..]])? == 0 {
        return Ok(());
    }
    let add = "INSERT INTO debts VALUES (?1, ?2) ON CONFLICT DO UPDATE SET cents = cents + ?2";
    transaction.execute(add, (customer, cents))?;
    transaction.commit()?;
    println!("billed {customer} {cents} cents");
    Ok(())
}

#[cfg(test)]
mod tests {
    use kauri::testing::Cluster;
    use kauri_client::NewTopic;
    use tokio::time::timeout;

    use super::*;

    const WAIT_MAX: Duration = Duration::from_secs(60);

    /// Makes a statement fail until `DROP TRIGGER crash`, as if the process had ended there.
    fn crash_before(database: &Connection, statement: &str) -> Result<()> {
        let trigger = format!("CREATE TRIGGER crash BEFORE {statement} BEGIN SELECT RAISE(FAIL, 'crash'); END");
        Ok(database.execute_batch(&trigger)?)
    }

    fn number(database: &Connection, query: &str) -> i64 {
        database.query_row(query, (), |row| row.get(0)).unwrap()
    }

    #[tokio::test]
    async fn each_order_is_billed_once_although_relay_consumer_and_a_node_crash() -> Result<()> {
        let cluster = Cluster::start(3).await?;
        let kauri = kauri_client::connect(cluster.bootstrap()).await?;
        let (mut shop, mut billing) = (open(":memory:", SHOP_SCHEMA)?, open(":memory:", BILLING_SCHEMA)?);
        // Two orders with the same content are distinct, and both must be billed.
        place_order(&mut shop, "alice", 100)?;
        place_order(&mut shop, "alice", 100)?;

        crash_before(&shop, "DELETE ON outbox")?;
        assert_eq!(relay(&shop, &kauri).await.unwrap_err().to_string(), "crash");
        shop.execute_batch("DROP TRIGGER crash")?;
        cluster.kill(cluster.leader(TOPIC, 0).await?);
        place_order(&mut shop, "alice", 5)?;
        assert_eq!(relay(&shop, &kauri).await?, 3);
        assert_eq!(relay(&shop, &kauri).await?, 0);

        let mut events = kauri.subscribe(TOPIC).await?;
        for (index, cents) in ["100", "100", "100", "100", "5"].into_iter().enumerate() {
            let event = timeout(WAIT_MAX, events.next()).await?.unwrap()?;
            assert_eq!(event.text()?, cents);
            if index == 4 {
                crash_before(&billing, "INSERT ON debts")?;
                assert!(bill(&mut billing, &event).is_err());
                billing.execute_batch("DROP TRIGGER crash")?;
            }
            bill(&mut billing, &event)?;
        }
        assert_eq!(number(&billing, "SELECT cents FROM debts WHERE customer = 'alice'"), 205);
        Ok(())
    }

    #[tokio::test]
    async fn an_event_stays_in_the_outbox_until_it_is_acknowledged() -> Result<()> {
        let cluster = Cluster::start(1).await?;
        let kauri = kauri_client::connect(cluster.bootstrap()).await?;
        kauri.admin().create_topic(NewTopic::new(TOPIC).config("max.message.bytes", "1")).await?;
        let mut shop = open(":memory:", SHOP_SCHEMA)?;
        place_order(&mut shop, "alice", 100)?;
        assert!(relay(&shop, &kauri).await.is_err());
        assert_eq!(number(&shop, "SELECT count(*) FROM outbox"), 1);
        Ok(())
    }

    #[test]
    fn no_order_is_stored_without_its_event() -> Result<()> {
        let mut shop = open(":memory:", SHOP_SCHEMA)?;
        crash_before(&shop, "INSERT ON outbox")?;
        assert!(place_order(&mut shop, "alice", 100).is_err());
        assert_eq!(number(&shop, "SELECT count(*) FROM orders"), 0);
        Ok(())
    }
}

#[cfg(all(test, feature = "simulated"))]
mod simulated {
    use kauri_sim_services::{Outside, Simulation};

    use super::*;

    const ORDERS: u32 = 100;

    fn number(database: &Connection, query: &str) -> u32 {
        database.query_row(query, (), |row| row.get(0)).unwrap()
    }

    #[test]
    #[expect(clippy::await_holding_lock, reason = "one instance uses the shop's database")]
    fn each_order_is_billed_once() {
        let shop = Outside::new(open(":memory:", SHOP_SCHEMA).unwrap());
        let billing = Outside::new(open(":memory:", BILLING_SCHEMA).unwrap());
        let offsets = Outside::new(std::collections::BTreeSet::new());
        Simulation::new()
            .topic(TOPIC, 1)
            .service("shop", 1, async move |_| -> Result<()> {
                let (mut shop, kauri) = (shop.lock(), Builder::from_env()?.connect().await?);
                while relay(&shop, &kauri).await? > 0 || number(&shop, "SELECT count(*) FROM orders") < ORDERS {
                    tokio::time::sleep(Duration::from_millis(500)).await;
                    if number(&shop, "SELECT count(*) FROM orders") < ORDERS {
                        place_order(&mut shop, "alice", 1)?;
                        // SQLite takes its random ids from /dev/urandom, so they would differ between runs.
                        shop.execute("UPDATE outbox SET id = position", ())?;
                    }
                }
                Ok(())
            })
            .service("billing", 2, async move |_| -> Result<()> {
                let mut events = Builder::from_env()?.connect().await?.subscribe(TOPIC).group("billing").await?;
                while let Some(event) = events.next().await.transpose()? {
                    let offset = event.offset;
                    billing.call(move |billing| bill(billing, &event)).await??;
                    offsets.call_sync(|offsets| offsets.insert(offset))?;
                }
                Ok(())
            })
            .until(move |run| {
                offsets.lock().len() == run.records(TOPIC).len()
                    && number(&billing.lock(), "SELECT count(*) FROM applied_events") >= ORDERS
            })
            .check(|_| assert_eq!(number(&billing.lock(), "SELECT cents FROM debts"), ORDERS));
    }
}
