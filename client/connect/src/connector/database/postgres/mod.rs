//! PostgreSQL 15 and newer. This module owns connections and the meaning of the server's errors.
//!
//! Invariant: every session has the settings in [`SESSION`], so that a value has one text in snapshots and in the log.

mod catalog;
mod pgoutput;
mod replication;
mod sink;
mod source;
mod types;

use std::{error::Error as _, sync::Arc};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    task::AbortHandle,
};
use tokio_postgres::{Client, Config, NoTls, config::SslMode};
use tokio_rustls::{
    TlsConnector,
    rustls::{ClientConfig, RootCertStore, pki_types::ServerName},
};

pub(super) use self::sink::PostgresDatabase;
pub(crate) use self::source::PostgresSource;
use super::{CONNECT_TIMEOUT, Server, within};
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
    let (host, port) = (server.host.as_str(), server.port.unwrap_or(5432));
    let unreachable = |error| Error::retriable(format!("cannot reach PostgreSQL at {host}:{port}: {error}"));
    let mut socket = TcpStream::connect((host, port)).await.map_err(unreachable)?;
    socket.set_nodelay(true).map_err(unreachable)?;
    let Some(authorities) = &server.tls else { return Ok(Box::new(socket)) };

    let mut request = bytes::BytesMut::new();
    postgres_protocol::message::frontend::ssl_request(&mut request);
    socket.write_all(&request).await.map_err(unreachable)?;
    if socket.read_u8().await.map_err(unreachable)? != b'S' {
        return Err(Error::setting("tls", "the server has no TLS: turn `ssl` on there, or set this to false"));
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities.iter().cloned());
    let config = ClientConfig::builder_with_provider(crate::tls_provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = ServerName::try_from(host.to_owned()).map_err(|error| Error::setting("url", error))?;
    match TlsConnector::from(Arc::new(config)).connect(name, socket).await {
        Ok(socket) => Ok(Box::new(socket)),
        Err(error) if error.kind() == std::io::ErrorKind::InvalidData => Err(Error::setting("tls.ca", error)),
        Err(error) => Err(unreachable(error)),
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
