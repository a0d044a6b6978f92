//! A running mirror. Each source leader has a *lane*, which fetches its partitions while it imports their last chunks.
//!
//! Invariant: a partition has one owner, which is a job or a queue. A lane holds two fetches at most, which bounds the
//! memory. A partition that fails leaves its lane with nothing buffered, so that it holds back no other.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use futures_util::{
    FutureExt, StreamExt,
    future::{LocalBoxFuture, join},
    stream::FuturesUnordered,
};
use kauri_client::sans_io::{Monotonic, RawAdmin};
use kauri_protocol::wire::{Str, Uuid};

use super::{
    Mirror, Pair, Report,
    delay::{Delay, KnownTopics, Progress},
    offsets::GroupPairs,
    partition_label,
    survey::{Memory, Survey},
};
use crate::{
    Chunk, Ends, Position, Reader, Result, Security, Stop, Topic, TopicPartition, Writer,
    link::{LeaderState, RETRY_PAUSE},
    source::PARTITION_BYTES_MAX,
};

/// How often topics, configurations, group offsets and ACLs are copied.
const SURVEY_INTERVAL: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How long a fetch waits for records.
const FETCH_WAIT: Duration = Duration::from_millis(500);
/// The lanes share this many bytes for their fetches, and each has a minimum.
const FETCH_BYTES: usize = 16 << 20;
const LANE_BYTES_MIN: usize = 1 << 20;
/// A lane pauses after a fetch of fewer bytes. That trades some lag for far fewer requests and Raft entries.
const SMALL_FETCH_BYTES: usize = 256 << 10;
const SMALL_FETCH_PAUSE: Duration = Duration::from_millis(20);
/// A partition that fails for a shorter time causes no warning: leaders change in normal operation.
const WARNING_DELAY: Duration = Duration::from_secs(10);

