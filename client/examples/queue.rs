//! A work queue: any number of workers share the jobs of a topic, and each runs several at once.
//!
//! The broker retries a failed job, on any worker, and moves a job that keeps failing to a dead letter topic.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use kauri_client::{Builder, Client, ErrorKind, Job, NewTopic, Record, Result, admin::ConfigResource};
use tokio::{
    net::TcpStream,
    sync::Semaphore,
    time::{sleep, timeout},
};

const JOBS: &str = "checks";
/// Kafka requires the prefix `dlq.`.
const DEAD_LETTERS: &str = "dlq.checks";
const GROUP: &str = "checkers";
const JOBS_AT_ONCE: usize = 16;
/// A third of a job's lock, which lasts 30 seconds by default.
const RENEWAL_PAUSE: Duration = Duration::from_secs(10);

enum Failure {
    /// Another attempt may succeed.
    Temporary(String),
    /// The job itself is wrong.
    Permanent(String),
}

#[tokio::main]
async fn main() -> Result<()> {
    let kauri = Builder::from_env()?.connect().await?;
    set_up(&kauri).await?;
    let result = run(&kauri, check_address).await;
    // Close even after an error, to send the last acknowledgements and leave the group.
    result.and(kauri.close().await)
}

/// Your work goes here. This job checks that an address accepts connections.
async fn check_address(job: Record) -> Result<(), Failure> {
    let address = job.text().ok().and_then(|text| text.parse::<SocketAddr>().ok());
    let address = address.ok_or_else(|| Failure::Permanent("the job is not IP:PORT".to_owned()))?;
    let connected = timeout(Duration::from_secs(5), TcpStream::connect(address)).await;
    connected.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(|error| Failure::Temporary(error.to_string()))?;
    println!("{address} is up");
    Ok(())
}

/// In production an administrator does this once, with `kauri topic` and `kauri group`.
async fn set_up(kauri: &Client) -> Result<()> {
    let admin = kauri.admin();
    admin.ensure_topic(NewTopic::new(DEAD_LETTERS).config("errors.deadletterqueue.group.enable", "true")).await?;
    let settings = [
        // By default a new group skips the jobs that were sent before its first worker started.
        ("share.auto.offset.reset", "earliest"),
        ("share.delivery.count.limit", "5"),
        // The pause doubles after each attempt. Apache Kafka does not have this setting.
        ("kauri.share.backoff.ms", "100"),
        ("errors.deadletterqueue.topic.name", DEAD_LETTERS),
        ("errors.deadletterqueue.copy.record.enable", "true"),
    ];
    admin.alter_configs(ConfigResource::Group(GROUP.to_owned()), settings.map(|(key, value)| (key, Some(value)))).await
}

async fn run<W>(kauri: &Client, work: impl Fn(Record) -> W) -> Result<()>
where
    W: Future<Output = Result<(), Failure>> + Send + 'static,
{
    let mut jobs = kauri.queue(JOBS, GROUP).await?;
    let slots = Arc::new(Semaphore::new(JOBS_AT_ONCE));
    loop {
        // Take a job only when it can start, so that other workers get the rest.
        let slot = Arc::clone(&slots).acquire_owned().await.expect("nobody closes the semaphore");
        let Some(job) = jobs.next().await.transpose()? else { return Ok(()) };
        let work = work(Record::clone(&job));
        tokio::spawn(async move {
            finish(job, work).await;
            drop(slot);
        });
    }
}

/// Keeps the job locked while it runs, and reports its result. If `work` panics, the job is dropped and so released.
async fn finish(job: Job, work: impl Future<Output = Result<(), Failure>>) {
    let name = format!("job {}/{} (attempt {})", job.partition, job.offset, job.delivery_count());
    let renewals = async {
        loop {
            sleep(RENEWAL_PAUSE).await;
            if job.renew().await.is_err_and(|error| error.kind() == ErrorKind::NotAssigned) {
                return Err(Failure::Temporary("its lock has ended".to_owned()));
            }
        }
    };
    let result = tokio::select! {
        result = work => result,
        result = renewals => result,
    };
    let acknowledgement = match result {
        Ok(()) => job.accept(),
        Err(Failure::Temporary(reason)) => {
            eprintln!("{name} failed: {reason}");
            job.release()
        }
        Err(Failure::Permanent(reason)) => {
            eprintln!("{name} is rejected: {reason}");
            job.reject()
        }
    };
    if let Err(error) = acknowledgement.await {
        eprintln!("{name}: {error}");
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, future::pending};

    use kauri::testing::Cluster;
    use tokio::sync::mpsc;

    use super::*;

    type TestResult = Result<(), Box<dyn std::error::Error>>;
    const WAIT_MAX: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn failed_jobs_become_dead_letters_and_a_stuck_job_delays_no_other_while_a_node_dies() -> TestResult {
        let cluster = Cluster::start(3).await?;
        let kauri = kauri_client::connect(cluster.bootstrap()).await?;
        set_up(&kauri).await?;
        kauri.send_all(JOBS, ["stuck", "hopeless", "malformed"]).await?;
        let mut dead_letters = kauri.subscribe(DEAD_LETTERS).await?;
        let leader = cluster.leader(JOBS, 0).await?;

        let (sender, mut done) = mpsc::unbounded_channel();
        let work = |job: Record| {
            let sender = sender.clone();
            async move {
                match job.text().unwrap() {
                    "stuck" => pending().await,
                    "hopeless" => Err(Failure::Temporary("down".to_owned())),
                    "malformed" => check_address(job).await,
                    good => sender.send(good.to_owned()).map_err(|error| Failure::Temporary(error.to_string())),
                }
            }
        };
        let check = async {
            let mut letters = BTreeSet::new();
            while letters.len() < 2 {
                let letter = dead_letters.next().await.unwrap().unwrap();
                letters.insert((letter.value.clone().unwrap(), letter.header("__dlq.errors.delivery.count").unwrap()));
            }
            assert_eq!(letters, [("hopeless".into(), "5".into()), ("malformed".into(), "1".into())].into());

            let mut open: BTreeSet<String> = (0..200).map(|number| number.to_string()).collect();
            kauri.send_all(JOBS, open.clone()).await.unwrap();
            cluster.kill(leader);
            while !open.is_empty() {
                open.remove(&done.recv().await.unwrap());
            }
        };
        tokio::select! {
            result = run(&kauri, work) => panic!("a worker ended: {result:?}"),
            result = run(&kauri, work) => panic!("a worker ended: {result:?}"),
            result = timeout(WAIT_MAX, check) => Ok(result?),
        }
    }
}
