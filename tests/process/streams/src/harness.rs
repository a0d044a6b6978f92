//! An application under test: its topics, its processes, and a client that feeds it and reads its counts.

use std::{collections::BTreeMap, fs, path::PathBuf, process::Command, time::Duration};

use kauri_client::{Client, NewRecord, NewTopic, Subscription};
use kauri_tests::{polling::until, process::Process};
use tempfile::TempDir;
use tokio::runtime::Runtime;

pub(crate) const WAIT_MAX: Duration = Duration::from_secs(180);

pub(crate) struct Application {
    pub(crate) name: &'static str,
    pub(crate) bootstrap: String,
    pub(crate) kauri: Client,
    output: Subscription,
    /// The last count of each key in the output, and their sum.
    counts: BTreeMap<Vec<u8>, u64>,
    sum: u64,
    directory: TempDir,
    pub(crate) runtime: Runtime,
}

impl Application {
    /// Creates the topics NAME-in and NAME-out.
    pub(crate) fn new(bootstrap: String, name: &'static str, partitions: i32) -> Self {
        let runtime = Runtime::new().expect("a runtime starts");
        let (kauri, output) = runtime.block_on(async {
            let kauri = kauri_client::connect(&bootstrap).await.expect("the cluster runs");
            for topic in [format!("{name}-in"), format!("{name}-out")] {
                kauri.admin().ensure_topic(NewTopic::new(&topic).partitions(partitions)).await.expect("topic exists");
            }
            let output = kauri.subscribe(&format!("{name}-out")).await.expect("the topic exists");
            (kauri, output)
        });
        let directory = TempDir::with_prefix("kauri-streams-tests-").expect("a temporary directory can be made");
        Self { name, bootstrap, kauri, output, counts: BTreeMap::new(), sum: 0, directory, runtime }
    }

    pub(crate) fn state(&self, instance: usize) -> PathBuf {
        self.directory.path().join(format!("state-{instance}"))
    }

    /// Starts a program with the arguments BOOTSTRAP NAME STATE. Its output replaces that of its predecessor.
    pub(crate) fn spawn(&self, command: &mut Command, instance: usize) -> Process {
        let log = self.state(instance).with_extension("log");
        fs::write(&log, "").expect("a temporary directory takes files");
        Process::spawn_logged(command.args([&self.bootstrap, self.name]).arg(self.state(instance)), &log)
    }

    pub(crate) fn start(&self, instance: usize, options: &[&str]) -> Process {
        let program = std::env::current_exe().expect("a running program has a path");
        self.spawn(Command::new(program).arg("instance").args(options), instance)
    }

    /// Waits until the instance reports metrics for which `is_so` holds, and returns them.
    pub(crate) fn until_metrics(
        &self,
        instance: usize,
        is_so: impl Fn(&serde_json::Value) -> bool,
    ) -> serde_json::Value {
        until("a change of the metrics", WAIT_MAX, || {
            let log = fs::read_to_string(self.state(instance).with_extension("log")).expect("the instance has a log");
            assert!(!log.contains("Error: "), "instance {instance} has stopped: {}", log.lines().last().unwrap_or(""));
            log.lines().rev().find_map(|line| serde_json::from_str(line).ok()).filter(&is_so)
        })
    }

    /// Writes keys and values in one transaction, so that they appear at once.
    pub(crate) fn write(&self, records: impl Iterator<Item = (String, String)>) {
        let topic = format!("{}-in", self.name);
        let written: kauri_client::Result<()> = self.runtime.block_on(async {
            let mut transactions = self.kauri.transactions(&topic).timeout(WAIT_MAX).await?;
            let mut transaction = transactions.begin().await?;
            for (key, value) in records {
                transaction.send(&topic, NewRecord::new(value).key(key)).await?;
            }
            transaction.commit().await
        });
        written.expect("the input is written");
    }

    /// Reads the output until its counts add up to `sum`. With `is_complete`, each must be its key's last plus one.
    pub(crate) fn read_counts(&mut self, sum: u64, is_complete: bool) -> &BTreeMap<Vec<u8>, u64> {
        while self.sum < sum {
            let next =
                self.runtime.block_on(async { tokio::time::timeout(WAIT_MAX, self.output.next_batch(10_000)).await });
            let Ok(Some(Ok(records))) = next else { panic!("the counts add up to {} of {sum}: {next:?}", self.sum) };
            for record in records {
                let count = u64::from_be_bytes(record.bytes().try_into().expect("a count has eight bytes"));
                let before = self.counts.insert(record.key.unwrap_or_default().to_vec(), count).unwrap_or(0);
                assert!(count == before + 1 || count > before && !is_complete, "the count {count} follows {before}");
                self.sum += count - before;
            }
        }
        &self.counts
    }
}

impl Drop for Application {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.directory.disable_cleanup(true);
            eprintln!("state and logs of the instances are kept in {}", self.directory.path().display());
        }
    }
}
