//! One subtopology on one partition number: it chooses the next record or timer, and runs the operators.
//!
//! A task is synchronous, and is told the time. Invariant: it takes the least position among its inputs and timers, and
//! waits while that is only a bound. Between two steps its caller may commit.

// The order of steps, and what tasks tell each other about it.
mod position;
mod progress;

// One input partition.
mod lanes;
mod partitioners;
mod reader;
mod silence;
mod source;
mod watermarks;
mod writers;

// What a step changes and reports.
mod late;
mod state;

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use kauri_client::{Bytes, CommittedOffset, Head, Str};

use self::{
    lanes::Queued,
    late::{Advance, describe_ahead, describe_cause, describe_chain},
    partitioners::Placement,
    position::POSITION_HEADER,
    progress::{Holder, Mark, Mover},
    reader::{READ_BYTES, Reader},
    source::Source,
    state::{Cause, Sink},
};
pub(crate) use self::{
    late::{Dropped, Incidents, Lateness},
    partitioners::Partitioners,
    position::Position,
    progress::{CaughtUp, Commits, Ends, OffsetMetadata, Survey, Upstream, check_format},
    source::{event_time, time_limit},
    state::{Call, Deferred, Describe, Output, State, TimerName},
};
use crate::{
    Error, Result, Watermark,
    metrics::Counts,
    record::{DEFAULT_GRACE_MS, Raw},
    store::{Overlay, split_value},
    topology::{Fate, Graph, Input, SinkId, StoreId, StoreSpec, Subtopology, TimerSpec},
};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub(crate) struct TaskId {
    pub(crate) partition: i32,
    /// An index into [`Graph::subtopologies`].
    pub(crate) subtopology: usize,
}

/// A record as a consumer gets it.
pub(crate) struct Fetched {
    pub(crate) offset: i64,
    pub(crate) record: Raw,
}

/// The partitions that tasks read, as a `read_committed` consumer sees them.
pub(crate) trait Partitions {
    fn take(&mut self, topic: &Str, partition: i32) -> Head<Fetched>;
    fn position(&self, topic: &Str, partition: i32) -> Option<i64>;
    fn seek(&mut self, topic: &Str, partition: i32, offset: i64);
}

/// What a task must know of the cluster.
pub(crate) trait Topics {
    /// The partition count of an input or an internal topic.
    fn partitions(&self, topic: &Str) -> i32;
    /// The number of tasks of a subtopology.
    fn tasks(&self, subtopology: usize) -> i32;
    /// The records before this offset are [loaded first](crate::Topic::load_first).
    fn loaded_to(&self, topic: &Str, partition: i32) -> i64;
    /// Whether the previous version of the topology had this changelog too.
    fn is_kept(&self, changelog: &Str) -> bool;
    /// The [`StoreSpec::join_wait`] from which the time in the stores of a join counts. No upgrade changes it.
    fn first_wait(&self, changelog: &Str) -> Option<i64>;
}

/// The clocks and the settings of a task's caller. Times are in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Now {
    /// Since 1970.
    pub(crate) wall: i64,
    /// A clock that never goes back.
    pub(crate) steady: i64,
    /// The wall clock, if it limits event time.
    pub(crate) clock_limit: Option<i64>,
    /// How long a lane must be without records before its time follows that of the others.
    pub(crate) patience: i64,
    /// See [`App::idle_after`](crate::App::idle_after).
    pub(crate) idle_after: Option<i64>,
    /// The memory for the waiting records of each input, in bytes.
    pub(crate) room: usize,
    /// The inputs hold all records up to this time, so nothing waits. Only the test driver can know that.
    pub(crate) complete_until: Option<i64>,
}

/// The records of a source from an offset on, and the largest time that its task has seen.
#[derive(Clone)]
pub(crate) struct Unread {
    pub(crate) topic: Str,
    pub(crate) from: i64,
    pub(crate) seen: i64,
}

/// The offset of one input, as a transaction commits it.
pub(crate) struct InputCommit {
    pub(crate) topic: Str,
    pub(crate) offset: i64,
    pub(crate) metadata: String,
}

