//! The effects of process starts, exits and power losses on connections.
//!
//! Invariant: a machine without power sends nothing. Its peers notice by a timeout, or by a reset once it is back.

use super::{Machine, Network, RETRANSMISSION_MAX, Site, Wake, connection::End};
use crate::{fault::effect::FaultEffects, time::Span, world::schedule::Schedule};

impl Network {
    /// A process begins to listen.
    pub fn listen<E: From<Wake>>(&mut self, site: Site, schedule: &mut Schedule<E>) {
        if self.machines[site.0] == Machine::Off {
            self.power_on(site, schedule);
        }
        self.machines[site.0] = Machine::Listening;
    }

    /// A process ends; its machine closes its connections.
    pub fn kill_process<E: From<Wake>>(
        &mut self,
        site: Site,
        schedule: &mut Schedule<E>,
        fault_effects: &mut FaultEffects,
    ) {
        self.machines[site.0] = Machine::Refusing;
        for socket in self.sockets_of(site) {
            let ending = self.close_rngs[site.0].below(3);
            self.end(socket, ending, schedule, fault_effects);
        }
    }

    /// Powers a machine off, without notifying its peers.
    pub fn power_off(&mut self, site: Site) {
        self.machines[site.0] = Machine::Off;
        for socket in self.sockets_of(site) {
            let Some(connection) = self.connections[socket.connection as usize].as_deref_mut() else { continue };
            let index = socket.index();
            if connection.ends[index] == End::Closed {
                continue;
            }
            connection.ends[index] = End::Silent;
            // A random prefix of the bytes in flight still arrives.
            let stream = &mut connection.streams[index];
            let kept = self.close_rngs[site.0].index(stream.bytes_in_flight() + 1);
            stream.cut_after(kept);
            self.remove_if_closed(socket);
        }
    }

    /// Drops all bytes in flight from a machine that lost power.
    pub fn drop_in_flight(&mut self, site: Site) {
        for socket in self.sockets_of(site) {
            if let Some(connection) = self.connections[socket.connection as usize].as_deref_mut() {
                connection.streams[socket.index()].cut_after(0);
            }
        }
    }

    /// Powers a machine on. It resets its old connections when bytes arrive on them.
    fn power_on<E: From<Wake>>(&mut self, site: Site, schedule: &mut Schedule<E>) {
        self.machines[site.0] = Machine::Refusing;
        for socket in self.sockets_of(site) {
            let Some(connection) = self.connections[socket.connection as usize].as_deref_mut() else { continue };
            if connection.ends[socket.index()] == End::Silent {
                connection.ends[socket.index()] = End::Closed;
                let sender = socket.other();
                if connection.streams[sender.index()].is_waiting() {
                    let wait = self.close_rngs[site.0].span(Span::ZERO, RETRANSMISSION_MAX);
                    schedule.after(wait, Wake::Arrive(sender).into());
                }
            }
        }
    }
}