/// What a running mirror tells its owner.
#[derive(Debug)]
pub enum Event<'a> {
    /// A sentence for the operator. It is repeated only after its cause has gone and come back.
    Warning(&'a str),
    /// Once a second: the bytes that were imported since the start, and the partitions by their name at the source.
    Progress { bytes: u64, partitions: &'a BTreeMap<TopicPartition, PartitionProgress> },
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionProgress {
    /// The position of the copy, as of the last response.
    pub copy: Position,
    pub source: Ends,
    pub stop: Option<Stop>,
    /// Since when every attempt fails, and the last failure.
    pub failure: Option<(Monotonic, String)>,
}

impl PartitionProgress {
    /// Whether the source does not let the login read it. It is retried, but only an operator can end that.
    pub(super) fn is_denied(&self) -> bool {
        let denial = kauri_protocol::error::ErrorCode::TopicAuthorizationFailed;
        self.failure.as_ref().is_some_and(|(_, failure)| *failure == format!("the source: {denial}"))
    }

    /// The offsets that the source has and the copy lacks.
    pub fn lag(&self) -> i64 {
        self.source.lag_of(self.copy.end)
    }
}

struct Partition {
    /// That of its [`Followed`] topic.
    generation: u64,
    reader: Reader,
    writer: Writer,
    /// Fetched, and to be imported in the lane's next step.
    chunk: Option<Chunk>,
    /// The last step imported a chunk, or found nothing to import.
    has_succeeded: bool,
}

/// A topic whose partitions are being copied.
struct Followed {
    /// Tells its partitions from those of an earlier topic or mirror of the same name.
    generation: u64,
    topic: Arc<Topic>,
    mirror_id: Uuid,
    partitions: i32,
    /// In a position topic, the offset up to which each partition may be copied.
    released: BTreeMap<i32, i64>,
}

/// The generation and the last stable offset of partitions of position topics.
type StableEnds = Vec<(TopicPartition, u64, i64)>;

enum Done {
    Survey(Memory<Pair>, Result<Survey>),
    Settings(Memory<Security>, Vec<String>),
    Groups(Delay<GroupPairs>, Vec<String>),
    Positions(Delay<StableEnds>, Result<Option<StableEnds>>),
    Opening(Vec<Partition>),
    Step { node: i32, partitions: Vec<Partition>, bytes: u64 },
    Tick,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Topics,
    Settings,
    Groups,
    Positions,
    Partitions,
}

struct Run<'a, F> {
    mirror: &'a Mirror,
    on_progress: F,
    jobs: FuturesUnordered<LocalBoxFuture<'a, Done>>,
    followed: BTreeMap<Str, Followed>,
    generations: u64,
    known: Rc<KnownTopics>,
    progress: &'a Progress,
    bytes: u64,
    /// Partitions that wait to be opened, and whether a job is opening others.
    lost: Vec<Partition>,
    is_opening: bool,
    /// Partitions of position topics whose next batch waits for the copies of other topics.
    delayed: Vec<Partition>,
    /// By source leader: the partitions that wait for the lane's next step, and whether a step is under way.
    lanes: BTreeMap<i32, (Vec<Partition>, bool)>,
    /// The current warnings.
    warned: BTreeMap<Subject, BTreeSet<String>>,
}

impl Mirror {
    /// Copies until all selected topics are promoted. Outages are retried for ever, and a partition that must
    /// [stop](Stop) does so alone. The future may be dropped at any time.
    ///
    /// # Errors
    /// Only before the first change: [`Error::Conflicts`](crate::Error::Conflicts), or a refused login or request.
    pub async fn run(&self, mut on_progress: impl FnMut(Event<'_>)) -> Result<()> {
        self.run_boxed(&mut on_progress).await
    }

    fn run_boxed<'a>(&'a self, on_progress: &'a mut dyn FnMut(Event<'_>)) -> LocalBoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let progress = Progress::default();
            let mut run = Run {
                mirror: self,
                on_progress,
                jobs: FuturesUnordered::new(),
                followed: BTreeMap::new(),
                generations: 0,
                known: Rc::default(),
                progress: &progress,
                delayed: Vec::new(),
                bytes: 0,
                lost: Vec::new(),
                is_opening: false,
                lanes: BTreeMap::new(),
                warned: BTreeMap::new(),
            };
            while let Err(error) = self.check().await {
                if !error.is_retriable() {
                    return Err(error);
                }
                run.warn(Subject::Topics, [error.to_string()]);
                self.source.admin().sleep(PROGRESS_INTERVAL).await;
            }
            run.run().await
        })
    }

    /// Looks up the leaders and the position of each partition, on both sides.
    async fn open(&self, mut partitions: Vec<Partition>) -> Done {
        if partitions.iter().any(|it| it.reader.link.has_failed() || it.writer.link.has_failed()) {
            self.source.admin().sleep(RETRY_PAUSE).await;
        }
        self.destination.try_open(partitions.iter_mut().map(|it| &mut it.writer).collect()).await;
        partitions.iter_mut().for_each(|it| it.reader.seek(it.writer.position()));
        // Also where the destination has failed, so that the lag stays current.
        self.source.try_open(partitions.iter_mut().map(|it| &mut it.reader).collect()).await;
        // A full disk refuses batches, and takes this chunk. So the source's retention can make room here.
        partitions.iter_mut().for_each(|it| it.chunk = it.reader.trim());
        Done::Opening(partitions)
    }

    /// Imports the chunks of a lane, and meanwhile fetches the next ones.
    async fn step(&self, node: i32, mut partitions: Vec<Partition>, bytes_max: usize) -> Done {
        let (mut readers, mut writes, mut fetched_bytes) = (Vec::new(), Vec::new(), 0);
        // Delayed partitions only import.
        partitions.sort_by_key(|it| it.reader.is_delayed);
        for Partition { reader, writer, chunk, .. } in &mut partitions {
            readers.extend(Some(reader).filter(|it| !it.is_delayed));
            fetched_bytes += chunk.as_ref().map_or(0, Chunk::bytes);
            writes.extend(chunk.as_ref().map(|chunk| (writer, Some(chunk))));
        }
        let fetch = async {
            if readers.is_empty() {
                return Vec::new();
            }
            if fetched_bytes < SMALL_FETCH_BYTES {
                self.source.admin().sleep(SMALL_FETCH_PAUSE).await;
            }
            self.source.fetch(node, readers, FETCH_WAIT.min(self.source.admin().time_limit() / 2), bytes_max).await
        };
        let (fetched, ()) = join(fetch, self.destination.import(writes)).await;
        let mut bytes = 0;
        for (partition, next) in partitions.iter_mut().zip(fetched.into_iter().chain(std::iter::repeat(None))) {
            partition.has_succeeded = next.is_none() || partition.chunk.is_some();
            let Some(sent) = std::mem::replace(&mut partition.chunk, next) else { continue };
            if partition.writer.link.node().is_some() && partition.writer.position().end == sent.after.end {
                bytes += sent.bytes() as u64;
            } else {
                // The import failed, or another mirror was ahead.
                partition.chunk = None;
                partition.reader.seek(partition.writer.position());
            }
        }
        // Partitions that got batches go last, so that a busy one cannot use up every fetch.
        partitions.sort_by_key(|it| it.chunk.as_ref().is_some_and(|chunk| !chunk.batches.is_empty()));
        Done::Step { node, partitions, bytes }
    }
}

