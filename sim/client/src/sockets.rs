//! Adapts the SDK's effects and inputs to the simulated network.
//!
//! Invariant: the SDK gets no input for a connection that it has closed, or that an earlier process opened.

use kauri_client::sans_io::{ConnectionId, Effects, Input, Monotonic};

use crate::{
    connection::{ClientEffects, ClientInput, ClientSocket},
    time::Instant,
};

/// Maps the SDK's connections to simulated sockets, across process restarts.
///
/// In a custom client, pass to [`Sockets::input`] each input that `Client::handle` gets, and poll the SDK through
/// [`Sockets::poll`].
#[derive(Debug, Default)]
pub struct Sockets {
    pub process: u32,
    open: Vec<ConnectionId>,
    effects: Effects,
}

/// Converts an SDK deadline to simulated time.
pub fn instant(at: Monotonic) -> Instant {
    Instant(at.0)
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
    pub(crate) fn of_process(number: u32) -> Self {
        Self { process: number << 20, ..Self::default() }
    }

    /// A new range of sockets for another driver in the same process.
    pub(crate) fn another(&mut self) -> Self {
        self.process += 1;
        Self { process: self.process, ..Self::default() }
    }

    pub(crate) fn has(&self, input: &ClientInput) -> bool {
        match input {
            ClientInput::Connected { socket } | ClientInput::Frame { socket, .. } | ClientInput::Down { socket } => {
                self.name(*socket).is_some()
            }
            ClientInput::Heal => false,
        }
    }

    /// Closes all connections, as when the process exits.
    pub fn restart(&mut self, out: &mut ClientEffects) {
        for connection in std::mem::take(&mut self.open) {
            out.closes.push(self.socket(connection));
        }
        self.process += 1;
    }
}
