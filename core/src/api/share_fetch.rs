//! ShareFetch: settles a member's acknowledgements, and then locks and returns records for it (KIP-932).
//!
//! A *pass* visits the session's partitions one after the other, with at most one disk read at a time. It reads about
//! as many bytes as the wanted records take, and acquires after the read, so that it locks only what it sends. A pass
//! that finds nothing is repeated when a partition changes.
//!
//! Invariant: the response holds the whole batch of every acquired record, as a slice of the log.

use std::{collections::BTreeMap, time::Duration};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        ShareFetchRequest, ShareFetchResponse,
        fetch::{AbortedTransaction, FetchPartitionData},
        share_fetch::{
            ACQUIRE_BATCH_OPTIMIZED, ACQUIRE_RECORD_LIMIT, AcquiredRecords, CLOSE_SESSION_EPOCH, OPEN_SESSION_EPOCH,
            ShareFetchPartitionData, ShareFetchableTopicResponse,
        },
    },
    records::{BatchHeader, RecordIter},
    wire::Records,
};

use super::{
    Operation, Progress, RequestContext,
    aborted_transactions::AbortedTransactions,
    access, done, quotas, respond_with_records,
    share_acknowledge::{self, Acknowledged, Settlement},
    views, wait, waits_for, work,
};
use crate::{
    broker::{Broker, host},
    cluster::View,
    ids::{GroupId, Offset, PartitionIndex, TopicId, Waiter},
    limits::{FETCH_BYTES_MAX, SEGMENT_CHUNK_BYTES, USER_TURN},
    log::segment::{Batches, Read},
    metadata::security::QuotaKey,
    partition::share::{Demand, Holder, Ranges, Selection, Settings, Span},
    share_groups::{BatchCursor, Key, Member, Place},
    storage::ReadStart,
    time::{Monotonic, Now},
    waits::ReadOutcome,
};

/// The longest wait of a fetch that has a repeated error to report, or whose client should send its acknowledgements
/// because of a leader transfer or a claim. Responding at once would make the client spin.
const SHORT_WAIT: Duration = Duration::from_millis(50);
/// The shortest wait of a fetch that starts a claim. A client that never waits would otherwise miss every grant.
const CLAIM_WAIT: Duration = Duration::from_millis(200);
/// The most that is decompressed of a compacted batch to find its gaps. Beyond it the client acknowledges them.
const SPARSE_BYTES_MAX: usize = 1 << 20;
/// A fetch that has decoded this much of compacted batches responds with what it has.
const DECODED_BYTES_MAX: usize = 4 * SPARSE_BYTES_MAX;

#[derive(Debug)]
struct Pending {
    member: Member,
    settlement: Settlement,
    phase: Phase,
    demand: Demand,
    /// The session's partitions, in the order of a pass. Empty if the request asks for no records.
    places: Vec<Place>,
    /// Whether the response lists partitions without news, as that of a new session does.
    lists_all: bool,
    parts: BTreeMap<Place, Part>,
    pass: Pass,
    bytes: usize,
    /// Memory that the records in `parts` keep alive.
    held_bytes: usize,
    decoded_bytes: usize,
    bytes_min: usize,
    bytes_max: usize,
    deadline: Monotonic,
    /// The estimated CPU time of all passes. See the same field of a Fetch.
    work: Duration,
    is_watching: bool,
}

#[derive(Debug)]
enum Phase {
    Settling,
    Polling,
    Reading(Reading),
    /// The batches have been read, and a page of aborted transactions is being read.
    Listing(Reading, Batches, Box<Listing>),
}

#[derive(Clone, Debug)]
struct Reading {
    key: Key,
    view: View,
    read: Read,
    is_committed: bool,
}

#[derive(Debug)]
struct Listing {
    aborted: AbortedTransactions,
    /// Gets the list. Its records are set if the list cannot be completed.
    response: [FetchPartitionData; 1],
}

