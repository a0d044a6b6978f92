//! Network faults: cut paths, stalled (clogged) paths, packet loss and connection resets.
//!
//! Invariant: bytes that a fault delayed are delivered in order when it ends.

use super::{
    Network, RETRANSMISSION_MAX, Site, Socket, Wake,
    connection::{Content, End, Segment},
};
use crate::{
    fault::effect::{FaultEffect, FaultEffects},
    rng::Chance,
    time::Span,
    world::schedule::Schedule,
};

impl Network {
    /// Resets every connection between two sites, truncating the bytes in flight at a random point.
    pub fn reset<E: From<Wake>>(
        &mut self,
        a: Site,
        b: Site,
        schedule: &mut Schedule<E>,
        fault_effects: &mut FaultEffects,
    ) {
        for socket in self.sockets_of(a) {
            let Some(connection) = self.connections[socket.connection as usize].as_deref_mut() else { continue };
            if connection.sites[1 - socket.index()] != b || connection.ends != [End::Open; 2] {
                continue;
            }
            let now = schedule.now();
            fault_effects.add(FaultEffect::Reset);
            for index in 0..2 {
                let stream = &mut connection.streams[index];
                let kept = self.close_rngs[a.0].index(stream.bytes_in_flight() + 1);
                stream.cut_after(kept);
                for segment in &mut stream.segments {
                    segment.arrives = now;
                }
                stream.segments.push_back(Segment { arrives: now, content: Content::End });
                let end = u8::try_from(index).expect("a connection has two ends");
                schedule.after(Span::ZERO, Wake::Arrive(Socket { connection: socket.connection, end }).into());
            }
        }
    }

    /// Cuts one direction between two sites.
    pub fn cut(&mut self, from: Site, to: Site) {
        self.path(from, to).cut();
    }

    /// Undoes one [`Network::cut`]: delayed bytes are retransmitted.
    pub fn heal<E: From<Wake>>(
        &mut self,
        from: Site,
        to: Site,
        schedule: &mut Schedule<E>,
        fault_effects: &mut FaultEffects,
    ) {
        self.path(from, to).heal();
        self.resume(from, to, RETRANSMISSION_MAX, schedule, fault_effects);
    }

    /// Delays all traffic in one direction, without causing send timeouts.
    pub fn clog(&mut self, from: Site, to: Site) {
        self.path(from, to).clog();
    }

    pub fn unclog<E: From<Wake>>(
        &mut self,
        from: Site,
        to: Site,
        schedule: &mut Schedule<E>,
        fault_effects: &mut FaultEffects,
    ) {
        self.path(from, to).unclog();
        self.resume(from, to, Span::ZERO, schedule, fault_effects);
    }

    /// Sets the packet loss rate of one direction.
    pub fn lose(&mut self, from: Site, to: Site, loss: Chance) {
        self.path(from, to).lose(loss);
    }

    fn resume<E: From<Wake>>(
        &mut self,
        from: Site,
        to: Site,
        within: Span,
        schedule: &mut Schedule<E>,
        fault_effects: &mut FaultEffects,
    ) {
        if !self.path(from, to).is_open() {
            return;
        }
        let now = schedule.now();
        for socket in self.sockets_of(from) {
            let connection =
                self.connections[socket.connection as usize].as_deref_mut().expect("an open connection exists");
            if connection.sites[1 - socket.index()] != to {
                continue;
            }
            let stream = &mut connection.streams[socket.index()];
            if stream.is_due(now) || !stream.read.is_empty() {
                stream.held_until = now + self.close_rngs[from.0].span(Span::ZERO, within);
                schedule.at(stream.held_until, Wake::Arrive(socket).into());
            }
            // This path also carries the acknowledgements of the opposite stream, so release those that were blocked.
            let opposite = &mut connection.streams[1 - socket.index()];
            opposite.buffered -= std::mem::take(&mut opposite.acknowledgements_held);
            self.pump(socket.other(), schedule, fault_effects);
        }
    }
}
