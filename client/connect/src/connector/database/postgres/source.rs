//! `postgres-source`: a snapshot of the tables, and then their changes from a logical replication slot.
//!
//! Invariant: the slot is told only positions that are committed in Kauri, so it can always send the rest again.

use std::{collections::BTreeMap, convert::Infallible, pin::pin, time::Duration};

use futures_util::{FutureExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior, interval},
};
use tokio_postgres::{SimpleQueryMessage, types::PgLsn};

use super::{
    Connection,
    catalog::Captured,
    pgoutput::{self, Cell, Column, Message, Relation},
    replication::Replication,
    types::Kind,
};
use crate::{
    Class, Error, Field, Record, Result, Setting, Settings, Source, Type, Value,
    connector::database::{
        PASSWORD, STATEMENT_TIMEOUT, Server, TLS, TLS_CA,
        capture::{self, Change, Origin, Output, Reader, SNAPSHOT_MODE, TOPIC_PREFIX, Table, TableName, changes_lost},
        quoted, within,
    },
};

/// How often the slot hears from us, and how often the position moves while no captured table changes.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How often the catalog is asked for tables that are no longer published. The log does not say so.
const TABLES_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct PostgresSource {
    reader: Reader<Position>,
    confirmed: watch::Sender<u64>,
    tables: BTreeMap<String, u32>,
}

/// A position, and the tables whose changes have been read up to it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Stored {
    #[serde(flatten)]
    position: Position,
    /// OIDs by name. They tell a table that was replaced or has left the publication from one that is new in `tables`.
    #[serde(default)]
    tables: BTreeMap<String, u32>,
}

/// Every transaction that committed before `lsn` has been read, and `row` rows of the one that committed at `lsn`.
///
/// The LSNs of rows would not do: a later transaction can have rows with smaller ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Position {
    lsn: u64,
    row: u64,
    /// Whether the snapshot is still to be completed.
    snapshot: bool,
}

impl Source for PostgresSource {
    const CLASS: Class = Class {
        name: "postgres-source",
        description: "Captures the rows and changes of tables in PostgreSQL 15 or newer, in Debezium's envelope, \
                      exactly once. The server needs `wal_level=logical`, and the user the attribute `REPLICATION`.",
        settings: &[
            Setting::url("url", "`postgres://user@host:port/database`.").required(),
            PASSWORD,
            TLS,
            TLS_CA,
            Setting::list("tables", "The tables, each as `schema.table`.").required(),
            TOPIC_PREFIX,
            SNAPSHOT_MODE,
            Setting::text(
                "slot.name",
                "The replication slot. The default is `kauri_` and the connector's name, with characters other than `a-z0-9` in hexadecimal.",
            ),
            Setting::text("publication.name", "It is created if it is missing. The default is the slot's name."),
        ],
        defaults: &[],
    };

    type Position = Stored;

    async fn check(settings: &Settings) -> Result<()> {
        Capture::connect(settings).await.map(drop)
    }

    async fn open(settings: &Settings, stored: Option<Stored>) -> Result<Self> {
        let mut capture = Capture::connect(settings).await?;
        if let Some(stored) = &stored {
            capture.check_tables(&stored.tables).await?;
        }
        let (position, tables) = (stored.map(|stored| stored.position), capture.oids());
        // Before the slot is created, because decoding fails for changes that are older than the publication.
        let added = capture.sql.publish(&capture.publication, &capture.tables).await?;
        if position.is_some_and(|position| !position.snapshot) && !added.is_empty() {
            tracing::warn!(tables = ?added, "added tables are captured from now on, without a snapshot");
        }
        if let Some(position) = position {
            capture.check_slot(position).await?;
        }
        let wants_snapshot = settings.text("snapshot.mode") == "initial";
        let (confirmed, to_confirm) = watch::channel(position.map_or(0, |position| position.lsn));
        let reader = Reader::new(move |mut output| async move {
            let (mut position, exported) = match position {
                Some(position) => (position, None),
                None => {
                    let (lsn, exported) = capture.create_slot().await?;
                    (Position { lsn, row: 0, snapshot: wants_snapshot }, exported)
                }
            };
            if position.snapshot {
                capture.snapshot(exported, position, &mut output).await?;
                position.snapshot = false;
            }
            output.flush(position).await;
            capture.stream(position, to_confirm, output).await
        });
        Ok(Self { reader, confirmed, tables })
    }

    async fn read(&mut self) -> Result<(Vec<Record>, Stored)> {
        let (records, position) = self.reader.read().await?;
        Ok((records, Stored { position, tables: self.tables.clone() }))
    }

    async fn confirm(&mut self, committed: &Stored) -> Result<()> {
        self.confirmed.send_replace(committed.position.lsn);
        Ok(())
    }