#[derive(Debug, Default)]
struct Pass {
    /// The position in `places`.
    place: usize,
    /// The partition's next read starts here or later, so that its batches ascend.
    after: Offset,
    /// Reads of the partition in a row that held nothing for consumers. Each doubles the size of the next.
    skips: u32,
    /// A partition has changed while this pass waited for the disk.
    is_outdated: bool,
    /// Nothing may wake the fetch, so it ends soon.
    is_brief: bool,
}

/// What the response says about one partition, besides its acknowledgements.
#[derive(Debug, Default)]
struct Part {
    error: Option<ErrorCode>,
    records: Records,
    acquired: Ranges<u16>,
}

waits_for! {
    enum Event {
        Settled { part: u32, result: Result<(), ErrorCode> },
        Read { outcome: ReadOutcome },
        Woken,
        Deadline,
    }
}

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    mut request: ShareFetchRequest,
) -> Progress {
    let partitions = std::mem::take(&mut request.topics).into_iter().flat_map(|topic| {
        let place = move |index| (TopicId(topic.topic_id), PartitionIndex(index));
        topic.partitions.into_iter().map(move |it| (place(it.partition_index), it.acknowledgement_batches))
    });
    let partitions: Vec<Acknowledged> = partitions.collect();
    let (member, holder, places) = match enter_session(broker, context, &request, &partitions) {
        Ok(entered) => entered,
        Err(error_code) => return done(context, &ShareFetchResponse { error_code, ..Default::default() }),
    };
    let epoch = request.share_session_epoch;
    let acknowledged = partitions.into_iter().filter(|(_, batches)| !batches.is_empty());
    let settlement = Settlement::start(broker, now, context, (&member, epoch), request.is_renew_ack, acknowledged);
    let records = u64::try_from(request.max_records).unwrap_or(0);
    let (max_wait, bytes_max) = views::fetch_limits(broker, now, context, request.max_wait_ms, request.max_bytes);
    let is_exact = request.share_acquire_mode == ACQUIRE_RECORD_LIMIT;
    let pending = Pending {
        member,
        settlement,
        phase: Phase::Settling,
        demand: Demand { holder, records, is_exact, has_records: false, selection: Selection::Ordinary },
        places: if records == 0 || request.max_bytes <= 0 { Vec::new() } else { places },
        lists_all: epoch == OPEN_SESSION_EPOCH,
        parts: BTreeMap::new(),
        pass: Pass::default(),
        bytes: 0,
        held_bytes: 0,
        decoded_bytes: 0,
        bytes_min: usize::try_from(request.min_bytes).unwrap_or(0),
        bytes_max,
        deadline: now.monotonic + max_wait,
        work: Duration::ZERO,
        is_watching: false,
    };
    if pending.settlement.is_open() { wait(pending, resume) } else { pending.begin_pass(broker, now, context) }
}

/// Validates the request and updates its session. Returns the partitions to fetch.
fn enter_session(
    broker: &mut Broker,
    context: &RequestContext,
    request: &ShareFetchRequest,
    partitions: &[Acknowledged],
) -> Result<(Member, Holder, Vec<Place>), ErrorCode> {
    let member = share_acknowledge::member(broker, context, request.group_id.as_ref(), request.member_id.as_ref())?;
    let epoch = request.share_session_epoch;
    let asks_for_records = [request.max_wait_ms, request.min_bytes, request.max_bytes, request.max_records] != [0; 4];
    if request.is_renew_ack && asks_for_records
        || epoch == OPEN_SESSION_EPOCH && partitions.iter().any(|(_, batches)| !batches.is_empty())
        || !matches!(request.share_acquire_mode, ACQUIRE_BATCH_OPTIMIZED | ACQUIRE_RECORD_LIMIT)
    {
        return Err(ErrorCode::InvalidRequest);
    }
    let sessions = broker.share_groups.sessions_mut();
    match epoch {
        CLOSE_SESSION_EPOCH => {
            let holder = sessions.get(&member).ok_or(ErrorCode::ShareSessionNotFound)?.holder();
            return Ok((member, holder, Vec::new()));
        }
        OPEN_SESSION_EPOCH => sessions.open(&broker.config, &member, context.client.owner(), context.id)?,
        _ => sessions.advance(&member, epoch)?,
    }
    let added: Vec<Place> = partitions.iter().map(|(place, _)| *place).collect();
    let forgotten = request
        .forgotten_topics_data
        .iter()
        .flat_map(|topic| topic.partitions.iter().map(|index| (TopicId(topic.topic_id), PartitionIndex(*index))));
    sessions.begin_fetch(&broker.config, (&member, context.id), &added, forgotten)?;
    let session = sessions.get(&member).expect("the share session exists after begin_fetch");
    let (holder, places) = (session.holder(), session.places());
    Ok((member, holder, places))
}

