//! The view of users and ACLs. It has the forms of [`users`] and [`acls`] only for a user who may change them.

use kauri_client::{
    Mechanism,
    admin::{AclFilter, Changed, Operation},
};
use maud::html;
use serde::Serialize;

use super::{
    acls::{self, Rule},
    done, users,
};
use crate::{
    format::{list, sentence},
    html::{Page, empty, search, table, with_code},
    visit::{ListQuery, Paged, Reply, Visit},
};

pub(super) const USER_PREFIX: &str = "User:";

#[derive(Serialize)]
struct Access {
    secure: bool,
    may_change: bool,
    users: Paged<User>,
    acls: Paged<Rule>,
}

#[derive(Serialize)]
struct User {
    name: String,
    mechanisms: Vec<&'static str>,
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
    let acls = query.page_of(acls.collect()).map(Rule::of);
    let view = Access { secure, may_change: secure && visit.may(Operation::Alter).await?, users, acls };
    visit.show(&view, |view, visit| page(view, visit, &query.filter))
}

/// The response of a change, with the cluster's note about nodes that do not enforce it yet.
pub(super) fn changed(message: &str, result: Changed) -> Reply {
    done(&result.note.map_or_else(|| message.to_owned(), |note| format!("{message} {}", sentence(&note))))
}

fn page(view: &Access, visit: &Visit, filter: &str) -> Page {
    let advice = |text| html! { p { (with_code(text)) } };
    let none = |what| if filter.is_empty() { format!("No {what}") } else { format!("No {what} match the filter") };
    let body = html! {
        header.title { h1 { "Users and ACLs" } @if view.secure { (search("User or resource", filter, &html! {})) } }
        @if view.secure {
            @if !view.may_change { p.note { "You can only read this page. Changes need Alter on the cluster." } }
            h2 { "Users with a password" }
            @if view.may_change { (users::forms()) }
            @if view.users.total == 0 { (empty(&none("users"), &advice("Add one with `kauri user add NAME`."))) } @else {
                (table("Users", &["User", "Mechanisms", ""], &html! { @for user in &view.users.items {
                    tr {
                        th.wrap scope="row" { bdi { (user.name) } }
                        td { (list(&user.mechanisms)) }
                        td.n { @if view.may_change { (users::removal_form(&user.name)) } }
                    }
                } }))
            }
            h2 { "ACLs" }
            @if view.may_change { (acls::form()) }
            @if view.acls.total == 0 {
                (empty(&none("ACLs"), &advice("Add one with `kauri acl allow NAME --produce TOPIC`.")))
            } @else {
                (table("ACLs", &["Principal", "Permission", "Operation", "Resource", "Name", "From host", ""], &html! {
                    @for acl in &view.acls.items { (acls::row(acl, view.may_change)) }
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
