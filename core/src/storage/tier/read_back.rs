//! Reads objects from this node's store for a leader that wants to drop their records. That leader may be this node.
//!
//! Invariant: [`Outcome::Intact`] means that a GET which began after the request has matched the checksums of its row.
//! The reads in flight stay within their memory budget, unless a single object is larger.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    time::Duration,
};

use super::Context;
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

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(in crate::storage) struct Request where Self::check {
        /// Random, so that a late response does not count for a later attempt.
        pub(super) attempt: u64,
        pub(super) group: GroupId,
        /// Of an object or a page.
        pub(super) row: Row,
        pub(super) extent: Extent,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(in crate::storage) enum Extent {
        Index = 0,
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
            Extent::Index => self.row.index_range(),
            Extent::Whole => 0..self.row.index_range().end,
        }
    }

    fn bytes(&self) -> usize {
        let range = self.range();
        (range.end - range.start) as usize
    }

    fn judge(&self, bytes: &[u8]) -> Outcome {
        let is_intact = match self.extent {
            Extent::Index => self.row.children(bytes).is_some(),
            Extent::Whole => self.row.damaged_parts(bytes).is_empty(),
        };
        if is_intact { Outcome::Intact } else { Outcome::Damaged }
    }

    fn check(&self) -> Result<(), &'static str> {
        match self.row.kind {
            RowKind::Page { .. } => Ok(()),
            RowKind::Object { .. } if self.row.bytes <= u32::MAX.into() => Ok(()),
            RowKind::Object { .. } | RowKind::Block => Err("the row of an object"),
        }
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
            match context.name(task.request.group, &task.request.row) {
                Some(name) => {
                    let action = StoreAction::Get { name, range: task.request.range() };
                    self.open.insert(context.start(StoreUser::ReadBack, action), task);
                }
                None => task.respond(context, Outcome::Failed("it lacks the store or the topic".to_owned())),
            }
        }
    }

    pub(super) fn on_result(&mut self, context: &mut Context<'_, '_>, id: OperationId, result: StoreResult) {
        let task = self.open.remove(&id).expect("a read stays until it ends");
        let request = task.request;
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
