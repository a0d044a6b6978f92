//! Runs coordinators of any kind on the partitions that this node leads.
//!
//! Owns their [`Leader`](super::Leader)s, the batches of commands that are not proposed yet, and the requests that wait
//! for a reply, each under a token. Invariant: a waiting request gets exactly one result: the reply to a command of
//! this leadership, or NOT_COORDINATOR. Does not own the replicated state, and proposes nothing itself.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kauri_base::{
    codec::Codec,
    ids::{GroupId, NodeId, RequestId, Term, Waiter},
    time::Monotonic,
};
use kauri_protocol::ErrorCode;
use kauri_replication::command::WaiterToken;

use super::{AnyOutput, AnyReply, AnyState, Coordinator, LeaderContext, any_coordinator::AnyLeader, batch::Batch};

/// A coordinator's commands are batched into one entry until it reaches this size.
const GROUP_BATCH_BYTES: usize = 1 << 20;

#[derive(Debug, Default)]
pub struct Runtime {
    led: BTreeMap<GroupId, Leadership>,
    last_token: u64,
    waiting: BTreeMap<(GroupId, WaiterToken), Caller>,
    by_request: BTreeSet<(RequestId, GroupId, WaiterToken)>,
    results: Vec<(Caller, Result<AnyReply, ErrorCode>)>,
}

/// The recipient of a command's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    Client(Waiter),
    /// A node, possibly this one, and the id that it gave the call.
    Node(NodeId, u64),
    Nobody,
}

#[derive(Debug)]
struct Leadership {
    term: Term,
    leader: Box<dyn AnyLeader>,
    batches: Batches,
    /// When it last made others wait for the node's [`Pace`](super::Pace).
    worked_at: Monotonic,
}

/// Names the requests that wait for the commands of one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    pub partition: GroupId,
    /// The first and the last token in the entry.
    tokens: Option<(WaiterToken, WaiterToken)>,
}

/// The commands of one partition that are not proposed yet, divided into entries of bounded size.
#[derive(Debug)]
pub struct Batches {
    partition: GroupId,
    entries: Vec<(Ticket, Batch)>,
}

impl Batches {
    pub(super) fn push(&mut self, token: WaiterToken, command: &impl Codec) {
        if self.entries.is_empty() || self.is_last_full() {
            self.entries.push((Ticket { partition: self.partition, tokens: None }, Batch::default()));
        }
        let (ticket, batch) = self.entries.last_mut().expect("an open batch exists or was just pushed");
        batch.push(token, command);
        if token != WaiterToken::NONE {
            ticket.tokens.get_or_insert((token, token)).1 = token;
        }
    }

    fn is_last_full(&self) -> bool {
        self.entries.last().is_some_and(|(_, batch)| batch.bytes() >= GROUP_BATCH_BYTES)
    }

    fn take(&mut self) -> impl Iterator<Item = (Ticket, Bytes)> {
        self.entries.drain(..).map(|(ticket, batch)| (ticket, batch.encode()))
    }
}

impl Leadership {
    fn is_due(&self, now: Monotonic) -> bool {
        !self.batches.entries.is_empty() || self.leader.next_deadline().is_some_and(|due| due <= now)
    }
}

impl Runtime {
    /// Called when this node leads the partition in `term`, and has applied all earlier entries.
    pub fn lead(&mut self, context: &LeaderContext<'_>, partition: GroupId, term: Term, state: &dyn AnyState) {
        self.resign(partition);
        let batches = Batches { partition, entries: Vec::new() };
        self.led.insert(
            partition,
            Leadership { term, leader: state.lead(context, term), batches, worked_at: Monotonic(0) },
        );
    }

    /// The leadership has ended. Waiting requests fail, and their clients look for the next coordinator.
    pub fn resign(&mut self, partition: GroupId) {
        if self.led.remove(&partition).is_some() {
            self.fail(Ticket { partition, tokens: Some((WaiterToken::NONE, WaiterToken(u64::MAX))) });
        }
    }

    pub fn leads(&self, partition: GroupId) -> bool {
        self.led.contains_key(&partition)
    }

    pub fn led_partitions(&self) -> impl Iterator<Item = GroupId> {
        self.led.keys().copied()
    }

