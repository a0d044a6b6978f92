//! Searches for records by their timestamps.
//!
//! A request names a search in a few bytes, and each step of it reads and decompresses a batch. Invariant: at most
//! [`READS_MAX`] searches wait for the disk, and a turn starts no step after [`TURN_BYTES`]. Connections take turns.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    ops::{
        Bound::{Excluded, Unbounded},
        ControlFlow::{self, Break, Continue},
    },
};

use bytes::Bytes;
use kauri_protocol::{error::ErrorCode, records::Batches as RecordBatches};

use super::{FinishedRead, Host, Queues, ReadStart, Tier};
use crate::{
    ids::{GroupId, LeaderEpoch, Offset, OperationId, RequestId, Waiter},
    io::{LogReader, OperationIds},
    log::segment::{Batches, ReadPlan, ReadResult},
    replicas::Partition,
    time::{Monotonic, Wall},
    waits::{Found, ReadOutcome},
};

/// The most bytes that a search decompresses from one batch. A larger batch yields its first record.
const RECORDS_BYTES_MAX: usize = 4 << 20;
const READS_MAX: usize = 4;
const TURN_BYTES: usize = 4 << 20;
/// What a step counts as beside its records.
const STEP_BYTES: usize = 4 << 10;

/// A search for a record by its timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeQuery {
    /// The first record with this timestamp or a later one.
    AtLeast(Wall),
    /// The first record with the largest timestamp that the index knows. Finds nothing if that record is deleted.
    Max,
}

#[derive(Debug)]
pub(super) struct Search {
    group: GroupId,
    waiter: Waiter,
    from: Offset,
    goal: i64,
}

#[derive(Debug, Default)]
pub(super) struct Searches {
    /// No queue is empty.
    queued: BTreeMap<RequestId, VecDeque<Search>>,
    /// The next step goes to the first request after this one.
    served: Option<RequestId>,
    reads: BTreeMap<OperationId, (ReadPlan, Search)>,
    /// The searches that wait for the tier.
    loading: BTreeMap<RequestId, Vec<Search>>,
    turn_bytes: usize,
}

