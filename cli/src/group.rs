//! `kauri group`: shows consumer groups and share groups with their lag, configures them, sets their offsets, and
//! deletes them.

use std::collections::BTreeMap;

use clap::{ArgGroup, Args, Subcommand};
use kauri_client::{
    Admin, Error, Start,
    admin::{ConfigResource, GroupDescription, GroupListing, GroupMember, GroupOffsets, GroupType, OffsetAt},
};
use kauri_core::coordinator::group::GROUPS_TOPIC;
use kauri_protocol::{error::ErrorCode, wire::Str};
use serde_json::{Value, json};

use super::{
    cluster::{Cluster, block_on},
    configs::ConfigChanges,
    failure::{CommandError, ExitStatus, Failure},
    one_line, say,
    table::columns,
    time,
};

/// Shows and configures consumer groups and share groups, sets their offsets, and deletes them
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri group list\n  \
                        kauri group describe billing\n  \
                        kauri group configure workers --set share.auto.offset.reset=earliest\n  \
                        kauri group reset-offsets billing --topic orders --to earliest --dry-run\n  \
                        kauri group delete billing")]
pub(super) struct Group {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    List(List),
    Describe(Describe),
    Configs(Configs),
    Configure(Configure),
    ResetOffsets(ResetOffsets),
    Delete(Delete),
}

/// Lists all groups
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kauri group list\n  kauri group list --json\n\n\
                        Exits with 1 if groups may be missing, because nodes that know them do not answer.")]
struct List {
    /// Print a JSON array
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Shows the members of groups and the lag of each partition
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kauri group describe billing\n  kauri group describe billing shipping --json")]
struct Describe {
    #[arg(required = true)]
    groups: Vec<String>,
    /// Print a JSON array
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Shows the configuration of a group, which need not exist
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kauri group configs workers\n  kauri group configs workers --json")]
struct Configs {
    name: String,
    /// Print a JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Changes the configuration of a group, which need not exist
#[derive(Debug, Args)]
#[command(after_help = "It applies to share groups, and to consumers with group.protocol=consumer. It stays when\n\
                        the group is deleted.\n\n\
                        Examples:\n  \
                        kauri group configure workers --set share.record.lock.duration.ms=1m\n  \
                        kauri group configure workers --set errors.deadletterqueue.topic.name=dlq.jobs\n  \
                        kauri group configure workers --reset share.record.lock.duration.ms")]
struct Configure {
    name: String,
    #[command(flatten)]
    changes: ConfigChanges,
    #[command(flatten)]
    cluster: Cluster,
}

/// Sets the committed offsets of a consumer group, or the start offsets of a share group
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("where").required(true),
    after_help = "The group must have no members: stop its consumers first.\n\
                  A share group delivers all records from there on again, also accepted ones.\n\
                  Without --yes nothing is changed.\n\n\
                  Examples:\n  \
                  kauri group reset-offsets billing --topic orders --to earliest --dry-run\n  \
                  kauri group reset-offsets billing --topic orders --to-time 2026-01-31T09:00:00Z --yes\n  \
                  kauri group reset-offsets billing --topic orders --partition 3 --to-offset 1200 --yes\n\n\
                  Exits with 0 if it was done, or after --dry-run; with 1 if it failed; with 3 if\n\
                  --yes was not given."
)]
struct ResetOffsets {
    name: String,
    /// The topic; may be repeated
    #[arg(long, required = true)]
    topic: Vec<String>,
    /// Only this partition; may be repeated [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    partition: Vec<i32>,
    /// The oldest record that is kept, or the end
    #[arg(long, value_name = "PLACE", group = "where")]
    to: Option<Place>,
    /// The first record at or after this time: 2026-01-31T09:00:00Z, a local time, how long ago (15m, 2d), or
    /// milliseconds since 1970
    #[arg(long, value_name = "TIME", group = "where", value_parser = time::instant)]
    to_time: Option<i64>,
    /// This offset, clamped to the offsets that each partition has
    #[arg(long, value_name = "OFFSET", group = "where", value_parser = clap::value_parser!(i64).range(0..))]
    to_offset: Option<i64>,
    /// Make it a share group if it does not exist
    #[arg(long)]
    share: bool,
    /// Apply the change
    #[arg(long)]
    yes: bool,
    /// Only say what would be done
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Print a JSON array
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Place {
    Earliest,
    Latest,
}

/// Deletes groups and their offsets
#[derive(Debug, Args)]
#[command(after_help = "A group that has members is not deleted: stop its consumers first.\n\n\
                        Examples:\n  kauri group delete billing\n  kauri group delete billing shipping")]
struct Delete {
    #[arg(required = true)]
    groups: Vec<String>,
    #[command(flatten)]
    cluster: Cluster,
}

/// Why `kauri group` fails.
#[derive(Debug, thiserror::Error)]
enum GroupError {
    #[error("group {0} does not exist")]
    NoGroup(String),
    #[error("group {group} could not be {action}: it has members; stop its consumers first")]
    GroupHasMembers { action: &'static str, group: String },
    #[error("nothing was changed; give --yes to reset the group's offsets")]
    NoConsentToReset,
}

impl CommandError for GroupError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::NoConsentToReset | Self::GroupHasMembers { .. } => ExitStatus::Refused,
            Self::NoGroup(_) => ExitStatus::Failed,
        }
    }
}

