//! Reads the rows of one table after the other, in chunks beside the stream (DBLog, arXiv:2010.12597).
//!
//! A chunk is read when it sees all that the stream has sent, and is sent when the stream has passed all that it saw.
//! A key that the stream sends meanwhile leaves it. Invariant: the last record of each key has the row's newest value.
//! A table without a key is read whole instead, and the stream then leaves out the transactions that it has seen.

use std::{collections::BTreeMap, time::Duration};

use futures_util::TryStreamExt;
use tokio::time::Instant;

use super::{
    Log, Output,
    table::{Origin, Table},
    tables::{Tables, key_hash},
};
use crate::{
    Error, Field, Health, Result,
    connector::database::{
        STATEMENT_TIMEOUT,
        rows::{Cursor, Rows, Shape},
        within,
    },
};

/// How often a snapshot asks whether the transactions that it waits for have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The pause after a table could not be read.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Snapshots<L: Log> {
    current: Option<Current<L>>,
    /// The tables that could not be read: why, and when to try again.
    failed: BTreeMap<String, (String, Instant)>,
    /// When to look for the next table.
    look_at: Instant,
}

struct Current<L: Log> {
    name: String,
    cursor: Cursor,
    /// The columns that the last chunk had.
    table: Option<(Vec<Field>, Table)>,
    stage: Stage<L>,
    /// The time and the place of its rows. They precede the wait for writers, and so every change that a row lacks. A
    /// reader that keeps the record with the highest `source.ts_ms` or `source.lsn` then ends with the newest value.
    origin: Origin,
}

enum Stage<L: Log> {
    /// Transactions that wrote the table before it was captured may still be open. `None` until they are listed.
    Writers(Option<Vec<String>>, Instant),
    /// The stream may still have changes from before the request.
    Beginning(L::Mark),
    Reading,
    /// The chunk waits for the stream.
    Holding(L::Mark),
}

impl<L: Log> Snapshots<L> {
    pub(super) fn new() -> Self {
        Self { current: None, failed: BTreeMap::new(), look_at: Instant::now() }
    }

    /// How long the stream may be waited for before the next call.
    pub(super) fn pause(&self) -> Duration {
        match self.current.as_ref().map(|current| &current.stage) {
            None => self.look_at.duration_since(Instant::now()),
            Some(Stage::Writers(_, at)) => at.duration_since(Instant::now()),
            Some(Stage::Reading) => Duration::ZERO,
            Some(Stage::Beginning(_) | Stage::Holding(_)) => Duration::from_millis(20),
        }
    }

    pub(super) fn add_health(&self, tables: &Tables, health: &mut Health) {
        let pending = Vec::from_iter(
            tables
                .states
                .iter()
                .filter(|(_, it)| it.stopped.is_none())
                .filter_map(|(name, it)| Some((name, it.snapshot.as_ref()?))),
        );
        let failed = self.failed.iter().filter(|(name, _)| pending.iter().any(|(pending, _)| pending == name));
        health
            .failures
            .extend(failed.map(|(name, (why, _))| format!("the snapshot of {name} fails, and is tried again: {why}")));
        let current =
            self.current.as_ref().and_then(|it| Some((it, pending.iter().find(|(name, _)| **name == it.name)?.1)));
        health.progress = current.map(|(Current { name, stage, .. }, snapshot)| {
            let waits =
                if matches!(stage, Stage::Writers(Some(_), _)) { ", and waits for open transactions" } else { "" };
            format!(
                "the snapshot of {name} has sent {} rows{waits}; {} more tables follow",
                snapshot.rows,
                pending.len() - 1
            )
        });
    }

    /// Does the next step, if it is due. The stream is between two transactions.
    pub(super) async fn advance(
        &mut self,
        log: &mut L,
        tables: &mut Tables,
        output: &mut Output<L::Position>,
    ) -> Result<()> {
        let restarted = std::mem::take(&mut tables.restarted);
        let is_over = |it: &mut Current<L>| {
            restarted.contains(&it.name) || tables.state(&it.name).is_none_or(|it| it.snapshot.is_none())
        };
        if self.current.take_if(is_over).is_some() || self.current.is_none() && self.look_at <= Instant::now() {
            tables.chunk.clear();
            let is_due = |name: &str| self.failed.get(name).is_none_or(|(_, at)| *at <= Instant::now());
            let mut pending = tables.states.iter().filter(|(name, state)| state.stopped.is_none() && is_due(name));
            if let Some((name, snapshot)) = pending.find_map(|(name, state)| Some((name, state.snapshot.as_ref()?))) {
                let cursor = Cursor::new(snapshot.after.clone());
                let stage = Stage::Writers(None, Instant::now());
                let origin = log.snapshot_origin().await?;
                self.current = Some(Current { name: name.clone(), cursor, table: None, stage, origin });
            }
            self.look_at = Instant::now() + POLL_INTERVAL;
        }
        let Some(current) = &mut self.current else { return Ok(()) };
        match current.step(log, tables, output).await {
            Ok(()) if matches!(current.stage, Stage::Reading) && !current.cursor.after.is_empty() => {
                _ = self.failed.remove(&current.name);
            }
            Ok(()) => {}
            Err(error) if error.is_retriable() => return Err(error),
            Err(error) => {
                if log.rows().list().await?.iter().any(|(name, _)| name.to_string() == current.name) {
                    self.failed.insert(current.name.clone(), (error.to_string(), Instant::now() + RETRY_INTERVAL));
                } else {
                    tables.gone(&current.name);
                }
                self.current = None;
            }
        }
        Ok(())
    }
}

