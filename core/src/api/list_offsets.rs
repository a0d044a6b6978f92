//! ListOffsets: where a log starts and ends, and which record is the first at or after a time.
//!
//! The end of a log is linearizable: a majority confirms that this node still leads (ReadIndex) after the request
//! arrived, and the response waits until everything committed by then is applied. Searches by time wait for the same,
//! so that a record acknowledged before is always found.

use std::{collections::BTreeSet, time::Duration};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        ListOffsetsRequest, ListOffsetsResponse,
        list_offsets::{
            EARLIEST_LOCAL_TIMESTAMP, EARLIEST_PENDING_UPLOAD_TIMESTAMP, EARLIEST_TIMESTAMP, LATEST_TIERED_TIMESTAMP,
            LATEST_TIMESTAMP, ListOffsetsPartitionResponse, ListOffsetsTopicResponse, MAX_TIMESTAMP,
        },
    },
    wire::Str,
};

use super::{Operation, Progress, RequestContext, Resource, access, done, views, wait, waits_for, work};
use crate::{
    broker::Broker,
    ids::{GroupId, LeaderEpoch, Offset, Waiter},
    storage::TimeQuery,
    time::{Monotonic, Now, Wall},
    waits::{Found, ReadOutcome},
};

/// The longest wait: Kafka clients' default request timeout. The request's own timeout is only for remote storage.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// How long to wait for a new leader to learn its high watermark. Not all clients retry the error.
const SERVING_WAIT: Duration = Duration::from_secs(1);

#[derive(Debug)]
enum Pending {
    /// Some partitions have a new leader that does not serve yet.
    Unserved {
        request: ListOffsetsRequest,
        deadline: Monotonic,
    },
    Lookups(Lookups),
}

/// The response under construction.
#[derive(Debug)]
struct Lookups {
    response: ListOffsetsResponse,
    parts: Vec<Part>,
    open: usize,
    read_committed: bool,
}

#[derive(Debug)]
struct Part {
    topic: Str,
    topic_slot: usize,
    slot: usize,
    group: GroupId,
    leader_epoch: LeaderEpoch,
    timestamp: i64,
    /// Searches ignore records from this offset on.
    end: Offset,
    open: bool,
    bisection: Option<Bisection>,
}

/// A binary search for the largest timestamp, in at most 64 lookups by time. Used when the record that the index lists
/// as the maximum was deleted, since scanning the rest of its segment could read a gigabyte.
#[derive(Debug)]
struct Bisection {
    /// The record with the largest timestamp so far.
    best: Option<Found>,
    /// No record has a larger timestamp.
    limit: i64,
    /// The target timestamp of the current search.
    goal: i64,
}

impl Bisection {
    /// The initial state, which searches for any record.
    const START: Self = Self { best: None, limit: i64::MAX, goal: i64::MIN };

    /// Takes the result of a search. Returns the goal of the next one, or `None` if `best` is final.
    fn advance(&mut self, found: Option<Found>) -> Option<i64> {
        match found {
            Some(_) => self.best = found,
            None => self.limit = self.goal.saturating_sub(1),
        }
        let reached = Some(self.best?.timestamp.0).filter(|reached| *reached < self.limit)?;
        self.goal = (reached + 1).midpoint(self.limit);
        Some(self.goal)
    }
}

waits_for! {
    enum Event {
        Confirmed { part: u32, result: Result<Offset, ErrorCode> },
        Read { part: u32, outcome: ReadOutcome },
        Woken,
        Deadline,
    }
}

pub(super) fn start(broker: &mut Broker, now: Now, context: &RequestContext, request: ListOffsetsRequest) -> Progress {
    wait_for_leaders(broker, now, context, request, now.monotonic + SERVING_WAIT)
}

fn wait_for_leaders(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: ListOffsetsRequest,
    deadline: Monotonic,
) -> Progress {
    let visible =
        request.topics.iter().filter(|it| access(broker, context).may(Operation::Describe, Resource::Topic, &it.name));
    let partitions = visible.flat_map(|topic| {
        topic
            .partitions
            .iter()
            .map(|partition| (&topic.name, partition.partition_index, partition.current_leader_epoch))
    });
    let unserved =
        partitions.filter_map(|(topic, index, epoch)| views::unserved(broker, topic, index, LeaderEpoch(epoch)));
    let unserved: Vec<GroupId> = if now.monotonic < deadline { unserved.collect() } else { Vec::new() };
    if unserved.is_empty() {
        return start_lookups(broker, now, context, request);
    }
    for group in unserved {
        broker.waits.watch(group, context.id);
    }
    broker.waits.set_deadline(context.id, deadline);
    wait(Pending::Unserved { request, deadline }, resume)
}

