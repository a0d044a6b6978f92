//! ACLs, SCRAM users and client quotas. Each operation is one request to any broker.
//!
//! Invariant: every change sets an absolute value, not a delta, so it is safe to repeat after a timeout.

use std::collections::BTreeMap;

use bytes::Bytes;
use kauri_protocol::{
    acl::{self, Operation, Pattern, Permission, Resource},
    error::ErrorCode,
    messages::{
        AlterClientQuotasRequest, AlterUserScramCredentialsRequest, CreateAclsRequest, DeleteAclsRequest,
        DescribeAclsRequest, DescribeClientQuotasRequest, DescribeUserScramCredentialsRequest,
        alter_client_quotas::{QuotaAlteration, QuotaOperation},
        alter_user_scram_credentials::{ScramCredentialDeletion, ScramCredentialUpsertion},
        create_acls::AclCreation,
        delete_acls::DeleteAclsFilter,
        describe_client_quotas::QuotaEntity,
    },
    topic::is_topic_name_character,
    wire::Str,
};

use super::{
    Admin, AdminError,
    call::{Failure, check},
    dispatcher::Route,
};
use crate::{
    Result,
    connection::RequestError,
    security::{AccessError, Hash, Secret},
};

const USER: &str = "user";
const CLIENT_ID: &str = "client-id";
const ADDRESS: &str = "ip";

/// An access rule.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Acl {
    /// `User:bob`, or `User:*` for all.
    pub principal: Str,
    /// The type of resource that `name` refers to.
    pub resource: Resource,
    /// The resource's name or a prefix of it. The literal `*` matches all resources of the type.
    pub name: Str,
    /// Whether `name` is a whole name or a prefix.
    pub pattern: Pattern,
    /// What the principal may or may not do.
    pub operation: Operation,
    /// A rule that denies overrides all that allow.
    pub permission: Permission,
    /// An address, a network in CIDR notation, or `*`.
    pub host: Str,
}

impl Acl {
    /// Allows an operation on one resource, from all hosts.
    pub fn allow(principal: &str, operation: Operation, resource: Resource, name: &str) -> Self {
        let (pattern, permission, host) = (Pattern::Literal, Permission::Allow, acl::WILDCARD.into());
        Self { principal: principal.into(), resource, name: name.into(), pattern, operation, permission, host }
    }

    /// The rule that makes a super user in Kauri.
    pub fn super_user(principal: &str) -> Self {
        Self::allow(principal, Operation::All, Resource::Cluster, acl::SUPER_USERS_NAME)
    }

    /// Describes a likely mistake in this ACL, such as an invalid topic name. Brokers accept such ACLs, as in Kafka.
    pub fn mistake(&self) -> Option<String> {
        let Self { resource, name, operation, .. } = self;
        let user = self.principal.strip_prefix("User:").unwrap_or(&self.principal);
        let is_all = *name == acl::WILDCARD && self.pattern == Pattern::Literal;
        let is_topic_name = name.chars().all(is_topic_name_character);
        Some(if *operation != Operation::All && !resource.operations().contains(operation) {
            let choices = Vec::from_iter(resource.operations().iter().map(|it| it.name())).join(", ");
            format!("{} does not apply to a {}; choose from All, {choices}", operation.name(), resource.name())
        } else if let Some(text) = [user, name].into_iter().find(|text| text.trim() != *text) {
            format!("{text:?} begins or ends with white space; remove that")
        } else if user.starts_with("User:") {
            "the principal has User: twice; remove one".to_owned()
        } else if user.ends_with(acl::WILDCARD) && user != acl::WILDCARD {
            "* is a wildcard only as a whole user name; add a rule for each user".to_owned()
        } else if name.ends_with(acl::WILDCARD) && !is_all {
            "* is a wildcard only as a whole literal name; leave it out, and make the rule prefixed".to_owned()
        } else if *resource == Resource::Topic && !is_all && !is_topic_name {
            format!("no topic can have the name \"{name}\"; add a rule for each topic")
        } else {
            return None;
        })
    }

