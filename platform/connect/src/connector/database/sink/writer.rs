//! Writes one batch: finds or creates its table, and finds the record that the table refuses.
//!
//! Invariant: a refused transaction has written nothing, so the batch can be tried again in smaller parts.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use super::{
    Database, Failure, POSITIONS,
    marks::{self, Contents},
    positions::{Destination, Positions},
    statement::{Misfit, Rules, Target, quoted_table},
};
use crate::{
    Change, Continuation, Error, Health, Partition, Record, Rejected, Result, Settings, Written,
    connector::database::{STATEMENT_TIMEOUT, Server, quoted, within},
};

/// For emptying or rewriting a large table.
pub(super) const TABLE_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
const CASCADES: &str = "the delete would cascade to other rows, which foreign.keys=cascade allows";

pub(super) struct Writer<D> {
    database: D,
    settings: Settings,
    rules: Rules,
    positions: Positions,
    targets: BTreeMap<String, Target>,
    /// The topic after transforms for which each partition has claimed its table.
    claimed: BTreeMap<Partition, Arc<str>>,
    /// The tables that something else has emptied or dropped.
    emptied: BTreeSet<String>,
    /// The tables and their senders that were stored lately.
    senders: BTreeSet<(String, String)>,
    /// The tables that the user may only write.
    unreadable: BTreeSet<String>,
    /// A warning for each partition of which the database has records from an earlier topic.
    diverged: BTreeMap<Partition, String>,
}

/// Why a transaction has written nothing: because of a record in this range.
struct Refusal {
    range: Range<usize>,
    misfit: Misfit,
    /// Records of other partitions may remove the cause.
    is_conflict: bool,
}

/// The table of a topic, as `table` or `schema.table`.
pub(super) fn table_of(settings: &Settings, topic: &str) -> String {
    let mut parts = topic.rsplit('.');
    let table = parts.next().unwrap_or_default();
    let schema = parts.next().unwrap_or_default();
    let values =
        [("${topic}", topic), ("${flat_topic}", &topic.replace('.', "_")), ("${schema}", schema), ("${table}", table)];
    values
        .iter()
        .fold(settings.optional("table").unwrap_or("${table}").to_owned(), |name, (from, to)| name.replace(from, to))
}

impl<D: Database> Writer<D> {
    pub(super) fn new(database: D, settings: &Settings) -> Result<Self> {
        if table_of(settings, "a.b").contains("${") {
            return Err(Error::setting("table", "it can have only ${topic}, ${flat_topic}, ${schema} and ${table}"));
        }
        if Server::new(settings)?.database.is_empty() {
            return Err(Error::setting(
                "url",
                format!("add a database after the port; the sink keeps {POSITIONS} there"),
            ));
        }
        let rules = Rules::new(settings)?;
        let positions = Positions::new(settings.name());
        Ok(Self {
            database,
            settings: settings.clone(),
            rules,
            positions,
            targets: BTreeMap::new(),
            claimed: BTreeMap::new(),
            emptied: BTreeSet::new(),
            senders: BTreeSet::new(),
            unreadable: BTreeSet::new(),
            diverged: BTreeMap::new(),
        })
    }

    pub(super) async fn check(&mut self) -> Result<()> {
        self.set_foreign_keys().await?;
        let mut needs = Vec::from_iter(
            Positions::creation(&mut self.database).await?.map(|sql| (format!("create {POSITIONS}"), sql)),
        );
        // With a placeholder, transforms may still change the name.
        if let Some(table) = self.settings.optional("table").filter(|name| !name.contains("${")).map(str::to_owned) {
            match self.describe(&table).await? {
                Some(target) => {
                    needs.extend(target.probes::<D>().into_iter().map(|sql| (format!("write {table}"), sql)));
                }
                None if self.settings.boolean("auto.create") => {
                    needs.push((
                        format!("create {table}"),
                        format!("CREATE TABLE {} (n int)", quoted_table(&table, D::QUOTE)),
                    ));
                }
                None => return Err(missing(&table)),
            }
        }
        for (what, sql) in needs {
            if let Err(error) = self.database.probe(&sql).await.map_err(Error::from)
                && error.to_string().contains("denied")
            {
                return Err(Error::setting("url", format!("the user cannot {what}: {error}; grant it that right")));
            }
        }
        Ok(())
    }