    async fn reset(settings: &Settings) -> Result<()> {
        let sql = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
                   WHERE slot_name = $1 AND database = current_database()";
        Connection::open(&Server::new(settings)?).await?.query(sql, &[&slot_name(settings)?]).await.map(drop)
    }
}

fn slot_name(settings: &Settings) -> Result<String> {
    let is_legal = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    // Different names must give different slots: two connectors that share one would each miss changes.
    let escape = |c: char| if is_legal(c) && c != '_' { c.to_string() } else { format!("_{:x}_", u32::from(c)) };
    let default = || format!("kauri_{}", settings.name().chars().map(escape).collect::<String>());
    let name = settings.optional("slot.name").map_or_else(default, str::to_owned);
    if name.len() > 63 || !name.chars().all(is_legal) {
        return Err(Error::setting("slot.name", "set it to at most 63 lower-case letters, digits and underscores"));
    }
    Ok(name)
}

/// The two connections of a source, and what they capture.
struct Capture {
    sql: Connection,
    replication: Replication,
    database: String,
    prefix: String,
    slot: String,
    publication: String,
    tables: Vec<Captured>,
}

/// A table with the columns that it has at some place in the log.
struct Layout {
    name: TableName,
    table: Table,
    columns: Vec<(Column, Kind)>,
}

impl Capture {
    async fn connect(settings: &Settings) -> Result<Self> {
        let (server, names, slot) = (Server::new(settings)?, TableName::all(settings)?, slot_name(settings)?);
        let sql = Connection::open(&server).await?;
        Ok(Self {
            tables: sql.find(names).await?,
            replication: Replication::open(&server).await?,
            sql,
            database: server.database,
            prefix: settings.text("topic.prefix").to_owned(),
            publication: settings.optional("publication.name").unwrap_or(&slot).to_owned(),
            slot,
        })
    }

    /// The position that the slot has been told, if there is a slot.
    async fn slot_position(&self) -> Result<Option<u64>> {
        let sql = "SELECT (confirmed_flush_lsn - '0/0')::int8, wal_status = 'lost',
                          database = current_database() AND plugin = 'pgoutput'
                   FROM pg_replication_slots WHERE slot_name = $1";
        let Some(row) = self.sql.query(sql, &[&self.slot]).await?.pop() else { return Ok(None) };
        match (row.get::<_, Option<i64>>(0), row.get(1), row.get(2)) {
            (_, _, None | Some(false)) => Err(Error::setting("slot.name", format!("{} has another use", self.slot))),
            (_, Some(true), _) => Err(changes_lost(format!("the server has removed the log of slot {}", self.slot))),
            (None, ..) => Err(Error::retriable(format!("another session is creating the slot {}", self.slot))),
            (Some(lsn), ..) => Ok(Some(lsn as u64)),
        }
    }

    /// The server would silently start at the slot's position if ours is older.
    async fn check_slot(&self, position: Position) -> Result<()> {
        match self.slot_position().await? {
            Some(lsn) if lsn <= position.lsn => Ok(()),
            Some(_) => Err(changes_lost(format!("something else has advanced the slot {}", self.slot))),
            None => Err(changes_lost(format!("the slot {} does not exist any more", self.slot))),
        }
    }

    fn oids(&self) -> BTreeMap<String, u32> {
        self.tables.iter().map(|table| (table.name.to_string(), table.oid)).collect()
    }

    /// Fails if the log lacks changes of a table that has been captured under one of these names and OIDs.
    async fn check_tables(&self, oids: &BTreeMap<String, u32>) -> Result<()> {
        let known = self.tables.iter().filter_map(|table| Some((&table.name, *oids.get(&table.name.to_string())?)));
        match self.sql.first_lost(&self.publication, known.collect()).await? {
            None => Ok(()),
            Some(name) => Err(changes_lost(format!(
                "{name} was replaced by another table, or has left the publication {}",
                self.publication
            ))),
        }
    }

    /// Returns where the slot's stream begins, and the name of the snapshot at that place if the slot is new.
    ///
    /// A slot of an earlier attempt is kept. If it were dropped, a fenced task could drop that of its successor.
    async fn create_slot(&mut self) -> Result<(u64, Option<String>)> {
        if let Some(lsn) = self.slot_position().await? {
            return Ok((lsn, None));
        }
        // No timeout: the server waits for every open transaction to end.
        tracing::info!(slot = self.slot, "creating the replication slot");
        let command = format!("CREATE_REPLICATION_SLOT \"{}\" LOGICAL pgoutput (SNAPSHOT 'export')", self.slot);
        let exported = self.replication.command(&command).await?.into_iter().nth(2);
        let lsn = self.slot_position().await?.ok_or_else(|| Error::retriable("the new slot was dropped at once"))?;
        Ok((lsn, exported))
    }

