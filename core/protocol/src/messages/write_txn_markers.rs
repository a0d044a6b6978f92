//! WriteTxnMarkers (27): ends a transaction in partitions. `kafka-transactions abort` sends it (KIP-664).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    WriteTxnMarkers request -> WriteTxnMarkersResponse
    pub struct WriteTxnMarkersRequest {
        markers: Vec<WritableTxnMarker> [0..],
    }
}

structure! {
    pub struct WritableTxnMarker {
        producer_id: i64 [0..],
        producer_epoch: i16 [0..],
        /// `true` commits.
        transaction_result: bool [0..],
        topics: Vec<WritableTxnMarkerTopic> [0..],
        coordinator_epoch: i32 [0..],
        /// The `transaction.version` of the transaction (KIP-1228).
        transaction_version: i8 [2.., ignorable],
    }
}

structure! {
    pub struct WritableTxnMarkerTopic {
        name: Str [0..],
        partition_indexes: Vec<i32> [0..],
    }
}

message! {
    WriteTxnMarkers response
    pub struct WriteTxnMarkersResponse {
        markers: Vec<WritableTxnMarkerResult> [0..],
    }
}

structure! {
    pub struct WritableTxnMarkerResult {
        producer_id: i64 [0..],
        topics: Vec<WritableTxnMarkerTopicResult> [0..],
    }
}

structure! {
    pub struct WritableTxnMarkerTopicResult {
        name: Str [0..],
        partitions: Vec<WritableTxnMarkerPartitionResult> [0..],
    }
}

structure! {
    pub struct WritableTxnMarkerPartitionResult {
        partition_index: i32 [0..],
        error_code: ErrorCode [0..],
    }
}
