//! Everything that the operators of one task read and change.
//!
//! Invariant: a step that fails leaves no trace: no output, no write to a store and no count.

use std::{
    any::Any,
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
};

use futures_util::future::BoxFuture;
use kauri_client::{Bytes, Str, partition_of_key};

use super::{POSITION_HEADER, Position, late::Dropped, writers::WRITER_HEADER};
use crate::{
    Error, Origin, Result,
    metrics::Counts,
    record::Raw,
    store::Overlay,
    topology::{NodeId, SinkId, StoreId},
};

/// How many [`LastUse`] a task with lookups keeps.
const LAST_USES: usize = 8191;

/// What a step works on.
pub(super) enum Cause {
    Record {
        topic: Str,
        offset: i64,
        record: Raw,
    },
    /// An entry of a store that has become due. `what` names it, and `record` has its key and value.
    Timer {
        store: &'static str,
        entry: Vec<u8>,
        what: Describe,
        record: Raw,
    },
    /// A timer of the wall clock.
    Clock {
        store: &'static str,
    },
}

/// Names a timer by the key of its entry.
pub(crate) type Describe = fn(&[u8]) -> TimerName;

pub(crate) struct TimerName {
    /// For messages.
    pub(crate) text: String,
    /// Where the key for a dead letter is in the key of the entry.
    pub(crate) key: std::ops::Range<usize>,
}

/// A record that the caller of the task must send.
pub(crate) struct Output {
    pub(crate) sink: SinkId,
    /// A negative timestamp stands for the time of sending.
    pub(crate) record: Raw,
    pub(crate) route: Route,
    /// Gives the record's value. The record keeps its place among the outputs to its topic.
    pub(crate) call: Option<Call>,
}

/// Where an output goes, and what it tells its reader about its order.
pub(crate) enum Route {
    /// A dead letter or a late record, which has no order.
    Aside,
    /// A result, for the partition of its key.
    Result {
        writer: Bytes,
    },
    Repartition {
        partition: i32,
        position: Bytes,
    },
}

impl Route {
    /// `None` leaves the choice to the producer.
    pub(crate) fn partition(&self) -> Option<i32> {
        match self {
            Self::Aside | Self::Result { .. } => None,
            Self::Repartition { partition, .. } => Some(*partition),
        }
    }

    /// The name and the value of the record's last header.
    pub(crate) fn header(&self) -> Option<(&'static str, &Bytes)> {
        match self {
            Self::Aside => None,
            Self::Result { writer } => Some((WRITER_HEADER, writer)),
            Self::Repartition { position, .. } => Some((POSITION_HEADER, position)),
        }
    }
}

/// What a task knows of a topic that it writes.
pub(super) enum Sink {
    /// The header of each of the task's [writers](super::writers).
    Output {
        headers: Vec<Bytes>,
    },
    Repartition {
        partitions: i32,
    },
}

/// What the running step has met.
#[derive(Default)]
pub(super) struct Step {
    /// The lane of its record, counted through all inputs of the task.
    pub(super) lane: usize,
    /// Its position is less than the watermark.
    pub(super) is_behind: bool,
    pub(super) is_straggler: bool,
    /// The store of a table whose row or lookup it has brought too late.
    pub(super) doubtful: Option<&'static str>,
    pub(super) dropped: Option<Dropped>,
    /// That of its record, if that reaches state in an ordered task.
    pub(super) event_time: Option<i64>,
    /// How many records it has sent to repartition topics.
    repartitioned: u32,
}

pub(crate) type Call = BoxFuture<'static, Result<Option<Bytes>>>;

/// Work of an operator that waits until all operators before it have finished the step.
pub(crate) trait Deferred: Any + Send {
    fn finish(self: Box<Self>, state: &mut State) -> Result<()>;
}

/// The largest timestamps with which a key of a table was changed and looked up. They only serve to count stragglers.
/// They may be too large, because keys share slots and a new task assumes the time of its start.
#[derive(Clone, Copy)]
pub(crate) struct LastUse {
    pub(crate) changed: i64,
    pub(crate) looked_up: i64,
}

pub(crate) struct State {
    pub(super) stores: Vec<(StoreId, Overlay)>,
    pub(super) outputs: Vec<Output>,
    /// That of the running step, or else of the last one.
    pub(super) cause: Option<Cause>,
    /// The position of the running step. Between steps, no later step has a lesser one.
    pub(super) watermark: Position,
    pub(crate) counts: Counts,
    /// The time that the task had committed before its start.
    pub(super) start_time: i64,
    last_uses: Vec<LastUse>,
    partition: i32,
    /// By [`SinkId`].
    sinks: Vec<Sink>,
    /// That of the running step, or else of the last one.
    pub(super) step: Step,
    /// See [`State::guard`].
    fault: Option<Error>,
    /// See [`Topics::first_wait`](super::Topics::first_wait).
    pub(super) first_waits: BTreeMap<StoreId, i64>,
    /// By operator and encoded key.
    deferred: BTreeMap<(NodeId, Vec<u8>), Box<dyn Deferred>>,
}

