//! The network between all sites: nodes and the machines of clients.
//!
//! Connections behave like TCP: they are ordered byte streams, so a lost packet causes a delay and never a gap. A fault
//! can delay a stream, end it (even within a frame), or deliver the rest of an old connection after a new one was
//! opened. Frames are split by the same code as in the real drivers. Invariant: every delivered byte was sent on that
//! connection, and arrives in order while the path is open. The network does not interpret frames.

mod connection;
mod delay;
mod dial;
mod faults;
mod flow;
mod machines;
mod path;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use bytes::Bytes;
use kauri_core::io::CreditReport;

use self::connection::{Connection, End};
use crate::{
    fault::effect::{FaultEffect, FaultEffects},
    plan::{limits::SOCKET_TIMEOUTS, line::plan_line},
    rng::Rng,
    time::Span,
    world::schedule::Schedule,
};

pub(crate) use self::path::Path;
pub use self::{
    delay::{Delay, DelayError},
    path::PathQuality,
};

/// A machine on the network: nodes first, then the machines of clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Site(pub usize);

/// One end of one connection. The end that dialled has `end` 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Socket {
    connection: u32,
    end: u8,
}

/// The port of a node that is dialled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    Clients,
    Peers,
}

/// A timer event of the network.
#[derive(Clone, Copy, Debug)]
pub enum Wake {
    /// Bytes sent from this socket may be due to arrive at its peer.
    Arrive(Socket),
    /// This socket's connection attempt reaches the target machine.
    Dial { socket: Socket, port: Port, attempt: u8 },
    /// Fails this end's dial if it has not completed.
    DialTimeout(Socket),
    /// The send timeout: closes this socket if its bytes are still unacknowledged.
    GiveUp(Socket),
}

/// A socket event, for the process that owns the socket.
#[derive(Debug)]
pub enum Arrival {
    Connected {
        site: Site,
        socket: Socket,
    },
    Accepted {
        site: Site,
        from: Site,
        socket: Socket,
        port: Port,
    },
    Frame {
        site: Site,
        socket: Socket,
        frame: Bytes,
    },
    Credit {
        site: Site,
        socket: Socket,
        report: CreditReport,
    },
    /// The socket accepted `bytes` of the data that was sent.
    Written {
        site: Site,
        socket: Socket,
        bytes: usize,
    },
    /// The connection is gone, or the dial failed.
    Down {
        site: Site,
        socket: Socket,
    },
}

/// How a machine responds to dials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Machine {
    /// A process listens.
    Listening,
    /// The machine runs, its process does not: dials are refused.
    Refusing,
    /// The machine is off: dials time out.
    Off,
}

plan_line! {
    /// The buffer size and timeouts of all connections.
    pub struct SocketLimits {
        /// The combined send and receive buffer size of one direction.
        pub buffer_bytes: usize [4_096..=1 << 30] = Default(64 << 10),
        /// The range from which the timeout for unacknowledged bytes is drawn.
        pub give_up: (Span, Span) = Default((Span::seconds(2), Span::seconds(5))),
        pub dial_timeout: Span [SOCKET_TIMEOUTS] = Default(Span::seconds(1)),
    }
}

#[derive(Debug)]
pub struct Network {
    sites: usize,
    paths: Vec<Path>,
    machines: Vec<Machine>,
    connections: Vec<Option<Box<Connection>>>,
    live: BTreeSet<u32>,
    limits: SocketLimits,
    /// One random number generator per machine. It picks timeouts and how the machine's connections end.
    close_rngs: Vec<Rng>,
    arrivals: Vec<Arrival>,
}

/// The maximum retransmission delay after a network partition heals.
const RETRANSMISSION_MAX: Span = Span::milliseconds(1500);

impl Socket {
    fn other(self) -> Self {
        Self { connection: self.connection, end: 1 - self.end }
    }

    fn index(self) -> usize {
        usize::from(self.end)
    }

    /// A number that names this socket in the digest and in traces.
    pub fn number(self) -> u64 {
        u64::from(self.connection) << 1 | u64::from(self.end)
    }
}

