//! The topics of an application as they are in the cluster: their checks, and the creation of the internal ones.
//!
//! Invariant: in a subtopology with a store, all inputs and changelogs have the same partition count, and that count
//! never changes. Otherwise a key's records and its state would be in different tasks.

use std::collections::{BTreeMap, BTreeSet};

use kauri_client::{
    Admin, Client, ErrorKind, NewTopic, Str,
    admin::{GroupOffsets, TopicDescription},
};

use crate::{
    Error, Result,
    topology::{Graph, StoreSpec},
};

pub(super) const RESET: &str = "or reset the application with App::reset, which deletes its state";

pub(super) struct Layout {
    /// The inputs and changelogs.
    topics: BTreeMap<Str, TopicLayout>,
    /// The number of tasks of each subtopology.
    tasks: Vec<i32>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TopicLayout {
    pub(super) id: [u8; 16],
    pub(super) partitions: i32,
    /// A changelog's `delete.retention.ms`.
    pub(super) tombstone_retention_ms: i64,
}

impl TopicLayout {
    fn of(topic: &TopicDescription) -> Self {
        let partitions = i32::try_from(topic.partitions.len()).expect("partitions are numbered by an i32");
        Self { id: topic.id.0, partitions, tombstone_retention_ms: 0 }
    }
}

impl Layout {
    /// Checks all topics, and creates the missing internal ones.
    pub(super) async fn prepare(kauri: &Client, graph: &Graph) -> Result<Self> {
        let admin = kauri.admin();
        let is_external = |topic: &Str| graph.repartitioner(topic).is_none();
        let inputs = graph.inputs().map(|(topic, _)| topic.clone()).filter(is_external).collect();
        let mut topics = find(&admin, &inputs, "input", false).await?;
        let tasks = count_tasks(graph, &topics)?;
        find(&admin, &graph.sinks.iter().filter(|it| is_external(it)).cloned().collect(), "output", true).await?;

        let repartitions = graph.inputs().filter(|(topic, _)| !is_external(topic));
        let repartitions = repartitions.map(|(topic, subtopology)| (topic, tasks[subtopology], Internal::Repartition));
        let changelogs = graph.stores.iter().map(|it| (&it.changelog, tasks[it.subtopology], Internal::Changelog));
        let internal: Vec<_> = repartitions.chain(changelogs).collect();
        // Check the existing ones before any is created with a count that the check would refuse.
        let existing = admin.describe_topics(graph.internal_topics().map(Str::as_str).collect::<Vec<_>>()).await?;
        let mut missing = Vec::new();
        for (name, partitions, kind) in &internal {
            match existing.get(*name) {
                Some(Ok(topic)) => check_count(name, TopicLayout::of(topic).partitions, *partitions)?,
                Some(Err(_)) | None => missing.push(kind.new_topic(name).partitions(*partitions)),
            }
        }
        for topic in missing {
            let name = topic.name.clone();
            admin.ensure_topic(topic).await.map_err(|error| refused(&name, "created", error))?;
        }
        topics.extend(find(&admin, &graph.internal_topics().cloned().collect(), "internal", false).await?);
        for (name, partitions, kind) in internal {
            let topic = topics.get_mut(name).expect("every topic of the topology was described");
            check_count(name, topic.partitions, partitions)?;
            topic.tombstone_retention_ms = kind.check_config(&admin, name).await?;
        }
        check_offsets(kauri, graph).await?;
        Ok(Self { topics, tasks })
    }

    pub(super) fn tasks(&self, subtopology: usize) -> i32 {
        self.tasks[subtopology]
    }

    /// An input or a changelog.
    pub(super) fn topic(&self, name: &Str) -> TopicLayout {
        self.topics[name]
    }

    /// Whether a topic has grown, is gone or was created again.
    pub(super) async fn has_changed(&self, admin: &Admin) -> bool {
        let found = admin.wait_for_topics(&self.topics.keys().cloned().collect(), false).await.unwrap_or_default();
        self.topics.iter().any(|(name, known)| match found.get(name) {
            Some(Ok(topic)) => TopicLayout::of(topic).partitions > known.partitions || topic.id.0 != known.id,
            Some(Err(error)) => error.kind() == ErrorKind::NotFound,
            None => false,
        })
    }
}

/// Refuses an application that has state, but whose group has lost all offsets. A restore notices that too, but by then
/// the tasks before a repartition have repeated their work.
async fn check_offsets(kauri: &Client, graph: &Graph) -> Result<()> {
    let admin = kauri.admin();
    let has_offsets = |offsets: kauri_client::Result<GroupOffsets>| match offsets {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        offsets => offsets.map(|offsets| !offsets.is_empty()),
    };
    if graph.stores.is_empty() || has_offsets(admin.group_offsets(&graph.app).await)? {
        return Ok(());
    }
    for store in &graph.stores {
        let offsets = admin.offsets(&store.changelog).await?.into_iter().filter(|(_, offsets)| !offsets.is_empty());
        let ends: Vec<_> =
            offsets.map(|(partition, offsets)| (store.changelog.as_str(), partition, offsets.end)).collect();
        let subscribe = kauri.subscribe(&store.changelog).consumer_config(|config| config.read_committed = true);
        if ends.is_empty() || subscribe.await?.next_until(&ends).await?.is_none() {
            continue;
        }
        // Another instance may just have made the first commit.
        if has_offsets(admin.stable_group_offsets(&graph.app).await)? {
            break;
        }
        return Err(state_without_offsets(graph, store, graph.inputs().map(|(topic, _)| topic)));
    }
    Ok(())
}

pub(super) fn state_without_offsets<'a>(
    graph: &Graph,
    store: &StoreSpec,
    topics: impl Iterator<Item = &'a Str>,
) -> Error {
    Error::Topics(format!(
        "the store {} has state, but the group {} has no offsets for {}, so records could count twice; the offsets were \
         deleted or have expired, or the inputs have changed. Set them with `kauri group reset-offsets`, {RESET}",
        store.name,
        graph.app,
        topics.map(Str::as_str).collect::<Vec<_>>().join(", ")
    ))
}

