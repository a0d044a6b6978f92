//! Token buckets for the quotas of this node's clients.
//!
//! A bucket holds [`BURST`] worth of tokens. A request may overdraw it; the next waits until the debt is paid.
//! Invariant: client ids have at most [`BUCKETS_MAX`] buckets, and one is dropped only when full or its rate changes.

use std::{collections::BTreeMap, time::Duration};

use super::Security;
use crate::{
    cluster::Cluster,
    codec,
    metadata::security::{Name, Quota, QuotaKey},
    session::Client,
    time::Monotonic,
};

const BURST: Duration = Duration::from_secs(10);
/// The most that one request is charged, which keeps the sums finite under absurd quotas.
const COST_MAX: Duration = Duration::from_secs(86_400);
/// One percent of a second: the unit of `request_percentage`.
const PERCENT_NANOS: f64 = 1e7;
/// Beyond this many buckets, the new client ids of a user share one bucket.
const BUCKETS_MAX: usize = 100_000;

/// A quota and the hashes of the user and client id that it is keyed by. Hashed, because a client id may be long.
type Bucket = (QuotaKey, Option<u64>, Option<u64>);

#[derive(Debug, Default)]
pub(super) struct Throttles {
    /// When each bucket will be full again, and at which quota. A changed quota refills the bucket.
    full_at: BTreeMap<Bucket, (Monotonic, Quota)>,
    sweep_at: Monotonic,
}

impl Security {
    /// The rate per second that applies to a client.
    pub(crate) fn quota(&self, cluster: &Cluster, client: &Client, key: QuotaKey) -> Option<f64> {
        self.bucket(cluster, client, key).map(|(_, quota)| quota.per_second())
    }

    /// When the client's throttling ends, if it is over its quota.
    pub(crate) fn in_debt_until(
        &self,
        cluster: &Cluster,
        now: Monotonic,
        client: &Client,
        key: QuotaKey,
    ) -> Option<Monotonic> {
        let (bucket, quota) = self.bucket(cluster, client, key)?;
        let (full_at, rate) = *self.throttles.full_at.get(&bucket)?;
        (rate == quota && full_at > now + BURST).then(|| full_at - BURST)
    }

    /// Charges bytes, partitions, connections or nanoseconds to the client. Returns `throttle_time_ms` (KIP-219).
    pub(crate) fn charge(
        &mut self,
        cluster: &Cluster,
        now: Monotonic,
        client: &Client,
        key: QuotaKey,
        amount: usize,
    ) -> i32 {
        let Some((bucket, quota)) = self.bucket(cluster, client, key) else { return 0 };
        let Throttles { full_at, sweep_at } = &mut self.throttles;
        if *sweep_at <= now {
            *sweep_at = now + BURST;
            full_at.retain(|_, (at, _)| *at > now);
        }
        let rate = quota.per_second() * if key == QuotaKey::RequestTime { PERCENT_NANOS } else { 1.0 };
        let cost = Duration::from_secs_f64((amount as f64 / rate).min(COST_MAX.as_secs_f64()));
        let before = full_at.get(&bucket).filter(|(_, rate)| *rate == quota).map_or(now, |(at, _)| now.max(*at));
        let at = before + cost;
        full_at.insert(bucket, (at, quota));
        i32::try_from(at.since(now + BURST).as_nanos().div_ceil(1_000_000)).unwrap_or(i32::MAX)
    }

    fn bucket(&self, cluster: &Cluster, client: &Client, key: QuotaKey) -> Option<(Bucket, Quota)> {
        let quotas = cluster.image().security().quotas();
        let part = |name: &Name, own: &str| (*name != Name::Any).then(|| codec::hash(own.as_bytes()));
        let (quota, bucket) = if key == QuotaKey::Connections {
            (quotas.of_address(client.address)?, (key, None, part(&Name::Default, &client.address.to_string())))
        } else {
            let (entity, quota) = quotas.find(key, client.user(), &client.id)?;
            (quota, (key, part(&entity.user, client.user()), part(&entity.client, &client.id)))
        };
        let full_at = &self.throttles.full_at;
        let has_room = full_at.len() < BUCKETS_MAX || full_at.contains_key(&bucket);
        Some((if has_room { bucket } else { (key, part(&Name::Default, client.user()), None) }, quota))
    }
}
