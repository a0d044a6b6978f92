//! The ACLs, quotas and users of a cluster, and what one cluster lacks of another's.
//!
//! Invariant: the destination decides what an import changes. It knows which entries are copies, so no import undoes
//! what an operator did there.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use futures_util::future::join_all;
use kauri_client::{
    Admin, ErrorKind,
    admin::{Acl, AclFilter, QuotaName, QuotaTarget, Quotas},
    error::AdminError,
    sans_io::RawAdmin,
};
use kauri_protocol::{
    acl::{Operation, Permission, Resource, SUPER_USERS_NAME},
    error::ErrorCode,
    messages::{
        DescribeMirrorsRequest, ExportUsersRequest, ImportSecurityRequest,
        alter_client_quotas::{QuotaAlteration, QuotaOperation},
        create_acls::AclCreation,
        describe_client_quotas::QuotaEntity,
        export_users::StoredCredential,
        import_security::{REFUSED, SecurityNote},
    },
    wire::Str,
};

use crate::{error::reason, link::RETRY_PAUSE};

#[derive(Clone, Default, PartialEq)]
pub struct Security {
    /// Whether the cluster enforces ACLs.
    pub is_enabled: bool,
    pub acls: BTreeSet<Acl>,
    pub quotas: Quotas,
    /// A user has no credentials here if the cluster did not reveal them: only Kauri does, and only to super users.
    pub users: BTreeMap<Str, Vec<StoredCredential>>,
}

/// An entry of the source that the destination lacks, or has with another value.
#[derive(Clone, Debug, PartialEq)]
pub enum Difference {
    MissingAcl(Acl),
    /// An ACL that only the destination has.
    ExtraAcl(Acl),
    Quota {
        target: QuotaTarget,
        key: Str,
        source: f64,
        at_destination: Option<f64>,
    },
    MissingUser {
        name: Str,
        can_be_copied: bool,
    },
    OtherPassword(Str),
}

impl Security {
    /// Reads a node that has the current metadata. Kafka cannot confirm that, so its reachable brokers must agree.
    pub(crate) async fn read(admin: &Admin) -> kauri_client::Result<Self> {
        let deadline = admin.now().monotonic + admin.time_limit();
        loop {
            let (cluster, mut nodes) = (admin.describe_cluster().await?, Vec::new());
            for node in cluster.controller.into_iter().chain(cluster.nodes.keys().copied()) {
                match admin.request_once(node, DescribeMirrorsRequest { topics: Some(Vec::new()) }).await {
                    Ok(confirmed) if confirmed.error_code.is_ok() => nodes.push(node),
                    Ok(response) if response.error_code.is_retriable() => continue,
                    Err(error) if error.is_retriable() => continue,
                    _ => nodes.extend(cluster.nodes.keys().copied()),
                }
                break;
            }
            match Self::agreed(join_all(nodes.into_iter().map(|node| Self::read_node(admin, node))).await) {
                Err(error) if error.is_retriable() && admin.now().monotonic < deadline => {}
                result => return result,
            }
            admin.sleep(RETRY_PAUSE).await;
        }
    }

    /// The state that all brokers have that responded.
    fn agreed(mut reads: Vec<kauri_client::Result<Self>>) -> kauri_client::Result<Self> {
        reads.retain(|read| !read.as_ref().is_err_and(kauri_client::Error::is_retriable));
        let mut states = reads.into_iter().collect::<kauri_client::Result<Vec<_>>>()?;
        let last = match states.pop() {
            Some(state) if states.iter().all(|other| *other == state) => return Ok(state),
            Some(_) => "the brokers disagree; repair or stop the one whose metadata lags",
            None => "no reachable node has the current metadata",
        };
        Err(AdminError::TimedOut { last: last.to_owned() }.into())
    }

    async fn read_node(admin: &Admin, node: i32) -> kauri_client::Result<Self> {
        let admin = admin.pinned_to(node);
        let acls = optional(admin.describe_acls(AclFilter::default()).await)?;
        let quotas = optional(admin.describe_quotas().await)?.unwrap_or_default();
        let names = optional(admin.describe_users().await)?.unwrap_or_default().into_keys();
        let mut users: BTreeMap<_, _> = names.map(|name| (name, Vec::new())).collect();
        if !users.is_empty() {
            let exported = admin.request(None, ExportUsersRequest { users: None }, |response| {
                if response.error_code.is_retriable() { Err(response.error_code) } else { Ok(response.credentials) }
            });
            for credential in optional(exported.await)?.into_iter().flatten() {
                users.entry(credential.user.clone()).or_default().push(credential);
            }
        }
        Ok(Self { is_enabled: acls.is_some(), acls: acls.into_iter().flatten().collect(), quotas, users })
    }

