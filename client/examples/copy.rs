//! Copies a topic to another one exactly once, in upper case. Start as many copies as you like, each with its own id:
//!
//! ```sh
//! cargo run -p kauri-client --example copy -- 127.0.0.1:9092 input output copier-1
//! ```

use std::error::Error;

use kauri_client::{NewRecord, Record, Transaction};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [bootstrap, input, output, id] = &arguments[..] else {
        return Err("usage: copy HOST:PORT,... INPUT OUTPUT ID".into());
    };
    let kauri = kauri_client::Client::builder(bootstrap).client_id(id).connect().await?;
    let mut transactions = kauri.transactions(id).await?;
    let subscribe = kauri.subscribe(input).group(&format!("copy-{input}-{output}")).transactional();
    let mut records = subscribe.session_timeout(std::time::Duration::from_secs(10)).await?;
    while let Some(batch) = records.next_batch(1000).await {
        match copy(transactions.begin_with(&records).await?, &batch?, output).await {
            Ok(()) => {}
            // The subscription hands the records out again.
            Err(error) if error.is_retriable() => eprintln!("{error}"),
            Err(error) => return Err(error.into()),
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