impl State {
    pub(super) fn new(stores: Vec<(StoreId, Overlay)>, partition: i32, sinks: Vec<Sink>) -> Self {
        Self {
            stores,
            outputs: Vec::new(),
            cause: None,
            watermark: Position::LEAST,
            counts: Counts::default(),
            start_time: -1,
            last_uses: Vec::new(),
            partition,
            sinks,
            step: Step::default(),
            fault: None,
            first_waits: BTreeMap::new(),
            deferred: BTreeMap::new(),
        }
    }

    pub(crate) fn store(&mut self, id: StoreId) -> &mut Overlay {
        &mut self.stores.iter_mut().find(|(own, _)| *own == id).expect("a task has the stores of its operators").1
    }

    /// The event time of the running step; -1 while a table is loaded.
    pub(crate) fn time(&self) -> i64 {
        self.watermark.time
    }

    /// The event time of a record that earlier operators have delayed by `delay` milliseconds at most.
    pub(crate) fn time_of(&self, timestamp: i64, delay: i64) -> i64 {
        timestamp.clamp(self.time() - delay, self.time())
    }

    /// Whether time has yet to reach a timestamp. That is not known while a table is loaded.
    pub(crate) fn is_ahead(&self, timestamp: i64) -> bool {
        (0..timestamp).contains(&self.time())
    }

    /// The timestamp of an update: the largest of its cause's and those of the stored entries that it is made of.
    ///
    /// An entry that is ahead does not count, or one wrong clock would stamp all later updates of its key. To cap it at
    /// the time would not do, because on a backlog the same record has moved time up to the clock.
    pub(crate) fn update_timestamp(&self, cause: i64, stored: impl IntoIterator<Item = i64>) -> i64 {
        stored.into_iter().filter(|timestamp| !self.is_ahead(*timestamp)).fold(cause, i64::max)
    }

    pub(crate) fn last_use(&mut self, store: StoreId, key: &[u8]) -> &mut LastUse {
        self.last_uses.resize(LAST_USES, LastUse { changed: self.start_time, looked_up: self.start_time });
        &mut self.last_uses[(partition_of_key(key, LAST_USES as i32) as usize + store.0) % LAST_USES]
    }

    pub(crate) fn input(&self) -> &Raw {
        match &self.cause {
            Some(Cause::Record { record, .. }) => record,
            _ => unreachable!("only the step of a record runs a source"),
        }
    }

    pub(crate) fn origin(&self) -> Option<Origin> {
        let Some(Cause::Record { topic, offset, .. }) = &self.cause else { return None };
        Some(Origin { topic: topic.clone(), partition: self.partition, offset: *offset })
    }

    /// See [`Topics::first_wait`](super::Topics::first_wait).
    pub(crate) fn first_wait(&self, store: StoreId) -> Option<i64> {
        self.first_waits.get(&store).copied()
    }

    /// The step's record is processed out of the order of time.
    pub(crate) fn note_straggler(&mut self) {
        self.step.is_straggler = true;
    }

    /// A lookup in this table may find, or have found, another row because the step's record is out of order.
    pub(crate) fn note_doubtful_lookup(&mut self, store: &'static str) {
        self.note_straggler();
        self.step.doubtful = Some(store);
    }

    /// Counts a late record that no topic keeps, so that the user is told.
    pub(crate) fn note_dropped(&mut self, dropped: Dropped) {
        self.counts.late += 1;
        self.step.dropped = Some(dropped);
    }

    /// Lets a function of the application use a store. If the state cannot be read, that is the step's error, whatever
    /// the function makes of it. Otherwise it might go on without the entry, or blame its record.
    pub(crate) fn guard<T>(&mut self, access: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let result = access(self);
        if let Err(fault @ (Error::Upgrade(_) | Error::Storage(_) | Error::Retry(_))) = &result {
            self.fault = Some(fault.clone());
        }
        result
    }

    /// Sends a result to an output topic.
    pub(crate) fn send(&mut self, sink: SinkId, record: Raw) {
        let Sink::Output { headers } = &self.sinks[sink.0] else {
            // The application has named a repartition topic, whose reader refuses this record.
            return self.send_aside(sink, record);
        };
        // An ordered task is one writer for all its lanes.
        let writer = headers.get(self.step.lane).unwrap_or(&headers[0]).clone();
        self.outputs.push(Output { sink, record, route: Route::Result { writer }, call: None });
    }

    /// Sends a dead letter or a late record.
    pub(crate) fn send_aside(&mut self, sink: SinkId, record: Raw) {
        self.outputs.push(Output { sink, record, route: Route::Aside, call: None });
    }

    /// Sends a record to its key's partition of a repartition topic.
    pub(crate) fn repartition(&mut self, sink: SinkId, record: Raw, call: Option<Call>) {
        let count = self.partitions(sink);
        let partition = record.key.as_ref().map_or(self.partition % count, |key| partition_of_key(key, count));
        let route = Route::Repartition { partition, position: self.next_header() };
        self.outputs.push(Output { sink, record, route, call });
    }

