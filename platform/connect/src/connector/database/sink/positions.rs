//! The table of positions: how far each partition is written, into which table, and at which truncation it waits.
//!
//! Invariant: a position that is lower than this connection has seen fails the operation, because the database has
//! gone back in time. The worker then asks for it, and reads from there.

use std::collections::BTreeMap;

use super::{ColumnKind, Database, Failure, Parameter, statement::quoted_table};
use crate::{Error, Partition, Result, connector::database::quoted};

/// In the user's default schema.
pub(in crate::connector::database) const POSITIONS: &str = "kauri_connect_positions";
const COLUMNS: &str = "connector varchar(255), topic varchar(255), partition_index integer, next_offset bigint NOT NULL, \
                       table_name varchar(255) NOT NULL DEFAULT '', routed_topic varchar(255) NOT NULL DEFAULT '', \
                       truncation bigint NOT NULL DEFAULT 0, PRIMARY KEY (connector, topic, partition_index)";
const OF_PARTITION: &str = "WHERE connector = ? AND topic = ? AND partition_index = ?";
/// A table's own row has no connector. Its `next_offset` is 1 if the sinks have left rows in the table.
const MARK: &str = "connector = '' AND topic = ? AND partition_index = 0";
/// This row exists if a sink has found the table emptied, and has gone on.
const LOSS: &str = "connector = '' AND topic = ? AND partition_index = 1";
/// To let the sink continue, an operator changes an old row's `topic` from `name@old-id` to `name@old-id/current-id`.
const ACCEPTED_FOR: char = '/';
const TOPIC_ID_LENGTH: usize = 22;

pub(super) struct Positions {
    connector: String,
    seen: BTreeMap<Partition, i64>,
}

/// A partition that writes a table.
pub(super) struct Claim {
    pub(super) connector: String,
    /// Without its id.
    pub(super) topic: String,
    pub(super) routed_topic: String,
    pub(super) has_written: bool,
}

/// What the sink has stored of a partition in earlier topics of the same name.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Earlier {
    /// Only records that the present topic has below this offset.
    Until(i64),
    /// The database is at this offset, beyond the restored one. The records in between may be lost or delivered again.
    Ahead(i64),
    /// The database was used with another restored cluster, so it may differ even below the restored offset.
    /// Holds the offset at which the sink resumes once an operator confirms.
    Forked(i64),
}

impl Earlier {
    /// Each position is a topic id, with the suffix of [`ACCEPTED_FOR`] if it has one, and the next offset.
    fn of<'a>(partition: &Partition, positions: impl Iterator<Item = (&'a str, i64)>) -> Self {
        let is_foreign = |id: &str| {
            let mut known = partition.earlier_topic_ids.iter().chain(&partition.topic_id);
            partition.restored_at.is_some() && known.all(|it| it != id)
        };
        let mut open = None;
        let mut accepted = None;
        let mut foreign = None;
        let mut is_forked = false;
        // A position is 0 until the first write, also in a partition that began at a later offset.
        for (id, offset) in positions.filter(|(_, offset)| *offset > 0) {
            let end = match id.split_once(ACCEPTED_FOR) {
                Some((_, id)) => {
                    is_forked |= is_foreign(id);
                    &mut accepted
                }
                None if is_foreign(id) => &mut foreign,
                None => &mut open,
            };
            *end = Some(offset).max(*end);
        }
        let common = partition.restored_at.unwrap_or(0);
        let shared = open.or(accepted).unwrap_or(0).min(common);
        match open {
            _ if is_forked || foreign > Some(shared) => {
                Self::Forked(open.max(accepted).max(foreign).unwrap_or(0).min(common))
            }
            Some(end) if end > common => Self::Ahead(end),
            _ => Self::Until(shared),
        }
    }
}

/// A partition of the same topic.
pub(super) struct Peer {
    pub(super) index: i64,
    pub(super) next_offset: i64,
    /// The truncation at `next_offset` that it waits at, or 0.
    pub(super) truncation: i64,
}

/// Replaces each `?` by the database's placeholder.
fn sql<D: Database>(text: &str) -> String {
    let part = |(number, part)| {
        if number == 0 { String::from(part) } else { D::placeholder(number, &ColumnKind::Other) + part }
    };
    text.split('?').enumerate().map(part).collect()
}

/// The columns have 255 characters.
fn text(text: &str) -> Parameter {
    Parameter::Text(format!("{text:.255}"))
}

fn any_row<D: Database>(table: &str) -> String {
    format!("EXISTS (SELECT 1 FROM {})", quoted_table(table, D::QUOTE))
}

