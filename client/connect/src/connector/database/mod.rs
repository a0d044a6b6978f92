//! Change capture from PostgreSQL and MySQL, and the SQL sink.
//!
//! This module owns the settings that say how to reach a database. `capture` and `sink` hold what both databases have
//! in common, and `postgres` and `mysql` the rest.

mod capture;
#[cfg(feature = "mysql")]
mod mysql;
#[cfg(feature = "postgres")]
mod postgres;
mod sink;
mod temporal;

use std::time::Duration;

use percent_encoding::percent_decode_str;
use tokio_rustls::rustls::pki_types::{CertificateDer, pem::PemObject};
use url::{Host, Url};

#[cfg(feature = "mysql")]
pub(super) use self::mysql::MySqlSource;
#[cfg(feature = "postgres")]
pub(super) use self::postgres::PostgresSource;
pub(super) use self::sink::SqlSink;
use crate::{Error, Result, Setting, Settings};

const PASSWORD: Setting = Setting::secret("password", "The password of the user in `url`.");
const TLS: Setting = Setting::boolean(
    "tls",
    "Whether to use TLS and verify the server's certificate. The default is `true` unless the host is loopback.",
);
const TLS_CA: Setting = Setting::secret(
    "tls.ca",
    "Certificate authorities in PEM, as `${file:..}`, to trust instead of the system's. It turns `tls` on.",
);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// For one statement, which may wait for locks, and for the next row of a snapshot.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(120);

/// Where a database is, and how to log in.
struct Server {
    scheme: String,
    host: String,
    port: Option<u16>,
    user: String,
    password: Option<String>,
    database: String,
    /// The trusted authorities, if TLS is on.
    tls: Option<Vec<CertificateDer<'static>>>,
}

impl Server {
    fn new(settings: &Settings) -> Result<Self> {
        let malformed = || Error::setting("url", "write it as scheme://user@host:port/database, without parameters");
        let url = Url::parse(settings.text("url")).map_err(|_| malformed())?;
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let (user, database) = (decode(url.username()), decode(url.path().trim_start_matches('/')));
        let host = match url.host().ok_or_else(malformed)? {
            Host::Ipv6(address) => address.to_string(),
            host => host.to_string(),
        };
        if user.is_empty() || database.is_empty() || url.query().is_some() {
            return Err(malformed());
        }

        let is_local = host == "localhost" || host.parse().is_ok_and(|address: std::net::IpAddr| address.is_loopback());
        let authorities = settings.optional("tls.ca");
        let tls = match (settings.optional("tls"), authorities) {
            (Some("false"), Some(_)) => return Err(Error::setting("tls.ca", "it has no effect while `tls` is false")),
            (Some("false"), None) => None,
            (None, None) if is_local => None,
            (_, None) => Some(rustls_native_certs::load_native_certs().certs),
            (_, Some(pem)) => {
                let found = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
                let found = found.ok().filter(|found| !found.is_empty());
                Some(found.ok_or_else(|| Error::setting("tls.ca", "it holds no certificate in PEM"))?)
            }
        };
        let password = settings.optional("password").map(str::to_owned);
        Ok(Self { scheme: url.scheme().to_owned(), host, port: url.port(), user, password, database, tls })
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
