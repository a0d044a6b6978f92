//! The history of a run: all client operations and their results.
//!
//! Invariant: entries are only added, and a known outcome changes only in a disaster. An operation without a response
//! stays unknown: it may have taken effect, or may still do so.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use kauri_core::ids::Offset;

use crate::{
    report::{trace::Event, trace_groups::GroupEvent},
    time::{Instant, Span},
};

/// A partition of the workload, numbered across all topics of the plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Partition(pub u32);

/// A unique record value: the producer and its record number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Value {
    pub producer: u32,
    pub number: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// No response yet, or an inconclusive one.
    Unknown,
    Acknowledged {
        offset: Offset,
        at: Instant,
    },
    /// The client library inferred the delivery from a later batch's response, so the offset is unknown.
    Delivered,
    /// The record was acknowledged, and its topic was later deleted.
    Deleted,
    /// The cluster or the client said that the record was not and will not be written.
    Failed {
        at: Instant,
    },
}

/// One record that a producer sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Send {
    pub partition: Partition,
    pub value: Value,
    pub invoked: Instant,
    pub outcome: Outcome,
}

impl Send {
    /// The record's timestamp: its send time in milliseconds.
    pub fn timestamp(&self) -> i64 {
        i64::try_from(self.invoked.0 / 1_000_000).expect("milliseconds fit into i64")
    }
}

/// The records that one consumer received in one response, in delivery order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    pub consumer: u32,
    pub partition: Partition,
    pub at: Instant,
    pub records: Vec<(Offset, Value)>,
    pub high_watermark: Option<Offset>,
    pub source: Source,
}

/// Consumers numbered from here up re-read all partitions after the chaos.
pub const FINAL_READER: u32 = 1_000;

/// The end of a partition, as a final reader has reached it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReachedEnd {
    pub(crate) end: Offset,
    /// When the reader first and last found nothing beyond it.
    pub(crate) since: Instant,
    pub(crate) until: Instant,
}

/// The source of a fetch response, as far as the consumer knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// A leader, read by a client that never returns to an older leader epoch (KIP-320).
    Followed,
    /// The leader of exactly this epoch: the request named it.
    Leader { epoch: i32 },
    /// A node that considered itself the leader. The client's protocol version has no epochs.
    Node(usize),
    /// A node that may have served as a follower: the request named a rack.
    Replica(usize),
}

/// A ListOffsets request for the latest offset, which must be linearizable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    pub partition: Partition,
    pub invoked: Instant,
    pub response: Option<(Instant, Offset)>,
}

/// A ListOffsets request by timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Search {
    pub partition: Partition,
    pub invoked: Instant,
    pub sought: SearchTarget,
    /// The time and result of the response.
    pub response: Option<(Instant, Option<Found>)>,
}

/// The target of a [`Search`]. Timestamps are set by producers, in milliseconds since the run began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchTarget {
    /// The first record at or after this timestamp.
    Since(i64),
    /// A record with the maximum timestamp.
    Latest,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Found {
    pub offset: Offset,
    pub timestamp: i64,
    /// The epoch in which the record was appended, if the client's protocol version has epochs.
    pub leader_epoch: Option<i32>,
}

/// Identifies a send, to record its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SendNumber(usize);

/// Identifies a probe, to record its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProbeNumber(usize);

/// Identifies a search, to record its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SearchNumber(usize);

/// An offset commit by a member of a consumer group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Commit {
    pub partition: Partition,
    pub position: i64,
    pub invoked: Instant,
    pub acknowledged: Option<Instant>,
}

/// A committed offset that a member fetched; -1 if there was none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fetched {
    pub partition: Partition,
    pub position: i64,
    pub invoked: Instant,
    pub at: Instant,
}

/// A member's assignment in one generation of its consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ownership {
    pub group: String,
    pub generation: i32,
    pub member: String,
    pub partitions: BTreeSet<Partition>,
    /// When the member received the assignment.
    pub at: Instant,
}

/// The records of a partition that a consumer group has processed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Processed {
    /// All records before this offset are processed.
    end: Offset,
    /// The value that was first processed at each offset.
    records: BTreeMap<Offset, Value>,
}

/// Identifies a commit, to record its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CommitNumber(usize);

