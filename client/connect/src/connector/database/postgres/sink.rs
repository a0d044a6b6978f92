//! The PostgreSQL side of `sql-sink`: its dialect, its catalog, and parameters that the server parses from text.

use std::collections::BTreeMap;

use bytes::BytesMut;
use tokio_postgres::{
    Statement,
    types::{Format, IsNull, ToSql, Type, to_sql_checked},
};

use super::Connection;
use crate::{
    Result,
    connector::database::{
        Server,
        sink::{Column, ColumnKind, Database, Failure, POSITIONS, Parameter, STATEMENTS_MAX},
    },
};

pub(in crate::connector::database) struct PostgresDatabase {
    connection: Connection,
    statements: BTreeMap<String, Statement>,
}

impl PostgresDatabase {
    pub(in crate::connector::database) async fn open(server: &Server) -> Result<Self> {
        let connection = Connection::open(server).await?;
        // A paused task must not keep its locks, and a commit must be durable before offsets are committed.
        let sql = "SELECT set_config('idle_in_transaction_session_timeout', '30s', false), CASE
                   WHEN current_setting('synchronous_commit') = 'off' THEN set_config('synchronous_commit', 'on', false) END";
        connection.query(sql, &[]).await?;
        Ok(Self { connection, statements: BTreeMap::new() })
    }

    async fn prepare(&mut self, sql: &str) -> Result<Statement, Failure> {
        if let Some(statement) = self.statements.get(sql) {
            return Ok(statement.clone());
        }
        if self.statements.len() >= STATEMENTS_MAX {
            self.statements.clear();
        }
        let statement = self.connection.client.prepare(sql).await?;
        self.statements.insert(sql.to_owned(), statement.clone());
        Ok(statement)
    }
}

impl Database for PostgresDatabase {
    const QUOTE: char = '"';
    const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";
    const COMMIT: &str = "COMMIT";
    const ROLLBACK: &str = "ROLLBACK";
    const BEFORE_VALUES: &str = "OVERRIDING SYSTEM VALUE";
    const TABLE_OPTIONS: &str = "";

    fn placeholder(number: usize, _kind: ColumnKind) -> String {
        format!("${number}")
    }

    fn on_conflict(_table: &str, key: &[String], others: &[String]) -> String {
        let assignments: Vec<String> = others.iter().map(|name| format!("{name} = excluded.{name}")).collect();
        let action =
            if others.is_empty() { "NOTHING".to_owned() } else { format!("UPDATE SET {}", assignments.join(", ")) };
        format!("ON CONFLICT ({}) DO {action}", key.join(", "))
    }

    async fn columns(&mut self, table: &str) -> Result<Vec<Column>> {
        // A prepared statement keeps the types that its parameters had.
        self.statements.clear();
        let sql = "SELECT attname, coalesce(nullif(typbasetype, 0), atttypid), attgenerated <> '',
                          EXISTS (SELECT FROM pg_constraint WHERE conrelid = attrelid AND contype = 'p' AND attnum = ANY (conkey))
                   FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
                   WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped ORDER BY attnum";
        let name = table.splitn(2, '.').map(|part| super::super::quoted(part, '"')).collect::<Vec<_>>().join(".");
        let rows = self.connection.query(sql, &[&name]).await?;
        let kind = |oid| match Type::from_oid(oid).unwrap_or(Type::TEXT) {
            Type::BOOL | Type::INT2 | Type::INT4 | Type::INT8 => ColumnKind::Integer,
            Type::NUMERIC => ColumnKind::Decimal,
            Type::BYTEA => ColumnKind::Bytes,
            Type::DATE => ColumnKind::Date,
            Type::TIME | Type::TIMETZ | Type::INTERVAL => ColumnKind::Time,
            Type::TIMESTAMP | Type::TIMESTAMPTZ => ColumnKind::Timestamp,
            _ => ColumnKind::Other,
        };
        let columns = rows.iter().map(|row| Column {
            name: row.get(0),
            kind: kind(row.get(1)),
            is_generated: row.get(2),
            is_key: row.get(3),
        });
        Ok(columns.collect())
    }

    async fn run(&mut self, sql: &str) -> Result<(), Failure> {
        Ok(self.connection.client.batch_execute(sql).await?)
    }

    async fn execute(&mut self, sql: &str, parameters: Vec<Parameter>) -> Result<u64, Failure> {
        let statement = self.prepare(sql).await?;
        Ok(self.connection.client.execute_raw(&statement, parameters).await?)
    }

    async fn lock_position(&mut self, key: Vec<Parameter>) -> Result<i64, Failure> {
        let sql = format!(
            "INSERT INTO {POSITIONS} AS p VALUES ($1, $2, $3, 0) ON CONFLICT (connector, topic, partition_index) \
             DO UPDATE SET next_offset = p.next_offset RETURNING next_offset"
        );
        let statement = self.prepare(&sql).await?;
        let key: Vec<&(dyn ToSql + Sync)> = key.iter().map(|part| part as _).collect();
        Ok(self.connection.client.query_one(&statement, &key).await?.try_get(0)?)
    }
}

impl From<tokio_postgres::Error> for Failure {
    fn from(error: tokio_postgres::Error) -> Self {
        // One row twice in a statement, bad data, constraints, check options, too large a row, a trigger's exception.
        let is_about_data = |code: &str| ["21", "22", "23", "44", "54000", "P0001"].iter().any(|c| code.starts_with(c));
        match error.as_db_error() {
            Some(refusal) if is_about_data(refusal.code().code()) => Self::Refused(refusal.message().to_owned()),
            _ => Self::Other(error.into()),
        }
    }
}

impl ToSql for Parameter {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn std::error::Error + Sync + Send>> {
        match self {
            Self::Null => return Ok(IsNull::Yes),
            Self::Integer(number) => out.extend_from_slice(number.to_string().as_bytes()),
            Self::Text(text) => out.extend_from_slice(text.as_bytes()),
            Self::Bytes(bytes) => out.extend_from_slice(bytes),
        }
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn encode_format(&self, _: &Type) -> Format {
        if let Self::Bytes(_) = self { Format::Binary } else { Format::Text }
    }

    to_sql_checked!();
}
