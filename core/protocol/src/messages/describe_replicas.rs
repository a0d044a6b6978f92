//! DescribeReplicas (21004, Kauri's own): one node's disk, traffic and Raft state. Needs no controller or leader.

use crate::error::ErrorCode;
use crate::wire::Str;

/// The topic name under which the metadata group is reported, as partition 0. DescribeQuorum uses the same.
pub const METADATA_TOPIC: &str = "__cluster_metadata";
/// The length of the interval of a [`TrafficReport`].
pub const TRAFFIC_INTERVAL_MS: i64 = 2000;
/// How many of these intervals a node keeps.
pub const TRAFFIC_INTERVALS: i64 = 150;

message! {
    DescribeReplicas request -> DescribeReplicasResponse
    pub struct DescribeReplicasRequest {
        /// Null: all topics. The metadata group is always described.
        topic: Option<Str> [0..],
        /// With `limit`, selects a page of these topics' partitions, whether the node has replicas of them or not. They
        /// are ordered by topic name and index, with internal topics last.
        skip: i32 [0..],
        limit: i32 [0..] = i32::MAX,
    }
}

message! {
    DescribeReplicas response
    pub struct DescribeReplicasResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        is_disk_full: bool [0..],
        replicas: Vec<ReplicaReport> [0..],
        /// The replicas whose files are in the node's directory `diverged/`.
        given_up: Vec<GivenUpReport> [0..],
        /// The partitions of the requested topics, before `skip` and `limit`.
        partition_count: i32 [0..],
        /// The size of the data directory's file system and its free space; -1 if they are not known yet.
        total_bytes: i64 [0..] = -1,
        usable_bytes: i64 [0..] = -1,
        /// The last intervals that had requests, oldest first.
        traffic: Vec<TrafficReport> [0..],
        /// The node's problems with tiered storage, and those of the requested topics.
        tier_problems: Vec<TierProblemReport> [0..],
        /// How busy the node's shard thread was in the last half minute, and how many cores were idle beside it.
        busy_percent: i32 [0.., tag 0, ignorable],
        idle_cores: i32 [0.., tag 1, ignorable],
        /// An estimate of the bytes in kept WAL files that no segment needs.
        dead_bytes: i64 [0.., tag 2, ignorable],
    }
}

structure! {
    pub struct TierProblemReport {
        /// Null for a problem of the node.
        topic: Option<Str> [0..],
        partition_index: i32 [0..],
        /// A sentence that says what to do.
        message: Str [0..],
        /// How long requests to the store have failed; -1 if retries cannot end the problem.
        lasting_ms: i64 [0..] = -1,
        /// Some records are lost, or cannot be read.
        blocks_reads: bool [0.., tag 0, ignorable],
    }
}

structure! {
    pub struct TrafficReport {
        /// Milliseconds since 1970, a multiple of [`TRAFFIC_INTERVAL_MS`].
        start_ms: i64 [0..],
        /// Of Produce requests.
        produced_bytes: i64 [0..],
        /// Of Fetch responses.
        fetched_bytes: i64 [0..],
        /// Percentiles of the latency of Produce requests, estimated from a histogram; -1 if there was none.
        produce_p50_us: i64 [0..],
        produce_p99_us: i64 [0..],
    }
}

structure! {
    pub struct GivenUpReport {
        /// Null if the metadata does not have the partition any more.
        topic: Option<Str> [0..],
        partition_index: i32 [0..],
        /// If false, `first_offset` and `end_offset` are Raft log indexes.
        has_records: bool [0..],
        /// The first offset at which the replica diverged. `end_offset` follows its last record.
        first_offset: i64 [0..],
        end_offset: i64 [0..],
        /// Relative to the data directory.
        path: Str [0..],
    }
}

structure! {
    pub struct ReplicaReport {
        topic: Str [0..],
        partition_index: i32 [0..],
        /// -1 if the replica reaches no leader.
        leader_id: i32 [0..] = -1,
        leader_epoch: i32 [0..],
        /// `leader`, `follower`, `learner`, `pre-candidate` or `candidate`.
        role: Str [0..],
        /// The bytes of records that the replica keeps.
        bytes: i64 [0..],
        /// The bytes of records in the tier, some of which the replica keeps too; -1 if the topic never was tiered.
        remote_bytes: i64 [0..] = -1,
        /// About how many bytes are not in the tier yet.
        waiting_bytes: i64 [0..],
        /// The offset after the last applied record. Unlike in ListOffsets, no majority confirms that it is current.
        end_offset: i64 [0..],
        /// Indexes of the Raft log, not offsets.
        last_index: i64 [0..],
        commit_index: i64 [0..],
        applied_index: i64 [0..],
        /// The log has entries after `applied_index`.
        has_unapplied: bool [0..],
        /// The replica is the leader and serves clients.
        is_leader: bool [0..],
        /// The replica is inactive, because it cannot apply an entry.
        is_held: bool [0..],
        /// The replica needs a log entry of which no member has an intact copy.
        has_lost_entry: bool [0..],
        /// The group has no leader, because the running voters' logs have diverged and no majority of them agrees.
        has_conflict: bool [0..],
        /// The nodes that should have a voter. Empty during a move.
        required_node_ids: Vec<i32> [0..],
        /// The voters in the applied membership. Empty until a new replica has received its initial state.
        voters: Vec<VoterReport> [0..],
        /// During a joint change, the group needs a majority of these too.
        outgoing_voters: Vec<VoterReport> [0..],
        /// The offset after a damaged chunk that no reachable replica could repair; -1 if there is none.
        damaged_before: i64 [0.., tag 0, ignorable] = -1,
    }
}

structure! {
    pub struct VoterReport {
        /// -1 if the metadata does not name the replica.
        node_id: i32 [0..],
        /// The responding node can reach this voter.
        is_up: bool [0..],
        /// Whether the voter is in sync. Known only if the responding replica is the leader.
        is_in_sync: bool [0..],
        /// The voter's node has a different data directory now.
        is_lost: bool [0..],
    }
}
