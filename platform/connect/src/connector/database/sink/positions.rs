//! The table `kauri_connect_positions`, in which all SQL sinks of a database keep their books.
//!
//! It has four kinds of rows, which [`Entry`] lists. This module owns their keys, and the positions of partitions.
//! `marks` owns the three kinds that are about a whole table.
//!
//! Invariant: a position that is lower than this connection has seen fails the operation, because the database has
//! gone back in time. The worker then asks for the position, and reads from there.

use std::collections::BTreeMap;

use super::{ColumnKind, Database, Failure, Parameter};
use crate::{Continuation, EarlierPosition, Error, Partition, Result, connector::database::quoted};

/// In the user's default schema.
pub(in crate::connector::database) const POSITIONS: &str = "kauri_connect_positions";
/// Only workers of 0.1.0 use `truncation`. It stays, because they may share the table during an upgrade.
const COLUMNS: &str = "connector varchar(255), topic varchar(255), partition_index integer, next_offset bigint NOT NULL, \
                       table_name varchar(255) NOT NULL DEFAULT '', routed_topic varchar(255) NOT NULL DEFAULT '', \
                       truncation bigint NOT NULL DEFAULT 0, PRIMARY KEY (connector, topic, partition_index)";
/// Computes the kind of a row from its key. A new table shows it as the generated column `kind`. Queries use the
/// expression, because a table of 0.1.0 lacks that column, and the sink may have no right to add it.
pub(super) const KIND: &str = "CASE WHEN connector LIKE '/%' THEN 'sender' WHEN connector <> '' THEN 'position' \
                               WHEN partition_index = 0 THEN 'mark' ELSE 'loss' END";
/// Selects one row. Its parameters are an [`Entry::key`].
pub(super) const BY_KEY: &str = "WHERE connector = ? AND topic = ? AND partition_index = ?";
/// To let the sink continue, an operator changes an old row's `topic` from `name@old-id` to `name@old-id/current-id`.
const ACCEPTED_FOR: char = '/';
const TOPIC_ID_LENGTH: usize = 22;

/// Names one row of the table.
#[derive(Clone, Copy)]
pub(super) enum Entry<'a> {
    /// How far a connector has written a partition, and into which table.
    Position { connector: &'a str, partition: &'a Partition },
    /// Whether the sinks have left rows in a table: `next_offset` is 1 if they have, and otherwise 0.
    Mark { table: &'a str },
    /// Exists if a sink has found the table emptied, and has gone on.
    Loss { table: &'a str },
    /// Exists if the table has got rows from this sender: a group of workers, or a standalone source.
    Sender { table: &'a str, sender: &'a str },
}

impl Entry<'_> {
    /// The values of `connector`, `topic` and `partition_index`. No connector has an empty name or a `/` in it, so the
    /// kinds cannot collide.
    pub(super) fn key(self) -> Vec<Parameter> {
        let key = |connector: &str, topic: &str, index| vec![text(connector), text(topic), Parameter::Integer(index)];
        match self {
            Self::Position { connector, partition } => {
                key(connector, &topic_with_id(partition), partition.index.into())
            }
            Self::Mark { table } => key("", table, 0),
            Self::Loss { table } => key("", table, 1),
            Self::Sender { table, sender } => key(&format!("/{sender}"), table, 0),
        }
    }
}

/// The positions of one connector.
pub(super) struct Positions {
    connector: String,
    /// The last position of each partition that this connection has read or written.
    seen: BTreeMap<Partition, i64>,
}

/// Where the records of a partition go.
#[derive(Default)]
pub(super) struct Destination {
    pub(super) table: String,
    /// Their topic after transforms.
    pub(super) routed_topic: String,
}

/// A partition, of any connector, that writes a certain table.
pub(super) struct Claim {
    pub(super) connector: String,
    /// Without its id.
    pub(super) topic: String,
    pub(super) routed_topic: String,
    pub(super) next_offset: i64,
}

impl Claim {
    pub(super) fn has_written(&self) -> bool {
        self.next_offset > 0
    }
}

