//! The PostgreSQL side of `sql-sink`: its dialect, its catalog, and parameters that the server parses from text.

use std::collections::BTreeMap;

use bytes::BytesMut;
use tokio_postgres::{
    Statement,
    types::{Format, IsNull, ToSql, Type, to_sql_checked},
};

use super::Connection;
use crate::{
    Error, Result,
    connector::database::{
        Server, quoted,
        sink::{
            Cascade, Column, ColumnKind, ColumnType, Database, Described, Failure, Limit, POSITIONS, Parameter,
            STATEMENTS_MAX,
        },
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
    const IGNORE_FOREIGN_KEYS: &str = "SET session_replication_role = replica";

    fn placeholder(number: usize, _kind: &ColumnKind) -> String {
        format!("${number}")
    }

    fn on_conflict(table: &str, key: &[&Column], others: &[&Column]) -> String {
        let names = |columns: &[&Column]| Vec::from_iter(columns.iter().map(|column| quoted(&column.name, '"')));
        let folding = Vec::from_iter(key.iter().copied().filter(|column| column.folds));
        let assignments = Vec::from_iter(
            names(&[others, &folding].concat()).into_iter().map(|name| format!("{name} = excluded.{name}")),
        );
        let same = String::from_iter(
            names(&folding)
                .iter()
                .map(|name| format!(" AND {table}.{name}::text COLLATE \"C\" = excluded.{name}::text")),
        );
        let action = if assignments.is_empty() {
            "NOTHING".to_owned()
        } else {
            format!("UPDATE SET {} WHERE true{same}", assignments.join(", "))
        };
        format!("ON CONFLICT ({}) DO {action}", names(key).join(", "))
    }

    fn one_row(from: &str, condition: &str) -> String {
        format!("(tableoid, ctid) = (SELECT tableoid, ctid FROM {from} WHERE {condition} LIMIT 1)")
    }

    fn type_name(kind: &ColumnType, is_key: bool) -> String {
        let name = match kind {
            ColumnType::Boolean => "boolean",
            ColumnType::SmallInt => "smallint",
            ColumnType::Integer => "integer",
            ColumnType::BigInt | ColumnType::Bits => "bigint",
            ColumnType::Real => "real",
            ColumnType::Double => "double precision",
            ColumnType::Decimal(Some(precision @ 1..=1000), Some(scale)) => {
                return format!("numeric({precision}, {scale})");
            }
            ColumnType::Decimal(..) => "numeric",
            ColumnType::Text => "text",
            ColumnType::Uuid => "uuid",
            ColumnType::Json if is_key => "jsonb",
            // It keeps the text as it is.
            ColumnType::Json => "json",
            ColumnType::Bytes => "bytea",
            ColumnType::Date => "date",
            ColumnType::Time => "time",
            ColumnType::ZonedTime => "timetz",
            ColumnType::Interval => "interval",
            ColumnType::Timestamp => "timestamp",
            ColumnType::ZonedTimestamp => "timestamptz",
            // An array keeps its type, so a scale would reject items once the source's has grown.
            ColumnType::Array(items) if matches!(**items, ColumnType::Decimal(..)) => "numeric[]",
            ColumnType::Array(items) => return Self::type_name(items, is_key) + "[]",
        };
        name.to_owned()
    }

    fn retype(column: &Column, type_name: &str) -> Option<String> {
        column.is_plain.then(|| format!("ALTER COLUMN {} TYPE {type_name}", quoted(&column.name, '"')))
    }

    async fn describe(&mut self, table: &str) -> Result<Described> {
        if table.splitn(2, '.').any(|part| part.len() > 63) {
            let advice = "choose a shorter name here, or with RegexRouter";
            return Err(Error::setting("table", format!("PostgreSQL would cut {table} to 63 bytes: {advice}")));
        }
        // A prepared statement keeps the types that its parameters had.
        self.statements.clear();
        // It follows domains to their base types, and arrays to their items.
        let sql = "WITH RECURSIVE base (number, id, modifier, is_array) AS (
                       SELECT attnum, atttypid, atttypmod, false FROM pg_attribute WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped
                       UNION ALL SELECT number, CASE WHEN typtype = 'd' THEN typbasetype ELSE typelem END, greatest(typtypmod, modifier), is_array OR typtype <> 'd'
                       FROM base JOIN pg_type t ON t.oid = id WHERE typtype = 'd' OR typcategory = 'A' AND typelem <> 0)
                   SELECT attname, id, modifier, is_array, attgenerated <> '', format_type(atttypid, atttypmod), id = atttypid,
                          EXISTS (SELECT FROM pg_constraint WHERE conrelid = attrelid AND contype = 'p' AND attnum = ANY (conkey)) AS is_key,
                          typname = 'citext' OR EXISTS (SELECT FROM pg_collation WHERE oid = attcollation AND NOT collisdeterministic) AS folds,
                          (SELECT relkind = 'r' AND relhassubclass FROM pg_class WHERE oid = attrelid) AS has_heirs
                   FROM base JOIN pg_type t ON t.oid = id JOIN pg_attribute ON attrelid = to_regclass($1) AND attnum = number
                   WHERE NOT (typtype = 'd' OR typcategory = 'A' AND typelem <> 0) ORDER BY number";
        let name = Vec::from_iter(table.splitn(2, '.').map(|part| quoted(part, '"'))).join(".");
        let rows = self.connection.query(sql, &[&name]).await?;
        let column = |row: &tokio_postgres::Row| {
            let (kind, limit) = kind_of(row.get(1), row.get(2));
            let kind = if row.get(3) { ColumnKind::Array(kind.into()) } else { kind };
            let name = quoted(row.get(0), '"');
            let is_key = row.get::<_, bool>("is_key");
            let folds = row.get::<_, bool>("folds");
            // Some types have no `=`, and some a loose one.
            let as_text =
                [format!("{name}::text COLLATE \"C\" = CAST("), format!(" AS {})::text", row.get::<_, &str>(5))];
            let is_exact = !folds && (is_key || kind == ColumnKind::Integer);
            let equals =
                [(is_key || is_exact).then(|| [format!("{name} = "), String::new()]), (!is_exact).then_some(as_text)];
            Column {
                name: row.get(0),
                limit,
                is_generated: row.get(4),
                is_plain: row.get(6),
                equals: equals.into_iter().flatten().collect(),
                kind,
                is_key,
                folds,
            }
        };
        let sql = "SELECT conrelid = confrelid, format('EXISTS (SELECT FROM %s c WHERE %s)', conrelid::regclass,
                          (SELECT string_agg(format('c.%I = kauri_old.%I', c.attname, p.attname), ' AND ') FROM unnest(conkey, confkey) k (child, parent)
                           JOIN pg_attribute c ON (c.attrelid, c.attnum) = (conrelid, child) JOIN pg_attribute p ON (p.attrelid, p.attnum) = (confrelid, parent)))
                   FROM pg_constraint WHERE confrelid = to_regclass($1) AND confdeltype IN ('c', 'n', 'd') AND conparentid = 0";
        Ok(Described {
            columns: rows.iter().map(column).collect(),
            has_heirs: rows.first().is_some_and(|row| row.get("has_heirs")),
            cascades: self
                .connection
                .query(sql, &[&name])
                .await?
                .iter()
                .map(|row| Cascade { is_own: row.get(0), condition: row.get(1) })
                .collect(),
        })
    }

    async fn probe(&mut self, sql: &str) -> Result<(), Failure> {
        let tried = self.run(&format!("BEGIN; {sql}")).await;
        self.run(Self::ROLLBACK).await.and(tried)
    }

    async fn run(&mut self, sql: &str) -> Result<(), Failure> {
        Ok(self.connection.client.batch_execute(sql).await?)
    }

    async fn execute(&mut self, sql: &str, parameters: Vec<Parameter>) -> Result<u64, Failure> {
        let statement = self.prepare(sql).await?;
        Ok(self.connection.client.execute_raw(&statement, parameters).await?)
    }

    async fn query(&mut self, sql: &str, parameters: Vec<Parameter>) -> Result<Vec<Vec<String>>, Failure> {
        let statement = self.prepare(sql).await?;
        let parameters = Vec::from_iter(parameters.iter().map(|it| it as &(dyn ToSql + Sync)));
        let rows = self.connection.client.query(&statement, &parameters).await?;
        Ok(rows.iter().map(|row| (0..row.len()).map(|at| row.try_get(at)).collect()).collect::<Result<_, _>>()?)
    }

    async fn lock_position(&mut self, key: Vec<Parameter>) -> Result<i64, Failure> {
        let sql = format!(
            "INSERT INTO {POSITIONS} AS p (connector, topic, partition_index, next_offset) VALUES ($1, $2, $3, 0) ON CONFLICT (connector, topic, partition_index) \
             DO UPDATE SET next_offset = p.next_offset RETURNING next_offset"
        );
        let statement = self.prepare(&sql).await?;
        let key: Vec<&(dyn ToSql + Sync)> = key.iter().map(|part| part as _).collect();
        Ok(self.connection.client.query_one(&statement, &key).await?.try_get(0)?)
    }
}

