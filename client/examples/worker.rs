//! A worker that retries a failed job, and moves a job that keeps failing to a dead letter topic.
//!
//! A job is committed only once it succeeds or its dead letter is acknowledged. After a crash it may run again.

use std::{net::SocketAddr, time::Duration};

use kauri_client::{Builder, Client, NewRecord, Record, Result};
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};

const JOBS: &str = "jobs";
const DEAD_LETTERS: &str = "jobs.dead";
const GROUP: &str = "workers";
/// All attempts and pauses of one job must fit into `Subscribe::processing_time_max`, which is five minutes by default.
const ATTEMPTS_MAX: u32 = 5;
/// The backoff doubles after each attempt.
const FIRST_PAUSE: Duration = Duration::from_millis(100);

enum Failure {
    /// Another attempt may succeed.
    Temporary(String),
    /// The job itself is wrong.
    Permanent(String),
}

#[tokio::main]
async fn main() -> Result<()> {
    let kauri = Builder::from_env()?.connect().await?;
    let result = run(&kauri, check_address).await;
    // Close even after an error, to commit the finished jobs and leave the group.
    result.and(kauri.close().await)
}

/// Your work goes here. This job checks that an address accepts connections.
async fn check_address(job: &Record) -> Result<(), Failure> {
    let address = job.text().ok().and_then(|text| text.parse::<SocketAddr>().ok());
    let address = address.ok_or_else(|| Failure::Permanent("the job is not IP:PORT".to_owned()))?;
    let connected = timeout(Duration::from_secs(5), TcpStream::connect(address)).await;
    connected.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(|error| Failure::Temporary(error.to_string()))?;
    println!("{address} is up");
    Ok(())
}

async fn run(kauri: &Client, mut work: impl AsyncFnMut(&Record) -> Result<(), Failure>) -> Result<()> {
    let mut jobs = kauri.subscribe(JOBS).group(GROUP).await?;
    // Asking for the next job marks the previous one as processed. Leaving by `?` does not.
    while let Some(job) = jobs.next().await {
        let job = job?;
        if let Err(reason) = retry(&job, &mut work).await {
            let source = format!("{}/{}/{}", job.topic, job.partition, job.offset);
            eprintln!("job {source} goes to {DEAD_LETTERS}: {reason}");
            kauri.send(DEAD_LETTERS, NewRecord::copy_of(&job)).header("source", source).header("error", reason).await?;
        }
    }
    Ok(())
}

/// Returns why the last attempt failed.
async fn retry(job: &Record, work: &mut impl AsyncFnMut(&Record) -> Result<(), Failure>) -> Result<(), String> {
    let mut attempt = 1;
    loop {
        match work(job).await {
            Ok(()) => return Ok(()),
            Err(Failure::Temporary(_)) if attempt < ATTEMPTS_MAX => sleep(FIRST_PAUSE * 2u32.pow(attempt - 1)).await,
            Err(Failure::Temporary(reason) | Failure::Permanent(reason)) => return Err(reason),
        }
        attempt += 1;
    }
}

#[cfg(test)]
mod tests {
    use kauri::testing::Cluster;
    use kauri_client::{ErrorKind, NewTopic};

    use super::*;

    type TestResult = Result<(), Box<dyn std::error::Error>>;
    const WAIT_MAX: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn failed_jobs_are_retried_and_then_become_dead_letters_while_a_node_dies() -> TestResult {
        let cluster = Cluster::start(3).await?;
        let kauri = kauri_client::connect(cluster.bootstrap()).await?;
        kauri.send_all(JOBS, ["flaky", "hopeless", "good", "malformed"]).await?;
        let mut dead_letters = kauri.subscribe(DEAD_LETTERS).await?;
        let leader = cluster.leader(JOBS, 0).await?;

        let mut attempts = Vec::new();
        let work = async |job: &Record| {
            attempts.push(job.text().unwrap().to_owned());
            match job.bytes() {
                b"flaky" if attempts.len() < 3 => Err(Failure::Temporary("busy".to_owned())),
                b"hopeless" => {
                    cluster.kill(leader);
                    Err(Failure::Temporary("down".to_owned()))
                }
                b"malformed" => Err(Failure::Permanent("no address".to_owned())),
                _ => Ok(()),
            }
        };
        let read = async {
            for (job, source, error) in [("hopeless", "jobs/0/1", "down"), ("malformed", "jobs/0/3", "no address")] {
                let letter = dead_letters.next().await.unwrap().unwrap();
                assert_eq!(letter.text().unwrap(), job);
                assert_eq!(letter.header("source").unwrap(), source);
                assert_eq!(letter.header("error").unwrap(), error);
            }
        };
        tokio::select! {
            result = run(&kauri, work) => panic!("the worker ended: {result:?}"),
            result = timeout(WAIT_MAX, read) => result?,
        }
        assert_eq!(attempts, [&["flaky"; 3][..], &["hopeless"; 5], &["good", "malformed"]].concat());
        Ok(())
    }

    #[tokio::test]
    async fn a_job_is_not_committed_if_its_dead_letter_is_refused() -> TestResult {
        let cluster = Cluster::start(1).await?;
        let kauri = kauri_client::connect(cluster.bootstrap()).await?;
        kauri.admin().create_topic(NewTopic::new(DEAD_LETTERS).config("max.message.bytes", "1")).await?;
        kauri.send_all(JOBS, [cluster.address(1), "malformed".to_owned(), cluster.address(1)]).await?;

        let worker = kauri_client::connect(cluster.bootstrap()).await?;
        let error = timeout(WAIT_MAX, run(&worker, check_address)).await?.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidRecord);
        worker.close().await?;
        assert_eq!(kauri.admin().group_offsets(GROUP).await?, [((JOBS.into(), 0), 1)].into());
        Ok(())
    }
}

#[cfg(all(test, feature = "simulated"))]
mod simulated {
    use std::collections::BTreeSet;

    use kauri_sim_services::{Outside, Simulation};

    use super::*;

    #[test]
    fn each_job_is_done_or_becomes_a_dead_letter() {
        let jobs = || (0..100).map(|number| format!("job {number}"));
        let done = Outside::new(BTreeSet::new());
        let work = async move |job: &Record| {
            let job = job.text().unwrap().to_owned();
            if job.ends_with('7') {
                return Err(Failure::Permanent("malformed".to_owned()));
            }
            done.call(|done| done.insert(job)).await.map(drop).map_err(|error| Failure::Temporary(error.to_string()))
        };
        Simulation::new()
            .topic(JOBS, 3)
            .input(JOBS, jobs())
            .service("worker", 2, async move |_| run(&Builder::from_env()?.connect().await?, work).await)
            .check(|run| {
                let (done, dead) = (done.lock(), run.values(DEAD_LETTERS));
                jobs().for_each(|job| assert!(done.contains(&job) || dead.contains(&job), "{job} is lost"));
            });
    }
}
