//! The description of the topology that the cluster keeps, and the check of a changed topology against it.
//!
//! The topic `<app>-topology` has one JSON record for each version. A record counts if its number is one more than that
//! of the last one that counts, so of two instances that write at once, the later checks again. One with the
//! same number and description only tells that an input was created again. Invariant: tasks run
//! only the newest version, and each version has passed the check against the one before it.
//!
//! Version records have no key. Each record with a key holds a [`FirstCommit`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
};

use kauri_client::{Client, CommittedOffset, ErrorKind, FORMAT_HEADER, NewRecord, Start, Str, admin::TopicDescription};
use serde::{Deserialize, Serialize};

use super::layout::{Layout, RESET, has_records};
use crate::{
    Error, Result,
    task::{Partitioners, Words, check_format},
    topology::{Graph, SORT_LABEL, StoreKind, StoreSpec},
};

const UNPOISONED: &str = "nothing panics while the version is locked";

/// All of a topology that gives its topics and offsets their meaning.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Description {
    /// See [`Topology::describe`](crate::Topology::describe).
    operators: String,
    inputs: BTreeSet<String>,
    /// The format of each changelog and of each repartition topic.
    changelogs: BTreeMap<String, String>,
    repartitions: BTreeMap<String, String>,
    loaded_first: BTreeSet<String>,
    /// By changelog: how many milliseconds after their time its windows close and its timers fire.
    delays: BTreeMap<String, i64>,
    /// By changelog: the inputs whose records a table has.
    sources: BTreeMap<String, BTreeSet<String>>,
    /// By changelog: see [`StoreSpec::placed_by`].
    #[serde(default)]
    placed_by: BTreeMap<String, BTreeSet<String>>,
    /// By repartition topic: the operators before it and after it.
    #[serde(default)]
    sides: BTreeMap<String, [Vec<String>; 2]>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Entry {
    /// 0 stands for an application that has never started.
    version: u64,
    description: Description,
    /// The internal topics of earlier versions that this one lacks.
    retired: BTreeSet<String>,
    /// The ends of the partitions of each topic that is loaded first, when it was added.
    loaded_to: BTreeMap<String, Vec<i64>>,
    /// The id of each input.
    ids: BTreeMap<String, String>,
    /// The inputs that an upgrade has added, so a store may be older than their offsets.
    added: BTreeSet<String>,
    /// The changelogs of the version before this one.
    #[serde(default)]
    earlier_changelogs: BTreeSet<String>,
    /// Keyed by topic and partition. Each is stored as a separate record, not in this entry.
    #[serde(skip)]
    first_commits: BTreeMap<(String, i32), FirstCommit>,
}

/// Says that the group has committed an offset for an input partition. It is written in the same transaction as that
/// offset, and stays when the offset expires.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct FirstCommit {
    topic: String,
    partition: i32,
    topic_id: [u8; 16],
    /// It changes only in a restore or a mirror, which also copy the offsets.
    topology_topic_id: [u8; 16],
}

impl FirstCommit {
    pub(super) fn new(graph: &Graph, layout: &Layout, topic: &Str, partition: i32) -> Self {
        let (topic_id, topology_topic_id) = (layout.topic(topic).id, layout.topic(&graph.topology_topic()).id);
        Self { topic: topic.to_string(), partition, topic_id, topology_topic_id }
    }

    pub(super) fn record(&self) -> NewRecord<'static> {
        let json = serde_json::to_vec(self).expect("a first commit consists of text and numbers");
        NewRecord::new(json).key("first-commit").partition(0)
    }

    fn key(&self) -> (String, i32) {
        (self.topic.clone(), self.partition)
    }
}

/// The version that an instance runs.
pub(super) struct Version {
    /// With the end of the topic as of its reading.
    entry: Mutex<(Entry, i64)>,
}

