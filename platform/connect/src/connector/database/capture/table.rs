//! The records of one table, in Debezium's envelope.
//!
//! Invariant: every row passes [`Table::expose`], so a hidden column is in no record.

use std::{
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use super::options::{Decimals, Exposure, Options};
use crate::{
    Columns, Data, Field, Placement, Record, Schema, Type, Value,
    calendar::{self, Meaning},
    connector::database::{
        TableName,
        decimal::{self, VARIABLE_SCALE},
        temporal,
    },
    data::{header, is_placeholder, unscale},
};

/// What happened to a row. Each row has a value for every column that its [`Table`] was made with.
pub(in crate::connector::database) enum Change {
    /// A snapshot has found it.
    Read(Vec<Value>),
    Create(Vec<Value>),
    Update {
        before: Option<Vec<Value>>,
        after: Vec<Value>,
    },
    Delete(Vec<Value>),
}

/// Where in the database's log a change is.
#[derive(Clone)]
pub(in crate::connector::database) struct Origin {
    /// When it was committed, in milliseconds since 1970.
    pub(in crate::connector::database) time: i64,
    /// The values of [`SourceFields::coordinates`].
    pub(in crate::connector::database) coordinates: [Value; 2],
}

/// What the field `source` has for one kind of database.
pub(in crate::connector::database) struct SourceFields {
    pub(in crate::connector::database) connector: &'static str,
    /// `None` if the schemas are the databases.
    pub(in crate::connector::database) database: Option<String>,
    pub(in crate::connector::database) coordinates: [(&'static str, Type); 2],
}

/// The columns of a captured table at one time, and the schemas of its records.
pub(in crate::connector::database) struct Table {
    pub(super) name: String,
    pub(super) topic: Arc<str>,
    /// For each column of the database, with its own schema if its values are converted.
    columns: Vec<(Exposure, Option<Arc<Schema>>)>,
    /// Indexes of the primary key's columns among those that are not excluded, ascending. Empty without a key.
    key: Vec<usize>,
    key_schema: Arc<Schema>,
    row_schema: Arc<Schema>,
    source_schema: Arc<Schema>,
    envelope_schema: Arc<Schema>,
    /// The first fields of `source`, which never change.
    constants: Vec<Value>,
    has_tombstones: bool,
}

impl Table {
    /// All columns are optional, because the log does not have all of them for every change. The error completes
    /// "the table x".
    pub(in crate::connector::database) fn new(
        options: &Options,
        source: &SourceFields,
        name: &TableName,
        (all, key_columns): (&[Field], &[usize]),
    ) -> Result<Self, String> {
        let mut columns = Vec::new();
        let mut fields = Vec::new();
        let mut key = Vec::new();
        for (index, field) in all.iter().enumerate() {
            let exposure = options.exposure(name, &field.name);
            let converted = converted(&field.schema, options);
            if key_columns.contains(&index) && exposure != Exposure::Plain {
                return Err(format!("has the column {} in its key, which cannot be masked or left out", field.name));
            }
            key.extend(key_columns.contains(&index).then_some(fields.len()));
            columns.push((exposure, converted.as_ref().map(|_| Arc::clone(&field.schema))));
            let schema = converted.map_or_else(|| Arc::clone(&field.schema), Arc::new);
            fields.extend((exposure != Exposure::Excluded).then(|| Field::new(Arc::clone(&field.name), schema)));
        }
        let topic = name.topic(&options.prefix);
        let named = |fields, suffix| Schema::required(Type::Struct(fields)).named(format!("{topic}.{suffix}"));
        let text = |name: &str| Field::new(name, Schema::required(Type::String));
        let time = Field::new("ts_ms", Schema::required(Type::Int64));

        let required =
            |it: &Field| Field::new(Arc::clone(&it.name), Schema { optional: false, ..Schema::clone(&it.schema) });
        let key_schema = Arc::new(named(key.iter().map(|&index| required(&fields[index])).collect(), "Key"));
        let row_schema = Arc::new(Schema { optional: true, ..named(fields, "Value") });
        let mut constants =
            vec![("connector", source.connector), ("db", source.database.as_ref().unwrap_or(&name.schema))];
        constants.extend(source.database.as_ref().map(|_| ("schema", &*name.schema)));
        constants.extend([("name", &*options.prefix), ("table", &name.table)]);
        // What is optional for Debezium is so here, or a registry would refuse this schema after a takeover.
        let optional = |name, kind| Field::new(name, Schema::optional(kind));
        let source_name = format!("io.debezium.connector.{}.Source", source.connector);
        let source = (constants
            .iter()
            .map(|(name, _)| if *name == "table" { optional(*name, Type::String) } else { text(name) }))
        .chain([time, optional("snapshot", Type::String)])
        .chain(source.coordinates.clone().map(|(name, kind)| optional(name, kind)));
        let source_schema = Arc::new(Schema::required(Type::Struct(source.collect())).named(source_name));
        let envelope = vec![
            Field::new("before", Arc::clone(&row_schema)),
            Field::new("after", Arc::clone(&row_schema)),
            Field::new("source", Arc::clone(&source_schema)),
            text("op"),
            optional("ts_ms", Type::Int64),
        ];
        Ok(Self {
            envelope_schema: Arc::new(named(envelope, "Envelope")),
            constants: constants.into_iter().map(|(_, value)| value.into()).collect(),
            name: name.to_string(),
            topic: topic.into(),
            has_tombstones: options.has_tombstones,
            columns,
            key,
            key_schema,
            row_schema,
            source_schema,
        })
    }

    pub(in crate::connector::database) fn has_key(&self) -> bool {
        !self.key.is_empty()
    }

    /// The fields of an exposed row.
    pub(in crate::connector::database) fn fields(&self) -> &[Field] {
        self.row_schema.fields()
    }

    /// The fields and the key of an exposed row.
    pub(in crate::connector::database) fn columns(&self) -> Columns {
        Columns { fields: self.fields().to_vec(), key: self.key.clone() }
    }

    /// The row as a topic may have it. The error completes "the table x".
    pub(in crate::connector::database) fn expose(&self, mut row: Vec<Value>) -> Result<Vec<Value>, String> {
        let mut columns = self.columns.iter();
        row.retain(|_| columns.next().is_some_and(|(exposure, _)| *exposure != Exposure::Excluded));
        let kept = self.columns.iter().filter(|(exposure, _)| *exposure != Exposure::Excluded);
        for ((value, field), column) in row.iter_mut().zip(self.fields()).zip(kept) {
            match column {
                (Exposure::Masked(length), _) if field.schema.kind == Type::String && !value.is_null() => {
                    *value = "*".repeat(*length).into();
                }
                (Exposure::Masked(_), _) => *value = Value::Null,
                (_, Some(own)) => convert(value, own, &field.schema).ok_or_else(|| {
                    let advice = "set decimal.handling.mode=string, or bigint.unsigned.handling.mode=precise";
                    format!("has a number in {} that its type cannot hold: {advice}", field.name)
                })?,
                (_, None) => {}
            }
        }
        Ok(row)
    }

    /// The key of an exposed row, as JSON.
    pub(super) fn key_json(&self, row: &[Value]) -> Vec<u8> {
        serde_json::to_vec(&Vec::from_iter(self.key.iter().map(|&at| &row[at])))
            .expect("a decimal is the text of a JSON number")
    }

    /// The rows of the change are exposed.
    pub(super) fn append(&self, change: Change, origin: &Origin, records: &mut Vec<Record>) {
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
            Some(row) if self.has_key() => {
                Data::new(fill(&self.key_schema, self.key.iter().map(|&at| row[at].clone())), &self.key_schema)
            }
            _ => Data::NULL,
        };
        let tombstone = (op == "d" && self.has_key() && self.has_tombstones).then(|| key.clone());
        let is_literal = after.iter().flatten().any(is_placeholder);
        let headers = Vec::from_iter(is_literal.then(|| (header::LITERAL.to_owned(), None)));
        records.push(Record {
            placement: Placement::Ordered,
            headers,
            ..self.record(key, op, [before, after], origin)
        });
        records.extend(tombstone.map(|key| Record::new(Arc::clone(&self.topic), key, Data::NULL)));
    }

    pub(super) fn record(&self, key: Data, op: &str, rows: [Option<Vec<Value>>; 2], origin: &Origin) -> Record {
        let source = (self.constants.iter().cloned())
            .chain([origin.time.into(), if op == "r" { "true" } else { "false" }.into()])
            .chain(origin.coordinates.iter().cloned());
        let [before, after] = rows.map(|row| row.map_or(Value::Null, |row| fill(&self.row_schema, row)));
        let envelope = [before, after, fill(&self.source_schema, source), op.into(), now().into()];
        Record::new(
            Arc::clone(&self.topic),
            key,
            Data::new(fill(&self.envelope_schema, envelope), &self.envelope_schema),
        )
    }
}

/// The schema of a column whose numbers the options give another type.
fn converted(schema: &Schema, options: &Options) -> Option<Schema> {
    if let Some((meaning, _)) =
        calendar::unit(schema.name.as_deref().unwrap_or_default()).filter(|_| options.has_milliseconds)
    {
        return match meaning {
            Meaning::Date => Some(Schema::optional(Type::Int32).named(calendar::DATE)),
            Meaning::Time => Some(Schema::optional(Type::Int32).named(calendar::TIME)),
            Meaning::Timestamp => Some(Schema::optional(Type::Int64).named(calendar::TIMESTAMP)),
            Meaning::Duration => None,
        };
    }
    Some(match (&schema.kind, decimal::digits(schema), options.decimals) {
        (Type::Array(items), ..) => Schema::optional(Type::Array(converted(items, options)?.into())),
        (Type::Decimal { .. }, ..) if options.has_longs => Schema::optional(Type::Int64),
        (Type::String, Some(_), Decimals::Double) => Schema::optional(Type::Float64),
        (Type::String, Some(Some((precision, scale))), Decimals::Precise) => decimal::precise(precision, scale),
        (Type::String, Some(None), Decimals::Precise) => {
            let fields = [("scale", Type::Int32), ("value", Type::Bytes)]
                .map(|(name, kind)| Field::new(name, Schema::required(kind)));
            Schema::optional(Type::Struct(fields.into())).named(VARIABLE_SCALE)
        }
        _ => return None,
    })
}

/// Gives a number the schema that [`converted`] has chosen. `None` if it does not fit.
fn convert(value: &mut Value, own: &Schema, schema: &Schema) -> Option<()> {
    let own = if let Type::Array(items) = &own.kind { items } else { own };
    *value = match (&mut *value, &schema.kind) {
        (Value::Array(all), Type::Array(items)) => {
            return all.iter_mut().try_for_each(|item| convert(item, own, items));
        }
        (Value::Integer(temporal::INFINITY | temporal::NEGATIVE_INFINITY), _) => return Some(()),
        (Value::Integer(micros), _) if calendar::unit(own.name.as_deref()?)?.1 == 1000 => {
            Value::Integer(micros.div_euclid(1000))
        }
        (Value::Decimal(text), Type::Int64) => Value::Integer(text.parse().ok()?),
        (Value::String(text), Type::Float64) => {
            Value::Float64(text.replace("POSITIVE_", "").replace("NEGATIVE_", "-").parse().ok()?)
        }
        (Value::String(text), Type::Decimal { scale }) => {
            unscale(text, *scale).map(|_| Value::Decimal(std::mem::take(text)))?
        }
        (Value::String(text), Type::Struct(_)) => {
            // Without trailing zeros, as in Debezium.
            let scale = text.split_once('.').map_or(0, |(_, fraction)| fraction.trim_end_matches('0').len() as i32);
            fill(
                schema,
                [Value::Integer(scale.into()), Value::Bytes(unscale(text, scale)?.to_signed_bytes_be().into())],
            )
        }
        _ => return Some(()),
    };
    Some(())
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
