//! Views of partitions and nodes for handlers, combined from several components.

use std::{collections::BTreeSet, time::Duration};

use kauri_protocol::{error::ErrorCode, messages::cut::UNKNOWN_CUT};

use crate::{
    broker::Broker,
    cluster::{Refusal, View},
    coordinator::{self, Coordinator},
    ids::{GroupId, LeaderEpoch, NodeId, Offset, PartitionIndex, RequestId, TopicId},
    limits::FETCH_BYTES_MAX,
    metadata::{
        NodeIntent,
        outage::{Facts, Outage},
        security::QuotaKey,
    },
    partition::{CutId, PartitionState},
    requests::{Position, Room, Route},
    session::RequestContext,
    time::Now,
};

/// The group of a partition that has a replica here, in any role.
pub(super) fn local_group(broker: &Broker, topic: &str, index: i32) -> Result<GroupId, ErrorCode> {
    let partition =
        broker.cluster.image().topic_by_name(topic).and_then(|topic| topic.partition(PartitionIndex(index)));
    let group = partition.ok_or(ErrorCode::UnknownTopicOrPartition)?.group;
    if broker.replicas.contains_key(&group) { Ok(group) } else { Err(ErrorCode::NotLeaderOrFollower) }
}

/// The group of a partition that this node leads but does not serve yet.
pub(super) fn unserved(broker: &Broker, topic: &str, index: i32, epoch: LeaderEpoch) -> Option<GroupId> {
    let group = broker.cluster.image().topic_by_name(topic)?.partition(PartitionIndex(index))?.group;
    let refusal = broker.cluster.check_led(&broker.network, &broker.replicas, group, epoch).err()?;
    (refusal.error == ErrorCode::OffsetNotAvailable).then_some(group)
}

pub(super) fn fetch_view(broker: &Broker, topic: &str, index: i32, epoch: LeaderEpoch) -> Result<View, Refusal> {
    let group = broker.cluster.led_group(&broker.network, &broker.replicas, topic, index, epoch)?;
    broker.cluster.fetch_view_of(&broker.network, &broker.replicas, group, epoch)
}

/// The partition as it was at a cut, for a read from `offset` on. The reader itself skips undecided transactions.
pub(super) fn view_at_cut(broker: &Broker, view: View, cut: CutId, offset: Offset) -> Result<View, ErrorCode> {
    let state = state_of_view(broker, view).ok_or(UNKNOWN_CUT)?;
    let hold = state.holds().get(cut).ok_or(UNKNOWN_CUT)?;
    // A replica that is two compactions behind could serve a value now, and lack its tombstone later.
    if offset.max(view.compacted) < state.tombstone_horizon() {
        return Err(ErrorCode::OffsetNotAvailable);
    }
    Ok(View { log_start: hold.start, last_stable_offset: hold.end, high_watermark: hold.end, ..view })
}

/// The partition's state; `None` if its term or compacted offset has changed since `view` was taken.
pub(super) fn state_of_view(broker: &Broker, view: View) -> Option<&PartitionState> {
    let replica = broker.replicas.get(&view.group).filter(|replica| !replica.is_rebuilding())?;
    let partition = replica.partition()?;
    let is_same = LeaderEpoch::from_term(replica.group.term()) == view.leader_epoch
        && partition.log.compacted_until() == view.compacted;
    is_same.then_some(&partition.state)
}

/// The newest epoch up to `requested` and its end offset; `None` if there was no such epoch. See
/// [`LeaderEpochs::end_of`](crate::partition::LeaderEpochs::end_of).
pub(super) fn epoch_end(
    broker: &Broker,
    group: GroupId,
    epoch: LeaderEpoch,
    requested: LeaderEpoch,
) -> Result<Option<(LeaderEpoch, Offset)>, Refusal> {
    let replica = broker.cluster.check_led(&broker.network, &broker.replicas, group, epoch)?;
    if requested < LeaderEpoch(0) || requested > LeaderEpoch::from_term(replica.group.term()) {
        return Ok(None);
    }
    // A coordinator's partition appears empty to consumers.
    let Some(partition) = replica.partition() else { return Ok(Some((requested, Offset(0)))) };
    Ok(Some(partition.state.epochs().end_of(requested, partition.state.next_offset())))
}

/// Wakes the request when the high watermark or leader of any of the topic's partitions changes. Returns their groups.
pub(super) fn watch_topic(broker: &mut Broker, topic: TopicId, request: RequestId) -> Vec<GroupId> {
    let partitions = broker.cluster.image().topic(topic).map(|topic| topic.partitions.as_slice()).unwrap_or_default();
    let groups: Vec<GroupId> = partitions.iter().map(|partition| partition.group).collect();
    for group in &groups {
        broker.waits.watch(*group, request);
    }
    groups
}

/// Whether the group has a known leader. If that is this node, it must also be serving.
pub(super) fn is_led(broker: &Broker, group: GroupId) -> bool {
    match broker.replicas.get(&group) {
        Some(replica) if replica.group.is_leader() => replica.is_serving(),
        Some(_) | None => broker.cluster.leader_of(&broker.replicas, group).is_some(),
    }
}

/// The groups that would have no majority if these nodes stopped now.
pub(super) fn outage_after_stop(broker: &Broker, stopping: &BTreeSet<NodeId>) -> Outage {
    let metadata_voters = broker
        .replicas
        .get(&GroupId::METADATA)
        .map(|replica| replica.group.membership().voters.iter().filter_map(|voter| replica.node_of(*voter)).collect());
    let facts = Facts {
        // Use gossip only: until a new leader announces itself, `leader_of` reports even learners as in sync.
        in_sync: &|group| {
            broker.cluster.leaders().leader(group).map(|leader| leader.in_sync.clone()).unwrap_or_default()
        },
        is_connected: &|node| broker.network.is_connected(node),
        metadata_voters: metadata_voters.unwrap_or_default(),
    };
    Outage::of(broker.cluster.image(), &facts, stopping)
}

