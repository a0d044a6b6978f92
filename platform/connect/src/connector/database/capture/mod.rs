//! Change capture from either database: one loop that reads the log, surveys the catalog and takes snapshots.
//!
//! Invariant: a read returns the records up to its position, with the state of each table there. The records of one
//! changed row are never split between two reads, so a position can count rows.

mod options;
mod position;
mod samples;
mod snapshot;
mod suspicions;
mod table;
mod tables;

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use futures_util::future::BoxFuture;
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

#[cfg(feature = "mysql")]
pub(super) use self::tables::REPLACED;
use self::{
    options::Patterns,
    position::{Stored, Waiting},
    snapshot::Snapshots,
    suspicions::Suspected,
    tables::State,
};
pub(super) use self::{
    options::{Options, settings},
    position::Place,
    suspicions::{RETYPED, Remedy},
    table::{Change, Origin, SourceFields, Table},
    tables::{Finding, Tables, name_hash},
};
use super::{TableName, rows::Rows};
use crate::{Class, Error, Health, HeldTable, Record, Result, Sample, Settings, Source, Verdict};

/// How often the position moves while no captured table changes.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How often the catalog is asked for what the log does not say.
const SURVEY_INTERVAL: Duration = Duration::from_secs(5);
const REQUEST: &str = "snapshot.request";
const CLEAR: &str = "warnings.clear";

