//! Clients that are Kauri's SDK.
//!
//! The SDK's effects and inputs become those of the simulated machine. Invariant: nothing is decided here that the
//! SDK's own driver does not decide as well.

pub mod drivers;
pub(super) mod process;

use std::time::Duration;

use kauri_client::{
    cluster::ClusterConfig,
    io::{ConnectionId, Effects, Input, Monotonic, Now},
};

use crate::{
    client::{ClientEffects, ClientInput, ClientSocket, host},
    plan::Plan,
    rng::Rng,
    time::{Instant, Span},
};

const PORT: u16 = 9092;

/// The sockets of one process after the other on one machine.
///
/// For clients of one's own, too: give [`Sockets::input`] what [`Client::handle`](crate::client::Client::handle) gets, and
/// have the SDK polled by [`Sockets::poll`].
#[derive(Debug, Default)]
pub struct Sockets {
    pub(super) process: u32,
    open: Vec<ConnectionId>,
    effects: Effects,
}

pub(super) fn duration(span: Span) -> Duration {
    Duration::from_nanos(span.0)
}

/// A deadline of the SDK in the time of the world.
pub fn instant(at: Monotonic) -> Instant {
    Instant(at.0)
}

/// The SDK's clocks. The wall clock stands at 1970: brokers refuse records from their own future, and their clocks may be
/// wrong by decades.
pub fn now(at: Instant) -> Now {
    Now { monotonic: Monotonic(at.0), wall_ms: i64::try_from(at.0 / 1_000_000).expect("runs are short") }
}

/// How the clients of a plan find the cluster, and how patient they are.
#[derive(Clone, Copy)]
pub(super) struct ClusterConfigs {
    nodes: usize,
    default_timeouts: bool,
}

impl ClusterConfigs {
    pub(super) fn of(plan: &Plan) -> Self {
        Self { nodes: plan.nodes.len(), default_timeouts: plan.configuration.default_timeouts }
    }

    pub(super) fn draw(self, rng: &mut Rng, name: &str) -> ClusterConfig {
        let mut nodes: Vec<usize> = (0..self.nodes).collect();
        rng.shuffle(&mut nodes);
        let defaults = ClusterConfig::new(nodes.into_iter().map(|node| (host(node), PORT)).collect(), name);
        if self.default_timeouts {
            return defaults;
        }
        ClusterConfig {
            request_timeout: duration(*rng.pick(&[Span::seconds(2), Span::seconds(5), Span::seconds(30)])),
            connect_timeout: duration(*rng.pick(&[Span::seconds(1), Span::seconds(5)])),
            metadata_age_max: duration(*rng.pick(&[Span::seconds(5), Span::seconds(300)])),
            ..defaults
        }
    }
}

impl Sockets {
    /// The input of the SDK, if it is one: what a process left behind is none for its successor.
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
        assert!(name.0 <= u64::from(u32::MAX), "a process opens fewer connections");
        ClientSocket(u64::from(self.process) << 32 | name.0)
    }

    /// Lets the SDK act, and hands on what it wants.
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

    /// For one of several processes on a machine, each with its own number.
    fn of_process(number: u32) -> Self {
        Self { process: number << 20, ..Self::default() }
    }

    /// For one of several drivers in a process.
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

    /// The process ends: its machine closes its connections.
    pub(super) fn restart(&mut self, out: &mut ClientEffects) {
        for connection in std::mem::take(&mut self.open) {
            out.closes.push(self.socket(connection));
        }
        self.process += 1;
    }
}
