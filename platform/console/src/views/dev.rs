//! The faults of `kauri dev`, and the buttons that kill and start its nodes. Every page has those, so they work without
//! a cluster.

use axum::{Json, extract::Path, http::StatusCode, response::IntoResponse};
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::done;
use crate::{
    DevNodes, FaultError, Switch,
    problem::Problem,
    visit::{Reply, Visit},
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SwitchRequest {
    running: bool,
}

pub(super) async fn switch(visit: Visit, Path(node): Path<i32>, Json(request): Json<SwitchRequest>) -> Reply {
    let dev = dev_nodes(&visit)?;
    if !dev.running.borrow().contains_key(&node) {
        return Err(Problem::new(StatusCode::NOT_FOUND, format!("there is no node {node}")));
    }
    let (done_sender, result) = oneshot::channel();
    // If this fails, it drops the sender of the result.
    drop(dev.switches.send(Switch { node, runs: request.running, done: done_sender }).await);
    let result = result.await.unwrap_or_else(|_| Err("the cluster is stopping".to_owned()));
    result.map_err(|reason| Problem::new(StatusCode::SERVICE_UNAVAILABLE, reason))?;
    done(&if request.running { format!("Node {node} is starting.") } else { format!("Node {node} was killed.") })
}

pub(super) async fn inject_fault(visit: Visit, Json(body): Json<Value>) -> Reply {
    let fault = dev_nodes(&visit)?.faults.inject(body).await?;
    Ok(Json(fault).into_response())
}

pub(super) async fn list_faults(visit: Visit) -> Reply {
    Ok(Json(json!({ "faults": dev_nodes(&visit)?.faults.list() })).into_response())
}

pub(super) async fn show_fault(visit: Visit, Path(id): Path<u64>) -> Reply {
    let fault = dev_nodes(&visit)?.faults.list().into_iter().find(|fault| fault["id"] == id);
    let fault = fault.ok_or_else(|| Problem::new(StatusCode::NOT_FOUND, format!("there is no fault {id}")))?;
    Ok(Json(fault).into_response())
}

pub(super) async fn clear_faults(visit: Visit) -> Reply {
    dev_nodes(&visit)?.faults.clear().await?;
    done("All faults have ended.")
}

impl From<FaultError> for Problem {
    fn from(error: FaultError) -> Self {
        match error {
            FaultError::Invalid(reason) => Self::new(StatusCode::BAD_REQUEST, reason),
            FaultError::Failed(reason) => Self::new(StatusCode::SERVICE_UNAVAILABLE, reason),
        }
    }
}

pub(crate) fn switches(visit: &Visit) -> Markup {
    let Ok(dev) = dev_nodes(visit) else { return html! {} };
    let nodes = dev.running.borrow().clone();
    html! {
        aside #switches aria-label="Nodes of kauri dev" {
            span { b { "kauri dev" } span.muted { " Crash a node and watch the " a href="/raft" { "election" } } }
            @for (node, runs) in nodes {
                @let action = if runs { "Kill" } else { "Start" };
                form.good[runs].bad[!runs] method="post" data-api={ "POST /api/nodes/" (node) }
                    data-body={ "{\"running\":" (!runs) "}" } {
                    span.dot {} "Node " (node)
                    button aria-label={ (action) " node " (node) } { (action) }
                }
            }
        }
    }
}

fn dev_nodes(visit: &Visit) -> Result<&DevNodes, Problem> {
    visit.session()?;
    let not_found = || {
        Problem::new(
            StatusCode::NOT_FOUND,
            "only the console of `kauri dev` can kill and start nodes, or inject faults",
        )
    };
    let dev = visit.console.setup.dev.as_ref().ok_or_else(not_found)?;
    if let Some(administrator) = visit.other_administrator() {
        return Err(Problem::new(
            StatusCode::FORBIDDEN,
            format!("only {administrator} may kill and start nodes, or inject faults"),
        ));
    }
    Ok(dev)
}
