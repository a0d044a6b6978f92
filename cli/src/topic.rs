//! `kauri topic`: creates, lists, describes, configures, enlarges, moves, empties and deletes topics.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use clap::{ArgGroup, Args, Subcommand};
use futures_util::future::join_all;
use kauri_client::{
    Admin,
    admin::{ConfigResource, NewTopic, OffsetAt, Reassignments, SearchResult, TopicDescription},
    sans_io::RawAdmin,
};
use kauri_protocol::{messages::alter_mirror::PROMOTED, wire::Str};
use serde_json::{Value, json};

use super::{
    cluster::{Cluster, block_on},
    configs::{ConfigChanges, config},
    failure::{CommandError, ExitStatus, Failure},
    moves::{count, joined, size},
    reassign::Reassign,
    say, time,
};

/// How long `describe` waits for the list of reassignments.
const MOVES_TIMEOUT: Duration = Duration::from_secs(2);

/// Creates, lists, describes, configures, enlarges, moves, empties and deletes topics
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri topic create orders --partitions 6\n  \
                        kauri topic list\n  \
                        kauri topic describe orders --json\n  \
                        kauri topic configure orders --set max.message.bytes=4000000\n  \
                        kauri topic add-partitions orders --to 12\n  \
                        kauri topic delete orders")]
pub(super) struct Topic {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Create(Create),
    List(List),
    Describe(Describe),
    Configure(Configure),
    AddPartitions(AddPartitions),
    Reassign(Reassign),
    DeleteRecords(DeleteRecords),
    Delete(Delete),
}

/// Creates a topic
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri topic create orders\n  \
                        kauri topic create orders --partitions 6 --replication-factor 3 --config retention.ms=7d")]
struct Create {
    name: String,
    /// How many partitions [default: what the cluster is configured for]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(1..))]
    partitions: Option<i32>,
    /// How many replicas of each partition [default: what the cluster is configured for]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i16).range(1..))]
    replication_factor: Option<i16>,
    /// A configuration of the topic; may be repeated. One that ends with .ms also takes a duration, such as 7d
    #[arg(long, value_name = "NAME=VALUE", value_parser = config)]
    config: Vec<(String, String)>,
    #[command(flatten)]
    cluster: Cluster,
}

/// Lists all topics
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kauri topic list\n  kauri topic list --bootstrap one.example.com:9092 --json")]
struct List {
    /// Print a JSON array
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Shows the partitions and the configuration of topics
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kauri topic describe orders\n  kauri topic describe orders payments --json")]
struct Describe {
    #[arg(required = true)]
    names: Vec<String>,
    /// Print a JSON array
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Changes the configuration of a topic
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri topic configure orders --set max.message.bytes=4000000 --set segment.bytes=268435456\n  \
                        kauri topic configure orders --reset max.message.bytes")]
struct Configure {
    name: String,
    #[command(flatten)]
    changes: ConfigChanges,
    #[command(flatten)]
    cluster: Cluster,
}

/// Gives a topic more partitions
#[derive(Debug, Args)]
#[command(after_help = "Records with a key may go to another partition from then on: their order is then\n\
                        no longer guaranteed.\n\n\
                        Examples:\n  kauri topic add-partitions orders --to 12")]
struct AddPartitions {
    name: String,
    /// The new total number of partitions
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(1..))]
    to: i32,
    #[command(flatten)]
    cluster: Cluster,
}