fn resume(broker: &mut Broker, now: Now, context: &RequestContext, mut pending: Pending, event: Event) -> Progress {
    // Access may have been revoked while the fetch waited.
    if let Err(error_code) = access(broker, context).group(Operation::Read, pending.member.0.as_str()) {
        return done(context, &ShareFetchResponse { error_code, ..Default::default() });
    }
    match (event, std::mem::replace(&mut pending.phase, Phase::Polling)) {
        (Event::Settled { part, result }, Phase::Settling) => {
            pending.settlement.on_settled(part, result);
            if !pending.settlement.is_open() {
                return pending.begin_pass(broker, now, context);
            }
            pending.phase = Phase::Settling;
        }
        (Event::Deadline, Phase::Settling) => return pending.finish(broker, now, context),
        (Event::Woken | Event::Deadline, Phase::Polling) => return pending.begin_pass(broker, now, context),
        (Event::Woken | Event::Deadline, phase) => (pending.pass.is_outdated, pending.phase) = (true, phase),
        (Event::Read { outcome }, Phase::Reading(reading)) => {
            match outcome {
                ReadOutcome::Records(batches) => pending.on_batches(broker, now, context, reading, batches),
                ReadOutcome::Failed(error) => pending.fail(error),
                ReadOutcome::Found(_) => unreachable!("a share fetch starts no timestamp search"),
            }
            return pending.continue_pass(broker, now, context);
        }
        (Event::Read { outcome }, Phase::Listing(reading, batches, mut listing)) => {
            listing.aborted.page_read(&mut listing.response, outcome);
            pending.list_aborted(broker, now, context, reading, batches, listing);
            return pending.continue_pass(broker, now, context);
        }
        (Event::Settled { .. } | Event::Read { .. }, _) => unreachable!("a share fetch acknowledges before it reads"),
    }
    wait(pending, resume)
}

impl Pending {
    fn begin_pass(mut self, broker: &mut Broker, now: Now, context: &RequestContext) -> Progress {
        let work = work::of_partitions(self.places.len());
        broker.clients.add_work(work);
        self.work += work;
        (self.phase, self.pass) = (Phase::Polling, Pass::default());
        self.parts.clear();
        if !std::mem::replace(&mut self.is_watching, true) {
            for (topic, index) in &self.places {
                let partition = broker.image().partition(*topic, *index).map_or(GroupId::METADATA, |it| it.group);
                broker.waits.watch(partition, context.id);
            }
        }
        self.continue_pass(broker, now, context)
    }

    fn continue_pass(mut self, broker: &mut Broker, now: Now, context: &RequestContext) -> Progress {
        let config = broker.image().group_config(self.member.0.as_str());
        let (settings, is_committed) = (Settings::of(config), config.reads_committed());
        let is_waiting_for_bytes = self.pass.place == 0 && self.lacks_bytes(broker, now, context, &settings);
        loop {
            if !matches!(self.phase, Phase::Polling) {
                return wait(self, resume);
            }
            broker.share_groups.end_read(&mut broker.waits, context.id);
            if broker.share_groups.sessions_mut().of_fetch(&self.member, context.id).is_none() {
                return self.finish(broker, now, context);
            }
            if self.pass.place == self.places.len() || self.demand.records == 0 {
                return self.end_pass(broker, now, context);
            }
            match self.plan_read(broker, now, context, (&settings, is_committed)) {
                Ok(Some(reading)) if !is_waiting_for_bytes || self.demand.selection == Selection::Suspect => {
                    self.read(broker, now, context, reading);
                }
                Ok(_) => self.next_place(),
                Err(error) => self.fail(error),
            }
        }
    }

