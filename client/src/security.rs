//! The TLS and SASL settings of a client, and the errors of both.
//!
//! This is configuration only: the driver speaks TLS, and [`Cluster`](crate::cluster::Cluster) logs in. Invariant: no
//! password, key or token appears in `Debug` output or in an error.

use std::{fmt, str::FromStr, sync::Arc};

pub use kauri_protocol::sasl::{Mechanism, Secret, scram::Hash};

/// TLS for all connections. The default trusts the system's certificate authorities and has no client certificate.
#[derive(Clone, Debug, Default)]
pub struct Tls {
    /// The certificate authorities to trust, in PEM, instead of those of the system.
    pub ca_pem: Option<Vec<u8>>,
    /// Only for brokers that ask for mutual TLS.
    pub certificate: Option<ClientCertificate>,
    /// The name that certificates of brokers must have, instead of the host that was dialled.
    pub server_name: Option<String>,
    /// Which certificates of brokers are accepted.
    pub verification: Verification,
}

/// The rules for a broker's certificate. Under all of them it must be current and lead to a trusted certificate, and
/// the broker must have its key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verification {
    /// Those of browsers: X.509 version 3, with the host among its alternative names.
    #[default]
    Strict,
    /// Those of Java and librdkafka: also version 1, the host in the common name, and an authority's own certificate.
    Compatible,
    /// As `Compatible`, whatever host it names. Anyone with a server's certificate from the same authority can then
    /// pose as a broker, so this needs [`Tls::ca_pem`].
    AnyHost,
}

impl Verification {
    /// The word for it in flags and variables.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Strict => "strict",
            Self::Compatible => "compatible",
            Self::AnyHost => "any-host",
        }
    }
}

impl FromStr for Verification {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let all = [Self::Strict, Self::Compatible, Self::AnyHost];
        all.into_iter().find(|it| it.name() == name).ok_or("must be strict, compatible or any-host")
    }
}

/// A client certificate for mutual TLS. It needs no [`Login`].
#[derive(Clone, Debug)]
pub struct ClientCertificate {
    /// The certificate chain, starting with the client's own certificate.
    pub chain_pem: Vec<u8>,
    /// The unencrypted private key of the first certificate.
    pub key_pem: Secret,
}

/// A login by SASL, which every connection makes before its first request and again before its session ends.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Login {
    /// SCRAM-SHA-256 or SCRAM-SHA-512. A driver must supply [`Input::Random`](crate::io::Input::Random).
    Scram {
        /// The user must have a credential for this hash.
        hash: Hash,
        /// The name without `User:`.
        user: String,
        /// It never leaves the client.
        password: Secret,
    },
    /// Needs TLS, unless the [configuration](crate::cluster::ClusterConfig::allows_plain_without_tls) waives that.
    Plain {
        /// The name without `User:`.
        user: String,
        /// It is sent to the broker as it is.
        password: Secret,
    },
    /// Needs TLS.
    OAuthBearer(TokenSource),
}

impl Login {
    /// SCRAM-SHA-256.
    pub fn scram(user: &str, password: Secret) -> Self {
        Self::Scram { hash: Hash::Sha256, user: user.to_owned(), password }
    }

    /// The mechanism that the SASL handshake requests, and that the broker must offer.
    pub fn mechanism(&self) -> Mechanism {
        match self {
            Self::Scram { hash, .. } => Mechanism::Scram(*hash),
            Self::Plain { .. } => Mechanism::Plain,
            Self::OAuthBearer(_) => Mechanism::OAuthBearer,
        }
    }
}

/// Gives the current OAuth token.
#[derive(Clone)]
pub struct TokenSource(Arc<dyn Fn() -> Result<Secret, String> + Send + Sync>);

impl TokenSource {
    /// Every login calls `current` with the client locked. It must return at once: renew the token elsewhere.
    pub fn new(current: impl Fn() -> Result<Secret, String> + Send + Sync + 'static) -> Self {
        Self(Arc::new(current))
    }

    /// The token that a login would use now.
    ///
    /// # Errors
    /// [`AccessError::NoToken`] with the reason of the source.
    pub fn current(&self) -> Result<Secret, AccessError> {
        self.0().map_err(AccessError::NoToken)
    }
}

impl fmt::Debug for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSource")
    }
}

/// A TLS or login failure that retries cannot fix. Calls to that broker fail at once.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AccessError {
    /// The credentials were not accepted. Holds the broker's explanation.
    #[error("the broker refused the login ({0}); check the user name and the password or token")]
    LoginRefused(String),
    /// The broker's listener does not offer this kind of [`Login`].
    #[error("the broker does not offer the SASL mechanism {wanted}; {}", if .offered.is_empty() { "it takes no login".to_owned() } else { format!("use one of {}", .offered.join(", ")) })]
    MechanismRefused {
        /// The name of the client's mechanism, such as `SCRAM-SHA-256`.
        wanted: &'static str,
        /// The names of the listener's mechanisms; empty if it takes no login.
        offered: Vec<String>,
    },
    /// The broker's side of the SCRAM exchange is invalid.
    #[error("the broker did not prove that it knows the password; check its address, it may be an impostor")]
    BrokerNotProven,
    /// The client did not send a secret, because TLS is off. Holds the kind of secret.
    #[error("{0} is never sent without TLS; configure TLS")]
    NeedsTls(&'static str),
    /// The [`TokenSource`] failed with this message.
    #[error("there is no token to log in with: {0}")]
    NoToken(String),
    /// The [`Host`](crate::driver::Host) supplied no seed for SCRAM's nonces.
    #[error("SCRAM needs random bytes, and the driver supplied none")]
    NoRandomBytes,
    /// A certificate, key or name in [`Tls`] is unusable, or the feature `tls` is off.
    #[error("the TLS configuration cannot be used: {0}")]
    TlsConfig(String),
    /// The broker's certificate failed verification, for this reason.
    #[error("the broker's certificate is not trusted ({0}); check the certificate authority and the host name")]
    BrokerNotTrusted(String),
    /// The handshake failed for another reason, usually a missing or untrusted client certificate.
    #[error("the TLS handshake failed ({0}); check the client certificate")]
    TlsRefused(String),
    /// A [guess](Self::is_guess): the client has no TLS, and the listener needs it.
    #[error("the broker closed the connection without a response; it may expect TLS")]
    MayExpectTls,
    /// A [guess](Self::is_guess): the client has no login, and the listener needs one.
    #[error("the broker closed the connection at the first request; it may expect a login")]
    MayExpectLogin,
    /// A [guess](Self::is_guess): the client uses TLS, and the listener does not.
    #[error("the broker did not complete the TLS handshake; it may expect plain text")]
    MayExpectPlaintext,
}

impl AccessError {
    /// Whether the error is inferred from a closed connection, which a broker restart also causes. See
    /// [`ClusterConfig::hang_up_timeout`](crate::cluster::ClusterConfig::hang_up_timeout).
    pub fn is_guess(&self) -> bool {
        matches!(self, Self::MayExpectTls | Self::MayExpectLogin | Self::MayExpectPlaintext)
    }
}
