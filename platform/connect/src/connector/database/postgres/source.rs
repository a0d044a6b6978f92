//! `postgres-source`: the changes of tables, from a logical replication slot.
//!
//! Invariant: the slot is told only positions that are committed in Kauri, so it can always send the rest again. A
//! stream goes on only if the server repeats exactly what was read after the slot's position.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{FutureExt, TryStreamExt};
use serde::{Deserialize, Serialize};

use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::types::PgLsn;

use super::{
    Connection, PostgresRows,
    pgoutput::{self, Cell, Message, Relation},
    replication::Replication,
    traces::{has_key_columns, knows},
    types::Kind,
};
use crate::{
    Class, Error, Field, Result, Settings, Type, Value,
    connector::database::{
        STATEMENT_TIMEOUT, Server, TableName,
        capture::{
            self, Change, Confirmation, Log, Meeting, Origin, Place, SourceFields, Start, Table, Tables, changes_lost,
            name_hash,
        },
        quoted,
        rows::{Rows, Shape},
        within,
    },
    data::header,
};

/// The header that names the columns whose values were read after the change.
const REREAD: &str = "__reread";
/// The end of the log, also on a standby.
const END: &str =
    "(CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END - '0/0')::int8";

/// Every transaction that committed before `lsn` has been read, and `row` rows of the one that committed at `lsn`.
///
/// The LSNs of rows would not do: a later transaction can have rows with smaller ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    lsn: u64,
    row: u64,
    /// The last transaction that the stream has begun.
    last: Option<Transaction>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Transaction {
    commit_lsn: u64,
    time: i64,
    xid: u32,
}

impl Place for Position {
    fn is_before(&self, other: &Self) -> bool {
        (self.lsn, self.row) < (other.lsn, other.row)
    }
}

pub(crate) struct PostgresLog {
    rows: PostgresRows,
    replication: Replication,
    database: String,
    slot: String,
    /// New slots are copied to standbys.
    has_failover: bool,
    rereads: bool,
    position: Position,
    /// While the stream repeats what was read: its position before, with the transaction that it must still show.
    repeating: Option<Position>,
    /// The transaction that is being read, and the rows of it that have been seen.
    transaction: Option<(Transaction, u64)>,
    /// The ids of streamed transactions that queries may not see yet.
    unseen: Vec<u32>,
    /// By OID. A layout is made at the first row that is captured.
    relations: BTreeMap<u32, (Relation, String, Option<Layout>)>,
    /// The last relation that was described since a row. The server describes a partition after its root.
    described: Option<u32>,
    silence_max: Duration,
    heard: Instant,
    asked: Instant,
}

/// A table with the columns that it has at some place in the log.
struct Layout {
    table: Table,
    kinds: Vec<Kind>,
    key: Vec<usize>,
    /// The table as it is now, once a value was read again.
    shape: Option<Shape<PostgresRows>>,
}

impl Log for PostgresLog {
    const CLASS: Class = Class {
        name: "postgres-source",
        description: "Captures the rows and changes of tables in PostgreSQL 15 or newer, in Debezium's envelope, \
                      exactly once. The server needs `wal_level=logical`, and the user the attribute `REPLICATION`.",
        settings: capture::settings![
            "`postgres://user@host:port/database`.",
            Setting::choice("array.handling.mode", &["text", "array"], "PostgreSQL's text, or an array of one dimension.").default("text"),
            Setting::choice("interval.handling.mode", &["string", "numeric"], "ISO 8601, or microseconds with months of average length.")
                .default("string"),
            Setting::choice(
                "unchanged.values",
                &["reread", "placeholder"],
                "The log lacks a large value that an update left alone. `reread` takes it from the table, and `placeholder` \
                 does that only for a row that sinks may lack.",
            )
            .default("reread"),
            Setting::text(
                "slot.name",
                "The replication slot. The default is `kauri_` and the connector's name, with characters other than `a-z0-9` in hexadecimal.",
            ),
            Setting::boolean("slot.failover", "Whether standbys may copy a new slot. It applies from PostgreSQL 17 on.").default("true"),
            Setting::text("publication.name", "It is created if it is missing. The default is the slot's name."),
        ],
        defaults: &[],
    };

