//! One table and its copy: which of their columns belong together, and reading either side.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::{Instant, sleep};

use super::{
    Ends, Event, Report, Route, Verification,
    cells::{Cells, Column, Place, Side},
};
use crate::{
    Columns, Error, Result, TableReader, Type, Value,
    connector::database::{
        capture::{self, Log, Options, SourceFields, Table},
        rows::{Rows, Scanner, position_of},
        sink::ColumnType,
    },
};

/// A query that has waited for a lock must not suspend the comparison for hours.
const REST_MAX: Duration = Duration::from_secs(300);

pub(super) struct Pair<'a, 'v, L: Log> {
    pub(super) verification: &'a mut Verification<'v>,
    pub(super) report: &'a mut Report,
    pub(super) source: &'a mut Scanner<L::Rows>,
    pub(super) copy: &'a mut dyn TableReader,
    route: &'a Route,
    /// It hides and converts columns as the connector does.
    pub(super) table: Table,
    pub(super) columns: Vec<Column>,
    /// Indexes of `columns`. It is empty if rows cannot be looked up.
    pub(super) key: Vec<usize>,
    /// Where the topic ended when the copy last caught up.
    ends: Option<Ends>,
    working_since: Instant,
}

impl<'a, 'v, L: Log> Pair<'a, 'v, L> {
    pub(super) async fn compare(
        verification: &'a mut Verification<'v>,
        options: &Options,
        route: &'a Route,
        source: &'a mut Scanner<L::Rows>,
        copy: &'a mut dyn TableReader,
        report: &'a mut Report,
    ) -> Result<()> {
        let working_since = Instant::now();
        let stored = source.select(&route.table).await?;
        let unused =
            SourceFields { connector: "", database: None, coordinates: [("", Type::Int64), ("", Type::Int64)] };
        let table = Table::new(options, &unused, &route.table, (&stored.fields, &stored.key)).map_err(unreadable)?;
        let mut pair = Self {
            verification,
            report,
            source,
            copy,
            route,
            table,
            columns: Vec::new(),
            key: Vec::new(),
            ends: None,
            working_since,
        };
        let mut found = pair.select_copy().await?;
        // The sink creates a table for its first row.
        if found.is_none() {
            if !pair.source.has_value(None).await? {
                return Ok(());
            }
            pair.catch_up().await?;
            found = pair.select_copy().await?;
        }
        let mut theirs = found.ok_or_else(|| Error::fatal(format!("there is no table {}", route.copy)))?;
        let mut differences = pair.match_columns(&theirs).await?;
        // It adds a column for the first record that has it.
        if !differences.is_empty() {
            pair.catch_up().await?;
            theirs = pair.select_copy().await?.unwrap_or_default();
            let lasting = pair.match_columns(&theirs).await?;
            differences.retain(|it| lasting.contains(it));
        }
        pair.report.differences = differences;
        if let Some(background) = pair.verification.background {
            pair.report.may_have_more =
                background.pipeline.is_shared(&route.topic) || pair.copy.may_have_more().await?;
        }
        let compared = if pair.key.is_empty() { pair.compare_whole().await } else { pair.compare_by_keys().await };
        // After a migration, one side was read with types that it no longer has.
        if !pair.report.differences.is_empty() && compared.is_ok() {
            let is_same = pair.source.select(&route.table).await?.fields == stored.fields
                && pair.select_copy().await?.is_some_and(|now| now.fields == theirs.fields);
            if !is_same {
                pair.report.differences.clear();
                return Err(Error::retriable("its columns have changed during the comparison"));
            }
            let position = pair.verification.background.and_then(|it| it.pipeline.position());
            if !pair.key.is_empty() && position.is_some_and(|it| capture::doubts_keys::<L>(&it, &pair.report.table)) {
                pair.compare_only_keys().await;
            }
        }
        compared
    }

    /// A worker leaves a table at its first differences, which say nothing about the keys of the other rows. So this
    /// reads both sides again, after they were selected anew.
    async fn compare_only_keys(mut self) {
        let columns = std::mem::take(&mut self.columns).into_iter().enumerate();
        self.columns = columns.filter(|(at, _)| self.key.contains(at)).map(|(_, column)| column).collect();
        self.key = (0..self.columns.len()).collect();
        self.report.rows = 0;
        let differences = std::mem::take(&mut self.report.differences);
        // Keys that cannot be compared count as different.
        let is_complete = self.compare_by_keys().await.is_ok();
        self.report.differs_only_in_values = is_complete && self.report.differences.is_empty();
        self.report.differences = differences;
    }

