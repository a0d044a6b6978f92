//! Brings the local state of an assigned task up to the ends of its changelogs.
//!
//! Invariant: a restore begins after the group has returned stable offsets for all inputs. Every transaction that has
//! committed by then lies below the changelogs' high watermarks, and no later one of another member can commit.

use std::{collections::BTreeMap, sync::Arc};

use kauri_client::{Bytes, CommittedOffset, ErrorKind, Start, Str, admin::OffsetAt};
use tokio::time::{Instant, sleep};

use super::{
    assignor::CAUGHT_UP,
    history::FirstCommit,
    instance::{Instance, Lease, retry, wall_clock},
    layout::{Layout, RESET, TopicLayout, has_records, state_without_offsets},
    readable,
    upgrade::superseded,
    version::{Successor, Version},
};
use crate::{
    Error, Result, SECOND,
    store::{Checkpoint, KeyRange, Overlay, StorePartition, TIMES_END},
    task::{OffsetMetadata, Task, TaskId, Topics},
    topology::{StoreKind, StoreSpec},
};

/// How many records, or bytes, a restore gathers for one write to the storage.
const WRITE_RECORDS: usize = 10_000;
const WRITE_BYTES: usize = 4 << 20;
const PREFETCH_BYTES: usize = 4 << 20;
/// A warm-up ends after this many rounds, also if the owner still writes faster than it reads.
const WARM_UP_ROUNDS_MAX: usize = 10;

/// `inputs` has the task's topics, with their committed offsets.
pub(super) async fn restore(
    instance: Arc<Instance>,
    layout: Arc<Layout>,
    id: TaskId,
    inputs: BTreeMap<Str, Option<CommittedOffset>>,
) -> Result<(Task, Lease)> {
    let lease = instance.lease(id).await;
    let graph = &instance.graph;
    require_newest_version(&instance).await?;
    OffsetMetadata::check(inputs.values().flatten())?;
    for (topic, committed) in inputs.iter().filter(|(topic, _)| graph.repartitioner(topic).is_some()) {
        let Some(committed) = committed.as_ref().filter(|it| !OffsetMetadata::of(Some(it)).is_from_task()) else {
            continue;
        };
        let from = |partition| if partition == id.partition { committed.offset } else { i64::MAX };
        if retry(|| has_records(&instance.kauri, topic, from)).await? {
            return Err(Error::Topics(format!(
                "a tool has set the offsets of the internal topic {topic}, so it is not known which of its records are \
                 processed; to go on without them, run `kauri group reset-offsets {} --topic {topic} --to latest --yes`, {RESET}",
                graph.app
            )));
        }
    }
    let words = Vec::from_iter(inputs.values().map(|committed| OffsetMetadata::of(committed.as_ref())));
    // A task commits all its inputs together. So beside its metadata, an input without an offset is a new one.
    let is_lost = |(topic, committed): &(&Str, &Option<_>)| committed.is_none() && !instance.version.has_added(topic);
    let has_lost_offsets = !words.iter().any(|it| it.is_from_task()) && inputs.iter().any(|it| is_lost(&it));
    let mut stores = Vec::new();
    for store in &graph.subtopologies[id.subtopology].stores {
        let restore = Restore::new(&instance, &layout, &graph.stores[store.0], id);
        let least_end = words.iter().filter_map(|words| words.changelog_end(restore.spec.name)).max().unwrap_or(0);
        let checkpoint = retry(|| restore.run(least_end)).await?;
        let end = (restore.spec.kind == StoreKind::Windows).then(|| TIMES_END.to_vec());
        if has_lost_offsets && !restore.local.range(&KeyRange { to: end, ..KeyRange::default() }, 1)?.is_empty() {
            return Err(state_without_offsets(graph, restore.spec, inputs.iter().filter(is_lost).map(|it| it.0)));
        }
        stores.push((*store, Overlay::new(restore.local, checkpoint)));
    }
    for topic in Vec::from_iter(inputs.iter().filter(|(_, committed)| committed.is_none()).map(|it| it.0)) {
        retry(|| check_never_committed(&instance, &layout, topic, id.partition)).await?;
    }
    Ok((
        Task::new(
            Arc::clone(graph),
            id,
            &ClusterTopics { layout: &layout, version: &instance.version },
            stores,
            &inputs,
        ),
        lease,
    ))
}