impl Searches {
    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        (!self.queued.is_empty() && self.reads.len() < READS_MAX).then_some(Monotonic(0))
    }

    pub(super) fn end_turn(&mut self) {
        self.turn_bytes = 0;
    }

    fn push(&mut self, search: Search) {
        self.queued.entry(search.waiter.request).or_default().push_back(search);
    }

    fn pop(&mut self) -> Option<Search> {
        if self.reads.len() >= READS_MAX || self.turn_bytes >= limit!(SearchTurn, TURN_BYTES) {
            return None;
        }
        let later = self.queued.range((self.served.map_or(Unbounded, Excluded), Unbounded));
        let request = *later.chain(&self.queued).next()?.0;
        self.served = Some(RequestId { sequence: u64::MAX, ..request });
        let queue = self.queued.get_mut(&request)?;
        if queue.len() == 1 { self.queued.remove(&request)?.pop_front() } else { queue.pop_front() }
    }

    pub(super) fn start(&mut self, queues: &mut Queues, partition: &Partition, query: TimeQuery, waiter: Waiter) {
        let (log, log_start) = (&partition.log, partition.state.log_start());
        let start = match query {
            TimeQuery::AtLeast(at) => Some((at.0, log_start)),
            TimeQuery::Max => {
                let rows = partition.state.manifest().rows_after(log_start);
                let rows = rows.filter(|row| partition.state.needs(row)).map(|row| (row.max_timestamp, row.start));
                let largest =
                    rows.chain(log.max_timestamp(log_start)).max_by_key(|(goal, from)| (*goal, Reverse(*from)));
                largest.map(|(goal, from)| (goal, from.max(log_start)))
            }
        };
        match start {
            Some((goal, from)) => self.push(Search { group: log.group(), waiter, from, goal }),
            None => queues.notify_read(waiter, ReadOutcome::Found(None)),
        }
    }

    /// Drops the queued searches of a request that has ended.
    pub(super) fn forget(&mut self, request: RequestId) {
        self.queued.remove(&request);
        self.loading.remove(&request);
    }

    /// Continues the searches that wait for a partition's tier.
    pub(super) fn resume(&mut self, group: GroupId) {
        let woken = self.loading.values_mut().flat_map(|all| all.extract_if(.., |search| search.group == group));
        Vec::from_iter(woken).into_iter().for_each(|search| self.push(search));
        self.loading.retain(|_, searches| !searches.is_empty());
    }

    pub(super) fn poll(&mut self, host: &mut Host<'_>, queues: &mut Queues, tier: &mut Tier) {
        while let Some(mut search) = self.pop() {
            let Some(state) = host.replicas.partition_state(search.group) else {
                queues.notify_read(search.waiter, ReadOutcome::Failed(ErrorCode::NotLeaderOrFollower));
                continue;
            };
            let (log_start, end) = (state.log_start(), state.next_offset());
            search.from = search.from.max(log_start);
            let remote = state.is_remote(search.from);
            let result = match remote.then(|| tier.find(host, search.group, &mut search.from, search.goal)) {
                Some(ReadStart::Ready(batches)) => ReadResult::Ready(batches),
                Some(ReadStart::Loading) => {
                    self.turn_bytes += STEP_BYTES;
                    self.loading.entry(search.waiter.request).or_default().push(search);
                    continue;
                }
                Some(ReadStart::Failed(error)) => {
                    queues.notify_read(search.waiter, ReadOutcome::Failed(error));
                    continue;
                }
                Some(ReadStart::Empty | ReadStart::Waiting { .. } | ReadStart::OutOfRange) | None => {
                    let log = host.replicas.log_mut(search.group).expect("a partition has a log");
                    log.find_timestamp(search.from, end, search.goal)
                }
            };
            self.step(queues, host.ids, log_start, search, result);
        }
    }

    pub(super) fn finish_read(
        &mut self,
        queues: &mut Queues,
        ids: &mut OperationIds,
        partition: Option<&mut Partition>,
        read: FinishedRead,
    ) {
        let (plan, search) = read.take_plan(&mut self.reads);
        let Some(partition) = partition else {
            return queues.notify_read(search.waiter, ReadOutcome::Failed(ErrorCode::UnknownTopicOrPartition));
        };
        match partition.log.complete_read(plan, read.result) {
            // The log would continue at its new start.
            Ok(result) if partition.state.is_remote(search.from) => {
                if let ReadResult::NeedsDisk(plan) = result {
                    partition.log.cancel_read(plan);
                }
                self.push(search);
            }
            Ok(result) => self.step(queues, ids, partition.state.log_start(), search, result),
            Err(error) => {
                queues.damage.report(search.group, &error);
                queues.notify_read(search.waiter, ReadOutcome::Failed(ErrorCode::KafkaStorageError));
            }
        }
    }

    fn step(
        &mut self,
        queues: &mut Queues,
        ids: &mut OperationIds,
        log_start: Offset,
        search: Search,
        result: ReadResult,
    ) {
        self.turn_bytes += STEP_BYTES;
        let outcome = match result {
            ReadResult::Ready(batches) => match resolve(&batches, log_start, search.goal, &mut self.turn_bytes) {
                Break(outcome) => outcome,
                Continue(from) => return self.push(Search { from, ..search }),
            },
            ReadResult::NeedsDisk(plan) => {
                self.reads.insert(queues.reads.start(ids, LogReader::Search, plan.action()), (plan, search));
                return;
            }
            ReadResult::Empty | ReadResult::OutOfRange => ReadOutcome::Found(None),
            ReadResult::Damaged => {
                queues.damage.queue_repair(search.group);
                ReadOutcome::Failed(ErrorCode::KafkaStorageError)
            }
        };
        queues.notify_read(search.waiter, outcome);
    }
}

/// Finds the first undeleted record with a timestamp of at least `goal`. If there is none, despite the batch header,
/// returns the offset at which to continue. Adds the bytes that it has looked at to `total`.
fn resolve(batches: &Batches, log_start: Offset, goal: i64, total: &mut usize) -> ControlFlow<ReadOutcome, Offset> {
    let bytes = match batches.slices.as_slice() {
        [one] => one.clone(),
        slices => Bytes::from(slices.concat()),
    };
    let mut next = Offset(0);
    for batch in RecordBatches::new(bytes) {
        let Ok(batch) = batch else { return Break(ReadOutcome::Failed(ErrorCode::CorruptMessage)) };
        let (header, records) = (batch.header(), batch.records(RECORDS_BYTES_MAX));
        let searched_bytes = header.batch_bytes.max(records.as_ref().map_or(RECORDS_BYTES_MAX, |it| it.body_bytes()));
        *total += searched_bytes;
        let found = |offset, timestamp| {
            let (timestamp, leader_epoch) = (Wall(timestamp), LeaderEpoch(header.partition_leader_epoch));
            let offset = Offset(offset).max(log_start);
            Break(ReadOutcome::Found(Some(Found { offset, timestamp, leader_epoch, searched_bytes })))
        };
        // For oversized or malformed records, return the batch's first offset: clients read extra but miss nothing.
        let Ok(records) = records else { return found(header.base_offset, header.max_timestamp) };
        for record in records {
            let Ok(record) = record else { return found(header.base_offset, header.max_timestamp) };
            if record.timestamp >= goal && record.offset >= log_start.0 {
                return found(record.offset, record.timestamp);
            }
        }
        next = Offset(header.next_offset());
    }
    Continue(next)
}
