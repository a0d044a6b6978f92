//! Requests that go to several nodes, for the console and for the `kauri` commands.
//!
//! Invariant: a node that does not respond delays a result by one timeout at most, and never fails it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, UNIX_EPOCH},
};

use futures_util::future::join_all;
use kauri_client::{
    Admin, Error,
    admin::{AdminError, ClusterDescription, TransactionDescription},
};

/// How long a view waits for each node.
pub const NODE_TIMEOUT: Duration = Duration::from_millis(1500);
/// The states in which a transaction holds the last stable offset of its partitions back.
pub const RUNNING: [&str; 3] = ["Ongoing", "PrepareCommit", "PrepareAbort"];
pub(crate) const GROUPS_TOPIC: &str = "__consumer_offsets";
const TRANSACTIONS_TOPIC: &str = "__transaction_state";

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
    let mut silent = BTreeSet::new();
    // Ignore errors: the coordinator topic does not exist until it is first used.
    for partition in topics.into_values().filter_map(Result::ok).flat_map(|topic| topic.partitions.into_values()) {
        match partition.leader {
            Some(leader) => silent.extend([leader]),
            None => silent.extend(partition.replicas),
        }
    }
    let lists = ask_nodes(admin.clone().timeout(timeout), &cluster, list).await?;
    silent.retain(|node| !lists.contains_key(node));
    let mut all: Vec<T> = lists.into_values().flatten().collect();
    all.sort();
    Ok((all, silent))
}

/// The running transactions, oldest first, and the coordinators that did not respond within `timeout`.
pub async fn running_transactions(
    admin: &Admin,
    timeout: Duration,
) -> Result<(Vec<TransactionDescription>, BTreeSet<i32>), Error> {
    let list = |admin: Admin, node| async move { admin.list_transactions_on(node, &RUNNING).await };
    let (mut listed, silent) = list_from_coordinators(admin, timeout, TRANSACTIONS_TOPIC, list).await?;
    listed.dedup_by(|a, b| a.id == b.id);
    let quick = admin.clone().timeout(timeout);
    let asked: Vec<_> = listed.iter().map(|it| quick.describe_transaction(&it.id)).collect();
    let mut running: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
    running.retain(|found| age(found).is_some());
    running.sort_by_key(|found| found.started);
    Ok((running, silent))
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
pub(crate) async fn ask_nodes<T, F: Future<Output = Result<T, Error>>>(
    admin: Admin,
    cluster: &ClusterDescription,
    ask: impl Fn(Admin, i32) -> F,
) -> Result<BTreeMap<i32, T>, Error> {
    let asked: Vec<F> = cluster.nodes.keys().map(|node| ask(admin.clone(), *node)).collect();
    let responses = join_all(asked).await;
    let responses = cluster.nodes.keys().copied().zip(responses);
    let responses = responses.filter(|(_, it)| !matches!(it, Err(Error::Admin(AdminError::TimedOut { .. }))));
    responses.map(|(node, response)| Ok((node, response?))).collect()
}
