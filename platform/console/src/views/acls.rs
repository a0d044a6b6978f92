//! Adds and removes ACLs, one at a time.
//!
//! Invariant: a removal names all seven fields of an ACL and is never a filter, so it matches at most one. A change
//! that may take away the user's own right to change ACLs needs `force`.

use axum::{Json, http::StatusCode, response::IntoResponse};
use kauri_client::admin::{Acl, AclFilter, Operation, Pattern, Permission, Resource};
use kauri_protocol::acl::{CLUSTER_NAME, WILDCARD};
use maud::{Markup, html};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    CHANGE_TIMEOUT,
    access::{USER_PREFIX, changed},
    check_confirmed,
};
use crate::{
    format::list,
    html::{Tone, badge},
    problem::Problem,
    visit::{Reply, Visit},
};

/// The types of resources that Kauri checks.
const RESOURCES: [Resource; 4] = [Resource::Topic, Resource::Group, Resource::TransactionalId, Resource::Cluster];

/// An ACL as the API shows and takes it.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Rule {
    principal: String,
    permission: String,
    operation: String,
    resource: String,
    pattern: String,
    name: String,
    host: String,
}

impl Rule {
    pub(super) fn of(acl: Acl) -> Self {
        Self {
            principal: acl.principal.into(),
            permission: acl.permission.name().into(),
            operation: acl.operation.name().into(),
            resource: acl.resource.name().into(),
            pattern: acl.pattern.name().into(),
            name: acl.name.into(),
            host: acl.host.into(),
        }
    }

