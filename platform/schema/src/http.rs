//! Reaches a registry by HTTP/1, with one connection for each request. The cache makes requests rare.
//!
//! Invariant: a response is bounded in size and in time, redirects are not followed, and no message has a password.

use std::{fmt, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use http_body_util::{BodyExt, Limited};
use hyper::{Request, Uri, client::conn::http1};
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::timeout,
};

use crate::{Call, Error, Response, Result, Transport};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const RESPONSE_BYTES_MAX: usize = 16 << 20;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// The addresses of a registry and how to log in. It needs a runtime of tokio.
#[derive(Clone)]
pub struct Http {
    urls: Vec<Uri>,
    server: &'static str,
    authorization: Option<String>,
    ca_pem: Vec<u8>,
    #[cfg(feature = "tls")]
    tls: std::sync::OnceLock<tokio_rustls::TlsConnector>,
}

impl Http {
    /// `urls` is `http[s]://[user:password@]host[:port][/path]`, or several with commas, which are tried in turn.
    ///
    /// # Errors
    /// [`Error::Invalid`] if one has another form.
    pub fn new(urls: &str) -> Result<Self> {
        let mut authorization = None;
        let urls = urls.split(',').map(|url| {
            let (scheme, rest) =
                url.trim().split_once("://").filter(|(scheme, _)| matches!(*scheme, "http" | "https"))?;
            let (login, rest) = rest.rsplit_once('@').map_or((None, rest), |(login, rest)| (Some(login), rest));
            authorization =
                login.map(|login| basic(&Vec::from_iter(percent_decode_str(login)))).or(authorization.take());
            format!("{scheme}://{rest}").parse::<Uri>().ok()
        });
        let urls = urls.collect::<Option<_>>();
        Ok(Self {
            urls: urls.ok_or(Error::Invalid(
                "the address of a registry must be a URL, as in http://127.0.0.1:8081".to_owned(),
            ))?,
            server: "the registry",
            authorization,
            ca_pem: Vec::new(),
            #[cfg(feature = "tls")]
            tls: std::sync::OnceLock::new(),
        })
    }

    /// Sets the name of the server in error messages. The default is "the registry".
    #[must_use]
    pub fn named(self, server: &'static str) -> Self {
        Self { server, ..self }
    }

    /// Logs in with HTTP's basic authentication, unless the address has a login.
    #[must_use]
    pub fn login(mut self, user: &str, password: impl AsRef<[u8]>) -> Self {
        self.authorization.get_or_insert(basic(&[user.as_bytes(), b":", password.as_ref()].concat()));
        self
    }

    /// Logs in with a bearer token, unless the address has a login.
    #[must_use]
    pub fn token(mut self, token: impl AsRef<[u8]>) -> Self {
        self.authorization.get_or_insert(format!("Bearer {}", String::from_utf8_lossy(token.as_ref())));
        self
    }

    /// Trusts these certificate authorities besides those of the system.
    #[must_use]
    pub fn trust(mut self, pem: &[u8]) -> Self {
        self.ca_pem.extend([pem, b"\n"].concat());
        self
    }

    /// Whether all its addresses have TLS or are loopback, so that nobody on the way can read a login.
    pub fn is_private(&self) -> bool {
        self.urls.iter().all(|url| has_tls(url) || matches!(url.host(), Some("localhost" | "127.0.0.1" | "[::1]")))
    }

    async fn send(&self, url: &Uri, method: &str, path: &str, body: &str) -> Result<Response, Failure> {
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let mut request = Request::builder().method(method).uri(format!("{}{path}", url.path().trim_end_matches('/')));
        request = request.header("host", url.authority().map_or(host, |it| it.as_str()));
        request = self.authorization.iter().fold(request, |request, value| request.header("authorization", value));
        let request = request.header("content-type", "application/vnd.schemaregistry.v1+json").body(body.to_owned())?;
        let port = url.port_u16().unwrap_or(if has_tls(url) { 443 } else { 80 });
        let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect((host, port))).await??;
        stream.set_nodelay(true)?;
        if !has_tls(url) {
            return exchange(stream, request).await;
        }
        #[cfg(feature = "tls")]
        return exchange(self.connector().connect(host.to_owned().try_into()?, stream).await?, request).await;
        #[cfg(not(feature = "tls"))]
        Err("kauri-schema was built without its feature tls".into())
    }

    #[cfg(feature = "tls")]
    fn connector(&self) -> &tokio_rustls::TlsConnector {
        use tokio_rustls::rustls::{
            self,
            pki_types::{CertificateDer, pem::PemObject},
        };
        self.tls.get_or_init(|| {
            let (mut roots, own) = (rustls::RootCertStore::empty(), CertificateDer::pem_slice_iter(&self.ca_pem));
            roots.add_parsable_certificates(
                own.map_while(Result::ok).chain(rustls_native_certs::load_native_certs().certs),
            );
            #[allow(deprecated, reason = "ring has no post-quantum key exchange, but it needs only a C compiler")]
            let config = rustls::ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
            let config = config.with_safe_default_protocol_versions().expect("ring supports the default versions");
            std::sync::Arc::new(config.with_root_certificates(roots).with_no_client_auth()).into()
        })
    }
}

impl Transport for Http {
    fn call<'a>(&'a self, method: &'a str, path: &'a str, body: &'a str) -> Call<'a> {
        Box::pin(async move {
            if tokio::runtime::Handle::try_current().is_err() {
                let advice =
                    "a registry at an address needs a runtime of tokio; tests can use kauri_registry::in_memory";
                return Err(Error::Invalid(advice.to_owned()));
            }
            let mut last = None;
            for url in &self.urls {
                let sent = timeout(REQUEST_TIMEOUT, self.send(url, method, path, body)).await;
                let sent = sent.unwrap_or_else(|elapsed| Err(elapsed.into()));
                let sent =
                    sent.map_err(|error| Error::Unavailable(format!("cannot reach {} at {url}: {error}", self.server)));
                if last.insert(sent).as_ref().is_ok_and(|response| response.status < 500) {
                    break;
                }
            }
            last.expect("there is at least one address")
        })
    }
}

impl fmt::Debug for Http {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.urls.fmt(f)
    }
}

fn has_tls(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

fn basic(login: &[u8]) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(login))
}

async fn exchange(stream: impl AsyncRead + AsyncWrite + Unpin, request: Request<String>) -> Result<Response, Failure> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let response = async {
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?;
        Ok(Response { status: head.status.as_u16(), body: body.to_bytes().into() })
    };
    tokio::select! {
        biased;
        response = response => response,
        Err(error) = connection => Err(error.into()),
    }
}
