//! The two traits that connectors implement, and the connectors that come with the program.
//!
//! A connector speaks to the other system and nothing else. The worker owns topics, offsets, retries and dead letters.

#[cfg(any(feature = "postgres", feature = "mysql"))]
pub(crate) mod database;
#[cfg(feature = "elasticsearch")]
mod elasticsearch;
#[cfg(feature = "file")]
mod file;
#[cfg(feature = "http")]
mod http;
mod registry;
#[cfg(feature = "s3")]
mod s3;
#[cfg(any(feature = "http", feature = "elasticsearch"))]
mod web;

use std::time::Duration;

use serde::{Serialize, de::DeserializeOwned};

pub use self::registry::Connectors;
pub(crate) use self::registry::{Direction, Plugin};
use crate::{Record, Result, Setting, Settings};

impl Connectors {
    /// The connectors of this crate whose Cargo features are on.
    pub fn built_in() -> Self {
        let all = Self::default();
        #[cfg(feature = "file")]
        let all = all.source::<file::FileSource>();
        #[cfg(feature = "http")]
        let all = all.sink::<http::HttpSink>();
        #[cfg(feature = "elasticsearch")]
        let all = all.sink::<elasticsearch::ElasticsearchSink>();
        #[cfg(any(feature = "postgres", feature = "mysql"))]
        let all = database::add_to(all);
        #[cfg(feature = "s3")]
        let all = all.sink::<s3::S3Sink>();
        all
    }
}

/// What a kind of connector is called, and what can be set.
#[derive(Clone, Copy, Debug)]
pub struct Class {
    /// The value of `connector.class`, such as `file-source`.
    pub name: &'static str,
    /// A paragraph of Markdown for the reference page.
    pub description: &'static str,
    /// Its own settings.
    pub settings: &'static [Setting],
    /// Other defaults for common settings, such as `("value.converter", "bytes")` or `("linger.ms", "60000")`.
    pub defaults: &'static [(&'static str, &'static str)],
}

/// Reads another system. The worker writes the records and their position in one transaction, so each arrives once.
///
/// After any error the worker drops the source, and opens another at the last committed position. A predecessor on
/// another worker may still run for a moment; it can commit nothing.
pub trait Source: Sized + Send + 'static {
    /// Its name and settings.
    const CLASS: Class;

    /// Where to continue. It is stored as JSON, and shown by the REST API.
    type Position: Serialize + DeserializeOwned + Send + Sync;

    /// Looks for mistakes before the connector is created, such as a wrong password. It changes nothing.
    ///
    /// # Errors
    /// The first mistake, which validation shows to the operator.
    fn check(_settings: &Settings) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Starts to read after `position`, or from the beginning.
    ///
    /// # Errors
    /// After either kind of [`Error`](crate::Error), the worker drops the connector and later opens it again.
    fn open(settings: &Settings, position: Option<Self::Position>) -> impl Future<Output = Result<Self>> + Send;

    /// Waits for records, and returns about a megabyte at most, with the position after them.
    ///
    /// A new position without records is committed too. The worker joins consecutive results into one transaction,
    /// and commits one without records before it reads again.
    ///
    /// It must be cancel safe: the worker drops the future when it is time to commit, and calls it again later.
    ///
    /// # Errors
    /// After either kind of [`Error`](crate::Error), the worker drops the connector and later opens it again.
    fn read(&mut self) -> impl Future<Output = Result<(Vec<Record>, Self::Position)>> + Send;

    /// Everything up to this position is committed, so the other system may forget it.
    ///
    /// # Errors
    /// After either kind of [`Error`](crate::Error), the worker drops the connector and later opens it again.
    fn confirm(&mut self, _committed: &Self::Position) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// What an operator should know while the source goes on. The worker asks every second.
    fn health(&self) -> Health {
        Health::default()
    }

    /// For change capture: the topic, before transforms, of each table that is captured at this position. The worker
    /// warns if a topic does not have the whole history of its table.
    fn table_topics(_position: &Self::Position) -> Vec<String> {
        Vec::new()
    }

    /// Names what the other system keeps for this connector alone, such as a replication slot. The worker refuses a
    /// second connector with the same one, and names it when the connector is deleted.
    fn resource(_settings: &Settings) -> Option<String> {
        None
    }

    /// Removes what the other system keeps for this stopped connector, after its position was deleted.
    ///
    /// # Errors
    /// An error fails the operator's request to delete the offsets, which may be repeated.
    fn reset(_settings: &Settings) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }
}

/// The state of a task that goes on working. Each sentence names its subject and the way forward.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// The parts that have stopped, such as one table or one file. The task is `FAILED` while there is one.
    pub failures: Vec<String>,
    /// What may be wrong or missing.
    pub warnings: Vec<String>,
    /// How far long work is, such as a snapshot.
    pub progress: Option<String>,
    /// The age of the oldest change that a source has not read. `None` if it does not measure that.
    pub lag: Option<Duration>,
}

