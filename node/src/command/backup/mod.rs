//! `kauri backup` and `kauri restore`: backups in a directory or a bucket.

#[cfg(feature = "cloud")]
mod bucket;
mod create;
mod directory;
mod restore;

use std::{cell::RefCell, path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use futures_util::{FutureExt, future::LocalBoxFuture};
use kauri_client::sans_io::{Monotonic, Now};
use kauri_mirror::backup::{Catalog, Clock, Damage, Defect, Error, Event, Repository, Run, Store};
use serde_json::{Value, json};
use tokio::time::Instant;

use self::directory::Directory;
pub(super) use self::restore::Restore;
use super::{
    cluster::block_on,
    failure::Failure,
    moves::{count, note, size},
    progress::ProgressLine,
    say,
    table::table,
    time,
};

/// How many backups `list` describes by default. Each is a read of a catalog.
const LISTED: usize = 20;
const CLOUD_SCHEMES: [&str; 3] = ["s3", "gs", "az"];

/// Copies topics, group offsets, ACLs and users into a directory or a bucket; `kauri restore` reads them back
#[derive(Debug, Args)]
#[command(after_help = "A location is a directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX. \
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

/// Why a location cannot be used. It never quotes a URL, which may contain a secret.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LocationError {
    #[error(
        "the location must be a directory, or a URL that begins with s3://, gs:// or az://; write ./NAME for a directory with a colon"
    )]
    Scheme,
    #[error("a URL names only a bucket and a prefix; credentials and endpoints come from the provider's variables")]
    Malformed,
    #[cfg(not(feature = "cloud"))]
    #[error(
        "this build of kauri has no cloud stores; use a released binary, or build it with \
         `cargo build --release -p kauri --features cloud`"
    )]
    NoCloud,
    #[cfg(feature = "cloud")]
    #[error("the store's variables are not valid: {0}")]
    Variables(String),
}

/// The clocks of this machine.
struct SystemClock(Instant);

/// An opened location.
struct Location {
    store: Box<dyn Store>,
    clock: SystemClock,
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
    /// `directory` opens the location if it is no URL.
    fn open(&self, directory: fn(PathBuf) -> Result<Directory, Failure>) -> Result<Location, Failure> {
        let store: Box<dyn Store> = match self.location.split_once("://") {
            // Such as `s3:/backups`, which would silently be a local directory.
            None if self.location.split('/').next().is_some_and(|first| first.contains(':')) => {
                return Err(LocationError::Scheme.into());
            }
            None => Box::new(directory(self.location.clone().into())?),
            Some((scheme, _)) if !CLOUD_SCHEMES.contains(&scheme) => return Err(LocationError::Scheme.into()),
            Some((_, rest)) if !begins_with_bucket(rest) || rest.contains(['@', '?', '#']) => {
                return Err(LocationError::Malformed.into());
            }
            #[cfg(feature = "cloud")]
            Some((scheme, rest)) => Box::new(bucket::Bucket::open(scheme, rest)?),
            #[cfg(not(feature = "cloud"))]
            Some(_) => return Err(LocationError::NoCloud.into()),
        };
        Ok(Location { store, clock: SystemClock(Instant::now()) })
    }

    /// Prints a result in the form that was asked for.
    fn say(&self, json: &Value, text: &str) -> Result<(), Failure> {
        if self.json { say(&format!("{json}\n")) } else { say(text) }
    }
}

impl Location {
    fn repository(&self, timeout: Duration) -> Repository<'_> {
        Repository::new(&*self.store, &self.clock, timeout)
    }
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
        let location = common.open(Directory::open)?;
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
        let location = common.open(Directory::open)?;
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
        if damage.is_empty() { Ok(()) } else { Err(Failure::BackupDamaged(damage.len())) }
    }
}

impl Unlock {
    async fn run(self) -> Result<(), Failure> {
        let Offline { common, timeout } = self.offline;
        let location = common.open(Directory::open)?;
        let (repository, mut unlocked) = (location.repository(timeout), Vec::new());
        for run in repository.announced().await? {
            repository.unlock(run).await?;
            note(&format!("unlocked run {run}, begun at {}", time::date(run.started_ms)));
            unlocked.push(run.to_string());
        }
        common.say(&json!({ "unlocked": unlocked }), &format!("unlocked: {}\n", count(unlocked.len(), "run")))
    }
}

fn begins_with_bucket(path: &str) -> bool {
    let bucket = path.split('/').next().unwrap_or_default();
    !bucket.is_empty() && bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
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
