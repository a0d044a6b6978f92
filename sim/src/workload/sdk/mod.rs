//! Runs Kauri's SDK as simulated clients.
//!
//! This adapts the SDK's effects and inputs to the simulated network. Invariant: it makes no decision that the SDK's
//! real driver does not make too.

pub mod drivers;
pub(super) mod process;

use std::time::Duration;

use kauri_client::{
    ClusterConfig, ConsumerConfig, GroupProtocol,
    sans_io::{ConnectionId, Effects, Input, Monotonic, Now},
};

use crate::{
    client::{ClientEffects, ClientInput, ClientSocket, host},
    plan::{Behaviour, Plan},
    rng::Rng,
    time::{Instant, Span},
};

const PORT: u16 = 9092;

/// Maps the SDK's connections to simulated sockets, across process restarts.
///
/// In a custom client, pass to [`Sockets::input`] each input that [`Client::handle`](crate::client::Client::handle)
/// gets, and poll the SDK through [`Sockets::poll`].
#[derive(Debug, Default)]
pub struct Sockets {
    pub(super) process: u32,
    open: Vec<ConnectionId>,
    effects: Effects,
}

pub(super) fn duration(span: Span) -> Duration {
    Duration::from_nanos(span.0)
}

/// Shortens the wait of a fetch if the plan fixes a short request timeout: the SDK requires the wait to end first.
pub(super) fn within_timeout(mut config: ConsumerConfig, cluster: &ClusterConfig) -> ConsumerConfig {
    config.wait_max = config.wait_max.min(cluster.request_timeout * 3 / 4);
    config
}

/// Converts an SDK deadline to simulated time.
pub fn instant(at: Monotonic) -> Instant {
    Instant(at.0)
}

/// Converts simulated time for the SDK. Wall time starts in 1970, so no broker sees a timestamp as in the future.
pub fn now(at: Instant) -> Now {
    Now {
        monotonic: Monotonic(at.0),
        wall_ms: i64::try_from(at.0 / 1_000_000).expect("the time in milliseconds fits in an i64"),
    }
}

/// The protocols that the members of one consumer group use. With both, the group migrates back and forth.
pub(super) fn draw_protocols(rng: &mut Rng) -> &'static [GroupProtocol] {
    const BOTH: &[GroupProtocol] = &[GroupProtocol::Classic, GroupProtocol::Consumer];
    [&BOTH[..1], &BOTH[1..], BOTH][rng.index(3)]
}

/// Draws the bootstrap addresses and timeouts of a plan's SDK clients.
#[derive(Clone, Copy)]
pub(super) struct ClusterConfigs {
    nodes: usize,
    default_timeouts: bool,
    behaviour: Behaviour,
}

impl ClusterConfigs {
    pub(super) fn of(plan: &Plan) -> Self {
        Self {
            nodes: plan.nodes.len(),
            default_timeouts: plan.configuration.default_timeouts,
            behaviour: plan.behaviour,
        }
    }

    pub(super) fn draw(self, rng: &mut Rng, name: &str) -> ClusterConfig {
        let mut config = self.draw_all(rng, name);
        config.request_timeout = self.behaviour.request_timeout.map_or(config.request_timeout, duration);
        config.connect_timeout = self.behaviour.connect_timeout.map_or(config.connect_timeout, duration);
        config.metadata_age_max = self.behaviour.metadata_age.map_or(config.metadata_age_max, duration);
        config
    }

    fn draw_all(self, rng: &mut Rng, name: &str) -> ClusterConfig {
        let mut nodes: Vec<usize> = (0..self.nodes).collect();
        rng.shuffle(&mut nodes);
        let mut config = ClusterConfig::new(nodes.into_iter().map(|node| (host(node), PORT)).collect(), name);
        if self.default_timeouts {
            return config;
        }
        config.request_timeout = duration(*rng.pick(&[Span::seconds(2), Span::seconds(5), Span::seconds(30)]));
        config.connect_timeout = duration(*rng.pick(&[Span::seconds(1), Span::seconds(5)]));
        config.metadata_age_max = duration(*rng.pick(&[Span::seconds(5), Span::seconds(300)]));
        config
    }
}

impl Sockets {
    /// Converts an input for the SDK. `None` unless it concerns an open socket of the current process.
    pub fn input(&mut self, input: ClientInput) -> Option<Input> {
        match input {
            ClientInput::Connected { socket } => self.name(socket).map(Input::Connected),
            ClientInput::Frame { socket, frame } => Some(Input::Frame(self.name(socket)?, frame)),
            ClientInput::Down { socket } => {
                let name = self.name(socket)?;
                self.open.retain(|open| *open != name);
                Some(Input::Closed(name))
            }
            ClientInput::Heal => None,
        }
    }

    fn name(&self, socket: ClientSocket) -> Option<ConnectionId> {
        let name = ConnectionId(socket.0 & u64::from(u32::MAX));
        (socket.0 >> 32 == u64::from(self.process) && self.open.contains(&name)).then_some(name)
    }

    fn socket(&self, name: ConnectionId) -> ClientSocket {
        assert!(name.0 <= u64::from(u32::MAX), "a process opens at most 2^32 connections");
        ClientSocket(u64::from(self.process) << 32 | name.0)
    }

    /// Polls the SDK and converts its effects.
    pub fn poll(&mut self, out: &mut ClientEffects, poll: impl FnOnce(&mut Effects)) {
        let mut effects = std::mem::take(&mut self.effects);
        poll(&mut effects);
        for dial in effects.dials.drain(..) {
            self.open.push(dial.connection);
            out.dials.push((self.socket(dial.connection), dial.host));
        }
        for send in effects.sends.drain(..) {
            out.sends.push((self.socket(send.connection), send.slices));
        }
        for connection in effects.closes.drain(..) {
            self.open.retain(|open| *open != connection);
            out.closes.push(self.socket(connection));
        }
        self.effects = effects;
    }

    /// The sockets of process `number`, on a machine with several processes.
    fn of_process(number: u32) -> Self {
        Self { process: number << 20, ..Self::default() }
    }

    /// A new range of sockets for another driver in the same process.
    fn another(&mut self) -> Self {
        self.process += 1;
        Self { process: self.process, ..Self::default() }
    }

    fn has(&self, input: &ClientInput) -> bool {
        match input {
            ClientInput::Connected { socket } | ClientInput::Frame { socket, .. } | ClientInput::Down { socket } => {
                self.name(*socket).is_some()
            }
            ClientInput::Heal => false,
        }
    }

    /// Closes all connections, as when the process exits.
    pub(super) fn restart(&mut self, out: &mut ClientEffects) {
        for connection in std::mem::take(&mut self.open) {
            out.closes.push(self.socket(connection));
        }
        self.process += 1;
    }
}