    async fn select_copy(&mut self) -> Result<Option<Columns>> {
        self.copy.select(&self.route.copy, &self.table.columns()).await
    }

    /// Finds the columns and the key that both sides have, and returns how their columns differ.
    async fn match_columns(&mut self, theirs: &Columns) -> Result<Vec<String>> {
        let ours = self.table.columns();
        let is_mysql = self.copy.has_mysql_types();
        let mut differences = Vec::new();
        self.columns.clear();
        for (index, field) in ours.fields.into_iter().enumerate() {
            let Some(at) = position_of(&theirs.fields, &field.name) else {
                if self.source.has_value(Some(&field.name)).await? {
                    differences.push(format!("the copy lacks the column {}", field.name));
                }
                continue;
            };
            let copy = Place { index: at, field: theirs.fields[at].clone() };
            let kind = ColumnType::of(&copy.field.schema);
            let has_numbers = matches!(
                kind,
                ColumnType::SmallInt | ColumnType::Integer | ColumnType::BigInt | ColumnType::Decimal(..)
            );
            if has_numbers && ColumnType::of(&field.schema).needs_own_type(is_mysql) {
                differences.push(format!("the column {} has numbers only in the copy", field.name));
            }
            self.columns.push(Column {
                source: Place { index, field },
                copy,
                kind,
                trims: is_mysql && !L::Rows::IS_MYSQL,
            });
        }
        self.key = (0..self.columns.len()).filter(|&at| ours.key.contains(&self.columns[at].source.index)).collect();
        let in_copy = BTreeSet::from_iter(self.key.iter().map(|&at| self.columns[at].copy.index));
        // A part of a key identifies no row.
        if self.key.len() != ours.key.len() || in_copy != theirs.key.iter().copied().collect() {
            self.key.clear();
        }
        Ok(differences)
    }

    /// In a worker: waits until the copy has all changes so far. Returns whether the table's topic has got none since
    /// the last call. A difference that was seen in between is then certain.
    pub(super) async fn catch_up(&mut self) -> Result<bool> {
        let Some(background) = self.verification.background else { return Ok(false) };
        let began = Instant::now();
        let mark = L::end_of(self.source.rows()).await?;
        let table = self.report.table.clone();
        let has_read = move |position: &[u8]| capture::has_read::<L>(position, &table, &mark);
        let ends = background.pipeline.catch_up(&self.route.topic, &has_read).await?;
        // Waiting is no load.
        self.working_since += began.elapsed();
        Ok(self.ends.replace(ends) == self.ends)
    }

    /// Tells the progress, and pauses for at least `pause`. No query is open meanwhile.
    pub(super) async fn rest(&mut self, pause: Duration) {
        (self.verification.tell)(Event::Progress(self.report.table.clone(), self.report.rows));
        let percent = self.verification.background.map_or(100, |it| it.load_percent);
        let earned = self.working_since.elapsed() * (100 - percent) / percent;
        sleep(earned.min(REST_MAX).max(pause)).await;
        self.working_since = Instant::now();
    }

    /// Rows of the source as its topic has them.
    pub(super) fn expose(&self, rows: Vec<Vec<Value>>) -> Result<Vec<Vec<Value>>> {
        rows.into_iter().map(|row| self.table.expose(row).map_err(unreadable)).collect()
    }

    /// As `id=7, cents=1250`.
    pub(super) fn describe(&self, columns: impl IntoIterator<Item = usize>, row: &Cells) -> String {
        let cell =
            |at: usize| format!("{}={:.80}", self.columns[at].source.field.name, row[at].as_deref().unwrap_or("NULL"));
        Vec::from_iter(columns.into_iter().map(cell)).join(", ")
    }
}

pub(super) fn cells(columns: &[Column], side: Side, row: &[Value]) -> Cells {
    columns.iter().map(|column| column.cell(side, row)).collect()
}

pub(super) fn unreadable(why: String) -> Error {
    Error::fatal(format!("the table {why}"))
}
