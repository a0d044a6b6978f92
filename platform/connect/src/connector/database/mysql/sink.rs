//! The MySQL side of `sql-sink`: its dialect, its catalog, and which of its errors are about a row.

use mysql_async::{Conn, Value as Sql, prelude::*};

use super::{connect, describe, types::Kind};
use crate::{
    Error, Result,
    connector::database::{
        Server, quoted,
        sink::{Cascade, Column, ColumnKind, ColumnType, Database, Described, Failure, Limit, POSITIONS, Parameter},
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
    /// Keys are equal only if their characters are.
    const TABLE_OPTIONS: &str = " ENGINE = InnoDB COLLATE = utf8mb4_0900_bin";
    const IGNORE_FOREIGN_KEYS: &str = "SET foreign_key_checks = 0";

    fn placeholder(_number: usize, kind: &ColumnKind) -> String {
        // mysql_async declares all bytes as text.
        if *kind == ColumnKind::Bytes { "CAST(? AS BINARY)" } else { "?" }.to_owned()
    }

    fn on_conflict(table: &str, key: &[&Column], others: &[&Column]) -> String {
        // The clause also applies to a conflict in another unique index, and would overwrite that other row. Its key
        // differs, and a subquery with two rows is a way to raise an error for that.
        let guards = key.iter().map(|column| {
            let name = quoted(&column.name, '`');
            let [old, new] = [table, "kauri_new"]
                .map(|of| if column.folds { format!("CAST({of}.{name} AS BINARY)") } else { format!("{of}.{name}") });
            format!("{name} = IF(IF({old} = {new}, 1, (SELECT 1 UNION SELECT 2)), kauri_new.{name}, NULL)")
        });
        let assignments = others.iter().map(|column| format!("{0} = kauri_new.{0}", quoted(&column.name, '`')));
        format!("AS kauri_new ON DUPLICATE KEY UPDATE {}", Vec::from_iter(guards.chain(assignments)).join(", "))
    }

    fn one_row(_from: &str, condition: &str) -> String {
        format!("{condition} LIMIT 1")
    }

    fn type_name(kind: &ColumnType, is_key: bool) -> String {
        let name = match kind {
            ColumnType::Boolean => "boolean",
            ColumnType::SmallInt => "smallint",
            ColumnType::Integer => "int",
            ColumnType::BigInt | ColumnType::Interval => "bigint",
            ColumnType::Real => "float",
            ColumnType::Double => "double",
            ColumnType::Decimal(precision, scale) => {
                let scale = scale.unwrap_or(30).clamp(0, 30);
                return format!("decimal({}, {scale})", precision.unwrap_or(65).clamp(scale.max(1), 65));
            }
            ColumnType::Text if is_key => "varchar(255)",
            ColumnType::Text => "longtext",
            ColumnType::Uuid | ColumnType::ZonedTime => "varchar(36)",
            ColumnType::Json | ColumnType::Array(_) => "json",
            ColumnType::Bytes if is_key => "varbinary(255)",
            ColumnType::Bytes => "longblob",
            ColumnType::Bits => "bit(64)",
            ColumnType::Date => "date",
            ColumnType::Time => "time(6)",
            ColumnType::Timestamp | ColumnType::ZonedTimestamp => "datetime(6)",
        };
        name.to_owned()
    }

    fn retype(column: &Column, type_name: &str) -> Option<String> {
        column.is_plain.then(|| format!("MODIFY {} {type_name}", quoted(&column.name, '`')))
    }

    async fn describe(&mut self, name: &str) -> Result<Described> {
        let (schema, table) = name.split_once('.').map_or((None, name), |(schema, table)| (Some(schema), table));
        let (engine, columns) = describe(&mut self.0, schema, table).await?;
        if !columns.is_empty() && engine != "InnoDB" {
            return Err(Error::fatal(format!("{name} has no transactions: run `ALTER TABLE {name} ENGINE = InnoDB`")));
        }
        let column = |column: super::Described| {
            let (kind, limit) = match Kind::described(&column) {
                Kind::Integer { bytes: bytes @ ..8, is_unsigned: false } => {
                    (ColumnKind::Integer, Limit::Bits(u32::from(bytes) * 8))
                }
                Kind::Integer { .. } | Kind::Bits(_) | Kind::Year => (ColumnKind::Integer, Limit::Bits(64)),
                Kind::Decimal((precision, scale)) => (ColumnKind::Decimal, Limit::Digits(Some((precision, scale)))),
                Kind::Date => (ColumnKind::Date, Limit::Date),
                Kind::Time => (ColumnKind::Time, Limit::Fraction(column.digits.into())),
                Kind::DateTime(digits) => (ColumnKind::Timestamp, Limit::Fraction(digits.into())),
                Kind::Timestamp(digits) => (ColumnKind::UnixTime, Limit::Fraction(digits.into())),
                Kind::Bytes { .. } => (ColumnKind::Bytes, Limit::None),
                Kind::Float32 => (ColumnKind::Other, Limit::Float32),
                Kind::Float64 => (ColumnKind::Other, Limit::Float64),
                Kind::Json => (ColumnKind::Other, Limit::BinaryJson),
                Kind::Text(_) if column.data_type == "varchar" => {
                    let length = column.column_type.trim_matches(|c: char| !c.is_ascii_digit()).parse();
                    (ColumnKind::Other, length.map_or(Limit::None, Limit::Length))
                }
                Kind::Text(_) | Kind::Enum(_) | Kind::Set(_) => (ColumnKind::Other, Limit::None),
            };
            let name = quoted(&column.name, '`');
            let folds = matches!(Kind::described(&column), Kind::Text(_));
            let mut equals = vec![match &*column.data_type {
                cast @ ("float" | "json") => [format!("{name} = CAST("), format!(" AS {cast})")],
                _ => [format!("{name} = "), String::new()],
            }];
            let trim = if column.data_type == "char" { "RTRIM" } else { "" };
            equals.extend(folds.then(|| {
                [format!("CAST(CONVERT({name} USING utf8mb4) AS BINARY) = CAST({trim}("), ") AS BINARY)".to_owned()]
            }));
            let is_plain = !column.has_extras && (column.is_key || column.is_nullable);
            Column {
                name: column.name,
                is_key: column.is_key,
                is_generated: column.is_generated,
                kind,
                limit,
                folds,
                is_plain,
                equals,
            }
        };
        let sql = "SELECT k.constraint_schema, k.table_name, k.constraint_name, column_name, referenced_column_name,
                          (k.table_schema, k.table_name) = (referenced_table_schema, k.referenced_table_name)
                   FROM information_schema.key_column_usage k JOIN information_schema.referential_constraints r USING (constraint_schema, constraint_name)
                   WHERE referenced_table_schema = coalesce(?, database()) AND k.referenced_table_name = ? AND delete_rule IN ('CASCADE', 'SET NULL')
                   ORDER BY 1, 2, 3";
        let parts: Vec<(String, String, String, String, String, bool)> =
            self.0.exec_map(sql, (schema, table), |part| part).await?;
        let cascades = parts.chunk_by(|a, b| (&a.0, &a.1, &a.2) == (&b.0, &b.1, &b.2)).map(|key| {
            let equations = Vec::from_iter(
                key.iter().map(|part| format!("c.{} = kauri_old.{}", quoted(&part.3, '`'), quoted(&part.4, '`'))),
            );
            Cascade {
                is_own: key[0].5,
                condition: format!(
                    "EXISTS (SELECT 1 FROM {}.{} c WHERE {})",
                    quoted(&key[0].0, '`'),
                    quoted(&key[0].1, '`'),
                    equations.join(" AND ")
                ),
            }
        });
        Ok(Described {
            columns: columns.into_iter().map(column).collect(),
            has_heirs: false,
            cascades: cascades.collect(),
        })
    }

    async fn probe(&mut self, sql: &str) -> Result<(), Failure> {
        Ok(self.0.prep(sql).await.map(drop)?)
    }

    async fn run(&mut self, sql: &str) -> Result<(), Failure> {
        Ok(self.0.query_drop(sql).await?)
    }

    async fn execute(&mut self, sql: &str, parameters: Vec<Parameter>) -> Result<u64, Failure> {
        self.0.exec_drop(sql, parameters).await?;
        Ok(self.0.affected_rows())
    }

    async fn query(&mut self, sql: &str, parameters: Vec<Parameter>) -> Result<Vec<Vec<String>>, Failure> {
        let texts = |row: mysql_async::Row| {
            (0..row.len()).map(|at| row.get_opt(at).and_then(Result::ok).unwrap_or_default()).collect()
        };
        Ok(self.0.exec_map(sql, parameters, texts).await?)
    }

    async fn lock_position(&mut self, key: Vec<Parameter>) -> Result<i64, Failure> {
        let lock = format!(
            "INSERT INTO {POSITIONS} (connector, topic, partition_index, next_offset) VALUES (?, ?, ?, 0) \
                     ON DUPLICATE KEY UPDATE next_offset = next_offset"
        );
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
                Self::Duplicate("a row with another key has the same value in a unique index".to_owned())
            }
            mysql_async::Error::Server(error) if error.code == 1062 => Self::Duplicate(error.message),
            mysql_async::Error::Server(error) if matches!(error.code, 1216 | 1217 | 1451 | 1452) => {
                Self::Reference(error.message)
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
