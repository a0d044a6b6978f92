//! Reads Raft entries that are no longer in memory, from the WAL or from a checkpoint.
//!
//! Invariant: entries that were requested together are reported together. An I/O error counts as damage of one entry.

use std::collections::{BTreeMap, btree_map::Entry};

use bytes::Bytes;

use super::{PendingRepairRead, Queues, StorageEvent, coalesced_reads::Run};
use crate::{
    ids::{GroupId, LogIndex, OperationId},
    io::{DiskError, DiskOperation, DiskOutput, DiskResult, Exit, Issuer, OperationIds},
    log::{read::EntryRead, record::EntryFile},
    replication::group::{Fetch, Payload},
};

#[derive(Debug, Default)]
pub(super) struct EntryReads {
    open: BTreeMap<OperationId, OpenRead>,
    /// The incomplete requests, by group and first index.
    batches: BTreeMap<(GroupId, LogIndex), EntryBatch>,
}

#[derive(Debug)]
enum OpenRead {
    /// A part of the [`EntryBatch`] with this group and first index.
    Run(GroupId, LogIndex, Run),
    /// An entry that another replica has lost.
    ForPeer(EntryRead, Box<PendingRepairRead>),
}

impl OpenRead {
    fn file(&self) -> EntryFile {
        match self {
            Self::Run(.., run) => run.file,
            Self::ForPeer(read, _) => read.location.file,
        }
    }
}

/// Raft entries of one group that were requested together.
#[derive(Debug)]
struct EntryBatch {
    /// `None` for entries that are not read yet or are damaged.
    payloads: Vec<Option<Payload>>,
    missing: usize,
}

impl EntryReads {
    /// Files from which entries are being read.
    pub(super) fn files(&self) -> impl Iterator<Item = EntryFile> {
        self.open.values().map(OpenRead::file)
    }

    pub(super) fn len(&self) -> usize {
        self.open.len() + self.batches.len()
    }

    /// Whether entries of a group's Raft log are being read.
    pub(super) fn reads_entries_of(&self, group: GroupId) -> bool {
        self.batches.range((group, LogIndex(0))..=(group, LogIndex(u64::MAX))).next().is_some()
    }

    pub(super) fn read(&mut self, queues: &mut Queues, ids: &mut OperationIds, group: GroupId, fetch: Fetch) {
        let missing = fetch.locations.len();
        let mut batch = EntryBatch { payloads: vec![None; missing], missing };
        let mut runs: Vec<Run> = Vec::new();
        for (nth, (location, term)) in fetch.locations.into_iter().zip(fetch.terms).enumerate() {
            let read = EntryRead { group, index: LogIndex(fetch.first.0 + nth as u64), term, location };
            if read.length() == 0 {
                batch.payloads[nth] = Some(Payload::default());
                batch.missing -= 1;
            } else if !runs.last_mut().is_some_and(|run| run.extend(nth, read)) {
                runs.push(Run::of(nth, read));
            }
        }
        for run in runs {
            self.start(queues, ids, OpenRead::Run(group, fetch.first, run));
        }
        self.batches.insert((group, fetch.first), batch);
        self.report_if_complete(queues, group, fetch.first);
    }

    pub(super) fn read_for_peer(
        &mut self,
        queues: &mut Queues,
        ids: &mut OperationIds,
        read: EntryRead,
        pending: PendingRepairRead,
    ) {
        self.start(queues, ids, OpenRead::ForPeer(read, Box::new(pending)));
    }

    fn start(&mut self, queues: &mut Queues, ids: &mut OperationIds, read: OpenRead) {
        let action = match &read {
            OpenRead::Run(.., run) => run.action(),
            OpenRead::ForPeer(read, _) => read.action().expect("an entry that is only on disk has a payload"),
        };
        let id = ids.next_id(Issuer::EntryReads);
        self.open.insert(id, read);
        queues.reads.issue(DiskOperation { id, action });
    }

    pub(super) fn finish_read(
        &mut self,
        queues: &mut Queues,
        ids: &mut OperationIds,
        id: OperationId,
        result: DiskResult,
    ) -> Result<(), Exit> {
        let open = self.open.remove(&id).expect("a read of entries is open until its result arrives");
        let bytes = match result {
            Ok(DiskOutput::Read(bytes)) => Some(bytes),
            Ok(DiskOutput::Done | DiskOutput::List(_)) => unreachable!("a read returns bytes"),
            Err(DiskError::Io { .. }) => None,
            Err(error) => return Err(Exit::DiskFailed { operation: "read", file: open.file().name().path(), error }),
        };
        match open {
            // Retry each entry separately, since only one may be unreadable.
            OpenRead::Run(group, first, run) if bytes.is_none() && run.entries.len() > 1 => {
                for (nth, read) in run.entries {
                    self.start(queues, ids, OpenRead::Run(group, first, Run::of(nth, read)));
                }
            }
            OpenRead::Run(group, first, run) => {
                let bytes = bytes.unwrap_or_default();
                for (nth, read) in &run.entries {
                    let payload = verified_payload(read, run.slice(&bytes, read));
                    if payload.is_none() {
                        queues.events.push(StorageEvent::EntryDamaged(*read));
                    }
                    if let Some(batch) = self.batches.get_mut(&(group, first)) {
                        batch.payloads[*nth] = payload;
                        batch.missing -= 1;
                    }
                }
                self.report_if_complete(queues, group, first);
            }
            OpenRead::ForPeer(read, pending) => {
                let payload = bytes.and_then(|bytes| verified_payload(&read, bytes));
                queues.events.push(StorageEvent::EntryReadForPeer(read, pending, payload));
            }
        }
        Ok(())
    }

    fn report_if_complete(&mut self, queues: &mut Queues, group: GroupId, first: LogIndex) {
        if let Entry::Occupied(batch) = self.batches.entry((group, first))
            && batch.get().missing == 0
        {
            queues.events.push(StorageEvent::EntriesRead(group, first, batch.remove().payloads));
        }
    }
}

fn verified_payload(read: &EntryRead, bytes: Bytes) -> Option<Payload> {
    read.check(bytes).ok().map(|(context, data)| Payload { context, data })
}
