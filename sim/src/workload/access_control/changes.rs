//! The administrator's commands: which change comes next, its request, and its result.
//!
//! Invariant: no password, ACL or quota is added twice. Names are few and overlap, so that most rules interact.

use bytes::Bytes;
use kauri_core::security::salt_password;
use kauri_protocol::{
    ErrorCode, Reader, Str,
    acl::{CLUSTER_NAME, Operation, Pattern, Permission, Resource},
    messages::{
        AlterClientQuotasRequest, AlterClientQuotasResponse, AlterUserScramCredentialsRequest,
        AlterUserScramCredentialsResponse, CreateAclsRequest, CreateAclsResponse, DeleteAclsRequest,
        DeleteAclsResponse,
        alter_client_quotas::{QuotaAlteration, QuotaOperation},
        alter_user_scram_credentials::{ScramCredentialDeletion, ScramCredentialUpsertion},
        create_acls::AclCreation,
        delete_acls::DeleteAclsFilter,
        describe_client_quotas::QuotaEntity,
    },
    sasl::{Secret, scram::Hash},
};

use super::{
    connection::Sender,
    model::{Change, Fact, HOSTS, Model, Rule},
    probes::{GROUPS, TOPICS},
};
use crate::{rng::Rng, workload::raw::wire};

/// The producer_byte_rate of every user that has one.
pub(super) const QUOTA_BYTES: u32 = 1_000;
/// The number of distinct passwords. All users draw from the same numbered set.
pub(super) const PASSWORDS: u64 = 3;
/// The target numbers of users and ACLs. Above them, changes remove rather than add.
const USERS: usize = 2;
const RULES: usize = 14;
const SALT: &[u8] = b"salt";
const ITERATIONS: u32 = 4_096;

pub(super) fn password(number: u64) -> Secret {
    Secret::new(format!("password-{number}"))
}

pub(super) fn user(number: usize) -> String {
    format!("user-{number}")
}

/// How many users were ever created.
pub(super) fn users(model: &Model) -> usize {
    model.facts().filter(|fact| matches!(fact, Fact::Password { password: 0, .. })).count()
}

/// One of the newest users, possibly a removed one. At least one user must have been created.
pub(super) fn recent_user(model: &Model, rng: &mut Rng) -> String {
    let users = users(model);
    user(users - 1 - rng.index(users.min(USERS + 1)))
}

pub(super) fn draw(model: &Model, rng: &mut Rng) -> Change {
    loop {
        let change = match rng.below(16) {
            _ if users(model) == 0 => draw_for_user(model, rng),
            0 | 1 => draw_for_user(model, rng),
            2 => {
                let quota = Fact::Quota { user: recent_user(model, rng) };
                if model.removable().any(|fact| *fact == quota) { remove(&quota) } else { add(quota) }
            }
            _ => {
                let rules: Vec<&Fact> = model.removable().filter(|fact| matches!(fact, Fact::Acl(_))).collect();
                if rules.len() > RULES / 2 + rng.index(RULES) {
                    remove(rules[rng.index(rules.len())])
                } else {
                    add(Fact::Acl(draw_rule(model, rng)))
                }
            }
        };
        if model.facts().all(|fact| Some(fact) != change.adds.as_ref()) {
            return change;
        }
    }
}

fn add(fact: Fact) -> Change {
    Change { adds: Some(fact), removes: None }
}

fn remove(fact: &Fact) -> Change {
    Change { adds: None, removes: Some(fact.clone()) }
}

fn draw_for_user(model: &Model, rng: &mut Rng) -> Change {
    let known: Vec<&Fact> = model.removable().filter(|fact| matches!(fact, Fact::Password { .. })).collect();
    if known.len() < USERS {
        return add(Fact::Password { user: user(users(model)), hash: *rng.pick(&Hash::ALL), password: 0 });
    }
    match known[0] {
        old @ Fact::Password { user, hash, password } if password + 1 < PASSWORDS && rng.coin() => Change {
            adds: Some(Fact::Password { user: user.clone(), hash: *hash, password: password + 1 }),
            ..remove(old)
        },
        old => remove(old),
    }
}

