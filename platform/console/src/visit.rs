//! One request as a handler sees it: who asks, at which address, and whether for a page or for JSON.
//!
//! Invariant: a handler reaches the cluster only through [`Visit::session`], which fails without a login.

use std::{ops::Range, sync::Arc};

use axum::{
    Json,
    extract::{FromRequestParts, Query},
    http::{StatusCode, Uri, request::Parts},
    response::{IntoResponse, Response},
};
use kauri_client::{Admin, Error, admin::Operation, sans_io::RawAdmin};
use kauri_protocol::messages::DescribeClusterRequest;
use maud::{Markup, html};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    format::{encoded, number, sentence},
    html::Page,
    problem::Problem,
    server::Console,
    sessions::Session,
};

const PER_PAGE: usize = 50;
const PER_PAGE_MAX: usize = 1000;

pub(crate) type Reply = Result<Response, Problem>;

#[derive(Clone)]
pub(crate) struct Visit {
    pub(crate) console: Arc<Console>,
    pub(crate) session: Option<Arc<Session>>,
    pub(crate) path: String,
    /// Still encoded. Those without a value are left out, because forms send their empty fields.
    parameters: Vec<String>,
}

pub(crate) fn is_api(path: &str) -> bool {
    path.starts_with("/api/")
}

impl Visit {
    pub(crate) fn new(console: Arc<Console>, uri: &Uri) -> Self {
        let has_value = |parameter: &&str| parameter.split_once('=').is_some_and(|(_, value)| !value.is_empty());
        let parameters = uri.query().unwrap_or_default().split('&').filter(has_value).map(str::to_owned).collect();
        Self { console, session: None, path: uri.path().to_owned(), parameters }
    }

    pub(crate) fn is_api(&self) -> bool {
        is_api(&self.path)
    }

    pub(crate) fn session(&self) -> Result<&Arc<Session>, Problem> {
        self.session.as_ref().ok_or_else(|| Problem::unauthorized("log in, or send an Authorization header"))
    }

    pub(crate) fn admin(&self) -> Result<Admin, Problem> {
        Ok(self.session()?.client()?.admin().fail_fast())
    }

    /// Asks the cluster whether the user has this right on it (KIP-430).
    pub(crate) async fn may(&self, operation: Operation) -> Result<bool, Problem> {
        if self.console.setup.security.is_none() {
            return Ok(true);
        }
        let request = DescribeClusterRequest { include_cluster_authorized_operations: true, ..Default::default() };
        let admin = self.admin()?;
        let allowed = admin.request(None, request, |it| {
            if it.error_code.is_ok() { Ok(it.cluster_authorized_operations) } else { Err(it.error_code) }
        });
        Ok(allowed.await? & (1 << operation as u8) != 0)
    }

    pub(crate) async fn require(&self, operation: Operation) -> Result<(), Problem> {
        let refusal = format!("this needs an ACL that allows you {} on the cluster", operation.name());
        if self.may(operation).await? { Ok(()) } else { Err(Problem::new(StatusCode::FORBIDDEN, refusal)) }
    }

    /// The administrator's name, if security is on and the user is somebody else.
    pub(crate) fn other_administrator(&self) -> Option<&'static str> {
        let user = self.session.as_ref().and_then(|session| session.user.as_deref());
        self.console.setup.security.as_ref().map(|it| it.administrator).filter(|name| user != Some(name))
    }

    pub(crate) fn query<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        let uri = format!("/?{}", self.parameters.join("&")).parse().map_err(|_| Problem::bad("malformed query"))?;
        Query::try_from_uri(&uri).map(|Query(query)| query).map_err(|rejection| Problem::bad(rejection.body_text()))
    }

    /// This address with other parameters. An empty value removes one.
    pub(crate) fn link(&self, changes: &[(&str, &str)]) -> String {
        let is_kept = |it: &&String| changes.iter().all(|(name, _)| it.split('=').next() != Some(name));
        let added = changes.iter().filter(|(_, value)| !value.is_empty());
        let added = added.map(|(name, value)| format!("{name}={}", encoded(value)));
        let all: Vec<String> = self.parameters.iter().filter(is_kept).cloned().chain(added).collect();
        if all.is_empty() { self.path.clone() } else { format!("{}?{}", self.path, all.join("&")) }
    }

    /// Responds with a view, as JSON or as the page that `page` makes of it.
    pub(crate) fn show<V: Serialize>(&self, view: &V, page: impl FnOnce(&V, &Self) -> Page) -> Reply {
        Ok(if self.is_api() { Json(view).into_response() } else { page(view, self).render(self).into_response() })
    }
}

