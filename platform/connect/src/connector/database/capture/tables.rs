//! The state of each captured table, and the records that the next read returns.
//!
//! Invariant: a table whose changes are known to be incomplete has stopped and sends nothing, and one whose changes may
//! be has a notice. Both are stored with the position, and only a snapshot with a truncation leaves neither. An
//! operator can also clear the notices.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    hash::Hasher,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use siphasher::sip128::{Hasher128, SipHasher13};

use super::{
    options::{Exposure, Options},
    table::{Change, Origin, SourceFields, Table, now},
};
use crate::{
    Field, Health, Placement, Record, Value,
    connector::database::{TableName, rows::row_bytes, sink::ColumnType},
    data::header,
};

/// A read returns once its rows take about this much memory.
const READ_BYTES: usize = 512 << 10;
/// What a record takes beside its rows.
const RECORD_BYTES: usize = 1024;
/// How many keys are remembered as sent. A snapshot repeats the rows of further ones.
const SENT_KEYS_MAX: usize = 200_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::connector::database) struct State {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) snapshot: Option<Snapshot>,
    /// For a table without a key: the transactions that its snapshot has, until the stream has passed them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::connector::database) seen: Option<String>,
    /// Each completes "the table x".
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) stopped: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) notice: Option<String>,
    /// Its last columns, if the options hide any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    columns: Vec<String>,
    /// The [`name_hash`] of each column that it has lost, and whose values a copy may still have. 0 is any name.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(in crate::connector::database) former: BTreeSet<u32>,
    /// A hash of the names and types of its key, as its topic has it.
    pub(super) key: Option<u32>,
    /// Numbers by which PostgreSQL's source notices changes that the log lacks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(in crate::connector::database) catalog: Vec<Vec<u32>>,
    /// The partitions that PostgreSQL's stream has had rows of since the last survey.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(in crate::connector::database) partitions: BTreeSet<u32>,
    /// The transaction that has given it another file, and the place before which the log must explain that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::connector::database) rewrite: Option<(u32, u64)>,
    /// The last transaction of PostgreSQL's stream that has truncated it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::connector::database) truncated_by: Option<u32>,
    /// The sum of the hashes of the keys that the stream has added since then. Once the table was read: that minus the
    /// table's sum, and the view of that query, whose transactions alone change the number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::connector::database) key_sum: Option<(i64, Option<String>)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Snapshot {
    /// The literals of the last key that was sent.
    pub(super) after: Vec<String>,
    pub(super) rows: u64,
    /// The topic may have rows of the table already.
    pub(super) repeats: bool,
    /// A truncation is still to be sent.
    pub(super) truncates: bool,
}

/// What the catalog says of a selected table now. The texts complete "the table x".
pub(in crate::connector::database) enum Finding {
    Fine,
    Warning(String),
    /// It cannot be captured until the cause is removed.
    Failure(String),
}

pub(in crate::connector::database) struct Tables {
    pub(in crate::connector::database) options: Options,
    source: SourceFields,
    pub(super) states: BTreeMap<String, State>,
    pub(super) names: BTreeMap<String, TableName>,
    /// The tables that were captured once, and are not selected now.
    pub(super) left: BTreeSet<String>,
    /// The columns that the log lacks, as `schema.table.column`.
    pub(in crate::connector::database) unlogged: BTreeSet<String>,
    /// The first survey of a connector with `snapshot.mode=no_data` gives no snapshots.
    pub(in crate::connector::database) skips_snapshots: bool,
    findings: Health,
    /// The tables whose snapshots must begin again.
    pub(super) restarted: BTreeSet<String>,
    /// The rows of a snapshot that wait for the stream, by the hashes of their keys, with their order.
    pub(super) chunk: BTreeMap<u128, (usize, Vec<Value>)>,
    /// The hashes of the keys that the stream has sent of tables that need a snapshot.
    sent: BTreeMap<String, BTreeSet<u128>>,
    pub(super) records: Vec<Record>,
    pub(super) bytes: usize,
    last_truncation: i64,
    /// The commit time of the last change, unless the stream has caught up since.
    pub(super) behind_since: Option<i64>,
}