fn draw_rule(model: &Model, rng: &mut Rng) -> Rule {
    let (resource, names, prefixes): (_, &[&str], &[&str]) = match rng.below(8) {
        0 => (Resource::Cluster, &[], &[]),
        1 | 2 => (Resource::Group, &GROUPS, &["a", "audit-", "audit-a", "topic-"]),
        _ => (Resource::Topic, &TOPICS, &["t", "top", "topic-", "topic-0", "topic-0-", "topic-1", "audit-"]),
    };
    let (pattern, name) = match rng.below(8) {
        // Kafka accepts no other name for the cluster.
        _ if resource == Resource::Cluster => (Pattern::Literal, CLUSTER_NAME),
        0 => (Pattern::Literal, "*"),
        1 | 2 => (Pattern::Literal, *rng.pick(names)),
        _ => (Pattern::Prefixed, *rng.pick(prefixes)),
    };
    Rule {
        permission: if rng.below(4) == 0 { Permission::Deny } else { Permission::Allow },
        user: if rng.below(3) == 0 { "*".to_owned() } else { recent_user(model, rng) },
        host: if rng.coin() { "*" } else { rng.pick(&HOSTS).0 },
        operation: if rng.below(4) == 0 { Operation::All } else { *rng.pick(resource.operations()) },
        resource,
        pattern,
        name,
    }
}

impl Change {
    /// The password, ACL or quota in this change's request, and whether the request adds it.
    fn subject(&self) -> (&Fact, bool) {
        (self.adds.as_ref().or(self.removes.as_ref()).expect("a change adds or removes a fact"), self.adds.is_some())
    }

    pub(super) fn send(&self, sender: Sender<'_>) {
        match self.subject() {
            (Fact::Acl(rule), true) => {
                let creation = AclCreation {
                    resource_type: rule.resource as i8,
                    resource_name: Str::from_static(rule.name),
                    resource_pattern_type: rule.pattern as i8,
                    principal: format!("User:{}", rule.user).into(),
                    host: Str::from_static(rule.host),
                    operation: rule.operation as i8,
                    permission_type: rule.permission as i8,
                };
                sender.send(&CreateAclsRequest { creations: vec![creation] });
            }
            (Fact::Acl(rule), false) => {
                let filter = DeleteAclsFilter {
                    resource_type_filter: rule.resource as i8,
                    resource_name_filter: Some(Str::from_static(rule.name)),
                    pattern_type_filter: rule.pattern as i8,
                    principal_filter: Some(format!("User:{}", rule.user).into()),
                    host_filter: Some(Str::from_static(rule.host)),
                    operation: rule.operation as i8,
                    permission_type: rule.permission as i8,
                };
                sender.send(&DeleteAclsRequest { filters: vec![filter] });
            }
            (Fact::Password { user, hash, password: number }, true) => {
                let salted = salt_password(*hash, &password(*number), SALT, ITERATIONS);
                let upsertion = ScramCredentialUpsertion {
                    name: user.clone().into(),
                    mechanism: *hash as i8,
                    iterations: ITERATIONS.cast_signed(),
                    salt: Bytes::from_static(SALT),
                    salted_password: Bytes::copy_from_slice(salted.expose()),
                };
                sender.send(&AlterUserScramCredentialsRequest { deletions: Vec::new(), upsertions: vec![upsertion] });
            }
            (Fact::Password { user, hash, .. }, false) => {
                let deletion = ScramCredentialDeletion { name: user.clone().into(), mechanism: *hash as i8 };
                sender.send(&AlterUserScramCredentialsRequest { deletions: vec![deletion], upsertions: Vec::new() });
            }
            (Fact::Quota { user }, adds) => {
                let entity =
                    QuotaEntity { entity_type: Str::from_static("user"), entity_name: Some(user.clone().into()) };
                let key = Str::from_static("producer_byte_rate");
                let operation = QuotaOperation { key, value: QUOTA_BYTES.into(), remove: !adds };
                let entries = vec![QuotaAlteration { entity: vec![entity], ops: vec![operation] }];
                sender.send(&AlterClientQuotasRequest { entries, validate_only: false });
            }
        }
    }

    /// Decodes the error code and message of this change's response.
    pub(super) fn read(&self, body: &mut Reader, version: i16) -> Result<(ErrorCode, Option<Str>), String> {
        let result = match self.subject() {
            (Fact::Acl(_), true) => wire::read::<CreateAclsResponse>(body, version)?
                .results
                .pop()
                .map(|it| (it.error_code, it.error_message)),
            (Fact::Acl(_), false) => {
                let mut results = wire::read::<DeleteAclsResponse>(body, version)?.filter_results;
                results.pop().map(|it| (it.error_code, it.error_message))
            }
            (Fact::Password { .. }, _) => {
                let mut results = wire::read::<AlterUserScramCredentialsResponse>(body, version)?.results;
                results.pop().map(|it| (it.error_code, it.error_message))
            }
            (Fact::Quota { .. }, _) => {
                let mut results = wire::read::<AlterClientQuotasResponse>(body, version)?.entries;
                results.pop().map(|it| (it.error_code, it.error_message))
            }
        };
        result.ok_or_else(|| format!("the response to {self:?} has no result"))
    }
}
