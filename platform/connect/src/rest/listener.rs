//! The socket of the REST API, its TLS and its password.
//!
//! Invariant: with a password, every request but `/health` needs it. Web pages cannot use the API through
//! anybody's browser, not even with a password that the browser has kept.

use std::{io, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use axum::{
    Router,
    body::to_bytes,
    extract::Request,
    http::{
        HeaderMap, HeaderValue, StatusCode,
        header::{AUTHORIZATION, WWW_AUTHENTICATE},
    },
    response::{IntoResponse, Response},
};
use base64::{Engine, prelude::BASE64_STANDARD};
use kauri_http::{Site, Stream, allowed_host, is_allowed_origin};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    time::timeout,
};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{
        ServerConfig,
        pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    },
};
use tower_service::Service;

use super::{Refusal, Reply};
use crate::Worker;

const BODY_TIMEOUT: Duration = Duration::from_secs(15);
const BODY_BYTES_MAX: usize = 256 << 10;
/// How many requests with a body are served at once. Parsed JSON takes many times its size.
const BODIES_MAX: usize = 4;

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

    /// Serves until the future is dropped. `hosts` are the allowed names, besides IP addresses and `localhost`.
    pub(crate) async fn serve(self, worker: Worker, hosts: Vec<String>) {
        let Self { socket, tls, password } = self;
        let api = Api { tls, password, hosts, body_permits: Semaphore::new(BODIES_MAX), router: super::router(worker) };
        kauri_http::serve(socket, Arc::new(api)).await;
    }
}

fn acceptor(chain: &Path, key: &Path) -> Result<TlsAcceptor, Box<dyn std::error::Error>> {
    let chain = CertificateDer::pem_file_iter(chain)?.collect::<Result<_, _>>()?;
    let config = ServerConfig::builder_with_provider(crate::tls_provider()).with_safe_default_protocol_versions()?;
    Ok(Arc::new(config.with_no_client_auth().with_single_cert(chain, PrivateKeyDer::from_pem_file(key)?)?).into())
}

struct Api {
    tls: Option<TlsAcceptor>,
    password: Option<Arc<str>>,
    hosts: Vec<String>,
    body_permits: Semaphore,
    router: Router,
}

impl Site for Api {
    async fn handshake(&self, stream: TcpStream) -> io::Result<Box<dyn Stream>> {
        let Some(tls) = &self.tls else { return Ok(Box::new(stream)) };
        Ok(Box::new(tls.accept(stream).await?))
    }

    async fn respond(self: Arc<Self>, request: Request) -> Response {
        let mut response = self.route(request).await.into_response();
        if response.status() == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static(r#"Basic realm="kauri-connect""#));
        }
        response.headers_mut().extend(kauri_http::protective_headers());
        response
    }
}

impl Api {
    async fn route(&self, request: Request) -> Reply<Response> {
        let refuse = |status, message: &str| Err(Refusal(status, message.to_owned()));
        let (head, body) = request.into_parts();
        let Some(host) = allowed_host(&head.headers, &self.hosts) else {
            let message = "this host name is not allowed; use an IP address, or start the worker with --allow-host";
            return refuse(StatusCode::FORBIDDEN, message);
        };
        if !is_allowed_origin(&head.headers, host, false) {
            return refuse(StatusCode::FORBIDDEN, "requests from other sites are refused");
        }
        if head.uri.path() != "/health" && !self.has_password(&head.headers) {
            return refuse(StatusCode::UNAUTHORIZED, "the password is missing or wrong");
        }
        // The body arrives first, so that a slow sender holds no turn.
        let Ok(body) = timeout(BODY_TIMEOUT, to_bytes(body, BODY_BYTES_MAX)).await else {
            return refuse(StatusCode::REQUEST_TIMEOUT, "the body did not arrive in time");
        };
        let Ok(body) = body else {
            let message = format!("the body is incomplete, or longer than {BODY_BYTES_MAX} bytes");
            return refuse(StatusCode::PAYLOAD_TOO_LARGE, &message);
        };
        let _permit = if body.is_empty() { None } else { Some(self.body_permits.acquire().await) };
        let request: Request = Request::from_parts(head, body.into());
        Ok(self.router.clone().call(request).await.into_response())
    }

    /// HTTP's basic authentication, with any user name.
    fn has_password(&self, headers: &HeaderMap) -> bool {
        let offered = headers.get(AUTHORIZATION).and_then(|header| {
            let encoded = header.to_str().ok()?.strip_prefix("Basic ")?;
            Some(String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()?.split_once(':')?.1.to_owned())
        });
        self.password.as_ref().is_none_or(|password| offered.is_some_and(|it| constant_time_eq(&it, password)))
    }
}

/// Takes the same time wherever the texts differ.
fn constant_time_eq(one: &str, other: &str) -> bool {
    let difference = one.bytes().zip(other.bytes()).fold(0, |all, (a, b)| std::hint::black_box(all | (a ^ b)));
    difference == 0 && one.len() == other.len()
}
