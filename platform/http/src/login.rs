//! Logins of the cluster over HTTP: reading one from a request, asking the cluster about it, and passing it on.
//!
//! Invariant: only the cluster decides whether a login is valid, and an outage is never taken for a refusal.

use std::time::Duration;

use base64::{Engine, prelude::BASE64_STANDARD};
use kauri_client::{Builder, Client, Error, Login, Secret, TokenSource, error::AccessError};
use kauri_schema::Http;

/// How long a caller may read before its login is checked again.
pub const CONFIRMED_MAX: Duration = Duration::from_secs(5);
/// What a caller is told after [`Verdict::Refused`].
pub const REFUSAL: &str = "the user name, password or token is wrong";

/// What the cluster says about a login.
pub enum Verdict {
    /// The client is connected as that user.
    Accepted(Client),
    /// The credentials are wrong.
    Refused,
    /// The cluster has not judged the credentials, for this reason.
    Unchecked(Error),
}

/// Checks the builder's login on a new connection. As in Kafka, an open one would outlive a change of the password.
pub async fn check(builder: &Builder) -> Verdict {
    match builder.clone().connect().await {
        Ok(client) => Verdict::Accepted(client),
        Err(Error::Access(AccessError::LoginRefused(_))) => Verdict::Refused,
        Err(error) => Verdict::Unchecked(error),
    }
}

/// The login in an Authorization header: `Basic` (RFC 7617) or `Bearer` (RFC 6750). `None` if it is neither.
pub fn from_authorization(header: &str) -> Option<Login> {
    let (scheme, credential) = header.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(from_token(credential));
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let pair = Secret::new(BASE64_STANDARD.decode(credential).ok()?);
    let (user, password) = str::from_utf8(pair.expose()).ok()?.split_once(':')?;
    Some(from_password(user, password))
}

/// A login by PLAIN, because that fits whichever hash the user's password is stored with.
pub fn from_password(user: &str, password: &str) -> Login {
    Login::Plain { user: user.to_owned(), password: Secret::new(password) }
}

/// A login with an OAuth token that is never renewed.
pub fn from_token(token: &str) -> Login {
    let token = Secret::new(token);
    Login::OAuthBearer(TokenSource::new(move || Ok(token.clone())))
}

/// Makes the client of a registry log in as to the cluster. It stays as it is if it has a login of its own, or if
/// others could read the login on its way.
///
/// # Errors
/// [`AccessError::NoToken`] if the login's source of tokens fails.
pub fn forward(login: &Login, registry: Http) -> Result<Http, AccessError> {
    if !registry.is_private() {
        return Ok(registry);
    }
    Ok(match login {
        Login::Plain { user, password } | Login::Scram { user, password, .. } => {
            registry.login(user, password.expose())
        }
        Login::OAuthBearer(tokens) => registry.token(tokens.current()?.expose()),
        // A mechanism that HTTP cannot carry.
        _ => registry,
    })
}