    /// Why `at_destination` cannot take this state, if so.
    pub fn conflict(&self, at_destination: &Self) -> Option<String> {
        (!self.acls.is_empty() && !at_destination.is_enabled).then(|| {
            "the source has ACLs, and the destination has no security: give its nodes a cluster_key, or give --no-acls"
                .to_owned()
        })
    }

    pub fn differences(&self, at_destination: &Self) -> Vec<Difference> {
        let mut found: Vec<_> =
            self.acls.difference(&at_destination.acls).cloned().map(Difference::MissingAcl).collect();
        found.extend(at_destination.acls.difference(&self.acls).cloned().map(Difference::ExtraAcl));
        for (target, limits) in &self.quotas {
            for (key, &source) in limits {
                let at_destination = at_destination.quotas.get(target).and_then(|limits| limits.get(key)).copied();
                if at_destination != Some(source) {
                    found.push(Difference::Quota { target: target.clone(), key: key.clone(), source, at_destination });
                }
            }
        }
        for (name, credentials) in &self.users {
            let (name, can_be_copied) = (name.clone(), !credentials.is_empty());
            match at_destination.users.get(&name) {
                None => found.push(Difference::MissingUser { name, can_be_copied }),
                Some(own) if can_be_copied && !own.is_empty() && own != credentials => {
                    found.push(Difference::OtherPassword(name));
                }
                Some(_) => {}
            }
        }
        found
    }

    /// Warnings about the users and administrators that the cluster `here` would gain from this state.
    pub(crate) fn new_access(&self, here: &Self) -> Vec<String> {
        let is_new =
            |user: &str| self.users.get(user).is_some_and(|it| !it.is_empty()) && !here.users.contains_key(user);
        let (mut supers, mut administrators) = (BTreeSet::new(), BTreeSet::new());
        for acl in self.acls.union(&here.acls) {
            let user = acl.principal.strip_prefix("User:").unwrap_or(&acl.principal);
            let controls = (acl.resource, acl.permission) == (Resource::Cluster, Permission::Allow)
                && matches!(acl.operation, Operation::All | Operation::Alter);
            if controls && (is_new(user) || !here.acls.contains(acl)) {
                let users = if acl.name == SUPER_USERS_NAME { &mut supers } else { &mut administrators };
                users.insert(user);
            }
        }
        // The configuration of the nodes may make any of them a super user.
        let users = self.users.keys().map(Str::as_str).filter(|user| is_new(user)).collect();
        let lists =
            [("super users", supers), ("users who may change ACLs and users", administrators), ("logins", users)];
        let lists = lists.into_iter().filter(|(_, users)| !users.is_empty());
        let sentences = lists.map(|(what, users)| {
            // A forged name must not control the terminal.
            let names: Vec<_> = users.iter().map(|user| user.escape_debug().to_string()).collect();
            format!("the backup adds {what}: {}", names.join(", "))
        });
        sentences.collect()
    }

    /// Sends this state to `admin`'s cluster. See ImportSecurity for the arguments.
    pub(crate) async fn import(
        &self,
        admin: &Admin,
        source_cluster_id: Str,
        validate_only: bool,
    ) -> kauri_client::Result<Vec<SecurityNote>> {
        let acls = self.acls.iter().cloned().map(|acl| AclCreation {
            resource_type: acl.resource as i8,
            resource_name: acl.name,
            resource_pattern_type: acl.pattern as i8,
            principal: acl.principal,
            host: acl.host,
            operation: acl.operation as i8,
            permission_type: acl.permission as i8,
        });
        // One for each key, so that a refused limit holds back no other.
        let quotas = self.quotas.iter().flat_map(|(target, limits)| {
            limits.iter().map(move |(key, &value)| QuotaAlteration {
                entity: entities(target).collect(),
                ops: vec![QuotaOperation { key: key.clone(), value, remove: false }],
            })
        });
        // The name of the list counts, because that is the one that the operator was shown.
        let credentials = self.users.iter().flat_map(|(user, own)| own.iter().filter(move |it| it.user == *user));
        let request = ImportSecurityRequest {
            source_cluster_id,
            acls: self.is_enabled.then(|| acls.collect()),
            quotas: quotas.collect(),
            users: self.users.keys().cloned().collect(),
            credentials: credentials.cloned().collect(),
            validate_only,
        };
        let imported =
            admin.request(None, request, |it| if it.error_code.is_ok() { Ok(it.notes) } else { Err(it.error_code) });
        match imported.await {
            Err(error) if error.kind() == ErrorKind::AccessDenied => {
                let message = format!("the destination refused ACLs, quotas and users: {}", reason(&error)).into();
                Ok(Vec::from_iter((*self != Self::default()).then_some(SecurityNote { kind: REFUSED, message })))
            }
            imported => imported,
        }
    }
}

