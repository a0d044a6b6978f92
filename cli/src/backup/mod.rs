//! `kauri backup` and `kauri restore`: backups in a directory or a bucket.

mod create;
mod restore;
mod tier;

use std::{cell::RefCell, time::Duration};

use bytes::Bytes;
use clap::{Args, Subcommand};
use futures_util::{FutureExt, TryFutureExt, future::LocalBoxFuture};
use kauri::store::Store;
use kauri_client::sans_io::{Monotonic, Now};
use kauri_core::io::{StoreAction, StoreError};
use kauri_mirror::backup::{self, Catalog, Clock, Damage, Defect, Error, Event, Repository, Run};
use serde_json::{Value, json};
use tokio::time::Instant;

pub(super) use self::{
    restore::Restore,
    tier::{Tails, tiers_in},
};
use super::{
    cluster::block_on,
    failure::{CommandError, ExitStatus, Failure},
    moves::{count, note, size},
    progress::ProgressLine,
    say,
    table::table,
    time,
};

/// How many backups `list` describes by default. Each is a read of a catalog.
const LISTED: usize = 20;

/// Copies topics, group offsets, ACLs and users into a directory or a bucket; `kauri restore` reads them back
#[derive(Debug, Args)]
#[command(after_help = "A location is a directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX. \
                        gs:// and az:// were never run. \
                        Credentials come from the provider's variables or from the machine's role.\n\n\
                        Examples:\n  \
                        kauri backup create /mnt/backups/prod\n  \
                        kauri backup create s3://backups/prod --every 5m --keep 7d\n  \
                        kauri backup list s3://backups/prod\n  \
                        kauri backup verify s3://backups/prod")]
pub(super) struct BackupCommand {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Create(Box<create::Create>),
    List(List),
    Verify(Verify),
    Unlock(Unlock),
}

// The flags that all commands have.
#[derive(Debug, Args)]
struct CommonFlags {
    /// A directory, or a URL that begins with s3://, gs:// or az://
    location: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

// The flags of the commands that need no cluster.
#[derive(Debug, Args)]
struct Offline {
    #[command(flatten)]
    common: CommonFlags,
    /// How long to repeat a failing request, such as 500ms or 2m
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = time::seconds)]
    timeout: Duration,
}

/// Shows the backups in a location, and the runs that are under way or were killed
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kauri backup list /mnt/backups/prod\n  kauri backup list s3://backups/prod --all --json"
)]
struct List {
    /// Show all backups, not only the newest 20
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    offline: Offline,
}

/// Reads every object that the backups need, and checks it
#[derive(Debug, Args)]
#[command(after_help = "Exits with 1 if an object is damaged or missing, or if there is no backup.\n\n\
                        Examples:\n  kauri backup verify s3://backups/prod\n  \
                        kauri backup verify s3://backups/prod --backup now     only the newest")]
struct Verify {
    /// Only the newest backup that began by this time, such as 2026-01-31T09:00:00Z or 2h [default: all]
    #[arg(long, value_name = "TIME", value_parser = time::instant)]
    backup: Option<i64>,
    #[command(flatten)]
    offline: Offline,
}

/// Removes the announcements of runs that were killed, so that old backups can be deleted again
#[derive(Debug, Args)]
#[command(
    after_help = "New backups never wait for this, and after a day it happens by itself. A run that is still alive \
                        fails, and makes no backup.\n\n\
                        Examples:\n  kauri backup unlock s3://backups/prod"
)]
struct Unlock {
    #[command(flatten)]
    offline: Offline,
}

/// The clocks of this machine.
struct SystemClock(Instant);

/// An opened location.
struct Location {
    store: Store,
    clock: SystemClock,
}

/// Why `kauri backup verify` fails.
#[derive(Debug, thiserror::Error)]
enum BackupError {
    #[error("objects that cannot be used: {0}; if the newest backup needs one, run `kauri backup create --full`")]
    BackupDamaged(usize),
}

impl CommandError for BackupError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Failed
    }
}

impl CommandError for Error {
    fn exit_status(&self) -> ExitStatus {
        if matches!(self, Self::OtherCluster { .. }) { ExitStatus::Refused } else { ExitStatus::Failed }
    }
}

