//! Logging in and out. The form appears at whichever address was asked for, so no redirect is needed.

use axum::{Json, http::header::SET_COOKIE, response::IntoResponse};
use kauri_http::login;
use maud::html;
use serde::Deserialize;

use super::done;
use crate::{
    html::{Page, with_code},
    problem::Problem,
    visit::{Reply, Visit},
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Credentials {
    user: Option<String>,
    password: Option<String>,
    token: Option<String>,
}

pub(super) async fn log_in(visit: Visit, Json(credentials): Json<Credentials>) -> Reply {
    let login = match credentials {
        Credentials { token: Some(token), .. } => login::from_token(&token),
        Credentials { user: Some(user), password: Some(password), .. } => login::from_password(&user, &password),
        Credentials { .. } => return Err(Problem::bad("give a user and a password, or a token")),
    };
    let cookie = visit.console.sessions.log_in(login).await?;
    Ok(([(SET_COOKIE, cookie)], done("You are logged in.")?).into_response())
}

pub(super) async fn log_out(visit: Visit) -> Reply {
    visit.session.iter().for_each(|session| visit.console.sessions.end(session));
    done("You are logged out.")
}

pub(crate) fn login_page() -> Page {
    let body = html! {
        form #login .card.stack method="post" data-api="POST /api/session" data-then="" {
            h1 { "Log in" }
            p.muted { "Use your Kauri user. Its ACLs decide what you see and may do." }
            label { "User" input name="user" autocomplete="username" autocapitalize="none" autofocus; }
            label { "Password" input name="password" type="password" autocomplete="current-password"; }
            details {
                summary { "Use an OAuth token" }
                label { "Token" input name="token" type="password" autocomplete="off"; }
            }
            button.primary { "Log in" }
            output {}
            p.muted { (with_code("An administrator creates a user with `kauri user add NAME`.")) }
        }
    };
    Page::new("Log in", body)
}
