//! Requests that go to several nodes, for the console and for the `kauri` commands.
//!
//! Invariant: a node that does not respond delays a result by one timeout at most, and never fails it.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    time::{Duration, UNIX_EPOCH},
};

use futures_util::{StreamExt, future::join_all, stream};
use kauri_client::{
    Admin, Error, ErrorKind,
    admin::{ClusterDescription, TransactionDescription},
    error::AdminError,
    sans_io::RawAdmin,
};
use kauri_protocol::messages::{
    DescribeMirrorsRequest,
    alter_mirror::{MIRRORING, PROMOTED},
};
use serde::Serialize;
use tokio::time::sleep;

/// How long a view waits for each node.
pub const NODE_TIMEOUT: Duration = Duration::from_millis(1500);
/// The states in which a transaction holds the last stable offset of its partitions back.
pub const RUNNING: [&str; 3] = ["Ongoing", "PrepareCommit", "PrepareAbort"];
pub(crate) const GROUPS_TOPIC: &str = "__consumer_offsets";
const TRANSACTIONS_TOPIC: &str = "__transaction_state";
/// How many transactions are described at once.
const DESCRIBING_MAX: usize = 64;
/// The memory for the descriptions of transactions. The oldest one may exceed it.
const TRANSACTIONS_BYTES_MAX: usize = 8 << 20;

/// The state of a topic that takes no writes of producers yet.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Mirror {
    /// `mirroring`, `promoting` or `restoring`.
    pub state: &'static str,
    /// The id of a cluster, or `backup:` and that of a backup.
    pub source: String,
}

/// The mirror topics that are not promoted, by name: one topic, or all.
pub async fn mirrors(admin: &Admin, topic: Option<&str>) -> Result<BTreeMap<String, Mirror>, Error> {
    let request = DescribeMirrorsRequest { topics: topic.map(|topic| vec![topic.into()]) };
    let described =
        admin.request(None, request, |it| if it.error_code.is_ok() { Ok(it.topics) } else { Err(it.error_code) });
    let mirrors = described.await?.into_iter().filter(|it| it.state != PROMOTED).map(|it| {
        let state = match it.state {
            _ if it.source_cluster_id.starts_with("backup:") => "restoring",
            MIRRORING => "mirroring",
            _ => "promoting",
        };
        (it.name.into(), Mirror { state, source: it.source_cluster_id.into() })
    });
    Ok(mirrors.collect())
}

/// Runs a listing on every node, each within `timeout`, and merges the sorted results. Also returns the unresponsive
/// nodes that may hold missing entries: the leaders of the coordinator topic `topic`, and the replicas of its
/// leaderless partitions.
pub async fn list_from_coordinators<T: Ord, F: Future<Output = Result<Vec<T>, Error>>>(
    admin: &Admin,
    timeout: Duration,
    topic: &str,
    list: impl Fn(Admin, i32) -> F,
) -> Result<(Vec<T>, BTreeSet<i32>), Error> {
    let cluster = admin.describe_cluster().await?;
    let topics = admin.describe_topics([topic]).await?;
    let mut unresponsive = BTreeSet::new();
    // To a user who may not describe that topic, any node can be a coordinator.
    if topics.values().any(|it| it.as_ref().is_err_and(|error| error.kind() == ErrorKind::AccessDenied)) {
        unresponsive.extend(cluster.nodes.keys().copied());
    }
    // Ignore other errors: the coordinator topic does not exist until it is first used.
    for partition in topics.into_values().filter_map(Result::ok).flat_map(|topic| topic.partitions.into_values()) {
        match partition.leader {
            Some(leader) => unresponsive.extend([leader]),
            None => unresponsive.extend(partition.replicas),
        }
    }
    let lists = query_nodes(admin.clone().timeout(timeout), &cluster, list).await?;
    unresponsive.retain(|node| !lists.contains_key(node));
    let mut all: Vec<T> = lists.into_values().flatten().collect();
    all.sort();
    Ok((all, unresponsive))
}

/// The result of [`running_transactions`].
pub struct RunningTransactions {
    /// Oldest first.
    pub oldest: Vec<TransactionDescription>,
    /// How many more did not fit into memory, or were not described in time.
    pub omitted: usize,
    /// The coordinators that did not respond.
    pub unresponsive: BTreeSet<i32>,
}

/// The running transactions that have a wanted id and, if `topic` is given, write to it. Listing and describing them
/// each take `timeout` at most.
pub async fn running_transactions(
    admin: &Admin,
    timeout: Duration,
    topic: Option<&str>,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<RunningTransactions, Error> {
    let list = |admin: Admin, node| async move { admin.list_transactions_on(node, &RUNNING).await };
    let (mut listed, unresponsive) = list_from_coordinators(admin, timeout, TRANSACTIONS_TOPIC, list).await?;
    listed.dedup_by(|a, b| a.id == b.id);
    listed.retain(|it| is_wanted(&it.id));
    let (mut oldest, mut bytes, mut omitted) = (BTreeMap::new(), 0, listed.len());
    let described = stream::iter(listed).map(|it| async move { admin.describe_transaction(&it.id).await });
    let mut described = pin!(described.buffer_unordered(DESCRIBING_MAX).take_until(sleep(timeout)));
    while let Some(result) = described.next().await {
        let Ok(found) = result else { continue };
        omitted -= 1;
        let has = |topic| found.partitions.iter().any(|(it, _)| it.as_str() == topic);
        if age(&found).is_some() && topic.is_none_or(has) {
            bytes += shown_bytes(&found);
            oldest.insert((found.started, found.id.clone()), found);
        }
        while bytes > TRANSACTIONS_BYTES_MAX && oldest.len() > 1 {
            bytes -= shown_bytes(&oldest.pop_last().expect("more than one transaction is listed").1);
            omitted += 1;
        }
    }
    Ok(RunningTransactions { oldest: oldest.into_values().collect(), omitted, unresponsive })
}

/// About the memory of a transaction in a view, which repeats the topic's name for each partition.
fn shown_bytes(found: &TransactionDescription) -> usize {
    1024 + found.id.len() + found.partitions.iter().map(|(topic, _)| 80 + topic.len()).sum::<usize>()
}

/// The age of a transaction, or `None` if it is complete.
pub fn age(found: &TransactionDescription) -> Option<Duration> {
    let started = found.started.filter(|_| RUNNING.contains(&found.state.as_str()))?;
    Some(Duration::from_millis(now_ms().saturating_sub(started).try_into().unwrap_or(0)))
}

/// Milliseconds since 1970.
pub(crate) fn now_ms() -> i64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis().try_into().unwrap_or(i64::MAX)
}

/// Asks all nodes at once. The result lacks those that did not respond in time.
pub(crate) async fn query_nodes<T, F: Future<Output = Result<T, Error>>>(
    admin: Admin,
    cluster: &ClusterDescription,
    request: impl Fn(Admin, i32) -> F,
) -> Result<BTreeMap<i32, T>, Error> {
    let requests: Vec<F> = cluster.nodes.keys().map(|node| request(admin.clone(), *node)).collect();
    let responses = join_all(requests).await;
    let responses = cluster.nodes.keys().copied().zip(responses);
    let responses = responses.filter(|(_, it)| !matches!(it, Err(Error::Admin(AdminError::TimedOut { .. }))));
    responses.map(|(node, response)| Ok((node, response?))).collect()
}