    fn parse(self) -> Result<Acl, Problem> {
        fn one_of<T: Copy>(field: &str, text: &str, all: &[T], name: fn(T) -> &'static str) -> Result<T, Problem> {
            let unknown = || Problem::bad(format!("{field} must be one of {}", list(all.iter().copied().map(name))));
            all.iter().copied().find(|it| name(*it) == text).ok_or_else(unknown)
        }
        Ok(Acl {
            principal: self.principal.into(),
            permission: one_of("permission", &self.permission, Permission::ALL, Permission::name)?,
            operation: one_of("operation", &self.operation, Operation::ALL, Operation::name)?,
            resource: one_of("resource", &self.resource, Resource::ALL, Resource::name)?,
            pattern: one_of("pattern", &self.pattern, Pattern::ALL, Pattern::name)?,
            name: self.name.into(),
            host: self.host.into(),
        })
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Change {
    acl: Rule,
    confirm: Option<String>,
    #[serde(default)]
    force: bool,
}

pub(super) async fn add(visit: Visit, Json(change): Json<Change>) -> Reply {
    let (admin, acl) = (visit.admin()?.timeout(CHANGE_TIMEOUT), change.acl.parse()?);
    if let Some(mistake) = acl.mistake() {
        return Err(Problem::bad(mistake));
    }
    // With allow_without_acl, the first rule of a resource closes it to everybody else.
    let filter =
        AclFilter { resource: Some(Resource::Cluster), name: Some(CLUSTER_NAME.into()), ..AclFilter::default() };
    let is_first =
        acl.resource == Resource::Cluster && acl.name == CLUSTER_NAME && admin.describe_acls(filter).await?.is_empty();
    if !change.force && (is_first || acl.permission == Permission::Deny && governs_own_access(&visit, &acl)?) {
        warn_of_lockout(&visit).await?;
    }
    Ok((StatusCode::CREATED, changed("The ACL was added.", admin.create_acls([acl]).await?)?).into_response())
}

pub(super) async fn remove(visit: Visit, Json(change): Json<Change>) -> Reply {
    let (admin, acl) = (visit.admin()?.timeout(CHANGE_TIMEOUT), change.acl.parse()?);
    check_confirmed(change.confirm.as_deref(), &acl.principal)?;
    if !change.force && acl.permission == Permission::Allow && governs_own_access(&visit, &acl)? {
        warn_of_lockout(&visit).await?;
    }
    let (removed, result) = admin.delete_acls([AclFilter::from(acl)]).await?;
    if removed.is_empty() {
        return Err(Problem::new(StatusCode::NOT_FOUND, "there is no such ACL; it may have been removed already"));
    }
    changed("The ACL was removed.", result)
}

fn applies(operation: Operation, resource: Resource) -> bool {
    operation == Operation::All || resource.operations().contains(&operation)
}

/// Whether the rule may decide if this user sees and changes ACLs. The user of a token is not known, and can be anybody.
fn governs_own_access(visit: &Visit, acl: &Acl) -> Result<bool, Problem> {
    let named = acl.principal.strip_prefix(USER_PREFIX).unwrap_or_default();
    Ok(acl.resource == Resource::Cluster
        && matches!(acl.operation, Operation::All | Operation::Alter | Operation::Describe)
        && visit.session()?.user.as_deref().is_none_or(|user| [user, WILDCARD].contains(&named)))
}

/// Fails with 428, unless the user is the administrator, to whom no ACL applies.
async fn warn_of_lockout(visit: &Visit) -> Result<(), Problem> {
    visit.require(Operation::Alter).await?;
    let Some(administrator) = visit.other_administrator() else { return Ok(()) };
    let warning = format!("this may take away your own right to see or change ACLs; {administrator} can give it back");
    Err(Problem::new(StatusCode::PRECONDITION_REQUIRED, warning))
}

pub(super) fn form() -> Markup {
    let select = |label: &str, options: &[&str]| {
        html! { label { (label) select name=(label.to_lowercase()) data-in="acl" { @for it in options { option { (it) } } } } }
    };
    let operations = Operation::ALL.iter().filter(|it| RESOURCES.iter().any(|resource| applies(**it, *resource)));
    let mut operations = Vec::from_iter(operations.map(|it| it.name()));
    // All must not be the default.
    operations.rotate_left(1);
    html! {
        details #add-acl .card.action {
            summary { "Add an ACL" }
            form.fields method="post" data-api="POST /api/access/acls" data-then="" {
                label.wide { "Principal" input name="principal" data-in="acl" value=(USER_PREFIX) required autocomplete="off"; }
                (select("Permission", &[Permission::Allow, Permission::Deny].map(Permission::name)))
                (select("Operation", &operations))
                (select("Resource", &RESOURCES.map(Resource::name)))
                (select("Pattern", &[Pattern::Literal, Pattern::Prefixed].map(Pattern::name)))
                label.wide { "Name" input name="name" data-in="acl" required autocomplete="off"; }
                label { "From host" input name="host" data-in="acl" value=(WILDCARD) size="12" required autocomplete="off"; }
                p.muted.wide {
                    "A producer needs Write on its topic, and a consumer Read on its topic and its group. "
                    code { (WILDCARD) } " stands for all, and the cluster's name is " code { (CLUSTER_NAME) } "."
                }
                button.primary { "Add the ACL" }
                output {}
            }
        }
    }
}

pub(super) fn row(rule: &Rule, may_change: bool) -> Markup {
    let Rule { principal, permission, operation, resource, pattern, name, host } = rule;
    let text = format!("{principal} {permission} {operation} on {resource} {name} ({pattern}) from {host}");
    html! {
        tr {
            th.wrap scope="row" { bdi { (principal) } }
            td { (badge(if permission == "Allow" { Tone::Good } else { Tone::Bad }, permission)) }
            td { (operation) }
            td { (resource) }
            td.wrap { code { (name) } @if pattern == "Prefixed" { " " (badge(Tone::Plain, "prefix")) } }
            td { code { (host) } }
            td.n { @if may_change {
                form.inline method="post" data-api="DELETE /api/access/acls" data-then=""
                    data-body=(json!({ "acl": rule, "confirm": principal })) data-confirm={ "Remove this ACL?\n" (text) } {
                    button { "Remove" }
                    output {}
                }
            } }
        }
    }
}
