//! A consumer that gets its partitions from a consumer group and commits its offsets there.
//!
//! Owns the membership and the commits, and assigns partitions to a [`Consumer`]. Invariant: a partition is released
//! only after the application has finished its records and rebalance events and, with automatic commits, after they are
//! committed. So every record is processed at least once, by one member at a time, if the application stays within
//! `processing_time_max`.

mod assignor;
mod classic;
mod commits;
mod config;
mod coordinator;
mod heartbeats;
mod membership;
mod protocol;
mod starts;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use kauri_protocol::{
    error::ErrorCode,
    wire::{Str, Uuid},
};

pub use self::{
    assignor::{Assignor, CustomAssignor, Member},
    commits::{CommitError, CommitId, Position},
    config::{CommitMode, GroupConfig, GroupProtocol},
    starts::CommittedOffset,
};
pub(crate) use self::{
    commits::commit_topics,
    coordinator::Coordinator,
    heartbeats::Heartbeats,
    protocol::{decode_assignment_up_to, decode_topics},
    starts::{fetch_request, fetched_offsets},
};
use self::{
    commits::{Commits, MemberStatus},
    membership::{Change, Membership},
    protocol::TopicPartition,
    starts::OffsetFetcher,
};
use crate::{
    cluster::ClusterConfig,
    connection::RequestError,
    consumer::{ConsumedBatch, ConsumedRecord, Consumer, ConsumerConfig, Head, PartitionError, Read, Start},
    io::{Effects, Input, Monotonic, Now},
};

/// How long the final commit may delay the release of partitions.
const LAST_COMMIT_MAX: Duration = Duration::from_secs(10);
/// The time limit for closing. If it passes, the group removes the member only when its session expires.
const CLOSE_MAX: Duration = Duration::from_secs(15);

/// A generation that makes a transactional commit fail.
pub(crate) const INVALID_GENERATION: i32 = i32::MAX;

/// A fatal error of a group consumer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
    /// Another process has the same [instance id](crate::Subscribe::instance_id).
    #[error("another process runs as the same static member")]
    Fenced,
    /// The broker returned an error code that is not retried.
    #[error("the group rejected this member: {0}")]
    Refused(ErrorCode),
    /// As `Refused`, with the broker's explanation.
    #[error("the group rejected this member: {} ({}): {message}", .error.name(), .error.code())]
    RefusedWithMessage {
        /// The error code of Kafka's protocol.
        error: ErrorCode,
        /// The broker's explanation, for people.
        message: Str,
    },
    /// The request cannot succeed with this broker and these settings, so it is not retried.
    #[error(transparent)]
    Unsendable(#[from] RequestError),
    /// This member cannot use the group's assignor, or cannot decode its assignment.
    #[error("the group's members use incompatible protocols: {0}")]
    Incompatible(String),
}

impl GroupError {
    pub(crate) fn refused(error: ErrorCode, message: Option<&Str>) -> Self {
        let message = message.filter(|message| !message.is_empty());
        message.map_or(Self::Refused(error), |message| Self::RefusedWithMessage { error, message: message.detached() })
    }
}

/// A change of this member's partitions, each given as topic and index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rebalance {
    /// This member now owns these partitions.
    Assigned(BTreeSet<(Str, i32)>),
    /// These partitions are moving and yield no more records. Finish their records, and commit if commits are manual.
    /// The rebalance waits until the application requests the next record or event.
    Revoking(BTreeSet<(Str, i32)>),
    /// The group has removed this member. Other members may already read these partitions from the last commit.
    Lost(BTreeSet<(Str, i32)>),
}

/// Identifies a group member in a transactional offset commit, which fails if it has missed a rebalance (KIP-447).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupMetadata {
    /// Kafka's `group.id`.
    pub group: Str,
    /// The id under which the coordinator knows the member.
    pub member_id: Str,
    /// Set for a static member.
    pub instance_id: Option<Str>,
    /// The group's generation, or the member's epoch with [`GroupProtocol::Consumer`].
    pub generation: i32,
}

impl GroupMetadata {
    /// For a consumer that assigns partitions itself. Only the transactional id fences it.
    pub fn without_member(group: &str) -> Self {
        Self { group: group.into(), member_id: Str::default(), instance_id: None, generation: -1 }
    }
}

/// Partitions that are being revoked.
#[derive(Debug)]
struct Release {
    partitions: BTreeMap<TopicPartition, RevokedPartition>,
    stage: Stage,
}

#[derive(Clone, Copy, Debug)]
struct RevokedPartition {
    topic_id: Uuid,
    /// `None` if the start offset is not known yet.
    position: Option<i64>,
    committed: Option<i64>,
}

