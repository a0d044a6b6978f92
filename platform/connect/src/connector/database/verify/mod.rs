//! Compares the tables of a source with the copies of a sink, while both change.
//!
//! `kauri-connect verify` and the workers both use it, with any sink that has a [`TableReader`]. This module finds the
//! copy of each table. `pair` matches their columns, `by_keys` and `whole` compare their rows.
//!
//! Invariant: a row is reported only if it has not changed at the source, and the copy has had time to get it.

mod by_keys;
mod cells;
mod pair;
mod whole;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use serde::Serialize;

use self::pair::Pair;
use super::{
    TableName,
    capture::{Log, Options},
    rows::{Rows, Scanner},
};
use crate::{BoxFuture, Error, Result, TableReader, config::Checked, settings::whole_match, worker::topic_filter};

/// The comparison of a table ends after about so many differences.
const DIFFERENCES_MAX: usize = 10_000;
/// The least time between two looks at a row that differs.
const PAUSE: Duration = Duration::from_secs(1);

/// The result for one table.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    pub(crate) table: String,
    pub(crate) copy: String,
    /// The table's topic before transforms.
    #[serde(skip)]
    pub(crate) origin: String,
    /// Of the source.
    pub(crate) rows: u64,
    /// The rows that changed faster than they could be compared, while the sink wrote their table.
    pub(crate) changing: u64,
    pub(crate) differences: Vec<String>,
    /// There are differences, and a second comparison has found none in the keys.
    #[serde(skip)]
    pub(crate) differs_only_in_values: bool,
    /// Rows that only the copy has were not looked for.
    #[serde(skip)]
    pub(crate) may_have_more: bool,
    /// Why the comparison is incomplete.
    pub(crate) error: Option<String>,
}

pub(crate) enum Event {
    /// The rows that were read of a table so far.
    Progress(String, u64),
    Done(Report),
}

pub(crate) struct Verification<'a> {
    pub(crate) source: Checked,
    pub(crate) sink: Checked,
    /// Patterns. Without any, all tables are compared.
    pub(crate) tables: &'a [String],
    /// How long a row may differ.
    pub(crate) wait: Duration,
    pub(crate) background: Option<Background<'a>>,
    pub(crate) tell: &'a mut (dyn FnMut(Event) + Send),
}

/// Set in a worker, which has little memory, and leaves a table at its first differences.
#[derive(Clone, Copy)]
pub(crate) struct Background<'a> {
    /// It works for this share of the time.
    pub(crate) load_percent: u32,
    /// If set, only the tables with these topics before transforms are compared.
    pub(crate) origins: Option<&'a BTreeSet<String>>,
    pub(crate) pipeline: &'a dyn Pipeline,
}

/// The end offset of each partition of a topic.
pub(crate) type Ends = BTreeMap<i32, i64>;

/// Tells whether a source's position, as JSON, is far enough.
pub(crate) type PositionTest = dyn Fn(&[u8]) -> Result<bool> + Send + Sync;

/// What a worker knows about the way from the source to the copy. With it, a backlog is never taken for a difference.
pub(crate) trait Pipeline: Sync {
    /// Waits until the source has committed a position that passes the test, and then until the sink has committed all
    /// that the topic has. Returns where that was. It fails if that takes too long.
    fn catch_up<'a>(&'a self, topic: &'a str, has_read: &'a PositionTest) -> BoxFuture<'a, Ends>;

    /// The source's committed position, as JSON.
    fn position(&self) -> Option<Bytes>;

    /// Whether other sources write this topic too.
    fn is_shared(&self, topic: &str) -> bool;
}

/// The way of a table's records.
struct Route {
    table: TableName,
    /// The topic before the source's transforms.
    origin: String,
    topic: Arc<str>,
    copy: String,
}

impl Verification<'_> {
    pub(crate) async fn run(mut self) -> Result<()> {
        #[cfg(feature = "postgres")]
        if self.source.plugin.class.name == super::postgres::PostgresLog::CLASS.name {
            return self.all_tables::<super::postgres::PostgresLog>().await;
        }
        #[cfg(feature = "mysql")]
        if self.source.plugin.class.name == super::mysql::MySqlLog::CLASS.name {
            return self.all_tables::<super::mysql::MySqlLog>().await;
        }
        Err(Error::fatal("name the file of a postgres-source or a mysql-source, and then that of a sink"))
    }

    async fn all_tables<L: Log>(&mut self) -> Result<()> {
        let options = Options::new(&self.source.settings)?;
        let patterns = self.tables.iter().map(|pattern| whole_match("--table", pattern)).collect::<Result<Vec<_>>>()?;
        let mut copy = (self.sink.plugin.reader)(&self.sink.settings, &self.source.settings).await?;
        let mut source = Scanner::new(L::open_rows(&self.source.settings).await?).await?;
        let mut routes = Vec::new();
        for (table, is_partition) in source.rows().list().await? {
            if options.selects(&table, is_partition) {
                routes.extend(self.route(table, &*copy)?);
            }
        }
        let origins = self.background.and_then(|it| it.origins);
        let wanted = Vec::from_iter(routes.iter().filter(|route| {
            let is_named = patterns.is_empty() || patterns.iter().any(|it| it.is_match(&route.table.to_string()));
            is_named && origins.is_none_or(|origins| origins.contains(&route.origin))
        }));
        if wanted.is_empty() && self.background.is_none() {
            return Err(Error::fatal("the sink reads the topic of no such table of the source"));
        }
        for route in wanted {
            let mut report = Report {
                table: route.table.to_string(),
                copy: route.copy.clone(),
                origin: route.origin.clone(),
                ..Report::default()
            };
            let compared = match routes.iter().find(|other| other.copy == route.copy && other.table != route.table) {
                Some(other) => Err(Error::fatal(format!("its copy also has the rows of {}", other.table))),
                None => Pair::<L>::compare(self, &options, route, &mut source, &mut *copy, &mut report).await,
            };
            let redact = |error: Error| self.source.settings.redact(&self.sink.settings.redact(&error.to_string()));
            report.error = compared.err().map(redact);
            (self.tell)(Event::Done(report));
        }
        Ok(())
    }

    /// `None` if the sink does not read the table's topic.
    fn route(&self, table: TableName, copy: &dyn TableReader) -> Result<Option<Route>> {
        let is_read = topic_filter(&self.sink.settings)?;
        let origin = table.topic(self.source.settings.text("topic.prefix"));
        // Transforms may do anything to a table that is not copied.
        if self.source.transforms.destination(&origin).is_some_and(|topic| !is_read(&topic)) {
            return Ok(None);
        }
        let topic = self.source.transforms.route(&origin)?;
        if !is_read(&topic) {
            return Ok(None);
        }
        let copy = copy.table_of(&self.sink.transforms.route(&topic)?);
        Ok(Some(Route { table, origin, topic, copy }))
    }
}
