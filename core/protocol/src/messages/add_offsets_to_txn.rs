//! AddOffsetsToTxn (25): the consumer group whose offsets a transaction is about to commit (KIP-98).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    AddOffsetsToTxn request -> AddOffsetsToTxnResponse
    pub struct AddOffsetsToTxnRequest {
        transactional_id: Str [0..],
        producer_id: i64 [0..],
        producer_epoch: i16 [0..],
        group_id: Str [0..],
    }
}

message! {
    AddOffsetsToTxn response
    pub struct AddOffsetsToTxnResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
    }
}
