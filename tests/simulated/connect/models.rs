//! Models of a database with a log of changes, and of the systems that sinks write to.

use std::{collections::BTreeMap, sync::LazyLock, time::Duration};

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
    /// How many of its changes the operator has made.
    pub(crate) changes: usize,
    /// Whether each worker reports that all tasks run.
    pub(crate) sees_all_run: [bool; 3],
    /// All rows have arrived, and all tasks run.
    pub(crate) is_done: bool,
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

async fn call<R: 'static>(effect: impl FnOnce(&mut World) -> R + 'static) -> Result<R> {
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
        let (name, committed) = (self.name.clone(), *committed);
        call(move |world| {
            let confirmed = world.confirmed.entry(name).or_default();
            *confirmed = committed.max(*confirmed);
        })
        .await
    }
}

/// With `exact`, it keeps its position as a database does. Without, it stores whatever it is given.
pub(crate) struct ModelSink {
    name: String,
    is_exact: bool,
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
        Ok(Self { name: settings.name().to_owned(), is_exact: settings.boolean("exact") })
    }

    async fn write(&mut self, partition: &Partition, records: &[Record]) -> Result<Written> {
        let row = |record: &Record| match record.value.value {
            Value::Integer(row) => (record.offset, row),
            ref other => panic!("{other:?} is no row"),
        };
        // It takes only some of a large batch.
        let rows: Vec<_> = records.iter().take(6).map(row).collect();
        let (key, is_exact) = ((self.name.clone(), partition.clone()), self.is_exact);
        call(move |world| {
            let stored = world.stored.entry(key).or_default();
            let position = stored.last().map_or(0, |(offset, _)| offset + 1);
            if is_exact && position > rows[0].0 {
                return Written::until(position);
            }
            let mut written = Written::until(0);
            for (offset, row) in rows {
                written.next_offset = offset + 1;
                if !is_refused(row) {
                    stored.push((offset, row));
                    continue;
                }
                written.rejected.push(Rejected { offset, reason: "refused".to_owned() });
                if is_exact {
                    break;
                }
            }
            written
        })
        .await
    }
}
