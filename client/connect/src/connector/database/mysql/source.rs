//! `mysql-source`: a snapshot of the tables, and then their changes from the binary log.
//!
//! Invariant: a position names transactions by their GTIDs and never by files, so it holds on every replica.

use std::{collections::BTreeMap, convert::Infallible, hash::Hasher, time::Duration};

use futures_util::{FutureExt, StreamExt};
use mysql_async::{
    BinlogStreamRequest, Conn, Row,
    binlog::events::{Event, EventData, GtidEvent, RowsEventData},
    prelude::*,
};
use mysql_common::io::ParseBuf;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    binlog::Columns,
    connect, describe,
    gtid::GtidSet,
    query,
    types::{Charset, Kind},
};
use crate::{
    Class, Error, Field, Record, Result, Setting, Settings, Source, Type, Value,
    connector::database::{
        PASSWORD, STATEMENT_TIMEOUT, Server, TLS, TLS_CA,
        capture::{self, Change, Origin, Output, Reader, SNAPSHOT_MODE, TOPIC_PREFIX, Table, TableName, changes_lost},
        quoted, within,
    },
};

/// How often an idle server sends a heartbeat, and how often the position moves while no captured table changes.
const HEARTBEAT: Duration = Duration::from_secs(1);
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The variables that capture needs, with their values and the statements that set them.
const VARIABLES: [(&str, &str, &str); 6] = [
    ("log_bin", "ON", "start the server with --log-bin"),
    ("gtid_mode", "ON", "run `SET PERSIST_ONLY enforce_gtid_consistency = ON, gtid_mode = ON` and restart the server"),
    ("binlog_format", "ROW", "run `SET PERSIST binlog_format = ROW`"),
    ("binlog_row_image", "FULL", "run `SET PERSIST binlog_row_image = FULL`"),
    ("binlog_row_metadata", "FULL", "run `SET PERSIST binlog_row_metadata = FULL`"),
    ("binlog_row_value_options", "", "run `SET PERSIST binlog_row_value_options = ''`"),
];

pub(crate) struct MySqlSource {
    reader: Reader<Position>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// The transactions that have been read to their end.
    gtids: GtidSet,
    /// By GTID and table, the rows that have been read of an unfinished transaction. They are counted by table, so
    /// that a change of `tables` shifts nothing. Another server may send other transactions first.
    rows: BTreeMap<String, BTreeMap<String, u64>>,
    /// Whether the snapshot is still to be completed.
    snapshot: bool,
}

impl Source for MySqlSource {
    const CLASS: Class = Class {
        name: "mysql-source",
        description: "Captures the rows and changes of tables in MySQL 8.4 or newer, in Debezium's envelope, exactly \
                      once. The server needs `gtid_mode=ON` and `binlog_row_metadata=FULL`, and the user the privileges \
                      `SELECT`, `RELOAD`, `REPLICATION SLAVE` and `REPLICATION CLIENT`.",
        settings: &[
            Setting::url("url", "`mysql://user@host:port/database`.").required(),
            PASSWORD,
            TLS,
            TLS_CA,
            Setting::list("tables", "The tables, each as `database.table`.").required(),
            TOPIC_PREFIX,
            SNAPSHOT_MODE,
            Setting::integer(
                "server.id",
                1,
                u32::MAX as i64,
                "Must differ from that of every replica and other reader of the log. The default is a hash of `name` \
                 and `topic.prefix`.",
            ),
        ],
        defaults: &[],
    };

    type Position = Position;

    async fn check(settings: &Settings) -> Result<()> {
        Capture::connect(settings).await.map(drop)
    }

