//! PostgreSQL 15 and newer. This module owns connections and the meaning of the server's errors.
//!
//! Invariant: every session has the settings in [`SESSION`], so that a value has one text in snapshots and in the log.

mod catalog;
mod pgoutput;
mod replication;
mod rows;
mod sink;
mod source;
mod traces;
mod types;

use std::{error::Error as _, sync::Arc};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    task::AbortHandle,
};
use tokio_postgres::{Client, Config, NoTls, Row, config::SslMode, types::ToSql};
use tokio_rustls::{
    TlsConnector,
    rustls::{
        self, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
        client::{
            danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
            verify_server_cert_signed_by_trust_anchor, verify_server_name,
        },
        crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
        pki_types::{CertificateDer, ServerName, UnixTime},
        server::ParsedCertificate,
    },
};

pub(crate) use self::source::PostgresLog;
pub(super) use self::{rows::PostgresRows, sink::PostgresDatabase};
use super::{CONNECT_TIMEOUT, STATEMENT_TIMEOUT, Server, within};
use crate::{Error, Result};

pub(super) const SCHEMES: [&str; 2] = ["postgres", "postgresql"];

const SESSION: &str = "SET DateStyle = ISO; SET TimeZone = UTC; SET IntervalStyle = iso_8601; SET bytea_output = hex; \
                       SET extra_float_digits = 3; SET statement_timeout = 0";

trait Socket: AsyncRead + AsyncWrite + Send + Sync + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Socket for T {}

/// A connection for SQL. Dropping it closes the socket at once, also in the middle of a result.
struct Connection {
    client: Client,
    driver: AbortHandle,
}

impl Connection {
    async fn open(server: &Server) -> Result<Self> {
        let mut config = Config::new();
        // The socket has TLS already, if it is wanted.
        config.user(&server.user).dbname(&server.database).application_name("kauri-connect").ssl_mode(SslMode::Disable);
        config.password(server.password.as_deref().unwrap_or_default());
        within(CONNECT_TIMEOUT, "a connection to PostgreSQL", async {
            let (client, driver) = config.connect_raw(socket(server).await?, NoTls).await?;
            let connection = Self { client, driver: tokio::spawn(driver).abort_handle() };
            connection.client.batch_execute(SESSION).await?;
            Ok::<_, Error>(connection)
        })
        .await
    }

    /// Runs a query with a timeout.
    async fn query(&self, sql: &str, parameters: &[&(dyn ToSql + Sync)]) -> Result<Vec<Row>> {
        within(STATEMENT_TIMEOUT, "PostgreSQL", self.client.query(sql, parameters)).await
    }

    /// Runs statements without parameters, with a timeout.
    async fn run(&self, sql: &str) -> Result<()> {
        within(STATEMENT_TIMEOUT, "PostgreSQL", self.client.batch_execute(sql)).await
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

async fn socket(server: &Server) -> Result<Box<dyn Socket>> {
    if !SCHEMES.contains(&server.scheme.as_str()) {
        return Err(Error::setting("url", "it must begin with postgres://"));
    }
    let host = server.host.as_str();
    let port = server.port.unwrap_or(5432);
    let unreachable = |error| Error::retriable(format!("cannot reach PostgreSQL at {host}:{port}: {error}"));
    let mut socket = TcpStream::connect((host, port)).await.map_err(unreachable)?;
    socket.set_nodelay(true).map_err(unreachable)?;
    let Some(tls) = &server.tls else { return Ok(Box::new(socket)) };

    let mut request = bytes::BytesMut::new();
    postgres_protocol::message::frontend::ssl_request(&mut request);
    socket.write_all(&request).await.map_err(unreachable)?;
    if socket.read_u8().await.map_err(unreachable)? != b'S' {
        let refusal = Error::setting("sslmode", "the server has no TLS: turn `ssl` on there, or set this to `disable`");
        return if tls.is_optional { Ok(Box::new(socket)) } else { Err(refusal) };
    }
    let roots = tls.authorities.as_ref().map(|authorities| {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities.iter().cloned());
        roots
    });
    let verifies_name = tls.verifies_name;
    let algorithms = crate::tls_provider().signature_verification_algorithms;
    let config = ClientConfig::builder_with_provider(crate::tls_provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier { roots, verifies_name, algorithms }))
        .with_no_client_auth();
    let name = ServerName::try_from(host.to_owned()).map_err(|error| Error::setting("url", error))?;
    match TlsConnector::from(Arc::new(config)).connect(name, socket).await {
        Ok(socket) => Ok(Box::new(socket)),
        Err(error) if error.kind() == std::io::ErrorKind::InvalidData => Err(Error::setting("tls.ca", error)),
        Err(error) => Err(unreachable(error)),
    }
}

/// Verifies as much of a certificate as `sslmode` says.
#[derive(Debug)]
struct Verifier {
    roots: Option<RootCertStore>,
    verifies_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

type Verified<T = HandshakeSignatureValid> = Result<T, rustls::Error>;

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Verified<ServerCertVerified> {
        if let Some(roots) = &self.roots {
            let own = ParsedCertificate::try_from(own)?;
            verify_server_cert_signed_by_trust_anchor(&own, roots, others, now, self.algorithms.all)?;
            if self.verifies_name {
                verify_server_name(&own, name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Verified {
        // Without roots the signature proves nothing, and the certificate of PostgreSQL's manual is too old to be parsed.
        self.roots.as_ref().map_or(Ok(HandshakeSignatureValid::assertion()), |_| {
            verify_tls12_signature(message, own, signed, &self.algorithms)
        })
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Verified {
        self.roots.as_ref().map_or(Ok(HandshakeSignatureValid::assertion()), |_| {
            verify_tls13_signature(message, own, signed, &self.algorithms)
        })
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// The meaning of an error with this SQLSTATE.
fn server_error(code: &str, message: &str) -> Error {
    let message = format!("PostgreSQL: {message} ({code})");
    match (code.get(..2).unwrap_or_default(), code) {
        (_, "28P01") => Error::setting("password", message),
        ("28", _) | (_, "3D000") => Error::setting("url", message),
        // Connections, deadlocks, resources, shutdowns and I/O; a slot or a lock in use; a standby; an idle transaction.
        ("08" | "40" | "53" | "57" | "58", _) | (_, "55006" | "55P03" | "25006" | "25P03") => Error::retriable(message),
        _ => Error::fatal(message),
    }
}

impl From<tokio_postgres::Error> for Error {
    fn from(error: tokio_postgres::Error) -> Self {
        match (error.as_db_error(), error.source()) {
            (Some(error), _) => server_error(error.code().code(), error.message()),
            (None, Some(cause)) => Self::retriable(format!("PostgreSQL: {error}: {cause}")),
            (None, None) => Self::retriable(format!("PostgreSQL: {error}")),
        }
    }
}
