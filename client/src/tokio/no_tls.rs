//! Takes the place of TLS in a build without the feature `tls`.
//!
//! Invariant: a client that is configured with TLS fails; it never falls back to plain text.

use std::io;

use ::tokio::net::TcpStream;

use crate::security::{AccessError, Tls};

#[derive(Clone, Debug)]
pub(super) enum Connector {}

impl Connector {
    pub(super) fn new(_: &Tls) -> Result<Self, AccessError> {
        Err(AccessError::TlsConfig("kauri-client was built without its feature `tls`".to_owned()))
    }

    pub(super) async fn connect(&self, _: &str, _: TcpStream) -> Result<TcpStream, AccessError> {
        match *self {}
    }
}

pub(super) fn rejection(_: &io::Error) -> Option<AccessError> {
    None
}