    /// Whether the fetch should wait for its minimum of bytes, by the size of the records that were read last.
    fn lacks_bytes(&self, broker: &mut Broker, now: Now, context: &RequestContext, settings: &Settings) -> bool {
        if self.bytes_min <= 1 || self.demand.has_records || now.monotonic >= self.deadline {
            return false;
        }
        let bytes = self.places.iter().filter_map(|place| {
            let partition = share_acknowledge::find(broker, context, *place).ok()?;
            let (key, end) = ((partition, self.member.0.clone()), share_acknowledge::view(broker, partition).ok()?);
            broker.share_groups.change(host!(broker, share_groups), now, (&key, settings), |delivery, _, _| {
                delivery.bytes_of(delivery.locks.backlog(end.high_watermark))
            })
        });
        bytes.fold(0, usize::saturating_add) < self.bytes_min.min(self.bytes_max)
    }

    /// The next read of the current partition; `None` if it has nothing more for this pass.
    fn plan_read(
        &mut self,
        broker: &mut Broker,
        now: Now,
        context: &RequestContext,
        (settings, is_committed): (&Settings, bool),
    ) -> Result<Option<Reading>, ErrorCode> {
        // Check access in every pass, so that a revocation also affects waiting fetches.
        let partition = share_acknowledge::find(broker, context, self.places[self.pass.place])?;
        let view = match share_acknowledge::view(broker, partition) {
            // A new leader starts serving shortly, and then wakes waiting fetches.
            Err(ErrorCode::OffsetNotAvailable) if now.monotonic < self.deadline => return Ok(None),
            view => view.map_err(|_| ErrorCode::NotLeaderOrFollower)?,
        };
        if broker.share_groups.is_draining(&broker.replicas, partition) {
            self.pass.is_brief = true;
            return Ok(None);
        }
        let upper = if is_committed { view.last_stable_offset } else { view.high_watermark };
        let (key, span) = ((partition, self.member.0.clone()), Span::new(self.pass.after, upper));
        self.demand.selection = broker.share_groups.selection(host!(broker, share_groups), now, &self.member);
        let next =
            broker.share_groups.change(host!(broker, share_groups), now, (&key, settings), |delivery, room, _| {
                let next = delivery.locks.next(span, self.demand.selection, room).filter(|_| delivery.may_read());
                let read = next.map(|(from, records)| (from, delivery.bytes_of(records.min(self.demand.records))));
                (read, !self.demand.has_records && delivery.locks.next(span, Selection::Suspect, room).is_some())
            });
        let (read, has_suspect) = next.ok_or(ErrorCode::NotLeaderOrFollower)?;
        if has_suspect && broker.share_groups.claim(host!(broker, share_groups), now, &self.member, &key) {
            self.deadline = self.deadline.max(context.started + CLAIM_WAIT);
            return self.plan_read(broker, now, context, (settings, is_committed));
        }
        let Some((from, wanted)) = read else { return Ok(None) };
        let room = views::response_room(broker);
        if !room.at_least_one && !self.demand.has_records {
            broker.response_budget.starve(context.id);
            return Ok(None);
        }
        let left = if self.held_bytes < room.held_bytes { self.bytes_max.min(room.bytes) } else { 0 };
        let left = left.saturating_sub(self.bytes);
        let wanted = wanted.min(FETCH_BYTES_MAX) << self.pass.skips.min(6);
        // Only the response's first batch may exceed the limits (KIP-74). Later reads leave room for a large batch.
        let at_least_one = !self.demand.has_records;
        let max_bytes =
            if at_least_one { wanted + wanted / 8 } else { (2 * wanted.max(self.bytes)).max(SEGMENT_CHUNK_BYTES) };
        let read = Read { from, upper, max_bytes: max_bytes.min(left), at_least_one };
        Ok(Some(Reading { key, view, read, is_committed }))
    }