impl Tables {
    pub(super) fn new(options: Options, source: SourceFields, mut states: BTreeMap<String, State>) -> Self {
        // A name with more dots is split as `tables` does it.
        let name = |text: &str| text.split_once('.').map(|(schema, table)| TableName::new(schema, table));
        let is_left = |text: &&String| !name(text).is_some_and(|name| options.selects(&name, false));
        let left = BTreeSet::from_iter(states.keys().filter(is_left).cloned());
        let unlogged = BTreeSet::new();
        states.retain(|text, _| !left.contains(text));
        let names = states.keys().filter_map(|text| Some((text.clone(), name(text)?))).collect();
        let skips_snapshots = false;
        let bytes = 0;
        let last_truncation = 0;
        Self {
            options,
            source,
            states,
            names,
            left,
            unlogged,
            skips_snapshots,
            findings: Health::default(),
            restarted: BTreeSet::new(),
            chunk: BTreeMap::new(),
            sent: BTreeMap::new(),
            records: Vec::new(),
            bytes,
            last_truncation,
            behind_since: None,
        }
    }

    /// Notices the columns of which the topic has something else than it gets now.
    pub(super) fn reconfigured(&mut self, name: &TableName, fields: &[Field], earlier: &Options) {
        for Field { name: column, .. } in fields {
            match (earlier.exposure(name, column), self.options.exposure(name, column)) {
                (old, new) if old == new => {}
                // No record overwrites a column that it lacks.
                (_, Exposure::Excluded) => {
                    self.notice(&name.to_string(), format!("may have sent the column {column} before it was excluded"));
                }
                _ => self.migrated(&name.to_string(), false),
            }
        }
    }

    /// `None` unless the table is captured, and has not stopped.
    pub(in crate::connector::database) fn state(&mut self, name: &str) -> Option<&mut State> {
        self.states.get_mut(name).filter(|state| state.stopped.is_none())
    }

    pub(in crate::connector::database) fn captured(&self) -> impl Iterator<Item = &TableName> {
        self.names.values()
    }

    /// Takes all selected tables that exist. One that is new is captured from now on.
    pub(in crate::connector::database) fn survey(&mut self, found: Vec<(TableName, Finding)>) {
        self.findings = Health::default();
        let texts = Vec::from_iter(found.iter().map(|(name, _)| name.to_string()));
        let mut topics = BTreeMap::from_iter(self.names.values().map(|name| (name.topic(""), name.clone())));
        for ((name, finding), text) in found.into_iter().zip(&texts) {
            let other = topics.entry(name.topic("")).or_insert_with(|| name.clone());
            match finding {
                _ if *other != name => self.findings.failures.push(format!(
                    "{other} and {name} would share a topic: capture one of them with another connector and topic.prefix"
                )),
                Finding::Failure(why) => self.findings.failures.push(format!("the table {name} {why}")),
                Finding::Fine | Finding::Warning(_) => {
                    if let Finding::Warning(why) = finding {
                        self.findings.warnings.push(format!("the table {name} {why}"));
                    }
                    let snapshot = (!self.skips_snapshots).then(Snapshot::default);
                    self.states.entry(text.clone()).or_insert(State { snapshot, ..State::default() });
                    self.names.insert(text.clone(), name);
                    if self.left.remove(text) {
                        self.request(text, false);
                        self.notice(text, "was not captured for a while, and may have lost rows then");
                    }
                }
            }
        }
        self.skips_snapshots = false;
        for (text, is_name) in self.options.unused_tables(&texts) {
            match is_name && !self.states.contains_key(&text) {
                true => self.findings.failures.push(format!("there is no logged table {text} that the user can see")),
                false => self.findings.warnings.push(format!("no table matches {text}")),
            }
        }
        let gone = Vec::from_iter(self.states.keys().filter(|name| !texts.contains(name)).cloned());
        for name in gone {
            self.states.entry(name.clone()).and_modify(|state| state.snapshot = None);
            self.notice(&name, "was dropped or renamed (if it is gone for good, leave it out of `tables`, or name it in table.exclude.list)");
        }
    }

    /// Makes the records of a table with these columns and this key. `None` if that stops it.
    pub(in crate::connector::database) fn table(
        &mut self,
        name: &TableName,
        columns: (&[Field], &[usize]),
    ) -> Option<Table> {
        let text = name.to_string();
        let made = self.try_table(name, columns);
        made.map_err(|why| self.stop(&text, why)).ok()
    }

    pub(super) fn try_table(&mut self, name: &TableName, columns: (&[Field], &[usize])) -> Result<Table, String> {
        if let Some(state) = self.states.get_mut(&name.to_string()).filter(|_| self.options.hides_columns()) {
            let now = Vec::from_iter(columns.0.iter().map(|field| field.name.to_string()));
            let is_hidden = |column: &str| self.options.exposure(name, column) != Exposure::Plain;
            let gone = state.columns.iter().find(|column| is_hidden(column) && !now.contains(column));
            if let Some((gone, new)) =
                gone.zip(now.iter().find(|column| !is_hidden(column) && !state.columns.contains(column)))
            {
                return Err(format!(
                    "may have renamed its hidden column {gone} to {new}: hide that one, or no longer name {gone}"
                ));
            }
            state.columns = now;
        }
        if let Some(state) = self.state(&name.to_string()) {
            state.key.get_or_insert(key_hash(columns));
        }
        Table::new(&self.options, &self.source, name, columns)
    }

