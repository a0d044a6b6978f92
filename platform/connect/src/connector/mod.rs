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
mod reader;
mod registry;
mod restore;
#[cfg(feature = "s3")]
mod s3;
mod sink;
mod source;
#[cfg(any(feature = "http", feature = "elasticsearch"))]
mod web;

use std::time::Duration;

pub(crate) use self::registry::{Direction, Plugin};
pub use self::{
    reader::{BoxFuture, Columns, TableReader},
    registry::Connectors,
    restore::{Continuation, EarlierPosition},
    sink::{Partition, Rejected, Review, Role, Sink, Staged, Written},
    source::{HeldTable, Sample, Source, Suspicion, Verdict},
};
use crate::Setting;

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

/// The state of a task that goes on working. Each sentence names its subject and the way forward.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// The parts that have stopped, such as one table or one file. The task is `FAILED` while there is one.
    pub failures: Vec<String>,
    /// What is known to be wrong or missing. Operators alert on these.
    pub warnings: Vec<String>,
    /// What is worth knowing, without evidence that anything is wrong.
    pub notes: Vec<String>,
    /// The tables of a source whose copies should be compared.
    pub suspicions: Vec<Suspicion>,
    /// How far long work is, such as a snapshot.
    pub progress: Option<String>,
    /// The age of the oldest change that a source has not read. `None` if it does not measure that.
    pub lag: Option<Duration>,
}
