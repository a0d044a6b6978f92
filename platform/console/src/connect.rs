//! The client of Kauri Connect's REST API. It asks every worker, because they may belong to different groups.
//!
//! Invariant: a password comes from a person and belongs to that session. It travels only over TLS or loopback. The
//! console never requests a configuration. A worker that hangs delays a survey by one timeout, and never fails it.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use axum::http::StatusCode;
use futures_util::future::join_all;
use kauri_schema::{Http, Transport};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::timeout;

use crate::{format::encoded, problem::Problem, visit::Missing};

/// A worker that has lost its cluster says so after 2 s.
pub(crate) const WORKER_TIMEOUT: Duration = Duration::from_secs(4);

/// The address of a worker of Kauri Connect.
#[derive(Clone, Debug)]
pub struct ConnectWorker {
    url: String,
    http: Http,
}

impl ConnectWorker {
    /// `ca_pem` has certificate authorities besides those of the system. The error does not repeat the URL.
    pub fn new(url: &str, ca_pem: &[u8]) -> Result<Self, &'static str> {
        if url.contains('@') {
            return Err("a URL has a login; remove it, and type Connect's password into the console");
        }
        let http = Http::new(url).map_err(|_| "write URLs such as http://127.0.0.1:8083, with commas between them")?;
        Ok(Self { url: url.trim().to_owned(), http: http.named("the worker").trust(ca_pem) })
    }

    /// `action` is the last segment of the path. It is sent once, because a second restart would interrupt the first.
    pub(crate) async fn change(&self, method: &str, name: &str, action: &str, limit: Duration) -> Result<(), Problem> {
        self.call(method, &format!("/connectors/{}/{action}", encoded(name)), limit).await.map(drop)
    }

    pub(crate) async fn lag(&self, sink: &str) -> Result<Vec<TopicLag>, Problem> {
        self.read(&format!("/connectors/{}/lag", encoded(sink))).await
    }

    async fn overview(&self) -> Result<Overview, Problem> {
        self.read("/overview").await
    }

    async fn read<T: DeserializeOwned>(&self, path: &str) -> Result<T, Problem> {
        let body = self.call("GET", path, WORKER_TIMEOUT).await?;
        serde_json::from_slice(&body).map_err(|_| {
            self.problem(StatusCode::BAD_GATEWAY, "does not respond as this version of kauri-connect does")
        })
    }

    /// Fails with 403 if the worker wants a password, because 401 would end the session.
    async fn call(&self, method: &str, path: &str, limit: Duration) -> Result<Vec<u8>, Problem> {
        let response = timeout(limit, self.http.call(method, path, "")).await;
        let response = response.map_err(|_| self.problem(StatusCode::BAD_GATEWAY, "does not respond in time"))??;
        match response.status {
            200..300 => Ok(response.body),
            401 if self.http.is_private() => Err(self.problem(StatusCode::FORBIDDEN, "needs its password")),
            401 => {
                Err(self.problem(StatusCode::BAD_GATEWAY, "needs a password, so give it TLS and an https:// address"))
            }
            status => {
                let body: serde_json::Value = serde_json::from_slice(&response.body).unwrap_or_default();
                let reason = body["message"].as_str().unwrap_or("check that it is kauri-connect");
                Err(self.problem(StatusCode::BAD_GATEWAY, &format!("responds with {status}: {reason}")))
            }
        }
    }

    fn problem(&self, status: StatusCode, predicate: &str) -> Problem {
        Problem::new(status, format!("the worker at {} {predicate}", self.url))
    }
}

#[derive(Deserialize)]
struct Overview {
    worker: String,
    group: String,
    standalone: bool,
    /// Whether the worker is in its group and has just read its topics.
    current: bool,
    connectors: Vec<Connector>,
}

#[derive(Deserialize, Serialize)]
pub(crate) struct Connector {
    pub(crate) name: String,
    #[serde(rename = "type")]
    pub(crate) direction: String,
    pub(crate) class: Option<String>,
    pub(crate) target: String,
    pub(crate) dead_letter_topic: Option<String>,
    pub(crate) tasks: Vec<Task>,
}

