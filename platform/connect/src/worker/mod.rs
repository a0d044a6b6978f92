//! The worker, which runs tasks, and the operations on connectors that the REST API offers.
//!
//! Workers share nothing but three compacted topics and a consumer group; there is no leader. An operation writes to
//! the configs topic and reads that back. The worker uses only the SDK and tokio's timers, so it runs in the simulator.

#[cfg(any(feature = "postgres", feature = "mysql"))]
mod comparison;
mod histories;
mod holds;
mod keys;
mod members;
mod output;
mod plan;
mod setup;
mod sink;
mod source;
mod supervisor;
mod suspicions;
mod table;
mod task;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use kauri_client::{
    Builder, Client, ErrorCode, ErrorKind, NewRecord, NewTopic, Payload, Transactions, admin::TopicDescription,
};
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

pub use self::{
    plan::Target,
    setup::Setup,
    task::{State, Status},
};
pub(crate) use self::{
    plan::{Connector, TaskId},
    sink::{Topics, group_of, run as run_sink, topic_filter, total_lag},
    source::run as run_source,
    task::{Counters, Task, guarded},
};
use self::{
    plan::{Definition, Generation, config_key, target_key},
    table::{Table, row},
};
use crate::{Config, Error, Result, connector::Direction, trial::Age};

/// An open transaction of a dead worker holds back readers of its topics for this long, unless the task moves sooner.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The send buffer of each source. A larger record is sent alone.
const SEND_BUFFER_BYTES: usize = 16 << 20;
/// A topic's `max.message.bytes` is mostly the lower limit.
const RECORD_BYTES_MAX: usize = 32 << 20;
/// How long deleting offsets waits for the tasks of a stopped connector to let go.
const RESET_TIMEOUT: Duration = Duration::from_secs(30);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A connected worker; made by [`Setup`]. It runs tasks during [`Worker::run`]. Clones are cheap.
#[derive(Clone)]
pub struct Worker(Arc<Inner>);

struct Inner {
    setup: Setup,
    client: Client,
    group: String,
    name: String,
    is_standalone: bool,
    configs: Table,
    offsets: Table,
    statuses: Table,
    members: watch::Sender<BTreeSet<String>>,
    /// Only the supervisor changes it.
    tasks: watch::Sender<BTreeMap<TaskId, Arc<Task>>>,
    /// Wakes the reporter of statuses.
    status_changed: Notify,
}

impl Worker {
    async fn connect(
        setup: Setup,
        cluster: Builder,
        group: &str,
        name: &str,
        own: Option<Vec<Config>>,
    ) -> Result<Self> {
        let cluster = cluster.client_id(name).record_bytes_max(RECORD_BYTES_MAX);
        let cluster = cluster.producer_config(|producer| producer.buffer_bytes = SEND_BUFFER_BYTES);
        let client = cluster.connect().await.map_err(cluster_error)?;
        if !client.admin().supports_transactions().await.map_err(cluster_error)? {
            return Err(Error::fatal(
                "the broker is too old: the transactions of Kauri Connect need Kauri, or Apache Kafka 4.0 or newer",
            ));
        }
        let open = |table: &str| Table::open(&client, format!("{group}-{table}"));
        let offsets = open("offsets").await?;
        let is_standalone = own.is_some();
        let (configs, statuses, members) = match is_standalone {
            true => (Table::in_memory(), Table::in_memory(), BTreeSet::from([name.to_owned()])),
            false => (open("configs").await?, open("status").await?, BTreeSet::new()),
        };
        configs.catch_up().await?;
        let group = group.to_owned();
        let name = name.to_owned();
        let members = watch::Sender::new(members);
        let inner = Inner {
            setup,
            client,
            group,
            name,
            is_standalone,
            configs,
            offsets,
            statuses,
            members,
            tasks: watch::Sender::default(),
            status_changed: Notify::new(),
        };
        let worker = Self(Arc::new(inner));
        for config in own.into_iter().flatten() {
            worker.put(config, None).await?;
        }
        Ok(worker)
    }

    /// Runs this worker's tasks until `shutdown`. Then it lets them finish their writes, and leaves its groups.
    ///
    /// # Errors
    /// Stops in the same way, and fails, when one of the workers' topics has the format of a later release.
    pub async fn run(&self, shutdown: impl Future<Output = ()>) -> Result<()> {
        let Inner { client, group, name, members, configs, offsets, statuses, .. } = &*self.0;
        let mut background = JoinSet::new();
        background.spawn(supervisor::report(self.clone()));
        if !self.is_standalone() {
            background.spawn(members::stay_in_group(client.clone(), group.clone(), self.topic("configs")));
            background.spawn(members::list(client.clone(), group.clone(), name.clone(), members.clone()));
        }
        let mut result = Ok(());
        let end = async {
            result = tokio::select! {
                biased;
                error = configs.refusal() => Err(error),
                error = offsets.refusal() => Err(error),
                error = statuses.refusal() => Err(error),
                () = shutdown => Ok(()),
            };
        };
        supervisor::supervise(self, end).await;
        background.shutdown().await;
        // Everything that matters is committed, so a cluster that is down need not delay the end.
        timeout(CLOSE_TIMEOUT, client.close()).await.ok();
        result
    }

