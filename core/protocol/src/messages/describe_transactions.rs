//! DescribeTransactions (65): the state of transactional ids, from their coordinator (KIP-664).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    DescribeTransactions request -> DescribeTransactionsResponse
    pub struct DescribeTransactionsRequest {
        transactional_ids: Vec<Str> [0..],
    }
}

message! {
    DescribeTransactions response
    pub struct DescribeTransactionsResponse {
        throttle_time_ms: i32 [0..],
        transaction_states: Vec<TransactionState> [0..],
    }
}

structure! {
    pub struct TransactionState {
        error_code: ErrorCode [0..],
        transactional_id: Str [0..],
        transaction_state: Str [0..],
        transaction_timeout_ms: i32 [0..],
        /// Milliseconds since 1970; -1 without a transaction.
        transaction_start_time_ms: i64 [0..],
        producer_id: i64 [0..],
        producer_epoch: i16 [0..],
        topics: Vec<TopicData> [0..],
    }
}

structure! {
    pub struct TopicData {
        topic: Str [0..],
        partitions: Vec<i32> [0..],
    }
}