impl BackupCommand {
    pub(super) fn run(self) -> Result<(), Failure> {
        block_on(async {
            match self.action {
                Action::Create(create) => create.run().await,
                Action::List(list) => list.run().await,
                Action::Verify(verify) => verify.run().await,
                Action::Unlock(unlock) => unlock.run().await,
            }
        })
    }
}

impl CommonFlags {
    /// Fails if the location is a directory that does not exist.
    fn open(&self) -> Result<Location, Failure> {
        let store = Store::open(&self.location)?;
        if let Some(Err(error)) = store.path().map(std::fs::read_dir) {
            return Err(Failure::File { path: self.location.clone().into(), error });
        }
        Ok(Location { store, clock: SystemClock(Instant::now()) })
    }

    fn create(&self) -> Result<Location, Failure> {
        let created = Store::open(&self.location)?.create();
        created.map_err(|error| Failure::Write { path: self.location.clone().into(), error })?;
        self.open()
    }

    /// Prints a result in the form that was asked for.
    fn say(&self, json: &Value, text: &str) -> Result<(), Failure> {
        if self.json { say(&format!("{json}\n")) } else { say(text) }
    }
}

impl Location {
    fn repository(&self, timeout: Duration) -> Repository<'_> {
        Repository::new(self, &self.clock, timeout)
    }
}

impl backup::Store for Location {
    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> LocalBoxFuture<'a, Result<(), backup::StoreError>> {
        let action = StoreAction::Put { name: name.to_owned(), slices: vec![bytes] };
        self.store.perform(action).map_ok(drop).map_err(store_error).boxed_local()
    }

    fn get<'a>(&'a self, name: &'a str) -> LocalBoxFuture<'a, Result<Option<Bytes>, backup::StoreError>> {
        self.store.get(name, Store::WHOLE).map_err(store_error).boxed_local()
    }

    fn list<'a>(&'a self, directory: &'a str) -> LocalBoxFuture<'a, Result<Vec<String>, backup::StoreError>> {
        let names = self.store.list(directory).map_ok(|all| all.objects.into_iter().map(|(name, _)| name).collect());
        names.map_err(store_error).boxed_local()
    }

    fn delete<'a>(&'a self, name: &'a str) -> LocalBoxFuture<'a, Result<(), backup::StoreError>> {
        self.store
            .perform(StoreAction::Delete { name: name.to_owned() })
            .map_ok(drop)
            .map_err(store_error)
            .boxed_local()
    }
}

fn store_error(error: StoreError) -> backup::StoreError {
    backup::StoreError { message: error.to_string(), is_retriable: matches!(error, StoreError::Unavailable(_)) }
}

impl Clock for SystemClock {
    fn now(&self) -> Now {
        Now { monotonic: Monotonic(0) + self.0.elapsed(), wall_ms: jiff::Timestamp::now().as_millisecond() }
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        tokio::time::sleep(duration).boxed_local()
    }
}

impl List {
    async fn run(self) -> Result<(), Failure> {
        let Offline { common, timeout } = self.offline;
        let location = common.open()?;
        let repository = location.repository(timeout);
        let backups = repository.backups().await?;
        let (older, listed) = backups.split_at(if self.all { 0 } else { backups.len().saturating_sub(LISTED) });
        let (mut rows, mut described) = (Vec::new(), Vec::new());
        for &backup in listed {
            let began = time::date(backup.started_ms);
            match repository.backup(backup).await {
                Ok(it) => {
                    let [topics, partitions, groups] =
                        [it.topics.len(), it.partitions(), it.groups.len()].map(|number| number.to_string());
                    rows.push([began, topics, partitions, groups, size(it.bytes()), it.pattern.to_string()]);
                    described.push(describe(backup, &it));
                }
                Err(Error::Unreadable { defect: Defect::Missing, .. }) => {}
                Err(error @ Error::Unreadable { .. }) => {
                    rows.push([began, "-".into(), "-".into(), "-".into(), "-".into(), error.to_string()]);
                    described.push(json!({ "started_ms": backup.started_ms, "error": error.to_string() }));
                }
                Err(error) => return Err(error.into()),
            }
        }
        let announced = repository.announced().await?;
        let mut text = table(["BACKUP", "TOPICS", "PARTITIONS", "GROUPS", "SIZE", "SELECTION"], rows.into_iter());
        if !older.is_empty() {
            text += &format!("and {}; --all shows them\n", count(older.len(), "older backup"));
        }
        for run in &announced {
            text += &format!("run {run}, begun at {}, is under way or was killed\n", time::date(run.started_ms));
        }
        let announced: Vec<_> = announced.iter().map(Run::to_string).collect();
        common.say(&json!({ "backups": described, "older_backups": older.len(), "announced": announced }), &text)
    }
}

