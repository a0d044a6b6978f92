//! How long watermarks delay live results: the same repartition without state, with a count, and beside a quiet table.

use std::time::{Duration, Instant};

use kauri_client::{Client, NewTopic};
use kauri_streams::{App, Store, Topic, Topology};
use kauri_tests::cluster::Cluster;

const PARTITIONS: i32 = 4;
/// One for each millisecond. The first fifth is not measured.
const RECORDS: u64 = 10_000;
const COMMIT_INTERVAL: Duration = Duration::from_millis(100);

#[tokio::main]
pub(crate) async fn run() -> kauri_streams::Result<()> {
    let cluster = tokio::task::block_in_place(|| Cluster::start(1));
    let kauri = kauri_client::connect(cluster.bootstrap()).await?;
    let mut medians = Vec::new();
    for name in ["stateless", "ordered", "quiet-table"] {
        let delays = measure(&kauri, name).await?;
        let (median, p99) = (delays[delays.len() / 2], delays[delays.len() * 99 / 100]);
        println!("{name:12} median {} ms, p99 {} ms", median.as_millis(), p99.as_millis());
        medians.push(median);
    }
    let added = medians[1].saturating_sub(medians[0]);
    println!("watermarks add {:.2} commit intervals", added.div_duration_f64(COMMIT_INTERVAL));
    assert!(added <= 3 * COMMIT_INTERVAL, "the goal of three commit intervals is missed");
    Ok(())
}

/// The sorted times from sending a record to reading its result. Two instances run.
async fn measure(kauri: &Client, name: &str) -> kauri_streams::Result<Vec<Duration>> {
    let [input, table, output] = ["in", "table", "out"].map(|it| Topic::<u64, u64>::named(format!("{name}-{it}")));
    for topic in [input, table, output] {
        kauri.admin().create_topic(NewTopic::new(topic.name()).partitions(PARTITIONS)).await?;
    }
    let topology = |t: &Topology| {
        let (moved, store) = (
            t.stream(input).rekey(|key, _| key % 97).repartition::<u64, u64>("moved"),
            Store::<u64, u64>::new("state"),
        );
        match name {
            "stateless" => moved.to(output),
            "ordered" => moved.reduce(store, |_, sent| sent).updates().to(output),
            _ => moved.left_join(t.table(table, store), |sent, _| sent).to(output),
        }
    };
    let start = || App::new(name, topology).commit_interval(COMMIT_INTERVAL).start(kauri);
    let instances = tokio::try_join!(start(), start())?;
    while [&instances.0, &instances.1].iter().any(|it| it.metrics().tasks != PARTITIONS as u64) {
        tokio::time::sleep(COMMIT_INTERVAL).await;
    }
    let (began, mut results, mut delays) = (Instant::now(), kauri.subscribe(output.name()).await?, Vec::new());
    let write = async {
        // More than are measured, so that the partitions are busy to the end.
        for number in 0..RECORDS + 3_000 {
            tokio::time::sleep_until((began + Duration::from_millis(number)).into()).await;
            drop(kauri.send(input.name(), input.encode(number, began.elapsed().as_micros() as u64)?).enqueue().await?);
        }
        Ok::<_, kauri_streams::Error>(())
    };
    let read = async {
        for number in 0..RECORDS {
            let sent = output.decode(&results.next().await.ok_or(kauri_client::Error::Closed)??)?.value;
            delays.extend((number >= RECORDS / 5).then(|| began.elapsed() - Duration::from_micros(sent)));
        }
        Ok::<_, kauri_streams::Error>(())
    };
    tokio::try_join!(write, read)?;
    tokio::try_join!(instances.0.close(), instances.1.close())?;
    delays.sort_unstable();
    Ok(delays)
}