    type Rows = PostgresRows;
    type Position = Position;
    type Mark = u64;

    async fn connect(settings: &Settings) -> Result<Self> {
        let server = Server::new(settings)?;
        let slot = slot_name(settings)?;
        let rows = Self::open_rows(settings).await?;
        let sql = "SELECT current_setting('server_version_num')::int, current_setting('wal_level'), pg_is_in_recovery(),
                          (SELECT coalesce(nullif(setting::int, 0), 60000) FROM pg_settings WHERE name = 'wal_sender_timeout')";
        let about = &rows.sql.query(sql, &[]).await?[0];
        if about.get::<_, i32>(0) < 150_000 {
            return Err(Error::setting("url", "change capture needs PostgreSQL 15 or newer"));
        }
        if let level @ ("minimal" | "replica") = about.get(1) {
            let advice = "run `ALTER SYSTEM SET wal_level = logical` and restart PostgreSQL";
            return Err(Error::setting("url", format!("the server's wal_level is {level}: {advice}")));
        }
        Ok(Self {
            has_failover: settings.boolean("slot.failover")
                && about.get::<_, i32>(0) >= 170_000
                && !about.get::<_, bool>(2),
            rereads: settings.text("unchanged.values") == "reread",
            silence_max: Duration::from_millis(about.get::<_, i32>(3).max(3000) as u64),
            replication: Replication::open(&server).await?,
            database: server.database,
            described: None,
            heard: Instant::now(),
            asked: Instant::now(),
            rows,
            slot,
            position: Position::default(),
            repeating: None,
            transaction: None,
            unseen: Vec::new(),
            relations: BTreeMap::new(),
        })
    }

    fn source_fields(&self) -> SourceFields {
        let coordinates = [("txId", Type::Int64), ("lsn", Type::Int64)];
        SourceFields { connector: "postgresql", database: Some(self.database.clone()), coordinates }
    }

    fn rows(&mut self) -> &mut PostgresRows {
        &mut self.rows
    }

    async fn open_rows(settings: &Settings) -> Result<PostgresRows> {
        PostgresRows::open(&Server::new(settings)?, settings, publication_name(settings)?).await
    }

    async fn survey(&mut self, tables: &mut Tables, prepares: bool) -> Result<()> {
        let names = Vec::from_iter(tables.captured().map(TableName::to_string));
        if names.iter().any(|name| tables.state(name).is_some_and(|state| !state.partitions.is_empty())) {
            self.settle().await?;
        }
        self.rows.sql.survey(&self.rows.publication, tables, prepares).await?;
        self.forget_seen().await?;
        for name in names {
            tables.state(&name).and_then(|state| state.seen.take_if(|view| self.has_passed(view)));
        }
        Ok(())
    }

    async fn start(&mut self, start: Start<Position>) -> Result<()> {
        let position = match start {
            Start::At(position) => Some(position),
            Start::First => None,
            Start::AfterLoss => {
                drop_slot(&self.rows.sql, &self.slot).await?;
                None
            }
        };
        self.position = match position {
            Some(position) => position,
            None => Position { lsn: self.create_slot().await?, ..Position::default() },
        };
        let slot = self.check_slot().await?;
        if self.end().await? < self.position.lsn {
            return Err(changes_lost("the server's log ends before the position, as after a restore from a backup"));
        }
        let last = self.position.last.filter(|last| last.commit_lsn >= slot);
        self.repeating = position.map(|position| Position { last, ..position });
        let command = format!(
            "START_REPLICATION SLOT \"{}\" LOGICAL {} (proto_version '1', publication_names {})",
            self.slot,
            PgLsn::from(last.map_or(slot, |last| last.commit_lsn.min(self.position.lsn))),
            quoted(&quoted(&self.rows.publication, '"'), '\''),
        );
        within(STATEMENT_TIMEOUT, "the replication stream", self.replication.start(&command)).await?;
        self.heard = Instant::now();
        // Only now the slot is ours, and cannot move any more.
        if self.check_slot().await? == slot {
            Ok(())
        } else {
            Err(Error::retriable("an earlier task has just advanced the slot"))
        }
    }

