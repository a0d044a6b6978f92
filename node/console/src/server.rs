//! The console's listener: TCP, TLS and HTTP/1.
//!
//! Invariant: with security on, no request is read without TLS. Idle connections cannot lock others out: at the limit,
//! the oldest one is closed.

use std::{collections::VecDeque, convert::Infallible, io, pin::pin, sync::Arc, time::Duration};

use axum::{Router, body::Body};
use hyper::{Request, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    task::JoinHandle,
    time::{interval, sleep, timeout},
};
use tokio_rustls::{LazyConfigAcceptor, rustls::server::Acceptor};

use crate::{Setup, guard, sessions::Sessions, views};

const CONNECTIONS_MAX: usize = 128;
/// The limit for a TLS handshake, and for the wait for the head of a request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(15);
const HEAD_BYTES_MAX: usize = 64 << 10;
/// The pause after a failed accept, which usually means that the process is out of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// After this time a connection takes no further request. It is cut after twice the time, so that a slow reader cannot
/// keep its response in memory.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);
const SWEEP_INTERVAL: Duration = Duration::from_secs(15);
/// How many requests of sessions are served at once. Each may hold some tens of MiB.
const TURNS_MAX: usize = 8;
/// The first byte of a TLS connection.
const HANDSHAKE: u8 = 0x16;
const USE_HTTPS: &str = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n\
                         This console needs TLS. Open the same address with https://.\n";

/// The state that all connections share.
pub(crate) struct Console {
    pub(crate) setup: Setup,
    pub(crate) sessions: Sessions,
    pub(crate) turns: Arc<Semaphore>,
    pub(crate) router: Router,
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Serves the console until the future is dropped. It connects to the cluster only when somebody looks.
pub async fn serve(listener: TcpListener, setup: Setup) {
    let sessions = Sessions::new(&setup, listener.local_addr().map_or(0, |address| address.port()));
    let console =
        Arc::new(Console { setup, sessions, turns: Arc::new(Semaphore::new(TURNS_MAX)), router: views::router() });
    let (mut connections, mut sweeps) = (VecDeque::<JoinHandle<()>>::new(), interval(SWEEP_INTERVAL));
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = sweeps.tick() => {
                console.sessions.sweep();
                continue;
            }
        };
        let Ok((stream, _)) = accepted else {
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
        connections.push_back(tokio::spawn(serve_connection(Arc::clone(&console), stream)));
    }
}

/// Failures are not logged: they concern one browser, which shows them.
async fn serve_connection(console: Arc<Console>, stream: TcpStream) {
    let Ok(Ok(stream)) = timeout(HEAD_TIMEOUT, handshake(&console, stream)).await else { return };
    let respond = service_fn(move |request: Request<Incoming>| {
        let console = Arc::clone(&console);
        async move { Ok::<_, Infallible>(guard::respond(console, request.map(Body::new)).await) }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_BYTES_MAX);
    // Without vectored writes, hyper would copy a response and drop its turn early.
    let mut connection = pin!(http.writev(true).serve_connection(TokioIo::new(stream), respond));
    if timeout(CONNECTION_LIFETIME, connection.as_mut()).await.is_err() {
        connection.as_mut().graceful_shutdown();
        drop(timeout(CONNECTION_LIFETIME, connection).await);
    }
}

async fn handshake(console: &Console, mut stream: TcpStream) -> io::Result<Box<dyn Stream>> {
    stream.set_nodelay(true)?;
    let Some(security) = &console.setup.security else { return Ok(Box::new(stream)) };
    let mut first = [0];
    stream.peek(&mut first).await?;
    if first != [HANDSHAKE] {
        stream.write_all(USE_HTTPS.as_bytes()).await?;
        stream.shutdown().await?;
        // Closing with unread input would reset the connection, and the browser would not show the response.
        tokio::io::copy(&mut stream.take(HEAD_BYTES_MAX as u64), &mut tokio::io::sink()).await?;
        return Err(io::ErrorKind::InvalidData.into());
    }
    let begun = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
    let config = (security.certificates)(begun.client_hello().server_name());
    Ok(Box::new(begun.into_stream(config).await?))
}
