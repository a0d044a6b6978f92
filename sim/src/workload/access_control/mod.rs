//! An administrator who changes users, ACLs and quotas, and users who log in and probe their permissions.
//!
//! Invariant: one change is in flight at a time, and every response is checked against the [`model`]. A connection that
//! ends proves nothing, because faults end connections too; after the chaos a change and a user's request must succeed.

mod changes;
mod connection;
mod model;
mod probes;

use std::collections::BTreeMap;

use kauri_core::security::ADMIN;
use kauri_protocol::{
    ErrorCode,
    sasl::{Mechanism, scram::Hash},
};

use self::{
    connection::{Connection, Login, Outcome, Step},
    model::{Change, Fact, Model},
    probes::{Probe, TOPICS},
};
use super::{ClientPlan, Tuning, WorkloadKind, raw::wire::RequestResult};
use crate::{
    client::{Client, ClientEffects, ClientInput, ClientSocket},
    history::History,
    plan::{
        Fault, Operation, Plan,
        limits::{PAUSES, REQUEST_BYTES},
        line::plan_line,
    },
    rng::Rng,
    time::{Instant, Span},
    world::node::node_id,
};

/// The maximum number of connections that send probes.
const USERS_MAX: usize = 6;
const MECHANISMS: [Mechanism; 3] = [Mechanism::Scram(Hash::Sha256), Mechanism::Scram(Hash::Sha512), Mechanism::Plain];
/// The cap on the mean pause between steps after the chaos.
const HEAL_PAUSE: Span = Span::milliseconds(500);

plan_line! {
    pub struct AccessControlPlan {
        /// The mean pause between changes, and between requests on one connection.
        pub pause: Span [PAUSES] = Default(Span::milliseconds(300)),
    }
}

impl ClientPlan for AccessControlPlan {
    fn kind() -> WorkloadKind {
        WorkloadKind::named("access_control")
    }

    /// About a quarter of all seeds have security on, and this client.
    fn draw(seed: u64, _: &mut Rng) -> Vec<Self> {
        let mut rng = Rng::new(seed, "plan security", 0, 0);
        (rng.below(7) < 2).then(|| Self { pause: Span::milliseconds(*rng.pick(&[300, 1_000])) }).into_iter().collect()
    }

    fn tune(plan: &mut Plan, _: Tuning) {
        // Over the damage budget, users and ACLs may be lost with the metadata, so drop this client.
        if plan.budget.over {
            plan.workload.access_control.clear();
        }
        plan.configuration.security = !plan.workload.access_control.is_empty();
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, REQUEST_BYTES))
    }

    fn check(&self, plan: &Plan) -> Result<(), String> {
        if plan.workload.access_control.len() > 1 || !plan.configuration.security {
            return Err("a plan may have one such line, which needs security=true in the configuration".to_owned());
        }
        Ok(())
    }

    fn client(&self, plan: &Plan, _: usize, _: &str) -> Box<dyn Client> {
        Box::new(AccessControlClient::new(plan, self))
    }
}

struct AccessControlClient {
    seed: u64,
    /// The rate error of each node's monotonic clock.
    rates_ppm: Vec<i64>,
    /// When the operator first asks to remove each node. From then on, the node may miss a change without being
    /// reported as unreachable, and still serve clients.
    leaves_at: Vec<Option<Instant>>,
    rng: Rng,
    pause: Span,
    model: Model,
    connections: BTreeMap<ClientSocket, Connection>,
    next_socket: u64,
    closes: Vec<ClientSocket>,
    /// The connection for the next change.
    administrator: Option<ClientSocket>,
    /// The change that is not known to be committed.
    change: Option<Change>,
    change_at: Instant,
    login_at: Instant,
    healing: bool,
    changed_since_heal: bool,
    served_since_heal: bool,
}

impl AccessControlClient {
    fn new(plan: &Plan, line: &AccessControlPlan) -> Self {
        Self {
            seed: plan.seed,
            rates_ppm: plan.nodes.iter().map(|node| node.monotonic_rate_ppm).collect(),
            leaves_at: (0..plan.nodes.len()).map(|node| first_removal(plan, node)).collect(),
            rng: Rng::new(plan.seed, "access_control", 0, 0),
            pause: line.pause,
            model: Model::new(plan.nodes.len()),
            connections: BTreeMap::new(),
            next_socket: 0,
            closes: Vec::new(),
            administrator: None,
            change: None,
            change_at: Instant::default(),
            login_at: Instant::default(),
            healing: false,
            changed_since_heal: false,
            served_since_heal: false,
        }
    }