fn start_lookups(broker: &mut Broker, now: Now, context: &RequestContext, request: ListOffsetsRequest) -> Progress {
    let read_committed = request.isolation_level == 1;
    let mut pending = Lookups { response: ListOffsetsResponse::default(), parts: Vec::new(), open: 0, read_committed };
    let (mut searched, mut wait_max) = (BTreeSet::new(), WAIT_MAX);
    let remote_timeout = u64::try_from(request.timeout_ms).ok().filter(|it| *it > 0).map(Duration::from_millis);
    for topic in request.topics {
        let authorized = access(broker, context).topic(Operation::Describe, &topic.name);
        let topic_slot = pending.response.topics.len();
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for partition in topic.partitions {
            let mut entry =
                ListOffsetsPartitionResponse { partition_index: partition.partition_index, ..Default::default() };
            let leader_epoch = LeaderEpoch(partition.current_leader_epoch);
            let part = u32::try_from(pending.parts.len()).expect("a frame holds fewer than 2^32 partitions");
            let started = authorized.and(check_timestamp(context.version, partition.timestamp)).and_then(|()| {
                let view = views::fetch_view(broker, &topic.name, partition.partition_index, leader_epoch)
                    .map_err(|refusal| not_available(context.version, refusal.error))?;
                // Allow one search per partition, since each reads a batch or more. Kafka refuses any partition that a
                // request lists twice.
                let is_search = matches!(partition.timestamp, MAX_TIMESTAMP | 0..);
                if is_search && !searched.insert(view.group) {
                    return Err(ErrorCode::InvalidRequest);
                }
                if is_search && view.local_start > view.log_start {
                    wait_max = wait_max.min(remote_timeout.unwrap_or(WAIT_MAX));
                }
                broker.replicas.confirm(view.group, Waiter { request: context.id, part })?;
                Ok(view.group)
            });
            match started {
                Ok(group) => {
                    pending.open += 1;
                    pending.parts.push(Part {
                        topic: topic.name.clone(),
                        topic_slot,
                        slot: partitions.len(),
                        group,
                        leader_epoch,
                        timestamp: partition.timestamp,
                        end: Offset(i64::MAX),
                        open: true,
                        bisection: None,
                    });
                }
                Err(error) => entry.error_code = error,
            }
            partitions.push(entry);
        }
        pending.response.topics.push(ListOffsetsTopicResponse { name: topic.name, partitions });
    }
    if pending.open == 0 {
        return done(context, &pending.response);
    }
    broker.waits.set_deadline(context.id, now.monotonic + wait_max);
    wait(Pending::Lookups(pending), resume)
}

fn resume(broker: &mut Broker, now: Now, context: &RequestContext, pending: Pending, event: Event) -> Progress {
    let mut pending = match pending {
        Pending::Lookups(pending) => pending,
        Pending::Unserved { request, deadline } => return wait_for_leaders(broker, now, context, request, deadline),
    };
    match event {
        Event::Confirmed { part, result } => match result {
            Ok(high_watermark) => pending.resolve(broker, context, part, high_watermark),
            Err(error) => pending.close(part, |entry| entry.error_code = error),
        },
        Event::Read { part, outcome } => match outcome {
            ReadOutcome::Found(found) => pending.searched(broker, context, part, found),
            ReadOutcome::Failed(error) => pending.close(part, |entry| entry.error_code = error),
            ReadOutcome::Records(_) => unreachable!("a timestamp search returns no records"),
        },
        Event::Deadline => {
            for part in 0..pending.parts.len() {
                let part = u32::try_from(part).expect("a partition count fits a u32");
                pending.close(part, |entry| entry.error_code = ErrorCode::RequestTimedOut);
            }
        }
        // A late wake-up from the wait for new leaders.
        Event::Woken => {}
    }
    if pending.open == 0 {
        return done(context, &pending.response);
    }
    wait(Pending::Lookups(pending), resume)
}

