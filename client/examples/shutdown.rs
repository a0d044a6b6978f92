//! A consumer that shuts down gracefully under Kubernetes.
//!
//! On SIGTERM it fails its readiness probe, finishes its record, commits, leaves its group and exits with 0. If that
//! takes too long it exits with 1 before Kubernetes kills it, and the unfinished record is delivered again.

use std::time::Duration;

use kauri_client::{Builder, Client, Record};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    signal::unix::{SignalKind, signal},
    sync::watch,
    time::{sleep, timeout},
};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const TOPIC: &str = "emails";
const GROUP: &str = "mailers";
/// Less than the pod's `terminationGracePeriodSeconds`, which is 30 by default.
const GRACE: Duration = Duration::from_secs(25);

#[derive(Clone, Copy, PartialEq)]
enum Phase {
    Starting,
    Ready,
    Stopping,
}

#[tokio::main]
async fn main() -> Result<()> {
    let probes = TcpListener::bind(std::env::args().nth(1).ok_or("usage: shutdown PROBE_HOST:PORT")?).await?;
    // Your work goes here.
    let work = async |record: &Record| {
        println!("working on {}", String::from_utf8_lossy(record.bytes()));
        sleep(Duration::from_secs(3)).await;
        println!("done");
        Ok(())
    };
    run(probes, GRACE, work).await
}

async fn run(probes: TcpListener, grace: Duration, work: impl AsyncFnMut(&Record) -> Result<()>) -> Result<()> {
    // Install the handlers first: PID 1 of a container ignores signals that have no handler.
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let phase = watch::Sender::new(Phase::Starting);
    let kauri = Builder::from_env()?.connect_lazy()?;
    let service = async {
        let result = consume(&kauri, &phase, work).await;
        // Close even after an error, to send buffered records, commit finished ones and leave the group.
        let closed = kauri.close().await;
        result.and(closed.map_err(Into::into))
    };
    let deadline = async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        phase.send_replace(Phase::Stopping);
        sleep(grace).await;
    };
    tokio::select! {
        result = service => result,
        result = serve_probes(probes, &phase) => result,
        () = deadline => Err("the grace period is over; the records since the last commit will come again".into()),
    }
}

async fn consume(
    kauri: &Client,
    phase: &watch::Sender<Phase>,
    mut work: impl AsyncFnMut(&Record) -> Result<()>,
) -> Result<()> {
    let mut watcher = phase.subscribe();
    let mut stopping = async || drop(watcher.wait_for(|phase| *phase == Phase::Stopping).await);
    let mut records = tokio::select! {
        biased;
        () = stopping() => return Ok(()),
        records = kauri.subscribe(TOPIC).group(GROUP) => records?,
    };
    // A pod is ready without partitions, too: the group may have more members than partitions.
    phase.send_replace(Phase::Ready);
    loop {
        // Shutdown cancels only `next()`, which loses no record. Processing runs outside of `select!`.
        let record = tokio::select! {
            biased;
            () = stopping() => break,
            record = records.next() => record.ok_or("the client is closed")??,
        };
        work(&record).await?;
    }
    // This commits the last record too. Leaving the group hands the partitions over without a session timeout.
    Ok(records.close().await?)
}

/// Responds to every HTTP request with 200 or 503. A service with an HTTP server adds a route there instead.
async fn serve_probes(listener: TcpListener, phase: &watch::Sender<Phase>) -> Result<()> {
    loop {
        let (socket, _) = listener.accept().await?;
        let status = if *phase.borrow() == Phase::Ready { "200 OK" } else { "503 Service Unavailable" };
        tokio::spawn(timeout(Duration::from_secs(10), respond(socket, status)));
    }
}

