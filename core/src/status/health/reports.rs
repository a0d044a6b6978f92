//! Describes the replicas on this node and the voters of their groups.
//!
//! Invariant: voters come from the group's Raft log, since during a move or refill the metadata has only the target.

use kauri_protocol::{
    messages::{
        DescribeReplicasRequest, DescribeReplicasResponse,
        describe_replicas::{GivenUpReport, METADATA_TOPIC, ReplicaReport, TierProblemReport, VoterReport},
    },
    wire::Str,
};

use super::Assignment;
use crate::{
    broker::Broker,
    ids::{GroupId, LeaderEpoch, MachineKind, ReplicaId},
    io::{Directory, DiscardedReplica},
    repair::partition_of,
    replicas::in_sync,
    replication::group::Role,
    storage::TierProblem,
    time::Now,
};

/// Describes this node, and its replicas of the metadata group and of the requested partitions.
pub(crate) fn describe_replicas(
    broker: &Broker,
    now: Now,
    request: &DescribeReplicasRequest,
) -> DescribeReplicasResponse {
    let (image, only) = (broker.cluster.image(), request.topic.as_deref());
    let mut replicas = Vec::from_iter(report(broker, now, (METADATA_TOPIC, 0), &Assignment::of_metadata(image)));
    let mut topics: Vec<_> = match only {
        Some(name) => image.topic_by_name(name).into_iter().collect(),
        None => image.topics().collect(),
    };
    topics.sort_by_key(|topic| topic.machine != MachineKind::PARTITION);
    let partitions =
        topics.iter().flat_map(|topic| topic.partitions.iter().zip(0..).map(move |(it, index)| (topic, it, index)));
    let [skip, limit] = [request.skip, request.limit].map(|count| usize::try_from(count).unwrap_or(0));
    for (topic, partition, index) in partitions.skip(skip).take(limit) {
        if broker.replicas.contains_key(&partition.group) {
            replicas.extend(report(broker, now, (topic.name.as_str(), index), &Assignment::of_partition(partition)));
        }
    }
    let given_up = broker.repair.divergences().given_up().map(|given_up| discarded_report(broker, given_up));
    let given_up =
        given_up.filter(|it| only.is_none() || [only, Some(METADATA_TOPIC)].contains(&it.topic.as_deref())).collect();
    let (space, count) =
        (broker.storage.disk_space(), topics.iter().map(|topic| topic.partitions.len()).sum::<usize>());
    DescribeReplicasResponse {
        is_disk_full: broker.replicas.has_full_disk(),
        replicas,
        given_up,
        partition_count: i32::try_from(count).unwrap_or(i32::MAX),
        total_bytes: space.map_or(-1, |space| signed(space.total_bytes)),
        usable_bytes: space.map_or(-1, |space| signed(space.free_bytes)),
        traffic: broker.traffic.reports(),
        busy_percent: broker.process.shard_load().busy_percent.into(),
        idle_cores: broker.process.shard_load().idle_cores.into(),
        dead_bytes: signed(broker.storage.counts().kept.dead_bytes),
        tier_problems: tier_problems(broker, now, only),
        ..Default::default()
    }
}

fn tier_problems(broker: &Broker, now: Now, only: Option<&str>) -> Vec<TierProblemReport> {
    /// During an outage every partition has the same one.
    const PROBLEMS_MAX: usize = 100;
    let image = broker.image();
    let problems = broker.storage.tier().problems(
        &broker.config,
        image,
        &broker.replicas,
        broker.process.cluster_id(),
        now.monotonic,
    );
    let reports = problems.into_iter().map(|(group, problem)| {
        let partition = group.and_then(|group| image.topic_of_group(group));
        TierProblemReport {
            topic: partition.map(|(topic, _)| topic.name.as_str().into()),
            partition_index: partition.map_or(-1, |(_, index)| index.0),
            message: problem.to_string().into(),
            blocks_reads: matches!(problem, TierProblem::Lost { .. } | TierProblem::Unreadable { .. }),
            lasting_ms: match problem {
                TierProblem::Failing { lasting, .. } => i64::try_from(lasting.as_millis()).unwrap_or(i64::MAX),
                _ => -1,
            },
        }
    });
    reports
        .filter(|it| only.is_none() || it.topic.is_none() || it.topic.as_deref() == only)
        .take(PROBLEMS_MAX)
        .collect()
}

fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn discarded_report(broker: &Broker, given_up: &DiscardedReplica) -> GivenUpReport {
    let (topic, partition_index, has_records) = match partition_of(broker.cluster.image(), given_up) {
        Some((topic, index)) => (Some(topic.name.as_str()), index.0, topic.machine == MachineKind::PARTITION),
        None if given_up.group == GroupId::METADATA => (Some(METADATA_TOPIC), 0, false),
        None => (None, -1, true),
    };
    GivenUpReport {
        topic: topic.map(Into::into),
        partition_index,
        has_records,
        first_offset: signed(given_up.from),
        end_offset: signed(given_up.to),
        path: format!("{}/{}-{}", Directory::Diverged.path(), given_up.group, given_up.replica).into(),
    }
}

fn report(broker: &Broker, now: Now, (topic, index): (&str, i32), assignment: &Assignment) -> Option<ReplicaReport> {
    let replica = broker.replicas.get(&assignment.group)?;
    let (group, peers) = (&replica.group, &broker.network);
    let in_sync = in_sync(peers, replica, now);
    let voter = |id: &ReplicaId| {
        let Some(named) = assignment.replica(*id) else {
            return VoterReport { node_id: -1, is_lost: assignment.is_lost(*id), ..Default::default() };
        };
        let is_up = peers.is_up_with(named.node, named.directory);
        VoterReport {
            node_id: named.node.0,
            is_up,
            is_in_sync: is_up && in_sync.contains(&named.node),
            // The node is up with another data directory. Without a controller, the metadata would never show that.
            is_lost: !is_up && peers.is_up(named.node),
        }
    };
    let is_tiered = broker.image().topic_by_name(topic).is_some_and(|topic| topic.configs.is_tiered());
    let tiered = replica.partition().filter(|partition| is_tiered || partition.state.manifest().is_used());
    let unrepaired = broker.storage.unrepaired_before(assignment.group);
    let unrepaired = unrepaired.filter(|end| replica.partition().is_some_and(|it| *end > it.state.log_start()));
    Some(ReplicaReport {
        damaged_before: unrepaired.map_or(-1, |end| end.0),
        remote_bytes: tiered.map_or(-1, |partition| signed(partition.state.manifest().bytes())),
        waiting_bytes: tiered.map_or(0, |it| signed(*it.log.bytes_from(it.state.uploaded_end()).end())),
        topic: topic.into(),
        partition_index: index,
        leader_id: replica.leader_node().filter(|node| peers.is_up(*node)).map_or(-1, |node| node.0),
        leader_epoch: LeaderEpoch::from_term(group.term()).0,
        role: Str::from_static(match group.role() {
            Role::Follower if group.membership().learners.contains(&group.replica()) => "learner",
            Role::Follower => "follower",
            Role::PreCandidate => "pre-candidate",
            Role::Candidate => "candidate",
            Role::Leader => "leader",
        }),
        bytes: signed(replica.partition().map_or(0, |partition| partition.log.kept_bytes())),
        end_offset: replica.partition().map_or(0, |partition| partition.state.next_offset().0),
        last_index: signed(group.last_index().0),
        commit_index: signed(group.commit_index().0),
        applied_index: signed(group.applied().0),
        has_unapplied: group.applied() < group.last_index(),
        is_leader: replica.is_serving(),
        is_held: replica.hold.is_some(),
        has_lost_entry: group.is_faulty() && broker.repair.repairs().lost().any(|lost| lost == assignment.group),
        has_conflict: group.has_unresolved_conflict(),
        required_node_ids: assignment.required.iter().map(|node| node.0).collect(),
        voters: group.membership().voters.iter().map(voter).collect(),
        outgoing_voters: group.membership().voters_outgoing.iter().map(voter).collect(),
    })
}