impl Description {
    fn of(graph: &Graph) -> Self {
        let timers =
            graph.subtopologies.iter().flat_map(|it| &it.timers).map(|it| (&graph.stores[it.store.0], it.delay));
        let timers = timers.filter(|(store, _)| store.kind != StoreKind::Side);
        let tables = graph.stores.iter().filter(|store| store.kind == StoreKind::Table);
        Self {
            operators: graph.text.clone(),
            sides: graph.repartitions.iter().map(|(topic, it)| (topic.to_string(), it.sides.clone())).collect(),
            placed_by: graph
                .stores
                .iter()
                .map(|it| (it.changelog.to_string(), it.placed_by.iter().map(Str::to_string).collect()))
                .collect(),
            inputs: graph.inputs().map(|(input, _)| input.topic.to_string()).collect(),
            delays: timers.map(|(store, delay)| (store.changelog.to_string(), delay)).collect(),
            sources: tables
                .map(|it| (it.changelog.to_string(), it.sources.iter().map(Str::to_string).collect()))
                .collect(),
            changelogs: graph.stores.iter().map(|store| (store.changelog.to_string(), store.format.clone())).collect(),
            repartitions: graph.repartitions.iter().map(|(topic, it)| (topic.to_string(), it.format.clone())).collect(),
            loaded_first: graph.sources().filter(|it| it.is_loaded_first).map(|it| it.topic.to_string()).collect(),
        }
    }

    /// Why the records that wait in a repartition topic do not fit the next version.
    fn repartition_change(&self, new: &Self, topic: &str) -> Option<&'static str> {
        if self.repartitions.get(topic) != new.repartitions.get(topic) {
            return Some("is removed or has other codecs");
        }
        let (old, new) = (self.sides.get(topic)?, new.sides.get(topic)?);
        let count = |side: &[String], label: &String| side.iter().filter(|it| *it == label).count();
        let has_more = |one: &[String], other: &[String]| one.iter().any(|it| count(one, it) > count(other, it));
        // The label may change on the way, as from `map` to `map_values`.
        let has_left = |side: usize| has_more(&old[side], &new[side]) && has_more(&new[1 - side], &old[1 - side]);
        (has_left(0) || has_left(1)).then_some("loses an operator on one side and gains one on the other")
    }

    fn internal_topics(&self) -> impl Iterator<Item = &String> {
        self.changelogs.keys().chain(self.repartitions.keys())
    }
}

impl Version {
    /// Refuses a topology that would give wrong results with the state in the cluster. It changes nothing.
    pub(super) async fn check(kauri: &Client, graph: &Graph) -> Result<()> {
        checked(kauri, graph).await.map(drop)
    }

    /// As at the start, after topics have changed. An older version is about to lose its tasks anyway.
    pub(super) async fn check_again(&self, kauri: &Client, graph: &Graph) -> Result<()> {
        if self.is_newest(kauri, graph).await? {
            let newest = Self::register(kauri, graph).await?.entry.into_inner().expect(UNPOISONED);
            *self.entry.lock().expect(UNPOISONED) = newest;
        }
        Ok(())
    }

    /// Refuses internal topics that another application has: `shop` and `shop-eu` can both name `shop-eu-n-changelog`.
    pub(super) async fn check_names(kauri: &Client, graph: &Graph, topics: impl Iterator<Item = &Str>) -> Result<()> {
        let topics = Vec::from_iter(topics);
        let names = topics.iter().flat_map(|topic| topic.match_indices('-').rev().skip(1).map(|(at, _)| &topic[..at]));
        for app in BTreeSet::from_iter(names.filter(|app| *app != graph.app)) {
            let other = match read(kauri, &format!("{app}-topology")).await {
                Err(Error::Client(error)) if error.kind() == ErrorKind::AccessDenied => continue,
                other => other?.0.description,
            };
            if let Some(topic) = other.internal_topics().find(|it| topics.iter().any(|own| own.as_str() == *it)) {
                return Err(Error::Topics(format!(
                    "the topic {topic} belongs to the application {app}; give the store or the repartition another name"
                )));
            }
        }
        Ok(())
    }

    /// Makes the topology the newest version, unless it is that already. Its topics must exist.
    pub(super) async fn register(kauri: &Client, graph: &Graph) -> Result<Self> {
        let description = Description::of(graph);
        loop {
            let (old, end, ids) = checked(kauri, graph).await?;
            if old.description == description && old.ids == ids {
                return Ok(Self { entry: Mutex::new((old, end)) });
            }
            let mut retired = BTreeSet::from_iter(old.retired.iter().chain(old.description.internal_topics()).cloned());
            description.internal_topics().for_each(|topic| drop(retired.take(topic)));
            let mut loaded_to = BTreeMap::new();
            for topic in &description.loaded_first {
                let ends = kauri.admin().offsets(topic).await?.into_values().map(|offsets| offsets.end).collect();
                let known = old.loaded_to.get(topic).filter(|_| old.ids.get(topic) == ids.get(topic));
                loaded_to.insert(topic.clone(), known.cloned().unwrap_or(ends));
            }
            let is_added = |topic: &&String| old.added.contains(*topic) || !old.description.inputs.contains(*topic);
            let added = description.inputs.iter().filter(is_added).filter(|_| old.version > 0).cloned().collect();
            let version = old.version + u64::from(old.description != description);
            let earlier_changelogs = old.description.changelogs.keys().cloned().collect();
            let new = Entry {
                version,
                description: description.clone(),
                retired,
                loaded_to,
                ids,
                added,
                earlier_changelogs,
                ..Entry::default()
            };
            let is_new = |store: &&StoreSpec| !old.description.changelogs.contains_key(&*store.changelog);
            for store in graph.stores.iter().filter(is_new).filter(|_| old.version > 0) {
                tracing::warn!(
                    store = store.name,
                    "a new store starts empty, and gets only input that is not read yet"
                );
            }
            let json = serde_json::to_vec(&new).expect("a description consists of text and numbers");
            kauri.send(&graph.topology_topic(), json).partition(0).await?;
        }
    }

