//! The queue of offset commits.
//!
//! Invariant: every commit has exactly one result, by its deadline. Commits are sent one at a time, in order. A commit
//! whose response is lost is resent; if the first copy arrives late, the next commit corrects the offset.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        OffsetCommitRequest, OffsetCommitResponse, Response,
        offset_commit::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
    },
    wire::{Str, Uuid},
};

use super::{coordinator::Coordinator, membership::Identity, protocol::TopicPartition};
use crate::{
    cluster::{CallError, CallId, Cluster},
    connection::RequestError,
    io::{Monotonic, Now},
};

const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// An offset, and the topic that it belongs to. It means nothing in a later topic of the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// Zero for whichever topic has the name.
    pub topic_id: Uuid,
    /// The offset of the next record to be processed.
    pub offset: i64,
}

/// Identifies a commit that the application requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommitId(pub u64);

/// Why the coordinator did not confirm a commit of offsets.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CommitError {
    /// Other members own the partitions now, and resume from the previous commit.
    #[error("the group has rebalanced without this member")]
    Lost,
    /// One partition was refused. Other partitions of the same commit may have succeeded.
    #[error("partition {partition} of topic {topic}: {error}")]
    Refused {
        /// The name of the partition's topic.
        topic: Str,
        /// The partition's index, counted from 0.
        partition: i32,
        /// The error code of Kafka's protocol.
        error: ErrorCode,
    },
    /// The commit may have taken effect nevertheless.
    #[error("not committed in time: {last}")]
    TimedOut {
        /// The most recent failure, as text for people.
        last: String,
    },
    /// The request cannot succeed with this broker and these settings, so it is not retried.
    #[error(transparent)]
    Unsendable(#[from] RequestError),
}

impl CommitError {
    /// The error for an offset in a topic that was deleted and created again.
    pub(super) fn recreated((topic, partition): TopicPartition) -> Self {
        Self::Refused { topic, partition, error: ErrorCode::UnknownTopicId }
    }
}

#[derive(Debug)]
struct Commit {
    id: CommitId,
    /// Whether the application requested this commit and waits for its result.
    is_awaited: bool,
    /// The offsets that are not committed yet.
    offsets: BTreeMap<TopicPartition, Position>,
    refused: Option<CommitError>,
    deadline: Monotonic,
    last: String,
}

#[derive(Clone, Copy, Debug)]
struct Call {
    id: CallId,
    generation: i32,
}

/// The effect of a commit response on the membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MemberStatus {
    Member,
    /// The coordinator does not know the member, or not in this generation.
    Gone(ErrorCode),
}

#[derive(Debug, Default)]
pub(super) struct Commits {
    waiting: VecDeque<Commit>,
    call: Option<Call>,
    not_before: Monotonic,
    done: VecDeque<(CommitId, Result<(), CommitError>)>,
    /// The offsets acknowledged since the last `take_committed`.
    committed: Vec<(TopicPartition, Position)>,
    next_id: u64,
    has_last_failed: bool,
}

impl Commits {
    /// Queues an automatic commit.
    pub(super) fn push(&mut self, now: Now, offsets: BTreeMap<TopicPartition, Position>, timeout: Duration) {
        self.enqueue(now, false, offsets, timeout);
    }

    pub(super) fn push_for_application(
        &mut self,
        now: Now,
        offsets: BTreeMap<TopicPartition, Position>,
        timeout: Duration,
    ) -> CommitId {
        self.enqueue(now, true, offsets, timeout)
    }

    /// Fails a commit of the application without sending it.
    pub(super) fn refuse(&mut self, error: CommitError) -> CommitId {
        let id = self.allocate_id();
        self.done.push_back((id, Err(error)));
        id
    }

    fn allocate_id(&mut self) -> CommitId {
        self.next_id += 1;
        CommitId(self.next_id)
    }

    fn enqueue(
        &mut self,
        now: Now,
        is_awaited: bool,
        offsets: BTreeMap<TopicPartition, Position>,
        timeout: Duration,
    ) -> CommitId {
        let id = self.allocate_id();
        let (deadline, last) = (now.monotonic + timeout, "the coordinator is unreachable".to_owned());
        let commit = Commit { id, is_awaited, offsets, refused: None, deadline, last };
        if commit.offsets.is_empty() {
            self.end(commit);
        } else {
            self.waiting.push_back(commit);
        }
        id
    }