/// The task's partition of one input.
struct InputPartition {
    /// An index into [`Subtopology::inputs`].
    index: usize,
    /// The index of this input's first lane among all lanes of the task, when the task started.
    first_lane: usize,
    reader: Reader,
    /// `None` if no state depends on the partitions of its keys.
    placement: Option<Placement>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LaneId {
    /// An index into [`Task::inputs`].
    input: usize,
    lane: usize,
}

/// What may have the least position. At equal positions the earlier variant goes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Next {
    /// An index into [`Subtopology::timers`].
    Timer(usize),
    Record(LaneId),
    /// A lane without a record.
    Bound(LaneId),
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate<'a> {
    position: Cow<'a, Position>,
    next: Next,
}

pub(crate) struct Task {
    graph: Arc<Graph>,
    id: TaskId,
    inputs: Vec<InputPartition>,
    state: State,
    held_by: Holder,
    /// The largest time that was committed as seen, or found at the end of a backlog.
    seen_before: i64,
    /// That of the last commit.
    published: Mark,
    /// The last step has waited for a bound while a record or a timer was there.
    is_waiting: bool,
    /// It has made a step since the last commit.
    has_worked: bool,
    /// When each timer of the wall clock has last fired.
    clocks: Vec<Option<i64>>,
    /// One of those may be due.
    has_ticked: bool,
    /// A codec or function has asked for a retry, so there is no step before the next tick.
    retrying: Option<String>,
    /// See [`Topology::skip`](crate::Topology::skip).
    skipped: Vec<String>,
    /// Since the last commit.
    lateness: Lateness,
    /// The last record that has raised the task's time to its own.
    moved_by: Position,
    /// The newest input record of any task, as of the last survey.
    newest: Option<Mover>,
}

impl Task {
    /// `commits` has the task's topics, with their committed offsets. Call [`Task::start`] next.
    pub(crate) fn new(
        graph: Arc<Graph>,
        id: TaskId,
        topics: &impl Topics,
        stores: Vec<(StoreId, Overlay)>,
        commits: &BTreeMap<Str, Option<CommittedOffset>>,
    ) -> Self {
        let subtopology = &graph.subtopologies[id.subtopology];
        let mut inputs = Vec::<InputPartition>::new();
        for (index, input) in subtopology.inputs.iter().enumerate() {
            // Without state, an input may have fewer partitions than there are tasks.
            let Some(committed) = commits.get(&input.topic).map(Option::as_ref) else { continue };
            inputs.push(InputPartition {
                index,
                first_lane: inputs.iter().map(|earlier| earlier.reader.lanes().count()).sum(),
                reader: Reader::new(&graph, id, input, topics, committed),
                placement: placement(&graph, subtopology, input, topics, OffsetMetadata::of(committed)),
            });
        }
        let sink = |topic| match graph.repartitioner(topic) {
            Some(_) => Sink::Repartition { partitions: topics.partitions(topic) },
            None => Sink::Output { headers: writers::headers(&graph, id, topic, topics) },
        };
        let metadata = || commits.values().map(|committed| OffsetMetadata::of(committed.as_ref()));
        let first = Mark { watermark: Position::LEAST, held_by: Holder::first_of(&graph, id), seen: -1 };
        let mark = metadata().filter_map(Mark::parse).min().unwrap_or(first);
        let first_wait = |store: &StoreId| Some((*store, topics.first_wait(&graph.stores[store.0].changelog)?));
        let mut state = State::new(stores, id.partition, graph.sinks.iter().map(sink).collect());
        state.watermark = mark.watermark.clone();
        state.start_time = metadata().filter_map(|it| it.time("time")).fold(mark.watermark.time, i64::max);
        state.first_waits = subtopology.stores.iter().filter_map(first_wait).collect();
        let last_firing = |name: &str| metadata().filter_map(|it| it.time(name)).max();
        Self {
            clocks: subtopology.clocks.iter().map(|clock| last_firing(&clock.name)).collect(),
            skipped: graph.skipped.clone(),
            graph,
            id,
            inputs,
            state,
            held_by: mark.held_by.clone(),
            seen_before: mark.seen,
            published: mark,
            is_waiting: false,
            has_worked: false,
            has_ticked: true,
            retrying: None,
            lateness: Lateness::default(),
            moved_by: Position::LEAST,
            newest: None,
        }
    }

    /// Returns whether all inputs have a position. The task may run only then.
    pub(crate) fn start(&mut self, log: &impl Partitions) -> bool {
        self.inputs.iter_mut().all(|input| input.reader.start(log))
    }