impl FromRequestParts<()> for Visit {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, (): &()) -> Result<Self, Problem> {
        Ok(parts.extensions.remove().expect("the guard adds a Visit to every request"))
    }
}

/// The parameters of a list.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ListQuery {
    /// Counted from 1.
    page: usize,
    per_page: Option<usize>,
    /// A part of the name.
    pub(crate) filter: String,
}

/// One page of a list.
#[derive(Debug, Serialize)]
pub(crate) struct Paged<T> {
    pub(crate) total: usize,
    page: usize,
    per_page: usize,
    pub(crate) items: Vec<T>,
}

impl ListQuery {
    /// The positions of the page's items in the whole list.
    pub(crate) fn positions(&self) -> Range<i32> {
        let position = |page: usize| i32::try_from(page.saturating_mul(self.per_page())).unwrap_or(i32::MAX);
        position(self.page.saturating_sub(1))..position(self.page.max(1))
    }

    pub(crate) fn matches(&self, name: &str) -> bool {
        self.filter.is_empty() || name.to_lowercase().contains(&self.filter.to_lowercase())
    }

    pub(crate) fn page_of<T>(&self, all: Vec<T>) -> Paged<T> {
        let (total, skipped) = (all.len(), self.positions().start.unsigned_abs() as usize);
        self.paged(total, all.into_iter().skip(skipped).take(self.per_page()).collect())
    }

    /// A page of items that were selected by [`Self::positions`].
    pub(crate) fn paged<T>(&self, total: usize, items: Vec<T>) -> Paged<T> {
        Paged { total, page: self.page.max(1), per_page: self.per_page(), items }
    }

    fn per_page(&self) -> usize {
        self.per_page.unwrap_or(PER_PAGE).clamp(1, PER_PAGE_MAX)
    }
}

impl<T> Paged<T> {
    /// Converts the items. Page first, so that only those of one page are copied.
    pub(crate) fn map<U>(self, convert: impl FnMut(T) -> U) -> Paged<U> {
        let Self { total, page, per_page, items } = self;
        Paged { total, page, per_page, items: items.into_iter().map(convert).collect() }
    }

    /// Links to the neighbouring pages, if there are any.
    pub(crate) fn pager(&self, visit: &Visit) -> Markup {
        let (page, pages) = (self.page, self.total.div_ceil(self.per_page).max(1));
        let link = |page: usize| visit.link(&[("page", &page.to_string())]);
        html! {
            @if pages > 1 || page > 1 {
                nav.pager aria-label="Pages" {
                    span.muted { "Page " (page) " of " (pages) " · " (number(self.total)) " in all" }
                    @if page > 1 { a.button href=(link((page - 1).min(pages))) rel="prev" { "Previous" } }
                    @if page < pages { a.button href=(link(page + 1)) rel="next" { "Next" } }
                }
            }
        }
    }
}

/// The address of the page of a list that has the item at this position.
pub(crate) fn page_with(path: &str, position: usize) -> String {
    if position < PER_PAGE { path.to_owned() } else { format!("{path}?page={}", position / PER_PAGE + 1) }
}

/// Sentences that say what a view lacks, and why.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Missing(Vec<String>);

impl Missing {
    pub(crate) fn add(&mut self, text: String) {
        self.0.push(text);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The value of a part that the view can do without. `what` is plural.
    pub(crate) fn optional<T>(&mut self, what: &str, result: Result<T, Error>) -> Option<T> {
        result.map_err(|error| self.add(format!("{what} are missing: {error}"))).ok()
    }

    pub(crate) fn text(&self) -> String {
        self.0.join(". ")
    }

    pub(crate) fn html(&self) -> Markup {
        html! { div.notes { @for text in &self.0 { p.note { (sentence(text)) } } } }
    }
}
