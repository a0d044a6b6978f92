//! The state of each captured table, and the records that the next read returns.
//!
//! Invariant: a table whose changes cannot be read has stopped, and sends nothing. One whose topic is known to lack
//! something has a notice, and one whose topic only may has a suspicion. All three are stored with the position.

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
    suspicions::{Forms, Remedy, Suspected},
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
/// The suspicion about a table that has disappeared, or may be another one now.
pub(in crate::connector::database) const REPLACED: &str = "was dropped, renamed or replaced";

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
    /// A hash of only the names of the key that its last records had. A statement in MySQL's log has no types.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_names: Option<u32>,
    /// Numbers by which PostgreSQL's source notices changes that the log lacks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(in crate::connector::database) catalog: Vec<Vec<u32>>,
    /// The partitions that PostgreSQL's stream has had rows of since the last survey.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(in crate::connector::database) partitions: BTreeSet<u32>,
    /// By their reasons, each of which completes "the table x".
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) suspicions: BTreeMap<String, Suspected>,
    #[serde(skip_serializing_if = "Forms::is_empty")]
    pub(super) forms: Forms,
    /// The last survey has not found it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_gone: bool,
    /// It is `stopped` only because it has its own [place](super::position) in the log.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_waiting: bool,
}

impl State {
    /// A worker of 0.1.0 does not know the table's place, so to that it looks like any table that has stopped.
    pub(super) fn wait(&mut self) {
        self.stopped = Some("has waited at another place of the log, and has lost that".to_owned());
        self.is_waiting = true;
    }

    pub(super) fn resume(&mut self) {
        self.stopped = None;
        self.is_waiting = false;
    }

    /// Leaves a waiting table stopped.
    pub(super) fn lose_place(&mut self) {
        self.is_waiting = false;
    }

    /// Whether it follows the stream, or will do so again by itself.
    pub(super) fn is_live(&self) -> bool {
        self.stopped.is_none() || self.is_waiting
    }

    /// Whether a new primary key with these columns changes nothing. Their order matters to a running snapshot.
    #[cfg(feature = "mysql")]
    pub(in crate::connector::database) fn keeps_key(&self, columns: &[String]) -> bool {
        self.snapshot.is_none() && self.key_names == Some(names_hash(columns.iter().map(String::as_str)))
    }

    pub(super) fn clear_warnings(&mut self) {
        self.notice = None;
        self.suspicions.clear();
    }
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
    #[cfg_attr(not(feature = "postgres"), expect(dead_code))]
    Warning(String),
    /// It cannot be captured, and nobody is known to need it.
    #[cfg_attr(not(feature = "postgres"), expect(dead_code))]
    Omitted(String),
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
    /// See [`Tables::expects`].
    pub(super) expected: BTreeSet<String>,
    pub(super) is_first_survey: bool,
    /// The tables whose columns must be read again.
    pub(in crate::connector::database) altered: BTreeSet<String>,
    /// The first states of the tables that no position has had yet.
    pub(super) added: BTreeMap<String, State>,
    findings: Health,
    /// The tables whose snapshots must begin again.
    pub(super) restarted: BTreeSet<String>,
    /// The rows of a snapshot that wait for the stream, by the hashes of their keys, with their order.
    pub(super) chunk: BTreeMap<u128, (usize, Vec<Value>)>,
    /// The hashes of the keys that the stream has sent of tables that need a snapshot.
    sent: BTreeMap<String, BTreeSet<u128>>,
    pub(super) records: Vec<Record>,
    pub(super) bytes: usize,
    last_id: i64,
    /// The commit time of the last change, unless the stream has caught up since.
    pub(super) behind_since: Option<i64>,
}

