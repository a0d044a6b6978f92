//! Finds offsets: the ends of partitions, and the first record at or after a time (ListOffsets).
//!
//! Owns searches in progress and the calls made for them. Invariant: every search ends exactly once, unless it is
//! cancelled. A search goes to the partition's leader, and is retried after retriable errors until its deadline.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        ListOffsetsRequest, ListOffsetsResponse, Response,
        list_offsets::{
            EARLIEST_TIMESTAMP, LATEST_TIMESTAMP, ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsTopic,
            MAX_TIMESTAMP,
        },
    },
    wire::Str,
};

use crate::{
    cluster::{CallError, CallId, Cluster, Target},
    connection::RequestError,
    io::{Monotonic, Now},
};

/// The backoff after a retriable error.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The offset to look up in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OffsetAt {
    /// The oldest record that is kept.
    Earliest,
    /// The end: the offset that the next record gets, or the last stable offset when reading committed records.
    Latest,
    /// The first record whose timestamp is at or after this one, in milliseconds since 1970; must not be negative.
    Timestamp(i64),
    /// The record with the largest timestamp.
    MaxTimestamp,
}

impl OffsetAt {
    fn code(self) -> i64 {
        match self {
            Self::Earliest => EARLIEST_TIMESTAMP,
            Self::Latest => LATEST_TIMESTAMP,
            Self::Timestamp(timestamp) => timestamp.max(0),
            Self::MaxTimestamp => MAX_TIMESTAMP,
        }
    }
}

/// What a partition's leader returned for an [`OffsetAt`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FoundOffset {
    /// A position to read from. No record need have it, as at the end of the log.
    pub offset: i64,
    /// The record's timestamp, for a search by time.
    pub timestamp: Option<i64>,
    /// The leader epoch at that offset, if the broker reports one.
    pub leader_epoch: Option<i32>,
}

/// Why the lookup of an offset in one partition failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OffsetError {
    /// The broker returned an error code that is not retried.
    #[error(transparent)]
    Refused(ErrorCode),
    /// No leader returned the offset before the timeout.
    #[error("the offset was not found in time: {last}")]
    TimedOut {
        /// The most recent failure, as text for people.
        last: String,
    },
    /// The request cannot succeed with this broker and these settings, so it is not retried.
    #[error(transparent)]
    Unsendable(#[from] RequestError),
}

/// A search in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SearchId(pub u64);

/// The result of a search; `None` if all records are older than the timestamp.
pub type SearchResult = Result<Option<FoundOffset>, OffsetError>;

#[derive(Debug)]
struct Search {
    topic: Str,
    partition: i32,
    at: OffsetAt,
    deadline: Option<Monotonic>,
    not_before: Monotonic,
    is_in_flight: bool,
    last: String,
}

/// The offset searches in progress.
#[derive(Debug, Default)]
pub(crate) struct Offsets {
    /// 0 is read uncommitted, 1 is read committed.
    isolation_level: i8,
    searches: BTreeMap<SearchId, Search>,
    calls: BTreeMap<CallId, Vec<SearchId>>,
    done: VecDeque<(SearchId, SearchResult)>,
    next_id: u64,
    polled: Monotonic,
}

impl Offsets {
    pub(crate) fn new(read_committed: bool) -> Self {
        Self { isolation_level: i8::from(read_committed), ..Self::default() }
    }

    /// Starts a search. Without a timeout it is retried until it succeeds or gets a non-retriable error.
    pub(crate) fn search(
        &mut self,
        now: Now,
        topic: &Str,
        partition: i32,
        at: OffsetAt,
        timeout: Option<Duration>,
    ) -> SearchId {
        let id = SearchId(self.next_id);
        self.next_id += 1;
        self.searches.insert(
            id,
            Search {
                topic: topic.clone(),
                partition,
                at,
                deadline: timeout.map(|timeout| now.monotonic + timeout),
                not_before: Monotonic::default(),
                is_in_flight: false,
                last: "the partition's leader is not known".to_owned(),
            },
        );
        id
    }

    pub(crate) fn cancel(&mut self, id: SearchId) {
        self.searches.remove(&id);
        self.done.retain(|(done, _)| *done != id);
    }

    /// The last failure of a search in progress, for error messages.
    pub(crate) fn last_failure(&self, id: SearchId) -> Option<&str> {
        self.searches.get(&id).map(|search| search.last.as_str())
    }

    pub(crate) fn next_result(&mut self) -> Option<(SearchId, SearchResult)> {
        self.done.pop_front()
    }