    pub(super) fn next_result(&mut self) -> Option<(CommitId, Result<(), CommitError>)> {
        self.done.pop_front()
    }

    pub(super) fn take_committed(&mut self) -> Vec<(TopicPartition, Position)> {
        std::mem::take(&mut self.committed)
    }

    /// Whether no commit is queued or in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn has_last_failed(&self) -> bool {
        self.has_last_failed
    }

    /// The id of the newest commit.
    pub(super) fn last(&self) -> CommitId {
        CommitId(self.next_id)
    }

    /// Whether this commit and all before it have ended.
    pub(super) fn are_done(&self, last: CommitId) -> bool {
        self.waiting.front().is_none_or(|commit| commit.id > last)
    }

    /// Fails all pending commits, because the coordinator would refuse them.
    pub(super) fn give_up(&mut self) {
        self.call = None;
        while let Some(mut commit) = self.waiting.pop_front() {
            commit.refused = Some(CommitError::Lost);
            self.end(commit);
        }
    }

    /// Sends pending commits again with only these partitions. A commit that loses one ends with `error`.
    pub(super) fn keep(&mut self, error: &CommitError, is_owned: impl Fn(&TopicPartition) -> bool) {
        for commit in &mut self.waiting {
            let before = commit.offsets.len();
            commit.offsets.retain(|partition, _| is_owned(partition));
            if commit.offsets.len() < before {
                commit.refused.get_or_insert_with(|| error.clone());
            }
        }
        self.call = None;
        for commit in std::mem::take(&mut self.waiting) {
            if commit.offsets.is_empty() { self.end(commit) } else { self.waiting.push_back(commit) }
        }
    }

    /// Expires overdue commits and sends the next one. `identity` is `None` outside of a generation.
    pub(super) fn advance(
        &mut self,
        now: Now,
        cluster: &mut Cluster,
        coordinator: &mut Coordinator,
        identity: Option<&Identity>,
    ) {
        while let Some(commit) = self.waiting.front()
            && commit.deadline <= now.monotonic
        {
            // Ignore a late response.
            self.call = None;
            let mut commit = self.waiting.pop_front().expect("the commit being removed is the first in the queue");
            commit.refused = Some(CommitError::TimedOut { last: std::mem::take(&mut commit.last) });
            self.end(commit);
        }
        let (None, Some(commit), Some(identity)) = (self.call, self.waiting.front(), identity) else { return };
        if self.not_before > now.monotonic {
            return;
        }
        let ready_target =
            if identity.joins { Coordinator::target_on_shared_connection } else { Coordinator::ready_target };
        let Some(target) = ready_target(coordinator, now, cluster) else { return };
        let mut topics = commit_topics(&commit.offsets);
        // One topic without an id would turn the whole request into one by name, so such topics follow in the next.
        if topics.iter().any(|topic| topic.topic_id != Uuid::ZERO) {
            topics.retain(|topic| topic.topic_id != Uuid::ZERO);
        }
        let request = OffsetCommitRequest {
            group_id: identity.group.clone(),
            generation_id_or_member_epoch: identity.generation,
            member_id: identity.member_id.clone(),
            group_instance_id: identity.instance_id.clone(),
            topics,
            ..Default::default()
        };
        let timeout = commit.deadline.since(now.monotonic).min(cluster.config().request_timeout);
        let id = cluster.call_within(now, target, request, timeout);
        self.call = Some(Call { id, generation: identity.generation });
    }

    /// The earliest deadline after `polled`.
    pub(super) fn next_deadline(&self, polled: Monotonic) -> Option<Monotonic> {
        let deadline = self.waiting.front()?.deadline;
        let pause = self.call.is_none().then_some(self.not_before);
        [Some(deadline), pause].into_iter().flatten().filter(|at| *at > polled).min()
    }

    pub(super) fn awaits(&self, call: CallId) -> bool {
        self.call.is_some_and(|in_flight| in_flight.id == call)
    }

    /// Handles the outcome of OffsetCommit. `generation` is the group's current generation, if known.
    pub(super) fn handle_response(
        &mut self,
        now: Now,
        coordinator: &mut Coordinator,
        generation: Option<i32>,
        outcome: Result<Response, CallError>,
    ) -> MemberStatus {
        let in_flight = self.call.take().expect("a response is handled only while its request is in flight");
        let mut commit = self.waiting.pop_front().expect("the commit in flight stays queued until its response");
        let response = match outcome {
            Ok(Response::OffsetCommit(response)) => response,
            Ok(_) => unreachable!("a response is decoded as its request's API"),
            Err(CallError::Send(error)) => {
                commit.refused = Some(error.into());
                self.end(commit);
                return MemberStatus::Member;
            }
            Err(error @ (CallError::Disconnected | CallError::TimedOut | CallError::Unreachable(_))) => {
                coordinator.forget(error.to_string());
                self.try_again(now, commit, error.to_string());
                return MemberStatus::Member;
            }
        };
        let mut again = None;
        for (key, error) in results(&response, &commit.offsets) {
            match error {
                ErrorCode::None => {
                    if let Some(offset) = commit.offsets.remove(&key) {
                        self.committed.push((key, offset));
                    }
                }
                ErrorCode::UnknownMemberId
                | ErrorCode::IllegalGeneration
                | ErrorCode::FencedMemberEpoch
                | ErrorCode::GroupIdNotFound
                | ErrorCode::FencedInstanceId => {
                    // If a new generation began while the commit was in flight, the commit is retried in it.
                    if generation == Some(in_flight.generation) || error == ErrorCode::FencedInstanceId {
                        self.waiting.push_front(commit);
                        return MemberStatus::Gone(error);
                    }
                    again = Some(error);
                }
                ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable => {
                    coordinator.forget(error.to_string());
                    again = Some(error);
                }
                // The topic is probably deleted. If not, the next automatic commit repeats the offset.
                ErrorCode::UnknownTopicOrPartition | ErrorCode::UnknownTopicId if !commit.is_awaited => {
                    commit.offsets.remove(&key);
                }
                // The next join or heartbeat brings the current generation or epoch.
                ErrorCode::RebalanceInProgress | ErrorCode::StaleMemberEpoch => again = Some(error),
                error if error.is_retriable() => again = Some(error),
                error => {
                    commit.offsets.remove(&key);
                    let (topic, partition) = key;
                    commit.refused.get_or_insert(CommitError::Refused { topic, partition, error });
                }
            }
        }
        if commit.offsets.is_empty() {
            self.end(commit);
        } else {
            let last = again.map_or_else(|| "the broker left partitions out".to_owned(), |error| error.to_string());
            self.try_again(now, commit, last);
        }
        MemberStatus::Member
    }

    fn try_again(&mut self, now: Now, mut commit: Commit, last: String) {
        self.not_before = now.monotonic + RETRY_PAUSE;
        commit.last = last;
        self.waiting.push_front(commit);
    }

    fn end(&mut self, commit: Commit) {
        self.has_last_failed = commit.refused.is_some();
        if commit.is_awaited {
            self.done.push_back((commit.id, commit.refused.map_or(Ok(()), Err)));
        }
    }
}