impl RevokedPartition {
    fn uncommitted(self) -> Option<Position> {
        let offset = self.position.filter(|position| self.committed != Some(*position))?;
        Some(Position { topic_id: self.topic_id, offset })
    }
}

/// A partition that starts again after [`GroupConsumer::rewind`].
#[derive(Clone, Copy, Debug)]
struct Rewound {
    /// The start offset if nothing is committed; `None` if it was not found yet.
    first: Option<Position>,
    is_paused: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// The application has not seen the revocation.
    Unreported,
    /// The application has seen the revocation and is finishing its records.
    Reported,
    /// The application has finished.
    Returned,
    /// Waiting for all commits up to this one.
    Committing(CommitId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lifecycle {
    Active,
    /// The application has exceeded `processing_time_max`.
    Stalled,
    Closing {
        /// The deadline for closing; the next `poll` sets it.
        until: Option<Monotonic>,
    },
    Closed,
    Failed,
}

/// A member of a consumer group, without I/O.
#[derive(Debug)]
pub struct GroupConsumer {
    config: GroupConfig,
    consumer: Consumer,
    coordinator: Coordinator,
    membership: Membership,
    commits: Commits,
    starts: OffsetFetcher,
    /// The partitions being read, with their committed offsets if known.
    reading: BTreeMap<TopicPartition, Option<i64>>,
    /// The committed offset of each partition in `reading` when it was assigned or rewound.
    started_at: BTreeMap<TopicPartition, CommittedOffset>,
    /// Assigned partitions whose committed offsets are being fetched.
    starting: BTreeSet<TopicPartition>,
    rewound: BTreeMap<TopicPartition, Rewound>,
    /// Partitions that have begun again in a new topic and returned no record of it, with the id of the deleted topic.
    recreated: BTreeMap<TopicPartition, Uuid>,
    release: Option<Release>,
    rebalances: VecDeque<Rebalance>,
    /// The first offset in each partition that the application may still be processing.
    in_progress: Vec<(TopicPartition, i64)>,
    /// The consumer was closed while the application held records, so these are not committed.
    has_abandoned: bool,
    /// The member id and generation at the time when the last record was returned.
    generation_at_last_record: GroupMetadata,
    /// Since when the application has had records or events to process.
    busy_since: Option<Monotonic>,
    commit_at: Monotonic,
    lifecycle: Lifecycle,
    error: Option<GroupError>,
    polled: Now,
    changed: bool,
}

impl GroupConsumer {
    /// Starts without connections or metadata. Nothing is sent before the first `poll`.
    pub fn new(cluster: ClusterConfig, consumer: ConsumerConfig, config: GroupConfig) -> Self {
        assert!(!config.assignors.is_empty(), "GroupConfig::assignors must not be empty");
        assert!(config.protocol_conflict().is_none(), "the group protocol must support all settings");
        let membership = Membership::new(&config, consumer.rack.as_deref());
        let starts = OffsetFetcher::new(consumer.read_committed);
        let mut consumer = Consumer::new(cluster, consumer);
        consumer.subscribe(&config.topics);
        Self {
            consumer,
            coordinator: Coordinator::new(config.group.clone()),
            membership,
            commits: Commits::default(),
            starts,
            generation_at_last_record: GroupMetadata::without_member(&config.group),
            reading: BTreeMap::new(),
            started_at: BTreeMap::new(),
            starting: BTreeSet::new(),
            rewound: BTreeMap::new(),
            recreated: BTreeMap::new(),
            release: None,
            rebalances: VecDeque::new(),
            in_progress: Vec::new(),
            has_abandoned: false,
            busy_since: None,
            commit_at: Monotonic::default(),
            lifecycle: Lifecycle::Active,
            error: None,
            polled: Now::default(),
            changed: true,
            config,
        }
    }

    /// The settings that are in effect.
    pub fn config(&self) -> &GroupConfig {
        &self.config
    }

    /// The underlying consumer, for positions, high watermarks and failures.
    pub fn consumer(&self) -> &Consumer {
        &self.consumer
    }

    /// Only for offset searches and changes to partitions that are assigned already.
    pub(crate) fn consumer_mut(&mut self) -> &mut Consumer {
        &mut self.consumer
    }

    /// The partitions that this member currently reads.
    pub fn assignment(&self) -> impl Iterator<Item = (&Str, i32)> {
        self.reading.keys().map(|(topic, partition)| (topic, *partition))
    }

    /// The member's id and its generation or epoch, as long as it is a member.
    pub fn membership(&self) -> Option<(&Str, i32)> {
        self.membership.identity().map(|identity| (&identity.member_id, identity.generation))
    }

    /// The member id and generation as of the last returned record, for committing its offset in a transaction.
    pub fn group_metadata(&self) -> &GroupMetadata {
        &self.generation_at_last_record
    }

    /// Returns to the committed offsets of these partitions, after an aborted transaction. They are reported as
    /// [`Rebalance::Assigned`] again. A partition without a committed offset starts at the given offset.
    pub fn rewind(&mut self, firsts: impl IntoIterator<Item = ((Str, i32), Position)>) {
        self.restart(firsts.into_iter().map(|(partition, first)| (partition, Some(first))));
    }

    /// As [`GroupConsumer::rewind`], for all partitions. One without a committed offset keeps its position.
    pub(crate) fn rewind_all(&mut self) {
        let position = |partition: &TopicPartition| (partition.clone(), self.position(partition));
        self.restart(self.reading.keys().map(position).collect::<Vec<_>>());
    }

    fn restart(&mut self, firsts: impl IntoIterator<Item = (TopicPartition, Option<Position>)>) {
        for (partition, first) in firsts {
            if self.reading.remove(&partition).is_some() || self.starting.contains(&partition) {
                // The partition is reported again once it has started.
                self.rebalances.retain_mut(|rebalance| match rebalance {
                    Rebalance::Assigned(partitions) => !(partitions.remove(&partition) && partitions.is_empty()),
                    Rebalance::Revoking(_) | Rebalance::Lost(_) => true,
                });
                let is_paused = self.consumer.is_paused(&partition.0, partition.1);
                self.consumer.unassign(&partition.0, partition.1);
                self.starting.insert(partition.clone());
                self.rewound.insert(partition, Rewound { first, is_paused });
            }
        }
        self.starts.cancel();
        self.in_progress.clear();
        self.changed = true;
    }

    /// Whether a partition is assigned, and the application has not been told yet.
    pub(crate) fn is_starting(&self, partition: &TopicPartition) -> bool {
        let reports = |it: &Rebalance| matches!(it, Rebalance::Assigned(partitions) if partitions.contains(partition));
        self.starting.contains(partition) || self.rebalances.iter().any(reports)
    }

    /// The last known committed offset of an assigned partition.
    pub fn committed(&self, topic: &str, partition: i32) -> Option<i64> {
        self.reading.get(&(Str::from(topic), partition)).copied().flatten()
    }

    /// What was committed when a partition was last reported as assigned. The outer `None`: it is not assigned.
    pub(crate) fn started_at(&self, partition: &TopicPartition) -> Option<Option<&CommittedOffset>> {
        self.reading.contains_key(partition).then(|| self.started_at.get(partition))
    }

    /// The position of a partition, for a transaction to commit with [`GroupConsumer::group_metadata`]. `None` if the
    /// position is unknown, or if another member may have owned the partition since the application last looked.
    pub(crate) fn position_to_commit(&mut self, partition: &TopicPartition) -> Option<Position> {
        self.note_generation();
        self.position(partition).filter(|_| !self.has_lost())
    }

    fn position(&self, partition: &TopicPartition) -> Option<Position> {
        let offset = self
            .held(partition)
            .map_or_else(|| self.consumer.position(&partition.0, partition.1), |held| held.position)?;
        Some(Position { topic_id: self.topic_id(partition), offset })
    }

    fn held(&self, partition: &TopicPartition) -> Option<&RevokedPartition> {
        self.release.as_ref()?.partitions.get(partition)
    }

    fn topic_id(&self, partition: &TopicPartition) -> Uuid {
        self.held(partition).map_or_else(|| self.consumer.topic_id(partition), |held| held.topic_id)
    }

    /// Whether the partition is known to be in another topic now. Brokers that take commits only by name cannot tell.
    pub(crate) fn is_recreated(&self, partition: &TopicPartition, topic_id: Uuid) -> bool {
        topic_id != Uuid::ZERO && ![Uuid::ZERO, topic_id].contains(&self.topic_id(partition))
    }

    /// Why the last request to the coordinator failed, for error messages.
    pub fn last_failure(&self) -> Option<&str> {
        self.coordinator.last_failure().or_else(|| self.membership.last_failure())
    }

    /// Reads these topics from now on.
    pub fn subscribe<'a>(&mut self, topics: impl IntoIterator<Item = &'a str>) {
        self.config.topics = topics.into_iter().map(Str::from).collect();
        self.consumer.subscribe(&self.config.topics);
        self.membership.subscribe(&self.config.topics);
        self.changed = true;
    }

    /// Begins a rebalance of a classic group.
    pub(crate) fn rejoin(&mut self) {
        self.membership.note_release();
        self.changed = true;
    }

    /// See [`Consumer::seek`]. It also works for a partition that was revoked while the application was processing its
    /// records: the next owner then begins at `start`, or at the last commit if `start` is not an offset.
    pub fn seek(&mut self, topic: &str, partition: i32, start: Start) -> bool {
        let key = (Str::from(topic), partition);
        // The application has seen only offsets of the deleted topic.
        let is_outdated = matches!(start, Start::Offset(_)) && self.recreated.contains_key(&key);
        let start = if is_outdated { Start::Earliest } else { start };
        let release = self.release.as_mut().filter(|release| release.stage < Stage::Returned);
        if let Some(held) = release.and_then(|release| release.partitions.get_mut(&key)) {
            held.position = if let Start::Offset(offset) = start { Some(offset) } else { None };
        } else if !self.consumer.seek(topic, partition, start) {
            return false;
        }
        self.in_progress.retain(|(busy, _)| *busy != key);
        true
    }

    /// See [`Consumer::pause`].
    pub fn pause(&mut self, topic: &str, partition: i32) -> bool {
        self.consumer.pause(topic, partition) || self.pause_rewound(topic, partition, true)
    }

    /// See [`Consumer::resume`].
    pub fn resume(&mut self, topic: &str, partition: i32) -> bool {
        self.consumer.resume(topic, partition) || self.pause_rewound(topic, partition, false)
    }

    fn pause_rewound(&mut self, topic: &str, partition: i32, is_paused: bool) -> bool {
        self.rewound.get_mut(&(topic.into(), partition)).map(|rewound| rewound.is_paused = is_paused).is_some()
    }

    /// The next change of the assignment. Drain these after each `poll`: taking a record discards unread changes.
    pub fn next_rebalance(&mut self) -> Option<Rebalance> {
        self.resume_membership();
        let rebalance = self.rebalances.pop_front()?;
        if let (Rebalance::Revoking(_), Some(release)) = (&rebalance, &mut self.release) {
            release.stage = Stage::Reported;
            self.busy_since = Some(self.polled.monotonic);
        }
        Some(rebalance)
    }

    /// The next record of any partition. The previous record counts as processed.
    pub fn next_record(&mut self) -> Option<ConsumedRecord> {
        self.skip_rebalances();
        let record = self.consumer.next_record()?;
        self.note_returned((record.topic.clone(), record.partition), record.offset);
        Some(record)
    }

    /// Up to `count_max` records of any partitions. All earlier records count as processed.
    pub fn next_records(&mut self, count_max: usize) -> Vec<ConsumedRecord> {
        self.skip_rebalances();
        let records = self.consumer.next_records(count_max);
        for run in records.chunk_by(|one, next| one.partition == next.partition && one.topic == next.topic) {
            self.note_returned((run[0].topic.clone(), run[0].partition), run[0].offset);
        }
        records
    }

    /// The next record of one partition. There is none while a change of the assignment is unread.
    pub(crate) fn read(&mut self, partition: &TopicPartition, read: Read) -> Head {
        if !self.rebalances.is_empty() {
            return Head::Pending;
        }
        if read == Read::Take {
            self.resume_membership();
        }
        let head = self.consumer.read(partition, read);
        if let (Head::Record(record), Read::Take) = (&head, read) {
            self.note_returned(partition.clone(), record.offset);
        }
        head
    }

    /// The next whole batch of any partition. All earlier records count as processed.
    pub fn next_batch(&mut self) -> Option<ConsumedBatch> {
        self.skip_rebalances();
        let batch = self.consumer.next_batch()?;
        self.note_returned((batch.topic.clone(), batch.partition), batch.position());
        Some(batch)
    }

    /// The next error of a partition or topic. Each is reported once, and other partitions continue.
    pub fn next_error(&mut self) -> Option<PartitionError> {
        self.consumer.next_error()
    }

    /// The fatal error that ended the membership, if any.
    pub fn failure(&self) -> Option<&GroupError> {
        self.error.as_ref()
    }

    /// Commits all returned records, including the last. See [`GroupConsumer::next_committed`].
    pub fn commit(&mut self, now: Now, timeout: Duration) -> CommitId {
        self.changed = true;
        if self.has_lost() {
            return self.commits.refuse(CommitError::Lost);
        }
        self.in_progress.clear();
        let mut offsets = self.uncommitted();
        if let Some(release) = &self.release {
            let held = release.partitions.iter();
            offsets.extend(held.filter_map(|(partition, held)| Some((partition.clone(), held.uncommitted()?))));
        }
        self.commits.push_for_application(now, offsets, timeout)
    }

    /// Commits offsets: topic, partition, and the next offset to process. The whole commit fails if it names another
    /// member's partition, because the coordinator would let it overwrite that member's progress.
    ///
    /// An offset belongs to the topic of its partition's last returned record, and is refused if that was deleted.
    pub fn commit_offsets<'a>(
        &mut self,
        now: Now,
        offsets: impl IntoIterator<Item = (&'a str, i32, i64)>,
        timeout: Duration,
    ) -> CommitId {
        let position = |(topic, partition, offset): (&str, i32, i64)| {
            let key = (Str::from(topic), partition);
            let topic_id = self.recreated.get(&key).copied().unwrap_or_else(|| self.topic_id(&key));
            (key, Position { topic_id, offset })
        };
        self.commit_positions(now, offsets.into_iter().map(position).collect(), timeout)
    }

    /// As [`GroupConsumer::commit_offsets`], for offsets whose topic ids are known.
    pub(crate) fn commit_positions(
        &mut self,
        now: Now,
        offsets: BTreeMap<TopicPartition, Position>,
        timeout: Duration,
    ) -> CommitId {
        self.changed = true;
        let is_ours = |partition| {
            self.held(partition).is_some() || self.reading.contains_key(partition) || self.starting.contains(partition)
        };
        if self.has_lost() || !offsets.keys().all(is_ours) {
            return self.commits.refuse(CommitError::Lost);
        }
        if let Some((partition, _)) =
            offsets.iter().find(|(partition, position)| self.is_recreated(partition, position.topic_id))
        {
            return self.commits.refuse(CommitError::recreated(partition.clone()));
        }
        // Advance `in_progress` too, or the next automatic commit would go back to the start of the batch.
        for (partition, from) in &mut self.in_progress {
            *from = offsets.get(partition).map_or(*from, |position| position.offset.max(*from));
        }
        self.commits.push_for_application(now, offsets, timeout)
    }

    /// The result of a commit.
    pub fn next_committed(&mut self) -> Option<(CommitId, Result<(), CommitError>)> {
        self.commits.next_result()
    }

    /// Leaves the group, after a final commit if commits are automatic. The last returned record counts as processed if
    /// `finished` is set or the application has requested another.
    pub fn close(&mut self, finished: bool) {
        if matches!(self.lifecycle, Lifecycle::Active | Lifecycle::Stalled) {
            self.lifecycle = Lifecycle::Closing { until: None };
            self.changed = true;
            if finished {
                self.in_progress.clear();
            }
            self.has_abandoned = !self.in_progress.is_empty();
            // Stop rejoining, so that the final commits are sent in the current generation.
            self.membership.stop_joining();
        }
    }

    /// Whether there is nothing left to do after `close`, or after an error.
    pub fn is_closed(&self) -> bool {
        matches!(self.lifecycle, Lifecycle::Closed | Lifecycle::Failed)
    }

    /// With automatic commits: whether the consumer has closed and committed every record that it returned.
    pub(crate) fn has_closed_cleanly(&self) -> bool {
        self.lifecycle == Lifecycle::Closed && !self.has_abandoned && !self.commits.has_last_failed()
    }

    /// Takes one event from the host. Call `poll` after the last event of a turn.
    pub fn handle(&mut self, now: Now, input: Input) {
        self.consumer.handle(now, input);
    }

    /// Must be called after every mutating method, including taking records, and at [`GroupConsumer::next_deadline`].
    pub fn poll(&mut self, now: Now, effects: &mut Effects) {
        self.polled = now;
        self.changed = false;
        loop {
            self.consumer.poll(now, effects);
            self.forget_deleted_topics();
            self.process_responses(now);
            self.advance(now);
            self.consumer.cluster_mut().poll(now, effects);
            // Calls that cannot be sent fail at once and need another iteration.
            if !self.consumer.wants_poll() && !self.consumer.cluster().has_responses() {
                break;
            }
        }
    }

    /// See [`Consumer::wants_poll`].
    pub fn wants_poll(&self) -> bool {
        self.changed || self.consumer.wants_poll()
    }

    /// When to call `poll` again if no input arrives; `None` if no timer is set.
    pub fn next_deadline(&self) -> Option<Monotonic> {
        let polled = self.polled.monotonic;
        let automatic = matches!(self.config.commits, CommitMode::Automatic { .. }) && !self.reading.is_empty();
        let own_deadlines = [
            self.coordinator.next_deadline(),
            self.membership.next_deadline(polled),
            self.commits.next_deadline(polled),
            self.starts.next_deadline().filter(|_| !self.starting.is_empty()),
            automatic.then_some(self.commit_at),
            self.busy_since.map(|since| since + self.config.processing_time_max),
            if let Lifecycle::Closing { until } = self.lifecycle { until } else { None },
        ];
        // Skip past deadlines: the last poll saw them, so their work waits for another event, not for a timer.
        let own_deadlines = own_deadlines.into_iter().flatten().filter(|at| *at > polled);
        own_deadlines.chain(self.consumer.next_deadline()).min()
    }

    /// Whether the application has yet to see a loss of partitions.
    fn has_lost(&self) -> bool {
        self.rebalances.iter().any(|rebalance| matches!(rebalance, Rebalance::Lost(_)))
    }

    /// Marks all returned records and events as processed.
    fn resume_membership(&mut self) {
        self.in_progress.clear();
        self.busy_since = None;
        if let Some(release) = &mut self.release
            && release.stage == Stage::Reported
        {
            release.stage = Stage::Returned;
            self.changed = true;
        }
        if self.lifecycle == Lifecycle::Stalled {
            self.lifecycle = Lifecycle::Active;
            self.changed = true;
        }
    }

    /// Discards unread rebalance events, because the application takes records without them.
    fn skip_rebalances(&mut self) {
        self.resume_membership();
        self.rebalances.clear();
        if let Some(release) = &mut self.release
            && release.stage == Stage::Unreported
        {
            release.stage = Stage::Returned;
            self.changed = true;
        }
    }

    fn note_returned(&mut self, partition: TopicPartition, offset: i64) {
        self.note_generation();
        self.recreated.remove(&partition);
        if self.in_progress.iter().all(|(busy, _)| *busy != partition) {
            self.in_progress.push((partition, offset));
        }
        self.busy_since = Some(self.polled.monotonic);
    }

    fn note_generation(&mut self) {
        let known = &mut self.generation_at_last_record;
        match self.membership.identity() {
            Some(now) if (now.generation, &now.member_id) == (known.generation, &known.member_id) => {}
            Some(now) => {
                (known.generation, known.member_id) = (now.generation, now.member_id.clone());
                known.instance_id.clone_from(&now.instance_id);
            }
            None => known.generation = INVALID_GENERATION,
        }
    }

    /// The uncommitted positions, excluding records that the application is still processing.
    fn uncommitted(&self) -> BTreeMap<TopicPartition, Position> {
        let position = |(partition, committed): (&TopicPartition, &Option<i64>)| {
            let offset = match self.in_progress.iter().find(|(busy, _)| busy == partition) {
                Some((_, from)) => *from,
                None => self.consumer.position(&partition.0, partition.1)?,
            };
            (*committed != Some(offset))
                .then(|| (partition.clone(), Position { topic_id: self.topic_id(partition), offset }))
        };
        self.reading.iter().filter_map(position).collect()
    }

    /// Drops the offsets of partitions that have begun again in a new topic, where they would skip records.
    fn forget_deleted_topics(&mut self) {
        for (partition, deleted) in self.consumer.take_recreated() {
            self.reading.entry(partition.clone()).and_modify(|committed| *committed = None);
            self.in_progress.retain(|(busy, _)| *busy != partition);
            self.commits.keep(&CommitError::recreated(partition.clone()), |other| *other != partition);
            self.recreated.entry(partition).or_insert(deleted);
        }
    }

    fn process_responses(&mut self, now: Now) {
        while let Some((call, response)) = self.consumer.next_response() {
            let cluster = self.consumer.cluster_mut();
            let coordinator = &mut self.coordinator;
            let result = if coordinator.awaits(call) {
                coordinator.handle_response(now, cluster, response).map(|()| None)
            } else if self.membership.awaits(call) {
                self.membership.handle_response(now, cluster, coordinator, &self.config, (call, response))
            } else if self.commits.awaits(call) {
                let known = self.membership.identity().filter(|_| !self.membership.is_joining());
                let generation = known.map(|identity| identity.generation);
                match self.commits.handle_response(now, coordinator, generation, response) {
                    MemberStatus::Member => Ok(None),
                    MemberStatus::Gone(ErrorCode::FencedInstanceId) => Err(GroupError::Fenced),
                    MemberStatus::Gone(error) => Ok(Some(self.membership.lose(error))),
                }
            } else if self.starts.awaits(call) {
                self.starts.handle_response(now, coordinator, response).map(|offsets| {
                    self.start(offsets);
                    None
                })
            } else {
                // The call was abandoned.
                Ok(None)
            };
            match result {
                Ok(None) => {}
                Ok(Some(Change::Assigned(assignment))) => self.process_assignment(assignment),
                Ok(Some(Change::Lost)) => self.lose(),
                Err(error) => self.fail(error),
            }
        }
        for (partition, Position { offset, .. }) in self.commits.take_committed() {
            if let Some(committed) = self.reading.get_mut(&partition) {
                *committed = Some(offset);
            }
        }
    }

    fn process_assignment(&mut self, assignment: BTreeSet<TopicPartition>) {
        let revoked: BTreeSet<TopicPartition> =
            self.reading.keys().filter(|partition| !assignment.contains(*partition)).cloned().collect();
        // Rejoin even if a revoked partition was not being read yet: only then does its new owner get it.
        if self.starting.iter().any(|partition| !assignment.contains(partition)) {
            self.membership.note_release();
        }
        let held = self.release.as_ref().map(|release| &release.partitions);
        self.commits.keep(&CommitError::Lost, |partition| {
            assignment.contains(partition)
                || self.reading.contains_key(partition)
                || held.is_some_and(|held| held.contains_key(partition))
        });
        self.starts.cancel();
        self.rewound.retain(|partition, _| assignment.contains(partition));
        self.starting = assignment.into_iter().filter(|partition| !self.reading.contains_key(partition)).collect();
        if !revoked.is_empty() {
            self.release(revoked);
        }
    }

    /// Begins to read partitions whose committed offsets are known now.
    fn start(&mut self, offsets: BTreeMap<TopicPartition, Option<CommittedOffset>>) {
        let mut started = BTreeSet::new();
        self.started_at.retain(|partition, _| self.reading.contains_key(partition));
        for (partition, stored) in offsets {
            if self.starting.remove(&partition) {
                let committed = stored.as_ref().map(|stored| stored.offset);
                self.started_at.extend(stored.map(|stored| (partition.clone(), stored)));
                let rewound = self.rewound.remove(&partition);
                let first = rewound.and_then(|it| it.first);
                let start = committed.or(first.map(|it| it.offset)).map_or(self.config.start, Start::Offset);
                let of_commit =
                    Some(self.starts.topic_id(&partition.0)).filter(|id| committed.is_some() && *id != Uuid::ZERO);
                self.consumer.assign_in(
                    &partition,
                    of_commit.or(first.map(|it| it.topic_id)).unwrap_or_default(),
                    start,
                );
                self.recreated.remove(&partition);
                if rewound.is_some_and(|it| it.is_paused) {
                    self.consumer.pause(&partition.0, partition.1);
                }
                self.reading.insert(partition.clone(), committed);
                started.insert(partition);
            }
        }
        if !started.is_empty() {
            self.rebalances.push_back(Rebalance::Assigned(started));
        }
    }

    /// Begins to revoke partitions, which yield no more records.
    fn release(&mut self, partitions: BTreeSet<TopicPartition>) {
        let mut held = BTreeMap::new();
        for partition in &partitions {
            let (topic_id, position) =
                (self.consumer.topic_id(partition), self.consumer.position(&partition.0, partition.1));
            self.consumer.unassign(&partition.0, partition.1);
            let committed = self.reading.remove(partition).flatten();
            held.insert(partition.clone(), RevokedPartition { topic_id, position, committed });
        }
        self.rebalances.push_back(Rebalance::Revoking(partitions));
        self.release = Some(Release { partitions: held, stage: Stage::Unreported });
    }

    /// Drops all partitions and pending commits after the membership is lost.
    fn lose(&mut self) {
        self.rebalances.retain(|rebalance| !matches!(rebalance, Rebalance::Revoking(_)));
        let released = self.release.take().map(|release| release.partitions).unwrap_or_default();
        let mut lost: BTreeSet<TopicPartition> = released.into_keys().collect();
        for (partition, _) in std::mem::take(&mut self.reading) {
            self.consumer.unassign(&partition.0, partition.1);
            lost.insert(partition);
        }
        self.starting.clear();
        self.rewound.clear();
        self.starts.cancel();
        self.commits.give_up();
        self.in_progress.clear();
        if !lost.is_empty() {
            self.rebalances.push_back(Rebalance::Lost(lost));
        }
    }

    fn fail(&mut self, error: GroupError) {
        self.lose();
        self.lifecycle = Lifecycle::Failed;
        self.error = Some(error);
    }

    fn advance(&mut self, now: Now) {
        if self.is_closed() {
            return self.commits.give_up();
        }
        self.check_processing_time(now);
        // This may start a rebalance, so it precedes `advance_release`: an eager member must revoke before joining.
        self.membership.watch_topics(now, self.consumer.cluster_mut());
        self.commit_if_due(now);
        self.advance_release(now);
        while self.lifecycle == Lifecycle::Active
            && self.release.is_none()
            && let Some(assignment) = self.membership.next_assignment()
        {
            self.process_assignment(assignment);
        }
        let may_join = self.lifecycle == Lifecycle::Active && self.release.is_none();
        let owned = || {
            let owned: BTreeSet<TopicPartition> = self.reading.keys().chain(&self.starting).cloned().collect();
            assert!(owned.is_empty() || self.config.is_cooperative(), "an eager member joins without partitions");
            owned
        };
        let owned: Option<&dyn Fn() -> BTreeSet<TopicPartition>> = if may_join { Some(&owned) } else { None };
        let cluster = self.consumer.cluster_mut();
        let coordinator = &mut self.coordinator;
        let advanced = self.membership.advance(now, cluster, coordinator, &self.config, owned);
        let identity = self.membership.identity();
        self.commits.advance(now, cluster, coordinator, identity);
        if let Some(identity) = identity {
            self.starts.advance(now, cluster, coordinator, identity, &self.starting);
        }
        if let Err(error) = advanced {
            self.fail(error);
        }
        if let Lifecycle::Closing { until } = &mut self.lifecycle {
            let until = *until.get_or_insert(now.monotonic + CLOSE_MAX);
            if self.membership.has_left() || until <= now.monotonic {
                self.commits.give_up();
                self.lifecycle = Lifecycle::Closed;
            }
        }
    }

    /// Leaves the group if the application exceeds `processing_time_max`, and rejoins when it reads again.
    fn check_processing_time(&mut self, now: Now) {
        // Unread records start the processing timer too. If the application is waiting, it takes them and resets it.
        if !self.rebalances.is_empty() || self.consumer.has_records() {
            self.busy_since.get_or_insert(now.monotonic);
        }
        let is_late = |since: Monotonic| since + self.config.processing_time_max <= now.monotonic;
        if self.lifecycle == Lifecycle::Active && self.busy_since.is_some_and(is_late) {
            self.lifecycle = Lifecycle::Stalled;
            self.busy_since = None;
            self.membership.leave();
            self.lose();
        }
        if self.lifecycle == Lifecycle::Active {
            self.membership.resume_membership();
        }
    }

    fn commit_if_due(&mut self, now: Now) {
        if let CommitMode::Automatic { interval } = self.config.commits
            && self.commit_at <= now.monotonic
            && self.commits.is_idle()
            && self.release.is_none()
            && !self.membership.must_rejoin()
        {
            self.commit_at = now.monotonic + interval;
            let offsets = self.uncommitted();
            if !offsets.is_empty() {
                self.commits.push(now, offsets, interval.max(LAST_COMMIT_MAX));
            }
        }
    }

    fn advance_release(&mut self, now: Now) {
        let closes = matches!(self.lifecycle, Lifecycle::Closing { .. });
        let revokes_all = closes || (self.membership.must_rejoin() && !self.config.is_cooperative());
        if revokes_all {
            self.starting.clear();
        }
        loop {
            if revokes_all && self.release.is_none() && !self.reading.is_empty() {
                self.release(self.reading.keys().cloned().collect());
            }
            let Some(release) = &mut self.release else { break };
            if closes && release.stage < Stage::Returned {
                // The consumer is closing, so records that the application still holds count as unprocessed.
                for (partition, from) in &self.in_progress {
                    if let Some(held) = release.partitions.get_mut(partition) {
                        held.position = Some(*from);
                    }
                }
                release.stage = Stage::Returned;
            }
            if release.stage == Stage::Returned {
                if matches!(self.config.commits, CommitMode::Automatic { .. }) {
                    let held = release.partitions.iter();
                    let offsets = held.filter_map(|(partition, held)| Some((partition.clone(), held.uncommitted()?)));
                    self.commits.push(now, offsets.collect(), LAST_COMMIT_MAX);
                }
                release.stage = Stage::Committing(self.commits.last());
            }
            let Stage::Committing(last) = release.stage else { break };
            if !self.commits.are_done(last) {
                break;
            }
            self.release = None;
            self.membership.note_release();
        }
        if closes && self.release.is_none() && self.commits.is_idle() {
            self.membership.leave();
        }
    }
}
