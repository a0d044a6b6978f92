//! Fetches the committed offsets of newly assigned partitions (OffsetFetch).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        OffsetFetchRequest, OffsetFetchResponse, Response,
        offset_fetch::{OffsetFetchRequestGroup, OffsetFetchRequestTopic},
    },
    wire::{Str, Uuid},
};

use super::{GroupError, coordinator::Coordinator, membership::Identity, protocol::TopicPartition};
use crate::{
    cluster::{CallError, CallId, Cluster},
    io::{Monotonic, Now},
};

const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// An offset that a consumer group has stored.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CommittedOffset {
    /// The offset of the next record to be processed.
    pub offset: i64,
    /// Empty if the commit had none.
    pub metadata: Str,
}

impl CommittedOffset {
    /// For tests of code that reads commits.
    pub fn new(offset: i64, metadata: &str) -> Self {
        Self { offset, metadata: metadata.into() }
    }
}

type CommittedOffsets = BTreeMap<TopicPartition, Option<CommittedOffset>>;

#[derive(Debug, Default)]
pub(super) struct OffsetFetcher {
    call: Option<CallId>,
    not_before: Monotonic,
    /// Waits for the offsets of open transactions (KIP-447).
    require_stable: bool,
    /// The topics that the last request named by id. Their offsets must not be used in a later topic of the same name.
    ids: BTreeMap<Str, Uuid>,
    /// The coordinator did not know one of those, so the next request goes by name.
    has_stale_ids: bool,
}

impl OffsetFetcher {
    pub(super) fn new(require_stable: bool) -> Self {
        Self { require_stable, ..Self::default() }
    }

    pub(super) fn advance(
        &mut self,
        now: Now,
        cluster: &mut Cluster,
        coordinator: &mut Coordinator,
        identity: &Identity,
        wanted: &BTreeSet<TopicPartition>,
    ) {
        if self.call.is_some() || wanted.is_empty() || self.not_before > now.monotonic {
            return;
        }
        let ready_target =
            if identity.joins { Coordinator::target_on_shared_connection } else { Coordinator::ready_target };
        let Some(target) = ready_target(coordinator, now, cluster) else { return };
        let mut topics: BTreeMap<&Str, Vec<i32>> = BTreeMap::new();
        for (topic, partition) in wanted {
            topics.entry(topic).or_default().push(*partition);
        }
        let known = topics.keys().filter_map(|name| Some(((*name).clone(), cluster.metadata().topics.get(*name)?.id)));
        self.ids = if std::mem::take(&mut self.has_stale_ids) { BTreeMap::new() } else { known.collect() };
        let topic = |(name, partition_indexes): (&Str, _)| OffsetFetchRequestTopic {
            name: name.clone(),
            topic_id: self.topic_id(name),
            partition_indexes,
        };
        let topics = Some(topics.into_iter().map(topic).collect());
        let request = fetch_request(identity.group.clone(), topics);
        let request = OffsetFetchRequest { require_stable: self.require_stable, ..request };
        self.call = Some(cluster.call(now, target, request));
    }

    /// The topic that the offsets of the last response belong to. Zero if it went by name.
    pub(super) fn topic_id(&self, name: &Str) -> Uuid {
        self.ids.get(name).copied().unwrap_or_default()
    }

    /// Ignores the response in flight, which may be stale.
    pub(super) fn cancel(&mut self) {
        self.call = None;
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        self.call.is_none().then_some(self.not_before)
    }

    pub(super) fn awaits(&self, call: CallId) -> bool {
        self.call == Some(call)
    }

    /// Returns each partition's committed offset, if any. Failed partitions are omitted and retried.
    pub(super) fn handle_response(
        &mut self,
        now: Now,
        coordinator: &mut Coordinator,
        outcome: Result<Response, CallError>,
    ) -> Result<CommittedOffsets, GroupError> {
        self.call = None;
        self.not_before = now.monotonic + RETRY_PAUSE;
        let nothing = BTreeMap::new();
        let mut response = match outcome {
            Ok(Response::OffsetFetch(response)) => response,
            Ok(_) => unreachable!("a response is decoded as its request's API"),
            Err(CallError::Send(error)) => return Err(error.into()),
            Err(error @ (CallError::Disconnected | CallError::TimedOut | CallError::Unreachable(_))) => {
                coordinator.forget(error.to_string());
                return Ok(nothing);
            }
        };
        let names: BTreeMap<Uuid, Str> =
            std::mem::take(&mut self.ids).into_iter().map(|(name, id)| (id, name)).collect();
        for topic in response.groups.iter_mut().flat_map(|group| &mut group.topics).filter(|it| it.name.is_empty()) {
            topic.name = names.get(&topic.topic_id).cloned().unwrap_or_default();
            self.ids.insert(topic.name.clone(), topic.topic_id);
        }
        let (offsets, errors) = fetched_offsets(response);
        for error in errors {
            match error {
                ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable => coordinator.forget(error.to_string()),
                ErrorCode::UnknownTopicId => self.has_stale_ids = true,
                // For example, a transaction has pending offsets.
                error if error.is_retriable() => {}
                error => return Err(GroupError::Refused(error)),
            }
        }
        Ok(offsets)
    }
}

/// Requests the committed offsets of these topics, or of all topics for `None`.
pub(crate) fn fetch_request(group_id: Str, topics: Option<Vec<OffsetFetchRequestTopic>>) -> OffsetFetchRequest {
    let group = OffsetFetchRequestGroup { group_id, topics, ..Default::default() };
    OffsetFetchRequest { groups: vec![group], ..Default::default() }
}

/// The committed offset of each partition, and all error codes of the response.
pub(crate) fn fetched_offsets(response: OffsetFetchResponse) -> (CommittedOffsets, BTreeSet<ErrorCode>) {
    let (error, topics) = match response.groups.into_iter().next() {
        Some(group) => (group.error_code, group.topics),
        None => (response.error_code, response.topics),
    };
    let mut errors = BTreeSet::from([error]);
    let mut offsets = BTreeMap::new();
    for topic in topics {
        let name = topic.name.detached();
        for partition in topic.partitions {
            if partition.error_code.is_ok() {
                let (offset, metadata) = (partition.committed_offset, partition.metadata.unwrap_or_default());
                let committed = (offset >= 0).then(|| CommittedOffset { offset, metadata: metadata.detached() });
                offsets.insert((name.clone(), partition.partition_index), committed);
            }
            errors.insert(partition.error_code);
        }
    }
    errors.remove(&ErrorCode::None);
    (if error.is_ok() { offsets } else { BTreeMap::new() }, errors)
}
