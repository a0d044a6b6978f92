//! A cluster of processes, with all files of a sample in one directory.

use std::{
    fmt::Debug,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use kauri_client::{Builder, Client, Login, Record, Secret, Start, Tls};
use kauri_tests::cluster::{Cluster, Setup, binary};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

pub(crate) const WAIT_MAX: Duration = Duration::from_secs(120);
/// The timestamp of the first record: a whole minute in September 2001, so it is always in the past.
pub(crate) const EPOCH: i64 = 1_000_000_020_000;

pub(crate) struct Site {
    pub(crate) cluster: Cluster,
    files: TempDir,
}

impl Site {
    pub(crate) fn new(nodes: usize) -> Self {
        let files = tempfile::tempdir().unwrap();
        succeed(&mut command(files.path(), "key new cluster.key"));
        fs::create_dir(files.path().join("tier")).unwrap();
        let site = Self::start(nodes, files);
        fs::write(site.path("ca.pem"), succeed(&mut command(site.files.path(), "ca --cluster-key cluster.key")))
            .unwrap();
        site
    }

    pub(crate) fn start(nodes: usize, files: TempDir) -> Self {
        let setup =
            Setup { data: Some(files.path().to_owned()), racks: true, ..Setup::with(&configuration(files.path())) };
        Self { cluster: Cluster::start_as(nodes, &setup), files }
    }

    pub(crate) fn join(&mut self) {
        self.cluster.join(&configuration(self.files.path()));
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.files.path().join(name)
    }

    /// A `kauri` command without a login, in the directory of the files.
    pub(crate) fn command(&self, words: &str) -> Command {
        let mut command = command(self.files.path(), words);
        command.env("KAURI_BOOTSTRAP", self.cluster.bootstrap());
        command
    }

    /// Runs a `kauri` command as the administrator, and returns its output.
    pub(crate) fn kauri(&self, words: &str) -> String {
        succeed(self.command(words).env("KAURI_CLUSTER_KEY", "cluster.key"))
    }

    pub(crate) fn builder(&self) -> Builder {
        Client::builder(self.cluster.bootstrap()).client_id("sample").timeout(WAIT_MAX)
    }

    pub(crate) async fn administrator(&self) -> Client {
        let ca = succeed(&mut self.command("ca --cluster-key cluster.key"));
        let login = Login::scram("kauri-admin", Secret::new(self.kauri("user password").trim()));
        self.builder().tls(Tls { ca_pem: Some(ca.into()), ..Tls::default() }).login(login).connect().await.unwrap()
    }

    pub(crate) async fn client(&self) -> Client {
        self.builder().connect().await.unwrap()
    }
}

/// With `migrate`, only the checks of logins need one. Without balancing, the stored replicas serve the reads.
fn configuration(files: &Path) -> String {
    let (key, tier) = (files.join("cluster.key"), files.join("tier"));
    format!(
        "cluster_key = {key:?}\nsecurity = \"migrate\"\nremote_storage = {tier:?}\nconsole_listen = \"off\"\n\
         wal_file_bytes = 41943040\noffsets_retention_minutes = 2147483647\ngroup_initial_rebalance_delay_ms = 0\n\
         retention_check_interval_ms = 200\ncompaction_check_interval_ms = 200\nbalance = \"off\""
    )
}

fn command(directory: &Path, words: &str) -> Command {
    let mut command = Command::new(binary());
    command.args(words.split(' ')).current_dir(directory).env_clear();
    command
}

pub(crate) fn succeed(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let limited = async { timeout(5 * WAIT_MAX, Box::pin(future)).await.expect("the test ends in time") };
    tokio::runtime::Runtime::new().unwrap().block_on(limited)
}

/// Waits until `probe` returns the expected value.
pub(crate) async fn until<T: PartialEq<E> + Debug, E: Debug>(expected: E, mut probe: impl AsyncFnMut() -> T) {
    let (deadline, mut pause) = (Instant::now() + WAIT_MAX, Duration::from_millis(10));
    loop {
        let found = probe().await;
        if found == expected {
            return;
        }
        assert!(Instant::now() < deadline, "found {found:?}, and expected {expected:?}");
        sleep(pause).await;
        // A probe may read a whole topic, which takes processor time from the nodes.
        pause = (2 * pause).min(Duration::from_millis(500));
    }
}

/// The committed records of partition 0, up to the first open transaction.
pub(crate) async fn read(kauri: &Client, topic: &str) -> Vec<Record> {
    let mut subscription = kauri.subscribe(topic).partitions([0]).start(Start::Earliest).await.unwrap();
    let (end, mut records) = (subscription.end_offset(topic, 0).await.unwrap(), Vec::new());
    while let Some(record) = subscription.next_until(&[(topic, 0, end)]).await.unwrap() {
        records.push(record);
    }
    records
}

/// The values of [`read`].
pub(crate) async fn values(kauri: &Client, topic: &str) -> Vec<String> {
    read(kauri, topic).await.iter().map(|record| record.text().unwrap().to_owned()).collect()
}
