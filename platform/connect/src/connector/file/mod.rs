//! `file-source`: the lines of log files, through rotations and restarts.
//!
//! This module polls, and [`Files`] reads. Invariant: a read that the worker cancels goes on in its thread, and the
//! next call returns its result.

mod files;
#[cfg(test)]
mod tests;

use std::time::Duration;

use tokio::{
    task::{JoinHandle, spawn_blocking},
    time::{Instant, sleep_until},
};

use self::files::{Files, Position};
use crate::{Class, Error, Health, Record, Result, Setting, Settings, Source};

pub(super) struct FileSource {
    /// `None` while `reading` has them.
    files: Option<Files>,
    reading: Option<JoinHandle<(Files, Vec<Record>)>>,
    /// The position that was last returned.
    position: Position,
    interval: Duration,
    scan_at: Instant,
    is_idle: bool,
    health: Health,
}

impl Source for FileSource {
    const CLASS: Class = Class {
        name: "file-source",
        description: "Writes each line of some files once, with the log's path as the key. A file is known by its inode \
            and its first bytes. A renamed file is read to its end, and a truncated one from its start. A last line \
            without a newline waits.",
        settings: &[
            Setting::list("paths", "Absolute glob patterns below an `--allow-path`, such as `/var/log/shop/*.log*`.")
                .required(),
            Setting::list("exclude", "Glob patterns of paths to leave out.").default("*.gz,*.bz2,*.xz,*.zst,*.zip"),
            Setting::text("topic", "The topic to write.").required(),
            Setting::choice(
                "format",
                &["raw", "struct"],
                "`raw` is the line's bytes. `struct` has the fields `file` and `message`, and replaces malformed UTF-8.",
            )
            .default("raw"),
            Setting::integer("line.bytes.max", 16, 4 << 20, "A longer line is split into records.").default("131072"),
            Setting::integer("poll.interval.ms", 10, 60_000, "How often it looks for files and lines.").default("250"),
        ],
        defaults: &[("key.converter", "string"), ("value.converter", "string")],
    };

    type Position = Position;

    async fn check(settings: &Settings) -> Result<()> {
        Files::new(settings, Position::default()).map(drop)
    }

    async fn open(settings: &Settings, position: Option<Position>) -> Result<Self> {
        let position = position.unwrap_or_default();
        let files = Some(Files::new(settings, position.clone())?);
        let interval = Duration::from_millis(settings.integer("poll.interval.ms"));
        Ok(Self {
            files,
            reading: None,
            position,
            interval,
            scan_at: Instant::now(),
            is_idle: false,
            health: Health::default(),
        })
    }

    async fn read(&mut self) -> Result<(Vec<Record>, Position)> {
        loop {
            if self.is_idle && self.reading.is_none() {
                sleep_until(self.scan_at).await;
            }
            let reading = self.reading.get_or_insert_with(|| {
                let mut files = self.files.take().expect("an idle source has its files");
                let now = Instant::now();
                let scans = now >= self.scan_at;
                if scans {
                    self.scan_at = now + self.interval;
                }
                spawn_blocking(move || {
                    if scans {
                        files.scan(now);
                    }
                    let records = files.read(now);
                    (files, records)
                })
            });
            let (files, records) = reading.await.map_err(Error::fatal)?;
            let position = files.position();
            self.health = files.health();
            self.files = Some(files);
            self.reading = None;
            self.is_idle = records.is_empty() && position == self.position;
            if !self.is_idle {
                self.position = position.clone();
                return Ok((records, position));
            }
        }
    }

    fn health(&self) -> Health {
        self.health.clone()
    }
}
