//! A broker's side of SASL and authorization, for user bob. It panics where a broker would close the connection.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use kauri_client::sans_io::{ConnectionId, Monotonic};
use kauri_protocol::{
    error::ErrorCode,
    messages::{
        FindCoordinatorResponse, Request, Response, SaslAuthenticateResponse, SaslHandshakeResponse,
        find_coordinator::Coordinator,
    },
    sasl::{
        Mechanism, Secret, parse_bearer, parse_plain,
        scram::{Challenge, ClientFirst, Keys},
    },
};

/// Bob's password, which is also his token.
pub const PASSWORD: &str = "pencil";
const SALT: &[u8] = b"salt";

#[derive(Debug)]
enum Session {
    Chosen(Mechanism),
    Challenged(Challenge),
    TokenRefused,
    LoggedIn(Monotonic),
}

#[derive(Debug, Default)]
pub struct Gate {
    pub lifetime: Option<Duration>,
    pub withheld: Option<Mechanism>,
    pub forges_signature: bool,
    /// The error of every FindCoordinator.
    pub coordinator_error: Option<ErrorCode>,
    pub logins: usize,
    first_messages: BTreeSet<Bytes>,
    keys: Option<Keys>,
    sessions: BTreeMap<ConnectionId, Session>,
}

impl Gate {
    /// Responds to login requests and to denied requests. `None` passes the request on to the model broker.
    pub fn respond(&mut self, id: ConnectionId, now: Monotonic, request: &Request) -> Option<Response> {
        match request {
            Request::ApiVersions(_) => None,
            Request::SaslHandshake(request) => {
                let offered = Mechanism::ALL.into_iter().filter(|it| Some(*it) != self.withheld);
                let chosen = offered.clone().find(|it| request.mechanism == it.name());
                self.sessions.extend(chosen.map(|chosen| (id, Session::Chosen(chosen))));
                let error_code = if chosen.is_some() { ErrorCode::None } else { ErrorCode::UnsupportedSaslMechanism };
                Some(
                    SaslHandshakeResponse { error_code, mechanisms: offered.map(|it| it.name().into()).collect() }
                        .into(),
                )
            }
            Request::SaslAuthenticate(request) => {
                let mut response = SaslAuthenticateResponse::default();
                match self.authenticate(id, now, &request.auth_bytes) {
                    None => response.error_code = ErrorCode::SaslAuthenticationFailed,
                    Some((session, message)) => {
                        if matches!(session, Session::LoggedIn(_)) {
                            self.logins += 1;
                            response.session_lifetime_ms = self.lifetime.map_or(0, |it| it.as_millis() as i64);
                        }
                        self.sessions.insert(id, session);
                        response.auth_bytes = message.into();
                    }
                }
                Some(response.into())
            }
            other => {
                let Some(Session::LoggedIn(since)) = self.sessions.get(&id) else {
                    panic!("the client sent {other:?} before authenticating")
                };
                assert!(self.lifetime.is_none_or(|lifetime| now.since(*since) < lifetime), "SASL session expired");
                let Request::FindCoordinator(request) = other else { return None };
                let key = request.coordinator_keys[0].clone();
                let coordinators = vec![Coordinator { key, error_code: self.coordinator_error?, ..Default::default() }];
                Some(FindCoordinatorResponse { coordinators, ..Default::default() }.into())
            }
        }
    }

    fn authenticate(&mut self, id: ConnectionId, now: Monotonic, message: &Bytes) -> Option<(Session, String)> {
        let (password, logged_in) = (Secret::new(PASSWORD), Session::LoggedIn(now));
        match self.sessions.remove(&id).expect("SaslHandshake precedes SaslAuthenticate") {
            Session::Chosen(Mechanism::Scram(hash)) => {
                assert!(self.first_messages.insert(message.clone()), "the client reused a SCRAM nonce");
                let (message, challenge) = ClientFirst::parse(message)?.challenge(hash, SALT, 4096, "server");
                Some((Session::Challenged(challenge), message))
            }
            Session::Challenged(_) if self.forges_signature => Some((logged_in, "v=AAAA".to_owned())),
            Session::Challenged(challenge) => {
                let hash = challenge.hash;
                let keys = self.keys.get_or_insert_with(|| Keys::new(hash, &hash.salt_password(&password, SALT, 4096)));
                Some((logged_in, challenge.verify(message, keys)?))
            }
            Session::Chosen(Mechanism::Plain) => {
                (parse_plain(message)? == ("bob", password)).then_some((logged_in, String::new()))
            }
            Session::Chosen(Mechanism::OAuthBearer) if parse_bearer(message)?.1 == password => {
                Some((logged_in, String::new()))
            }
            Session::Chosen(Mechanism::OAuthBearer) => {
                Some((Session::TokenRefused, r#"{"status":"invalid_token"}"#.to_owned()))
            }
            Session::TokenRefused => None,
            Session::LoggedIn(_) => panic!("the client reauthenticated without a SaslHandshake"),
        }
    }
}
