//! The requests below `/connectors`.

use std::collections::{BTreeMap, BTreeSet};

use axum::{
    Json,
    extract::{FromRequestParts, Path, Query, State},
    http::{
        StatusCode,
        header::{LOCATION, WARNING},
        request::Parts,
    },
    response::{IntoResponse, Response},
};
use kauri_client::ErrorKind;
use serde_json::{Value, json};

use super::{Body, Refusal, Reply, VERSION, refresh};
use crate::{
    Config, Status, Target, Worker, config,
    connector::Direction,
    error::join,
    worker::{self, Connector, cluster_error, group_of},
};

type Parameters = Query<Vec<(String, String)>>;

/// The worker of a request that changes something, after it has read all earlier changes.
pub(super) struct Writer(Worker);

impl FromRequestParts<Worker> for Writer {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, worker: &Worker) -> Reply<Self> {
        if worker.is_standalone() {
            let message = "a standalone worker runs the connectors of its files; change those, and start it again";
            return Err(Refusal(StatusCode::METHOD_NOT_ALLOWED, message.to_owned()));
        }
        Operator::from_request_parts(parts, worker).await.map(|Operator(worker)| Self(worker))
    }
}

/// As [`Writer`], for a request that leaves the configurations alone. A standalone worker serves it too.
pub(super) struct Operator(Worker);

impl FromRequestParts<Worker> for Operator {
    type Rejection = Refusal;

    async fn from_request_parts(_: &mut Parts, worker: &Worker) -> Reply<Self> {
        worker.catch_up().await?;
        Ok(Self(worker.clone()))
    }
}

/// The existing connector that the path names, and the task if it names one.
pub(super) struct Named(pub(super) Connector, pub(super) Option<u16>);

impl FromRequestParts<Worker> for Named {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, worker: &Worker) -> Reply<Self> {
        let path = Path::<BTreeMap<String, String>>::from_request_parts(parts, worker).await;
        let Path(path) = path.map_err(|refused| Refusal::bad_request(refused.body_text()))?;
        refresh(worker).await;
        let connector = find(worker, &path["name"])?;
        let Some(task) = path.get("task") else { return Ok(Self(connector, None)) };
        let index = connector.tasks().map(|id| id.index).find(|index| task.parse() == Ok(*index));
        let index = index.ok_or_else(|| Refusal::not_found(format!("{} has no task {task}", connector.name)))?;
        Ok(Self(connector, Some(index)))
    }
}

pub(super) async fn list(State(worker): State<Worker>, Query(parameters): Parameters) -> Json<Value> {
    refresh(&worker).await;
    let connectors = worker.connectors();
    let expansions: Vec<_> = parameters.iter().filter(|(name, _)| name == "expand").map(|(_, part)| part).collect();
    if expansions.is_empty() {
        return Json(connectors.into_iter().map(|connector| connector.name).collect());
    }
    let expand = |connector: &Connector| -> Value {
        let parts = expansions.iter().filter_map(|part| match part.as_str() {
            "info" => Some(("info", info_json(connector))),
            "status" => Some(("status", status_json(&worker, connector))),
            _ => None,
        });
        parts.collect()
    };
    Json(connectors.iter().map(|connector| (connector.name.clone(), expand(connector))).collect())
}

pub(super) async fn create(Writer(worker): Writer, Body(body): Body) -> Reply<Response> {
    let config = config::from_named_json(&body).map_err(Refusal::bad_request)?;
    let target = serde_json::from_value(body["initial_state"].as_str().map(str::to_uppercase).into());
    let target = target.map_err(|_| Refusal::bad_request("`initial_state` must be RUNNING, PAUSED or STOPPED"))?;
    if let Some(Connector { name, .. }) = worker.connector(&config["name"]) {
        return Err(Refusal(StatusCode::CONFLICT, format!("Connector {name} already exists")));
    }
    store(&worker, config, target).await
}

pub(super) async fn put(Writer(worker): Writer, Path(name): Path<String>, Body(body): Body) -> Reply<Response> {
    let config = config::from_json(&body).and_then(|config| config::named(config, &name));
    store(&worker, config.map_err(Refusal::bad_request)?, None).await
}

