//! DescribeClientQuotas (48): quotas of users, clients and addresses (KIP-546).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    DescribeClientQuotas request -> DescribeClientQuotasResponse
    pub struct DescribeClientQuotasRequest {
        components: Vec<QuotaComponent> [0..],
        /// Excludes entities that have an entity type which the filter's components do not mention.
        strict: bool [0..],
    }
}

structure! {
    pub struct QuotaComponent {
        /// "user", "client-id" or "ip".
        entity_type: Str [0..],
        /// 0 is the exact name, 1 the default, 2 any name.
        match_type: i8 [0..],
        match_: Option<Str> [0..],
    }
}

message! {
    DescribeClientQuotas response
    pub struct DescribeClientQuotasResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        /// `None` if there is an error.
        entries: Option<Vec<QuotaEntry>> [0..],
    }
}

structure! {
    pub struct QuotaEntry {
        entity: Vec<QuotaEntity> [0..],
        values: Vec<QuotaValue> [0..],
    }
}

structure! {
    pub struct QuotaEntity {
        entity_type: Str [0..],
        /// `None` means the default entity of this type, such as the default user.
        entity_name: Option<Str> [0..],
    }
}

structure! {
    pub struct QuotaValue {
        key: Str [0..],
        value: f64 [0..],
    }
}
