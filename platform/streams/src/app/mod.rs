//! An application on a cluster: its settings, its start, and the handle of a running instance.
//!
//! Invariant: workers start only after the topology, the topics and the state directory have passed their checks.

mod assignor;
mod history;
mod instance;
mod layout;
mod outbox;
mod readable;
mod restore;
mod survey;
mod upgrade;
mod upstream;
mod version;
mod worker;

use std::{fmt, pin::pin, sync::Arc, time::Duration};

use kauri_client::Client;
use tokio::{sync::Mutex, task::JoinSet};

use self::{instance::Instance, layout::Layout, version::Version};
use crate::{
    Codec, Error, Metrics, Result, Store, Topology, View,
    record::milliseconds,
    report,
    store::{Memory, Storage},
    topology::Graph,
};

/// How long [`Running::close`] waits for the cluster.
const CLOSE_MAX: Duration = Duration::from_secs(30);
/// The default of [`App::roll_back_from`], so that a rollback needs no new build.
const ROLL_BACK_VARIABLE: &str = "KAURI_STREAMS_ROLL_BACK_FROM";

/// A topology with a name and settings. All instances with the same name share the work.
///
/// The name is that of the consumer group, and the prefix of the transactional ids and the internal topics.
#[must_use = "nothing runs until `run` or `start` is awaited"]
pub struct App {
    graph: Result<Arc<Graph>>,
    open_storage: OpenStorage,
    settings: Settings,
}

/// Gets the application's name.
type OpenStorage = Box<dyn FnOnce(&str) -> Result<Arc<dyn Storage>> + Send + Sync>;

#[derive(Debug)]
struct Settings {
    workers: usize,
    commit_interval: Duration,
    transaction_timeout: Duration,
    session_timeout: Duration,
    /// In milliseconds.
    idle_after: Option<i64>,
    roll_back_from: Option<u64>,
    /// Names the program, if its storage may have been that of another; see [`readable`].
    build: String,
}

impl App {
    /// Builds the topology. Its mistakes are reported by [`App::start`].
    pub fn new(name: &str, topology: impl FnOnce(&Topology)) -> Self {
        Self {
            graph: Topology::build(name, topology).map(Arc::new),
            open_storage: Box::new(|_| Ok(Arc::new(Memory::default()))),
            settings: Settings {
                workers: 1,
                commit_interval: Duration::from_millis(100),
                transaction_timeout: Duration::from_secs(10),
                session_timeout: Duration::from_secs(10),
                idle_after: None,
                roll_back_from: std::env::var(ROLL_BACK_VARIABLE).ok().and_then(|version| version.parse().ok()),
                build: String::new(),
            },
        }
    }

    /// Keeps state on disk, in a subdirectory with the application's name. Each instance needs its own directory.
    ///
    /// A restart then reads only the end of each changelog. The directory is a cache: if it is lost or damaged, it is
    /// rebuilt. Without one, state is in memory. Needs the feature `disk`, which is a default.
    #[cfg(feature = "disk")]
    pub fn state_directory(mut self, directory: impl Into<std::path::PathBuf>) -> Self {
        self.settings.build = readable::build_id();
        let directory = directory.into();
        let open = move |name: &str| Ok(Arc::new(crate::store::disk::Disk::open(&directory.join(name))?) as _);
        Self { open_storage: Box::new(open), ..self }
    }

    /// No part of the API; see [`simulated_disk`](crate::simulated_disk).
    #[cfg(feature = "simulated-disk")]
    #[doc(hidden)]
    pub fn simulated_disk(self, storage: impl Storage) -> Self {
        Self { open_storage: Box::new(|_| Ok(Arc::new(storage))), ..self }
    }

    /// How many tokio tasks process records, each as a member of the group. Default: 1.
    pub fn workers(mut self, count: usize) -> Self {
        self.settings.workers = count;
        self
    }

    /// How long a transaction gathers work. Output is visible only after its commit. Default: 100 ms.
    pub fn commit_interval(mut self, interval: Duration) -> Self {
        self.settings.commit_interval = interval;
        self
    }

