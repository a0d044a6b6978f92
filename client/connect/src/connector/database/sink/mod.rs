//! `sql-sink`: writes records into existing tables of PostgreSQL or MySQL, exactly once.
//!
//! Invariant: rows and the position behind them change in one transaction, which first locks the stored position and
//! writes nothing below it. So neither a repeated batch nor a task that has lost its partition changes a row again.

mod parameter;
mod statement;

use std::collections::BTreeMap;

pub(super) use self::parameter::{ColumnKind, Parameter};
use self::statement::{Operation, Target};
use super::{PASSWORD, STATEMENT_TIMEOUT, Server, TLS, TLS_CA, within};
use crate::{Class, Error, Partition, Record, Result, Setting, Settings, Sink, Written};

/// The table of positions, in the user's default schema.
pub(super) const POSITIONS: &str = "kauri_connect_positions";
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
    /// Ends the statement that creates [`POSITIONS`].
    const TABLE_OPTIONS: &str;

    /// The placeholder of a parameter. The first has the number 1.
    fn placeholder(number: usize, kind: ColumnKind) -> String;

    /// Makes an insert an upsert. The names are quoted.
    fn on_conflict(table: &str, key: &[String], others: &[String]) -> String;

    /// The columns of `table` or `schema.table`. There are none if it does not exist.
    fn columns(&mut self, table: &str) -> impl Future<Output = Result<Vec<Column>>> + Send;

    /// Runs statements without parameters.
    fn run(&mut self, sql: &str) -> impl Future<Output = Result<(), Failure>> + Send;

    /// Returns the number of rows that matched.
    fn execute(&mut self, sql: &str, parameters: Vec<Parameter>) -> impl Future<Output = Result<u64, Failure>> + Send;

    /// Locks the row of [`POSITIONS`] with this key until the transaction ends, and returns its offset. A new row has 0.
    fn lock_position(&mut self, key: Vec<Parameter>) -> impl Future<Output = Result<i64, Failure>> + Send;
}

pub(super) struct Column {
    pub(super) name: String,
    pub(super) kind: ColumnKind,
    pub(super) is_key: bool,
    pub(super) is_generated: bool,
}

pub(super) enum Failure {
    /// The database refuses the data, and would do so again.
    Refused(String),
    Other(Error),
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Refused(reason) => Self::fatal(reason),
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
        description: "Writes the fields of each value into the columns of the same names, in an existing table of \
                      PostgreSQL or MySQL, exactly once. It keeps its positions in the table `kauri_connect_positions`, \
                      which it creates if it is missing.",
        settings: &[
            Setting::url("url", "`postgres://user@host:port/database` or `mysql://user@host:port/database`.")
                .required(),
            PASSWORD,
            TLS,
            TLS_CA,
            Setting::text("table", "`table` or `schema.table`. The default is the topic's name after its last dot."),
            Setting::choice(
                "insert.mode",
                &["insert", "upsert"],
                "`insert` adds a row for each record. With `upsert` the record's key is the table's primary key, and a \
                 null value deletes.",
            )
            .default("insert"),
        ],
        defaults: &[],
    };

    async fn check(settings: &Settings) -> Result<()> {
        let mut sink = Self::connect(settings).await?;
        // Without `table`, transforms may still change the names.
        let Some(table) = settings.optional("table") else { return Ok(()) };
        with_writer!(sink, writer => writer.describe(table).await.map(drop))
    }

    async fn open(settings: &Settings) -> Result<Self> {
        let mut sink = Self::connect(settings).await?;
        with_writer!(sink, writer => within(STATEMENT_TIMEOUT, "the database", writer.create_positions()).await?);
        Ok(sink)
    }

    async fn write(&mut self, partition: &Partition, records: &[Record]) -> Result<Written> {
        with_writer!(self, writer => writer.write(partition, records).await)
    }

    async fn reset(settings: &Settings) -> Result<()> {
        let mut sink = Self::open(settings).await?;
        with_writer!(sink, writer => within(STATEMENT_TIMEOUT, "the database", writer.delete_positions()).await)
    }
}

impl SqlSink {
    async fn connect(settings: &Settings) -> Result<Self> {
        let server = Server::new(settings)?;
        Ok(Self(match server.scheme.as_str() {
            #[cfg(feature = "postgres")]
            scheme if super::postgres::SCHEMES.contains(&scheme) => {
                Backend::Postgres(Writer::new(super::postgres::PostgresDatabase::open(&server).await?, settings))
            }
            #[cfg(feature = "mysql")]
            "mysql" => Backend::MySql(Writer::new(super::mysql::MySqlDatabase::open(&server).await?, settings)),
            scheme => {
                let known = "postgres:// needs the Cargo feature `postgres`, and mysql:// the feature `mysql`";
                return Err(Error::setting("url", format!("this program cannot write to {scheme}://; {known}")));
            }
        }))
    }
}

struct Writer<D> {
    database: D,
    connector: String,
    table: Option<String>,
    is_upsert: bool,
    targets: BTreeMap<String, Target>,
}

/// The end of one transaction.
enum Attempt {
    Done(Written),
    /// Nothing was written, because of a record in this range.
    Refused(std::ops::Range<usize>, String),
}

impl<D: Database> Writer<D> {
    fn new(database: D, settings: &Settings) -> Self {
        Self {
            database,
            connector: settings.name().to_owned(),
            table: settings.optional("table").map(str::to_owned),
            is_upsert: settings.text("insert.mode") == "upsert",
            targets: BTreeMap::new(),
        }
    }