fn number(text: &str) -> i64 {
    text.parse().unwrap_or_default()
}

impl Positions {
    pub(super) fn new(connector: &str) -> Self {
        Self { connector: connector.to_owned(), seen: BTreeMap::new() }
    }

    /// The statement that creates the table, if it is missing.
    pub(super) async fn creation<D: Database>(database: &mut D) -> Result<Option<String>> {
        let columns = database.describe(POSITIONS).await?.columns;
        if !columns.is_empty() && columns.iter().all(|column| column.name != "truncation") {
            return Err(Error::fatal(format!(
                "{POSITIONS} is of an earlier version: add the columns that it lacks of ({COLUMNS})"
            )));
        }
        Ok(columns.is_empty().then(|| format!("CREATE TABLE {POSITIONS} ({COLUMNS}){}", D::TABLE_OPTIONS)))
    }

    fn key(&self, partition: &Partition) -> Vec<Parameter> {
        // The position in a deleted topic must not count for a new one of its name.
        let topic = match &partition.topic_id {
            Some(id) => format!("{:.200}@{id}", partition.topic),
            None => partition.topic.clone(),
        };
        vec![text(&self.connector), text(&topic), Parameter::Integer(partition.index.into())]
    }

    pub(super) async fn read<D: Database>(&mut self, database: &mut D, partition: &Partition) -> Result<i64, Failure> {
        let select = sql::<D>(&format!("SELECT concat(next_offset) FROM {POSITIONS} {OF_PARTITION}"));
        let offset = database.query(&select, self.key(partition)).await?.first().map_or(0, |row| number(&row[0]));
        self.seen.insert(partition.clone(), offset);
        Ok(offset)
    }

    pub(super) async fn earlier<D: Database>(
        &self,
        database: &mut D,
        partition: &Partition,
    ) -> Result<Earlier, Failure> {
        let select = sql::<D>(&format!(
            "SELECT topic, concat(next_offset) FROM {POSITIONS} \
             WHERE connector = ? AND topic <> ? AND partition_index = ? AND topic LIKE ?"
        ));
        let prefix = format!("{:.200}@", partition.topic);
        let rows = database.query(&select, [self.key(partition), vec![text(&format!("{prefix}%"))]].concat()).await?;
        let positions = rows.iter().filter_map(|row| Some((row[0].strip_prefix(&prefix)?, number(&row[1]))));
        Ok(Earlier::of(partition, positions))
    }

    /// The statement that accepts the positions of all partitions in all earlier topics of this name.
    pub(super) fn acceptance(&self, partition: &Partition) -> String {
        let prefix = format!("{:.200}@", partition.topic);
        let id = partition.topic_id.as_deref().unwrap_or_default();
        let own = format!("{prefix}{id}");
        let length = prefix.len();
        let [connector, prefix, own] = [&self.connector, &prefix, &own].map(|name| quoted(name, '\''));
        format!(
            "UPDATE {POSITIONS} SET topic = concat(left(topic, {}), '{ACCEPTED_FOR}{id}') WHERE connector = {connector} \
             AND left(topic, {length}) = {prefix} AND topic <> {own}",
            length + TOPIC_ID_LENGTH
        )
    }

    /// Begins a transaction, and locks the position.
    pub(super) async fn begin<D: Database>(&mut self, database: &mut D, partition: &Partition) -> Result<i64, Failure> {
        database.run(D::BEGIN).await?;
        let stored = database.lock_position(self.key(partition)).await?;
        if self.seen.insert(partition.clone(), stored).is_some_and(|seen| stored < seen) {
            return Err(Failure::Other(Error::retriable(
                "the database has gone back in time, and gets its records again",
            )));
        }
        Ok(stored)
    }

    /// Stores the position, and the truncation that waits there or 0. It ends the transaction.
    pub(super) async fn commit<D: Database>(
        &mut self,
        database: &mut D,
        partition: &Partition,
        offset: i64,
        truncation: i64,
    ) -> Result<(), Failure> {
        let update = sql::<D>(&format!("UPDATE {POSITIONS} SET next_offset = ?, truncation = ? {OF_PARTITION}"));
        database
            .execute(
                &update,
                [vec![Parameter::Integer(offset), Parameter::Integer(truncation)], self.key(partition)].concat(),
            )
            .await?;
        database.run(D::COMMIT).await?;
        self.seen.insert(partition.clone(), offset);
        Ok(())
    }

