//! Connection setup: a dial is accepted, retried or refused, or it times out.
//!
//! Invariant: each dial results in exactly one [`Arrival::Connected`] or [`Arrival::Down`].

use kauri_core::{limits, session::ReadCredit};
use kauri_protocol::frame::{FrameLimits, FrameSplitter};

use super::{
    Arrival, Machine, Network, Port, Site, Socket, Wake,
    connection::{Connection, Content, End, Stream},
};
use crate::{
    fault::effect::{FaultEffect, FaultEffects},
    time::Span,
    world::schedule::Schedule,
};

/// The retry delays of a dial that cannot reach its target.
const DIAL_RETRIES: [Span; 3] = [Span::seconds(1), Span::seconds(3), Span::seconds(7)];
/// The largest response a client reads.
const RESPONSE_BYTES_MAX: usize = limits::PRODUCE_FRAME_BYTES_MAX;

impl Network {
    /// Opens a connection. The result is [`Arrival::Connected`] or [`Arrival::Down`].
    pub fn dial<E: From<Wake>>(&mut self, from: Site, to: Site, port: Port, schedule: &mut Schedule<E>) -> Socket {
        let request_limits = match port {
            Port::Clients => FrameLimits::ByApi {
                produce_bytes_max: limits::PRODUCE_FRAME_BYTES_MAX,
                other_bytes_max: limits::SMALL_FRAME_BYTES_MAX,
            },
            Port::Peers => FrameLimits::Fixed { bytes_max: limits::PEER_FRAME_BYTES_MAX },
        };
        let response_limits = match port {
            Port::Clients => FrameLimits::Fixed { bytes_max: RESPONSE_BYTES_MAX },
            Port::Peers => FrameLimits::Fixed { bytes_max: limits::PEER_FRAME_BYTES_MAX },
        };
        let credit = match port {
            Port::Clients => Some(ReadCredit::default()),
            Port::Peers => None,
        };
        let number = u32::try_from(self.connections.len()).expect("the connection count fits into u32");
        let socket = Socket { connection: number, end: 0 };
        self.connections.push(Some(Box::new(Connection {
            sites: [from, to],
            ends: [End::Connecting; 2],
            streams: [
                Stream::new(FrameSplitter::new(request_limits), credit),
                Stream::new(FrameSplitter::new(response_limits), None),
            ],
        })));
        self.live.insert(number);
        let delay = self.path(from, to).delay();
        schedule.after(delay, Wake::Dial { socket, port, attempt: 0 }.into());
        schedule.after(self.limits.dial_timeout, Wake::DialTimeout(socket).into());
        socket
    }

    pub(super) fn dialled<E: From<Wake>>(
        &mut self,
        socket: Socket,
        port: Port,
        attempt: u8,
        schedule: &mut Schedule<E>,
    ) {
        let Some(connection) = self.connection(socket) else { return };
        let [from, to] = connection.sites;
        if connection.ends[1] != End::Connecting {
            return;
        }
        if connection.ends[0] != End::Connecting {
            // The dialling end closed before the dial arrived.
            connection.ends[1] = End::Closed;
            self.remove_if_closed(socket);
            return;
        }
        if !self.path(from, to).is_open() || self.machines[to.0] == Machine::Off {
            if let Some(wait) = DIAL_RETRIES.get(usize::from(attempt)) {
                schedule.after(*wait, Wake::Dial { socket, port, attempt: attempt + 1 }.into());
            }
            return;
        }
        let refused = self.machines[to.0] == Machine::Refusing;
        let connection = self.connection(socket).expect("the dialled connection exists");
        if refused {
            connection.ends[1] = End::Closed;
            self.push_end(socket.other(), schedule);
        } else {
            connection.ends[1] = End::Open;
            self.arrivals.push(Arrival::Accepted { site: to, from, socket: socket.other(), port });
            self.push(socket.other(), Content::Open, schedule);
        }
    }

    pub(super) fn dial_timeout(&mut self, socket: Socket, fault_effects: &mut FaultEffects) {
        let Some(connection) = self.connection(socket) else { return };
        if connection.ends[1] == End::Connecting {
            connection.ends[1] = End::Closed;
        }
        if connection.ends[0] != End::Connecting {
            self.remove_if_closed(socket);
            return;
        }
        connection.ends[0] = End::Closed;
        let site = connection.sites[0];
        fault_effects.add(FaultEffect::DialFailed);
        self.arrivals.push(Arrival::Down { site, socket });
        self.remove_if_closed(socket);
    }
}
