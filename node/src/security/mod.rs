//! The cryptography of a node: the cluster key, TLS for peers and clients, and the signatures of OAuth tokens.
//!
//! Invariant: this module only authenticates the other end, and makes no authorization decisions.

mod certificates;
mod key;
mod principal;
mod tls;
mod tokens;

use std::sync::Arc;

use tokio_rustls::rustls::crypto::{CryptoProvider, ring};

pub(crate) use self::tls::{Accepted, Socket};
pub use self::{
    certificates::{CertificateError, CertificateFiles, ClientCertificate, single_certificate},
    key::{ADMIN_SERVER_NAME, ClusterKey, SecretError, random_bytes, read_secret},
    principal::MappingRules,
    tls::NodeSecurity,
    tokens::{Jwks, JwksSource},
};

#[allow(deprecated, reason = "ring has no post-quantum key exchange, but it needs only a C compiler")]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}
