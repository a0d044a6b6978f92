//! The security configuration of a node, and the driver's reports about the identity of clients.
//!
//! TLS, PBKDF2 and signatures are the driver's work. The core gets their results as data and makes every decision.

use std::time::Duration;

use kauri_protocol::sasl::{Secret, scram::Hash};

use crate::{ids::RequestId, time::Wall};

/// The super user whose password is derived from the cluster key.
pub const ADMIN: &str = "kauri-admin";
/// The user of a connection that has not logged in.
pub const ANONYMOUS: &str = "ANONYMOUS";
/// The slog tag of the records that make up the audit log.
pub const AUDIT_TAG: &str = "audit";

/// The part of a node's configuration that exists if it has a cluster key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecurityConfig {
    pub mode: Mode,
    /// The lines of the key file; at least one. Each yields a password of [`ADMIN`].
    pub keys: Vec<Secret>,
    /// Kafka's connections.max.reauth.ms.
    pub session_lifetime: Duration,
    /// Kafka's allow.everyone.if.no.acl.found.
    pub allow_without_acl: bool,
    /// Kafka's super.users, without `User:`.
    pub super_users: Vec<String>,
    /// `None`: OAUTHBEARER is not offered.
    pub oauth: Option<OAuthConfig>,
    /// The audit log also gets the reads and writes that were allowed.
    pub audits_all: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Plaintext and clients without a login are served. Violations of [`Mode::On`] are counted and logged.
    Migrate,
    On,
}

/// The claims that every token must have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OAuthConfig {
    pub issuer: String,
    pub audience: String,
}

impl SecurityConfig {
    /// kafkajs re-authenticates whenever its SASL session has less than 10 s left, so sessions must be much longer.
    pub const SESSION_LIFETIME_MIN: Duration = Duration::from_secs(60);

    pub fn new(mode: Mode, keys: Vec<Secret>) -> Self {
        Self {
            mode,
            keys,
            session_lifetime: Duration::from_secs(3600),
            allow_without_acl: false,
            super_users: Vec::new(),
            oauth: None,
            audits_all: false,
        }
    }
}

/// The password of [`ADMIN`] for one line of the key file.
pub fn admin_password(key: &Secret) -> Secret {
    Secret::new(kauri_protocol::sasl::scram::printable(key.derive("admin password", &[]).expose()))
}

/// [`Hash::salt_password`] for the few passwords that a node derives as it starts.
#[cfg(not(feature = "simulation"))]
pub fn salt_password(hash: Hash, password: &Secret, salt: &[u8], iterations: u32) -> Secret {
    hash.salt_password(password, salt, iterations)
}

/// [`Hash::salt_password`], computed once for each thread: simulated nodes start often, and all runs use the same few
/// passwords. The function is pure, so the cache does not affect determinism.
#[cfg(feature = "simulation")]
pub fn salt_password(hash: Hash, password: &Secret, salt: &[u8], iterations: u32) -> Secret {
    use std::{cell::RefCell, collections::BTreeMap};

    type Arguments = (Hash, Vec<u8>, Vec<u8>, u32);
    thread_local! {
        static SALTED: RefCell<BTreeMap<Arguments, Secret>> = const { RefCell::new(BTreeMap::new()) };
    }
    let arguments = (hash, password.expose().to_vec(), salt.to_vec(), iterations);
    SALTED.with_borrow_mut(|known| {
        known.entry(arguments).or_insert_with(|| hash.salt_password(password, salt, iterations)).clone()
    })
}

/// How a client is connected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Transport {
    #[default]
    Plaintext,
    /// `user` is the name from the client's verified certificate.
    Tls { user: Option<String> },
}

/// Cryptography that is too slow for the core's thread. [`crate::io::Input::Verified`] follows, exactly once.
#[derive(Debug)]
pub struct Verification {
    pub request: RequestId,
    pub proof: Proof,
}

/// The credential that a client has sent to log in.
#[derive(Debug)]
pub enum Proof {
    /// A password, to which the driver applies PBKDF2.
    Password { hash: Hash, password: Secret, salt: Vec<u8>, iterations: u32 },
    /// A JSON Web Token. The driver checks its signature and reads its claims.
    Token(Secret),
}

#[derive(Debug)]
pub enum Verified {
    SaltedPassword(Secret),
    /// The error says why the token is refused, for the audit log.
    Token(Result<Claims, &'static str>),
}

/// The claims of a token whose signature is valid (RFC 7519).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claims {
    pub subject: String,
    pub issuer: String,
    pub audiences: Vec<String>,
    /// The later of `iat` and `nbf`.
    pub valid_from: Wall,
    pub expires: Wall,
}