    /// `codes` are the resource type, pattern type, operation and permission.
    fn decode(principal: &Str, name: &Str, host: &Str, codes: [i8; 4]) -> Result<Self, AdminError> {
        let known = || {
            Some(Self {
                principal: principal.detached(),
                resource: Resource::from_code(codes[0])?,
                name: name.detached(),
                pattern: Pattern::from_code(codes[1])?,
                operation: Operation::from_code(codes[2])?,
                permission: Permission::from_code(codes[3])?,
                host: host.detached(),
            })
        };
        known().ok_or_else(|| AdminError::Refused {
            error: ErrorCode::UnsupportedVersion,
            message: Some(
                format!("a rule for {principal} on {name} is of a kind that this client does not know").into(),
            ),
        })
    }
}

/// Selects rules; `None` matches every value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AclFilter {
    /// Compared as text: `User:bob` does not select the rules for `User:*`.
    pub principal: Option<Str>,
    /// Only rules for this type of resource.
    pub resource: Option<Resource>,
    /// Without a `pattern` it selects all rules that apply to this name, those with a prefix or `*` too.
    pub name: Option<Str>,
    /// Only literal or only prefixed rules. `name` must then be equal to the rule's.
    pub pattern: Option<Pattern>,
    /// Only rules that name this operation, not those that imply it.
    pub operation: Option<Operation>,
    /// Only rules that allow, or only those that deny.
    pub permission: Option<Permission>,
    /// Compared as text: an address does not select the rules for its network or for `*`.
    pub host: Option<Str>,
}

impl From<Acl> for AclFilter {
    /// Selects exactly this rule.
    fn from(rule: Acl) -> Self {
        Self {
            principal: Some(rule.principal),
            resource: Some(rule.resource),
            name: Some(rule.name),
            pattern: Some(rule.pattern),
            operation: Some(rule.operation),
            permission: Some(rule.permission),
            host: Some(rule.host),
        }
    }
}

impl AclFilter {
    fn encode(self) -> DeleteAclsFilter {
        let any_pattern = if self.name.is_some() { acl::MATCH } else { acl::ANY };
        DeleteAclsFilter {
            resource_type_filter: self.resource.map_or(acl::ANY, |it| it as i8),
            resource_name_filter: self.name,
            pattern_type_filter: self.pattern.map_or(any_pattern, |it| it as i8),
            principal_filter: self.principal,
            host_filter: self.host,
            operation: self.operation.map_or(acl::ANY, |it| it as i8),
            permission_type: self.permission.map_or(acl::ANY, |it| it as i8),
        }
    }
}

/// The result of a successful change to ACLs, users or quotas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Changed {
    /// A message from the broker, for example that a node is down and applies the change later.
    pub note: Option<Str>,
}

/// A salted password, as sent to brokers. Keep it secret: it is sufficient for a SCRAM login.
#[derive(Clone, Debug)]
pub struct ScramCredential {
    hash: Hash,
    iterations: u32,
    salt: Bytes,
    salted_password: Secret,
}

impl ScramCredential {
    /// Salts the password, which takes some milliseconds. The salt must be new and unpredictable; brokers accept 4096
    /// to 16384 iterations.
    pub fn new(hash: Hash, password: &Secret, salt: &[u8], iterations: u32) -> Self {
        let salted_password = hash.salt_password(password, salt, iterations);
        Self { hash, iterations, salt: Bytes::copy_from_slice(salt), salted_password }
    }
}

/// The mechanisms of each user, with their iterations.
pub type Users = BTreeMap<Str, BTreeMap<Hash, i32>>;

/// The user, client id or address of a quota.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum QuotaName {
    /// Every user, client id or address without a quota of its own.
    Default,
    /// One client id, one IP address, or one user name without `User:`.
    Named(Str),
}

/// The entity that a quota limits: a user, a client id, a client id of a user, or an IP address.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct QuotaTarget {
    /// `None` for a quota that applies to the client id, whoever uses it.
    pub user: Option<QuotaName>,
    /// `None` for a quota that all client ids of the user share.
    pub client: Option<QuotaName>,
    /// For `connection_creation_rate`, and never together with a user or a client id.
    pub address: Option<QuotaName>,
}

/// The limits of each target, by keys such as `producer_byte_rate`.
pub type Quotas = BTreeMap<QuotaTarget, BTreeMap<Str, f64>>;

impl QuotaTarget {
    fn encode(self) -> Vec<QuotaEntity> {
        let entity = |(kind, name): (&str, Option<QuotaName>)| {
            let entity_name = match name? {
                QuotaName::Default => None,
                QuotaName::Named(name) => Some(name),
            };
            Some(QuotaEntity { entity_type: kind.into(), entity_name })
        };
        [(USER, self.user), (CLIENT_ID, self.client), (ADDRESS, self.address)].into_iter().filter_map(entity).collect()
    }

