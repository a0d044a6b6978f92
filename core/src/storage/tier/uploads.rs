//! Copies the applied batches of the partitions that this node leads into objects, and proposes their rows.
//!
//! An upload reads the log in steps, has a job collect the batches, and stores the object with one PUT. Invariant: a row
//! is proposed only after its PUT has succeeded, and an upload holds its share of the memory budget until it ends.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use kauri_protocol::records::HEADER_BYTES;
use slog::warn;

use super::{
    Context,
    store::{Backoff, Failure},
};
use crate::{
    ids::{GroupId, Offset, OperationId},
    io::{Effects, Issuer, Job, JobOutput, LogReader, StoreAction, StoreResult, StoreUser},
    log::segment::{Read, ReadPlan, ReadResult, Row, build_object},
    partition::PartitionCommand,
    storage::FinishedRead,
    time::Monotonic,
};

/// An object ends with the batch that reaches this size, or with a segment before that.
const OBJECT_BYTES: usize = 16 << 20;
const READ_BYTES: usize = 1 << 20;
/// The objects of one partition that may be on their way into the manifest.
const PARTITION_UPLOADS_MAX: usize = 2;
const UPLOADS_MAX: usize = 32;
/// A row is proposed again if the manifest lacks it after this long.
const REPEAT_AFTER: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct Uploads {
    partitions: BTreeMap<GroupId, Progress>,
    /// The partitions that wait for memory, in the order of their arrival.
    waiting: VecDeque<GroupId>,
    uploads: Vec<Upload>,
    jobs: Vec<Job>,
    /// No upload starts earlier, for `remote.log.manager.copy.max.bytes.per.second`.
    throttled_until: Monotonic,
    is_throttled: bool,
}

#[derive(Debug, Default)]
struct Progress {
    /// Where the next object begins.
    next: Offset,
    /// Local retention waits for the batches before this offset.
    wanted: Offset,
    /// An object that is lost or damaged while its batches are still local.
    bad: Option<Row>,
    /// The objects in the store that the manifest lacks, by their end.
    stored: BTreeMap<Offset, Row>,
    proposed: Option<Proposed>,
    is_waiting: bool,
    compacted: Option<Compacted>,
    backoff: Backoff,
}

#[derive(Clone, Copy, Debug)]
struct Proposed {
    row: Row,
    at: Monotonic,
}

/// Compacted records that block a partition's uploads.
#[derive(Clone, Copy, Debug)]
pub(super) struct Compacted {
    pub(super) until: Offset,
    pub(super) since: Monotonic,
}

#[derive(Debug)]
struct Upload {
    group: GroupId,
    /// False once this node has stopped leading the partition. The upload then ends with its operation.
    is_wanted: bool,
    /// It must end at `read.upper`, as the bad object does.
    replaces: bool,
    start: Offset,
    read: Read,
    reserved_bytes: usize,
    /// A job has them during [`Stage::Building`].
    data: Vec<u8>,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Ready,
    Reading(OperationId, ReadPlan),
    Building(OperationId),
    /// Without an operation, the PUT waits for its retry.
    Putting(Option<OperationId>, Row, Vec<Bytes>),
}

enum Built {
    Part(Vec<u8>),
    Object(Row, Vec<Bytes>),
}

impl Upload {
    fn operation(&self) -> Option<OperationId> {
        match self.stage {
            Stage::Ready => None,
            Stage::Reading(id, _) | Stage::Building(id) => Some(id),
            Stage::Putting(id, ..) => id,
        }
    }
}

impl Uploads {
    pub(super) fn lead(&mut self, group: GroupId) {
        self.partitions.entry(group).or_default();
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.partitions.remove(&group);
        self.waiting.retain(|waiting| *waiting != group);
        self.uploads.iter_mut().filter(|upload| upload.group == group).for_each(|upload| upload.is_wanted = false);
        self.uploads.retain(|upload| upload.is_wanted || upload.operation().is_some());
    }

    /// Uploads the batches before `offset`, even if they do not fill an object.
    pub(super) fn want(&mut self, group: GroupId, offset: Offset) {
        self.partitions.entry(group).and_modify(|progress| progress.wanted = offset);
    }

    /// Uploads the batches of `object` again, under a new name.
    pub(super) fn replace(&mut self, group: GroupId, object: Row) {
        self.partitions.entry(group).and_modify(|progress| progress.bad = Some(object));
    }