/// Deletes the oldest records of a topic
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("which").required(true),
    after_help = "Without --yes nothing is changed.\n\n\
                  Examples:\n  \
                  kauri topic delete-records orders --all\n  \
                  kauri topic delete-records orders --partition 3 --before 1200 --yes\n\n\
                  Exits with 0 if it was done; with 1 if it failed; with 3 if --yes was not given."
)]
struct DeleteRecords {
    name: String,
    /// Only this partition; may be repeated [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    partition: Vec<i32>,
    /// Records before this offset
    #[arg(long, value_name = "OFFSET", group = "which", value_parser = clap::value_parser!(i64).range(0..))]
    before: Option<i64>,
    /// All records up to the current end offset
    #[arg(long, group = "which")]
    all: bool,
    /// Apply the change
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Deletes topics and all their records
#[derive(Debug, Args)]
#[command(after_help = "An internal topic, such as __consumer_offsets, is deleted only with --yes.\n\
                        What a tiered topic has uploaded stays for a day by default: see `kauri restore --tier`.\n\n\
                        Examples:\n  kauri topic delete orders\n  kauri topic delete orders payments\n\n\
                        Exits with 0 if it was done; with 1 if it failed; with 3 if --yes is needed but missing.")]
struct Delete {
    #[arg(required = true)]
    names: Vec<String>,
    /// Delete internal topics as well
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Why `kauri topic` refuses a change.
#[derive(Debug, thiserror::Error)]
enum TopicError {
    #[error("nothing was deleted; give --yes to delete these records permanently")]
    NoConsentToDelete,
    #[error(
        "nothing was deleted: topic {topic} holds internal cluster state, such as committed offsets; \
         give --yes to delete it permanently"
    )]
    NoConsentToDeleteInternal { topic: String },
}

impl CommandError for TopicError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Refused
    }
}

impl Topic {
    pub(super) fn run(self) -> Result<(), Failure> {
        block_on(async {
            match self.action {
                Action::Create(create) => create.run().await,
                Action::List(list) => list.run().await,
                Action::Describe(describe) => describe.run().await,
                Action::Configure(configure) => configure.run().await,
                Action::AddPartitions(add) => add.run().await,
                Action::Reassign(reassign) => reassign.run().await,
                Action::DeleteRecords(delete) => delete.run().await,
                Action::Delete(delete) => delete.run().await,
            }
        })
    }
}

impl Create {
    async fn run(self) -> Result<(), Failure> {
        let failure = |error| Failure::Topic { action: "created", topic: self.name.clone(), error };
        let mut topic = NewTopic::new(&self.name);
        topic.partitions = self.partitions;
        topic.replication_factor = self.replication_factor;
        topic.configs = self.config.into_iter().collect();
        self.cluster.admin()?.create_topic(topic).await.map_err(failure)
    }
}

impl List {
    async fn run(self) -> Result<(), Failure> {
        let topics = self.cluster.admin()?.describe_all_topics().await.map_err(Failure::Cluster)?;
        let topics = topics.into_iter().filter_map(|(name, topic)| Some((name, topic.ok()?)));
        let topics = topics.filter(|(_, topic)| !topic.is_internal);
        let text = if self.json {
            let topics: Vec<Value> = topics.map(|(_, topic)| json_of(&topic, None, &Reassignments::new())).collect();
            format!("{:#}\n", Value::from(topics))
        } else {
            topics.map(|(name, topic)| format!("{name}  {}\n", count(topic.partitions.len(), "partition"))).collect()
        };
        say(&text)
    }
}

