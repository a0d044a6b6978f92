//! Tiered storage: old records in an object store. See docs/design/tiered-storage.md.
//!
//! [`Tier`] routes between its parts. Leaders upload, move the local start and delete; every replica reads through the
//! cache. All retries happen at its tick, so a failure needs no timer of its own.
//!
//! Invariant: nothing waits for the store but a read below a partition's local start.

mod cache;
mod deleted_topics;
mod deletion;
mod descriptions;
mod findings;
mod local_start;
mod loss_checks;
mod ownership;
mod problems;
mod proof;
mod read_back;
mod reads;
mod scrub;
mod store;
mod uploads;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_protocol::ErrorCode;

pub(super) use self::reads::read_last_gap;
use self::{
    cache::{Cache, Miss, Part},
    deletion::Deletions,
    descriptions::Descriptions,
    findings::Findings,
    local_start::LocalStarts,
    loss_checks::LossChecks,
    ownership::Ownership,
    read_back::{Message, ReadBacks},
    reads::{Markers, Reader},
    scrub::Scrub,
    store::Store,
    uploads::Uploads,
};
pub(crate) use self::{problems::TierProblem, store::StoreCounts};
use super::{FinishedRead, Host, Queues, ReadStart, StorageEvent};
use crate::{
    codec::Codec,
    config::NodeConfig,
    ids::{GroupId, NodeId, Offset, OperationId, Waiter},
    io::{Effects, Issuer, JobOutput, StoreAction, StoreResult, StoreUser},
    log::segment::{Batches, Read, Row},
    network::PeerMessage,
    partition::{Loss, PartitionCommand, PartitionState},
    rng::Rng,
    time::{Monotonic, Now, earliest},
    waits::ControllerError,
};

const TICK: Duration = Duration::from_millis(500);

pub(crate) struct Tier {
    store: Store,
    random: Rng,
    ownership: Ownership,
    cache: Cache,
    markers: Markers,
    uploads: Uploads,
    local_starts: LocalStarts,
    read_backs: ReadBacks,
    /// Also has the messages to this node itself.
    outbox: Vec<(NodeId, Message)>,
    deletions: Deletions,
    descriptions: Descriptions,
    /// The partitions led here that are tiered or have been, each with the end of its uploads as last seen.
    led: BTreeMap<GroupId, Offset>,
    /// Leaderships or topics have changed since `led` was filled.
    is_outdated: bool,
    /// The partitions whose uploads or local start may continue.
    due: BTreeSet<GroupId>,
    /// The partitions whose retention must be checked ahead of its timer.
    retention_due: BTreeSet<GroupId>,
    /// The partitions whose retention waits for their oldest page.
    retention_waits: BTreeSet<GroupId>,
    scrub: Scrub,
    findings: Findings,
    loss_checks: LossChecks,
    /// `None` on a node without a store.
    tick_at: Option<Monotonic>,
    hits: u64,
    misses: u64,
}

/// Counters for metrics.
pub(crate) struct TierCounts {
    pub(crate) store: StoreCounts,
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    pub(crate) cache_bytes: usize,
    pub(crate) upload_bytes: usize,
}

/// What the parts that write share during one call.
struct Context<'a, 'b> {
    host: &'a mut Host<'b>,
    queues: &'a mut Queues,
    store: &'a mut Store,
    outbox: &'a mut Vec<(NodeId, Message)>,
    random: &'a mut Rng,
    now: Monotonic,
    /// See [`Ownership::is_owner`].
    is_owner: bool,
}

macro_rules! context {
    ($tier:ident, $host:ident, $queues:ident, $now:ident) => {
        &mut Context {
            is_owner: $tier.ownership.is_owner($host),
            host: &mut *$host,
            queues: &mut *$queues,
            store: &mut $tier.store,
            outbox: &mut $tier.outbox,
            random: &mut $tier.random,
            now: $now,
        }
    };
}

impl Context<'_, '_> {
    fn start(&mut self, user: StoreUser, action: StoreAction) -> OperationId {
        self.store.start(self.host.ids, user, action)
    }

    fn send(&mut self, to: NodeId, message: Message) {
        self.outbox.push((to, message));
    }

    fn propose(&mut self, group: GroupId, command: PartitionCommand) {
        self.queues.events.push(StorageEvent::Propose(group, command));
    }

    fn directory(&self, group: GroupId) -> Option<String> {
        directory(self.host, group)
    }