    /// Sends a record to all partitions of a repartition topic.
    pub(crate) fn broadcast(&mut self, sink: SinkId, record: &Raw) {
        let position = self.next_header();
        for partition in 0..self.partitions(sink) {
            let route = Route::Repartition { partition, position: position.clone() };
            self.outputs.push(Output { sink, record: record.clone(), route, call: None });
        }
    }

    /// The work that an operator has deferred for a key in this step, or else `new`.
    pub(crate) fn defer<D: Deferred>(&mut self, node: NodeId, key: Vec<u8>, new: impl FnOnce() -> D) -> &mut D {
        let deferred: &mut dyn Any = &mut **self.deferred.entry((node, key)).or_insert_with(|| Box::new(new()));
        deferred.downcast_mut().expect("an operator defers one type of work")
    }

    pub(crate) fn skip(&mut self, reason: &str) {
        self.counts.skipped += 1;
        tracing::warn!(id = self.cause_id(), reason, "a record is skipped");
    }

    /// Sends the cause of the step, with the headers of Kafka Streams' dead letters (KIP-1034).
    pub(crate) fn send_dead_letter(&mut self, sink: SinkId, reason: &str) {
        let (mut letter, origin) = match self.cause.as_ref().expect("a step has a cause") {
            Cause::Record { topic, offset, record } => {
                let partition = self.partition.to_string();
                let offset = offset.to_string();
                (record.clone(), vec![("topic", topic.to_string()), ("partition", partition), ("offset", offset)])
            }
            Cause::Timer { store, record, .. } => (record.clone(), vec![("store", (*store).to_owned())]),
            Cause::Clock { store } => (Raw::new(None, None, -1), vec![("store", (*store).to_owned())]),
        };
        // A codec's message may quote the record, which would not fit twice.
        for (name, value) in [("message", reason.chars().take(1000).collect())].into_iter().chain(origin) {
            letter.headers.push((format!("__streams.errors.{name}"), Some(Bytes::from(value))));
        }
        self.counts.dead_letters += 1;
        // The time of sending, because the broker might refuse the record's own timestamp or delete it at once.
        self.send_aside(sink, letter.at(-1));
    }

    /// Names the cause for [`Topology::skip`](crate::Topology::skip).
    pub(super) fn cause_id(&self) -> Option<String> {
        match self.cause.as_ref()? {
            Cause::Record { topic, offset, .. } => Some(format!("{topic}/{}/{offset}", self.partition)),
            Cause::Timer { store, entry, .. } => {
                let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
                // FNV-1a, because a key may be long.
                Some(format!("{store}/{}/#{:016x}", self.partition, entry.iter().fold(0xcbf2_9ce4_8422_2325, step)))
            }
            Cause::Clock { .. } => None,
        }
    }

    /// The error of the last step.
    pub(super) fn failure(&self, reason: String) -> Error {
        let partition = self.partition;
        match &self.cause {
            Some(Cause::Record { topic, offset, .. }) => {
                Error::Record { topic: topic.to_string(), partition, offset: *offset, reason }
            }
            Some(Cause::Timer { store, entry, what, .. }) => {
                let id = self.cause_id().expect("a timer has an id");
                Error::Timer { store: (*store).to_owned(), partition, what: what(entry).text, id, reason }
            }
            Some(Cause::Clock { store }) => Error::Function(format!(
                "a timer of the wall clock has failed in partition {partition} of store {store}: {reason}"
            )),
            None => Error::Function(reason),
        }
    }

    /// Runs operators, and takes their changes back if they fail.
    pub(super) fn atomically(&mut self, step: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let outputs = self.outputs.len();
        let counts = self.counts;
        self.step = Step::default();
        let whole_step = || {
            step(self)?;
            while let Some((_, deferred)) = self.deferred.pop_first() {
                deferred.finish(self)?;
            }
            Ok(())
        };
        let result = catch_unwind(AssertUnwindSafe(whole_step)).unwrap_or_else(|panic| Err(Error::of_panic(&*panic)));
        let result = self.fault.take().map_or(result, Err);
        if result.is_ok() {
            self.counts.stragglers += u64::from(self.step.is_straggler);
            self.stores.iter_mut().for_each(|(_, overlay)| overlay.keep());
        } else {
            self.stores.iter_mut().for_each(|(_, overlay)| overlay.undo());
            self.outputs.truncate(outputs);
            self.deferred.clear();
            self.counts = counts;
        }
        result
    }

    fn partitions(&self, sink: SinkId) -> i32 {
        match self.sinks[sink.0] {
            Sink::Repartition { partitions } => partitions,
            Sink::Output { .. } => unreachable!("only a repartition chooses partitions"),
        }
    }

    fn next_header(&mut self) -> Bytes {
        let output = self.step.repartitioned;
        self.step.repartitioned += 1;
        if self.step.is_behind {
            return self.watermark.borrowed().header(self.partition, output);
        }
        self.watermark.header(self.partition, output)
    }
}
