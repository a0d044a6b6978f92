//! UpdateFeatures (57): finalizes the levels of features for the whole cluster (KIP-584, KIP-778).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    UpdateFeatures request -> UpdateFeaturesResponse
    pub struct UpdateFeaturesRequest {
        timeout_ms: i32 [0..] = 60_000,
        feature_updates: Vec<FeatureUpdateKey> [0..],
        validate_only: bool [1..],
    }
}

structure! {
    pub struct FeatureUpdateKey {
        feature: Str [0..],
        /// Below 1: the feature is switched off.
        max_version_level: i16 [0..],
        allow_downgrade: bool [0..=0],
        /// 1 upgrade, 2 safe downgrade, 3 unsafe downgrade.
        upgrade_type: i8 [1..] = 1,
    }
}

message! {
    UpdateFeatures response
    pub struct UpdateFeaturesResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        results: Vec<UpdatableFeatureResult> [0..=1, ignorable],
    }
}

structure! {
    pub struct UpdatableFeatureResult {
        feature: Str [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
    }
}

/// The feature whose level selects Kauri's formats on disk and between nodes.
pub const KAURI_VERSION: &str = "kauri.version";
/// The feature that selects the protocol of transactions (KIP-890).
pub const TRANSACTION_VERSION: &str = "transaction.version";
/// The feature that enables consumer groups whose coordinator assigns (KIP-848).
pub const GROUP_VERSION: &str = "group.version";
/// The feature that enables share groups (KIP-932), and from level 2 on their dead letters (KIP-1191).
pub const SHARE_VERSION: &str = "share.version";
