//! Tells by HTTP how the node is: `/metrics` for Prometheus, `/healthz` and `/readyz` for whoever restarts or routes.
//!
//! Invariant: the core is asked, and answers between two turns. Whoever asks cannot hold it up: it measures at most once
//! per [`FRESH`], whoever wants to know. Nor can anybody keep others from asking: the oldest of too many connections ends.

use std::{collections::VecDeque, convert::Infallible, sync::Arc, time::Duration};

use http_body_util::Full;
use hyper::{
    Method, Request, Response, StatusCode, body::Bytes, header::CONTENT_TYPE, server::conn::http1, service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use slog::{Logger, debug, warn};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Mutex, oneshot},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    event::{Event, Events},
    exposition, process,
};

const CONNECTIONS_MAX: usize = 32;
/// A connection ends after this, whatever it is doing.
const CONNECTION_MAX: Duration = Duration::from_secs(60);
/// A core that does not answer within this time hangs.
const RESPONSE_MAX: Duration = Duration::from_secs(5);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// What was measured is told for so long.
const FRESH: Duration = Duration::from_secs(1);

/// What answers are made from.
#[derive(Clone)]
pub(super) struct Monitor {
    events: Events,
    logger: Logger,
    /// Who wants to know while somebody else asks gets the same answer.
    measured: Arc<Mutex<Option<(Instant, Bytes)>>>,
}

/// Answers for ever.
pub(super) async fn serve(listener: TcpListener, monitor: Monitor) {
    let mut connections = JoinSet::new();
    let mut oldest = VecDeque::new();
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                warn!(monitor.logger, "a connection for metrics could not be accepted"; "error" => %error);
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        while connections.try_join_next().is_some() {}
        oldest.retain(|connection: &tokio::task::AbortHandle| !connection.is_finished());
        if oldest.len() >= CONNECTIONS_MAX
            && let Some(connection) = oldest.pop_front()
        {
            connection.abort();
        }
        oldest.push_back(connections.spawn(monitor.clone().converse(stream)));
    }
}

impl Monitor {
    pub(super) fn new(events: Events, logger: Logger) -> Self {
        Self { events, logger, measured: Arc::default() }
    }

    async fn converse(self, stream: TcpStream) {
        let answer = service_fn(|request: Request<_>| {
            let monitor = self.clone();
            async move { Ok::<_, Infallible>(monitor.answer(request.method(), request.uri().path()).await) }
        });
        let mut http = http1::Builder::new();
        let connection = http
            .timer(TokioTimer::new())
            .header_read_timeout(RESPONSE_MAX)
            .serve_connection(TokioIo::new(stream), answer);
        if let Ok(Err(error)) = timeout(CONNECTION_MAX, connection).await {
            debug!(self.logger, "a connection for metrics failed"; "error" => %error);
        }
    }

    async fn answer(&self, method: &Method, path: &str) -> Response<Full<Bytes>> {
        if !matches!(*method, Method::GET | Method::HEAD) {
            return say(StatusCode::METHOD_NOT_ALLOWED, "only GET is supported\n");
        }
        match path {
            "/metrics" => match self.metrics().await {
                Some(text) => {
                    let mut response = say(StatusCode::OK, text);
                    let kind = exposition::CONTENT_TYPE.parse().expect("it is a header's value");
                    response.headers_mut().insert(CONTENT_TYPE, kind);
                    response
                }
                None => hangs(),
            },
            "/healthz" => match self.ask(Event::AskReady).await {
                Some(_) => say(StatusCode::OK, "ok\n"),
                None => hangs(),
            },
            "/readyz" => match self.ask(Event::AskReady).await {
                Some(true) => say(StatusCode::OK, "ok\n"),
                Some(false) => say(
                    StatusCode::SERVICE_UNAVAILABLE,
                    "clients are not served: the node is starting or stopping, or does not reach a majority of \
                     the voters; a new \
                     cluster begins when all its nodes are there, and the log names those that are missing\n",
                ),
                None => hangs(),
            },
            _ => say(StatusCode::NOT_FOUND, "there are /metrics, /healthz and /readyz\n"),
        }
    }

    async fn metrics(&self) -> Option<Bytes> {
        let mut measured = self.measured.lock().await;
        if let Some((at, text)) = &*measured
            && at.elapsed() < FRESH
        {
            return Some(text.clone());
        }
        let mut families = self.ask(Event::Measure).await?;
        process::measure(&mut families);
        let text = Bytes::from(exposition::write(&families));
        *measured = Some((Instant::now(), text.clone()));
        Some(text)
    }

    async fn ask<T>(&self, question: impl FnOnce(oneshot::Sender<T>) -> Event) -> Option<T> {
        let (answer, answered) = oneshot::channel();
        self.events.send(question(answer)).ok()?;
        timeout(RESPONSE_MAX, answered).await.ok()?.ok()
    }
}

fn hangs() -> Response<Full<Bytes>> {
    say(StatusCode::SERVICE_UNAVAILABLE, "the node does not answer: it is stuck or shutting down\n")
}

fn say(status: StatusCode, text: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() = status;
    response
}