    async fn next(&mut self, tables: &mut Tables, wait: Duration) -> Result<bool> {
        let data = match self.replication.next().now_or_never() {
            None if !wait.is_zero() => timeout(wait, self.replication.next()).await.ok(),
            data => data,
        };
        let Some(data) = data.transpose()? else {
            let is_silent = !wait.is_zero() && self.heard.elapsed() >= self.silence_max;
            return if is_silent {
                Err(Error::retriable("PostgreSQL was silent for longer than wal_sender_timeout"))
            } else {
                Ok(false)
            };
        };
        self.heard = Instant::now();
        let malformed = || Error::fatal("PostgreSQL sent a malformed replication message");
        match pgoutput::parse(&data).ok_or_else(malformed)? {
            Message::Keepalive { .. } if self.transaction.is_some() => {}
            Message::Keepalive { end } | Message::Commit { end } => {
                self.transaction = None;
                self.check_repetition(end, None)?;
                if end > self.position.lsn {
                    self.position.lsn = end;
                    self.position.row = 0;
                }
            }
            Message::Begin { commit_lsn, time, xid } => {
                let transaction = Transaction { commit_lsn, time, xid };
                self.check_repetition(commit_lsn, Some(transaction))?;
                self.transaction = Some((transaction, 0));
                self.position.last = Some(transaction);
                self.unseen.push(xid);
            }
            Message::Relation(relation) => {
                // A table that is renamed keeps its topic, also while it waits for another one to catch up.
                let own = TableName::new(&relation.schema, &relation.table).to_string();
                let mut names = Vec::from_iter(tables.captured().map(TableName::to_string)).into_iter();
                let is_captured = tables.captured().any(|it| it.to_string() == own);
                let is_it = |name: &String| {
                    tables.live(name).is_some_and(|it| it.catalog.first().is_some_and(|it| *it == [relation.oid]))
                };
                let name = if is_captured { own } else { names.find(is_it).unwrap_or(own) };
                self.described = Some(relation.oid);
                self.relations.insert(relation.oid, (relation, name, None));
            }
            Message::Row { lsn, relation, is_update, before, after } => {
                if let Some(partition) = self.described.take().filter(|oid| *oid != relation)
                    && let Some(state) = self.relations.get(&relation).and_then(|(_, name, _)| tables.state(name))
                    && self.transaction.is_some_and(|(it, _)| it.commit_lsn >= self.position.lsn)
                {
                    state.partitions.insert(partition);
                }
                if let Some((origin, xid)) = self.count_row(lsn).ok_or_else(malformed)? {
                    let mut entry = self.relations.remove(&relation).ok_or_else(malformed)?;
                    self.change(tables, &mut entry, (is_update, before, after), (&origin, xid)).await?;
                    self.relations.insert(relation, entry);
                }
            }
            Message::Truncate { lsn, relations } => {
                self.described = None;
                if let Some((origin, xid)) = self.count_row(lsn).ok_or_else(malformed)? {
                    for (_, name, _) in relations.iter().filter_map(|oid| self.relations.get(oid)) {
                        tables.truncated(name, &origin, |view| sees(view, xid));
                    }
                }
            }
            Message::Other => {}
        }
        Ok(true)
    }

    fn position(&self) -> Position {
        self.position
    }

    fn is_between_transactions(&self) -> bool {
        self.transaction.is_none() && self.repeating.is_none()
    }

    fn confirm(&mut self, committed: &Confirmation<Position>) {
        if self.repeating.is_none() {
            self.replication.confirm(committed.position.lsn, committed.keeps_log);
        }
    }

    async fn writers(&mut self, name: &TableName) -> Result<Vec<String>> {
        let sql = "SELECT virtualtransaction FROM pg_locks WHERE mode = 'RowExclusiveLock' AND granted
                   AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
                   AND (relation = to_regclass($1) OR relation IN (SELECT relid FROM pg_partition_tree(to_regclass($1))))";
        Ok(self.rows.sql.query(sql, &[&name.quoted('"')]).await?.iter().map(|row| row.get(0)).collect())
    }

