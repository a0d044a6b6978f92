//! MySQL 8.4 and newer. This module owns connections and the meaning of the server's errors.
//!
//! Invariant: every session is in UTC and strict, whatever the server's defaults are.

mod binlog;
mod gtid;
mod sink;
mod source;
mod types;

use mysql_async::{Conn, DriverError, OptsBuilder, SslOpts, prelude::*};

pub(super) use self::sink::MySqlDatabase;
pub(crate) use self::source::MySqlSource;
use super::{CONNECT_TIMEOUT, STATEMENT_TIMEOUT, Server, sink::STATEMENTS_MAX, within};
use crate::{Error, Result};

const SESSION: &str = "SET NAMES utf8mb4, time_zone = '+00:00', sql_mode = 'STRICT_ALL_TABLES,NO_AUTO_VALUE_ON_ZERO', \
                       autocommit = 1, max_execution_time = 0, sql_select_limit = DEFAULT";

async fn connect(server: &Server) -> Result<Conn> {
    if server.scheme != "mysql" {
        return Err(Error::setting("url", "it must begin with mysql://"));
    }
    let tls = server.tls.as_ref().map(|authorities| {
        crate::tls_provider();
        let authorities = authorities.iter().map(|certificate| certificate.to_vec().into()).collect();
        SslOpts::default().with_disable_built_in_roots(true).with_root_certs(authorities)
    });
    let port = server.port.unwrap_or(3306);
    let options = OptsBuilder::default()
        .ip_or_hostname(&server.host)
        .tcp_port(port)
        .prefer_socket(false)
        .ssl_opts(tls)
        .user(Some(&server.user))
        .pass(server.password.as_ref())
        .db_name(Some(&server.database))
        .client_found_rows(true)
        .stmt_cache_size(STATEMENTS_MAX)
        // An event of the log can be larger than the server's own limit for statements.
        .max_allowed_packet(Some(1 << 30))
        .init(vec![SESSION]);
    let connected = within(CONNECT_TIMEOUT, "a connection to MySQL", async {
        Conn::new(options).await.map_err(|error| match error {
            mysql_async::Error::Io(error) if error.to_string().contains("certificate") => {
                Error::setting("tls.ca", error)
            }
            mysql_async::Error::Io(error) => {
                Error::retriable(format!("cannot reach MySQL at {}:{port}: {error}", server.host))
            }
            error => error.into(),
        })
    });
    connected.await
}

/// Runs a query with a timeout.
async fn query<T: FromRow + Send + 'static>(connection: &mut Conn, sql: &str) -> Result<Vec<T>> {
    let rows: Vec<mysql_async::Row> = within(STATEMENT_TIMEOUT, "MySQL", connection.query(sql)).await?;
    let unexpected = |_| Error::fatal(format!("MySQL gave an unexpected result for `{sql}`"));
    rows.into_iter().map(|row| T::from_row_opt(row).map_err(unexpected)).collect()
}

/// A column as `information_schema` describes it.
struct Described {
    name: String,
    /// Such as `int`.
    data_type: String,
    /// Such as `int unsigned` or `bit(3)`.
    column_type: String,
    /// Digits after the point of a time.
    digits: u8,
    charset: Option<String>,
    is_key: bool,
    is_generated: bool,
}

/// The engine and the columns of a table, which has none if it does not exist. The default schema is the connection's.
async fn describe(connection: &mut Conn, schema: Option<&str>, table: &str) -> Result<(String, Vec<Described>)> {
    let sql = "SELECT engine, column_name, data_type, column_type, coalesce(datetime_precision, 0), character_set_name,
                      column_key = 'PRI', generation_expression <> ''
               FROM information_schema.columns JOIN information_schema.tables USING (table_schema, table_name)
               WHERE table_schema = coalesce(?, database()) AND table_name = ? AND engine IS NOT NULL
               ORDER BY ordinal_position";
    let mut found = String::new();
    let column = |(engine, name, data_type, column_type, digits, charset, is_key, is_generated)| {
        found = engine;
        Described { name, data_type, column_type, digits, charset, is_key, is_generated }
    };
    let columns = within(STATEMENT_TIMEOUT, "MySQL", connection.exec_map(sql, (schema, table), column)).await?;
    Ok((found, columns))
}

impl From<mysql_async::Error> for Error {
    fn from(error: mysql_async::Error) -> Self {
        let error = match error {
            mysql_async::Error::Server(error) => error,
            mysql_async::Error::Driver(DriverError::NoClientSslFlagFromServer) => {
                return Self::setting("tls", "the server has no TLS: turn it on there, or set this to false");
            }
            error => return Self::retriable(format!("MySQL: {error}")),
        };
        let message = format!("MySQL: {} ({})", error.message, error.code);
        match error.code {
            1045 => Self::setting("password", message),
            1044 | 1049 => Self::setting("url", message),
            // Connections, a full disk, a shutdown, locks, a read-only server, a killed or idle session.
            1040 | 1203 | 1021 | 1114 | 1053 | 1205 | 1213 | 1290 | 1836 | 1317 | 4031 => Self::retriable(message),
            _ if error.state.starts_with("08") => Self::retriable(message),
            _ => Self::fatal(message),
        }
    }
}