    fn open(&mut self, now: Instant, login: Login) -> ClientSocket {
        let (socket, node) = (ClientSocket(self.next_socket), self.rng.index(self.rates_ppm.len()));
        self.next_socket += 1;
        let rng = Rng::new(self.seed, "access_control connection", 0, socket.0 as usize);
        self.connections.insert(socket, Connection::open(now, socket, node, self.rates_ppm[node], login, rng));
        socket
    }

    fn close(&mut self, now: Instant, socket: ClientSocket) {
        let Some(connection) = self.connections.remove(&socket) else { return };
        self.closes.push(socket);
        if matches!(connection.step, Some(Step::Change(_))) {
            self.model.mark_unknown();
        }
        if self.administrator == Some(socket) {
            self.administrator = None;
            self.change_at = now + self.rng.exponential(self.pause);
        }
    }

    /// Draws credentials. Most are valid, unless the user was removed.
    fn draw_login(&mut self) -> Login {
        let (users, mechanism) = (changes::users(&self.model), *self.rng.pick(&MECHANISMS));
        let password = self.rng.below(changes::PASSWORDS);
        let user = match self.rng.below(16) {
            0 => changes::user(users),
            other if other == 1 || users == 0 => ADMIN.to_owned(),
            _ => changes::recent_user(&self.model, &mut self.rng),
        };
        let newest =
            self.model.facts().rev().find(|fact| matches!(fact, Fact::Password { user: of, .. } if *of == user));
        match newest {
            Some(&Fact::Password { hash, password, .. }) if self.rng.below(4) > 0 => {
                let mechanism = if mechanism == Mechanism::Plain { mechanism } else { Mechanism::Scram(hash) };
                Login { user, mechanism, password }
            }
            _ => Login { user, mechanism, password },
        }
    }

    fn on_outcome(&mut self, now: Instant, socket: ClientSocket, outcome: Outcome, history: &mut History) {
        let connection = self.connections.get_mut(&socket).expect("a connection that got a response is open");
        match outcome {
            Outcome::Continues => {}
            Outcome::LoginRefused => self.close(now, socket),
            Outcome::LoggedIn if self.administrator == Some(socket) => {
                let change = self.change.get_or_insert_with(|| {
                    let change = changes::draw(&self.model, &mut self.rng);
                    self.model.begin(&change);
                    change
                });
                history.note(|| format!("access_control: asks node {} for {change:?}", node_id(connection.node)));
                connection.change(now, change);
            }
            Outcome::LoggedIn => {
                history.note(|| {
                    format!(
                        "access_control: {} has logged in at node {}",
                        connection.login.user,
                        node_id(connection.node)
                    )
                });
                connection.probe_at = Some(now);
            }
            Outcome::Served => {
                self.served_since_heal |= self.healing && connection.login.user != ADMIN;
                connection.probe_at = Some(now + self.rng.exponential(self.pause));
                if connection.is_metered() && self.rng.coin() {
                    connection.probe(now, Probe::Produce(TOPICS[0]));
                }
            }
            Outcome::Changed(code, message) => {
                history.note(|| format!("access_control: the change got {code} {message:?}"));
                self.changed(now, code, message.as_deref(), history);
                self.close(now, socket);
            }
        }
    }

    fn changed(&mut self, now: Instant, code: ErrorCode, message: Option<&str>, history: &mut History) {
        let change = self.change.take().expect("a change is pending until its response");
        match code {
            ErrorCode::None => {}
            // An earlier request has removed the user.
            ErrorCode::ResourceNotFound if change.adds.is_none() => {}
            _ => {
                if matches!(code, ErrorCode::ClusterAuthorizationFailed | ErrorCode::InvalidRequest) {
                    history.breach(format!("access_control: {change:?} is refused with {code}"));
                }
                self.model.mark_unknown();
                self.change = Some(change);
                return;
            }
        }
        // The message ends with the ids of the nodes that could not be reached.
        let unreachable: Vec<&str> = message.into_iter().flat_map(|text| text.split([' ', ','])).collect();
        for node in 0..self.rates_ppm.len() {
            if self.leaves_at[node].is_none_or(|at| now < at)
                && !unreachable.contains(&node_id(node).to_string().as_str())
            {
                self.model.acknowledge(node, now);
            }
        }
        self.changed_since_heal |= self.healing && message.is_none();
        // Probe at once, to catch a node that does not enforce the change yet before it catches up.
        for connection in self.connections.values_mut().filter(|it| it.step.is_none() && it.probe_at.is_some()) {
            connection.probe(now, Probe::Metadata);
        }
    }