    /// The internal topics that earlier versions have left.
    pub(super) async fn other_topics(kauri: &Client, graph: &Graph) -> Result<Vec<String>> {
        let (Entry { description, retired, .. }, _) = read(kauri, &graph.topology_topic()).await?;
        let topics = description.internal_topics().chain(&retired);
        Ok(topics.filter(|topic| topic.starts_with(&format!("{}-", graph.app))).cloned().collect())
    }

    pub(super) fn number(&self) -> u64 {
        self.entry.lock().expect(UNPOISONED).0.version
    }

    pub(super) fn loaded_to(&self, topic: &str, partition: i32) -> i64 {
        let (entry, _) = &*self.entry.lock().expect(UNPOISONED);
        entry.loaded_to.get(topic).and_then(|ends| ends.get(partition as usize)).copied().unwrap_or(0)
    }

    pub(super) fn has_kept(&self, changelog: &str) -> bool {
        self.entry.lock().expect(UNPOISONED).0.earlier_changelogs.contains(changelog)
    }

    pub(super) fn has_added(&self, input: &str) -> bool {
        self.entry.lock().expect(UNPOISONED).0.added.contains(input)
    }

    pub(super) fn has_recorded(&self, commit: &FirstCommit) -> bool {
        self.entry.lock().expect(UNPOISONED).0.first_commits.get(&commit.key()) == Some(commit)
    }

    /// Whether the group must have an offset for this partition. It need not if the input alone was created again.
    pub(super) fn expects_offset(&self, now: &FirstCommit) -> bool {
        let (entry, _) = &*self.entry.lock().expect(UNPOISONED);
        let recorded = entry.first_commits.get(&now.key());
        recorded.is_some_and(|it| it.topic_id == now.topic_id || it.topology_topic_id != now.topology_topic_id)
    }

    /// Whether the newest version still has this instance's topology.
    pub(super) async fn is_newest(&self, kauri: &Client, graph: &Graph) -> Result<bool> {
        let known_end = self.entry.lock().expect(UNPOISONED).1;
        if end(kauri, &graph.topology_topic()).await? == known_end {
            return Ok(true);
        }
        let newest = read(kauri, &graph.topology_topic()).await?;
        let is_newest = newest.0.description == Description::of(graph);
        if is_newest {
            *self.entry.lock().expect(UNPOISONED) = newest;
        }
        Ok(is_newest)
    }
}

/// 0 if the topic is missing.
async fn end(kauri: &Client, topic: &str) -> Result<i64> {
    match kauri.admin().offsets(topic).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
        offsets => Ok(offsets?.get(&0).map_or(0, |offsets| offsets.end)),
    }
}

/// The newest version, and the end of the topic.
async fn read(kauri: &Client, topic: &str) -> Result<(Entry, i64)> {
    let (end, mut newest) = (end(kauri, topic).await?, Entry::default());
    let mut first_commits = BTreeMap::new();
    if end > 0 {
        let subscribe = kauri.subscribe(topic).partitions([0]).start(Start::Earliest);
        let mut records = subscribe.consumer_config(|config| config.read_committed = true).await?;
        while let Some(record) = records.next_until(&[(topic, 0, end)]).await? {
            let format = record.header(FORMAT_HEADER).unwrap_or_default();
            check_format(str::from_utf8(&format).ok(), &format!("the topic {topic}"))?;
            if record.key.is_some() {
                first_commits.extend(serde_json::from_slice(record.bytes()).map(|it: FirstCommit| (it.key(), it)));
                continue;
            }
            let follows = |it: &Entry| it.version == newest.version + u64::from(it.description != newest.description);
            // The first may have any number, if somebody has deleted older records.
            let entry = serde_json::from_slice(record.bytes()).ok().filter(|it| newest.version == 0 || follows(it));
            newest = entry.unwrap_or(newest);
        }
    }
    Ok((Entry { first_commits, ..newest }, end))
}