    /// Looks only at the fields of the records, because their values may be invented.
    pub(super) async fn check_samples(&mut self, records: &[Record]) -> Result<Vec<Rejected>> {
        let mut rejected = Vec::new();
        for records in records.chunk_by(|one, next| one.topic == next.topic) {
            let table = table_of(&self.settings, &records[0].topic);
            let target = self.describe(&table).await?;
            let reason = |record| match &target {
                Some(target) => match target.missing_column::<D>(record)? {
                    Misfit { reason, cure: None } => Some(format!("{table}: {reason}")),
                    _ if self.settings.boolean("auto.evolve") => None,
                    Misfit { reason, cure: Some(sql) } => Some(format!("{table}: {}", with_cure(&reason, &sql))),
                },
                None if self.settings.boolean("auto.create") => self
                    .rules
                    .creation::<D>(&table, record)
                    .err()
                    .map(|why| format!("{table} cannot be created: {why}")),
                // The user may create it before its first record.
                None => None,
            };
            rejected.extend(records.iter().filter_map(|record| Some(Rejected::new(record, reason(record)?))));
        }
        Ok(rejected)
    }

    async fn set_foreign_keys(&mut self) -> Result<()> {
        if self.settings.text("foreign.keys") != "ignore" {
            return Ok(());
        }
        self.database.run(D::IGNORE_FOREIGN_KEYS).await.map_err(|failure| match Error::from(failure) {
            error if error.is_retriable() => error,
            error => Error::setting(
                "foreign.keys",
                format!("{error}. Run `GRANT SET ON PARAMETER session_replication_role` for the user"),
            ),
        })
    }

    pub(super) async fn prepare(&mut self) -> Result<()> {
        self.set_foreign_keys().await?;
        // `IF NOT EXISTS` would need the right to create tables even if it exists.
        let Some(sql) = Positions::creation(&mut self.database).await? else { return Ok(()) };
        match self.database.run(&sql).await.map_err(Error::from) {
            // Another task may have been faster.
            Err(error @ Error::Fatal { .. }) if Positions::creation(&mut self.database).await?.is_some() => {
                Err(Error::fatal(format!("{error}. Create the table of positions yourself: {sql}")))
            }
            Err(error @ Error::Retriable { .. }) => Err(error),
            _ => Ok(()),
        }
    }

    pub(super) async fn position(&mut self, partition: &Partition) -> Result<i64> {
        self.claimed.remove(partition);
        self.senders.clear();
        match self.positions.read(&mut self.database, partition).await.map_err(Error::from) {
            Err(error) if !error.is_retriable() && Positions::creation(&mut self.database).await?.is_some() => {
                Err(Error::retriable(error))
            }
            Err(error) => Err(error),
            Ok(position) => {
                self.find_emptied(partition).await?;
                let earlier = self.earlier_position(partition).await?;
                Ok(if position > 0 { position } else { earlier })
            }
        }
    }

