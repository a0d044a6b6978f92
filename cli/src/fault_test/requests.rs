//! What the requests and responses of the service mean: its groups, its transactions, and where a fault can aim.
//!
//! Invariant: a request is a target only if it stores something new. Idle clients repeat their last commit, and a fault
//! at such a request would test nothing.

use std::collections::{BTreeMap, BTreeSet};

use kauri_protocol::{
    ErrorCode, Str, Uuid,
    messages::{
        ProduceRequest, ProduceResponse, Request, Response, consumer_group_heartbeat::JOIN_EPOCH,
        share_acknowledge::AcknowledgementBatch,
    },
    records::Batches,
};

use super::{
    case::Target,
    groups::{GroupKind, Groups, Offsets, Partition},
    output::Content,
    service::Instance,
};

/// The timeline names no records of a batch that is larger when it is decompressed.
const BATCH_BYTES_MAX: usize = 16 << 20;

/// What the requests of one run have shown so far.
#[derive(Default)]
pub(super) struct Observations {
    pub(super) groups: Groups,
    /// The partitions that any instance has fetched.
    pub(super) fetched: BTreeSet<Partition>,
    /// The instances that have fetched since they last started or joined a group.
    fetching: BTreeSet<Instance>,
    /// The instances that were removed from their groups, and have not joined again.
    expired: BTreeSet<Instance>,
    /// The instance that uses each transactional id. `None` if its process has ended.
    producers: BTreeMap<Str, Option<Instance>>,
    /// The transactional ids whose open transaction has stored something new.
    writing: BTreeSet<Str>,
    /// A client learns the id of a topic from a Metadata response, so every id in a request is known here.
    topics: BTreeMap<Uuid, Str>,
    committed: BTreeMap<(Str, Partition), i64>,
    /// Where each instance has last fetched each partition, since its start.
    positions: BTreeMap<Instance, Offsets>,
    /// The topics that were fetched with `read_uncommitted`.
    pub(super) read_uncommitted: BTreeSet<Str>,
    /// Whether an instance has asked for committed offsets.
    pub(super) reads_offsets: bool,
    /// The record that was first acknowledged at each offset of each partition.
    acknowledged: BTreeMap<Partition, BTreeMap<i64, Content>>,
    /// The records that were acknowledged at the offset of another one, by topic.
    pub(super) unstored: BTreeMap<Str, Vec<Content>>,
}

/// A request that belongs in the timeline.
#[derive(Default)]
pub(super) struct Summary {
    pub(super) text: String,
    pub(super) records: BTreeMap<Partition, Vec<Content>>,
    pub(super) targets: Vec<Target>,
    transactional_id: Option<Str>,
    offsets: Vec<((Str, Partition), i64)>,
}

impl Observations {
    pub(super) fn request(&mut self, sender: Instance, request: &Request) -> Option<Summary> {
        let plain = |detail: &str| Summary { text: format!("{} {detail}", request.api_key()), ..Summary::default() };
        match request {
            Request::Produce(produce) => Some(self.produce(produce)),
            Request::OffsetCommit(commit) => {
                let offsets = commit.topics.iter().flat_map(|topic| {
                    let name = self.topic(&topic.name, topic.topic_id);
                    topic.partitions.iter().map(move |it| ((name.clone(), it.partition_index), it.committed_offset))
                });
                Some(self.commit(Target::OffsetCommit, &commit.group_id, offsets.collect()))
            }
            Request::TxnOffsetCommit(commit) => {
                let offsets = commit.topics.iter().flat_map(|topic| {
                    let name = self.topic(&topic.name, topic.topic_id);
                    topic.partitions.iter().map(move |it| ((name.clone(), it.partition_index), it.committed_offset))
                });
                let summary = self.commit(Target::TxnOffsetCommit, &commit.group_id, offsets.collect());
                Some(Summary { transactional_id: Some(commit.transactional_id.detached()), ..summary })
            }
            Request::EndTxn(end) => {
                let is_target = end.committed && self.writing.contains(&end.transactional_id);
                Some(Summary {
                    targets: Vec::from_iter(is_target.then_some(Target::EndTxn)),
                    transactional_id: Some(end.transactional_id.detached()),
                    ..plain(if end.committed { "commit" } else { "abort" })
                })
            }
            Request::InitProducerId(init) => {
                let id = init.transactional_id.as_ref()?;
                self.producers.insert(id.detached(), Some(sender));
                Some(plain(id))
            }
            Request::JoinGroup(join) => {
                self.join(sender, &join.group_id, GroupKind::Consumer);
                None
            }
            Request::OffsetFetch(_) => {
                self.reads_offsets = true;
                None
            }
            Request::SyncGroup(sync) => Some(plain(&sync.group_id)),
            Request::ConsumerGroupHeartbeat(heartbeat) if heartbeat.member_epoch == JOIN_EPOCH => {
                self.join(sender, &heartbeat.group_id, GroupKind::Consumer);
                Some(plain(&format!("joins {}", heartbeat.group_id)))
            }
            Request::ShareGroupHeartbeat(heartbeat) if heartbeat.member_epoch == JOIN_EPOCH => {
                self.join(sender, &heartbeat.group_id, GroupKind::Share);
                Some(plain(&format!("joins {}", heartbeat.group_id)))
            }
            Request::Fetch(fetch) => {
                self.fetching.insert(sender);
                for topic in &fetch.topics {
                    let name = self.topic(&topic.topic, topic.topic_id);
                    self.fetched.extend(topic.partitions.iter().map(|it| (name.clone(), it.partition)));
                    let positions = topic.partitions.iter().map(|it| ((name.clone(), it.partition), it.fetch_offset));
                    self.positions.entry(sender).or_default().extend(positions);
                    if fetch.isolation_level == 0 {
                        self.read_uncommitted.insert(name);
                    }
                }
                None
            }
            Request::ShareFetch(fetch) => {
                self.fetching.insert(sender);
                for topic in &fetch.topics {
                    let name = self.topic("", topic.topic_id);
                    self.fetched.extend(topic.partitions.iter().map(|it| (name.clone(), it.partition_index)));
                }
                self.acknowledge(fetch.topics.iter().flat_map(|topic| {
                    topic.partitions.iter().map(|it| (topic.topic_id, it.partition_index, &it.acknowledgement_batches))
                }))
            }
            Request::ShareAcknowledge(acknowledge) => self.acknowledge(acknowledge.topics.iter().flat_map(|topic| {
                topic.partitions.iter().map(|it| (topic.topic_id, it.partition_index, &it.acknowledgement_batches))
            })),
            _ => None,
        }
    }

