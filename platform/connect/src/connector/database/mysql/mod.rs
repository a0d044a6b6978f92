//! MySQL 8.4 and newer. This module owns connections and the meaning of the server's errors.
//!
//! Invariant: every session is in UTC and strict, whatever the server's defaults are.

mod binlog;
mod cascades;
mod gtid;
mod rows;
mod sink;
mod source;
mod statement;
mod types;
mod unlogged;

use mysql_async::{Conn, DriverError, OptsBuilder, SslOpts, prelude::*};

pub(crate) use self::source::MySqlLog;
pub(super) use self::{rows::MySqlRows, sink::MySqlDatabase};
use super::{CONNECT_TIMEOUT, STATEMENT_TIMEOUT, Server, sink::STATEMENTS_MAX, within};
use crate::{Error, Result};

const SESSION: &str = "SET NAMES utf8mb4, time_zone = '+00:00', sql_mode = 'STRICT_ALL_TABLES,NO_AUTO_VALUE_ON_ZERO', \
                       autocommit = 1, max_execution_time = 0, sql_select_limit = DEFAULT";

async fn connect(server: &Server) -> Result<Conn> {
    if server.scheme != "mysql" {
        return Err(Error::setting("url", "it must begin with mysql://"));
    }
    let tls = server.tls.as_ref().map(|tls| {
        crate::tls_provider();
        let authorities = tls.authorities.iter().flatten().map(|certificate| certificate.to_vec().into()).collect();
        // It needs some root even to accept any certificate.
        let options =
            SslOpts::default().with_disable_built_in_roots(tls.authorities.is_some()).with_root_certs(authorities);
        options.with_danger_accept_invalid_certs(tls.authorities.is_none())
    });
    let port = server.port.unwrap_or(3306);
    let options = OptsBuilder::default()
        .ip_or_hostname(&server.host)
        .tcp_port(port)
        .prefer_socket(false)
        .ssl_opts(tls.clone())
        .user(Some(&server.user))
        .pass(server.password.as_ref())
        .db_name(Some(&server.database).filter(|name| !name.is_empty()))
        .client_found_rows(true)
        .stmt_cache_size(STATEMENTS_MAX)
        // An event of the log can be larger than the server's own limit for statements.
        .max_allowed_packet(Some(1 << 30))
        .init(vec![SESSION]);
    let connected = within(CONNECT_TIMEOUT, "a connection to MySQL", async {
        let connected = match Conn::new(options.clone()).await {
            Err(mysql_async::Error::Driver(DriverError::NoClientSslFlagFromServer))
                if server.tls.as_ref().is_some_and(|it| it.is_optional) =>
            {
                Conn::new(options.ssl_opts(None)).await
            }
            // mysql_async's own way to skip the name looks for words that rustls no longer writes.
            Err(error) if server.tls.as_ref().is_some_and(|it| !it.verifies_name) => {
                match certified_name(&error.to_string()) {
                    Some(name) => {
                        Conn::new(options.ssl_opts(tls.map(|it| it.with_danger_tls_hostname_override(Some(name)))))
                            .await
                    }
                    None => Err(error),
                }
            }
            connected => connected,
        };
        connected.map_err(|error| match error {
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

/// The first name in rustls's error for a certificate that is only valid for others.
fn certified_name(error: &str) -> Option<String> {
    let (_, names) = error.split_once("only valid for ")?;
    Some(names.split(['(', ')']).nth(1)?.trim_matches('"').replace('*', "any"))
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
    /// Its place in the primary key. A unique key that stands in for one has none.
    key_position: Option<u32>,
    is_generated: bool,
    is_nullable: bool,
    /// It has a default, a comment, `AUTO_INCREMENT` or the like.
    has_extras: bool,
}

/// The engine and the columns of a table, which has none if it does not exist. The default schema is the connection's.
async fn describe(connection: &mut Conn, schema: Option<&str>, table: &str) -> Result<(String, Vec<Described>)> {
    let sql = "SELECT engine, column_name, data_type, column_type, coalesce(datetime_precision, 0), character_set_name,
                      column_key = 'PRI', generation_expression <> '', is_nullable = 'YES',
                      column_default IS NOT NULL OR extra <> '' OR column_comment <> '',
                      (SELECT seq_in_index FROM information_schema.statistics s WHERE s.table_schema = coalesce(?, database())
                       AND s.table_name = ? AND s.column_name = c.column_name AND index_name = 'PRIMARY')
               FROM information_schema.columns c JOIN information_schema.tables USING (table_schema, table_name)
               WHERE table_schema = coalesce(?, database()) AND table_name = ? AND engine IS NOT NULL
               ORDER BY ordinal_position";
    let mut found = String::new();
    let column = |(
        engine,
        name,
        data_type,
        column_type,
        digits,
        charset,
        is_key,
        is_generated,
        is_nullable,
        has_extras,
        key_position,
    )| {
        found = engine;
        Described {
            name,
            data_type,
            column_type,
            digits,
            charset,
            is_key,
            key_position,
            is_generated,
            is_nullable,
            has_extras,
        }
    };
    let columns =
        within(STATEMENT_TIMEOUT, "MySQL", connection.exec_map(sql, (schema, table, schema, table), column)).await?;
    Ok((found, columns))
}

impl From<mysql_async::Error> for Error {
    fn from(error: mysql_async::Error) -> Self {
        let error = match error {
            mysql_async::Error::Server(error) => error,
            mysql_async::Error::Driver(DriverError::NoClientSslFlagFromServer) => {
                return Self::setting("sslmode", "the server has no TLS: turn it on there, or set this to `disable`");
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
