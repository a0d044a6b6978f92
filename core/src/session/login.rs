//! Logins: a connection's identity, and the SASL exchange that establishes it.
//!
//! Invariant: until its last message, an exchange looks the same whether the user exists or not. A session begins only
//! with a credential that is in the image at that moment. Does not decide what a user may do.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use kauri_protocol::sasl::{
    self, Mechanism, Secret,
    scram::{self, Challenge, ClientFirst, Hash, Keys},
};

use super::{
    Client,
    unknown_users::{UnknownUsers, derived_salt},
};
use crate::{
    ids::ImageVersion,
    limits::{LOGIN_BYTES_MAX, SECURITY_NAME_BYTES_MAX},
    metadata::security::{Author, SecurityState},
    security::{ADMIN, ANONYMOUS, Claims, Proof, SecurityConfig, Verified, admin_password, salt_password},
    time::{Monotonic, Now},
};

/// How far the clock of a token's issuer may differ from the cluster's, in milliseconds.
const CLOCK_SKEW_MS: i64 = 30_000;
/// How long a password verified for PLAIN is cached, to skip PBKDF2.
const PASSWORD_CACHE_TTL: Duration = Duration::from_secs(300);
/// The challenge sent for an invalid token. The client must acknowledge it before it gets the error (RFC 7628).
const INVALID_TOKEN: &str = r#"{"status":"invalid_token"}"#;

/// A connection's authenticated session, and its SASL exchange in progress.
#[derive(Clone, Debug, Default)]
pub struct Login {
    pub session: Option<Session>,
    pub(crate) exchange: Option<Exchange>,
    /// Set during an exchange begun by SaslHandshake v0, whose frames are SASL messages without Kafka headers (KIP-43).
    pub(crate) is_headerless: bool,
}

#[derive(Clone, Debug)]
pub struct Session {
    /// The principal without `User:`.
    pub user: Arc<str>,
    /// `None` for a login by client certificate, and for [`ANONYMOUS`] on a listener without SASL.
    pub mechanism: Option<Mechanism>,
    pub until: Option<Monotonic>,
    /// The stored credential that authenticated the session.
    credential: Option<(Hash, ImageVersion)>,
}

#[derive(Clone, Debug)]
pub(crate) enum Exchange {
    Chosen(Mechanism),
    Challenged(Arc<Challenge>),
    TokenRefused(Failure),
}

/// Why a login failed. The reason goes only to the audit log.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) user: String,
    pub(crate) reason: &'static str,
}

/// The server's next step after a SASL message.
pub(crate) enum Step {
    Continue(String, Exchange),
    /// The driver must verify the proof, and [`Authenticator::verified`] takes the result.
    Verify(Proof, Unverified),
    LoggedIn(String, Session),
    Failed(Failure),
}

/// A login that waits for the driver.
pub(crate) enum Unverified {
    Password { user: String, hash: Hash, fingerprint: Secret },
    Token { acts_as: String },
}

/// The server's side of all exchanges of one node.
pub(crate) struct Authenticator {
    config: SecurityConfig,
    /// A key that is unique to this process.
    process_key: Secret,
    nonces: u64,
    admin: BTreeMap<Hash, Vec<Keys>>,
    unknown_users: UnknownUsers,
    /// The password cache. Per user: a keyed hash of the last correct password, its derived keys, and the expiry.
    remembered: BTreeMap<String, (Secret, Keys, Monotonic)>,
}

/// The credential that a password is checked against.
struct StoredCredential {
    salt: Vec<u8>,
    iterations: u32,
    keys: Vec<Keys>,
    credential: Option<(Hash, ImageVersion)>,
}

impl Session {
    pub(crate) fn is_expired(&self, now: Now) -> bool {
        self.until.is_some_and(|until| until <= now.monotonic)
    }

    pub(super) fn without_sasl(user: &str) -> Self {
        Self { user: user.into(), mechanism: None, until: None, credential: None }
    }

    /// Whether the session's credential was removed, even if the user has a new one by now.
    pub(crate) fn is_revoked(&self, state: &SecurityState) -> bool {
        let is_gone = |(hash, since)| state.credential(&self.user, hash).is_none_or(|known| known.since != since);
        self.credential.is_some_and(is_gone)
    }
}