/// The log of one kind of database.
pub(super) trait Log: Send + Sized + 'static {
    const CLASS: Class;
    type Rows: Rows;
    type Position: Place + Serialize + DeserializeOwned + Send + Sync;
    /// A place in the log.
    type Mark: Send + Sync;

    /// Names what keeps the server from being captured. It changes nothing.
    fn connect(settings: &Settings) -> impl Future<Output = Result<Self>> + Send;

    fn source_fields(&self) -> SourceFields;

    fn rows(&mut self) -> &mut Self::Rows;

    /// Connects only for reading tables, as the stream has them.
    fn open_rows(settings: &Settings) -> impl Future<Output = Result<Self::Rows>> + Send;

    /// Tells `tables` which exist, and what has happened to them outside of the log. Only with `prepares` it changes
    /// the server, so that the log has their changes.
    fn survey(&mut self, tables: &mut Tables, prepares: bool) -> impl Future<Output = Result<()>> + Send;

    /// Begins the stream.
    fn start(&mut self, start: Start<Self::Position>) -> impl Future<Output = Result<()>> + Send;

    /// Gives `tables` the next event, if one comes within `wait`. Returns whether one did.
    fn next(&mut self, tables: &mut Tables, wait: Duration) -> impl Future<Output = Result<bool>> + Send;

    fn position(&self) -> Self::Position;

    fn is_between_transactions(&self) -> bool;

    /// See [`Source::confirm`].
    fn confirm(&mut self, _committed: &Confirmation<Self::Position>) {}

    /// Is asked before each event about each table that is ahead, at this place.
    fn meet(&mut self, table: &str, place: &Self::Position) -> Meeting;

    /// The server's time and the end of its log.
    fn snapshot_origin(&mut self) -> impl Future<Output = Result<Origin>> + Send;

    /// The open transactions that may have changed the table while its changes were not logged.
    fn writers(&mut self, _name: &TableName) -> impl Future<Output = Result<Vec<String>>> + Send {
        async { Ok(Vec::new()) }
    }

    /// Waits until queries see every transaction of the stream so far. The log has a commit before they do.
    fn settle(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// The end of the log.
    fn end_of(rows: &mut Self::Rows) -> impl Future<Output = Result<Self::Mark>> + Send;

    fn end(&mut self) -> impl Future<Output = Result<Self::Mark>> + Send {
        Self::end_of(self.rows())
    }

    fn includes(position: &Self::Position, mark: &Self::Mark) -> bool;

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

/// Where a stream begins.
pub(super) enum Start<P> {
    /// The connector has no position.
    First,
    At(P),
    /// At the end of the log. What the server keeps for the earlier position is of no more use.
    AfterLoss,
}

/// The error for a position that the server cannot continue from.
pub(super) fn changes_lost(why: impl std::fmt::Display) -> Error {
    let advice = "To go on with a snapshot of all tables, set this to a new value. With snapshot.request.truncate=true, \
                  copies also lose the rows that are gone";
    Error::setting(REQUEST, format!("changes are missing, because {why}. {advice}"))
}

/// Whether a committed position, as JSON, has all rows and changes of the table up to this mark.
pub(super) fn has_read<L: Log>(position: &[u8], table: &str, mark: &L::Mark) -> Result<bool> {
    let stored: Stored<L::Position> = serde_json::from_slice(position).map_err(Error::fatal)?;
    match stored.tables.get(table) {
        Some(state) if state.stopped.is_none() => Ok(state.snapshot.is_none() && L::includes(&stored.log, mark)),
        _ => Err(Error::retriable("its source does not capture it now")),
    }
}

/// Whether a committed position, as JSON, has the suspicion that a migration has changed the keys of the table.
pub(super) fn doubts_keys<L: Log>(position: &[u8], table: &str) -> bool {
    let Ok(stored) = serde_json::from_slice::<Stored<L::Position>>(position) else { return false };
    stored.tables.get(table).is_some_and(|state| state.suspicions.values().any(Suspected::is_about_keys))
}

/// How the stream relates to the place of a table that is ahead.
pub(super) enum Meeting {
    NotYet,
    /// The table needs the next change of the stream, and no earlier one.
    Now,
    /// The stream has had changes that the table lacks, because another server has them in another order.
    #[cfg_attr(not(feature = "mysql"), expect(dead_code))]
    Missed,
}

/// A committed position, for the server.
#[derive(Clone)]
pub(super) struct Confirmation<P> {
    #[cfg_attr(not(feature = "postgres"), expect(dead_code))]
    pub(super) position: P,
    /// A table is held, and needs the log from before the position.
    #[cfg_attr(not(feature = "postgres"), expect(dead_code))]
    pub(super) keeps_log: bool,
}

impl<P: Clone> From<&Stored<P>> for Confirmation<P> {
    fn from(stored: &Stored<P>) -> Self {
        Self { position: stored.log.clone(), keeps_log: stored.waiting.values().any(|it| it.held.is_some()) }
    }
}

/// What the worker has told the loop.
struct Inbox<P> {
    confirmation: Option<Confirmation<P>>,
    /// By topic and id, since the loop has last looked.
    verdicts: BTreeMap<String, BTreeMap<u64, Verdict>>,
}

/// Makes straight-line code cancel safe: the code runs only inside of `read`, and keeps its place between calls.
pub(super) struct Capture<L: Log> {
    code: BoxFuture<'static, Result<Infallible>>,
    reads: mpsc::Receiver<(Vec<Record>, Stored<L::Position>)>,
    inbox: watch::Sender<Inbox<L::Position>>,
    health: watch::Receiver<Health>,
}

/// Hands records and positions to the worker.
struct Output<P> {
    reads: mpsc::Sender<(Vec<Record>, Stored<P>)>,
    health: watch::Sender<Health>,
    request: Option<String>,
    cleared: Option<String>,
    inbox: watch::Sender<Inbox<P>>,
    waiting: BTreeMap<String, Waiting<P>>,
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
        tables.skips_snapshots = !tables.options.has_first_snapshots;
        // The samples name the tables that only a new connector must be able to capture.
        tables.is_first_survey = false;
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
        let mut waiting = stored.as_ref().map(|stored| stored.waiting.clone()).unwrap_or_default();
        waiting.retain(|table, _| tables.states.contains_key(table));
        let start = if let Some(stored) = &stored {
            follow_settings(settings, stored, log.rows(), &mut tables).await?;
            follow_request(settings, stored, &mut tables, &mut waiting)?
        } else {
            tables.skips_snapshots = !tables.options.has_first_snapshots;
            Start::First
        };
        let (sender, reads) = mpsc::channel(1);
        let (health_sender, health) = watch::channel(Health::default());
        let confirmation = stored.as_ref().filter(|_| matches!(start, Start::At(_))).map(Confirmation::from);
        let inbox = watch::Sender::new(Inbox { confirmation, verdicts: BTreeMap::new() });
        let request = settings.optional(REQUEST).map(str::to_owned).or_else(|| stored.as_ref()?.request.clone());
        let cleared = settings.optional(CLEAR).map(str::to_owned).or_else(|| stored.as_ref()?.cleared.clone());
        let mut output =
            Output { reads: sender, health: health_sender, inbox: inbox.clone(), request, cleared, waiting, stored };
        let code = async move {
            let Err(error) = run(&mut log, start, &mut tables, &mut output).await;
            Err(output.fail(error).await)
        };
        Ok(Self { code: Box::pin(code), reads, inbox, health })
    }

    async fn read(&mut self) -> Result<(Vec<Record>, Self::Position)> {
        tokio::select! {
            biased;
            Some(read) = self.reads.recv() => Ok(read),
            Err(error) = &mut self.code => Err(error),
        }
    }

    async fn confirm(&mut self, committed: &Self::Position) -> Result<()> {
        self.inbox.send_modify(|inbox| inbox.confirmation = Some(committed.into()));
        Ok(())
    }

    fn health(&self) -> Health {
        self.health.borrow().clone()
    }

    fn table_topics(position: &Self::Position) -> Vec<String> {
        position.tables.keys().filter_map(|table| position.topic_of(table)).collect()
    }

    async fn samples(settings: &Settings) -> Result<Vec<Sample>> {
        samples::samples::<L>(settings).await
    }

    fn hold(position: &mut Self::Position, topic: &str, reason: &str) -> bool {
        position.set_held(topic, Some(reason))
    }

    fn release(position: &mut Self::Position, topic: &str) {
        position.set_held(topic, None);
    }

    fn held(position: &Self::Position) -> Vec<HeldTable> {
        position.held()
    }

    fn judge(&mut self, topic: &str, id: u64, verdict: Verdict) {
        self.inbox.send_modify(|inbox| _ = inbox.verdicts.entry(topic.to_owned()).or_default().insert(id, verdict));
    }

    fn resource(settings: &Settings) -> Option<String> {
        L::resource(settings)
    }

    async fn reset(settings: &Settings) -> Result<()> {
        L::reset(settings).await
    }
}

