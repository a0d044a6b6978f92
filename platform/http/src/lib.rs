//! The HTTP/1 server of the console, of Connect's REST API and of the schema registry. It owns their connections.
//!
//! Invariant: connections are bounded in number and in time. Idle ones cannot lock others out: at the limit, the one
//! that has kept the server waiting longest is closed. A request that waits for the server is never cut for another.
#![forbid(unsafe_code)]

mod activity;
mod browser;
pub mod login;

use std::{convert::Infallible, io, pin::pin, sync::Arc, time::Duration};

use axum::{body::Body, extract::Request, response::Response};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
    time::{sleep, timeout},
};

use self::activity::{Activity, WatchedBody};
pub use self::browser::{allowed_host, is_allowed_origin, protective_headers};

/// At the limit, a client has this long to send its request or to take its response.
const GRACE: Duration = Duration::from_secs(1);
/// The limit for a TLS handshake, and for the wait for the head of a request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(15);
/// The limit for the request line and the headers together.
pub const HEAD_BYTES_MAX: usize = 64 << 10;
/// The pause after a failed accept, which usually means that the process is out of descriptors. Also that between
/// two searches for room.
const ACCEPT_PAUSE: Duration = Duration::from_millis(20);
/// After this time a connection takes no further request. It is cut once the server has waited as long again, so that a
/// slow reader cannot keep its response in memory.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);

/// A connection, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// What [`serve`] serves.
pub trait Site: Send + Sync + 'static {
    /// Further clients wait in the listener's queue.
    const CONNECTIONS_MAX: usize = 128;

    /// Starts TLS, if the site has it. An error closes the connection.
    fn handshake(&self, stream: TcpStream) -> impl Future<Output = io::Result<Box<dyn Stream>>> + Send;

    /// Responds to a request whose body is not read yet.
    fn respond(self: Arc<Self>, request: Request) -> impl Future<Output = Response> + Send;
}

struct Connection {
    task: JoinHandle<()>,
    activity: Activity,
}

/// Accepts connections until the future is dropped.
pub async fn serve<S: Site>(listener: TcpListener, site: Arc<S>) {
    let mut connections = Vec::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        while connections.len() >= S::CONNECTIONS_MAX {
            make_room(&mut connections).await;
        }
        let activity = Activity::new();
        let task = tokio::spawn(serve_connection(Arc::clone(&site), stream, activity.clone()));
        connections.push(Connection { task, activity });
    }
}

/// Forgets the closed connections, or else closes an idle one, or else pauses.
async fn make_room(connections: &mut Vec<Connection>) {
    if connections.extract_if(.., |connection| connection.task.is_finished()).count() > 0 {
        return;
    }
    let waits = connections.iter().map(|connection| connection.activity.waited()).enumerate();
    match waits.filter(|(_, waited)| *waited >= GRACE).max_by_key(|(_, waited)| *waited) {
        Some((idlest, _)) => {
            let task = connections.swap_remove(idlest).task;
            task.abort();
            // Wait until the task has closed its socket.
            drop(task.await);
        }
        None => sleep(ACCEPT_PAUSE).await,
    }
}

/// Failures are not logged: they concern one client, which shows them.
async fn serve_connection(site: Arc<impl Site>, stream: TcpStream, activity: Activity) {
    stream.set_nodelay(true).ok();
    let Ok(Ok(stream)) = timeout(HEAD_TIMEOUT, site.handshake(stream)).await else { return };
    activity.wait_for_client();
    let respond = service_fn(|request: Request<Incoming>| {
        let site = Arc::clone(&site);
        let activity = activity.clone();
        async move {
            activity.work();
            let response = site.respond(request.map(|body| Body::new(WatchedBody::new(body, activity.clone())))).await;
            activity.wait_for_client();
            Ok::<_, Infallible>(response)
        }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_BYTES_MAX);
    // Without vectored writes, hyper would copy a response and drop the permits that its body holds early.
    let mut connection = pin!(http.writev(true).serve_connection(TokioIo::new(stream), respond));
    if timeout(CONNECTION_LIFETIME, connection.as_mut()).await.is_err() {
        connection.as_mut().graceful_shutdown();
        while timeout(GRACE, connection.as_mut()).await.is_err() {
            if activity.waited() >= CONNECTION_LIFETIME {
                return;
            }
        }
    }
}
