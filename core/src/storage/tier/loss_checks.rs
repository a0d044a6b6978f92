//! Reads a recorded loss again, on several nodes, before an operator may give it up.
//!
//! The record may be half a minute old, or stem from a leader with a stale mount. Invariant: [`LossVerdict::Lost`] comes
//! from reads that began after the request, and from a later listing that has found the cluster's claims.

use std::time::Duration;

use super::{
    Context,
    cache::Part,
    findings::Findings,
    ownership::{Ownership, Ticket},
    proof::Proof,
    read_back::{Outcome, Request},
};
use crate::{
    ids::{GroupId, NodeId, Waiter},
    storage::StorageEvent,
    time::Monotonic,
    waits::LossVerdict,
};

const CHECKS_MAX: usize = 8;
const CHECK_WAIT: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct LossChecks {
    checks: Vec<Check>,
}

#[derive(Debug)]
struct Check {
    waiter: Waiter,
    began: Monotonic,
    proof: Proof,
    /// Taken once no node has found the part: an empty mount point has none either.
    ticket: Option<Ticket>,
}

impl LossChecks {
    /// A [`StorageEvent::LossChecked`] follows.
    pub(super) fn start(&mut self, context: &mut Context<'_, '_>, group: GroupId, part: Part, waiter: Waiter) {
        if self.checks.len() >= CHECKS_MAX || context.host.config.remote_storage.is_none() {
            let verdict = LossVerdict::Unknown("the leader has no store, or is checking other losses".to_owned());
            return context.queues.events.push(StorageEvent::LossChecked(waiter, verdict));
        }
        self.checks.push(Check {
            waiter,
            began: context.now,
            proof: Proof::of_loss(context, group, part),
            ticket: None,
        });
    }

    pub(super) fn on_response(&mut self, from: NodeId, request: &Request, outcome: &Outcome) {
        self.checks.iter_mut().for_each(|check| check.proof.on_response(from, request, outcome));
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_, '_>, ownership: &mut Ownership, findings: &mut Findings) {
        self.checks.retain_mut(|check| {
            let Some(verdict) = check.poll(context, ownership) else { return true };
            if verdict == LossVerdict::Back {
                findings.clear(context, check.proof.key());
            }
            context.queues.events.push(StorageEvent::LossChecked(check.waiter, verdict));
            false
        });
    }
}

impl Check {
    fn poll(&mut self, context: &mut Context<'_, '_>, ownership: &mut Ownership) -> Option<LossVerdict> {
        if context.now.since(self.began) >= CHECK_WAIT {
            return Some(LossVerdict::Unknown("remote storage does not respond".to_owned()));
        }
        let verdict = self.proof.poll_loss(context)?;
        if verdict != LossVerdict::Lost {
            return Some(verdict);
        }
        // A cluster that only reads the tier may give offsets up too, so only the listing counts.
        let ticket = *self.ticket.get_or_insert_with(|| ownership.check());
        ownership.verdict(context.host, ticket)?;
        if context.host.image.tier().is_some_and(|tier| ownership.finds(tier)) {
            Some(verdict)
        } else {
            Some(LossVerdict::Unknown("the leader's remote_storage lacks the cluster's claim too".to_owned()))
        }
    }
}