    /// A longer transaction aborts, and its work is repeated. After a crash, readers of the output wait this long at
    /// most. Default: 10 s. A worker doubles it for a single step that needs more.
    pub fn transaction_timeout(mut self, timeout: Duration) -> Self {
        self.settings.transaction_timeout = timeout;
        self
    }

    /// How long the tasks of a crashed instance wait before they move. Default: 10 s; brokers require at least 6 s.
    pub fn session_timeout(mut self, timeout: Duration) -> Self {
        self.settings.session_timeout = timeout;
        self
    }

    /// Lets this topology take over from the newest version, whose number this is, although it has run before that.
    ///
    /// Otherwise such a start is refused, because a supervisor may restart an old instance during a rolling upgrade. The
    /// refusal names the number. The setting has no effect once another version is the newest, so it may stay until a
    /// reset, which numbers the versions anew. Default: the environment variable `KAURI_STREAMS_ROLL_BACK_FROM`.
    pub fn roll_back_from(mut self, version: u64) -> Self {
        self.settings.roll_back_from = Some(version);
        self
    }

    /// Lets windows close without further input.
    ///
    /// When a partition has been silent for this long, and no other has got a later record, its time advances by the
    /// length of the silence, and then with the clock. An open transaction is no silence, and windows still wait for their
    /// grace. Records that arrive afterwards may be late, and a replay may give other results. By default only records
    /// advance time.
    pub fn idle_after(mut self, silence: Duration) -> Self {
        self.settings.idle_after = Some(milliseconds(silence));
        self
    }

    /// Runs an instance until it fails. See [`App::start`].
    ///
    /// # Errors
    /// As [`App::start`], and later the error of [`Running::failed`].
    ///
    /// # Cancel safety
    /// Dropping the future stops the instance and aborts its open transactions, which loses nothing.
    pub async fn run(self, kauri: &Client) -> Result<()> {
        self.run_until(kauri, std::future::pending::<()>()).await
    }

    /// As [`App::run`], and [closes](Running::close) the instance when `stop` ends, such as [`stop_signal`].
    ///
    /// # Errors
    /// As [`App::run`] and [`Running::close`].
    pub async fn run_until(self, kauri: &Client, stop: impl Future) -> Result<()> {
        let mut stop = pin!(stop);
        let running = tokio::select! {
            running = self.start(kauri) => running?,
            _ = &mut stop => return Ok(()),
        };
        tokio::select! {
            error = running.failed() => return Err(error),
            _ = stop => {}
        }
        running.close().await
    }

    /// Checks the topics, creates the internal ones, and starts the workers on the current tokio runtime.
    ///
    /// # Errors
    /// [`Error::Config`] for a wrong topology or setting, [`Error::Topics`] if an input is missing or the topics do not
    /// fit, [`Error::Storage`] if the state directory cannot be used, and [`Error::Client`] if the cluster refuses.
    /// [`Error::Upgrade`] and [`Error::BrokerTooOld`] come before any change to the cluster.
    pub async fn start(self, kauri: &Client) -> Result<Running> {
        let Self { graph, open_storage, settings } = self;
        let graph = graph?;
        if settings.workers == 0 {
            return Err(Error::Config("`workers` is zero; use one or more".to_owned()));
        }
        if settings.commit_interval > settings.transaction_timeout / 2 {
            return Err(Error::Config("`commit_interval` may be half of `transaction_timeout` at most".to_owned()));
        }
        let storage = open_storage(&graph.app)?;
        if !kauri.admin().supports_transactions().await? {
            return Err(Error::BrokerTooOld);
        }
        upgrade::check(kauri, &graph, settings.roll_back_from).await?;
        readable::check_samples(kauri, &graph).await?;
        let layout = Arc::new(Layout::prepare(kauri, &graph).await?);
        let version = Version::register(kauri, &graph, settings.roll_back_from).await?;
        let instance = Instance::new(kauri.clone(), graph, version, settings, storage);
        let mut task = JoinSet::new();
        task.spawn(Arc::clone(&instance).supervise(Arc::clone(&layout)));
        Ok(Running { instance, layout, supervisor: Mutex::new(Supervisor { task, result: Ok(()) }) })
    }

