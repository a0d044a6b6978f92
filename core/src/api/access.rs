//! Authorization: whether a connection is served, and whether its user may do something to a resource.
//!
//! Invariant: a handler checks access before it validates a request or looks at what exists, and checks only the
//! operations in its row of the API table. Decisions use this node's current metadata image.

use std::fmt;

use kauri_protocol::{
    acl::CLUSTER_NAME, api::ApiKey, error::ErrorCode, messages::metadata::AUTHORIZED_OPERATIONS_OMITTED,
};

use super::table;
use crate::{
    broker::Broker,
    metadata::security::{Decision, Subject},
    requests::Outcome,
    security::{Mode, SecurityConfig},
    session::RequestContext,
    time::Now,
};

pub(super) use kauri_protocol::acl::{Operation, Resource};

/// ApiVersions requests allowed before login. Kafka allows one, or two if the client must retry with an older version.
const VERSION_REQUESTS_MAX: u64 = 3;

/// The access checks of one request.
#[derive(Clone, Copy)]
pub(super) struct Access<'a> {
    broker: &'a Broker,
    context: &'a RequestContext,
}

enum Verdict<'a> {
    SuperUser,
    Acls { decision: Decision<'a>, is_allowed: bool },
}

pub(super) fn access<'a>(broker: &'a Broker, context: &'a RequestContext) -> Access<'a> {
    Access { broker, context }
}

impl Access<'_> {
    /// Whether the connection may make this request at all. If not, it is closed without a response, as in Kafka.
    pub(super) fn admits(self, now: Now) -> bool {
        let Some(config) = &self.broker.config.security else { return true };
        let (client, api) = (&self.context.client, self.context.api);
        let lacks_tls = client.protocol.has_tls() && !client.is_tls;
        let (reason, is_enforced) = match &client.login.session {
            _ if lacks_tls && config.mode == Mode::On => ("the connection is plaintext", true),
            _ if matches!(api, ApiKey::SaslHandshake | ApiKey::SaslAuthenticate) => return true,
            Some(session) if session.is_expired(now) => ("the session is over", true),
            _ if api == ApiKey::ApiVersions && self.context.id.sequence < VERSION_REQUESTS_MAX => return true,
            _ if lacks_tls => ("the connection is plaintext", false),
            None => ("the client has not logged in", config.mode == Mode::On),
            Some(_) => return true,
        };
        self.broker.security.audit().record(self.context, refusal(is_enforced), "Connect", "", reason);
        !is_enforced
    }

    /// As [`Self::cluster`], for the many requests that follow an audited one. Only a refusal is audited.
    pub(super) fn cluster_quietly(self, operation: Operation) -> Result<(), ErrorCode> {
        if self.may_on_cluster(operation) { Ok(()) } else { self.cluster(operation) }
    }

    pub(super) fn topic(self, operation: Operation, name: &str) -> Result<(), ErrorCode> {
        self.check(operation, Resource::Topic, name, None).ok_or(ErrorCode::TopicAuthorizationFailed)
    }

    /// As [`Self::topic`], for a command that another service carries out. It is audited with its description.
    pub(super) fn command_on_topic(self, operation: Operation, name: &str, description: &str) -> Result<(), ErrorCode> {
        self.assert_in_table(operation, Resource::Topic);
        let Some(config) = &self.broker.config.security else { return Ok(()) };
        let verdict = self.decide(config, operation, Resource::Topic, name);
        let outcome = if verdict.is_allowed() { Outcome::Command } else { refusal(self.is_enforced(config)) };
        self.broker.security.audit().record(self.context, outcome, operation.name(), description, &verdict.to_string());
        if outcome == Outcome::Refused { Err(ErrorCode::TopicAuthorizationFailed) } else { Ok(()) }
    }

    /// Checks that `operation` is allowed on the topic, or that the operation `on_cluster` is allowed on the cluster.
    pub(super) fn topic_or_cluster(
        self,
        operation: Operation,
        name: &str,
        on_cluster: Operation,
    ) -> Result<(), ErrorCode> {
        self.check(operation, Resource::Topic, name, Some(on_cluster)).ok_or(ErrorCode::TopicAuthorizationFailed)
    }

    pub(super) fn group(self, operation: Operation, name: &str) -> Result<(), ErrorCode> {
        self.check(operation, Resource::Group, name, None).ok_or(ErrorCode::GroupAuthorizationFailed)
    }

    pub(super) fn transactional_id(self, operation: Operation, id: &str) -> Result<(), ErrorCode> {
        self.check(operation, Resource::TransactionalId, id, None).ok_or(ErrorCode::TransactionalIdAuthorizationFailed)
    }

    pub(super) fn cluster(self, operation: Operation) -> Result<(), ErrorCode> {
        self.check(operation, Resource::Cluster, CLUSTER_NAME, None).ok_or(ErrorCode::ClusterAuthorizationFailed)
    }

    /// Checks that `operation` or `instead` is allowed on the cluster.
    pub(super) fn cluster_or(self, operation: Operation, instead: Operation) -> Result<(), ErrorCode> {
        self.check(operation, Resource::Cluster, CLUSTER_NAME, Some(instead))
            .ok_or(ErrorCode::ClusterAuthorizationFailed)
    }

    /// Checks that the user is a super user. Without security, everybody is.
    pub(super) fn super_user(self) -> Result<(), ErrorCode> {
        self.cluster(Operation::Alter)?;
        let Some(config) = &self.broker.config.security else { return Ok(()) };
        if matches!(self.decide(config, Operation::Alter, Resource::Cluster, CLUSTER_NAME), Verdict::SuperUser) {
            return Ok(());
        }
        self.broker.security.audit().record(self.context, Outcome::Refused, "SuperUser", "", "it is no super user");
        Err(ErrorCode::ClusterAuthorizationFailed)
    }

    /// An idempotent producer needs IdempotentWrite on the cluster, or a topic that it may write to (KIP-679).
    pub(super) fn idempotent_write(self) -> Result<(), ErrorCode> {
        let is_open = self.broker.config.security.as_ref().is_none_or(|config| config.allow_without_acl);
        if is_open || self.broker.image().security().acls().has_topic_to_write(self.context.client.user()) {
            return Ok(());
        }
        self.cluster(Operation::IdempotentWrite)
    }

    /// Whether a check would pass. Writes no audit record, so it can be used to filter lists.
    pub(super) fn may(self, operation: Operation, resource: Resource, name: &str) -> bool {
        self.assert_in_table(operation, resource);
        self.passes(operation, resource, name)
    }

    /// As [`Self::may`], as if security were not in migration mode.
    pub(super) fn has_right(self, operation: Operation, resource: Resource, name: &str) -> bool {
        self.assert_in_table(operation, resource);
        let security = self.broker.config.security.as_ref();
        security.is_none_or(|config| self.decide(config, operation, resource, name).is_allowed())
    }

    pub(super) fn may_on_cluster(self, operation: Operation) -> bool {
        self.may(operation, Resource::Cluster, CLUSTER_NAME)
    }

    /// The authorized operations bit field of a response, if the client requested it (KIP-430).
    pub(super) fn operations(self, is_requested: bool, resource: Resource, name: &str) -> i32 {
        if !is_requested {
            return AUTHORIZED_OPERATIONS_OMITTED;
        }
        if resource == Resource::Cluster && !self.passes(Operation::Describe, resource, name) {
            return 0;
        }
        let allowed = resource.operations().iter().filter(|operation| self.passes(**operation, resource, name));
        allowed.fold(0, |bits, operation| bits | 1 << *operation as u8)
    }

    fn passes(self, operation: Operation, resource: Resource, name: &str) -> bool {
        let enforced = self.broker.config.security.as_ref().filter(|config| self.is_enforced(config));
        enforced.is_none_or(|config| self.decide(config, operation, resource, name).is_allowed())
    }

    fn check(self, operation: Operation, resource: Resource, name: &str, on_cluster: Option<Operation>) -> Option<()> {
        self.assert_in_table(operation, resource);
        on_cluster.into_iter().for_each(|operation| self.assert_in_table(operation, Resource::Cluster));
        let Some(config) = &self.broker.config.security else { return Some(()) };
        let for_all = on_cluster.map(|operation| self.decide(config, operation, Resource::Cluster, CLUSTER_NAME));
        let verdict =
            for_all.filter(Verdict::is_allowed).unwrap_or_else(|| self.decide(config, operation, resource, name));
        let outcome = match operation {
            _ if !verdict.is_allowed() => refusal(self.is_enforced(config)),
            Operation::Create | Operation::Delete | Operation::Alter | Operation::AlterConfigs => Outcome::Command,
            Operation::Read | Operation::Write if config.audits_all => Outcome::Allowed,
            _ => return Some(()),
        };
        let resource = format!("{}:{name}", resource.name());
        self.broker.security.audit().record(self.context, outcome, operation.name(), &resource, &verdict.to_string());
        (outcome != Outcome::Refused).then_some(())
    }

    /// Changes to users and ACLs are checked even in migration mode, or a client could grant itself lasting access.
    fn is_enforced(self, config: &SecurityConfig) -> bool {
        config.mode == Mode::On
            || matches!(
                self.context.api,
                ApiKey::CreateAcls
                    | ApiKey::DeleteAcls
                    | ApiKey::AlterUserScramCredentials
                    | ApiKey::ExportUsers
                    | ApiKey::ImportSecurity
            )
    }

    fn assert_in_table(self, operation: Operation, resource: Resource) {
        let api = self.context.api;
        assert!(
            table::row(api).access.contains(&(operation, resource)),
            "the API table must list {operation:?} {resource:?} for {api}"
        );
    }
}

