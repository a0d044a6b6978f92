//! `kauri restore --tier`: brings topics back from the objects of tiered storage. See docs/design/tiered-storage.md.
//!
//! As from a backup, it imports into mirror topics, which hold its only state. Invariant: a topic is promoted only
//! after all its partitions have reached the end of what the store holds.

mod catalog;
mod log;
mod partition;
mod tails;

use std::{cell::Cell, time::Duration};

use futures_util::{StreamExt, TryStreamExt, stream};
use kauri::store::Store;
use kauri_client::sans_io::RawAdmin;
use kauri_core::io::StoreError;
use kauri_mirror::{
    Destination, DestinationState, Topic, Writer,
    backup::{RestoreOptions, Selection},
};
use kauri_protocol::{
    messages::{
        DescribeTierRequest, DescribeTierResponse,
        alter_mirror::{PROMOTED, SourceConfig},
    },
    wire::Str,
};
use serde_json::{Value, json};
use tokio::time::Instant;

pub(crate) use self::{catalog::tiers_in, tails::Tails};
use self::{
    catalog::{Source, StoredPartition, StoredTopic},
    partition::{Importer, Restored},
};
use super::{CommonFlags, progress};
use crate::{
    cluster::failed,
    failure::{CommandError, ExitStatus, Failure},
    moves::{count, note, size},
    table::table,
};

/// Where a mirror has the id of its source cluster. Backups and the console know a restore by the prefix.
const SOURCE: &str = "backup:tier";
const PARTITIONS_AT_ONCE: usize = 4;
/// A cluster that has just started responds before all its nodes have registered.
const REGISTRATION_WAIT: Duration = Duration::from_secs(10);
const REGISTRATION_PAUSE: Duration = Duration::from_millis(250);

pub(super) struct TierRestore<'a> {
    pub(super) common: &'a CommonFlags,
    pub(super) store: &'a Store,
    pub(super) timeout: Duration,
    pub(super) destination: &'a Destination,
    pub(super) options: &'a RestoreOptions,
    pub(super) skips_lost: bool,
    pub(super) is_dry_run: bool,
}

struct PlannedTopic {
    /// At the destination.
    name: Str,
    topic: Topic,
    partitions: Vec<StoredPartition>,
}

/// The sentences for the operator so far.
#[derive(Default)]
struct Notes {
    warnings: Vec<String>,
    /// Why something that was asked for is not restored.
    problems: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
enum TierError {
    #[error("the store cannot be read: {0}; the same command goes on from here")]
    Store(StoreError),
    #[error("{0} has a newer format; upgrade this `kauri`")]
    NewerFormat(String),
    #[error("this location has no tiered topic; give the remote_storage of the cluster that wrote the tier")]
    NoTopics,
    #[error("this location does not hold the cluster's tier {0}; give the nodes' remote_storage")]
    OtherTier(String),
    #[error("these directories know of no tier; leave --tier out, and use `kauri restore --tier` once the nodes run")]
    NoTier,
    #[error("the tier has no topic {name}; it has:\n  {}", .known.join("\n  "))]
    UnknownTopic { name: Str, known: Vec<String> },
    #[error("this location has the tiers of several clusters; give one of these as the location:\n  {}", .0.join("\n  "))]
    SeveralTiers(Vec<String>),
    #[error("the tier has several topics of one name; choose one with --topic=ID:\n  {}", .0.join("\n  "))]
    SeveralTopics(Vec<String>),
    #[error(
        "not all is restored:\n  {}\nAn unfinished topic takes no writes, and the same command goes on with it",
        .0.join("\n  ")
    )]
    NotRestored(Vec<String>),
}

impl CommandError for TierError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Failed
    }
}

impl Notes {
    fn warn(&mut self, warning: String) {
        note(&format!("warning: {warning}"));
        self.warnings.push(warning);
    }
}