#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    sends: Vec<Send>,
    reads: Vec<Read>,
    reached_ends: BTreeMap<Partition, ReachedEnd>,
    /// The number of successful follower fetches, per node and partition.
    follower_responses: BTreeMap<(usize, Partition), u64>,
    probes: Vec<Probe>,
    searches: Vec<Search>,
    commits: Vec<Commit>,
    fetched: Vec<Fetched>,
    ownerships: Vec<Ownership>,
    /// When each departed member asked to leave its consumer group.
    departures: BTreeMap<String, Instant>,
    /// When each consumer group was first seen to have committed offsets. Such a group is never deleted.
    offsets_since: BTreeMap<String, Instant>,
    /// Members with an accepted offset commit.
    committers: BTreeSet<String>,
    /// The committed offsets that members observed, as generation, offset and time.
    known_commits: BTreeMap<Partition, Vec<(i32, i64, Instant)>>,
    processed: BTreeMap<Partition, Processed>,
    /// Records that may be duplicated, because their producer resent them without deduplication.
    repeatable: BTreeSet<Value>,
    refusals: Vec<String>,
    access_violations: Vec<String>,
    acknowledged_ends: BTreeMap<Partition, Offset>,
    /// The records that must survive a disaster, with their offsets.
    kept: BTreeSet<(Partition, Offset, Value)>,
    /// The idle time after which a partition may expire a producer and store its retries as duplicates.
    producers_expire: Option<Span>,
    /// When a node last joined or left the cluster, or the voters of the metadata changed.
    nodes_changed: Option<Instant>,
    /// The names of partitions outside the plan's topics, until the trace takes them.
    names: Vec<(Partition, String)>,
    /// Pending trace events, if tracing is on. The checks ignore them.
    events: Option<Vec<Event>>,
}

impl Value {
    /// The size of an encoded value. Workloads may append any padding.
    pub const BYTES: usize = 8;

    pub fn encode(self) -> [u8; Self::BYTES] {
        (u64::from(self.producer) << 32 | u64::from(self.number)).to_be_bytes()
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let number = u64::from_be_bytes(bytes.get(..Self::BYTES)?.try_into().ok()?);
        Some(Self { producer: (number >> 32) as u32, number: (number & u64::from(u32::MAX)) as u32 })
    }

    /// Reads a value as reports print it, such as `p1-40`.
    pub fn from_name(name: &str) -> Option<Self> {
        let (producer, number) = name.strip_prefix('p')?.split_once('-')?;
        Some(Self { producer: producer.parse().ok()?, number: number.parse().ok()? })
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "p{}-{}", self.producer, self.number)
    }
}

impl Partition {
    /// Tells this number from a partition's index in its topic, so that reports can replace it with a name.
    pub(crate) const PREFIX: &str = "partition #";
}

impl fmt::Display for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", Self::PREFIX, self.0)
    }
}

impl History {
    /// The history of a run in which idle producers expire after `producers_expire`.
    pub fn with_expiry(producers_expire: Option<Span>) -> Self {
        Self { producers_expire, ..Self::default() }
    }

    /// Tells reports the topic and index of a partition that a client has numbered itself.
    pub fn name(&mut self, partition: Partition, topic: &str, index: i32) {
        self.names.push((partition, format!("{topic}-{index}")));
    }

    pub(crate) fn take_names(&mut self) -> Vec<(Partition, String)> {
        std::mem::take(&mut self.names)
    }

    pub fn producers_expire(&self) -> Option<Span> {
        self.producers_expire
    }

    pub fn send(&mut self, partition: Partition, value: Value, invoked: Instant) -> SendNumber {
        self.trace(|| Event::Sent { partition, value });
        self.sends.push(Send { partition, value, invoked, outcome: Outcome::Unknown });
        SendNumber(self.sends.len() - 1)
    }

    pub fn acknowledge(&mut self, send: SendNumber, offset: Offset, at: Instant) {
        let Send { partition, value, .. } = self.sends[send.0];
        self.trace(|| Event::Acknowledged { partition, value, offset });
        self.set_outcome(send, Outcome::Acknowledged { offset, at });
        let end = self.acknowledged_ends.entry(self.sends[send.0].partition).or_default();
        *end = offset.plus(1).max(*end);
    }

    /// Records that the client library reported a record as delivered, without an offset.
    pub fn deliver(&mut self, send: SendNumber) {
        let Send { partition, value, .. } = self.sends[send.0];
        self.note(|| format!("{value} is delivered to {partition}, its producer concludes"));
        self.set_outcome(send, Outcome::Delivered);
    }