/// Describes topics that must exist. With `creates`, the broker creates them if it is configured to.
async fn find(admin: &Admin, names: &BTreeSet<Str>, role: &str, creates: bool) -> Result<BTreeMap<Str, TopicLayout>> {
    let (mut found, mut missing) = (BTreeMap::new(), Vec::new());
    if names.is_empty() {
        return Ok(found);
    }
    let mut topics = admin.wait_for_topics(names, creates).await?;
    for name in names {
        match topics.remove(name) {
            Some(Ok(topic)) => drop(found.insert(name.clone(), TopicLayout::of(&topic))),
            Some(Err(error)) if error.kind() != ErrorKind::NotFound => return Err(refused(name, "described", error)),
            Some(Err(_)) | None => missing.push(name.as_str()),
        }
    }
    let Some(first) = missing.first() else { return Ok(found) };
    let missing = missing.join(", ");
    Err(Error::Topics(format!(
        "{role} topics do not exist: {missing}; create each, as with `kauri topic create {first}`"
    )))
}

/// Names the topic in an error that a retry will not cure.
fn refused(topic: &str, action: &str, error: kauri_client::Error) -> Error {
    if error.is_retriable() {
        error.into()
    } else {
        Error::Topics(format!("topic {topic} cannot be {action}: {error}"))
    }
}

/// The number of tasks of each subtopology: the largest count of its external inputs, or else of the subtopologies that
/// write its repartition topics.
fn count_tasks(graph: &Graph, external: &BTreeMap<Str, TopicLayout>) -> Result<Vec<i32>> {
    let mut own = Vec::new();
    for subtopology in &graph.subtopologies {
        let inputs = subtopology.inputs.iter();
        let counts: Vec<_> = inputs.filter_map(|it| Some((&it.topic, external.get(&it.topic)?.partitions))).collect();
        if !subtopology.stores.is_empty() && counts.iter().any(|(_, count)| *count != counts[0].1) {
            let counts: Vec<_> = counts.iter().map(|(topic, count)| format!("{topic} has {count}")).collect();
            return Err(Error::Topics(format!(
                "topics that are joined or aggregated together need equal partition counts, but {}; repartition the \
                 stream of one, or use topics with equal counts",
                counts.join(" and ")
            )));
        }
        own.push(counts.into_iter().map(|(_, count)| count).max());
    }
    let mut tasks: Vec<i32> = own.iter().map(|count| count.unwrap_or(0)).collect();
    // Each round carries the counts over one more repartition.
    for _ in 0..tasks.len() {
        for (topic, reader) in graph.inputs().filter(|(_, reader)| own[*reader].is_none()) {
            tasks[reader] = tasks[reader]
                .max(tasks[graph.repartitioner(topic).expect("a repartition topic has a subtopology that writes it")]);
        }
    }
    Ok(tasks)
}

fn check_count(topic: &str, has: i32, needs: i32) -> Result<()> {
    if has == needs {
        return Ok(());
    }
    Err(Error::Topics(format!(
        "the internal topic {topic} has {has} partitions, but the input topics now have {needs}, so keys would be in \
         other partitions than their state; use inputs with {has} partitions, {RESET}"
    )))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Internal {
    Changelog,
    Repartition,
}

impl Internal {
    /// The settings without which the topic loses records.
    fn required(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Changelog => &[("cleanup.policy", "compact")],
            Self::Repartition => &[
                ("cleanup.policy", "delete"),
                ("retention.ms", "-1"),
                ("retention.bytes", "-1"),
                ("message.timestamp.type", "CreateTime"),
            ],
        }
    }

    fn new_topic(self, name: &str) -> NewTopic {
        // Only closed segments are compacted or deleted, so small ones keep restores short and free the disk early.
        let topic = NewTopic::new(name).config("segment.bytes", "67108864");
        // Event times may lie anywhere, and an instance's clock may be wrong.
        let unlimited = i64::MAX.to_string();
        let topic = topic.config("message.timestamp.before.max.ms", &unlimited);
        let topic = topic.config("message.timestamp.after.max.ms", &unlimited);
        self.required().iter().fold(topic, |topic, (key, value)| topic.config(key, value))
    }

    /// Returns the topic's `delete.retention.ms`.
    async fn check_config(self, admin: &Admin, name: &str) -> Result<i64> {
        let config = admin.topic_config(name).await.map_err(|error| refused(name, "described", error))?;
        let value = |key: &str| config.get(key).and_then(|entry| entry.value.as_deref()).unwrap_or_default();
        for (key, required) in self.required() {
            if value(key) != *required {
                return Err(Error::Topics(format!(
                    "the internal topic {name} has {key}={}, with which it loses records; run `kauri topic configure \
                     {name} --set {key}={required}` if it has lost none yet, {RESET}",
                    value(key)
                )));
            }
        }
        Ok(value("delete.retention.ms").parse().unwrap_or(0))
    }
}
