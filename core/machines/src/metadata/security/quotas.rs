//! The quotas that operators have set, and which of them applies to a client (KIP-55, KIP-546).
//!
//! Counts nothing: each node keeps its own token buckets.

use core::net::IpAddr;
use std::{collections::BTreeMap, fmt, sync::Arc};

record! {
    /// The rate that a quota limits, per second and node.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum QuotaKey {
        ProducerBytes = 1,
        ConsumerBytes = 2,
        /// Partitions that are created or deleted (KIP-599).
        Mutations = 3,
        /// The percentage of the node's thread time spent on requests (KIP-124).
        RequestTime = 4,
        /// New connections of an address (KIP-612).
        Connections = 5,
    }

    /// A finite rate above zero.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Quota(u64) where Self::check;

    /// The clients that a quota applies to. At least one part is not [`Name::Any`].
    #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub struct Entity {
        pub user: Name,
        pub client: Name,
        /// An IP address. Only [`QuotaKey::Connections`] uses it, and never together with a user or a client id.
        pub address: Name,
    }

    #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Name {
        Exact(Arc<str>) = 2,
        /// Applies separately to each name that has no quota of its own.
        Default = 1,
        /// The quota is not keyed by this part (such as the user), so all of its values share one quota.
        Any = 0,
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Quotas(BTreeMap<Entity, BTreeMap<QuotaKey, Quota>>);

impl QuotaKey {
    pub const ALL: [Self; 5] =
        [Self::ProducerBytes, Self::ConsumerBytes, Self::Mutations, Self::RequestTime, Self::Connections];

    /// Kafka's name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::ProducerBytes => "producer_byte_rate",
            Self::ConsumerBytes => "consumer_byte_rate",
            Self::Mutations => "controller_mutation_rate",
            Self::RequestTime => "request_percentage",
            Self::Connections => "connection_creation_rate",
        }
    }
}

impl Quota {
    pub fn new(per_second: f64) -> Option<Self> {
        (per_second.is_normal() && per_second > 0.0).then(|| Self(per_second.to_bits()))
    }

    fn check(&self) -> Result<(), &'static str> {
        Self::new(self.per_second()).map(drop).ok_or("a quota")
    }

    pub fn per_second(self) -> f64 {
        f64::from_bits(self.0)
    }
}

impl Name {
    /// All spellings of an address have the same name.
    pub fn of_address(address: IpAddr) -> Self {
        Self::Exact(address.to_canonical().to_string().into())
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Exact(name) => name,
            Self::Default => "<default>",
            Self::Any => "<any>",
        })
    }
}

impl Quotas {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Entity, &BTreeMap<QuotaKey, Quota>)> {
        self.0.iter()
    }

    /// The quota of a client, by Kafka's order of precedence, and the entity that it is set for.
    pub fn find(&self, key: QuotaKey, user: &str, client: &str) -> Option<(&Entity, Quota)> {
        if self.0.is_empty() {
            return None;
        }
        let [users, clients] = [user, client].map(|name| [Name::Exact(name.into()), Name::Default, Name::Any]);
        let mut entities = users.iter().flat_map(|user| clients.iter().map(move |client| (user, client)));
        entities.find_map(|(user, client)| {
            let (entity, own) =
                self.0.get_key_value(&Entity { user: user.clone(), client: client.clone(), address: Name::Any })?;
            Some((entity, *own.get(&key)?))
        })
    }

    /// The rate at which an address may open connections.
    pub fn of_address(&self, address: IpAddr) -> Option<Quota> {
        [Name::of_address(address), Name::Default].into_iter().find_map(|address| {
            self.0.get(&Entity { user: Name::Any, client: Name::Any, address })?.get(&QuotaKey::Connections).copied()
        })
    }

    pub(super) fn get(&self, entity: &Entity, key: QuotaKey) -> Option<Quota> {
        self.0.get(entity)?.get(&key).copied()
    }

    /// Returns the previous quota.
    pub(super) fn set(&mut self, entity: &Entity, key: QuotaKey, quota: Option<Quota>) -> Option<Quota> {
        let own = self.0.entry(entity.clone()).or_default();
        let before = own.remove(&key);
        own.extend(quota.map(|quota| (key, quota)));
        if own.is_empty() {
            self.0.remove(entity);
        }
        before
    }
}