    /// Allows duplicates of these records, because their client resent them without deduplication.
    pub fn may_repeat(&mut self, values: impl IntoIterator<Item = Value>) {
        self.repeatable.extend(values);
    }

    pub fn is_repeatable(&self, value: Value) -> bool {
        self.repeatable.contains(&value)
    }

    /// Records that a partition's topic was deleted. If the topic is recreated, the partition starts empty.
    pub fn delete(&mut self, partition: Partition) {
        self.note(|| format!("{partition} was deleted"));
        self.acknowledged_ends.remove(&partition);
        for send in self.sends.iter_mut().filter(|send| send.partition == partition) {
            if matches!(send.outcome, Outcome::Acknowledged { .. } | Outcome::Delivered) {
                send.outcome = Outcome::Deleted;
            }
        }
    }

    pub fn fail(&mut self, send: SendNumber, at: Instant) {
        let Send { partition, value, .. } = self.sends[send.0];
        self.trace(|| Event::Failed { partition, value });
        self.set_outcome(send, Outcome::Failed { at });
    }

    fn set_outcome(&mut self, send: SendNumber, outcome: Outcome) {
        let known = &mut self.sends[send.0].outcome;
        assert_eq!(*known, Outcome::Unknown, "the outcome of a send is recorded once");
        *known = outcome;
    }

    pub fn read(&mut self, read: Read) {
        self.trace(|| {
            let Read { consumer, partition, ref records, high_watermark, source, .. } = read;
            Event::Read { consumer, partition, records: records.clone(), high_watermark, source }
        });
        self.reads.push(read);
    }

    /// Records that a final reader is at `end`, and that the partition's high watermark is no higher.
    pub(crate) fn reach_end(&mut self, partition: Partition, end: Offset, at: Instant) {
        let since = self.reached_end(partition).filter(|known| known.end == end).map_or(at, |known| known.since);
        self.reached_ends.insert(partition, ReachedEnd { end, since, until: at });
    }

    pub(crate) fn reached_end(&self, partition: Partition) -> Option<ReachedEnd> {
        self.reached_ends.get(&partition).copied()
    }

    pub fn follower_responded(&mut self, node: usize, partition: Partition) {
        *self.follower_responses.entry((node, partition)).or_default() += 1;
    }

    pub fn follower_responses(&self) -> &BTreeMap<(usize, Partition), u64> {
        &self.follower_responses
    }

    pub fn probe(&mut self, partition: Partition, invoked: Instant) -> ProbeNumber {
        self.probes.push(Probe { partition, invoked, response: None });
        ProbeNumber(self.probes.len() - 1)
    }

    pub fn answer(&mut self, probe: ProbeNumber, offset: Offset, at: Instant) {
        self.probes[probe.0].response = Some((at, offset));
        let Probe { partition, invoked, .. } = self.probes[probe.0];
        self.trace(|| Event::LatestOffset { partition, requested_at: invoked, end: offset });
    }

    pub fn search(&mut self, partition: Partition, sought: SearchTarget, invoked: Instant) -> SearchNumber {
        self.searches.push(Search { partition, invoked, sought, response: None });
        SearchNumber(self.searches.len() - 1)
    }

    pub fn found(&mut self, search: SearchNumber, found: Option<Found>, at: Instant) {
        self.searches[search.0].response = Some((at, found));
        let Search { partition, invoked, sought, .. } = self.searches[search.0];
        self.trace(|| Event::OffsetForTimestamp { partition, requested_at: invoked, sought, found });
    }

    pub fn commit(&mut self, partition: Partition, position: i64, invoked: Instant) -> CommitNumber {
        self.trace_group(|| GroupEvent::CommitSent { partition, position });
        self.commits.push(Commit { partition, position, invoked, acknowledged: None });
        CommitNumber(self.commits.len() - 1)
    }

    pub fn committed(&mut self, commit: CommitNumber, at: Instant) {
        let Commit { partition, position, invoked, .. } = self.commits[commit.0];
        self.trace_group(|| GroupEvent::Committed { partition, position, requested_at: invoked });
        self.commits[commit.0].acknowledged = Some(at);
    }

    pub fn fetched(&mut self, partition: Partition, position: i64, invoked: Instant, at: Instant) {
        self.trace_group(|| GroupEvent::CommitFetched { partition, position, requested_at: invoked });
        self.fetched.push(Fetched { partition, position, invoked, at });
    }