    pub fn leader<C: Coordinator>(&mut self, partition: GroupId) -> Option<&mut C::Leader> {
        self.led.get_mut(&partition)?.leader.of::<C>()
    }

    /// Adds a command to the next entry of a partition that this node leads. Returns the entry if that is full now.
    #[must_use = "the caller proposes the entries"]
    pub fn submit<C: Coordinator>(
        &mut self,
        partition: GroupId,
        command: &C::Command,
        caller: Caller,
    ) -> Vec<(Ticket, Bytes)> {
        assert!(self.leader::<C>(partition).is_some(), "commands go only to coordinators led here");
        self.last_token += 1;
        let token = WaiterToken(self.last_token);
        self.waiting.insert((partition, token), caller);
        if let Caller::Client(waiter) = caller {
            self.by_request.insert((waiter.request, partition, token));
        }
        let batches = &mut self.led.get_mut(&partition).expect("commands go only to coordinators led here").batches;
        batches.push(token, command);
        if batches.is_last_full() { batches.take().collect() } else { Vec::new() }
    }

    /// See [`Leader::on_topics_changed`](super::Leader::on_topics_changed).
    pub fn on_topics_changed(&mut self, now: Monotonic) {
        self.led.values_mut().for_each(|led| led.leader.on_topics_changed(now));
    }

    /// Whether [`Runtime::poll`] has anything to do.
    pub fn is_due(&self, now: Monotonic) -> bool {
        self.led.values().any(|led| led.is_due(now))
    }

    /// Runs the timers that are due, and returns the entries to propose.
    pub fn poll<'a>(
        &mut self,
        context: &LeaderContext<'_>,
        state_of: impl Fn(GroupId) -> &'a dyn AnyState,
    ) -> Vec<(Ticket, Bytes)> {
        let mut entries = Vec::new();
        let mut due: Vec<_> = self.led.iter_mut().filter(|(_, led)| led.is_due(context.now.monotonic)).collect();
        due.sort_by_key(|(_, led)| led.worked_at);
        for (partition, led) in due {
            let before = context.pace.resumes_at();
            led.leader.poll(context, state_of(*partition), &mut led.batches);
            if context.pace.resumes_at() > before {
                led.worked_at = context.pace.resumes_at();
            }
            entries.extend(led.batches.take());
        }
        entries
    }

    pub fn next_deadline(&self) -> Option<Monotonic> {
        self.led.values().filter_map(|led| led.leader.next_deadline()).min()
    }

    /// Takes the output of an applied entry.
    pub fn applied(&mut self, now: Monotonic, partition: GroupId, output: AnyOutput) {
        let Some(led) = self.led.get_mut(&partition) else { return };
        output.intents.into_iter().for_each(|intent| led.leader.handle(now, intent));
        let term = led.term;
        // The leader of another term may have given out the same token.
        for response in output.responses.into_iter().filter(|response| response.term == term) {
            self.complete(partition, response.token, response.response);
        }
    }

    /// Fails the requests of an entry that this leader will not apply.
    pub fn fail(&mut self, Ticket { partition, tokens }: Ticket) {
        let Some((first, last)) = tokens else { return };
        while let Some((&(_, token), _)) = self.waiting.range((partition, first)..=(partition, last)).next() {
            self.complete(partition, token, Err(ErrorCode::NotCoordinator));
        }
    }

    /// The request needs no result any more. Its commands are still proposed.
    pub fn forget(&mut self, request: RequestId) {
        let first = (request, GroupId(0), WaiterToken::NONE);
        while let Some(&key) = self.by_request.range(first..).next().filter(|key| key.0 == request) {
            self.by_request.remove(&key);
            self.waiting.remove(&(key.1, key.2));
        }
    }

    pub fn take_results(&mut self) -> impl Iterator<Item = (Caller, Result<AnyReply, ErrorCode>)> + use<> {
        std::mem::take(&mut self.results).into_iter()
    }

    /// The number of commands whose result is awaited.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    fn complete(&mut self, partition: GroupId, token: WaiterToken, result: Result<AnyReply, ErrorCode>) {
        let Some(caller) = self.waiting.remove(&(partition, token)) else { return };
        if let Caller::Client(waiter) = caller {
            self.by_request.remove(&(waiter.request, partition, token));
        }
        self.results.push((caller, result));
    }
}

#[cfg(test)]
mod tests;
