//! How client commands reach a cluster.

use std::{
    collections::BTreeSet,
    future::Future,
    sync::{Arc, OnceLock},
    time::Duration,
};

use clap::Args;
use kauri_client::{
    Admin, ClusterConfig, Error,
    admin::{Changed, TopicDescription},
};
use kauri_console::inspect;
use kauri_core::config::Endpoint;
use kauri_schema::{Http, Registry};
use tokio::runtime::{Builder, Runtime};

use super::{
    access::{Access, Credentials},
    failure::Failure,
    origin::{Origin, set_origin},
    profile::{Choice, Profile, REGISTRY_VARIABLE, variable},
    registry,
    schema::RegistryAddress,
    time,
};

/// How long a listing command waits for each node's response.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// If brokers keep closing every connection for this long, assume wrong TLS or login flags rather than a restart.
const HANG_UP_TIMEOUT: Duration = Duration::from_secs(3);
const DEFAULT_BOOTSTRAP: (&str, u16) = ("127.0.0.1", 9092);

/// The flags that all client commands have.
#[derive(Clone, Debug, Args)]
pub(super) struct Cluster {
    /// How long to try before giving up, such as 500ms or 2m
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = time::seconds)]
    timeout: Duration,
    #[command(flatten)]
    choice: Choice,
    #[arg(skip)]
    config: Arc<OnceLock<ClusterConfig>>,
}

impl Cluster {
    /// The client configuration. The first call reads the profile and the credential files, and caches the result.
    pub(super) fn config(&self) -> Result<ClusterConfig, Failure> {
        if let Some(config) = self.config.get() {
            return Ok(config.clone());
        }
        let (Profile { bootstrap, access, .. }, origin) = self.choice.resolve()?;
        set_origin(origin);
        let config = cluster_config(&bootstrap, access.load()?);
        Ok(self.config.get_or_init(|| config).clone())
    }

    pub(super) fn access(&self) -> Result<Access, Failure> {
        Ok(self.choice.resolve()?.0.access)
    }

    /// The schema registry, and whether it was named. The default cluster has that of `kauri dev`, if that runs.
    pub(super) fn registry(&self, flags: &RegistryAddress) -> Result<Option<(Registry, bool)>, Failure> {
        let (profile, origin) = self.choice.resolve()?;
        let mut address = flags.overriding(profile.registry);
        if address.registry.is_none() && !self.choice.names_profile() && !matches!(origin, Origin::Profile(..)) {
            address.registry = variable(REGISTRY_VARIABLE)?;
        }
        Ok(match (address.load(Some(&profile.access))?, origin) {
            (Some(http), _) => Some((Registry::with(http).retry_for(self.timeout), true)),
            (None, Origin::Default) => {
                let local = Http::new(&format!("http://{}:{}", DEFAULT_BOOTSTRAP.0, registry::PORT))?;
                Some((Registry::with(local).retry_for(Duration::ZERO), false))
            }
            (None, _) => None,
        })
    }

    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// The same cluster with at most this timeout.
    pub(super) fn within(&self, timeout: Duration) -> Self {
        Self { timeout: self.timeout.min(timeout), ..self.clone() }
    }

    /// A client builder. Commands connect lazily, to wait for a starting cluster and name the failed operation in
    /// errors.
    pub(super) fn builder(&self) -> Result<kauri_client::Builder, Failure> {
        Ok(kauri_client::Builder::from(self.config()?).timeout(self.timeout()))
    }

    /// Creates an admin client. Must be called within a tokio runtime.
    pub(super) fn admin(&self) -> Result<Admin, Failure> {
        self.admin_within(self.timeout())
    }

    /// Like [`Self::admin`], with this timeout for each call.
    pub(super) fn admin_within(&self, timeout: Duration) -> Result<Admin, Failure> {
        Ok(self.builder()?.timeout(timeout).connect_lazy()?.admin())
    }

    /// See [`inspect::list_from_coordinators`].
    pub(super) async fn list_from_coordinators<T: Ord, F: Future<Output = Result<Vec<T>, Error>>>(
        &self,
        topic: &str,
        list: impl Fn(Admin, i32) -> F,
    ) -> Result<(Vec<T>, BTreeSet<i32>), Failure> {
        let timeout = self.timeout().min(NODE_TIMEOUT);
        inspect::list_from_coordinators(&self.admin()?, timeout, topic, list).await.map_err(Failure::Cluster)
    }

    /// The partitions that `--partition` selects, sorted: the `named` ones, which must exist, or else all.
    pub(super) async fn partitions(&self, topic: &str, named: &[i32]) -> Result<Vec<i32>, Failure> {
        let known = self.topic(topic).await?.partitions;
        if let Some(&partition) = named.iter().find(|partition| !known.contains_key(partition)) {
            return Err(Failure::NoPartition { topic: topic.to_owned(), partition, partitions: known.len() });
        }
        Ok(known.into_keys().filter(|partition| named.is_empty() || named.contains(partition)).collect())
    }

    /// Describes a topic, and fails if it does not exist.
    pub(super) async fn topic(&self, name: &str) -> Result<TopicDescription, Failure> {
        self.admin()?.describe_topic(name).await.map_err(|error| match error {
            Error::NoTopic(_) => Failure::NoTopic(name.to_owned()),
            error => Failure::Topic { action: "found", topic: name.to_owned(), error },
        })
    }
}

pub(super) fn cluster_config(bootstrap: &[Endpoint], Credentials { tls, login, node }: Credentials) -> ClusterConfig {
    let bootstrap = or_local(bootstrap, node).into_iter().map(|endpoint| (endpoint.host, endpoint.port)).collect();
    let mut config = ClusterConfig::new(bootstrap, "kauri");
    config.tls = tls;
    config.login = login;
    config.hang_up_timeout = Some(HANG_UP_TIMEOUT);
    config
}

/// The addresses that were named, or else that of the local node, or else the default.
pub(super) fn or_local(named: &[Endpoint], node: Option<Endpoint>) -> Vec<Endpoint> {
    let default = || Endpoint { host: DEFAULT_BOOTSTRAP.0.to_owned(), port: DEFAULT_BOOTSTRAP.1 };
    if named.is_empty() { vec![node.unwrap_or_else(default)] } else { named.to_vec() }
}

/// Wraps an operation's error in a [`Failure`]. `what` describes the operation that failed.
pub(super) fn failed(what: impl Into<String>) -> impl FnOnce(Error) -> Failure {
    |error| Failure::Administration { what: what.into(), error }
}

/// Reports a change on standard error, with the broker's note about it.
pub(super) fn print_change(what: &str, changed: &Changed) {
    let note = changed.note.as_ref().map_or_else(String::new, |note| format!("; {note}"));
    super::moves::note(&format!("{what}{note}"));
}

pub(super) fn runtime() -> Result<Runtime, Failure> {
    Builder::new_multi_thread().worker_threads(2).enable_all().build().map_err(Failure::System)
}

/// Runs a client command.
pub(super) fn block_on<T>(command: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = runtime()?;
    let result = runtime.block_on(command);
    // Do not wait for remaining tasks, which may be blocked on standard input.
    runtime.shutdown_background();
    result
}
