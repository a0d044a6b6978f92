//! What a client receives from the simulated network, what it asks of it, and the names that it dials.
//!
//! Invariant: a client never reuses the number of a socket.

use bytes::Bytes;

/// One connection of one client, numbered by the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientSocket(pub u64);

#[derive(Debug)]
pub enum ClientInput {
    Connected {
        socket: ClientSocket,
    },
    /// A whole frame without its length prefix.
    Frame {
        socket: ClientSocket,
        frame: Bytes,
    },
    /// The connection closed or the dial failed. Delivered once per socket, even after [`ClientEffects::closes`].
    Down {
        socket: ClientSocket,
    },
    /// The chaos is over: the client's operations must succeed from now on.
    Heal,
}

/// The actions that a client requests. The world drains them.
#[derive(Debug, Default)]
pub struct ClientEffects {
    /// Sockets to connect, each with a host name that the cluster advertised or that [`host`] returned.
    pub dials: Vec<(ClientSocket, String)>,
    pub sends: Vec<(ClientSocket, Vec<Bytes>)>,
    pub closes: Vec<ClientSocket>,
}

/// The host name of a node, as clients and peers dial it.
pub fn host(node: usize) -> String {
    format!("node-{node}")
}

/// The node behind a host name.
pub fn node_of(host: &str) -> Option<usize> {
    host.strip_prefix("node-")?.split('.').next()?.parse().ok()
}
