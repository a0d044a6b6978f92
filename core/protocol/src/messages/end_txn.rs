//! EndTxn (26): commits or aborts a transaction (KIP-98). Version 5 also raises the producer's epoch (KIP-890).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    EndTxn request -> EndTxnResponse
    pub struct EndTxnRequest {
        transactional_id: Str [0..],
        producer_id: i64 [0..],
        producer_epoch: i16 [0..],
        committed: bool [0..],
    }
}

message! {
    EndTxn response
    pub struct EndTxnResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        /// The producer id for the next transaction, with `producer_epoch`.
        producer_id: i64 [5.., ignorable] = -1,
        producer_epoch: i16 [5.., ignorable] = -1,
    }
}
