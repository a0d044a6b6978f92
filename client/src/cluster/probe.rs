//! Finds out whether a cluster can be used: a bootstrap address responds, and so does a broker that it advertises.
//!
//! Invariant: the probe fails as soon as a broker rejects the client, or every address has failed once and the retry
//! period is over. It does not wait for a timeout after connections were refused.

use std::time::Duration;

use super::{Cluster, ClusterConfig, Endpoint};
use crate::{
    Login,
    driver::Machine,
    io::{Effects, Input, Monotonic, Now},
    security::AccessError,
};

#[derive(Clone, Debug)]
pub(crate) enum ProbeError {
    Rejected(AccessError),
    /// No bootstrap address responds. Holds the last failure.
    Bootstrap(String),
    /// No advertised address responds.
    Advertised(String),
}

#[derive(Debug)]
pub(crate) struct Probe {
    cluster: Cluster,
    /// Failed connections are retried until this time.
    retry_until: Monotonic,
    /// When the probe gives up if bootstrap brokers respond but advertise no broker.
    deadline: Monotonic,
    result: Option<Result<(), ProbeError>>,
}

impl Probe {
    pub(crate) fn new(now: Now, config: ClusterConfig, wait_max: Duration) -> Self {
        let attempts = u32::try_from(config.bootstrap.len() + 2).unwrap_or(u32::MAX);
        let retry_until = now.monotonic + wait_max;
        let deadline = retry_until + config.connect_timeout.saturating_mul(attempts);
        Self { cluster: Cluster::new(config), retry_until, deadline, result: None }
    }

    pub(crate) fn result(&self) -> Option<&Result<(), ProbeError>> {
        self.result.as_ref()
    }
}

impl Machine for Probe {
    fn handle(&mut self, now: Now, input: Input) {
        self.cluster.handle(now, input);
    }

    fn poll(&mut self, now: Now, effects: &mut Effects) {
        if self.result.is_some() {
            return;
        }
        let cluster = &mut self.cluster;
        let nodes: Vec<Endpoint> = cluster.metadata.nodes.keys().map(|id| Endpoint::Node(*id)).collect();
        cluster.wanted.extend(&nodes);
        cluster.refresh.wanted |= nodes.is_empty();
        cluster.poll(now, effects);
        let is_ready =
            |endpoint| cluster.by_endpoint.get(endpoint).is_some_and(|id| cluster.links[id].connect_deadline.is_none());
        let has_failed = |endpoint: Endpoint| cluster.retries.contains_key(&endpoint);
        let all_failed = match nodes.is_empty() {
            true => (0..cluster.config.bootstrap.len()).map(Endpoint::Bootstrap).all(has_failed),
            false => nodes.iter().copied().all(has_failed),
        };
        if nodes.iter().any(is_ready) {
            // Wait for logins in progress: if we disconnect during one, the broker audits it as failed.
            let is_verifying = matches!(cluster.config.login, Some(Login::Plain { .. }))
                && cluster.links.values().any(|link| link.exchange.is_some());
            self.result = (!is_verifying || self.deadline <= now.monotonic).then_some(Ok(()));
        } else if let Some(error) = cluster.rejection() {
            self.result = Some(Err(ProbeError::Rejected(error.clone())));
        } else if all_failed && self.retry_until <= now.monotonic || self.deadline <= now.monotonic {
            let last = match cluster.retries.is_empty() {
                true => "the cluster names no brokers".to_owned(),
                false => cluster.last_failure.clone(),
            };
            self.result =
                Some(Err(if nodes.is_empty() { ProbeError::Bootstrap(last) } else { ProbeError::Advertised(last) }));
        }
    }

    fn is_done(&self) -> bool {
        true
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        let own = [self.retry_until, self.deadline].into_iter().filter(|at| *at > self.cluster.polled);
        own.chain(self.cluster.next_deadline()).min().filter(|_| self.result.is_none())
    }
}
