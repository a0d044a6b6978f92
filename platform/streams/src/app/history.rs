//! The topic `<app>-topology`: the versions of an application's topology, and its first commits.
//!
//! Each version is a JSON record without a key, and each record with a key holds a [`FirstCommit`]. Invariant: a version
//! counts if its number is one more than that of the last one that counts, so of two instances that write at once, the
//! later checks again. One with the same number and description only updates the rest of the [`Entry`].

use std::collections::{BTreeMap, BTreeSet};

use kauri_client::{Client, ErrorKind, FORMAT_HEADER, NewRecord, Start, Str};
use serde::{Deserialize, Serialize};

use super::{layout::Layout, upgrade::Description};
use crate::{
    Result,
    task::check_format,
    topology::{Graph, Stage},
};

/// All that the topic has up to `end`.
#[derive(Default)]
pub(super) struct History {
    pub(super) newest: Entry,
    pub(super) end: i64,
    /// Those of all versions, by number.
    descriptions: BTreeMap<u64, Description>,
    /// By topic and partition.
    first_commits: BTreeMap<(String, i32), FirstCommit>,
    /// That of the topic, if [`History::update`] has read it.
    topic_id: Option<[u8; 16]>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Entry {
    /// 0 stands for an application that has not started since its creation or reset.
    pub(super) version: u64,
    pub(super) description: Description,
    /// The internal topics of earlier versions that this one lacks.
    pub(super) retired: BTreeSet<String>,
    /// The ends of the partitions of each topic that is loaded first, when it was added.
    pub(super) loaded_to: BTreeMap<String, Vec<i64>>,
    /// The id of each input.
    pub(super) ids: BTreeMap<String, String>,
    /// The inputs that an upgrade has added, so a store may be older than their offsets.
    pub(super) added: BTreeSet<String>,
    /// The changelogs of the version before this one.
    #[serde(default)]
    pub(super) earlier_changelogs: BTreeSet<String>,
    /// The way to each output topic, for the applications that read it.
    #[serde(default)]
    pub(super) outputs: BTreeMap<String, Vec<Stage>>,
    /// By changelog: see [`Topics::first_wait`](crate::task::Topics::first_wait).
    #[serde(default)]
    pub(super) first_waits: BTreeMap<String, i64>,
}

impl Entry {
    pub(super) async fn append(&self, kauri: &Client, topic: &str) -> Result<()> {
        let json = serde_json::to_vec(self).expect("a description consists of text and numbers");
        kauri.send(topic, json).partition(0).await?;
        Ok(())
    }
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
        let topic_id = layout.topic(topic).id;
        let topology_topic_id = layout.topic(&graph.topology_topic()).id;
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

impl History {
    /// Empty if the topic is missing.
    pub(super) async fn read(kauri: &Client, topic: &str) -> Result<Self> {
        let end = Self::end(kauri, topic).await?;
        let mut history = Self { end, ..Self::default() };
        if end == 0 {
            return Ok(history);
        }
        let subscribe = kauri.subscribe(topic).existing_topics_only().partitions([0]).start(Start::Earliest);
        let mut records = subscribe.consumer_config(|config| config.read_committed = true).await?;
        while let Some(record) = records.next_until(&[(topic, 0, end)]).await? {
            let format = record.header(FORMAT_HEADER).unwrap_or_default();
            check_format(str::from_utf8(&format).ok(), &format!("the topic {topic}"))?;
            if record.key.is_some() {
                let commit = serde_json::from_slice::<FirstCommit>(record.bytes());
                history.first_commits.extend(commit.map(|commit| (commit.key(), commit)));
            } else if let Ok(entry) = serde_json::from_slice(record.bytes()) {
                history.add(entry);
            }
        }
        Ok(history)
    }

    /// 0 if the topic is missing.
    pub(super) async fn end(kauri: &Client, topic: &str) -> Result<i64> {
        match kauri.admin().offsets(topic).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
            offsets => Ok(offsets?.get(&0).map_or(0, |offsets| offsets.end)),
        }
    }

    /// Reads the topic again if it has changed. It must exist.
    pub(super) async fn update(&mut self, kauri: &Client, topic: &Str) -> Result<()> {
        loop {
            let mut found = kauri.admin().wait_for_topics(&[topic.clone()].into(), false).await?;
            let topic_id = found.remove(topic).transpose()?.map(|it| it.id.0);
            if topic_id == self.topic_id && Self::end(kauri, topic).await? <= self.end {
                return Ok(());
            }
            *self = Self { topic_id, ..Self::read(kauri, topic).await? };
            // A broker whose metadata lags takes the topic for missing, so an empty one is looked at twice.
            if self.end > 0 {
                return Ok(());
            }
        }
    }

    /// The last version with this description, if another has followed it.
    pub(super) fn superseded(&self, description: &Description) -> Option<u64> {
        let (version, _) = self.descriptions.iter().rfind(|(_, earlier)| *earlier == description)?;
        (*version < self.newest.version).then_some(*version)
    }

    pub(super) fn has_recorded(&self, commit: &FirstCommit) -> bool {
        self.first_commits.get(&commit.key()) == Some(commit)
    }

    /// Whether the group must have an offset for this partition. It need not if the input alone was created again.
    pub(super) fn expects_offset(&self, now: &FirstCommit) -> bool {
        let recorded = self.first_commits.get(&now.key());
        recorded.is_some_and(|it| it.topic_id == now.topic_id || it.topology_topic_id != now.topology_topic_id)
    }

    fn add(&mut self, entry: Entry) {
        let next = self.newest.version + u64::from(entry.description != self.newest.description);
        // The first may have any number, if older records were deleted.
        if self.newest.version == 0 || entry.version == next {
            self.descriptions.insert(entry.version, entry.description.clone());
            self.newest = entry;
        }
    }
}
