//! Decides where produced batches are decompressed for their validation or converted to their topic's compression, and
//! how much: a small request can expand to gigabytes.
//!
//! A request with much compressed data, or with a batch to convert, goes to a job before it starts, while its
//! connection pauses. The shard validates all other batches itself, and also those that a job found invalid. So a job
//! changes no result of validation. The job of an import is different: its errors are final, and each batch has a
//! budget of its own, because only administrators import and they cannot split the source's batches. It queues again
//! after each [`DECOMPRESSED_TURN_BYTES`], so that it holds up no producer.
//!
//! Invariants: a Produce request decompresses to at most a fixed size plus a multiple of its own size. Once the shard
//! has decompressed [`DECOMPRESSED_TURN_BYTES`] in a turn, further requests with records wait for the next turn. A job
//! starts only when the memory for its conversions is reserved. A batch whose conversion exceeds a budget is stored as
//! it was sent, so no budget of conversions loses or refuses a record.
//!
//! Whoever validates a batch also takes its conditions out of it. That is never skipped.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kauri_protocol::{
    error::ErrorCode,
    records::{BatchHeader, Compression},
};

use crate::{
    ids::{ConnectionId, OperationId},
    io::{Effects, Issuer, Job, JobOutput, OperationIds},
    limits::DECOMPRESSED_BYTES_MAX,
    partition::{Conditions, Invalid, Rules, Valid, validate, validate_import},
    resources::Resources,
    session::{Request, RequestContext},
    time::Wall,
};

const COMPRESSION_RATIO_MAX: usize = 64;
/// Validation may decompress a request to this many bytes plus [`COMPRESSION_RATIO_MAX`] times its length. Repetitive
/// text compresses a hundredfold, and clients fill batches by their compressed size.
const DECOMPRESSED_BYTES_FREE: usize = 16 << 20;
/// Once a turn has decompressed this many bytes, further produce requests wait for the next turn.
const DECOMPRESSED_TURN_BYTES: usize = 16 << 20;
/// The most that a job decompresses for conversions, beyond `max.message.bytes`.
const CONVERTED_JOB_BYTES: usize = 16 << 20;
/// The records that the shard itself converts in a turn: after a change of the topic, or for a client that has gone.
const CONVERTED_TURN_BYTES: usize = 256 << 10;
/// Once a turn has compressed this many bytes again to remove conditions, further requests wait for the next turn.
const CONDITIONAL_TURN_BYTES: usize = 1 << 20;
/// The shard's level of compression. A high one would hold up all partitions of the node.
const FASTEST_LEVEL: i32 = 1;
/// A conversion holds its records decompressed, compressed, and in their final allocation.
const CONVERSION_COPIES: usize = 3;

/// One batch of a Produce request.
#[derive(Debug)]
pub(crate) struct Unvalidated {
    /// The position of its partition in the request.
    pub(crate) part: u32,
    /// The index of that partition in its topic.
    pub(crate) partition: i32,
    pub(crate) records: Bytes,
    pub(crate) rules: Rules,
}

/// What is known about the request that is being validated.
#[derive(Debug, Default)]
struct Validated {
    decompressed_bytes: usize,
    /// The parts that a job found valid, with the rules that it applied and the result of their conversion.
    parts: BTreeMap<u32, (Rules, Result<Valid, Invalid>)>,
    converted_bytes: usize,
    /// The validation result for each partition of an Import request, if a job has validated it.
    imports: Vec<Result<(), Invalid>>,
    /// The batches of the further partitions that are not validated yet.
    unvalidated: VecDeque<Bytes>,
}

#[derive(Debug, Default)]
pub(crate) struct Decompression {
    request: Validated,
    turn_bytes: usize,
    turn_converted_bytes: usize,
    turn_conditional_bytes: usize,
    /// Jobs that only validate. Each connection has at most one job.
    queued: VecDeque<(ConnectionId, Job)>,
    /// Jobs that convert, with the memory that each may need. They have threads of their own, because one may take
    /// seconds at a high level.
    queued_conversions: VecDeque<(ConnectionId, Job, usize)>,
    /// Each with its connection, and whether that is still open.
    running: BTreeMap<OperationId, (ConnectionId, bool)>,
    /// The memory of conversions: reserved by a running job, or taken by the output of a request that has not started.
    reserved: BTreeMap<ConnectionId, usize>,
}