/// Null removes a setting.
pub(super) async fn patch(Writer(worker): Writer, Named(connector, _): Named, Body(body): Body) -> Reply<Response> {
    let mut config = connector.config;
    config.retain(|name, _| body.get(name).is_none());
    config.extend(config::from_json(&body).map_err(Refusal::bad_request)?);
    store(&worker, config::named(config, &connector.name).map_err(Refusal::bad_request)?, None).await
}

async fn store(worker: &Worker, config: Config, target: Option<Target>) -> Reply<Response> {
    let errors = worker.validate(&config).await;
    if !errors.is_empty() {
        return Err(Refusal::bad_request(format!("Connector configuration is invalid: {}", join(&errors))));
    }
    let name = config["name"].clone();
    let stored = worker.connector(&name);
    let is_new = stored.is_none();
    // Deployment tools send the same configuration again and again, and a restart would interrupt a snapshot.
    if stored.is_none_or(|stored| stored.config != config) {
        worker.put(config, target).await?;
    }
    let info = Json(info_json(&find(worker, &name)?));
    let location = [(LOCATION, format!("/connectors/{name}"))];
    Ok(if is_new { (StatusCode::CREATED, location, info).into_response() } else { info.into_response() })
}

pub(super) async fn delete(Writer(worker): Writer, Named(connector, _): Named) -> Reply<Response> {
    let resource = worker.setup().resource(&connector.config);
    let is_used = resource.is_some() && worker.position(&connector.name).await?.is_some();
    worker.delete(&connector.name).await?;
    let Some(resource) = resource.filter(|_| is_used) else { return Ok(StatusCode::NO_CONTENT.into_response()) };
    let warning = format!("{resource} stays, and keeps the database's log; drop it unless the connector comes back");
    tracing::warn!(connector = connector.name, "{warning}");
    // Java's tools expect no body.
    Ok((StatusCode::NO_CONTENT, [(WARNING, format!("299 - \"{}\"", warning.replace(|c: char| !c.is_ascii(), "?")))])
        .into_response())
}

pub(super) async fn info(Named(connector, _): Named) -> Json<Value> {
    Json(info_json(&connector))
}

pub(super) async fn config(Named(connector, _): Named) -> Json<Config> {
    Json(connector.config)
}

pub(super) async fn status(State(worker): State<Worker>, Named(connector, _): Named) -> Json<Value> {
    Json(status_json(&worker, &connector))
}

pub(super) async fn tasks(Named(connector, _): Named) -> Json<Value> {
    Json(task_ids(&connector).map(|id| json!({"id": id, "config": connector.config})).collect())
}

pub(super) async fn task_status(State(worker): State<Worker>, Named(connector, task): Named) -> Json<Value> {
    Json(status_json(&worker, &connector)["tasks"][usize::from(task.expect("the route has a task parameter"))].clone())
}

pub(super) async fn topics(State(worker): State<Worker>, Named(connector, _): Named) -> Json<Value> {
    let topics: BTreeSet<_> = worker.statuses(&connector.name).into_iter().flat_map(|status| status.topics).collect();
    Json(json!({connector.name: {"topics": topics}}))
}

/// A task lists the topics since its start, so this restarts the tasks.
pub(super) async fn reset_topics(Operator(worker): Operator, Named(connector, _): Named) -> Reply<StatusCode> {
    worker.restart(&connector.name, connector.tasks().map(|id| id.index)).await?;
    Ok(StatusCode::ACCEPTED)
}

/// A connector is nothing but its tasks here, so they restart without `includeTasks` too.
pub(super) async fn restart(
    Operator(worker): Operator,
    Named(connector, _): Named,
    Query(parameters): Parameters,
) -> Reply<Response> {
    let is_set = |flag| parameters.iter().any(|(name, value)| name == flag && value.eq_ignore_ascii_case("true"));
    let statuses = (0..).zip(worker.statuses(&connector.name));
    let chosen = statuses.filter(|(_, status)| !is_set("onlyFailed") || status.state == worker::State::Failed);
    let chosen: Vec<u16> = chosen.map(|(index, _)| index).collect();
    let mut status = status_json(&worker, &connector);
    for task in status["tasks"].as_array_mut().into_iter().flatten() {
        if chosen.iter().any(|index| task["id"] == *index) {
            task["state"] = json!("RESTARTING");
        }
    }
    worker.restart(&connector.name, chosen).await?;
    Ok(match is_set("includeTasks") || is_set("onlyFailed") {
        true => (StatusCode::ACCEPTED, Json(status)).into_response(),
        false => StatusCode::NO_CONTENT.into_response(),
    })
}

