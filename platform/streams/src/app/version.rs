//! The version of the topology that an instance runs: how it becomes the newest one, and how a reset ends all versions.
//!
//! Invariant: tasks run only the newest version, and each version has passed [the check](super::upgrade) against the one
//! before it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard},
};

use kauri_client::{Client, ErrorCode, ErrorKind, Str};

use super::{
    history::{Entry, FirstCommit, History},
    upgrade::{self, Checked, Description, first_waits},
};
use crate::{
    Error, Result,
    task::OffsetMetadata,
    topology::{Graph, Stage},
};

const UNPOISONED: &str = "nothing panics while the version is locked";

/// The last history whose newest version has this instance's topology.
pub(super) struct Version(Mutex<History>);

/// What the cluster has instead of an instance's topology.
pub(super) enum Successor {
    Version(u64),
    /// The topology topic or its records were deleted.
    Deleted,
}

impl Version {
    /// Makes the topology the newest version, unless it is that already. Its topics must exist.
    pub(super) async fn register(kauri: &Client, graph: &Graph, roll_back_from: Option<u64>) -> Result<Self> {
        loop {
            let Checked { history, ids } = upgrade::check(kauri, graph, roll_back_from).await?;
            let old = &history.newest;
            let is_current =
                old.ids == ids && old.outputs == outputs(graph) && old.first_waits == first_waits(graph, old);
            if old.description == Description::of(graph) && is_current {
                return Ok(Self(Mutex::new(history)));
            }
            for store in &graph.stores {
                if old.version > 0 && !old.description.changelogs.contains_key(&*store.changelog) {
                    tracing::warn!(
                        store = store.name,
                        "a new store starts empty, and gets only input that is not read yet"
                    );
                }
            }
            // The next round shows whether another instance has written first.
            next_entry(kauri, graph, old, ids).await?.append(kauri, &graph.topology_topic()).await?;
        }
    }

    /// As at the start, after topics have changed. An older version is about to lose its tasks anyway.
    pub(super) async fn check_again(&self, kauri: &Client, graph: &Graph) -> Result<()> {
        if self.successor(kauri, graph).await?.is_none() {
            let Self(history) = Self::register(kauri, graph, None).await?;
            *self.history() = history.into_inner().expect(UNPOISONED);
        }
        Ok(())
    }

    /// `None` while the newest version has this instance's topology.
    pub(super) async fn successor(&self, kauri: &Client, graph: &Graph) -> Result<Option<Successor>> {
        let known_end = self.history().end;
        if History::end(kauri, &graph.topology_topic()).await? == known_end {
            return Ok(None);
        }
        let history = History::read(kauri, &graph.topology_topic()).await?;
        if history.newest.version == 0 {
            return Ok(Some(Successor::Deleted));
        }
        if history.newest.description != Description::of(graph) {
            return Ok(Some(Successor::Version(history.newest.version)));
        }
        *self.history() = history;
        Ok(None)
    }

    pub(super) fn number(&self) -> u64 {
        self.history().newest.version
    }

    pub(super) fn loaded_to(&self, topic: &str, partition: i32) -> i64 {
        self.history().newest.loaded_to.get(topic).and_then(|ends| ends.get(partition as usize)).copied().unwrap_or(0)
    }

    pub(super) fn has_kept(&self, changelog: &str) -> bool {
        self.history().newest.earlier_changelogs.contains(changelog)
    }

    pub(super) fn has_added(&self, input: &str) -> bool {
        self.history().newest.added.contains(input)
    }

    pub(super) fn first_wait(&self, changelog: &str) -> Option<i64> {
        self.history().newest.first_waits.get(changelog).copied()
    }

    pub(super) fn has_recorded(&self, commit: &FirstCommit) -> bool {
        self.history().has_recorded(commit)
    }

    pub(super) fn expects_offset(&self, now: &FirstCommit) -> bool {
        self.history().expects_offset(now)
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.0.lock().expect(UNPOISONED)
    }
}