    /// Whether a snapshot of the table is still to be completed.
    pub(in crate::connector::database) fn needs_snapshot(&self, name: &str) -> bool {
        self.states.get(name).is_some_and(|state| state.snapshot.is_some())
    }

    /// Takes a change of the stream. `is_seen` tells whether a value of [`State::seen`] has its transaction.
    pub(in crate::connector::database) fn change(
        &mut self,
        table: &Table,
        change: Change,
        origin: &Origin,
        is_seen: impl FnOnce(&str) -> bool,
    ) -> &mut [Record] {
        self.behind_since = Some(origin.time);
        let Some(state) = self.state(&table.name) else { return &mut [] };
        let is_pending = state.snapshot.is_some();
        // Without a key, nothing could tell a repeated row from another one.
        if !table.has_key() && (is_pending || state.seen.as_deref().is_some_and(is_seen)) {
            return &mut [];
        }
        let mut expose = |row| {
            let row = table.expose(row)?;
            self.bytes += RECORD_BYTES + row_bytes(&row);
            if is_pending {
                let hash = hash(table, &row);
                self.chunk.remove(&hash);
                if self.sent.values().map(BTreeSet::len).sum::<usize>() < SENT_KEYS_MAX {
                    self.sent.entry(table.name.clone()).or_default().insert(hash);
                }
            }
            Ok::<_, String>(row)
        };
        let change = match change {
            Change::Read(row) => expose(row).map(Change::Read),
            Change::Create(row) => expose(row).map(Change::Create),
            Change::Delete(row) => expose(row).map(Change::Delete),
            Change::Update { before, after } => before
                .map(&mut expose)
                .transpose()
                .and_then(|before| Ok(Change::Update { before, after: expose(after)? })),
        };
        let first = self.records.len();
        match change {
            Ok(change) => table.append(change, origin, &mut self.records),
            Err(why) => self.stop(&table.name, why),
        }
        &mut self.records[first..]
    }

    /// Holds an exposed row of a snapshot back, unless the stream has sent its key.
    pub(super) fn hold(&mut self, table: &Table, row: Vec<Value>) {
        let hash = hash(table, &row);
        if !self.sent.get(&table.name).is_some_and(|sent| sent.contains(&hash)) {
            self.chunk.insert(hash, (self.chunk.len(), row));
        }
    }

    /// Sends an exposed row of a snapshot.
    pub(super) fn send(&mut self, table: &Table, row: Vec<Value>, origin: &Origin) {
        self.bytes += RECORD_BYTES + row_bytes(&row);
        table.append(Change::Read(row), origin, &mut self.records);
    }

    pub(super) fn forget_sent(&mut self, name: &str) {
        self.sent.remove(name);
    }

    /// The stream has a truncation.
    pub(in crate::connector::database) fn truncated(
        &mut self,
        name: &str,
        origin: &Origin,
        is_seen: impl FnOnce(&str) -> bool,
    ) {
        let Some(state) = self.state(name).filter(|state| !state.seen.as_deref().is_some_and(is_seen)) else { return };
        if state.snapshot.is_some() {
            self.request(name, false);
        }
        if self.may_truncate(name, "was truncated") {
            self.send_truncation(name, origin);
        }
    }

    /// If not, the table gets a notice. `why` completes "the table x".
    pub(in crate::connector::database) fn may_truncate(&mut self, name: &str, why: &str) -> bool {
        if !self.options.has_truncations {
            self.notice(name, format!("{why}, and truncate.handling.mode is `skip`"));
        }
        self.options.has_truncations
    }

    /// The table's rows no longer match the values or keys in its topic.
    pub(in crate::connector::database) fn migrated(&mut self, name: &str, has_other_keys: bool) {
        if !self.options.follows_migrations {
            self.notice(name, "was changed by a migration, and snapshot.on.migration is `false`");
        } else if has_other_keys {
            self.rekeyed(name);
        } else {
            tracing::info!(
                table = name,
                "a change of its columns has changed the rows of a table, which gets a snapshot"
            );
            self.request(name, false);
        }
    }

    /// Its rows have other keys than its topic has.
    pub(super) fn rekeyed(&mut self, name: &str) {
        let truncates = self.may_truncate(name, "has other keys");
        self.request(name, truncates);
    }