    /// Reads all rows. Without `exported` they are newer than `position`, and the stream repeats the difference.
    async fn snapshot(
        &mut self,
        exported: Option<String>,
        position: Position,
        output: &mut Output<Position>,
    ) -> Result<()> {
        let import = exported.map(|name| format!("SET TRANSACTION SNAPSHOT '{name}';")).unwrap_or_default();
        let tables = self.tables.iter().map(Captured::sql).collect::<Vec<_>>().join(", ");
        // Row security would hide rows that the log has. A table that is rewritten looks empty to older snapshots.
        let begin = format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; {import} SET LOCAL row_security = off; \
             SET LOCAL idle_in_transaction_session_timeout = 0; LOCK {tables} IN ACCESS SHARE MODE"
        );
        within(STATEMENT_TIMEOUT, "locks", self.sql.client.batch_execute(&begin)).await?;
        let origin = Origin { time: capture::now(), coordinates: [Value::Null, Value::Integer(position.lsn as i64)] };

        for table in &self.tables {
            let unpublished = || Error::retriable(format!("{} has left the publication", table.name));
            let (columns, condition) = self.sql.published(&self.publication, table).await?.ok_or_else(unpublished)?;
            let names = columns.iter().map(|column| quoted(&column.name, '"')).collect::<Vec<_>>().join(", ");
            let layout = self.layout(table, columns).await?;
            let select = format!("SELECT {names} FROM {} WHERE {condition}", table.sql());
            let mut rows = pin!(self.sql.client.simple_query_raw(&select).await?);
            while let Some(message) = within(STATEMENT_TIMEOUT, "a row", rows.try_next()).await? {
                match message {
                    SimpleQueryMessage::Row(row) => {
                        let cell = |index| Ok(row.try_get(index)?.map_or(Cell::Null, Cell::Text));
                        let cells = (0..row.len()).map(cell).collect::<Result<Vec<_>>>()?;
                        output.push(&layout.table, Change::Read(layout.row(&cells)?), &origin);
                    }
                    SimpleQueryMessage::CommandComplete(rows) => {
                        tracing::info!(table = %table.name, rows, "read the snapshot of a table");
                    }
                    _ => {}
                }
                if output.is_full() {
                    output.flush(position).await;
                }
            }
        }
        self.sql.query("COMMIT", &[]).await.map(drop)
    }

    async fn stream(
        mut self,
        start: Position,
        confirmed: watch::Receiver<u64>,
        mut output: Output<Position>,
    ) -> Result<Infallible> {
        let sql = "SELECT coalesce(nullif(setting::int, 0), 60000) FROM pg_settings WHERE name = 'wal_sender_timeout'";
        let silence_max = Duration::from_millis(self.sql.query(sql, &[]).await?[0].get::<_, i32>(0) as u64);
        let silence_max = silence_max.max(3 * REPORT_INTERVAL);
        // This connection is idle for as long as the worker does not read.
        self.sql.query("SET idle_session_timeout = 0", &[]).await?;
        let command = format!(
            "START_REPLICATION SLOT \"{}\" LOGICAL {} (proto_version '1', publication_names {})",
            self.slot,
            PgLsn::from(start.lsn),
            quoted(&quoted(&self.publication, '"'), '\''),
        );
        within(STATEMENT_TIMEOUT, "the replication stream", self.replication.command(&command)).await?;
        // Only now the slot is ours, and cannot move any more.
        self.check_slot(start).await?;

        let mut layouts = BTreeMap::new();
        let (mut position, mut flushed) = (start, start);
        // The commit LSN, time and id of the transaction that is being read, and the rows of it that have been seen.
        let (mut transaction, mut rows) = (None, 0);
        let mut heard = Instant::now();
        let mut reports = interval(REPORT_INTERVAL);
        reports.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut is_report_due, mut checked) = (false, Instant::now());
        loop {
            if is_report_due && checked.elapsed() >= TABLES_INTERVAL {
                self.check_tables(&self.oids()).await?;
                checked = Instant::now();
            }
            if is_report_due {
                let lsn = *confirmed.borrow();
                within(silence_max, "PostgreSQL to read", self.replication.report(lsn)).await?;
            }
            if output.is_full() || is_report_due && position != flushed {
                output.flush(position).await;
                (flushed, heard) = (position, Instant::now());
            }
            is_report_due = false;
            let data = tokio::select! {
                biased;
                _ = reports.tick() => {
                    is_report_due = true;
                    match self.replication.next().now_or_never() {
                        Some(data) => data?,
                        None if heard.elapsed() < silence_max => continue,
                        None => return Err(Error::retriable("PostgreSQL was silent for longer than wal_sender_timeout")),
                    }
                }
                data = self.replication.next() => data?,
                () = std::future::ready(()), if !output.is_empty() => {
                    output.flush(position).await;
                    (flushed, heard) = (position, Instant::now());
                    continue;
                }
            };
            heard = Instant::now();

            let malformed = || Error::fatal("PostgreSQL sent a malformed replication message");
            match pgoutput::parse(&data).ok_or_else(malformed)? {
                Message::Keepalive { .. } if transaction.is_some() => {}
                Message::Keepalive { end } | Message::Commit { end } => {
                    transaction = None;
                    if end > position.lsn {
                        position = Position { lsn: end, row: 0, snapshot: false };
                    }
                }
                Message::Begin { commit_lsn, time, xid } => (transaction, rows) = (Some((commit_lsn, time, xid)), 0),
                Message::Relation(relation) => {
                    layouts.insert(relation.oid, self.logged_layout(relation).await?);
                }
                Message::Row { lsn, relation, is_update, before, after } => {
                    let (commit_lsn, time, xid) = transaction.ok_or_else(malformed)?;
                    rows += 1;
                    if (commit_lsn, rows) <= (position.lsn, position.row) {
                        continue;
                    }
                    position = Position { lsn: commit_lsn, row: rows, snapshot: false };
                    if let Some(layout) = layouts.get(&relation).ok_or_else(malformed)? {
                        let origin = Origin { time, coordinates: [i64::from(xid).into(), (lsn as i64).into()] };
                        output.push(&layout.table, layout.change(is_update, before, after)?, &origin);
                    }
                }
                Message::Truncate { relations } => {
                    for layout in relations.iter().filter_map(|oid| layouts.get(oid)?.as_ref()) {
                        tracing::warn!(table = %layout.name, "a table was truncated; its topic gets no deletes for that");
                    }
                }
                Message::Other => {}
            }
        }
    }

    /// `None` for a table that is published, but not captured.
    async fn logged_layout(&self, relation: Relation<'_>) -> Result<Option<Layout>> {
        let is_it = |table: &&Captured| {
            table.oid == relation.oid || table.name.schema == relation.schema && table.name.table == relation.table
        };
        let Some(table) = self.tables.iter().find(is_it) else { return Ok(None) };
        let mut columns = relation.columns;
        if relation.identity == b'f' {
            // The log marks all columns as key, so ask the catalog. A renamed column is matched by its position.
            let today = self.sql.published(&self.publication, table).await?.unwrap_or_default().0;
            columns.iter_mut().for_each(|column| column.is_key = false);
            for (index, key) in today.iter().enumerate().filter(|(_, column)| column.is_key) {
                let index = columns.iter().position(|column| column.name == key.name).unwrap_or(index);
                columns.get_mut(index).into_iter().for_each(|column| column.is_key = true);
            }
        }
        self.layout(table, columns).await.map(Some)
    }

    async fn layout(&self, table: &Captured, plain: Vec<Column>) -> Result<Layout> {
        let key = (0..plain.len()).filter(|&index| plain[index].is_key).collect();
        let mut columns = Vec::new();
        for column in plain {
            let kind = self.sql.kind(&column).await?;
            columns.push((column, kind));
        }
        let fields = columns.iter().map(|(column, kind)| Field::new(&*column.name, kind.schema())).collect();
        let name = table.name.clone();
        let constants = [("connector", "postgresql"), ("db", &self.database), ("schema", &name.schema)];
        let coordinates = [("txId", Type::Int64), ("lsn", Type::Int64)];
        let table = Table::new(&self.prefix, &name, fields, key, &constants, coordinates);
        Ok(Layout { name, table, columns })
    }
}