    /// As [`Setup::check`], but it leaves the other system alone if only another worker is meant to reach it.
    pub async fn validate(&self, config: &Config) -> Vec<Error> {
        if let Err(error) = self.setup().check_beside(config, self.connectors().iter().map(|it| &it.config)) {
            return vec![error];
        }
        match config.get("worker").filter(|name| !name.is_empty()) {
            Some(name) if name != self.name() => self.setup().checked(config).err().unwrap_or_default(),
            _ => self.setup().check_with(config, self.age_of(config), &self.sources_of(config)).await,
        }
    }

    fn age_of(&self, config: &Config) -> Age {
        let has_run = |name: &String| self.connector(name).is_some() || self.0.offsets.rows().bytes(name).is_some();
        if config.get("name").is_some_and(has_run) { Age::MayHaveRun } else { Age::New }
    }

    /// The configurations of the group's sources that capture tables into the topics of a sink.
    fn sources_of(&self, sink: &Config) -> Vec<Config> {
        let Ok(sink) = self.setup().checked(sink) else { return Vec::new() };
        let names = BTreeSet::from_iter(histories::writers(self, &sink.settings).into_values().flatten());
        names.iter().filter_map(|name| self.connector(name)).map(|source| source.config).collect()
    }

    /// Creates or changes a connector. Call [`Worker::validate`] first, which also asks the other system.
    ///
    /// Without a `target`, a new connector runs and an existing one keeps its target.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, or if the topic of configurations cannot be read or written.
    pub async fn put(&self, config: Config, target: Option<Target>) -> Result<()> {
        let checked = self.setup().resolve(&config)?;
        let name = checked.settings.name();
        self.catch_up().await?;
        // An interrupted deletion may have left a target behind.
        let target = target.or(self.connector(name).is_none().then_some(Target::Running));
        let definition = row(config_key(name), &Definition { direction: checked.plugin.direction, config });
        let target = target.map(|target| row(target_key(name), &target));
        self.0.configs.write(target.into_iter().chain([definition]).collect()).await
    }

    /// Deletes a connector. Its offsets stay, so a new connector of this name continues from them.
    ///
    /// # Errors
    /// Fails if the topic of configurations or of statuses cannot be written. A missing connector is no error.
    pub async fn delete(&self, name: &str) -> Result<()> {
        let tombstones = |table: &Table, prefix: String| -> Vec<_> {
            table.rows().keys().filter(|key| key.starts_with(&prefix)).map(|key| (key.to_owned(), None)).collect()
        };
        let mut records = vec![(config_key(name), None), (target_key(name), None)];
        records.extend(tombstones(&self.0.configs, format!("restart/{name}/")));
        self.0.configs.write(records).await?;
        self.0.statuses.write(tombstones(&self.0.statuses, format!("{name}/"))).await
    }

    /// Resumes, pauses or stops a connector.
    ///
    /// # Errors
    /// Fails if the topic of configurations cannot be read or written. A missing connector is no error.
    pub async fn set_target(&self, name: &str, target: Target) -> Result<()> {
        self.catch_up().await?;
        // Writing the same target again would restart the tasks.
        if self.connector(name).is_none_or(|connector| connector.target == target) {
            return Ok(());
        }
        self.0.configs.write(vec![row(target_key(name), &target)]).await
    }

    /// Restarts some tasks of a connector at once.
    ///
    /// # Errors
    /// Fails if the topic of configurations cannot be written. It does not check that the tasks exist.
    pub async fn restart(&self, name: &str, tasks: impl IntoIterator<Item = u16>) -> Result<()> {
        let record = |index| plan::restart_row(&TaskId { connector: name.to_owned(), index });
        self.0.configs.write(tasks.into_iter().map(record).collect()).await
    }

    /// The status of each task of a connector, as far as this worker has read.
    pub fn statuses(&self, name: &str) -> Vec<Status> {
        let rows = self.0.configs.rows();
        let owners = plan::assign(&Connector::read_all(&rows), &self.0.members.borrow());
        let status = |id: TaskId| {
            let worker = owners.get(&id).cloned();
            let generation = Generation::of(&rows, &id);
            // A dead worker cannot withdraw what it has reported.
            let reported = self.0.statuses.rows().get::<Status>(&id.to_string());
            let reported = reported.filter(|status| status.worker == worker && status.generation == generation);
            reported.unwrap_or(Status {
                state: State::Unassigned,
                worker,
                trace: None,
                warnings: Vec::new(),
                notes: Vec::new(),
                suspicions: BTreeMap::new(),
                progress: None,
                verification: None,
                topics: BTreeSet::new(),
                generation,
            })
        };
        Connector::read(&rows, name).iter().flat_map(Connector::tasks).map(status).collect()
    }