    /// Where to begin in a topic that has replaced another one. Fails if a restore would make inserts repeat.
    async fn earlier_position(&mut self, partition: &Partition) -> Result<i64> {
        let Partition { topic, index, .. } = partition;
        let statement = self.positions.acceptance(partition);
        let start = partition.restored_at.unwrap_or(0);
        let message = match self.positions.continuation(&mut self.database, partition).await? {
            Continuation::Until(offset) => {
                // An equal warning has ended too, also for partitions that other tasks have by now.
                let ended = self.diverged.remove(partition);
                self.diverged.retain(|_, warning| Some(&*warning) != ended.as_ref());
                return Ok(offset);
            }
            _ if self.rules.is_upsert => format!(
                "{topic} was restored or created again, and may lack changes that the database has. When its rows are \
                 right, run `{statement}`"
            ),
            // Inserts are not idempotent, so the operator must confirm each partition.
            Continuation::Ahead(end) => format!(
                "{topic} was restored or created again, and partition {index} is read from offset {start} on. The \
                 database has the offsets {start} to {} of the earlier topic. Remove those of their rows that come again, \
                 and then run `{statement} AND partition_index = {index}`",
                end - 1
            ),
            Continuation::Forked(start) => format!(
                "{topic} was restored, and partition {index} is read from offset {start} on. The database has gone on \
                 from another restore, so it may also differ before that offset. Empty the table and delete the \
                 connector's offsets, or correct its rows and then run `{statement} AND partition_index = {index}`"
            ),
        };
        if partition.restored_at.is_some() && !self.rules.is_upsert {
            return Err(Error::fatal(message));
        }
        self.diverged.insert(partition.clone(), message);
        Ok(start)
    }

    /// Whether only records may remove all rows of its tables. If not, an emptied table only gives a warning.
    fn owns_rows(&self) -> bool {
        self.rules.is_upsert
            && self.settings.boolean("delete.enabled")
            && self.settings.text("foreign.keys") != "cascade"
    }

    /// Looks at the partition's table, which may get no record for a long time, and at those that were empty.
    async fn find_emptied(&mut self, partition: &Partition) -> Result<()> {
        let mut tables = std::mem::take(&mut self.emptied);
        tables.extend(self.positions.destination(&mut self.database, partition).await?.map(|it| it.table));
        for table in tables {
            let is_emptied = match self.contents(&table).await {
                Ok(contents) => contents == Contents::Emptied || marks::has_loss(&mut self.database, &table).await?,
                Err(error) if error.is_retriable() => return Err(error),
                // A write reports any other cause, and stops only its own partition.
                Err(_) => {
                    let claims = Positions::claims(&mut self.database, &table).await?;
                    claims.iter().any(|claim| claim.has_written() && self.positions.is_own(claim))
                        && matches!(self.describe(&table).await, Ok(None))
                }
            };
            self.emptied.extend(is_emptied.then_some(table));
        }
        Ok(())
    }

    /// [`marks::contents`] outside of a transaction. Inserts need no right to read.
    async fn contents(&mut self, table: &str) -> Result<Contents> {
        self.unreadable.remove(table);
        match marks::contents(&mut self.database, self.settings.name(), table).await.map_err(Error::from) {
            Err(error) if !self.rules.is_upsert && error.to_string().contains("denied") => {
                self.unreadable.insert(table.to_owned());
                Ok(Contents::Unmarked)
            }
            found => found,
        }
    }

    /// The tables whose marks a delete from this one renews, in the order of their locks.
    async fn affected(&mut self, table: &str, has_dependents: bool) -> Result<BTreeSet<String>> {
        let mut tables = BTreeSet::from([table.to_owned()]);
        if has_dependents && self.settings.text("foreign.keys") == "cascade" {
            for other in marks::marked_tables(&mut self.database).await? {
                match marks::has_rows(&mut self.database, &other).await.map_err(Error::from) {
                    Ok(true) => _ = tables.insert(other),
                    Err(error) if error.is_retriable() => return Err(error),
                    _ => {}
                }
            }
        }
        Ok(tables)
    }

    pub(super) fn health(&self) -> Health {
        let diverged = BTreeSet::from_iter(self.diverged.values().cloned()).into_iter();
        if self.owns_rows() {
            let failures = self.emptied.iter().map(|table| gone(table)).collect();
            return Health { failures, warnings: diverged.collect(), ..Health::default() };
        }
        let emptied = self.emptied.iter().map(|table| {
            format!(
                "{}. Delete its newer rows in the same transaction. If it was emptied on purpose, add `AND connector = ''` \
                 to that statement, and keep them",
                gone(table)
            )
        });
        let unreadable = self
            .unreadable
            .iter()
            .map(|table| format!("the sink cannot tell whether {table} was emptied: grant SELECT on it"));
        Health { warnings: emptied.chain(diverged).collect(), notes: unreadable.collect(), ..Health::default() }
    }

