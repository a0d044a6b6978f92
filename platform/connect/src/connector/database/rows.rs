//! Reading the rows of a table in either database, for snapshots and for `verify`.
//!
//! Invariant: a chunk is chosen and ordered by the database, so no collation is imitated here.

use std::time::Duration;

use futures_util::{TryStreamExt, stream::BoxStream};

use super::{
    STATEMENT_TIMEOUT, TableName, quoted,
    sink::{ColumnType, Parameter},
    within,
};
use crate::{Columns, Field, Result, Value};

/// The rows of the first chunk of a table, and the limits of any.
const FIRST_ROWS: usize = 64;
const ROWS_MAX: usize = 4096;
const BYTES_MAX: usize = 2 << 20;
/// The keys of one query.
const LOOKUP_KEYS: usize = 256;
/// The server ends a query that waits longer for a lock, so that the connection can go on with the next table.
const LOCK_WAIT: Duration = Duration::from_secs(10);

pub(super) trait Rows: Send + Sized + 'static {
    const QUOTE: char;
    const IS_MYSQL: bool = Self::QUOTE == '`';
    /// How the values of a column are read.
    type Kind: Send + Sync;

    /// The tables outside of the server's own schemas. A partition has `true`, because no pattern selects it.
    fn list(&mut self) -> impl Future<Output = Result<Vec<(TableName, bool)>>> + Send;

    /// Makes a query fail that has waited so long for the lock of a table.
    fn limit_lock_waits(&mut self, wait: Duration) -> impl Future<Output = Result<()>> + Send;

    /// The schema in which a table is found that is named without one.
    fn schema_of(&mut self, table: &str) -> impl Future<Output = Result<String>> + Send;

    fn shape(&mut self, name: &TableName) -> impl Future<Output = Result<Shape<Self>>> + Send;

    /// Runs [`Shape::select`] with `rest` after it.
    fn select<'a>(
        &'a mut self,
        shape: &'a Shape<Self>,
        rest: &str,
    ) -> impl Future<Output = Result<BoxStream<'a, Result<Row>>>> + Send;

    /// The condition that a key follows another, in a form for which the server uses its index.
    fn after(names: &[String], literals: &[String]) -> String;

    fn literal(parameter: &Parameter) -> String;
}

/// The columns of a table at one time.
pub(super) struct Shape<R: Rows> {
    pub(super) fields: Vec<Field>,
    pub(super) kinds: Vec<R::Kind>,
    /// Indexes of the primary key's columns, in its order.
    pub(super) key: Vec<usize>,
    /// It has a key that compares as it sorts, so it can be read in chunks.
    pub(super) has_order: bool,
    /// `SELECT .. FROM .. WHERE ..`, with all columns.
    pub(super) select: String,
}

pub(super) struct Row {
    pub(super) values: Vec<Value>,
    /// The literals of its key, in the key's order.
    pub(super) key: Vec<String>,
}

/// Reads a table in chunks, whose size follows that of the rows.
pub(super) struct Cursor {
    /// The key of the last row; empty before the first.
    pub(super) after: Vec<String>,
    pub(super) is_done: bool,
    limit: usize,
}

impl<R: Rows> Shape<R> {
    pub(super) fn key_names(&self) -> Vec<String> {
        self.key.iter().map(|&at| quoted(&self.fields[at].name, R::QUOTE)).collect()
    }
}

impl Cursor {
    pub(super) fn new(after: Vec<String>) -> Self {
        Self { after, is_done: false, limit: FIRST_ROWS }
    }

    /// The table must have an order.
    pub(super) async fn next<R: Rows>(&mut self, database: &mut R, shape: &Shape<R>) -> Result<Vec<Row>> {
        let names = shape.key_names();
        // The key may have changed, and the snapshot then begins again.
        let after = if self.after.len() == names.len() { R::after(&names, &self.after) } else { "true".to_owned() };
        let rest = format!(" AND ({after}) ORDER BY {} LIMIT {}", names.join(", "), self.limit);
        let mut found = database.select(shape, &rest).await?;
        let mut rows = Vec::new();
        let mut count = 0;
        let mut bytes = 0;
        while let Some(row) = within(STATEMENT_TIMEOUT, "a row", found.try_next()).await? {
            count += 1;
            if bytes < BYTES_MAX {
                bytes += row_bytes(&row.values);
                rows.push(row);
            }
        }
        self.is_done = count < self.limit && rows.len() == count;
        self.limit = (rows.len() * (BYTES_MAX * 3 / 4) / bytes.max(1)).clamp(1, ROWS_MAX);
        self.after = rows.last().map_or_else(|| std::mem::take(&mut self.after), |last| last.key.clone());
        Ok(rows)
    }
}

