//! One connection of the client: its login, its session, and the checks of its responses.
//!
//! Invariant: it has at most one request in flight and never reconnects, because a session ends with its socket.

use bytes::Bytes;
use kauri_core::security::{ADMIN, admin_password, salt_password};
use kauri_protocol::{
    ErrorCode, Reader, RequestMessage, Str,
    messages::{SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse},
    sasl::{self, Mechanism, Secret, scram},
};

use super::{
    changes::{self, QUOTA_BYTES},
    model::{Certainty, Change, Fact, Model, SentRequest},
    probes::{Decision, PRODUCED, Probe},
};
use crate::{
    client::ClientSocket,
    rng::Rng,
    time::{Instant, Span},
    workload::raw::{
        kafka::version,
        wire::{self, Wire},
    },
    world::security::{self, SESSION_LIFETIME},
};

/// The request timeout. It exceeds a node's wait for its peers and the throttling of one probe.
const TIMEOUT: Span = Span::seconds(8);
/// How much of its quota a client may use in one burst.
const BURST: Span = Span::seconds(10);

/// A connection's credentials.
#[derive(Clone, Debug)]
pub(super) struct Login {
    pub(super) user: String,
    pub(super) mechanism: Mechanism,
    /// The number of the password. For the administrator, 0 is correct.
    pub(super) password: u64,
}

/// The request in flight.
#[derive(Debug)]
pub(super) enum Step {
    Handshake,
    First(scram::Client),
    /// The final SASL message, with the expected server signature.
    Proof(Secret),
    Probe(Probe),
    Change(Change),
}

/// What a response means to the client.
pub(super) enum Outcome {
    Continues,
    LoggedIn,
    LoginRefused,
    Served,
    Changed(ErrorCode, Option<Str>),
}

pub(super) struct Connection {
    pub(super) node: usize,
    pub(super) login: Login,
    pub(super) wire: Wire<()>,
    /// When the next probe is due. The administrator's connection sends none.
    pub(super) probe_at: Option<Instant>,
    pub(super) step: Option<Step>,
    sent_at: Instant,
    /// When the login response arrived, which is after the session began.
    logged_in_at: Option<Instant>,
    /// The start of the quota measurement, and the bytes produced since.
    produced: Option<(Instant, u64)>,
    /// How much faster than true time the node's monotonic clock runs.
    rate_ppm: i64,
    rng: Rng,
}

/// Sends one request in a random API version.
pub(super) struct Sender<'a>(&'a mut Connection);

impl Sender<'_> {
    pub(super) fn send<M: RequestMessage>(self, request: &M) {
        self.send_within(request, 0, i16::MAX);
    }

    pub(super) fn send_within<M: RequestMessage>(self, request: &M, oldest: i16, newest: i16) {
        let Connection { wire, sent_at, node, rng, .. } = self.0;
        wire.request(*sent_at, *node, request, version(rng, M::API).clamp(oldest, newest), ());
    }
}

impl Login {
    fn secret(&self) -> Secret {
        if self.user == ADMIN && self.password == 0 {
            admin_password(&security::cluster_key())
        } else {
            changes::password(self.password)
        }
    }

    fn is_valid(&self, model: &Model, sent: SentRequest) -> Certainty {
        if self.user == ADMIN {
            return if self.password == 0 { Certainty::Yes } else { Certainty::No };
        }
        model.any(sent, |fact| {
            matches!(fact, Fact::Password { user, hash, password } if *user == self.user
                && *password == self.password
                && [Mechanism::Plain, Mechanism::Scram(*hash)].contains(&self.mechanism))
        })
    }
}

impl Connection {
    pub(super) fn open(now: Instant, socket: ClientSocket, node: usize, rate_ppm: i64, login: Login, rng: Rng) -> Self {
        let mut connection = Self {
            node,
            login,
            wire: Wire::new("access_control", TIMEOUT).with_sockets_from(socket),
            probe_at: None,
            step: None,
            sent_at: now,
            logged_in_at: None,
            produced: None,
            rate_ppm,
            rng,
        };
        connection.log_in(now);
        connection
    }

    /// Authenticates, or re-authenticates (KIP-368).
    pub(super) fn log_in(&mut self, now: Instant) {
        let mechanism = Str::from_static(self.login.mechanism.name());
        self.begin(now, Step::Handshake).send(&SaslHandshakeRequest { mechanism });
    }

    pub(super) fn probe(&mut self, now: Instant, probe: Probe) {
        probe.send(self.begin(now, Step::Probe(probe)));
    }

    pub(super) fn change(&mut self, now: Instant, change: &Change) {
        change.send(self.begin(now, Step::Change(change.clone())));
    }

    /// Whether the connection's Produce requests are being measured against a quota.
    pub(super) fn is_metered(&self) -> bool {
        self.produced.is_some()
    }