impl Network {
    pub fn new(seed: u64, sites: usize, limits: SocketLimits, quality: impl Fn(Site, Site) -> PathQuality) -> Self {
        let pairs = (0..sites).flat_map(|from| (0..sites).map(move |to| (from, to)));
        Self {
            sites,
            paths: pairs.map(|(from, to)| Path::new(seed, from, to, quality(Site(from), Site(to)))).collect(),
            machines: vec![Machine::Refusing; sites],
            connections: Vec::new(),
            live: BTreeSet::new(),
            limits,
            close_rngs: (0..sites).map(|site| Rng::new(seed, "network endings", site, 0)).collect(),
            arrivals: Vec::new(),
        }
    }

    /// Closes a socket. Its owner gets no further bytes or events for it.
    pub fn close<E: From<Wake>>(
        &mut self,
        socket: Socket,
        schedule: &mut Schedule<E>,
        fault_effects: &mut FaultEffects,
    ) {
        let Some(connection) = self.connection(socket) else { return };
        let site = connection.sites[socket.index()];
        // As on real connections, all, some or none of the bytes in flight still arrive.
        let ending = self.close_rngs[site.0].below(4);
        self.end(socket, ending, schedule, fault_effects);
    }

    /// Like [`Network::close`], but everything sent so far arrives first if the path allows it.
    pub fn finish<E: From<Wake>>(
        &mut self,
        socket: Socket,
        schedule: &mut Schedule<E>,
        fault_effects: &mut FaultEffects,
    ) {
        let Some(connection) = self.connection(socket) else { return };
        let unsent = std::mem::take(&mut connection.streams[socket.index()].unsent);
        self.push_segments(socket, unsent, schedule, fault_effects);
        self.end(socket, 0, schedule, fault_effects);
    }

    fn end<E: From<Wake>>(
        &mut self,
        socket: Socket,
        ending: u64,
        schedule: &mut Schedule<E>,
        fault_effects: &mut FaultEffects,
    ) {
        let Some(connection) = self.connections[socket.connection as usize].as_deref_mut() else { return };
        let index = socket.index();
        if matches!(connection.ends[index], End::Closed | End::Silent) {
            return;
        }
        connection.ends[index] = End::Closed;
        let site = connection.sites[index];
        let stream = &mut connection.streams[index];
        let in_flight = stream.bytes_in_flight();
        if in_flight > 0 && ending <= 1 {
            fault_effects.add(FaultEffect::LateBytes);
        }
        match ending {
            0 => stream.unsent.clear(),
            1 => {
                let kept = self.close_rngs[site.0].index(in_flight + 1);
                stream.cut_after(kept);
            }
            _ => stream.cut_after(0),
        }
        self.push_end(socket, schedule);
        self.remove_if_closed(socket);
    }

    /// Handles a timer event.
    pub fn wake<E: From<Wake>>(&mut self, wake: Wake, schedule: &mut Schedule<E>, fault_effects: &mut FaultEffects) {
        match wake {
            Wake::Arrive(socket) => self.arrive(socket, schedule, fault_effects),
            Wake::Dial { socket, port, attempt } => self.dialled(socket, port, attempt, schedule),
            Wake::DialTimeout(socket) => self.dial_timeout(socket, fault_effects),
            Wake::GiveUp(socket) => self.give_up(socket, schedule, fault_effects),
        }
    }

    /// Swaps the events since the last call into `empty`.
    pub fn take_arrivals(&mut self, empty: &mut Vec<Arrival>) {
        debug_assert!(empty.is_empty(), "the buffer for arrivals must be empty");
        std::mem::swap(&mut self.arrivals, empty);
    }

    /// Frees a connection once both ends are closed or powered off.
    fn remove_if_closed(&mut self, socket: Socket) {
        let slot = &mut self.connections[socket.connection as usize];
        if slot.as_ref().is_some_and(|connection| connection.is_over()) {
            *slot = None;
            self.live.remove(&socket.connection);
        }
    }

    fn sockets_of(&self, site: Site) -> Vec<Socket> {
        let mut sockets = Vec::new();
        for number in &self.live {
            let connection = self.connections[*number as usize].as_deref().expect("an open connection exists");
            for end in 0..2u8 {
                if connection.sites[usize::from(end)] == site {
                    sockets.push(Socket { connection: *number, end });
                }
            }
        }
        sockets
    }

    fn path(&mut self, from: Site, to: Site) -> &mut Path {
        &mut self.paths[from.0 * self.sites + to.0]
    }

    fn connection(&mut self, socket: Socket) -> Option<&mut Connection> {
        self.connections[socket.connection as usize].as_deref_mut()
    }
}