impl<'a> Access<'a> {
    fn decide(self, config: &SecurityConfig, operation: Operation, resource: Resource, name: &str) -> Verdict<'a> {
        let (client, acls) = (&self.context.client, self.broker.image().security().acls());
        let (subject, is_known) =
            (Subject { user: client.user(), address: client.address }, client.login.session.is_some());
        if is_known && acls.is_super_user(config, subject) {
            return Verdict::SuperUser;
        }
        let decision = acls.decide(subject, operation, resource, name);
        // With security enforced, a client that has not logged in is always denied.
        Verdict::Acls { decision, is_allowed: decision.is_allowed(config) && (is_known || !self.is_enforced(config)) }
    }
}

fn refusal(is_enforced: bool) -> Outcome {
    if is_enforced { Outcome::Refused } else { Outcome::WouldRefuse }
}

impl Verdict<'_> {
    fn is_allowed(&self) -> bool {
        matches!(self, Self::SuperUser | Self::Acls { is_allowed: true, .. })
    }
}

impl fmt::Display for Verdict<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SuperUser => f.write_str("super user"),
            Self::Acls { decision: Decision::Rule(permission, pattern, name), .. } => {
                write!(f, "{permission:?} on {pattern:?}:{name}")
            }
            Self::Acls { decision: Decision::NoMatch, .. } => f.write_str("no ACL allows it"),
            Self::Acls { decision: Decision::NoRules, .. } => f.write_str("the resource has no ACL"),
        }
    }
}
