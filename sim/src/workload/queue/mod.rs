//! A share group on a topic of its own: an [`owner`] that writes and administers, and [`worker`]s that accept, release,
//! reject and abandon records, pause and crash. Each has its own connections, and one request at a time.
//!
//! The [`ledger`] holds every delivery against the earlier ones, and the dead letters against what the workers did.

mod ledger;
mod owner;
mod worker;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
};

use kauri_protocol::{ErrorCode, Str, Uuid};

use self::{ledger::Ledger, owner::Owner, worker::Worker};
use super::{
    ClientPlan, Tuning, WorkloadKind,
    raw::{
        program::{AsyncKafka, CallError, Pacing},
        routes::Leader,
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

/// The pause after a lost request, and while a worker has nothing to do.
const RETRY: Span = Span::milliseconds(100);
/// The sockets of each program start at a multiple of 2 to this power.
const SOCKET_BITS: u32 = 32;

plan_line! {
    pub struct QueuePlan {
        /// The mean pause between two requests of the owner, and of each worker.
        pub pause: Span [PAUSES] = Default(Span::milliseconds(100)),
        pub workers: u64 [1..=16] = Default(2),
        /// `share.record.lock.duration.ms`.
        pub lock_ms: u64 [1_000..=10_000] = Default(2_000),
        /// `share.delivery.count.limit`.
        pub deliveries: u64 [2..=10] = Default(3),
        /// `kauri.share.backoff.ms`.
        pub backoff_ms: u64 [0..=1_000] = Default(0),
        /// Whether the topic is compacted.
        pub compacts: bool = Default(false),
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
        let shared = Rc::new(Shared {
            name: format!("queue-{number}{suffix}").into(),
            plan: self.clone(),
            topic_id: Cell::new(None),
            leaders: RefCell::default(),
            is_stale: Cell::new(true),
            ledger: RefCell::new(Ledger::new(self.deliveries)),
            is_done: Cell::new(false),
            last_error: Cell::new(None),
        });
        let pacing = Pacing { pause: self.pause, healed_pause_max: Span::milliseconds(30), backoff: RETRY };
        let programs = (0..=self.workers).map(|index| {
            let role = if index == 0 { "owner".to_owned() } else { format!("worker-{index}") };
            let (kafka, mut rng) = AsyncKafka::new(format!("{}-{role}", shared.name), plan, pacing);
            let timeout = *rng.pick(&[Span::seconds(2), Span::seconds(5)]);
            kafka.connections().share_site(ClientSocket(index << SOCKET_BITS), timeout);
            match index {
                0 => kafka.clone().spawn(Owner::new(kafka, rng, Rc::clone(&shared), plan.replication_factor()).run()),
                _ => kafka.clone().spawn(Worker::new(kafka, rng, Rc::clone(&shared)).run()),
            }
        });
        Box::new(Queue { programs: programs.collect(), shared })
    }
}

/// What the owner and the workers know together.
struct Shared {
    /// Of the group and of its topic.
    name: Str,
    plan: QueuePlan,
    topic_id: Cell<Option<Uuid>>,
    /// By partition. The node has led in that epoch, so whatever it serves later is of that epoch or a later one.
    leaders: RefCell<BTreeMap<i32, Leader>>,
    /// A request has failed since the leaders were looked up.
    is_stale: Cell<bool>,
    ledger: RefCell<Ledger>,
    is_done: Cell<bool>,
    last_error: Cell<Option<ErrorCode>>,
}

impl Shared {
    fn leader(&self, partition: i32) -> Option<usize> {
        self.leaders.borrow().get(&partition).map(|leader| leader.node)
    }

    /// A topic that the group subscribes to, and that is deleted and created again.
    fn transient_topic(&self) -> Str {
        format!("{}-passing", self.name).into()
    }

    /// Whether a response has no error. Fails for one that a correct cluster does not send here.
    fn is_ok(&self, error: ErrorCode, expected: &[ErrorCode]) -> Result<bool, String> {
        if error.is_error() {
            self.last_error.set(Some(error));
            self.is_stale.set(true);
        }
        let is_expected = error.is_ok() || error.is_retriable() || expected.contains(&error);
        if is_expected { Ok(error.is_ok()) } else { Err(format!("a response has the unexpected error {error}")) }
    }

    /// Like [`AsyncKafka::tolerate`]. After a failure, the owner looks up the leaders again.
    fn tolerate<T>(&self, kafka: &AsyncKafka, result: Result<T, CallError>) -> Result<Option<T>, String> {
        self.is_stale.set(self.is_stale.get() || result.is_err());
        kafka.tolerate(result)
    }
}

struct Queue {
    shared: Rc<Shared>,
    /// The owner, and then the workers.
    programs: Vec<Box<dyn Client>>,
}

impl Client for Queue {
    fn handle(&mut self, now: Instant, input: ClientInput, history: &mut History) {
        let (ClientInput::Connected { socket } | ClientInput::Frame { socket, .. } | ClientInput::Down { socket }) =
            input
        else {
            return self.programs.iter_mut().for_each(|program| program.handle(now, ClientInput::Heal, history));
        };
        self.programs[(socket.0 >> SOCKET_BITS) as usize].handle(now, input, history);
    }

    fn poll(&mut self, now: Instant, effects: &mut ClientEffects, history: &mut History) {
        self.programs.iter_mut().for_each(|program| program.poll(now, effects, history));
    }

    fn next_deadline(&self) -> Option<Instant> {
        self.programs.iter().filter_map(|program| program.next_deadline()).min()
    }

    fn has_healed(&self, _: &History) -> bool {
        self.shared.is_done.get()
    }

    fn waits_for(&self, history: &History) -> String {
        let programs: Vec<String> = self.programs.iter().map(|program| program.waits_for(history)).collect();
        format!("{}; the share group's last error was {:?}", programs.join("; "), self.shared.last_error.get())
    }
}