    fn name(&self, group: GroupId, row: &Row) -> Option<String> {
        Some(format!("{}/{}", self.directory(group)?, row.name()))
    }
}

/// The directory of a partition's objects; `None` if this node has no store, or its image lacks the tier or the topic.
fn directory(host: &Host<'_>, group: GroupId) -> Option<String> {
    let tier = host.image.tier().filter(|_| host.config.remote_storage.is_some())?;
    Some(tier.directory(group, host.image.topic_of_group(group)?.0.id))
}

/// The index of the newest object or page whose records only the store has.
fn newest_remote(host: &Host<'_>, group: GroupId) -> Option<Part> {
    let state = host.replicas.partition_state(group)?;
    let row = state.manifest().rows().iter().rfind(|row| row.end <= state.local_start() && state.needs(row))?;
    Some(Part::index(&directory(host, group)?, *row))
}

impl Tier {
    pub(super) fn new(now: Monotonic, config: &NodeConfig, random: Rng) -> Self {
        let marker_bytes = config.resources.tier_cache_bytes / 8;
        Self {
            store: Store::default(),
            random,
            ownership: Ownership::default(),
            cache: Cache::new(config.resources.tier_cache_bytes - marker_bytes),
            markers: Markers::new(marker_bytes),
            uploads: Uploads::default(),
            local_starts: LocalStarts::default(),
            read_backs: ReadBacks::default(),
            outbox: Vec::new(),
            deletions: Deletions::default(),
            descriptions: Descriptions::default(),
            led: BTreeMap::new(),
            is_outdated: true,
            due: BTreeSet::new(),
            retention_due: BTreeSet::new(),
            retention_waits: BTreeSet::new(),
            scrub: Scrub::new(now),
            findings: Findings::default(),
            loss_checks: LossChecks::default(),
            tick_at: config.remote_storage.is_some().then_some(now),
            hits: 0,
            misses: 0,
        }
    }

    /// Call it when this node begins to serve a partition, and when topics change.
    pub(crate) fn review(&mut self) {
        self.is_outdated = true;
    }

    /// Ends the work of a leader.
    pub(crate) fn resign(&mut self, group: GroupId) {
        if self.led.remove(&group).is_some() {
            self.uploads.forget(group);
            self.local_starts.forget(group);
            self.deletions.forget(group);
            self.descriptions.forget(group);
        }
    }

    /// See [`Ownership::adopt`].
    pub(crate) fn adopt(&mut self, waiter: Waiter) -> Result<(), ControllerError> {
        self.ownership.adopt(waiter)
    }

    pub(crate) fn counts(&self) -> TierCounts {
        let cache_bytes = self.cache.bytes() + self.markers.bytes();
        let upload_bytes = self.uploads.reserved_bytes() + self.read_backs.reserved_bytes();
        TierCounts { store: self.store.counts, hits: self.hits, misses: self.misses, cache_bytes, upload_bytes }
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.resign(group);
        self.cache.forget(group);
        self.markers.sweep(self.cache.now(), Some(group));
    }

    pub(super) fn reconfigure(&mut self) {
        self.uploads.reconfigure();
    }

    pub(super) fn applied(&mut self, group: GroupId, state: &PartitionState) {
        if let Some(end) = self.led.get_mut(&group) {
            self.due.insert(group);
            // Otherwise a restore could fill the disk between two checks.
            if *end < state.uploaded_end() {
                self.retention_due.insert(group);
            }
            *end = state.uploaded_end();
        }
    }

    pub(super) fn take_retention_due(&mut self) -> BTreeSet<GroupId> {
        std::mem::take(&mut self.retention_due)
    }

    /// Notes that local retention needs no batch before `offset`. Only its periodic check forces an object that is not
    /// full, or a producer of old records would get one for each round trip to the store.
    pub(super) fn release(&mut self, group: GroupId, offset: Offset, is_periodic: bool) {
        self.local_starts.want(group, offset);
        if is_periodic {
            self.uploads.want(group, offset);
        }
        self.due.insert(group);
    }

    /// The objects of a page, for retention. If it is not loaded, retention is due again when it arrives.
    pub(super) fn objects_of(&mut self, host: &mut Host<'_>, group: GroupId, page: Row) -> Option<Vec<Row>> {
        let objects = self.with_reader(host, group, |reader| reader.objects_of(page));
        self.retention_waits.extend((objects == Err(Miss::Loading)).then_some(group));
        objects.ok()
    }

