//! The topics of an application as they are in the cluster: their checks, and the creation of the internal ones.
//!
//! Invariant: in a subtopology with a store, all inputs and changelogs have the same partition count, and that count
//! never changes. Otherwise a key's records and its state would be in different tasks.

use std::collections::{BTreeMap, BTreeSet};

use kauri_client::{
    Admin, Client, ErrorKind, NewTopic, Start, Str,
    admin::{GroupOffsets, TopicDescription},
};

use crate::{
    Error, Result,
    topology::{Graph, StoreSpec},
};

pub(super) const RESET: &str = "or reset the application with App::reset, which deletes its state";

pub(super) struct Layout {
    /// The inputs and the internal topics.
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
        let inputs = graph.sources().map(|it| it.topic.clone()).collect();
        let outputs = graph.sinks.iter().filter(|it| is_external(it)).cloned().collect();
        let mut topics = find(&admin, &inputs, Usage::Input).await?;
        find(&admin, &outputs, Usage::Output).await?;

        let names = BTreeSet::from_iter(graph.internal_topics().cloned().chain([graph.topology_topic()]));
        let existing = admin.describe_topics(Vec::from_iter(names.iter().map(Str::as_str))).await?.into_iter();
        let mut known = topics.clone();
        known.extend(existing.filter_map(|(name, topic)| Some((name, TopicLayout::of(&topic.ok()?)))));
        let tasks = (0..graph.subtopologies.len()).map(|index| count_tasks(graph, index, &known));
        let tasks = tasks.collect::<Result<Vec<_>>>()?;
        let internal = internal_topics(graph, &tasks, &known);
        create_missing(&admin, &internal, &known).await?;

        // Another instance may have created some of them meanwhile, with other counts.
        topics.extend(find(&admin, &names, Usage::Internal).await?);
        for InternalTopic { name, partitions, kind } in &internal {
            let topic = topics.get_mut(name).expect("every topic of the topology was described");
            check_count(name, topic.partitions, *partitions)?;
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

/// An internal topic as the topology needs it.
struct InternalTopic {
    name: Str,
    partitions: i32,
    kind: Internal,
}

/// `tasks` has the number of tasks of each subtopology, and `known` has the topics that exist.
fn internal_topics(graph: &Graph, tasks: &[i32], known: &BTreeMap<Str, TopicLayout>) -> Vec<InternalTopic> {
    let mut topics = vec![InternalTopic { name: graph.topology_topic(), partitions: 1, kind: Internal::Topology }];
    for (subtopology, count) in graph.subtopologies.iter().zip(tasks) {
        for input in &subtopology.inputs {
            let Some(repartition) = graph.repartitions.get(&input.topic) else { continue };
            // Without state, the inputs of a task need no equal counts.
            let own = known.get(&input.topic).map(|it| it.partitions).filter(|_| subtopology.stores.is_empty());
            let partitions = repartition.partitions.or(own).unwrap_or(*count);
            topics.push(InternalTopic { name: input.topic.clone(), partitions, kind: Internal::Repartition });
        }
    }
    for store in &graph.stores {
        let partitions = tasks[store.subtopology];
        topics.push(InternalTopic { name: store.changelog.clone(), partitions, kind: Internal::Changelog });
    }
    topics
}

async fn create_missing(admin: &Admin, internal: &[InternalTopic], known: &BTreeMap<Str, TopicLayout>) -> Result<()> {
    // Check the existing ones before any is created with a count that the check would refuse.
    let mut missing = Vec::new();
    for InternalTopic { name, partitions, kind } in internal {
        match known.get(name) {
            Some(topic) => check_count(name, topic.partitions, *partitions)?,
            None => missing.push(kind.new_topic(name).partitions(*partitions)),
        }
    }
    for topic in missing {
        let name = topic.name.clone();
        admin.ensure_topic(topic).await.map_err(|error| refused(&name, "created", error))?;
    }
    Ok(())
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
        if !has_records(kauri, &store.changelog, |_| 0).await? {
            continue;
        }
        // Another instance may just have made the first commit.
        if has_offsets(admin.stable_group_offsets(&graph.app).await)? {
            break;
        }
        return Err(state_without_offsets(graph, store, graph.inputs().map(|(input, _)| &input.topic)));
    }
    Ok(())
}

/// Whether a topic exists, and has a committed record at or after the offset that `from` gives for its partition.
pub(super) async fn has_records(kauri: &Client, topic: &str, from: impl Fn(i32) -> i64) -> Result<bool> {
    let offsets = match kauri.admin().offsets(topic).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        offsets => offsets?,
    };
    for (partition, offsets) in offsets {
        let start = from(partition).max(offsets.start);
        if start < offsets.end {
            let subscribe =
                kauri.subscribe(topic).existing_topics_only().partitions([partition]).start(Start::Offset(start));
            let mut records = subscribe.consumer_config(|config| config.read_committed = true).await?;
            if records.next_until(&[(topic, partition, offsets.end)]).await?.is_some() {
                return Ok(true);
            }
        }
    }
    Ok(false)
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

/// What the application uses a topic for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Usage {
    Input,
    Output,
    Internal,
}