    pub(super) fn send_truncation(&mut self, name: &str, origin: &Origin) {
        self.state(name).into_iter().for_each(|state| state.partitions.clear());
        let table =
            Table::new(&self.options, &self.source, &self.names[name], (&[], &[])).expect("it has no key to hide");
        self.last_truncation = (self.last_truncation + 1).max(now() * 1000);
        let headers = vec![(header::TRUNCATE.to_owned(), Some(self.last_truncation.to_string().into()))];
        // A compacted topic takes no record without a key.
        let record = table.record(header::TRUNCATE.into(), "t", [None, None], origin);
        self.records.push(Record { headers, placement: Placement::All, ..record });
    }

    /// The table gets a snapshot from its first row on, unless it has stopped.
    fn request(&mut self, name: &str, truncates: bool) {
        let Some(state) = self.state(name) else { return };
        let truncates = truncates || state.snapshot.as_ref().is_some_and(|it| it.truncates);
        state.snapshot = Some(Snapshot { repeats: true, truncates, ..Snapshot::default() });
        self.restarted.insert(name.to_owned());
    }

    /// An operator wants a snapshot, so the table goes on whatever it has missed. Without a truncation, copies keep the
    /// rows whose deletes it has missed.
    pub(super) fn start_again(&mut self, name: &str, truncates: bool, is_lost: bool) {
        let Some(state) = self.states.get_mut(name) else { return };
        state.seen = None;
        if state.stopped.take().is_some() || is_lost || truncates {
            (state.catalog, state.rewrite, state.key_sum) = Default::default();
            state.notice =
                (!truncates).then(|| "has missed changes, and was read again without a truncation".to_owned());
        }
        self.request(name, truncates);
    }

    /// The log lacks changes of the table, or they cannot be sent.
    pub(in crate::connector::database) fn stop(&mut self, name: &str, why: impl Display) {
        self.state(name).into_iter().for_each(|state| state.stopped = Some(why.to_string()));
    }

    /// Adds a warning that lasts until the source next reads the database's catalog.
    pub(in crate::connector::database) fn warn(&mut self, warning: String) {
        self.findings.warnings.push(warning);
    }

    /// The log may lack changes of the table.
    pub(in crate::connector::database) fn notice(&mut self, name: &str, why: impl Display) {
        self.state(name).into_iter().for_each(|state| state.notice = Some(why.to_string()));
    }

    /// The log may lack changes of any captured table.
    #[cfg(feature = "mysql")]
    pub(in crate::connector::database) fn notice_all(&mut self, why: &str) {
        Vec::from_iter(self.captured().map(TableName::to_string)).iter().for_each(|name| self.notice(name, why));
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= READ_BYTES
    }

    pub(super) fn health(&self) -> Health {
        let mut health = self.findings.clone();
        for (name, state) in &self.states {
            let advice = format!(
                "set snapshot.request to a new value, with snapshot.request.tables={name} and snapshot.request.truncate=true"
            );
            health.failures.extend(
                state
                    .stopped
                    .iter()
                    .map(|why| format!("the table {name} has stopped, because it {why}. To go on, {advice}")),
            );
            health.warnings.extend(
                state
                    .notice
                    .iter()
                    .map(|why| format!("the table {name} {why}, so its copies may differ. To mend them, {advice}. If they are right, set warnings.clear to a new value")),
            );
        }
        let lag_ms = self.behind_since.map_or(0, |since| (now() - since).max(0).cast_unsigned());
        health.lag = Some(Duration::from_millis(lag_ms));
        health
    }
}

/// Never 0.
pub(in crate::connector::database) fn name_hash(name: &str) -> u32 {
    let mut hasher = SipHasher13::new();
    hasher.write(name.as_bytes());
    hasher.finish() as u32 >> 2 | 1
}

/// The width of an integer does not count, because a wider one has the same values.
pub(super) fn key_hash((fields, key): (&[Field], &[usize])) -> u32 {
    let describe = |Field { name, schema }: &Field| match ColumnType::of(schema) {
        ColumnType::SmallInt | ColumnType::Integer | ColumnType::BigInt | ColumnType::Decimal(None, Some(0)) => {
            name.to_string()
        }
        kind => format!("{name} {kind:?}"),
    };
    name_hash(&String::from_iter(BTreeSet::from_iter(key.iter().map(|&at| describe(&fields[at])))))
}

fn hash(table: &Table, row: &[Value]) -> u128 {
    let mut hasher = SipHasher13::new();
    hasher.write(table.topic.as_bytes());
    hasher.write(&table.key_json(row));
    hasher.finish128().as_u128()
}
