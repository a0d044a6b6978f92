//! Takes shipments from a queue, and records each in the table `shipments`.
//!
//! Invariant: a job is accepted only after its row has committed. It may come again, so the insert is idempotent.

use std::{env, time::Duration};

use kauri_client::Client;
use kauri_schema::{Avro, Registry};
use tokio::{net::TcpStream, time::sleep};
use tokio_postgres::NoTls;

use crate::{
    Result,
    sales::{SHIPMENTS, Shipment},
};

const INSERT: &str =
    "INSERT INTO shipments SELECT * FROM unnest($1::int8[], $2::text[], $3::int8[]) ON CONFLICT DO NOTHING";

pub(crate) async fn run(kauri: &Client, registry: &Registry, address: &str) -> Result {
    let (codec, mut database) = (Avro::<Shipment>::new(registry), None);
    let mut queue = kauri.queue(SHIPMENTS, "shipping").await?;
    while let Some(jobs) = queue.next_batch(500).await.transpose()? {
        let mut shipments = Vec::new();
        for job in &jobs {
            shipments.push(codec.decode(job.bytes()).await?);
        }
        // Releasing the jobs instead would use up their attempts while the database is down.
        while let Err(error) = insert(&mut database, address, &shipments).await {
            tracing::warn!(%error, "cannot record shipments, and tries again");
            jobs.iter().for_each(|job| drop(job.renew()));
            sleep(Duration::from_secs(1)).await;
        }
        jobs.into_iter().for_each(|job| drop(job.accept()));
    }
    Ok(())
}

/// Connects if `database` is `None`, as it is after an error.
async fn insert(database: &mut Option<tokio_postgres::Client>, address: &str, shipments: &[Shipment]) -> Result {
    let client = match database.take() {
        Some(client) => client,
        None => {
            let mut config = tokio_postgres::Config::new();
            config.user("cdc").password(env::var("PGPASSWORD")?).dbname("shop");
            let (client, connection) = config.connect_raw(TcpStream::connect(address).await?, NoTls).await?;
            tokio::spawn(connection);
            client
        }
    };
    let (orders, countries, cents): (Vec<_>, Vec<_>, Vec<_>) =
        shipments.iter().map(|it| (it.order_id, &it.country, it.cents)).collect();
    client.execute(INSERT, &[&orders, &countries, &cents]).await?;
    *database = Some(client);
    Ok(())
}