    pub(super) async fn advance(&mut self, partition: &Partition, offset: i64) -> Result<(), Failure> {
        match self.positions.begin(&mut self.database, partition).await? < offset {
            true => self.positions.commit(&mut self.database, partition, offset).await,
            false => self.database.run(D::ROLLBACK).await,
        }
    }

    pub(super) async fn reset(&mut self) -> Result<(), Failure> {
        self.positions.delete(&mut self.database).await
    }

    async fn describe(&mut self, table: &str) -> Result<Option<Target>> {
        let described = within(STATEMENT_TIMEOUT, "the database", self.database.describe(table)).await?;
        (!described.columns.is_empty()).then(|| Target::new::<D>(table, described, self.rules.clone())).transpose()
    }

    /// Creates a missing table if the record has a row. The inner error says why the record cannot define one.
    async fn find(&mut self, table: &str, record: &Record) -> Result<Result<Option<Target>, String>> {
        // Before the table is looked for, because another task may create and write it meanwhile.
        let claims = Positions::claims(&mut self.database, table).await?;
        if let Some(target) = self.describe(table).await? {
            return Ok(Ok(Some(target)));
        } else if claims.iter().any(|claim| claim.has_written() && self.positions.is_own(claim)) {
            return Err(Error::fatal(gone(table)));
        } else if !self.settings.boolean("auto.create") {
            return Err(missing(table));
        }
        // Java's sinks may leave names unquoted, which PostgreSQL turns into lower case.
        let folded = table.to_ascii_lowercase();
        if folded != table
            && !self.database.describe(&folded).await?.columns.is_empty()
            && Positions::claims(&mut self.database, &folded).await?.is_empty()
            && self.describe(table).await?.is_none()
        {
            let advice = format!("if that is the copy, name it here or rename it; otherwise create {table} yourself");
            return Err(Error::setting("table", format!("there is no table {table}, but there is {folded}: {advice}")));
        }
        let sql = match self.rules.creation::<D>(table, record) {
            Ok(Some(sql)) => sql,
            other => return Ok(other.map(|_| None)),
        };
        if let Some((schema, _)) = table.split_once('.') {
            // It needs a right that is of no use if the schema exists.
            self.database.run(&format!("CREATE SCHEMA IF NOT EXISTS {}", quoted(schema, D::QUOTE))).await.ok();
        }
        let created = self.database.run(&sql).await.map_err(Error::from);
        match (self.describe(table).await?, created) {
            (Some(target), _) => Ok(Ok(Some(target))),
            (None, Err(error)) if error.is_retriable() => Err(error),
            (None, created) => {
                Err(Error::fatal(format!("`{sql}` has failed: {}", created.err().unwrap_or_else(|| missing(table)))))
            }
        }
    }