/// Fails if a partition that was assigned without an offset has had one.
async fn check_never_committed(instance: &Instance, layout: &Layout, topic: &Str, partition: i32) -> Result<()> {
    let Instance { graph, version, .. } = instance;
    let admin = instance.kauri.admin();
    // Since the assignment, a successor may have made the first commit, or the topic may have been deleted.
    if !version.expects_offset(&FirstCommit::new(graph, layout, topic, partition))
        || admin.stable_group_offsets(&graph.app).await?.contains_key(&(topic.clone(), partition))
    {
        return Ok(());
    }
    match admin.describe_topic(topic).await {
        Ok(found) if found.id.0 == layout.topic(topic).id => {}
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
        Ok(_) | Err(_) => return Ok(()),
    }
    Err(Error::Topics(format!(
        "the offset of the group {app} in partition {partition} of topic {topic} was deleted or has expired, so records \
         would be processed twice or never. Choose where to go on with `kauri group reset-offsets {app} --topic \
         {topic}`, {RESET}",
        app = graph.app
    )))
}

/// Restores the state of a task that another member still runs, until little is left.
pub(super) async fn warm_up(instance: Arc<Instance>, layout: Arc<Layout>, id: TaskId) -> Result<()> {
    // Another worker of this process has the same state.
    let Some(_lease) = instance.try_lease(id) else { return Ok(()) };
    let stores = instance.graph.stores.iter().filter(|store| store.subtopology == id.subtopology);
    let restores = Vec::from_iter(stores.map(|store| Restore::new(&instance, &layout, store, id)));
    let mut before = 0;
    for _ in 0..WARM_UP_ROUNDS_MAX {
        let mut reached = 0;
        for restore in &restores {
            reached += retry(|| restore.run(0)).await?.position;
        }
        if reached - std::mem::replace(&mut before, reached) <= CAUGHT_UP {
            break;
        }
    }
    Ok(())
}

/// An older version must not change the state of a newer one. It waits a while, because that one may be about to join.
async fn require_newest_version(instance: &Instance) -> Result<()> {
    let deadline = Instant::now() + 3 * instance.settings.session_timeout;
    while let Some(successor) = retry(|| instance.version.successor(&instance.kauri, &instance.graph)).await? {
        if Instant::now() >= deadline {
            return Err(match successor {
                Successor::Version(newest) => superseded(instance.version.number(), newest),
                Successor::Deleted => Error::Upgrade(format!(
                    "the topic {} no longer describes the application: it was deleted, or the application was reset. \
                     Start this instance again, which checks the state that is left",
                    instance.graph.topology_topic()
                )),
            });
        }
        sleep(SECOND).await;
    }
    Ok(())
}

/// What a new task learns of the cluster.
struct ClusterTopics<'a> {
    layout: &'a Layout,
    version: &'a Version,
}

impl Topics for ClusterTopics<'_> {
    fn partitions(&self, topic: &Str) -> i32 {
        self.layout.topic(topic).partitions
    }

    fn tasks(&self, subtopology: usize) -> i32 {
        self.layout.tasks(subtopology)
    }

    fn is_kept(&self, changelog: &Str) -> bool {
        self.version.has_kept(changelog)
    }

    fn first_wait(&self, changelog: &Str) -> Option<i64> {
        self.version.first_wait(changelog)
    }

    fn loaded_to(&self, topic: &Str, partition: i32) -> i64 {
        self.version.loaded_to(topic, partition)
    }
}

/// The restore of one store.
struct Restore<'a> {
    instance: &'a Instance,
    spec: &'a StoreSpec,
    topic: TopicLayout,
    id: TaskId,
    local: StorePartition,
}

impl<'a> Restore<'a> {
    fn new(instance: &'a Instance, layout: &Layout, spec: &'a StoreSpec, id: TaskId) -> Self {
        let local = StorePartition::new(&instance.storage, spec.name, id.partition);
        Self { instance, spec, topic: layout.topic(&spec.changelog), id, local }
    }

    /// The changelog had reached `least_end` when the offsets were committed.
    async fn run(&self, least_end: i64) -> Result<Checkpoint> {
        let checkpoint = self.read_changelog(least_end).await?;
        if let Some(check) = &self.spec.check {
            readable::check_all(self.instance, self.id, &self.local, check).await?;
        }
        Ok(checkpoint)
    }

    /// Marks the store as unchecked if a restored value cannot be decoded. A later record may still replace it.
    fn check_writes(&self, writes: &BTreeMap<Vec<u8>, Option<Bytes>>) -> Result<()> {
        let Some(check) = &self.spec.check else { return Ok(()) };
        let is_read = |(key, value): (&Vec<u8>, &Option<Bytes>)| value.as_ref().is_none_or(|it| check(key, it).is_ok());
        if self.local.is_checked_by(&self.instance.settings.build)? && writes.iter().all(is_read) {
            return Ok(());
        }
        self.local.set_checked_by(None)
    }

