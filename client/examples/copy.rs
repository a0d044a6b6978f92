//! Copies a topic to another one exactly once, in upper case. Start as many copies as you like, each with its own id.
//!
//! One transaction holds the output of a batch and the offsets of its input, so both take effect or neither does.

use std::{error::Error, time::Duration};

use kauri_client::{Client, NewRecord, Record, Transaction};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [bootstrap, input, output, id] = &arguments[..] else {
        return Err("usage: copy HOST:PORT,... INPUT OUTPUT ID".into());
    };
    let kauri = Client::builder(bootstrap).client_id(id).connect().await?;
    Ok(run(&kauri, input, output, id).await?)
}

async fn run(kauri: &Client, input: &str, output: &str, id: &str) -> kauri_client::Result<()> {
    let mut transactions = kauri.transactions(id).await?;
    let subscribe = kauri.subscribe(input).group(&format!("copy-{input}-{output}")).transactional();
    let mut records = subscribe.session_timeout(Duration::from_secs(10)).await?;
    while let Some(batch) = records.next_batch(1000).await {
        match copy(transactions.begin_with(&records).await?, &batch?, output).await {
            Ok(()) => {}
            // The transaction has aborted, so the subscription returns the same records again.
            Err(error) if error.is_retriable() => eprintln!("{error}"),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

async fn copy(mut transaction: Transaction<'_>, batch: &[Record], output: &str) -> kauri_client::Result<()> {
    for record in batch {
        let value = record.value.as_ref().map(|value| value.to_ascii_uppercase());
        transaction.send(output, NewRecord::copy_of(record).value(value)).await?;
    }
    transaction.commit().await
}

#[cfg(test)]
mod tests {
    use kauri::testing::Cluster;
    use tokio::time::timeout;

    use super::*;

    const WAIT_MAX: Duration = Duration::from_secs(60);
    const RECORDS: usize = 5000;

    #[tokio::test]
    async fn each_record_is_copied_once_although_the_copier_is_stopped_and_a_node_dies() -> Result<(), Box<dyn Error>> {
        let cluster = Cluster::start(3).await?;
        let kauri = kauri_client::connect(cluster.bootstrap()).await?;
        kauri.send_all("in", (0..RECORDS).map(|number| format!("record {number}"))).await?;
        let mut uncommitted = kauri.subscribe("out").read_uncommitted().await?;
        let mut committed = kauri.subscribe("out").await?;

        // The copier is stopped as soon as it has written these records, whether they are committed or not.
        for stop_at in ["RECORD 0", "RECORD 1500", "RECORD 3000"] {
            let copier = kauri_client::connect(cluster.bootstrap()).await?;
            let written = async { while uncommitted.next().await.unwrap().unwrap().text().unwrap() != stop_at {} };
            tokio::select! {
                result = run(&copier, "in", "out", "copier-1") => panic!("the copier ended: {result:?}"),
                result = timeout(WAIT_MAX, written) => result?,
            }
            if stop_at == "RECORD 1500" {
                cluster.kill(cluster.leader("out", 0).await?);
            }
        }

        // Send one last record. Any duplicate would reach the output before it, so the check below would see it.
        kauri.send("in", format!("record {RECORDS}")).await?;
        let read = async {
            for number in 0..=RECORDS {
                assert_eq!(committed.next().await.unwrap().unwrap().text().unwrap(), format!("RECORD {number}"));
            }
        };
        tokio::select! {
            result = run(&kauri, "in", "out", "copier-1") => panic!("the copier ended: {result:?}"),
            result = timeout(WAIT_MAX, read) => Ok(result?),
        }
    }
}

#[cfg(all(test, feature = "simulated"))]
mod simulated {
    use kauri_sim_services::Simulation;

    use super::*;

    #[test]
    fn each_record_is_copied_once() {
        let input = || (0..100).map(|number| format!("record {number}"));
        Simulation::new()
            .topic("in", 3)
            .input("in", input())
            .service("copier", 2, async |instance| {
                run(&kauri_client::connect("kauri:9092").await?, "in", "out", instance.name()).await
            })
            .check(|run| run.assert_exactly_once("out", input().map(|value| value.to_uppercase())));
    }
}
