//! `sql-sink`: writes records into tables of PostgreSQL or MySQL, exactly once.
//!
//! Invariant: rows and the position behind them change in one transaction, which first locks the stored position and
//! writes nothing below it. So neither a repeated batch nor a task that has lost its partition changes a row again.

mod columns;
mod marks;
mod parameter;
mod positions;
mod reader;
mod statement;
mod writer;

pub(super) use self::{
    columns::{Column, ColumnKind, ColumnType, Limit, is_float},
    parameter::Parameter,
    positions::POSITIONS,
};
use self::{
    reader::SqlReader,
    writer::{TABLE_TIMEOUT, Writer},
};
use super::{PASSWORD, SSL_MODE, STATEMENT_TIMEOUT, Server, TLS_CA, within};
use crate::{
    Class, Error, Health, Partition, Record, Rejected, Result, Role, Setting, Settings, Sink, TableReader, Written,
};

/// How many prepared statements a connection keeps.
pub(super) const STATEMENTS_MAX: usize = 64;

/// What differs between the databases. The caller limits the time of every call.
pub(super) trait Database: Send {
    const QUOTE: char;
    const BEGIN: &str;
    const COMMIT: &str;
    const ROLLBACK: &str;
    /// Stands between the columns and the values of an insert.
    const BEFORE_VALUES: &str;
    /// Ends a statement that creates a table.
    const TABLE_OPTIONS: &str;
    /// Turns foreign keys off for the session.
    const IGNORE_FOREIGN_KEYS: &str;

    /// The placeholder of a parameter. The first has the number 1.
    fn placeholder(number: usize, kind: &ColumnKind) -> String;

    /// Makes an insert an upsert, which fails or leaves the row alone if its key is not exactly the same.
    fn on_conflict(table: &str, key: &[&Column], others: &[&Column]) -> String;

    /// What follows `WHERE` to choose only one of the rows with this condition.
    fn one_row(from: &str, condition: &str) -> String;

    fn type_name(kind: &ColumnType, is_key: bool) -> String;

    /// What follows `ALTER TABLE t` to change the type of a column, if that loses nothing else of it.
    fn retype(column: &Column, type_name: &str) -> Option<String>;

    /// Describes `table` or `schema.table`. It has no columns if it does not exist.
    fn describe(&mut self, table: &str) -> impl Future<Output = Result<Described>> + Send;

    /// Fails if the user may not run the statement, which has no effect.
    fn probe(&mut self, sql: &str) -> impl Future<Output = Result<(), Failure>> + Send;

    /// Runs statements without parameters.
    fn run(&mut self, sql: &str) -> impl Future<Output = Result<(), Failure>> + Send;

    /// Returns the number of rows that matched.
    fn execute(&mut self, sql: &str, parameters: Vec<Parameter>) -> impl Future<Output = Result<u64, Failure>> + Send;

    /// For a result that has only text.
    fn query(
        &mut self,
        sql: &str,
        parameters: Vec<Parameter>,
    ) -> impl Future<Output = Result<Vec<Vec<String>>, Failure>> + Send;

    /// Locks the row of [`POSITIONS`] with this key until the transaction ends, and returns its offset. A new row has 0.
    fn lock_position(&mut self, key: Vec<Parameter>) -> impl Future<Output = Result<i64, Failure>> + Send;
}

pub(super) struct Described {
    pub(super) columns: Vec<Column>,
    /// Other tables inherit from it, and have rows of their own.
    pub(super) has_heirs: bool,
    pub(super) cascades: Vec<Cascade>,
}

/// A foreign key that a delete from the table would follow.
pub(super) struct Cascade {
    /// The table refers to itself.
    pub(super) is_own: bool,
    /// The condition that some row refers to the row `kauri_old`.
    pub(super) condition: String,
}

pub(super) enum Failure {
    /// The database refuses the data, and would do so again.
    Refused(String),
    /// Another row has the same value in a unique index.
    Duplicate(String),
    /// A foreign key stands in the way.
    Reference(String),
    Other(Error),
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Refused(reason) | Failure::Duplicate(reason) | Failure::Reference(reason) => Self::fatal(reason),
            Failure::Other(error) => error,
        }
    }
}

pub(crate) struct SqlSink(Backend);

enum Backend {
    #[cfg(feature = "postgres")]
    Postgres(Writer<super::postgres::PostgresDatabase>),
    #[cfg(feature = "mysql")]
    MySql(Writer<super::mysql::MySqlDatabase>),
}

/// Evaluates `$body` with the writer of either database.
macro_rules! with_writer {
    ($sink:expr, $writer:ident => $body:expr) => {
        match &mut $sink.0 {
            #[cfg(feature = "postgres")]
            Backend::Postgres($writer) => $body,
            #[cfg(feature = "mysql")]
            Backend::MySql($writer) => $body,
        }
    };
}

