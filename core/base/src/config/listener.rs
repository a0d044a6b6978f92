//! The listeners for clients: Kafka's `listeners`, `advertised.listeners` and `listener.security.protocol.map`.
//!
//! Listeners of different nodes belong together by their name alone. Invariant: a client is told only the addresses of
//! the listeners with the name of the one that it connected to.

use std::fmt;

use super::Endpoint;
use crate::codec;

/// A port on which a node serves clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listener {
    /// In capitals, as in Kafka.
    pub name: String,
    /// `None` follows the cluster key: see [`Listener::protocol`].
    pub protocol: Option<SecurityProtocol>,
    /// Where the driver listens. The core only reports it.
    pub listen: Endpoint,
    /// The address that the clients of this listener are told to connect to.
    pub advertised: Endpoint,
}

/// Kafka's `security.protocol`. All but `Plaintext` need a cluster key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecurityProtocol {
    /// With a cluster key, every client is `User:ANONYMOUS`.
    Plaintext,
    /// The client's certificate names the user. Without one, it is `User:ANONYMOUS`.
    Ssl,
    SaslPlaintext,
    /// Unlike in Kafka, a client certificate is a login too.
    SaslSsl,
}

impl Listener {
    /// The name of the listener of `listen` and `advertised`. It names no protocol, because it must stay the same while
    /// the nodes get a cluster key one after the other.
    pub const DEFAULT_NAME: &'static str = "CLIENT";

    /// A listener that listens at its advertised address, and whose protocol follows the cluster key.
    pub fn new(name: &str, advertised: Endpoint) -> Self {
        Self { name: name.to_owned(), protocol: None, listen: advertised.clone(), advertised }
    }

    /// The configured protocol, or else SASL_SSL with a cluster key and PLAINTEXT without.
    pub fn protocol(&self, has_cluster_key: bool) -> SecurityProtocol {
        self.protocol.unwrap_or(if has_cluster_key { SecurityProtocol::SaslSsl } else { SecurityProtocol::Plaintext })
    }
}

impl SecurityProtocol {
    pub const ALL: [Self; 4] = [Self::Plaintext, Self::Ssl, Self::SaslPlaintext, Self::SaslSsl];

    /// The protocol with this name, in any case.
    pub fn find(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|protocol| protocol.name().eq_ignore_ascii_case(name))
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Plaintext => "PLAINTEXT",
            Self::Ssl => "SSL",
            Self::SaslPlaintext => "SASL_PLAINTEXT",
            Self::SaslSsl => "SASL_SSL",
        }
    }

    pub fn has_tls(self) -> bool {
        matches!(self, Self::Ssl | Self::SaslSsl)
    }

    pub fn has_sasl(self) -> bool {
        matches!(self, Self::SaslPlaintext | Self::SaslSsl)
    }
}

impl fmt::Display for SecurityProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A hash of a node's listener names and their advertised addresses, by which peers compare them.
pub fn advertised_hash(listeners: &[(String, Endpoint)]) -> u64 {
    let text: Vec<String> = listeners.iter().map(|(name, endpoint)| format!("{name}://{endpoint}")).collect();
    codec::hash(text.join(",").as_bytes())
}
