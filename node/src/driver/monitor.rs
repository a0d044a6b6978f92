//! The HTTP endpoints for monitoring: `/metrics`, `/healthz` and `/readyz`.
//!
//! Invariant: HTTP clients cannot slow the core, which collects metrics between turns and at most once per
//! [`METRICS_AGE_MAX`].
//! No client can lock others out: at the connection limit, the oldest connection is closed. With security on, samples
//! that name topics or consumer groups need a token.

use std::{
    collections::{BTreeMap, VecDeque},
    convert::Infallible,
    sync::{Arc, MutexGuard, PoisonError},
    time::Duration,
};

use http_body_util::Full;
use hyper::{
    Method, Request, Response, StatusCode,
    body::{Bytes, Incoming},
    header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use kauri_core::{metrics::Family, status::NotReady};
use kauri_protocol::sasl::Secret;
use slog::{Logger, debug};
use tokio::{
    net::TcpListener,
    sync::{Mutex, oneshot},
    task::JoinSet,
    time::{Instant, timeout},
};

use super::{
    event::{Event, Events},
    exposition, process,
};

const CONNECTIONS_MAX: usize = 32;
/// The limit for the request line and the headers together.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// The maximum lifetime of a connection.
const CONNECTION_MAX: Duration = Duration::from_secs(60);
/// A core that does not respond within this time counts as stuck.
const RESPONSE_MAX: Duration = Duration::from_secs(5);
/// How long metrics are cached.
const METRICS_AGE_MAX: Duration = Duration::from_secs(1);
/// How long the readiness is cached. The core visits all partitions to compute it.
const READINESS_AGE_MAX: Duration = Duration::from_millis(100);
const HIDDEN: &str =
    "# Samples that name topics or groups need the bearer token that `kauri key metrics-token` prints.\n";

/// The nodes of a server with several data directories, by their names. A rollout stops all of them together.
#[derive(Clone, Default)]
pub struct Neighbours(Arc<std::sync::Mutex<BTreeMap<String, Option<Events>>>>);

impl Neighbours {
    /// Until this node runs and is ready, none is.
    pub fn expect(&self, name: String) {
        self.lock().insert(name, None);
    }

    /// For a node that the cluster has removed.
    pub fn forget(&self, name: &str) {
        self.lock().remove(name);
    }

    /// Notes the start of a node, if it is expected.
    pub(super) fn add(&self, name: &str, events: &Events) {
        if let Some(known) = self.lock().get_mut(name) {
            *known = Some(events.clone());
        }
    }

    /// Why one of the nodes is not ready.
    async fn obstacle(&self) -> Option<String> {
        let nodes = self.lock().clone();
        for (name, events) in nodes {
            let readiness = match events {
                Some(events) => query(&events, Event::QueryReadiness).await,
                None => None,
            };
            match readiness {
                Some(Ok(())) => {}
                Some(Err(why)) => return Some(format!("{name}: {why}\n")),
                None => return Some(format!("{name} of this server is down or stuck: see the log\n")),
            }
        }
        None
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Option<Events>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// State that all HTTP connections share.
#[derive(Clone)]
pub(super) struct Monitor {
    events: Events,
    neighbours: Neighbours,
    logger: Logger,
    /// Cached metrics. Concurrent requests wait on the lock and share one result.
    measured: Arc<Mutex<Option<CachedMetrics>>>,
    checked: Arc<Mutex<Option<CachedReadiness>>>,
    obstacle: Arc<Mutex<Option<CachedObstacle>>>,
    /// `None`: no token is needed.
    tokens: Option<Arc<[Secret]>>,
}

#[derive(Clone)]
struct CachedMetrics {
    at: Instant,
    all: Bytes,
    /// For requests without a token.
    public: Bytes,
}

struct CachedReadiness {
    at: Instant,
    /// `None`: the core did not respond.
    readiness: Option<Result<(), NotReady>>,
}

struct CachedObstacle {
    at: Instant,
    text: Option<String>,
}

/// Serves a node's endpoints until the task is aborted.
pub(super) async fn serve(listener: TcpListener, monitor: Monitor) {
    let logger = monitor.logger.clone();
    let reply = move |request: Request<Incoming>| {
        let monitor = monitor.clone();
        async move { monitor.reply(request.method(), request.uri().path(), request.headers().get(AUTHORIZATION)).await }
    };
    accept(listener, logger, reply).await;
}

/// Serves the latest metrics of a command under `/metrics`, until the task is aborted.
pub async fn serve_metrics(listener: TcpListener, families: tokio::sync::watch::Receiver<Vec<Family>>) {
    let reply = move |request: Request<Incoming>| {
        std::future::ready(match request.uri().path() {
            "/metrics" => metrics_response(exposition::write(&families.borrow()).into()),
            _ => say(StatusCode::NOT_FOUND, "there is only /metrics\n"),
        })
    };
    accept(listener, Logger::root(slog::Discard, slog::o!()), reply).await;
}

async fn accept<F: Future<Output = Response<Full<Bytes>>> + Send>(
    listener: TcpListener,
    logger: Logger,
    reply: impl Fn(Request<Incoming>) -> F + Clone + Send + Sync + 'static,
) {
    let mut connections = JoinSet::new();
    let mut oldest = VecDeque::new();
    loop {
        let (stream, _) = super::socket::accept(&listener, &logger).await;
        while connections.try_join_next().is_some() {}
        oldest.retain(|connection: &tokio::task::AbortHandle| !connection.is_finished());
        if oldest.len() >= CONNECTIONS_MAX
            && let Some(connection) = oldest.pop_front()
        {
            connection.abort();
        }
        let (reply, logger) = (reply.clone(), logger.clone());
        oldest.push_back(connections.spawn(async move {
            let service = service_fn(|request| async { Ok::<_, Infallible>(reply(request).await) });
            let mut http = http1::Builder::new();
            let http = http.timer(TokioTimer::new()).header_read_timeout(RESPONSE_MAX).max_buf_size(HEAD_BYTES_MAX);
            if let Ok(Err(error)) = timeout(CONNECTION_MAX, http.serve_connection(TokioIo::new(stream), service)).await
            {
                debug!(logger, "a connection for metrics failed"; "error" => %error);
            }
        }));
    }
}

impl Monitor {
    pub(super) fn new(events: Events, neighbours: Neighbours, tokens: Option<Vec<Secret>>, logger: Logger) -> Self {
        Self {
            events,
            neighbours,
            logger,
            measured: Arc::default(),
            checked: Arc::default(),
            obstacle: Arc::default(),
            tokens: tokens.map(Arc::from),
        }
    }

    async fn reply(&self, method: &Method, path: &str, authorization: Option<&HeaderValue>) -> Response<Full<Bytes>> {
        if !matches!(*method, Method::GET | Method::HEAD) {
            return say(StatusCode::METHOD_NOT_ALLOWED, "only GET is supported\n");
        }
        match path {
            "/metrics" if authorization.is_some_and(|value| !self.accepts(value)) => {
                let text = "the token is wrong: `kauri key metrics-token` prints the right one\n";
                let mut response = say(StatusCode::UNAUTHORIZED, text);
                response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
                response
            }
            "/metrics" => match self.metrics().await {
                Some(CachedMetrics { all, public, .. }) => {
                    metrics_response(if authorization.is_some() { all } else { public })
                }
                None => unresponsive(),
            },
            "/healthz" | "/readyz" | "/readyz/clients" => match self.readiness().await {
                Some(Err(why)) if path == "/readyz" || path == "/readyz/clients" && !why.serves_clients() => {
                    say(StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n"))
                }
                Some(_) if path == "/readyz" => match self.obstacle_of_neighbours().await {
                    Some(text) => say(StatusCode::SERVICE_UNAVAILABLE, text),
                    None => say(StatusCode::OK, "ok\n"),
                },
                Some(_) => say(StatusCode::OK, "ok\n"),
                None => unresponsive(),
            },
            _ => say(StatusCode::NOT_FOUND, "there are /metrics, /healthz, /readyz and /readyz/clients\n"),
        }
    }

    fn accepts(&self, authorization: &HeaderValue) -> bool {
        let given = authorization.as_bytes().split_at_checked("Bearer ".len());
        let given =
            given.filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"Bearer ")).map(|(_, token)| Secret::new(token));
        self.tokens.as_ref().is_none_or(|tokens| given.is_some_and(|given| tokens.contains(&given)))
    }

    async fn readiness(&self) -> Option<Result<(), NotReady>> {
        let mut checked = self.checked.lock().await;
        if let Some(fresh) = checked.as_ref().filter(|checked| checked.at.elapsed() < READINESS_AGE_MAX) {
            return fresh.readiness.clone();
        }
        let readiness = query(&self.events, Event::QueryReadiness).await;
        checked.insert(CachedReadiness { at: Instant::now(), readiness }).readiness.clone()
    }

    async fn metrics(&self) -> Option<CachedMetrics> {
        let mut measured = self.measured.lock().await;
        if let Some(fresh) = measured.as_ref().filter(|measured| measured.at.elapsed() < METRICS_AGE_MAX) {
            return Some(fresh.clone());
        }
        let mut families = query(&self.events, Event::Measure).await?;
        process::measure(&mut families);
        let all = Bytes::from(exposition::write(&families));
        let public = if self.tokens.is_some() {
            families.iter_mut().for_each(Family::hide_names);
            Bytes::from(format!("{HIDDEN}{}", exposition::write(&families)))
        } else {
            all.clone()
        };
        Some(measured.insert(CachedMetrics { at: Instant::now(), all, public }).clone())
    }

    async fn obstacle_of_neighbours(&self) -> Option<String> {
        let mut cached = self.obstacle.lock().await;
        if let Some(fresh) = cached.as_ref().filter(|cached| cached.at.elapsed() < READINESS_AGE_MAX) {
            return fresh.text.clone();
        }
        let text = self.neighbours.obstacle().await;
        cached.insert(CachedObstacle { at: Instant::now(), text }).text.clone()
    }
}

async fn query<T>(events: &Events, event: impl FnOnce(oneshot::Sender<T>) -> Event) -> Option<T> {
    let (reply, receiver) = oneshot::channel();
    events.send(event(reply)).ok()?;
    timeout(RESPONSE_MAX, receiver).await.ok()?.ok()
}

fn metrics_response(metrics: Bytes) -> Response<Full<Bytes>> {
    let mut response = say(StatusCode::OK, metrics);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(exposition::CONTENT_TYPE));
    response
}

fn unresponsive() -> Response<Full<Bytes>> {
    say(StatusCode::SERVICE_UNAVAILABLE, "the node does not answer: it is stuck or shutting down\n")
}

fn say(status: StatusCode, text: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() = status;
    response
}
