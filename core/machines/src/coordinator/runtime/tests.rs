//! Tests the runtime with a minimal coordinator, a lock with a lease. Use it as a template for new coordinators.

use std::time::Duration;

use kauri_base::{
    codec::{CodecError, Decoder, Encode},
    config::NodeConfig,
    ids::{ConnectionId, FeatureLevel, LogIndex, MachineKind, NodeId},
    time::{Now, Wall},
};
use kauri_replication::command::{ApplyOutput, CommandHeader, Entry, Response, StateMachine};

use super::*;
use crate::{
    coordinator::{Leader, Registered, batch},
    metadata::MetadataImage,
};

const LEASE: Duration = Duration::from_secs(5);
const PARTITION: GroupId = GroupId(7);
const HELD: ErrorCode = ErrorCode::ConcurrentTransactions;

#[derive(Debug, Default)]
struct Lock {
    level: FeatureLevel,
    is_held: bool,
}

record! {
    /// Takes or releases the lock.
    struct Hold(bool);
}

struct RunLease;

#[derive(Debug)]
struct Lease(Option<Monotonic>);

impl StateMachine for Lock {
    type Response = Result<(), ErrorCode>;
    type Intent = RunLease;

    fn apply(&mut self, entry: &Entry, out: &mut ApplyOutput<Self::Response, RunLease>) {
        self.level = self.level.max(entry.header.level);
        for (token, Hold(holds)) in batch::commands(entry) {
            let response = if holds && self.is_held { Err(HELD) } else { Ok(()) };
            out.intents.extend((holds && !self.is_held).then_some(RunLease));
            out.responses.push(Response { origin: entry.header.origin, term: entry.term, token, response });
            self.is_held = holds;
        }
    }

    fn on_leader(&self) -> Vec<RunLease> {
        Vec::from_iter(self.is_held.then_some(RunLease))
    }

    fn level(&self) -> FeatureLevel {
        self.level
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_bool(self.is_held);
    }

    fn decode(from: &mut Decoder<'_>, level: FeatureLevel) -> Result<Self, CodecError> {
        Ok(Self { level, is_held: from.bool()? })
    }
}

impl Coordinator for Lock {
    const KIND: MachineKind = MachineKind(200);
    const TOPIC: &'static str = "__locks";

    type Command = Hold;
    type Reply = ();
    type Refusal = ErrorCode;
    type Leader = Lease;
}

impl Leader<Lock> for Lease {
    fn new(_: &LeaderContext<'_>, _: Term) -> Self {
        Self(None)
    }

    fn handle(&mut self, now: Monotonic, _: RunLease) {
        self.0 = Some(now + LEASE);
    }

    fn poll(&mut self, context: &LeaderContext<'_>, _: &Lock) -> Vec<Hold> {
        Vec::from_iter(self.0.take_if(|end| *end <= context.now.monotonic).map(|_| Hold(false)))
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        self.0
    }
}

struct Node {
    runtime: Runtime,
    state: Box<dyn AnyState>,
    now: Monotonic,
}

impl crate::coordinator::LocalReplicas for () {
    fn groups(&self, _: GroupId) -> Option<&crate::coordinator::group::state::GroupsState> {
        None
    }

    fn unapplied_bytes(&self, _: GroupId) -> usize {
        0
    }
}

fn with_context<T>(monotonic: Monotonic, work: impl FnOnce(&LeaderContext<'_>) -> T) -> T {
    let config = &NodeConfig::new(NodeId(1), Vec::new(), "localhost:9092".parse().unwrap(), 0);
    work(&LeaderContext {
        now: Now { monotonic, wall: Wall(0) },
        agreed_wall: None,
        image_as_of: None,
        has_full_disk: false,
        replicas: &(),
        pace: &Default::default(),
        config,
        image: &MetadataImage::empty(),
    })
}

fn request(sequence: u64) -> RequestId {
    RequestId { connection: ConnectionId(1), sequence }
}

impl Node {
    /// A leader in term 2, restored from an image.
    fn new(is_held: bool) -> Self {
        let (mut runtime, mut state, now) = (Runtime::default(), (Registered::of::<Lock>().empty)(), Monotonic(0));
        state.load_image(&[1, is_held.into()]).unwrap();
        with_context(now, |context| runtime.lead(context, PARTITION, Term(2), &*state));
        Self { runtime, state, now }
    }

    fn submit(&mut self, sequence: u64) -> Vec<(Ticket, Bytes)> {
        self.runtime.submit::<Lock>(
            PARTITION,
            &Hold(true),
            Caller::Client(Waiter { request: request(sequence), part: 0 }),
        )
    }

    /// These requests ask for the lock in one turn.
    fn turn(&mut self, requests: &[u64]) -> (Ticket, Bytes) {
        assert!(requests.iter().all(|sequence| self.submit(*sequence).is_empty()));
        let entries = with_context(self.now, |context| self.runtime.poll(context, |_| &*self.state));
        let [entry] = entries.try_into().expect("one entry for each turn");
        entry
    }

    fn apply(&mut self, term: u64, data: Bytes) {
        let header = CommandHeader { kind: batch::ENTRY_KIND, ..CommandHeader::default() };
        let output = self.state.apply_any(&Entry { index: LogIndex(1), term: Term(term), header, data });
        self.runtime.applied(self.now, PARTITION, output);
    }

    fn results(&mut self) -> Vec<(u64, Result<(), ErrorCode>)> {
        self.runtime
            .take_results()
            .map(|(caller, result)| {
                let Caller::Client(waiter) = caller else { panic!("every caller in this test is a client") };
                (waiter.request.sequence, result.map(AnyReply::of::<Lock>))
            })
            .collect()
    }
}

#[test]
fn each_request_that_still_waits_gets_the_reply_to_its_command() {
    let mut node = Node::new(false);
    let (_, entry) = node.turn(&[1, 2, 3]);
    node.runtime.forget(request(2));
    node.apply(2, entry);
    assert_eq!(node.results(), [(1, Ok(())), (3, Err(HELD))]);
    assert_eq!(node.runtime.next_deadline(), Some(node.now + LEASE));
    assert!(node.runtime.waiting.is_empty() && node.runtime.by_request.is_empty());
}

#[test]
fn a_new_leader_resumes_open_intents() {
    let mut node = Node::new(true);
    assert!(!node.runtime.is_due(node.now));
    node.now = node.runtime.next_deadline().unwrap();
    let (_, entry) = node.turn(&[]);
    node.apply(2, entry);
    assert!(!node.state.of::<Lock>().unwrap().is_held);
}

#[test]
fn requests_fail_with_their_entry_or_with_the_leadership() {
    let mut node = Node::new(false);
    let ((_, first), (second, _)) = (node.turn(&[1]), node.turn(&[2]));
    node.apply(1, first);
    assert_eq!(node.results(), [], "a token of another term completes no request");
    node.runtime.fail(second);
    assert_eq!(node.results(), [(2, Err(ErrorCode::NotCoordinator))]);
    node.runtime.resign(PARTITION);
    assert_eq!(node.results(), [(1, Err(ErrorCode::NotCoordinator))]);
}

#[test]
fn a_full_entry_is_proposed_at_once() {
    let mut node = Node::new(false);
    let (_, entry) = (0..GROUP_BATCH_BYTES as u64).find_map(|sequence| node.submit(sequence).pop()).unwrap();
    assert!((GROUP_BATCH_BYTES..GROUP_BATCH_BYTES + 20).contains(&entry.len()));
}