impl<'a, F: FnMut(Event<'_>)> Run<'a, F> {
    async fn run(mut self) -> Result<()> {
        self.start_survey(Duration::ZERO, Memory::NEW);
        self.start_settings(Duration::ZERO, Memory::NEW);
        self.start(PROGRESS_INTERVAL, async { Done::Tick });
        // These jobs begin at a tick, with the topics that are known by then.
        let (mut due_groups, mut due_positions) = (Some((self.now(), Delay::NEW)), Some(Delay::NEW));
        loop {
            match self.jobs.next().await.expect("a survey is always under way") {
                Done::Survey(_, Ok(survey)) if survey.is_finished => return Ok(()),
                Done::Survey(_, Err(error)) if error.is_closed() => return Err(error),
                Done::Survey(memory, result) => {
                    match result {
                        Ok(survey) => self.follow(survey),
                        Err(error) => self.warn(Subject::Topics, [error.to_string()]),
                    }
                    self.start_survey(SURVEY_INTERVAL, memory);
                }
                Done::Settings(memory, warnings) => {
                    self.warn(Subject::Settings, warnings);
                    self.start_settings(SURVEY_INTERVAL, memory);
                }
                Done::Positions(delay, released) => {
                    let warning = delay.warning("position topics", self.progress, self.mirror.source.admin());
                    self.warn(Subject::Positions, released.as_ref().err().map(ToString::to_string).or(warning));
                    self.release(released.ok().flatten().unwrap_or_default());
                    due_positions = Some(delay);
                }
                Done::Groups(delay, warnings) => {
                    self.warn(Subject::Groups, warnings);
                    due_groups = Some((self.now() + (SURVEY_INTERVAL - PROGRESS_INTERVAL), delay));
                }
                Done::Opening(partitions) => {
                    self.is_opening = false;
                    partitions.into_iter().for_each(|partition| self.route(partition));
                }
                Done::Step { node, partitions, bytes } => {
                    self.bytes += bytes;
                    self.lanes.get_mut(&node).expect("a leader's lane is not removed while its step runs").1 = false;
                    partitions.into_iter().for_each(|partition| self.route(partition));
                }
                Done::Tick => {
                    if let Some((_, delay)) = due_groups.take_if(|(at, _)| *at <= self.now()) {
                        self.start_groups(delay);
                    }
                    if let Some(delay) = due_positions.take_if(|_| !self.delayed.is_empty()) {
                        self.start_positions(delay);
                    }
                    self.report();
                    self.start(PROGRESS_INTERVAL, async { Done::Tick });
                }
            }
            self.start_waiting();
        }
    }

    fn now(&self) -> Monotonic {
        self.mirror.source.admin().now().monotonic
    }

    fn start(&self, delay: Duration, job: impl Future<Output = Done> + 'a) {
        let clock = self.mirror.source.admin();
        self.jobs.push(clock.sleep(delay).then(|()| job).boxed_local());
    }

    fn start_survey(&self, delay: Duration, mut memory: Memory<Pair>) {
        let mirror = self.mirror;
        self.start(delay, async move {
            let result = mirror.survey(&mut memory).await;
            Done::Survey(memory, result)
        });
    }

    fn start_settings(&self, delay: Duration, mut memory: Memory<Security>) {
        let mirror = self.mirror;
        self.start(delay, async move {
            let reports = [mirror.survey_security(&mut memory).await, mirror.copy_group_configs(false).await];
            Done::Settings(memory, reports.map(Report::sentences).concat())
        });
    }

    fn start_groups(&self, mut delay: Delay<GroupPairs>) {
        let (mirror, known, progress) = (self.mirror, Rc::clone(&self.known), self.progress);
        self.start(Duration::ZERO, async move {
            let report = mirror.survey_offsets(&known, progress, &mut delay).await;
            Done::Groups(delay, Report::sentences(report))
        });
    }

    fn start_positions(&self, mut delay: Delay<StableEnds>) {
        let (mirror, known, progress) = (self.mirror, Rc::clone(&self.known), self.progress);
        // Use last stable offsets: an open transaction may store a position before it writes the records.
        let ends = self.delayed.iter().map(|Partition { generation, reader, .. }| {
            ((reader.topic().name.clone(), reader.partition()), *generation, reader.ends().stable)
        });
        let ends: StableEnds = ends.collect();
        self.start(Duration::ZERO, async move {
            let released = match mirror.current_ends(&known, |topic| !mirror.holds_positions(topic)).await {
                Ok(readers) => Ok(delay.release(ends, &readers, progress, mirror.source.admin()).await),
                Err(error) => Err(error),
            };
            Done::Positions(delay, released)
        });
    }

    /// Lets position topics go on up to these ends.
    fn release(&mut self, ends: StableEnds) {
        for ((topic, partition), generation, end) in ends {
            if let Some(followed) = self.followed.get_mut(&topic).filter(|it| it.generation == generation) {
                followed.released.insert(partition, end);
            }
        }
        std::mem::take(&mut self.delayed).into_iter().for_each(|partition| self.route(partition));
    }

    fn start_waiting(&mut self) {
        if !self.is_opening && !self.lost.is_empty() {
            self.is_opening = true;
            self.jobs.push(self.mirror.open(std::mem::take(&mut self.lost)).boxed_local());
        }
        self.lanes.retain(|_, (waiting, is_busy)| *is_busy || !waiting.is_empty());
        let bytes_max = (FETCH_BYTES / self.lanes.len().max(1)).clamp(LANE_BYTES_MIN, 2 * PARTITION_BYTES_MAX);
        for (node, (waiting, is_busy)) in &mut self.lanes {
            if !std::mem::replace(is_busy, true) {
                self.jobs.push(self.mirror.step(*node, std::mem::take(waiting), bytes_max).boxed_local());
            }
        }
    }

    /// Begins to copy new partitions, and forgets those of topics that are promoted, replaced or gone.
    fn follow(&mut self, survey: Survey) {
        self.followed.retain(|name, followed| {
            survey.mirrors.get(name).is_some_and(|(_, mirror)| mirror.topic_id == followed.mirror_id)
        });
        let copied = survey.mirrors.iter().map(|(name, (topic, _))| (name.clone(), Arc::clone(topic))).collect();
        let left_out = survey.names.into_iter().filter(|name| !survey.mirrors.contains_key(name)).collect();
        self.known = Rc::new(KnownTopics { copied, left_out });
        self.progress.borrow_mut().retain(|(name, _), _| self.followed.contains_key(name));
        for (name, (topic, mirror)) in survey.mirrors {
            self.generations += 1;
            let (generation, mirror_id) = (self.generations, mirror.topic_id);
            let new =
                Followed { generation, topic: Arc::clone(&topic), mirror_id, partitions: 0, released: BTreeMap::new() };
            let followed = self.followed.entry(name).or_insert(new);
            for partition in followed.partitions..topic.partitions.min(mirror.partitions) {
                let reader = self.mirror.source.reader(&topic, partition, Position::default());
                let (generation, writer) = (followed.generation, Writer::new(&mirror, partition));
                self.lost.push(Partition { generation, reader, writer, chunk: None, has_succeeded: false });
                followed.partitions = partition + 1;
            }
            followed.topic = topic;
        }
        for topic in survey.diverged {
            let progress = PartitionProgress { stop: Some(Stop::replaced()), ..PartitionProgress::default() };
            self.progress
                .borrow_mut()
                .extend((0..topic.partitions).map(|index| ((topic.name.clone(), index), progress.clone())));
        }
        self.warn(Subject::Topics, survey.warnings);
    }

    /// Notes the state of a partition, and gives it to its next owner.
    fn route(&mut self, mut partition: Partition) {
        let has_succeeded = std::mem::take(&mut partition.has_succeeded);
        let Partition { generation, reader, writer, .. } = &mut partition;
        let name = reader.topic().name.clone();
        let Some(followed) = self.followed.get(&name).filter(|it| it.generation == *generation) else { return };
        reader.update(&followed.topic);
        let released = followed.released.get(&reader.partition()).copied().unwrap_or(0);
        let released = if self.mirror.holds_positions(&followed.topic) { released } else { i64::MAX };
        reader.is_delayed &= std::mem::replace(&mut reader.delayed_from, released) == released;
        let (now, mut all) = (self.now(), self.progress.borrow_mut());
        let progress = all.entry((name, reader.partition())).or_default();
        (progress.copy, progress.source) = (writer.position(), reader.ends());
        match (&writer.link, &reader.link) {
            (LeaderState::Stopped(stop), _) | (_, LeaderState::Stopped(stop)) => {
                (progress.stop, progress.failure) = (Some(stop.clone()), None);
            }
            (LeaderState::Leader { .. }, &LeaderState::Leader { node, .. }) => {
                progress.failure.take_if(|_| has_succeeded);
                if let Some(lost) = reader.take_deleted_before_copy() {
                    let (label, first, last) = (partition_label(reader), lost.start, lost.end - 1);
                    let warning =
                        format!("{label}: the source deleted offsets {first} to {last} before they were copied");
                    (self.on_progress)(Event::Warning(&warning));
                }
                if partition.reader.is_delayed && partition.chunk.is_none() {
                    self.delayed.push(partition);
                } else {
                    self.lanes.entry(node).or_default().0.push(partition);
                }
            }
            (LeaderState::Lost(failure), _) | (_, LeaderState::Lost(failure)) => {
                let side = if writer.link.is_lost() { "destination" } else { "source" };
                let since = progress.failure.take().map_or(now, |(since, _)| since);
                progress.failure = (!failure.is_empty()).then(|| (since, format!("the {side}: {failure}")));
                self.lost.push(partition);
            }
        }
    }

    fn report(&mut self) {
        let (now, progress) = (self.now(), self.progress.borrow());
        let warnings = progress.iter().filter_map(|((topic, partition), it)| match (&it.stop, &it.failure) {
            (Some(Stop::Promoted), _) => None,
            (Some(stop), _) => Some(format!("partition {partition} of topic {topic} has stopped: {stop}")),
            _ if it.is_denied() => Some(format!(
                "topic {topic} is not copied, and offsets and position topics do not wait for it: give the login Read \
                 on it at the source, or leave it out of --topics"
            )),
            // Without the partition, so that an outage causes one warning for each topic.
            (_, Some((since, failure))) if now.since(*since) >= WARNING_DELAY => {
                Some(format!("topic {topic} is not copied at present, and is retried: {failure}"))
            }
            _ => None,
        });
        self.warn(Subject::Partitions, warnings.collect::<Vec<_>>());
        (self.on_progress)(Event::Progress { bytes: self.bytes, partitions: &progress });
    }

    /// Replaces the current warnings about a subject, and tells the new ones.
    fn warn(&mut self, subject: Subject, warnings: impl IntoIterator<Item = String>) {
        let before = self.warned.insert(subject, warnings.into_iter().collect()).unwrap_or_default();
        self.warned[&subject].difference(&before).for_each(|warning| (self.on_progress)(Event::Warning(warning)));
    }
}
