//! ElectLeaders (43): moves leadership to the preferred replicas (KIP-460).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    ElectLeaders request -> ElectLeadersResponse
    pub struct ElectLeadersRequest {
        /// 0: the preferred replica; 1: any that is alive, in sync or not.
        election_type: i8 [1..],
        /// `None` selects all partitions.
        topic_partitions: Option<Vec<ElectLeadersTopic>> [0..],
        timeout_ms: i32 [0..] = 60_000,
    }
}

structure! {
    pub struct ElectLeadersTopic {
        topic: Str [0..],
        partitions: Vec<i32> [0..],
    }
}

message! {
    ElectLeaders response
    pub struct ElectLeadersResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [1..],
        replica_election_results: Vec<ReplicaElectionResult> [0..],
    }
}

structure! {
    pub struct ReplicaElectionResult {
        topic: Str [0..],
        partition_result: Vec<PartitionElectionResult> [0..],
    }
}

structure! {
    pub struct PartitionElectionResult {
        partition_id: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
    }
}
