//! A node's local, unreplicated state for security and quotas.
//!
//! Invariant: nothing here is durable. Login rules are in [`crate::session`], and access rules in the API layer.

pub(super) mod audit;
mod barrier;
pub(super) mod producer_tags;
mod throttles;
mod verifications;

use std::collections::BTreeMap;

use bytes::Bytes;
use slog::Logger;

use self::{
    audit::{Audit, Outcome},
    barrier::Barrier,
    throttles::Throttles,
    verifications::Verifications,
};
use crate::{
    cluster::Cluster,
    config::NodeConfig,
    ids::{BootNumber, NodeId, RequestId},
    io::Effects,
    metadata::security::SecurityState,
    network::{Decoded, Network, PeerMessage},
    security::{Proof, Verified},
    session::{
        RequestContext,
        login::{Authenticator, Exchange, Step, Unverified},
    },
    time::Now,
    waits::{Event, Waits},
};

/// Logins, audit log, quota buckets and the wait for revocations to propagate.
pub(crate) struct Security {
    /// `None` without a cluster key.
    authenticator: Option<Authenticator>,
    audit: Audit,
    verifications: Verifications,
    /// PLAIN logins that wait for their verification, each with the user that it names.
    unverified: BTreeMap<RequestId, (RequestContext, String)>,
    throttles: Throttles,
    barrier: Barrier,
    has_changed: bool,
}

impl Security {
    pub(crate) fn new(config: &NodeConfig, boot: BootNumber, logger: Logger) -> Self {
        let process = [config.seed, config.node.0.unsigned_abs().into(), boot.0].map(u64::to_be_bytes);
        Self {
            authenticator: config.security.clone().map(|security| Authenticator::new(security, process.as_flattened())),
            audit: Audit::new(logger),
            verifications: Verifications::new(config.resources.crypto_threads),
            unverified: BTreeMap::new(),
            throttles: Throttles::default(),
            barrier: Barrier::default(),
            has_changed: false,
        }
    }

    pub(crate) fn audit(&self) -> &Audit {
        &self.audit
    }

    pub(crate) fn authenticator(&self) -> Option<&Authenticator> {
        self.authenticator.as_ref()
    }

    /// Records that a new metadata image has changed users or quotas, and drops stale cached passwords.
    pub(crate) fn follow(&mut self, before: &SecurityState, after: &SecurityState) {
        if !after.has_other_users_or_quotas(before) {
            return;
        }
        self.has_changed = true;
        self.authenticator.iter_mut().for_each(|authenticator| authenticator.forget_passwords(after));
    }

    /// Whether users or quotas have changed since the last call.
    pub(crate) fn take_change(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Starts verifying a password or token. An [`Event::Verified`] follows.
    pub(crate) fn verify(&mut self, context: &RequestContext, proof: Proof, login: &Unverified) {
        if let Unverified::Password { user, .. } = login {
            self.unverified.insert(context.id, (context.clone(), format!("User:{user}")));
        }
        self.verifications.start(context.id, context.client.address, proof);
    }

    pub(crate) fn forget(&mut self, request: RequestId) {
        // Audit abandoned logins too. A correct cached password is accepted at once, so an attacker can infer a wrong
        // guess from the delay and disconnect before the failure is logged.
        if let Some((context, user)) = self.unverified.remove(&request) {
            let reason = "the connection closed before the password was verified";
            self.audit.record(&context, Outcome::LoginFailed, "Login", &user, reason);
        }
        self.verifications.forget(request);
        self.barrier.forget(request);
    }

    pub(crate) fn finish_turn(&mut self, now: Now, effects: &mut Effects) {
        self.verifications.poll(effects);
        self.audit.poll(now.monotonic);
    }

    /// Takes the next message of a SASL exchange.
    pub(crate) fn login_step(&mut self, cluster: &Cluster, now: Now, exchange: &Exchange, message: &[u8]) -> Step {
        let authenticator = self.authenticator.as_mut().expect("a SASL exchange has an authenticator");
        authenticator.step(now, cluster.image().security(), exchange, message)
    }

    /// Takes the result of a [`Step::Verify`].
    pub(crate) fn login_verified(
        &mut self,
        network: &Network,
        cluster: &Cluster,
        now: Now,
        request: RequestId,
        login: Unverified,
        result: Verified,
    ) -> Step {
        self.unverified.remove(&request);
        let now = Now { wall: network.wall(now), ..now };
        let authenticator = self.authenticator.as_mut().expect("a SASL exchange has an authenticator");
        authenticator.verified(now, cluster.image().security(), login, result)
    }

    /// An [`Event::AppliedEverywhere`] follows when every reachable node serves this node's image or a newer one.
    pub(crate) fn await_all_nodes(&mut self, network: &mut Network, cluster: &Cluster, now: Now, request: RequestId) {
        self.barrier.wait(request, cluster.image().version());
        network
            .others()
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|node| self.request_image_version(network, now, node));
    }

    /// Asks a node to report when it reaches the awaited image version. Also used to resend a lost request.
    pub(crate) fn request_image_version(&mut self, network: &mut Network, now: Now, node: NodeId) {
        if let Some(bytes) = self.barrier.request() {
            network.send(now, node, PeerMessage::ImageVersion, bytes);
        }
    }

    pub(crate) fn on_image_version(&mut self, from: NodeId, bytes: &Bytes) -> Decoded {
        self.barrier.receive(from, bytes)
    }

    pub(crate) fn advance_barrier(&mut self, waits: &mut Waits, network: &mut Network, cluster: &Cluster, now: Now) {
        for (node, bytes) in self.barrier.responses(cluster.image().version()) {
            network.send(now, node, PeerMessage::ImageVersion, bytes);
        }
        let others = network.others().map(|node| (node, network.is_up(node)));
        let passed = self.barrier.take_passed(others);
        for (request, unreachable) in passed {
            waits.notify(request, Event::AppliedEverywhere { unreachable });
        }
    }

    pub(crate) fn on_verification_ended(&mut self) {
        self.verifications.ended();
    }
}
