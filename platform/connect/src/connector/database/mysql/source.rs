//! `mysql-source`: the changes of tables, from the binary log.
//!
//! Invariant: a position names transactions by their GTIDs and never by files, so it holds on every replica.

use std::{collections::BTreeMap, hash::Hasher, time::Duration};

use futures_util::{FutureExt, StreamExt};
use mysql_async::{
    BinlogStream, BinlogStreamRequest, Row,
    binlog::events::{Event, EventData, GtidEvent, RowsEventData, TableMapEvent},
};
use mysql_common::io::ParseBuf;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use super::{
    MySqlRows,
    binlog::Columns,
    cascades::Cascades,
    connect, describe,
    gtid::GtidSet,
    query,
    statement::{Effect, Statement},
    types::Charset,
    unlogged::{Statistics, Unlogged},
};
use crate::{
    Class, Error, Result, Settings, Type, Value,
    connector::database::{
        STATEMENT_TIMEOUT, Server, TableName,
        capture::{
            self, Change, Finding, Log, Meeting, Origin, Place, RETYPED, Remedy, SourceFields, Start, Table, Tables,
            changes_lost, name_hash,
        },
        rows::Rows,
        within,
    },
};

/// How often an idle server sends a heartbeat.
const HEARTBEAT: Duration = Duration::from_secs(1);
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How long the lock of a table without a key is waited for. New writers of that table wait meanwhile.
const LOCK_WAIT: Duration = Duration::from_millis(300);

/// The variables that capture needs, with their values and the statements that set them.
const VARIABLES: [(&str, &str, &str); 7] = [
    ("log_bin", "ON", "start the server with --log-bin"),
    ("log_replica_updates", "ON", "start the server with --log-replica-updates"),
    ("gtid_mode", "ON", "run `SET PERSIST_ONLY enforce_gtid_consistency = ON, gtid_mode = ON` and restart the server"),
    ("binlog_format", "ROW", "run `SET PERSIST binlog_format = ROW`"),
    ("binlog_row_image", "FULL", "run `SET PERSIST binlog_row_image = FULL`"),
    ("binlog_row_metadata", "FULL", "run `SET PERSIST binlog_row_metadata = FULL`"),
    ("binlog_row_value_options", "", "run `SET PERSIST binlog_row_value_options = ''`"),
];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// The transactions that have been read to their end.
    gtids: GtidSet,
    /// By GTID and table, the rows that have been read of an unfinished transaction. They are counted by table, so
    /// that a change of `tables` shifts nothing. Another server may send other transactions first.
    rows: BTreeMap<String, BTreeMap<String, u64>>,
    /// The GTID and the commit time of the last transaction that the stream has begun. A server that was restored gives
    /// its GTIDs out again.
    last: Option<(String, u64, u64)>,
    statistics: Statistics,
}

impl Place for Position {
    fn is_before(&self, other: &Self) -> bool {
        !self.gtids.includes(&other.gtids)
    }
}

