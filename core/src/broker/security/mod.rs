//! What one running node keeps for security and quotas beside the replicated state.
//!
//! Invariant: nothing here is durable. The rules for logins are in [`crate::session`], and those for access in the API layer.

pub(crate) mod audit;
mod barrier;
pub(crate) mod producer_tags;
mod throttles;
mod verifications;

use std::collections::BTreeMap;

use bytes::Bytes;
use slog::{Logger, warn};

pub(super) use self::barrier::MESSAGE;
use self::{
    audit::{Audit, Outcome},
    barrier::Barrier,
    throttles::Throttles,
    verifications::Verifications,
};
use super::{Broker, Event};
use crate::{
    config::NodeConfig,
    ids::{BootNumber, NodeId, RequestId},
    io::Effects,
    metadata::security::SecurityState,
    security::{Proof, Verified},
    session::{
        RequestContext,
        login::{Authenticator, Exchange, Step, Unverified},
    },
    time::Now,
};

/// See the module head.
pub(crate) struct Security {
    /// `None` without a cluster key.
    pub(crate) authenticator: Option<Authenticator>,
    pub(crate) audit: Audit,
    pub(crate) verifications: Verifications,
    /// PLAIN logins that wait for their verification, each with the user that it names.
    unverified: BTreeMap<RequestId, (RequestContext, String)>,
    throttles: Throttles,
    barrier: Barrier,
    has_changed: bool,
}

impl Security {
    pub(super) fn new(config: &NodeConfig, boot: BootNumber, logger: Logger) -> Self {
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

    /// The node's image moves on.
    pub(super) fn follow(&mut self, before: &SecurityState, after: &SecurityState) {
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

    /// An [`Event::Verified`] follows.
    pub(crate) fn verify(&mut self, context: &RequestContext, proof: Proof, login: &Unverified) {
        if let Unverified::Password { user, .. } = login {
            self.unverified.insert(context.id, (context.clone(), format!("User:{user}")));
        }
        self.verifications.start(context.id, context.client.address, proof);
    }

    pub(super) fn forget(&mut self, request: RequestId) {
        // A remembered password is accepted at once. So a client knows that its guess is wrong without waiting for the refusal.
        if let Some((context, user)) = self.unverified.remove(&request) {
            let reason = "the connection closed before the password was verified";
            self.audit.record(&context, Outcome::LoginFailed, "Login", &user, reason);
        }
        self.verifications.forget(request);
        self.barrier.forget(request);
    }

    pub(super) fn finish_turn(&mut self, now: Now, effects: &mut Effects) {
        self.verifications.poll(effects);
        self.audit.poll(now.monotonic);
    }
}

impl Broker {
    /// Takes the next message of a SASL exchange.
    pub(crate) fn login_step(&mut self, now: Now, exchange: &Exchange, message: &[u8]) -> Step {
        let authenticator = self.security.authenticator.as_mut().expect("it has begun the exchange");
        authenticator.step(now, self.image.security(), exchange, message)
    }

    /// Takes the result of a [`Step::Verify`].
    pub(crate) fn login_verified(&mut self, now: Now, request: RequestId, login: Unverified, result: Verified) -> Step {
        self.security.unverified.remove(&request);
        let now = Now { wall: self.wall(now), ..now };
        let authenticator = self.security.authenticator.as_mut().expect("it has begun the exchange");
        authenticator.verified(now, self.image.security(), login, result)
    }

    /// An [`Event::AppliedEverywhere`] follows when every node that can be reached serves this node's image or a newer one.
    pub(crate) fn await_all_nodes(&mut self, now: Now, request: RequestId) {
        self.security.barrier.wait(request, self.image.version());
        self.other_nodes().collect::<Vec<_>>().into_iter().for_each(|node| self.ask_for_image(now, node));
    }

    /// Also for a node that may have missed the request.
    pub(super) fn ask_for_image(&mut self, now: Now, node: NodeId) {
        if let Some(bytes) = self.security.barrier.request() {
            self.outbox.send(now, &mut self.peers, node, MESSAGE, bytes);
        }
    }

    pub(super) fn receive_barrier_message(&mut self, from: NodeId, bytes: &Bytes) {
        if let Err(error) = self.security.barrier.receive(from, bytes) {
            warn!(self.logger, "malformed image version message"; "from" => from.0, "reason" => %error);
        }
    }

    pub(super) fn advance_barrier(&mut self, now: Now) {
        for (node, bytes) in self.security.barrier.responses(self.image.version()) {
            self.outbox.send(now, &mut self.peers, node, MESSAGE, bytes);
        }
        let others = self.peers.others().map(|node| (node, self.peers.is_up(node)));
        let passed = self.security.barrier.take_passed(others);
        for (request, unreachable) in passed {
            self.waits.notify(request, Event::AppliedEverywhere { unreachable });
        }
    }
}
