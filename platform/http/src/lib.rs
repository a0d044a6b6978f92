//! The HTTP/1 server of the console, of Connect's REST API and of the schema registry. It owns their connections.
//!
//! Invariant: connections are bounded in number and in time. Idle ones cannot lock others out: at the limit, the
//! oldest one is closed.
#![forbid(unsafe_code)]

mod browser;
pub mod login;

use std::{collections::VecDeque, convert::Infallible, io, pin::pin, sync::Arc, time::Duration};

use axum::{body::Body, extract::Request, response::Response};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
    time::{sleep, timeout},
};

pub use self::browser::{allowed_host, is_allowed_origin, protective_headers};

const CONNECTIONS_MAX: usize = 128;
/// The limit for a TLS handshake, and for the wait for the head of a request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(15);
/// The limit for the request line and the headers together.
pub const HEAD_BYTES_MAX: usize = 64 << 10;
/// The pause after a failed accept, which usually means that the process is out of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// After this time a connection takes no further request. It is cut after twice the time, so that a slow reader cannot
/// keep its response in memory.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);

/// A connection, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// What [`serve`] serves.
pub trait Site: Send + Sync + 'static {
    /// Starts TLS, if the site has it. An error closes the connection.
    fn handshake(&self, stream: TcpStream) -> impl Future<Output = io::Result<Box<dyn Stream>>> + Send;

    /// Responds to a request whose body is not read yet.
    fn respond(self: Arc<Self>, request: Request) -> impl Future<Output = Response> + Send;
}

/// Accepts connections until the future is dropped.
pub async fn serve(listener: TcpListener, site: Arc<impl Site>) {
    let mut connections = VecDeque::<JoinHandle<()>>::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        connections.retain(|connection| !connection.is_finished());
        if connections.len() >= CONNECTIONS_MAX
            && let Some(oldest) = connections.pop_front()
        {
            oldest.abort();
            // Wait until the task has closed its socket.
            drop(oldest.await);
        }
        connections.push_back(tokio::spawn(serve_connection(Arc::clone(&site), stream)));
    }
}

/// Failures are not logged: they concern one client, which shows them.
async fn serve_connection(site: Arc<impl Site>, stream: TcpStream) {
    stream.set_nodelay(true).ok();
    let Ok(Ok(stream)) = timeout(HEAD_TIMEOUT, site.handshake(stream)).await else { return };
    let respond = service_fn(move |request: Request<Incoming>| {
        let site = Arc::clone(&site);
        async move { Ok::<_, Infallible>(site.respond(request.map(Body::new)).await) }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_BYTES_MAX);
    // Without vectored writes, hyper would copy a response and drop the permits that its body holds early.
    let mut connection = pin!(http.writev(true).serve_connection(TokioIo::new(stream), respond));
    if timeout(CONNECTION_LIFETIME, connection.as_mut()).await.is_err() {
        connection.as_mut().graceful_shutdown();
        drop(timeout(CONNECTION_LIFETIME, connection).await);
    }
}
