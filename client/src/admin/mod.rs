//! Administration of topics, configurations, nodes, groups, transactions, ACLs, users and quotas.
//!
//! Each operation is one async function of [`Admin`]. It builds a request, names the broker that gets it, and decides
//! which responses are retried. Invariant: every request is safe to repeat.

mod balance;
mod call;
mod cluster;
mod configs;
mod dispatcher;
mod groups;
pub(crate) mod raw;
mod records;
mod security;
mod share_groups;
mod topics;
mod transactions;

use std::{fmt, sync::Arc, time::Duration};

pub use kauri_protocol::acl::{Operation, Pattern, Permission, Resource};

use self::dispatcher::Dispatcher;
pub(crate) use self::topics::take_topic;
pub use self::{
    balance::{Balance, Move, NodeChange, NodeIntent, NodeStatus, Outage, Reassigned, Reassignment, Reassignments},
    cluster::{ClusterDescription, LogDirectory},
    configs::{ConfigEntry, ConfigResource},
    groups::{GroupDescription, GroupListing, GroupMember, GroupOffsets, GroupType},
    security::{Acl, AclFilter, Changed, QuotaName, QuotaTarget, Quotas, ScramCredential, Users},
    share_groups::ShareOffset,
    topics::{CreatedTopic, NewTopic, PartitionDescription, TopicDescription, TopicResults},
    transactions::{TransactionDescription, TransactionListing},
};
use crate::{
    cluster::ClusterConfig,
    driver::{Drivers, Owner},
    error::AdminError,
};
pub use crate::{
    metadata::Node,
    offsets::{FoundOffset, OffsetAt, SearchResult},
};

/// Administers a cluster; made by [`Client::admin`](crate::Client::admin). Clones share their connections.
///
/// ```no_run
/// # async fn example(kauri: kauri_client::Client) -> kauri_client::Result<()> {
/// use kauri_client::NewTopic;
///
/// kauri.admin().ensure_topic(NewTopic::new("prices").partitions(6).config("cleanup.policy", "compact")).await?;
/// # Ok(()) }
/// ```
///
/// Each request is retried until the client's [timeout](crate::Builder::timeout), or until the client is closed. If the
/// response to a change is lost, the retry may fail with "exists already" or "does not exist". A description comes from
/// one broker, which may lag behind a change for a moment.
///
/// # Errors
/// Operations name their errors by [`ErrorKind`](crate::ErrorKind), as `NotFound`, or by Kafka's
/// [error code](crate::Error::code), as NON_EMPTY_GROUP. These are common to all:
///
/// - `Unavailable`: no attempt succeeded before the timeout. A change may have taken effect.
/// - `AccessDenied`: the login or a certificate was refused.
/// - `Unsupported`: the broker lacks the API, as Apache Kafka lacks those for Kauri's nodes and balancer.
/// - `Closed`: the client was closed.
///
/// # Cancel safety
/// An operation begins when its future is first polled. Dropping the future ends the retries, but a request that was
/// sent may still take effect.
#[derive(Clone)]
pub struct Admin {
    dispatcher: Arc<Owner<Dispatcher>>,
    timeout: Duration,
    fails_fast: bool,
    /// Gets the requests that any broker could answer.
    pinned_node: Option<i32>,
    has_tls: bool,
}

impl Admin {
    pub(crate) fn start(drivers: &Drivers, cluster: ClusterConfig, timeout: Duration) -> Self {
        Self {
            has_tls: cluster.tls.is_some(),
            dispatcher: Arc::new(drivers.start(Dispatcher::new(cluster))),
            timeout,
            fails_fast: false,
            pinned_node: None,
        }
    }

    /// Replaces the timeout of this handle.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Makes an operation on one particular node time out as soon as an attempt to connect to it fails. That suits
    /// monitoring, which asks every node and does not want to wait for those that are down.
    #[must_use]
    pub fn fail_fast(self) -> Self {
        Self { fails_fast: true, ..self }
    }
}

impl fmt::Debug for Admin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admin").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}