impl TierRestore<'_> {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let mut notes = Notes::default();
        let mut topics = Vec::new();
        for stored in self.select(&mut notes).await? {
            if stored.description.is_none() && self.options.selection == Selection::All {
                notes.problems.push(format!("{}; restore it with --topic={} --as NAME", label(&stored), stored.id));
            } else {
                topics.push(self.plan(&stored, &mut notes).await?);
            }
        }
        let topics = self.check(topics, &mut notes).await?;
        if self.is_dry_run {
            return self.show_plan(&topics, notes);
        }
        self.restore(&topics, notes).await
    }

    fn source(&self) -> Source<'_> {
        Source { store: self.store, timeout: self.timeout }
    }

    /// The topics that were asked for. They are in one tier, and have different names.
    async fn select(&self, notes: &mut Notes) -> Result<Vec<StoredTopic>, Failure> {
        let mut topics = self.source().topics().await?;
        if topics.is_empty() {
            return Err(TierError::NoTopics.into());
        }
        let wanted: Vec<&Str> = match &self.options.selection {
            Selection::All => Vec::new(),
            Selection::Topics(names) => names.iter().collect(),
            Selection::Renamed { topic, .. } => vec![topic],
        };
        // The destination's own topics exist under their names, and may be the unfinished copies of this restore.
        if !matches!(self.options.selection, Selection::Renamed { .. }) {
            let own = self.own_tier().await?;
            let is_foreign = |topic: &StoredTopic| own.as_deref() != Some(topic.tier.as_str());
            if topics.iter().any(is_foreign)
                && wanted.iter().all(|name| topics.iter().any(|it| is_foreign(it) && has_name(it, name)))
            {
                topics.retain(is_foreign);
            }
        }
        if let Some(&name) = wanted.iter().find(|name| !topics.iter().any(|topic| has_name(topic, name))) {
            return Err(
                TierError::UnknownTopic { name: name.clone(), known: topics.iter().map(label).collect() }.into()
            );
        }
        topics.retain(|topic| wanted.is_empty() || wanted.iter().any(|name| has_name(topic, name)));
        for deleted in topics.extract_if(.., |topic| wanted.is_empty() && topic.deleted_at.is_some()) {
            notes.warn(format!("left out: {}; --topic={} restores it", label(&deleted), deleted.id));
        }
        topics.sort_by(|one, other| one.tier.cmp(&other.tier));
        let tiers = Vec::from_iter(topics.chunk_by(|one, next| one.tier == next.tier).map(|topics| {
            let names = Vec::from_iter(topics.iter().map(StoredTopic::name));
            format!("{}/{} has {}", self.common.location.trim_end_matches('/'), topics[0].tier, names.join(", "))
        }));
        if tiers.len() > 1 {
            return Err(TierError::SeveralTiers(tiers).into());
        }
        if let Some(same) = topics.chunk_by(|one, next| one.name() == next.name()).find(|same| same.len() > 1) {
            return Err(TierError::SeveralTopics(same.iter().map(label).collect()).into());
        }
        Ok(topics)
    }

    async fn own_tier(&self) -> Result<Option<Str>, Failure> {
        // No topic has this name, so the response has no manifests.
        let request = DescribeTierRequest { topic: Some(Str::default()) };
        let read = |it: DescribeTierResponse| if it.error_code.is_ok() { Ok(it.tier_id) } else { Err(it.error_code) };
        let tier = self.destination.admin().request(None, request, read).await;
        tier.map_err(failed("the cluster does not describe its tier"))
    }

    async fn plan(&self, stored: &StoredTopic, notes: &mut Notes) -> Result<PlannedTopic, Failure> {
        let partitions = self.source().partitions(stored).await?;
        let name = match &self.options.selection {
            Selection::Renamed { name, .. } => name.clone(),
            Selection::All | Selection::Topics(_) => stored.name().into(),
        };
        let topic = Topic {
            name: stored.name().into(),
            cluster_id: SOURCE.into(),
            id: stored.id,
            partitions: i32::try_from(partitions.len()).unwrap_or(i32::MAX),
            leader_epoch: partitions.iter().filter_map(|it| Some(it.bounds?.leader_epoch.0)).max().unwrap_or(0),
            configs: self.configs(stored),
        };
        if stored.has_unnumbered_partitions() {
            notes.warn(format!(
                "topic {name}: partitions that no description lists are numbered in their order, which is wrong if the \
                 original had more than {}",
                topic.partitions
            ));
        }
        for (index, _) in partitions.iter().enumerate().filter(|(_, it)| it.bounds.is_none() && !it.objects.is_empty())
        {
            notes.warn(format!(
                "{name}-{index} has no intact description: deleted records may come back, and the loss of its first or \
                 last objects is not noticed"
            ));
        }
        if self.has_expired_records(&topic, &partitions).await? {
            notes.warn(format!(
                "topic {name}: retention.ms deletes restored records; to keep them, give --no-retention before the \
                 topic is complete"
            ));
        }
        Ok(PlannedTopic { name, topic, partitions })
    }

    fn configs(&self, stored: &StoredTopic) -> Vec<SourceConfig> {
        let described = stored.description.iter().flat_map(|it| &it.configs).map(|it| SourceConfig {
            name: it.name.as_str().into(),
            value: it.value.as_str().into(),
            is_override: it.is_override,
        });
        let mut configs = Vec::from_iter(described);
        let mut set = |name: &str, value: &str| {
            configs.retain(|it| it.name != name);
            configs.push(SourceConfig { name: name.into(), value: value.into(), is_override: true });
        };
        set("remote.storage.enable", "true");
        if self.options.disables_retention || stored.description.is_none() {
            set("retention.ms", "-1");
            set("retention.bytes", "-1");
        }
        configs.sort_by(|one, other| one.name.cmp(&other.name));
        configs
    }

    /// Retention goes by the timestamps of records, which a restore keeps.
    async fn has_expired_records(&self, topic: &Topic, partitions: &[StoredPartition]) -> Result<bool, TierError> {
        let retention_ms = topic.config("retention.ms").and_then(|ms| ms.parse::<i64>().ok());
        let Some(retention_ms) = retention_ms.filter(|ms| *ms >= 0 && topic.has_policy("delete")) else {
            return Ok(false);
        };
        let expired = 0..jiff::Timestamp::now().as_millisecond().saturating_sub(retention_ms);
        for oldest in partitions.iter().filter_map(|partition| partition.objects.first()) {
            if self.source().blocks(oldest).await?.first().is_some_and(|it| expired.contains(&it.max_timestamp)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Finds all conflicts at the destination without a change. Returns the topics that are not restored yet.
    async fn check(&self, topics: Vec<PlannedTopic>, notes: &mut Notes) -> Result<Vec<PlannedTopic>, Failure> {
        let existing = self.destination.admin().list_topics().await.map_err(failed("the topics cannot be listed"))?;
        let began = Instant::now();
        let prepared = loop {
            let prepared = self.destination.prepare(&named(&topics), true).await?;
            if prepared.iter().all(|it| it.postponed.is_none()) || began.elapsed() >= REGISTRATION_WAIT {
                break prepared;
            }
            tokio::time::sleep(REGISTRATION_PAUSE).await;
        };
        let mut conflicts = Vec::new();
        let mut open = Vec::new();
        for (topic, prepared) in topics.into_iter().zip(prepared) {
            let name = &topic.name;
            conflicts.extend(prepared.postponed);
            match prepared.state {
                DestinationState::Mirror(mirror) if mirror.state == PROMOTED => {
                    notes.warn(format!("topic {name} was restored from this tier before, and stays as it is now"));
                }
                DestinationState::Missing | DestinationState::Mirror(_) => {
                    for key in prepared.skipped_configs {
                        notes.warn(format!("topic {name}: configuration {key} is not restored"));
                    }
                    open.push(topic);
                }
                DestinationState::Conflict(conflict) if !existing.contains(name) => conflicts.push(conflict),
                DestinationState::Diverged | DestinationState::Conflict(_) => conflicts.push(format!(
                    "topic {name} exists; choose another name with --topic and --as. Deleting it loses the records \
                     that are not uploaded"
                )),
            }
        }
        if conflicts.is_empty() { Ok(open) } else { Err(kauri_mirror::Error::Conflicts(conflicts).into()) }
    }

    fn show_plan(&self, topics: &[PlannedTopic], mut notes: Notes) -> Result<(), Failure> {
        let mut rows = Vec::new();
        let mut described = Vec::new();
        for PlannedTopic { name, partitions, .. } in topics {
            for (index, partition) in partitions.iter().enumerate() {
                let bytes = partition.objects.iter().map(|object| object.size).fold(0, u64::saturating_add);
                let end = partition.end().0;
                rows.push([name.to_string(), index.to_string(), end.to_string(), size(bytes)]);
                described
                    .push(json!({ "topic": name.as_str(), "partition": index, "uploaded_end": end, "bytes": bytes }));
            }
        }
        for problem in std::mem::take(&mut notes.problems) {
            notes.warn(problem);
        }
        let table = table(["TOPIC", "PARTITION", "UPLOADED BEFORE", "SIZE"], rows.into_iter());
        let text = format!("{table}would restore {}; the objects were not checked\n", count(topics.len(), "topic"));
        self.common.say(&json!({ "dry_run": true, "partitions": described, "warnings": notes.warnings }), &text)
    }

    async fn restore(&self, topics: &[PlannedTopic], mut notes: Notes) -> Result<(), Failure> {
        let mut mirrors = Vec::new();
        let mut writers = Vec::new();
        let mut partitions = Vec::new();
        for (topic, prepared) in topics.iter().zip(self.destination.prepare(&named(topics), false).await?) {
            match prepared.state {
                DestinationState::Mirror(mirror) => {
                    writers.extend((0..topic.topic.partitions).map(|partition| Writer::new(&mirror, partition)));
                    partitions.extend(&topic.partitions);
                    mirrors.push(mirror);
                }
                DestinationState::Conflict(conflict) => notes.problems.push(conflict),
                DestinationState::Missing | DestinationState::Diverged => {
                    notes.problems.push(prepared.postponed.unwrap_or(format!("topic {} has changed", topic.name)));
                }
            }
        }
        self.destination.open(&mut writers).await?;
        let results = self.import(&partitions, &mut writers).await?;
        let mut rows = Vec::new();
        let mut described = Vec::new();
        for (writer, restored) in writers.iter().zip(&results) {
            if let Some(stop) = &restored.stop {
                notes.problems.push(format!("{}-{}: {stop}", writer.topic(), writer.partition()));
                mirrors.retain(|mirror| mirror.name != *writer.topic());
            }
            rows.push(row(writer, restored));
            described.push(describe(writer, restored));
        }
        self.destination.set_state(&mirrors, PROMOTED).await?;
        let text = format!(
            "{}restored {}. A tier lacks the records that were not uploaded yet, other topics, the offsets of groups, \
             ACLs and users\n",
            table(["TOPIC", "PARTITION", "COMPLETE OFFSETS", "NEXT OFFSET"], rows.into_iter()),
            count(mirrors.len(), "topic")
        );
        self.common.say(&json!({ "dry_run": false, "partitions": described, "warnings": notes.warnings }), &text)?;
        if notes.problems.is_empty() { Ok(()) } else { Err(TierError::NotRestored(notes.problems).into()) }
    }

    async fn import(&self, partitions: &[&StoredPartition], writers: &mut [Writer]) -> Result<Vec<Restored>, Failure> {
        let importer = Importer {
            source: self.source(),
            destination: self.destination,
            skips_lost: self.skips_lost,
            on_event: &progress("restored", "partition"),
            partitions: partitions.len(),
            done: Cell::new(0),
            bytes: Cell::new(0),
        };
        let imports = partitions.iter().zip(writers).map(|(partition, writer)| importer.import(partition, writer));
        stream::iter(imports).buffered(PARTITIONS_AT_ONCE).try_collect().await
    }
}

fn has_name(topic: &StoredTopic, name: &str) -> bool {
    topic.name() == name || topic.id.to_string() == name
}

fn label(topic: &StoredTopic) -> String {
    let name = topic.description.as_ref().map_or("a topic without a description", |it| &it.topic);
    match topic.deleted_at.and_then(|at| jiff::Timestamp::from_millisecond(at.0).ok()) {
        Some(at) => format!("{name}, with the id {}, deleted at {at:.0}", topic.id),
        None => format!("{name}, with the id {}", topic.id),
    }
}

fn named(topics: &[PlannedTopic]) -> Vec<(Str, &Topic)> {
    topics.iter().map(|planned| (planned.name.clone(), &planned.topic)).collect()
}

fn row(writer: &Writer, Restored { complete, end, .. }: &Restored) -> [String; 4] {
    let complete =
        if complete.is_empty() { "-".to_owned() } else { format!("{} to {}", complete.start, complete.end - 1) };
    [writer.topic().to_string(), writer.partition().to_string(), complete, end.to_string()]
}

fn describe(writer: &Writer, restored: &Restored) -> Value {
    let lost = restored.lost.iter().map(|gap| json!({ "first_offset": gap.start, "last_offset": gap.end - 1 }));
    json!({
        "topic": writer.topic().as_str(), "partition": writer.partition(), "next_offset": restored.end,
        "complete_from": restored.complete.start, "complete_before": restored.complete.end,
        "lost": lost.collect::<Value>(), "undecided_records": restored.undecided_records,
        "stopped": restored.stop.as_ref().map(ToString::to_string),
    })
}