pub(super) async fn restart_task(Operator(worker): Operator, Named(connector, task): Named) -> Reply<StatusCode> {
    worker.restart(&connector.name, task).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn pause(Operator(worker): Operator, Named(connector, _): Named) -> Reply<StatusCode> {
    worker.set_target(&connector.name, Target::Paused).await?;
    Ok(StatusCode::ACCEPTED)
}

pub(super) async fn resume(Operator(worker): Operator, Named(connector, _): Named) -> Reply<StatusCode> {
    worker.set_target(&connector.name, Target::Running).await?;
    Ok(StatusCode::ACCEPTED)
}

pub(super) async fn stop(Operator(worker): Operator, Named(connector, _): Named) -> Reply<StatusCode> {
    worker.set_target(&connector.name, Target::Stopped).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn offsets(State(worker): State<Worker>, Named(connector, _): Named) -> Reply<Json<Value>> {
    let offsets: Value = match connector.direction {
        Direction::Source => {
            let position = worker.position(&connector.name).await?;
            let position = position.and_then(|json| serde_json::from_slice::<Value>(&json).ok());
            // Java's offsets are always objects.
            let position = position.map(|it| if it.is_object() { it } else { json!({"position": it}) });
            position.map(|it| json!({"partition": {"connector": connector.name}, "offset": it})).into_iter().collect()
        }
        Direction::Sink => {
            let committed = match worker.client().admin().group_offsets(&group_of(&connector.name)).await {
                Err(error) if error.kind() == ErrorKind::NotFound => BTreeMap::new(),
                committed => committed.map_err(cluster_error)?,
            };
            let offsets = committed.into_iter().map(|((topic, partition), offset)| {
                let partition = json!({"kafka_topic": *topic, "kafka_partition": partition});
                json!({"partition": partition, "offset": {"kafka_offset": offset}})
            });
            offsets.collect()
        }
    };
    Ok(Json(json!({"offsets": offsets})))
}

pub(super) async fn delete_offsets(Operator(worker): Operator, Named(connector, _): Named) -> Reply<Json<Value>> {
    if connector.target != Target::Stopped {
        return Err(Refusal::bad_request(format!("stop the connector first: PUT /connectors/{}/stop", connector.name)));
    }
    worker.delete_offsets(&connector).await?;
    Ok(Json(json!({"message": "The offsets of this connector are deleted."})))
}

fn find(worker: &Worker, name: &str) -> Reply<Connector> {
    worker.connector(name).ok_or_else(|| Refusal::not_found(format!("Connector {name} not found")))
}

fn task_ids(connector: &Connector) -> impl Iterator<Item = Value> {
    connector.tasks().map(|id| json!({"connector": id.connector, "task": id.index}))
}

fn info_json(connector: &Connector) -> Value {
    let tasks: Value = task_ids(connector).collect();
    json!({"name": connector.name, "config": connector.config, "tasks": tasks, "type": connector.direction})
}

fn status_json(worker: &Worker, connector: &Connector) -> Value {
    let statuses = worker.statuses(&connector.name);
    let owner = statuses.first().and_then(|status| status.worker.as_deref()).unwrap_or(worker.name());
    let task = |(index, status): (usize, &Status)| {
        let mut task = json!({"id": index, "state": status.state, "worker_id": status.worker, "version": VERSION});
        if let Some(trace) = &status.trace {
            task["trace"] = json!(trace);
        }
        if !status.warnings.is_empty() {
            task["warnings"] = json!(status.warnings);
        }
        if !status.notes.is_empty() {
            task["notes"] = json!(status.notes);
        }
        if let Some(verification) = &status.verification {
            task["verification"] = json!(verification);
        }
        if let Some(progress) = &status.progress {
            task["progress"] = json!(progress);
        }
        task
    };
    json!({
        "name": connector.name,
        "connector": {"state": connector.target, "worker_id": owner, "version": VERSION},
        "tasks": statuses.iter().enumerate().map(task).collect::<Value>(),
        "type": connector.direction,
    })
}
