//! One subtopology on one partition number: it chooses the next record or timer, and runs the operators.
//!
//! A task is synchronous, and is told the time. Invariant: it takes the least position among its inputs and timers, and
//! waits while that is only a bound. Between two steps its caller may commit.

mod lanes;
mod partitioners;
mod position;
mod progress;
mod source;
mod state;

use std::{borrow::Cow, collections::BTreeMap, fmt::Write, sync::Arc};

use kauri_client::{Bytes, CommittedOffset, Head, Str};

use self::{
    lanes::{Lanes, raise},
    progress::{FORMAT, Mark},
    source::Source,
    state::Cause,
};
pub(crate) use self::{
    partitioners::Partitioners,
    position::{POSITION_HEADER, Position},
    progress::{Survey, Words, check_format},
    source::event_time,
    state::{Call, Deferred, Describe, Output, State},
};
use crate::{
    Error, Result, Watermark,
    metrics::Counts,
    record::Raw,
    store::{Overlay, split_value},
    topology::{Graph, SinkId, StoreId, StoreSpec, Subtopology},
};

/// A task that need not wait reads this many bytes of a source at a time, so that they stay in the processor's cache.
const READ_BYTES: usize = 32 << 10;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub(crate) struct TaskId {
    pub(crate) partition: i32,
    /// An index into [`Graph::subtopologies`].
    pub(crate) subtopology: usize,
}

/// The partitions that tasks read, as a `read_committed` consumer sees them. Records come with their offsets.
pub(crate) trait Partitions {
    fn take(&mut self, topic: &Str, partition: i32) -> Head<(i64, Raw)>;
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
}

/// The clocks and the settings of a task's caller. Times are in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Now {
    /// Since 1970.
    pub(crate) wall: i64,
    /// A clock that never goes back.
    pub(crate) steady: i64,
    /// The wall clock, if event times are compared with it.
    pub(crate) clock_limit: Option<i64>,
    /// See [`App::patience`](crate::App::patience).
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

/// A record that waits for its step.
struct Queued {
    position: Position,
    /// Its time if its partition had never been raised.
    own_time: i64,
    /// A deletion without an event time has moved its partition past it.
    is_passed: bool,
    offset: i64,
    record: Raw,
    /// Why its time is malformed.
    problem: Option<Box<str>>,
}

struct Input {
    /// An index into [`Subtopology::inputs`].
    index: usize,
    reader: Reader,
    committed: Option<i64>,
    /// The high watermark of the last survey, or 0.
    end: i64,
    /// The partitioners that explain all keys so far, with the topic's partition count, if state depends on that.
    placement: Option<(Partitioners, i32)>,
    /// The id of the schema of those keys, if they have one.
    key_schema: Option<u32>,
}

enum Reader {
    Source(Box<Source>),
    Lanes(Lanes),
}

impl Reader {
    fn offset(&self) -> i64 {
        match self {
            Self::Source(source) => source.offset(),
            Self::Lanes(lanes) => lanes.offset(),
        }
    }
}

/// What has the least position. At equal positions the earlier variant goes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Next {
    /// An index into [`Subtopology::timers`].
    Timer(usize),
    /// An index into [`Task::inputs`], and the lane.
    Record(usize, usize),
    Bound(usize, usize),
}