    /// Makes the calls that are due. Poll the cluster afterwards.
    pub(crate) fn poll(&mut self, now: Now, cluster: &mut Cluster) {
        self.polled = now.monotonic;
        let late = |search: &Search| search.deadline.is_some_and(|at| at <= now.monotonic);
        let ended: Vec<SearchId> = self.searches.iter().filter(|(_, search)| late(search)).map(|(id, _)| *id).collect();
        for id in ended {
            let search = self.searches.remove(&id).expect("an expired offset lookup is still registered");
            self.done.push_back((id, Err(OffsetError::TimedOut { last: search.last })));
        }
        let mut plans: BTreeMap<i32, Plan> = BTreeMap::new();
        let mut refused = Vec::new();
        for (&id, search) in &mut self.searches {
            if search.is_in_flight || search.not_before > now.monotonic {
                continue;
            }
            cluster.want_topic(&search.topic);
            let Some(leader) = cluster.metadata().leader(&search.topic, search.partition) else {
                if let Some(error) = cluster.rejection() {
                    refused.push((id, RequestError::from(error.clone()).into()));
                } else if cluster.is_denied(&search.topic) {
                    refused.push((id, OffsetError::Refused(ErrorCode::TopicAuthorizationFailed)));
                }
                if let Some(topic) = cluster.metadata().topics.get(&search.topic)
                    && topic.error.is_error()
                {
                    search.last = topic.error.to_string();
                }
                search.not_before = now.monotonic + RETRY_PAUSE;
                cluster.refresh_metadata();
                continue;
            };
            if !cluster.prepare(leader) {
                search.last = cluster.unreachable_leader(&search.topic, search.partition).unwrap_or_default();
                continue;
            }
            let plan = plans.entry(leader).or_default();
            // A request may list a partition only once, so a second search of it waits for another request.
            if plan.topic_partitions.insert((search.topic.clone(), search.partition)) {
                plan.topics.entry(search.topic.clone()).or_default().push(ListOffsetsPartition {
                    partition_index: search.partition,
                    timestamp: search.at.code(),
                    ..Default::default()
                });
                plan.ids.push(id);
                search.is_in_flight = true;
            }
        }
        refused.into_iter().for_each(|(id, error)| self.finish(id, Err(error)));
        for (leader, plan) in plans {
            let request = ListOffsetsRequest {
                isolation_level: self.isolation_level,
                topics: plan
                    .topics
                    .into_iter()
                    .map(|(name, partitions)| ListOffsetsTopic { name, partitions })
                    .collect(),
                ..Default::default()
            };
            let call = cluster.call(now, Target::Node(leader), request);
            self.calls.insert(call, plan.ids);
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        let of = |search: &Search| {
            let pause = Some(search.not_before).filter(|at| !search.is_in_flight && *at > self.polled);
            [search.deadline, pause].into_iter().flatten().min()
        };
        self.searches.values().filter_map(of).min()
    }

    /// Handles a call's outcome if the call belongs to a search, and returns the outcome otherwise.
    pub(crate) fn handle_response(
        &mut self,
        now: Now,
        cluster: &mut Cluster,
        call: CallId,
        outcome: Result<Response, CallError>,
    ) -> Option<Result<Response, CallError>> {
        let Some(ids) = self.calls.remove(&call) else { return Some(outcome) };
        match outcome {
            Ok(Response::ListOffsets(response)) => self.process_response(now, cluster, &ids, response),
            Ok(_) => unreachable!("a response is decoded as its request's API"),
            Err(CallError::Send(error)) => {
                ids.into_iter().for_each(|id| self.finish(id, Err(error.clone().into())));
            }
            Err(error @ (CallError::Disconnected | CallError::TimedOut | CallError::Unreachable(_))) => {
                ids.into_iter().for_each(|id| self.try_again(now, id, error.to_string()));
            }
        }
        None
    }

    fn process_response(&mut self, now: Now, cluster: &mut Cluster, ids: &[SearchId], response: ListOffsetsResponse) {
        let mut responses: BTreeMap<(Str, i32), ListOffsetsPartitionResponse> = BTreeMap::new();
        for topic in response.topics {
            for partition in topic.partitions {
                responses.insert((topic.name.clone(), partition.partition_index), partition);
            }
        }
        for &id in ids {
            // The search may have been cancelled or timed out.
            let Some(search) = self.searches.get(&id) else { continue };
            let Some(data) = responses.get(&(search.topic.clone(), search.partition)) else {
                self.try_again(now, id, "the broker left the partition out".to_owned());
                continue;
            };
            match data.error_code {
                ErrorCode::None => {
                    let known = |value: i64| Some(value).filter(|value| *value >= 0);
                    let found = known(data.offset).map(|offset| FoundOffset {
                        offset,
                        timestamp: known(data.timestamp),
                        leader_epoch: Some(data.leader_epoch).filter(|epoch| *epoch >= 0),
                    });
                    self.finish(id, Ok(found));
                }
                error if error.is_retriable() => {
                    cluster.refresh_metadata();
                    self.try_again(now, id, error.to_string());
                }
                error => self.finish(id, Err(OffsetError::Refused(error))),
            }
        }
    }

    fn finish(&mut self, id: SearchId, result: SearchResult) {
        if self.searches.remove(&id).is_some() {
            self.done.push_back((id, result));
        }
    }

    fn try_again(&mut self, now: Now, id: SearchId, last: String) {
        if let Some(search) = self.searches.get_mut(&id) {
            search.is_in_flight = false;
            search.not_before = now.monotonic + RETRY_PAUSE;
            search.last = last;
        }
    }
}

/// The contents of one ListOffsets request.
#[derive(Debug, Default)]
struct Plan {
    topics: BTreeMap<Str, Vec<ListOffsetsPartition>>,
    topic_partitions: BTreeSet<(Str, i32)>,
    ids: Vec<SearchId>,
}
