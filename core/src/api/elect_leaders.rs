//! ElectLeaders: moves leadership to the preferred replicas now, without waiting for the automatic transfer.
//!
//! The response waits briefly for the transfers. An unclean election does nothing, because a replica that lacks
//! committed records is never elected.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        ElectLeadersRequest, ElectLeadersResponse,
        elect_leaders::{PartitionElectionResult, ReplicaElectionResult},
    },
    wire::Str,
};

use super::{CONFIRM_WAIT, Operation, Progress, RequestContext, access, done, views, wait, waits_for};
use crate::{
    broker::{Broker, host},
    ids::{GroupId, NodeId, PartitionIndex},
    time::{Monotonic, Now},
};

/// The longest wait for elections. Waiting for the request's full timeout would make the client give up first, and a
/// caught-up replica takes over at once anyway.
const ELECTION_MAX: Duration = Duration::from_secs(3);

const PREFERRED: i8 = 0;
const UNCLEAN: i8 = 1;

/// Why an election failed: an error code and a message, which may be empty.
type Reason = (ErrorCode, &'static str);

#[derive(Debug)]
enum Pending {
    /// Waits for a linearizable metadata read.
    Confirming {
        request: ElectLeadersRequest,
        deadline: Monotonic,
    },
    Electing(Electing),
}

#[derive(Debug, Default)]
struct Electing {
    /// The results of finished elections, by topic and partition.
    results: BTreeMap<(Str, i32), Result<(), Reason>>,
    /// Elections in progress, with the preferred leader.
    open: BTreeMap<(Str, i32), (GroupId, NodeId)>,
}

waits_for! {
    enum Event {
        MetadataConfirmed,
        Woken,
        Deadline,
    }
}

pub(super) fn start(broker: &mut Broker, now: Now, context: &RequestContext, request: ElectLeadersRequest) -> Progress {
    if let Err(error_code) = access(broker, context).cluster(Operation::Alter) {
        return refuse_each(context, request, error_code);
    }
    if ![PREFERRED, UNCLEAN].contains(&request.election_type) {
        return refuse(context, ErrorCode::InvalidRequest);
    }
    let timeout = Duration::from_millis(u64::try_from(request.timeout_ms).unwrap_or(0)).min(ELECTION_MAX);
    let deadline = now.monotonic + timeout;
    broker.cluster.controller_client_mut().confirm_metadata(context.id);
    broker.waits.set_deadline(context.id, deadline.max(now.monotonic + CONFIRM_WAIT));
    wait(Pending::Confirming { request, deadline }, resume)
}

fn resume(broker: &mut Broker, now: Now, context: &RequestContext, pending: Pending, event: Event) -> Progress {
    let mut electing = match pending {
        Pending::Confirming { request, deadline } => {
            if !matches!(event, Event::MetadataConfirmed) {
                return refuse(context, ErrorCode::RequestTimedOut);
            }
            let electing = elect(broker, now, context, request);
            broker.waits.set_deadline(context.id, deadline);
            electing
        }
        Pending::Electing(electing) => electing,
    };
    electing.settle(broker);
    if matches!(event, Event::Deadline) {
        let late =
            (ErrorCode::PreferredLeaderNotAvailable, "the preferred replica has not taken over: it may lack records");
        electing.results.extend(std::mem::take(&mut electing.open).into_keys().map(|partition| (partition, Err(late))));
    }
    if !electing.open.is_empty() {
        return wait(Pending::Electing(electing), resume);
    }
    done(context, &electing.into_response())
}

/// Fails the whole request. Version 0 has no top-level error, so it gets an empty response.
fn refuse(context: &RequestContext, error: ErrorCode) -> Progress {
    let error_code = if context.version >= 1 { error } else { ErrorCode::None };
    done(context, &ElectLeadersResponse { error_code, ..Default::default() })
}

/// Sets the error on every partition, as Kafka does, so that version 0 clients see it too.
fn refuse_each(context: &RequestContext, request: ElectLeadersRequest, error: ErrorCode) -> Progress {
    let requested = request.topic_partitions.into_iter().flatten();
    let requested =
        requested.flat_map(|topic| topic.partitions.into_iter().map(move |index| (topic.topic.clone(), index)));
    let electing =
        Electing { results: requested.map(|partition| (partition, Err((error, "")))).collect(), ..Default::default() };
    let error_code = if context.version >= 1 { error } else { ErrorCode::None };
    done(context, &ElectLeadersResponse { error_code, ..electing.into_response() })
}

fn elect(broker: &mut Broker, now: Now, context: &RequestContext, request: ElectLeadersRequest) -> Electing {
    let mut electing = Electing::default();
    let wants_all = request.topic_partitions.is_none();
    let requested: BTreeSet<(Str, i32)> = match request.topic_partitions {
        Some(topics) => {
            let partitions = topics
                .into_iter()
                .flat_map(|topic| topic.partitions.into_iter().map(move |partition| (topic.topic.clone(), partition)));
            partitions.collect()
        }
        None => {
            let topics = broker.image().topics();
            let partitions = topics.flat_map(|topic| {
                let name = Str::from(topic.name.as_str());
                (0..).take(topic.partitions.len()).map(move |partition| (name.clone(), partition))
            });
            partitions.collect()
        }
    };
    for (topic, index) in requested {
        let known = broker.image().topic_by_name(&topic).and_then(|topic| topic.partition(PartitionIndex(index)));
        let Some((group, preferred)) = known.map(|partition| (partition.group, partition.replicas[0].node)) else {
            // No message: it would make the response much larger than the request.
            electing.results.insert((topic, index), Err((ErrorCode::UnknownTopicOrPartition, "")));
            continue;
        };
        let leader = broker.cluster.reachable_leader(&broker.network, &broker.replicas, group);
        let refused = match leader {
            Some(_) if request.election_type == UNCLEAN => {
                Some((ErrorCode::ElectionNotNeeded, "the partition has a leader"))
            }
            None if request.election_type == UNCLEAN => Some((
                ErrorCode::EligibleLeadersNotAvailable,
                "a majority of the replicas elects a leader, and no fewer",
            )),
            Some(leader) if leader == preferred => Some((ErrorCode::ElectionNotNeeded, "the preferred replica leads")),
            _ if !broker.cluster.is_live(preferred) => {
                Some((ErrorCode::PreferredLeaderNotAvailable, "the node of the preferred replica is down"))
            }
            _ => None,
        };
        match refused {
            // A request for all partitions omits those that need no election.
            Some((ErrorCode::ElectionNotNeeded, _)) if wants_all => {}
            Some(refused) => {
                electing.results.insert((topic, index), Err(refused));
            }
            None => {
                broker.waits.watch(group, context.id);
                broker.leadership.elect_preferred(host!(broker, leadership), now, group);
                electing.open.insert((topic, index), (group, preferred));
            }
        }
    }
    electing
}

impl Electing {
    fn settle(&mut self, broker: &Broker) {
        let leads = |(group, preferred): &(GroupId, NodeId)| {
            broker.cluster.leader_of(&broker.replicas, *group).is_some_and(|leader| leader.node == *preferred)
                && views::is_led(broker, *group)
        };
        let results = &mut self.results;
        self.open.retain(|partition, wanted| {
            if broker.image().topic_of_group(wanted.0).is_none() {
                // The topic was deleted meanwhile.
                results.insert(partition.clone(), Err((ErrorCode::UnknownTopicOrPartition, "")));
                return false;
            }
            let is_over = leads(wanted);
            if is_over {
                results.insert(partition.clone(), Ok(()));
            }
            !is_over
        });
    }

    fn into_response(self) -> ElectLeadersResponse {
        let mut response = ElectLeadersResponse::default();
        for ((topic, partition_id), result) in self.results {
            if response.replica_election_results.last().is_none_or(|last: &ReplicaElectionResult| last.topic != topic) {
                response.replica_election_results.push(ReplicaElectionResult { topic, ..Default::default() });
            }
            let last = response.replica_election_results.last_mut().expect("the topic has a result entry");
            let (error_code, error_message) = match result {
                Ok(()) => (ErrorCode::None, None),
                Err((code, message)) => (code, Some(Str::from(message)).filter(|message| !message.is_empty())),
            };
            last.partition_result.push(PartitionElectionResult { partition_id, error_code, error_message });
        }
        response
    }
}
