//! Adds and removes users and sets their passwords, as `kauri user` does. Names are in the body, because a browser
//! cannot put `..` into a path.
//!
//! Invariant: no response has a password, and nobody removes their own user.

use axum::{Json, http::StatusCode, response::IntoResponse};
use kauri_client::{
    Admin, ErrorCode, Secret,
    admin::{AclFilter, Changed, Permission, ScramCredential},
};
use kauri_protocol::sasl::scram::{Hash, ITERATIONS};
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::json;

use super::{
    CHANGE_TIMEOUT,
    access::{USER_PREFIX, changed},
    check_confirmed,
};
use crate::{
    format::count,
    problem::Problem,
    visit::{Reply, Visit},
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Password {
    name: String,
    password: String,
    /// The forms hide the password, so they ask for it twice.
    repeated: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Removal {
    name: String,
    confirm: Option<String>,
}

pub(super) async fn add(visit: Visit, Json(user): Json<Password>) -> Reply {
    let name = &user.name;
    if name.starts_with(USER_PREFIX) {
        return Err(Problem::bad(format!("write the name without {USER_PREFIX}")));
    }
    if name.trim() != name || name.contains(char::is_control) {
        return Err(Problem::bad("write the name without control characters, and without spaces at its ends"));
    }
    if visit.admin()?.describe_users().await?.contains_key(name.as_str()) {
        return Err(Problem::new(StatusCode::CONFLICT, format!("the user {name} exists; set a new password instead")));
    }
    let result = store(&visit, &user).await?;
    Ok((StatusCode::CREATED, changed(&format!("The user {name} was added."), result)?).into_response())
}

pub(super) async fn set_password(visit: Visit, Json(user): Json<Password>) -> Reply {
    hashes(&visit.admin()?, &user.name).await?;
    changed(&format!("The user {} has a new password.", user.name), store(&visit, &user).await?)
}

pub(super) async fn remove(visit: Visit, Json(Removal { name, confirm }): Json<Removal>) -> Reply {
    let admin = visit.admin()?.timeout(CHANGE_TIMEOUT);
    check_confirmed(confirm.as_deref(), &name)?;
    // This also refuses `*`, whose rules are those of all users.
    let hashes = hashes(&admin, &name).await?;
    if visit.session()?.user.as_ref() == Some(&name) {
        return Err(Problem::new(StatusCode::CONFLICT, "you would lock yourself out; log in as another user first"));
    }
    // The rules go first. After a failure the user is still listed, and no later user of this name inherits them.
    let principal = Some(format!("{USER_PREFIX}{name}").into());
    let filter = AclFilter { principal, permission: Some(Permission::Allow), ..AclFilter::default() };
    let rules = count(admin.delete_acls([filter]).await?.0.len(), "ACL");
    let result = match admin.delete_user(&name, &hashes).await {
        // An earlier attempt succeeded, but its response was lost.
        Err(error) if error.code() == Some(ErrorCode::ResourceNotFound) => Changed::default(),
        result => result.map_err(Problem::from).map_err(|it| {
            Problem::new(it.status, format!("{name} has lost {rules}, but may still log in: {}", it.message))
        })?,
    };
    changed(&format!("The user {name} was removed, with {rules}."), result)
}

/// The mechanisms of a user that must exist.
async fn hashes(admin: &Admin, name: &str) -> Result<Vec<Hash>, Problem> {
    let absent = || Problem::new(StatusCode::NOT_FOUND, format!("there is no user {name} with a stored password"));
    Ok(admin.describe_users().await?.remove(name).ok_or_else(absent)?.into_keys().collect())
}

async fn store(visit: &Visit, Password { name, password, repeated }: &Password) -> Result<Changed, Problem> {
    if password.is_empty() || repeated.as_ref().is_some_and(|repeated| repeated != password) {
        return Err(Problem::bad("the password is empty or differs from its repetition; type it again"));
    }
    let (password, mut credentials) = (Secret::new(password.as_str()), Vec::new());
    for hash in Hash::ALL {
        let salt = visit.console.sessions.salt()?;
        credentials.push(ScramCredential::new(hash, &password, salt.as_bytes(), *ITERATIONS.start()));
    }
    Ok(visit.admin()?.timeout(CHANGE_TIMEOUT).set_user(name, &credentials).await?)
}

pub(super) fn forms() -> Markup {
    let form = |id: &str, title: &str, method: &str, question: Option<&str>, button: &str| {
        html! {
            details.card.action id=(id) {
                summary { (title) }
                form.fields method="post" data-api={ (method) " /api/access/users" } data-then="" data-confirm=[question] {
                    label.wide { "User" input name="name" required autocomplete="off" autocapitalize="none"; }
                    label.wide { "New password" input name="password" type="password" required autocomplete="new-password"; }
                    label.wide { "Repeat it" input name="repeated" type="password" required autocomplete="new-password"; }
                    button.primary { (button) }
                    output {}
                }
            }
        }
    };
    let question = "Clients with the old password can no longer log in. Replace it?";
    html! {
        (form("add-user", "Add a user", "POST", None, "Add the user"))
        (form("set-password", "Set a new password", "PATCH", Some(question), "Set the password"))
    }
}

pub(super) fn removal_form(name: &str) -> Markup {
    html! {
        form.inline method="post" data-api="DELETE /api/access/users" data-then="" data-body=(json!({ "name": name, "confirm": name }))
            data-confirm={ "Remove the user " (name) ", with all its ACLs that allow something? Its connections will close." } {
            button aria-label={ "Remove " (name) } { "Remove" }
            output {}
        }
    }
}
