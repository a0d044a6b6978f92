//! Kauri's console: pages for a browser, and the same facts as a JSON API.
//!
//! The console is a client of the cluster like any other. It uses only the SDK's public API, with the login of the
//! person who looks. Invariant: it holds no credential of its own, and shares nothing that it has read between users.
//! What only a node can supply comes in through [`Setup`].
#![forbid(unsafe_code)]

mod connect;
mod format;
mod guard;
mod html;
pub mod inspect;
mod plot;
mod problem;
mod server;
mod sessions;
mod views;
mod visit;

use std::{collections::BTreeMap, sync::Arc};

use futures_util::future::BoxFuture;
use kauri_client::{Admin, Error, Secret, Tls, admin::Balance};
use serde::Serialize;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_rustls::rustls::ServerConfig;

pub use self::{connect::ConnectWorker, server::serve, views::view_paths};

/// What [`serve`] needs from its node.
pub struct Setup {
    /// Client addresses of the cluster, as `host:port` with commas between them.
    pub bootstrap: String,
    /// The host names that browsers may use, besides IP addresses and `localhost`.
    pub hosts: Vec<String>,
    /// `None`: plain HTTP, and no login.
    pub security: Option<Security>,
    /// The schema registry. It gets the login of the person who looks, if nobody can read that on the way.
    pub registry: Option<kauri_schema::Http>,
    /// The workers of Kauri Connect, of any number of groups.
    pub connect: Vec<ConnectWorker>,
    pub doctor: Doctor,
    /// Present in `kauri dev`.
    pub dev: Option<DevNodes>,
}

/// Makes the console require TLS and a login.
pub struct Security {
    pub certificates: Certificates,
    /// How the console verifies the nodes. It must have no client certificate, which would count as a login.
    pub nodes: Tls,
    /// Random bytes, from which the ids of sessions and the salts of new passwords derive.
    pub secret: Secret,
    /// The user to whom no ACL applies. Only this one may kill and start the nodes of `kauri dev`.
    pub administrator: &'static str,
}

/// Returns the TLS configuration for the server name that a browser asks for.
pub type Certificates = Box<dyn Fn(Option<&str>) -> Arc<ServerConfig> + Send + Sync>;

/// Examines the cluster, or one topic, as `kauri doctor` does.
pub type Doctor = fn(Admin, Option<String>) -> BoxFuture<'static, Result<Diagnosis, Error>>;

/// The result of a [`Doctor`], which is also the output of `kauri doctor --json`.
#[derive(Debug, Serialize)]
pub struct Diagnosis {
    /// How many partitions were examined.
    pub partitions: usize,
    /// How many of them cannot be written.
    pub stopped: usize,
    /// How many partitions take only imports.
    pub mirrored: usize,
    pub metadata_stopped: bool,
    /// Worst first.
    pub findings: Vec<Finding>,
    /// `None` if no controller responded.
    #[serde(skip)]
    pub balance: Option<Balance>,
}

#[derive(Debug, Serialize)]
pub struct Finding {
    /// A fixed name, such as `no-majority`.
    pub cause: &'static str,
    /// Whether the partitions cannot be written.
    pub stops: bool,
    pub why: String,
    #[serde(rename = "do")]
    pub advice: &'static str,
    pub partitions: Vec<TopicPartition>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TopicPartition {
    pub topic: String,
    pub partition: i32,
}

/// The nodes of `kauri dev`, which the console can kill and start again.
pub struct DevNodes {
    /// Whether each node runs.
    pub running: watch::Receiver<BTreeMap<i32, bool>>,
    pub switches: mpsc::Sender<Switch>,
    pub faults: Arc<dyn DevFaults>,
}

/// Carries out the requests below `/api/faults`. The console only checks who may send them.
pub trait DevFaults: Send + Sync {
    /// Injects the fault that the body describes, and returns its description once it is in force.
    fn inject(&self, body: serde_json::Value) -> FaultCall<'_, serde_json::Value>;

    /// The descriptions of the faults since the last `clear`. Each has an `id`.
    fn list(&self) -> Vec<serde_json::Value>;

    /// Ends all faults.
    fn clear(&self) -> FaultCall<'_, ()>;
}

pub type FaultCall<'a, T> = std::pin::Pin<Box<dyn Future<Output = Result<T, FaultError>> + Send + 'a>>;

/// Why a fault is not in force, as a sentence.
pub enum FaultError {
    /// The request is wrong.
    Invalid(String),
    Failed(String),
}

/// A request to start a node, or to end it as a crash would.
pub struct Switch {
    pub node: i32,
    pub runs: bool,
    /// Gets the result, with a sentence if it is a failure.
    pub done: oneshot::Sender<Result<(), String>>,
}