    /// Of two topics that get one table by default, the first keeps it. Two that claim it at once both give way.
    async fn claim(&mut self, partition: &Partition, table: &str, topic: &Arc<str>) -> Result<()> {
        let earlier = self.positions.destination(&mut self.database, partition).await?;
        let earlier = earlier.filter(|it| it.routed_topic == **topic || !self.settings.splits_topics);
        if let Some(earlier) = earlier.map(|it| it.table).filter(|earlier| earlier != table && self.rules.is_upsert) {
            let [connector, old, new] = [self.settings.name(), &earlier, table].map(|name| quoted(name, '\''));
            let rows = format!("WHERE connector = {connector} AND table_name = {old}");
            return Err(Error::setting(
                "table",
                format!(
                    "the earlier rows of {topic} went to {earlier}. To fill {table}, run `DELETE FROM {POSITIONS} {rows}`. \
                     If it has them, run `UPDATE {POSITIONS} SET table_name = {new} {rows}`"
                ),
            ));
        }
        for has_claimed in [false, true] {
            let mut claims = Positions::claims(&mut self.database, table).await?;
            claims.retain(|claim| self.positions.is_own(claim) && self.settings.optional("table").is_none());
            let is_first = claims.iter().any(|claim| claim.routed_topic == **topic && claim.has_written());
            if let Some(other) = claims.iter().find(|claim| claim.routed_topic != **topic && !is_first) {
                self.positions.claim(&mut self.database, partition, &Destination::default()).await?;
                let advice = "set it to ${schema}.${table} to keep them apart, or to ${table} to merge them";
                let other = &other.routed_topic;
                return Err(Error::setting(
                    "table",
                    format!("{other} and {topic} would share the table {table}: {advice}"),
                ));
            } else if !has_claimed {
                let destination = Destination { table: table.to_owned(), routed_topic: topic.to_string() };
                self.positions.claim(&mut self.database, partition, &destination).await?;
            }
        }
        self.contents(table).await?;
        self.claimed.insert(partition.clone(), Arc::clone(topic));
        Ok(())
    }

    /// Stores the records before the first one that the table refuses, or before a truncation.
    pub(super) async fn write(&mut self, partition: &Partition, records: &[Record]) -> Result<Written> {
        let first = &records[0];
        let table = table_of(&self.settings, &records[0].topic);
        let is_truncation = |record: &Record| record.is_truncation() && self.settings.boolean("truncate.enabled");
        let records = &records[..records.iter().position(is_truncation).unwrap_or(records.len())];
        // With `upsert`, the worker brings a truncation to `truncate` instead.
        if records.is_empty() {
            return Ok(reject_truncation(first, "only insert.mode=upsert removes rows"));
        }
        let target = match self.targets.remove(&table) {
            Some(target) => Some(target),
            None => match within(STATEMENT_TIMEOUT, "the database", self.find(&table, first)).await? {
                Ok(target) => target,
                Err(reason) => return Ok(Written::rejecting(first, format!("{table} cannot be created: {reason}"))),
            },
        };
        if target.is_some() && self.claimed.get(partition) != Some(&first.topic) {
            within(STATEMENT_TIMEOUT, "the database", self.claim(partition, &table, &first.topic)).await?;
        }
        for sender in BTreeSet::from_iter(records.iter().filter_map(sender_of)) {
            if self.senders.insert((table.clone(), sender.to_owned())) {
                within(STATEMENT_TIMEOUT, "the database", marks::add_sender(&mut self.database, &table, sender))
                    .await?;
            }
        }
        match target {
            Some(mut target) => {
                let written = self.write_rows(partition, (&table, &mut target), records).await?;
                self.targets.insert(table, target);
                Ok(written)
            }
            None => {
                within(STATEMENT_TIMEOUT, "the database", self.advance(partition, first.offset + 1)).await?;
                Ok(Written::through(first))
            }
        }
    }