    /// Ends a pause that an earlier rate limit has caused.
    pub(super) fn reconfigure(&mut self) {
        self.throttled_until = Monotonic(0);
    }

    pub(super) fn failure(&self, group: GroupId) -> Option<&Failure> {
        self.partitions.get(&group)?.backoff.failure()
    }

    pub(super) fn compacted(&self, group: GroupId) -> Option<Compacted> {
        self.partitions.get(&group)?.compacted
    }

    pub(super) fn reserved_bytes(&self) -> usize {
        self.uploads.iter().map(|upload| upload.reserved_bytes).sum()
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        let is_ready = self.uploads.iter().any(|upload| matches!(upload.stage, Stage::Ready));
        if is_ready { Some(Monotonic(0)) } else { self.is_throttled.then_some(self.throttled_until) }
    }

    pub(super) fn take_jobs(&mut self, effects: &mut Effects) {
        effects.jobs.append(&mut self.jobs);
    }

    /// Proposes a partition's stored objects, repeats its failed PUTs, and queues it if another object is due.
    pub(super) fn step(&mut self, context: &mut Context<'_, '_>, group: GroupId) {
        let Some(progress) = self.partitions.get_mut(&group) else { return };
        let Some(state) = context.host.replicas.partition_state(group) else { return };
        let now = context.now;
        let end = state.uploaded_end();
        progress.bad.take_if(|bad| state.manifest().rows_after(bad.end.plus(-1)).next() != Some(bad));
        progress.compacted.take_if(|_| !state.has_compacted_records());
        progress.stored.retain(|_, row| row.end > end || state.accepts_object(row));
        let is_idle = !self.uploads.iter().any(|upload| upload.group == group && upload.is_wanted);
        let accepted = progress.stored.values().find(|row| state.accepts_object(row)).copied();
        if is_idle && accepted.is_none() {
            // What is left does not continue the manifest, so the next object begins at its end.
            progress.stored.clear();
            progress.next = end;
        }
        progress.next = progress.next.max(end);
        let is_recent =
            |row| progress.proposed.is_some_and(|last| last.row == row && now.since(last.at) < REPEAT_AFTER);
        if let Some(row) = accepted.filter(|row| !is_recent(*row)) {
            progress.proposed = Some(Proposed { row, at: now });
            context.propose(group, PartitionCommand::AddObject(row));
        }
        if progress.backoff.is_paused(now) {
            return;
        }
        for upload in self.uploads.iter_mut().filter(|upload| upload.group == group) {
            put(context, upload);
        }
        if !progress.is_waiting && self.plan(context, group).is_some() {
            self.partitions.entry(group).and_modify(|progress| progress.is_waiting = true);
            self.waiting.push_back(group);
        }
    }

    /// Starts the uploads that have room, and the next read of each.
    pub(super) fn poll(&mut self, context: &mut Context<'_, '_>) {
        self.is_throttled = !self.waiting.is_empty() && context.now < self.throttled_until;
        while let Some(&group) = self.waiting.front().filter(|_| !self.is_throttled) {
            if let Some(mut upload) = self.plan(context, group) {
                let has_room = self.uploads.len() < UPLOADS_MAX
                    && self.reserved_bytes() + upload.reserved_bytes <= context.host.config.resources.tier_upload_bytes;
                if !has_room && !self.uploads.is_empty() {
                    break;
                }
                upload.data.reserve_exact(upload.read.max_bytes);
                self.uploads.push(upload);
            }
            self.waiting.pop_front();
            self.partitions.entry(group).and_modify(|progress| progress.is_waiting = false);
        }
        while let Some(position) = self.uploads.iter().position(|upload| matches!(upload.stage, Stage::Ready)) {
            let upload = self.uploads.swap_remove(position);
            let log = context.host.replicas.log_mut(upload.group).expect("an upload ends with its leadership");
            let left = upload.read.max_bytes.saturating_sub(upload.data.len());
            let result = log.read(Read { max_bytes: left.min(READ_BYTES), ..upload.read });
            self.on_read(context, upload, result);
        }
    }

