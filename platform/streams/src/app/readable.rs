//! Finds state that the application's types no longer read, as after a field was added to a struct in JSON.
//!
//! The description of a topology cannot show that, so entries are decoded. Invariant: a task starts only after this
//! build of the program has read or written every entry of its stores.

use std::{collections::BTreeMap, time::Duration};

use kauri_client::{Client, Start};
use tokio::{
    task::yield_now,
    time::{sleep, timeout},
};

use super::instance::{Instance, RETRY_PAUSE};
use crate::{
    Error, Result,
    store::{KeyRange, StorePartition},
    task::TaskId,
    topology::{EntryCheck, Graph},
};

/// How many offsets at the end of a changelog are a sample.
const SAMPLE_OFFSETS: i64 = 32;
/// A broker that hangs delays the start this long at most.
const SAMPLES_MAX: Duration = Duration::from_secs(5);
/// How many entries are in memory at a time. Each may have 1 MB.
const PAGE_ENTRIES: usize = 256;

/// Checks a few entries of each store. That refuses most such changes before they have taken a task from any instance.
pub(super) async fn check_samples(kauri: &Client, graph: &Graph) -> Result<()> {
    let all = async {
        for store in &graph.stores {
            let Some(check) = &store.check else { continue };
            // Other errors are no evidence: the changelog may be missing, and a codec may have to wait.
            if let Err(unreadable @ Error::Upgrade(_)) = check_sample(kauri, &store.changelog, check).await {
                return Err(unreadable);
            }
        }
        Ok(())
    };
    timeout(SAMPLES_MAX, all).await.unwrap_or(Ok(()))
}

async fn check_sample(kauri: &Client, changelog: &str, check: &EntryCheck) -> Result<()> {
    let offsets = kauri.admin().offsets(changelog).await?;
    let Some((partition, offsets)) = offsets.into_iter().find(|(_, offsets)| !offsets.is_empty()) else {
        return Ok(());
    };
    let start = Start::Offset(offsets.start.max(offsets.end - SAMPLE_OFFSETS));
    let subscribe = kauri.subscribe(changelog).existing_topics_only().partitions([partition]).start(start);
    let mut records = subscribe.consumer_config(|config| config.read_committed = true).await?;
    // The last stable offset, because a crash may have left a transaction open.
    let end = records.end_offset(changelog, partition).await?;
    // Only the last value of a key is state.
    let mut entries = BTreeMap::new();
    while let Some(record) = records.next_until(&[(changelog, partition, end)]).await? {
        entries.extend(record.key.map(|key| (key, record.value)));
    }
    entries.iter().try_for_each(|(key, value)| value.as_ref().map_or(Ok(()), |value| check(key, value)))
}

/// Checks all local entries of a store's partition, unless this build has done so before.
pub(super) async fn check_all(
    instance: &Instance,
    task: TaskId,
    local: &StorePartition,
    check: &EntryCheck,
) -> Result<()> {
    if local.is_checked_by(&instance.settings.build)? {
        return Ok(());
    }
    let mut rest = KeyRange::default();
    loop {
        let entries = local.range(&rest, PAGE_ENTRIES)?;
        let Some((last, _)) = entries.last() else { return local.set_checked_by(Some(&instance.settings.build)) };
        match entries.iter().try_for_each(|(key, value)| check(key, value)) {
            Ok(()) => {
                instance.progress().retrying.remove(&task);
                rest.from = KeyRange::after(last);
                yield_now().await;
            }
            Err(Error::Retry(reason)) => {
                instance.progress().retrying.insert(task, reason);
                sleep(RETRY_PAUSE).await;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Tells the program's file from other builds, so that a mere restart does not read all state again.
#[cfg(feature = "disk")]
pub(super) fn build_id() -> String {
    match std::env::current_exe().and_then(std::fs::metadata) {
        Ok(file) => format!("{} {:?} {:?}", file.len(), file.modified().ok(), file.created().ok()),
        Err(_) => crate::store::new_instance_id(),
    }
}
