//! Client state that outlives a request: logins, quotas, fetch sessions, redirects and memory budgets.
//!
//! These components do not call each other, and nothing in them is durable. Handlers borrow them from the broker.

mod decompression;
mod fetch_sessions;
mod follower_fetch;
mod response_budget;
mod security;
mod stranded_consumers;
mod unsupported_requests;

use std::time::Duration;

use slog::{Logger, info, warn};

use self::unsupported_requests::UnsupportedRequests;
pub(crate) use self::{
    decompression::{Decompression, Unvalidated},
    fetch_sessions::{Failure, FetchSessions, Session, Target, topic::TopicKey},
    follower_fetch::{FollowerFetch, Position, Route},
    response_budget::{ResponseBudget, Room},
    security::{Security, audit::Outcome, producer_tags::Holder},
};
use crate::{
    config::NodeConfig,
    ids::ConnectionId,
    partition::UnmetCause,
    session::{CloseReason, SurplusReport},
};

/// Logs closed connections, and adds up the cost of the request that is being handled.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    unsupported_requests: UnsupportedRequests,
    work: Duration,
    conflicts: Conflicts,
}

/// The conditional batches that were refused, by cause.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Conflicts {
    pub(crate) key: u64,
    pub(crate) partition: u64,
    pub(crate) below_window: u64,
}

impl Clients {
    pub(crate) fn count_conflict(&mut self, cause: UnmetCause) {
        match cause {
            UnmetCause::KeyChanged { .. } | UnmetCause::KeyInBatch => self.conflicts.key += 1,
            UnmetCause::PartitionChanged { .. } => self.conflicts.partition += 1,
            UnmetCause::BelowWindow { .. } => self.conflicts.below_window += 1,
            UnmetCause::BeyondEnd { .. } => {}
        }
    }

    pub(crate) fn conflicts(&self) -> Conflicts {
        self.conflicts
    }

    pub(crate) fn client_closed(&mut self, logger: &Logger, connection: ConnectionId, reason: CloseReason) {
        if matches!(reason, CloseReason::NotServing | CloseReason::NotLoggedIn) {
            // Do not log these closes: clients keep reconnecting, and failed logins are already in the audit log.
            return;
        }
        if let CloseReason::UnsupportedRequest { key, version, from } = reason
            && self.unsupported_requests.warn(logger, key, version, from)
        {
            return;
        }
        info!(logger, "a client's connection is closed"; "connection" => connection.0, "reason" => %reason);
    }

    /// Warns that connections were closed because of a connection limit.
    pub(crate) fn warn_connection_limit(&self, config: &NodeConfig, logger: &Logger, crowd: &SurplusReport) {
        warn!(logger, "clients have too many connections: some were closed"; "closed" => crowd.closed,
            "connections" => crowd.connections, "most_from" => %crowd.address, "from_there" => crowd.of_address,
            "max_connections" => config.resources.connections,
            "max_connections_per_address" => config.connections_per_address.get());
    }

    /// Adds to the estimated processor time of the current request.
    pub(crate) fn add_work(&mut self, time: Duration) {
        self.work += time;
    }

    pub(crate) fn take_work(&mut self) -> Duration {
        std::mem::take(&mut self.work)
    }
}