    fn read(&mut self, broker: &mut Broker, now: Now, context: &RequestContext, reading: Reading) {
        let waiter = Waiter { request: context.id, part: 0 };
        let Reading { key: (group, _), read, is_committed, .. } = reading;
        match broker.with_storage(|storage, host| storage.read_isolated(host, group, read, is_committed, waiter)) {
            ReadStart::Ready(batches) => self.on_batches(broker, now, context, reading, batches),
            ReadStart::Empty => self.on_batches(broker, now, context, reading, Batches::default()),
            ReadStart::Waiting { read_bytes, .. } => {
                broker.response_budget.expect(context.id, self.held_bytes + read_bytes);
                broker.share_groups.begin_read(context.id, &reading.key);
                self.phase = Phase::Reading(reading);
            }
            // A miss proves no gap, so nothing is settled.
            ReadStart::Loading => self.next_place(),
            ReadStart::OutOfRange => self.fail(ErrorCode::NotLeaderOrFollower),
            ReadStart::Failed(error) => self.fail(error),
        }
    }

    fn on_batches(
        &mut self,
        broker: &mut Broker,
        now: Now,
        context: &RequestContext,
        reading: Reading,
        batches: Batches,
    ) {
        if !reading.is_committed {
            return self.acquire(broker, now, context, &reading, batches, &[]);
        }
        let response = [FetchPartitionData { records: None, ..Default::default() }];
        let mut listing = Box::new(Listing { aborted: AbortedTransactions::default(), response });
        listing.aborted.begin(0, reading.view, reading.read.from);
        listing.aborted.records_read(0, &batches);
        self.list_aborted(broker, now, context, reading, batches, listing);
    }

    fn list_aborted(
        &mut self,
        broker: &mut Broker,
        now: Now,
        context: &RequestContext,
        reading: Reading,
        batches: Batches,
        mut listing: Box<Listing>,
    ) {
        if !listing.aborted.fill(broker, context.id, &mut listing.response) {
            broker.share_groups.begin_read(context.id, &reading.key);
            self.phase = Phase::Listing(reading, batches, listing);
            return;
        }
        let [FetchPartitionData { error_code, records, aborted_transactions, .. }] = listing.response;
        if error_code != ErrorCode::None {
            self.fail(error_code);
        } else if records.is_some() {
            // Retention or compaction has reached the batches since they were read.
            self.pass.is_brief = true;
            self.next_place();
        } else {
            self.acquire(broker, now, context, &reading, batches, &aborted_transactions.unwrap_or_default());
        }
    }