    /// Notes which table the partition writes, and for which topic after transforms.
    pub(super) async fn claim<D: Database>(
        &mut self,
        database: &mut D,
        partition: &Partition,
        table: &str,
        topic: &str,
    ) -> Result<(), Failure> {
        self.begin(database, partition).await?;
        let update = sql::<D>(&format!("UPDATE {POSITIONS} SET table_name = ?, routed_topic = ? {OF_PARTITION}"));
        database.execute(&update, [vec![text(table), text(topic)], self.key(partition)].concat()).await?;
        database.run(D::COMMIT).await
    }

    /// The table that has got the partition's last records, and their topic after transforms.
    pub(super) async fn written_table<D: Database>(
        &self,
        database: &mut D,
        partition: &Partition,
    ) -> Result<Option<(String, String)>, Failure> {
        let select = sql::<D>(&format!(
            "SELECT table_name, routed_topic FROM {POSITIONS} {OF_PARTITION} AND table_name <> '' AND next_offset > 0"
        ));
        Ok(database.query(&select, self.key(partition)).await?.first().map(|row| (row[0].clone(), row[1].clone())))
    }

    /// Whether a table that this connector has written still has rows. `None` if it need not have any.
    pub(super) async fn has_rows<D: Database>(&self, database: &mut D, table: &str) -> Result<Option<bool>, Failure> {
        // One statement sees the mark and the rows at the same moment.
        let select = format!("SELECT CASE WHEN {} THEN '1' ELSE '0' END ", any_row::<D>(table))
            + &sql::<D>(&format!(
                "FROM {POSITIONS} WHERE {MARK} AND next_offset = 1 AND EXISTS \
                 (SELECT 1 FROM {POSITIONS} WHERE connector = ? AND table_name = ? AND next_offset > 0)"
            ));
        let rows = database.query(&select, vec![text(table), text(&self.connector), text(table)]).await?;
        Ok(rows.first().map(|row| row[0] == "1"))
    }

    /// Notes whether this transaction leaves rows in the table. The lock lets it see the deletes of other tasks.
    pub(super) async fn mark<D: Database>(database: &mut D, table: &str) -> Result<(), Failure> {
        database.lock_position(vec![text(""), text(table), Parameter::Integer(0)]).await?;
        let is_filled = Self::is_filled(database, table).await?;
        let update = sql::<D>(&format!("UPDATE {POSITIONS} SET next_offset = ?, table_name = topic WHERE {MARK}"));
        database.execute(&update, vec![Parameter::Integer(is_filled.into()), text(table)]).await.map(drop)
    }

    pub(super) async fn is_filled<D: Database>(database: &mut D, table: &str) -> Result<bool, Failure> {
        Ok(!database.query(&format!("SELECT '' WHERE {}", any_row::<D>(table)), Vec::new()).await?.is_empty())
    }

    /// The tables that have a mark.
    pub(super) async fn marked<D: Database>(database: &mut D) -> Result<Vec<String>, Failure> {
        let select = format!("SELECT topic FROM {POSITIONS} WHERE connector = '' AND partition_index = 0");
        Ok(database.query(&select, Vec::new()).await?.concat())
    }

    pub(super) async fn note_loss<D: Database>(database: &mut D, table: &str) -> Result<(), Failure> {
        database.lock_position(vec![text(""), text(table), Parameter::Integer(1)]).await?;
        let update = sql::<D>(&format!("UPDATE {POSITIONS} SET table_name = topic WHERE {LOSS}"));
        database.execute(&update, vec![text(table)]).await.map(drop)
    }

    pub(super) async fn has_loss<D: Database>(database: &mut D, table: &str) -> Result<bool, Failure> {
        let select = sql::<D>(&format!("SELECT '' FROM {POSITIONS} WHERE {LOSS}"));
        Ok(!database.query(&select, vec![text(table)]).await?.is_empty())
    }

    /// Notes that the table gets rows of this sender. Its row has `/` and the sender in place of a connector.
    pub(super) async fn add_sender<D: Database>(database: &mut D, table: &str, sender: &str) -> Result<(), Failure> {
        database.run(D::BEGIN).await?;
        database.lock_position(vec![text(&format!("/{sender}")), text(table), Parameter::Integer(0)]).await?;
        database.run(D::COMMIT).await
    }

