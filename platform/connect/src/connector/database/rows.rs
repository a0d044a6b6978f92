//! Reading the rows of a table in either database, for snapshots and for `verify`.
//!
//! Invariant: a chunk is chosen and ordered by the database, so no collation is imitated here.

use std::time::Duration;

use futures_util::{TryStreamExt, stream::BoxStream};

use super::{STATEMENT_TIMEOUT, TableName, quoted, sink::Parameter, within};
use crate::{Field, Result, Value};

/// The rows of the first chunk of a table, and the limits of any.
const FIRST_ROWS: usize = 64;
const ROWS_MAX: usize = 4096;
const BYTES_MAX: usize = 2 << 20;

pub(super) trait Rows: Send + Sized + 'static {
    const QUOTE: char;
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
