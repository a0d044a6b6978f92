//! Fetch: committed records of partitions, as byte ranges of their logs. Leaders serve them, and so do followers in the
//! consumer's rack: [`route_fetch`] decides.
//!
//! A fetch that finds fewer bytes than its minimum waits. It watches its partitions, is evaluated again at most once
//! per turn when a high watermark moves, and returns the available records at its deadline. Records that are no longer
//! in memory are read from segments asynchronously, with one read per partition and within the response's limits.
//! Records of the tier count as not there until they are loaded, so a slow store delays no other partition.
//!
//! A new partition error ends the wait, because the client must look for another leader. An error that the client has
//! already received does not: Java's consumer would fetch a deleted topic in a tight loop.

use std::{collections::BTreeMap, time::Duration};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        FetchRequest, FetchResponse,
        cut::CUT_REPLICA,
        fetch::{FetchPartitionData, FetchableTopicResponse},
        leader::LeaderIdAndEpoch,
    },
    wire::{Records, Str},
};

use super::{
    Operation, Progress, RequestContext, aborted_transactions::AbortedTransactions, access, add_endpoint, done, quotas,
    respond_with_records, views, wait, waits_for,
};
use crate::{
    broker::Broker,
    cluster::Refusal,
    ids::{GroupId, ImageVersion, LeaderEpoch, NodeId, Offset, UserId, Waiter},
    limits::{FETCH_BYTES_MAX, NODE_TEXT_BYTES_MAX, USER_TURN},
    log::segment::Read,
    metadata::security::QuotaKey,
    partition::CutId,
    requests::{Failure, Position, Room, Route, Session, Target, TopicKey},
    storage::ReadStart,
    time::{Monotonic, Now},
    waits::ReadOutcome,
};

/// A fetch with more unreadable partitions than this waits only briefly, because each one holds memory.
const FETCH_UNREADABLE_MAX: usize = 1000;
/// The delay before a partition error is sent to a client again. Matches Kafka's retry.backoff.ms.
const REPEATED_FAILURE_PAUSE: Duration = Duration::from_millis(100);
/// A waiting fetch that names a rack is re-evaluated this often: nothing wakes it if this follower falls behind.
const ROUTE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A fetch that waits for records, or for the disk.
#[derive(Debug)]
struct Pending {
    session: Session,
    targets: Vec<Target>,
    responses: Vec<FetchPartitionData>,
    /// Which replica serves each partition in `responses`; `None` if the partition was refused at once.
    routes: Vec<Option<Route>>,
    /// The consumer's rack, if it has a valid length.
    rack: Option<Str>,
    /// Memory that the records in `responses` keep alive.
    held_bytes: usize,
    bytes_min: usize,
    bytes_max: usize,
    read_committed: bool,
    /// Set if a backup reads the records that a hold keeps.
    cut: Option<CutId>,
    aborted: AbortedTransactions,
    deadline: Monotonic,
    /// When errors that the client has already received may be sent again.
    repeat_at: Monotonic,
    phase: Phase,
    /// The image version at which the partition watches were registered.
    watched: Option<ImageVersion>,
    /// The estimated CPU time spent evaluating this fetch. Re-evaluations bypass fair scheduling between users, so a
    /// costly fetch is ended, and the user's next request has to wait its turn.
    work: Duration,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    /// Waits for more records.
    Polling,
    /// The number of pending disk reads and read index requests. The response follows the last one.
    Reading(usize),
    /// The records have been read, and a page of aborted transactions is being read.
    Listing,
}

waits_for! {
    enum Event {
        Read { part: u32, outcome: ReadOutcome },
        Confirmed { part: u32, result: Result<Offset, ErrorCode> },
        Woken,
        Deadline,
    }
}