    /// Processes one record or timer. Returns whether there was one. After an error the same step comes again.
    pub(crate) fn step(&mut self, log: &mut impl Partitions, now: Now) -> Result<bool> {
        if self.retrying.is_some() {
            return Ok(false);
        }
        match self.try_step(log, now) {
            Err(Error::Retry(reason)) => {
                self.retrying = Some(reason);
                Ok(false)
            }
            Err(Error::Function(reason)) => Err(self.failure(reason)),
            result => result,
        }
    }

    /// Lets the next steps fire the timers of the wall clock, and repeat a step that has asked for that.
    pub(crate) fn tick(&mut self) {
        self.has_ticked = true;
        self.retrying = None;
    }

    /// Takes the watermarks of the writers, and raises the time of quiet sources.
    pub(crate) fn observe(&mut self, survey: &Survey, now: Now) {
        let Subtopology { is_ordered: true, component, .. } = *self.subtopology() else { return };
        let newest = self.seen().max(survey.seen(component));
        for input in &mut self.inputs {
            input.reader.observe(survey, newest, now);
        }
        self.newest = survey.newest(component).cloned();
    }

    /// The sources whose unread records may tell quiet partitions to follow further.
    pub(crate) fn unread(&self, room: usize) -> impl Iterator<Item = Unread> {
        self.readers().filter(|_| self.is_waiting).filter_map(move |reader| reader.unread(self.seen(), room))
    }

    /// The applications whose progress the next surveys must have. One may be repeated.
    pub(crate) fn awaited(&self, now: Now) -> impl Iterator<Item = Upstream> {
        self.readers().flat_map(move |reader| {
            let applications = reader.source().into_iter().flat_map(move |source| source.awaited(now));
            applications.map(|app| Upstream { app: app.clone(), topic: reader.topic().clone() })
        })
    }

    /// Notes that one of the sources has a record of this time.
    pub(crate) fn see(&mut self, time: i64) {
        self.seen_before = self.seen_before.max(time);
    }

    pub(crate) fn watermark(&self) -> &Position {
        &self.state.watermark
    }

    /// `None` unless a record or a timer waits for its time.
    pub(crate) fn waits_at(&self) -> Option<Watermark> {
        let Holder { topic, partition, writer } = self.is_waiting.then(|| self.held_by.clone())?;
        Some(Watermark { time: self.watermark().time, topic: topic.to_string(), partition, writer })
    }

    pub(crate) fn retrying(&self) -> Option<&str> {
        self.retrying.as_deref()
    }

    /// Names the record or timer of the last step.
    pub(crate) fn failure(&self, reason: String) -> Error {
        self.state.failure(reason)
    }

    /// Leaves out the step that has just failed. Returns whether that is possible.
    pub(crate) fn skip_failed(&mut self) -> bool {
        let Some(id) = self.state.cause_id().filter(|id| !self.skipped.contains(id)) else { return false };
        self.skipped.push(id);
        true
    }