    async fn open(settings: &Settings, position: Option<Position>) -> Result<Self> {
        let mut capture = Capture::connect(settings).await?;
        // Not in the reader, which may pause while it holds the server's lock.
        let mut position = match position {
            Some(position) if position.snapshot => capture.begin_snapshot().await.map(|()| position)?,
            Some(position) => position,
            None => capture.first_position(settings.text("snapshot.mode") == "initial").await?,
        };
        let reader = Reader::new(move |mut output| async move {
            if position.snapshot {
                capture.snapshot(&position, &mut output).await?;
                position.snapshot = false;
            }
            output.flush(position.clone()).await;
            capture.stream(position, output).await
        });
        Ok(Self { reader })
    }

    async fn read(&mut self) -> Result<(Vec<Record>, Position)> {
        self.reader.read().await
    }
}

/// The connection of a source, and what it captures.
struct Capture {
    connection: Conn,
    server_id: u32,
    prefix: String,
    tables: Vec<TableName>,
}

impl Capture {
    /// Names what keeps the server or a table from being captured.
    async fn connect(settings: &Settings) -> Result<Self> {
        let tables = TableName::all(settings)?;
        let mut connection = connect(&Server::new(settings)?).await?;
        // MariaDB's versions begin at 10, but it has no gtid_mode.
        if connection.server_version() < (8, 4, 0) {
            return Err(Error::setting("url", "change capture needs MySQL 8.4 or newer"));
        }
        let variables = query::<(String, Option<String>)>(&mut connection, "SHOW GLOBAL VARIABLES").await?;
        for (name, wanted, advice) in VARIABLES {
            let value = variables.iter().find(|(found, _)| found == name).and_then(|(_, value)| value.as_deref());
            if value != Some(wanted) {
                return Err(Error::setting(
                    "url",
                    format!("the server's {name} is {}: {advice}", value.unwrap_or("missing")),
                ));
            }
        }
        // Each needs one of the two privileges of replication.
        query::<Row>(&mut connection, "SHOW BINARY LOG STATUS").await?;
        query::<Row>(&mut connection, "SHOW REPLICAS").await?;

        let folds_case =
            variables.iter().any(|(name, value)| name == "lower_case_table_names" && value.as_deref() == Some("1"));
        for name in &tables {
            let refuse = |why: String| Err(Error::setting("tables", why));
            let (engine, columns) = describe(&mut connection, Some(&name.schema), &name.table).await?;
            if columns.is_empty() || folds_case && name.to_string().chars().any(char::is_uppercase) {
                return refuse(format!("there is no table {name} that the user can see"));
            }
            if engine != "InnoDB" {
                return refuse(format!("{name} has no transactions: run `ALTER TABLE {name} ENGINE = InnoDB`"));
            }
            for column in columns {
                if let Some(Err(why)) = column.charset.as_deref().map(Charset::named) {
                    return refuse(format!("{name}.{} {why}", column.name));
                }
            }
        }
        // The server waits for us while Kauri is slow. The lock of a snapshot holds up writers while it waits.
        let heartbeat = HEARTBEAT.as_nanos();
        let session =
            format!("SET net_write_timeout = 600, lock_wait_timeout = 10, @source_heartbeat_period = {heartbeat}");
        query::<Row>(&mut connection, &session).await?;

        let prefix = settings.text("topic.prefix").to_owned();
        let server_id = if settings.optional("server.id").is_some() {
            settings.integer("server.id")
        } else {
            let mut hasher = siphasher::sip::SipHasher::new();
            hasher.write(format!("{} {prefix}", settings.name()).as_bytes());
            hasher.finish() as u32 | 1 << 30
        };
        Ok(Self { connection, server_id, prefix, tables })
    }

    async fn run(&mut self, sql: &str) -> Result<Vec<Row>> {
        query(&mut self.connection, sql).await
    }

    /// The end of the log, and a snapshot at exactly that place if one is wanted.
    async fn first_position(&mut self, snapshot: bool) -> Result<Position> {
        if snapshot {
            self.run("FLUSH TABLES WITH READ LOCK").await?;
            self.begin_snapshot().await?;
        }
        let executed = query::<String>(&mut self.connection, "SELECT @@global.gtid_executed").await?.concat();
        self.run("UNLOCK TABLES").await?;
        Ok(Position { gtids: executed.try_into().map_err(Error::fatal)?, rows: BTreeMap::new(), snapshot })
    }