    /// Returns the first error in the response.
    pub(super) fn response(&mut self, response: Response) -> Option<ErrorCode> {
        let codes = match response {
            Response::Metadata(metadata) => {
                self.topics.extend(metadata.topics.into_iter().filter_map(|it| Some((it.topic_id, it.name?))));
                Vec::new()
            }
            Response::Produce(it) => {
                it.responses.iter().flat_map(|it| &it.partition_responses).map(|it| it.error_code).collect()
            }
            Response::OffsetCommit(it) => {
                it.topics.iter().flat_map(|it| &it.partitions).map(|it| it.error_code).collect()
            }
            Response::TxnOffsetCommit(it) => {
                it.topics.iter().flat_map(|it| &it.partitions).map(|it| it.error_code).collect()
            }
            Response::ShareFetch(it) => {
                let partitions = it.responses.iter().flat_map(|it| &it.partitions);
                partitions.map(|it| it.acknowledge_error_code).chain([it.error_code]).collect()
            }
            Response::ShareAcknowledge(it) => {
                let partitions = it.responses.iter().flat_map(|it| &it.partitions);
                partitions.map(|it| it.error_code).chain([it.error_code]).collect()
            }
            Response::CreateTopics(it) => {
                it.topics.iter().map(|it| it.error_code).filter(|code| *code != ErrorCode::TopicAlreadyExists).collect()
            }
            Response::JoinGroup(it) => vec![it.error_code],
            Response::SaslHandshake(it) => vec![it.error_code],
            Response::EndTxn(it) => vec![it.error_code],
            Response::InitProducerId(it) => vec![it.error_code],
            Response::SyncGroup(it) => vec![it.error_code],
            Response::ConsumerGroupHeartbeat(it) => vec![it.error_code],
            Response::ShareGroupHeartbeat(it) => vec![it.error_code],
            _ => Vec::new(),
        };
        codes.into_iter().find(|code| code.is_error())
    }

    /// Notices a batch that a node has taken for the retry of another one, because both had the same sequence numbers.
    pub(super) fn acknowledge_records(&mut self, request: &Summary, response: &ProduceResponse) {
        for topic in &response.responses {
            let name = self.topic(&topic.name, topic.topic_id);
            for result in topic.partition_responses.iter().filter(|it| it.error_code.is_ok() && it.base_offset >= 0) {
                let partition = (name.clone(), result.index);
                let records = request.records.get(&partition).into_iter().flatten();
                let acknowledged = self.acknowledged.entry(partition).or_default();
                for (offset, record) in (result.base_offset..).zip(records) {
                    let first = acknowledged.entry(offset).or_insert_with(|| record.clone());
                    if first.key != record.key || first.value != record.value {
                        self.unstored.entry(name.clone()).or_default().push(record.clone());
                    }
                }
            }
        }
    }

