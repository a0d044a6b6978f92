//! A loopback port that stays reserved while its node is down.
//!
//! Invariant: the system never hands the port out as a free one, so a node can always restart on it.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, TcpListener},
};

use tokio::net::TcpSocket;

#[derive(Debug)]
pub(super) struct Port {
    pub(super) address: SocketAddr,
    /// Bound but not listening: Linux refuses connections, and lets a listener with SO_REUSEADDR share the port.
    _reservation: TcpSocket,
}

impl Port {
    pub(super) fn reserve() -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        Ok(Self { address: socket.local_addr()?, _reservation: socket })
    }

    pub(super) fn listen(&self) -> io::Result<TcpListener> {
        TcpListener::bind(self.address)
    }
}