    async fn begin_snapshot(&mut self) -> Result<()> {
        self.run("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ").await?;
        self.run("START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY").await?;
        // Keeps the tables from being altered until the snapshot ends.
        for name in self.tables.clone() {
            self.run(&format!("SELECT 1 FROM {} LIMIT 0", name.quoted('`'))).await?;
        }
        Ok(())
    }

    async fn snapshot(&mut self, position: &Position, output: &mut Output<Position>) -> Result<()> {
        let origin = Origin { time: capture::now(), coordinates: [Value::Null, Value::Null] };
        for name in &self.tables {
            let (_, columns) = describe(&mut self.connection, Some(&name.schema), &name.table).await?;
            let kinds: Vec<Kind> = columns.iter().map(Kind::described).collect();
            let fields = columns.iter().zip(&kinds).map(|(column, kind)| Field::new(&*column.name, kind.schema()));
            let key = (0..columns.len()).filter(|&index| columns[index].is_key).collect();
            let table = table(&self.prefix, name, fields.collect(), key);

            // The addition removes the zeros of ZEROFILL, which the log does not have.
            let selected = columns
                .iter()
                .map(|column| quoted(&column.name, '`') + if column.data_type == "decimal" { " + 0" } else { "" });
            let select = format!("SELECT {} FROM {}", selected.collect::<Vec<_>>().join(", "), name.quoted('`'));
            let mut rows = within(STATEMENT_TIMEOUT, "MySQL", self.connection.exec_iter(select, ())).await?;
            let mut count = 0_u64;
            while let Some(row) = within(STATEMENT_TIMEOUT, "a row", rows.next()).await? {
                let row = kinds.iter().zip(row.unwrap()).map(|(kind, value)| kind.value(value)).collect::<Option<_>>();
                let row =
                    row.ok_or_else(|| Error::fatal(format!("a value of {name} does not fit its column's type")))?;
                output.push(&table, Change::Read(row), &origin);
                count += 1;
                if output.is_full() {
                    output.flush(position.clone()).await;
                }
            }
            tracing::info!(table = %name, rows = count, "read the snapshot of a table");
        }
        self.run("COMMIT").await.map(drop)
    }

    async fn stream(mut self, position: Position, output: Output<Position>) -> Result<Infallible> {
        let sql = "SELECT id, character_set_name FROM information_schema.collations";
        let charsets = query::<(u16, String)>(&mut self.connection, sql).await?.into_iter().collect();
        let sids = position.gtids.sids().map_err(Error::fatal)?;
        // The set has only the characters of UUIDs, tags and numbers, or it would not have parsed.
        let sql = format!(
            "SELECT GTID_SUBSET(@@global.gtid_purged, '{0}'), GTID_SUBSET('{0}', @@global.gtid_executed)",
            position.gtids
        );
        match query::<(bool, bool)>(&mut self.connection, &sql).await?[..] {
            [(false, _)] => return Err(changes_lost("the server has purged that part of its binary log")),
            [(_, false)] => {
                return Err(changes_lost(
                    "the server lacks transactions that were captured from it; if it is a replica, let it catch up",
                ));
            }
            _ => {}
        }
        let request = BinlogStreamRequest::new(self.server_id).with_gtid().with_gtid_set(sids);
        let mut events =
            within(STATEMENT_TIMEOUT, "the binary log", self.connection.get_binlog_stream(request)).await?;

        let (mut flushed, mut flushed_at) = (position.clone(), Instant::now());
        let (prefix, tables) = (self.prefix, self.tables);
        let mut log = Log { prefix, tables, charsets, layouts: BTreeMap::new(), transaction: None, position, output };
        loop {
            let ready = events.next().now_or_never();
            let is_due = log.output.is_full()
                || ready.is_none() && !log.output.is_empty()
                || flushed_at.elapsed() >= HEARTBEAT && flushed != log.position;
            if is_due {
                log.output.flush(log.position.clone()).await;
                (flushed, flushed_at) = (log.position.clone(), Instant::now());
            }
            let event = match ready {
                Some(event) => event.transpose()?,
                None => within(SILENCE_MAX, "a heartbeat of MySQL", events.next().map(Option::transpose)).await?,
            };
            log.handle(&event.ok_or_else(|| Error::retriable("MySQL has ended the binary log's stream"))?).await?;
        }
    }
}

