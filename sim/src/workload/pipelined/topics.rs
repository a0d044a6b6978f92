//! One producer's metadata cache: topic ids, partitions and leaders.
//!
//! Invariant: a recreated topic's partitions keep their numbers in the run's history, and a cached leader epoch never
//! decreases. When imitating librdkafka, it does not decrease even if the topic is recreated (librdkafka issue 4898).

use std::collections::{BTreeMap, BTreeSet};

use kauri_protocol::{
    ErrorCode, Str, Uuid,
    messages::{
        MetadataRequest, MetadataResponse,
        metadata::{MetadataRequestTopic, MetadataResponseTopic},
    },
};

use crate::{client::node_of, history::Partition, time::Instant};

/// The end time of a period that is still open.
const OPEN_ENDED: Instant = Instant(u64::MAX);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Leader {
    /// `None` while the partition has no leader.
    pub(super) node: Option<usize>,
    pub(super) epoch: i32,
}

/// A change that a Metadata response reveals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TopicUpdate {
    Partition(Partition),
    /// The topic was deleted and recreated. Holds the known partitions of the old topic.
    Recreated(Vec<Partition>),
}

#[derive(Debug)]
struct Topic {
    id: Uuid,
    former: BTreeSet<Uuid>,
    /// When this producer first saw the topic's current id.
    since: Instant,
    leaders: BTreeMap<i32, Leader>,
    /// For each partition that still used the deleted topic's leader, whose epoch was higher: when it stopped doing so.
    /// That leader may be cut off from the controller, and still serve the deleted topic.
    stale_leaders: BTreeMap<i32, Instant>,
}

#[derive(Debug)]
pub(super) struct Topics {
    /// Leaders are compared by their epochs alone, whatever the topic's id is.
    ignores_ids: bool,
    known: BTreeMap<Str, Topic>,
    /// Permanently deleted topics, which lagging nodes may still report.
    deleted: BTreeSet<Str>,
    first: u32,
    /// The topic name and partition index for each partition number, starting at number `first`.
    numbered: Vec<(Str, i32)>,
}

impl Topics {
    /// The run's history identifies partitions by number. This producer's partitions are numbered from `first`.
    pub(super) fn new(ignores_ids: bool, first: u32) -> Self {
        Self { ignores_ids, known: BTreeMap::new(), deleted: BTreeSet::new(), first, numbered: Vec::new() }
    }

    pub(super) fn name(&self, partition: Partition) -> &(Str, i32) {
        &self.numbered[(partition.0 - self.first) as usize]
    }

    fn number(&mut self, name: &Str, index: i32) -> Partition {
        let position = self.numbered.iter().position(|(topic, of)| (topic, *of) == (name, index));
        let position = position.unwrap_or_else(|| {
            self.numbered.push((name.clone(), index));
            self.numbered.len() - 1
        });
        Partition(self.first + u32::try_from(position).expect("a plan's partition count fits in 31 bits"))
    }

    /// The last seen id of a topic.
    pub(super) fn id(&self, name: &Str) -> Option<Uuid> {
        self.known.get(name).map(|topic| topic.id)
    }

    /// The number of known partitions of a topic.
    pub(super) fn count(&self, name: &Str) -> usize {
        self.known.get(name).map_or(0, |topic| topic.leaders.len())
    }

    /// All known partitions of the topics that are still in the cache.
    pub(super) fn partitions(&self) -> Vec<Partition> {
        let numbers = (self.first..).map(Partition).zip(&self.numbered);
        let is_known =
            |(name, index): &(Str, i32)| self.known.get(name).is_some_and(|topic| topic.leaders.contains_key(index));
        numbers.filter(|(_, position)| is_known(position)).map(|(partition, _)| partition).collect()
    }

    pub(super) fn leader(&self, partition: Partition) -> Option<Leader> {
        let (name, index) = self.name(partition);
        self.known.get(name)?.leaders.get(index).copied()
    }

    /// The time since which a partition's batches go to the topic with the current id.
    pub(super) fn since(&self, partition: Partition) -> Instant {
        let (name, index) = self.name(partition);
        let since = |topic: &Topic| topic.stale_leaders.get(index).map_or(topic.since, |until| topic.since.max(*until));
        self.known.get(name).map(since).unwrap_or_default()
    }

    /// Whether there was another topic of this name before.
    pub(super) fn is_recreated(&self, partition: Partition) -> bool {
        self.known.get(&self.name(partition).0).is_some_and(|topic| !topic.former.is_empty())
    }

    pub(super) fn forget(&mut self, name: &Str) {
        self.known.remove(name);
        self.deleted.insert(name.clone());
    }

    pub(super) fn request(names: impl Iterator<Item = Str>) -> MetadataRequest {
        let topics = names.map(|name| MetadataRequestTopic { name: Some(name), ..Default::default() });
        MetadataRequest { topics: Some(topics.collect()), allow_auto_topic_creation: false, ..Default::default() }
    }

    pub(super) fn apply_metadata(&mut self, now: Instant, response: &MetadataResponse) -> Vec<TopicUpdate> {
        let mut updates = Vec::new();
        for metadata in &response.topics {
            let is_present = |name: &&Str| metadata.error_code == ErrorCode::None && !self.deleted.contains(*name);
            if let Some(name) = metadata.name.as_ref().filter(is_present) {
                self.apply_topic_metadata(now, name, metadata, response, &mut updates);
            }
        }
        updates
    }