    /// The records to send, in order. Take them after each step.
    pub(crate) fn outputs(&mut self) -> std::vec::Drain<'_, Output> {
        self.state.outputs.drain(..)
    }

    /// Whether a transaction must commit this task. A watermark alone needs that only if other tasks wait for it.
    pub(crate) fn has_work(&self) -> bool {
        let Subtopology { is_ordered, has_readers, .. } = *self.subtopology();
        self.has_worked
            || self.readers().any(Reader::has_work)
            || is_ordered && self.published.seen != self.seen()
            || has_readers && self.published.watermark != *self.watermark()
    }

    pub(crate) fn overlay_bytes(&self) -> usize {
        self.state.stores.iter().map(|(_, overlay)| overlay.bytes()).sum()
    }

    pub(crate) fn stores(&self) -> impl Iterator<Item = (&Str, &Overlay)> {
        self.state.stores.iter().map(|(id, overlay)| (&self.graph.stores[id.0].changelog, overlay))
    }

    /// Each input, with the least offset that is not processed.
    pub(crate) fn offsets(&self) -> impl Iterator<Item = (&Str, i64)> {
        self.readers().map(|reader| (reader.topic(), reader.lanes().offset()))
    }

    /// The offsets up to the high watermarks of the last survey. Only ordered tasks know those.
    pub(crate) fn lag(&self) -> u64 {
        self.readers().map(Reader::lag).sum()
    }

    /// As [`Task::offsets`], with the metadata to commit.
    pub(crate) fn commits(&mut self) -> Result<Vec<InputCommit>> {
        let mut common = String::new();
        for (id, overlay) in &self.state.stores {
            common += &format!(" {}/changelog={}", self.graph.stores[id.0].name, overlay.least_changelog_end());
        }
        for (clock, last) in self.subtopology().clocks.iter().zip(&self.clocks) {
            common.extend(last.map(|last| format!(" {}={last}", clock.name)));
        }
        if self.subtopology().is_ordered {
            common += &self.mark().words();
            common.extend(self.first_timer()?.map(|timer| format!(" due={}", timer.position.time)));
        }
        let commit = |InputPartition { index, reader, placement, .. }: &InputPartition| {
            let mut metadata = format!("streams={}{common}{}", reader.format(), reader.words(self.state.time()));
            metadata.extend(placement.as_ref().map(Placement::words));
            if self.subtopology().inputs[*index].has_own_partitioner {
                metadata += &Partitioners::NONE.word();
            }
            InputCommit { topic: reader.topic().clone(), offset: reader.lanes().offset(), metadata }
        };
        Ok(self.inputs.iter().map(commit).collect())
    }

    /// Applies the writes of a committed transaction to the storage. `last_offset` gives its end in a changelog.
    pub(crate) fn commit(&mut self, last_offset: impl Fn(&Str) -> Option<i64>, wall_ms: i64) -> Result<Counts> {
        for (id, overlay) in &mut self.state.stores {
            overlay.commit(last_offset(&self.graph.stores[id.0].changelog), wall_ms)?;
        }
        for input in &mut self.inputs {
            input.reader.note_commit();
        }
        self.has_worked = false;
        self.published = self.mark();
        Ok(std::mem::take(&mut self.state.counts))
    }

    /// The late records since the last call. Take them when their transaction may have committed.
    pub(crate) fn take_lateness(&mut self) -> Lateness {
        std::mem::take(&mut self.lateness)
    }

    fn subtopology(&self) -> &Subtopology {
        &self.graph.subtopologies[self.id.subtopology]
    }

    fn readers(&self) -> impl Iterator<Item = &Reader> {
        self.inputs.iter().map(|input| &input.reader)
    }

    /// See [`Mark::seen`].
    fn seen(&self) -> i64 {
        self.readers().filter_map(Reader::source).map(Source::seen).fold(self.seen_before, i64::max)
    }

    fn mark(&self) -> Mark {
        Mark { watermark: self.watermark().clone(), held_by: self.held_by.clone(), seen: self.seen() }
    }

    fn try_step(&mut self, log: &mut impl Partitions, now: Now) -> Result<bool> {
        if self.has_ticked && self.fire_clock(now.wall)? {
            return Ok(true);
        }
        self.is_waiting = false;
        if !self.waits(now) {
            // Complete input is read whole, so that the least position is among the queued records.
            let bytes = if now.complete_until.is_some() { now.room } else { now.room.min(READ_BYTES) };
            self.read_ahead(|reader| !reader.lanes().has_records(), log, bytes, now)?;
        }
        // The bound at which the last read found no record. If it comes up again, the task must wait.
        let mut exhausted = None;
        loop {
            let Some(Candidate { position, next }) = self.least(now)? else {
                let complete = now.complete_until.filter(|_| self.subtopology().is_ordered).unwrap_or(-1);
                self.state.watermark.raise(&Position::new(complete, 0, 0, 0));
                return Ok(false);
            };
            match next {
                Next::Record(lane) => return self.process(lane).map(|()| true),
                Next::Timer(timer) => {
                    let position = position.into_owned();
                    return self.fire(timer, &position).map(|()| true);
                }
                Next::Bound(lane) if exhausted.as_ref() == Some(&*position) => {
                    return self.wait_for(lane).map(|()| false);
                }
                Next::Bound(lane) => {
                    let bound = position.into_owned();
                    self.state.watermark.raise(&bound);
                    // Reading ahead tells quiet partitions how far they may follow.
                    let has_read = self.read_for(lane, log, now)? || self.read_ahead(|_| true, log, now.room, now)?;
                    // Without a record the loop still looks once more, because markers may have moved the bound.
                    exhausted = (!has_read).then_some(bound);
                }
            }
        }
    }

    /// Whether a lane without a record holds the task back.
    fn waits(&self, now: Now) -> bool {
        self.subtopology().is_ordered && now.complete_until.is_none()
    }

    fn first_timer(&mut self) -> Result<Option<Candidate<'static>>> {
        let mut first = None;
        for (index, timer) in self.graph.subtopologies[self.id.subtopology].timers.iter().enumerate() {
            let Some((time, _)) = self.state.store(timer.store).first(timer.tag)? else { continue };
            let position = Position::new(time.saturating_add(timer.delay), timer.rank, self.id.partition, 0);
            keep_least(&mut first, Candidate { position: Cow::Owned(position), next: Next::Timer(index) });
        }
        Ok(first)
    }

    /// What comes next.
    fn least(&mut self, now: Now) -> Result<Option<Candidate<'_>>> {
        let timers_until = now.complete_until.unwrap_or(i64::MAX);
        let mut least = self.first_timer()?.filter(|timer| timer.position.time <= timers_until);
        let waits = self.waits(now);
        for (input, reader) in self.readers().enumerate() {
            for lane in 0..reader.lanes().count() {
                let id = LaneId { input, lane };
                if let Some(Queued { position, .. }) = reader.lanes().head(lane) {
                    keep_least(&mut least, Candidate { position: Cow::Borrowed(position), next: Next::Record(id) });
                } else if waits && let Some(position) = reader.bound(lane) {
                    keep_least(&mut least, Candidate { position, next: Next::Bound(id) });
                }
            }
        }
        Ok(least)
    }

    /// Reads for the lane that the task waits for. Returns whether that may let it go on.
    fn read_for(&mut self, LaneId { input, lane }: LaneId, log: &mut impl Partitions, now: Now) -> Result<bool> {
        let InputPartition { index, reader, .. } = &mut self.inputs[input];
        reader.read_for(lane, &self.graph.subtopologies[self.id.subtopology].inputs[*index], log, now)
    }

    /// Fills the queues of the chosen inputs with this many bytes each. Returns whether it has read.
    fn read_ahead(
        &mut self,
        is_chosen: impl Fn(&Reader) -> bool,
        log: &mut impl Partitions,
        bytes: usize,
        now: Now,
    ) -> Result<bool> {
        let specs = &self.graph.subtopologies[self.id.subtopology].inputs;
        let mut has_read = false;
        for InputPartition { index, reader, .. } in self.inputs.iter_mut().filter(|input| is_chosen(&input.reader)) {
            has_read |= reader.read_ahead(&specs[*index], log, bytes, now)?;
        }
        Ok(has_read)
    }

    fn wait_for(&mut self, LaneId { input, lane }: LaneId) -> Result<()> {
        self.held_by = self.inputs[input].reader.holder(lane, &self.graph);
        self.is_waiting = self.first_timer()?.is_some() || self.readers().any(|reader| reader.lanes().has_records());
        Ok(())
    }

    fn process(&mut self, id @ LaneId { input, lane }: LaneId) -> Result<()> {
        let InputPartition { index, first_lane, reader, placement } = &mut self.inputs[input];
        let Subtopology { inputs, is_ordered, .. } = &self.graph.subtopologies[self.id.subtopology];
        let spec = &inputs[*index];
        let Queued { position, own_time, is_moved, offset, record } = reader.pop(lane);
        let is_behind = *is_ordered && position < self.state.watermark;
        // Behind a repartition, the record that has moved the time of this one may have gone to another task.
        let has_own_time = if reader.source().is_some() { own_time } else { record.timestamp } == position.time;
        if has_own_time && position.time > self.moved_by.time {
            self.moved_by.raise(&position);
        }
        self.state.watermark.raise(&position);
        // What is loaded first has no time to be behind of.
        let is_straggler = *is_ordered && position.time >= 0 && (is_moved || own_time < self.state.time());
        let placed = match placement.as_mut().zip(record.key.as_ref()) {
            Some((placement, key)) => placement.check(key, spec, self.id.partition, offset),
            None => Ok(()),
        };
        let dead_letters = self.graph.dead_letters.filter(|_| !spec.is_essential);
        self.state.cause = Some(Cause::Record { topic: spec.topic.clone(), offset, record });
        let result = run(&mut self.state, dead_letters, &self.skipped, |state, fate| {
            state.counts.processed += 1;
            state.step.lane = *first_lane + lane;
            state.step.is_behind = is_behind;
            state.step.is_straggler = is_straggler;
            match (fate, &placed) {
                (Fate::Skipped, _) => Ok(()),
                (Fate::Processed, Err(misplaced)) => Err(misplaced.clone()),
                (Fate::Processed, Ok(())) => run_branches(state, spec, *is_ordered),
            }
        });
        self.has_worked = true;
        if result.is_err() {
            reader.unpop(lane, Queued { position, own_time, is_moved, offset, record: self.state.input().clone() });
            return result;
        }
        reader.note_processed(lane, &position, own_time);
        self.note_lateness(Some(id), &position);
        self.note_time_ahead();
        Ok(())
    }

    fn fire(&mut self, timer: usize, position: &Position) -> Result<()> {
        let TimerSpec { store, tag, rank, describe, fire, .. } =
            &self.graph.subtopologies[self.id.subtopology].timers[timer];
        let overlay = self.state.store(*store);
        let (_, key) = overlay.first(tag)?.expect("only a timer that has an entry is chosen");
        let key = key.to_vec();
        let value = overlay.get(&key)?.ok_or_else(|| Error::of_storage("an entry has vanished".into()))?;
        // The watermark has the number of the next timer, if the last one had the same time and rank.
        self.state.watermark.raise(position);
        let letter_key = key.get(describe(&key).key).map(Bytes::copy_from_slice);
        let letter_value = split_value(&value).ok().and_then(|(bytes, _)| Some(value.slice_ref(bytes?)));
        self.state.cause = Some(Cause::Timer {
            store: self.graph.stores[store.0].name,
            entry: key.clone(),
            what: *describe,
            record: Raw::new(letter_key, letter_value, -1),
        });
        run(&mut self.state, self.graph.dead_letters, &self.skipped, |state, fate| {
            state.step.is_behind = state.watermark.rank != *rank;
            state.store(*store).put(key.clone(), None);
            fire(state, &key, &value, fate)
        })?;
        if self.state.watermark.rank == *rank {
            self.state.watermark.offset += 1;
        }
        self.has_worked = true;
        self.note_lateness(None, position);
        Ok(())
    }

    /// Fires one timer of the wall clock, if one is due.
    fn fire_clock(&mut self, wall: i64) -> Result<bool> {
        for (clock, last) in self.graph.subtopologies[self.id.subtopology].clocks.iter().zip(&mut self.clocks) {
            // The first interval must commit, or restarts could keep the timer from ever firing.
            self.has_worked |= last.is_none();
            if last.get_or_insert(wall).div_euclid(clock.interval) >= wall.div_euclid(clock.interval) {
                continue;
            }
            self.state.cause = Some(Cause::Clock { store: clock.store });
            run(&mut self.state, self.graph.dead_letters, &[], |state, fate| {
                // It has no position of its own.
                state.step.is_behind = true;
                if fate == Fate::Skipped { Ok(()) } else { (clock.fire)(state, wall) }
            })?;
            *last = Some(wall);
            self.has_worked |= !self.state.outputs.is_empty() || self.overlay_bytes() > 0;
            self.note_lateness(None, &Position::LEAST);
            return Ok(true);
        }
        self.has_ticked = false;
        Ok(false)
    }

    /// Describes what the last step has dropped or may have got wrong.
    fn note_lateness(&mut self, lane: Option<LaneId>, position: &Position) {
        if self.state.step.dropped.is_none() && self.state.step.doubtful.is_none() {
            return;
        }
        let mut lateness = self.take_lateness();
        let time = self.state.time();
        let writer = lane.and_then(|id| self.inputs[id.input].reader.source()?.writer_of(id.lane));
        let cause = || describe_cause(self.state.origin(), position.origin(&self.graph), writer);
        let chain = || {
            let sources = self.readers().filter_map(Reader::source);
            describe_chain(sources.flat_map(Source::all_applications).collect())
        };
        if let Some(dropped) = self.state.step.dropped {
            lateness
                .dropped
                .add(dropped.behind_ms(time), || dropped.describe(&cause(), time, self.advance()) + &chain());
        }
        if let Some(store) = self.state.step.doubtful {
            lateness.doubtful.add(0, || {
                format!(
                    "{} has reached the table {store} out of order. `sort_by_time` waits for such records.{}",
                    cause(),
                    chain()
                )
            });
        }
        self.lateness = lateness;
    }

    /// Describes the last step's record if its Kafka timestamp has kept time far behind its event time.
    fn note_time_ahead(&mut self) {
        let Some(event_time) = self.state.step.event_time else { return };
        let kafka_timestamp = self.state.input().timestamp;
        // Clocks that differ by less only make final results a little later.
        let least = event_time - DEFAULT_GRACE_MS;
        if !(0..least).contains(&kafka_timestamp) || !self.state.is_ahead(least) {
            return;
        }
        let component = self.subtopology().component;
        if self.graph.subtopologies.iter().any(|it| it.component == component && !it.timers.is_empty()) {
            let cause = || describe_cause(self.state.origin(), None, None);
            self.lateness
                .ahead
                .add(event_time - kafka_timestamp, || describe_ahead(&cause(), event_time, kafka_timestamp));
        }
    }

    fn advance(&self) -> Advance {
        let time = self.state.time();
        // A quiet partition follows to one millisecond after that record.
        if let Some(origin) = self.moved_by.origin(&self.graph).filter(|_| self.moved_by.time + 1 >= time) {
            return Advance::By(Mover { time, origin });
        }
        let newest_of = |it: &Reader| Some(it.source()?.newest()?.in_partition(it.topic(), self.id.partition));
        let newest = self.readers().filter_map(newest_of).chain(self.newest.clone()).max_by_key(|it| it.time);
        newest.map_or(Advance::Unknown, Advance::Towards)
    }
}

