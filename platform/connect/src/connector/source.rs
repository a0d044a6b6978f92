//! What a source must do, and what it tells the worker about its tables.

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{Class, Health, Record, Result, Settings};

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

    /// Records with the schemas that the other system has now. Validation runs the transforms and converters on them.
    ///
    /// # Errors
    /// As [`Source::check`].
    fn samples(_settings: &Settings) -> impl Future<Output = Result<Vec<Sample>>> + Send {
        async { Ok(Vec::new()) }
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

    /// Changes a committed position so that the table of this topic waits there, while the other tables go on. The
    /// worker calls it when one of the table's records cannot be sent, and then opens the source again.
    ///
    /// Returns `false` if the source cannot do that. The whole task then fails.
    fn hold(_position: &mut Self::Position, _topic: &str, _reason: &str) -> bool {
        false
    }

    /// Undoes [`Source::hold`]. From the changed position, the table sends all that it has missed, and no other table
    /// repeats a record. The worker calls it only while [`Health::lag`] is known.
    fn release(_position: &mut Self::Position, _topic: &str) {}

    /// The tables that wait at this position.
    fn held(_position: &Self::Position) -> Vec<HeldTable> {
        Vec::new()
    }

    /// Takes the result of a comparison that began while the table of this topic had the [`Suspicion`] with this id.
    /// The same result may come many times.
    fn judge(&mut self, _topic: &str, _id: u64, _verdict: Verdict) {}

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

/// What validation learns about one table. See [`Source::samples`].
#[derive(Clone, Debug)]
pub enum Sample {
    /// Inserts with the table's schemas and different values. The configuration is refused if all of them fail.
    Inserts(Vec<Record>),
    /// A row that the first snapshot would send.
    SnapshotRow(Record),
    /// Says why a table that a pattern has matched cannot be captured. Only a new connector is refused for that.
    Omission(String),
}

/// A table whose changes wait in the other system. See [`Source::hold`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldTable {
    /// Its topic before transforms.
    pub topic: String,
    /// For the task's status: names the table, the cause and the way forward.
    pub failure: String,
}

/// A sign that the topic of a table may lack changes. It is a note in the status, and makes sinks compare their copies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Suspicion {
    /// The table's topic before transforms.
    pub topic: String,
    /// Never used again for this table, because a verdict is only about the signs that preceded its comparison.
    pub id: u64,
    /// Names the table, and what has happened to it.
    pub description: String,
    /// Whether a copy was found to differ. The note is then a warning.
    pub is_confirmed: bool,
}

/// The result of comparing a table with its copies, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// A copy that was made from the topic equals the table.
    Equal,
    /// A copy differs, but has the table's keys. That is only looked for if the source doubts them.
    DifferentValues,
    /// A copy differs, although it has all records of the topic.
    Different,
}
