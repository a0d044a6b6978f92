//! Serves an instance by HTTP.
//!
//! Invariant: on a cluster with logins, only `/health` and `/metrics` need none. No web page can use the API through
//! a browser. Large bodies and responses share one budget of memory.

use std::{convert::Infallible, io, pin::Pin, sync::Arc, time::Duration};

use axum::{
    body::{Bytes, HttpBody, to_bytes},
    http::header::{AUTHORIZATION, CONTENT_TYPE, WWW_AUTHENTICATE},
    response::Response,
};
use kauri_client::{Builder, ClusterConfig};
use kauri_http::{Site, Stream, allowed_host, is_allowed_origin, protective_headers};
use slog::Logger;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::spawn_blocking,
    time::{sleep, timeout},
};

use crate::{
    api::{LIST_BYTES_MAX, Request},
    instance::{Instance, RECORD_BYTES_MAX},
    logins::Logins,
    refusal::{Code, Result, to_response},
};

const BODY_BYTES_MAX: usize = 8 << 20;
/// A body or a response takes its bytes beyond these from the budget.
const FREE_BYTES: usize = 128 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(10);
/// How many schemas are parsed and compared at once.
const CHECKS_MAX: usize = 2;
/// How often an idle instance catches up, so that it knows the ids of others if the cluster goes down.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The header by which Confluent's clients ask for a whole version after a registration.
const NEW_MEMBERS_HEADER: &str = "confluent-accept-unknown-properties";

/// Starts TLS on a connection.
pub type Handshake =
    Box<dyn Fn(TcpStream) -> Pin<Box<dyn Future<Output = io::Result<Box<dyn Stream>>> + Send>> + Send + Sync>;

/// What [`serve`] needs.
pub struct Setup {
    /// How the instance reaches the cluster. If that has a login or a certificate, callers must log in too.
    pub cluster: ClusterConfig,
    /// The host names that callers may use, besides IP addresses and `localhost`.
    pub hosts: Vec<String>,
    /// `None`: plain HTTP.
    pub tls: Option<Handshake>,
    /// It gets each change that this instance makes, and the reason if the instance is not healthy.
    pub logger: Logger,
}

/// Serves until the future is dropped. It also starts while the cluster is down.
///
/// # Errors
/// Fails at once if the configuration of the cluster is invalid.
///
/// The future is boxed so that it is compiled in this crate. The command line's crate is not optimised.
#[inline(never)]
pub fn serve(
    listener: TcpListener,
    setup: Setup,
) -> Pin<Box<dyn Future<Output = kauri_client::Result<Infallible>> + Send>> {
    Box::pin(run(listener, setup))
}

async fn run(listener: TcpListener, setup: Setup) -> kauri_client::Result<Infallible> {
    let client = for_schemas(setup.cluster.clone().into()).connect_lazy()?;
    let server = Arc::new(Server {
        instance: Instance::new(client, Some(CHECKS_MAX), setup.logger.clone()),
        logins: Logins::new(setup.cluster.clone()),
        bytes: Semaphore::new(2 * LIST_BYTES_MAX).into(),
        setup,
    });
    Ok(tokio::join!(server.refresh(), server.parse_ahead(), kauri_http::serve(listener, Arc::clone(&server))).0)
}

pub(crate) fn for_schemas(builder: Builder) -> Builder {
    let builder = builder.client_id("kauri-registry").create_topics(false).linger(Duration::ZERO);
    builder.record_bytes_max(RECORD_BYTES_MAX).timeout(CLUSTER_TIMEOUT).delivery_timeout(CLUSTER_TIMEOUT)
}

struct Server {
    setup: Setup,
    instance: Instance,
    logins: Option<Logins>,
    bytes: Arc<Semaphore>,
}

