//! Delivers inputs to clients and carries out their effects.
//!
//! Invariant: a client is polled after each input and at its deadline. See [`crate::workload`] for the clients.

use super::World;
use crate::{
    client::{self, ClientInput},
    history::Partition,
    time::Span,
    workload,
    world::{
        core::Core,
        network::{Arrival, Port, Site},
    },
};

/// The minimum interval between polls of a client without input.
const CLIENT_POLL: Span = Span::microseconds(10);

impl<C: Core> World<C> {
    pub fn have_clients_healed(&self) -> bool {
        self.clients.iter().all(|site| site.client.has_healed(&self.history))
    }

    /// Describes what each unfinished client is waiting for.
    pub fn clients_wait_for(&self) -> Vec<String> {
        self.clients
            .iter()
            .filter(|site| !site.client.has_healed(&self.history))
            .map(|site| site.client.waits_for(&self.history))
            .collect()
    }

    /// The partitions that block each unfinished client.
    pub(crate) fn stuck_partitions(&self) -> Vec<Vec<Partition>> {
        let history = &self.history;
        let waiting = self.clients.iter().filter(|site| !site.client.has_healed(history));
        waiting.map(|site| site.client.stuck(history)).collect()
    }

    /// Replaces the clients that cannot continue after a disaster (a fault that loses acknowledged records).
    pub(crate) fn replace_clients(&mut self) {
        for (client, successor) in workload::clients_after_disaster(&self.plan).into_iter().enumerate() {
            let Some(successor) = successor else { continue };
            for socket in self.clients[client].replace(successor) {
                self.network.close(socket, &mut self.schedule, &mut self.fault_effects);
            }
            self.schedule.set(self.client_alarms[client], self.schedule.now());
        }
    }

    pub(super) fn deliver_to_client(&mut self, client: usize, arrival: Arrival) {
        let now = self.schedule.now();
        let site = &mut self.clients[client];
        let Some(input) = site.translate(arrival) else { return };
        if let ClientInput::Frame { frame, .. } = &input {
            self.digest.bytes(frame);
        }
        site.client.handle(now, input, &mut self.history);
        self.poll_client(client);
    }

    pub(super) fn poll_client(&mut self, client: usize) {
        let now = self.schedule.now();
        let from = Site(self.nodes.len() + client);
        let site = &mut self.clients[client];
        let mut effects = std::mem::take(&mut self.client_effects);
        site.client.poll(now, &mut effects, &mut self.history);
        for (name, host) in effects.dials.drain(..) {
            let node = client::node_of(&host).filter(|node| *node < self.nodes.len());
            let node = node.expect("clients dial hosts that the cluster advertises");
            let listener = client::LISTENERS[client::listener_of(client)];
            assert!(
                host == client::host(node) || host == client::advertised_host(node, listener),
                "a client of the listener {listener} dials {host}, which that listener does not advertise"
            );
            let socket = self.network.dial(from, Site(node), Port::Clients, &mut self.schedule);
            site.add(name, socket);
        }
        for (name, slices) in effects.sends.drain(..) {
            if let Some(socket) = site.socket(name) {
                self.network.send(socket, slices, &mut self.schedule, &mut self.fault_effects);
            }
        }
        let mut closed = Vec::new();
        for name in effects.closes.drain(..) {
            if let Some(socket) = site.remove(name) {
                self.network.close(socket, &mut self.schedule, &mut self.fault_effects);
                closed.push(name);
            }
        }
        self.trace.names.learn_partitions(self.history.take_names());
        for event in self.history.take_events() {
            self.trace.emit(now, Some(client), event);
        }
        let deadline = site.client.next_deadline();
        self.client_effects = effects;
        if !closed.is_empty() {
            for socket in closed {
                self.clients[client].client.handle(now, ClientInput::Down { socket }, &mut self.history);
            }
            self.schedule.set(self.client_alarms[client], now);
        } else if let Some(deadline) = deadline {
            self.schedule.set(self.client_alarms[client], deadline.max(now + CLIENT_POLL));
        } else {
            self.schedule.clear(self.client_alarms[client]);
        }
    }
}