    /// `None` for entity types that this client does not know.
    fn decode(entities: &[QuotaEntity]) -> Option<Self> {
        let mut target = Self::default();
        for entity in entities {
            let name = entity.entity_name.as_ref().map_or(QuotaName::Default, |name| QuotaName::Named(name.detached()));
            match entity.entity_type.as_str() {
                USER => target.user = Some(name),
                CLIENT_ID => target.client = Some(name),
                ADDRESS => target.address = Some(name),
                _ => return None,
            }
        }
        Some(target)
    }
}

impl Admin {
    /// Creates ACLs. After an error some of them may exist.
    ///
    /// # Errors
    /// `Refused` if a rule is malformed. `AccessDenied` without `Alter` on the cluster.
    pub async fn create_acls(&self, rules: impl IntoIterator<Item = Acl>) -> Result<Changed> {
        let creation = |rule: Acl| AclCreation {
            resource_type: rule.resource as i8,
            resource_name: rule.name,
            resource_pattern_type: rule.pattern as i8,
            principal: rule.principal,
            host: rule.host,
            operation: rule.operation as i8,
            permission_type: rule.permission as i8,
        };
        let request = CreateAclsRequest { creations: rules.into_iter().map(creation).collect() };
        self.call(Route::Any, request, |response| {
            check_all(response.results.iter().map(|it| (it.error_code, &it.error_message)))
        })
        .await
    }

    /// The ACLs that match the filter, sorted.
    ///
    /// # Errors
    /// `Unsupported` if a matching rule is of a kind that this client does not know. `AccessDenied` without `Describe`
    /// on the cluster.
    pub async fn describe_acls(&self, filter: AclFilter) -> Result<Vec<Acl>> {
        let filter = filter.encode();
        let request = DescribeAclsRequest {
            resource_type_filter: filter.resource_type_filter,
            resource_name_filter: filter.resource_name_filter,
            pattern_type_filter: filter.pattern_type_filter,
            principal_filter: filter.principal_filter,
            host_filter: filter.host_filter,
            operation: filter.operation,
            permission_type: filter.permission_type,
        };
        self.call(Route::Any, request, |response| {
            check(response.error_code, response.error_message.as_ref())?;
            sorted(response.resources.iter().flat_map(|resource| {
                resource.acls.iter().map(|it| {
                    let codes = [resource.resource_type, resource.pattern_type, it.operation, it.permission_type];
                    Acl::decode(&it.principal, &resource.resource_name, &it.host, codes)
                })
            }))
        })
        .await
    }

    /// Deletes and returns the matching ACLs. The result omits any deleted by an attempt whose response was lost.
    ///
    /// # Errors
    /// `Unsupported` if a deleted rule is of a kind that this client does not know. `AccessDenied` without `Alter` on
    /// the cluster.
    pub async fn delete_acls(&self, filters: impl IntoIterator<Item = AclFilter>) -> Result<(Vec<Acl>, Changed)> {
        let request = DeleteAclsRequest { filters: filters.into_iter().map(AclFilter::encode).collect() };
        self.call(Route::Any, request, |response| {
            let matching = || response.filter_results.iter().flat_map(|it| &it.matching_acls);
            let of_filters = response.filter_results.iter().map(|it| (it.error_code, &it.error_message));
            let changed = check_all(of_filters.chain(matching().map(|it| (it.error_code, &it.error_message))))?;
            let rules = matching().map(|it| {
                let codes = [it.resource_type, it.pattern_type, it.operation, it.permission_type];
                Acl::decode(&it.principal, &it.resource_name, &it.host, codes)
            });
            Ok((sorted(rules)?, changed))
        })
        .await
    }

    /// Creates a user or replaces these credentials. Needs TLS. Apache Kafka takes one credential at a time.
    ///
    /// # Errors
    /// `Config` without TLS. `Refused` if the iterations are out of range. `AccessDenied` without `Alter` on the
    /// cluster.
    pub async fn set_user(&self, name: &str, credentials: &[ScramCredential]) -> Result<Changed> {
        if !self.has_tls {
            return Err(AdminError::from(RequestError::from(AccessError::NeedsTls("a new password"))).into());
        }
        let upsertions = credentials.iter().map(|credential| ScramCredentialUpsertion {
            name: name.into(),
            mechanism: credential.hash as i8,
            iterations: credential.iterations.try_into().unwrap_or(i32::MAX),
            salt: credential.salt.clone(),
            salted_password: Bytes::copy_from_slice(credential.salted_password.expose()),
        });
        let request = AlterUserScramCredentialsRequest { deletions: Vec::new(), upsertions: upsertions.collect() };
        self.call(Route::Any, request, |response| {
            check_all(response.results.iter().map(|it| (it.error_code, &it.error_message)))
        })
        .await
    }