/// As [`read`], with the ids of the inputs that exist, if the topology may follow that version.
async fn checked(kauri: &Client, graph: &Graph) -> Result<(Entry, i64, BTreeMap<String, String>)> {
    // Read first, so that these are no commits of a version that is added meanwhile.
    let commits = match kauri.admin().group_commits(&graph.app).await {
        Err(error) if error.kind() == ErrorKind::NotFound => BTreeMap::new(),
        commits => commits?,
    };
    Words::check(commits.values())?;
    let has_run = commits.values().any(|committed| Words::of(Some(committed)).is_from_task());
    if has_run {
        // A broker whose metadata lags may not know the topic.
        kauri.admin().wait_for_topics(&[graph.topology_topic()].into(), false).await?;
    }
    let (old, end) = read(kauri, &graph.topology_topic()).await?;
    let new = Description::of(graph);
    let inputs = kauri.admin().describe_topics(Vec::from_iter(new.inputs.iter().map(String::as_str))).await?;
    // A broker whose metadata lags may not know a topic.
    let id = |(name, topic): (Str, kauri_client::Result<TopicDescription>)| {
        Some((name.to_string(), topic.map(|it| it.id.to_string()).ok().or_else(|| old.ids.get(&*name).cloned())?))
    };
    let ids = BTreeMap::from_iter(inputs.into_iter().filter_map(id));
    let is_new = |topic: &&Str| !old.description.internal_topics().any(|old| old == topic.as_str());
    Version::check_names(kauri, graph, graph.internal_topics().filter(is_new)).await?;
    let mut problems = Vec::new();
    for (topic, _) in ids.iter().filter(|(topic, id)| old.ids.get(*topic).is_some_and(|old| old != *id)) {
        // After a restore from a backup, all topics have new ids and their offsets.
        if !commits.keys().any(|(committed, _)| committed.as_str() == topic) {
            problems.extend(recreation_problem(graph, topic, &old.description, &new));
        }
    }
    if old.version == 0 && has_run {
        problems.push(format!(
            "the application has offsets, but the topic {} does not describe it: that was deleted, or an earlier \
             kauri-streams has run it. Give the application a new name",
            graph.topology_topic()
        ));
    } else if old.description != new {
        for store in &graph.stores {
            let is_retired =
                old.retired.contains(&*store.changelog) && has_records(kauri, &store.changelog, |_| 0).await?;
            problems.extend(match old.description.changelogs.get(&*store.changelog) {
                Some(_) => kept_store_problem(graph, store, (&old.description, &new), &commits),
                None => new_store_problem(graph, store, &old.description, is_retired, &commits),
            });
        }
        for (topic, _) in old.description.changelogs.iter().filter(|(_, format)| format.starts_with(SORT_LABEL)) {
            if !new.changelogs.contains_key(topic) && has_records(kauri, topic, |_| 0).await? {
                problems.push(format!(
                    "a {SORT_LABEL} is removed, but records may wait in {topic}. Pause the producers, let the earlier \
                     version send them with App::idle_after, stop it, and run `kauri topic delete {topic}`"
                ));
            }
        }
        for topic in old.description.repartitions.keys() {
            let Some(change) = old.description.repartition_change(&new, topic) else { continue };
            let committed = |partition| commits.get(&(topic.into(), partition)).map_or(0, |it| it.offset);
            if has_members(kauri, graph).await? {
                problems.push(format!(
                    "the repartition topic {topic} {change}, but the earlier version still \
                     writes it. Stop all its instances when their lag is 0, and wait for the session timeout after a crash"
                ));
            } else if has_records(kauri, topic, committed).await? {
                problems.push(format!(
                    "the repartition topic {topic} {change}, but has records that are not \
                     processed. Pause the producers, and run the earlier version until its lag is 0. To go on without \
                     those records, run `kauri topic delete {topic}`"
                ));
            }
        }
    }
    if problems.is_empty() {
        return Ok((old, end, ids));
    }
    Err(Error::Upgrade(format!("the topology cannot take over the state: {}; {RESET}", problems.join("\nand: "))))
}

type Commits = BTreeMap<(Str, i32), CommittedOffset>;