impl Authenticator {
    /// `process` must be unique among all starts of all nodes.
    pub(crate) fn new(config: SecurityConfig, process: &[u8]) -> Self {
        let keys_of = |hash: Hash| {
            let salt = derived_salt(&config.keys[0], ADMIN, hash);
            let salted = config
                .keys
                .iter()
                .map(|key| salt_password(hash, &admin_password(key), &salt, *scram::ITERATIONS.start()));
            (hash, salted.map(|salted| Keys::new(hash, &salted)).collect())
        };
        let (admin, process_key) = (Hash::ALL.map(keys_of).into(), config.keys[0].derive("process", process));
        Self {
            config,
            process_key,
            nonces: 0,
            admin,
            unknown_users: UnknownUsers::default(),
            remembered: BTreeMap::new(),
        }
    }

    /// The mechanisms to offer. PLAIN and OAUTHBEARER send their secret in the clear, so they need TLS.
    pub(crate) fn mechanisms(&self, is_tls: bool) -> impl Iterator<Item = Mechanism> {
        Mechanism::ALL.into_iter().filter(move |mechanism| match mechanism {
            Mechanism::Scram(_) => true,
            Mechanism::Plain => is_tls,
            Mechanism::OAuthBearer => is_tls && self.config.oauth.is_some(),
        })
    }

    /// Takes the next message of the client's exchange.
    pub(crate) fn step(&mut self, now: Now, state: &SecurityState, exchange: &Exchange, message: &[u8]) -> Step {
        let malformed = || failed("", "the message is malformed");
        match exchange {
            // Check the size here too: the driver allows longer frames after the first login.
            _ if message.len() > LOGIN_BYTES_MAX => malformed(),
            Exchange::Chosen(Mechanism::Scram(hash)) => {
                let Some(first) = ClientFirst::parse(message) else { return malformed() };
                let StoredCredential { salt, iterations, .. } = self.stored(state, &first.user, *hash);
                self.nonces += 1;
                let nonce = scram::printable(self.process_key.derive("nonce", &self.nonces.to_be_bytes()).expose());
                let (response, challenge) = first.challenge(*hash, &salt, iterations, &nonce);
                Step::Continue(response, Exchange::Challenged(Arc::new(challenge)))
            }
            Exchange::Challenged(challenge) => {
                let Challenge { user, hash, .. } = &**challenge;
                let stored = self.stored(state, user, *hash);
                match stored.keys.iter().find_map(|keys| challenge.verify(message, keys)) {
                    Some(response) => {
                        Step::LoggedIn(response, self.session(now, user, Mechanism::Scram(*hash), &stored))
                    }
                    None => wrong_password(user, &stored),
                }
            }
            Exchange::Chosen(Mechanism::Plain) => {
                let Some((user, password)) = sasl::parse_plain(message) else { return malformed() };
                let hash = state.users().get(user).and_then(|own| own.keys().next().copied()).unwrap_or(Hash::Sha256);
                let (stored, fingerprint) =
                    (self.stored(state, user, hash), self.process_key.derive("password", password.expose()));
                if let Some((known, keys, until)) = self.remembered.get(user)
                    && *known == fingerprint
                    && stored.keys.contains(keys)
                    && now.monotonic < *until
                {
                    return Step::LoggedIn(String::new(), self.session(now, user, Mechanism::Plain, &stored));
                }
                let proof = Proof::Password { hash, password, salt: stored.salt, iterations: stored.iterations };
                Step::Verify(proof, Unverified::Password { user: user.to_owned(), hash, fingerprint })
            }
            Exchange::Chosen(Mechanism::OAuthBearer) => match sasl::parse_bearer(message) {
                Some((acts_as, token)) => {
                    Step::Verify(Proof::Token(token), Unverified::Token { acts_as: acts_as.to_owned() })
                }
                None => malformed(),
            },
            Exchange::TokenRefused(failure) => Step::Failed(failure.clone()),
        }
    }

    /// Continues a login with the driver's result. `now.wall` is the time that a majority of the nodes agrees on.
    pub(crate) fn verified(&mut self, now: Now, state: &SecurityState, login: Unverified, result: Verified) -> Step {
        match (login, result) {
            (Unverified::Password { user, hash, fingerprint }, Verified::SaltedPassword(salted)) => {
                let (stored, keys) = (self.stored(state, &user, hash), Keys::new(hash, &salted));
                if !stored.keys.contains(&keys) {
                    return wrong_password(&user, &stored);
                }
                let session = self.session(now, &user, Mechanism::Plain, &stored);
                self.remembered.insert(user, (fingerprint, keys, now.monotonic + PASSWORD_CACHE_TTL));
                Step::LoggedIn(String::new(), session)
            }
            (Unverified::Token { acts_as }, Verified::Token(claims)) => {
                let user = claims.as_ref().map(|claims| claims.subject.clone()).unwrap_or_default();
                match claims.and_then(|claims| self.validate_token(now, &acts_as, &claims)) {
                    Ok(session) => Step::LoggedIn(String::new(), session),
                    Err(reason) => {
                        Step::Continue(INVALID_TOKEN.to_owned(), Exchange::TokenRefused(Failure { user, reason }))
                    }
                }
            }
            _ => unreachable!("a verification result has the kind of its request"),
        }
    }