fn table(prefix: &str, name: &TableName, fields: Vec<Field>, key: Vec<usize>) -> Table {
    let constants = [("connector", "mysql"), ("db", name.schema.as_str())];
    Table::new(prefix, name, fields, key, &constants, [("gtid", Type::String), ("row", Type::Int64)])
}

/// Turns the events of the binary log into records and positions.
struct Log {
    prefix: String,
    tables: Vec<TableName>,
    charsets: BTreeMap<u16, String>,
    /// By the name of the captured table.
    layouts: BTreeMap<String, Layout>,
    transaction: Option<Transaction>,
    position: Position,
    output: Output<Position>,
}

/// A table as its last TABLE_MAP event describes it.
struct Layout {
    event: Vec<u8>,
    columns: Columns,
    table: Table,
}

struct Transaction {
    source: String,
    number: u64,
    gtid: String,
    time: i64,
    kind: TransactionKind,
    /// The names of captured tables by their ids, which hold only within a transaction.
    tables: BTreeMap<u64, String>,
    /// The rows seen of each table.
    rows: BTreeMap<String, u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TransactionKind {
    /// No `BEGIN` has come, so the next statement is all of it.
    Statement,
    Plain,
    Xa,
}

impl Log {
    async fn handle(&mut self, event: &Event) -> Result<()> {
        let malformed = |error| Error::fatal(format!("the binary log has a malformed event: {error}"));
        match event.read_data().map_err(malformed)? {
            Some(EventData::GtidEvent(gtid)) => {
                self.finish();
                self.transaction = Some(Transaction::new(&gtid));
            }
            Some(EventData::XidEvent(_) | EventData::XaPrepareLogEvent(_)) => self.finish(),
            Some(EventData::QueryEvent(statement)) => self.statement(&statement.query())?,
            Some(EventData::TableMapEvent(map)) => {
                let is_it = |name: &&TableName| name.table == map.table_name() && name.schema == map.database_name();
                let Some(name) = self.tables.iter().find(is_it) else {
                    self.transaction
                        .iter_mut()
                        .for_each(|transaction| drop(transaction.tables.remove(&map.table_id())));
                    return Ok(());
                };
                let text = name.to_string();
                if self.layouts.get(&text).is_none_or(|layout| layout.event != event.data()) {
                    let columns =
                        Columns::new(&map, &self.charsets).map_err(|why| Error::fatal(format!("{name} {why}")))?;
                    let table = table(&self.prefix, name, columns.fields(), columns.key.clone());
                    self.layouts.insert(text.clone(), Layout { event: event.data().to_vec(), columns, table });
                }
                let transaction =
                    self.transaction.as_mut().ok_or_else(|| changes_lost("rows were logged without a GTID"))?;
                transaction.tables.insert(map.table_id(), text);
            }
            Some(EventData::RowsEvent(rows)) => self.rows(&rows).await?,
            Some(EventData::IncidentEvent(_)) => return Err(changes_lost("the server has logged an incident")),
            _ => {}
        }
        Ok(())
    }

    fn finish(&mut self) {
        if let Some(transaction) = self.transaction.take() {
            self.position.gtids.add(&transaction.source, transaction.number, transaction.number);
            self.position.rows.remove(&transaction.gtid);
        }
    }

