//! How client commands reach a cluster.

use std::{collections::BTreeSet, future::Future, time::Duration};

use clap::Args;
use kauri_client::{
    admin::{AdminError, TopicDescription},
    cluster::ClusterConfig,
    tokio::admin,
};
use kauri_core::config::Endpoint;
use kauri_protocol::error::ErrorCode;
use tokio::{runtime::Builder, task::JoinSet};

use super::failure::Failure;

/// A node that does not answer holds a list up for so long.
const NODE_PATIENCE: Duration = Duration::from_secs(3);

/// The flags that all client commands have.
#[derive(Clone, Debug, Args)]
pub(super) struct Cluster {
    /// Where to reach the cluster; one node that answers is enough
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', default_value = "127.0.0.1:9092")]
    bootstrap: Vec<Endpoint>,
    /// How long to try before giving up
    #[arg(long, value_name = "SECONDS", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    timeout: u32,
}

impl Cluster {
    pub(super) fn config(&self) -> ClusterConfig {
        let bootstrap = self.bootstrap.iter().map(|endpoint| (endpoint.host.clone(), endpoint.port)).collect();
        ClusterConfig::new(bootstrap, "kauri")
    }

    pub(super) fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout.into())
    }

    /// The same cluster with at most this timeout.
    pub(super) fn within(&self, timeout: Duration) -> Self {
        Self { timeout: self.timeout.min(timeout.as_secs().try_into().unwrap_or(u32::MAX)), ..self.clone() }
    }

    /// To be called within a runtime.
    pub(super) fn admin(&self) -> admin::Handle {
        self.admin_within(self.timeout())
    }

    /// The same, for calls that may take so long each.
    pub(super) fn admin_within(&self, timeout: Duration) -> admin::Handle {
        admin::Handle::start(self.config(), timeout)
    }

    /// What all nodes list, sorted, and the nodes that may know more and do not answer. Whoever leads a partition of the
    /// coordinators' topic knows what is there; where nobody does, its replicas would.
    pub(super) async fn list_from_coordinators<T, F>(
        &self,
        topic: &str,
        list: impl Fn(admin::Handle, i32) -> F,
    ) -> Result<(Vec<T>, BTreeSet<i32>), Failure>
    where
        T: Ord + Send + 'static,
        F: Future<Output = Result<Vec<T>, AdminError>> + Send + 'static,
    {
        let admin = self.admin();
        let nodes = admin.describe_cluster().await.map_err(Failure::Cluster)?.nodes;
        let topics = admin.describe_topics([topic]).await.map_err(Failure::Cluster)?;
        let mut silent = BTreeSet::new();
        // The topic is created on first use.
        for partition in topics.into_values().filter_map(Result::ok).flat_map(|topic| topic.partitions.into_values()) {
            match partition.leader {
                Some(leader) => silent.extend([leader]),
                None => silent.extend(partition.replicas),
            }
        }
        let mut answers = JoinSet::new();
        for node in nodes.into_keys() {
            let listed = list(self.admin_within(self.timeout().min(NODE_PATIENCE)), node);
            answers.spawn(async move { (node, listed.await) });
        }
        let mut all = Vec::new();
        while let Some(answer) = answers.join_next().await {
            match answer.expect("a task that lists does not panic") {
                (node, Ok(more)) => {
                    silent.remove(&node);
                    all.extend(more);
                }
                (_, Err(AdminError::TimedOut { .. })) => {}
                (_, Err(error)) => return Err(Failure::Cluster(error)),
            }
        }
        all.sort();
        Ok((all, silent))
    }

    /// A topic that must exist.
    pub(super) async fn topic(&self, name: &str) -> Result<TopicDescription, Failure> {
        let missing = || Failure::NoTopic(name.to_owned());
        let failure = |error| Failure::Topic { action: "found", topic: name.to_owned(), error };
        let mut topics = self.admin().describe_topics([name]).await.map_err(failure)?;
        topics.remove(name).ok_or_else(missing)?.map_err(|error| match error {
            AdminError::Refused { error: ErrorCode::UnknownTopicOrPartition, .. } => missing(),
            error @ (AdminError::Refused { .. } | AdminError::TimedOut { .. } | AdminError::Unsendable(_)) => {
                failure(error)
            }
        })
    }
}

/// Runs a client command.
pub(super) fn block_on<T>(command: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().map_err(Failure::System)?;
    let result = runtime.block_on(command);
    // Whatever still waits, for example for standard input, is not waited for.
    runtime.shutdown_background();
    result
}