fn rewind(graph: &Graph, topic: &str) -> String {
    format!("`kauri group reset-offsets {} --topic {topic} --to earliest --yes`", graph.app)
}

/// An input has another id than before, and no offsets.
fn recreation_problem(graph: &Graph, topic: &str, old: &Description, new: &Description) -> Option<String> {
    let accept = rewind(graph, topic);
    if let Some(format) = new.repartitions.get(topic) {
        return (old.repartitions.get(topic) == Some(format)).then(|| {
            format!("the repartition topic {topic} was deleted, with any records that waited in it. To go on without them, run {accept}")
        });
    }
    let fed =
        graph.stores.iter().filter(|it| it.sources.contains(topic) && old.changelogs.contains_key(&*it.changelog));
    let stores = Vec::from_iter(fed.map(|store| store.name)).join(" and ");
    (!stores.is_empty()).then(|| {
        format!(
            "the topic {topic} was created again, and {stores} has state from the deleted one, whose unread records \
             are lost. Give {stores} a new name, or to keep that state, run {accept}"
        )
    })
}

fn kept_store_problem(
    graph: &Graph,
    store: &StoreSpec,
    (old, new): (&Description, &Description),
    commits: &Commits,
) -> Option<String> {
    let StoreSpec { name, changelog, format, .. } = store;
    let (changelog, inputs) = (changelog.as_str(), &graph.subtopologies[store.subtopology].inputs);
    let before = &old.changelogs[changelog];
    let delays = old.delays.get(changelog).zip(new.delays.get(changelog));
    let sources = old.sources.get(changelog).zip(new.sources.get(changelog));
    let is_moved =
        inputs.iter().any(|it| new.repartitions.contains_key(&*it.topic) && !old.inputs.contains(&*it.topic));
    let is_placed_otherwise = |((topic, _), committed): (&(Str, i32), _)| {
        store.sources.contains(topic) && !Partitioners::may_be_java(Words::of(Some(committed)))
    };
    let is_joined =
        |topic: &Str| inputs.iter().any(|it| it.topic == *topic && it.partitioners == Some(Partitioners::JAVA));
    let (placed, places) =
        (old.placed_by.get(changelog).unwrap_or(&new.placed_by[changelog]), &new.placed_by[changelog]);
    let was_placed_otherwise = commits.iter().any(|((topic, _), committed)| {
        placed.contains(topic.as_str()) && !Partitioners::may_be_java(Words::of(Some(committed)))
    });
    // A task checks the keys of a joined topic, and of one whose repartition was removed.
    let is_unchecked = |topic: &&String| {
        let was_repartitioned =
            old.inputs.contains(*topic) && placed.iter().all(|it| old.repartitions.contains_key(it));
        !new.repartitions.contains_key(*topic) && !is_joined(&topic.as_str().into()) && !was_repartitioned
    };
    let mut switched = places.difference(placed).filter(|_| places.is_disjoint(placed));
    let change = if before != format && !(store.kind == StoreKind::Timers && format.starts_with(before)) {
        format!("was the {before}, and is now the {format}")
    } else if let Some((before, delay)) = delays.filter(|(before, delay)| delay < before) {
        format!(
            "waited {before} ms for its grace and earlier operators, and with {delay} ms its open results would be late"
        )
    } else if let Some(topic) = sources.and_then(|(old, new)| old.difference(new).next()) {
        format!("has rows of {topic}, which no longer reaches it")
    } else if is_moved && commits.iter().any(is_placed_otherwise) {
        "has its keys where another partitioner has put them, and is now behind a repartition".to_owned()
    } else if commits.iter().filter(|((topic, _), _)| is_joined(topic)).any(is_placed_otherwise) {
        "has its keys where another partitioner has put them, and is now joined without Topic::own_partitioner"
            .to_owned()
    } else if let Some(topic) = switched.clone().next().filter(|_| was_placed_otherwise) {
        format!("has its keys where another partitioner has put them, and now reads {topic}")
    } else if let Some(topic) = switched.find(is_unchecked) {
        return Some(format!(
            "the store {name} now reads {topic}, whose partitioner may put a key into another task than its state. \
             Repartition {topic} before the store, or give the store a new name, with which it starts empty"
        ));
    } else {
        return None;
    };
    Some(format!("the store {name} {change}. Undo that, or give the store a new name, with which it starts empty"))
}

