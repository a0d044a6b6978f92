//! A share group on a topic of its own: an [`owner`] that writes and administers, and [`worker`]s that accept, release,
//! reject and abandon records, pause and crash. Each has its own connections, and one request at a time.
//!
//! The [`ledger`] holds every delivery against the earlier ones, and the dead letters against what the workers did.

mod ledger;
mod owner;
mod worker;

use std::collections::BTreeMap;

use kauri_protocol::{ErrorCode, Reader, RequestMessage, Str, Uuid};

use self::{ledger::Ledger, owner::Owner, worker::Worker};
use super::{
    ClientPlan, Tuning, WorkloadKind,
    plain::{
        routes::Leader,
        wire::{RequestResult, Wire},
    },
};
use crate::{
    client::{Client, ClientEffects, ClientInput, ClientSocket},
    history::History,
    plan::{
        Plan,
        limits::{PAUSES, REQUEST_BYTES},
        line::plan_line,
    },
    rng::Rng,
    time::{Instant, Span},
};

/// The pause after an error, and the longest mean pause after the chaos.
const RETRY: Span = Span::milliseconds(100);
/// The sockets of each actor start at a multiple of 2 to this power.
const SOCKET_BITS: u32 = 32;

plan_line! {
    pub struct QueuePlan {
        /// The mean pause between two requests of the owner, and of each worker.
        pub pause: Span [PAUSES],
        pub workers: u64 [1..=16],
        /// `share.record.lock.duration.ms`.
        pub lock_ms: u64 [1_000..=10_000],
        /// `share.delivery.count.limit`.
        pub deliveries: u64 [2..=10],
        /// `kauri.share.backoff.ms`.
        pub backoff_ms: u64 [0..=1_000],
        /// Whether the topic is compacted.
        pub compacts: bool,
        /// Whether some records are written in transactions, and the group reads only committed ones.
        pub transacts: bool = Implied(false),
    }
}

impl ClientPlan for QueuePlan {
    fn kind() -> WorkloadKind {
        WorkloadKind { owns_topics: true, ..WorkloadKind::named("queue") }
    }

    /// Half of all seeds have a queue.
    fn draw(seed: u64, _: &mut Rng) -> Vec<Self> {
        let mut rng = Rng::new(seed, "plan queues", 0, 0);
        let queues = (0..rng.below(2)).map(|_| Self {
            pause: *rng.pick(&[Span::milliseconds(50), Span::milliseconds(150)]),
            workers: rng.range(1, 4),
            lock_ms: *rng.pick(&[1_000, 4_000]),
            deliveries: *rng.pick(&[2, 5]),
            backoff_ms: *rng.pick(&[0, 0, 100]),
            compacts: rng.below(3) == 0,
            transacts: rng.below(3) == 0,
        });
        queues.collect()
    }

    fn tune(plan: &mut Plan, tuning: Tuning) {
        tuning.slow_down(plan.workload.queues.iter_mut().map(|line| &mut line.pause));
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, (2 + self.workers) * REQUEST_BYTES))
    }

    fn client(&self, plan: &Plan, number: usize, suffix: &str) -> Box<dyn Client> {
        let (name, mut rng) = (format!("queue-{number}{suffix}"), Rng::new(plan.seed, "queue", number, 0));
        let workers = (0..self.workers).map(|worker| Box::new(Worker::new(worker)) as Box<dyn Actor>);
        let actors = [Box::new(Owner::new(plan.replication_factor())) as Box<dyn Actor>].into_iter().chain(workers);
        let processes = actors.zip(0..).map(|(actor, place)| {
            let timeout = *rng.pick(&[Span::seconds(2), Span::seconds(5)]);
            let wire = Wire::new(&name, timeout).with_sockets_from(ClientSocket(place << SOCKET_BITS));
            Process { actor, wire, heard: Vec::new(), act_at: Some(Instant::default() + Span::seconds(3)) }
        });
        let processes = processes.collect();
        let shared = Shared {
            name: name.into(),
            plan: self.clone(),
            nodes: plan.nodes.len(),
            rng,
            topic_id: None,
            leaders: BTreeMap::new(),
            is_stale: true,
            ledger: Ledger::new(self.deliveries),
            is_healing: false,
            is_done: false,
            last_error: None,
        };
        Box::new(Queue { shared, processes })
    }
}

/// What the owner and the workers know together.
struct Shared {
    /// Of the group and of its topic.
    name: Str,
    plan: QueuePlan,
    nodes: usize,
    rng: Rng,
    topic_id: Option<Uuid>,
    /// By partition. The node has led in that epoch, so whatever it serves later is of that epoch or a later one.
    leaders: BTreeMap<i32, Leader>,
    /// A request has failed since the leaders were looked up.
    is_stale: bool,
    ledger: Ledger,
    is_healing: bool,
    is_done: bool,
    last_error: Option<ErrorCode>,
}