    /// Locks records of the batches, and settles their markers, gaps and the `aborted` transactions.
    fn acquire(
        &mut self,
        broker: &mut Broker,
        now: Now,
        context: &RequestContext,
        Reading { key, view, read, .. }: &Reading,
        batches: Batches,
        aborted: &[AbortedTransaction],
    ) {
        // While the disk was read, access or the session may have ended, or a leader transfer or a claim begun.
        let place = self.places[self.pass.place];
        let selection = broker.share_groups.selection(host!(broker, share_groups), now, &self.member);
        if selection != self.demand.selection {
            self.pass.is_outdated = true;
            return self.next_place();
        }
        if let Err(error) = share_acknowledge::find(broker, context, place) {
            return self.fail(error);
        }
        let is_draining = broker.share_groups.is_draining(&broker.replicas, key.0);
        let session = broker.share_groups.sessions_mut().of_fetch(&self.member, context.id);
        let Some(session) = session.filter(|_| !is_draining) else {
            self.pass.is_brief = true;
            return self.next_place();
        };
        session.locked.insert(key.0);
        if !self.demand.has_records {
            session.served = Some(place);
        }
        // A log that compaction has emptied at its end returns no batch.
        let emptied = if read.at_least_one { view.compacted.min(read.upper) } else { read.from };
        let (end, held_bytes) = (batches.next_offset.unwrap_or(emptied), batches.held_bytes);
        let settings = &Settings::of(broker.image().group_config(key.1.as_str()));
        let (part, demand, mut bytes) = (self.parts.entry(place).or_default(), &mut self.demand, 0);
        let host = host!(broker, share_groups);
        let goes_on = broker.share_groups.change(host, now, (key, settings), |delivery, mut room, changes| {
            let (read_bytes, mut cursor) = (batches.bytes, BatchCursor::new(batches));
            let (mut filter, mut next, mut is_first) = (AbortedFilter { aborted, open: Vec::new() }, read.from, true);
            while let Some((header, span)) = cursor.advance() {
                if std::mem::take(&mut is_first) {
                    delivery.measure(read_bytes, Span::new(span.start, end));
                }
                let (before, mut goes_on) = (part.acquired.offsets(), true);
                let runs = if filter.hides(&header) {
                    Vec::new()
                } else if header.is_dense() {
                    vec![span]
                } else if self.decoded_bytes < DECODED_BYTES_MAX {
                    runs_of(&cursor, span, &mut self.decoded_bytes)
                } else {
                    demand.records = 0;
                    return false;
                };
                for run in runs.into_iter().map(|run| run.since(read.from)).filter(|run| !run.is_empty()) {
                    delivery.locks.skip(Span::new(next, run.start), changes);
                    let (batch, time) = ((run, span.len()), (settings, now.monotonic));
                    goes_on = delivery.locks.acquire(batch, time, (demand, &mut room), &mut part.acquired);
                    next = run.end;
                    if !goes_on {
                        break;
                    }
                }
                if part.acquired.offsets() > before {
                    cursor.take().for_each(|slice| part.records.push(slice));
                    bytes += header.batch_bytes;
                }
                if !goes_on {
                    return false;
                }
            }
            delivery.locks.skip(Span::new(next, end), changes);
            end > read.from
        });
        if bytes > 0 {
            (self.bytes, self.held_bytes) = (self.bytes + bytes, self.held_bytes + held_bytes);
            broker.response_budget.keep(context.id, held_bytes);
        }
        match goes_on {
            Some(true) => (self.pass.after, self.pass.skips) = (end, if bytes == 0 { self.pass.skips + 1 } else { 0 }),
            Some(false) => self.next_place(),
            None => self.fail(ErrorCode::NotLeaderOrFollower),
        }
    }

    fn next_place(&mut self) {
        self.pass = Pass { place: self.pass.place + 1, after: Offset(0), skips: 0, ..self.pass };
    }

    /// Ends the current partition with an error, unless it has given records.
    fn fail(&mut self, error: ErrorCode) {
        let part = self.parts.entry(self.places[self.pass.place]).or_default();
        // Java's consumer throws on a storage error, although a repair follows.
        let error = if error == ErrorCode::KafkaStorageError { ErrorCode::NotLeaderOrFollower } else { error };
        part.error = part.acquired.is_empty().then_some(error);
        self.next_place();
    }

    fn end_pass(mut self, broker: &mut Broker, now: Now, context: &RequestContext) -> Progress {
        let has_error = self.parts.values().any(|part| part.error.is_some());
        let is_repeated = broker.share_groups.sessions().get(&self.member).is_some_and(|session| session.has_failed);
        let is_claimed = self.demand.selection == Selection::None;
        if has_error || self.pass.is_brief || is_claimed && broker.share_groups.member_holds_records(&self.member) {
            self.deadline = self.deadline.min(context.started + SHORT_WAIT);
        }
        if self.demand.has_records
            || self.demand.records == 0
            || self.places.is_empty()
            || has_error && !is_repeated
            || now.monotonic >= self.deadline
            || !broker.response_budget.may_wait(context.id, self.places.len())
            || context.client.login.session.is_some() && self.work > USER_TURN
        {
            return self.finish(broker, now, context);
        }
        broker.waits.set_deadline(context.id, self.deadline);
        if self.pass.is_outdated {
            broker.waits.wake_request(context.id);
        }
        wait(self, resume)
    }

