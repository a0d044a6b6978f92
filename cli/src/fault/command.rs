//! `kauri fault`: asks the console of a `kauri dev` for a fault.

use std::{path::PathBuf, time::Duration};

use clap::{
    Args,
    builder::{PossibleValue, PossibleValuesParser},
};
use kauri::security::ClusterKey;
use kauri_core::security::ADMIN;
use kauri_schema::{Http, Transport};
use serde_json::{Value, json};

use super::{ClusterFault, START_NODE};
use crate::{
    cluster::block_on,
    failure::{CommandError, ExitStatus, Failure},
    say, time,
};

pub(crate) const CONSOLE_VARIABLE: &str = "KAURI_CONSOLE";
/// The variable's value after `--console off`. Without one, the default could lead to another cluster.
pub(crate) const NO_CONSOLE: &str = "off";
const DEFAULT_CONSOLE: &str = "http://127.0.0.1:9080";

/// Injects a fault into a running `kauri dev`, and returns when it is in force
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    kauri fault kill-node --topic orders                 kills the leader of orders-0\n  \
    kauri fault start-node --node 2\n  \
    kauri fault lose-response --request Produce --topic orders\n  \
    kauri fault fail --request OffsetCommit --count 3\n  \
    kauri fault delay --request Fetch --by 5s\n  \
    kauri fault list                                     shows how often each has fired\n  \
    kauri fault clear")]
pub(crate) struct FaultCommand {
    #[arg(value_parser = actions())]
    action: String,
    /// The node; for move-leader, the new leader [default: the leader of --topic, or for move-leader another replica]
    #[arg(long, value_name = "ID")]
    node: Option<i32>,
    /// The topic whose leader is meant, or that a request must name
    #[arg(long, value_name = "TOPIC")]
    topic: Option<String>,
    /// The partition whose leader is meant [default: 0]
    #[arg(long, value_name = "N", requires = "topic")]
    partition: Option<i32>,
    /// The kind of request, such as Produce, Fetch, OffsetCommit or EndTxn
    #[arg(long, value_name = "KIND")]
    request: Option<String>,
    /// Only the requests with this client.id
    #[arg(long, value_name = "ID", requires = "request")]
    client: Option<String>,
    /// How many requests meet the fault [default: 1]
    #[arg(long, value_name = "N", requires = "request")]
    count: Option<u32>,
    /// For fail: Kafka's error, such as NOT_ENOUGH_REPLICAS [default: one that clients retry]
    #[arg(long, value_name = "NAME", requires = "request")]
    error: Option<String>,
    /// For delay: how late the response comes
    #[arg(long, value_name = "DURATION", value_parser = time::seconds, requires = "request")]
    by: Option<Duration>,
    /// The console of `kauri dev` [default: KAURI_CONSOLE, or http://127.0.0.1:9080]
    #[arg(long, value_name = "URL")]
    console: Option<String>,
    /// The cluster key of `kauri dev --secure` [default: KAURI_CLUSTER_KEY]
    #[arg(long, value_name = "FILE")]
    cluster_key: Option<PathBuf>,
    /// Print the console's response, as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("{0}; start `kauri dev`, and name its console with --console")]
    Unreachable(kauri_schema::Error),
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Failed(String),
}

impl CommandError for Error {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::Invalid(_) => ExitStatus::Usage,
            Self::Unreachable(_) | Self::Failed(_) => ExitStatus::Failed,
        }
    }
}

fn actions() -> PossibleValuesParser {
    let mut all = Vec::from(ClusterFault::ALL.map(|fault| PossibleValue::new(fault.name()).help(fault.description())));
    all.push(PossibleValue::new(START_NODE).help("Brings back a node that is killed, hung or cut off"));
    all.push(PossibleValue::new("list").help("Shows the faults, and how often each has fired"));
    all.push(PossibleValue::new("clear").help("Brings back all nodes, and forgets all faults"));
    all.into()
}

impl FaultCommand {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let mut body = json!({
            "node": self.node, "topic": self.topic, "partition": self.partition, "request": self.request,
            "client": self.client, "count": self.count, "error": self.error, "ms": self.by.map(|by| by.as_millis() as u64),
        });
        let has_options = body.as_object().is_some_and(|fields| fields.values().any(|it| !it.is_null()));
        body["fault"] = self.action.as_str().into();
        let (method, body) = match &*self.action {
            "list" | "clear" if has_options => {
                return Err(Error::Invalid(format!(
                    "{} is about all faults, so leave out what selects some",
                    self.action
                ))
                .into());
            }
            "list" => ("GET", String::new()),
            "clear" => ("DELETE", "{}".to_owned()),
            _ => ("POST", body.to_string()),
        };
        let console = self.console()?;
        block_on(async {
            let response = console.call(method, "/api/faults", &body).await.map_err(Error::Unreachable)?;
            let json: Value = serde_json::from_slice(&response.body).unwrap_or_default();
            let reason = json["error"].as_str().unwrap_or("that is not the console of `kauri dev`").to_owned();
            match response.status {
                200 if json.is_object() => say(&if self.json { format!("{json}\n") } else { text(&json) }),
                400 => Err(Error::Invalid(reason).into()),
                _ => Err(Error::Failed(reason).into()),
            }
        })
    }

    fn console(&self) -> Result<Http, Failure> {
        let url =
            self.console.clone().or_else(|| std::env::var(CONSOLE_VARIABLE).ok()).unwrap_or(DEFAULT_CONSOLE.to_owned());
        if url == NO_CONSOLE {
            return Err(
                Error::Invalid("faults need the console; start `kauri dev` without --console off".to_owned()).into()
            );
        }
        let console =
            Http::new(&url).map_err(|error| Error::Invalid(format!("--console: {error}")))?.named("the console");
        let path = self.cluster_key.clone().or_else(|| std::env::var_os("KAURI_CLUSTER_KEY").map(PathBuf::from));
        // The password goes only to a server whose certificate the key has signed.
        let Some(path) = path.filter(|_| url.starts_with("https://")) else { return Ok(console) };
        let key = ClusterKey::read(&path)?;
        Ok(console.trust(key.ca_pem().as_ref()).login(ADMIN, key.admin_password().expose()))
    }
}

/// A response for people.
fn text(response: &Value) -> String {
    let plain = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    if let Some(message) = response["message"].as_str() {
        return format!("{message}\n");
    }
    if let Some(faults) = response["faults"].as_array() {
        return faults.iter().map(text).collect();
    }
    let details = response.as_object().into_iter().flatten().filter(|(name, _)| *name != "id" && *name != "fault");
    let details = Vec::from_iter(details.map(|(name, value)| format!("{name}={}", plain(value))));
    format!("{}  {}  {}\n", response["id"], plain(&response["fault"]), details.join(" "))
}