pub(super) fn start(broker: &mut Broker, now: Now, context: &RequestContext, mut request: FetchRequest) -> Progress {
    let user = context.client.login.session.as_ref().map(|session| &session.user);
    let (session, mut targets) = match broker.fetch_sessions.open_as(user, now.monotonic, context.version, &mut request)
    {
        Ok(opened) => opened,
        Err(error_code) => return done(context, &FetchResponse { error_code, ..Default::default() }),
    };
    if session == Session::None {
        // Without a fetch session, nothing records the errors already sent. Like Kafka, assume that the client already
        // knows which topics are missing.
        for target in &mut targets {
            let error = target.group(broker.image()).err();
            target.last_sent = error.map(|error| Failure { error, leader: LeaderIdAndEpoch::default() });
        }
    }
    let (max_wait, bytes_max) = views::fetch_limits(broker, now, context, request.max_wait_ms, request.max_bytes);
    let mut pending = Pending {
        session,
        targets,
        responses: Vec::new(),
        routes: Vec::new(),
        rack: (1..=NODE_TEXT_BYTES_MAX).contains(&request.rack_id.len()).then(|| request.rack_id.detached()),
        held_bytes: 0,
        bytes_min: usize::try_from(request.min_bytes).unwrap_or(0),
        bytes_max,
        read_committed: request.isolation_level == 1,
        cut: (request.replica_state.replica_id == CUT_REPLICA).then_some(CutId(request.replica_state.replica_epoch)),
        aborted: AbortedTransactions::default(),
        deadline: now.monotonic + max_wait,
        repeat_at: now.monotonic + max_wait.min(REPEATED_FAILURE_PAUSE),
        phase: Phase::Polling,
        watched: None,
        work: Duration::ZERO,
    };
    let evaluated = pending.evaluate(broker, now, context);
    if pending.is_complete(&evaluated, now) {
        return pending.finish(broker, now, context);
    }
    if evaluated.reads == 0 {
        pending.watch(broker, context);
        let until = if evaluated.repeats { pending.repeat_at } else { pending.next_check(now) };
        broker.waits.set_deadline(context.id, until);
    }
    pending.wait(broker, context, &evaluated);
    wait(pending, resume)
}

fn resume(broker: &mut Broker, now: Now, context: &RequestContext, mut pending: Pending, event: Event) -> Progress {
    match (event, pending.phase) {
        (Event::Read { part, outcome }, Phase::Reading(outstanding)) => {
            pending.fill(broker, context, part, outcome);
            if outstanding > 1 {
                pending.phase = Phase::Reading(outstanding - 1);
            } else if pending.is_starved(broker, now) {
                // No whole batch fit the memory budget. Wait for memory: an empty response would make the client retry,
                // and repeat the useless disk read.
                pending.phase = Phase::Polling;
                pending.watch(broker, context);
                broker.waits.set_deadline(context.id, pending.next_check(now));
                broker.response_budget.starve(context.id);
            } else {
                return pending.finish(broker, now, context);
            }
        }
        (Event::Confirmed { part, result }, Phase::Reading(outstanding)) => {
            pending.on_confirmed(part, result);
            if outstanding == 1 {
                return pending.finish(broker, now, context);
            }
            pending.phase = Phase::Reading(outstanding - 1);
        }
        (Event::Woken, Phase::Polling) => {
            let evaluated = pending.evaluate(broker, now, context);
            if pending.is_complete(&evaluated, now) {
                return pending.finish(broker, now, context);
            }
            pending.wait(broker, context, &evaluated);
            // A topic that was deleted and recreated has new groups to watch.
            pending.watch(broker, context);
        }
        (Event::Deadline, Phase::Polling) => {
            // Return the available records, even below the minimum. If this starts disk reads, respond after them.
            let evaluated = pending.evaluate(broker, now, context);
            if pending.is_complete(&evaluated, now) {
                return pending.finish(broker, now, context);
            }
            if evaluated.reads == 0 {
                // Not the final deadline: the repeated error has cleared, or this was only a route check.
                broker.waits.set_deadline(context.id, pending.next_check(now));
            }
            pending.wait(broker, context, &evaluated);
        }
        (Event::Read { outcome, .. }, Phase::Listing) => {
            pending.aborted.page_read(&mut pending.responses, outcome);
            return pending.finish(broker, now, context);
        }
        // While reads are pending, only their completion ends the fetch.
        (Event::Woken | Event::Deadline, Phase::Reading(_) | Phase::Listing) => {}
        (Event::Read { .. }, Phase::Polling) | (Event::Confirmed { .. }, Phase::Polling | Phase::Listing) => {
            unreachable!("a fetch polls only when its reads are complete")
        }
    }
    wait(pending, resume)
}

fn authorize(broker: &Broker, context: &RequestContext, topic: &TopicKey) -> Result<(), ErrorCode> {
    let name = match topic {
        TopicKey::Name(name) => name.as_str(),
        // Ids cannot be guessed, so looking one up before the access check leaks nothing.
        TopicKey::Id(_) => topic.find(broker.image())?.name.as_str(),
    };
    access(broker, context).topic(Operation::Read, name)
}

fn position(user: Option<UserId>, group: GroupId, target: &Target) -> Position {
    Position { group, epoch: LeaderEpoch(target.leader_epoch), offset: Offset(target.offset), user }
}

