//! Decides where produced batches are decompressed for their validation, and how much: a small request can expand to
//! gigabytes.
//!
//! A request with much compressed data is validated by a job before it starts, while its connection pauses. The shard
//! validates all other batches itself, and also those that a job found invalid. So a job only saves time: the response
//! is the same without it. The job of an import is different: its errors are final, and each batch has a budget of its
//! own, because only administrators import and they cannot split the source's batches. It queues again after
//! each [`DECOMPRESSED_TURN_BYTES`], so that it holds up no producer.
//!
//! Invariants: a Produce request decompresses to at most a fixed size plus a multiple of its own size. Once the shard
//! has decompressed [`DECOMPRESSED_TURN_BYTES`] in a turn, further requests with records wait for the next turn.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kauri_protocol::records::BatchHeader;

use crate::{
    ids::{ConnectionId, OperationId},
    io::{Effects, Issuer, Job, JobOutput, OperationIds},
    limits::DECOMPRESSED_BYTES_MAX,
    partition::{Invalid, Rules, Valid, validate, validate_import},
    session::RequestContext,
    time::Wall,
};

const COMPRESSION_RATIO_MAX: usize = 64;
/// Validation may decompress a request to this many bytes plus [`COMPRESSION_RATIO_MAX`] times its length. Repetitive
/// text compresses a hundredfold, and clients fill batches by their compressed size.
const DECOMPRESSED_BYTES_FREE: usize = 16 << 20;
/// Once a turn has decompressed this many bytes, further produce requests wait for the next turn.
const DECOMPRESSED_TURN_BYTES: usize = 16 << 20;

/// One batch of a Produce request.
#[derive(Debug)]
pub(crate) struct Unvalidated {
    /// The position of its partition in the request.
    pub(crate) part: u32,
    pub(crate) records: Bytes,
    pub(crate) rules: Rules,
}

/// What is known about the request that is being validated.
#[derive(Debug, Default)]
struct Validated {
    decompressed_bytes: usize,
    /// The parts that a job found valid, with the rules that it applied.
    parts: BTreeMap<u32, (Rules, Option<i64>)>,
    /// The validation result for each partition of an Import request, if a job has validated it.
    imports: Vec<Result<(), Invalid>>,
    /// The batches of the further partitions that are not validated yet.
    unvalidated: VecDeque<Bytes>,
}

#[derive(Debug, Default)]
pub(crate) struct Decompression {
    request: Validated,
    turn_bytes: usize,
    /// At most one job per connection.
    queued: VecDeque<(ConnectionId, Job)>,
    /// Each with its connection, and whether that is still open.
    running: BTreeMap<OperationId, (ConnectionId, bool)>,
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
        let job = Job::new(ids.next_id(Issuer::ValidationJob), move || {
            let mut validated = Validated::default();
            for Unvalidated { part, records, rules } in batches {
                let (Ok(valid), bytes) = validated.check(records, version, frame_bytes, rules, wall) else { break };
                validated.decompressed_bytes += bytes;
                validated.parts.insert(part, (rules, valid.max_timestamp));
            }
            validated
        });
        self.queued.push_back((context.id.connection, job));
    }

    /// As [`Self::offload`], with the records of all parts of an Import request.
    pub(crate) fn offload_imports(&mut self, ids: &mut OperationIds, context: &RequestContext, parts: Vec<Bytes>) {
        let validated = Validated { unvalidated: parts.into(), ..Validated::default() };
        self.queued.push_back((context.id.connection, validated.import_job(ids.next_id(Issuer::ValidationJob))));
    }

    /// Hands queued jobs to the driver, oldest first, until `threads` are running.
    pub(crate) fn start_jobs(&mut self, threads: usize, effects: &mut Effects) {
        while self.running.len() < threads
            && let Some((connection, job)) = self.queued.pop_front()
        {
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
        let (connection, _) = self.running.remove(&job).filter(|(_, is_open)| *is_open)?;
        let validated: Box<Validated> = output.downcast().expect("a validation job returns `Validated`");
        if validated.unvalidated.is_empty() {
            return Some((connection, validated));
        }
        self.queued.push_back((connection, validated.import_job(ids.next_id(Issuer::ValidationJob))));
        None
    }

    pub(crate) fn connection_closed(&mut self, connection: ConnectionId) {
        self.queued.retain(|(of, _)| *of != connection);
        self.running.values_mut().for_each(|(of, is_open)| *is_open &= *of != connection);
    }

    /// Called before a request starts, with the output of its job if it had one.
    pub(crate) fn begin_request(&mut self, output: Option<JobOutput>) {
        self.request =
            output.map_or_else(Validated::default, |it| *it.downcast().expect("a validation job returns `Validated`"));
    }

    /// Validates a batch of the current request, unless its job did so under the same rules.
    pub(crate) fn validate(
        &mut self,
        context: &RequestContext,
        wall: Wall,
        Unvalidated { part, records, rules }: Unvalidated,
    ) -> Result<Valid, Invalid> {
        if let Some((applied, max_timestamp)) = self.request.parts.remove(&part)
            && applied == (Rules { record_errors_max: applied.record_errors_max, ..rules })
        {
            sometimes!(BatchValidatedByJob);
            return Ok(Valid { batch: records, max_timestamp });
        }
        let (result, bytes) = self.request.check(records, context.version, context.frame_bytes, rules, wall);
        self.request.decompressed_bytes += bytes;
        self.turn_bytes = self.turn_bytes.saturating_add(bytes);
        result
    }

    /// Validates the batches of a part of the current Import request, unless its job did.
    pub(crate) fn validate_import(&mut self, part: u32, records: &Bytes) -> Result<(), Invalid> {
        let of_job = self.request.imports.get(part as usize).cloned();
        of_job.unwrap_or_else(|| validate_import(records.clone(), &mut self.turn_bytes))
    }

    /// Whether a request with records may start in this turn.
    pub(crate) fn has_room(&self) -> bool {
        self.turn_bytes < DECOMPRESSED_TURN_BYTES
    }

    /// Whether a disconnected client's request may start. It cannot wait for another turn, so its limit is higher.
    pub(crate) fn has_room_for_last(&self) -> bool {
        self.turn_bytes < DECOMPRESSED_BYTES_MAX
    }

    /// Resets the budget. Returns whether it was exhausted, so that requests may be waiting.
    pub(crate) fn end_turn(&mut self) -> bool {
        let had_room = self.has_room();
        self.turn_bytes = 0;
        !had_room
    }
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

    /// Validates the request's next batch, and returns how many bytes that decompressed. Up to `max.message.bytes`, any
    /// ratio of compression is allowed.
    fn check(
        &self,
        records: Bytes,
        version: i16,
        frame_bytes: usize,
        rules: Rules,
        wall: Wall,
    ) -> (Result<Valid, Invalid>, usize) {
        let (paid, free) = (frame_bytes.saturating_mul(COMPRESSION_RATIO_MAX), DECOMPRESSED_BYTES_FREE);
        let total = paid.saturating_add(free.max(rules.message_bytes_max)).min(DECOMPRESSED_BYTES_MAX);
        let allowed = total.saturating_sub(self.decompressed_bytes);
        let mut left = allowed;
        let result = validate(records, version, rules, wall, &mut left);
        (result, allowed - left)
    }
}