    /// It finds a refused record by halving.
    async fn write_rows(
        &mut self,
        partition: &Partition,
        (table, target): (&str, &mut Target),
        all: &[Record],
    ) -> Result<Written> {
        let mut records = all;
        let mut is_current = false;
        let mut overwritten = None;
        let mut altered = BTreeMap::new();
        loop {
            let attempt = self.attempt((table, target), partition, records, overwritten.as_ref());
            let Refusal { range, misfit, is_conflict } =
                match within(STATEMENT_TIMEOUT, "a transaction", attempt).await? {
                    Ok(written) => return Ok(written),
                    Err(refusal) => refusal,
                };
            if is_conflict && overwritten.is_none() {
                // A row that is replaced later may refer to one that another partition has deleted for good.
                overwritten = Some(target.overwritten::<D>(all));
            } else if range.start > 0 {
                records = &records[..range.start];
            } else if range.end > 1 {
                records = &records[..range.end / 2];
            } else if is_conflict {
                let patience = Duration::from_millis(self.settings.integer("conflict.timeout.ms"));
                return Ok(Written::postponing(&records[0], format!("{table}: {}", misfit.reason), patience));
            } else if !std::mem::replace(&mut is_current, true) {
                *target = self.describe(table).await?.ok_or_else(|| missing(table))?;
            } else {
                let reason = match misfit.cure {
                    None => misfit.reason,
                    Some(sql) if !self.settings.boolean("auto.evolve") => with_cure(&misfit.reason, &sql),
                    // It may have failed only because another task was faster.
                    Some(sql) => match altered.remove(&sql) {
                        Some(Err(error)) => return Err(Error::fatal(format!("`{sql}` has failed: {error}"))),
                        Some(Ok(())) => misfit.reason,
                        None => {
                            tracing::info!(sql, "altering a table");
                            let result = within(TABLE_TIMEOUT, "a table to be altered", self.database.run(&sql)).await;
                            if result.as_ref().is_err_and(Error::is_retriable) {
                                result.clone()?;
                            }
                            altered.insert(sql, result);
                            is_current = false;
                            continue;
                        }
                    },
                };
                return Ok(Written::rejecting(&records[0], format!("{table}: {reason}")));
            }
        }
    }

    async fn attempt(
        &mut self,
        (table, target): (&str, &Target),
        partition: &Partition,
        records: &[Record],
        overwritten: Option<&BTreeSet<i64>>,
    ) -> Result<Result<Written, Refusal>> {
        let is_delete = |record: &Record| matches!(record.change(), Change::Delete { .. });
        let affected = self.affected(table, target.has_dependents && records.iter().any(is_delete)).await?;
        let stored = self.positions.begin(&mut self.database, partition).await?;
        if stored > records[0].offset {
            self.database.run(D::ROLLBACK).await?;
            return Ok(Ok(Written::until(stored)));
        }
        // The query also keeps `TRUNCATE` and `DROP` out until the commit.
        let mut needs_mark = !self.unreadable.contains(table)
            && match marks::contents(&mut self.database, self.settings.name(), table).await? {
                Contents::Emptied if self.owns_rows() => return Err(Error::fatal(gone(table))),
                Contents::Emptied => {
                    marks::note_loss(&mut self.database, table).await?;
                    true
                }
                Contents::Unmarked => true,
                Contents::Filled => false,
            };
        let mut range = 0..0;
        let mut cure = None;
        let written = Written::through(&records[records.len() - 1]);
        let result = async {
            for (of_records, statement) in target.statements::<D>(records, overwritten) {
                range = of_records;
                let statement = statement.map_err(|misfit| {
                    cure = misfit.cure;
                    Failure::Refused(misfit.reason)
                })?;
                if let Some(guard) = &statement.guard
                    && !self.database.query(guard, statement.parameters.clone()).await?.is_empty()
                {
                    return Err(Failure::Reference(CASCADES.to_owned()));
                }
                needs_mark |= statement.sql.starts_with("DELETE");
                let matched = self.database.execute(&statement.sql, statement.parameters).await?;
                statement.expects.filter(|(rows, _)| matched < *rows).map_or(Ok(()), |(_, failure)| Err(failure))?;
            }
            for table in affected.iter().filter(|_| needs_mark) {
                marks::renew(&mut self.database, table).await?;
            }
            // A deferred constraint can be broken by any record.
            range = 0..records.len();
            self.positions.commit(&mut self.database, partition, written.next_offset).await
        };
        let (reason, is_conflict) = match result.await {
            Ok(()) => return Ok(Ok(written)),
            Err(Failure::Refused(reason)) => (reason, false),
            Err(Failure::Duplicate(reason)) => (reason, self.rules.is_upsert),
            Err(Failure::Reference(reason)) => {
                (format!("{reason} (foreign.keys=ignore takes rows in any order)"), true)
            }
            Err(Failure::Other(error)) => return Err(error),
        };
        self.database.run(D::ROLLBACK).await?;
        Ok(Err(Refusal { range, misfit: Misfit { reason, cure }, is_conflict }))
    }

