//! How a sink lets its copy be compared with the source.

use std::pin::Pin;

use crate::{Field, Result, Value};

/// What the methods of a [`TableReader`] return. Write `Box::pin(async move { .. })`.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

/// The columns of a table. A row has one value for each field, in this order.
#[derive(Clone, Debug, Default)]
pub struct Columns {
    /// A copy may have other types than its source, and more fields. They are matched by name.
    pub fields: Vec<Field>,
    /// The indexes of the key's fields. Empty if rows cannot be looked up.
    pub key: Vec<usize>,
}

/// Reads the tables that a sink has written, one at a time, while the sink goes on. It changes nothing.
///
/// Each method needs its own timeout. An error means that the table is not compared, and is never a difference.
pub trait TableReader: Send {
    /// The name of the table that gets the records with this topic after transforms.
    fn table_of(&self, topic: &str) -> String;

    /// Chooses the table for the following calls, and returns its columns. `None` if it does not exist. A system
    /// without columns of its own returns those of the `source`.
    fn select<'a>(&'a mut self, table: &'a str, source: &'a Columns) -> BoxFuture<'a, Option<Columns>>;

    /// The next few megabytes of rows of a table with a key, in any order. Empty at the end.
    fn next_rows(&mut self) -> BoxFuture<'_, Vec<Vec<Value>>>;

    /// The present rows with these keys. Each key has a value for each of the `fields`, which may have the types of
    /// the source.
    fn look_up<'a>(&'a mut self, fields: &'a [Field], keys: &'a [Vec<Value>]) -> BoxFuture<'a, Vec<Vec<Value>>>;

    /// Calls `each` for the rows that the table has at one moment, up to `limit`. It is used if there is no key.
    fn read_all<'a>(&'a mut self, limit: usize, each: &'a mut (dyn FnMut(Vec<Value>) + Send)) -> BoxFuture<'a, ()>;

    /// Any value that changes whenever the sink writes the table. It tells a busy row from a sink that has stopped.
    fn version(&mut self) -> BoxFuture<'_, Value>;

    /// Whether the table may rightly have rows that its source lacks, because it has other writers or skips deletes.
    fn may_have_more(&mut self) -> BoxFuture<'_, bool>;

    /// Whether the system is like MySQL: it stores booleans and intervals as numbers, and may drop trailing spaces.
    fn has_mysql_types(&self) -> bool {
        false
    }
}