    /// The topics of which a response to a fetch has records.
    pub(super) fn delivered(&self, response: &Response) -> Vec<Str> {
        match response {
            Response::Fetch(fetch) => {
                let topics = fetch.responses.iter().filter(|topic| {
                    topic.partitions.iter().flat_map(|it| &it.records).any(|records| !records.is_empty())
                });
                topics.map(|topic| self.topic(&topic.topic, topic.topic_id)).collect()
            }
            Response::ShareFetch(fetch) => {
                let topics = fetch
                    .responses
                    .iter()
                    .filter(|topic| topic.partitions.iter().any(|it| !it.acquired_records.is_empty()));
                topics.map(|topic| self.topic("", topic.topic_id)).collect()
            }
            _ => Vec::new(),
        }
    }

    /// The highest offset at which a running instance fetches the partition. It has received all records below.
    pub(super) fn position(&self, partition: &Partition) -> i64 {
        self.positions.values().filter_map(|offsets| offsets.get(partition)).max().copied().unwrap_or(0)
    }

    pub(super) fn executed(&mut self, request: &Summary) {
        self.committed.extend(request.offsets.iter().cloned());
        let Some(id) = &request.transactional_id else { return };
        if request.targets.contains(&Target::EndTxn) {
            self.writing.remove(id);
        } else if !request.targets.is_empty() {
            self.writing.insert(id.clone());
        }
    }

    pub(super) fn is_fetching(&self, instance: Instance) -> bool {
        self.fetching.contains(&instance)
    }

    pub(super) fn must_rejoin(&self, instance: Instance) -> bool {
        self.expired.contains(&instance)
    }

    pub(super) fn members_expired(&mut self, instance: Instance) {
        self.expired.insert(instance);
    }

    pub(super) fn process_ended(&mut self, instance: Instance) {
        self.fetching.remove(&instance);
        self.positions.remove(&instance);
        self.producers.values_mut().filter(|user| **user == Some(instance)).for_each(|user| *user = None);
    }

    /// The transactional ids of ended processes that no other process has taken over.
    pub(super) fn abandoned_ids(&self) -> Vec<Str> {
        self.producers.iter().filter(|(_, user)| user.is_none()).map(|(id, _)| id.clone()).collect()
    }

    /// Forgets the id and returns true, unless a process has taken it over.
    pub(super) fn take_abandoned(&mut self, id: &Str) -> bool {
        self.producers.get(id) == Some(&None) && self.producers.remove(id).is_some()
    }

    fn join(&mut self, sender: Instance, group: &Str, kind: GroupKind) {
        self.groups.insert(group, kind);
        self.expired.remove(&sender);
        self.fetching.remove(&sender);
    }

    fn produce(&self, request: &ProduceRequest) -> Summary {
        let transactional_id = request.transactional_id.as_ref().map(Str::detached);
        let mut summary = Summary { text: "Produce".to_owned(), transactional_id, ..Summary::default() };
        for topic in &request.topic_data {
            let name = self.topic(&topic.name, topic.topic_id);
            summary.targets.push(Target::Produce(name.to_string()));
            for partition in &topic.partition_data {
                summary.text += &format!(" {name}-{}", partition.index);
                let batches = Batches::new(partition.records.clone().unwrap_or_default()).map_while(Result::ok);
                for record in batches.flat_map(|batch| batch.records(BATCH_BYTES_MAX)).flatten().map_while(Result::ok) {
                    let content = Content { key: record.key, value: record.value, headers: record.headers };
                    summary.records.entry((name.clone(), partition.index)).or_default().push(content);
                }
            }
        }
        summary
    }

    fn commit(&mut self, target: Target, group: &Str, offsets: Vec<(Partition, i64)>) -> Summary {
        self.groups.insert(group, GroupKind::Consumer);
        let mut summary = Summary { text: target.to_string(), ..Summary::default() };
        for ((topic, index), offset) in offsets {
            summary.text += &format!(" {topic}-{index}={offset}");
            let key = (group.detached(), (topic, index));
            if offset > self.committed.get(&key).copied().unwrap_or(0) {
                summary.offsets.push((key, offset));
            }
        }
        summary.targets.extend((!summary.offsets.is_empty()).then_some(target));
        summary
    }

    fn acknowledge<'a>(
        &self,
        partitions: impl Iterator<Item = (Uuid, i32, &'a Vec<AcknowledgementBatch>)>,
    ) -> Option<Summary> {
        let mut ranges = String::new();
        for (id, index, batches) in partitions {
            for batch in batches {
                ranges += &format!(" {}-{index}={}-{}", self.topic("", id), batch.first_offset, batch.last_offset);
            }
        }
        let text = format!("ShareAcknowledge{ranges}");
        (!ranges.is_empty()).then(|| Summary { text, targets: vec![Target::ShareAcknowledge], ..Summary::default() })
    }

    /// Newer versions of a request have the id of a topic instead of its name.
    fn topic(&self, name: &str, id: Uuid) -> Str {
        if name.is_empty() {
            self.topics.get(&id).cloned().unwrap_or_else(|| id.to_string().into())
        } else {
            name.into()
        }
    }
}
