//! Finds the committed records that are durable on a disk: in the WAL, a checkpoint or segments.
//!
//! Only the entry that was committed at an index counts. An isolated leader may hold the same record in an
//! unacknowledged entry, written before the client retried with the next leader.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kauri_core::{
    ids::{GroupId, LogIndex, Term},
    io::{FileName, SegmentFile},
    log::segment::first_batch,
};
use kauri_protocol::records::{BatchView, Batches};

use super::DurableBytes;
use crate::{
    history::Value,
    plan::DiskRegion,
    world::core::{GroupView, NodeView},
};

const BATCH_BYTES_MAX: usize = 1 << 20;

impl DurableBytes<'_> {
    /// `views`: the last known state of every node.
    pub(crate) fn committed_records(&self, node: usize, views: &[&NodeView]) -> BTreeSet<Value> {
        let committed = self.committed_terms(views);
        let (disk, log) = (self.disks[node], &self.logs[node]);
        let mut records: BTreeSet<Value> = log.image_batches().flat_map(values).collect();
        for GroupView { group, commit, .. } in &views[node].groups {
            let entries = log
                .uncovered_entries(*group)
                .filter(|entry| entry.index <= *commit || committed.get(&(*group, entry.index)) == Some(&entry.term));
            records.extend(entries.filter_map(|entry| entry.data(disk)).flat_map(values));
        }
        let ends: BTreeMap<GroupId, _> =
            views[node].groups.iter().filter_map(|view| Some((view.group, view.partition?.next_offset))).collect();
        for (file, size) in disk.durable_files(DiskRegion::Log) {
            if let FileName::Segment { group, base, kind: SegmentFile::Log } = file
                && let Some(end) = ends.get(&group)
            {
                let size = usize::try_from(size).expect("simulated files fit into memory");
                let side = disk.durable_content(
                    FileName::Segment { group, base, kind: SegmentFile::Checksums },
                    0,
                    usize::MAX,
                );
                let (_, first) = first_batch(group, base, &side.unwrap_or_default());
                let readable = disk.readable(file, first as u64, size.saturating_sub(first));
                let content = readable.and_then(|_| disk.durable_segment(file, first as u64, usize::MAX));
                let batches = whole(content.unwrap_or_default());
                // Skip the batches of a snapshot transfer whose state, which arrives last, is not installed yet.
                let applied = batches.take_while(|batch| batch.header().base_offset < end.0);
                records.extend(applied.flat_map(|batch| values_of(&batch)));
            }
        }
        records
    }

    /// The term of each entry that some node knows to be committed and still has in its log.
    fn committed_terms(&self, views: &[&NodeView]) -> BTreeMap<(GroupId, LogIndex), Term> {
        let mut terms = BTreeMap::new();
        for (view, log) in views.iter().zip(&self.logs) {
            for GroupView { group, commit, .. } in &view.groups {
                let entries = log.uncovered_entries(*group).filter(|entry| entry.index <= *commit);
                terms.extend(entries.map(|entry| ((*group, entry.index), entry.term)));
            }
        }
        terms
    }
}

/// Iterates over consecutive batches, up to the first invalid one.
fn whole(bytes: Bytes) -> impl Iterator<Item = BatchView> {
    Batches::new(bytes).map_while(Result::ok).take_while(|batch| batch.validate_crc().is_ok())
}

pub(super) fn values(bytes: Bytes) -> impl Iterator<Item = Value> {
    whole(bytes).flat_map(|batch| values_of(&batch))
}

fn values_of(batch: &BatchView) -> Vec<Value> {
    let records = batch.records(BATCH_BYTES_MAX).into_iter().flatten().map_while(Result::ok);
    records.filter_map(|record| Value::decode(record.value.as_deref()?)).collect()
}
