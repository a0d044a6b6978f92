//! AlterClientQuotas (49): sets and removes quotas (KIP-546).

use super::describe_client_quotas::QuotaEntity;
use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    AlterClientQuotas request -> AlterClientQuotasResponse
    pub struct AlterClientQuotasRequest {
        entries: Vec<QuotaAlteration> [0..],
        validate_only: bool [0..],
    }
}

structure! {
    pub struct QuotaAlteration {
        entity: Vec<QuotaEntity> [0..],
        ops: Vec<QuotaOperation> [0..],
    }
}

structure! {
    pub struct QuotaOperation {
        key: Str [0..],
        /// Ignored with `remove`.
        value: f64 [0..],
        remove: bool [0..],
    }
}

message! {
    AlterClientQuotas response
    pub struct AlterClientQuotasResponse {
        throttle_time_ms: i32 [0..],
        entries: Vec<QuotaAlterationResult> [0..],
    }
}

structure! {
    pub struct QuotaAlterationResult {
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        entity: Vec<QuotaEntity> [0..],
    }
}
