//! Writes the dead letters of share groups (KIP-1191): reads their records, and sends them to the dead letter topic.
//!
//! Invariants: a letter is reported as stored only after the dead letter topic has committed it. Any failure leaves it
//! pending in the replicated state, from which this leader or the next one tries again. A letter is sent only while
//! the users who configured it may read its source and write to its topic.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use kauri_protocol::{
    ErrorCode,
    acl::Operation,
    records::{BatchView, NO_PRODUCER},
};
use slog::warn;

use super::{
    BatchCursor, Caller, Host, Key, Lookup, Proposed, Reading, ShareGroups,
    calls::{Purpose, Request},
    envelope::{BATCH_BYTES, Contents, Envelope, Route, Unpacked},
};
use crate::{
    ids::{GroupId, NodeId},
    log::segment::{Batches, Read},
    partition::{
        PartitionCommand,
        share::{Change, Ranges, ShareAction, ShareCommand, Span},
    },
    security::{ANONYMOUS, Mode},
    time::{Monotonic, Now},
    waits::ReadOutcome,
};

/// The groups and partitions whose letters a node writes at a time. Each holds one read or one batch.
const JOBS_MAX: usize = 16;
/// No batch is built while more than this is on its way. Only single large letters reach it.
const SENT_BYTES_MAX: usize = JOBS_MAX * BATCH_BYTES;
/// Letters take a fifth of the event loop's time at most, because a small request can cause very many.
const PAUSE_FACTOR: u32 = 5;
/// Shorter pauses are added up first.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The groups and partitions that may have pending letters.
#[derive(Debug, Default)]
pub(super) struct DeadLetters {
    /// When each is looked at next; `None` while its job runs.
    jobs: BTreeMap<Key, Option<Monotonic>>,
    due: BTreeSet<(Monotonic, Key)>,
    /// The jobs whose reads have ended.
    read: VecDeque<(Key, Read, ReadOutcome)>,
    unpacked: Option<Unpacked>,
    sent_bytes: usize,
    /// When the pauses for all work so far would end.
    busy_until: Monotonic,
    paused_until: Monotonic,
    stored: u64,
    discarded: u64,
}

impl DeadLetters {
    pub(super) fn wake(&mut self, now: Monotonic, key: Key) {
        if !self.jobs.contains_key(&key) {
            self.finish(now, key);
        }
    }

    /// Ends a job. The next one starts at `next`.
    pub(super) fn finish(&mut self, next: Monotonic, key: Key) {
        self.jobs.insert(key.clone(), Some(next));
        self.due.insert((next, key));
    }

    pub(super) fn on_read(&mut self, key: Key, read: Read, outcome: ReadOutcome) {
        self.read.push_back((key, read, outcome));
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        let start = self.due.first().map(|(at, _)| *at).filter(|_| self.jobs.len() - self.due.len() < JOBS_MAX);
        let due = if self.read.is_empty() { start?.max(self.paused_until) } else { self.paused_until };
        (self.sent_bytes <= SENT_BYTES_MAX).then_some(due)
    }

    fn charge(&mut self, now: Monotonic, work: Duration) {
        self.busy_until = self.busy_until.max(now) + work * PAUSE_FACTOR;
        if self.busy_until > now + PAUSE_MIN {
            self.paused_until = self.busy_until;
        }
    }
}

impl ShareGroups {
    /// The dead letters that this node has had stored as the leader of their records.
    pub(crate) fn stored_letters(&self) -> u64 {
        self.dead_letters.stored
    }

    /// The dead letters that were due and are never written: their group names no topic any more, or their records
    /// have been in it.
    pub(crate) fn discarded_letters(&self) -> u64 {
        self.dead_letters.discarded
    }

    pub(super) fn advance_letters(&mut self, host: &Host<'_>, now: Now) {
        while self.dead_letters.next_deadline().is_some_and(|due| due <= now.monotonic) {
            if let Some((key, read, outcome)) = self.dead_letters.read.pop_front() {
                self.letters_read(host, now, key, read, outcome);
            } else {
                let (_, key) = self.dead_letters.due.pop_first().expect("the dead letter deadline queue is not empty");
                self.start_letters(host, now, key);
            }
        }
        self.dead_letters.unpacked.take_if(|_| self.dead_letters.jobs.is_empty());
    }

