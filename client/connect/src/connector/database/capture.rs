//! What change capture does for both databases: Debezium's envelope, and gathering records for `Source::read`.
//!
//! Invariant: the records of one changed row are never split between two reads, so a position can count rows.

use std::{
    convert::Infallible,
    mem,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use futures_util::future::BoxFuture;
use tokio::sync::mpsc;

use crate::{Data, Error, Field, Record, Result, Schema, Setting, Settings, Type, Value};

pub(super) const TOPIC_PREFIX: Setting =
    Setting::text("topic.prefix", "A table's changes go to the topic `<topic.prefix>.<schema>.<table>`.").required();
pub(super) const SNAPSHOT_MODE: Setting = Setting::choice(
    "snapshot.mode",
    &["initial", "no_data"],
    "`initial` first reads the rows that the tables have. `no_data` reads only changes.",
)
.default("initial");

/// Stands for a large value that an update did not change, and that PostgreSQL therefore did not log.
pub(super) const UNAVAILABLE: &str = "__debezium_unavailable_value";

/// A read returns once its rows take about this much memory.
const READ_BYTES: usize = 512 << 10;

/// The error for a position that the server cannot continue from.
pub(super) fn changes_lost(why: impl std::fmt::Display) -> Error {
    Error::fatal(format!(
        "changes are missing, because {why}. To take a new snapshot, stop the connector, delete its offsets \
         (DELETE /connectors/NAME/offsets) and resume it. Rows that were deleted meanwhile get no delete event"
    ))
}

/// A table in the setting `tables`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TableName {
    pub(super) schema: String,
    pub(super) table: String,
}

impl TableName {
    pub(super) fn all(settings: &Settings) -> Result<Vec<Self>> {
        let mut names = Vec::<Self>::new();
        for name in settings.list("tables") {
            let malformed = || Error::setting("tables", format!("write `{name}` as schema.table"));
            let (schema, table) = name.split_once('.').ok_or_else(malformed)?;
            let name = Self { schema: schema.to_owned(), table: table.to_owned() };
            if names.contains(&name) {
                return Err(Error::setting("tables", format!("{name} is named twice")));
            }
            if let Some(other) = names.iter().find(|other| other.topic("") == name.topic("")) {
                let advice = "capture one of them with another connector and topic.prefix";
                return Err(Error::setting("tables", format!("{other} and {name} would share a topic: {advice}")));
            }
            names.push(name);
        }
        if names.is_empty() { Err(Error::setting("tables", "name at least one table")) } else { Ok(names) }
    }

    fn topic(&self, prefix: &str) -> String {
        let is_legal = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        format!("{prefix}.{self}").replace(|c| !is_legal(c), "_")
    }

    pub(super) fn quoted(&self, quote: char) -> String {
        format!("{}.{}", super::quoted(&self.schema, quote), super::quoted(&self.table, quote))
    }
}

impl std::fmt::Display for TableName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.schema, self.table)
    }
}

/// What happened to a row. Each row has a value for every column of its [`Table`].
pub(super) enum Change {
    /// It was there when the snapshot was taken.
    Read(Vec<Value>),
    Create(Vec<Value>),
    Update {
        before: Option<Vec<Value>>,
        after: Vec<Value>,
    },
    Delete(Vec<Value>),
}

/// Where in the database's log a change is.
pub(super) struct Origin {
    /// When it was committed, in milliseconds since 1970.
    pub(super) time: i64,
    /// The values of the fields that [`Table::new`] got as `coordinates`.
    pub(super) coordinates: [Value; 2],
}

/// The columns of a captured table at one time, and the schemas of its records.
pub(super) struct Table {
    topic: Arc<str>,
    /// Indexes of the primary key's columns, ascending. Without a primary key, records have no key.
    key: Vec<usize>,
    key_schema: Arc<Schema>,
    row_schema: Arc<Schema>,
    source_schema: Arc<Schema>,
    envelope_schema: Arc<Schema>,
    /// The first fields of `source`, which never change.
    constants: Vec<Value>,
}

impl Table {
    /// `constants` are the first fields of `source`, and `coordinates` its last. All columns are optional, because the log
    /// does not have all of them for every change.
    pub(super) fn new(
        prefix: &str,
        name: &TableName,
        columns: Vec<Field>,
        key: Vec<usize>,
        constants: &[(&str, &str)],
        coordinates: [(&str, Type); 2],
    ) -> Self {
        let topic = name.topic(prefix);
        let named = |fields, suffix| Schema::required(Type::Struct(fields)).named(format!("{topic}.{suffix}"));
        let text = |name: &str| Field::new(name, Schema::required(Type::String));
        let time = Field::new("ts_ms", Schema::required(Type::Int64));

        let key_schema = Arc::new(named(key.iter().map(|&index| columns[index].clone()).collect(), "Key"));
        let row_schema = Arc::new(Schema { optional: true, ..named(columns, "Value") });
        let constants = [constants, &[("name", prefix), ("table", &name.table)]].concat();
        let source = (constants.iter().map(|(name, _)| text(name)))
            .chain([time.clone(), text("snapshot")])
            .chain(coordinates.map(|(name, kind)| Field::new(name, Schema::optional(kind))));
        let source_schema = Arc::new(named(source.collect(), "Source"));
        let envelope = vec![
            Field::new("before", Arc::clone(&row_schema)),
            Field::new("after", Arc::clone(&row_schema)),
            Field::new("source", Arc::clone(&source_schema)),
            text("op"),
            time,
        ];
        let envelope_schema = Arc::new(named(envelope, "Envelope"));
        let constants = constants.into_iter().map(|(_, value)| value.into()).collect();
        Self { topic: topic.into(), key, key_schema, row_schema, source_schema, envelope_schema, constants }
    }

