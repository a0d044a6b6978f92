//! The client's side of a SASL exchange, for the first login of a connection and for later ones (KIP-368).
//!
//! Owns the credentials, the nonces and the salted password. Invariant: no nonce is used twice, and a SCRAM login
//! succeeds only after the broker has proved that it knows the password too.

use std::time::Duration;

use bytes::Bytes;
use kauri_protocol::{
    error::ErrorCode,
    messages::{Request, Response, SaslAuthenticateRequest, SaslHandshakeRequest},
    sasl::{bearer_message, plain_message, scram},
};

use crate::security::{AccessError, Login, Secret};

/// The response that a connection waits for.
#[derive(Debug)]
pub(crate) enum Exchange {
    Handshake,
    ScramChallenge(scram::Client),
    /// Holds the expected server signature.
    ScramSignature(Secret),
    /// The result of PLAIN or OAUTHBEARER.
    FinalResponse,
    /// The token was refused, and the error code follows in the next response. Holds the broker's explanation.
    TokenRefusal(String),
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a login makes a few, and none is stored")]
pub(crate) enum Step {
    Send(Exchange, Request),
    /// Logged in; the next login is due after this time, if ever.
    Done(Option<Duration>),
    /// A retriable error.
    Unavailable(ErrorCode),
}

#[derive(Debug)]
pub(crate) struct Authenticator {
    login: Login,
    seed: Option<Secret>,
    nonces: u64,
    /// Caches the salt, iterations and result of the last PBKDF2, which are equal for all brokers of a cluster.
    salted: Option<(Vec<u8>, u32, Secret)>,
}

impl Authenticator {
    pub(crate) fn new(login: Login) -> Self {
        Self { login, seed: None, nonces: 0, salted: None }
    }

    pub(crate) fn seed(&mut self, seed: Secret) {
        self.seed = Some(seed);
    }

    /// The error to report if this mechanism is used without TLS.
    pub(crate) fn needs_tls(&self) -> Option<AccessError> {
        match self.login {
            Login::Scram { .. } => None,
            Login::Plain { .. } => Some(AccessError::NeedsTls("a PLAIN password")),
            Login::OAuthBearer(_) => Some(AccessError::NeedsTls("an OAUTHBEARER token")),
        }
    }

    pub(crate) fn start(&self) -> Step {
        Step::Send(Exchange::Handshake, SaslHandshakeRequest { mechanism: self.login.mechanism().name().into() }.into())
    }

    pub(crate) fn not_offered(&self, offered: Vec<String>) -> AccessError {
        AccessError::MechanismRefused { wanted: self.login.mechanism().name(), offered }
    }

    pub(crate) fn advance(&mut self, exchange: Exchange, response: Response) -> Result<Step, AccessError> {
        let response = match response {
            Response::SaslHandshake(response) => {
                return match response.error_code {
                    ErrorCode::None => self.first_message(),
                    error if error.is_retriable() => Ok(Step::Unavailable(error)),
                    _ => Err(self.not_offered(response.mechanisms.iter().map(ToString::to_string).collect())),
                };
            }
            Response::SaslAuthenticate(response) => response,
            _ => unreachable!("a response is decoded as its request's API"),
        };
        let lifetime = u64::try_from(response.session_lifetime_ms).ok().filter(|lifetime| *lifetime > 0);
        let done = Step::Done(lifetime.map(|lifetime| Duration::from_millis(lifetime) / 100 * 85));
        let (error, message) = (response.error_code, response.auth_bytes);
        let reason = response.error_message.map(String::from).filter(|reason| !reason.is_empty());
        match exchange {
            Exchange::TokenRefusal(explanation) => Err(AccessError::LoginRefused(reason.unwrap_or(explanation))),
            _ if error.is_error() && error.is_retriable() => Ok(Step::Unavailable(error)),
            _ if error.is_error() => Err(AccessError::LoginRefused(reason.unwrap_or_else(|| error.to_string()))),
            Exchange::ScramChallenge(client) => self.prove(&client, &message),
            Exchange::ScramSignature(expected) if expected == Secret::new(&message[..]) => Ok(done),
            Exchange::ScramSignature(_) => Err(AccessError::BrokerNotProven),
            // RFC 7628: the client acknowledges the explanation, and then gets the error.
            Exchange::FinalResponse if matches!(self.login, Login::OAuthBearer(_)) && !message.is_empty() => {
                Ok(send(Exchange::TokenRefusal(String::from_utf8_lossy(&message).into_owned()), vec![1]))
            }
            Exchange::FinalResponse => Ok(done),
            Exchange::Handshake => unreachable!("a response is decoded as its request's API"),
        }
    }

    fn first_message(&mut self) -> Result<Step, AccessError> {
        Ok(match &self.login {
            Login::Scram { hash, user, .. } => {
                self.nonces += 1;
                let seed = self.seed.as_ref().ok_or(AccessError::NoRandomBytes)?;
                let nonce = scram::printable(seed.derive("nonce", &self.nonces.to_be_bytes()).expose());
                let (client, message) = scram::Client::start(*hash, user, &nonce);
                send(Exchange::ScramChallenge(client), message)
            }
            Login::Plain { user, password } => send(Exchange::FinalResponse, plain_message(user, password)),
            Login::OAuthBearer(tokens) => send(Exchange::FinalResponse, bearer_message(&tokens.current()?)),
        })
    }

    fn prove(&mut self, client: &scram::Client, challenge: &[u8]) -> Result<Step, AccessError> {
        let Login::Scram { hash, password, .. } = &self.login else { unreachable!("only SCRAM has a challenge") };
        let salt_password = |salt: &[u8], iterations| {
            self.salted.take_if(|known| known.0 != salt || known.1 != iterations);
            let compute = || (salt.to_vec(), iterations, hash.salt_password(password, salt, iterations));
            self.salted.get_or_insert_with(compute).2.clone()
        };
        let (message, signature) = client.prove(challenge, salt_password).ok_or(AccessError::BrokerNotProven)?;
        Ok(send(Exchange::ScramSignature(signature), message))
    }
}

fn send(next: Exchange, message: impl Into<Bytes>) -> Step {
    Step::Send(next, SaslAuthenticateRequest { auth_bytes: message.into() }.into())
}
