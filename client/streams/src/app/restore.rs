//! Brings the local state of an assigned task up to the ends of its changelogs.
//!
//! Invariant: a restore begins after the group has returned stable offsets for all inputs. Every transaction that has
//! committed by then lies below the changelogs' high watermarks, and no later one of another member can commit.

use std::{collections::BTreeMap, sync::Arc};

use kauri_client::{Bytes, CommittedOffset, Start, Str, admin::OffsetAt};

use super::{
    instance::{Instance, Lease, retry, wall_clock},
    layout::{Layout, RESET, TopicLayout, state_without_offsets},
};
use crate::{
    Error, Result,
    store::{Checkpoint, Overlay, StorePartition},
    task::{Metadata, Task, TaskId},
    topology::{Input, StoreSpec},
};

/// How many records, or bytes, a restore gathers for one write to the storage.
const WRITE_RECORDS: usize = 10_000;
const WRITE_BYTES: usize = 4 << 20;
const PREFETCH_BYTES: usize = 4 << 20;

/// `inputs` has the task's topics, with their committed offsets.
pub(super) async fn restore(
    instance: Arc<Instance>,
    layout: Arc<Layout>,
    id: TaskId,
    inputs: BTreeMap<Str, Option<CommittedOffset>>,
) -> Result<(Task, Lease)> {
    let (lease, graph) = (instance.lease(id).await, &instance.graph);
    let subtopology = &graph.subtopologies[id.subtopology];
    for Input { topic, tables, .. } in &subtopology.inputs {
        let Some(Some(committed)) = inputs.get(topic) else { continue };
        let metadata = Metadata::parse([committed.metadata.as_str()]);
        let is_new = |store: &&&str| committed.offset > 0 && metadata.changelog_end(store).is_none();
        if let Some(store) = tables.iter().find(is_new).filter(|_| metadata.is_from_task()) {
            return Err(Error::Topics(format!(
                "the table {store} is new, but its topic has been read already, so it would lack entries; to read it \
                 again, run `kauri group reset-offsets {} --topic {topic} --to earliest`, {RESET}",
                graph.app
            )));
        }
    }
    let metadata = Metadata::parse(inputs.values().flatten().map(|committed| committed.metadata.as_str()));
    // A task commits all its inputs together. So beside its metadata, an input without an offset is a new one.
    let has_lost_offsets = !metadata.is_from_task() && inputs.values().any(Option::is_none);
    let mut stores = BTreeMap::new();
    for store in &subtopology.stores {
        let spec = &graph.stores[store.0];
        let local = StorePartition::new(&instance.storage, spec.name, id.partition);
        let restore = Restore { instance: &instance, spec, topic: layout.topic(&spec.changelog), id, local };
        let checkpoint = retry(|| restore.run(metadata.changelog_end(spec.name).unwrap_or(0))).await?;
        if has_lost_offsets && !restore.local.range(&Default::default(), 1)?.is_empty() {
            let lost = inputs.iter().filter(|(_, committed)| committed.is_none());
            return Err(state_without_offsets(graph, spec, lost.map(|(topic, _)| topic)));
        }
        stores.insert(*store, Overlay::new(restore.local, checkpoint));
    }
    Ok((Task::new(Arc::clone(graph), id, |topic| inputs.contains_key(topic), stores, &metadata), lease))
}

/// The restore of one store.
struct Restore<'a> {
    instance: &'a Instance,
    spec: &'a StoreSpec,
    topic: TopicLayout,
    id: TaskId,
    local: StorePartition,
}

impl Restore<'_> {
    /// The changelog had reached `least_end` when the offsets were committed.
    async fn run(&self, least_end: i64) -> Result<Checkpoint> {
        let (began, topic, partition) = (wall_clock(), self.spec.changelog.as_str(), self.id.partition);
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
                Checkpoint { topic_id: self.topic.id, position: first, current_at: began }
            }
        };
        if checkpoint.position == end {
            return Ok(checkpoint);
        }
        self.report(0, end - checkpoint.position);
        let _permit = self.instance.restores.acquire().await.expect("the semaphore of restores is never closed");
        let subscribe = self.instance.kauri.subscribe(topic).partitions([partition]);
        let subscribe = subscribe.start(Start::Offset(checkpoint.position)).consumer_config(|config| {
            (config.prefetch_bytes, config.read_committed) = (PREFETCH_BYTES, true);
        });
        let mut records = subscribe.await?;
        while checkpoint.position < end {
            let (mut writes, mut count, mut bytes) = (BTreeMap::new(), 0, 0);
            while count < WRITE_RECORDS && bytes < WRITE_BYTES {
                let Some(record) = records.next_until(&[(topic, partition, end)]).await? else { break };
                let Some(key) = record.key.as_deref().filter(|key| key.len() <= StorePartition::KEY_BYTES_MAX) else {
                    let reason = "another program has written to this changelog; reset the application".to_owned();
                    return Err(Error::Record { topic: topic.to_owned(), partition, offset: record.offset, reason });
                };
                (count, bytes) = (count + 1, bytes + key.len() + record.bytes().len());
                // A copy, because the record's bytes keep their whole fetch response in memory.
                writes.insert(key.to_vec(), record.value.as_deref().map(Bytes::copy_from_slice));
            }
            checkpoint.position = records
                .position(topic, partition)
                .expect("a changelog reader that starts at an explicit offset has a position");
            if checkpoint.position >= end {
                checkpoint.current_at = began;
            }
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