impl Group {
    pub(super) fn run(self) -> Result<(), Failure> {
        block_on(async {
            match self.action {
                Action::List(list) => list.run().await,
                Action::Describe(describe) => describe.run().await,
                Action::Configs(configs) => configs.run().await,
                Action::Configure(configure) => configure.run().await,
                Action::ResetOffsets(reset) => reset.run().await,
                Action::Delete(delete) => delete.run().await,
            }
        })
    }
}

impl List {
    async fn run(self) -> Result<(), Failure> {
        let list = |admin: Admin, node| async move { admin.list_groups_on(node).await };
        let (mut groups, unresponsive) = self.cluster.list_from_coordinators(GROUPS_TOPIC, list).await?;
        groups.dedup_by(|a, b| a.group == b.group);
        if self.json {
            let object = |group: &GroupListing| {
                json!({
                    "group": &*group.group,
                    "type": group.group_type.name(),
                    "state": &*group.state,
                    "protocol_type": &*group.protocol_type,
                })
            };
            say(&format!("{:#}\n", groups.iter().map(object).collect::<Value>()))?;
        } else {
            say(&columns(groups.iter().map(|group| [&*group.group, group.group_type.name(), &*group.state])))?;
        }
        if unresponsive.is_empty() {
            Ok(())
        } else {
            Err(Failure::ListIncomplete { what: "groups", nodes: unresponsive })
        }
    }
}

/// A partition that has an offset or is assigned to a member.
#[derive(Debug, Default)]
struct Progress<'a> {
    /// The committed offset, or the start offset of a share group.
    offset: Option<i64>,
    end: Option<i64>,
    /// Records that remain to be processed. `None` without an offset, because the start is then still to be chosen.
    lag: Option<i64>,
    /// The ids of the members that read it. Only a share group has several.
    members: Vec<&'a str>,
}

type Partitions<'a> = BTreeMap<(Str, i32), Progress<'a>>;

impl Describe {
    async fn run(self) -> Result<(), Failure> {
        let admin = self.cluster.admin()?;
        let mut text = String::new();
        let mut objects = Vec::new();
        for name in &self.groups {
            let failure = |error| group_failure("described", name, error);
            let group = admin.describe_group(name).await.map_err(failure)?;
            let partitions = progress(&admin, &group).await.map_err(failure)?;
            if self.json {
                objects.push(json_of(&group, &partitions));
            } else {
                text.push_str(&text_of(&group, &partitions));
            }
        }
        say(&if self.json { format!("{:#}\n", Value::from(objects)) } else { text })
    }
}

async fn progress<'a>(admin: &Admin, group: &'a GroupDescription) -> Result<Partitions<'a>, Error> {
    let is_share = group.group_type == GroupType::Share;
    let mut partitions = offsets(admin, &group.group, is_share).await?;
    for member in &group.members {
        for key in &member.assignment {
            partitions.entry(key.clone()).or_default().members.push(&member.id);
        }
    }
    let wanted = partitions.keys().map(|(topic, partition)| (topic.as_str(), *partition, OffsetAt::Latest));
    let wanted: Vec<(&str, i32, OffsetAt)> = wanted.collect();
    for (key, found) in admin.list_offsets(wanted).await? {
        if let (Some(progress), Ok(Some(found))) = (partitions.get_mut(&key), found) {
            progress.end = Some(found.offset);
            if !is_share {
                progress.lag = progress.offset.map(|committed| found.offset.saturating_sub(committed).max(0));
            }
        }
    }
    Ok(partitions)
}