    /// Reads between the kept start and the local start.
    pub(super) fn read(&mut self, host: &mut Host<'_>, group: GroupId, read: Read, is_committed: bool) -> ReadStart {
        if read.from >= read.upper || read.max_bytes == 0 && !read.at_least_one {
            return ReadStart::Empty;
        }
        let result = self.with_reader(host, group, |reader| reader.read(read, is_committed));
        match result {
            Ok(_) => self.hits += 1,
            Err(_) => self.misses += 1,
        }
        start_of(result.map(|batches| Some(batches).filter(|it| it.bytes > 0)))
    }

    /// See [`Reader::find`]. [`ReadStart::Empty`] if the search continues in the local log.
    pub(super) fn find(&mut self, host: &mut Host<'_>, group: GroupId, from: &mut Offset, timestamp: i64) -> ReadStart {
        start_of(self.with_reader(host, group, |reader| reader.find(from, timestamp)))
    }

    fn with_reader<T>(
        &mut self,
        host: &mut Host<'_>,
        group: GroupId,
        read: impl FnOnce(&mut Reader<'_>) -> Result<T, Miss>,
    ) -> Result<T, Miss> {
        let (directory, state) =
            directory(host, group).zip(host.replicas.partition_state(group)).ok_or(Miss::Failed)?;
        let Self { cache, markers, store, .. } = self;
        let result = read(&mut Reader { cache, markers, store, ids: host.ids, group, state, directory });
        // The read may have released the room that others wait for.
        self.cache.admit(&mut self.store, host.ids);
        result
    }

    pub(super) fn poll(&mut self, host: &mut Host<'_>, queues: &mut Queues, now: Monotonic) {
        let Some(tick_at) = self.tick_at else { return };
        self.cache.set_time(now);
        if now >= tick_at {
            self.tick_at = Some(now + TICK);
            self.tick(host, queues, now);
        }
        self.cache.admit(&mut self.store, host.ids);
        let context = context!(self, host, queues, now);
        for group in std::mem::take(&mut self.due) {
            self.local_starts.step(context, &mut self.ownership, group);
            if let Some(bad) = self.local_starts.bad(group) {
                self.uploads.replace(group, bad);
            }
            self.uploads.step(context, group);
        }
        self.local_starts.poll(context);
        self.uploads.poll(context);
        self.loss_checks.poll(context, &mut self.ownership, &mut self.findings);
        self.descriptions.poll(context, &self.ownership);
        self.deletions.poll(context, &mut self.ownership);
        self.ownership.poll(context);
    }

    pub(super) fn check_loss(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        now: Monotonic,
        group: GroupId,
        loss: &Loss,
        waiter: Waiter,
    ) {
        self.loss_checks.start(context!(self, host, queues, now), group, Part::lost(loss), waiter);
    }

    pub(super) fn send_messages(&mut self, host: &mut Host<'_>, queues: &mut Queues, now: Now) {
        for (to, message) in std::mem::take(&mut self.outbox) {
            if to == host.config.node {
                self.on_message(host, queues, now.monotonic, to, message);
            } else {
                // A leader repeats its request until it has a response.
                let _ = host.network.try_send(now, to, PeerMessage::ReadBack, message.to_bytes().into());
            }
        }
    }

    pub(super) fn on_message(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        now: Monotonic,
        from: NodeId,
        message: Message,
    ) {
        match message {
            Message::Request(request) => self.read_backs.on_request(context!(self, host, queues, now), from, request),
            Message::Response { request, outcome } => {
                self.loss_checks.on_response(from, &request, &outcome);
                self.local_starts.on_response(from, &request, &outcome);
                self.due.extend(self.led.contains_key(&request.group).then_some(request.group));
            }
        }
    }

    fn tick(&mut self, host: &mut Host<'_>, queues: &mut Queues, now: Monotonic) {
        if host.image.tier().is_some_and(|tier| tier.is_used) && std::mem::take(&mut self.is_outdated) {
            for (&group, replica) in host.replicas.iter().filter(|(_, replica)| replica.is_serving()) {
                let is_tiered = || host.image.topic_of_group(group).is_some_and(|(it, _)| it.configs.is_tiered());
                if replica.partition().is_some_and(|it| it.state.manifest().is_used() || is_tiered()) {
                    if !self.led.contains_key(&group) {
                        self.scrub.lead(host, group);
                    }
                    self.led.entry(group).or_default();
                    self.uploads.lead(group);
                    self.local_starts.lead(group);
                    self.retention_due.insert(group);
                }
            }
        }
        self.due.extend(self.led.keys());
        let context = context!(self, host, queues, now);
        self.descriptions.schedule(context, &mut self.ownership, self.led.keys().copied());
        self.deletions.schedule(context!(self, host, queues, now), self.led.keys().copied());
        self.ownership.tick(host, now);
        self.findings.tick(context!(self, host, queues, now), self.led.keys().copied());
        self.scrub.read_newest(context!(self, host, queues, now));
        // During an outage the scrub would pass objects without having read them.
        if host.image.tier().is_some_and(|tier| self.ownership.finds(tier)) {
            self.scrub.tick(context!(self, host, queues, now), self.led.keys().copied());
        }
        self.markers.sweep(now, None);
        self.cache.sweep().into_iter().for_each(|group| self.wake(queues, group));
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        let has_work = !self.due.is_empty() || !self.retention_due.is_empty() || !self.outbox.is_empty();
        earliest(self.tick_at, self.uploads.next_deadline()).map(|at| if has_work { Monotonic(0) } else { at })
    }

    pub(super) fn take_effects(&mut self, effects: &mut Effects) {
        self.store.take_operations(effects);
        self.uploads.take_jobs(effects);
        self.read_backs.take_jobs(effects);
    }

    pub(super) fn finish_read(&mut self, host: &mut Host<'_>, queues: &mut Queues, now: Monotonic, read: FinishedRead) {
        self.uploads.finish_read(context!(self, host, queues, now), read);
    }

    pub(super) fn job_done(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        now: Monotonic,
        job: OperationId,
        output: JobOutput,
    ) {
        let context = context!(self, host, queues, now);
        if job.issuer == Issuer::ReadBackJob {
            self.read_backs.job_done(context, job, output);
        } else {
            self.due.insert(self.uploads.job_done(context, job, output));
        }
    }

    pub(super) fn on_result(
        &mut self,
        host: &mut Host<'_>,
        queues: &mut Queues,
        time: Now,
        id: OperationId,
        result: StoreResult,
    ) {
        let now = time.monotonic;
        let Issuer::Store(user) = id.issuer else { unreachable!("the tier issues every request to the store") };
        self.store.count(&result);
        self.cache.set_time(now);
        // A listing of the claims tells whether this node has lost the whole store.
        if result.is_err() && user != StoreUser::Ownership {
            self.ownership.check();
        }
        let context = context!(self, host, queues, now);
        match user {
            StoreUser::Cache => {
                let Some(key) = self.cache.on_result(id, &result) else { return };
                match self.cache.get(key).filter(|entry| entry.content().is_none()) {
                    Some(failed) => self.findings.suspect(context, key.group, &failed.part),
                    None => self.findings.clear(context, key),
                }
                self.wake(queues, key.group);
            }
            StoreUser::Scrub => self.scrub.on_result(context, &mut self.findings, id, result),
            StoreUser::Findings => self.findings.on_result(context, id, result),
            StoreUser::Upload => drop(self.due.insert(self.uploads.on_result(context, id, result))),
            StoreUser::LocalStart => self.due.extend(self.local_starts.on_result(now, id, result)),
            StoreUser::ReadBack => self.read_backs.on_result(context, id, result),
            StoreUser::Deletion => {
                self.deletions.on_result(context, context.host.network.agreed_wall(time), id, result);
            }
            StoreUser::Description => self.descriptions.on_result(context, id, result),
            StoreUser::Ownership => {
                self.ownership.on_result(context, id, result);
                self.due.extend(self.local_starts.unconfirmed());
            }
        }
    }

    fn wake(&mut self, queues: &mut Queues, group: GroupId) {
        self.retention_due.extend(self.retention_waits.take(&group));
        queues.loaded.insert(group);
    }

    pub(super) fn assert_invariants(&self, replicas: &crate::replicas::Replicas) {
        self.cache.assert_invariants();
        for group in self.led.keys() {
            assert!(replicas.may_lead(*group), "group {group} uploads, so it must be led here");
        }
    }
}

fn start_of(result: Result<Option<Batches>, Miss>) -> ReadStart {
    match result {
        Ok(Some(batches)) => ReadStart::Ready(batches),
        Ok(None) => ReadStart::Empty,
        Err(Miss::Loading) => ReadStart::Loading,
        Err(Miss::Failed) => ReadStart::Failed(ErrorCode::KafkaStorageError),
    }
}
