//! A cluster of real nodes inside the process of a test.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), kauri::testing::Error> {
//! let cluster = kauri::testing::Cluster::start(3).await?;
//! let bootstrap = cluster.bootstrap(); // for any Kafka client
//! cluster.kill(1);
//! cluster.restart(1).await?;
//! # Ok(())
//! # }
//! ```
//!
//! The nodes run the code of `kauri server` on threads of their own, and talk through loopback sockets. They log
//! through `eprint!`, so the test harness shows the log of a test that fails. Their files are not synced: they survive
//! the end of a node, and are removed with the cluster. Tokio's clock must not be paused, because the nodes follow the
//! real one.
//!
//! Invariant: a dropped cluster leaves no thread, socket or file. Leaders are looked up through the client API.

mod builder;
mod faults;
mod member;
mod port;

use std::{collections::BTreeSet, fmt, io, path::Path, time::Duration};

use kauri_client::{Admin, Client};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

pub use self::builder::Builder;
use self::member::Member;
// Only for `kauri fault-test` and `kauri dev`.
#[doc(hidden)]
pub use self::{
    builder::Interception,
    faults::{Faults, Interceptor, Switches, start_faulty},
};
use crate::{
    driver::{DataDirectoryError, NodeEnd},
    settings::SettingsError,
};

/// How long a method waits for the cluster. It allows for a machine that runs many tests at once.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of a request to one node, after which the cluster rechecks which nodes are healthy.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two rounds of requests to the nodes.
const POLL_PAUSE: Duration = Duration::from_millis(5);

/// Nodes with the ids 1, 2, and so on. Dropping the cluster kills them and removes their data.
///
/// Every method that takes the id of a node panics if the cluster has no such node.
pub struct Cluster {
    /// Declared first, so that the nodes are dropped before their directory.
    members: Vec<Member>,
    directory: TempDir,
}