impl<L: Log> Current<L> {
    async fn step(&mut self, log: &mut L, tables: &mut Tables, output: &mut Output<L::Position>) -> Result<()> {
        let name = tables.names[&self.name].clone();
        match &mut self.stage {
            Stage::Writers(_, at) if *at > Instant::now() => {}
            Stage::Writers(writers, at) => {
                let mut open = log.writers(&name).await?;
                open.retain(|writer| writers.as_ref().is_none_or(|earlier| earlier.contains(writer)));
                match open.is_empty() {
                    true => self.stage = Stage::Beginning(log.end().await?),
                    false => {
                        *writers = Some(open);
                        *at = Instant::now() + POLL_INTERVAL;
                    }
                }
            }
            Stage::Beginning(mark) | Stage::Holding(mark) if !log.has_reached(mark) => {}
            Stage::Beginning(_) => {
                // Earlier changes may lack a column, or precede the truncation.
                if self.snapshot(tables).repeats {
                    tables.forget_sent(&self.name);
                }
                if std::mem::take(&mut self.snapshot(tables).truncates) {
                    tables.send_truncation(&self.name, &self.origin);
                    self.snapshot(tables).repeats = false;
                }
                self.stage = Stage::Reading;
            }
            Stage::Reading => {
                log.settle().await?;
                let shape = log.rows().shape(&name).await?;
                let key = key_hash((&shape.fields, &shape.key));
                let has_other_key =
                    tables.state(&self.name).is_some_and(|it| it.key.replace(key).is_some_and(|old| old != key));
                if has_other_key && self.snapshot(tables).repeats {
                    tables.rekeyed(&self.name);
                    return Ok(());
                }
                if self.table.as_ref().is_none_or(|(fields, _)| *fields != shape.fields) {
                    let table = tables.try_table(&name, (&shape.fields, &shape.key)).map_err(unreadable)?;
                    self.table = Some((shape.fields.clone(), table));
                }
                if !shape.has_order {
                    return self.read_whole(log, &shape, tables, output).await;
                }
                let (_, table) = self.table.as_ref().expect("the table was just made");
                for row in self.cursor.next(log.rows(), &shape).await? {
                    tables.hold(table, table.expose(row.values).map_err(unreadable)?);
                }
                self.stage = Stage::Holding(log.end().await?);
            }
            Stage::Holding(_) => {
                let (_, table) = self.table.as_ref().expect("a chunk has a table");
                let origin = self.origin.clone();
                let mut rows = Vec::from_iter(std::mem::take(&mut tables.chunk).into_values());
                rows.sort_unstable_by_key(|(number, _)| *number);
                let snapshot = self.snapshot(tables);
                snapshot.after = self.cursor.after.clone();
                snapshot.rows += rows.len() as u64;
                rows.into_iter().for_each(|(_, row)| tables.send(table, row, &origin));
                self.stage = Stage::Reading;
                if self.cursor.is_done {
                    self.finish(tables, None);
                }
                output.flush(log.position(), tables).await;
            }
        }
        Ok(())
    }

    /// The stream waits meanwhile. After an interruption the table is read from its start again.
    async fn read_whole(
        &self,
        log: &mut L,
        shape: &Shape<L::Rows>,
        tables: &mut Tables,
        output: &mut Output<L::Position>,
    ) -> Result<()> {
        let (_, table) = self.table.as_ref().expect("the table was just made");
        let origin = self.origin.clone();
        let name = tables.names[&self.name].clone();
        let position = log.position();
        let read = async {
            let seen = if table.has_key() { None } else { Some(log.begin_view(&name).await?) };
            if std::mem::replace(&mut self.snapshot(tables).repeats, true)
                && !table.has_key()
                && tables.may_truncate(&self.name, "has no key and was read again")
            {
                tables.send_truncation(&self.name, &origin);
            }
            self.snapshot(tables).rows = 0;
            let mut rows = log.rows().select(shape, "").await?;
            while let Some(row) = within(STATEMENT_TIMEOUT, "a row", rows.try_next()).await? {
                tables.send(table, table.expose(row.values).map_err(unreadable)?, &origin);
                self.snapshot(tables).rows += 1;
                if tables.is_full() {
                    output.show_progress(format!(
                        "the snapshot of {name} has sent {} rows, and the stream waits",
                        self.snapshot(tables).rows
                    ));
                    output.flush(position.clone(), tables).await;
                }
            }
            Ok::<_, Error>(seen)
        };
        let seen = read.await;
        log.end_view().await?;
        self.finish(tables, seen?);
        output.flush(position, tables).await;
        Ok(())
    }

    fn snapshot<'a>(&self, tables: &'a mut Tables) -> &'a mut super::tables::Snapshot {
        tables.state(&self.name).and_then(|state| state.snapshot.as_mut()).expect("the current table needs a snapshot")
    }

    fn finish(&self, tables: &mut Tables, seen: Option<String>) {
        tracing::info!(table = self.name, rows = self.snapshot(tables).rows, "read the snapshot of a table");
        if let Some(state) = tables.state(&self.name) {
            state.snapshot = None;
            state.seen = seen;
        }
        tables.forget_sent(&self.name);
    }
}

fn unreadable(why: String) -> Error {
    Error::fatal(format!("the table {why}"))
}