    /// The partition's next upload, if one is due. Its `read.max_bytes` is the expected size of the object.
    fn plan(&mut self, context: &Context<'_, '_>, group: GroupId) -> Option<Upload> {
        let progress = self.partitions.get_mut(&group)?;
        let partition = context.host.replicas.get(&group)?.partition()?;
        let log = &partition.log;
        let object_bytes = limit!(TierObject, OBJECT_BYTES) as u64;
        let own = || self.uploads.iter().filter(|upload| upload.group == group && upload.is_wanted);
        let is_reading = own().any(|upload| !matches!(upload.stage, Stage::Putting(..)));
        let open = own().count() + progress.stored.len();
        let waiting = log.bytes_from(progress.next);
        let (start, upper, bytes) = match progress.bad {
            _ if is_reading || open >= PARTITION_UPLOADS_MAX || progress.backoff.is_paused(context.now) => return None,
            Some(_) if open > 0 => return None,
            Some(bad) => (bad.start.max(partition.state.kept_start()), bad.end, bad.bytes),
            None if *waiting.start() < object_bytes && progress.wanted <= progress.next => return None,
            None => {
                let upper = log.segment_end_within(progress.next, object_bytes).unwrap_or(log.next_offset());
                (progress.next, upper, object_bytes.min(*waiting.end()))
            }
        };
        let configs = &context.host.image.topic_of_group(group)?.0.configs;
        if !configs.is_tiered() || configs.is_copy_disabled() || !context.is_owner {
            return None;
        }
        if partition.state.has_compacted_records() {
            let since = progress.compacted.map(|it| it.since);
            let until = partition.state.compactions().newest().until;
            if since.is_none() {
                warn!(context.host.logger, "a tiered partition is not uploaded while it has compacted records";
                    "group" => group.0, "compacted_until" => until.0);
            }
            progress.compacted = Some(Compacted { until, since: since.unwrap_or(context.now) });
            return None;
        }
        let bytes = usize::try_from(bytes).expect("an object fits into memory");
        // The last batch may exceed the object's size, and is read before it is copied.
        let batch_bytes = u64::from(configs.max_message_bytes()).max(READ_BYTES as u64);
        let beyond = 2 * batch_bytes.min(*log.bytes_from(start).end());
        Some(Upload {
            group,
            is_wanted: true,
            replaces: progress.bad.is_some(),
            start,
            read: Read { from: start, upper, max_bytes: bytes, at_least_one: true },
            reserved_bytes: bytes + beyond as usize,
            data: Vec::new(),
            stage: Stage::Ready,
        })
    }

    /// Completes a read of the disk.
    pub(super) fn finish_read(&mut self, context: &mut Context<'_, '_>, read: FinishedRead) {
        let mut upload = self.take(read.id);
        let Stage::Reading(_, plan) = std::mem::replace(&mut upload.stage, Stage::Ready) else {
            unreachable!("an upload that waits for the disk is reading")
        };
        let Some(log) = context.host.replicas.log_mut(read.group) else { return };
        let result = log.complete_read(plan, read.result).unwrap_or_else(|error| {
            context.queues.damage.report(read.group, &error);
            ReadResult::Damaged
        });
        match result {
            result if upload.is_wanted => self.on_read(context, upload, result),
            ReadResult::NeedsDisk(plan) => log.cancel_read(plan),
            ReadResult::Ready(_) | ReadResult::Empty | ReadResult::OutOfRange | ReadResult::Damaged => {}
        }
    }