pub(crate) struct Task {
    graph: Arc<Graph>,
    id: TaskId,
    inputs: Vec<Input>,
    state: State,
    /// See [`Mark`].
    held_by: (Str, i32),
    seen: i64,
    /// The watermark and `seen` of the last commit.
    published: (Position, i64),
    /// The last step has waited for a bound while a record or a timer was there.
    is_waiting: bool,
    /// It has read a record or made a step since the last commit.
    has_worked: bool,
    /// When each timer of the wall clock has last fired, and whether one may be due.
    clocks: Vec<Option<i64>>,
    has_ticked: bool,
    /// A codec or function has asked for a retry, so there is no step before the next tick.
    retrying: Option<String>,
    /// See [`Topology::skip`](crate::Topology::skip).
    skipped: Vec<String>,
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
        let mut inputs = Vec::new();
        for (index, input) in subtopology.inputs.iter().enumerate() {
            let Some(committed) = commits.get(&input.topic) else { continue };
            let (words, committed) = (Words::of(committed.as_ref()), committed.as_ref().map(|it| it.offset));
            let reader = match graph.repartitioner(&input.topic).map(|writer| topics.tasks(writer)) {
                Some(writers) => {
                    Reader::Lanes(Lanes::new(&input.topic, id.partition, writers, committed.unwrap_or(0), words))
                }
                None => {
                    let loaded_to = topics.loaded_to(&input.topic, id.partition);
                    Reader::Source(Source::new(input, id.partition, loaded_to, words).into())
                }
            };
            // A store whose repartition was removed has its keys where that has put them.
            let was_repartitioned = |(id, _): &(StoreId, _)| {
                let StoreSpec { name, changelog, sources, .. } = &graph.stores[id.0];
                let is_new_here = words.is_from_task() && words.changelog_end(name).is_none();
                is_new_here && sources.contains(&input.topic) && topics.is_kept(changelog)
            };
            let allowed = |all| if stores.iter().any(was_repartitioned) { Partitioners::JAVA } else { all };
            let placement =
                input.partitioners.map(allowed).map(|all| (all.left_by(words), topics.partitions(&input.topic)));
            let key_schema = words.get("key-schema").and_then(|id| id.parse().ok());
            inputs.push(Input { index, reader, committed, end: 0, placement, key_schema });
        }
        let words = || commits.values().map(|committed| Words::of(committed.as_ref()));
        let count = |sink| graph.repartitioner(sink).map_or(0, |_| topics.partitions(sink));
        let mut state = State::new(stores, id.partition, graph.sinks.iter().map(count).collect());
        let held_by = (graph.first_source(id.subtopology).clone(), id.partition);
        let first = Mark { watermark: Position::LEAST, held_by, seen: -1 };
        let Mark { watermark, held_by, seen } = words().filter_map(Mark::parse).min().unwrap_or(first);
        state.watermark = watermark.clone();
        state.start_time = words().filter_map(|words| words.time("time")).fold(watermark.time, i64::max);
        let last_firing = |name: &str| words().filter_map(|words| words.time(name)).max();
        Self {
            clocks: subtopology.clocks.iter().map(|clock| last_firing(&clock.name)).collect(),
            skipped: graph.skipped.clone(),
            graph,
            id,
            inputs,
            state,
            held_by,
            seen,
            published: (watermark, seen),
            is_waiting: false,
            has_worked: false,
            has_ticked: true,
            retrying: None,
        }
    }

    /// Returns whether all inputs have a position. The task may run only then.
    pub(crate) fn start(&mut self, log: &impl Partitions) -> bool {
        for input in &mut self.inputs {
            let topic = &self.graph.subtopologies[self.id.subtopology].inputs[input.index].topic;
            match (&mut input.reader, log.position(topic, self.id.partition)) {
                (Reader::Source(source), Some(offset)) => source.start_at(offset),
                (Reader::Lanes(lanes), Some(offset)) => lanes.start_at(offset),
                (_, None) => return false,
            }
        }
        true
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
        (self.has_ticked, self.retrying) = (true, None);
    }

    /// Takes the watermarks of the writers, and raises the time of quiet sources.
    pub(crate) fn observe(&mut self, survey: &Survey, now: Now) {
        let subtopology = &self.graph.subtopologies[self.id.subtopology];
        let newest = self.seen.max(survey.seen.get(&subtopology.component).copied().unwrap_or(-1));
        for input in self.inputs.iter_mut().filter(|_| subtopology.is_ordered) {
            let topic = &subtopology.inputs[input.index].topic;
            let Some(&end) = survey.ends.get(&(topic.clone(), self.id.partition)) else { continue };
            input.end = end;
            match &mut input.reader {
                Reader::Source(source) => source.follow(end, survey.began, newest, now),
                Reader::Lanes(lanes) => {
                    let subtopology = self.graph.repartitioner(topic).expect("a repartition topic has a writer");
                    lanes.observe(end, |partition| survey.marks.get(&TaskId { partition, subtopology }));
                }
            }
        }
    }

    /// The sources whose unread records may tell quiet partitions to follow further.
    pub(crate) fn unread(&self, room: usize) -> impl Iterator<Item = Unread> {
        self.inputs.iter().filter_map(move |input| match &input.reader {
            Reader::Source(source) if self.is_waiting && source.is_full(room) && source.seen() >= self.seen => {
                Some(Unread { topic: self.topic(input).clone(), from: source.unread_from(), seen: self.seen })
            }
            _ => None,
        })
    }

    /// Notes that one of the sources has a record of this time.
    pub(crate) fn see(&mut self, time: i64) {
        self.seen = self.seen.max(time);
    }

    pub(crate) fn watermark(&self) -> &Position {
        &self.state.watermark
    }

    /// `None` unless a record or a timer waits for its time.
    pub(crate) fn waits_at(&self) -> Option<Watermark> {
        let (time, (topic, partition)) = (self.watermark().time, &self.held_by);
        self.is_waiting.then(|| Watermark { time, topic: topic.to_string(), partition: *partition })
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
        self.state.cause_id().filter(|id| !self.skipped.contains(id)).map(|id| self.skipped.push(id)).is_some()
    }

    /// The records to send, in order. Take them after each step.
    pub(crate) fn outputs(&mut self) -> std::vec::Drain<'_, Output> {
        self.state.outputs.drain(..)
    }

    /// Whether a transaction must commit this task. A watermark alone needs that only if other tasks wait for it.
    pub(crate) fn has_work(&self) -> bool {
        let Subtopology { is_ordered, has_readers, .. } = *self.subtopology();
        self.has_worked
            || self.inputs.iter().any(|input| input.committed != Some(input.reader.offset()))
            || is_ordered && (self.published.1 != self.seen || has_readers && self.published.0 != *self.watermark())
    }

    pub(crate) fn overlay_bytes(&self) -> usize {
        self.state.stores.iter().map(|(_, overlay)| overlay.bytes()).sum()
    }

    pub(crate) fn stores(&self) -> impl Iterator<Item = (&Str, &Overlay)> {
        self.state.stores.iter().map(|(id, overlay)| (&self.graph.stores[id.0].changelog, overlay))
    }

    /// Each input, with the least offset that is not processed.
    pub(crate) fn offsets(&self) -> impl Iterator<Item = (&Str, i64)> {
        self.inputs.iter().map(|input| (self.topic(input), input.reader.offset()))
    }

    /// The offsets up to the high watermarks of the last survey. Only ordered tasks know those.
    pub(crate) fn lag(&self) -> u64 {
        self.inputs.iter().map(|input| u64::try_from(input.end - input.reader.offset()).unwrap_or(0)).sum()
    }

    /// As [`Task::offsets`], with the metadata to commit.
    pub(crate) fn commits(&self) -> impl Iterator<Item = (&Str, i64, String)> {
        let mut common = format!("streams={FORMAT}");
        let mut add = |name: &str, suffix, number| write!(common, " {name}{suffix}={number}").expect("a string grows");
        for (id, overlay) in &self.state.stores {
            add(self.graph.stores[id.0].name, "/changelog", overlay.least_changelog_end());
        }
        for (clock, last) in self.subtopology().clocks.iter().zip(&self.clocks) {
            last.iter().for_each(|last| add(&clock.name, "", *last));
        }
        if self.subtopology().is_ordered {
            common +=
                &Mark { watermark: self.watermark().clone(), held_by: self.held_by.clone(), seen: self.seen }.words();
        }
        self.inputs.iter().map(move |input| {
            let mut words = common.clone();
            match &input.reader {
                Reader::Source(source) => source.write_words(&mut words),
                Reader::Lanes(lanes) => lanes.write_words(&mut words),
            }
            let own = self.subtopology().inputs[input.index].has_own_partitioner.then_some(Partitioners::NONE);
            words.extend(input.placement.map(|(left, _)| left).or(own).map(Partitioners::word));
            words.extend(input.key_schema.map(|id| format!(" key-schema={id}")));
            (self.topic(input), input.reader.offset(), words)
        })
    }

    /// Applies the writes of a committed transaction to the storage. `last_offset` gives its end in a changelog.
    pub(crate) fn commit(&mut self, last_offset: impl Fn(&Str) -> Option<i64>, wall_ms: i64) -> Result<Counts> {
        for (id, overlay) in &mut self.state.stores {
            overlay.commit(last_offset(&self.graph.stores[id.0].changelog), wall_ms)?;
        }
        self.inputs.iter_mut().for_each(|input| input.committed = Some(input.reader.offset()));
        (self.has_worked, self.published) = (false, (self.watermark().clone(), self.seen));
        Ok(std::mem::take(&mut self.state.counts))
    }

    fn subtopology(&self) -> &Subtopology {
        &self.graph.subtopologies[self.id.subtopology]
    }

    fn topic(&self, input: &Input) -> &Str {
        &self.subtopology().inputs[input.index].topic
    }

    fn try_step(&mut self, log: &mut impl Partitions, now: Now) -> Result<bool> {
        if self.has_ticked && self.fire_clock(now.wall)? {
            return Ok(true);
        }
        let waits = self.subtopology().is_ordered && now.complete_until.is_none();
        if !waits {
            self.read_ahead(log, now, false)?;
        }
        loop {
            let (least, has_more) = self.least(waits, now.complete_until.unwrap_or(i64::MAX))?;
            self.is_waiting = false;
            match least {
                None => {
                    let complete = now.complete_until.filter(|_| self.subtopology().is_ordered).unwrap_or(-1);
                    raise(&mut self.state.watermark, &Position::new(complete, 0, 0, 0));
                    return Ok(false);
                }
                Some((position, Next::Timer(timer))) => return self.fire(timer, &position).map(|()| true),
                Some((_, Next::Record(input, lane))) => return self.process(input, lane).map(|()| true),
                Some((bound, Next::Bound(input, lane))) => {
                    raise(&mut self.state.watermark, &bound);
                    // Reading ahead tells quiet partitions how far they may follow.
                    if !self.read_for(input, lane, log, now)? && !self.read_ahead(log, now, true)? {
                        self.note_holder(input, lane);
                        self.is_waiting = has_more;
                        // Markers may have moved the bound.
                        if self.least(true, i64::MAX)?.0.is_none_or(|(again, _)| again == bound) {
                            return Ok(false);
                        }
                    }
                }
            }
        }
    }

    /// What comes next, and whether there is any record or timer. The position of a record is left out.
    fn least(&mut self, waits: bool, timers_until: i64) -> Result<(Option<(Position, Next)>, bool)> {
        let (mut least, mut has_more) = (None::<(Cow<'_, Position>, Next)>, false);
        let mut offer = |position, next| {
            let (is_bound, offered) = (matches!(next, Next::Bound(..)), (position, next));
            has_more |= !is_bound;
            if (waits || !is_bound) && least.as_ref().is_none_or(|least| offered < *least) {
                least = Some(offered);
            }
        };
        for (index, timer) in self.graph.subtopologies[self.id.subtopology].timers.iter().enumerate() {
            let due = self.state.store(timer.store).first(timer.tag)?.map(|(time, _)| time.saturating_add(timer.delay));
            if let Some(due) = due.filter(|due| *due <= timers_until) {
                offer(Cow::Owned(Position::new(due, timer.rank, self.id.partition, 0)), Next::Timer(index));
            }
        }
        for (index, input) in self.inputs.iter().enumerate() {
            match &input.reader {
                Reader::Source(source) => match source.head() {
                    Some(head) => offer(Cow::Borrowed(&head.position), Next::Record(index, 0)),
                    None => offer(Cow::Owned(source.bound()), Next::Bound(index, 0)),
                },
                Reader::Lanes(lanes) => {
                    for (lane, (position, is_bound)) in lanes.heads().enumerate() {
                        let next = if is_bound { Next::Bound(index, lane) } else { Next::Record(index, lane) };
                        offer(Cow::Borrowed(position), next);
                    }
                }
            }
        }
        let owned = |(position, next): (Cow<'_, Position>, Next)| match next {
            Next::Record(..) => (Position::LEAST, next),
            Next::Timer(_) | Next::Bound(..) => (position.into_owned(), next),
        };
        Ok((least.map(owned), has_more))
    }

    /// Reads for the input that the task waits for. Returns whether that may let it go on.
    fn read_for(&mut self, input: usize, lane: usize, log: &mut impl Partitions, now: Now) -> Result<bool> {
        let Input { index, reader, .. } = &mut self.inputs[input];
        let spec = &self.graph.subtopologies[self.id.subtopology].inputs[*index];
        let log = &mut Watched { log, has_read: &mut self.has_worked };
        match reader {
            Reader::Lanes(lanes) => lanes.read_for(lane, log, now.room),
            Reader::Source(source) => {
                let has_read = source.read(spec, log, now.room.min(READ_BYTES), now)?;
                self.seen = self.seen.max(source.seen());
                Ok(has_read)
            }
        }
    }

    /// Fills all queues, or without `is_eager` only those of inputs that have no record. Returns whether it has read.
    fn read_ahead(&mut self, log: &mut impl Partitions, now: Now, is_eager: bool) -> Result<bool> {
        let (mut has_read, log) = (false, &mut Watched { log, has_read: &mut self.has_worked });
        let room = if is_eager || now.complete_until.is_some() { now.room } else { now.room.min(READ_BYTES) };
        for Input { index, reader, .. } in &mut self.inputs {
            match reader {
                Reader::Lanes(lanes) if is_eager || lanes.heads().all(|(_, is_bound)| is_bound) => {
                    has_read |= lanes.read_ahead(log, room)?;
                }
                Reader::Source(source) if is_eager || source.head().is_none() => {
                    let spec = &self.graph.subtopologies[self.id.subtopology].inputs[*index];
                    has_read |= source.read(spec, log, room, now)?;
                    self.seen = self.seen.max(source.seen());
                }
                Reader::Lanes(_) | Reader::Source(_) => {}
            }
        }
        Ok(has_read)
    }

    fn note_holder(&mut self, input: usize, lane: usize) {
        let topic = self.topic(&self.inputs[input]);
        self.held_by = match (&self.inputs[input].reader, self.graph.repartitioner(topic)) {
            (Reader::Lanes(lanes), Some(writer)) => {
                lanes.held_by(lane).cloned().unwrap_or_else(|| (self.graph.first_source(writer).clone(), lane as i32))
            }
            _ => (topic.clone(), self.id.partition),
        };
    }

    fn process(&mut self, input: usize, lane: usize) -> Result<()> {
        let Input { index, reader, placement, key_schema, .. } = &mut self.inputs[input];
        let subtopology = &self.graph.subtopologies[self.id.subtopology];
        let (spec, partition) = (&subtopology.inputs[*index], self.id.partition);
        let Queued { position, own_time, is_passed, offset, record, problem } = match reader {
            Reader::Source(source) => source.pop(),
            Reader::Lanes(lanes) => lanes.pop(lane),
        };
        let is_moved = position.time >= 0 && (is_passed || own_time < position.time.max(self.state.time()));
        raise(&mut self.state.watermark, &position);
        let key = record.key.as_ref().filter(|_| spec.has_key_schemas && placement.is_some_and(|(_, count)| count > 1));
        let id = key.and_then(|key| key.strip_prefix(&[0])?.first_chunk().copied()).map(u32::from_be_bytes);
        let has_other_schema = id.is_some_and(|id| id > 0 && *key_schema.get_or_insert(id) != id);
        let keyed = placement.as_mut().zip(record.key.as_ref());
        let is_misplaced = keyed.is_some_and(|((left, count), key)| {
            let normal = spec.normal_key.as_ref().and_then(|normal_key| normal_key(key));
            !left.narrow(normal.as_ref().unwrap_or(key), partition, *count)
        });
        let dead_letters = self.graph.dead_letters.filter(|_| !spec.is_essential);
        self.state.cause = Some(Cause::Record { topic: spec.topic.clone(), offset, record });
        let result = run(&mut self.state, dead_letters, &self.skipped, |state, is_skipped| {
            state.counts.processed += 1;
            state.counts.stragglers += u64::from(is_moved && subtopology.is_ordered);
            match (is_misplaced, &problem) {
                _ if is_skipped => Ok(()),
                _ if has_other_schema => Err(Partitioners::other_schema(spec, partition, offset)),
                (true, _) => Err(Partitioners::misplaced(spec, partition, offset)),
                (false, Some(problem)) => (spec.on_malformed)(state, problem),
                (false, None) => run_readers(state, spec, subtopology.is_ordered),
            }
        });
        self.has_worked = true;
        match (reader, result.is_ok()) {
            (Reader::Source(source), true) => source.note_processed(own_time),
            (Reader::Lanes(_), true) => {}
            (reader, false) => {
                let head =
                    Queued { position, own_time, is_passed, offset, record: self.state.input().clone(), problem };
                match reader {
                    Reader::Source(source) => source.unpop(head),
                    Reader::Lanes(lanes) => lanes.unpop(lane, head),
                }
            }
        }
        result
    }

    fn fire(&mut self, timer: usize, position: &Position) -> Result<()> {
        let timer = &self.graph.subtopologies[self.id.subtopology].timers[timer];
        let overlay = self.state.store(timer.store);
        let key = overlay.first(timer.tag)?.expect("only a timer that has an entry is chosen").1.to_vec();
        let value = overlay.get(&key)?.ok_or_else(|| Error::of_storage("an entry has vanished".into()))?;
        // The watermark has the number of the next timer, if the last one had the same time and rank.
        raise(&mut self.state.watermark, position);
        let letter_key = key.get((timer.describe)(&key).1).map(Bytes::copy_from_slice);
        let letter_value = split_value(&value).ok().and_then(|(bytes, _)| Some(value.slice_ref(bytes?)));
        self.state.cause = Some(Cause::Timer {
            store: self.graph.stores[timer.store.0].name,
            entry: key.clone(),
            what: timer.describe,
            record: Raw::new(letter_key, letter_value, -1),
        });
        run(&mut self.state, self.graph.dead_letters, &self.skipped, |state, is_skipped| {
            state.store(timer.store).put(key.clone(), None);
            (timer.fire)(state, &key, &value, is_skipped)
        })?;
        if self.state.watermark.rank == timer.rank {
            self.state.watermark.offset += 1;
        }
        self.has_worked = true;
        Ok(())
    }

    /// Fires one timer of the wall clock, if one is due.
    fn fire_clock(&mut self, wall: i64) -> Result<bool> {
        for (clock, last) in self.graph.subtopologies[self.id.subtopology].clocks.iter().zip(&mut self.clocks) {
            self.has_worked |= last.is_none();
            if last.get_or_insert(wall).div_euclid(clock.interval) < wall.div_euclid(clock.interval) {
                self.state.cause = Some(Cause::Clock { store: clock.store });
                let fire = |state: &mut State, is_skipped| if is_skipped { Ok(()) } else { (clock.fire)(state, wall) };
                run(&mut self.state, self.graph.dead_letters, &[], fire)?;
                *last = Some(wall);
                self.has_worked |= !self.state.outputs.is_empty() || self.overlay_bytes() > 0;
                return Ok(true);
            }
        }
        self.has_ticked = false;
        Ok(false)
    }
}

/// Passes the step's record to each reader of its topic. It has one position, so those with state must agree on its time.
fn run_readers(state: &mut State, input: &crate::topology::Input, is_ordered: bool) -> Result<()> {
    // A deletion in a table has no event time.
    let (must_agree, mut last) = (is_ordered && state.input().value.is_some(), None);
    for (read, has_state) in &input.readers {
        if let Some(time) = read(state)?.filter(|_| must_agree && *has_state)
            && let Some(other) = last.replace(time).filter(|other| *other != time)
        {
            return Err(Error::Config(format!(
                "topic {} is read twice, and one record has the times {other} and {time}, but only one can order it; \
                 give both readers the same Topic::timestamp_by, or move one to another application",
                input.topic
            )));
        }
    }
    Ok(())
}

/// Runs one step. If it is to be skipped, or fails under a rule, `step` gets `true` and must only remove its cause.
fn run(
    state: &mut State,
    dead_letters: Option<SinkId>,
    skipped: &[String],
    step: impl Fn(&mut State, bool) -> Result<()>,
) -> Result<()> {
    if !skipped.is_empty() && state.cause_id().is_some_and(|id| skipped.contains(&id)) {
        return state.atomically(|state| step(state, true).map(|()| state.skip("the topology names it")));
    }
    match (state.atomically(|state| step(state, false)), dead_letters) {
        (Err(Error::Function(reason)), Some(sink)) => {
            state.atomically(|state| step(state, true).map(|()| state.send_dead_letter(sink, &reason)))
        }
        (result, _) => result,
    }
}

/// Notes that a record was taken: the subscription then adds its partition to the transaction, so the task must commit.
struct Watched<'a, P> {
    log: &'a mut P,
    has_read: &'a mut bool,
}

impl<P: Partitions> Partitions for Watched<'_, P> {
    fn take(&mut self, topic: &Str, partition: i32) -> Head<(i64, Raw)> {
        let head = self.log.take(topic, partition);
        *self.has_read |= matches!(head, Head::Record(_));
        head
    }

    fn position(&self, topic: &Str, partition: i32) -> Option<i64> {
        self.log.position(topic, partition)
    }

    fn seek(&mut self, topic: &Str, partition: i32, offset: i64) {
        self.log.seek(topic, partition, offset);
    }
}