/// The number of nodes that can take replicas.
pub(super) fn live_nodes(broker: &Broker) -> usize {
    broker.cluster.image().nodes().filter(|node| node.is_live() && node.intent != NodeIntent::Leaving).count()
}

/// The number of known nodes that have never registered. They will when they start.
pub(super) fn expected_nodes(broker: &Broker) -> usize {
    let registered = |node: NodeId| broker.cluster.image().node(node).is_some_and(|node| node.registration.is_some());
    broker.network.others().chain([broker.config.node]).filter(|node| !registered(*node)).count()
}

/// The partitions with a replica here, and the bytes of their batches.
pub(super) fn stored_partitions(broker: &Broker) -> impl Iterator<Item = (&str, PartitionIndex, u64)> {
    broker.replicas.iter().filter_map(|(id, replica)| {
        let (topic, index) = broker.cluster.image().topic_of_group(*id)?;
        Some((topic.name.as_str(), index, replica.partition().map_or(0, |partition| partition.log.kept_bytes())))
    })
}

/// How long a fetch may wait, and how many bytes of records it may return.
pub(super) fn fetch_limits(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    max_wait_ms: i32,
    max_bytes: i32,
) -> (Duration, usize) {
    // The wait must not outlast the login, or it would return records that were written after a token has expired.
    let login_ends = context.client.login.session.as_ref().and_then(|session| session.until);
    let max_wait = Duration::from_millis(u64::try_from(max_wait_ms).unwrap_or(0))
        .min(login_ends.map_or(Duration::MAX, |until| until.since(now.monotonic)));
    // Limit the response to one second of quota, or the next fetch could be throttled beyond the client's timeout.
    let quota = broker
        .security
        .quota(&broker.cluster, &context.client, QuotaKey::ConsumerBytes)
        .map_or(usize::MAX, |rate| rate as usize);
    (max_wait, usize::try_from(max_bytes).unwrap_or(0).min(FETCH_BYTES_MAX).min(quota))
}

/// The memory available for a response now.
pub(super) fn response_room(broker: &Broker) -> Room {
    broker.response_budget.room(broker.storage.fetch_bytes())
}

/// Decides which replica serves a consumer in `rack`. On an error, call [`FollowerFetch::send_back`].
pub(super) fn route_fetch(
    broker: &mut Broker,
    now: Now,
    position: Position,
    rack: Option<&str>,
    listener: &str,
) -> Result<(View, Route), Refusal> {
    let led = broker.cluster.fetch_view_of(&broker.network, &broker.replicas, position.group, position.epoch);
    let Some(rack) = rack else { return Ok((led?, Route::Leader)) };
    match (led, broker.config.rack.as_deref() == Some(rack)) {
        (Ok(view), true) => Ok((view, Route::Leader)),
        (Ok(view), false) => {
            // Do not redirect an out-of-range offset: only the leader can reject it reliably.
            let exists = (view.log_start..=view.high_watermark).contains(&position.offset);
            let follower = exists
                .then(|| {
                    broker.follower_fetch.redirect(
                        &broker.network,
                        &broker.replicas,
                        &broker.cluster,
                        now,
                        position,
                        (rack, listener),
                    )
                })
                .flatten();
            Ok((view, follower.map_or(Route::Leader, Route::Redirect)))
        }
        (Err(refusal), true)
            if refusal.error == ErrorCode::NotLeaderOrFollower && is_intact(broker, position.group) =>
        {
            broker
                .follower_fetch
                .route_as_follower(
                    &broker.config,
                    &broker.network,
                    &broker.replicas,
                    &broker.cluster,
                    now.monotonic,
                    position,
                )
                .ok_or(refusal)
        }
        (Err(refusal), _) => Err(refusal),
    }
}

/// Whether the replica can read all its applied records and is still applying new ones.
fn is_intact(broker: &Broker, group: GroupId) -> bool {
    let Some(replica) = broker.replicas.get(&group) else { return false };
    !(replica.is_paused()
        || replica.group.is_faulty()
        || broker.repair.is_receiving(group)
        || broker.storage.is_damaged(group)
        || replica.partition().is_none_or(|partition| partition.log.missing_before().is_some())
        || broker.process.is_stopping())
}

/// The partition that holds a key, if this node coordinates it.
///
/// # Errors
///
/// The codes that make clients look for the coordinator again, or wait for it.
pub(super) fn coordinated<C: Coordinator>(broker: &Broker, key: &str) -> Result<GroupId, ErrorCode> {
    let partition =
        coordinator::partition_for::<C>(broker.cluster.image(), key).ok_or(ErrorCode::CoordinatorNotAvailable)?;
    broker.cluster.check_led(&broker.network, &broker.replicas, partition, LeaderEpoch::UNKNOWN).map_err(
        |refusal| match refusal.error {
            ErrorCode::OffsetNotAvailable => ErrorCode::CoordinatorLoadInProgress,
            _ => ErrorCode::NotCoordinator,
        },
    )?;
    if broker.coordinators.runtime().leads(partition) {
        Ok(partition)
    } else {
        Err(ErrorCode::CoordinatorLoadInProgress)
    }
}

/// Finds a key's coordinator partition for a command that grows the state. Fails, retriably, while disks are full.
pub(super) fn coordinated_with_room<C: Coordinator>(broker: &Broker, key: &str) -> Result<GroupId, ErrorCode> {
    let partition = coordinated::<C>(broker, key)?;
    broker.replicas.check_coordinator_room(&broker.network, partition).map(|()| partition)
}
