//! Change capture from either database: one loop that reads the log, surveys the catalog and takes snapshots.
//!
//! Invariant: a read returns the records up to its position, with the state of each table there. The records of one
//! changed row are never split between two reads, so a position can count rows.

mod options;
mod snapshot;
mod table;
mod tables;

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    time::Duration,
};

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

use self::{options::Patterns, snapshot::Snapshots, tables::State};
pub(super) use self::{
    options::{Options, settings},
    table::{Change, Origin, SourceFields, Table},
    tables::{Finding, Tables, name_hash},
};
use super::{TableName, rows::Rows};
use crate::{Class, Error, Health, Record, Result, Settings, Source};

/// How often the position moves while no captured table changes.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How often the catalog is asked for what the log does not say.
const SURVEY_INTERVAL: Duration = Duration::from_secs(5);
const REQUEST: &str = "snapshot.request";

/// The log of one kind of database.
pub(super) trait Log: Send + Sized + 'static {
    const CLASS: Class;
    type Rows: Rows;
    type Position: Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync;
    /// A place in the log.
    type Mark: Send + Sync;

    /// Names what keeps the server from being captured. It changes nothing.
    fn connect(settings: &Settings) -> impl Future<Output = Result<Self>> + Send;

    fn source_fields(&self) -> SourceFields;

    fn rows(&mut self) -> &mut Self::Rows;

    /// Tells `tables` which exist, and what has happened to them outside of the log. Only with `prepares` it changes
    /// the server, so that the log has their changes.
    fn survey(&mut self, tables: &mut Tables, prepares: bool) -> impl Future<Output = Result<()>> + Send;

    /// Begins the stream. Without a position it begins now. `is_lost` says that the server's part of an earlier
    /// position is of no more use.
    fn start(&mut self, position: Option<Self::Position>, is_lost: bool) -> impl Future<Output = Result<()>> + Send;

    /// Gives `tables` the next event, if one comes within `wait`. Returns whether one did.
    fn next(&mut self, tables: &mut Tables, wait: Duration) -> impl Future<Output = Result<bool>> + Send;

    fn position(&self) -> Self::Position;

    fn is_between_transactions(&self) -> bool;

    /// See [`Source::confirm`].
    fn confirm(&mut self, _committed: &Self::Position) {}

    /// The open transactions that may have changed the table while its changes were not logged.
    fn writers(&mut self, _name: &TableName) -> impl Future<Output = Result<Vec<String>>> + Send {
        async { Ok(Vec::new()) }
    }

    /// Waits until queries see every transaction of the stream so far. The log has a commit before they do.
    fn settle(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// The end of the log.
    fn end(&mut self) -> impl Future<Output = Result<Self::Mark>> + Send;

    fn has_reached(&mut self, mark: &Self::Mark) -> bool;

    /// Lets queries see the table at one moment, and names exactly the transactions that they then see in it.
    fn begin_view(&mut self, name: &TableName) -> impl Future<Output = Result<String>> + Send;

    fn end_view(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// See [`Source::resource`].
    fn resource(_settings: &Settings) -> Option<String> {
        None
    }

    /// See [`Source::reset`].
    fn reset(_settings: &Settings) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }
}