    /// Deletes the offsets and the internal topics of a stopped application, also those of earlier versions, so that it
    /// starts again from the first input record without state. Output topics stay. Instances discard their local state at
    /// their next start.
    ///
    /// If a topic is [loaded first](crate::Topic::load_first), `<app>-topology` stays and tells how far, so that the replay
    /// gives the same results. Delete that topic too, to load all records that there are at the next start.
    ///
    /// # Errors
    /// [`Error::Topics`] while an instance runs; nothing is deleted then. After any other error, call it again.
    pub async fn reset(self, kauri: &Client) -> Result<()> {
        version::reset(kauri, &*self.graph?).await
    }
}

/// Ends when the process gets SIGTERM, as from Kubernetes or systemd, or SIGINT, as from Ctrl-C. For [`App::run_until`].
///
/// From its first poll on, those signals no longer end the process by themselves.
pub async fn stop_signal() {
    #[cfg(unix)]
    let terminate =
        async { tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate()).ok()?.recv().await };
    #[cfg(not(unix))]
    let terminate = std::future::ready(None);
    tokio::select! {
        Some(()) = terminate => {}
        Ok(()) = tokio::signal::ctrl_c() => {}
        // A signal that cannot be handled still ends the process, which loses nothing.
        else => std::future::pending().await,
    }
}

/// A running instance. Dropping it stops the instance and aborts its open transactions, which loses nothing.
#[must_use = "the instance stops when this is dropped"]
pub struct Running {
    instance: Arc<Instance>,
    /// As of the start. The partition counts of stores cannot change later.
    layout: Arc<Layout>,
    supervisor: Mutex<Supervisor>,
}

struct Supervisor {
    /// Empty once it has ended.
    task: JoinSet<Result<()>>,
    /// `Ok` until then.
    result: Result<()>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.instance.late_log().flush();
    }
}

impl Running {
    /// A snapshot of this instance's counters and lag. Other instances are not included.
    pub fn metrics(&self) -> Metrics {
        self.instance.metrics()
    }

    /// Reads a store's committed entries. The view may outlive this handle, and then serves no partition.
    pub fn view<K: Codec, V: Codec>(&self, store: Store<K, V>) -> View<K, V> {
        View::new(&self.instance.local, &self.instance.graph, |subtopology| self.layout.tasks(subtopology), store)
    }

    /// Waits until the instance has stopped by itself, which only an error causes.
    ///
    /// # Cancel safety
    /// Cancel safe: it changes nothing.
    pub async fn failed(&self) -> Error {
        self.join().await.expect_err("only `close` stops an instance without an error")
    }

    /// Commits the open transactions and leaves the group, so that other instances take over at once. If the cluster
    /// or a call of `map_async` does not respond for 30 seconds, it warns and leaves the uncommitted work to them.
    ///
    /// # Errors
    /// The error that has stopped the instance, if any.
    pub async fn close(self) -> Result<()> {
        self.instance.close();
        tokio::time::timeout(CLOSE_MAX, self.join()).await.unwrap_or_else(|_| {
            let details = format!("the cluster or a call of map_async has not responded in {CLOSE_MAX:?}");
            report::warn(
                &self.instance.graph.app,
                "the instance stops, and its uncommitted work will be repeated",
                &details,
            );
            Ok(())
        })
    }

    async fn join(&self) -> Result<()> {
        let Supervisor { task, result } = &mut *self.supervisor.lock().await;
        if let Some(ended) = task.join_next().await {
            // The program may exit without dropping this handle.
            self.instance.late_log().flush();
            *result = instance::joined(ended);
        }
        result.clone()
    }
}

impl fmt::Debug for App {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.graph.as_ref().map(|graph| &graph.app);
        f.debug_struct("App").field("name", &name).field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl fmt::Debug for Running {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Running").field("name", &self.instance.graph.app).finish_non_exhaustive()
    }
}
