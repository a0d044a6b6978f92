//! A subscription's state: its consumer, with or without a group, and the futures awaiting commits and searches.
//!
//! Invariant: records are taken from the consumer only while the application polls, because that marks earlier records
//! as processed. None are taken while a transaction with the subscription's offsets is ending.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures_channel::oneshot;
use kauri_protocol::wire::Str;

use super::metrics::Counters;
use crate::{
    Rebalance, Record, Start,
    consumer::{Consumer, Head, PartitionError, Read},
    driver::{Machine, Shared},
    group::{CommitError, CommitId, GroupConsumer, GroupMetadata, INVALID_GENERATION, Position},
    io::{Effects, Input, Monotonic, Now},
    offsets::{SearchId, SearchResult},
};

#[derive(Debug)]
pub(super) enum Source {
    Group(Box<GroupConsumer>),
    Standalone {
        consumer: Box<Consumer>,
        /// Topics whose partitions are all read, including partitions added later.
        whole_topics: BTreeSet<Str>,
        metadata_generation: u64,
    },
}

/// The offsets returned since the last transaction ended.
#[derive(Debug)]
pub(super) struct Consumed {
    /// The member id and generation as of the first record, so that the commit fails after any later rebalance.
    /// Only [`Consumed::follow_generation`] renews it.
    pub(super) member: GroupMetadata,
    pub(super) offsets: BTreeMap<(Str, i32), Taken>,
    pub(super) metadata: BTreeMap<(Str, i32), Str>,
}

/// The offsets taken from one partition. They count for the topic of the first, so a mix of two topics never commits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Taken {
    pub(super) start: Position,
    pub(super) end: i64,
}

impl Consumed {
    fn new(member: &GroupConsumer) -> Self {
        Self { member: member.group_metadata().clone(), offsets: BTreeMap::new(), metadata: BTreeMap::new() }
    }

    /// Takes the member's present generation, if no rebalance since the first record has touched these partitions.
    fn follow_generation(&mut self, member: &mut GroupConsumer) {
        let GroupMetadata { generation, ref member_id, .. } = *member.group_metadata();
        // A partition that has left and has been reported as assigned again has made the generation invalid.
        if self.member.generation == INVALID_GENERATION
            || generation <= self.member.generation
            || *member_id != self.member.member_id
        {
            return;
        }
        let is_kept = |partition| member.position_to_commit(partition).is_some() && !member.is_starting(partition);
        if self.offsets.keys().all(is_kept) {
            self.member.generation = generation;
        }
    }
}

#[derive(Debug)]
pub(super) struct ReaderTask {
    pub(super) source: Source,
    pub(super) commits: BTreeMap<CommitId, oneshot::Sender<Result<(), CommitError>>>,
    pub(super) searches: BTreeMap<SearchId, oneshot::Sender<SearchResult>>,
    pub(super) is_transactional: bool,
    consumed: Option<Consumed>,
    /// The subscription was rewound after an abort and has returned no record since.
    pub(super) is_rewound: bool,
    /// How often the application has rewound over records that it had taken.
    pub(super) rewinds: u64,
    /// The number of committing or aborting transactions that include this subscription's offsets.
    pub(super) holds: usize,
    /// The last logged failure of a group request.
    last_failure: Option<String>,
    counters: Arc<Counters>,
}

impl ReaderTask {
    pub(super) fn new(source: Source, is_transactional: bool, counters: Arc<Counters>) -> Self {
        let (commits, searches) = (BTreeMap::new(), BTreeMap::new());
        Self {
            source,
            commits,
            searches,
            is_transactional,
            consumed: None,
            is_rewound: false,
            rewinds: 0,
            holds: 0,
            last_failure: None,
            counters,
        }
    }

    pub(super) fn consumer(&mut self) -> &mut Consumer {
        match &mut self.source {
            Source::Group(member) => member.consumer_mut(),
            Source::Standalone { consumer, .. } => consumer,
        }
    }

    pub(super) fn member(&mut self) -> Option<&mut GroupConsumer> {
        match &mut self.source {
            Source::Group(member) => Some(member),
            Source::Standalone { .. } => None,
        }
    }

    pub(super) fn wants_poll(&self) -> bool {
        match &self.source {
            Source::Group(member) => member.wants_poll(),
            Source::Standalone { consumer, .. } => consumer.wants_poll(),
        }
    }