    fn statement(&mut self, sql: &str) -> Result<()> {
        let Some(transaction) = &mut self.transaction else { return Ok(()) };
        let begins =
            |word: &str| sql.trim_start().get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word));
        let words = || sql.split(|c: char| !c.is_alphanumeric() && !"_$".contains(c));
        let named = || self.tables.iter().find(|name| words().any(|word| word == name.table));
        match transaction.kind {
            // The second is how `CREATE TABLE .. SELECT` begins.
            TransactionKind::Statement if sql == "BEGIN" || sql.ends_with(" START TRANSACTION") => {
                transaction.kind = TransactionKind::Plain;
            }
            TransactionKind::Statement if begins("XA START") => transaction.kind = TransactionKind::Xa,
            TransactionKind::Statement => {
                if let Some(name) = named().filter(|_| begins("TRUNCATE")) {
                    tracing::warn!(table = %name, "a table was truncated; its topic gets no deletes for that");
                }
                self.finish();
            }
            _ if sql == "COMMIT" || sql == "ROLLBACK" => self.finish(),
            _ if begins("SAVEPOINT") || begins("ROLLBACK") || begins("XA ") => {}
            _ => {
                if let Some(name) = named() {
                    return Err(changes_lost(format!("a session with binlog_format=STATEMENT has used {name}")));
                }
            }
        }
        Ok(())
    }

    async fn rows(&mut self, event: &RowsEventData<'_>) -> Result<()> {
        let Some(transaction) = &mut self.transaction else { return Ok(()) };
        let Some(name) = transaction.tables.get(&event.table_id()) else { return Ok(()) };
        let (before, after) = (event.columns_before_image(), event.columns_after_image());
        let unreadable = if transaction.kind == TransactionKind::Xa {
            Some("an XA transaction, which is logged before its outcome is known")
        } else if matches!(event, RowsEventData::PartialUpdateRowsEvent(_)) {
            Some("a session with binlog_row_value_options=PARTIAL_JSON")
        } else if before.iter().chain(&after).any(|present| present.count_ones() < event.num_columns() as usize) {
            Some("a session without binlog_row_image=FULL")
        } else {
            None
        };
        if let Some(writer) = unreadable {
            return Err(changes_lost(format!("{name} was changed by {writer}")));
        }

        let layout = &self.layouts[name];
        let seen = transaction.rows.entry(name.clone()).or_default();
        let mut input = ParseBuf(event.rows_data());
        while !input.is_empty() {
            let mut row = || {
                layout
                    .columns
                    .row(&mut input)
                    .map_err(|column| Error::fatal(format!("the binary log has a malformed value of {name}.{column}")))
            };
            let change = match (before, after) {
                (None, _) => Change::Create(row()?),
                (_, None) => Change::Delete(row()?),
                _ => Change::Update { before: Some(row()?), after: row()? },
            };
            *seen += 1;
            let read = self.position.rows.entry(transaction.gtid.clone()).or_default().entry(name.clone()).or_default();
            if *seen <= *read {
                continue;
            }
            *read = *seen;
            let origin = Origin {
                time: transaction.time,
                coordinates: [transaction.gtid.as_str().into(), (*seen as i64 - 1).into()],
            };
            self.output.push(&layout.table, change, &origin);
            if self.output.is_full() {
                self.output.flush(self.position.clone()).await;
            }
        }
        Ok(())
    }
}

impl Transaction {
    fn new(event: &GtidEvent) -> Self {
        let hex = format!("{:032x}", u128::from_be_bytes(event.sid()));
        let mut source = [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-");
        if let Some(tag) = event.tag() {
            source = format!("{source}:{tag}");
        }
        Self {
            gtid: format!("{source}:{}", event.gno()),
            source,
            number: event.gno(),
            time: (event.immediate_commit_timestamp() / 1000) as i64,
            kind: TransactionKind::Statement,
            tables: BTreeMap::new(),
            rows: BTreeMap::new(),
        }
    }
}