/// `None` if the cluster lacks the feature.
fn optional<T>(result: kauri_client::Result<T>) -> kauri_client::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::Unsupported || error.code() == Some(ErrorCode::SecurityDisabled) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

impl fmt::Debug for Security {
    /// Leaves the credentials out.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("Security");
        out.field("acls", &self.acls).field("quotas", &self.quotas).field("users", &self.users.keys()).finish()
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MissingAcl(acl) => write!(f, "ACL missing here: {}", acl_text(acl)),
            Self::ExtraAcl(acl) => write!(f, "ACL only here: {}", acl_text(acl)),
            Self::Quota { target, key, source, at_destination } => {
                let at_destination = at_destination.map_or_else(|| "missing".to_owned(), |limit| limit.to_string());
                write!(f, "quota {key} of {} is {source} at the source, and {at_destination} here", target_text(target))
            }
            Self::MissingUser { name, can_be_copied: true } => write!(f, "user missing here: {name}"),
            Self::MissingUser { name, can_be_copied: false } => {
                write!(f, "user missing here, and the source reveals no password: run `kauri user add {name}`")
            }
            Self::OtherPassword(name) => write!(f, "user {name} has other credentials here"),
        }
    }
}

fn acl_text(Acl { principal, resource, name, pattern, operation, permission, host }: &Acl) -> String {
    format!("{permission:?} {principal} {operation:?} on {resource:?} {name} ({pattern:?}) from {host}")
}

fn entities(target: &QuotaTarget) -> impl Iterator<Item = QuotaEntity> {
    let parts = [("user", &target.user), ("client-id", &target.client), ("ip", &target.address)];
    parts.into_iter().filter_map(|(kind, name)| {
        let entity_name = if let QuotaName::Named(name) = name.as_ref()? { Some(name.clone()) } else { None };
        Some(QuotaEntity { entity_type: kind.into(), entity_name })
    })
}

fn target_text(target: &QuotaTarget) -> String {
    let part = |QuotaEntity { entity_type: kind, entity_name }| {
        entity_name.map_or_else(|| format!("the default {kind}"), |name| format!("{kind} {name}"))
    };
    entities(target).map(part).collect::<Vec<_>>().join(" with ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reachable_brokers_must_agree() {
        let lagging = Ok(Security { acls: [Acl::super_user("User:revoked")].into(), ..Security::default() });
        let (current, down) = (Ok(Security::default()), Security::agreed(Vec::new()));
        assert_eq!(Security::agreed(vec![current.clone(), current.clone(), down]), current);
        assert!(Security::agreed(vec![current, lagging]).unwrap_err().is_retriable());
    }

    #[test]
    fn everyone_who_gains_control_of_the_cluster_is_named() {
        let here = Security { acls: ["User:old", "User:dormant"].map(Acl::super_user).into(), ..Security::default() };
        let alter = Acl::allow("User:*", Operation::Alter, Resource::Cluster, "kafka-cluster");
        let backup = Security {
            acls: [Acl::super_user("User:old"), Acl::super_user("User:new\r"), alter].into(),
            users: [("dormant".into(), vec![StoredCredential::default()])].into(),
            ..Security::default()
        };
        let expected = ["super users: dormant, new\\r", "users who may change ACLs and users: *", "logins: dormant"];
        assert_eq!(backup.new_access(&here), expected.map(|it| format!("the backup adds {it}")));
    }
}