pub(crate) struct MySqlLog {
    rows: MySqlRows,
    server: Server,
    server_id: u32,
    /// Where the first stream begins.
    first_gtids: Option<GtidSet>,
    folds_case: bool,
    logs_cascades: bool,
    cascades: Cascades,
    unlogged: Unlogged,
    events: Option<BinlogStream>,
    heard: Instant,
    charsets: BTreeMap<u16, String>,
    /// By the name of the captured table.
    layouts: BTreeMap<String, Layout>,
    transaction: Option<Transaction>,
    position: Position,
    /// The transaction of [`Position::last`] is asked for again, and has not come yet.
    is_repeating: bool,
    /// What the log lacked at the last survey. The stream has had time to pass what was already on its way.
    purged: GtidSet,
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
    /// It was read to its end before.
    is_repeated: bool,
    /// The names of captured tables by their ids, which hold only within a transaction.
    tables: BTreeMap<u64, String>,
    /// The same for the tables, captured or not, from which a cascade can start.
    parents: BTreeMap<u64, String>,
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

impl Log for MySqlLog {
    const CLASS: Class = Class {
        name: "mysql-source",
        description: "Captures the rows and changes of tables in MySQL 8.4 or newer, in Debezium's envelope, exactly \
                      once. The server needs `gtid_mode=ON` and `binlog_row_metadata=FULL`, and the user the privileges \
                      `SELECT`, `REPLICATION SLAVE` and `REPLICATION CLIENT`, and `LOCK TABLES` for tables without a key.",
        settings: capture::settings![
            "`mysql://user@host:port/database`. The database may be left out.",
            Setting::choice(
                "bigint.unsigned.handling.mode",
                &["precise", "long"],
                "A decimal, or an integer that stops its table from 2^63 on."
            )
            .default("precise"),
            Setting::text(
                "start.gtids",
                "The transactions that an earlier connector has read. The first stream begins after them, and not at the end."
            ),
            Setting::choice(
                "unlogged.sessions",
                &["seen", "warn", "ignore"],
                "With `seen`, all copies are compared when a client sets `sql_log_bin`, whose changes the log may lack. \
                 `warn` means the same."
            )
            .default("seen"),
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

    type Rows = MySqlRows;
    type Position = Position;
    type Mark = GtidSet;

    async fn connect(settings: &Settings) -> Result<Self> {
        let mut rows = MySqlRows::open(settings).await?;
        let connection = &mut rows.0;
        // MariaDB's versions begin at 10, but it has no gtid_mode.
        if connection.server_version() < (8, 4, 0) {
            return Err(Error::setting("url", "change capture needs MySQL 8.4 or newer"));
        }
        let variables = query::<(String, Option<String>)>(connection, "SHOW GLOBAL VARIABLES").await?;
        let variable =
            |name: &str| variables.iter().find(|(found, _)| found == name).and_then(|(_, value)| value.as_deref());
        if let Some((name, _, advice)) = VARIABLES.iter().find(|(name, wanted, _)| variable(name) != Some(wanted)) {
            return Err(Error::setting(
                "url",
                format!("the server's {name} is {}: {advice}", variable(name).unwrap_or("missing")),
            ));
        }
        // A survey needs the other privilege of replication.
        query::<Row>(connection, "SHOW REPLICAS").await?;
        let charsets = query(connection, "SELECT id, character_set_name FROM information_schema.collations").await?;
        let first_gtids = settings.optional("start.gtids").map(|text| GtidSet::try_from(text.to_owned())).transpose();
        Ok(Self {
            server: Server::new(settings)?,
            server_id: server_id(settings),
            first_gtids: first_gtids.map_err(|why| Error::setting("start.gtids", why))?,
            folds_case: variable("lower_case_table_names") == Some("1"),
            // The variable exists from 9.6 on.
            logs_cascades: variable("innodb_native_foreign_keys") == Some("OFF"),
            cascades: Cascades::default(),
            unlogged: Unlogged::new(settings),
            charsets: charsets.into_iter().collect(),
            heard: Instant::now(),
            is_repeating: false,
            purged: GtidSet::default(),
            rows,
            events: None,
            layouts: BTreeMap::new(),
            transaction: None,
            position: Position::default(),
        })
    }

    fn source_fields(&self) -> SourceFields {
        SourceFields { connector: "mysql", database: None, coordinates: [("gtid", Type::String), ("row", Type::Int64)] }
    }

    fn rows(&mut self) -> &mut MySqlRows {
        &mut self.rows
    }

    async fn open_rows(settings: &Settings) -> Result<MySqlRows> {
        MySqlRows::open(settings).await
    }

    async fn survey(&mut self, tables: &mut Tables, _: bool) -> Result<()> {
        if !self.position.gtids.includes(&self.purged) {
            return Err(changes_lost("the server has transactions that its log lacks, as after loading a dump"));
        }
        self.purged = gtids(&mut self.rows, "gtid_purged").await?;
        let status = query::<(String, u64, String, String, String)>(&mut self.rows.0, "SHOW BINARY LOG STATUS").await?;
        let is_logged = |schema: &str| {
            let has = |list: &str| list.split(',').any(|it| it == schema);
            status.iter().all(|(_, _, only, ignored, _)| if only.is_empty() { !has(ignored) } else { has(only) })
        };
        if !self.logs_cascades {
            self.cascades = Cascades::read(&mut self.rows.0).await?;
        }
        let mut found = Vec::new();
        for (name, _) in self.rows.list().await?.into_iter().filter(|(name, _)| tables.options.selects(name, false)) {
            let failure = if !is_logged(&name.schema) {
                Some("is not in the binary log: remove the server's binlog-do-db or binlog-ignore-db".to_owned())
            } else if tables.captured().any(|known| *known == name) {
                None
            } else {
                self.obstacle(&name, !tables.skips_snapshots).await?
            };
            found.push((name, failure.map_or(Finding::Fine, Finding::Failure)));
        }
        tables.survey(found);
        self.cascades.add_notes(tables);
        let check = self.unlogged.check(&mut self.rows.0, &self.position.statistics).await?;
        check.note.into_iter().for_each(|note| tables.note(note));
        // The first survey comes before the position is known.
        if self.events.is_some() {
            self.position.statistics = check.statistics;
            if check.is_suspicious {
                tables.suspect_all("may have been changed by a session that has set sql_log_bin");
            }
        }
        for name in Vec::from_iter(tables.captured().cloned()) {
            let text = name.to_string();
            if !is_logged(&name.schema) {
                tables.stop(&text, "is not in the binary log");
            }
            let is_passed =
                |view: &mut String| GtidSet::try_from(view.clone()).is_ok_and(|it| self.position.gtids.includes(&it));
            tables.state(&text).and_then(|state| state.seen.take_if(is_passed));
        }
        Ok(())
    }

    async fn start(&mut self, start: Start<Position>) -> Result<()> {
        let first = self.first_gtids.take().filter(|_| matches!(start, Start::First));
        self.position = match start {
            Start::At(position) => position,
            Start::First | Start::AfterLoss => Position {
                statistics: self.unlogged.check(&mut self.rows.0, &Statistics::default()).await?.statistics,
                gtids: first.unwrap_or(self.end().await?),
                ..Position::default()
            },
        };
        let purged = gtids(&mut self.rows, "gtid_purged").await?;
        if !self.position.gtids.includes(&purged) {
            return Err(changes_lost("the server has purged that part of its binary log"));
        } else if !self.end().await?.includes(&self.position.gtids) {
            return Err(changes_lost(
                "the server lacks transactions that were captured from it; if it is a replica, let it catch up",
            ));
        }
        let mut known = self.position.gtids.clone();
        if let Some((source, number, _)) = self
            .position
            .last
            .as_ref()
            .filter(|(source, it, _)| known.has(source, *it, *it) && !purged.has(source, *it, *it))
        {
            known.remove(source, *number);
            self.is_repeating = true;
        }
        let mut connection = connect(&self.server).await?;
        // The server waits for us while Kauri is slow.
        query::<Row>(
            &mut connection,
            &format!("SET net_write_timeout = 600, @source_heartbeat_period = {}", HEARTBEAT.as_nanos()),
        )
        .await?;
        let request =
            BinlogStreamRequest::new(self.server_id).with_gtid().with_gtid_set(known.sids().map_err(Error::fatal)?);
        self.events = Some(within(STATEMENT_TIMEOUT, "the binary log", connection.get_binlog_stream(request)).await?);
        self.heard = Instant::now();
        Ok(())
    }

    async fn next(&mut self, tables: &mut Tables, wait: Duration) -> Result<bool> {
        let events = self.events.as_mut().expect("the stream has begun");
        let event = match events.next().now_or_never() {
            None if !wait.is_zero() => timeout(wait, events.next()).await.ok(),
            event => event,
        };
        let Some(event) = event else {
            let is_silent = !wait.is_zero() && self.heard.elapsed() >= SILENCE_MAX;
            return if is_silent {
                Err(Error::retriable("MySQL has sent no heartbeat for a minute"))
            } else {
                Ok(false)
            };
        };
        self.heard = Instant::now();
        self.handle(tables, &event.ok_or_else(|| Error::retriable("MySQL has ended the binary log's stream"))??)
            .map(|()| true)
    }

    fn position(&self) -> Position {
        self.position.clone()
    }

    fn is_between_transactions(&self) -> bool {
        self.transaction.is_none() && !self.is_repeating
    }

    async fn settle(&mut self) -> Result<()> {
        // The set has only the characters of UUIDs, tags and numbers, or it would not have parsed.
        self.run(&format!("DO WAIT_FOR_EXECUTED_GTID_SET('{}')", self.position.gtids)).await
    }

    async fn end_of(rows: &mut MySqlRows) -> Result<GtidSet> {
        gtids(rows, "gtid_executed").await
    }

    fn includes(position: &Position, mark: &GtidSet) -> bool {
        position.gtids.includes(mark)
    }

    fn meet(&mut self, table: &str, place: &Position) -> Meeting {
        if self.position.is_before(place) {
            return Meeting::NotYet;
        } else if place.is_before(&self.position) {
            return Meeting::Missed;
        }
        // The table may have had a part of the next transaction.
        for rows in self.position.rows.values_mut() {
            rows.remove(table);
        }
        for (gtid, rows) in &place.rows {
            let own = rows.get(table).map(|count| (table.to_owned(), *count));
            self.position.rows.entry(gtid.clone()).or_default().extend(own);
        }
        Meeting::Now
    }

    async fn snapshot_origin(&mut self) -> Result<Origin> {
        let times = query::<i64>(&mut self.rows.0, "SELECT CAST(unix_timestamp(now(3)) * 1000 AS signed)").await?;
        let time = *times.first().ok_or_else(|| Error::retriable("MySQL has not told its time"))?;
        Ok(Origin { time, coordinates: [Value::Null, Value::Null] })
    }

    fn has_reached(&mut self, mark: &GtidSet) -> bool {
        self.position.gtids.includes(mark)
    }

    /// A view has no GTIDs, so another connection keeps the table's writers out while they are read.
    async fn begin_view(&mut self, name: &TableName) -> Result<String> {
        let mut locker = connect(&self.server).await?;
        let id = locker.id();
        let lock = format!("LOCK TABLES {} READ", name.quoted('`'));
        let Ok(locked) = timeout(LOCK_WAIT, query::<Row>(&mut locker, &lock)).await else {
            self.run(&format!("KILL {id}")).await?;
            return Err(Error::fatal(
                "the table has no key, so it is locked for a moment, and an open transaction prevents that",
            ));
        };
        locked?;
        self.run("START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY").await?;
        let seen = self.end().await?;
        query::<Row>(&mut locker, "UNLOCK TABLES").await?;
        Ok(seen.to_string())
    }

    async fn end_view(&mut self) -> Result<()> {
        self.run("ROLLBACK").await
    }
}

async fn gtids(rows: &mut MySqlRows, variable: &str) -> Result<GtidSet> {
    query::<String>(&mut rows.0, &format!("SELECT @@global.{variable}"))
        .await?
        .concat()
        .try_into()
        .map_err(Error::fatal)
}

fn server_id(settings: &Settings) -> u32 {
    if settings.optional("server.id").is_some() {
        return settings.integer("server.id");
    }
    let mut hasher = siphasher::sip::SipHasher::new();
    hasher.write(format!("{} {}", settings.name(), settings.text("topic.prefix")).as_bytes());
    hasher.finish() as u32 | 1 << 30
}

impl MySqlLog {
    async fn run(&mut self, sql: &str) -> Result<()> {
        query::<Row>(&mut self.rows.0, sql).await.map(drop)
    }

    /// What keeps a table from being captured. It completes "the table x".
    async fn obstacle(&mut self, name: &TableName, needs_snapshot: bool) -> Result<Option<String>> {
        let (engine, columns) = describe(&mut self.rows.0, Some(&name.schema), &name.table).await?;
        if columns.is_empty() {
            // It has just been dropped, which its snapshot or the next survey finds.
            return Ok(None);
        }
        if engine != "InnoDB" {
            return Ok(Some(format!("has no transactions: run `ALTER TABLE {name} ENGINE = InnoDB`")));
        }
        if let Err(error) = self.run(&format!("SELECT * FROM {} LIMIT 0", name.quoted('`'))).await {
            return if error.is_retriable() { Err(error) } else { Ok(Some(format!("may not be read: {error}"))) };
        }
        if needs_snapshot && columns.iter().all(|column| !column.is_key) {
            // The server checks the privilege, which is one of the database, before it misses the table.
            let absent = TableName::new(&name.schema, "kauri_connect_absent").quoted('`');
            if self
                .run(&format!("LOCK TABLES {absent} READ; UNLOCK TABLES"))
                .await
                .is_err_and(|error| error.to_string().contains("Access denied"))
            {
                return Ok(Some(format!(
                    "has no key, so its snapshot locks it: grant LOCK TABLES on {}.*",
                    name.schema
                )));
            }
        }
        Ok(columns.iter().find_map(|column| {
            Some(format!("has the column {}, which {}", column.name, Charset::named(column.charset.as_ref()?).err()?))
        }))
    }

    fn handle(&mut self, tables: &mut Tables, event: &Event) -> Result<()> {
        let malformed = |error| Error::fatal(format!("the binary log has a malformed event: {error}"));
        match event.read_data().map_err(malformed)? {
            Some(EventData::GtidEvent(gtid)) => self.begin(&gtid)?,
            Some(EventData::XidEvent(_) | EventData::XaPrepareLogEvent(_)) => self.finish(),
            Some(EventData::QueryEvent(statement)) => self.statement(tables, &statement.query(), &statement.schema()),
            Some(EventData::ExecuteLoadQueryEvent(load)) => self.statement(tables, &load.query(), &load.schema()),
            Some(EventData::TableMapEvent(map)) => self.map_table(tables, &map, event.data())?,
            Some(EventData::RowsEvent(rows)) => self.change(tables, &rows),
            Some(EventData::IncidentEvent(_)) => return Err(changes_lost("the server has logged an incident")),
            _ => {}
        }
        Ok(())
    }

    fn begin(&mut self, event: &GtidEvent) -> Result<()> {
        self.finish();
        let mut transaction = Transaction::new(event);
        let own = (transaction.source.clone(), transaction.number, event.original_commit_timestamp());
        match self.position.last.as_ref().filter(|last| (&last.0, last.1) == (&own.0, own.1)) {
            Some(last) if *last != own => {
                return Err(changes_lost(
                    "the server has other transactions than were read from it, as after a restore",
                ));
            }
            Some(_) => transaction.is_repeated = std::mem::take(&mut self.is_repeating),
            None => {}
        }
        if !self.is_repeating {
            self.position.last = Some(own);
        }
        self.transaction = Some(transaction);
        Ok(())
    }

    fn finish(&mut self) {
        if let Some(transaction) = self.transaction.take() {
            self.position.gtids.add(&transaction.source, transaction.number, transaction.number);
            self.position.rows.remove(&transaction.gtid);
        }
    }

    fn map_table(&mut self, tables: &mut Tables, map: &TableMapEvent<'_>, bytes: &[u8]) -> Result<()> {
        let name = TableName::new(&map.database_name(), &map.table_name());
        let text = name.to_string();
        if let Some(transaction) = &mut self.transaction {
            transaction.tables.remove(&map.table_id());
            if self.cascades.is_parent(&text) && !transaction.is_repeated {
                transaction.parents.insert(map.table_id(), text.clone());
            }
        }
        if tables.state(&text).is_none() || self.transaction.as_ref().is_some_and(|it| it.is_repeated) {
            return Ok(());
        }
        if self.layouts.get(&text).is_none_or(|layout| layout.event != bytes) {
            let Ok(columns) = Columns::new(map, &self.charsets).map_err(|why| tables.stop(&text, why)) else {
                return Ok(());
            };
            let Some(table) = tables.table(&name, (&columns.fields(), &columns.key)) else { return Ok(()) };
            self.layouts.insert(text.clone(), Layout { event: bytes.to_vec(), columns, table });
        }
        let transaction = self.transaction.as_mut().ok_or_else(|| changes_lost("rows were logged without a GTID"))?;
        transaction.tables.insert(map.table_id(), text);
        Ok(())
    }

    fn statement(&mut self, tables: &mut Tables, sql: &str, schema: &str) {
        let Some(transaction) = &mut self.transaction else { return };
        let begins =
            |word: &str| sql.trim_start().get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word));
        match transaction.kind {
            // The second is how `CREATE TABLE .. SELECT` begins.
            TransactionKind::Statement if sql == "BEGIN" || sql.ends_with(" START TRANSACTION") => {
                return transaction.kind = TransactionKind::Plain;
            }
            TransactionKind::Statement if begins("XA START") => return transaction.kind = TransactionKind::Xa,
            TransactionKind::Statement => {}
            _ if sql == "COMMIT" || sql == "ROLLBACK" => return self.finish(),
            _ if begins("SAVEPOINT") || begins("ROLLBACK") || begins("XA ") => return,
            _ => {}
        }
        let statement = Statement::new(sql, schema);
        let is_alone = transaction.kind == TransactionKind::Statement;
        let effects =
            tables.captured().filter_map(|name| Some((name.to_string(), statement.effect(name, self.folds_case)?)));
        for (name, effect) in Vec::from_iter(effects.filter(|_| !transaction.is_repeated)) {
            // A table that is ahead has had this statement, and one that is held gets it later.
            let Some(state) = tables.state(&name) else { continue };
            let effect = match statement.key_replacement() {
                Some(new) if effect == Effect::Rekeys && state.keeps_key(&new.columns) => new.effect,
                _ => effect,
            };
            let mut reuses_name = false;
            if is_alone && effect != Effect::Mentions {
                state.former.extend(statement.removed_columns().map(|name| name_hash(&name)));
                reuses_name = statement.added_columns().any(|name| state.former.contains(&name_hash(&name)));
                tables.altered.insert(name.clone());
            }
            match effect {
                // A copy still has the values of the earlier column of that name.
                Effect::Alters | Effect::Retypes if reuses_name => tables.migrated(&name, false),
                _ if !is_alone => tables.stop(&name, "was used by a session with binlog_format=STATEMENT"),
                Effect::Truncates => tables.truncated(&name, &transaction.origin(0), |view| transaction.is_in(view)),
                Effect::Fills => tables.migrated(&name, false),
                Effect::Rekeys => tables.migrated(&name, true),
                Effect::Replaces(why) => tables.suspect(&name, why, Remedy::Snapshot),
                Effect::Removes(why) => tables.suspect(&name, why, Remedy::Warn),
                Effect::Retypes => tables.suspect(&name, RETYPED, Remedy::Snapshot),
                Effect::Alters | Effect::Mentions => {}
            }
        }
        if is_alone {
            self.finish();
        } else if !transaction.is_repeated && statement.may_write_others() {
            // The user sees no triggers, and the catalog may have changed since.
            tables.suspect_all(
                "may have been changed through a trigger or a view by a session with binlog_format=STATEMENT",
            );
        }
    }