    fn finish(mut self, broker: &mut Broker, now: Now, context: &RequestContext) -> Progress {
        let sessions = broker.share_groups.sessions_mut();
        if let Some(session) = sessions.of_fetch(&self.member, context.id) {
            session.has_failed = self.parts.values().any(|part| part.error.is_some());
        } else if sessions.get(&self.member).is_none_or(|session| session.holder() != self.demand.holder) {
            // Closing the session has released what this fetch had acquired.
            self.parts.clear();
        }
        let mut listed: BTreeMap<Place, ShareFetchPartitionData> = BTreeMap::new();
        if self.lists_all {
            listed.extend(self.places.iter().map(|place| (*place, ShareFetchPartitionData::default())));
        }
        for (place, error) in self.settlement.results() {
            let data = listed.entry(*place).or_default();
            if data.acknowledge_error_code == ErrorCode::None {
                data.acknowledge_error_code = *error;
            }
        }
        for (place, part) in self.parts.into_iter().filter(|(_, it)| it.error.is_some() || !it.acquired.is_empty()) {
            let acquired = part.acquired.iter().map(|(span, deliveries)| AcquiredRecords {
                first_offset: span.start.0,
                last_offset: span.end.0 - 1,
                delivery_count: i16::try_from(deliveries).unwrap_or(i16::MAX),
            });
            let data = listed.entry(place).or_default();
            (data.acquired_records, data.records) = (acquired.collect(), Some(part.records));
            data.error_code = part.error.unwrap_or(ErrorCode::None);
        }
        let mut response = ShareFetchResponse {
            throttle_time_ms: quotas::charge(broker, now, context, QuotaKey::ConsumerBytes, self.bytes),
            acquisition_lock_timeout_ms: share_acknowledge::lock_timeout_ms(broker, &self.member.0),
            ..Default::default()
        };
        for (place, mut data) in listed {
            let error = if data.error_code == ErrorCode::None { data.acknowledge_error_code } else { data.error_code };
            data.current_leader =
                share_acknowledge::leader_hint(broker, context, place, error, &mut response.node_endpoints);
            data.partition_index = place.1.0;
            if let (Some(records), Some(partition)) =
                (&data.records, broker.cluster.image().partition(place.0, place.1))
                && !records.is_empty()
            {
                broker.controller.count_fetched(&broker.config, partition.group, None, records.len());
            }
            match response.responses.last_mut().filter(|topic| topic.topic_id == place.0.0) {
                Some(topic) => topic.partitions.push(data),
                None => {
                    response
                        .responses
                        .push(ShareFetchableTopicResponse { topic_id: place.0.0, partitions: vec![data] });
                }
            }
        }
        Progress::Done(respond_with_records(context, &response, self.held_bytes.saturating_sub(self.bytes)))
    }
}

/// Finds the batches that hold nothing for consumers. It must see every batch of a read, in order.
struct AbortedFilter<'a> {
    /// The aborted transactions that have not begun yet, by their first offsets.
    aborted: &'a [AbortedTransaction],
    /// The producers whose current transaction is aborted.
    open: Vec<i64>,
}

impl AbortedFilter<'_> {
    fn hides(&mut self, header: &BatchHeader) -> bool {
        let begun = self.aborted.partition_point(|transaction| transaction.first_offset <= header.last_offset());
        self.open.extend(self.aborted[..begun].iter().map(|transaction| transaction.producer_id));
        self.aborted = &self.aborted[begun..];
        if header.attributes.is_control() {
            self.open.retain(|producer| *producer != header.producer.id);
            return true;
        }
        header.attributes.is_transactional() && self.open.contains(&header.producer.id)
    }
}

/// The offsets of the cursor's batch that have records. Adds the bytes that it decodes to `decoded`.
fn runs_of(cursor: &BatchCursor, span: Span, decoded: &mut usize) -> Vec<Span> {
    let records = cursor.records(SPARSE_BYTES_MAX);
    *decoded += records.as_ref().map_or(SPARSE_BYTES_MAX, RecordIter::body_bytes);
    let offsets = records.map(|records| records.map(|record| Some(record.ok()?.offset)).collect::<Option<Vec<_>>>());
    let Some(offsets) = offsets.flatten() else { return vec![span] };
    let runs = offsets.chunk_by(|one, next| one + 1 == *next);
    runs.map(|run| Span::new(Offset(run[0]), Offset(run[run.len() - 1] + 1))).collect()
}