#[derive(Deserialize, Serialize)]
pub(crate) struct Task {
    pub(crate) id: u16,
    pub(crate) state: String,
    pub(crate) worker: Option<String>,
    pub(crate) error: Option<String>,
    pub(crate) warnings: Vec<String>,
    /// A worker of 0.1.0 has none.
    #[serde(default)]
    pub(crate) notes: Vec<String>,
    pub(crate) progress: Option<String>,
    pub(crate) verification: Option<String>,
    #[serde(skip_serializing)]
    pub(crate) lag_ms: Option<u64>,
}

#[derive(Deserialize, Serialize)]
pub(crate) struct TopicLag {
    pub(crate) topic: String,
    pub(crate) partitions: usize,
    pub(crate) lag: i64,
}

/// A connector as the best-informed worker of its group reports it.
pub(crate) struct Report {
    pub(crate) connector: Connector,
    pub(crate) worker: ConnectWorker,
    pub(crate) is_current: bool,
    /// Whether that worker runs the first task, and so knows the lag of a source and has the secrets of a sink.
    pub(crate) is_local: bool,
}

#[derive(Default)]
pub(crate) struct Survey {
    /// By group and name. A standalone worker is a group of its own.
    pub(crate) reports: BTreeMap<(String, String), Report>,
    pub(crate) needs_password: bool,
    pub(crate) missing: Missing,
}

/// The workers that have accepted a password from one session, by URL.
#[derive(Default)]
pub(crate) struct ConnectLogins(Mutex<BTreeMap<String, ConnectWorker>>);

impl ConnectLogins {
    pub(crate) async fn survey(&self, workers: &[ConnectWorker]) -> Survey {
        let mut survey = Survey::default();
        for (worker, overview) in join_all(workers.iter().map(|worker| self.overview(worker))).await {
            let Overview { worker: name, group, standalone, current: is_current, connectors } = match overview {
                Ok(overview) => overview,
                Err(problem) => {
                    survey.needs_password |= problem.status == StatusCode::FORBIDDEN;
                    survey.missing.add(format!("Connectors may be missing: {}", problem.message));
                    continue;
                }
            };
            if !is_current {
                let url = &worker.url;
                survey.missing.add(format!("The worker at {url} is starting, or does not reach its cluster"));
            }
            let group = if standalone { format!("{group}@{name}") } else { group };
            for connector in connectors {
                let is_local = connector.tasks.first().is_some_and(|task| task.worker.as_ref() == Some(&name));
                let key = (group.clone(), connector.name.clone());
                if survey.reports.get(&key).is_none_or(|it| (it.is_current, it.is_local) < (is_current, is_local)) {
                    survey.reports.insert(key, Report { connector, worker: worker.clone(), is_current, is_local });
                }
            }
        }
        survey
    }

    /// Offers a password to the workers that ask for one, and returns how many have accepted it.
    pub(crate) async fn log_in(&self, workers: &[ConnectWorker], password: &str) -> usize {
        let attempts = workers.iter().map(|worker| async move {
            self.overview(worker).await.1.err().filter(|problem| problem.status == StatusCode::FORBIDDEN)?;
            let worker =
                ConnectWorker { http: worker.http.clone().login("console", password), url: worker.url.clone() };
            worker.overview().await.ok()?;
            self.lock().insert(worker.url.clone(), worker);
            Some(())
        });
        join_all(attempts).await.into_iter().flatten().count()
    }

    /// Also returns the worker with this session's login.
    async fn overview(&self, worker: &ConnectWorker) -> (ConnectWorker, Result<Overview, Problem>) {
        let own = self.lock().get(&worker.url).cloned();
        // The call comes before the clone, so that the system's certificates are loaded only once.
        let overview = own.as_ref().unwrap_or(worker).overview().await;
        (own.unwrap_or_else(|| worker.clone()), overview)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, ConnectWorker>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
