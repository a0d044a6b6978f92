//! The description of the topology that the cluster keeps, and the check of a changed topology against it.
//!
//! The topic `<app>-topology` has one JSON record for each version. A record counts if its number is one more than that
//! of the last one that counts, so of two instances that write at once, the later checks again. Invariant: tasks run
//! only the newest version, and each version has passed the check against the one before it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
};

use kauri_client::{Client, CommittedOffset, ErrorKind, Start, Str};
use serde::{Deserialize, Serialize};

use super::layout::{RESET, has_records};
use crate::{
    Error, Result,
    task::Words,
    topology::{Graph, StoreKind, StoreSpec},
};

const UNPOISONED: &str = "nothing panics while the version is locked";

/// All of a topology that gives its topics and offsets their meaning.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Description {
    /// The inputs of each subtopology.
    inputs: Vec<Vec<String>>,
    /// The format of each changelog and of each repartition topic.
    changelogs: BTreeMap<String, String>,
    repartitions: BTreeMap<String, String>,
    loaded_first: BTreeSet<String>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Entry {
    /// 0 stands for an application that has never started.
    version: u64,
    description: Description,
    /// The internal topics of earlier versions that this one lacks.
    retired: BTreeSet<String>,
    /// The ends of the partitions of each topic that is loaded first, when it was added.
    loaded_to: BTreeMap<String, Vec<i64>>,
}

/// The version that an instance runs.
pub(super) struct Version {
    /// With the end of the topic as of its reading.
    entry: Mutex<(Entry, i64)>,
}

impl Description {
    fn of(graph: &Graph) -> Self {
        let topics = |inputs: &[crate::topology::Input]| inputs.iter().map(|input| input.topic.to_string()).collect();
        Self {
            inputs: graph.subtopologies.iter().map(|subtopology| topics(&subtopology.inputs)).collect(),
            changelogs: graph.stores.iter().map(|store| (store.changelog.to_string(), store.format.clone())).collect(),
            repartitions: graph.repartitions.iter().map(|(topic, it)| (topic.to_string(), it.format.clone())).collect(),
            loaded_first: graph.sources().filter(|it| it.is_loaded_first).map(|it| it.topic.to_string()).collect(),
        }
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

    /// Makes the topology the newest version, unless it is that already. Its topics must exist.
    pub(super) async fn register(kauri: &Client, graph: &Graph) -> Result<Self> {
        let description = Description::of(graph);
        loop {
            let (old, end) = checked(kauri, graph).await?;
            if old.description == description {
                return Ok(Self { entry: Mutex::new((old, end)) });
            }
            let mut retired = BTreeSet::from_iter(old.retired.iter().chain(old.description.internal_topics()).cloned());
            description.internal_topics().for_each(|topic| drop(retired.take(topic)));
            let mut loaded_to = BTreeMap::new();
            for topic in &description.loaded_first {
                let ends = kauri.admin().offsets(topic).await?.into_values().map(|offsets| offsets.end).collect();
                loaded_to.insert(topic.clone(), old.loaded_to.get(topic).cloned().unwrap_or(ends));
            }
            let new = Entry { version: old.version + 1, description: description.clone(), retired, loaded_to };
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
        let (Entry { description, retired, .. }, _) = read(kauri, graph).await?;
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

    /// Whether the newest version still has this instance's topology.
    pub(super) async fn is_newest(&self, kauri: &Client, graph: &Graph) -> Result<bool> {
        let known_end = self.entry.lock().expect(UNPOISONED).1;
        if end(kauri, graph).await? == known_end {
            return Ok(true);
        }
        let newest = read(kauri, graph).await?;
        let is_newest = newest.0.description == Description::of(graph);
        if is_newest {
            *self.entry.lock().expect(UNPOISONED) = newest;
        }
        Ok(is_newest)
    }
}

/// 0 if the topic is missing.
async fn end(kauri: &Client, graph: &Graph) -> Result<i64> {
    match kauri.admin().offsets(&graph.topology_topic()).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
        offsets => Ok(offsets?.get(&0).map_or(0, |offsets| offsets.end)),
    }
}

/// The newest version, and the end of the topic.
async fn read(kauri: &Client, graph: &Graph) -> Result<(Entry, i64)> {
    let (topic, end, mut newest) = (graph.topology_topic(), end(kauri, graph).await?, Entry::default());
    if end > 0 {
        let mut records = kauri.subscribe(&topic).partitions([0]).start(Start::Earliest).await?;
        while let Some(record) = records.next_until(&[(&topic, 0, end)]).await? {
            let entry = serde_json::from_slice(record.bytes()).ok();
            // The first may have any number, if somebody has deleted older records.
            newest =
                entry.filter(|it: &Entry| newest.version == 0 || it.version == newest.version + 1).unwrap_or(newest);
        }
    }
    Ok((newest, end))
}

/// As [`read`], if the topology may follow that version.
async fn checked(kauri: &Client, graph: &Graph) -> Result<(Entry, i64)> {
    // Read first, so that these are no commits of a version that is added meanwhile.
    let commits = match kauri.admin().group_commits(&graph.app).await {
        Err(error) if error.kind() == ErrorKind::NotFound => BTreeMap::new(),
        commits => commits?,
    };
    let has_run = commits.values().any(|committed| Words::of(Some(committed)).is_from_task());
    if has_run {
        // A broker whose metadata lags may not know the topic.
        kauri.admin().wait_for_topics(&[graph.topology_topic()].into(), false).await?;
    }
    let (old, end) = read(kauri, graph).await?;
    let new = Description::of(graph);
    let mut problems = Vec::new();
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
            problems.extend(store_problem(graph, store, &old.description, is_retired, &commits));
        }
        let changed =
            old.description.repartitions.iter().filter(|(topic, it)| new.repartitions.get(*topic) != Some(it));
        for (topic, _) in changed {
            let committed = |partition| commits.get(&(topic.into(), partition)).map_or(0, |it| it.offset);
            if has_members(kauri, graph).await? {
                problems.push(format!(
                    "the repartition topic {topic} is removed or has other codecs, but the earlier version still \
                     writes it. Stop all its instances when their lag is 0, and wait for the session timeout after a crash"
                ));
            } else if has_records(kauri, topic, committed).await? {
                problems.push(format!(
                    "the repartition topic {topic} is removed or has other codecs, but has records that are not \
                     processed. Pause the producers, and run the earlier version until its lag is 0. To go on without \
                     those records, run `kauri topic delete {topic}`"
                ));
            }
        }
    }
    if problems.is_empty() {
        return Ok((old, end));
    }
    Err(Error::Upgrade(format!("the topology cannot take over the state: {}; {RESET}", problems.join("\nand: "))))
}

