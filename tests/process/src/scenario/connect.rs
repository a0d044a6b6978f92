//! Two workers of Kafka Connect in distributed mode copy a file, line by line, through a topic into another file, while
//! nodes and workers are killed.
//!
//! Every line must arrive, and the exactly-once source (KIP-618) must write each line once. The test uses only ordinary
//! settings, and knows nothing of Connect's internal topics and rebalance protocol.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{Read, Write},
    net::TcpStream,
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use kauri_sim::real::free_ports;
use serde_json::json;

use super::Extent;
use crate::{cluster::Cluster, kafka::Client, polling::until, process::Process};

const TOPIC: &str = "lines";
const GROUP: &str = "connect";
/// Workers are slow to start, and to detect a dead worker.
const TIMEOUT: Duration = Duration::from_secs(120);
const PAUSE: Duration = Duration::from_millis(5);

pub(super) fn run(extent: Extent, jars: &str) {
    let rounds = if extent == Extent::Full { 5 } else { 1 };
    let mut cluster = Cluster::start(3);
    Client::new(&cluster.bootstrap(), TIMEOUT).create_topic(TOPIC, 3, 3);
    let (from, to) = (cluster.directory().join("from"), cluster.directory().join("to"));
    let writer = Writer::start(&from);
    let mut workers: Vec<Worker> = free_ports(2).into_iter().map(|port| Worker::start(&cluster, jars, port)).collect();
    for (kind, topic_key, file) in [("Source", "topic", &from), ("Sink", "topics", &to)] {
        let class = format!("org.apache.kafka.connect.file.FileStream{kind}Connector");
        let config = json!({ "connector.class": class, "tasks.max": "1", "file": file, topic_key: TOPIC });
        workers[0].create(&json!({ "name": kind, "config": config }).to_string());
    }
    writer.until_copied(&to);
    println!("two workers copy a file");

    for round in 0..rounds {
        let began = Instant::now();
        let coordinator = Client::new(&cluster.bootstrap(), TIMEOUT).coordinator_id(GROUP);
        cluster.node(coordinator).kill();
        writer.until_copied(&to);
        let node = began.elapsed();
        cluster.node(coordinator).start();
        cluster.wait_until_ready();
        let began = Instant::now();
        // The other worker takes over the tasks of the killed one.
        let worker = round % workers.len();
        workers[worker].process.kill();
        writer.until_copied(&to);
        println!(
            "round {round}: new lines arrive {:.1} s after node {coordinator} was killed, and {:.1} s after a worker was",
            node.as_secs_f64(),
            began.elapsed().as_secs_f64()
        );
        let port = workers[worker].port;
        workers[worker] = Worker::start(&cluster, jars, port);
        workers[worker].until_ready();
    }
    let written = writer.finish();
    until("the end of the copy", TIMEOUT, || (lines(&to).len() == written).then_some(()));
    let stored = until("the topic", TIMEOUT, || super::copiers::values(&cluster.bootstrap(), TOPIC, true));
    assert_eq!(stored.len(), written, "the topic has lines twice");
    println!("{written} lines: all copied, and each once in the topic");
    cluster.assert_all_running();
}

/// The numbers in the complete lines of a file.
fn lines(path: &Path) -> BTreeSet<usize> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let whole = text.rfind('\n').map_or("", |end| &text[..end]);
    whole.lines().map(|line| line.parse().expect("each line is a number")).collect()
}

struct Worker {
    process: Process,
    port: u16,
    log: PathBuf,
}

impl Worker {
    fn start(cluster: &Cluster, jars: &str, port: u16) -> Self {
        let config = cluster.directory().join(format!("worker-{port}.properties"));
        let string = "org.apache.kafka.connect.storage.StringConverter";
        let text = format!(
            "bootstrap.servers={}\ngroup.id={GROUP}\nlisteners=http://127.0.0.1:{port}\n\
             key.converter={string}\nvalue.converter={string}\n\
             offset.storage.topic=connect-offsets\nconfig.storage.topic=connect-configs\nstatus.storage.topic=connect-status\n\
             exactly.once.source.support=enabled\nconsumer.isolation.level=read_committed\n\
             offset.flush.interval.ms=1000\nsession.timeout.ms=10000\nscheduled.rebalance.max.delay.ms=5000\n",
            cluster.bootstrap()
        );
        fs::write(&config, text).expect("the temporary directory is writable");
        let log = config.with_extension("log");
        let mut command = Command::new("java");
        command
            .args(["-Xmx512m", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", &format!("{jars}/*")])
            .arg("org.apache.kafka.connect.cli.ConnectDistributed")
            .arg(&config);
        Self { process: Process::spawn_logged(&mut command, &log), port, log }
    }

    /// Creates a connector, retrying until the worker accepts it.
    fn create(&mut self, connector: &str) {
        self.until_success(&format!(
            "POST /connectors HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{connector}",
            connector.len()
        ));
    }

    fn until_ready(&mut self) {
        self.until_success("GET /connectors HTTP/1.0\r\n\r\n");
    }

    /// Repeats the request until it succeeds: workers refuse requests while they rebalance.
    fn until_success(&mut self, request: &str) {
        until("an answer of a worker", TIMEOUT, || {
            if let Some(status) = self.process.ended() {
                panic!("a worker ended with {status}:\n{}", fs::read_to_string(&self.log).unwrap_or_default());
            }
            let mut stream = TcpStream::connect(("127.0.0.1", self.port)).ok()?;
            stream.write_all(request.as_bytes()).ok()?;
            let mut response = String::new();
            stream.read_to_string(&mut response).ok()?;
            response.split(' ').nth(1)?.starts_with('2').then_some(())
        });
    }
}

/// Writes numbers into a file, one line each.
struct Writer {
    thread: JoinHandle<usize>,
    stops: Arc<AtomicBool>,
    path: PathBuf,
}

impl Writer {
    fn start(path: &Path) -> Self {
        let mut file = File::create(path).expect("the temporary directory is writable");
        let stops = Arc::new(AtomicBool::new(false));
        let stop_flag = Arc::clone(&stops);
        let thread = thread::spawn(move || {
            let mut written = 0;
            while !stop_flag.load(Ordering::Acquire) {
                writeln!(file, "{written}").expect("the temporary directory is writable");
                written += 1;
                thread::sleep(PAUSE);
            }
            written
        });
        Self { thread, stops, path: path.to_owned() }
    }

    /// Waits until a line written after this call has been copied.
    fn until_copied(&self, to: &Path) {
        let last = lines(&self.path).last().copied().unwrap_or_default() + 1;
        until("a line that was just written", TIMEOUT, || lines(to).contains(&last).then_some(()));
    }

    /// Stops writing, and returns the number of lines.
    fn finish(self) -> usize {
        self.stops.store(true, Ordering::Release);
        self.thread.join().expect("the writer does not panic")
    }
}