/// Takes up the stored state, and notices how the settings have changed since.
async fn follow_settings<P: Sync, R: Rows>(
    settings: &Settings,
    stored: &Stored<P>,
    rows: &mut R,
    tables: &mut Tables,
) -> Result<()> {
    tables.left.extend(stored.left.iter().cloned());
    tables.expected = stored.expected.clone().unwrap_or_default();
    tables.is_first_survey = stored.expected.is_none();
    if settings.optional(CLEAR).is_some_and(|label| Some(label) != stored.cleared.as_deref()) {
        tables.states.values_mut().for_each(State::clear_warnings);
    }
    let lists = stored.column_lists.clone().filter(|lists| *lists != tables.options.column_lists);
    let earlier = lists.map(|lists| Options::with_columns(settings, lists)).transpose()?;
    for (text, name) in tables.names.clone() {
        if let Some(earlier) = &earlier {
            match rows.shape(&name).await {
                Ok(shape) => tables.reconfigured(&name, &shape.fields, earlier),
                Err(error) if error.is_retriable() => return Err(error),
                Err(_) => {
                    tables.suspect(&text, "could not be read when the lists of columns changed", Remedy::Snapshot);
                }
            }
        }
        if stored.prefix.as_ref().is_some_and(|prefix| *prefix != tables.options.prefix) {
            tables.notice(&text, "has its earlier rows under another topic.prefix");
        }
    }
    Ok(())
}

/// Starts the snapshots of a new `snapshot.request`, and returns where the stream begins.
fn follow_request<P: Clone>(
    settings: &Settings,
    stored: &Stored<P>,
    tables: &mut Tables,
    waiting: &mut BTreeMap<String, Waiting<P>>,
) -> Result<Start<P>> {
    if settings.optional(REQUEST).is_none_or(|label| Some(label) == stored.request.as_deref()) {
        return Ok(Start::At(stored.log.clone()));
    }
    let requested = Patterns::of(settings, "snapshot.request.tables")?;
    for name in Vec::from_iter(tables.states.keys().cloned()) {
        // The changes that a held table waits for are given up only if the request names it.
        let is_given_up = requested.matches(&name) && waiting.get(&name).is_some_and(|it| it.held.is_some());
        if stored.is_lost || is_given_up {
            waiting.remove(&name);
            tables.states.entry(name.clone()).and_modify(State::lose_place);
        }
        if stored.is_lost || requested.is_empty_or_matches(&name) {
            tables.start_again(&name, settings.boolean("snapshot.request.truncate"), stored.is_lost);
        }
    }
    Ok(if stored.is_lost { Start::AfterLoss } else { Start::At(stored.log.clone()) })
}