/// The totals of one evaluation of a fetch.
struct Evaluated {
    room: Room,
    /// The user has too many partitions in waiting fetches, or this fetch has been evaluated too often.
    must_end: bool,
    /// The most bytes that the response may contain.
    limit: usize,
    bytes: usize,
    /// Memory that the reads under way will take.
    read_bytes: usize,
    reads: usize,
    /// A partition has a new error, a redirect or records of the tier for the client.
    has_update: bool,
    /// A partition has an error that the client has already received.
    repeats: bool,
    /// Partitions that can be read, or will be in a moment.
    readable: usize,
    /// Partitions of missing topics that the client has already been told about.
    unknown: usize,
}

impl Evaluated {
    fn count(&mut self, target: &mut Target, response: &FetchPartitionData) {
        match Failure::of(response) {
            // A new leader starts serving shortly, and then wakes waiting fetches.
            None | Some(Failure { error: ErrorCode::OffsetNotAvailable, .. }) => {
                self.readable += 1;
                target.last_sent = None;
            }
            failure if failure != target.last_sent => self.has_update = true,
            // The fetch is woken when the topic is created.
            Some(Failure { error: ErrorCode::UnknownTopicOrPartition | ErrorCode::UnknownTopicId, .. }) => {
                self.unknown += 1;
                self.repeats |= self.unknown > FETCH_UNREADABLE_MAX;
            }
            Some(_) => self.repeats = true,
        }
    }
}

impl Pending {
    /// When the fetch is evaluated next if nothing wakes it.
    fn next_check(&self, now: Now) -> Monotonic {
        if self.rack.is_some() { self.deadline.min(now.monotonic + ROUTE_CHECK_INTERVAL) } else { self.deadline }
    }

    /// Starts waiting for disk reads or for more records.
    fn wait(&mut self, broker: &mut Broker, context: &RequestContext, sum: &Evaluated) {
        if sum.reads > 0 {
            broker.response_budget.keep(context.id, self.held_bytes);
            broker.response_budget.expect(context.id, self.held_bytes + sum.read_bytes);
            self.phase = Phase::Reading(sum.reads);
            return;
        }
        self.phase = Phase::Polling;
        // Drop the records and read them again later: no memory budget counts them during the wait, and the client
        // chooses how long that is.
        self.responses.iter_mut().for_each(|response| response.records = None);
        if !sum.room.at_least_one {
            broker.response_budget.starve(context.id);
        }
    }

    fn watch(&mut self, broker: &mut Broker, context: &RequestContext) {
        let version = broker.image().version();
        if self.watched.replace(version) == Some(version) {
            return;
        }
        for target in &self.targets {
            // For a missing topic, watch the metadata group: the topic may be created.
            let group = target.group(broker.image()).unwrap_or(GroupId::METADATA);
            broker.waits.watch(group, context.id);
        }
    }