    /// The next error that has stopped a partition. Skips missing-topic errors: a broker may not know a new topic yet.
    pub(super) fn next_error(&mut self) -> Option<PartitionError> {
        loop {
            let error = self.consumer().next_error()?;
            tracing::warn!(%error, "a partition is not read");
            if error.error.is_final() {
                return Some(error);
            }
        }
    }

    pub(super) fn next_rebalance(&mut self) -> Option<Rebalance> {
        let Source::Group(member) = &mut self.source else { return None };
        let rebalance = member.next_rebalance()?;
        if let (Rebalance::Assigned(partitions), Some(consumed)) = (&rebalance, &mut self.consumed)
            && partitions.iter().any(|partition| consumed.offsets.contains_key(partition))
        {
            // The partition starts again at its last commit, so the transaction would process records twice. The
            // coordinator would accept it if the member has owned the partition throughout (KIP-1251).
            consumed.member.generation = INVALID_GENERATION;
        }
        let group = member.config().group.as_str();
        match &rebalance {
            Rebalance::Assigned(partitions) => tracing::info!(group, ?partitions, "partitions were assigned"),
            Rebalance::Revoking(partitions) => tracing::info!(group, ?partitions, "partitions are revoked"),
            Rebalance::Lost(partitions) => tracing::warn!(group, ?partitions, "the group went on without this member"),
        }
        match rebalance {
            Rebalance::Assigned(_) | Rebalance::Revoking(_) => self.counters.rebalances.add(1),
            Rebalance::Lost(_) => self.counters.memberships_lost.add(1),
        }
        Some(rebalance)
    }

    pub(super) fn next_record(&mut self) -> Option<Record> {
        while self.next_rebalance().is_some() {}
        let record = match &mut self.source {
            Source::Group(member) => member.next_record(),
            Source::Standalone { consumer, .. } => consumer.next_record(),
        }?;
        self.note_returned(std::slice::from_ref(&record));
        Some(record)
    }

    pub(super) fn next_records(&mut self, count_max: usize) -> Option<Vec<Record>> {
        while self.next_rebalance().is_some() {}
        let records = match &mut self.source {
            Source::Group(member) => member.next_records(count_max),
            Source::Standalone { consumer, .. } => consumer.next_records(count_max),
        };
        self.note_returned(&records);
        (!records.is_empty()).then_some(records)
    }

    pub(super) fn read(&mut self, partition: &(Str, i32), read: Read) -> Head {
        let head = match &mut self.source {
            _ if self.holds > 0 => Head::Pending,
            Source::Group(member) => member.read(partition, read),
            Source::Standalone { consumer, .. } => consumer.read(partition, read),
        };
        if let (Head::Record(record), Read::Take) = (&head, read) {
            self.note_returned(std::slice::from_ref(record));
        }
        head
    }

    /// Makes the open transaction commit this offset. Returns whether this member may commit it.
    pub(super) fn add_offset(&mut self, partition: (Str, i32), offset: i64, metadata: Str) -> bool {
        let Source::Group(member) = &mut self.source else { return false };
        let Some(position) = member.position_to_commit(&partition) else { return false };
        let consumed = self.consumed.get_or_insert_with(|| Consumed::new(member));
        if consumed.offsets.contains_key(&partition) && member.is_starting(&partition) {
            // The position is back at the last commit, before records that this transaction has processed.
            consumed.member.generation = INVALID_GENERATION;
        }
        consumed.offsets.entry(partition.clone()).or_insert(Taken { start: position, end: 0 }).end = offset;
        consumed.metadata.insert(partition, metadata);
        consumed.follow_generation(member);
        self.is_rewound = false;
        true
    }

    /// Returns to the committed offsets of all partitions.
    pub(super) fn rewind(&mut self) {
        let Source::Group(member) = &mut self.source else { return };
        self.rewinds += u64::from(self.consumed.is_some());
        let taken = self.consumed.take().into_iter().flat_map(|consumed| consumed.offsets);
        member.rewind(taken.map(|(partition, offsets)| (partition, offsets.start)));
        member.rewind_all();
    }

    fn note_returned(&mut self, records: &[Record]) {
        self.counters.records_received.add(records.len());
        self.counters.bytes_received.add(records.iter().map(Record::payload_bytes).sum());
        if let (Source::Group(member), true) = (&self.source, self.is_transactional) {
            for record in records {
                let offsets = &mut self.consumed.get_or_insert_with(|| Consumed::new(member)).offsets;
                let start = Position { topic_id: record.topic_id, offset: record.offset };
                let range = offsets.entry((record.topic.clone(), record.partition)).or_insert(Taken { start, end: 0 });
                range.end = record.offset.saturating_add(1);
                self.is_rewound = false;
            }
        }
    }
}

