//! The REST API, with the paths, status codes and JSON of Kafka Connect, so that its tools work.
//!
//! Invariant: a response shows configurations only as they were written, and a refused value is never repeated. The
//! module keeps no state: every worker serves every request from the topics.

mod connectors;
mod listener;
mod metrics;
mod overview;
mod plugins;

use std::time::Duration;

use axum::{
    Json, Router,
    extract::{FromRequest, Request, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::{get, post, put},
};
use serde_json::{Value, json};
use tokio::time::timeout;

pub(crate) use self::listener::Listener;
use crate::{Error, Worker, worker::cluster_error};

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// After this, a request that only reads is served from what the worker knows, so that it works while brokers are down.
const FRESHNESS_TIMEOUT: Duration = Duration::from_secs(2);

fn router(worker: Worker) -> Router {
    use self::connectors as c;
    Router::new()
        .route("/", get(about))
        .route("/health", get(health))
        .route("/metrics", get(metrics::render))
        .route("/overview", get(overview::show))
        .route("/connectors", get(c::list).post(c::create))
        .route("/connectors/", get(c::list).post(c::create))
        .route("/connectors/{name}", get(c::info).delete(c::delete))
        .route("/connectors/{name}/config", get(c::config).put(c::put).patch(c::patch))
        .route("/connectors/{name}/status", get(c::status))
        .route("/connectors/{name}/lag", get(overview::lag))
        .route("/connectors/{name}/topics", get(c::topics))
        .route("/connectors/{name}/topics/reset", put(c::reset_topics))
        .route("/connectors/{name}/restart", post(c::restart))
        .route("/connectors/{name}/pause", put(c::pause))
        .route("/connectors/{name}/resume", put(c::resume))
        .route("/connectors/{name}/stop", put(c::stop))
        .route("/connectors/{name}/offsets", get(c::offsets).delete(c::delete_offsets))
        .route("/connectors/{name}/tasks", get(c::tasks))
        .route("/connectors/{name}/tasks/{task}/status", get(c::task_status))
        .route("/connectors/{name}/tasks/{task}/restart", post(c::restart_task))
        .route("/connector-plugins", get(plugins::list))
        .route("/connector-plugins/", get(plugins::list))
        .route("/connector-plugins/{class}/config", get(plugins::settings))
        .route("/connector-plugins/{class}/config/validate", put(plugins::validate))
        .fallback(async || Refusal::not_found("there is no such path"))
        .method_not_allowed_fallback(async || {
            Refusal(StatusCode::METHOD_NOT_ALLOWED, "this path does not take this method".to_owned())
        })
        .with_state(worker)
}

async fn about(State(worker): State<Worker>) -> Reply<Json<Value>> {
    let cluster = worker.client().admin().describe_cluster().await.map_err(cluster_error)?;
    Ok(Json(json!({"version": VERSION, "commit": "unknown", "kafka_cluster_id": *cluster.cluster_id})))
}

async fn health(State(worker): State<Worker>) -> (StatusCode, Json<Value>) {
    let (code, status, message) = match worker.member_count() {
        0 => (StatusCode::SERVICE_UNAVAILABLE, "starting", "The worker is not in its group, and runs no tasks."),
        _ => (StatusCode::OK, "healthy", "The worker is ready."),
    };
    (code, Json(json!({"status": status, "message": message})))
}

/// Lets a request see what other workers have just written.
async fn refresh(worker: &Worker) {
    timeout(FRESHNESS_TIMEOUT, worker.catch_up()).await.ok();
}

type Reply<T> = Result<T, Refusal>;

/// An error response.
struct Refusal(StatusCode, String);

impl Refusal {
    fn bad_request(message: impl Into<String>) -> Self {
        Self(StatusCode::BAD_REQUEST, message.into())
    }

    fn not_found(message: impl Into<String>) -> Self {
        Self(StatusCode::NOT_FOUND, message.into())
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Self(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        (self.0, Json(json!({"error_code": self.0.as_u16(), "message": self.1}))).into_response()
    }
}

/// A JSON body. It must be declared as JSON, which a form on a web page cannot do.
struct Body(Value);

impl<S: Send + Sync> FromRequest<S> for Body {
    type Rejection = Refusal;

    async fn from_request(request: Request, state: &S) -> Reply<Self> {
        let json = Json::from_request(request, state).await;
        json.map(|Json(value)| Self(value)).map_err(|refused| Refusal(refused.status(), refused.body_text()))
    }
}