    async fn create_positions(&mut self) -> Result<()> {
        // `IF NOT EXISTS` would need the right to create tables even if it exists.
        if !self.database.columns(POSITIONS).await?.is_empty() {
            return Ok(());
        }
        let sql = format!(
            "CREATE TABLE {POSITIONS} (connector varchar(255), topic varchar(255), partition_index integer, \
             next_offset bigint NOT NULL, PRIMARY KEY (connector, topic, partition_index)){}",
            D::TABLE_OPTIONS
        );
        match self.database.run(&sql).await.map_err(Error::from) {
            // Another task may have been faster.
            Err(error @ Error::Fatal { .. }) if self.database.columns(POSITIONS).await?.is_empty() => {
                Err(Error::fatal(format!("{error}. Create the table of positions yourself: {sql}")))
            }
            Err(error @ Error::Retriable { .. }) => Err(error),
            _ => Ok(()),
        }
    }

    async fn delete_positions(&mut self) -> Result<(), Failure> {
        let sql = format!("DELETE FROM {POSITIONS} WHERE connector = {}", D::placeholder(1, ColumnKind::Other));
        self.database.execute(&sql, vec![Parameter::Text(self.connector.clone())]).await.map(drop)
    }

    async fn describe(&mut self, table: &str) -> Result<Target> {
        let columns = within(STATEMENT_TIMEOUT, "the database", self.database.columns(table)).await?;
        if columns.is_empty() {
            return Err(Error::setting("table", format!("there is no table {table} that the user can see: create it")));
        }
        if self.is_upsert && !columns.iter().any(|column| column.is_key) {
            return Err(Error::setting("insert.mode", format!("upsert needs a primary key, and {table} has none")));
        }
        Ok(Target::new(table, columns, self.is_upsert))
    }

    /// Stores the records before the first one that the table refuses. It finds that one by halving.
    async fn write(&mut self, partition: &Partition, mut records: &[Record]) -> Result<Written> {
        let topic = &records[0].topic;
        let table = self.table.clone().unwrap_or_else(|| topic.rsplit('.').next().unwrap_or(topic).to_owned());
        let (mut target, mut is_current) = match self.targets.remove(&table) {
            Some(target) => (target, false),
            None => (self.describe(&table).await?, true),
        };
        let written = loop {
            match within(STATEMENT_TIMEOUT, "a transaction", self.attempt(&target, partition, records)).await? {
                Attempt::Done(written) => break written,
                Attempt::Refused(range, _) if range.start > 0 => records = &records[..range.start],
                Attempt::Refused(range, _) if range.end > 1 => records = &records[..range.end / 2],
                // The table may have been altered.
                Attempt::Refused(..) if !is_current => (target, is_current) = (self.describe(&table).await?, true),
                Attempt::Refused(_, reason) => break Written::rejecting(&records[0], format!("{table}: {reason}")),
            }
        };
        self.targets.insert(table, target);
        Ok(written)
    }

    async fn attempt(&mut self, target: &Target, partition: &Partition, records: &[Record]) -> Result<Attempt> {
        // The position in a deleted topic must not count for a new one of its name. The column has 255 characters.
        let topic = match &partition.topic_id {
            Some(id) => format!("{:.200}@{id}", partition.topic),
            None => partition.topic.clone(),
        };
        let key = [
            Parameter::Text(self.connector.clone()),
            Parameter::Text(topic),
            Parameter::Integer(partition.index.into()),
        ];
        self.database.run(D::BEGIN).await?;
        let stored = self.database.lock_position(key.to_vec()).await?;
        if stored > records[0].offset {
            self.database.run(D::ROLLBACK).await?;
            return Ok(Attempt::Done(Written::until(stored)));
        }

        let mut range = 0..0;
        let written = Written::through(&records[records.len() - 1]);
        let result = async {
            for statement in target.statements(records) {
                range = range.end..range.end + statement.as_ref().map_or(1, |statement| statement.rows);
                let statement = statement.map_err(Failure::Refused)?;
                let (sql, operation) = (target.sql::<D>(&statement), statement.operation);
                if self.database.execute(&sql, statement.parameters).await? == 0 && operation == Operation::Update {
                    return Err(Failure::Refused(
                        "the row is new here, and the record lacks a large value that did not change at the source. \
                         With REPLICA IDENTITY FULL on the source's table, records have all values"
                            .to_owned(),
                    ));
                }
            }
            // A deferred constraint can be broken by any record.
            range = 0..records.len();
            let [offset, connector, topic, index] =
                [1, 2, 3, 4].map(|number| D::placeholder(number, ColumnKind::Other));
            let sql = format!(
                "UPDATE {POSITIONS} SET next_offset = {offset} \
                 WHERE connector = {connector} AND topic = {topic} AND partition_index = {index}"
            );
            self.database.execute(&sql, [&[Parameter::Integer(written.next_offset)][..], &key].concat()).await?;
            self.database.run(D::COMMIT).await
        };
        match result.await {
            Ok(()) => Ok(Attempt::Done(written)),
            Err(Failure::Refused(reason)) => {
                self.database.run(D::ROLLBACK).await?;
                Ok(Attempt::Refused(range, reason))
            }
            Err(Failure::Other(error)) => Err(error),
        }
    }
}