    fn change(&mut self, tables: &mut Tables, event: &RowsEventData<'_>) {
        let Some(transaction) = &mut self.transaction else { return };
        let parent = transaction.parents.get(&event.table_id());
        if let Some(parent) = parent.filter(|_| event.columns_after_image().is_none()) {
            self.cascades.fire(parent, tables);
        }
        let Some(name) = transaction.tables.get(&event.table_id()) else { return };
        let before = event.columns_before_image();
        let after = event.columns_after_image();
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
            return tables.stop(name, format!("was changed by {writer}"));
        }

        let layout = &self.layouts[name];
        let mut input = ParseBuf(event.rows_data());
        while !input.is_empty() {
            let mut row = || layout.columns.row(&mut input);
            let change = match (before, after) {
                (None, _) => row().map(Change::Create),
                (_, None) => row().map(Change::Delete),
                _ => row().and_then(|before| Ok(Change::Update { before: Some(before), after: row()? })),
            };
            let change = match change {
                Ok(change) => change,
                Err(column) => {
                    return tables.stop(name, format!("has a malformed value of {column} in the binary log"));
                }
            };
            if let (Some(parent), Change::Update { before: Some(before), after }) = (parent, &change)
                && layout.columns.key.iter().any(|&at| before[at] != after[at])
            {
                self.cascades.fire(parent, tables);
            }
            let seen = *transaction.rows.entry(name.clone()).and_modify(|seen| *seen += 1).or_insert(1);
            let read = self.position.rows.entry(transaction.gtid.clone()).or_default().entry(name.clone()).or_default();
            if seen > *read {
                *read = seen;
                tables.change(&layout.table, change, &transaction.origin(seen - 1), |view| transaction.is_in(view));
            }
        }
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
            is_repeated: false,
            tables: BTreeMap::new(),
            parents: BTreeMap::new(),
            rows: BTreeMap::new(),
        }
    }

    fn origin(&self, row: u64) -> Origin {
        Origin { time: self.time, coordinates: [self.gtid.as_str().into(), row.cast_signed().into()] }
    }

    fn is_in(&self, gtids: &str) -> bool {
        GtidSet::try_from(gtids.to_owned()).is_ok_and(|gtids| gtids.has(&self.source, self.number, self.number))
    }
}