    async fn settle(&mut self) -> Result<()> {
        let settled = async {
            while !self.forget_seen().await? {
                sleep(Duration::from_millis(2)).await;
            }
            Ok::<_, Error>(())
        };
        within(
            STATEMENT_TIMEOUT,
            "a commit to become visible, as after a synchronous standby has confirmed it",
            settled,
        )
        .await
    }

    async fn end_of(rows: &mut PostgresRows) -> Result<u64> {
        Ok(rows.sql.query(&format!("SELECT {END}"), &[]).await?[0].get::<_, i64>(0).cast_unsigned())
    }

    fn includes(position: &Position, mark: &u64) -> bool {
        position.lsn >= *mark
    }

    fn meet(&mut self, _: &str, place: &Position) -> Meeting {
        // The position moves only with the first row of a transaction, and the table may need that row.
        let begun =
            self.transaction.map(|(transaction, row)| Position { lsn: transaction.commit_lsn, row, last: None });
        if self.position.is_before(place) && begun.is_none_or(|begun| begun.is_before(place)) {
            Meeting::NotYet
        } else {
            Meeting::Now
        }
    }

    async fn snapshot_origin(&mut self) -> Result<Origin> {
        // A standby has only what was committed up to its last replayed transaction.
        let time = "coalesce(CASE WHEN pg_is_in_recovery() THEN pg_last_xact_replay_timestamp() END, now())";
        let sql = format!("SELECT floor(extract(epoch FROM {time}) * 1000)::int8, {END}");
        let row = &self.rows.sql.query(&sql, &[]).await?[0];
        Ok(Origin { time: row.get(0), coordinates: [Value::Null, Value::Integer(row.get(1))] })
    }

    fn has_reached(&mut self, mark: &u64) -> bool {
        // Only a keepalive tells of the log's part that has no captured change.
        if self.position.lsn < *mark && self.asked.elapsed() >= Duration::from_millis(2) {
            self.replication.ask();
            self.asked = Instant::now();
        }
        self.position.lsn >= *mark
    }

    async fn begin_view(&mut self, name: &TableName) -> Result<String> {
        // A table that is rewritten looks empty to older snapshots.
        self.rows
            .sql
            .run(&format!(
                "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; LOCK {} IN ACCESS SHARE MODE",
                name.quoted('"')
            ))
            .await?;
        Ok(self.rows.sql.query(&format!("SELECT {}", current_view()), &[]).await?[0].get(0))
    }

    async fn end_view(&mut self) -> Result<()> {
        self.rows.sql.run("ROLLBACK").await
    }

    fn resource(settings: &Settings) -> Option<String> {
        let Server { host, port, .. } = Server::new(settings).ok()?;
        let slot = slot_name(settings).ok()?;
        Some(format!("the replication slot {slot} of {host}:{}", port.unwrap_or(5432)))
    }

    async fn reset(settings: &Settings) -> Result<()> {
        drop_slot(&Connection::open(&Server::new(settings)?).await?, &slot_name(settings)?).await
    }
}