    /// Fails if a truncation by this sender would remove the rows of another one.
    pub(super) async fn check_senders<D: Database>(database: &mut D, table: &str, sender: &str) -> Result<(), Failure> {
        let select = sql::<D>(&format!(
            "SELECT connector FROM {POSITIONS} WHERE connector LIKE '/%' AND connector <> ? AND topic = ?"
        ));
        let others = database.query(&select, vec![text(&format!("/{sender}")), text(table)]).await?;
        let Some(other) = others.concat().pop() else { return Ok(()) };
        Err(Failure::Refused(format!(
            "the source {sender} has truncated its table, and {table} also has rows of the source {}. \
             truncate.enabled=false skips that. To remove those too, as after a takeover, run \
             `DELETE FROM {POSITIONS} WHERE connector = {} AND topic = {}`",
            &other[1..],
            quoted(&other, '\''),
            quoted(table, '\'')
        )))
    }

    /// Those of all connectors.
    pub(super) async fn claims<D: Database>(database: &mut D, table: &str) -> Result<Vec<Claim>, Failure> {
        let select = sql::<D>(&format!(
            "SELECT connector, topic, routed_topic, concat(next_offset) FROM {POSITIONS} WHERE table_name = ? AND connector <> ''"
        ));
        let claim = |row: Vec<String>| Claim {
            connector: row[0].clone(),
            topic: row[1].split('@').next().unwrap_or_default().to_owned(),
            routed_topic: row[2].clone(),
            has_written: number(&row[3]) > 0,
        };
        Ok(database.query(&select, vec![text(table)]).await?.into_iter().map(claim).collect())
    }

    /// Begins a transaction, and locks the positions of the whole topic.
    pub(super) async fn begin_for_topic<D: Database>(
        &self,
        database: &mut D,
        partition: &Partition,
    ) -> Result<Vec<Peer>, Failure> {
        database.run(D::BEGIN).await?;
        let select = sql::<D>(&format!(
            "SELECT concat(partition_index), concat(next_offset), concat(truncation) FROM {POSITIONS} \
             WHERE connector = ? AND topic = ? ORDER BY partition_index FOR UPDATE"
        ));
        let peer = |row: Vec<String>| Peer {
            index: number(&row[0]),
            next_offset: number(&row[1]),
            truncation: number(&row[2]),
        };
        Ok(database.query(&select, self.key(partition)[..2].to_vec()).await?.into_iter().map(peer).collect())
    }

    /// Moves all partitions that wait at this truncation past it.
    pub(super) async fn pass<D: Database>(
        &self,
        database: &mut D,
        partition: &Partition,
        truncation: i64,
    ) -> Result<(), Failure> {
        let update = format!(
            "UPDATE {POSITIONS} SET next_offset = next_offset + 1, truncation = 0 WHERE connector = ? AND topic = ? AND truncation = ?"
        );
        database
            .execute(&sql::<D>(&update), [&self.key(partition)[..2], &[Parameter::Integer(truncation)]].concat())
            .await
            .map(drop)
    }

    pub(super) async fn delete<D: Database>(&self, database: &mut D) -> Result<(), Failure> {
        database
            .execute(&sql::<D>(&format!("DELETE FROM {POSITIONS} WHERE connector = ?")), vec![text(&self.connector)])
            .await
            .map(drop)
    }

    pub(super) fn is_own(&self, claim: &Claim) -> bool {
        claim.connector == self.connector
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sink_goes_on_by_itself_only_where_the_database_has_a_prefix_of_the_topic() {
        let partition = Partition {
            topic: "orders".into(),
            topic_id: Some("own".into()),
            generation: 2,
            restored_at: Some(10),
            earlier_topic_ids: vec!["first".into(), "second".into()],
            index: 0,
        };
        for (positions, expected) in [
            (&[][..], Earlier::Until(0)),
            (&[("first", 3), ("second", 8)], Earlier::Until(8)),
            (&[("first/second", 15), ("second", 8)], Earlier::Until(8)),
            (&[("first/second", 15), ("second", 0)], Earlier::Until(10)),
            (&[("second", 15)], Earlier::Ahead(15)),
            (&[("second/own", 15), ("other/own", 4)], Earlier::Until(10)),
            // The same backup was restored before, and got no records.
            (&[("second", 10), ("other", 10)], Earlier::Until(10)),
            (&[("second", 10), ("other", 12)], Earlier::Forked(10)),
            // An older backup was restored before.
            (&[("second/other", 15)], Earlier::Forked(10)),
            (&[("second", 5), ("other", 8)], Earlier::Forked(8)),
            (&[("second/own", 5), ("other/own", 8)], Earlier::Until(8)),
        ] {
            assert_eq!(Earlier::of(&partition, positions.iter().copied()), expected, "{positions:?}");
        }
    }
}
