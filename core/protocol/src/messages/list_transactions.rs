//! ListTransactions (66): the transactional ids that one broker coordinates (KIP-664, KIP-994).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    ListTransactions request -> ListTransactionsResponse
    pub struct ListTransactionsRequest {
        /// Empty filters match everything.
        state_filters: Vec<Str> [0..],
        producer_id_filters: Vec<i64> [0..],
        /// Selects transactions that have run longer than this, in milliseconds; -1 for all.
        duration_filter: i64 [1..] = -1,
        /// A regular expression that the whole id must match (KIP-1152).
        transactional_id_pattern: Option<Str> [2..],
    }
}

message! {
    ListTransactions response
    pub struct ListTransactionsResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        unknown_state_filters: Vec<Str> [0..],
        transaction_states: Vec<ListedTransaction> [0..],
    }
}

structure! {
    pub struct ListedTransaction {
        transactional_id: Str [0..],
        producer_id: i64 [0..],
        transaction_state: Str [0..],
    }
}