impl Sink for SqlSink {
    const CLASS: Class = Class {
        name: "sql-sink",
        description: "Writes the fields of each value, or the row of each change event, into the columns of the same \
                      names in PostgreSQL or MySQL, exactly once. It keeps its positions in the table \
                      `kauri_connect_positions`, which it creates if it is missing.",
        settings: &[
            Setting::url("url", "`postgres://user@host:port/database` or `mysql://user@host:port/database`.")
                .required(),
            PASSWORD,
            SSL_MODE,
            TLS_CA,
            Setting::text(
                "table",
                "`table` or `schema.table`. `${topic}` is the topic, `${flat_topic}` the same with `_` for `.`, and \
                 `${schema}` and `${table}` are its last two parts. The default is the last part, for one topic only.",
            ),
            Setting::choice(
                "insert.mode",
                &["insert", "upsert"],
                "`insert` adds a row for each record. `upsert` keeps one row for each primary key, and a null value \
                 deletes it. In a table without a key, it applies change events by all columns.",
            )
            .default("insert"),
            Setting::choice(
                "pk.mode",
                &["record_key", "record_value"],
                "Which has the primary key. `upsert` takes the record's key by default.",
            ),
            Setting::list(
                "pk.fields",
                "The columns of the primary key. The default is all fields of the record's key.",
            ),
            Setting::boolean("delete.enabled", "With `false`, deletes and tombstones are skipped.").default("true"),
            Setting::boolean("truncate.enabled", "With `false`, truncations are skipped.").default("true"),
            Setting::boolean("auto.create", "Creates a missing table from the schema of its first record.")
                .default("false"),
            Setting::boolean(
                "auto.evolve",
                "Adds a missing column, and changes the type of one that a value does not fit.",
            )
            .default("false"),
            Setting::choice(
                "foreign.keys",
                &["wait", "cascade", "ignore"],
                "With `wait`, a row waits for the one that it refers to, and a delete until none refers to its row. \
                 `cascade` lets a delete cascade instead. `ignore` turns them off, and in PostgreSQL triggers too.",
            )
            .default("wait"),
            Setting::integer(
                "conflict.timeout.ms",
                0,
                86_400_000,
                "How long a record waits because of a foreign key or a unique index.",
            )
            .default("60000"),
        ],
        defaults: &[],
    };

    fn role(settings: &Settings) -> Role {
        match settings.text("insert.mode") {
            "upsert" => Role::Copy { applies_truncations: settings.boolean("truncate.enabled") },
            _ => Role::Archive,
        }
    }

    async fn check(settings: &Settings) -> Result<()> {
        let mut sink = Self::connect(settings).await?;
        with_writer!(sink, writer => within(STATEMENT_TIMEOUT, "the database", writer.check()).await)
    }

    async fn check_samples(settings: &Settings, records: &[Record]) -> Result<Vec<Rejected>> {
        let mut sink = Self::connect(settings).await?;
        with_writer!(sink, writer => writer.check_samples(records).await)
    }

    async fn open(settings: &Settings) -> Result<Self> {
        let mut sink = Self::connect(settings).await?;
        with_writer!(sink, writer => within(STATEMENT_TIMEOUT, "the database", writer.prepare()).await?);
        Ok(sink)
    }

    async fn write(&mut self, partition: &Partition, records: &[Record]) -> Result<Written> {
        with_writer!(self, writer => writer.write(partition, records).await)
    }

    async fn position(&mut self, partition: &Partition) -> Result<Option<i64>> {
        with_writer!(self, writer => within(STATEMENT_TIMEOUT, "the database", writer.position(partition)).await.map(Some))
    }

    async fn advance(&mut self, partition: &Partition, offset: i64) -> Result<()> {
        with_writer!(self, writer => within(STATEMENT_TIMEOUT, "the database", writer.advance(partition, offset)).await)
    }

    async fn reach_truncation(&mut self, partition: &Partition, record: &Record) -> Result<()> {
        with_writer!(self, writer => within(STATEMENT_TIMEOUT, "the database", writer.reach_truncation(partition, record)).await)
    }

    async fn truncate(&mut self, partition: &Partition, record: &Record) -> Result<Written> {
        with_writer!(self, writer => within(TABLE_TIMEOUT, "a truncation", writer.truncate(partition, record)).await)
    }

    #[cfg_attr(not(feature = "postgres"), expect(unused_variables))]
    async fn reader(settings: &Settings, source: &Settings) -> Result<Box<dyn TableReader>> {
        let server = Server::new(settings)?;
        match server.scheme.as_str() {
            #[cfg(feature = "postgres")]
            scheme if super::postgres::SCHEMES.contains(&scheme) => {
                let rows = super::postgres::PostgresRows::open(&server, source, String::new()).await?;
                SqlReader::open(rows, super::postgres::PostgresDatabase::open(&server).await?, settings).await
            }
            #[cfg(feature = "mysql")]
            "mysql" => {
                let rows = super::mysql::MySqlRows::open(settings).await?;
                SqlReader::open(rows, super::mysql::MySqlDatabase::open(&server).await?, settings).await
            }
            _ => Err(server.unsupported()),
        }
    }

    fn health(&self) -> Health {
        match &self.0 {
            #[cfg(feature = "postgres")]
            Backend::Postgres(writer) => writer.health(),
            #[cfg(feature = "mysql")]
            Backend::MySql(writer) => writer.health(),
        }
    }

    async fn reset(settings: &Settings) -> Result<()> {
        let mut sink = Self::open(settings).await?;
        with_writer!(sink, writer => within(STATEMENT_TIMEOUT, "the database", writer.reset()).await)
    }
}

impl SqlSink {
    async fn connect(settings: &Settings) -> Result<Self> {
        let server = Server::new(settings)?;
        Ok(Self(match server.scheme.as_str() {
            #[cfg(feature = "postgres")]
            scheme if super::postgres::SCHEMES.contains(&scheme) => {
                Backend::Postgres(Writer::new(super::postgres::PostgresDatabase::open(&server).await?, settings)?)
            }
            #[cfg(feature = "mysql")]
            "mysql" => Backend::MySql(Writer::new(super::mysql::MySqlDatabase::open(&server).await?, settings)?),
            _ => return Err(server.unsupported()),
        }))
    }
}