impl Describe {
    async fn run(self) -> Result<(), Failure> {
        let admin = self.cluster.admin()?;
        // Ignore errors: listing moves and mirrors needs a controller and cluster permissions, but describing a topic must not.
        let quick_admin = self.cluster.within(MOVES_TIMEOUT).admin()?;
        let (moving, mirrors) = tokio::join!(quick_admin.list_reassignments(), kauri_mirror::mirrors_of(&quick_admin));
        let (moving, mirrors) = (moving.unwrap_or_default(), mirrors.unwrap_or_default());
        let mut text = String::new();
        let mut objects = Vec::new();
        for name in &self.names {
            let topic = self.cluster.topic(name).await?;
            let failure = |error| Failure::Topic { action: "described", topic: name.clone(), error };
            let configs = admin.describe_configs(ConfigResource::Topic(name.clone())).await.map_err(failure)?;
            let chosen = configs.into_iter().filter(|(_, entry)| !entry.is_default);
            let chosen: BTreeMap<Str, Str> = chosen.filter_map(|(name, entry)| Some((name, entry.value?))).collect();
            let source = mirrors.get(name.as_str()).filter(|it| it.state != PROMOTED).map(|it| &it.source_cluster_id);
            let tiered = if chosen.contains_key("remote.storage.enable") {
                tier_bytes(&quick_admin, &topic).await
            } else {
                TierBytes::new()
            };
            if self.json {
                let mut object = json_of(&topic, Some(&chosen), &moving);
                for (position, index) in topic.partitions.keys().enumerate() {
                    for (what, bytes) in tiered.get(index).into_iter().flatten() {
                        object["partitions"][position][format!("{what}_bytes")] = (*bytes).into();
                    }
                }
                source.into_iter().for_each(|source| object["mirror_of"] = source.as_str().into());
                objects.push(object);
            } else {
                text.push_str(&text_of(&topic, &chosen, &moving, &tiered));
                text.extend(source.map(|it| format!("  a mirror of {it}: it takes no writes until it is promoted\n")));
            }
        }
        say(&if self.json { format!("{:#}\n", Value::from(objects)) } else { text })
    }
}

impl Configure {
    async fn run(self) -> Result<(), Failure> {
        let failure = |error| Failure::Topic { action: "configured", topic: self.name.clone(), error };
        self.changes.apply(&self.cluster.admin()?, ConfigResource::Topic(self.name.clone()), failure).await
    }
}

impl AddPartitions {
    async fn run(self) -> Result<(), Failure> {
        let added = self.cluster.admin()?.grow_topic(&self.name, self.to).await;
        added.map_err(|error| Failure::Topic { action: "given more partitions", topic: self.name, error })
    }
}

impl DeleteRecords {
    async fn run(self) -> Result<(), Failure> {
        let failure = |error| Failure::Topic { action: "truncated", topic: self.name.clone(), error };
        let partitions = self.cluster.partitions(&self.name, &self.partition).await?;
        let admin = self.cluster.admin()?;
        let name = self.name.as_str();
        let ends = |at| partitions.iter().map(move |index| (name, *index, at));
        let first = admin.list_offsets(ends(OffsetAt::Earliest)).await.map_err(failure)?;
        let last = admin.list_offsets(ends(OffsetAt::Latest)).await.map_err(failure)?;
        let mut due = Vec::new();
        for (key, found) in first {
            let offset = |found: SearchResult| {
                let failure = |error| Failure::NoEnd { topic: self.name.clone(), partition: key.1, error };
                found.map(|found| found.map_or(0, |found| found.offset)).map_err(failure)
            };
            let (from, end) = (offset(found)?, offset(last[&key].clone())?);
            let to = self.before.unwrap_or(end).min(end);
            if to > from {
                say(&format!("partition {}  offsets {from} to {}  of {}\n", key.1, to - 1, end - from))?;
                due.push((key.1, to));
            }
        }
        if due.is_empty() {
            return say("there are no such records\n");
        }
        if !self.yes {
            return Err(TopicError::NoConsentToDelete.into());
        }
        for (partition, to) in due {
            admin.delete_records(&self.name, partition, to).await.map_err(failure)?;
        }
        Ok(())
    }
}

impl Delete {
    async fn run(self) -> Result<(), Failure> {
        let (admin, names) = (self.cluster.admin()?, self.names.iter().map(String::as_str));
        if !self.yes {
            let topics = admin.describe_topics(names.clone()).await.map_err(Failure::Cluster)?;
            // The deletion reports the errors of topics that cannot be described.
            if let Some(topic) = topics.into_values().filter_map(Result::ok).find(|topic| topic.is_internal) {
                return Err(TopicError::NoConsentToDeleteInternal { topic: topic.name.to_string() }.into());
            }
        }
        let results = admin.delete_topics(names).await.map_err(Failure::Cluster)?;
        for (name, result) in results {
            result.map_err(|error| Failure::Topic { action: "deleted", topic: name.to_string(), error })?;
        }
        Ok(())
    }
}