impl Tables {
    pub(super) fn new(options: Options, source: SourceFields, mut states: BTreeMap<String, State>) -> Self {
        let name = TableName::parse;
        let is_left = |text: &&String| !name(text).is_some_and(|name| options.selects(&name, false));
        let left = BTreeSet::from_iter(states.keys().filter(is_left).cloned());

        states.retain(|text, _| !left.contains(text));
        let names = states.keys().filter_map(|text| Some((text.clone(), name(text)?))).collect();
        let unread = states.iter().filter(|(_, state)| state.forms.is_empty() || !state.suspicions.is_empty());
        let altered = unread.map(|(text, _)| text.clone()).collect();
        Self {
            options,
            source,
            states,
            names,
            left,
            unlogged: BTreeSet::new(),
            skips_snapshots: false,
            expected: BTreeSet::new(),
            is_first_survey: true,
            altered,
            added: BTreeMap::new(),
            findings: Health::default(),
            restarted: BTreeSet::new(),
            chunk: BTreeMap::new(),
            sent: BTreeMap::new(),
            records: Vec::new(),
            bytes: 0,
            last_id: 0,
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

    /// As [`Tables::state`], but also for a table that waits.
    pub(in crate::connector::database) fn live(&mut self, name: &str) -> Option<&mut State> {
        self.states.get_mut(name).filter(|state| state.is_live())
    }

    /// A number that is higher than any earlier one, also of earlier tasks.
    pub(super) fn next_id(&mut self) -> i64 {
        self.last_id = (self.last_id + 1).max(now() * 1000);
        self.last_id
    }

    pub(in crate::connector::database) fn captured(&self) -> impl Iterator<Item = &TableName> {
        self.names.values()
    }

    /// Takes all selected tables that exist. One that is new is captured from now on.
    pub(in crate::connector::database) fn survey(&mut self, found: Vec<(TableName, Finding)>) {
        self.findings = Health::default();
        let texts = Vec::from_iter(found.iter().map(|(name, _)| name.to_string()));
        let mut topics = BTreeMap::from_iter(self.names.values().map(|name| (name.topic(""), name.clone())));
        for (name, finding) in found {
            let other = topics.entry(name.topic("")).or_insert_with(|| name.clone());
            if *other != name {
                let advice = "capture one of them with another connector and topic.prefix";
                self.findings.failures.push(format!("{other} and {name} would share a topic: {advice}"));
                continue;
            }
            match &finding {
                Finding::Fine => {}
                Finding::Omitted(why) => self.note(format!("the table {name} is not captured, because it {why}")),
                Finding::Warning(why) => self.warn(format!("the table {name} {why}")),
                Finding::Failure(why) => self.findings.failures.push(format!("the table {name} {why}")),
            }
            if let Finding::Fine | Finding::Warning(_) = finding {
                self.capture(name);
            }
        }
        self.skips_snapshots = false;
        for (text, is_name) in self.options.unused_tables(&texts) {
            match is_name && !self.states.contains_key(&text) {
                true => self.findings.failures.push(format!("there is no logged table {text} that the user can see")),
                false => self.warn(format!("no table matches {text}")),
            }
        }
        for name in Vec::from_iter(self.states.keys().filter(|name| !texts.contains(name)).cloned()) {
            self.gone(&name);
        }
    }

    /// Takes a table that exists and can be captured.
    fn capture(&mut self, name: TableName) {
        let text = name.to_string();
        let was_left = self.left.remove(&text);
        let needs_snapshot = if was_left { self.options.has_first_snapshots } else { !self.skips_snapshots };
        let snapshot = needs_snapshot.then(|| Snapshot { repeats: was_left, ..Snapshot::default() });
        if !self.states.contains_key(&text) {
            self.states.insert(text.clone(), State { snapshot, ..State::default() });
            self.names.insert(text.clone(), name);
            self.altered.insert(text.clone());
            if was_left {
                self.suspect(&text, "was not captured for a while", Remedy::Warn);
            }
            self.added.insert(text.clone(), self.states[&text].clone());
        } else if self.states.get_mut(&text).is_some_and(|state| std::mem::take(&mut state.is_gone)) {
            self.suspect(&text, REPLACED, Remedy::Snapshot);
        }
    }

    /// The table no longer exists. Its state stays, because the stream may still have changes of it.
    pub(super) fn gone(&mut self, name: &str) {
        let Some(state) = self.states.get_mut(name) else { return };
        state.snapshot = None;
        // Only once, so that an operator can clear the note.
        if !std::mem::replace(&mut state.is_gone, true) {
            self.suspect(name, REPLACED, Remedy::Warn);
        }
    }

    /// Whether the user counts on a table that cannot be captured: it is named, was captured before, or existed at the
    /// first start. Any other one may be scratch work that only a wildcard matches.
    #[cfg(feature = "postgres")]
    pub(in crate::connector::database) fn expects(&mut self, name: &str) -> bool {
        if self.is_first_survey {
            self.expected.insert(name.to_owned());
        }
        self.expected.contains(name) || self.states.contains_key(name) || self.options.singles_out(name)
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
            let names = names_hash(columns.1.iter().map(|&at| &*columns.0[at].name));
            // A snapshot can see another key before the stream has its statement, which must not look harmless then.
            state.key_names = state.key_names.is_none_or(|old| old == names).then_some(names);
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
        self.live(name).into_iter().for_each(|state| state.key_names = None);
        let truncates = self.may_truncate(name, "has other keys");
        self.request(name, truncates);
    }

    pub(super) fn send_truncation(&mut self, name: &str, origin: &Origin) {
        self.state(name).into_iter().for_each(|state| state.partitions.clear());
        let table =
            Table::new(&self.options, &self.source, &self.names[name], (&[], &[])).expect("it has no key to hide");

        let headers = vec![(header::TRUNCATE.to_owned(), Some(self.next_id().to_string().into()))];
        // A compacted topic takes no record without a key.
        let record = table.record(header::TRUNCATE.into(), "t", [None, None], origin);
        self.records.push(Record { headers, placement: Placement::All, ..record });
    }

    /// The table gets a snapshot from its first row on, unless it has stopped.
    fn request(&mut self, name: &str, truncates: bool) {
        let Some(state) = self.live(name) else { return };
        let truncates = truncates || state.snapshot.as_ref().is_some_and(|it| it.truncates);
        state.snapshot = Some(Snapshot { repeats: true, truncates, ..Snapshot::default() });
        self.restarted.insert(name.to_owned());
    }

    /// An operator wants a snapshot, so a table that has stopped goes on whatever it has missed. Without a truncation,
    /// copies keep the rows whose deletes it has missed.
    pub(super) fn start_again(&mut self, name: &str, truncates: bool, is_lost: bool) {
        let Some(state) = self.states.get_mut(name) else { return };
        state.seen = None;
        let has_missed = !state.is_waiting && state.stopped.take().is_some() || is_lost;
        if has_missed || truncates {
            state.catalog.clear();
        }
        if truncates {
            state.clear_warnings();
        } else if has_missed {
            self.suspect(name, "has missed changes, and was read again without a truncation", Remedy::Warn);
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

    /// As [`Tables::warn`], for a note.
    pub(in crate::connector::database) fn note(&mut self, note: String) {
        self.findings.notes.push(note);
    }

    /// The table's topic is known to lack something.
    pub(in crate::connector::database) fn notice(&mut self, name: &str, why: impl Display) {
        self.live(name).into_iter().for_each(|state| state.notice = Some(why.to_string()));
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
                    .filter(|_| !state.is_waiting)
                    .map(|why| format!("the table {name} has stopped, because it {why}. To go on, {advice}")),
            );
            health.warnings.extend(
                state
                    .notice
                    .iter()
                    .map(|why| format!("the table {name} {why}, so its copies may differ. To mend them, {advice}. If they are right, set warnings.clear to a new value")),
            );
        }
        health.suspicions = self.suspicions();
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

/// Neither their order nor their case counts.
fn names_hash<'a>(names: impl Iterator<Item = &'a str>) -> u32 {
    let sorted = BTreeSet::from_iter(names.map(str::to_lowercase));
    name_hash(&Vec::from_iter(sorted).join("\0"))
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