impl Verify {
    async fn run(self) -> Result<(), Failure> {
        let Offline { common, timeout } = self.offline;
        let location = common.open()?;
        let repository = location.repository(timeout);
        let mut backups = repository.backups().await?;
        if let Some(at_ms) = self.backup {
            backups = backups.into_iter().rfind(|backup| backup.started_ms <= at_ms).into_iter().collect();
        }
        let newest = backups.last().copied();
        let verified = repository.verify(backups, &progress("read", "object")).await?;
        if verified.backups == 0 {
            return Err(Error::NoBackup.into());
        }
        let (mut text, mut damage) = (String::new(), Vec::new());
        for Damage { name, defect, content, backups: (oldest, newest) } in &verified.damage {
            let (from, to) = (time::date(oldest.started_ms), time::date(newest.started_ms));
            let backups = if oldest == newest { format!("backup {from}") } else { format!("backups {from} to {to}") };
            text += &format!("{name} {defect} ({content}; {backups})\n");
            damage.push(json!({
                "name": name, "flaw": defect.to_string(), "content": content,
                "oldest_backup_ms": oldest.started_ms, "newest_backup_ms": newest.started_ms,
            }));
        }
        if damage.is_empty() {
            let (backups, objects) = (count(verified.backups, "backup"), count(verified.objects, "object"));
            text = format!("sound: {backups}, {objects}, {}\n", size(verified.bytes));
        } else if verified.damage.iter().all(|it| Some(it.backups.1) != newest) {
            text += "the newest backup is sound\n";
        }
        let json = json!({
            "backups": verified.backups, "objects": verified.objects, "bytes": verified.bytes, "damage": damage,
        });
        common.say(&json, &text)?;
        if damage.is_empty() { Ok(()) } else { Err(BackupError::BackupDamaged(damage.len()).into()) }
    }
}

impl Unlock {
    async fn run(self) -> Result<(), Failure> {
        let Offline { common, timeout } = self.offline;
        let location = common.open()?;
        let (repository, mut unlocked) = (location.repository(timeout), Vec::new());
        for run in repository.announced().await? {
            repository.unlock(run).await?;
            note(&format!("unlocked run {run}, begun at {}", time::date(run.started_ms)));
            unlocked.push(run.to_string());
        }
        common.say(&json!({ "unlocked": unlocked }), &format!("unlocked: {}\n", count(unlocked.len(), "run")))
    }
}

fn describe(backup: Run, catalog: &Catalog) -> Value {
    let topics = catalog.topics.iter().map(|copy| {
        let ends: Vec<i64> = copy.partitions.iter().map(|partition| partition.position.end).collect();
        json!({ "name": copy.topic.name.as_str(), "bytes": copy.bytes(), "ends": ends })
    });
    json!({
        "started_ms": backup.started_ms, "finished_ms": catalog.written_ms, "cluster_id": catalog.cluster_id.as_str(),
        "selection": catalog.pattern.as_str(), "topics": topics.collect::<Value>(), "groups": catalog.group_names().len(),
        "bytes": catalog.bytes(), "has_acls": catalog.security.is_some(),
        "limits": catalog.limits.iter().map(|limit| limit.as_str()).collect::<Value>(),
    })
}

/// Shows warnings and a progress line on standard error. The line is erased when the result is dropped.
fn progress(verb: &'static str, unit: &'static str) -> impl Fn(Event<'_>) {
    let (line, began) = (RefCell::new(ProgressLine::new()), Instant::now());
    move |event| match event {
        Event::Warning(warning) => line.borrow().note(&format!("warning: {warning}")),
        // Short work needs no line.
        Event::Progress { .. } if began.elapsed() < Duration::from_secs(1) => {}
        Event::Progress { bytes, done, all } => {
            let rate = size((bytes as f64 / began.elapsed().as_secs_f64()) as u64);
            line.borrow_mut().show(&format!("{verb} {}, {rate}/s, {done} of {}", size(bytes), count(all, unit)));
        }
    }
}
