//! ShareAcknowledge: settles or renews the records that a member has locked. ShareFetch uses the same steps.
//!
//! Invariant: an acknowledgement is confirmed only after its partition has applied it. The acknowledgements of one
//! partition take effect together or not at all.

use std::{collections::BTreeMap, time::Duration};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        ShareAcknowledgeRequest, ShareAcknowledgeResponse,
        leader::{LeaderIdAndEpoch, NodeEndpoint},
        share_acknowledge::{
            ACKNOWLEDGE_ACCEPT, ACKNOWLEDGE_GAP, ACKNOWLEDGE_REJECT, ACKNOWLEDGE_RELEASE, ACKNOWLEDGE_RENEW,
            AcknowledgementBatch, ShareAcknowledgePartitionData, ShareAcknowledgeTopicResponse,
        },
        share_fetch::{CLOSE_SESSION_EPOCH, OPEN_SESSION_EPOCH},
    },
    wire::Str,
};

use super::{Operation, Progress, RequestContext, access, add_endpoint, done, wait, waits_for};
use crate::{
    broker::{Broker, host},
    cluster::View,
    coordinator::group::names::{GroupName, MemberId},
    ids::{GroupId, LeaderEpoch, Offset, PartitionIndex, TopicId, Waiter},
    limits::SHARE_NAME_BYTES_MAX,
    partition::share::{Acknowledgement, Span},
    share_groups::{Member, Place},
    time::Now,
};

/// How long a request waits for its acknowledgements to commit. A leader without a majority steps down earlier.
const COMMIT_WAIT: Duration = Duration::from_secs(10);
/// The part of a request that waits for the release of a closed session's records.
const RELEASE_PART: u32 = u32::MAX;

/// The acknowledgements of one request.
#[derive(Debug, Default)]
pub(super) struct Settlement {
    /// Partitions that still wait are preset to REQUEST_TIMED_OUT.
    results: Vec<(Place, ErrorCode)>,
    open: usize,
}

/// One partition of a request, with its acknowledgements.
pub(super) type Acknowledged = (Place, Vec<AcknowledgementBatch>);

waits_for! {
    enum Event {
        Settled { part: u32, result: Result<(), ErrorCode> },
        Deadline,
    }
}

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: ShareAcknowledgeRequest,
) -> Progress {
    let epoch = request.share_session_epoch;
    let member = member(broker, context, request.group_id.as_ref(), request.member_id.as_ref()).and_then(|member| {
        let sessions = broker.share_groups.sessions_mut();
        match epoch {
            OPEN_SESSION_EPOCH => Err(ErrorCode::InvalidShareSessionEpoch),
            CLOSE_SESSION_EPOCH => sessions.get(&member).map(drop).ok_or(ErrorCode::ShareSessionNotFound),
            _ => sessions.advance(&member, epoch),
        }
        .map(|()| member)
    });
    let member = match member {
        Ok(member) => member,
        Err(error_code) => return done(context, &ShareAcknowledgeResponse { error_code, ..Default::default() }),
    };
    let partitions = request.topics.into_iter().flat_map(|topic| {
        let place = move |index| (TopicId(topic.topic_id), PartitionIndex(index));
        topic.partitions.into_iter().map(move |it| (place(it.partition_index), it.acknowledgement_batches))
    });
    let settlement = Settlement::start(broker, now, context, (&member, epoch), request.is_renew_ack, partitions);
    respond_if_complete(broker, context, (member.0, settlement))
}

fn resume(
    broker: &mut Broker,
    _: Now,
    context: &RequestContext,
    (group, mut settlement): (GroupName, Settlement),
    event: Event,
) -> Progress {
    match event {
        Event::Settled { part, result } => settlement.on_settled(part, result),
        Event::Deadline => settlement.open = 0,
    }
    respond_if_complete(broker, context, (group, settlement))
}

fn respond_if_complete(
    broker: &Broker,
    context: &RequestContext,
    (group, settlement): (GroupName, Settlement),
) -> Progress {
    if settlement.is_open() {
        return wait((group, settlement), resume);
    }
    let acquisition_lock_timeout_ms = lock_timeout_ms(broker, &group);
    let mut response = ShareAcknowledgeResponse { acquisition_lock_timeout_ms, ..Default::default() };
    let mut topics: BTreeMap<TopicId, Vec<ShareAcknowledgePartitionData>> = BTreeMap::new();
    for (place, error_code) in settlement.results {
        let current_leader = leader_hint(broker, context, place, error_code, &mut response.node_endpoints);
        topics.entry(place.0).or_default().push(ShareAcknowledgePartitionData {
            partition_index: place.1.0,
            error_code,
            error_message: None,
            current_leader,
        });
    }
    let topics =
        topics.into_iter().map(|(id, partitions)| ShareAcknowledgeTopicResponse { topic_id: id.0, partitions });
    response.responses = topics.collect();
    done(context, &response)
}