    pub fn own(
        &mut self,
        group: &str,
        generation: i32,
        member: &str,
        partitions: impl Iterator<Item = Partition>,
        at: Instant,
    ) {
        let partitions: BTreeSet<Partition> = partitions.collect();
        let (group, member) = (group.to_owned(), member.to_owned());
        self.trace_group(|| GroupEvent::Owned {
            group: group.clone(),
            generation,
            member: member.clone(),
            partitions: partitions.clone(),
        });
        self.ownerships.push(Ownership { group, generation, member, partitions, at });
    }

    /// Records that a member asked to leave its consumer group.
    pub fn leave(&mut self, member: &str, at: Instant) {
        self.trace_group(|| GroupEvent::Left { member: member.to_owned() });
        self.departures.insert(member.to_owned(), at);
    }

    /// When a member left its group, if it did.
    pub fn departure(&self, member: &str) -> Option<Instant> {
        self.departures.get(member).copied()
    }

    /// Records that a consumer group was seen to have committed offsets.
    pub fn record_has_offsets(&mut self, group: &str, at: Instant) {
        if self.has_offsets_since(group).is_none() {
            self.trace_group(|| GroupEvent::HasOffsets { group: group.to_owned() });
            self.offsets_since.insert(group.to_owned(), at);
        }
    }

    /// When a consumer group was first seen to have committed offsets.
    pub fn has_offsets_since(&self, group: &str) -> Option<Instant> {
        self.offsets_since.get(group).copied()
    }

    /// Records that an offset commit of this member was accepted.
    pub fn record_committer(&mut self, group: &str, member: &str, at: Instant) {
        self.record_has_offsets(group, at);
        if !self.is_committer(member) {
            self.trace_group(|| GroupEvent::HasCommitted { group: group.to_owned(), member: member.to_owned() });
            self.committers.insert(member.to_owned());
        }
    }

    pub fn is_committer(&self, member: &str) -> bool {
        self.committers.contains(member)
    }

    /// Records a committed offset that a member observed in `generation`.
    pub fn record_committed(&mut self, partition: Partition, generation: i32, position: i64, at: Instant) {
        let known = self.known_commits.entry(partition).or_default();
        if known.last().is_none_or(|last| (last.0, last.1) != (generation, position)) {
            known.push((generation, position, at));
        }
    }

    /// The highest committed offset observed in an earlier generation, or in any generation before `requested_at`.
    /// The time matters because a group that lost its state restarts its generations.
    pub fn known_committed_before(&self, partition: Partition, generation: i32, requested_at: Instant) -> Option<i64> {
        let known = self.known_commits.get(&partition)?.iter();
        known.filter(|(of, _, at)| *of < generation || *at < requested_at).map(|(_, position, _)| *position).max()
    }

    /// Records that a member of a consumer group has processed a record.
    pub fn process(&mut self, partition: Partition, offset: Offset, value: Value) {
        self.trace_group(|| GroupEvent::Processed { partition, offset, value });
        let Processed { end, records } = self.processed.entry(partition).or_default();
        let first = *records.entry(offset).or_insert(value);
        while records.contains_key(end) {
            *end = end.plus(1);
        }
        if first != value {
            self.refuse(format!("offset {offset} of {partition} was processed as {first} and as {value}"));
        }
    }

    /// The offset before which group members have processed every record.
    pub fn processed_end(&self, partition: Partition) -> Offset {
        self.processed.get(&partition).map(|processed| processed.end).unwrap_or_default()
    }

