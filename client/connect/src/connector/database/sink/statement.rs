//! Turns records into statements for one table.
//!
//! Invariant: statements have the order of their records, and neighbours share one only if the result is the same.
//! Names reach SQL only from the catalog or quoted, and values only as parameters.

use std::collections::{BTreeSet, VecDeque};

use super::{Column, Database, Parameter};
use crate::{
    Record, Schema, Value,
    connector::database::{capture::UNAVAILABLE, quoted},
};

const ROWS_MAX: usize = 128;
/// Both databases count the parameters of a statement in 16 bits.
const PARAMETERS_MAX: usize = 30_000;
/// Far below MySQL's `max_allowed_packet`.
const BYTES_MAX: usize = 1 << 20;

/// A table that records are written to.
pub(super) struct Target {
    name: String,
    columns: Vec<Column>,
    /// Indexes of the primary key's columns. It is empty if records are only inserted.
    key: Vec<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Insert,
    Upsert,
    /// For a record that lacks a value. An upsert would check `NOT NULL` before it finds the existing row.
    Update,
    Delete,
}

/// One operation on the same columns of several rows.
pub(super) struct Statement {
    pub(super) operation: Operation,
    /// Indexes into the table's columns. Those of the key come last.
    columns: Vec<usize>,
    pub(super) rows: usize,
    pub(super) parameters: Vec<Parameter>,
}

impl Target {
    pub(super) fn new(name: &str, columns: Vec<Column>, is_upsert: bool) -> Self {
        let key = (0..columns.len()).filter(|&index| is_upsert && columns[index].is_key).collect();
        Self { name: name.to_owned(), columns, key }
    }

    /// The statements for all records. An error stands for one record, and says why it does not fit the table.
    pub(super) fn statements(&self, records: &[Record]) -> impl Iterator<Item = Result<Statement, String>> + Send {
        let mut rows = records.iter().map(|record| self.row(record));
        let mut ahead = VecDeque::new();
        std::iter::from_fn(move || {
            ahead.extend(rows.by_ref().take(ROWS_MAX - ahead.len()));
            let mut first = match ahead.pop_front()? {
                Ok(first) => first,
                Err(reason) => return Some(Err(reason)),
            };
            let key_start = first.columns.len() - self.key.len();
            let mut keys = BTreeSet::from([&first.parameters[key_start..]]);
            let mut bytes = first.bytes();
            let same_shape = ahead.iter().map_while(|row| row.as_ref().ok()).take_while(|row| {
                bytes += row.bytes();
                (row.operation, &row.columns) == (first.operation, &first.columns)
                    && row.operation != Operation::Update
                    && bytes <= BYTES_MAX
                    && (self.key.is_empty() || keys.insert(&row.parameters[key_start..]))
            });
            let rows = (1 + same_shape.count()).min(PARAMETERS_MAX / first.columns.len());
            // Powers of two, so that few statements are prepared.
            first.rows = 1 << rows.ilog2();
            first.parameters.extend(ahead.drain(..first.rows - 1).flatten().flat_map(|row| row.parameters));
            Some(Ok(first))
        })
    }

    pub(super) fn sql<D: Database>(&self, statement: &Statement) -> String {
        let table = self.name.splitn(2, '.').map(|part| quoted(part, D::QUOTE)).collect::<Vec<_>>().join(".");
        let names: Vec<String> = statement.columns.iter().map(|&at| quoted(&self.columns[at].name, D::QUOTE)).collect();
        let (others, key) = names.split_at(names.len() - self.key.len());
        let kinds = statement.columns.iter().map(|&at| self.columns[at].kind).cycle();
        let mut placeholders = (1..).zip(kinds).map(|(number, kind)| D::placeholder(number, kind));
        let mut equations = |names: &[String], separator| {
            let equations = names.iter().zip(&mut placeholders).map(|(name, value)| format!("{name} = {value}"));
            equations.collect::<Vec<_>>().join(separator)
        };
        match statement.operation {
            Operation::Insert | Operation::Upsert => {
                let row = |_| placeholders.by_ref().take(names.len()).collect::<Vec<_>>().join(", ");
                let rows = (0..statement.rows).map(row).collect::<Vec<_>>().join("), (");
                let conflict = if key.is_empty() { String::new() } else { D::on_conflict(&table, key, others) };
                format!("INSERT INTO {table} ({}) {} VALUES ({rows}) {conflict}", names.join(", "), D::BEFORE_VALUES)
            }
            Operation::Update => {
                let set = if others.is_empty() { format!("{0} = {0}", key[0]) } else { equations(others, ", ") };
                format!("UPDATE {table} SET {set} WHERE {}", equations(key, " AND "))
            }
            Operation::Delete => {
                let rows: Vec<String> = (0..statement.rows).map(|_| equations(key, " AND ")).collect();
                format!("DELETE FROM {table} WHERE {}", rows.join(" OR "))
            }
        }
    }

