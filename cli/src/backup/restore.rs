//! `kauri restore`: shows the plan of a restore, and carries it out.

use clap::{Args, CommandFactory, error::ErrorKind};
use kauri_mirror::{
    Destination,
    backup::{Plan, RestoreOptions, Selection, Stage},
};
use serde_json::{Value, json};

use super::{CommonFlags, progress, tier::TierRestore};
use crate::{
    CommandLine,
    cluster::{Cluster, block_on},
    failure::Failure,
    moves::{count, note, size},
    registry,
    table::table,
    time,
};

/// Restores a backup, or the topics of tiered storage, into a running cluster of any size. Records keep their offsets
#[derive(Debug, Args)]
#[command(
    after_help = "It only reads the location, and never changes a topic that exists. A topic takes writes once all of \
                        it is restored. After a failure or a kill, the same command goes on from there.\n\n\
                        Examples:\n  kauri restore s3://backups/prod --dry-run\n  \
                        kauri restore s3://backups/prod\n  \
                        kauri restore s3://backups/prod --topic orders --backup 2026-01-31T09:00:00Z\n  \
                        kauri restore /mnt/backups/prod --topic orders --as orders-drill     beside production\n  \
                        kauri restore s3://bucket/tier --tier     the tiered topics of a lost cluster\n  \
                        kauri restore s3://bucket/tier --tier --topic events --as events-restored"
)]
pub(crate) struct Restore {
    /// Take the newest backup that began by this time, such as 2026-01-31T09:00:00Z or 2h [default: that of a restore
    /// that has begun, or else the newest]
    #[arg(long, value_name = "TIME", value_parser = time::instant)]
    backup: Option<i64>,
    /// The location is the `remote_storage` of a cluster: restore the records that its tiered topics have uploaded
    #[arg(long, conflicts_with_all = ["backup", "no_acls", "no_groups"])]
    tier: bool,
    /// With --tier: leave out the records of missing and damaged objects, instead of stopping before them
    #[arg(long, requires = "tier")]
    skip_lost: bool,
    /// Only this topic and the offsets of groups in it, from the newest backup that has it. May be repeated
    #[arg(long, value_name = "NAME")]
    topic: Vec<String>,
    /// Give the topic this name, and change no group
    #[arg(long = "as", value_name = "NAME", requires = "topic")]
    name: Option<String>,
    /// Leave out ACLs, quotas and users
    #[arg(long)]
    no_acls: bool,
    /// Leave out the offsets of groups
    #[arg(long)]
    no_groups: bool,
    /// Set retention.ms and retention.bytes of the restored topics to -1, so that their old records stay
    #[arg(long)]
    no_retention: bool,
    /// Change nothing: check for conflicts, and show what would be restored
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    common: CommonFlags,
    #[command(flatten)]
    cluster: Cluster,
}

impl Restore {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let selection = match (&self.topic[..], &self.name) {
            ([], _) => Selection::All,
            (topics, None) => Selection::Topics(topics.iter().map(Into::into).collect()),
            ([topic], Some(name)) => Selection::Renamed { topic: topic.into(), name: name.into() },
            (_, Some(_)) => CommandLine::command().error(ErrorKind::ArgumentConflict, "--as needs one --topic").exit(),
        };
        let options = RestoreOptions {
            at_ms: self.backup,
            selection,
            skips_security: self.no_acls,
            skips_groups: self.no_groups,
            disables_retention: self.no_retention,
            prefix: String::new(),
        };
        block_on(async {
            let location = self.common.open()?;
            let repository = location.repository(self.cluster.timeout());
            let destination = Destination::new(&self.cluster.builder()?.client_id("kauri-restore").connect_lazy()?);
            if self.tier {
                let restore = TierRestore {
                    common: &self.common,
                    store: &location.store,
                    timeout: self.cluster.timeout(),
                    destination: &destination,
                    options: &options,
                    skips_lost: self.skip_lost,
                    is_dry_run: self.dry_run,
                };
                return restore.run().await;
            }
            let mut plan = repository.plan(&destination, &options).await?;
            plan.warnings.extend(
                plan.left_out.iter().find(|name| **name == kauri_registry::TOPIC).map(|_| registry::left_out()),
            );
            plan.warnings.iter().for_each(|warning| note(&format!("warning: {warning}")));
            let summary = summary(&plan);
            let text = if self.dry_run {
                let rows = plan.topics.iter().map(|it| {
                    let (partitions, state) = (it.copy.partitions.len().to_string(), stage(it.stage).to_owned());
                    [it.name.to_string(), partitions, size(it.copy.bytes()), state]
                });
                format!("{}would restore {summary}\n", table(["TOPIC", "PARTITIONS", "SIZE", "HERE"], rows))
            } else {
                note(&format!("restoring {summary}"));
                repository.restore(&destination, &plan, &progress("restored", "partition")).await?;
                format!("restored {summary}\n")
            };
            self.common.say(&describe(&plan, self.dry_run), &text)
        })
    }
}

fn summary(plan: &Plan) -> String {
    let open = || plan.topics.iter().filter(|topic| topic.stage != Stage::Promoted);
    let bytes = size(open().map(|topic| topic.copy.bytes()).fold(0, u64::saturating_add));
    let (topics, groups) = (count(open().count(), "topic"), count(plan.group_names().len(), "group"));
    let security = plan
        .security
        .as_ref()
        .map_or_else(String::new, |it| format!(", {}, {}", count(it.acls.len(), "ACL"), count(it.users.len(), "user")));
    format!("from backup {}: {topics} with {bytes}, {groups}{security}", time::date(plan.backup.started_ms))
}

fn describe(plan: &Plan, is_dry_run: bool) -> Value {
    let topics = plan.topics.iter().map(|it| {
        let (partitions, bytes) = (it.copy.partitions.len(), it.copy.bytes());
        json!({ "name": it.name.as_str(), "partitions": partitions, "bytes": bytes, "before": stage(it.stage) })
    });
    let groups: Vec<&str> = plan.group_names().into_iter().map(|group| group.as_str()).collect();
    json!({
        "backup_ms": plan.backup.started_ms, "dry_run": is_dry_run, "topics": topics.collect::<Value>(),
        "groups": groups, "has_acls": plan.security.is_some(), "warnings": plan.warnings,
    })
}

const fn stage(stage: Stage) -> &'static str {
    match stage {
        Stage::New => "missing",
        Stage::Begun => "unfinished",
        Stage::Promoted => "restored",
    }
}
