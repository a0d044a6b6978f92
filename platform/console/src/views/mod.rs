//! The addresses of the console, with one module for each view and its actions.
//!
//! A view is one serialisable value. Its address shows it as a page, and the same address below `/api` as JSON.
//! Invariant: GET changes nothing. Actions exist only below `/api`, and the pages' forms call them there.

mod access;
mod acls;
mod candidates;
mod cluster;
mod connectors;
mod decoding;
mod dev;
mod groups;
mod login;
mod payload;
mod produce;
mod raft;
mod reading;
mod records;
mod reset;
mod schemas;
mod settings;
mod topic;
mod topics;
mod transactions;
mod users;

use std::{collections::BTreeMap, ops::Range, time::Duration};

use axum::{
    Json, Router,
    extract::DefaultBodyLimit,
    http::{StatusCode, header::CONTENT_TYPE},
    response::IntoResponse,
    routing::{MethodRouter, delete, get, patch, post},
};
use kauri_client::{
    Admin, Error, Str,
    admin::{ClusterDescription, OffsetAt},
    sans_io::RawAdmin,
};
use kauri_protocol::messages::DescribeReplicasResponse;
use serde::Deserialize;
use serde_json::json;

pub(crate) use self::{dev::switches, groups::LagHistory, login::login_page};
use crate::{
    inspect::{NODE_TIMEOUT, query_nodes},
    problem::Problem,
    visit::Reply,
};

/// How long an action waits for the cluster.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
/// ListOffsets wakes a partition's Raft group for a round of heartbeats, which costs as much as reading this many items.
const ITEMS_PER_OFFSET: usize = 15;
/// Enough for a record of the default maximum size in base64.
const BODY_BYTES_MAX: usize = 2 << 20;
const LOGIN_BYTES_MAX: usize = 32 << 10;

const ASSETS: [(&str, &str, &str); 3] = [
    ("/assets/console.css", "text/css; charset=utf-8", include_str!("../../assets/console.css")),
    ("/assets/console.js", "text/javascript; charset=utf-8", include_str!("../../assets/console.js")),
    ("/assets/icon.svg", "image/svg+xml", include_str!("../../assets/icon.svg")),
];

/// All views but that of the cluster, whose page has another path than its JSON.
fn views() -> Vec<(&'static str, MethodRouter)> {
    vec![
        ("/topics", get(topics::show)),
        ("/topics/{topic}", get(topic::show)),
        ("/topics/{topic}/records", get(records::show)),
        ("/topics/{topic}/consumers", get(groups::show_consumers)),
        ("/topics/{topic}/settings", get(settings::show)),
        ("/groups", get(groups::show_all)),
        ("/groups/{group}", get(groups::show)),
        ("/groups/{group}/reset", get(reset::show)),
        ("/transactions", get(transactions::show)),
        ("/connectors", get(connectors::show_all)),
        ("/connectors/{workers}/{connector}", get(connectors::show)),
        ("/schemas", get(schemas::show_all)),
        ("/schemas/{subject}", get(schemas::show)),
        ("/raft", get(raft::show)),
        ("/access", get(access::show)),
    ]
}

/// The path of every view, as a page and as JSON. Words in braces, such as `{topic}`, stand for names.
pub fn view_paths() -> Vec<String> {
    let paths = views().into_iter().flat_map(|(path, _)| [path.to_owned(), format!("/api{path}")]);
    paths.chain(["/", "/api/cluster"].map(str::to_owned)).collect()
}

/// Whether a request reads what clients can make large. The other views stay available while such requests wait.
pub(crate) fn is_large(path: &str, is_change: bool) -> bool {
    let segments: Vec<&str> = path.strip_prefix("/api").unwrap_or(path).splitn(4, '/').collect();
    match segments[..] {
        ["", "groups" | "transactions" | "access" | "schemas" | "connectors", ..] => true,
        ["", "topics", _, "records" | "consumers"] => !is_change,
        _ => false,
    }
}

pub(crate) fn router() -> Router {
    let views = views().into_iter().fold(Router::new(), |router, (path, show)| router.route(path, show));
    let api = views
        .clone()
        .route("/cluster", get(cluster::show))
        .route("/topics", post(topics::create))
        .route("/topics/{topic}", delete(settings::delete))
        .route("/topics/{topic}/partitions", post(settings::add_partitions))
        .route("/topics/{topic}/records", post(produce::produce))
        .route("/topics/{topic}/settings", patch(settings::configure))
        .route("/groups/{group}/reset", post(reset::apply))
        .route("/groups/{group}", delete(groups::delete))
        .route("/connectors/{workers}/{connector}", post(connectors::change))
        .route("/connect/session", post(connectors::log_in))
        .route("/access/users", post(users::add).patch(users::set_password).delete(users::remove))
        .route("/access/acls", post(acls::add).delete(acls::remove))
        .route("/nodes/{node}", post(dev::switch))
        .route("/faults", post(dev::inject_fault).get(dev::list_faults).delete(dev::clear_faults))
        .route("/faults/{id}", get(dev::show_fault))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .route("/session", post(login::log_in).delete(login::log_out).layer(DefaultBodyLimit::max(LOGIN_BYTES_MAX)));
    let mut router = views.route("/", get(cluster::show)).nest("/api", api);
    for (path, kind, text) in ASSETS {
        router = router.route(path, get(move || async move { ([(CONTENT_TYPE, kind)], text) }));
    }
    router.fallback(|| async { Problem::new(StatusCode::NOT_FOUND, "there is nothing at this address") })
}

/// The response of an action, with a sentence that says what has happened.
fn done(message: &str) -> Reply {
    Ok(Json(json!({ "message": message })).into_response())
}

/// The body of an action that cannot be undone.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Confirmation {
    confirm: Option<String>,
}

fn check_confirmed(confirm: Option<&str>, name: &str) -> Result<(), Problem> {
    match confirm == Some(name) {
        true => Ok(()),
        false => Err(Problem::bad(format!(
            "nothing was changed, because this cannot be undone: confirm with the name {name}"
        ))),
    }
}

/// The reports of the nodes that respond. See [`RawAdmin::describe_replicas_in`].
async fn reports(
    admin: &Admin,
    cluster: &ClusterDescription,
    topic: Option<String>,
    positions: Range<i32>,
) -> Result<BTreeMap<i32, DescribeReplicasResponse>, Error> {
    let request = |admin: Admin, node| {
        let (topic, positions) = (topic.clone(), positions.clone());
        async move { admin.describe_replicas_in(node, topic.as_deref(), positions).await }
    };
    query_nodes(admin.clone().timeout(NODE_TIMEOUT), cluster, request).await
}

/// One offset of each partition. The result lacks those that have none, or whose leader does not respond in time.
async fn offsets(admin: &Admin, partitions: &[(Str, i32)], at: OffsetAt) -> Result<BTreeMap<(Str, i32), i64>, Error> {
    let wanted: Vec<_> = partitions.iter().map(|(topic, partition)| (topic.as_str(), *partition, at)).collect();
    let found = admin.clone().timeout(NODE_TIMEOUT).list_offsets(wanted).await?;
    Ok(found.into_iter().filter_map(|(key, found)| Some((key, found.ok()??.offset))).collect())
}