async fn drop_slot(sql: &Connection, slot: &str) -> Result<()> {
    let statement = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = $1 AND database = current_database()";
    sql.query(statement, &[&slot]).await.map(drop)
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

fn publication_name(settings: &Settings) -> Result<String> {
    settings.optional("publication.name").map_or_else(|| slot_name(settings), |name| Ok(name.to_owned()))
}

/// The SQL for a view: the query's snapshot, and the end of the log.
fn current_view() -> String {
    format!("pg_current_snapshot() || ' ' || {}", END.replace("flush", "insert"))
}

/// Whether a snapshot, as `xmin:xmax:open,open`, sees a transaction that has committed.
fn sees(snapshot: &str, xid: u32) -> bool {
    // The log has only the low 32 bits of an id.
    let mut ids = snapshot
        .split(' ')
        .take(1)
        .flat_map(|it| it.split([':', ',']))
        .filter_map(|id| id.parse::<u64>().ok())
        .map(|id| id as u32);
    ids.nth(1).is_some_and(|end| xid.wrapping_sub(end).cast_signed() < 0) && !ids.any(|open| open == xid)
}

type Cells<'a> = Option<Vec<Cell<'a>>>;

impl PostgresLog {
    /// The position that the slot has been told, if there is a slot, and whether a session uses it.
    async fn slot_position(&self) -> Result<Option<(u64, bool)>> {
        let sql = "SELECT (confirmed_flush_lsn - '0/0')::int8, wal_status = 'lost',
                          database = current_database() AND plugin = 'pgoutput', active
                   FROM pg_replication_slots WHERE slot_name = $1";
        let Some(row) = self.rows.sql.query(sql, &[&self.slot]).await?.pop() else { return Ok(None) };
        match (row.get::<_, Option<i64>>(0), row.get(1), row.get(2)) {
            (_, _, None | Some(false)) => {
                Err(Error::setting("slot.name", format!("{} is of another database, or not of pgoutput", self.slot)))
            }
            (_, Some(true), _) => Err(changes_lost(format!("the server has removed the log of slot {}", self.slot))),
            (None, ..) => Err(Error::retriable(format!("another session is creating the slot {}", self.slot))),
            (Some(lsn), ..) => Ok(Some((lsn as u64, row.get(3)))),
        }
    }

    /// Returns the slot's position. The server would silently start there if ours is older.
    async fn check_slot(&self) -> Result<u64> {
        match self.slot_position().await? {
            Some((lsn, _)) if lsn <= self.position.lsn => Ok(lsn),
            Some(_) => {
                Err(changes_lost(format!("something else has advanced the slot {}, or Kauri was restored", self.slot)))
            }
            None => Err(changes_lost(format!("the slot {} does not exist any more", self.slot))),
        }
    }

    /// Returns where the slot's stream begins. A slot of an earlier attempt, or of Debezium, is kept.
    async fn create_slot(&mut self) -> Result<u64> {
        match self.slot_position().await? {
            Some((_, true)) => {
                let advice = "stop that one, or choose another slot";
                return Err(Error::setting(
                    "slot.name",
                    format!("another connector reads the slot {}: {advice}", self.slot),
                ));
            }
            Some((lsn, false)) => return Ok(lsn),
            None => {}
        }
        // No timeout: the server waits for every open transaction to end.
        tracing::info!(slot = self.slot, "creating the replication slot");
        let failover = if self.has_failover { ", FAILOVER" } else { "" };
        self.replication
            .command(&format!(
                "CREATE_REPLICATION_SLOT \"{}\" LOGICAL pgoutput (SNAPSHOT 'nothing'{failover})",
                self.slot
            ))
            .await?;
        Ok(self.slot_position().await?.ok_or_else(|| Error::retriable("the new slot was dropped at once"))?.0)
    }

    /// The stream has come to `lsn`, where this transaction commits if there is one. A server that was restored, or a
    /// standby that was behind, has other transactions there than were read.
    fn check_repetition(&mut self, lsn: u64, transaction: Option<Transaction>) -> Result<()> {
        let Some(before) = &mut self.repeating else { return Ok(()) };
        let is_expected = transaction.is_some() && before.last.take_if(|last| Some(*last) == transaction).is_some();
        let is_missing = before.last.is_some_and(|last| lsn > last.commit_lsn || transaction.is_some());
        if is_missing || transaction.is_some() && !is_expected && lsn < before.lsn {
            return Err(changes_lost(
                "the server has other transactions than were read from it, as after a restore or a failover",
            ));
        }
        self.repeating.take_if(|before| before.last.is_none() && lsn >= before.lsn);
        Ok(())
    }

    /// Moves the position past a row. Returns its origin and transaction unless it was read before; `None` outside of a
    /// transaction.
    fn count_row(&mut self, lsn: u64) -> Option<Option<(Origin, u32)>> {
        let (Transaction { commit_lsn, time, xid }, rows) = self.transaction.as_mut()?;
        *rows += 1;
        Some(((*commit_lsn, *rows) > (self.position.lsn, self.position.row)).then(|| {
            self.position.lsn = *commit_lsn;
            self.position.row = *rows;
            (Origin { time: *time, coordinates: [i64::from(*xid).into(), lsn.cast_signed().into()] }, *xid)
        }))
    }

    /// Whether the stream has had every transaction that a view sees.
    fn has_passed(&self, view: &str) -> bool {
        view.rsplit(' ').next().and_then(|end| end.parse().ok()) <= Some(self.position.lsn)
    }

    /// Returns whether queries see all streamed transactions.
    async fn forget_seen(&mut self) -> Result<bool> {
        if !self.unseen.is_empty() {
            let snapshot: String = self.rows.sql.query("SELECT pg_current_snapshot()::text", &[]).await?[0].get(0);
            self.unseen.retain(|xid| !sees(&snapshot, *xid));
        }
        Ok(self.unseen.is_empty())
    }

    async fn change(
        &mut self,
        tables: &mut Tables,
        (relation, name, layout): &mut (Relation, String, Option<Layout>),
        (is_update, before, mut after): (bool, Cells<'_>, Cells<'_>),
        (origin, xid): (&Origin, u32),
    ) -> Result<()> {
        if tables.state(name).is_none() {
            return Ok(());
        }
        for (new, old) in after.iter_mut().flatten().zip(before.iter().flatten()) {
            if let (Cell::Unchanged, Cell::Text(_)) = (*new, old) {
                *new = *old;
            }
        }

        if layout.is_none() {
            *layout = self.layout(tables, relation, name).await?;
        }
        let Some(layout) = layout else { return Ok(()) };
        let rows = [&before, &after].map(|cells| cells.as_ref().map(|cells| layout.row(relation, cells)).transpose());
        let (old, mut new) = match rows {
            [Ok(old), Ok(new)] => (old, new),
            [Err(why), _] | [_, Err(why)] => {
                tables.stop(name, why);
                return Ok(());
            }
        };
        let mut header = None;
        if let Some((cells, row)) = after.as_ref().zip(new.as_mut()) {
            let missing = Vec::from_iter((0..cells.len()).filter(|&at| matches!(cells[at], Cell::Unchanged)));
            let lacks_placeholder = || missing.iter().any(|&at| row[at].is_null());
            // The log has the old key only if that has changed, or is large.
            if !missing.is_empty()
                && (self.rereads || before.is_some() || tables.needs_snapshot(name) || lacks_placeholder())
            {
                header = match self.reread(relation, layout, cells).await {
                    Ok(Some(mut now)) => {
                        missing
                            .iter()
                            .for_each(|&at| row[at] = now.remove(&relation.columns[at].name).unwrap_or_default());
                        Some((REREAD, Vec::from_iter(missing.iter().map(|&at| &*relation.columns[at].name)).join(",")))
                    }
                    Ok(None) => Some((header::SUPERSEDED, String::new())),
                    Err(error) if error.is_retriable() => return Err(error),
                    Err(error) => {
                        tables.stop(name, format!("has a large value that could not be read again: {error}"));
                        return Ok(());
                    }
                };
            }
        }
        let change = match (old, new) {
            (before, Some(after)) if is_update => Change::Update { before, after },
            (_, Some(after)) => Change::Create(after),
            (Some(before), None) => Change::Delete(before),
            (None, None) => return Err(Error::fatal("PostgreSQL sent a change without a row")),
        };
        if let Some(record) = tables.change(&layout.table, change, origin, |view| sees(view, xid)).last_mut() {
            let lacks_values = after.iter().flatten().any(|cell| matches!(cell, Cell::Unchanged));
            record.headers.retain(|(name, _)| name != header::LITERAL || !lacks_values || header.is_some());
            record.headers.extend(header.map(|(name, value)| (name.to_owned(), Some(value.into()))));
        }
        Ok(())
    }

    /// The values that the row with this key has now, by their names. `None` if it is gone.
    async fn reread(
        &mut self,
        relation: &Relation,
        layout: &mut Layout,
        cells: &[Cell<'_>],
    ) -> Result<Option<BTreeMap<String, Value>>> {
        self.settle().await?;
        let shape = match layout.shape.take() {
            Some(shape) => shape,
            None => self.rows.shape(&TableName::new(&relation.schema, &relation.table)).await?,
        };
        let equation = |&at: &usize| match cells[at] {
            Cell::Text(text) => {
                Ok(format!(" AND {} = {}", quoted(&relation.columns[at].name, '"'), quoted(text, '\'')))
            }
            Cell::Null | Cell::Unchanged => Err(Error::fatal("the log lacks its key")),
        };
        let key = layout.key.iter().map(equation).collect::<Result<String>>()?;
        let mut found = self.rows.select(&shape, &key).await?;
        let row = within(STATEMENT_TIMEOUT, "a row", found.try_next()).await?;
        drop(found);
        let values = row.map(|row| shape.fields.iter().map(|field| field.name.to_string()).zip(row.values).collect());
        layout.shape = Some(shape);
        Ok(values)
    }

    /// `None` if the table has stopped.
    async fn layout(&mut self, tables: &mut Tables, relation: &Relation, name: &str) -> Result<Option<Layout>> {
        let mut fields = Vec::new();
        let mut kinds = Vec::new();
        for column in &relation.columns {
            let kind = self.rows.kind(column.type_oid, column.type_modifier).await?;
            fields.push(Field::new(&*column.name, kind.schema()));
            kinds.push(kind);
        }
        let mut key = Vec::from_iter((0..fields.len()).filter(|&index| relation.columns[index].is_key));
        if relation.identity == b'f' {
            // The log marks all columns as key, so ask the catalog. A renamed column is matched by its position.
            let today = match self.rows.shape(&TableName::new(&relation.schema, &relation.table)).await {
                Err(error) if error.is_retriable() => return Err(error),
                today => today.ok(),
            };
            let index = |today: &Shape<_>, at: usize| {
                fields.iter().position(|it| it.name == today.fields[at].name).unwrap_or(at)
            };
            key = today.iter().flat_map(|today| today.key.iter().map(|&at| index(today, at))).collect();
            // The key has got a column since. The others alone would not tell the rows apart.
            if key.iter().any(|at| *at >= fields.len()) {
                key.clear();
            }
        }
        let columns = Vec::from_iter(relation.columns.iter().map(|column| name_hash(&column.name)));
        // Without a key, no copy could find the old row of this change if a migration has changed that.
        // And a publication may just have lost a column of the key.
        if key.is_empty() || !knows(tables, name, &columns) || !has_key_columns(tables, name, &columns) {
            self.settle().await?;
            self.survey(tables, true).await?;
            tables.compare_forms(&mut self.rows).await?;
        }
        // A column had this name only between two surveys, and its values may have another one now.
        if !knows(tables, name, &columns) {
            tables.state(name).into_iter().for_each(|state| state.former.extend(&columns));
            tables.migrated(name, false);
        }
        let name =
            tables.captured().find(|it| it.to_string() == name).expect("a table with a state has a name").clone();
        Ok(tables.table(&name, (&fields, &key)).map(|table| Layout { table, kinds, key, shape: None }))
    }
}

impl Layout {
    /// The error completes "the table x".
    fn row(&self, relation: &Relation, cells: &[Cell<'_>]) -> Result<Vec<Value>, String> {
        if cells.len() != self.kinds.len() {
            return Err("has a row with other columns than the log names".to_owned());
        }
        let value = |((cell, kind), column): ((&Cell<'_>, &Kind), &pgoutput::Column)| match cell {
            Cell::Null => Ok(Value::Null),
            Cell::Unchanged => Ok(kind.unavailable()),
            Cell::Text(text) => kind.value(text).ok_or_else(|| Kind::mismatch(&column.name)),
        };
        cells.iter().zip(&self.kinds).zip(&relation.columns).map(value).collect()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_snapshot_sees_the_earlier_transactions_that_are_not_open() {
        let seen = |snapshot, xids: [u32; 4]| xids.map(|xid| super::sees(snapshot, xid));
        assert_eq!(seen("10:20:10,15 99", [9, 15, 16, 20]), [true, false, true, false]);
        assert_eq!(seen("4294967290:4294967300:", [4_294_967_295, 3, 4, 99]), [true, true, false, false]);
    }
}