impl Shared {
    fn any_node(&mut self) -> usize {
        self.rng.index(self.nodes)
    }

    /// A topic that the group subscribes to, and that is deleted and created again.
    fn passing_topic(&self) -> Str {
        format!("{}-passing", self.name).into()
    }

    /// Whether a response has no error. Fails for one that a correct cluster does not send here.
    fn is_ok(&mut self, error: ErrorCode, expected: &[ErrorCode]) -> Result<bool, String> {
        if error != ErrorCode::None {
            (self.last_error, self.is_stale) = (Some(error), true);
        }
        let is_expected = error == ErrorCode::None || error.is_retriable() || expected.contains(&error);
        if is_expected { Ok(error == ErrorCode::None) } else { Err(format!("it got {error}")) }
    }
}

/// The connections of one actor.
struct Line<'a> {
    wire: &'a mut Wire<()>,
    now: Instant,
}

impl Line<'_> {
    fn send<M: RequestMessage>(&mut self, node: usize, request: &M, version: i16) -> bool {
        self.wire.request(self.now, node, request, version, ());
        true
    }
}

trait Actor {
    /// Sends the next request, if there is one.
    fn ask(&mut self, shared: &mut Shared, line: &mut Line<'_>) -> bool;

    fn on_response(&mut self, shared: &mut Shared, now: Instant, version: i16, body: &mut Reader)
    -> Result<(), String>;

    /// The last request may or may not have been executed.
    fn lost(&mut self, shared: &mut Shared);

    /// What the actor does, for the message of a run that does not heal.
    fn doing(&self) -> String;

    fn holds_records(&self) -> bool {
        false
    }
}

struct Process {
    actor: Box<dyn Actor>,
    wire: Wire<()>,
    heard: Vec<RequestResult<()>>,
    /// `None` while a request is in flight.
    act_at: Option<Instant>,
}

struct Queue {
    shared: Shared,
    processes: Vec<Process>,
}

impl Client for Queue {
    fn handle(&mut self, now: Instant, input: ClientInput, history: &mut History) {
        let (ClientInput::Connected { socket } | ClientInput::Frame { socket, .. } | ClientInput::Down { socket }) =
            input
        else {
            self.shared.is_healing = true;
            self.shared.plan.pause = self.shared.plan.pause.min(Span::milliseconds(30));
            self.processes.iter_mut().for_each(|process| process.act_at = process.act_at.map(|at| at.min(now)));
            return;
        };
        let process = &mut self.processes[(socket.0 >> SOCKET_BITS) as usize];
        if let Err(error) = process.wire.handle(input, &mut process.heard) {
            history.refuse(format!("{}: {error}", self.shared.name));
        }
    }

    fn poll(&mut self, now: Instant, effects: &mut ClientEffects, history: &mut History) {
        let shared = &mut self.shared;
        for Process { actor, wire, heard, act_at } in &mut self.processes {
            wire.give_up(now, heard);
            for result in heard.drain(..) {
                let pause = shared.rng.exponential(shared.plan.pause);
                *act_at = Some(now + pause);
                if let RequestResult::Response { version, mut body, .. } = result {
                    if let Err(error) = actor.on_response(shared, now, version, &mut body) {
                        history.refuse(format!("{}: {}: {error}", shared.name, actor.doing()));
                    }
                    // The chaos may leave thousands of last attempts, and each takes a fetch.
                    if shared.is_healing && actor.holds_records() {
                        *act_at = Some(now);
                    }
                } else {
                    (shared.is_stale, *act_at) = (true, Some(now + RETRY));
                    actor.lost(shared);
                }
            }
            if !shared.is_done && act_at.is_some_and(|at| at <= now) {
                *act_at = (!actor.ask(shared, &mut Line { wire, now })).then_some(now + RETRY);
            }
            wire.poll(effects);
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        let acts = self.processes.iter().filter_map(|process| process.act_at).filter(|_| !self.shared.is_done);
        acts.chain(self.processes.iter().filter_map(|process| process.wire.next_deadline())).min()
    }

    fn has_healed(&self, _: &History) -> bool {
        self.shared.is_done
    }

    fn waits_for(&self, _: &History) -> String {
        let doing: Vec<String> = self.processes.iter().map(|process| process.actor.doing()).collect();
        format!(
            "{} is not finished: {}; the last error was {:?}",
            self.shared.name,
            doing.join("; "),
            self.shared.last_error
        )
    }
}