    fn append(&self, change: Change, origin: &Origin, records: &mut Vec<Record>) {
        let (op, before, after) = match change {
            Change::Update { before: Some(before), after } if self.key.iter().any(|&at| before[at] != after[at]) => {
                self.append(Change::Delete(before), origin, records);
                ("c", None, Some(after))
            }
            Change::Update { before, after } => ("u", before, Some(after)),
            Change::Read(row) => ("r", None, Some(row)),
            Change::Create(row) => ("c", None, Some(row)),
            Change::Delete(row) => ("d", Some(row), None),
        };
        let key = match after.as_ref().or(before.as_ref()) {
            Some(row) if !self.key.is_empty() => {
                Data::new(fill(&self.key_schema, self.key.iter().map(|&at| row[at].clone())), &self.key_schema)
            }
            _ => Data::NULL,
        };
        let tombstone = (op == "d" && !self.key.is_empty()).then(|| key.clone());

        let source = (self.constants.iter().cloned())
            .chain([origin.time.into(), if op == "r" { "true" } else { "false" }.into()])
            .chain(origin.coordinates.iter().cloned());
        let row = |row: Option<Vec<Value>>| row.map_or(Value::Null, |row| fill(&self.row_schema, row));
        let envelope = [row(before), row(after), fill(&self.source_schema, source), op.into(), now().into()];
        let value = Data::new(fill(&self.envelope_schema, envelope), &self.envelope_schema);
        records.push(Record::new(Arc::clone(&self.topic), key, value));
        records.extend(tombstone.map(|key| Record::new(Arc::clone(&self.topic), key, Data::NULL)));
    }
}

/// A struct of this schema.
fn fill(schema: &Schema, values: impl IntoIterator<Item = Value>) -> Value {
    Value::Struct(schema.fields().iter().map(|field| Arc::clone(&field.name)).zip(values).collect())
}

/// Milliseconds since 1970.
#[allow(clippy::disallowed_methods, reason = "connectors to real systems do not run in the simulator")]
pub(super) fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64)
}

/// Makes straight-line code cancel safe: the code runs only inside of [`Reader::read`], and keeps its place between calls.
pub(super) struct Reader<P> {
    code: BoxFuture<'static, Result<Infallible>>,
    reads: mpsc::Receiver<(Vec<Record>, P)>,
}

impl<P> Reader<P> {
    pub(super) fn new<F>(code: impl FnOnce(Output<P>) -> F) -> Self
    where
        F: Future<Output = Result<Infallible>> + Send + 'static,
    {
        let (sender, reads) = mpsc::channel(1);
        Self { code: Box::pin(code(Output { sender, records: Vec::new(), bytes: 0 })), reads }
    }

    pub(super) async fn read(&mut self) -> Result<(Vec<Record>, P)> {
        tokio::select! {
            biased;
            Some(read) = self.reads.recv() => Ok(read),
            Err(error) = &mut self.code => Err(error),
        }
    }
}

/// The records that the next read returns.
pub(super) struct Output<P> {
    sender: mpsc::Sender<(Vec<Record>, P)>,
    records: Vec<Record>,
    bytes: usize,
}

impl<P> Output<P> {
    pub(super) fn push(&mut self, table: &Table, change: Change, origin: &Origin) {
        let size = |row: &[Value]| -> usize {
            let heap = |value: &Value| match value {
                Value::String(text) => text.len(),
                Value::Bytes(bytes) => bytes.len(),
                _ => 0,
            };
            row.iter().map(|value| size_of::<(Arc<str>, Value)>() + heap(value)).sum()
        };
        self.bytes += 1024
            + match &change {
                Change::Read(row) | Change::Create(row) | Change::Delete(row) => size(row),
                Change::Update { before, after } => size(before.as_deref().unwrap_or_default()) + size(after),
            };
        table.append(change, origin, &mut self.records);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= READ_BYTES
    }

    /// Hands over the records, with the position after them.
    pub(super) async fn flush(&mut self, position: P) {
        self.bytes = 0;
        let sent = self.sender.send((mem::take(&mut self.records), position)).await;
        assert!(sent.is_ok(), "the receiver of changes outlives the capture that sends them");
    }
}