    fn start_letters(&mut self, host: &Host<'_>, now: Now, key: Key) {
        let Some((state, (first, _))) = host.state(&key).and_then(|it| Some((it, it.letters().iter().next()?))) else {
            self.dead_letters.jobs.remove(&key);
            return;
        };
        self.dead_letters.jobs.insert(key.clone(), None);
        let (image, log) = (host.cluster.image(), host.replicas.partition_state(key.0).expect("the partition is here"));
        if image.group_config(key.1.as_str()).dead_letter_topic().is_none() && image.version() >= state.letters_seen() {
            warn!(host.logger_of(&key), "pending dead letters are discarded: their group names no topic any more";
                "letters" => state.letters().offsets(), "first_offset" => first.start.0);
            self.dead_letters.discarded += state.letters().offsets();
            return self.report_stored(host, now.monotonic, key, state.letters());
        }
        match route(host, &key).map(Route::needs_records) {
            Err(reason) => self.retry_letters(host, now.monotonic, key, reason),
            Ok(false) => self.send_letters(host, now, key, Span::ALL, Batches::default()),
            Ok(true) if first.start < log.log_start() => {
                self.send_letters(host, now, key, Span::ALL.before(log.log_start()), Batches::default());
            }
            Ok(true) => {
                let read =
                    Read { from: first.start, upper: log.next_offset(), max_bytes: BATCH_BYTES, at_least_one: true };
                self.start_read(key.0, Lookup::Records(read), Reading::Letters(key, read));
            }
        }
    }

    fn letters_read(&mut self, host: &Host<'_>, now: Now, key: Key, read: Read, outcome: ReadOutcome) {
        let ReadOutcome::Records(batches) = outcome else {
            return self.retry_letters(host, now.monotonic, key, "their records cannot be read");
        };
        // An empty read proves nothing by itself, so only the deleted and compacted offsets count as gone then.
        let partition = host.replicas.get(&key.0).and_then(|replica| replica.partition());
        let gone = partition.map_or(read.from, |it| it.log.compacted_until().max(it.state.log_start()));
        let span = Span::new(read.from, batches.next_offset.unwrap_or(gone));
        self.send_letters(host, now, key, span, batches);
    }

    /// Sends the first pending letters in `span`, with their records from `batches`.
    fn send_letters(&mut self, host: &Host<'_>, now: Now, key: Key, span: Span, batches: Batches) {
        let (Some(state), Ok(route)) = (host.state(&key), route(host, &key)) else {
            return self.dead_letters.finish(now.monotonic + RETRY_AFTER, key);
        };
        if let Err(reason) = authorize(host, route)
            && self.warnings.is_due(now.monotonic, &key, reason)
        {
            warn!(host.logger_of(&key), "dead letters will stay pending once security is enforced"; "reason" => reason);
        }
        let mut envelope = Envelope::new(route, state.letters(), host.network.wall(now).0);
        envelope.fill(span, BatchCursor::new(batches), &mut self.dead_letters.unpacked);
        self.dead_letters.charge(now.monotonic, envelope.work());
        let (batch, sent) = envelope.close();
        if sent.letters < sent.offsets.offsets() && self.warnings.is_due(now.monotonic, &key, "cycle") {
            warn!(host.logger_of(&key), "failed records get no dead letter: they have been in its topic already";
                "dead_letter_topic" => route.target.name.as_str());
        }
        let partitions = &route.target.partitions;
        let target = partitions[route.index.0.unsigned_abs() as usize % partitions.len()].group;
        match batch {
            Some(batch) => {
                self.dead_letters.sent_bytes += sent.bytes;
                self.calls.start(now.monotonic, target, Request::Letters(batch), Purpose::Letters(key, sent));
            }
            None if sent.offsets.is_empty() => self.dead_letters.finish(now.monotonic + RETRY_AFTER, key),
            None => {
                self.dead_letters.discarded += sent.offsets.offsets();
                self.report_stored(host, now.monotonic, key, &sent.offsets);
            }
        }
    }

    pub(super) fn letters_sent(
        &mut self,
        host: &Host<'_>,
        now: Monotonic,
        key: Key,
        sent: &Contents,
        result: Result<(), ErrorCode>,
    ) {
        self.dead_letters.sent_bytes -= sent.bytes;
        if let Err(error) = result {
            return self.retry_letters(host, now, key, error.message());
        }
        self.dead_letters.stored += sent.letters;
        self.dead_letters.discarded += sent.offsets.offsets() - sent.letters;
        self.report_stored(host, now, key, &sent.offsets);
    }