    /// All processed records, with their offsets.
    pub fn processed(&self) -> impl Iterator<Item = (Partition, Offset, Value)> + '_ {
        let records = |(partition, processed): (&Partition, &Processed)| {
            let partition = *partition;
            processed.records.iter().map(move |(offset, value)| (partition, *offset, *value)).collect::<Vec<_>>()
        };
        self.processed.iter().flat_map(records)
    }

    pub fn commits(&self) -> &[Commit] {
        &self.commits
    }

    pub fn fetches_of_commits(&self) -> &[Fetched] {
        &self.fetched
    }

    pub fn ownerships(&self) -> &[Ownership] {
        &self.ownerships
    }

    /// Discards the responses to the selected searches.
    pub(crate) fn ignore_searches(&mut self, predicate: impl Fn(&Search) -> bool) {
        self.searches.iter_mut().filter(|search| predicate(search)).for_each(|search| search.response = None);
    }

    /// Discards the high watermarks of the selected reads. Their records are still checked.
    pub(crate) fn ignore_high_watermarks(&mut self, predicate: impl Fn(&Read) -> bool) {
        self.reads.iter_mut().filter(|read| predicate(read)).for_each(|read| read.high_watermark = None);
    }

    /// Restarts the history after a disaster. Drops all earlier reads and offset queries, and resets acknowledged
    /// records outside `survivors` to an unknown outcome.
    pub(crate) fn restart_from(&mut self, survivors: &BTreeSet<Value>) {
        let read =
            self.reads.iter().flat_map(|read| read.records.iter().map(|(at, value)| (read.partition, *at, *value)));
        let events = self.acknowledged().map(|(send, offset)| (send.partition, offset, send.value));
        self.kept = read.chain(events).filter(|(_, _, value)| survivors.contains(value)).collect();
        if let Some(events) = &mut self.events {
            events.push(Event::HistoryRestarted { kept: self.kept.iter().copied().collect() });
        }
        self.reads.clear();
        self.probes.clear();
        self.searches.clear();
        self.acknowledged_ends.clear();
        for send in &mut self.sends {
            if let Outcome::Acknowledged { offset, .. } = send.outcome {
                if survivors.contains(&send.value) {
                    let end = self.acknowledged_ends.entry(send.partition).or_default();
                    *end = offset.plus(1).max(*end);
                } else {
                    send.outcome = Outcome::Unknown;
                }
            }
        }
    }

    /// The records that must survive a disaster, with their offsets.
    pub fn kept(&self) -> &BTreeSet<(Partition, Offset, Value)> {
        &self.kept
    }

    /// Starts collecting trace events.
    pub(crate) fn listen(&mut self) {
        self.events = Some(Vec::new());
    }

    fn trace(&mut self, event: impl FnOnce() -> Event) {
        if let Some(events) = &mut self.events {
            events.push(event());
        }
    }

    fn trace_group(&mut self, event: impl FnOnce() -> GroupEvent) {
        self.trace(|| Event::Group(event()));
    }

    /// Adds a line to the trace. `line` is called only if tracing is on.
    pub(crate) fn note(&mut self, line: impl FnOnce() -> String) {
        self.trace(|| Event::ClientNote { text: line() });
    }

    pub(crate) fn take_events(&mut self) -> Vec<Event> {
        self.events.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Records that a node joined or left the cluster, or that the metadata voters changed.
    pub(crate) fn change_nodes(&mut self, at: Instant) {
        self.nodes_changed = Some(at);
    }

    pub(crate) fn nodes_changed(&self) -> Option<Instant> {
        self.nodes_changed
    }

    /// Records a response that a correct client should never get.
    pub fn refuse(&mut self, what: String) {
        self.trace(|| Event::Refused { what: what.clone() });
        self.refusals.push(what);
    }

    /// Records a response that contradicts the users, ACLs or quotas in force.
    pub(crate) fn breach(&mut self, what: String) {
        self.trace(|| Event::Refused { what: what.clone() });
        self.access_violations.push(what);
    }

    pub fn access_violations(&self) -> &[String] {
        &self.access_violations
    }

    pub fn refusals(&self) -> &[String] {
        &self.refusals
    }

    /// The offset after the last acknowledged record of a partition.
    pub fn acknowledged_end(&self, partition: Partition) -> Offset {
        self.acknowledged_ends.get(&partition).copied().unwrap_or_default()
    }

    pub fn sends(&self) -> &[Send] {
        &self.sends
    }

    pub fn reads(&self) -> &[Read] {
        &self.reads
    }

    pub fn probes(&self) -> &[Probe] {
        &self.probes
    }

    pub fn searches(&self) -> &[Search] {
        &self.searches
    }

    pub fn acknowledged(&self) -> impl Iterator<Item = (&Send, Offset)> {
        self.sends.iter().filter_map(|send| match send.outcome {
            Outcome::Acknowledged { offset, .. } => Some((send, offset)),
            Outcome::Unknown | Outcome::Delivered | Outcome::Deleted | Outcome::Failed { .. } => None,
        })
    }

    /// How many records were ever reported as written.
    pub fn written(&self) -> usize {
        let is_written = |send: &&Send| match send.outcome {
            Outcome::Acknowledged { .. } | Outcome::Delivered | Outcome::Deleted => true,
            Outcome::Unknown | Outcome::Failed { .. } => false,
        };
        self.sends.iter().filter(is_written).count()
    }
}