fn new_store_problem(
    graph: &Graph,
    store: &StoreSpec,
    old: &Description,
    is_retired: bool,
    commits: &Commits,
) -> Option<String> {
    let StoreSpec { name, changelog, .. } = store;
    if is_retired {
        return Some(format!(
            "the store {name} was removed for a while, so its state is outdated. To start it empty, run `kauri topic \
             delete {changelog}`"
        ));
    } else if store.kind != StoreKind::Table && !store.kind.follows_table() {
        return None;
    }
    let commits = Vec::from_iter(commits.iter().filter(|((topic, _), _)| store.sources.contains(topic)));
    let is_read = |it: &CommittedOffset| it.offset > 0 && Words::of(Some(it)).is_from_task();
    let read = BTreeSet::from_iter(commits.iter().filter(|(_, it)| is_read(it)).map(|((topic, _), _)| topic));
    let is_rewound = |it: &CommittedOffset| it.offset > 0 || !Words::of(Some(it)).is_from_task();
    let again = BTreeSet::from_iter(commits.iter().filter(|(_, it)| is_rewound(it)).map(|((topic, _), _)| topic));
    let kept =
        graph.stores.iter().filter(|it| old.changelogs.contains_key(&*it.changelog) && it.kind != StoreKind::Side);
    let is_in_the_way = |it: &&StoreSpec| {
        store.earlier_stores.contains(it.name) && !commits.is_empty()
            || it.kind.counts_repeats() && it.sources.iter().any(|topic| again.contains(topic))
    };
    let others = Vec::from_iter(kept.filter(is_in_the_way).map(|it| it.name)).join(" and ");
    let rewinds =
        |topics: &mut dyn Iterator<Item = &Str>| Vec::from_iter(topics.map(|it| rewind(graph, it))).join(" and ");
    let repeats = "That repeats all output of that input";
    if !others.is_empty() {
        return Some(format!(
            "the store {name} is new, and would lack the entries of input that {others} has already. Give {others} a \
             new name too, stop the application, and read the input again with {}. {repeats}",
            rewinds(&mut store.sources.iter())
        ));
    }
    (!read.is_empty()).then(|| {
        format!(
            "the table {name} is new, but its input has been read already, so it would lack entries. Stop the \
             application, and read the input again with {}. {repeats}",
            rewinds(&mut read.into_iter())
        )
    })
}

async fn has_members(kauri: &Client, graph: &Graph) -> Result<bool> {
    match kauri.admin().describe_group(&graph.app).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        group => Ok(!group?.members.is_empty()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Store, Stream, Topic, Topology};

    type Numbers = Stream<u64, u64>;

    fn counting(topic: &'static str, operators: fn(Numbers) -> Numbers) -> Graph {
        let (topic, store) = (Topic::<u64, u64>::new(topic), Store::<u64, u64>::new("counts"));
        Topology::build("app", |t| drop(operators(t.stream(topic)).count(store))).unwrap()
    }

    fn moved(numbers: Numbers) -> Numbers {
        numbers.repartition::<u64, u64>("moved")
    }

    #[test]
    fn an_operator_that_moves_across_a_repartition_is_noticed() {
        let before = Description::of(&counting("a", |it| moved(it.map_values(|it| it + 1))));
        let after = Description::of(&counting("a", |it| moved(it).map_values(|it| it + 1)));
        let without = Description::of(&counting("a", moved));
        let is_noticed = |old: &Description, new| old.repartition_change(new, "app-moved-repartition").is_some();
        assert!(is_noticed(&before, &after) && is_noticed(&after, &before));
        assert!(!is_noticed(&without, &after) && !is_noticed(&before, &without));
    }

    #[test]
    fn a_store_takes_another_topic_only_if_its_keys_stay_in_their_tasks() {
        let problem = |old: &Graph, words, new: Graph| {
            let commits = Commits::from([(("a".into(), 0), CommittedOffset::new(1, words))]);
            kept_store_problem(&new, &new.stores[0], (&Description::of(old), &Description::of(&new)), &commits)
        };
        let (old, java, other) = (counting("a", |it| it), "partitioners=1", "partitioners=2");
        assert!(problem(&old, java, counting("b", |it| it)).unwrap().contains("Repartition b before the store"));
        assert!(problem(&old, other, counting("b", moved)).unwrap().contains("another partitioner"));
        assert_eq!(problem(&old, java, counting("b", moved)), None);
        assert_eq!(problem(&old, other, counting("a", |it| it.filter(|_, _| true))), None);
        assert_eq!(problem(&counting("a", moved), "", old), None);
    }
}
