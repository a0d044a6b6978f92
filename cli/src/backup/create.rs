//! `kauri backup create`: one backup, or one at each interval.

use std::{num::NonZeroU64, time::Duration};

use clap::Args;
use kauri::os;
use kauri_mirror::{
    Pattern, Source, SourceOptions,
    backup::{CreateOptions, Created, Defect, Error},
};
use tokio::time::{Instant, sleep_until};

use super::{CommonFlags, describe, progress};
use crate::{
    cluster::Cluster,
    failure::Failure,
    mirror::rate,
    moves::{count, note, size},
    registry,
    running::Signals,
    time,
};

/// A wrong address or login is reported after this time, however long a run may wait later.
const FIRST_CONTACT: Duration = Duration::from_secs(20);

/// Makes a backup. It uploads only what the last one lacks
#[derive(Debug, Args)]
#[command(
    after_help = "A backup of Kauri is one moment of the whole cluster. Producers wait for one round trip, and the login \
                  needs Alter on the cluster. A run that fails or is killed leaves no backup, and the next one goes on \
                  from there.\n\n\
                  Examples:\n  kauri backup create /mnt/backups/prod\n  \
                  kauri backup create s3://backups/prod --every 5m --keep 7d\n  \
                  kauri backup create s3://backups/orders --topics 'orders.*' --no-acls",
    mut_arg("timeout", |timeout| timeout.default_value("2m"))
)]
pub(super) struct Create {
    /// Keep running, and begin a backup at this interval, such as 5m
    #[arg(long, value_name = "DURATION", value_parser = time::with_unit)]
    every: Option<Duration>,
    /// Delete backups that are older than this, such as 7d, but never the newest [default: keep all]
    #[arg(long, value_name = "DURATION", value_parser = time::with_unit)]
    keep: Option<Duration>,
    /// Only topics whose whole name matches [default: all but internal ones]
    #[arg(long, value_name = "REGEX")]
    topics: Option<Pattern>,
    /// Leave out ACLs, quotas and users
    #[arg(long)]
    no_acls: bool,
    /// Upload everything again, as is needed after `verify` has found damage. If it is killed, go on without this flag
    #[arg(long, conflicts_with = "every")]
    full: bool,
    /// Read at most this much from the cluster, such as 50MB
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    bytes_per_second: Option<NonZeroU64>,
    /// Take no consistent cut, as with Apache Kafka. Applications may then repeat or skip records after a restore
    #[arg(long)]
    no_cut: bool,
    /// Without a cut, go on with compacted partitions that may have missed tombstones, so deleted keys may come back
    #[arg(long)]
    allow_stale: bool,
    #[command(flatten)]
    common: CommonFlags,
    #[command(flatten)]
    cluster: Cluster,
}

impl Create {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let location = self.common.create()?;
        let repository = location.repository(self.cluster.timeout());
        self.cluster.within(FIRST_CONTACT).admin()?.describe_cluster().await.map_err(Failure::Cluster)?;
        let client = self.cluster.builder()?.client_id("kauri-backup").connect_lazy()?;
        let limits = SourceOptions { bytes_per_second: self.bytes_per_second, allows_stale: self.allow_stale };
        let source = Source::new(&client, limits);
        let options = CreateOptions {
            topics: self.topics.clone().unwrap_or_default(),
            skips_security: self.no_acls,
            skips_cut: self.no_cut,
            is_full: self.full,
            keep: self.keep,
            ..CreateOptions::default()
        };
        registry::warn_unless_copied(&client.admin(), &options.topics).await;
        let mut signals = Signals::new().map_err(Failure::System)?;
        loop {
            let (began, id) = (Instant::now(), u64::from_be_bytes(os::random().map_err(Failure::System)?));
            let result = repository
                .create(&source, id, &options, Box::pin(signals.next()), &progress("copied", "partition"))
                .await;
            let Some(every) = self.every else { return self.report(&result?) };
            match result {
                // A closed standard output must not end the backups.
                Ok(created) => drop(self.report(&created)),
                Err(Error::Interrupted) => return Ok(()),
                Err(
                    error @ (Error::OtherCluster { .. } | Error::Unreadable { defect: Defect::OtherVersion(_), .. }),
                ) => {
                    return Err(error.into());
                }
                Err(error) => note(&format!("warning: this run has failed, and the next one tries again: {error}")),
            }
            tokio::select! {
                biased;
                () = signals.next() => return Ok(()),
                () = sleep_until(began + every) => {}
            }
        }
    }

    fn report(&self, Created { backup, catalog, uploaded_bytes, expired }: &Created) -> Result<(), Failure> {
        let mut json = describe(*backup, catalog);
        json["uploaded_bytes"] = (*uploaded_bytes).into();
        json["deleted_backups"] = expired.backups.into();
        json["deleted_objects"] = expired.objects.into();
        let (topics, groups) = (count(catalog.topics.len(), "topic"), count(catalog.group_names().len(), "group"));
        let (began, bytes, uploaded) = (time::date(backup.started_ms), size(catalog.bytes()), size(*uploaded_bytes));
        let mut text = format!("backup {began}: {topics}, {groups}, {bytes}; uploaded {uploaded}");
        if expired.backups + expired.objects > 0 {
            text += &format!("; deleted {} and {}", count(expired.backups, "backup"), count(expired.objects, "object"));
        }
        self.common.say(&json, &format!("{text}\n"))
    }
}