    async fn read_changelog(&self, least_end: i64) -> Result<Checkpoint> {
        let began = wall_clock();
        let topic = self.spec.changelog.as_str();
        let partition = self.id.partition;
        // The high watermark. The last stable offset would stop before a committed transaction that lacks its marker.
        let (first, end) = tokio::try_join!(self.offset(OffsetAt::Earliest), self.offset(OffsetAt::Latest))?;
        if end < least_end {
            return Err(Error::Topics(format!(
                "partition {partition} of the changelog {topic} ends at offset {end}, but had reached {least_end}: it \
                 was deleted, and the state of store {} is lost; to go on without it, set the offsets with `kauri group \
                 reset-offsets`, {RESET}",
                self.spec.name
            )));
        }
        let mut checkpoint = match self.local.checkpoint()? {
            Some(checkpoint) if is_usable(checkpoint, self.topic, first..=end, began) => checkpoint,
            unusable => {
                if unusable.is_some() {
                    tracing::warn!(
                        store = self.spec.name,
                        partition,
                        "local state does not fit its changelog, and is rebuilt"
                    );
                }
                self.local.delete().await?;
                self.local.set_checked_by(Some(&self.instance.settings.build))?;
                Checkpoint { topic_id: self.topic.id, position: first, current_at: began }
            }
        };
        if checkpoint.position == end {
            return Ok(checkpoint);
        }
        self.report(0, end - checkpoint.position);
        let _permit = self.instance.restores.acquire().await.expect("the semaphore of restores is never closed");
        let subscribe = self.instance.kauri.subscribe(topic).existing_topics_only().partitions([partition]);
        let subscribe = subscribe.start(Start::Offset(checkpoint.position)).consumer_config(|config| {
            config.prefetch_bytes = PREFETCH_BYTES;
            config.read_committed = true;
        });
        let mut records = subscribe.await?;
        while checkpoint.position < end {
            let mut writes = BTreeMap::new();
            let mut count = 0;
            let mut bytes = 0;
            while count < WRITE_RECORDS && bytes < WRITE_BYTES {
                let Some(record) = records.next_until(&[(topic, partition, end)]).await? else { break };
                let Some(key) = record.key.as_deref().filter(|key| key.len() <= StorePartition::KEY_BYTES_MAX) else {
                    return Err(Error::Topics(format!(
                        "another program has written offset {} in partition {partition} of the changelog {topic}; \
                         reset the application with App::reset",
                        record.offset
                    )));
                };
                count += 1;
                bytes += key.len() + record.bytes().len();
                // A copy, because the record's bytes keep their whole fetch response in memory.
                writes.insert(key.to_vec(), record.value.as_deref().map(Bytes::copy_from_slice));
            }
            checkpoint.position = records
                .position(topic, partition)
                .expect("a changelog reader that starts at an explicit offset has a position");
            if checkpoint.position >= end {
                checkpoint.current_at = began;
            }
            self.check_writes(&writes)?;
            self.local.commit(writes, checkpoint)?;
            self.report(count, end - checkpoint.position);
        }
        Ok(checkpoint)
    }

    async fn offset(&self, at: OffsetAt) -> Result<i64> {
        let wanted = [(self.spec.changelog.as_str(), self.id.partition, at)];
        let (_, found) = self
            .instance
            .kauri
            .admin()
            .list_offsets(wanted)
            .await?
            .pop_first()
            .expect("list_offsets has a result for each requested partition");
        Ok(found.map_err(kauri_client::Error::from)?.map_or(0, |found| found.offset))
    }

    fn report(&self, records: usize, left: i64) {
        let mut progress = self.instance.progress();
        progress.counters.restored += records as u64;
        progress.left_to_restore.insert(self.id, u64::try_from(left).unwrap_or(0));
    }
}

/// Whether reading the changelog from the checkpoint on gives the same state as reading all of it.
fn is_usable(checkpoint: Checkpoint, topic: TopicLayout, offsets: std::ops::RangeInclusive<i64>, now: i64) -> bool {
    // One offset behind the last record is its transaction's marker. Among more, compaction may have removed tombstones.
    let may_miss_tombstones = *offsets.end() > checkpoint.position + 1
        && now.saturating_sub(checkpoint.current_at) > topic.tombstone_retention_ms;
    checkpoint.topic_id == topic.id && offsets.contains(&checkpoint.position) && !may_miss_tombstones
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_used_only_if_the_changelog_has_all_that_it_lacks() {
        let topic = TopicLayout { id: [1; 16], partitions: 1, tombstone_retention_ms: 1000 };
        let checkpoint = Checkpoint { topic_id: topic.id, position: 50, current_at: 5000 };
        assert!(is_usable(checkpoint, topic, 0..=90, 6000));
        assert!(is_usable(checkpoint, topic, 0..=51, 9000), "an old checkpoint is usable if nothing follows it");
        assert!(!is_usable(checkpoint, topic, 0..=90, 6001));
        assert!(!is_usable(checkpoint, topic, 0..=49, 5000));
        assert!(!is_usable(checkpoint, topic, 51..=90, 5000));
        assert!(!is_usable(checkpoint, TopicLayout { id: [2; 16], ..topic }, 0..=90, 5000));
    }
}