fn kind_of(oid: u32, modifier: i32) -> (ColumnKind, Limit) {
    match Type::from_oid(oid).unwrap_or(Type::TEXT) {
        Type::INT2 => (ColumnKind::Integer, Limit::Bits(16)),
        Type::INT4 => (ColumnKind::Integer, Limit::Bits(32)),
        Type::INT8 => (ColumnKind::Integer, Limit::Bits(64)),
        Type::BOOL => (ColumnKind::Integer, Limit::None),
        Type::NUMERIC => (ColumnKind::Decimal, Limit::Digits(super::types::digits(modifier))),
        Type::FLOAT8 => (ColumnKind::Other, Limit::Float64),
        Type::FLOAT4 => (ColumnKind::Other, Limit::Float32),
        Type::VARCHAR => (ColumnKind::Other, usize::try_from(modifier - 4).map_or(Limit::None, Limit::Length)),
        Type::BYTEA => (ColumnKind::Bytes, Limit::None),
        Type::BIT | Type::VARBIT => (ColumnKind::Bits, Limit::None),
        Type::DATE => (ColumnKind::Date, Limit::Date),
        Type::TIME => (ColumnKind::Time, Limit::Clock(usize::try_from(modifier).unwrap_or(6))),
        Type::TIMETZ | Type::INTERVAL => (ColumnKind::Time, Limit::None),
        Type::TIMESTAMP | Type::TIMESTAMPTZ => {
            (ColumnKind::Timestamp, usize::try_from(modifier).map_or(Limit::None, Limit::Fraction))
        }
        _ => (ColumnKind::Other, Limit::None),
    }
}

impl From<tokio_postgres::Error> for Failure {
    fn from(error: tokio_postgres::Error) -> Self {
        // One row twice in a statement, bad data, constraints, check options, too large a row, a trigger's exception.
        let is_about_data = |code: &str| ["21", "22", "23", "44", "54000", "P0001"].iter().any(|c| code.starts_with(c));
        match error.as_db_error().map(|refusal| (refusal.code().code(), refusal.message().to_owned())) {
            Some(("23503" | "23001", message)) => Self::Reference(message),
            Some(("23505" | "23P01", message)) => Self::Duplicate(message),
            Some((code, message)) if is_about_data(code) => Self::Refused(message),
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