impl Decompression {
    /// Queues a job that validates `batches`. Pass its output to [`Self::begin_request`].
    pub(crate) fn offload(
        &mut self,
        ids: &mut OperationIds,
        context: &RequestContext,
        wall: Wall,
        batches: Vec<Unvalidated>,
    ) {
        let (version, frame_bytes) = (context.version, context.frame_bytes);
        let size = |batch: &Unvalidated| match BatchHeader::parse(&batch.records) {
            Ok(header) if !batch.rules.converts(&header) => (0, 0),
            Ok(header) if header.attributes.compression() == Ok(Compression::None) => (batch.records.len(), 0),
            Ok(_) | Err(_) => {
                let paid = frame_bytes.saturating_mul(COMPRESSION_RATIO_MAX).min(CONVERTED_JOB_BYTES);
                (0, paid + batch.rules.message_bytes_max)
            }
        };
        // The compressed batches share one budget.
        let (plain, expanded) = batches.iter().map(size).fold((0, 0), |sum, it| (sum.0 + it.0, sum.1.max(it.1)));
        let job = Job::new(ids.next_id(Issuer::ValidationJob), move || {
            let (mut validated, mut refused_bytes, mut left) = (Validated::default(), 0, expanded);
            for Unvalidated { part, partition, records, rules } in batches {
                let (result, bytes) = validated.check(records, version, frame_bytes, rules, wall);
                validated.decompressed_bytes += bytes;
                let Ok(valid) = result else {
                    refused_bytes += bytes;
                    continue;
                };
                let result = valid.extract_conditions(partition, rules, None);
                let result = result.and_then(|valid| valid.convert(rules, bytes, &mut left));
                validated.converted_bytes += result.as_ref().map_or(0, Valid::allocated_bytes);
                validated.parts.insert(part, (rules, result));
            }
            // The shard charges these when it validates them again.
            validated.decompressed_bytes -= refused_bytes;
            validated
        });
        match CONVERSION_COPIES * (plain + expanded) {
            0 => self.queued.push_back((context.id.connection, job)),
            bytes => self.queued_conversions.push_back((context.id.connection, job, bytes)),
        }
    }

    /// As [`Self::offload`], with the records of all parts of an Import request.
    pub(crate) fn offload_imports(&mut self, ids: &mut OperationIds, context: &RequestContext, parts: Vec<Bytes>) {
        let validated = Validated { unvalidated: parts.into(), ..Validated::default() };
        self.queued.push_back((context.id.connection, validated.import_job(ids.next_id(Issuer::ValidationJob))));
    }

    /// Hands queued jobs to the driver, oldest first, while threads and memory last. A job that needs more than the
    /// whole budget runs alone.
    pub(crate) fn start_jobs(&mut self, resources: &Resources, effects: &mut Effects) {
        loop {
            let converting = self.running.values().filter(|(of, _)| self.reserved.contains_key(of)).count();
            let fits = |(_, _, bytes): &(_, _, usize)| {
                self.reserved.is_empty() || self.reserved.values().sum::<usize>() + *bytes <= resources.conversion_bytes
            };
            let (connection, job) = if self.running.len() - converting < resources.validation_threads
                && let Some(queued) = self.queued.pop_front()
            {
                queued
            } else if converting < resources.validation_threads
                && self.queued_conversions.front().is_some_and(fits)
                && let Some((connection, job, bytes)) = self.queued_conversions.pop_front()
            {
                self.reserved.insert(connection, bytes);
                (connection, job)
            } else {
                return;
            };
            self.running.insert(job.id, (connection, true));
            effects.jobs.push(job);
        }
    }

    /// The connection whose request can start now, with the output for it.
    pub(crate) fn job_done(
        &mut self,
        ids: &mut OperationIds,
        job: OperationId,
        output: JobOutput,
    ) -> Option<(ConnectionId, JobOutput)> {
        let (connection, is_open) = self.running.remove(&job)?;
        self.reserved.remove(&connection);
        if !is_open {
            return None;
        }
        let validated: Box<Validated> = output.downcast().expect("a validation job returns `Validated`");
        if validated.unvalidated.is_empty() {
            self.reserved.extend((validated.converted_bytes > 0).then_some((connection, validated.converted_bytes)));
            return Some((connection, validated));
        }
        self.queued.push_back((connection, validated.import_job(ids.next_id(Issuer::ValidationJob))));
        None
    }

    pub(crate) fn connection_closed(&mut self, connection: ConnectionId) {
        self.queued.retain(|(of, _)| *of != connection);
        self.queued_conversions.retain(|(of, ..)| *of != connection);
        match self.running.values_mut().find(|(of, _)| *of == connection) {
            Some((_, is_open)) => *is_open = false,
            None => drop(self.reserved.remove(&connection)),
        }
    }

    /// Removes the job's output from the request, and releases the memory that was reserved for it.
    fn take_output(&mut self, request: &mut Request) -> Option<Validated> {
        let output = request.prepared.take()?;
        self.reserved.remove(&request.context.id.connection);
        Some(*output.downcast().expect("a validation job returns `Validated`"))
    }

    /// Called before a request waits for its quota, so that it holds no memory which other clients need.
    pub(crate) fn discard_output(&mut self, request: &mut Request) {
        self.take_output(request);
    }