/// An error of a test cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error("a cluster cannot have {0} nodes: use 1 to {max}", max = builder::NODES_MAX)]
    Nodes(usize),
    #[error(transparent)]
    Settings(#[from] SettingsError),
    #[error("{0} cannot be set in a test cluster: run `kauri dev` or `kauri server` for such a test")]
    FixedKey(&'static str),
    #[error("the system refused a port, a file or a thread for a node: {0}; run fewer tests at a time")]
    System(#[from] io::Error),
    #[error(transparent)]
    DataDirectory(#[from] DataDirectoryError),
    #[error("node {node} ended: {end}")]
    NodeEnded { node: i32, end: NodeEnd },
    #[error("the nodes were not ready after {} s; their log says what they wait for", WAIT_TIMEOUT.as_secs())]
    NotReady,
    #[error(transparent)]
    Client(#[from] kauri_client::Error),
    #[error(
        "partition {partition} of {topic} had no healthy leader for {} s: a majority of its replicas must be healthy",
        WAIT_TIMEOUT.as_secs()
    )]
    NoLeader { topic: String, partition: i32 },
}

impl Cluster {
    /// Starts this many nodes with the default settings; see [`Builder::start`].
    pub async fn start(nodes: usize) -> Result<Self, Error> {
        Self::builder().nodes(nodes).start().await
    }

    /// A builder for a cluster with custom settings.
    pub fn builder() -> Builder {
        Builder::new()
    }

    /// The addresses of all nodes as `host:port,host:port`, for a client's `bootstrap.servers`.
    pub fn bootstrap(&self) -> String {
        self.nodes().into_iter().map(|node| self.address(node)).collect::<Vec<_>>().join(",")
    }

    /// As [`Cluster::bootstrap`], for one of the [extra listeners](Interception::extra_listeners), counted from 0.
    #[doc(hidden)]
    pub fn extra_bootstrap(&self, listener: usize) -> String {
        let addresses = self.members.iter().map(|member| member.extra_ports[listener].address.to_string());
        addresses.collect::<Vec<_>>().join(",")
    }

    /// The ids of all nodes, whether they run or not.
    pub fn nodes(&self) -> Vec<i32> {
        self.members.iter().map(Member::id).collect()
    }

    /// Where clients reach one node, as `host:port`. It stays the same when the node restarts.
    pub fn address(&self, node: i32) -> String {
        self.member(node).client_port.address.to_string()
    }

    /// The directory that holds the data directories `node-1`, `node-2`, and so on.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The node that leads a partition. Waits until all healthy nodes name the same leader and that one is healthy, so
    /// after a fault it returns the successor. A node is healthy unless it is killed, paused or cut off.
    ///
    /// # Errors
    /// Fails at once if no healthy node knows the topic or the partition, and after 30 s without an agreed leader.
    pub async fn leader(&self, topic: &str, partition: i32) -> Result<i32, Error> {
        let agreed = async {
            loop {
                let mut responses = Vec::new();
                for member in self.members.iter().filter(|member| member.is_healthy()) {
                    responses.push(leader_named_by(member, topic, partition).await);
                }
                // Fail only if every node returns an error: some may not know the topic yet.
                if responses.iter().all(Result::is_err) {
                    responses.pop().transpose()?;
                }
                let named: BTreeSet<_> = responses.into_iter().map(|response| response.ok().flatten()).collect();
                match Vec::from_iter(named)[..] {
                    [Some(leader)] if self.member(leader).is_healthy() => return Ok(leader),
                    _ => sleep(POLL_PAUSE).await,
                }
            }
        };
        timeout(WAIT_TIMEOUT, agreed).await.map_err(|_| Error::NoLeader { topic: topic.to_owned(), partition })?
    }

    /// Ends a node as `kill -9` does: it hands over no leadership and writes no checkpoint. When this returns, its
    /// connections are closed and its port refuses new ones. Does nothing if the node is down.
    pub fn kill(&self, node: i32) {
        self.member(node).kill();
    }

    /// Starts a node again with its data and its port, neither paused nor cut off. Kills it first if it runs.
    ///
    /// If all other nodes are healthy, this waits until the cluster is ready, as [`Builder::start`] does. Otherwise it
    /// waits only until the node has recovered its data, because a majority may be missing. If the future is dropped,
    /// the node goes on starting.
    pub async fn restart(&self, node: i32) -> Result<(), Error> {
        let member = self.member(node);
        member.start()?;
        if self.members.iter().all(Member::is_healthy) {
            return self.wait_until_ready().await;
        }
        timeout(WAIT_TIMEOUT, member.wait_for(|state| state.recovered)).await.map_err(|_| Error::NotReady)?
    }

    /// Stops a node as SIGSTOP does: its connections stay open, but it never responds. Does nothing if it is down.
    pub fn pause(&self, node: i32) {
        self.member(node).set_faults("the test pauses the node", |faults| faults.is_paused = true);
    }

    /// Ends a [pause](Self::pause). The node handles what has arrived meanwhile.
    pub fn resume(&self, node: i32) {
        self.member(node).set_faults("the test resumes the node", |faults| faults.is_paused = false);
    }

    /// Blocks all traffic between a node and the other nodes. Clients still reach it. Does nothing if the node is down.
    pub fn cut_off(&self, node: i32) {
        self.member(node).set_faults("the test cuts the node off", |faults| faults.is_cut_off = true);
    }

    /// Ends a [cut](Self::cut_off). The node reconnects to its peers in the background.
    pub fn heal(&self, node: i32) {
        self.member(node).set_faults("the test heals the node's network", |faults| faults.is_cut_off = false);
    }

    #[track_caller]
    fn member(&self, node: i32) -> &Member {
        let Some(member) = self.members.iter().find(|member| member.id() == node) else {
            panic!("the cluster has no node {node}: its nodes are 1 to {}", self.members.len());
        };
        member
    }

    async fn wait_until_ready(&self) -> Result<(), Error> {
        let ready = async {
            for member in &self.members {
                member.wait_for(|state| state.serving).await?;
            }
            // A node serves once it is registered itself, and may hear of the others a moment later.
            for member in &self.members {
                let admin = admin(member)?;
                while !admin.describe_cluster().await.is_ok_and(|known| known.nodes.len() == self.members.len()) {
                    sleep(POLL_PAUSE).await;
                }
            }
            Ok(())
        };
        timeout(WAIT_TIMEOUT, ready).await.map_err(|_| Error::NotReady)?
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("bootstrap", &self.bootstrap()).field("directory", &self.directory()).finish()
    }
}

/// Creates a fresh admin client for one node. A reused client might send its request to another node.
fn admin(member: &Member) -> Result<Admin, Error> {
    let builder = Client::builder(member.client_port.address.to_string()).client_id("kauri-testing");
    Ok(builder.timeout(REQUEST_TIMEOUT).connect_lazy()?.admin())
}

/// `None` if the node names no leader, or does not respond in time.
async fn leader_named_by(member: &Member, topic: &str, partition: i32) -> Result<Option<i32>, Error> {
    let partitions = match admin(member)?.describe_topic(topic).await {
        Ok(found) => found.partitions,
        Err(error) if error.is_retriable() => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let missing = || kauri_client::Error::NoPartition { topic: topic.into(), partition, partitions: partitions.len() };
    Ok(partitions.get(&partition).ok_or_else(missing)?.leader)
}