async fn run<L: Log>(
    log: &mut L,
    start: Start<L::Position>,
    tables: &mut Tables,
    output: &mut Output<L::Position>,
) -> Result<Infallible> {
    // Before a slot is created, because decoding fails for changes that are older than the publication.
    log.survey(tables, true).await?;
    tables.is_first_survey = false;
    tables.compare_forms(log.rows()).await?;
    let may_still_be_lost = matches!(start, Start::At(_)) && output.stored.as_ref().is_some_and(|it| it.is_lost);
    log.start(start).await?;
    // A table can only be held at a position that has the effects of the present settings.
    if !may_still_be_lost {
        output.flush(log.position(), tables).await;
    }
    // Whether the server has shown that it still has what was read from it.
    let mut is_established = false;
    let mut snapshots = Snapshots::<L>::new();
    let mut survey_at = Instant::now() + SURVEY_INTERVAL;
    let mut report_at = Instant::now() + REPORT_INTERVAL;
    loop {
        let mut wait = if tables.records.is_empty() { REPORT_INTERVAL } else { Duration::ZERO };
        output.resume_tables(log, tables);
        if log.is_between_transactions() {
            is_established = true;
            if survey_at <= Instant::now() {
                log.survey(tables, true).await?;
                survey_at = Instant::now() + SURVEY_INTERVAL;
            }
            tables.compare_forms(log.rows()).await?;
            snapshots.advance(log, tables, output).await?;
            wait = wait.min(snapshots.pause());
        }
        let is_idle = !log.next(tables, wait).await?;
        if is_idle && !wait.is_zero() {
            tables.behind_since = None;
        }
        let is_due = report_at <= Instant::now();
        if is_due {
            output.inbox.send_modify(|inbox| {
                inbox.confirmation.iter().for_each(|confirmation| log.confirm(confirmation));
                tables.judge(&std::mem::take(&mut inbox.verdicts));
            });
            let mut health = tables.health();
            health.lag = health.lag.filter(|_| is_established);
            snapshots.add_health(tables, &mut health);
            if output.waiting.values().any(|it| it.held.is_none()) {
                health.progress = Some("a table that was held catches up, and the others wait for that".to_owned());
            }
            output.health.send_replace(health);
            report_at = Instant::now() + REPORT_INTERVAL;
        }
        if tables.is_full() || is_due || is_idle && !tables.records.is_empty() {
            output.flush(log.position(), tables).await;
        }
    }
}

impl<P: Place> Output<P> {
    /// Lets the tables that were ahead follow the stream again, once it has come to their places.
    fn resume_tables<L: Log<Position = P>>(&mut self, log: &mut L, tables: &mut Tables) {
        self.waiting.retain(|table, waiting| {
            let meeting = if waiting.held.is_some() { Meeting::NotYet } else { log.meet(table, &waiting.at) };
            let change = match meeting {
                Meeting::NotYet => return true,
                Meeting::Now => State::resume,
                Meeting::Missed => State::lose_place,
            };
            tables.states.entry(table.clone()).and_modify(change);
            false
        });
    }

    /// If the error is [`changes_lost`], stores that first. Returns the error for the worker.
    async fn fail(self, error: Error) -> Error {
        let is_loss = matches!(&error, Error::Fatal { setting: Some(setting), .. } if setting == REQUEST);
        let Some(mut stored) = self.stored.filter(|_| is_loss) else { return error };
        let others_go_on = stored.give_up_released();
        stored.is_lost = !others_go_on;
        self.reads.send((Vec::new(), stored)).await.ok();
        // The error waits until the worker has taken that.
        self.reads.reserve().await.ok();
        if others_go_on {
            Error::retriable("the log no longer has the changes of a table that was held")
        } else {
            error
        }
    }

    /// Hands over the records, with the position after them, unless nothing has changed.
    async fn flush(&mut self, log: P, tables: &mut Tables) {
        let mut added = std::mem::take(&mut tables.added);
        // A table can only be held at a position that has it. The worker commits a read without records at once.
        if let Some(stored) = self.stored.as_mut().filter(|_| !added.is_empty() && !tables.records.is_empty()) {
            stored.left.retain(|table| !added.contains_key(table));
            stored.tables.append(&mut added);
            stored.snapshot = true;
            self.reads.send((Vec::new(), stored.clone())).await.ok();
        }
        let snapshot = tables.states.values().any(|state| state.snapshot.is_some() && state.is_live());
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
            expected: Some(tables.expected.clone()),
            waiting: self.waiting.clone(),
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