impl Settlement {
    /// Proposes the acknowledgements of a request in an open session, and closes the session if `epoch` says so.
    pub(super) fn start(
        broker: &mut Broker,
        now: Now,
        context: &RequestContext,
        (member, epoch): (&Member, i32),
        may_renew: bool,
        partitions: impl Iterator<Item = Acknowledged>,
    ) -> Self {
        let mut settlement = Self::default();
        for ((place, batches), part) in partitions.zip(0..) {
            let waits = find(broker, context, place).and_then(|partition| {
                let acknowledgements = parse(&batches, may_renew)?;
                let end = view(broker, partition).map_err(|_| ErrorCode::NotLeaderOrFollower)?.high_watermark;
                if acknowledgements.last().is_some_and(|(span, _)| span.end > end) {
                    return Err(ErrorCode::InvalidRequest);
                }
                let (key, waiter) = ((partition, member.0.clone()), Waiter { request: context.id, part });
                broker.share_groups.acknowledge(
                    host!(broker, share_groups),
                    now,
                    (&key, member),
                    &acknowledgements,
                    waiter,
                )
            });
            settlement.open += usize::from(waits == Ok(true));
            let error =
                if waits == Ok(true) { ErrorCode::RequestTimedOut } else { waits.err().unwrap_or(ErrorCode::None) };
            settlement.results.push((place, error));
        }
        if epoch == CLOSE_SESSION_EPOCH {
            let waiter = Some(Waiter { request: context.id, part: RELEASE_PART });
            settlement.open += broker.share_groups.close_session(host!(broker, share_groups), now, member, waiter);
        }
        if settlement.is_open() {
            broker.waits.set_deadline(context.id, now.monotonic + COMMIT_WAIT);
        }
        settlement
    }

    pub(super) fn is_open(&self) -> bool {
        self.open > 0
    }

    pub(super) fn on_settled(&mut self, part: u32, result: Result<(), ErrorCode>) {
        self.open -= 1;
        if part != RELEASE_PART {
            self.results[part as usize].1 = result.err().unwrap_or(ErrorCode::None);
        }
    }

    pub(super) fn results(&self) -> &[(Place, ErrorCode)] {
        &self.results
    }
}

/// Checks access to the group, and parses the names of a request.
pub(super) fn member(
    broker: &Broker,
    context: &RequestContext,
    group: Option<&Str>,
    member: Option<&Str>,
) -> Result<Member, ErrorCode> {
    let (group, member) = (group.map_or("", Str::as_str), member.map_or("", Str::as_str));
    access(broker, context).group(Operation::Read, group)?;
    if ![group, member].iter().all(|name| (1..=SHARE_NAME_BYTES_MAX).contains(&name.len())) {
        return Err(ErrorCode::InvalidRequest);
    }
    Ok((GroupName::new(group), MemberId::new(member)))
}

/// The Raft group of a partition that the client may read.
pub(super) fn find(broker: &Broker, context: &RequestContext, (topic, index): Place) -> Result<GroupId, ErrorCode> {
    // Ids cannot be guessed, so looking one up before the access check leaks nothing.
    let topic = broker.image().topic(topic).ok_or(ErrorCode::UnknownTopicId)?;
    access(broker, context).topic(Operation::Read, topic.name.as_str())?;
    Ok(topic.partition(index).ok_or(ErrorCode::UnknownTopicOrPartition)?.group)
}

/// Fails with OFFSET_NOT_AVAILABLE if this node leads and does not serve yet. Share consumers must not get that code.
pub(super) fn view(broker: &Broker, partition: GroupId) -> Result<View, ErrorCode> {
    let view = broker.cluster.fetch_view_of(&broker.network, &broker.replicas, partition, LeaderEpoch::UNKNOWN);
    view.map_err(|refusal| refusal.error)
}

/// The leader to name beside an error, whose address is added to `endpoints`.
pub(super) fn leader_hint(
    broker: &Broker,
    context: &RequestContext,
    (topic, index): Place,
    error: ErrorCode,
    endpoints: &mut Vec<NodeEndpoint>,
) -> LeaderIdAndEpoch {
    let partition = broker.image().partition(topic, index).filter(|_| error == ErrorCode::NotLeaderOrFollower);
    let led =
        partition.map(|it| broker.cluster.check_led(&broker.network, &broker.replicas, it.group, LeaderEpoch::UNKNOWN));
    let Some(leader) = led.and_then(|led| led.err()?.leader) else { return LeaderIdAndEpoch::default() };
    add_endpoint(broker, context, endpoints, leader.node);
    LeaderIdAndEpoch { leader_id: leader.node.0, leader_epoch: leader.epoch.0 }
}

pub(super) fn lock_timeout_ms(broker: &Broker, group: &GroupName) -> i32 {
    i32::try_from(broker.image().group_config(group.as_str()).lock_duration().as_millis()).unwrap_or(i32::MAX)
}

/// Turns the acknowledgements of a partition into ascending ranges of one type each.
fn parse(batches: &[AcknowledgementBatch], may_renew: bool) -> Result<Vec<(Span, Acknowledgement)>, ErrorCode> {
    let (mut ranges, mut next) = (Vec::new(), 0);
    for AcknowledgementBatch { first_offset, last_offset, acknowledge_types: types } in batches {
        let end = last_offset.checked_add(1).filter(|end| (next..*end).contains(first_offset));
        next = end.ok_or(ErrorCode::InvalidRequest)?;
        let mut rest = Span::new(Offset(*first_offset), Offset(next));
        if types.len() != 1 && types.len() as u64 != rest.len() {
            return Err(ErrorCode::InvalidRequest);
        }
        for run in types.chunk_by(|one, other| one == other) {
            let acknowledgement = match run[0] {
                ACKNOWLEDGE_GAP | ACKNOWLEDGE_ACCEPT => Acknowledgement::Accept,
                ACKNOWLEDGE_RELEASE => Acknowledgement::Release,
                ACKNOWLEDGE_REJECT => Acknowledgement::Reject,
                ACKNOWLEDGE_RENEW if may_renew => Acknowledgement::Renew,
                _ => return Err(ErrorCode::InvalidRequest),
            };
            let span = if types.len() == 1 { rest } else { rest.take(run.len() as u64) };
            ranges.push((span, acknowledgement));
            rest = rest.since(span.end);
        }
    }
    Ok(ranges)
}