    /// Called before a request starts.
    pub(crate) fn begin_request(&mut self, request: &mut Request) {
        self.request = self.take_output(request).unwrap_or_default();
    }

    /// Called after its handler has run, to free the batches that it has refused.
    pub(crate) fn end_request(&mut self) {
        self.request.parts.clear();
    }

    /// Validates and converts a batch of the current request, unless its job did so under the same rules.
    pub(crate) fn validate(
        &mut self,
        context: &RequestContext,
        wall: Wall,
        Unvalidated { part, partition, records, rules }: Unvalidated,
    ) -> Result<Valid, Invalid> {
        if let Some((applied, result)) = self.request.parts.remove(&part)
            && applied == (Rules { record_errors_max: applied.record_errors_max, ..rules })
        {
            sometimes!(BatchValidatedByJob);
            if result.as_ref().is_ok_and(|valid| valid.is_converted) {
                sometimes!(BatchConverted);
            }
            return result;
        }
        let length = records.len();
        let (result, bytes) = self.request.check(records, context.version, context.frame_bytes, rules, wall);
        self.request.decompressed_bytes += bytes;
        self.turn_bytes = self.turn_bytes.saturating_add(bytes);
        let valid = result?;
        if valid.conditions == Conditions::InHeaders && bytes > 0 {
            // A request starts with room, so a retry gets at least its first batch through.
            if self.turn_conditional_bytes >= CONDITIONAL_TURN_BYTES {
                let message = "the node is busy with the conditions of other batches: send this one again";
                return Err(Invalid::new(ErrorCode::NotEnoughReplicas, message));
            }
            self.turn_conditional_bytes += bytes;
        }
        let valid = valid.extract_conditions(partition, rules, Some(FASTEST_LEVEL))?;
        let fastest = rules.compression.map(|(to, level)| (to, level.map(|_| FASTEST_LEVEL)));
        let mut left = CONVERTED_TURN_BYTES - self.turn_converted_bytes;
        let result = valid.convert(Rules { compression: fastest, ..rules }, length.max(bytes), &mut left);
        self.turn_converted_bytes = CONVERTED_TURN_BYTES - left;
        result
    }

    /// Validates the batches of a part of the current Import request, unless its job did.
    pub(crate) fn validate_import(&mut self, part: u32, records: &Bytes) -> Result<(), Invalid> {
        let of_job = self.request.imports.get(part as usize).cloned();
        of_job.unwrap_or_else(|| validate_import(records.clone(), &mut self.turn_bytes))
    }

    /// Whether a request with records may start in this turn.
    pub(crate) fn has_room(&self) -> bool {
        self.turn_bytes < DECOMPRESSED_TURN_BYTES && self.turn_conditional_bytes < CONDITIONAL_TURN_BYTES
    }

    /// Whether a disconnected client's request may start. It cannot wait for another turn, so its limit is higher.
    pub(crate) fn has_room_for_last(&self) -> bool {
        self.turn_bytes < DECOMPRESSED_BYTES_MAX
    }

    /// Resets the budget. Returns whether it was exhausted, so that requests may be waiting.
    pub(crate) fn end_turn(&mut self) -> bool {
        let had_room = self.has_room();
        self.turn_bytes = 0;
        self.turn_converted_bytes = 0;
        self.turn_conditional_bytes = 0;
        !had_room
    }
}

/// What a request may decompress to. Up to `max.message.bytes`, any ratio of compression is allowed.
fn budget_bytes(frame_bytes: usize, rules: Rules) -> usize {
    let paid = frame_bytes.saturating_mul(COMPRESSION_RATIO_MAX);
    paid.saturating_add(DECOMPRESSED_BYTES_FREE.max(rules.message_bytes_max)).min(DECOMPRESSED_BYTES_MAX)
}

impl Validated {
    fn import_job(mut self, id: OperationId) -> Job {
        Job::new(id, move || {
            let mut decompressed_bytes = 0;
            while let Some(rest) = self.unvalidated.front_mut().filter(|_| decompressed_bytes < DECOMPRESSED_TURN_BYTES)
            {
                let length = BatchHeader::batch_bytes(rest).map_or(rest.len(), |length| length.min(rest.len()));
                let result = validate_import(rest.split_to(length), &mut decompressed_bytes);
                if rest.is_empty() || result.is_err() {
                    self.unvalidated.pop_front();
                    self.imports.push(result);
                }
            }
            self
        })
    }

    /// Validates the request's next batch, and returns how many bytes that decompressed.
    fn check(
        &self,
        records: Bytes,
        version: i16,
        frame_bytes: usize,
        rules: Rules,
        wall: Wall,
    ) -> (Result<Valid, Invalid>, usize) {
        let allowed = budget_bytes(frame_bytes, rules).saturating_sub(self.decompressed_bytes);
        let mut left = allowed;
        let result = validate(records, version, rules, wall, &mut left);
        (result, allowed - left)
    }
}
