//! A client's machine: the client, and the mapping of its socket ids to network sockets.

use std::collections::BTreeMap;

use crate::{
    client::{Client, ClientInput, ClientSocket},
    world::network::{Arrival, Socket},
};

pub(crate) struct ClientSite {
    pub(crate) client: Box<dyn Client>,
    sockets: BTreeMap<ClientSocket, Socket>,
    names: BTreeMap<Socket, ClientSocket>,
}

impl ClientSite {
    pub(crate) fn new(client: Box<dyn Client>) -> Self {
        Self { client, sockets: BTreeMap::new(), names: BTreeMap::new() }
    }

    /// Replaces the client. Returns the sockets that the old one left open.
    pub(crate) fn replace(&mut self, client: Box<dyn Client>) -> impl Iterator<Item = Socket> + use<> {
        std::mem::replace(self, Self::new(client)).sockets.into_values()
    }

    pub(crate) fn add(&mut self, name: ClientSocket, socket: Socket) {
        assert!(self.sockets.insert(name, socket).is_none(), "a client never reuses a socket id");
        self.names.insert(socket, name);
    }

    pub(crate) fn socket(&self, name: ClientSocket) -> Option<Socket> {
        self.sockets.get(&name).copied()
    }

    pub(crate) fn remove(&mut self, name: ClientSocket) -> Option<Socket> {
        let socket = self.sockets.remove(&name)?;
        self.names.remove(&socket);
        Some(socket)
    }

    /// Converts a network event to a client input. `None` if the client does not need the event.
    pub(crate) fn translate(&mut self, arrival: Arrival) -> Option<ClientInput> {
        match arrival {
            Arrival::Connected { socket, .. } => Some(ClientInput::Connected { socket: *self.names.get(&socket)? }),
            Arrival::Frame { socket, frame, .. } => {
                Some(ClientInput::Frame { socket: *self.names.get(&socket)?, frame })
            }
            Arrival::Down { socket, .. } => {
                let name = *self.names.get(&socket)?;
                self.remove(name);
                Some(ClientInput::Down { socket: name })
            }
            Arrival::Accepted { .. } | Arrival::Credit { .. } => unreachable!("clients accept no connections"),
            // Clients wait for responses, not for write completions.
            Arrival::Written { .. } => None,
        }
    }
}