    fn row(&self, record: &Record) -> Result<Statement, String> {
        let (mut operation, fields) = match (&record.value.value, self.key.is_empty()) {
            (Value::Struct(fields), true) => (Operation::Insert, &fields[..]),
            (Value::Struct(fields), false) => (Operation::Upsert, &fields[..]),
            (Value::Null, false) => (Operation::Delete, &[][..]),
            (Value::Null, true) => return Err("the value is null, which deletes only with insert.mode=upsert".into()),
            _ => return Err("the value has no fields".into()),
        };
        let (mut columns, mut parameters) = (Vec::new(), Vec::new());
        let mut set = |index: usize, value: &Value, schema: Option<&Schema>| {
            let column = &self.columns[index];
            if columns.contains(&index) {
                return Err(format!("the value has the field {} twice", column.name));
            }
            columns.push(index);
            let parameter = Parameter::new(value, schema, column.kind);
            parameters.push(parameter.map_err(|why| format!("the field {} {why}", column.name))?);
            Ok(parameters.last().is_some_and(Parameter::is_unavailable))
        };

        let mut unavailable = Vec::new();
        for (name, value) in fields {
            let Some(index) = self.columns.iter().position(|column| column.name == **name) else {
                let is_envelope = ["op", "after"].iter().all(|name| record.value.value.field(name).is_some());
                let advice = if is_envelope { "use the transform ExtractNewRecordState" } else { "add it" };
                return Err(format!("there is no column {name}: {advice}"));
            };
            let schema = record.value.schema.as_ref().and_then(|schema| schema.field(name));
            if !self.key.contains(&index)
                && !self.columns[index].is_generated
                && set(index, value, schema.map(|s| &**s))?
            {
                unavailable.push(index);
            }
        }
        for &index in &self.key {
            let (name, schema) = (&self.columns[index].name, record.key.schema.as_deref());
            let (value, schema) = match &record.key.value {
                key @ Value::Struct(fields) if fields.len() == self.key.len() => {
                    (key.field(name), schema.and_then(|schema| schema.field(name)).map(|schema| &**schema))
                }
                Value::Struct(_) => (None, None),
                key => (Some(key).filter(|_| self.key.len() == 1), schema),
            };
            let other = || format!("the record's key does not match the primary key, which has the column {name}");
            set(index, value.filter(|value| !value.is_null()).ok_or_else(other)?, schema)?;
        }

        if !unavailable.is_empty() {
            (columns, parameters) =
                columns.into_iter().zip(parameters).filter(|(at, _)| !unavailable.contains(at)).unzip();
            if operation == Operation::Upsert {
                operation = Operation::Update;
            }
        }
        if columns.is_empty() {
            return Err("the value has no fields".into());
        }
        Ok(Statement { operation, columns, rows: 1, parameters })
    }
}

impl Statement {
    fn bytes(&self) -> usize {
        self.parameters.iter().map(|parameter| parameter.as_bytes().len()).sum()
    }
}

impl Parameter {
    fn is_unavailable(&self) -> bool {
        self.as_bytes() == UNAVAILABLE.as_bytes()
    }

    fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Null | Self::Integer(_) => &[],
            Self::Text(text) => text.as_bytes(),
            Self::Bytes(bytes) => bytes,
        }
    }
}
