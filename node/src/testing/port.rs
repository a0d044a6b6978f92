//! A loopback port that stays reserved while its node is down.
//!
//! Invariant: on Linux the system never hands the port out as a free one, so a node can always restart on it.

use std::{
    io,
    net::{SocketAddr, TcpListener},
};

use tokio::net::TcpSocket;

#[derive(Debug)]
pub(super) struct Port {
    pub(super) address: SocketAddr,
    _reservation: Option<TcpSocket>,
}

impl Port {
    pub(super) fn reserve() -> io::Result<Self> {
        crate::os::reserve_port().map(|(address, _reservation)| Self { address, _reservation })
    }

    pub(super) fn listen(&self) -> io::Result<TcpListener> {
        TcpListener::bind(self.address)
    }
}