/// A response that keeps its part of the budget until it is sent.
struct Reserved {
    body: Vec<u8>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Reserved {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl Site for Server {
    /// Each pod of a fleet has one.
    const CONNECTIONS_MAX: usize = 2048;

    async fn handshake(&self, stream: TcpStream) -> io::Result<Box<dyn Stream>> {
        if let Some(tls) = &self.setup.tls { tls(stream).await } else { Ok(Box::new(stream)) }
    }

    async fn respond(self: Arc<Self>, request: axum::extract::Request) -> Response {
        let kind =
            if request.uri().path() == "/metrics" { "text/plain" } else { "application/vnd.schemaregistry.v1+json" };
        let mut permit = None;
        let reply = to_response(self.route(request).await.and_then(|body| {
            permit = Some(Arc::clone(&self.bytes).try_acquire_many_owned(charge(body.len())).map_err(|_| busy())?);
            Ok(body)
        }));
        let mut response = Response::builder().status(reply.status).header(CONTENT_TYPE, kind);
        response =
            protective_headers().into_iter().fold(response, |response, (name, value)| response.header(name, value));
        if reply.status == Code::Unauthorized as u16 {
            response = response.header(WWW_AUTHENTICATE, r#"Basic realm="kauri-registry""#);
        }
        response
            .body(Bytes::from_owner(Reserved { body: reply.body, _permit: permit }).into())
            .expect("status and headers are valid")
    }
}

impl Server {
    async fn refresh(&self) -> Infallible {
        loop {
            // A request meets the same failure, and reports it.
            drop(timeout(CLUSTER_TIMEOUT, self.instance.catch_up()).await);
            self.logins.iter().for_each(Logins::sweep);
            sleep(REFRESH_INTERVAL).await;
        }
    }

    /// A new schema is compared with all others, and should not wait until they are parsed.
    async fn parse_ahead(&self) -> Infallible {
        let mut parsed_changes = 0;
        loop {
            sleep(REFRESH_INTERVAL).await;
            let state = self.instance.state();
            if std::mem::replace(&mut parsed_changes, state.changes()) != parsed_changes {
                let parse = move || state.schemas().for_each(|(_, stored)| _ = stored.meaning(&state));
                drop(spawn_blocking(parse).await);
            }
        }
    }

    async fn route(&self, request: axum::extract::Request) -> Result<String> {
        let (head, body) = request.into_parts();
        let Some(host) = allowed_host(&head.headers, &self.setup.hosts) else {
            return Err(Code::Forbidden
                .because("this host name is not allowed; use an IP address, or start the registry with --allow-host"));
        };
        match head.uri.path() {
            _ if !is_allowed_origin(&head.headers, host, false) => {
                return Err(Code::Forbidden.because("requests from other sites are refused"));
            }
            "/health" => {
                return self
                    .instance
                    .defect()
                    .map_or(Ok("{}".to_owned()), |defect| Err(Code::Unhealthy.because(defect)));
            }
            "/metrics" => return Ok(self.metrics()),
            _ => {}
        }
        let authorization = head.headers.get(AUTHORIZATION).and_then(|it| it.to_str().ok()).unwrap_or_default();
        let user = if let Some(logins) = &self.logins { Some(logins.client(authorization).await?) } else { None };

        let length =
            body.size_hint().exact().map_or(BODY_BYTES_MAX, |length| length.min(BODY_BYTES_MAX as u64) as usize);
        let _permit = timeout(BODY_TIMEOUT, self.bytes.acquire_many(charge(length))).await.map_err(|_| busy())?;
        let body = timeout(BODY_TIMEOUT, to_bytes(body, BODY_BYTES_MAX)).await;
        let body = body.map_err(|_| Code::Timeout.because("the body did not arrive in time"))?;
        let body = body.map_err(|_| {
            Code::TooLarge.because(format!("the body is incomplete, or longer than {BODY_BYTES_MAX} bytes"))
        })?;
        let request =
            Request::parse(head.method.as_str(), head.uri.path_and_query().map_or("", |it| it.as_str()), &body)?;
        drop(body);
        let request = request.accepting_new_members(head.headers.contains_key(NEW_MEMBERS_HEADER));
        self.instance.handle(request, user.as_ref()).await
    }

    fn metrics(&self) -> String {
        let state = self.instance.state();
        let is_healthy = self.instance.defect().is_none();
        let all = [
            metric("changes_total", "counter", "Changes that were applied.", state.changes()),
            metric(
                "malformed_records_total",
                "counter",
                "Records of the topic that were skipped.",
                self.instance.malformed(),
            ),
            metric("bytes", "gauge", "The size of the state, which has a limit.", state.bytes() as u64),
            metric(
                "healthy",
                "gauge",
                "0 if the instance cannot follow its topic. Its log says why.",
                is_healthy.into(),
            ),
        ];
        all.concat()
    }
}

fn metric(name: &str, kind: &str, help: &str, value: u64) -> String {
    format!("# HELP kauri_registry_{name} {help}\n# TYPE kauri_registry_{name} {kind}\nkauri_registry_{name} {value}\n")
}

fn charge(bytes: usize) -> u32 {
    bytes.saturating_sub(FREE_BYTES).try_into().unwrap_or(u32::MAX)
}

fn busy() -> crate::refusal::Refusal {
    Code::Busy.because("too many large requests or responses are under way; try again")
}