    /// Reads partitions in order, within the byte limits. The response's first batch may exceed them (KIP-74).
    fn evaluate(&mut self, broker: &mut Broker, now: Now, context: &RequestContext) -> Evaluated {
        let work = super::work::of_partitions(self.targets.len());
        broker.clients.add_work(work);
        let room = views::response_room(broker);
        let limit = self.bytes_max.min(room.bytes);
        let mut sum = Evaluated {
            room,
            must_end: !broker.response_budget.may_wait(context.id, self.targets.len())
                || context.client.login.session.is_some() && self.work > USER_TURN,
            limit,
            bytes: 0,
            read_bytes: 0,
            reads: 0,
            has_update: false,
            repeats: false,
            readable: 0,
            unknown: 0,
        };
        self.work += work;
        self.responses.clear();
        self.routes.clear();
        self.aborted = AbortedTransactions::default();
        self.held_bytes = 0;
        let (user, mut last_topic) = (context.client.owner(), None);
        for (part, target) in self.targets.iter_mut().enumerate() {
            // Check access in every evaluation, so that a revocation also affects waiting fetches.
            let authorized = match &last_topic {
                Some((topic, authorized)) if *topic == target.key.0 => *authorized,
                _ => last_topic.insert((target.key.0.clone(), authorize(broker, context, &target.key.0))).1,
            };
            let waiter = Waiter {
                request: context.id,
                part: u32::try_from(part).expect("a frame holds fewer than 2^32 partitions"),
            };
            let mut response =
                FetchPartitionData { partition_index: target.key.1, high_watermark: -1, ..Default::default() };
            let group = authorized.and_then(|()| target.group(broker.image())).map_err(Refusal::from);
            let routed = group.and_then(|group| {
                views::route_fetch(
                    broker,
                    now,
                    position(user, group, target),
                    self.rack.as_deref(),
                    &context.client.listener,
                )
            });
            let routed = routed.and_then(|(view, route)| {
                let Some(cut) = self.cut else { return Ok((view, route)) };
                access(broker, context).cluster_quietly(Operation::Alter)?;
                Ok((views::view_at_cut(broker, view, cut, Offset(target.offset))?, route))
            });
            self.routes.push(routed.as_ref().ok().map(|(_, route)| *route));
            match routed {
                Err(refusal) => {
                    response.error_code = refusal.error;
                    if let Some(leader) = refusal.leader.filter(|_| context.version >= 12) {
                        response.current_leader =
                            LeaderIdAndEpoch { leader_id: leader.node.0, leader_epoch: leader.epoch.0 };
                    }
                }
                Ok((view, route)) => {
                    response.high_watermark = view.high_watermark.0;
                    response.last_stable_offset = view.last_stable_offset.0;
                    response.log_start_offset = view.log_start.0;
                    if self.read_committed {
                        response.aborted_transactions = Some(Vec::new());
                        self.aborted.begin(waiter.part, view, Offset(target.offset));
                    }
                    let left = limit.saturating_sub(sum.bytes);
                    // Limit memory as well as response size: a disk read holds whole file chunks, however little it
                    // needs.
                    let held = self.held_bytes + sum.read_bytes;
                    let left = if sum.read_bytes < FETCH_BYTES_MAX && held < room.held_bytes { left } else { 0 };
                    let bytes_max = usize::try_from(target.bytes_max).unwrap_or(0).min(left);
                    let first = sum.bytes == 0 && room.at_least_one;
                    let upper = if self.read_committed { view.last_stable_offset } else { view.high_watermark };
                    let read = Read { from: Offset(target.offset), upper, max_bytes: bytes_max, at_least_one: first };
                    let started = match route {
                        // The log may still store deleted records, for a backup.
                        Route::Leader | Route::Follower if (Offset(0)..view.log_start).contains(&read.from) => {
                            ReadStart::OutOfRange
                        }
                        Route::Leader | Route::Follower => {
                            let is_committed = self.read_committed;
                            broker.with_storage(|storage, host| {
                                storage.read_isolated(host, view.group, read, is_committed, waiter)
                            })
                        }
                        Route::Redirect(follower) => {
                            response.preferred_read_replica = follower.0;
                            sum.has_update = true;
                            ReadStart::Empty
                        }
                        Route::Behind => ReadStart::Empty,
                    };
                    match started {
                        ReadStart::Ready(batches) => {
                            self.aborted.records_read(waiter.part, &batches);
                            // The tier returns one block, and waiting for the minimum would not add the next.
                            sum.has_update |= read.from < view.local_start;
                            sum.bytes += batches.bytes;
                            self.held_bytes += batches.held_bytes;
                            response.records = Some(batches.slices.into_iter().collect());
                        }
                        ReadStart::Waiting { bytes, read_bytes } => {
                            sum.bytes += bytes;
                            sum.read_bytes += read_bytes;
                            sum.reads += 1;
                        }
                        ReadStart::Empty | ReadStart::Loading => {}
                        // The offset is valid, but this follower lacks it, because installing a snapshot moved the
                        // start of its log.
                        ReadStart::OutOfRange if route == Route::Follower && read.from >= view.log_start => {
                            response.error_code = ErrorCode::NotLeaderOrFollower;
                        }
                        // A deposed leader may have a stale high watermark. Clients reset their position on
                        // OFFSET_OUT_OF_RANGE, so confirm leadership before rejecting an offset past the end.
                        ReadStart::OutOfRange if target.offset > view.high_watermark.0 => {
                            match broker.replicas.confirm(view.group, waiter) {
                                Ok(()) => sum.reads += 1,
                                Err(error) => response.error_code = error,
                            }
                        }
                        ReadStart::OutOfRange => response.error_code = ErrorCode::OffsetOutOfRange,
                        ReadStart::Failed(error) => response.error_code = error,
                    }
                }
            }
            sum.count(target, &response);
            self.responses.push(response);
        }
        sum
    }

    fn is_complete(&self, sum: &Evaluated, now: Now) -> bool {
        sum.reads == 0
            && (sum.has_update
                || sum.must_end
                || sum.repeats && now.monotonic >= self.repeat_at
                || sum.bytes >= self.bytes_min.min(sum.limit.max(1))
                || sum.readable == 0 && self.session == Session::None
                || now.monotonic >= self.deadline
                || rare!(FetchEndsEarly))
    }