/// The error for a position that the server cannot continue from.
pub(super) fn changes_lost(why: impl std::fmt::Display) -> Error {
    let advice = "To go on with a snapshot of all tables, set this to a new value. With snapshot.request.truncate=true, \
                  copies also lose the rows that are gone";
    Error::setting(REQUEST, format!("changes are missing, because {why}. {advice}"))
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stored<P> {
    #[serde(flatten)]
    log: P,
    /// Whether a snapshot of any table is still to be completed.
    snapshot: bool,
    /// The last attempt has ended with [`changes_lost`].
    is_lost: bool,
    /// The last value of `warnings.clear`.
    cleared: Option<String>,
    /// The last value of `snapshot.request`.
    request: Option<String>,
    /// The last value of `topic.prefix`.
    prefix: Option<String>,
    /// The last [`Options::column_lists`].
    column_lists: Option<[Vec<String>; 3]>,
    tables: BTreeMap<String, State>,
    /// See [`Tables::left`].
    left: BTreeSet<String>,
}

/// Makes straight-line code cancel safe: the code runs only inside of `read`, and keeps its place between calls.
pub(super) struct Capture<L: Log> {
    code: BoxFuture<'static, Result<Infallible>>,
    reads: mpsc::Receiver<(Vec<Record>, Stored<L::Position>)>,
    confirmed: watch::Sender<Option<L::Position>>,
    health: watch::Receiver<Health>,
}

/// Hands records and positions to the worker.
struct Output<P> {
    reads: mpsc::Sender<(Vec<Record>, Stored<P>)>,
    health: watch::Sender<Health>,
    request: Option<String>,
    cleared: Option<String>,
    /// The last that was handed over.
    stored: Option<Stored<P>>,
}

impl<L: Log> Source for Capture<L> {
    const CLASS: Class = L::CLASS;

    type Position = Stored<L::Position>;

    async fn check(settings: &Settings) -> Result<()> {
        let options = Options::new(settings)?;
        let mut log = L::connect(settings).await?;
        Patterns::of(settings, "snapshot.request.tables")?;
        let mut tables = Tables::new(options, log.source_fields(), BTreeMap::new());
        tables.skips_snapshots = settings.text("snapshot.mode") == "no_data";
        log.survey(&mut tables, false).await?;
        if let Some(failure) = tables.health().failures.first() {
            return Err(Error::setting("tables", failure));
        }
        let mut columns = Vec::from_iter(tables.unlogged.clone());
        for name in Vec::from_iter(tables.captured().cloned()) {
            let shape = log.rows().shape(&name).await?;
            let table = tables.try_table(&name, (&shape.fields, &shape.key));
            table.map_err(|why| Error::setting("tables", format!("the table {name} {why}")))?;
            columns.extend(shape.fields.iter().map(|field| format!("{name}.{}", field.name)));
        }
        tables.options.check_columns(&columns)
    }

    async fn open(settings: &Settings, stored: Option<Self::Position>) -> Result<Self> {
        let options = Options::new(settings)?;
        let mut log = L::connect(settings).await?;
        let states = stored.as_ref().map(|stored| stored.tables.clone()).unwrap_or_default();
        let mut tables = Tables::new(options, log.source_fields(), states);
        tables.left.extend(stored.iter().flat_map(|stored| stored.left.clone()));
        let last_cleared = stored.as_ref().and_then(|stored| stored.cleared.as_deref());
        let cleared = settings.optional("warnings.clear").or(last_cleared).map(str::to_owned);
        if cleared.as_deref() != last_cleared {
            tables.states.values_mut().for_each(|state| state.notice = None);
        }
        let lists =
            stored.as_ref().and_then(|it| it.column_lists.clone()).filter(|it| *it != tables.options.column_lists);
        let earlier = lists.map(|lists| Options::with_columns(settings, lists)).transpose()?;
        for (text, name) in tables.names.clone() {
            if let Some(earlier) = &earlier {
                match log.rows().shape(&name).await {
                    Ok(shape) => tables.reconfigured(&name, &shape.fields, earlier),
                    Err(error) if error.is_retriable() => return Err(error),
                    Err(_) => tables.notice(&text, "could not be read when the lists of columns changed"),
                }
            }
            if stored.as_ref().and_then(|it| it.prefix.as_ref()).is_some_and(|it| *it != tables.options.prefix) {
                tables.notice(&text, "has its earlier rows under another topic.prefix");
            }
        }
        tables.skips_snapshots = stored.is_none() && settings.text("snapshot.mode") == "no_data";
        let request = settings.optional(REQUEST).map(str::to_owned);
        let requesting = stored.as_ref().filter(|stored| request.is_some() && stored.request != request);
        let is_lost = requesting.is_some_and(|stored| stored.is_lost);
        if requesting.is_some() {
            let requested = Patterns::of(settings, "snapshot.request.tables")?;
            for name in Vec::from_iter(
                tables.states.keys().filter(|name| is_lost || requested.is_empty_or_matches(name)).cloned(),
            ) {
                tables.start_again(&name, settings.boolean("snapshot.request.truncate"), is_lost);
            }
        }
        let position = stored.as_ref().map(|stored| stored.log.clone()).filter(|_| !is_lost);
        let (sender, reads) = mpsc::channel(1);
        let (health_sender, health) = watch::channel(Health::default());
        let (confirmed, to_confirm) = watch::channel(position.clone());
        let request = request.or_else(|| stored.as_ref()?.request.clone());
        let mut output = Output { reads: sender, health: health_sender, request, cleared, stored };
        let code = async move {
            let Err(error) = run(&mut log, (position, is_lost), &mut tables, &mut output, to_confirm).await;
            if let (Error::Fatal { setting: Some(setting), .. }, Some(stored)) = (&error, output.stored)
                && setting == REQUEST
            {
                output.reads.send((Vec::new(), Stored { is_lost: true, ..stored })).await.ok();
                // The error waits until the worker has taken that.
                output.reads.reserve().await.ok();
            }
            Err(error)
        };
        Ok(Self { code: Box::pin(code), reads, confirmed, health })
    }

    async fn read(&mut self) -> Result<(Vec<Record>, Self::Position)> {
        tokio::select! {
            biased;
            Some(read) = self.reads.recv() => Ok(read),
            Err(error) = &mut self.code => Err(error),
        }
    }

    async fn confirm(&mut self, committed: &Self::Position) -> Result<()> {
        self.confirmed.send_replace(Some(committed.log.clone()));
        Ok(())
    }

    fn health(&self) -> Health {
        self.health.borrow().clone()
    }

    fn table_topics(position: &Self::Position) -> Vec<String> {
        let names = position.tables.keys().filter_map(|text| text.split_once('.'));
        let prefix = position.prefix.as_deref();
        names.filter_map(|(schema, table)| Some(TableName::new(schema, table).topic(prefix?))).collect()
    }

    fn resource(settings: &Settings) -> Option<String> {
        L::resource(settings)
    }

    async fn reset(settings: &Settings) -> Result<()> {
        L::reset(settings).await
    }
}

async fn run<L: Log>(
    log: &mut L,
    (position, is_lost): (Option<L::Position>, bool),
    tables: &mut Tables,
    output: &mut Output<L::Position>,
    confirmed: watch::Receiver<Option<L::Position>>,
) -> Result<Infallible> {
    // Before a slot is created, because decoding fails for changes that are older than the publication.
    log.survey(tables, true).await?;
    let is_new = position.is_none();
    log.start(position, is_lost).await?;
    if is_new {
        output.flush(log.position(), tables).await;
    }
    let mut snapshots = Snapshots::<L>::new();
    let mut survey_at = Instant::now() + SURVEY_INTERVAL;
    let mut report_at = Instant::now() + REPORT_INTERVAL;
    loop {
        let mut wait = if tables.records.is_empty() { REPORT_INTERVAL } else { Duration::ZERO };
        if log.is_between_transactions() {
            if survey_at <= Instant::now() {
                log.survey(tables, true).await?;
                survey_at = Instant::now() + SURVEY_INTERVAL;
            }
            snapshots.advance(log, tables, output).await?;
            wait = wait.min(snapshots.pause());
        }
        let is_idle = !log.next(tables, wait).await?;
        if is_idle && !wait.is_zero() {
            tables.behind_since = None;
        }
        let is_due = report_at <= Instant::now();
        if is_due {
            confirmed.borrow().iter().for_each(|position| log.confirm(position));
            let mut health = tables.health();
            snapshots.add_health(tables, &mut health);
            output.health.send_replace(health);
            report_at = Instant::now() + REPORT_INTERVAL;
        }
        if tables.is_full() || is_due || is_idle && !tables.records.is_empty() {
            output.flush(log.position(), tables).await;
        }
    }
}

impl<P: Clone + PartialEq> Output<P> {
    /// Hands over the records, with the position after them, unless nothing has changed.
    async fn flush(&mut self, log: P, tables: &mut Tables) {
        let snapshot = tables.states.values().any(|state| state.snapshot.is_some() && state.stopped.is_none());
        let stored = Stored {
            log,
            snapshot,
            is_lost: false,
            cleared: self.cleared.clone(),
            request: self.request.clone(),
            prefix: Some(tables.options.prefix.clone()),
            column_lists: Some(tables.options.column_lists.clone()),
            tables: tables.states.clone(),
            left: tables.left.clone(),
        };
        if tables.records.is_empty() && self.stored.as_ref() == Some(&stored) {
            return;
        }
        tables.bytes = 0;
        self.stored = Some(stored.clone());
        let sent = self.reads.send((std::mem::take(&mut tables.records), stored)).await;
        assert!(sent.is_ok(), "the receiver of changes outlives the capture that sends them");
    }

    fn show_progress(&self, progress: String) {
        self.health.send_modify(|health| health.progress = Some(progress));
    }
}
