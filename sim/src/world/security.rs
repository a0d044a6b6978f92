//! The driver's part of security, without TLS: the nodes' configuration, the identity of clients, and PBKDF2.
//!
//! Invariant: these functions are pure.

use std::{
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use kauri_core::security::{Mode, Proof, SecurityConfig, Transport, Verified, salt_password};
use kauri_protocol::sasl::Secret;

use crate::{client, time::Span};

/// The SASL session lifetime. It is below the configurable minimum, so that many connections outlive their session.
pub(crate) const SESSION_LIFETIME: Span = Span::seconds(15);
/// The source address of clients that use SASL.
const LOGIN_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 1, 2, 3));
/// The super user in the certificates of clients that do not use SASL.
const WORKLOAD_USER: &str = "workload";

pub(crate) fn cluster_key() -> Secret {
    Secret::new([7; 32])
}

pub(crate) fn configuration() -> SecurityConfig {
    SecurityConfig {
        session_lifetime: Duration::from_nanos(SESSION_LIFETIME.0),
        super_users: vec![WORKLOAD_USER.to_owned()],
        ..SecurityConfig::new(Mode::On, vec![cluster_key()])
    }
}

/// The address and transport that a node sees for a new client connection.
pub(crate) fn identity(is_secure: bool, logs_in: bool) -> (IpAddr, Transport) {
    match (is_secure, logs_in) {
        (false, _) => (client::ADDRESS, Transport::Plaintext),
        (true, false) => (client::ADDRESS, Transport::Tls { user: Some(WORKLOAD_USER.to_owned()) }),
        (true, true) => (LOGIN_ADDRESS, Transport::Tls { user: None }),
    }
}

pub(crate) fn verify(proof: &Proof) -> Verified {
    match proof {
        Proof::Password { hash, password, salt, iterations } => {
            Verified::SaltedPassword(salt_password(*hash, password, salt, *iterations))
        }
        Proof::Token(_) => unreachable!("simulated nodes do not offer OAUTHBEARER"),
    }
}
