//! The MySQL side of `sql-sink`: its dialect, its catalog, and which of its errors are about a row.

use mysql_async::{Conn, Value as Sql, prelude::*};

use super::{connect, describe};
use crate::{
    Error, Result,
    connector::database::{
        Server,
        sink::{Column, ColumnKind, Database, Failure, POSITIONS, Parameter},
    },
};

pub(in crate::connector::database) struct MySqlDatabase(Conn);

impl MySqlDatabase {
    pub(in crate::connector::database) async fn open(server: &Server) -> Result<Self> {
        connect(server).await.map(Self)
    }
}

impl Database for MySqlDatabase {
    const QUOTE: char = '`';
    /// A paused task must not keep its locks. Gap locks would make the tasks of different partitions deadlock.
    const BEGIN: &str = "SET wait_timeout = 30; SET TRANSACTION ISOLATION LEVEL READ COMMITTED; BEGIN";
    const COMMIT: &str = "COMMIT; SET wait_timeout = DEFAULT";
    const ROLLBACK: &str = "ROLLBACK; SET wait_timeout = DEFAULT";
    const BEFORE_VALUES: &str = "";
    const TABLE_OPTIONS: &str = " ENGINE = InnoDB COLLATE = utf8mb4_bin";

    fn placeholder(_number: usize, kind: ColumnKind) -> String {
        // mysql_async declares all bytes as text.
        if kind == ColumnKind::Bytes { "CAST(? AS BINARY)" } else { "?" }.to_owned()
    }

    fn on_conflict(table: &str, key: &[String], others: &[String]) -> String {
        // The clause also applies to a conflict in another unique index, and would overwrite that other row. Its key
        // differs, and a subquery with two rows is a way to raise an error for that.
        let guards = key.iter().map(|name| {
            let is_same = format!("IF({table}.{name} = kauri_new.{name}, 1, (SELECT 1 UNION SELECT 2))");
            format!("{name} = IF({is_same}, kauri_new.{name}, NULL)")
        });
        let assignments: Vec<String> =
            guards.chain(others.iter().map(|name| format!("{name} = kauri_new.{name}"))).collect();
        format!("AS kauri_new ON DUPLICATE KEY UPDATE {}", assignments.join(", "))
    }

    async fn columns(&mut self, name: &str) -> Result<Vec<Column>> {
        let (schema, table) = name.split_once('.').map_or((None, name), |(schema, table)| (Some(schema), table));
        let (engine, columns) = describe(&mut self.0, schema, table).await?;
        if !columns.is_empty() && engine != "InnoDB" {
            return Err(Error::fatal(format!("{name} has no transactions: run `ALTER TABLE {name} ENGINE = InnoDB`")));
        }
        let columns = columns.into_iter().map(|column| Column {
            kind: match column.data_type.as_str() {
                "tinyint" | "smallint" | "mediumint" | "int" | "bigint" | "bit" | "year" => ColumnKind::Integer,
                "decimal" => ColumnKind::Decimal,
                "date" => ColumnKind::Date,
                "time" => ColumnKind::Time,
                "datetime" | "timestamp" => ColumnKind::Timestamp,
                "float" | "double" | "json" => ColumnKind::Other,
                _ if column.charset.is_some() => ColumnKind::Other,
                _ => ColumnKind::Bytes,
            },
            name: column.name,
            is_key: column.is_key,
            is_generated: column.is_generated,
        });
        Ok(columns.collect())
    }

    async fn run(&mut self, sql: &str) -> Result<(), Failure> {
        Ok(self.0.query_drop(sql).await?)
    }

    async fn execute(&mut self, sql: &str, parameters: Vec<Parameter>) -> Result<u64, Failure> {
        self.0.exec_drop(sql, parameters).await?;
        Ok(self.0.affected_rows())
    }

    async fn lock_position(&mut self, key: Vec<Parameter>) -> Result<i64, Failure> {
        let lock =
            format!("INSERT INTO {POSITIONS} VALUES (?, ?, ?, 0) ON DUPLICATE KEY UPDATE next_offset = next_offset");
        self.0.exec_drop(lock, key.clone()).await?;
        let read =
            format!("SELECT next_offset FROM {POSITIONS} WHERE connector = ? AND topic = ? AND partition_index = ?");
        let offset = self.0.exec_first(read, key).await?;
        offset.ok_or_else(|| Failure::Other(Error::fatal(format!("{POSITIONS} does not keep what is inserted"))))
    }
}

impl From<mysql_async::Error> for Failure {
    fn from(error: mysql_async::Error) -> Self {
        // Bad data, constraints and a trigger's signal. Under other states: truncation, a missing default, a wrong
        // number or character, a check, too large a row, too deep JSON, and a conversion that is impossible.
        let is_about_data = |error: &mysql_async::ServerError| {
            ["22", "23", "45"].iter().any(|class| error.state.starts_with(class))
                || matches!(error.code, 1265 | 1364 | 1366 | 1300 | 3819 | 1118 | 3157 | 3854 | 3988)
        };
        match error {
            mysql_async::Error::Server(error) if error.code == 1242 => {
                Self::Refused("a row with another key has the same value in a unique index".to_owned())
            }
            mysql_async::Error::Server(error) if is_about_data(&error) => Self::Refused(error.message),
            error => Self::Other(error.into()),
        }
    }
}

impl From<Parameter> for Sql {
    fn from(parameter: Parameter) -> Self {
        match parameter {
            Parameter::Null => Self::NULL,
            Parameter::Integer(number) => Self::Int(number),
            Parameter::Text(text) => Self::Bytes(text.into_bytes()),
            Parameter::Bytes(bytes) => Self::Bytes(bytes.into()),
        }
    }
}
