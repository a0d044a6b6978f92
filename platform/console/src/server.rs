//! The console's listener, its TLS, and the state that its connections share.
//!
//! Invariant: with security on, no request is read without TLS.

use std::{io, sync::Arc, time::Duration};

use axum::{Router, extract::Request, response::Response};
use futures_util::future::BoxFuture;
use kauri_http::{HEAD_BYTES_MAX, Site, Stream};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    time::sleep,
};
use tokio_rustls::{LazyConfigAcceptor, rustls::server::Acceptor};

use crate::{Setup, guard, sessions::Sessions, views};

const SWEEP_INTERVAL: Duration = Duration::from_secs(15);
/// How many requests of sessions are served at once.
const CONCURRENT_REQUESTS_MAX: usize = 8;
/// How many of them may be large, and hold some tens of MiB.
const CONCURRENT_LARGE_REQUESTS_MAX: usize = 2;
/// The first byte of a TLS connection.
const HANDSHAKE: u8 = 0x16;
const USE_HTTPS: &str = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n\
                         This console needs TLS. Open the same address with https://.\n";

/// The state that all connections share.
pub(crate) struct Console {
    pub(crate) setup: Setup,
    pub(crate) sessions: Sessions,
    pub(crate) permits: Arc<Semaphore>,
    pub(crate) large_permits: Arc<Semaphore>,
    pub(crate) router: Router,
}

/// Serves the console until the future is dropped. It connects to the cluster only when somebody looks.
///
/// The future is boxed so that it is compiled in this crate. The command line's crate is not optimised.
#[inline(never)]
pub fn serve(listener: TcpListener, setup: Setup) -> BoxFuture<'static, ()> {
    Box::pin(run(listener, setup))
}

async fn run(listener: TcpListener, setup: Setup) {
    let sessions = Sessions::new(&setup, listener.local_addr().map_or(0, |address| address.port()));
    let [permits, large_permits] =
        [CONCURRENT_REQUESTS_MAX, CONCURRENT_LARGE_REQUESTS_MAX].map(|count| Arc::new(Semaphore::new(count)));
    let console = Arc::new(Console { setup, sessions, permits, large_permits, router: views::router() });
    let sweep = async {
        loop {
            sleep(SWEEP_INTERVAL).await;
            console.sessions.sweep();
        }
    };
    tokio::select! {
        () = kauri_http::serve(listener, Arc::clone(&console)) => {}
        () = sweep => {}
    }
}

impl Site for Console {
    async fn handshake(&self, mut stream: TcpStream) -> io::Result<Box<dyn Stream>> {
        let Some(security) = &self.setup.security else { return Ok(Box::new(stream)) };
        let mut first = [0];
        stream.peek(&mut first).await?;
        if first != [HANDSHAKE] {
            stream.write_all(USE_HTTPS.as_bytes()).await?;
            stream.shutdown().await?;
            // Closing with unread input would reset the connection, and the browser would not show the response.
            tokio::io::copy(&mut stream.take(HEAD_BYTES_MAX as u64), &mut tokio::io::sink()).await?;
            return Err(io::ErrorKind::InvalidData.into());
        }
        let started = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let config = (security.certificates)(started.client_hello().server_name());
        Ok(Box::new(started.into_stream(config).await?))
    }

    async fn respond(self: Arc<Self>, request: Request) -> Response {
        guard::respond(self, request).await
    }
}