    fn apply_topic_metadata(
        &mut self,
        now: Instant,
        name: &Str,
        metadata: &MetadataResponseTopic,
        response: &MetadataResponse,
        updates: &mut Vec<TopicUpdate>,
    ) {
        let topic = self.known.entry(name.clone()).or_insert_with(|| Topic {
            id: metadata.topic_id,
            former: BTreeSet::new(),
            since: now,
            leaders: BTreeMap::new(),
            stale_leaders: BTreeMap::new(),
        });
        if topic.former.contains(&metadata.topic_id) {
            // The node has not applied the topic's deletion yet.
            return;
        }
        let is_recreated = topic.id != metadata.topic_id;
        let mut before = BTreeMap::new();
        if is_recreated {
            topic.former.insert(topic.id);
            (topic.id, topic.since) = (metadata.topic_id, now);
            before = std::mem::take(&mut topic.leaders);
            topic.stale_leaders.clear();
        }
        let mut seen = Vec::new();
        for partition in &metadata.partitions {
            let index = partition.partition_index;
            let former = before.remove(&index).filter(|_| self.ignores_ids);
            let known = topic.leaders.get(&index).copied();
            if known.is_none() {
                seen.push(index);
            }
            let broker = response.brokers.iter().find(|broker| broker.node_id == partition.leader_id);
            let leader =
                Leader { node: broker.and_then(|broker| node_of(&broker.host)), epoch: partition.leader_epoch };
            let newest = known.or(former).filter(|known| known.epoch > leader.epoch).unwrap_or(leader);
            if former.is_some() && newest.node != leader.node {
                topic.stale_leaders.insert(index, OPEN_ENDED);
            } else if newest.node == leader.node && topic.stale_leaders.get(&index) == Some(&OPEN_ENDED) {
                topic.stale_leaders.insert(index, now);
            }
            topic.leaders.insert(index, newest);
        }
        if is_recreated {
            let partitions = (self.first..).map(Partition).zip(&self.numbered);
            let of_topic = partitions.filter(|(_, (topic, _))| topic == name).map(|(partition, _)| partition);
            updates.push(TopicUpdate::Recreated(of_topic.collect()));
        }
        for index in seen {
            let partition = self.number(name, index);
            updates.push(TopicUpdate::Partition(partition));
        }
    }
}

#[cfg(test)]
mod tests {
    use kauri_protocol::messages::metadata::{MetadataResponseBroker, MetadataResponsePartition};

    use super::*;

    const T: Str = Str::from_static("t");

    /// A Metadata response whose partitions have these leaders and epochs.
    fn response(id: u8, leaders: &[(i32, i32)]) -> MetadataResponse {
        let partition = |(index, (leader, epoch)): (i32, &(i32, i32))| MetadataResponsePartition {
            partition_index: index,
            leader_id: *leader,
            leader_epoch: *epoch,
            ..Default::default()
        };
        let broker = |node: i32| MetadataResponseBroker {
            node_id: node,
            host: Str::from(format!("node-{node}")),
            ..Default::default()
        };
        let topic = MetadataResponseTopic {
            name: Some(T),
            topic_id: Uuid([id; 16]),
            partitions: (0..).zip(leaders).map(partition).collect(),
            ..Default::default()
        };
        MetadataResponse { brokers: (0..3).map(broker).collect(), topics: vec![topic], ..Default::default() }
    }

    const P: Partition = Partition(70);
    const Q: Partition = Partition(71);

    fn leader(topics: &Topics, partition: Partition) -> Option<(usize, i32)> {
        topics.leader(partition).and_then(|leader| Some((leader.node?, leader.epoch)))
    }

    #[test]
    fn partitions_are_seen_once_and_follow_the_newest_leader() {
        let mut topics = Topics::new(false, 70);
        assert_eq!(topics.apply_metadata(Instant(1), &response(1, &[(1, 5)])), [TopicUpdate::Partition(P)]);
        assert_eq!(topics.apply_metadata(Instant(2), &response(1, &[(2, 4), (0, 1)])), [TopicUpdate::Partition(Q)]);
        assert_eq!((leader(&topics, P), leader(&topics, Q)), (Some((1, 5)), Some((0, 1))));
    }

    #[test]
    fn a_topic_that_is_created_again_keeps_the_numbers_of_its_partitions() {
        let mut topics = Topics::new(false, 70);
        topics.apply_metadata(Instant(1), &response(1, &[(1, 5), (1, 5)]));
        let updates = topics.apply_metadata(Instant(2), &response(2, &[(2, 1)]));
        assert_eq!(updates, [TopicUpdate::Recreated(vec![P, Q]), TopicUpdate::Partition(P)]);
        assert_eq!((leader(&topics, P), topics.partitions(), topics.since(P)), (Some((2, 1)), vec![P], Instant(2)));
        assert_eq!(
            topics.apply_metadata(Instant(3), &response(1, &[(1, 9)])),
            [],
            "the metadata of a lagging node is ignored"
        );
    }

    #[test]
    fn a_late_response_does_not_bring_back_a_deleted_topic() {
        let mut topics = Topics::new(false, 70);
        topics.apply_metadata(Instant(1), &response(1, &[(1, 5)]));
        topics.forget(&T);
        assert_eq!(topics.apply_metadata(Instant(2), &response(1, &[(1, 5)])), []);
        assert_eq!(topics.partitions(), []);
    }

    #[test]
    fn librdkafka_keeps_a_leader_with_a_higher_epoch_when_the_topic_is_recreated() {
        let mut topics = Topics::new(true, 70);
        topics.apply_metadata(Instant(1), &response(1, &[(1, 5)]));
        topics.apply_metadata(Instant(2), &response(2, &[(2, 1)]));
        assert_eq!(leader(&topics, P), Some((1, 5)));
        topics.apply_metadata(Instant(3), &response(2, &[(2, 6)]));
        assert_eq!(leader(&topics, P), Some((2, 6)));
    }
}
