//! The ACLs, quotas and users of a cluster, and what one cluster lacks of another's.
//!
//! Invariant: a copy only adds. It never removes or replaces an entry, so it cannot undo what an operator did here.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use kauri_client::{
    Admin, ErrorKind,
    admin::{Acl, AclFilter, QuotaName, QuotaTarget, Quotas},
    sans_io::RawAdmin,
};
use kauri_protocol::{
    error::ErrorCode,
    messages::{ExportUsersRequest, ImportUsersRequest, export_users::StoredCredential},
    wire::Str,
};

use crate::error::reason;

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
    pub(crate) async fn read(admin: &Admin) -> kauri_client::Result<Self> {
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

    /// Adds what `at_destination`, the state of `admin`'s cluster, lacks. Returns the messages of its refusals.
    pub(crate) async fn add_to(&self, admin: &Admin, at_destination: &Self) -> kauri_client::Result<Vec<String>> {
        let (mut acls, mut credentials, mut results) = (Vec::new(), Vec::new(), Vec::new());
        for difference in self.differences(at_destination) {
            match &difference {
                Difference::MissingAcl(acl) => acls.push(acl.clone()),
                Difference::MissingUser { name, .. } => credentials.extend_from_slice(&self.users[name]),
                Difference::Quota { target, key, source, at_destination: None } => {
                    let result = admin.alter_quotas(target.clone(), [(key.as_str(), Some(*source))]).await;
                    results.push(("a quota", result.map(drop)));
                }
                Difference::ExtraAcl(_) | Difference::Quota { .. } | Difference::OtherPassword(_) => {}
            }
        }
        if !acls.is_empty() {
            results.push(("an ACL", admin.create_acls(acls).await.map(drop)));
        }
        if !credentials.is_empty() {
            let imported = admin.request(None, ImportUsersRequest { credentials }, |response| {
                if response.error_code.is_ok() { Ok(()) } else { Err(response.error_code) }
            });
            results.push(("a user", imported.await));
        }
        let mut refusals = Vec::new();
        for (what, result) in results {
            match result {
                Ok(()) => {}
                Err(error) if error.is_retriable() => return Err(error),
                Err(error) => refusals.push(format!("the destination refused {what}: {}", reason(&error))),
            }
        }
        refusals.dedup();
        Ok(refusals)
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

fn target_text(target: &QuotaTarget) -> String {
    let part = |(kind, name): (&str, &Option<QuotaName>)| match name.as_ref()? {
        QuotaName::Default => Some(format!("the default {kind}")),
        QuotaName::Named(name) => Some(format!("{kind} {name}")),
    };
    [("user", &target.user), ("client", &target.client)].into_iter().filter_map(part).collect::<Vec<_>>().join(" with ")
}
