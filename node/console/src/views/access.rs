//! Users and ACLs, to read.

use kauri_client::{Mechanism, admin::AclFilter};
use maud::{Markup, html};
use serde::Serialize;

use crate::{
    format::list,
    html::{Page, Tone, badge, empty, search, table, with_code},
    visit::{ListQuery, Paged, Reply, Visit},
};

#[derive(Serialize)]
struct Access {
    secure: bool,
    users: Paged<User>,
    acls: Paged<Acl>,
}

#[derive(Serialize)]
struct User {
    name: String,
    mechanisms: Vec<&'static str>,
}

#[derive(Serialize)]
struct Acl {
    principal: String,
    permission: &'static str,
    operation: &'static str,
    resource: &'static str,
    pattern: &'static str,
    name: String,
    host: String,
}

pub(super) async fn show(visit: Visit) -> Reply {
    let (admin, query, secure) = (visit.admin()?, visit.query::<ListQuery>()?, visit.console.setup.security.is_some());
    let (users, acls) = match secure {
        true => tokio::try_join!(admin.describe_users(), admin.describe_acls(AclFilter::default()))?,
        false => Default::default(),
    };
    let users = query.page_of(users.into_iter().filter(|(name, _)| query.matches(name)).collect());
    let users = users.map(|(name, hashes)| User {
        name: name.into(),
        mechanisms: hashes.into_keys().map(|hash| Mechanism::Scram(hash).name()).collect(),
    });
    let acls = acls.into_iter().filter(|it| query.matches(&it.principal) || query.matches(&it.name));
    let acls = query.page_of(acls.collect()).map(|it| Acl {
        principal: it.principal.into(),
        permission: it.permission.name(),
        operation: it.operation.name(),
        resource: it.resource.name(),
        pattern: it.pattern.name(),
        name: it.name.into(),
        host: it.host.into(),
    });
    let view = Access { secure, users, acls };
    visit.show(&view, |view, visit| page(view, visit, &query.filter))
}

fn page(view: &Access, visit: &Visit, filter: &str) -> Page {
    let advice = |text| html! { p { (with_code(text)) } };
    let body = html! {
        header.title { h1 { "Users and ACLs" } @if view.secure { (search("User or resource", filter, &html! {})) } }
        @if view.secure {
            h2 { "Users with a password" }
            @if view.users.total == 0 { (empty("No users", &advice("Add one with `kauri user add NAME`."))) } @else {
                (table("Users", &["User", "Mechanisms"], &html! { @for user in &view.users.items {
                    tr { th.wrap scope="row" { bdi { (user.name) } } td { (list(&user.mechanisms)) } }
                } }))
            }
            h2 { "ACLs" }
            @if view.acls.total == 0 {
                (empty("No ACLs", &advice("Add one with `kauri acl allow NAME --produce TOPIC`.")))
            } @else {
                (table("ACLs", &["Principal", "Permission", "Operation", "Resource", "Name", "From host"], &html! {
                    @for acl in &view.acls.items { (row(acl)) }
                }))
            }
            // Both lists turn their pages together.
            @if view.users.total > view.acls.total { (view.users.pager(visit)) } @else { (view.acls.pager(visit)) }
        } @else {
            (empty("Security is off", &advice(
                "Anyone who reaches the cluster may do everything. Set `cluster_key` to require TLS and logins, or try it with `kauri dev --secure`."
            )))
        }
    };
    Page::new("Users and ACLs", body)
}

fn row(acl: &Acl) -> Markup {
    html! {
        tr {
            th.wrap scope="row" { bdi { (acl.principal) } }
            td { (badge(if acl.permission == "Allow" { Tone::Good } else { Tone::Bad }, acl.permission)) }
            td { (acl.operation) }
            td { (acl.resource) }
            td.wrap { code { (acl.name) } @if acl.pattern == "Prefixed" { " " (badge(Tone::Plain, "prefix")) } }
            td { code { (acl.host) } }
        }
    }
}
