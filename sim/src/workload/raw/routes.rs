//! Which node leads which partition, as a client learned from Metadata.
//!
//! Invariant: a partition's cached leader never goes back to an older leader epoch.

use std::collections::BTreeMap;

use kauri_protocol::{
    ErrorCode, Str, Uuid,
    messages::{
        MetadataRequest, MetadataResponse,
        metadata::{MetadataRequestTopic, MetadataResponseTopic},
    },
};

use super::super::partitions::Partitions;
use crate::{
    client::node_of,
    history::Partition,
    time::{Instant, Span},
};

/// The interval of periodic metadata refreshes.
const REFRESH: Span = Span::seconds(20);
/// The delay of a refresh after an error.
const BACKOFF: Span = Span::milliseconds(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Leader {
    pub(crate) node: usize,
    pub(crate) epoch: i32,
}

#[derive(Debug)]
pub(crate) struct Routes {
    leaders: Vec<Option<Leader>>,
    /// The newest leader epoch seen for each partition, even without a leader.
    epochs: Vec<i32>,
    refresh_at: Instant,
    sent_at: Option<Instant>,
    /// Since when each topic is known to exist.
    existing: BTreeMap<Str, Instant>,
    /// The topic ids that Metadata returned.
    ids: BTreeMap<Str, Uuid>,
}

impl Routes {
    pub(crate) fn new(partitions: &Partitions) -> Self {
        let count = partitions.count() as usize;
        Self {
            leaders: vec![None; count],
            epochs: vec![-1; count],
            refresh_at: Instant::default(),
            sent_at: None,
            existing: BTreeMap::new(),
            ids: BTreeMap::new(),
        }
    }

    pub(crate) fn leader(&self, partition: Partition) -> Option<Leader> {
        self.leaders[partition.0 as usize]
    }

    /// The topic's id, if the client's Metadata version returns ids.
    pub(crate) fn id(&self, topic: &Str) -> Option<Uuid> {
        self.ids.get(topic).copied()
    }

    /// The name of the topic with this id.
    pub(crate) fn topic(&self, id: Uuid) -> Option<&Str> {
        self.ids.iter().find(|(_, known)| **known == id).map(|(topic, _)| topic)
    }

    /// Marks the metadata as stale and schedules a refresh.
    pub(crate) fn mark_stale(&mut self, now: Instant) {
        self.refresh_at = self.refresh_at.min(now + BACKOFF);
    }

    /// Whether to send a Metadata request now. If so, the caller must report its response or loss.
    pub(crate) fn start_refresh(&mut self, now: Instant) -> bool {
        let due = self.sent_at.is_none() && now >= self.refresh_at;
        if due {
            self.sent_at = Some(now);
        }
        due
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.sent_at.is_none().then_some(self.refresh_at)
    }

    pub(crate) fn lost(&mut self, now: Instant) {
        self.sent_at = None;
        self.refresh_at = now + BACKOFF;
    }

    pub(crate) fn request(partitions: &Partitions) -> MetadataRequest {
        let topics =
            partitions.topics().map(|name| MetadataRequestTopic { name: Some(name.clone()), ..Default::default() });
        MetadataRequest { topics: Some(topics.collect()), allow_auto_topic_creation: false, ..Default::default() }
    }

    /// Applies a Metadata response. Fails if an existing topic is reported as unknown: real clients would drop records.
    pub(crate) fn apply_metadata(
        &mut self,
        now: Instant,
        partitions: &Partitions,
        response: &MetadataResponse,
    ) -> Result<(), String> {
        let sent_at = self.sent_at.take().expect("a Metadata response follows a Metadata request");
        let mut verdict = Ok(());
        for MetadataResponseTopic { error_code, name, topic_id, partitions: listed, .. } in &response.topics {
            if let Some(name) = name {
                if *error_code == ErrorCode::None {
                    self.existing.entry(name.clone()).or_insert(now);
                } else if *error_code == ErrorCode::UnknownTopicOrPartition
                    && let Some(since) = self.existing.get(name).filter(|since| sent_at > **since)
                {
                    verdict = Err(format!("topic {name}, which is known since {since}, is said not to exist"));
                }
            }
            let Some(name) = name.as_ref().filter(|_| *error_code == ErrorCode::None) else { continue };
            if !partitions.may_have(name, listed.len()) {
                verdict = Err(format!("topic {name} is shown with {} partitions, which it never had", listed.len()));
            }
            if *topic_id != Uuid::ZERO {
                self.ids.insert(name.clone(), *topic_id);
            }
            for metadata in listed {
                let Some(partition) = partitions.find(name, metadata.partition_index) else { continue };
                let position = partition.0 as usize;
                // Metadata responses before version 7 have no leader epoch, so their leaders are always accepted.
                if metadata.leader_epoch >= 0 && metadata.leader_epoch < self.epochs[position] {
                    continue;
                }
                self.epochs[position] = self.epochs[position].max(metadata.leader_epoch);
                let node = response
                    .brokers
                    .iter()
                    .find(|broker| broker.node_id == metadata.leader_id)
                    .and_then(|broker| node_of(&broker.host));
                self.leaders[position] = node.map(|node| Leader { node, epoch: metadata.leader_epoch });
            }
        }
        let complete = self.leaders.iter().all(Option::is_some);
        self.refresh_at = now + if complete { REFRESH } else { BACKOFF };
        verdict
    }
}
