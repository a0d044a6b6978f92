//! SaslHandshake and SaslAuthenticate: a client logs in, or does so again before its session ends (KIP-152, KIP-368).
//!
//! Invariant: every failed login gets the same response after the same time, and then the connection is closed.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::{SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse},
    sasl::Mechanism,
    wire::Str,
};

use super::{Progress, RequestContext, done, respond, wait, waits_for};
use crate::{
    broker::Broker,
    requests::Outcome,
    security::Verified,
    session::{
        CloseReason, Login, Reply,
        login::{Exchange, Failure, Step},
    },
    time::Now,
};

/// The delay before a failed login is refused. It exceeds any verification, so timing reveals nothing about the user.
const FAILURE_DELAY: Duration = Duration::from_millis(100);

waits_for! {
    enum Verification {
        Verified { result: Verified },
    }
}

waits_for! {
    enum Delay {
        Deadline,
    }
}

pub(super) fn handshake(
    broker: &mut Broker,
    _: Now,
    context: &RequestContext,
    request: SaslHandshakeRequest,
) -> Progress {
    let Some(authenticator) = broker.security.authenticator().filter(|_| context.client.protocol.has_sasl()) else {
        return done(context, &SaslHandshakeResponse { error_code: ErrorCode::IllegalSaslState, ..Default::default() });
    };
    let offered: Vec<Mechanism> = authenticator.mechanisms(context.client.is_tls).collect();
    let mechanisms = offered.iter().map(|mechanism| Str::from_static(mechanism.name())).collect();
    let (error_code, reason) = match offered.into_iter().find(|mechanism| request.mechanism == mechanism.name()) {
        _ if context.client.login.exchange.is_some() => (ErrorCode::IllegalSaslState, "a login is under way"),
        None => (ErrorCode::UnsupportedSaslMechanism, "the mechanism is not offered on this connection"),
        Some(mechanism) => {
            let response = SaslHandshakeResponse { error_code: ErrorCode::None, mechanisms };
            return Progress::Login(
                respond(context, &response),
                Ok(Login {
                    is_headerless: context.version == 0,
                    ..with_exchange(context, Exchange::Chosen(mechanism))
                }),
            );
        }
    };
    broker.security.audit().record(context, Outcome::LoginFailed, "Login", "", reason);
    Progress::Login(respond(context, &SaslHandshakeResponse { error_code, mechanisms }), Err(CloseReason::NotLoggedIn))
}

pub(super) fn authenticate(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: SaslAuthenticateRequest,
) -> Progress {
    let Some(exchange) = &context.client.login.exchange else {
        let response = refusal(ErrorCode::IllegalSaslState, "SaslHandshake must come first");
        let session = context.client.login.session.as_ref();
        return if session.map_or(broker.config.requires_login(), |session| session.is_expired(now)) {
            Progress::Login(respond(context, &response), Err(CloseReason::NotLoggedIn))
        } else {
            done(context, &response)
        };
    };
    let step = broker.security.login_step(&broker.cluster, now, exchange, &request.auth_bytes);
    take(broker, now, context, step)
}

fn take(broker: &mut Broker, now: Now, context: &RequestContext, step: Step) -> Progress {
    let (message, session_lifetime_ms, login) = match step {
        Step::Continue(message, exchange) => (message, 0, with_exchange(context, exchange)),
        Step::Verify(proof, login) => {
            broker.security.verify(context, proof, &login);
            return wait(login, |broker, now, context, login, Verification::Verified { result }| {
                let step =
                    broker.security.login_verified(&broker.network, &broker.cluster, now, context.id, login, result);
                take(broker, now, context, step)
            });
        }
        Step::LoggedIn(_, session) if !context.client.may_become(&session) => {
            let reason = "the connection has logged in as another user, or with another mechanism";
            return fail(broker, context, &Failure { user: session.user.to_string(), reason });
        }
        Step::LoggedIn(message, session) => {
            let mechanism = session.mechanism.map_or("", Mechanism::name);
            broker.security.audit().record_as(&session.user, context, Outcome::LoggedIn, "Login", "", mechanism);
            let lifetime = session.until.map_or(0, |until| until.since(now.monotonic).as_millis().max(1));
            (message, i64::try_from(lifetime).unwrap_or(i64::MAX), Login { session: Some(session), ..Login::default() })
        }
        Step::Failed(failure) => return fail(broker, context, &failure),
    };
    let response = SaslAuthenticateResponse { auth_bytes: message.into(), session_lifetime_ms, ..Default::default() };
    Progress::Login(reply(context, response), Ok(login))
}

fn fail(broker: &mut Broker, context: &RequestContext, Failure { user, reason }: &Failure) -> Progress {
    broker.security.audit().record(context, Outcome::LoginFailed, "Login", &format!("User:{user}"), reason);
    broker.waits.set_deadline(context.id, context.started + FAILURE_DELAY);
    wait((), |_, _, context, (), Delay::Deadline| {
        let message = "Authentication failed: the credentials are not valid; the broker's log has the reason";
        Progress::Login(
            reply(context, refusal(ErrorCode::SaslAuthenticationFailed, message)),
            Err(CloseReason::NotLoggedIn),
        )
    })
}

/// Encodes a login response. The headerless exchange after SaslHandshake v0 cannot carry an error or a lifetime.
fn reply(context: &RequestContext, response: SaslAuthenticateResponse) -> Reply {
    if !context.client.login.is_headerless {
        return respond(context, &response);
    }
    if response.error_code != ErrorCode::None {
        return Reply::Silent;
    }
    let length = u32::try_from(response.auth_bytes.len()).expect("a SASL message is far below 4 GiB");
    let frame = [&length.to_be_bytes()[..], &response.auth_bytes].concat();
    Reply::Frame { slices: vec![frame.into()], extra_held_bytes: 0, errors: Vec::new() }
}

fn refusal(error_code: ErrorCode, message: &'static str) -> SaslAuthenticateResponse {
    SaslAuthenticateResponse { error_code, error_message: Some(Str::from_static(message)), ..Default::default() }
}

fn with_exchange(context: &RequestContext, exchange: Exchange) -> Login {
    Login { exchange: Some(exchange), ..context.client.login.clone() }
}