/// Describes topics that must exist. The broker creates missing outputs if it is configured to.
async fn find(admin: &Admin, names: &BTreeSet<Str>, usage: Usage) -> Result<BTreeMap<Str, TopicLayout>> {
    let mut found = BTreeMap::new();
    let mut missing = Vec::new();
    if names.is_empty() {
        return Ok(found);
    }
    let mut topics = admin.wait_for_topics(names, usage == Usage::Output).await?;
    for name in names {
        match topics.remove(name) {
            Some(Ok(topic)) => {
                found.insert(name.clone(), TopicLayout::of(&topic));
            }
            Some(Err(error)) if error.kind() != ErrorKind::NotFound => return Err(refused(name, "described", error)),
            Some(Err(_)) | None => missing.push(name.as_str()),
        }
    }
    let Some(first) = missing.first() else { return Ok(found) };
    let role = match usage {
        Usage::Input => "input",
        Usage::Output => "output",
        Usage::Internal => "internal",
    };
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

/// The number of tasks of a subtopology: the largest count that its inputs have or are given. If they have none yet, it
/// is that of the subtopologies that write them. `known` has the topics that exist.
fn count_tasks(graph: &Graph, index: usize, known: &BTreeMap<Str, TopicLayout>) -> Result<i32> {
    let subtopology = &graph.subtopologies[index];
    let inputs = subtopology.inputs.iter().map(|input| &input.topic);
    let has_state = !subtopology.stores.is_empty();
    let existing = |topic: &Str| known.get(topic).map(|it| it.partitions);
    let given = |topic| graph.repartitions.get(topic).map_or_else(|| existing(topic), |it| it.partitions);
    let counts: Vec<_> = inputs.clone().filter_map(|topic| Some((topic, given(topic)?))).collect();
    if has_state && counts.iter().any(|(_, count)| *count != counts[0].1) {
        let counts: Vec<_> = counts.iter().map(|(topic, count)| format!("{topic} has {count}")).collect();
        return Err(Error::Topics(format!(
            "topics that are joined or aggregated together need equal partition counts, but {}; repartition the \
             stream of one, or use topics with equal counts",
            counts.join(" and ")
        )));
    }
    let changelogs = subtopology.stores.iter().map(|store| &graph.stores[store.0].changelog);
    let given = counts.into_iter().map(|(_, count)| count).max();
    let existing = inputs.clone().chain(changelogs).filter_map(existing).max();
    // With state the given count decides, so that `check_count` refuses an internal topic that has another.
    let count = if has_state { given.or(existing) } else { given.max(existing) };
    match count {
        Some(count) => Ok(count),
        None => {
            let mut writers = inputs.filter_map(|topic| graph.repartitioner(topic));
            writers.try_fold(1, |most, writer| Ok(count_tasks(graph, writer, known)?.max(most)))
        }
    }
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
    Topology,
}

impl Internal {
    /// The settings without which the topic loses records.
    fn required(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Changelog => &[("cleanup.policy", "compact")],
            Self::Repartition | Self::Topology => &[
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