impl Positions {
    pub(super) fn new(connector: &str) -> Self {
        Self { connector: connector.to_owned(), seen: BTreeMap::new() }
    }

    /// The statement that creates the table, if it is missing.
    pub(super) async fn creation<D: Database>(database: &mut D) -> Result<Option<String>> {
        let columns = database.describe(POSITIONS).await?.columns;
        if columns.is_empty() {
            let kind = format!("kind varchar(8) GENERATED ALWAYS AS ({KIND}) STORED");
            return Ok(Some(format!("CREATE TABLE {POSITIONS} ({COLUMNS}, {kind}){}", D::TABLE_OPTIONS)));
        }
        if columns.iter().all(|column| column.name != "truncation") {
            let advice = format!("add the columns that it lacks of ({COLUMNS})");
            return Err(Error::fatal(format!("{POSITIONS} is of an earlier version: {advice}")));
        }
        Ok(None)
    }

    /// The stored position, or 0. It may be lower than the one that was last seen.
    pub(super) async fn read<D: Database>(&mut self, database: &mut D, partition: &Partition) -> Result<i64, Failure> {
        let select = sql::<D>(&format!("SELECT concat(next_offset) FROM {POSITIONS} {BY_KEY}"));
        let rows = database.query(&select, self.key(partition)).await?;
        let offset = rows.first().map_or(0, |row| number(&row[0]));
        self.seen.insert(partition.clone(), offset);
        Ok(offset)
    }

    /// Decides where to go on in a topic that was restored or created again, from the positions in its predecessors.
    pub(super) async fn continuation<D: Database>(
        &self,
        database: &mut D,
        partition: &Partition,
    ) -> Result<Continuation, Failure> {
        let select = sql::<D>(&format!(
            "SELECT topic, concat(next_offset) FROM {POSITIONS} \
             WHERE connector = ? AND topic <> ? AND partition_index = ? AND topic LIKE ?"
        ));
        let prefix = topic_prefix(partition);
        let mut parameters = self.key(partition);
        parameters.push(text(&format!("{prefix}%")));
        let rows = database.query(&select, parameters).await?;
        let positions = rows.iter().filter_map(|row| {
            // LIKE takes the `_` of a name for any character, so it finds other topics too.
            let mut ids = row[0].strip_prefix(&prefix)?.splitn(2, ACCEPTED_FOR);
            Some(EarlierPosition { topic_id: ids.next()?, accepted_for: ids.next(), next_offset: number(&row[1]) })
        });
        Ok(partition.continuation(positions))
    }

    /// The statement by which an operator accepts the positions of all partitions in all earlier topics of this name.
    pub(super) fn acceptance(&self, partition: &Partition) -> String {
        let id = partition.topic_id.as_deref().unwrap_or_default();
        let prefix = topic_prefix(partition);
        let length = prefix.len();
        let connector = quoted(&self.connector, '\'');
        let own = quoted(&format!("{prefix}{id}"), '\'');
        let prefix = quoted(&prefix, '\'');
        format!(
            "UPDATE {POSITIONS} SET topic = concat(left(topic, {}), '{ACCEPTED_FOR}{id}') WHERE connector = {connector} \
             AND left(topic, {length}) = {prefix} AND topic <> {own}",
            length + TOPIC_ID_LENGTH
        )
    }

    /// Begins a transaction, locks the position and returns it.
    pub(super) async fn begin<D: Database>(&mut self, database: &mut D, partition: &Partition) -> Result<i64, Failure> {
        database.run(D::BEGIN).await?;
        let stored = database.lock_position(self.key(partition)).await?;
        let seen = self.seen.insert(partition.clone(), stored);
        if seen.is_some_and(|seen| stored < seen) {
            let message = "the database has gone back in time, and gets its records again";
            return Err(Failure::Other(Error::retriable(message)));
        }
        Ok(stored)
    }