    /// Handles the response to the request in flight. Fails if it contradicts the model.
    pub(super) fn check_response(
        &mut self,
        now: Instant,
        model: &Model,
        body: &mut Reader,
        version: i16,
    ) -> Result<Outcome, String> {
        let step = self.step.take().expect("a response has a request");
        let sent = SentRequest { node: self.node, at: self.sent_at };
        self.check_session(model, sent, &step)?;
        match step {
            Step::Handshake => {
                let code = wire::read::<SaslHandshakeResponse>(body, version)?.error_code;
                if code != ErrorCode::None {
                    return Err(format!("SaslHandshake got {code}"));
                }
                if let Mechanism::Scram(hash) = self.login.mechanism {
                    let (client, message) = scram::Client::start(hash, &self.login.user, &now.0.to_string());
                    self.authenticate(now, Step::First(client), message.into());
                } else {
                    let message = sasl::plain_message(&self.login.user, &self.login.secret());
                    self.authenticate(now, Step::Proof(Secret::new("")), message.into());
                }
                Ok(Outcome::Continues)
            }
            Step::First(client) => {
                let Mechanism::Scram(hash) = self.login.mechanism else {
                    unreachable!("only SCRAM has a second SASL message")
                };
                let response = wire::read::<SaslAuthenticateResponse>(body, version)?;
                let salted = |salt: &[u8], iterations| salt_password(hash, &self.login.secret(), salt, iterations);
                // Unknown users get a challenge too.
                let proof = client.prove(&response.auth_bytes, salted);
                let (message, expected) =
                    proof.ok_or_else(|| format!("SCRAM got no challenge, but {}", response.error_code))?;
                self.authenticate(now, Step::Proof(expected), message.into());
                // The node chose the credential at the first message, so check the login as of that time.
                self.sent_at = sent.at;
                Ok(Outcome::Continues)
            }
            Step::Proof(expected) => {
                let response = wire::read::<SaslAuthenticateResponse>(body, version)?;
                let (code, is_accepted) = (response.error_code, response.error_code == ErrorCode::None);
                let is_valid = self.login.is_valid(model, sent);
                if !is_valid.permits(is_accepted) || !(is_accepted || code == ErrorCode::SaslAuthenticationFailed) {
                    return Err(format!("the login got {code}; is the password right: {is_valid:?}"));
                }
                if !is_accepted {
                    return Ok(Outcome::LoginRefused);
                }
                if response.auth_bytes != expected.expose() {
                    return Err("the node did not prove that it knows the password".to_owned());
                }
                self.logged_in_at = Some(now);
                Ok(Outcome::LoggedIn)
            }
            Step::Probe(probe) => {
                for Decision { operation, resource, name, is_allowed } in probe.read(body, version)? {
                    if !model.allows(sent, &self.login.user, operation, resource, &name).permits(is_allowed) {
                        let (did, should) = if is_allowed { ("allows", "deny") } else { ("denies", "allow") };
                        let name = name.as_str();
                        return Err(format!(
                            "{probe:?} {did} {operation:?} on {resource:?} {name}, which the ACLs {should}"
                        ));
                    }
                }
                if matches!(probe, Probe::Produce(_)) {
                    self.check_quota(now, model)?;
                }
                Ok(Outcome::Served)
            }
            Step::Change(change) => change.read(body, version).map(|(code, message)| Outcome::Changed(code, message)),
        }
    }

    /// Checks that the session was still valid: its user exists and it has not expired.
    fn check_session(&self, model: &Model, sent: SentRequest, step: &Step) -> Result<(), String> {
        let Some(logged_in_at) = self.logged_in_at else { return Ok(()) };
        let exists = model.any(sent, |fact| matches!(fact, Fact::Password { user, .. } if *user == self.login.user));
        if self.login.user != ADMIN && exists == Certainty::No {
            return Err(format!("{step:?} is served after the user was removed"));
        }
        let age = self.on_node_clock(sent.at.since(logged_in_at));
        if matches!(step, Step::Probe(_) | Step::Change(_)) && age > SESSION_LIFETIME {
            return Err(format!("{step:?} is served {age} after the login, and sessions last {SESSION_LIFETIME}"));
        }
        Ok(())
    }

    /// Checks that the node throttled this Produce request until the bytes of all earlier ones fit the user's quota.
    fn check_quota(&mut self, now: Instant, model: &Model) -> Result<(), String> {
        let (since, bytes) = self.produced.take().unwrap_or((self.sent_at, 0));
        let sent = SentRequest { node: self.node, at: since };
        let has_quota = model.any(sent, |fact| matches!(fact, Fact::Quota { user } if *user == self.login.user));
        if has_quota != Certainty::Yes || !model.has_steady_quotas(sent) {
            return Ok(());
        }
        let time = self.on_node_clock(now.since(since));
        if Span::seconds(bytes).0 / u64::from(QUOTA_BYTES) > (time + BURST).0 {
            return Err(format!(
                "Produce is served after {bytes} bytes in {time}, with a quota of {QUOTA_BYTES} per second"
            ));
        }
        self.produced = Some((since, bytes + PRODUCED.len() as u64));
        Ok(())
    }

    fn on_node_clock(&self, span: Span) -> Span {
        Span(span.0.saturating_add_signed((span.0 / 1_000_000).cast_signed() * self.rate_ppm))
    }

    fn authenticate(&mut self, now: Instant, step: Step, auth_bytes: Bytes) {
        self.begin(now, step).send(&SaslAuthenticateRequest { auth_bytes });
    }

    fn begin(&mut self, now: Instant, step: Step) -> Sender<'_> {
        assert!(self.step.replace(step).is_none(), "a connection has at most one request in flight");
        self.sent_at = now;
        Sender(self)
    }
}