    /// See [`Sink::reach_truncation`](crate::Sink::reach_truncation).
    pub(super) async fn reach_truncation(&mut self, partition: &Partition, record: &Record) -> Result<()> {
        let table = table_of(&self.settings, &record.topic);
        // A partition without rows claims the table too. Filling the table again then resets its position with the
        // others, so that all of them meet at this truncation again.
        if self.describe(&table).await?.is_some() {
            self.claim(partition, &table, &record.topic).await?;
        }
        Ok(self.advance(partition, record.offset).await?)
    }

    /// See [`Sink::truncate`](crate::Sink::truncate).
    pub(super) async fn truncate(&mut self, partition: &Partition, record: &Record) -> Result<Written> {
        let table = table_of(&self.settings, &record.topic);
        let claims = Positions::claims(&mut self.database, &table).await?;
        let cut_name = format!("{:.200}", partition.topic);
        if let Some(other) = claims.iter().find(|claim| claim.topic != cut_name && claim.topic != partition.topic) {
            let why = format!("{table} also has rows of {}, from the connector {}", other.topic, other.connector);
            return Ok(reject_truncation(record, &why));
        }
        let affected = self.affected(&table, true).await?;
        let stored = self.positions.begin(&mut self.database, partition).await?;
        if stored > record.offset {
            // Another task has done it, and the table may have later rows by now.
            self.database.run(D::ROLLBACK).await?;
            return Ok(Written::until(stored));
        }
        marks::check_senders(&mut self.database, &table, sender_of(record).unwrap_or_default()).await?;
        let emptied = async {
            self.empty(&table, &affected).await?;
            self.positions.commit(&mut self.database, partition, record.offset + 1).await
        };
        match emptied.await {
            Ok(()) => Ok(Written::through(record)),
            // A foreign key blocks this truncation. Wait, because the referring table may be truncated next.
            Err(Failure::Reference(why)) => {
                self.database.run(D::ROLLBACK).await?;
                let reason = format!("it empties {table} unless truncate.enabled is false, and {why}");
                Ok(Written::postponing(record, reason, Duration::MAX))
            }
            Err(failure) => Err(failure.into()),
        }
    }

    /// Deletes all rows in the open transaction. `affected` are the tables whose marks that renews.
    async fn empty(&mut self, table: &str, affected: &BTreeSet<String>) -> Result<(), Failure> {
        let Some(target) = self.describe(table).await.map_err(Failure::Other)? else { return Ok(()) };
        let statement = target.truncation();
        if let Some(guard) = &statement.guard
            && !self.database.query(guard, Vec::new()).await?.is_empty()
        {
            return Err(Failure::Reference(CASCADES.to_owned()));
        }
        self.database.run(&statement.sql).await?;
        for table in affected {
            marks::renew(&mut self.database, table).await?;
        }
        Ok(())
    }
}

/// Other producers have no such header. Neither has a tombstone, which adds no row.
fn sender_of(record: &Record) -> Option<&str> {
    record.sender().or((!record.value.value.is_null()).then_some("unknown"))
}

fn with_cure(reason: &str, sql: &str) -> String {
    format!("{reason}: run `{sql}`, or set auto.evolve=true")
}

fn reject_truncation(record: &Record, why: &str) -> Written {
    Written::rejecting(
        record,
        format!("its source's table was truncated, and {why}. truncate.enabled=false skips that"),
    )
}

fn gone(table: &str) -> String {
    format!(
        "the table {table} was emptied, or is gone with the rows that were written to it; to fill it again, run \
         `DELETE FROM {POSITIONS} WHERE table_name = {}`. If it had rows that the sink did not read from its present \
         topic, also set snapshot.request of its source to a new value",
        quoted(table, '\'')
    )
}

fn missing(table: &str) -> Error {
    Error::setting(
        "table",
        format!("there is no table {table} that the user can see: create it, or set auto.create=true"),
    )
}