/// See [`App::reset`](crate::App::reset).
pub(super) async fn reset(kauri: &Client, graph: &Graph) -> Result<()> {
    let admin = kauri.admin();
    let topology = graph.topology_topic();
    upgrade::check_names(kauri, graph, graph.internal_topics()).await?;
    let Entry { description, retired, loaded_to, mut ids, .. } = History::read(kauri, &topology).await?.newest;
    // The group goes first, because that fails while it has members.
    match admin.delete_group(&graph.app).await {
        Err(error) if error.code() == Some(ErrorCode::NonEmptyGroup) => {
            return Err(Error::Topics(format!(
                "the application {} is running; stop all instances, and after a crash wait for the session timeout",
                graph.app
            )));
        }
        deleted => unless_missing(deleted)?,
    }
    let mut topics = BTreeSet::from_iter(description.internal_topics().chain(&retired).map(String::as_str));
    // Whoever can write the description must not make this delete the topics of others.
    topics.retain(|topic| topic.starts_with(&format!("{}-", graph.app)));
    topics.extend(graph.internal_topics().map(Str::as_str));
    for topic in topics {
        unless_missing(admin.delete_topic(topic).await)?;
    }
    // The history goes last, because it names the other topics.
    if loaded_to.is_empty() {
        return unless_missing(admin.delete_topic(&topology).await);
    }
    // What was loaded first is part of the input's order. This entry counts once it is the first, so a crash loses nothing.
    ids.retain(|topic, _| loaded_to.contains_key(topic));
    let start = History::end(kauri, &topology).await?;
    Entry { loaded_to, ids, ..Entry::default() }.append(kauri, &topology).await?;
    admin.delete_records(&topology, 0, start).await?;
    Ok(())
}

fn unless_missing(deleted: kauri_client::Result<()>) -> Result<()> {
    match deleted {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn outputs(graph: &Graph) -> BTreeMap<String, Vec<Stage>> {
    graph.outputs.iter().map(|(topic, output)| (topic.to_string(), output.stages.clone())).collect()
}

/// The entry that makes the topology follow `old`. `ids` are those of its inputs.
async fn next_entry(kauri: &Client, graph: &Graph, old: &Entry, ids: BTreeMap<String, String>) -> Result<Entry> {
    let description = Description::of(graph);
    let mut loaded_to = BTreeMap::new();
    for topic in &description.loaded_first {
        let ends = match old.loaded_to.get(topic) {
            Some(known) if old.ids.get(topic) == ids.get(topic) => known.clone(),
            // A restore from a backup gives the topic a new id, but keeps its records and the group's offsets.
            Some(known) if has_commits(kauri, graph, topic).await? => known.clone(),
            Some(_) | None => kauri.admin().offsets(topic).await?.into_values().map(|offsets| offsets.end).collect(),
        };
        loaded_to.insert(topic.clone(), ends);
    }
    if description == old.description {
        return Ok(Entry {
            loaded_to,
            ids,
            outputs: outputs(graph),
            first_waits: first_waits(graph, old),
            ..old.clone()
        });
    }
    let mut retired = BTreeSet::from_iter(old.retired.iter().chain(old.description.internal_topics()).cloned());
    for topic in description.internal_topics() {
        retired.remove(topic);
    }
    let is_added = |topic: &&String| old.added.contains(*topic) || !old.description.inputs.contains(*topic);
    Ok(Entry {
        version: old.version + 1,
        added: description.inputs.iter().filter(is_added).filter(|_| old.version > 0).cloned().collect(),
        earlier_changelogs: old.description.changelogs.keys().cloned().collect(),
        outputs: outputs(graph),
        first_waits: first_waits(graph, old),
        description,
        retired,
        loaded_to,
        ids,
    })
}

/// Whether a task has committed an offset in the topic.
async fn has_commits(kauri: &Client, graph: &Graph, topic: &str) -> Result<bool> {
    let commits = upgrade::group_commits(kauri, &graph.app).await?;
    Ok(commits.iter().any(|((name, _), it)| name.as_str() == topic && OffsetMetadata::of(Some(it)).is_from_task()))
}