/// Writes to another system. The worker commits offsets after [`Sink::write`], so records may come again.
///
/// After any error the worker drops the sink, and opens another. A task that has lost a partition may still write it
/// for a moment. Every operation needs its own timeout.
pub trait Sink: Sized + Send + 'static {
    /// Its name and settings.
    const CLASS: Class;

    /// Looks for mistakes before the connector is created, such as a wrong password. It changes nothing.
    ///
    /// # Errors
    /// The first mistake, which validation shows to the operator.
    fn check(_settings: &Settings) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Connects. Each task opens one sink for all its partitions.
    ///
    /// # Errors
    /// After either kind of [`Error`](crate::Error), the worker drops the connector and later opens it again.
    fn open(settings: &Settings) -> impl Future<Output = Result<Self>> + Send;

    /// Stores records of one partition durably: all, or the first few.
    ///
    /// There is at least one record. Offsets ascend, with gaps, and all records have the same `topic`.
    ///
    /// A sink that stores its position must report a rejected record before it stores a position behind it: it stores
    /// at most the records before that one, and returns [`Written::rejecting`].
    ///
    /// # Errors
    /// After either kind of [`Error`](crate::Error), the worker drops the connector and later opens it again.
    /// Uncommitted records then come again. Report a single bad record as [`Rejected`] instead.
    fn write(&mut self, partition: &Partition, records: &[Record]) -> impl Future<Output = Result<Written>> + Send;

    /// For a sink that stores its position: the offset below which the other system has everything now, or 0 if it has
    /// none. The worker asks after each `open` and every few seconds, and reads again from there if that is behind.
    ///
    /// `write` and `advance` must fail if the position has gone back since, as after a restore from a backup.
    ///
    /// # Errors
    /// As [`Sink::write`].
    fn position(&mut self, _partition: &Partition) -> impl Future<Output = Result<Option<i64>>> + Send {
        async { Ok(None) }
    }

    /// Raises the stored position, past records that became dead letters or that a transform has dropped.
    ///
    /// # Errors
    /// As [`Sink::write`].
    fn advance(&mut self, _partition: &Partition, _offset: i64) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// For a sink that stores no position: whether the other system still has what `receipt` names, such as the last
    /// object. Then it makes the receipt name what it has written since. The first receipt is empty.
    ///
    /// The worker asks after each write and every few seconds, keeps the receipt, and warns of a loss.
    ///
    /// # Errors
    /// As [`Sink::write`].
    fn review(&mut self, _partition: &Partition, _receipt: &mut String) -> impl Future<Output = Result<bool>> + Send {
        async { Ok(true) }
    }

    /// What an operator should know while the sink goes on. The worker asks every second.
    fn health(&self) -> Health {
        Health::default()
    }

    /// Removes the positions that the other system keeps for this stopped connector, when its offsets are deleted.
    ///
    /// # Errors
    /// An error fails the operator's request to delete the offsets, which may be repeated.
    fn reset(_settings: &Settings) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }
}

/// The partition that records were read from. Transforms change [`Record::topic`], but never this.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Partition {
    /// The topic's name in the cluster.
    pub topic: String,
    /// It changes when the topic is deleted and created again, and offsets then start anew. Old brokers have none.
    pub topic_id: Option<String>,
    /// How many earlier topics of this name the connector has read. Offsets repeat only with a higher one.
    pub generation: u16,
    /// Set if the topic is a restored or mirrored copy of the earlier one: the offset at which the connector goes on.
    /// Records below it are those of the earlier topic. The other system may have later ones that the copy lacks.
    pub restored_at: Option<i64>,
    /// The ids of the earlier topics of this name. It lacks those that the connector has read after the moment of a
    /// restored backup.
    pub earlier_topic_ids: Vec<String>,
    /// Counted from 0 within the topic.
    pub index: i32,
}

/// The result of [`Sink::write`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// Every record below this offset is stored or rejected. It is above the first record's offset.
    ///
    /// If it lies within the records, the worker calls `write` with the rest. If it lies beyond them, because an
    /// earlier task got further, the worker skips to it.
    pub next_offset: i64,
    /// The records below `next_offset` that the other system will never accept, in order.
    pub rejected: Vec<Rejected>,
}

impl Written {
    /// Everything below `next_offset` is stored.
    pub fn until(next_offset: i64) -> Self {
        Self { next_offset, rejected: Vec::new() }
    }

    /// Everything up to and including this record is stored.
    pub fn through(record: &Record) -> Self {
        Self::until(record.offset + 1)
    }

    /// Everything before this record is stored, and the record is rejected.
    pub fn rejecting(record: &Record, reason: impl std::fmt::Display) -> Self {
        Self::postponing(record, reason, Duration::ZERO)
    }

    /// As [`Written::rejecting`], for a record that may be accepted after those of other partitions.
    pub fn postponing(record: &Record, reason: impl std::fmt::Display, patience: Duration) -> Self {
        Self { rejected: vec![Rejected { patience, ..Rejected::new(record, reason) }], ..Self::through(record) }
    }
}

/// A record that stops its partition or becomes a dead letter, as `errors.tolerance` says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejected {
    /// The [`Record::offset`] of one of the records that [`Sink::write`] was given.
    pub offset: i64,
    /// For people: it appears in the task's error or with the dead letter.
    pub reason: String,
    /// How long the worker tries it again before that, while it writes other partitions.
    pub patience: Duration,
}

impl Rejected {
    /// A record that the other system will never accept.
    pub fn new(record: &Record, reason: impl std::fmt::Display) -> Self {
        Self { offset: record.offset, reason: reason.to_string(), patience: Duration::ZERO }
    }
}