    /// Proposes a batch of letters to a partition of a dead letter topic, which this node leads.
    pub(super) fn store_letters(
        &mut self,
        host: &mut Host<'_>,
        partition: GroupId,
        batch: Bytes,
        (node, call): (NodeId, u64),
    ) -> Result<(), ErrorCode> {
        let view = BatchView::new(batch.clone()).and_then(|view| view.validate_crc().map(|()| *view.header()));
        if !view.is_ok_and(|header| header.is_dense() && header.producer == NO_PRODUCER) {
            return Err(ErrorCode::InvalidRecord);
        }
        if host.replicas.refuses_batch(host.network, partition, &batch).is_some() {
            return Err(ErrorCode::KafkaStorageError);
        }
        self.propose(host, partition, PartitionCommand::Append(batch), Proposed::Letters(node, call));
        Ok(())
    }

    fn report_stored<T: Copy + Eq>(&mut self, host: &Host<'_>, now: Monotonic, key: Key, offsets: &Ranges<T>) {
        let Some(state) = host.state(&key) else { return self.dead_letters.finish(now, key) };
        let changes = offsets.iter().map(|(span, _)| (span, Change::LetterStored)).collect();
        let action = ShareAction::Settle { changes, seen: host.cluster.image().version() };
        self.submit(key.0, ShareCommand { group: key.1, epoch: state.epoch(), action }, Caller::DeadLetters);
    }

    fn retry_letters(&mut self, host: &Host<'_>, now: Monotonic, key: Key, reason: &'static str) {
        if self.warnings.is_due(now, &key, reason) {
            let config = host.cluster.image().group_config(key.1.as_str());
            let users: BTreeSet<&str> =
                config.dead_letter_authors().map(|it| it.map_or(ANONYMOUS, |it| &it.user)).collect();
            warn!(host.logger_of(&key), "dead letters cannot be stored, and stay pending";
                "dead_letter_topic" => config.dead_letter_topic(), "reason" => reason,
                "configured_by" => %Vec::from_iter(users).join(", ").escape_debug());
        }
        self.dead_letters.finish(now + RETRY_AFTER, key);
    }
}

/// Where the letters go, or why they cannot be written now.
pub(super) fn route<'a>(host: &'a Host<'_>, (partition, group): &'a Key) -> Result<Route<'a>, &'static str> {
    let (image, group) = (host.cluster.image(), group.as_str());
    let config = image.group_config(group);
    let known = config.dead_letter_topic().zip(image.topic_of_group(*partition));
    let (name, (source, index)) = known.ok_or("this node's metadata is behind")?;
    let target = image.topic_by_name(name).ok_or("the topic does not exist: create it")?;
    let route = Route { group, source, index, target, copies: config.copies_dead_letters() };
    if host.config.security.as_ref().is_some_and(|security| security.mode == Mode::On) {
        authorize(host, route)?;
    }
    // A repeated restore imports the pending letters again.
    if source.is_mirror() {
        return Err("their source is a mirror: promote it, or finish its restore");
    }
    if target.is_mirror() {
        return Err("the topic is a mirror: promote it");
    }
    if !target.configs.accepts_dead_letters() {
        return Err("the topic is not enabled: set errors.deadletterqueue.group.enable=true on it");
    }
    Ok(route)
}

/// Each author needs both permissions, or one user could redirect or widen what another one may do.
fn authorize(host: &Host<'_>, route: Route<'_>) -> Result<(), &'static str> {
    let Some(config) = &host.config.security else { return Ok(()) };
    let image = host.cluster.image();
    for author in image.group_config(route.group).dead_letter_authors() {
        let author =
            author.ok_or("they were configured without a login: set the group's errors.deadletterqueue.* again")?;
        if author.is_removed(image.security()) {
            return Err("a user who configured them was removed: set the group's errors.deadletterqueue.* again");
        }
        if !author.may(config, image.security(), Operation::Read, route.source.name.as_str()) {
            return Err("a user who configured them lacks Read on their source: allow it, or set the group's \
                        errors.deadletterqueue.* as another user");
        }
        if !author.may(config, image.security(), Operation::Write, route.target.name.as_str()) {
            return Err("a user who configured them lacks Write on their topic: allow it, or set the group's \
                        errors.deadletterqueue.* as another user");
        }
    }
    Ok(())
}