/// Only the broker knows the lag of a share group, whose records finish in any order.
async fn offsets<'a>(admin: &Admin, group: &str, is_share: bool) -> Result<Partitions<'a>, Error> {
    let at = |offset, lag| Progress { offset, lag, ..Progress::default() };
    Ok(if is_share {
        admin.share_group_offsets(group).await?.into_iter().map(|(key, it)| (key, at(it.start, it.lag))).collect()
    } else {
        admin.group_offsets(group).await?.into_iter().map(|(key, offset)| (key, at(Some(offset), None))).collect()
    })
}

fn text_of(group: &GroupDescription, partitions: &Partitions<'_>) -> String {
    let lag: i64 = partitions.values().filter_map(|progress| progress.lag).sum();
    let mut text = format!(
        "{}  {}  {}  members {}  behind {lag}\n",
        one_line(&group.group),
        group.group_type,
        group.state,
        group.members.len()
    );
    if !group.assignor.is_empty() {
        let epoch = group.epoch.map(|epoch| format!("  epoch {epoch}")).unwrap_or_default();
        text.push_str(&format!("  assignor {}{epoch}\n", one_line(&group.assignor)));
    }
    for member in &group.members {
        text.push_str(&one_line(&member_line(member)));
        text.push('\n');
    }
    let number = |value: Option<i64>| value.map_or_else(|| "-".to_owned(), |value| value.to_string());
    let (offset, members) = words(group);
    for ((topic, partition), progress) in partitions {
        let ids = if progress.members.is_empty() { "-".to_owned() } else { progress.members.join(",") };
        text.push_str(&format!(
            "  {}-{partition}  {offset} {}  end {}  behind {}  {members} {}\n",
            one_line(topic),
            number(progress.offset),
            number(progress.end),
            number(progress.lag),
            one_line(&ids),
        ));
        if progress.end.is_some() && progress.offset > progress.end {
            text.push_str("    this offset is beyond the end; correct it with `kauri group reset-offsets`\n");
        }
    }
    text
}

/// What the offset and the readers of a partition are called.
fn words(group: &GroupDescription) -> (&'static str, &'static str) {
    if group.group_type == GroupType::Share { ("start", "members") } else { ("committed", "member") }
}

