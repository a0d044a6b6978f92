//! Estimates the processor time of requests, so that the session layer can schedule users fairly.
//!
//! The core has no clock to measure CPU time. Produce, Fetch and other frequent requests are underestimated, so the
//! estimates decide when a turn ends but do not limit throughput.

use std::time::Duration;

use kauri_protocol::api::{ApiKey, CarriesRecords};

use crate::{broker::Broker, metadata::MetadataImage, session::RequestContext};

const REQUEST: Duration = Duration::from_micros(2);
const SEARCH: Duration = Duration::from_micros(200);
const ELEMENT_NANOS: u64 = 1000;
/// The cost for a fetch to check a partition without new records.
const PARTITION_NANOS: u64 = 100;
/// The cost per byte. Records are only checked and copied, which is cheaper than encoding field by field.
const RECORD_BYTES_PER_NANO: u64 = 4;
const RESPONSE_BYTE_NANOS: u64 = 4;

/// What a request costs besides decoding it: a column of the API table.
#[derive(Clone, Copy, Debug)]
pub(super) enum Cost {
    /// Touches only what it names.
    Light,
    /// A heartbeat: `Search` if it lists topics or partitions, otherwise `Light`.
    LightIfEmpty,
    /// May scan all topics, groups or users.
    Search,
    /// `Search`, and visits all partitions or copies all topics.
    AllPartitions,
    /// `Search`, and visits or copies all users, ACLs and quotas.
    AllSecurity,
}

/// The cost of decoding and starting a request with `elements` array elements.
pub(super) fn of_request(cost: Cost, context: &RequestContext, elements: usize, image: &MetadataImage) -> Duration {
    let base = match cost {
        Cost::Light => REQUEST,
        Cost::LightIfEmpty if elements == 0 => REQUEST,
        Cost::LightIfEmpty | Cost::Search => SEARCH,
        Cost::AllPartitions => SEARCH + of_partitions(image.partition_count()),
        Cost::AllSecurity => SEARCH + of_partitions(image.security().entries()),
    };
    base + Duration::from_nanos(elements as u64 * ELEMENT_NANOS + context.frame_bytes as u64 / RECORD_BYTES_PER_NANO)
}

/// Charges the current request for work that depends on the node's state, and not on the request's size.
pub(super) fn charge(broker: &mut Broker, nanos: usize) {
    broker.clients.add_work(Duration::from_nanos(nanos as u64));
}

/// The cost of one evaluation of a fetch. Counted separately, because a session's partitions are not in the request.
pub(super) fn of_partitions(count: usize) -> Duration {
    Duration::from_nanos(count as u64 * PARTITION_NANOS)
}

/// The cost of encoding a response. Zero for a fetch, which does not copy its records.
pub(crate) fn of_response(api: ApiKey, bytes: usize) -> Duration {
    if api.api().records == CarriesRecords::InResponse {
        Duration::ZERO
    } else {
        Duration::from_nanos(bytes as u64 * RESPONSE_BYTE_NANOS)
    }
}
