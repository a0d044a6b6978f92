//! What a record means for a table: the one model of changes that sinks and transforms share.
//!
//! Invariant: only this module interprets the `op` of Debezium's envelope, the headers of change capture and the
//! placeholder. So an event and its unwrapped row are the same change for every reader.

use super::{Data, Record, Schema, Value, header, is_placeholder};

/// What a record does to a table. [`Record::change`] returns it.
///
/// The changes of one key are in one partition, and apply in the order of [`Partition::order`](crate::Partition::order).
/// Changes in different partitions have no order, except that a truncation divides them all.
///
/// ```
/// use kauri_connect::{Cause, Change, Record, Value};
///
/// let event = Value::from_json(br#"{"op": "c", "after": {"id": 7}, "source": {}}"#).unwrap();
/// let record = Record::new("orders", 7, event);
/// let Change::Upsert { row, cause: Cause::Insert, .. } = record.change() else { panic!() };
/// assert_eq!(row.value.field("id"), Some(&Value::Integer(7)));
/// ```
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Change<'a> {
    /// The record's key has this row now.
    Upsert {
        /// Some of its values may be [unavailable](Row::is_unavailable).
        row: Row<'a>,
        /// The old row of an update, if the database has logged it.
        before: Option<Row<'a>>,
        /// Why the row was sent.
        cause: Cause,
    },
    /// The record's key has no row any more. A source sends a delete event and then a tombstone, and both are this.
    Delete {
        /// The old row, which may have only its key. A tombstone has none.
        before: Option<Row<'a>>,
    },
    /// All rows of the table are gone.
    Truncation {
        /// `None` if the topic has other tables too, or if the producer has not sent this to every partition. A copy
        /// cannot apply such a truncation.
        barrier: Option<Barrier>,
    },
    /// An update whose large values could not be read, because the row was deleted since. That delete follows, so a
    /// copy skips this record.
    Superseded,
}

/// Why a row was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A snapshot has found it. Such rows come in the order of their keys, mixed with newer changes, and may come again.
    Snapshot,
    /// It was inserted.
    Insert,
    /// It was updated.
    Update,
    /// The record is a plain value, or an unwrapped row without the header `__op`.
    Unknown,
}

/// Identifies the records of one truncation, of which each partition has one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Barrier {
    /// Higher for a later truncation of the same table.
    pub id: i64,
    /// How many partitions the topic had when the truncation was sent.
    pub partitions: i32,
}

/// A row of a change, or one of its fields.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Row<'a> {
    /// A struct, if the row comes from a table.
    pub value: &'a Value,
    /// `None` if the converter provides no schemas.
    pub schema: Option<&'a Schema>,
    /// The table really has the text of the placeholder.
    is_literal: bool,
}

impl<'a> Row<'a> {
    /// The field of this name, with its schema.
    pub fn field(self, name: &str) -> Option<Self> {
        let value = self.value.field(name)?;
        let schema = self.schema.and_then(|schema| schema.field(name));
        Some(Self { value, schema: schema.map(|schema| &**schema), ..self })
    }

    /// Whether a value of this row only stands for a large one that the update has left alone. PostgreSQL does not log
    /// those. A copy must keep the value that it has, or reject the record.
    pub fn is_unavailable(self, value: &Value) -> bool {
        !self.is_literal && is_placeholder(value)
    }

    /// The names of the fields whose values are unavailable.
    pub fn unavailable(self) -> impl Iterator<Item = &'a str> {
        let fields = if let Value::Struct(fields) = self.value { &fields[..] } else { &[] };
        fields.iter().filter(move |(_, value)| self.is_unavailable(value)).map(|(name, _)| &**name)
    }
}

impl<'a> From<&'a Data> for Row<'a> {
    /// Takes the data as it is: none of its values is unavailable.
    fn from(data: &'a Data) -> Self {
        Self { value: &data.value, schema: data.schema.as_deref(), is_literal: true }
    }
}

impl Record {
    /// What the record does to a table. A value that is no change event is a row, and a tombstone is a delete.
    pub fn change(&self) -> Change<'_> {
        self.interpret(self.event_operation())
    }

    /// As [`Record::change`], where the user has said that values are events. An earlier transform may have removed
    /// other fields than `op`. `None` if the value is no event all the same.
    pub(crate) fn change_of_event(&self) -> Option<Change<'_>> {
        let operation = self.operation()?;
        let change = self.interpret(Some(operation));
        // An insert or an update that has lost its row must not delete anything.
        (operation == "d" || !matches!(change, Change::Delete { .. })).then_some(change)
    }

    /// `operation` is the `op` of an event, and `None` for a plain value.
    fn interpret(&self, operation: Option<&str>) -> Change<'_> {
        if operation == Some("t") || self.header(header::TRUNCATE).is_some() {
            return Change::Truncation { barrier: self.barrier() };
        }
        if self.header(header::SUPERSEDED).is_some() {
            return Change::Superseded;
        }
        let whole = Row { is_literal: self.header(header::LITERAL).is_some(), ..Row::from(&self.value) };
        let is_present = |row: &Row<'_>| !row.value.is_null();
        // The log has an old row whole, or only its key. So none of its values is a placeholder.
        let before = operation.and_then(|_| Row::from(&self.value).field("before")).filter(is_present);
        let after = if operation.is_some() { whole.field("after") } else { Some(whole) };
        let Some(row) = after.filter(is_present) else { return Change::Delete { before } };
        let cause = match operation.map(str::as_bytes).or(self.header(header::OPERATION)) {
            Some(b"r") => Cause::Snapshot,
            Some(b"c") => Cause::Insert,
            Some(b"u") => Cause::Update,
            _ => Cause::Unknown,
        };
        Change::Upsert { row, before, cause }
    }

    /// Whether the value is a change event in Debezium's envelope.
    pub fn is_event(&self) -> bool {
        self.event_operation().is_some()
    }

    /// Whether [`Record::change`] is a truncation.
    pub fn is_truncation(&self) -> bool {
        matches!(self.change(), Change::Truncation { .. })
    }

    /// For a truncation: whether the other records of its topic are unwrapped rows. It is still a whole event itself.
    pub fn is_unwrapped(&self) -> bool {
        self.header(header::OPERATION).is_some()
    }

    /// Names the group of workers, or the standalone connector, that has captured this change.
    pub fn sender(&self) -> Option<&str> {
        str::from_utf8(self.header(header::SENDER)?).ok()
    }

    /// The `op` of an event. A plain row may have columns of the same names, so their values must fit too.
    fn event_operation(&self) -> Option<&str> {
        let value = &self.value.value;
        let operation = self.operation()?;
        let is_event = matches!(value.field("after")?, Value::Struct(_) | Value::Null)
            && matches!(value.field("source")?, Value::Struct(_));
        is_event.then_some(operation)
    }

    fn operation(&self) -> Option<&str> {
        self.value.value.field("op")?.as_str().filter(|op| matches!(*op, "r" | "c" | "u" | "d" | "t"))
    }

    fn barrier(&self) -> Option<Barrier> {
        let text = |name| str::from_utf8(self.header(name)?).ok();
        let id = text(header::TRUNCATE)?.parse().ok()?;
        let partitions = text(header::PARTITIONS)?.parse().ok()?;
        (id > 0 && partitions > 0).then_some(Barrier { id, partitions })
    }
}