fn store_problem(
    graph: &Graph,
    store: &StoreSpec,
    old: &Description,
    is_retired: bool,
    commits: &BTreeMap<(Str, i32), CommittedOffset>,
) -> Option<String> {
    let StoreSpec { name, changelog, format, .. } = store;
    if let Some(before) = old.changelogs.get(changelog.as_str()) {
        return (before != format).then(|| {
            format!(
                "the store {name} was the {before}, and is now the {format}. Undo that, or give the store a new name"
            )
        });
    } else if is_retired {
        return Some(format!(
            "the store {name} was removed for a while, so its state is outdated. To start it empty, run `kauri topic \
             delete {changelog}`"
        ));
    } else if store.kind != StoreKind::Table && !store.kind.follows_table() {
        return None;
    }
    let is_read = |((topic, _), committed): &(&(Str, i32), &CommittedOffset)| {
        store.sources.contains(topic) && committed.offset > 0 && Words::of(Some(committed)).is_from_task()
    };
    let read = BTreeSet::from_iter(commits.iter().filter(is_read).map(|((topic, _), _)| topic));
    let rewind = |topic: &Str| format!("`kauri group reset-offsets {} --topic {topic} --to earliest`", graph.app);
    let is_old = |earlier: &&str| old.changelogs.contains_key(&*graph.changelog(earlier));
    let earlier = Vec::from_iter(store.earlier_stores.iter().copied().filter(is_old));
    if !earlier.is_empty() && !commits.is_empty() {
        let (earlier, rewinds) =
            (earlier.join(" and "), Vec::from_iter(store.sources.iter().map(rewind)).join(" and "));
        return Some(format!(
            "the store {name} is new, and would lack the entries that {earlier} has already. Give {earlier} a new name \
             too, stop the application, and read the input again with {rewinds}"
        ));
    }
    (!read.is_empty()).then(|| {
        format!(
            "the table {name} is new, but its input has been read already, so it would lack entries. Stop the \
             application, and read the input again with {}",
            Vec::from_iter(read.into_iter().map(rewind)).join(" and ")
        )
    })
}

async fn has_members(kauri: &Client, graph: &Graph) -> Result<bool> {
    match kauri.admin().describe_group(&graph.app).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        group => Ok(!group?.members.is_empty()),
    }
}