/// Groups offsets by topic for an OffsetCommit request.
pub(crate) fn commit_topics(offsets: &BTreeMap<TopicPartition, Position>) -> Vec<OffsetCommitRequestTopic> {
    let mut topics: BTreeMap<(&Str, Uuid), Vec<OffsetCommitRequestPartition>> = BTreeMap::new();
    for ((topic, partition_index), position) in offsets {
        topics.entry((topic, position.topic_id)).or_default().push(OffsetCommitRequestPartition {
            partition_index: *partition_index,
            committed_offset: position.offset,
            committed_metadata: Some(Str::default()),
            ..Default::default()
        });
    }
    let topic = |((name, topic_id), partitions): ((&Str, _), _)| OffsetCommitRequestTopic {
        name: name.clone(),
        topic_id,
        partitions,
    };
    topics.into_iter().map(topic).collect()
}

fn results(
    response: &OffsetCommitResponse,
    sent: &BTreeMap<TopicPartition, Position>,
) -> Vec<(TopicPartition, ErrorCode)> {
    let names: BTreeMap<Uuid, &Str> = sent.iter().map(|((name, _), position)| (position.topic_id, name)).collect();
    let results = response.topics.iter().flat_map(|topic| {
        let by_id = names.get(&topic.topic_id).filter(|_| topic.name.is_empty());
        let name = by_id.map_or_else(|| topic.name.detached(), |name| Str::clone(name));
        topic.partitions.iter().map(move |data| ((name.clone(), data.partition_index), data.error_code))
    });
    results.collect()
}