    /// Makes a stopped connector start from the beginning when it is resumed.
    pub(crate) async fn delete_offsets(&self, connector: &Connector) -> Result<()> {
        let checked = self.setup().resolve(&connector.config)?;
        let attempt = async || {
            match connector.direction {
                Direction::Source => {
                    let mut transactions = self.fence(&connector.name).await?;
                    let mut transaction = transactions.begin().await.map_err(cluster_error)?;
                    let tombstone = NewRecord::new(Payload::NULL).key(&connector.name).partition(0);
                    transaction.send(&self.topic("offsets"), tombstone).await.map_err(cluster_error)?;
                    transaction.commit().await.map_err(cluster_error)?;
                }
                Direction::Sink => match self.client().admin().delete_group(&group_of(&connector.name)).await {
                    Err(error) if error.code() == Some(ErrorCode::NonEmptyGroup) => {
                        return Err(Error::retriable("the connector's consumer group still has members"));
                    }
                    Err(error) if error.kind() != ErrorKind::NotFound => return Err(cluster_error(error)),
                    Ok(()) | Err(_) => sink::starts::forget(self, &connector.name).await?,
                },
            }
            guarded(&checked.settings, (checked.plugin.reset)(&checked.settings)).await
        };
        let deadline = Instant::now() + RESET_TIMEOUT;
        loop {
            match attempt().await {
                Err(error) if error.is_retriable() && Instant::now() < deadline => sleep(RESET_TIMEOUT / 60).await,
                result => return result,
            }
        }
    }

    /// Reads the configurations that any worker has written so far.
    pub(crate) async fn catch_up(&self) -> Result<()> {
        self.0.configs.catch_up().await
    }

    /// Reads all that [`Worker::statuses`] depends on. It fails if the cluster does not respond.
    pub(crate) async fn refresh_statuses(&self) -> Result<()> {
        // The tables of a standalone worker are in memory, and its tasks wait for a lost cluster without an error.
        let cluster = async { self.client().admin().describe_cluster().await.map_err(cluster_error) };
        tokio::try_join!(cluster, self.catch_up(), self.0.statuses.catch_up()).map(drop)
    }

    pub(crate) fn connector(&self, name: &str) -> Option<Connector> {
        Connector::read(&self.0.configs.rows(), name)
    }

    pub(crate) fn connectors(&self) -> Vec<Connector> {
        Connector::read_all(&self.0.configs.rows())
    }

    /// A source's committed position, as JSON.
    pub(crate) async fn position(&self, connector: &str) -> Result<Option<Bytes>> {
        self.0.offsets.catch_up().await?;
        Ok(self.0.offsets.rows().bytes(connector).cloned())
    }

    /// The tasks on this worker.
    pub(crate) fn tasks(&self) -> BTreeMap<TaskId, Arc<Task>> {
        self.0.tasks.borrow().clone()
    }

    /// The live workers. There are none while this one is not among them.
    pub(crate) fn member_count(&self) -> usize {
        self.0.members.borrow().len()
    }

    pub(crate) fn is_standalone(&self) -> bool {
        self.0.is_standalone
    }

    pub(crate) fn group(&self) -> &str {
        &self.0.group
    }

    pub(crate) fn name(&self) -> &str {
        &self.0.name
    }

    pub(crate) fn setup(&self) -> &Setup {
        &self.0.setup
    }

    pub(crate) fn client(&self) -> &Client {
        &self.0.client
    }

    fn topic(&self, table: &str) -> String {
        format!("{}-{table}", self.0.group)
    }

    /// Ends the open transaction of a source, and keeps its earlier tasks from committing another.
    async fn fence(&self, connector: &str) -> Result<Transactions> {
        let id = format!("{}-{connector}", self.0.group);
        self.client().transactions(&id).timeout(TRANSACTION_TIMEOUT).await.map_err(cluster_error)
    }

    /// Whether nobody has changed, stopped or restarted the task before this call.
    async fn is_current(&self, task: &Task) -> Result<bool> {
        self.catch_up().await?;
        Ok(Generation::of(&self.0.configs.rows(), &task.id) == task.generation)
    }

    fn report_soon(&self) {
        self.0.status_changed.notify_one();
    }
}

impl std::fmt::Debug for Worker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Worker").field("group", &self.0.group).field("name", &self.0.name).finish_non_exhaustive()
    }
}

/// Looks before it creates, so that a worker without the right to create topics can use existing ones.
async fn ensure_topic(client: &Client, name: &str, new: NewTopic) -> Result<TopicDescription> {
    match client.admin().describe_topic(name).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            client.admin().ensure_topic(new).await.map_err(cluster_error)?;
            let mut found =
                client.admin().wait_for_topics(&[name.into()].into(), false).await.map_err(cluster_error)?;
            found
                .pop_first()
                .and_then(|(_, topic)| topic.ok())
                .ok_or_else(|| Error::retriable(format!("{name} is not known yet")))
        }
        described => described.map_err(cluster_error),
    }
}

pub(crate) fn cluster_error(error: kauri_client::Error) -> Error {
    match error.kind() {
        ErrorKind::Fenced => Error::retriable(
            "the source was started elsewhere, or its transaction timed out; if this repeats, two workers run a \
             connector of this name, and need different values of --group or --name",
        ),
        ErrorKind::NotAssigned => Error::retriable(error),
        _ if error.is_retriable() => Error::retriable(error),
        _ => Error::fatal(error),
    }
}
