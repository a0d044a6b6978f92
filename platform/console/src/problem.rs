//! Why a request failed, as a status and one sentence. It is shown as a page or as JSON.

use axum::{
    Json,
    http::StatusCode,
    response::{IntoResponse, Response},
};
use kauri_client::{Error, ErrorKind};
use maud::html;
use serde_json::json;

use crate::{
    format::sentence,
    html::{Page, empty},
    views::login_page,
    visit::Visit,
};

#[derive(Clone, Debug)]
pub(crate) struct Problem {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
}

impl Problem {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }

    pub(crate) fn bad(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(crate) fn unauthorized(message: &str) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, message)
    }

    pub(crate) fn show(&self, visit: &Visit) -> Response {
        if visit.is_api() {
            return (self.status, Json(json!({ "error": self.message }))).into_response();
        }
        let title = match self.status {
            StatusCode::UNAUTHORIZED => return (self.status, login_page().render(visit)).into_response(),
            StatusCode::FORBIDDEN => "Not allowed",
            StatusCode::NOT_FOUND => "Not found",
            StatusCode::SERVICE_UNAVAILABLE => "The cluster does not respond",
            _ => "This request cannot be served",
        };
        let advice = html! { p { (sentence(&self.message)) } p { a href="/" { "See the state of the cluster" } } };
        let mut page = Page::new(title, html! { h1 { (title) } (empty("", &advice)) });
        if self.status.is_server_error() {
            page = page.live(0);
        }
        (self.status, page.render(visit)).into_response()
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        let status = match error.kind() {
            // Without an error code, it was not an ACL that refused.
            ErrorKind::AccessDenied if error.code().is_none() => StatusCode::UNAUTHORIZED,
            ErrorKind::AccessDenied => StatusCode::FORBIDDEN,
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            ErrorKind::AlreadyExists | ErrorKind::Conflict => StatusCode::CONFLICT,
            ErrorKind::Unavailable | ErrorKind::BufferFull | ErrorKind::Closed => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::BAD_REQUEST,
        };
        Self::new(status, error.to_string())
    }
}

/// The registry's 401 must not end the session.
impl From<kauri_schema::Error> for Problem {
    fn from(error: kauri_schema::Error) -> Self {
        Self::new(
            if error.status() == Some(404) { StatusCode::NOT_FOUND } else { StatusCode::BAD_GATEWAY },
            error.to_string(),
        )
    }
}

/// Passes the problem to the guard, which knows in which form to show it.
impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = self.status.into_response();
        response.extensions_mut().insert(self);
        response
    }
}