    /// Stores the position, and commits the transaction.
    pub(super) async fn commit<D: Database>(
        &mut self,
        database: &mut D,
        partition: &Partition,
        offset: i64,
    ) -> Result<(), Failure> {
        let update = sql::<D>(&format!("UPDATE {POSITIONS} SET next_offset = ?, truncation = 0 {BY_KEY}"));
        let mut parameters = vec![Parameter::Integer(offset)];
        parameters.extend(self.key(partition));
        database.execute(&update, parameters).await?;
        database.run(D::COMMIT).await?;
        self.seen.insert(partition.clone(), offset);
        Ok(())
    }

    /// Stores where the partition's records go, so that a sink knows whether its table has the rows of other topics too.
    /// The default destination withdraws the claim.
    pub(super) async fn claim<D: Database>(
        &mut self,
        database: &mut D,
        partition: &Partition,
        destination: &Destination,
    ) -> Result<(), Failure> {
        self.begin(database, partition).await?;
        let update = sql::<D>(&format!("UPDATE {POSITIONS} SET table_name = ?, routed_topic = ? {BY_KEY}"));
        let mut parameters = vec![text(&destination.table), text(&destination.routed_topic)];
        parameters.extend(self.key(partition));
        database.execute(&update, parameters).await?;
        database.run(D::COMMIT).await
    }

    /// Where the partition's last records went, if it has had any.
    pub(super) async fn destination<D: Database>(
        &self,
        database: &mut D,
        partition: &Partition,
    ) -> Result<Option<Destination>, Failure> {
        let select = sql::<D>(&format!(
            "SELECT table_name, routed_topic FROM {POSITIONS} {BY_KEY} AND table_name <> '' AND next_offset > 0"
        ));
        let rows = database.query(&select, self.key(partition)).await?;
        Ok(rows.first().map(|row| Destination { table: row[0].clone(), routed_topic: row[1].clone() }))
    }

    /// The claims of all connectors on this table.
    pub(super) async fn claims<D: Database>(database: &mut D, table: &str) -> Result<Vec<Claim>, Failure> {
        let select = sql::<D>(&format!(
            "SELECT connector, topic, routed_topic, concat(next_offset) FROM {POSITIONS} \
             WHERE table_name = ? AND {KIND} = 'position'"
        ));
        let claim = |row: Vec<String>| Claim {
            connector: row[0].clone(),
            topic: row[1].split('@').next().unwrap_or_default().to_owned(),
            routed_topic: row[2].clone(),
            next_offset: number(&row[3]),
        };
        Ok(database.query(&select, vec![text(table)]).await?.into_iter().map(claim).collect())
    }

    /// Deletes all positions of the connector.
    pub(super) async fn delete<D: Database>(&self, database: &mut D) -> Result<(), Failure> {
        let delete = sql::<D>(&format!("DELETE FROM {POSITIONS} WHERE connector = ?"));
        database.execute(&delete, vec![text(&self.connector)]).await.map(drop)
    }

    pub(super) fn is_own(&self, claim: &Claim) -> bool {
        claim.connector == self.connector
    }

    fn key(&self, partition: &Partition) -> Vec<Parameter> {
        Entry::Position { connector: &self.connector, partition }.key()
    }
}

/// The position in a deleted topic must not count for a new one of its name, so the key has the id.
fn topic_with_id(partition: &Partition) -> String {
    match &partition.topic_id {
        Some(id) => topic_prefix(partition) + id,
        None => partition.topic.clone(),
    }
}

/// The name is cut, so that the column has room for two ids.
fn topic_prefix(partition: &Partition) -> String {
    format!("{:.200}@", partition.topic)
}

/// Replaces each `?` by the database's placeholder.
pub(super) fn sql<D: Database>(text: &str) -> String {
    let mut sql = String::new();
    for (number, part) in text.split('?').enumerate() {
        if number > 0 {
            sql += &D::placeholder(number, &ColumnKind::Other);
        }
        sql += part;
    }
    sql
}

/// The columns have 255 characters.
pub(super) fn text(text: &str) -> Parameter {
    Parameter::Text(format!("{text:.255}"))
}

/// Queries return only text, so they select a number with `concat`.
fn number(text: &str) -> i64 {
    text.parse().unwrap_or_default()
}