/// The local, remote and waiting bytes of tiered partitions.
type TierBytes = BTreeMap<i32, [(&'static str, u64); 3]>;

/// Leaves out the partitions whose leader does not respond, or may not be asked.
async fn tier_bytes(admin: &Admin, topic: &TopicDescription) -> TierBytes {
    let leaders = BTreeSet::from_iter(topic.partitions.values().filter_map(|partition| partition.leader));
    let responses = join_all(leaders.into_iter().map(|node| admin.describe_replicas(node, Some(&topic.name)))).await;
    let reports = responses.into_iter().flatten().flat_map(|response| response.replicas);
    let bytes = reports.filter(|it| it.is_leader && it.remote_bytes >= 0).map(|it| {
        let bytes = [("local", it.bytes), ("remote", it.remote_bytes), ("waiting", it.waiting_bytes)];
        (it.partition_index, bytes.map(|(what, bytes)| (what, bytes.unsigned_abs())))
    });
    bytes.collect()
}

fn text_of(
    topic: &TopicDescription,
    configs: &BTreeMap<Str, Str>,
    moving: &Reassignments,
    tiered: &TierBytes,
) -> String {
    let mut text = format!("{}  id {}  {}\n", topic.name, topic.id, count(topic.partitions.len(), "partition"));
    for (name, value) in configs {
        let millis =
            value.parse::<i64>().ok().filter(|millis| name.ends_with(".ms") && (1000..i64::MAX).contains(millis));
        let readable = millis.map(|millis| format!(" ({})", time::exact(Duration::from_millis(millis.unsigned_abs()))));
        text.push_str(&format!("  {name} = {value}{}\n", readable.unwrap_or_default()));
    }
    for (index, partition) in &topic.partitions {
        let leader = partition.leader.map_or_else(|| "none".to_owned(), |leader| leader.to_string());
        text.push_str(&format!(
            "  partition {index}  leader {leader}  epoch {}  replicas {}  in sync {}\n",
            partition.leader_epoch,
            joined(&partition.replicas),
            joined(&partition.in_sync),
        ));
        if let Some(bytes) = tiered.get(index) {
            text.push_str(&format!(
                "    {}\n",
                bytes.map(|(what, bytes)| format!("{what} {}", size(bytes))).join("  ")
            ));
        }
        if let Some(moves) = moving.get(&(topic.name.clone(), *index)) {
            let parts = [("adding", &moves.adding), ("removing", &moves.removing)].into_iter();
            let parts =
                parts.filter(|(_, nodes)| !nodes.is_empty()).map(|(what, nodes)| format!("  {what} {}", joined(nodes)));
            text.push_str(&format!("    moving{}\n", parts.collect::<String>()));
        }
    }
    text
}

fn json_of(topic: &TopicDescription, configs: Option<&BTreeMap<Str, Str>>, moving: &Reassignments) -> Value {
    let partitions: Vec<Value> = topic
        .partitions
        .iter()
        .map(|(index, partition)| {
            let mut object = json!({
                "partition": index,
                "leader": partition.leader,
                "leader_epoch": partition.leader_epoch,
                "replicas": partition.replicas,
                "in_sync": partition.in_sync,
            });
            if let Some(moves) = moving.get(&(topic.name.clone(), *index)) {
                object["moving"] = json!({ "adding": moves.adding, "removing": moves.removing });
            }
            object
        })
        .collect();
    let mut object = json!({ "name": &*topic.name, "id": topic.id.to_string(), "partitions": partitions });
    if let Some(configs) = configs {
        object["configs"] = configs.iter().map(|(name, value)| (name.to_string(), Value::from(&**value))).collect();
    }
    object
}
