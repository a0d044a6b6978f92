//! A table that is truncated now and then, and a copy of it that commits all partitions of a task at once.
//!
//! The copy is like a table of a data lake: each commit makes a new version, and an operator can roll it back.

use std::{collections::BTreeMap, time::Duration};

use kauri_connect::{
    Class, Error, Partition, Placement, Record, Result, Role, Settings, Sink, Source, Staged, Value, Written,
};
use tokio::time::sleep;

use crate::models::{ROWS, WORLD, call, is_refused};

/// The table is truncated before each of these rows. Between the close ones, some partitions get no row.
const TRUNCATIONS: [i64; 6] = [40, 41, 110, 175, 190, 270];
const STAGED_ROWS_MAX: usize = 12;

#[derive(Default)]
pub(crate) struct Lake {
    versions: Vec<Version>,
    /// What the worker has done wrong.
    mistakes: Vec<String>,
    /// The most partitions that one commit has had.
    widest_commit: usize,
    closes: usize,
}

#[derive(Clone, Default)]
struct Version {
    rows: Vec<i64>,
    positions: BTreeMap<i32, i64>,
}

impl Lake {
    pub(crate) fn roll_back(&mut self, commits: usize) {
        self.versions.truncate(self.versions.len().saturating_sub(commits));
    }

    pub(crate) fn position(&self, partition: i32) -> i64 {
        self.versions.last().and_then(|it| it.positions.get(&partition)).copied().unwrap_or(0)
    }

    pub(crate) fn has_last_row(&self) -> bool {
        self.versions.last().is_some_and(|it| it.rows.contains(&(ROWS - 1)))
    }

    pub(crate) fn check(&self) {
        assert!(self.mistakes.is_empty(), "{:?}", self.mistakes);
        assert_eq!(self.versions.last().unwrap().rows, table_before(ROWS), "the lake differs from its table");
        assert!(self.widest_commit > 1, "no commit has had several partitions");
        assert!(self.closes > 0, "no sink has heard of its stop");
    }

    /// Returns `false` if another task or a rollback has come in between.
    fn commit(&mut self, stage: Stage, seen: &BTreeMap<i32, i64>) -> bool {
        if seen.iter().any(|(partition, seen)| self.position(*partition) < *seen)
            || stage.ranges.iter().any(|(partition, range)| self.position(*partition) != range.start)
        {
            return false;
        }
        let mut version = self.versions.last().cloned().unwrap_or_default();
        if let Some(next_row) = stage.truncation {
            let removed = std::mem::take(&mut version.rows);
            if removed != table_before(next_row) {
                self.mistakes.push(format!("the truncation before row {next_row} has removed {removed:?}"));
            }
        }
        self.widest_commit = self.widest_commit.max(stage.ranges.len());
        version.rows.extend(stage.rows);
        version.rows.sort_unstable();
        version.positions.extend(stage.ranges.into_iter().map(|(partition, range)| (partition, range.end)));
        self.versions.push(version);
        true
    }
}

/// The rows that the copy must have before this one, and before its truncation if it has one.
fn table_before(row: i64) -> Vec<i64> {
    let first = TRUNCATIONS.into_iter().rfind(|at| *at < row).unwrap_or(0);
    (first..row).filter(|row| !is_refused(*row)).collect()
}

/// Has the next row.
pub(crate) struct TableSource(i64);

impl Source for TableSource {
    const CLASS: Class = Class { name: "table-source", description: "", settings: &[], defaults: &[] };
    type Position = i64;

    async fn open(_: &Settings, position: Option<i64>) -> Result<Self> {
        Ok(Self(position.unwrap_or(0)))
    }

    async fn read(&mut self) -> Result<(Vec<Record>, i64)> {
        while WORLD.lock().rows == self.0 {
            sleep(Duration::from_millis(500)).await;
        }
        let end = WORLD.lock().rows;
        let mut records = Vec::new();
        for row in std::mem::replace(&mut self.0, end)..end {
            let record = Record::new("table", row, row);
            if TRUNCATIONS.contains(&row) {
                let headers = vec![("__truncate".to_owned(), Some(row.to_string().into()))];
                records.push(Record { headers, placement: Placement::All, ..record.clone() });
            }
            records.push(record);
        }
        Ok((records, end))
    }
}

#[derive(Default)]
pub(crate) struct LakeSink {
    /// The positions that it has last read or committed.
    seen: BTreeMap<i32, i64>,
    stage: Stage,
}

#[derive(Default)]
struct Stage {
    ranges: BTreeMap<i32, std::ops::Range<i64>>,
    rows: Vec<i64>,
    /// The row that follows it.
    truncation: Option<i64>,
}

impl LakeSink {
    fn next_offset(&self, partition: &Partition) -> i64 {
        self.stage.ranges.get(&partition.index).map_or(self.seen[&partition.index], |range| range.end)
    }
}

fn row_of(record: &Record) -> i64 {
    let Value::Integer(row) = record.value.value else { panic!("{record:?} is no row") };
    row
}

impl Sink for LakeSink {
    const CLASS: Class = Class { name: "lake-sink", description: "", settings: &[], defaults: &[] };

    fn role(_: &Settings) -> Role {
        Role::Copy { applies_truncations: true }
    }

    async fn open(_: &Settings) -> Result<Self> {
        Ok(Self::default())
    }

    async fn position(&mut self, partition: &Partition) -> Result<Option<i64>> {
        let index = partition.index;
        let position = call(move |world| world.lake.position(index)).await?;
        self.seen.insert(index, position);
        Ok(Some(position))
    }

    async fn write(&mut self, partition: &Partition, records: &[Record]) -> Result<Written> {
        if self.next_offset(partition) > records[0].offset {
            return Ok(Written::until(self.next_offset(partition)));
        }
        for record in records {
            if is_refused(row_of(record)) {
                return Ok(Written::rejecting(record, "refused"));
            }
            self.stage.rows.push(row_of(record));
            self.advance(partition, record.offset + 1).await?;
        }
        Ok(Written::until(self.next_offset(partition)))
    }

    async fn advance(&mut self, partition: &Partition, offset: i64) -> Result<()> {
        let next = self.next_offset(partition);
        if offset > next {
            self.stage.ranges.entry(partition.index).or_insert(next..next).end = offset;
        }
        Ok(())
    }

    async fn truncate(&mut self, partition: &Partition, record: &Record) -> Result<Written> {
        self.stage.truncation = Some(row_of(record));
        self.advance(partition, record.offset + 1).await.map(|()| Written::through(record))
    }

    fn staged(&self) -> Staged {
        match self.stage.rows.len() {
            _ if self.stage.ranges.is_empty() => Staged::Nothing,
            STAGED_ROWS_MAX.. => Staged::Full,
            _ => Staged::Waiting,
        }
    }

    async fn commit(&mut self) -> Result<()> {
        let stage = std::mem::take(&mut self.stage);
        let seen = self.seen.clone();
        self.seen.extend(stage.ranges.iter().map(|(partition, range)| (*partition, range.end)));
        let is_committed = call(move |world| world.lake.commit(stage, &seen)).await?;
        if is_committed { Ok(()) } else { Err(Error::retriable("the lake has changed")) }
    }

    async fn close(self) {
        let lake = &mut WORLD.lock().lake;
        lake.closes += 1;
        if self.staged() != Staged::Nothing {
            lake.mistakes.push("a sink was closed with staged records".to_owned());
        }
    }
}