    /// Drops the cached passwords of removed users.
    pub(crate) fn forget_passwords(&mut self, state: &SecurityState) {
        self.remembered.retain(|user, _| state.users().contains_key(user.as_str()));
    }

    fn validate_token(&self, now: Now, acts_as: &str, claims: &Claims) -> Result<Session, &'static str> {
        let wanted = self.config.oauth.as_ref().expect("OAUTHBEARER is offered only if configured");
        let left = claims.expires.0.saturating_sub(now.wall.0);
        let left = if left > 0 { left } else { left.saturating_add(CLOCK_SKEW_MS) };
        let checks = [
            (claims.issuer == wanted.issuer, "the token has another issuer"),
            (claims.audiences.contains(&wanted.audience), "the token is for another audience"),
            (left > 0, "the token has expired"),
            (claims.valid_from.0 <= now.wall.0.saturating_add(CLOCK_SKEW_MS), "the token is not valid yet"),
            (is_user_name(&claims.subject), "the token's subject cannot be a user"),
            (acts_as.is_empty() || acts_as == claims.subject, "the client asks to act as another user"),
        ];
        if let Some((_, reason)) = checks.into_iter().find(|(holds, _)| !holds) {
            return Err(reason);
        }
        let until = Some(now.monotonic + Duration::from_millis(left.unsigned_abs()).min(self.config.session_lifetime));
        Ok(Session {
            user: claims.subject.as_str().into(),
            mechanism: Some(Mechanism::OAuthBearer),
            until,
            credential: None,
        })
    }

    /// Looks up a credential. An unknown user gets a realistic salt, and keys that match no password.
    fn stored(&mut self, state: &SecurityState, user: &str, hash: Hash) -> StoredCredential {
        let key = &self.config.keys[0];
        // Compute the fake salt for known users too, so that both cases take the same time.
        let (salt, iterations) = self.unknown_users.challenge(state, key, user, hash);
        let nobody = Keys { stored: self.process_key.clone(), server: self.process_key.clone() };
        match state.credential(user, hash) {
            _ if user == ADMIN => StoredCredential {
                salt: derived_salt(key, user, hash),
                iterations: *scram::ITERATIONS.start(),
                keys: self.admin[&hash].clone(),
                credential: None,
            },
            Some(known) => StoredCredential {
                salt: known.salt.clone(),
                iterations: known.iterations,
                keys: vec![known.keys.clone()],
                credential: Some((hash, known.since)),
            },
            None => StoredCredential { salt, iterations, keys: vec![nobody], credential: None },
        }
    }

    fn session(&self, now: Now, user: &str, mechanism: Mechanism, stored: &StoredCredential) -> Session {
        let until = Some(now.monotonic + self.config.session_lifetime);
        Session { user: user.into(), mechanism: Some(mechanism), until, credential: stored.credential }
    }
}

impl Client {
    /// The login, for what the broker does for it later. `version` is that of the present metadata.
    pub(crate) fn author(&self, version: ImageVersion) -> Option<Author> {
        let Session { user, credential, .. } = self.login.session.as_ref()?;
        Some(Author { user: Arc::clone(user), address: self.address, stored_at: credential.map(|_| version) })
    }

    /// Whether re-authentication may yield `next`. A SASL connection keeps its user and mechanism (KIP-368).
    pub(crate) fn may_become(&self, next: &Session) -> bool {
        let before = self.login.session.as_ref().filter(|session| session.mechanism.is_some());
        before.is_none_or(|before| (&before.user, before.mechanism) == (&next.user, next.mechanism))
    }
}

/// Whether a stored user, a token or an operator's certificate may have this name.
pub fn is_user_name(name: &str) -> bool {
    (1..=SECURITY_NAME_BYTES_MAX).contains(&name.len()) && ![ADMIN, ANONYMOUS, "*"].contains(&name)
}

fn failed(user: &str, reason: &'static str) -> Step {
    Step::Failed(Failure { user: user.to_owned(), reason })
}

fn wrong_password(user: &str, stored: &StoredCredential) -> Step {
    failed(
        user,
        if stored.credential.is_some() || user == ADMIN {
            "the password is wrong"
        } else {
            "the user has no such credential"
        },
    )
}