/// Reads one table after the other, for either side of a comparison. Its methods are those of a
/// [`TableReader`](crate::TableReader).
pub(super) struct Scanner<R: Rows> {
    rows: R,
    /// That of the selected table.
    shape: Option<Shape<R>>,
    cursor: Cursor,
}

impl<R: Rows> Scanner<R> {
    pub(super) async fn new(mut rows: R) -> Result<Self> {
        rows.limit_lock_waits(LOCK_WAIT).await?;
        Ok(Self { rows, shape: None, cursor: Cursor::new(Vec::new()) })
    }

    pub(super) fn rows(&mut self) -> &mut R {
        &mut self.rows
    }

    pub(super) async fn select(&mut self, name: &TableName) -> Result<Columns> {
        let shape = self.shape.insert(self.rows.shape(name).await?);
        self.cursor = Cursor::new(Vec::new());
        let key = if shape.has_order { shape.key.clone() } else { Vec::new() };
        Ok(Columns { fields: shape.fields.clone(), key })
    }

    pub(super) async fn next_rows(&mut self) -> Result<Vec<Vec<Value>>> {
        if self.cursor.is_done {
            return Ok(Vec::new());
        }
        let rows = self.cursor.next(&mut self.rows, self.shape.as_ref().expect("a table is selected")).await?;
        Ok(rows.into_iter().map(|row| row.values).collect())
    }

    pub(super) async fn look_up(&mut self, fields: &[Field], keys: &[Vec<Value>]) -> Result<Vec<Vec<Value>>> {
        let all = &self.shape.as_ref().expect("a table is selected").fields;
        let own =
            Vec::from_iter(fields.iter().map(|it| &all[position_of(all, &it.name).expect("both sides have the key")]));
        let names = Vec::from_iter(own.iter().map(|it| quoted(&it.name, R::QUOTE))).join(", ");
        let kinds = Vec::from_iter(own.iter().map(|it| ColumnType::of(&it.schema).kind()));
        let literals = |key: &Vec<Value>| {
            // A value that has no form for this column equals none of its keys.
            let parameter =
                |at: usize| Parameter::new(&key[at], Some(&fields[at].schema), &kinds[at]).unwrap_or(Parameter::Null);
            Vec::from_iter((0..key.len()).map(|at| R::literal(&parameter(at)))).join(", ")
        };
        let mut rows = Vec::new();
        for keys in keys.chunks(LOOKUP_KEYS) {
            let rest = format!(" AND ({names}) IN (({}))", Vec::from_iter(keys.iter().map(literals)).join("), ("));
            self.read(&rest, &mut |row| rows.push(row)).await?;
        }
        Ok(rows)
    }

    pub(super) async fn read_all(&mut self, limit: usize, each: &mut (dyn FnMut(Vec<Value>) + Send)) -> Result<()> {
        self.read(&format!(" LIMIT {}", i64::try_from(limit).unwrap_or(i64::MAX)), each).await
    }

    /// Whether some row has a value in this column, or without a column, whether there is a row.
    pub(super) async fn has_value(&mut self, column: Option<&str>) -> Result<bool> {
        let condition = column.map(|name| format!(" AND {} IS NOT NULL", quoted(name, R::QUOTE))).unwrap_or_default();
        let mut is_found = false;
        self.read(&format!("{condition} LIMIT 1"), &mut |_| is_found = true).await?;
        Ok(is_found)
    }

    async fn read(&mut self, rest: &str, each: &mut (dyn FnMut(Vec<Value>) + Send)) -> Result<()> {
        let mut rows = self.rows.select(self.shape.as_ref().expect("a table is selected"), rest).await?;
        while let Some(row) = within(STATEMENT_TIMEOUT, "a row", rows.try_next()).await? {
            each(row.values);
        }
        Ok(())
    }
}

/// Finds a column as the sink does: by its exact name, or else in any case.
pub(super) fn position_of(fields: &[Field], name: &str) -> Option<usize> {
    let exact = fields.iter().position(|field| *field.name == *name);
    exact.or_else(|| fields.iter().position(|field| field.name.eq_ignore_ascii_case(name)))
}

/// The memory that a row takes in a record.
pub(super) fn row_bytes(row: &[Value]) -> usize {
    let heap = |value: &Value| match value {
        Value::String(text) => text.len(),
        Value::Bytes(bytes) => bytes.len(),
        Value::Array(items) => row_bytes(items),
        _ => 0,
    };
    row.iter().map(|value| size_of::<(std::sync::Arc<str>, Value)>() + heap(value)).sum()
}
