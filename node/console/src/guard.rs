//! The checks that every request passes, and the headers that every response gets.
//!
//! Invariant: a handler runs only for an allowed host name, and never for a request that a page of another origin
//! made. The one exception is a link that a person follows, because GET changes nothing.

use std::{
    net::{Ipv4Addr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use axum::{
    body::{Bytes, to_bytes},
    extract::Request,
    http::{
        HeaderMap, HeaderValue, Method, StatusCode,
        header::{HOST, ORIGIN, WWW_AUTHENTICATE},
        uri::Authority,
    },
    response::{IntoResponse, Response},
};
use tokio::{sync::OwnedSemaphorePermit, time::timeout};
use tower_service::Service;

use crate::{
    problem::Problem,
    server::Console,
    visit::{Visit, is_api},
};

/// The limit for a request, including the time to receive its body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

pub(crate) async fn respond(console: Arc<Console>, request: Request) -> Response {
    let (method, headers) = (request.method(), request.headers());
    let is_link = method == Method::GET && !is_api(request.uri().path());
    let mut response =
        match check_host(headers, &console.setup.hosts).and_then(|host| check_origin(headers, host, is_link)) {
            // Plain text, because a page would say something about the cluster.
            Err(refusal) => (StatusCode::FORBIDDEN, refusal).into_response(),
            Ok(()) => admitted(console, request).await,
        };
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    if response.status() == StatusCode::UNAUTHORIZED {
        // Not Basic: a browser would ask for the password, and then send it by itself.
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

async fn admitted(console: Arc<Console>, request: Request) -> Response {
    let mut visit = Visit::new(console, request.uri());
    let late = Problem::new(StatusCode::SERVICE_UNAVAILABLE, "the request took too long; a change may still happen");
    let problem = match timeout(REQUEST_TIMEOUT, route(&mut visit, request)).await.unwrap_or(Err(late)) {
        Ok(response) => return response,
        Err(problem) => problem,
    };
    if problem.status == StatusCode::UNAUTHORIZED
        && let Some(session) = visit.session.take()
    {
        // The password has changed, the user was removed, or the token has expired.
        visit.console.sessions.end(&session);
    }
    problem.show(&visit)
}

async fn route(visit: &mut Visit, mut request: Request) -> Result<Response, Problem> {
    visit.session = visit.console.sessions.find(request.headers()).await?;
    // Anybody may fetch the assets and log in. Other requests wait before their body is read.
    let turn = if visit.path.starts_with("/assets/") || visit.path == "/api/session" {
        None
    } else {
        visit.session()?;
        Some(Arc::clone(&visit.console.turns).acquire_owned().await.expect("the semaphore is never closed"))
    };
    request.extensions_mut().insert(visit.clone());
    let mut response = visit.console.router.clone().call(request).await.unwrap_or_else(|never| match never {});
    if let Some(problem) = response.extensions_mut().remove::<Problem>() {
        return Err(problem);
    }
    let (head, body) = response.into_parts();
    let bytes = to_bytes(body, usize::MAX).await.expect("a handler's response is in memory");
    if !head.status.is_client_error() {
        return Ok(Response::from_parts(head, Bytes::from_owner(Unsent { bytes, _turn: turn }).into()));
    }
    // The router has refused the method, the path or the body.
    let reason = head.status.canonical_reason().unwrap_or_default().into();
    Err(Problem::new(head.status, if bytes.is_empty() { reason } else { String::from_utf8_lossy(&bytes) }))
}

/// A response's body, which keeps its request's turn until it is sent.
struct Unsent {
    bytes: Bytes,
    _turn: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns the Host header if it is allowed. DNS rebinding needs a name whose address the attacker controls.
fn check_host<'a>(headers: &'a HeaderMap, allowed: &[String]) -> Result<&'a str, &'static str> {
    let is_allowed = |host: &&str| {
        let Ok(authority) = host.parse::<Authority>() else { return false };
        let name = authority.host();
        let bracketed = name.strip_prefix('[').and_then(|name| name.strip_suffix(']'));
        name.parse::<Ipv4Addr>().is_ok()
            || bracketed.is_some_and(|address| address.parse::<Ipv6Addr>().is_ok())
            || name.eq_ignore_ascii_case("localhost")
            || allowed.iter().any(|allowed| allowed.eq_ignore_ascii_case(name))
    };
    let host = headers.get(HOST).and_then(|host| host.to_str().ok()).filter(is_allowed);
    host.ok_or("This host name is not allowed. Use an IP address, or add the name to the setting console_hosts.\n")
}

/// Browsers send at least one of these headers with every cross-origin request that can change or read something.
fn check_origin(headers: &HeaderMap, host: &str, is_link: bool) -> Result<(), &'static str> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    // The scheme is not compared, because a proxy may terminate TLS.
    let is_own = |origin: &str| origin.split_once("://").is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(host));
    let is_followed = is_link && text("sec-fetch-dest") == Some("document");
    let is_same = text("sec-fetch-site").is_none_or(|site| matches!(site, "same-origin" | "none"));
    match text(ORIGIN.as_str()).is_none_or(is_own) && (is_same || is_followed) {
        true => Ok(()),
        false => Err("Requests from other sites are refused.\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn only_addresses_and_listed_names_are_hosts() {
        let passes = |host| check_host(&headers(&[("host", host)]), &["kauri.example".to_owned()]).is_ok();
        for host in ["127.0.0.1:9080", "10.0.0.1", "[::1]:9080", "LOCALHOST:1", "Kauri.Example:443"] {
            assert!(passes(host), "{host}");
        }
        for host in ["", "evil.example", "127.0.0.1.evil.example", "localhost@evil.example", "a.kauri.example", "[x]"] {
            assert!(!passes(host), "{host}");
        }
        assert!(check_host(&HeaderMap::new(), &[]).is_err());
    }

    #[test]
    fn other_origins_may_only_link_to_pages() {
        let passes = |pairs: &[_], is_link| check_origin(&headers(pairs), "localhost:9080", is_link).is_ok();
        assert!(passes(&[], false));
        assert!(passes(&[("origin", "http://localhost:9080"), ("sec-fetch-site", "same-origin")], false));
        assert!(!passes(&[("origin", "http://localhost:8080")], false));
        assert!(!passes(&[("origin", "null")], true));
        assert!(!passes(&[("sec-fetch-site", "same-site"), ("sec-fetch-dest", "iframe")], true));
        let link = [("sec-fetch-site", "cross-site"), ("sec-fetch-dest", "document")];
        assert!(passes(&link, true) && !passes(&link, false));
    }
}