    /// Whether the response is empty, the memory budget is exhausted, and there is still time to wait for room.
    fn is_starved(&self, broker: &Broker, now: Now) -> bool {
        let has_update = |response: &FetchPartitionData| {
            response.error_code != ErrorCode::None
                || response.records.as_ref().is_some_and(|records| !records.is_empty())
        };
        now.monotonic < self.deadline
            && !views::response_room(broker).at_least_one
            && !self.responses.iter().any(has_update)
    }

    /// Handles the read index result for an offset that was past the high watermark.
    fn on_confirmed(&mut self, part: u32, high_watermark: Result<Offset, ErrorCode>) {
        let requested = self.targets[part as usize].offset;
        let response = &mut self.responses[part as usize];
        match high_watermark {
            Ok(high_watermark) if requested > high_watermark.0 => response.error_code = ErrorCode::OffsetOutOfRange,
            // The offset has become valid meanwhile; the client's next fetch reads it.
            Ok(high_watermark) => response.high_watermark = high_watermark.0,
            Err(error) => response.error_code = error,
        }
    }

    fn fill(&mut self, broker: &mut Broker, context: &RequestContext, part: u32, outcome: ReadOutcome) {
        let response = &mut self.responses[part as usize];
        match outcome {
            ReadOutcome::Records(batches) => {
                self.aborted.records_read(part, &batches);
                broker.response_budget.keep(context.id, batches.held_bytes);
                self.held_bytes += batches.held_bytes;
                response.records = Some(batches.slices.into_iter().collect());
            }
            ReadOutcome::Failed(error) => response.error_code = error,
            ReadOutcome::Found(_) => unreachable!("a fetch starts no timestamp search"),
        }
    }

    fn finish(mut self, broker: &mut Broker, now: Now, context: &RequestContext) -> Progress {
        if !self.aborted.fill(broker, context.id, &mut self.responses) {
            if matches!(self.phase, Phase::Polling) {
                broker.response_budget.keep(context.id, self.held_bytes);
            }
            self.phase = Phase::Listing;
            return wait(self, resume);
        }
        broker.fetch_sessions.respond(self.session);
        let mut response = FetchResponse {
            session_id: match self.session {
                Session::None => 0,
                Session::Created(id) | Session::Incremental(id) => id,
            },
            ..Default::default()
        };
        let mut record_bytes = 0;
        let mut topic_indexes: BTreeMap<TopicKey, usize> = BTreeMap::new();
        for ((target, mut data), route) in self.targets.into_iter().zip(self.responses).zip(self.routes) {
            if route == Some(Route::Follower) && data.error_code == ErrorCode::KafkaStorageError {
                // Send the client to the leader, whose copy may be readable.
                data.error_code = ErrorCode::NotLeaderOrFollower;
            }
            if data.error_code == ErrorCode::NotLeaderOrFollower
                && let (Some(rack), Ok(group)) = (&self.rack, target.group(broker.image()))
                && let Some(leader) = broker.follower_fetch.send_back(
                    &broker.config,
                    &broker.replicas,
                    &broker.cluster,
                    now,
                    position(context.client.owner(), group, &target),
                    rack,
                )
            {
                data.preferred_read_replica = leader.0;
            }
            let bytes = data.records.as_ref().map_or(0, Records::len);
            record_bytes += bytes;
            if let Some(route) = route {
                broker.follower_fetch.count_fetch(route, bytes);
            }
            if bytes > 0
                && let Ok(group) = target.group(broker.image())
            {
                broker.controller.count_fetched(&broker.config, group, self.rack.as_deref(), bytes);
            }
            // Treat a redirect to another replica like records, so that an incremental response includes the partition.
            let has_records = bytes > 0 || matches!(route, Some(Route::Redirect(_)));
            let failure = Failure::of(&data);
            let ends = (data.high_watermark, data.last_stable_offset, data.log_start_offset);
            if !broker.fetch_sessions.record_result(self.session, &target.key, failure, has_records, ends) {
                continue;
            }
            if context.version >= 16 && data.current_leader.leader_id >= 0 {
                add_endpoint(broker, context, &mut response.node_endpoints, NodeId(data.current_leader.leader_id));
            }
            let topic = *topic_indexes.entry(target.key.0.clone()).or_insert_with(|| {
                let (topic, topic_id) = target.key.0.into_fields();
                response.responses.push(FetchableTopicResponse { topic, topic_id, ..Default::default() });
                response.responses.len() - 1
            });
            response.responses[topic].partitions.push(data);
        }
        response.throttle_time_ms = quotas::charge(broker, now, context, QuotaKey::ConsumerBytes, record_bytes);
        Progress::Done(respond_with_records(context, &response, self.held_bytes.saturating_sub(record_bytes)))
    }
}
