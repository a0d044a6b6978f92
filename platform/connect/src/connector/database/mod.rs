//! Change capture from PostgreSQL and MySQL, and the SQL sink.
//!
//! This module owns the settings that say how to reach a database. `capture` and `sink` hold what both databases have
//! in common, and `postgres` and `mysql` the rest.

mod capture;
mod decimal;
#[cfg(feature = "mysql")]
mod mysql;
#[cfg(feature = "postgres")]
mod postgres;
mod rows;
mod sink;
mod temporal;
pub(crate) mod verify;

use std::time::Duration;

use kauri_client::is_topic_name_character;
use percent_encoding::percent_decode_str;
use tokio_rustls::rustls::pki_types::{CertificateDer, pem::PemObject};
use url::{Host, Url};

use crate::{Connectors, Error, Result, Setting, Settings};

const PASSWORD: Setting = Setting::secret("password", "The password of the user in `url`.");
const SSL_MODES: &[&str] = &["disable", "prefer", "require", "verify-ca", "verify-full"];
const SSL_MODE: Setting = Setting::choice(
    "sslmode",
    SSL_MODES,
    "As in PostgreSQL's clients, also for MySQL, or `?sslmode=` in `url`. The default is `verify-full`, and `disable` for \
     loopback without `tls.ca`.",
);
const TLS_CA: Setting =
    Setting::secret("tls.ca", "Certificate authorities in PEM, as `${file:..}`, to trust instead of the system's.");

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// For one statement, which may wait for locks, and for the next row of a snapshot.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(120);

/// Adds the sources of the databases whose Cargo features are on, and the sink.
pub(super) fn add_to(all: Connectors) -> Connectors {
    #[cfg(feature = "postgres")]
    let all = all.source::<capture::Capture<postgres::PostgresLog>>();
    #[cfg(feature = "mysql")]
    let all = all.source::<capture::Capture<mysql::MySqlLog>>();
    all.sink::<sink::SqlSink>()
}

/// Where a database is, and how to log in.
struct Server {
    scheme: String,
    host: String,
    port: Option<u16>,
    user: String,
    password: Option<String>,
    database: String,
    tls: Option<Tls>,
}

struct Tls {
    /// A server without TLS is used too.
    is_optional: bool,
    /// `None` if any certificate is accepted.
    authorities: Option<Vec<CertificateDer<'static>>>,
    verifies_name: bool,
}

/// A table, with the schema of PostgreSQL or the database of MySQL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TableName {
    schema: String,
    table: String,
}

impl TableName {
    fn new(schema: &str, table: &str) -> Self {
        Self { schema: schema.to_owned(), table: table.to_owned() }
    }

    /// Reads `schema.table`. A name with more dots is split as `tables` does it.
    fn parse(text: &str) -> Option<Self> {
        text.split_once('.').map(|(schema, table)| Self::new(schema, table))
    }

    fn topic(&self, prefix: &str) -> String {
        format!("{prefix}.{self}").replace(|character| !is_topic_name_character(character), "_")
    }

    fn quoted(&self, quote: char) -> String {
        format!("{}.{}", quoted(&self.schema, quote), quoted(&self.table, quote))
    }
}

impl std::fmt::Display for TableName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.schema, self.table)
    }
}

impl Server {
    fn new(settings: &Settings) -> Result<Self> {
        let malformed =
            || Error::setting("url", "write it as scheme://user@host:port/database, with no parameter but sslmode");
        let url = Url::parse(settings.text("url")).map_err(|_| malformed())?;
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let user = decode(url.username());
        let database = match decode(url.path().trim_start_matches('/')) {
            // As in all of PostgreSQL's clients. MySQL needs no database.
            name if name.is_empty() && url.scheme() != "mysql" => user.clone(),
            name => name,
        };
        let host = match url.host().ok_or_else(malformed)? {
            Host::Ipv6(address) => address.to_string(),
            host => host.to_string(),
        };
        let in_url = url.query().map(|query| query.strip_prefix("sslmode=").filter(|mode| SSL_MODES.contains(mode)));
        if user.is_empty() || in_url == Some(None) {
            return Err(malformed());
        }

        let is_local = host == "localhost" || host.parse().is_ok_and(|address: std::net::IpAddr| address.is_loopback());
        let pem = settings.optional("tls.ca");
        let default = if is_local && pem.is_none() { "disable" } else { "verify-full" };
        let mode = settings.optional("sslmode").or(in_url.flatten()).unwrap_or(default);
        let authorities = match (mode, pem) {
            ("disable", Some(_)) => {
                return Err(Error::setting("tls.ca", "it has no effect while `sslmode` is `disable`"));
            }
            ("verify-ca" | "verify-full", None) => Some(rustls_native_certs::load_native_certs().certs),
            (_, None) => None,
            (_, Some(pem)) => {
                let found = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
                let found = found.ok().filter(|found| !found.is_empty());
                Some(found.ok_or_else(|| Error::setting("tls.ca", "it holds no certificate in PEM"))?)
            }
        };
        let tls = (mode != "disable").then(|| Tls {
            is_optional: mode == "prefer",
            authorities,
            verifies_name: mode == "verify-full",
        });
        let password = settings.optional("password").map(str::to_owned);
        Ok(Self { scheme: url.scheme().to_owned(), host, port: url.port(), user, password, database, tls })
    }

    /// The error for a scheme that this program lacks.
    fn unsupported(&self) -> Error {
        let known = "postgres:// needs the Cargo feature `postgres`, and mysql:// the feature `mysql`";
        Error::setting("url", format!("this program cannot use {}://; {known}", self.scheme))
    }
}

/// Gives up on a database that does not respond. `what` completes "waited for".
async fn within<T, E: Into<Error>>(limit: Duration, what: &str, work: impl Future<Output = Result<T, E>>) -> Result<T> {
    let late = |_| Error::retriable(format!("waited {} s for {what}", limit.as_secs()));
    tokio::time::timeout(limit, work).await.map_err(late)?.map_err(Into::into)
}

/// An identifier between two `quote` characters.
fn quoted(name: &str, quote: char) -> String {
    format!("{quote}{}{quote}", name.replace(quote, &format!("{quote}{quote}")))
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes
        .iter()
        .flat_map(|byte| [byte >> 4, byte & 15])
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect()
}