async fn respond(mut socket: TcpStream, status: &str) -> std::io::Result<()> {
    // Closing a socket with an unread request would reset the connection.
    let mut lines = BufReader::new((&mut socket).take(8192)).lines();
    while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
    socket.write_all(format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n").as_bytes()).await
}

#[cfg(test)]
mod tests {
    use std::{env, process::Stdio};

    use kauri::testing::Cluster;
    use tokio::process::{Child, Command};

    use super::*;

    const WAIT_MAX: Duration = Duration::from_secs(60);
    /// An environment variable that is set only in the child process, to its grace period.
    const GRACE_VARIABLE: &str = "POD_GRACE_SECONDS";

    /// Runs the calling test again in a child process, where it calls [`be_the_pod`]. Returns once the first record is
    /// being worked on, with the address of the probe.
    async fn start_pod(cluster: &Cluster, kauri: &Client, grace: Duration) -> Result<(Child, String)> {
        kauri.send_all(TOPIC, ["first", "second"]).await?;
        let pod = Command::new(env::current_exe()?)
            .args(["--exact", "--nocapture", std::thread::current().name().unwrap()])
            .env("KAURI_SDK_BOOTSTRAP", cluster.bootstrap())
            .env(GRACE_VARIABLE, grace.as_secs().to_string())
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        let started = timeout(WAIT_MAX, kauri.subscribe("started").await?.next()).await?.unwrap()?;
        Ok((pod, started.text()?.to_owned()))
    }

    /// The child process. For each record it writes to `started`, reads from `finish`, and writes to `finished`.
    async fn be_the_pod(grace_seconds: &str) -> Result<()> {
        let kauri = Builder::from_env()?.connect().await?;
        let mut finish = kauri.subscribe("finish").await?;
        let probes = TcpListener::bind("127.0.0.1:0").await?;
        let address = probes.local_addr()?.to_string();
        let work = async |record: &Record| {
            kauri.send("started", &address).await?;
            finish.next().await.unwrap()?;
            kauri.send("finished", record.bytes()).await?;
            Ok(())
        };
        if let Err(error) = run(probes, Duration::from_secs(grace_seconds.parse()?), work).await {
            eprintln!("the pod failed: {error}");
            std::process::exit(1);
        }
        Ok(())
    }

    async fn terminate(pod: &Child) -> Result<()> {
        let kill = format!("kill -TERM {}", pod.id().unwrap());
        assert!(Command::new("sh").args(["-c", &kill]).status().await?.success());
        Ok(())
    }

    async fn probe(address: &str) -> String {
        let mut socket = TcpStream::connect(address).await.unwrap();
        socket.write_all(b"GET /ready HTTP/1.1\r\nhost: pod\r\n\r\n").await.unwrap();
        BufReader::new(socket).lines().next_line().await.unwrap().unwrap()
    }

    #[tokio::test]
    async fn on_sigterm_it_finishes_its_record_commits_and_leaves_the_group() -> Result<()> {
        if let Ok(grace) = env::var(GRACE_VARIABLE) {
            return be_the_pod(&grace).await;
        }
        let cluster = Cluster::start(3).await?;
        let kauri = kauri_client::connect(cluster.bootstrap()).await?;
        let (mut pod, address) = start_pod(&cluster, &kauri, GRACE).await?;
        assert_eq!(probe(&address).await, "HTTP/1.1 200 OK");
        let pod_member = kauri.admin().describe_group(GROUP).await?.members.remove(0).id;

        // As in a rolling update, the successor starts first.
        let mut successor = kauri.subscribe(TOPIC).group(GROUP).await?;
        terminate(&pod).await?;
        timeout(WAIT_MAX, async { while probe(&address).await != "HTTP/1.1 503 Service Unavailable" {} }).await?;
        kauri.send("finish", "now").await?;

        assert!(timeout(GRACE, pod.wait()).await??.success());
        assert_eq!(timeout(WAIT_MAX, kauri.subscribe("finished").await?.next()).await?.unwrap()?.text()?, "first");
        assert!(kauri.admin().describe_group(GROUP).await?.members.iter().all(|member| member.id != pod_member));
        assert_eq!(timeout(WAIT_MAX, successor.next()).await?.unwrap()?.text()?, "second");
        Ok(())
    }

    #[tokio::test]
    async fn a_record_that_outlasts_the_grace_period_is_not_committed() -> Result<()> {
        if let Ok(grace) = env::var(GRACE_VARIABLE) {
            return be_the_pod(&grace).await;
        }
        let cluster = Cluster::start(1).await?;
        let kauri = kauri_client::connect(cluster.bootstrap()).await?;
        let (mut pod, _) = start_pod(&cluster, &kauri, Duration::from_secs(1)).await?;

        terminate(&pod).await?;
        assert_eq!(timeout(GRACE, pod.wait()).await??.code(), Some(1));
        assert!(kauri.admin().group_offsets(GROUP).await?.values().all(|offset| *offset == 0));
        Ok(())
    }
}
