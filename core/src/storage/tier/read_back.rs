//! Reads objects from this node's store for a leader that wants to drop their records, or to give them up.
//! That leader may be this node.
//!
//! Invariant: [`Outcome::Intact`] means that a GET which began after the request has matched the checksums of its row.
//! The reads in flight stay within their memory budget, unless a single object is larger.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    time::Duration,
};

use bytes::Bytes;

use super::{Context, cache::Part};
use crate::{
    ids::{GroupId, NodeId, OperationId},
    io::{Effects, Issuer, Job, JobOutput, StoreAction, StoreError, StoreOutput, StoreResult, StoreUser},
    log::segment::{Row, RowKind},
    time::Monotonic,
};

const READS_MAX: usize = 64;
/// Further requests are dropped, and their leaders repeat them.
const QUEUED_MAX: usize = 1024;
/// A leader that has not repeated a request for this long no longer waits for it.
const EXPIRY: Duration = Duration::from_secs(10);

record! {
    /// Nodes exchange these from feature level 2 on.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(in crate::storage) enum Message {
        Request(Request) = 0,
        Response { request: Request, outcome: Outcome } = 1,
    }

    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(in crate::storage) struct Request where Self::check {
        /// Random, so that a late response does not count for a later attempt.
        pub(super) attempt: u64,
        pub(super) group: GroupId,
        pub(super) row: Row,
        pub(super) name: String,
        pub(super) first_byte: u64,
        pub(super) end_byte: u64,
        pub(super) extent: Extent,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(in crate::storage) enum Extent {
        /// A page, an index or a block.
        Part = 0,
        /// The object that ends with this index.
        Whole = 1,
    }

    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(in crate::storage) enum Outcome {
        Intact = 0,
        Missing = 1,
        Damaged = 2,
        /// Says nothing about the object.
        Failed(String) = 3,
    }
}

#[derive(Debug, Default)]
pub(super) struct ReadBacks {
    queued: VecDeque<Task>,
    /// By their GET, and then by the job that computes their checksums.
    open: BTreeMap<OperationId, Task>,
    jobs: Vec<Job>,
}

#[derive(Debug)]
struct Task {
    leader: NodeId,
    request: Request,
    requested_at: Monotonic,
}

impl Request {
    fn range(&self) -> Range<u64> {
        match self.extent {
            Extent::Part => self.first_byte..self.end_byte,
            Extent::Whole => 0..self.end_byte,
        }
    }

    fn bytes(&self) -> usize {
        let range = self.range();
        (range.end - range.start) as usize
    }

    fn judge(&self, bytes: &Bytes) -> Outcome {
        let is_intact = match self.extent {
            Extent::Part => {
                let part = Part { row: self.row, name: self.name.as_str().into(), range: self.range() };
                part.content(bytes).is_some()
            }
            Extent::Whole => self.row.damaged_parts(bytes).is_empty(),
        };
        if is_intact { Outcome::Intact } else { Outcome::Damaged }
    }

    fn check(&self) -> Result<(), &'static str> {
        let is_valid = self.first_byte < self.end_byte
            && (self.row.is_page() || self.row.bytes.max(self.end_byte) <= u32::MAX.into())
            && (self.extent == Extent::Part || self.row.kind != RowKind::Block)
            && !self.name.contains('.');
        if is_valid { Ok(()) } else { Err("a part of an object") }
    }
}

impl Task {
    fn respond(self, context: &mut Context<'_, '_>, outcome: Outcome) {
        context.send(self.leader, Message::Response { request: self.request, outcome });
    }
}

impl ReadBacks {
    pub(super) fn reserved_bytes(&self) -> usize {
        self.open.values().map(|task| task.request.bytes()).sum()
    }

    pub(super) fn take_jobs(&mut self, effects: &mut Effects) {
        effects.jobs.append(&mut self.jobs);
    }

    pub(super) fn on_request(&mut self, context: &mut Context<'_, '_>, leader: NodeId, request: Request) {
        if let Some(known) = self.queued.iter_mut().chain(self.open.values_mut()).find(|it| it.request == request) {
            known.requested_at = context.now;
        } else if self.queued.len() < QUEUED_MAX {
            self.queued.push_back(Task { leader, request, requested_at: context.now });
            self.start_reads(context);
        }
    }

    fn start_reads(&mut self, context: &mut Context<'_, '_>) {
        let budget_bytes = context.host.config.resources.tier_upload_bytes;
        while let Some(task) = self.queued.pop_front() {
            if context.now.since(task.requested_at) >= EXPIRY {
                continue;
            }
            let has_room = self.open.len() < READS_MAX && self.reserved_bytes() + task.request.bytes() <= budget_bytes;
            if !has_room && !self.open.is_empty() {
                return self.queued.push_front(task);
            }
            if context.directory(task.request.group).is_some_and(|directory| task.request.name.starts_with(&directory))
            {
                let action = StoreAction::Get { name: task.request.name.clone(), range: task.request.range() };
                self.open.insert(context.start(StoreUser::ReadBack, action), task);
            } else {
                task.respond(context, Outcome::Failed("it lacks the store or the topic".to_owned()));
            }
        }
    }

    pub(super) fn on_result(&mut self, context: &mut Context<'_, '_>, id: OperationId, result: StoreResult) {
        let task = self.open.remove(&id).expect("a read stays until it ends");
        let request = task.request.clone();
        match result {
            Ok(StoreOutput::Bytes(bytes)) if request.extent == Extent::Whole => {
                let job = context.host.ids.next_id(Issuer::ReadBackJob);
                self.jobs.push(Job::new(job, move || request.judge(&bytes)));
                self.open.insert(job, task);
            }
            Ok(StoreOutput::Bytes(bytes)) => task.respond(context, request.judge(&bytes)),
            Ok(StoreOutput::Done | StoreOutput::Page(_)) => unreachable!("a GET returns bytes"),
            Err(StoreError::NotFound) => task.respond(context, Outcome::Missing),
            Err(error) => task.respond(context, Outcome::Failed(error.to_string())),
        }
        self.start_reads(context);
    }

    pub(super) fn job_done(&mut self, context: &mut Context<'_, '_>, job: OperationId, output: JobOutput) {
        let task = self.open.remove(&job).expect("a read stays until its job ends");
        task.respond(context, *output.downcast().expect("the job of a read judges it"));
        self.start_reads(context);
    }
}