impl Shared<ReaderTask> {
    /// Stops returning records while a transaction ends, until [`Shared::release`].
    pub(super) fn hold(&self) -> Option<Consumed> {
        self.with(|state| {
            state.machine.holds += 1;
            let (mut consumed, member) = (state.machine.consumed.take()?, state.machine.member()?);
            if consumed.offsets.iter().any(|(partition, taken)| member.is_recreated(partition, taken.start.topic_id)) {
                consumed.member.generation = INVALID_GENERATION;
            }
            Some(consumed)
        })
    }

    /// Undoes `hold`. After an abort, rewinds so that the records in `consumed` are returned again.
    pub(super) fn release(&self, consumed: Option<Consumed>, has_committed: bool) {
        self.with(|state| {
            state.machine.holds -= 1;
            if let Some(consumed) = consumed.filter(|_| state.is_open())
                && let Some(member) = state.machine.member()
            {
                let offsets = consumed.offsets.into_iter();
                if has_committed {
                    // A partition that came back meanwhile may have fetched its start before the commit (KIP-1251).
                    let stale: Vec<_> = offsets.filter(|(partition, _)| member.is_starting(partition)).collect();
                    if !stale.is_empty() {
                        member.rewind(
                            stale
                                .into_iter()
                                .map(|(partition, it)| (partition, Position { offset: it.end, ..it.start })),
                        );
                    }
                } else {
                    member.rewind(offsets.map(|(partition, offsets)| (partition, offsets.start)));
                    state.machine.is_rewound = true;
                }
            }
            state.wake_driver();
        });
    }
}

impl Machine for ReaderTask {
    fn handle(&mut self, now: Now, input: Input) {
        self.consumer().handle(now, input);
    }

    fn poll(&mut self, now: Now, effects: &mut Effects) {
        match &mut self.source {
            Source::Group(member) => {
                member.poll(now, effects);
                while let Some((id, result)) = member.next_committed() {
                    // The future may have been dropped.
                    let _ = self.commits.remove(&id).map(|waiter| waiter.send(result));
                }
                if member.last_failure() != self.last_failure.as_deref() {
                    self.last_failure = member.last_failure().map(str::to_owned);
                    if let Some(reason) = &self.last_failure {
                        tracing::info!(group = %member.config().group, reason, "a request to the group is retried");
                    }
                }
            }
            Source::Standalone { consumer, whole_topics, metadata_generation } => {
                let generation = consumer.cluster().metadata_generation();
                if std::mem::replace(metadata_generation, generation) != generation {
                    assign_new_partitions(consumer, whole_topics);
                }
                consumer.poll(now, effects);
            }
        }
        while let Some((id, result)) = self.consumer().next_found() {
            let _ = self.searches.remove(&id).map(|waiter| waiter.send(result));
        }
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        match &self.source {
            Source::Group(member) => member.next_deadline(),
            Source::Standalone { consumer, .. } => consumer.next_deadline(),
        }
    }

    fn close(&mut self, _: Now) {
        self.member().into_iter().for_each(|member| member.close(false));
    }

    fn is_done(&self) -> bool {
        match &self.source {
            Source::Group(member) => member.is_closed(),
            Source::Standalone { .. } => true,
        }
    }

    fn end(&mut self, _is_intact: bool) {
        self.commits.clear();
        self.searches.clear();
    }
}

/// Reads new partitions from their start, because all their records are newer than the subscription.
fn assign_new_partitions(consumer: &mut Consumer, topics: &BTreeSet<Str>) {
    let assigned: BTreeSet<(&Str, i32)> = consumer.assignment().collect();
    let known = topics.iter().filter_map(|name| Some((name, consumer.cluster().metadata().topics.get(name)?)));
    let all = known.flat_map(|(name, topic)| topic.partitions.keys().map(move |partition| (name, *partition)));
    let new: Vec<(Str, i32)> = all.filter(|key| !assigned.contains(key)).map(|(name, at)| (name.clone(), at)).collect();
    for (topic, partition) in new {
        consumer.assign(&topic, partition, Start::Earliest);
    }
}
