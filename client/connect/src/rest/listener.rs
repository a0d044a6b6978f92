//! The socket of the REST API, its TLS and its password.
//!
//! Invariant: with a password, every request but `/health` needs it. Without one, web pages cannot use the API through
//! the browser of somebody on the worker's machine.

use std::{io, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use axum::{
    extract::{Request, State},
    http::{
        StatusCode,
        header::{AUTHORIZATION, ORIGIN, WWW_AUTHENTICATE},
    },
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
};
use base64::{Engine, prelude::BASE64_STANDARD};
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::timeout,
};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{
        ServerConfig,
        pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    },
    server::TlsStream,
};

use super::Refusal;
use crate::Worker;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const HANDSHAKES_MAX: usize = 256;

pub(crate) struct Listener {
    socket: TcpListener,
    tls: Option<TlsAcceptor>,
    password: Option<Arc<str>>,
}

impl Listener {
    /// `tls` names the PEM files of the certificate chain and of the key.
    pub(crate) async fn bind(
        address: SocketAddr,
        tls: Option<(&Path, &Path)>,
        password_file: Option<&Path>,
    ) -> Result<Self, String> {
        let tls = tls.map(|(chain, key)| {
            acceptor(chain, key)
                .map_err(|error| format!("cannot use {} and {} for TLS: {error}", chain.display(), key.display()))
        });
        let password = password_file.map(|path| match std::fs::read_to_string(path) {
            Ok(text) if text.trim().is_empty() => Err(format!("{} is empty; write a password into it", path.display())),
            Ok(text) => Ok(text.trim().into()),
            Err(error) => Err(format!("cannot read {}: {error}", path.display())),
        });
        let socket = TcpListener::bind(address).await;
        let socket = socket.map_err(|error| format!("cannot listen on {address}: {error}; choose another --listen"))?;
        Ok(Self { socket, tls: tls.transpose()?, password: password.transpose()? })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.socket.local_addr().expect("a bound socket has an address")
    }

    pub(crate) async fn serve(self, worker: Worker) -> io::Result<()> {
        let router = super::router(worker).layer(from_fn_with_state(self.password, authorize));
        match self.tls {
            Some(acceptor) => {
                axum::serve(Tls { socket: self.socket, acceptor, handshakes: JoinSet::new() }, router).await
            }
            None => axum::serve(self.socket, router).await,
        }
    }
}

fn acceptor(chain: &Path, key: &Path) -> Result<TlsAcceptor, Box<dyn std::error::Error>> {
    let chain = CertificateDer::pem_file_iter(chain)?.collect::<Result<_, _>>()?;
    let config = ServerConfig::builder_with_provider(crate::tls_provider()).with_safe_default_protocol_versions()?;
    Ok(Arc::new(config.with_no_client_auth().with_single_cert(chain, PrivateKeyDer::from_pem_file(key)?)?).into())
}

/// HTTP's basic authentication, with any user name.
async fn authorize(State(password): State<Option<Arc<str>>>, request: Request, next: Next) -> Response {
    let offered = request.headers().get(AUTHORIZATION).and_then(|header| {
        let encoded = header.to_str().ok()?.strip_prefix("Basic ")?;
        Some(String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()?.split_once(':')?.1.to_owned())
    });
    match password {
        // Browsers send this header with every request that changes something, also to 127.0.0.1.
        None if request.headers().contains_key(ORIGIN) => {
            Refusal(StatusCode::FORBIDDEN, "requests of web pages need --password-file".to_owned()).into_response()
        }
        Some(password) if request.uri().path() != "/health" && !offered.is_some_and(|it| is_same(&it, &password)) => {
            let refusal = Refusal(StatusCode::UNAUTHORIZED, "the password is missing or wrong".to_owned());
            ([(WWW_AUTHENTICATE, r#"Basic realm="kauri-connect""#)], refusal).into_response()
        }
        _ => next.run(request).await,
    }
}

/// Takes the same time wherever the texts differ.
fn is_same(one: &str, other: &str) -> bool {
    let difference = one.bytes().zip(other.bytes()).fold(0, |all, (a, b)| std::hint::black_box(all | (a ^ b)));
    difference == 0 && one.len() == other.len()
}

/// Handshakes run side by side, so that a silent client does not hold up others.
struct Tls {
    socket: TcpListener,
    acceptor: TlsAcceptor,
    handshakes: JoinSet<Option<(TlsStream<TcpStream>, SocketAddr)>>,
}

impl axum::serve::Listener for Tls {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        loop {
            let has_room = self.handshakes.len() < HANDSHAKES_MAX;
            tokio::select! {
                (stream, peer) = axum::serve::Listener::accept(&mut self.socket), if has_room => {
                    let handshake = timeout(HANDSHAKE_TIMEOUT, self.acceptor.accept(stream));
                    self.handshakes.spawn(async move { Some((handshake.await.ok()?.ok()?, peer)) });
                }
                Some(ended) = self.handshakes.join_next() => {
                    if let Ok(Some(accepted)) = ended {
                        return accepted;
                    }
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }
}
