//! Models of databases with a log of changes, and of the systems that sinks write to. Both kinds go back in time.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
    time::Duration,
};

use kauri_connect::{
    Class, Error, Partition, Record, Rejected, Result, Setting, Settings, Sink, Source, Value, Written,
};
use kauri_sim_services::Outside;
use tokio::time::sleep;

/// The rows that each source has in the end, numbered from 0.
pub(crate) const ROWS: i64 = 300;
/// A row's key is its number modulo this.
pub(crate) const KEYS: i64 = 5;

/// Each run is a process of its own, so it has its own world.
pub(crate) static WORLD: LazyLock<Outside<World>> = LazyLock::new(|| Outside::new(World::default()));

#[derive(Default)]
pub(crate) struct World {
    /// How many rows there are so far.
    pub(crate) rows: i64,
    /// For each source, the rows below this are no longer in the log.
    confirmed: BTreeMap<String, i64>,
    /// The offsets and rows that each sink has stored from each partition, in the order of storing.
    pub(crate) stored: BTreeMap<(String, Partition), Vec<(i64, i64)>>,
    /// The positions that the exact sink keeps beside its rows.
    positions: BTreeMap<Partition, i64>,
    /// The rows that the ledger had when each of its later timelines began. Each is a failover to a standby that was behind.
    pub(crate) forks: Vec<i64>,
    pub(crate) lake: crate::lake::Lake,
    /// How many of its changes the operator has made.
    pub(crate) changes: usize,
    /// Whether each worker reports that all tasks run.
    pub(crate) sees_all_run: [bool; 3],
    /// Whether the last worker that looked reports the ledger's source as failed.
    pub(crate) sees_ledger_fail: bool,
    /// The sinks that lost committed offsets when their consumer group was deleted.
    pub(crate) lost_offsets: BTreeSet<&'static str>,
    /// The sinks that have warned of repeated records.
    pub(crate) warned: BTreeSet<&'static str>,
    /// All rows have arrived, and all tasks run.
    pub(crate) is_done: bool,
}

impl World {
    /// The exact sink's database loses its last rows of each partition with their positions: few in a failover, and many
    /// in a restore from a backup.
    pub(crate) fn rewind_target(&mut self, lost: usize) {
        for ((_, partition), rows) in self.stored.iter_mut().filter(|((name, _), _)| name == "exact") {
            rows.truncate(rows.len().saturating_sub(lost));
            self.positions.insert(partition.clone(), rows.last().map_or(0, |(offset, _)| offset + 1));
        }
    }

    /// A row of the ledger is the timeline that wrote it.
    pub(crate) fn ledger_row(&self, row: i64) -> i64 {
        self.forks.iter().rposition(|fork| *fork <= row).map_or(0, |index| index as i64 + 1)
    }
}

/// The row is not JSON, so a sink's converter fails.
pub(crate) fn is_malformed(row: i64) -> bool {
    row % 23 == 7
}

/// Sinks reject the row.
pub(crate) fn is_refused(row: i64) -> bool {
    row % 17 == 3
}

pub(crate) fn text_of(row: i64) -> String {
    if is_malformed(row) { format!("row {row}") } else { row.to_string() }
}

pub(crate) async fn call<R: 'static>(effect: impl FnOnce(&mut World) -> R + 'static) -> Result<R> {
    WORLD.call(effect).await.map_err(|_| Error::retriable("the other system did not respond"))
}

/// Writes rows to the topic that has the connector's name.
pub(crate) struct ModelSource {
    name: String,
    next: i64,
}

impl Source for ModelSource {
    const CLASS: Class =
        Class { name: "model-source", description: "", settings: &[], defaults: &[("value.converter", "string")] };

    type Position = i64;

    async fn open(settings: &Settings, position: Option<i64>) -> Result<Self> {
        Ok(Self { name: settings.name().to_owned(), next: position.unwrap_or(0) })
    }

    async fn read(&mut self) -> Result<(Vec<Record>, i64)> {
        loop {
            let name = self.name.clone();
            let (first, rows) = call(move |world| (world.confirmed.get(&name).copied(), world.rows)).await?;
            // As PostgreSQL does, it silently starts later if the log no longer has the rows.
            let next = self.next.max(first.unwrap_or(0));
            let end = rows.min(next + 4);
            if end > next {
                self.next = end;
                return Ok(((next..end).map(|row| Record::new(&*self.name, row % KEYS, text_of(row))).collect(), end));
            }
            sleep(Duration::from_millis(150)).await;
        }
    }

