//! What a sink must do, and what it tells the worker about its writes.

use std::time::Duration;

use crate::{Class, Error, Health, Record, Result, Settings, TableReader};

/// The bits of [`Partition::order`] that hold the offset.
const OFFSET_BITS: u32 = 48;

/// Writes to another system. The worker commits offsets after [`Sink::write`], so records may come again.
///
/// After any error the worker drops the sink, and opens another. A task that has lost a partition may still write it
/// for a moment. Every operation needs its own timeout.
///
/// Only `open` and `write` are required. The other methods come in groups:
///
/// | To | Implement |
/// |---|---|
/// | write exactly once, and follow restores | `position` with [`Partition::continuation`], `advance`, `reset` |
/// | notice losses without a position | `review` |
/// | commit several partitions at once | `staged`, `commit` |
/// | keep a table equal to its source | `role`, `truncate`, `reader` |
pub trait Sink: Sized + Send + 'static {
    /// Its name and settings.
    const CLASS: Class;

    /// Whether [`Record::topic`] decides where a record goes. If not, a transform that renames topics gets a warning.
    const USES_TOPIC: bool = true;

    /// What the sink keeps with these settings.
    fn role(_settings: &Settings) -> Role {
        Role::Archive
    }

    /// Looks for mistakes before the connector is created, such as a wrong password. It changes nothing.
    ///
    /// # Errors
    /// The first mistake, which validation shows to the operator.
    fn check(_settings: &Settings) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Names the records that [`Sink::write`] would surely reject. It changes nothing. Validation calls it for a new
    /// connector, with [samples](crate::Source::samples) of several topics after the transforms.
    ///
    /// # Errors
    /// As [`Sink::check`].
    fn check_samples(_settings: &Settings, _records: &[Record]) -> impl Future<Output = Result<Vec<Rejected>>> + Send {
        async { Ok(Vec::new()) }
    }

    /// Connects. Each task opens one sink for all its partitions.
    ///
    /// # Errors
    /// After either kind of [`Error`](crate::Error), the worker drops the connector and later opens it again.
    fn open(settings: &Settings) -> impl Future<Output = Result<Self>> + Send;

    /// Stores records of one partition: all, or the first few. They must be durable, unless they are [staged](Sink::staged).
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

    /// Whether `write`, `advance` or `truncate` have done something that only [`Sink::commit`] makes durable.
    ///
    /// The worker commits no offset meanwhile. If it drops the sink, all staged records come again.
    fn staged(&self) -> Staged {
        Staged::Nothing
    }

    /// Makes all that is staged durable, for all partitions at once.
    ///
    /// The worker calls it when the oldest record has waited for `linger.ms`, and when the stage is full. It also does
    /// before and after a truncation, before it gives up a partition, and before it stops.
    ///
    /// # Errors
    /// As [`Sink::write`]. If the outcome is unknown, [`Sink::position`] must tell it later.
    fn commit(&mut self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// These partitions go to other tasks. What was staged is committed, unless the group has removed this task. In
    /// that case the worker drops the sink next.
    fn revoked(&mut self, _partitions: &[Partition]) {}

    /// The task stops, and what was staged is committed. After an error or a crash there is no such call.
    fn close(self) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// For a copy that applies truncations: the partition has come to one, and all its earlier records are written.
    ///
    /// # Errors
    /// As [`Sink::write`].
    fn reach_truncation(&mut self, partition: &Partition, record: &Record) -> impl Future<Output = Result<()>> + Send {
        self.advance(partition, record.offset)
    }

    /// For a copy that applies truncations: empties the table of this record. The worker calls it for partition 0, right
    /// after it has seen that every partition waits at the truncation.
    ///
    /// The task may have lost the partition since. So a sink with a position must check that it is still the record's
    /// offset, and raise it in the same step. Another sink can list the rows and return [`Written::postponing`]. If it
    /// is called again, all the listed rows precede the truncation.
    ///
    /// # Errors
    /// As [`Sink::write`].
    fn truncate(&mut self, _partition: &Partition, record: &Record) -> impl Future<Output = Result<Written>> + Send {
        async { Ok(Written::rejecting(record, "the sink cannot empty a table")) }
    }

    /// Opens the copy for `verify` and for the comparisons in the background. `source` has the settings of the
    /// connector whose tables are compared.
    ///
    /// # Errors
    /// Says why the copy cannot be read.
    fn reader(_settings: &Settings, _source: &Settings) -> impl Future<Output = Result<Box<dyn TableReader>>> + Send {
        async { Err(Error::fatal(format!("{} cannot read its copy", Self::CLASS.name))) }
    }

    /// For a sink that stores its position: the offset below which the other system has everything now, or 0 if it has
    /// none. The worker asks after each `open` and every few seconds, and reads again from there if that is behind.
    /// At a truncation it also asks about the partitions of other tasks.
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
    /// The worker asks after each write and every few seconds, keeps the receipt, and warns of a loss. It does not ask
    /// while records are staged. `is_at_end` says that the sink has been given every record of the partition.
    ///
    /// # Errors
    /// As [`Sink::write`].
    fn review(
        &mut self,
        _partition: &Partition,
        _receipt: &mut String,
        _is_at_end: bool,
    ) -> impl Future<Output = Result<Review>> + Send {
        async { Ok(Review::Intact) }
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

/// What a sink keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Each record by itself. A truncation is one more record for [`Sink::write`].
    Archive,
    /// The newest row of each key. The worker warns if the sink begins after retention, and compares the copy with
    /// its source.
    Copy {
        /// Whether a truncation waits for all partitions and goes to [`Sink::truncate`], instead of [`Sink::write`].
        applies_truncations: bool,
    },
}

/// The result of [`Sink::staged`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Staged {
    /// All that the sink has been given is durable.
    Nothing,
    /// Something waits for a commit, and there is room for more.
    Waiting,
    /// The worker must commit before it writes again.
    Full,
}

/// The result of [`Sink::review`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Review {
    /// Nothing is known to be wrong.
    Intact,
    /// The other system no longer has what the receipt named.
    Lost,
    /// It is wrong in another way. The text becomes a warning, and names the way forward.
    Wrong(String),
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

impl Partition {
    /// A number that is higher for each later change of a key, also after its topic was created again. It can be the
    /// version of a row. The numbers of different partitions say nothing about their order.
    pub fn order(&self, record: &Record) -> u64 {
        (u64::from(self.generation) << OFFSET_BITS) + record.offset.cast_unsigned()
    }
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
