//! Writers with lagging views compete for the next version of a few accounts, with conditional append.
//!
//! Each is a process on the SDK. The invariants are those of the [`Ledger`].

mod ledger;
mod program;

use std::{cell::RefCell, rc::Rc, time::Duration};

use kauri_core::limits::PRODUCER_ID_EXPIRATION;

use self::{
    ledger::Ledger,
    program::{Program, Role, Shared},
};
use super::{
    ClientPlan, WorkloadKind,
    sdk::{ClusterConfigs, process::Process},
};
use crate::{
    client::{Client, ClientEffects, ClientInput},
    history::History,
    plan::{
        Plan,
        limits::{PAUSES, REQUEST_BYTES},
        line::plan_line,
    },
    rng::Rng,
    time::{Instant, Span},
};

plan_line! {
    pub struct AccountsPlan {
        /// The mean pause between a writer's decisions.
        pub pause: Span [PAUSES] = Default(Span::milliseconds(300)),
        /// Whether the topic is compacted.
        pub compacted: bool = Implied(false),
    }
}

impl AccountsPlan {
    /// Adds this workload to a quarter of the plans that can have it.
    pub(crate) fn add_to(plan: &mut Plan) {
        let mut rng = Rng::new(plan.seed, "plan accounts", 0, 0);
        // Calm plans allow no refusal, and a disaster gives offsets out again.
        let is_possible = !plan.configuration.calm && !plan.faults.iter().any(|it| it.fault.loses_records());
        if is_possible && rng.below(4) == 0 {
            let pause = Span::milliseconds(*rng.pick(&[200, 500]));
            plan.workload.accounts.push(Self { pause, compacted: rng.below(3) == 0 });
        }
    }
}

impl ClientPlan for AccountsPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind { owns_topics: true, ..WorkloadKind::named("accounts") }
    }

    /// See [`AccountsPlan::add_to`].
    fn draw(_: u64, _: &mut Rng) -> Vec<Self> {
        Vec::new()
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, REQUEST_BYTES))
    }

    fn client(&self, plan: &Plan, number: usize, suffix: &str) -> Box<dyn Client> {
        let topic = format!("accounts-{number}{suffix}");
        let mut rng = Rng::new(plan.seed, "accounts", number, 0);
        let mut cluster = ClusterConfigs::of(plan).draw(&mut rng, &topic);
        // An unreachable node must not use up the healing phase.
        cluster.request_timeout = cluster.request_timeout.min(Duration::from_secs(5));
        let producers_may_expire =
            plan.configuration.producers_expire.is_some() || plan.agreed_time().may_leap(PRODUCER_ID_EXPIRATION);
        let shared = Rc::new(Shared {
            topic,
            cluster,
            plan: self.clone(),
            replicas: plan.replication_factor(),
            producers_may_expire,
            rng: RefCell::new(rng),
            ledger: RefCell::new(Ledger::new(self.compacted)),
        });
        let start = |(process, role)| {
            let random = Rng::new(plan.seed, "randomness of accounts", number, process as usize);
            let shared = Rc::clone(&shared);
            Process::new(process, random, move |runtime| Program { shared: Rc::clone(&shared), runtime, role }.main())
        };
        let processes = (0..).zip(Role::ALL).map(start).collect();
        Box::new(Accounts { shared, processes })
    }
}

struct Accounts {
    shared: Rc<Shared>,
    processes: Vec<Process>,
}

impl Client for Accounts {
    fn handle(&mut self, _: Instant, input: ClientInput, _: &mut History) {
        if matches!(input, ClientInput::Heal) {
            self.shared.ledger.borrow_mut().heal();
        }
        if let Some(process) = self.processes.iter_mut().find(|process| process.has(&input)) {
            process.handle(input);
        }
    }

    fn poll(&mut self, at: Instant, effects: &mut ClientEffects, history: &mut History) {
        for process in &mut self.processes {
            process.poll(at, effects);
        }
        if let Some(violation) = self.shared.ledger.borrow_mut().take_violation() {
            history.refuse(format!("{}: {violation}", self.shared.topic));
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        self.processes.iter().filter_map(Process::next_deadline).min()
    }

    fn has_healed(&self, _: &History) -> bool {
        self.shared.ledger.borrow().is_complete()
    }

    fn waits_for(&self, _: &History) -> String {
        format!("{}: {}", self.shared.topic, self.shared.ledger.borrow())
    }
}