impl Layout {
    fn change(&self, is_update: bool, before: Option<Vec<Cell<'_>>>, after: Option<Vec<Cell<'_>>>) -> Result<Change> {
        let Some(mut after) = after else { return Ok(Change::Delete(self.row(&before.unwrap_or_default())?)) };
        for (new, old) in after.iter_mut().zip(before.iter().flatten()) {
            if let (Cell::Unchanged, Cell::Text(_)) = (*new, old) {
                *new = *old;
            }
        }
        let after = self.row(&after)?;
        if !is_update {
            return Ok(Change::Create(after));
        }
        Ok(Change::Update { before: before.map(|cells| self.row(&cells)).transpose()?, after })
    }

    fn row(&self, cells: &[Cell<'_>]) -> Result<Vec<Value>> {
        if cells.len() != self.columns.len() {
            return Err(Error::fatal(format!(
                "PostgreSQL sent a row of {} with other columns than it named",
                self.name
            )));
        }
        let mut row = Vec::with_capacity(cells.len());
        for (cell, (column, kind)) in cells.iter().zip(&self.columns) {
            let mismatch = || Error::fatal(format!("a value of {}.{} does not fit its type", self.name, column.name));
            row.push(match cell {
                Cell::Null => Value::Null,
                Cell::Unchanged => kind.unavailable(),
                Cell::Text(text) => kind.value(text).ok_or_else(mismatch)?,
            });
        }
        Ok(row)
    }
}
