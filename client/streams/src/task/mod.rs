//! One subtopology on one partition number: it chooses the next record, runs the operators, and fires timers.
//!
//! A task is synchronous, and is told the time. Invariant: between two steps its state is that of a prefix of each
//! input, so its caller may commit there.

mod metadata;
mod state;

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use kauri_client::{Head, Str};

use self::state::Source;
pub(crate) use self::{metadata::Metadata, state::State};
use crate::{
    Error, Result,
    metrics::Counts,
    record::{Raw, TIME_MAX},
    store::Overlay,
    topology::{Graph, SinkId, StoreId, Subtopology},
};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TaskId {
    pub(crate) partition: i32,
    /// An index into [`Graph::subtopologies`].
    pub(crate) subtopology: usize,
}

/// The partitions that tasks read. Records come with their offsets.
pub(crate) trait Partitions {
    fn peek(&mut self, topic: &Str, partition: i32) -> Head<(i64, Raw)>;
    fn take(&mut self, topic: &Str, partition: i32) -> Head<(i64, Raw)>;
}

/// The passing of time, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tick {
    /// Since 1970.
    pub(crate) wall: i64,
    /// Since the last tick.
    pub(crate) elapsed: i64,
    /// See [`App::idle_after`](crate::App::idle_after).
    pub(crate) idle_after: Option<i64>,
}

struct Input {
    /// An index into [`Subtopology::inputs`].
    index: usize,
    /// The event time of the partition's next record, once it is known.
    next: Option<i64>,
}

pub(crate) struct Task {
    graph: Arc<Graph>,
    id: TaskId,
    inputs: Vec<Input>,
    state: State,
    /// It has sent or read a record since the last commit.
    has_records: bool,
    /// For how long all inputs have been at their ends, and how much of that has been added to the stream times.
    silence: (i64, i64),
    /// The offsets have no metadata, so the first step derives the variables from the stores.
    must_recover: bool,
    /// The topic and offset of the last step's record.
    last_record: Option<(Str, i64)>,
}

impl Task {
    /// `has_partition` tells which topics have the task's partition number. `metadata` is that of its inputs' offsets.
    pub(crate) fn new(
        graph: Arc<Graph>,
        id: TaskId,
        has_partition: impl Fn(&Str) -> bool,
        stores: BTreeMap<StoreId, Overlay>,
        metadata: &Metadata,
    ) -> Self {
        let subtopology = &graph.subtopologies[id.subtopology];
        let mut state = State::new(stores, graph.variables);
        subtopology.durable.iter().for_each(|(name, variable)| state.set(*variable, metadata.get(name).unwrap_or(-1)));
        let inputs = subtopology.inputs.iter().enumerate().filter(|(_, input)| has_partition(&input.topic));
        let inputs = inputs.map(|(index, _)| Input { index, next: None }).collect();
        Self {
            graph,
            id,
            inputs,
            state,
            has_records: false,
            silence: (0, 0),
            must_recover: !metadata.is_from_task(),
            last_record: None,
        }
    }

    pub(crate) fn topics(&self) -> impl Iterator<Item = &Str> {
        self.inputs.iter().map(|input| &self.subtopology().inputs[input.index].topic)
    }

    /// Processes one record, or continues unfinished work. Returns whether there was any.
    pub(crate) fn step(&mut self, partitions: &mut impl Partitions) -> Result<bool> {
        self.recover()?;
        if std::mem::take(&mut self.state.is_unfinished) {
            return self.advance_stream_times(0).map(|()| true);
        }
        let Some(index) = self.choose(partitions) else { return Ok(false) };
        let (topic, partition) = (&self.subtopology().inputs[index].topic, self.id.partition);
        let Head::Record((offset, record)) = partitions.take(topic, partition) else { return Ok(false) };
        self.state.source = Some(Source { topic: topic.clone(), partition, offset, record });
        (self.has_records, self.silence) = (true, (0, 0));
        self.run(|subtopology, state| {
            state.counts.processed += 1;
            subtopology.inputs[index].readers.iter().try_for_each(|read| read(state))
        })?;
        Ok(true)
    }

    /// Fires the wall clock's timers, and advances the stream times of an idle task.
    pub(crate) fn tick(&mut self, tick: Tick, partitions: &mut impl Partitions) -> Result<()> {
        self.recover()?;
        self.run(|subtopology, state| subtopology.wall_clocks.iter().try_for_each(|hook| hook(state, tick.wall)))?;
        let Some(idle_after) = tick.idle_after else { return Ok(()) };
        if !self.topics().all(|topic| matches!(partitions.peek(topic, self.id.partition), Head::End)) {
            self.silence = (0, 0);
            return Ok(());
        }
        let (silent, added) = &mut self.silence;
        *silent = (*silent + tick.elapsed).min(TIME_MAX);
        if *silent < idle_after {
            return Ok(());
        }
        let by = *silent - std::mem::replace(added, *silent);
        self.advance_stream_times(by)
    }

