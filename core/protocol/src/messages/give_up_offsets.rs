//! GiveUpOffsets (21013, Kauri's own): lets readers skip a part of the tier that a partition's leader has found lost.

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    GiveUpOffsets request -> GiveUpOffsetsResponse
    pub struct GiveUpOffsetsRequest {
        topic: Str [0..],
        partition_index: i32 [0..],
        /// The request is for the largest loss that has this offset.
        offset: i64 [0..],
        /// Null only describes that loss.
        consent: Option<Consent> [0..],
    }
}

structure! {
    pub struct Consent {
        /// As the loss was described. The request fails if it has changed.
        start_offset: i64 [0..],
        end_offset: i64 [0..],
        /// What the described scan has found.
        aborted: Vec<ScannedAbort> [0..],
    }
}
nullable!(Consent);

structure! {
    pub struct ScannedAbort {
        producer_id: i64 [0..],
        first_offset: i64 [0..],
        marker_offset: i64 [0..],
    }
}

message! {
    GiveUpOffsets response
    pub struct GiveUpOffsetsResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [0..],
        error_message: Option<Str> [0..],
        /// Null if the leader knows of no loss at the offset.
        loss: Option<DescribedLoss> [0..],
    }
}

structure! {
    pub struct DescribedLoss {
        start_offset: i64 [0..],
        end_offset: i64 [0..],
        name: Str [0..],
        /// It is a page of the manifest, so the objects with the records may be intact.
        is_page: bool [0..],
        /// The aborted transactions from here to the loss must be found by reading those records.
        scan_from: i64 [0..],
        /// The scan leaves out earlier markers.
        markers_from: i64 [0..],
    }
}
nullable!(DescribedLoss);