    fn has_room(&self) -> bool {
        self.connections.len() < USERS_MAX + usize::from(self.administrator.is_some())
    }

    fn is_done(&self) -> bool {
        self.changed_since_heal && self.served_since_heal
    }
}

fn first_removal(plan: &Plan, node: usize) -> Option<Instant> {
    let removals = plan.faults.iter().filter(|timed| match &timed.fault {
        Fault::Operator(Operation::Remove { nodes, .. }) => nodes.contains(&node),
        Fault::Operator(Operation::Replace { nodes }) => nodes.first() == Some(&node),
        _ => false,
    });
    removals.map(|timed| Instant::default() + timed.at).min()
}

impl Client for AccessControlClient {
    fn handle(&mut self, now: Instant, input: ClientInput, history: &mut History) {
        let socket = match input {
            ClientInput::Connected { socket } | ClientInput::Frame { socket, .. } => socket,
            ClientInput::Down { socket } => return self.close(now, socket),
            ClientInput::Heal => {
                (self.healing, self.pause) = (true, self.pause.min(HEAL_PAUSE));
                (self.change_at, self.login_at) = (now, now);
                return;
            }
        };
        let Some(connection) = self.connections.get_mut(&socket) else { return };
        let mut results = Vec::new();
        let verdict = connection.wire.handle(input, &mut results).and_then(|()| match results.pop() {
            Some(RequestResult::Response { version, mut body, .. }) => {
                connection.check_response(now, &self.model, &mut body, version)
            }
            Some(RequestResult::Lost { .. }) | None => Ok(Outcome::Continues),
        });
        match verdict {
            Ok(outcome) => self.on_outcome(now, socket, outcome, history),
            Err(error) => {
                let (Login { user, mechanism, .. }, node) = (&connection.login, connection.node);
                let (mechanism, at) = (mechanism.name(), now.since(Instant::default()));
                history.breach(format!(
                    "access_control: {user} with {mechanism} at node {}, after {at}: {error}",
                    node_id(node)
                ));
                self.close(now, socket);
            }
        }
    }

    fn poll(&mut self, now: Instant, effects: &mut ClientEffects, _history: &mut History) {
        let mut ended = Vec::new();
        for (socket, connection) in &mut self.connections {
            if connection.wire.next_deadline().is_some_and(|at| at <= now) {
                ended.push(*socket);
            } else if connection.step.is_none() && connection.probe_at.is_some_and(|at| at <= now) {
                match self.rng.below(40) {
                    0 => ended.push(*socket),
                    1 => connection.log_in(now),
                    _ => connection.probe(now, Probe::draw(&mut self.rng)),
                }
            }
        }
        for socket in ended {
            self.close(now, socket);
        }
        if !self.is_done() && self.administrator.is_none() && self.change_at <= now {
            let login = Login { user: ADMIN.to_owned(), mechanism: *self.rng.pick(&MECHANISMS), password: 0 };
            self.administrator = Some(self.open(now, login));
        }
        if !self.is_done() && self.has_room() && self.login_at <= now {
            self.login_at = now + self.rng.exponential(self.pause);
            let login = self.draw_login();
            self.open(now, login);
        }
        self.connections.values_mut().for_each(|connection| connection.wire.poll(effects));
        effects.closes.append(&mut self.closes);
    }

    fn next_deadline(&self) -> Option<Instant> {
        let own = [self.administrator.is_none().then_some(self.change_at), self.has_room().then_some(self.login_at)];
        let connections = self.connections.values().filter_map(|it| it.wire.next_deadline().or(it.probe_at));
        own.into_iter().flatten().filter(|_| !self.is_done()).chain(connections).min()
    }

    fn has_healed(&self, _history: &History) -> bool {
        self.is_done()
    }

    fn waits_for(&self, _history: &History) -> String {
        if self.changed_since_heal {
            "access_control: no user was served".to_owned()
        } else {
            format!("access_control: no change reached all nodes; under way: {:?}", self.change)
        }
    }

    fn logs_in(&self) -> bool {
        true
    }
}