fn keep_least<'a>(least: &mut Option<Candidate<'a>>, candidate: Candidate<'a>) {
    if least.as_ref().is_none_or(|least| candidate < *least) {
        *least = Some(candidate);
    }
}

/// The check of an input's keys, if state depends on their partitions.
fn placement(
    graph: &Graph,
    subtopology: &Subtopology,
    input: &Input,
    topics: &impl Topics,
    metadata: OffsetMetadata<'_>,
) -> Option<Placement> {
    let usual = input.partitioners?;
    // A store whose repartition was removed has its keys where that has put them.
    let was_repartitioned = |store: &StoreId| {
        let StoreSpec { name, changelog, sources, .. } = &graph.stores[store.0];
        let is_new_here = metadata.is_from_task() && metadata.changelog_end(name).is_none();
        is_new_here && sources.contains(&input.topic) && topics.is_kept(changelog)
    };
    let allowed = if subtopology.stores.iter().any(was_repartitioned) { Partitioners::JAVA } else { usual };
    Some(Placement::new(allowed, topics.partitions(&input.topic), metadata))
}

/// Passes the step's record to each branch that reads its topic. It has one position, so those with state must agree on
/// its time.
fn run_branches(state: &mut State, input: &Input, is_ordered: bool) -> Result<()> {
    // A deletion in a table has no event time.
    let must_agree = is_ordered && state.input().value.is_some();
    let mut last = None;
    for branch in &input.branches {
        if let Some(time) = (branch.read)(state)?.filter(|_| must_agree && branch.has_state)
            && let Some(other) = last.replace(time).filter(|other| *other != time)
        {
            return Err(Error::Config(format!(
                "topic {} is read twice, and one record has the times {other} and {time}, but only one can order it; \
                 give both readers the same Topic::timestamp_by, or move one to another application",
                input.topic
            )));
        }
    }
    state.step.event_time = last;
    Ok(())
}

/// Runs one step. It is skipped instead if the topology names it, or if it fails and becomes a dead letter.
fn run(
    state: &mut State,
    dead_letters: Option<SinkId>,
    skipped: &[String],
    step: impl Fn(&mut State, Fate) -> Result<()>,
) -> Result<()> {
    if !skipped.is_empty() && state.cause_id().is_some_and(|id| skipped.contains(&id)) {
        return state.atomically(|state| step(state, Fate::Skipped).map(|()| state.skip("the topology names it")));
    }
    match (state.atomically(|state| step(state, Fate::Processed)), dead_letters) {
        (Err(Error::Function(reason)), Some(sink)) => {
            state.atomically(|state| step(state, Fate::Skipped).map(|()| state.send_dead_letter(sink, &reason)))
        }
        (result, _) => result,
    }
}