fn member_line(member: &GroupMember) -> String {
    let moving = member.target_assignment.as_ref().filter(|target| **target != member.assignment);
    let parts = [
        Some(format!("  member {}  client {}", member.id, member.client_id)),
        member.instance_id.as_ref().map(|id| format!("static {id}")),
        member.epoch.map(|epoch| format!("epoch {epoch}{}", if member.is_classic { "  classic" } else { "" })),
        member.regex.as_ref().map(|regex| format!("regex {regex}")),
        moving.map(|target| format!("partitions {} -> {}", member.assignment.len(), target.len())),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join("  ")
}

fn json_of(group: &GroupDescription, partitions: &Partitions<'_>) -> Value {
    let to_json = |(topic, partition): &(Str, i32)| json!({ "topic": &**topic, "partition": partition });
    let members = group.members.iter().map(|member| {
        json!({
            "id": &*member.id,
            "instance_id": member.instance_id.as_deref(),
            "client_id": &*member.client_id,
            "host": &*member.host,
            "epoch": member.epoch,
            "classic": member.is_classic,
            "topics": member.topics.iter().map(Str::as_str).collect::<Value>(),
            "regex": member.regex.as_deref(),
            "target": member.target_assignment.as_ref().map(|target| target.iter().map(to_json).collect::<Value>()),
        })
    });
    let (offset, readers) = words(group);
    let partitions = partitions.iter().map(|((topic, partition), progress)| {
        let ids = &progress.members;
        json!({
            "topic": &**topic,
            "partition": partition,
            offset: progress.offset,
            "end": progress.end,
            "lag": progress.lag,
            readers: if group.group_type == GroupType::Share { json!(ids) } else { json!(ids.first()) },
        })
    });
    json!({
        "group": &*group.group,
        "type": group.group_type.name(),
        "state": &*group.state,
        "protocol_type": &*group.protocol_type,
        "assignor": &*group.assignor,
        "epoch": group.epoch,
        "members": members.collect::<Value>(),
        "partitions": partitions.collect::<Value>(),
    })
}

impl Configs {
    async fn run(self) -> Result<(), Failure> {
        let configs = self.cluster.admin()?.describe_configs(ConfigResource::Group(self.name.clone())).await;
        let configs = configs.map_err(|error| group_failure("described", &self.name, error))?;
        let rows =
            configs.iter().map(|(name, it)| (name.as_str(), it.value.as_deref().unwrap_or_default(), it.is_default));
        if self.json {
            let entries =
                rows.map(|(name, value, is_default)| (name, json!({ "value": value, "default": is_default })));
            return say(&format!("{:#}\n", entries.collect::<Value>()));
        }
        say(&columns(rows.map(|(name, value, is_default)| [name, if is_default { "default" } else { "set" }, value])))
    }
}

impl Configure {
    async fn run(self) -> Result<(), Failure> {
        let failure = |error| group_failure("configured", &self.name, error);
        self.changes.apply(&self.cluster.admin()?, ConfigResource::Group(self.name.clone()), failure).await
    }
}

impl ResetOffsets {
    async fn run(self) -> Result<(), Failure> {
        let admin = self.cluster.admin()?;
        let failure = |error| group_failure("reset", &self.name, error);
        let mut selected = Vec::new();
        for name in &self.topic {
            let partitions = self.cluster.partitions(name, &self.partition).await?;
            selected.extend(partitions.into_iter().map(|index| (Str::from(name), index)));
        }
        let (group_type, before) = match admin.describe_group(&self.name).await {
            // Offsets may be set before the group exists.
            Err(error) if error.code() == Some(ErrorCode::GroupIdNotFound) => {
                (if self.share { GroupType::Share } else { GroupType::Classic }, Partitions::new())
            }
            result => {
                let group_type = result.map_err(failure)?.group_type;
                (group_type, offsets(&admin, &self.name, group_type == GroupType::Share).await.map_err(failure)?)
            }
        };
        let before = before.into_iter().filter_map(|(place, progress)| Some((place, progress.offset?))).collect();
        let to = match (self.to, self.to_time, self.to_offset) {
            (Some(Place::Earliest), _, _) => Start::Earliest,
            (_, Some(time), _) => Start::Timestamp(time),
            (_, _, Some(offset)) => Start::Offset(offset),
            (Some(Place::Latest) | None, None, None) => Start::Latest,
        };
        let mut after = GroupOffsets::new();
        for ((topic, partition), offset) in admin.plan_offset_reset(&selected, to).await.map_err(Failure::Cluster)? {
            let offset = offset.map_err(|error| Failure::NoEnd { topic: topic.to_string(), partition, error })?;
            after.insert((topic, partition), offset);
        }
        self.show(&before, &after)?;
        if self.yes {
            admin.reset_offsets(&self.name, group_type, &after).await.map_err(failure)
        } else if self.dry_run {
            Ok(())
        } else {
            Err(GroupError::NoConsentToReset.into())
        }
    }

    fn show(&self, before: &GroupOffsets, after: &GroupOffsets) -> Result<(), Failure> {
        if self.json {
            let change = |((topic, partition), offset): (&(Str, i32), &i64)| {
                let before = before.get(&(topic.clone(), *partition));
                json!({ "topic": &**topic, "partition": partition, "before": before, "after": offset })
            };
            return say(&format!("{:#}\n", after.iter().map(change).collect::<Value>()));
        }
        let line = |(place, offset): (&(Str, i32), &i64)| {
            let before = before.get(place).map_or_else(|| "nothing".to_owned(), ToString::to_string);
            format!("{}-{}  {before} -> {offset}\n", place.0, place.1)
        };
        say(&after.iter().map(line).collect::<String>())
    }
}

impl Delete {
    async fn run(self) -> Result<(), Failure> {
        let admin = self.cluster.admin()?;
        for name in &self.groups {
            admin.delete_group(name).await.map_err(|error| group_failure("deleted", name, error))?;
        }
        Ok(())
    }
}

fn group_failure(action: &'static str, group: &str, error: Error) -> Failure {
    match error.code() {
        Some(ErrorCode::GroupIdNotFound) => GroupError::NoGroup(group.to_owned()).into(),
        // A group with members refuses commits from outside with UNKNOWN_MEMBER_ID.
        Some(ErrorCode::NonEmptyGroup | ErrorCode::UnknownMemberId) => {
            GroupError::GroupHasMembers { action, group: group.to_owned() }.into()
        }
        _ => Failure::Group { action, group: group.to_owned(), error },
    }
}
