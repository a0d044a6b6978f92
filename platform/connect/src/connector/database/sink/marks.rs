//! What the table of positions says about a whole table: whether it must have rows, and who has sent them.
//!
//! Invariant: each transaction that deletes rows renews the mark of their table. So if a table is marked as filled and
//! has no rows, something other than a sink has emptied it.

use super::{
    Database, Failure, POSITIONS, Parameter,
    positions::{BY_KEY, Entry, KIND, sql, text},
    statement::quoted_table,
};
use crate::connector::database::quoted;

/// How the rows of a table compare with its mark.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Contents {
    /// The table need not have rows: the sinks have left none, or this connector has written none.
    Unmarked,
    Filled,
    /// The sinks have left rows, and they are gone.
    Emptied,
}

pub(super) async fn contents<D: Database>(database: &mut D, connector: &str, table: &str) -> Result<Contents, Failure> {
    // One statement sees the mark and the rows at the same moment.
    let from = sql::<D>(&format!(
        "FROM {POSITIONS} {BY_KEY} AND next_offset = 1 AND EXISTS \
         (SELECT 1 FROM {POSITIONS} WHERE connector = ? AND table_name = ? AND next_offset > 0)"
    ));
    let select = format!("SELECT CASE WHEN {} THEN 'filled' ELSE 'empty' END {from}", any_row::<D>(table));
    let mut parameters = Entry::Mark { table }.key();
    parameters.extend([text(connector), text(table)]);
    Ok(match database.query(&select, parameters).await?.first() {
        None => Contents::Unmarked,
        Some(row) if row[0] == "filled" => Contents::Filled,
        Some(_) => Contents::Emptied,
    })
}

/// Stores whether this transaction leaves rows in the table.
pub(super) async fn renew<D: Database>(database: &mut D, table: &str) -> Result<(), Failure> {
    let key = Entry::Mark { table }.key();
    // The lock comes first, so that the query sees the deletes of other tasks.
    database.lock_position(key.clone()).await?;
    let mut parameters = vec![Parameter::Integer(has_rows(database, table).await?.into())];
    parameters.extend(key);
    // The advice for filling a table again deletes rows by `table_name`.
    let update = sql::<D>(&format!("UPDATE {POSITIONS} SET next_offset = ?, table_name = topic {BY_KEY}"));
    database.execute(&update, parameters).await.map(drop)
}

pub(super) async fn has_rows<D: Database>(database: &mut D, table: &str) -> Result<bool, Failure> {
    let select = format!("SELECT '' WHERE {}", any_row::<D>(table));
    Ok(!database.query(&select, Vec::new()).await?.is_empty())
}

pub(super) async fn marked_tables<D: Database>(database: &mut D) -> Result<Vec<String>, Failure> {
    let select = format!("SELECT topic FROM {POSITIONS} WHERE {KIND} = 'mark'");
    Ok(database.query(&select, Vec::new()).await?.concat())
}

pub(super) async fn note_loss<D: Database>(database: &mut D, table: &str) -> Result<(), Failure> {
    let key = Entry::Loss { table }.key();
    database.lock_position(key.clone()).await?;
    let update = sql::<D>(&format!("UPDATE {POSITIONS} SET table_name = topic {BY_KEY}"));
    database.execute(&update, key).await.map(drop)
}

pub(super) async fn has_loss<D: Database>(database: &mut D, table: &str) -> Result<bool, Failure> {
    let select = sql::<D>(&format!("SELECT '' FROM {POSITIONS} {BY_KEY}"));
    Ok(!database.query(&select, Entry::Loss { table }.key()).await?.is_empty())
}

pub(super) async fn add_sender<D: Database>(database: &mut D, table: &str, sender: &str) -> Result<(), Failure> {
    database.run(D::BEGIN).await?;
    database.lock_position(Entry::Sender { table, sender }.key()).await?;
    database.run(D::COMMIT).await
}

pub(super) async fn senders<D: Database>(database: &mut D, table: &str) -> Result<Vec<String>, Failure> {
    let select =
        sql::<D>(&format!("SELECT substr(connector, 2) FROM {POSITIONS} WHERE {KIND} = 'sender' AND topic = ?"));
    Ok(database.query(&select, vec![text(table)]).await?.concat())
}

/// Fails if a truncation by this sender would remove the rows of another one.
pub(super) async fn check_senders<D: Database>(database: &mut D, table: &str, sender: &str) -> Result<(), Failure> {
    let senders = senders(database, table).await?;
    // The column has cut a long name.
    let Some(other) = senders.iter().find(|other| **other != format!("{sender:.254}")) else { return Ok(()) };
    Err(Failure::Refused(format!(
        "the source {sender} has truncated its table, and {table} also has rows of the source {other}. \
         truncate.enabled=false skips that. To remove those too, as after a takeover, run \
         `DELETE FROM {POSITIONS} WHERE connector = {} AND topic = {}`",
        quoted(&format!("/{other}"), '\''),
        quoted(table, '\'')
    )))
}

fn any_row<D: Database>(table: &str) -> String {
    format!("EXISTS (SELECT 1 FROM {})", quoted_table(table, D::QUOTE))
}