    /// The records to send, in order. Take them after each step and tick.
    pub(crate) fn outputs(&mut self) -> std::vec::Drain<'_, (SinkId, Raw)> {
        self.has_records |= !self.state.outputs.is_empty();
        self.state.outputs.drain(..)
    }

    /// Whether a transaction must commit this task. Stream time alone can wait for the next one: nothing depends on it.
    pub(crate) fn has_work(&self) -> bool {
        self.has_records || !self.state.outputs.is_empty() || self.overlay_bytes() > 0
    }

    pub(crate) fn last_record(&self) -> Option<&(Str, i64)> {
        self.last_record.as_ref()
    }

    pub(crate) fn overlay_bytes(&self) -> usize {
        self.state.stores.values().map(Overlay::bytes).sum()
    }

    pub(crate) fn stores(&self) -> impl Iterator<Item = (&Str, &Overlay)> {
        self.state.stores.iter().map(|(id, overlay)| (&self.graph.stores[id.0].changelog, overlay))
    }

    /// The text for the task's offsets in the open transaction.
    pub(crate) fn metadata(&self) -> String {
        let mut metadata = Metadata::new();
        for (name, variable) in self.subtopology().durable.iter().filter(|(_, it)| self.state.get(**it) >= 0) {
            metadata.raise(name, self.state.get(*variable));
        }
        for (id, overlay) in &self.state.stores {
            metadata.set_changelog_end(self.graph.stores[id.0].name, overlay.least_changelog_end());
        }
        metadata.to_string()
    }

    /// Applies the writes of a committed transaction to the storage. `last_offset` gives its end in a changelog.
    pub(crate) fn commit(&mut self, last_offset: impl Fn(&Str) -> Option<i64>, wall_ms: i64) -> Result<Counts> {
        for (id, overlay) in &mut self.state.stores {
            overlay.commit(last_offset(&self.graph.stores[id.0].changelog), wall_ms)?;
        }
        self.has_records = false;
        Ok(std::mem::take(&mut self.state.counts))
    }

    fn subtopology(&self) -> &Subtopology {
        &self.graph.subtopologies[self.id.subtopology]
    }

    /// The input whose next record is the oldest. It waits for inputs that have records on the broker (KIP-695).
    fn choose(&mut self, partitions: &mut impl Partitions) -> Option<usize> {
        if let [only] = &self.inputs[..] {
            return Some(only.index);
        }
        let mut is_complete = true;
        for input in self.inputs.iter_mut().filter(|input| input.next.is_none()) {
            let source = &self.graph.subtopologies[self.id.subtopology].inputs[input.index];
            match partitions.peek(&source.topic, self.id.partition) {
                Head::Record((_, record)) => {
                    let timestamp = || source.timestamp.as_ref().map_or(record.timestamp, |of| of(&record));
                    // If it panics, the record goes first, and its step reports that.
                    input.next = Some(catch_unwind(AssertUnwindSafe(timestamp)).unwrap_or(-1));
                }
                Head::End => {}
                Head::Pending => is_complete = false,
            }
        }
        let candidates = self.inputs.iter_mut().filter(|input| is_complete && input.next.is_some());
        let oldest = candidates.min_by_key(|input| input.next)?;
        oldest.next = None;
        Some(oldest.index)
    }

    fn recover(&mut self) -> Result<()> {
        if !std::mem::take(&mut self.must_recover) {
            return Ok(());
        }
        self.run(|subtopology, state| subtopology.recoveries.iter().try_for_each(|recover| recover(state)))
    }

    fn advance_stream_times(&mut self, by: i64) -> Result<()> {
        self.run(|subtopology, state| {
            // Read all times first: what one operator sends raises the time of the next.
            let times: Vec<i64> = subtopology.stream_times.iter().map(|(time, _)| state.get(*time)).collect();
            let started = subtopology.stream_times.iter().zip(times).filter(|(_, time)| *time >= 0);
            started.into_iter().try_for_each(|((_, hook), time)| hook(state, (time + by).min(TIME_MAX)))
        })
    }

    /// Runs operators, and names the input record in their errors.
    fn run(&mut self, step: impl FnOnce(&Subtopology, &mut State) -> Result<()>) -> Result<()> {
        let subtopology = &self.graph.subtopologies[self.id.subtopology];
        let result = self.state.atomically(|state| {
            catch_unwind(AssertUnwindSafe(|| step(subtopology, state))).unwrap_or_else(|panic| {
                let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
                Err(Error::Function(format!("a function has panicked: {}", text.unwrap_or("no message"))))
            })
        });
        self.last_record = self.state.source.take().map(|source| (source.topic, source.offset));
        match (result, &self.last_record) {
            (Ok(()), _) => Ok(()),
            (Err(error @ Error::Storage(_)), _) => Err(error),
            (Err(error), Some((topic, offset))) => Err(Error::Record {
                topic: topic.to_string(),
                partition: self.id.partition,
                offset: *offset,
                reason: error.to_string(),
            }),
            (Err(error), None) => {
                let partition = self.id.partition;
                Err(Error::Function(format!(
                    "a timer or a closing window of partition {partition} has failed: {error}"
                )))
            }
        }
    }
}