    async fn confirm(&mut self, committed: &i64) -> Result<()> {
        // This one keeps everything, as a file does, so it repeats rows after a position that is too old.
        if self.name == "right" {
            return Ok(());
        }
        let name = self.name.clone();
        let committed = *committed;
        call(move |world| {
            let confirmed = world.confirmed.entry(name).or_default();
            *confirmed = committed.max(*confirmed);
        })
        .await
    }
}

/// Reads the ledger, and stops if that lacks rows that were read. A new `request` reads all rows again.
pub(crate) struct LedgerSource(LedgerPosition);

/// The next row, the timeline, and the request.
type LedgerPosition = (i64, usize, i64);

impl Source for LedgerSource {
    const CLASS: Class = Class {
        name: "ledger-source",
        description: "",
        settings: &[Setting::integer("request", 0, 99, "").required()],
        defaults: &[],
    };

    type Position = LedgerPosition;

    async fn open(settings: &Settings, position: Option<LedgerPosition>) -> Result<Self> {
        let request = settings.integer("request");
        Ok(Self(position.filter(|position| position.2 == request).unwrap_or((0, 0, request))))
    }

    async fn read(&mut self) -> Result<(Vec<Record>, LedgerPosition)> {
        loop {
            let (next, timeline, request) = self.0;
            let read = call(move |world| {
                let rows =
                    (next..world.rows.min(next + 20)).map(|row| Record::new("ledger", row, world.ledger_row(row)));
                world.forks[timeline..]
                    .iter()
                    .all(|fork| *fork >= next)
                    .then(|| (Vec::from_iter(rows), world.forks.len()))
            });
            let (records, timeline) = read.await?.ok_or_else(|| Error::fatal("the ledger has gone back in time"))?;
            if !records.is_empty() {
                self.0 = (next + records.len() as i64, timeline, request);
                return Ok((records, self.0));
            }
            sleep(Duration::from_millis(150)).await;
        }
    }
}

/// With `exact`, it keeps its position as a database does. Without, it stores whatever it is given.
pub(crate) struct ModelSink {
    name: String,
    is_exact: bool,
    /// The positions that it has seen.
    seen: BTreeMap<Partition, i64>,
}

impl ModelSink {
    /// Changes the rows and the position of a partition at once, unless that position has gone back.
    async fn change<R: 'static>(
        &mut self,
        partition: &Partition,
        change: impl FnOnce(&mut Vec<(i64, i64)>, &mut i64) -> R + 'static,
    ) -> Result<R> {
        let key = (self.name.clone(), partition.clone());
        let is_exact = self.is_exact;
        let seen = self.seen.get(partition).copied();
        let changed = call(move |world| {
            let mut unused = 0;
            let position = if is_exact { world.positions.entry(key.1.clone()).or_default() } else { &mut unused };
            (!is_exact || seen <= Some(*position))
                .then(|| (change(world.stored.entry(key).or_default(), position), *position))
        });
        let (result, position) =
            changed.await?.ok_or_else(|| Error::retriable("the database has gone back in time"))?;
        self.seen.insert(partition.clone(), position);
        Ok(result)
    }
}

impl Sink for ModelSink {
    const CLASS: Class = Class {
        name: "model-sink",
        description: "",
        settings: &[Setting::boolean("exact", "").required()],
        defaults: &[],
    };

    async fn open(settings: &Settings) -> Result<Self> {
        call(|_| ()).await?;
        Ok(Self { name: settings.name().to_owned(), is_exact: settings.boolean("exact"), seen: BTreeMap::new() })
    }

    async fn position(&mut self, partition: &Partition) -> Result<Option<i64>> {
        self.seen.remove(partition);
        if self.is_exact { self.change(partition, |_, position| Some(*position)).await } else { Ok(None) }
    }

    async fn advance(&mut self, partition: &Partition, offset: i64) -> Result<()> {
        self.change(partition, move |_, position| *position = offset.max(*position)).await
    }

    async fn write(&mut self, partition: &Partition, records: &[Record]) -> Result<Written> {
        let row = |record: &Record| match record.value.value {
            Value::Integer(row) => (record.offset, row, Rejected::new(record, "refused")),
            ref other => panic!("{other:?} is no row"),
        };
        // It takes only some of a large batch.
        let rows = Vec::from_iter(records.iter().take(6).map(row));
        let is_exact = self.is_exact;
        let write = move |stored: &mut Vec<_>, position: &mut i64| {
            if *position > rows[0].0 {
                return Written::until(*position);
            }
            let mut written = Written::until(0);
            for (offset, row, rejected) in rows {
                written.next_offset = offset + 1;
                if !is_refused(row) {
                    stored.push((offset, row));
                    *position = offset + 1;
                    continue;
                }
                written.rejected.push(rejected);
                if is_exact {
                    break;
                }
            }
            written
        };
        self.change(partition, write).await
    }
}