impl Lookups {
    /// Completes a part whose leader was confirmed, or starts the search it needs.
    fn resolve(&mut self, broker: &mut Broker, context: &RequestContext, part: u32, high_watermark: Offset) {
        let requested = &self.parts[part as usize];
        // Leadership may have changed since the confirmation, so check it again.
        let view = match broker.cluster.fetch_view_of(
            &broker.network,
            &broker.replicas,
            requested.group,
            requested.leader_epoch,
        ) {
            Ok(view) => view,
            Err(refusal) => {
                let error = not_available(context.version, refusal.error);
                return self.close(part, |entry| entry.error_code = error);
            }
        };
        let requested = &mut self.parts[part as usize];
        if self.read_committed {
            requested.end = view.last_stable_offset;
        }
        let latest = if self.read_committed { view.last_stable_offset } else { high_watermark };
        let query = match requested.timestamp {
            LATEST_TIMESTAMP => {
                return self.close(part, |entry| {
                    entry.offset = latest.0;
                    entry.leader_epoch = view.leader_epoch.0;
                });
            }
            EARLIEST_TIMESTAMP => {
                return self.close(part, |entry| {
                    entry.offset = view.log_start.0;
                    entry.leader_epoch = view.log_start_epoch.0;
                });
            }
            wanted @ (EARLIEST_LOCAL_TIMESTAMP | LATEST_TIERED_TIMESTAMP | EARLIEST_PENDING_UPLOAD_TIMESTAMP) => {
                let state = broker.replicas.partition_state(view.group);
                // As in Kafka, a partition without records in the tier has neither of its ends.
                let uploaded = state.map(|state| state.uploaded_end()).filter(|end| *end > view.log_start);
                let offset = match wanted {
                    EARLIEST_LOCAL_TIMESTAMP => Some(view.local_start.max(view.log_start)),
                    LATEST_TIERED_TIMESTAMP => uploaded.map(|end| end.plus(-1)),
                    _ => uploaded,
                };
                return self.close(part, |entry| {
                    if let Some(offset) = offset {
                        entry.offset = offset.0;
                        let epoch = state.and_then(|state| state.epochs().epoch_at(offset));
                        entry.leader_epoch = epoch.unwrap_or(view.leader_epoch).0;
                    }
                });
            }
            MAX_TIMESTAMP => TimeQuery::Max,
            timestamp => TimeQuery::AtLeast(Wall(timestamp)),
        };
        self.search(broker, context, part, query);
    }

    fn search(&self, broker: &mut Broker, context: &RequestContext, part: u32, query: TimeQuery) {
        let (group, waiter) = (self.parts[part as usize].group, Waiter { request: context.id, part });
        broker.with_storage(|storage, host| storage.search(host, group, query, waiter));
    }

    fn searched(&mut self, broker: &mut Broker, context: &RequestContext, part: u32, found: Option<Found>) {
        // About a nanosecond for each byte.
        work::charge(broker, found.map_or(0, |found| found.searched_bytes));
        let requested = &mut self.parts[part as usize];
        let (next, found) = match &mut requested.bisection {
            Some(bisection) => (bisection.advance(found), bisection.best),
            none if found.is_none() && requested.timestamp == MAX_TIMESTAMP => {
                (Some(none.insert(Bisection::START).goal), None)
            }
            None => (None, found),
        };
        if let Some(goal) = next {
            return self.search(broker, context, part, TimeQuery::AtLeast(Wall(goal)));
        }
        let found = found.filter(|found| found.offset < requested.end);
        self.close(part, |response| {
            if let Some(found) = found {
                response.timestamp = found.timestamp.0;
                response.offset = found.offset.0;
                response.leader_epoch = found.leader_epoch.0;
            }
        });
    }

    fn close(&mut self, part: u32, fill: impl FnOnce(&mut ListOffsetsPartitionResponse)) {
        let part = &mut self.parts[part as usize];
        if std::mem::take(&mut part.open) {
            self.open -= 1;
            let topic = &mut self.response.topics[part.topic_slot];
            debug_assert_eq!(topic.name, part.topic);
            let response = &mut topic.partitions[part.slot];
            fill(response);
        }
    }
}

/// Rejects special timestamps that the request's version does not define, as Kafka does.
fn check_timestamp(version: i16, timestamp: i64) -> Result<(), ErrorCode> {
    let since = match timestamp {
        MAX_TIMESTAMP => 7,
        EARLIEST_LOCAL_TIMESTAMP => 8,
        LATEST_TIERED_TIMESTAMP => 9,
        EARLIEST_PENDING_UPLOAD_TIMESTAMP => 11,
        ..EARLIEST_PENDING_UPLOAD_TIMESTAMP => return Err(ErrorCode::UnsupportedVersion),
        _ => 1,
    };
    if version >= since { Ok(()) } else { Err(ErrorCode::UnsupportedVersion) }
}

/// Maps OFFSET_NOT_AVAILABLE to LEADER_NOT_AVAILABLE for versions before 5.
fn not_available(version: i16, error: ErrorCode) -> ErrorCode {
    if error == ErrorCode::OffsetNotAvailable && version < 5 { ErrorCode::LeaderNotAvailable } else { error }
}
