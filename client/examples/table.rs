//! A table in memory that follows a compacted topic. A record sets its key, and a tombstone deletes it.
//!
//! The table is handed out only once it holds every change that was acknowledged before loading began.

use std::collections::BTreeMap;

use kauri_client::{Builder, Bytes, Client, Error, NewTopic, Payload, Record, Result, Subscription};

const TOPIC: &str = "prices";

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let kauri = Builder::from_env()?.connect().await?;
    // Create the topic first: sending or subscribing would auto-create it without compaction.
    kauri.admin().ensure_topic(topic()).await?;
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["set", key, value] => drop(kauri.send(TOPIC, value).key(key).await?),
        ["delete", key] => drop(kauri.send(TOPIC, Payload::NULL).key(key).await?),
        ["watch"] => {
            let mut table = Table::load(&kauri).await?;
            // A service reports itself ready here.
            loop {
                println!("{:?}", table.rows);
                table.apply_next().await?;
            }
        }
        _ => return Err("usage: table set KEY VALUE | table delete KEY | table watch".into()),
    }
    Ok(())
}

fn topic() -> NewTopic {
    NewTopic::new(TOPIC).partitions(3).config("cleanup.policy", "compact")
}

struct Table {
    rows: BTreeMap<Bytes, Bytes>,
    changes: Subscription,
}

impl Table {
    async fn load(kauri: &Client) -> Result<Self> {
        // No group: every process needs all partitions, from their start.
        let mut table = Self { rows: BTreeMap::new(), changes: kauri.subscribe(TOPIC).await? };
        // These are the high watermarks. `Subscription::end_offset` would stop at the first open transaction.
        let offsets = kauri.admin().offsets(TOPIC).await?;
        let ends: Vec<_> = offsets.into_iter().map(|(partition, offsets)| (TOPIC, partition, offsets.end)).collect();
        while let Some(record) = table.changes.next_until(&ends).await? {
            table.apply(record);
        }
        Ok(table)
    }

    /// Waits for one change. Cancel safe, so it can be a branch of `select!`.
    async fn apply_next(&mut self) -> Result<()> {
        let record = self.changes.next().await.ok_or(Error::Closed)??;
        self.apply(record);
        Ok(())
    }

    fn apply(&mut self, record: Record) {
        match (record.key, record.value) {
            // Copy the key and value: as slices of the fetch response they would keep all of it in memory.
            (Some(key), Some(value)) => self.rows.insert(Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value)),
            (Some(key), None) => self.rows.remove(&key),
            // A keyless record, written before compaction was enabled.
            (None, _) => None,
        };
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kauri::testing::Cluster;
    use kauri_client::NewRecord;
    use tokio::time::timeout;

    use super::*;

    type TestResult = Result<(), Box<dyn std::error::Error>>;
    const WAIT_MAX: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn a_loaded_table_holds_every_acknowledged_change_after_compaction_and_the_loss_of_a_node() -> TestResult {
        let cluster = Cluster::builder().nodes(3).set("compaction_check_interval_ms", 100).start().await?;
        let kauri = kauri_client::connect(cluster.bootstrap()).await?;
        kauri.admin().create_topic(topic().config("max.compaction.lag.ms", "1")).await?;
        let item = |number: u32| format!("item {number}");
        kauri.send_all(TOPIC, (0..3000).map(|at| NewRecord::new(at.to_string()).key(item(at % 100)))).await?;
        kauri.send_all(TOPIC, (50..100).map(|at| NewRecord::new(Payload::NULL).key(item(at)))).await?;
        let mut expected: BTreeMap<Bytes, Bytes> =
            (0..50).map(|at| (item(at).into(), (2900 + at).to_string().into())).collect();
        let compacted = async {
            while kauri.subscribe(TOPIC).partitions([0]).await?.next().await.unwrap()?.offset == 0 {}
            Ok::<_, Error>(())
        };
        timeout(WAIT_MAX, compacted).await??;

        // This partition ends with a transaction marker, which consumers never see.
        let mut transactions = kauri.transactions("pricing").await?;
        let mut transaction = transactions.begin().await?;
        transaction.send(TOPIC, "7").key("apples").await?;
        transaction.commit().await?;
        expected.insert("apples".into(), "7".into());

        cluster.kill(cluster.leader(TOPIC, 0).await?);
        let mut table = timeout(WAIT_MAX, Table::load(&kauri)).await??;
        assert_eq!(table.rows, expected);

        kauri.send(TOPIC, Payload::NULL).key("apples").await?;
        timeout(WAIT_MAX, table.apply_next()).await??;
        assert_eq!(table.rows.get("apples".as_bytes()), None);
        Ok(())
    }

    #[tokio::test]
    async fn loading_waits_for_a_change_behind_an_open_transaction() -> TestResult {
        let cluster = Cluster::start(1).await?;
        let kauri = kauri_client::connect(cluster.bootstrap()).await?;
        kauri.admin().create_topic(topic()).await?;
        let mut transactions = kauri.transactions("pricing").await?;
        let mut transaction = transactions.begin().await?;
        transaction.send(TOPIC, "0").key("pears").partition(0).await?;
        timeout(WAIT_MAX, kauri.subscribe(TOPIC).read_uncommitted().await?.next()).await?;
        kauri.send(TOPIC, "7").key("apples").partition(0).await?;

        let mut loading = std::pin::pin!(Table::load(&kauri));
        assert!(timeout(Duration::from_millis(500), &mut loading).await.is_err(), "the table is ready too early");
        transaction.abort().await?;
        assert_eq!(timeout(WAIT_MAX, loading).await??.rows, [("apples".into(), "7".into())].into());
        Ok(())
    }
}

#[cfg(all(test, feature = "simulated"))]
mod simulated {
    use kauri_client::NewRecord;
    use kauri_sim_services::{Outside, Simulation};

    use super::*;

    #[test]
    fn each_table_ends_with_the_last_values_and_never_goes_back_after_a_restart() {
        let change = |number: u32| {
            let value = (!number.is_multiple_of(7)).then(|| format!("{number:03}"));
            (format!("item {}", number % 10), value)
        };
        let last = (90..100).map(change).filter_map(|(key, value)| Some((key.into(), value?.into())));
        let last: BTreeMap<Bytes, Bytes> = last.collect();
        let shown = Outside::new(vec![BTreeMap::new(); 2]);
        Simulation::new()
            .topic(topic(), 3)
            .input(TOPIC, (0..100).map(change).map(|(key, value)| NewRecord::new(value).key(key)))
            .service("table", 2, async move |instance| -> Result<(), Box<dyn std::error::Error>> {
                let mut table = Table::load(&Builder::from_env()?.connect().await?).await?;
                loop {
                    let before =
                        shown.call_sync(|shown| std::mem::replace(&mut shown[instance.index()], table.rows.clone()))?;
                    assert!(table.rows.iter().all(|(key, value)| before.get(key) <= Some(value)));
                    table.apply_next().await?;
                }
            })
            .until(move |_| shown.lock().iter().all(|rows| *rows == last))
            .check(|run| assert_eq!(run.table(TOPIC).len(), 8));
    }
}
