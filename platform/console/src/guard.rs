//! The checks that every request passes, and the headers that every response gets.
//!
//! Invariant: a handler runs only for an allowed host name, and never for a request that a page of another origin
//! made. The one exception is a link that a person follows, because GET changes nothing.

use std::{sync::Arc, time::Duration};

use axum::{
    body::{Bytes, HttpBody, to_bytes},
    extract::Request,
    http::{HeaderValue, Method, StatusCode, header::WWW_AUTHENTICATE},
    response::{IntoResponse, Response},
};
use kauri_http::{allowed_host, is_allowed_origin};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};
use tower_service::Service;

use crate::{
    problem::Problem,
    server::Console,
    views,
    visit::{Visit, is_api},
};

/// The limit for a request, including the time to receive its body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A longer body of a request needs a large permit. Parsed JSON takes several times its size.
const SMALL_REQUEST_BYTES_MAX: u64 = 256 << 10;
/// A longer response keeps its large permit until it is sent.
const SMALL_RESPONSE_BYTES_MAX: usize = 2 << 20;

pub(crate) async fn respond(console: Arc<Console>, request: Request) -> Response {
    let (method, headers) = (request.method(), request.headers());
    let is_link = method == Method::GET && !is_api(request.uri().path());
    // Plain text, because a page would say something about the cluster.
    let refuse = |text: &'static str| (StatusCode::FORBIDDEN, text).into_response();
    let mut response = match allowed_host(headers, &console.setup.hosts) {
        None => {
            refuse("This host name is not allowed. Use an IP address, or add the name to the setting console_hosts.\n")
        }
        Some(host) if !is_allowed_origin(headers, host, is_link) => refuse("Requests from other sites are refused.\n"),
        Some(_) => admitted(console, request).await,
    };
    response.headers_mut().extend(kauri_http::protective_headers());
    if response.status() == StatusCode::UNAUTHORIZED {
        // Not Basic: a browser would ask for the password, and then send it by itself.
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

async fn admitted(console: Arc<Console>, request: Request) -> Response {
    let mut visit = Visit::new(console, request.uri());
    let timed_out =
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, "the request took too long; a change may still happen");
    let problem = match timeout(REQUEST_TIMEOUT, route(&mut visit, request)).await.unwrap_or(Err(timed_out)) {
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
    let (mut permit, mut large_permit) = (None, None);
    if !visit.path.starts_with("/assets/") && visit.path != "/api/session" {
        let (session, is_change) = (visit.session()?, !request.method().is_safe());
        let has_large_body = request.body().size_hint().upper().is_none_or(|bytes| bytes > SMALL_REQUEST_BYTES_MAX);
        if has_large_body || views::is_large(&visit.path, is_change) {
            large_permit = Some(acquire(&visit.console.large_permits).await);
        }
        permit = Some(acquire(&visit.console.permits).await);
        visit.console.sessions.confirm(session, is_change).await?;
    }
    request.extensions_mut().insert(visit.clone());
    let mut response = visit.console.router.clone().call(request).await.unwrap_or_else(|never| match never {});
    if let Some(problem) = response.extensions_mut().remove::<Problem>() {
        return Err(problem);
    }
    let (head, body) = response.into_parts();
    let bytes = to_bytes(body, usize::MAX).await.expect("a handler's response is in memory");
    if !head.status.is_client_error() {
        let _permits = [permit, large_permit.filter(|_| bytes.len() > SMALL_RESPONSE_BYTES_MAX)];
        return Ok(Response::from_parts(head, Bytes::from_owner(ResponseBody { bytes, _permits }).into()));
    }
    // The router has refused the method, the path or the body.
    let reason = head.status.canonical_reason().unwrap_or_default().into();
    Err(Problem::new(head.status, if bytes.is_empty() { reason } else { String::from_utf8_lossy(&bytes) }))
}

async fn acquire(permits: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    Arc::clone(permits).acquire_owned().await.expect("the semaphore is never closed")
}

/// A response's body, which keeps its request's permits until it is sent.
struct ResponseBody {
    bytes: Bytes,
    _permits: [Option<OwnedSemaphorePermit>; 2],
}

impl AsRef<[u8]> for ResponseBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