    fn on_read(&mut self, context: &mut Context<'_, '_>, mut upload: Upload, result: ReadResult) {
        let group = upload.group;
        let ids = &mut *context.host.ids;
        let batches = match result {
            ReadResult::NeedsDisk(plan) => {
                upload.stage = Stage::Reading(context.queues.reads.start(ids, LogReader::Upload, plan.action()), plan);
                return self.uploads.push(upload);
            }
            ReadResult::Ready(batches) if batches.bytes > HEADER_BYTES => batches,
            // Reads of the tier skip nothing, so it must not get a batch without records: KafkaJS stalls on one.
            ReadResult::Ready(_) | ReadResult::Empty => Default::default(),
            // Retention has passed the upload.
            ReadResult::OutOfRange => return,
            ReadResult::Damaged => {
                context.queues.damage.queue_repair(group);
                // The damage has its own warning.
                self.fail(context, group, "a segment waits for its repair");
                return;
            }
        };
        let bytes = upload.data.len() + batches.bytes;
        if bytes == 0 {
            // Only empty batches precede `upper`, so the object must reach further, or wait for a batch.
            let end = context.host.replicas.partition_state(group).map(|state| state.next_offset());
            match end.filter(|end| *end > upload.read.upper && !upload.replaces) {
                Some(end) => {
                    upload.read.upper = end;
                    self.uploads.push(upload);
                }
                None => self.want(group, Offset(0)),
            }
            return;
        }
        upload.read.from = batches.next_offset.unwrap_or(upload.read.upper);
        let is_full = bytes >= limit!(TierObject, OBJECT_BYTES) && !upload.replaces;
        let id = (is_full || upload.read.from >= upload.read.upper).then(|| context.random.next_u64());
        let start = upload.start;
        let mut data = std::mem::take(&mut upload.data);
        let job = ids.next_id(Issuer::UploadJob);
        self.jobs.push(Job::new(job, move || {
            data.reserve_exact(batches.bytes);
            batches.slices.iter().for_each(|slice| data.extend_from_slice(slice));
            match id {
                Some(id) => {
                    let (row, content) = build_object(group, id, start, data.into());
                    Built::Object(row, content)
                }
                None => Built::Part(data),
            }
        }));
        upload.stage = Stage::Building(job);
        self.uploads.push(upload);
    }

    /// Returns the partition, which needs a [`Self::step`].
    pub(super) fn job_done(&mut self, context: &mut Context<'_, '_>, job: OperationId, output: JobOutput) -> GroupId {
        let mut upload = self.take(job);
        let group = upload.group;
        let Some(progress) = self.partitions.get_mut(&group).filter(|_| upload.is_wanted) else { return group };
        match *output.downcast().expect("an upload's job builds its object") {
            Built::Part(data) => {
                upload.data = data;
                upload.stage = Stage::Ready;
            }
            Built::Object(row, content) => {
                if let Some(rate) = context.host.config.upload_bytes_per_second {
                    let pause = Duration::from_secs_f64(row.bytes as f64 / rate as f64);
                    self.throttled_until = self.throttled_until.max(context.now) + pause;
                }
                progress.next = progress.next.max(row.end);
                upload.reserved_bytes = row.bytes as usize;
                upload.stage = Stage::Putting(None, row, content);
                put(context, &mut upload);
            }
        }
        self.uploads.push(upload);
        group
    }

    /// Returns the partition, which needs a [`Self::step`].
    pub(super) fn on_result(&mut self, context: &mut Context<'_, '_>, id: OperationId, result: StoreResult) -> GroupId {
        let mut upload = self.take(id);
        let group = upload.group;
        let Stage::Putting(operation, row, _) = &mut upload.stage else {
            unreachable!("an upload that waits for the store is putting")
        };
        match (self.partitions.get_mut(&group).filter(|_| upload.is_wanted), result) {
            (None, _) => {}
            (Some(progress), Ok(_)) => {
                sometimes!(ObjectUploaded);
                progress.stored.insert(row.end, *row);
                progress.backoff.succeed();
            }
            (Some(_), Err(error)) => {
                *operation = None;
                self.uploads.push(upload);
                if self.fail(context, group, &error.to_string()) {
                    warn!(context.host.logger, "an upload failed, and is repeated"; "group" => group.0, "reason" => %error);
                }
            }
        }
        group
    }

    fn take(&mut self, id: OperationId) -> Upload {
        let position = self.uploads.iter().position(|upload| upload.operation() == Some(id));
        self.uploads.swap_remove(position.expect("an upload stays until its operation ends"))
    }

    /// Returns whether this is the first failure.
    fn fail(&mut self, context: &Context<'_, '_>, group: GroupId, reason: &str) -> bool {
        self.partitions.get_mut(&group).is_some_and(|progress| progress.backoff.fail(context.now, reason))
    }
}

/// Starts the PUT of a complete object that has none in flight.
fn put(context: &mut Context<'_, '_>, upload: &mut Upload) {
    if let Stage::Putting(operation @ None, row, slices) = &mut upload.stage
        && let Some(name) = context.name(upload.group, row).filter(|_| context.is_owner)
    {
        *operation = Some(context.start(StoreUser::Upload, StoreAction::Put { name, slices: slices.clone() }));
    }
}