    /// Deletes these credentials of a user, whose ACLs stay.
    ///
    /// # Errors
    /// RESOURCE_NOT_FOUND if a credential is missing, also if an attempt whose response was lost has deleted it.
    /// `AccessDenied` without `Alter` on the cluster.
    pub async fn delete_user(&self, name: &str, hashes: &[Hash]) -> Result<Changed> {
        let deletions = hashes.iter().map(|hash| ScramCredentialDeletion { name: name.into(), mechanism: *hash as i8 });
        let request = AlterUserScramCredentialsRequest { deletions: deletions.collect(), upsertions: Vec::new() };
        self.call(Route::Any, request, |response| {
            check_all(response.results.iter().map(|it| (it.error_code, &it.error_message)))
        })
        .await
    }

    /// All users that have a password.
    ///
    /// # Errors
    /// `AccessDenied` without `Describe` on the cluster.
    pub async fn describe_users(&self) -> Result<Users> {
        self.call(Route::Any, DescribeUserScramCredentialsRequest { users: None }, |response| {
            check(response.error_code, response.error_message.as_ref())?;
            check_all(response.results.iter().map(|it| (it.error_code, &it.error_message)))?;
            let users = response.results.iter().map(|user| {
                let infos = user.credential_infos.iter();
                let known = infos.filter_map(|it| Some((Hash::from_code(it.mechanism)?, it.iterations)));
                (user.user.detached(), known.collect())
            });
            Ok(users.collect())
        })
        .await
    }

    /// Sets the limits of these keys, or removes them for `None`. Byte rates are per second and broker.
    ///
    /// # Errors
    /// `Refused` if a key or a value is invalid. `AccessDenied` without `AlterConfigs` on the cluster.
    pub async fn alter_quotas<'a>(
        &self,
        target: QuotaTarget,
        changes: impl IntoIterator<Item = (&'a str, Option<f64>)>,
    ) -> Result<Changed> {
        let operation = |(key, value): (&str, Option<f64>)| QuotaOperation {
            key: key.into(),
            value: value.unwrap_or_default(),
            remove: value.is_none(),
        };
        let ops = changes.into_iter().map(operation).collect();
        let entries = vec![QuotaAlteration { entity: target.encode(), ops }];
        let request = AlterClientQuotasRequest { entries, validate_only: false };
        self.call(Route::Any, request, |response| {
            check_all(response.entries.iter().map(|it| (it.error_code, &it.error_message)))
        })
        .await
    }

    /// The quotas of all users, client ids and addresses.
    ///
    /// # Errors
    /// `AccessDenied` without `DescribeConfigs` on the cluster.
    pub async fn describe_quotas(&self) -> Result<Quotas> {
        self.call(Route::Any, DescribeClientQuotasRequest { components: Vec::new(), strict: false }, |response| {
            check(response.error_code, response.error_message.as_ref())?;
            let quotas = response.entries.iter().flatten().filter_map(|entry| {
                let limits = entry.values.iter().map(|it| (it.key.detached(), it.value));
                Some((QuotaTarget::decode(&entry.entity)?, limits.collect()))
            });
            Ok(quotas.collect())
        })
        .await
    }
}

/// The first error among these codes and messages, or else the first message.
fn check_all<'a>(results: impl Iterator<Item = (ErrorCode, &'a Option<Str>)>) -> Result<Changed, Failure> {
    let mut note = None;
    for (error, message) in results {
        check(error, message.as_ref())?;
        note = note.or(message.as_ref().filter(|message| !message.is_empty()));
    }
    Ok(Changed { note: note.map(Str::detached) })
}

fn sorted(rules: impl Iterator<Item = Result<Acl, AdminError>>) -> Result<Vec<Acl>, Failure> {
    let mut rules = rules.collect::<Result<Vec<_>, _>>().map_err(Failure::Final)?;
    rules.sort();
    rules.dedup();
    Ok(rules)
}
