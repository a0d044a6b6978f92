//! Carries out the requests of `/api/faults`, by which a test injects faults into its `kauri dev`.
//!
//! Invariant: a request succeeds only once its fault is in force, and a field that would have no effect is refused.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use kauri::{
    driver::NodeState,
    testing::{Faults, Switches},
};
use kauri_client::{Admin, Client, ErrorKind, Tls};
use kauri_console::{DevFaults, FaultCall, FaultError, Switch};
use kauri_protocol::{API_TABLE, ApiKey, ErrorCode};
use serde_json::{Map, Value};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::timeout,
};

use super::requests::{Action, CONSOLE_CLIENT, RequestFaults, Topic, Trap, WITH_TOPICS};
use crate::fault::{ClusterFault, FORCE_TIMEOUT, Fate, LeaderError, Leadership, START_NODE, usual_error};

type Result<T> = std::result::Result<T, FaultError>;

pub(super) struct Injector {
    /// To the thread that kills and starts nodes.
    switches: mpsc::Sender<Switch>,
    pub(super) requests: Arc<RequestFaults>,
    /// The administrator's certificate, with `--secure`.
    tls: Option<Tls>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The last run of each node.
    nodes: BTreeMap<i32, Handle>,
    /// The descriptions of the faults since they were last cleared, by id.
    faults: BTreeMap<u64, Map<String, Value>>,
    last_id: u64,
}

/// One run of a node.
#[derive(Clone)]
pub(super) struct Handle {
    pub(super) address: String,
    pub(super) switches: Arc<Switches>,
    pub(super) state: watch::Receiver<NodeState>,
}

/// The fields of a request that are not null.
struct Body(Map<String, Value>);

impl DevFaults for Injector {
    fn inject(&self, body: Value) -> FaultCall<'_, Value> {
        Box::pin(async move {
            let mut body = Body::new(body)?;
            let trap = match body.fault()? {
                Some(fault @ (ClusterFault::Fail | ClusterFault::Delay | ClusterFault::LoseResponse)) => {
                    Some(self.trap(fault, &body).await?)
                }
                fault => {
                    let node = self.strike_node(fault, &body).await?;
                    body.0.insert("node".to_owned(), node.into());
                    None
                }
            };
            let mut state = self.lock();
            state.last_id += 1;
            let id = state.last_id;
            if let Some(trap) = trap {
                self.requests.set(id, trap);
            }
            Ok(self.describe(id, state.faults.entry(id).or_insert(body.0)))
        })
    }

    fn list(&self) -> Vec<Value> {
        self.lock().faults.iter().map(|(id, fields)| self.describe(*id, fields)).collect()
    }

    fn clear(&self) -> FaultCall<'_, ()> {
        Box::pin(async move {
            self.lock().faults.clear();
            self.requests.clear();
            let nodes = Vec::from_iter(self.lock().nodes.keys().copied());
            self.start(&nodes).await
        })
    }
}

impl Injector {
    pub(super) fn new(switches: mpsc::Sender<Switch>, tls: Option<Tls>) -> Self {
        Self { switches, tls, requests: Arc::default(), state: Mutex::default() }
    }

    pub(super) fn node_started(&self, node: i32, handle: Handle) {
        self.lock().nodes.insert(node, handle);
    }

    /// Must precede the end of a node, whose thread may be hung.
    pub(super) fn set(&self, node: i32, change: impl FnOnce(&mut Faults)) {
        self.lock().nodes[&node].switches.set(change);
    }

    /// Lets a node go on that is hung or cut off.
    pub(super) fn heal(&self, node: i32) {
        self.set(node, |faults| *faults = Faults { is_killed: faults.is_killed, ..Faults::default() });
    }

    fn describe(&self, id: u64, fields: &Map<String, Value>) -> Value {
        let mut description = Value::Object(fields.clone());
        description["id"] = id.into();
        description["fired"] = self.requests.fired(id).unwrap_or(1).into();
        description
    }

    /// Injects a fault of a node or a leader, or without one ends those of a node. Returns the node.
    async fn strike_node(&self, fault: Option<ClusterFault>, body: &Body) -> Result<i32> {
        let named = self.node(body)?;
        let mut healthy = self.healthy();
        let takes_topic = fault == Some(ClusterFault::MoveLeader) || fault.is_some() && named.is_none();
        body.allow(if takes_topic { &["node", "topic", "partition"] } else { &["node"] })?;
        let node = if takes_topic {
            let wanted = if fault == Some(ClusterFault::MoveLeader) { "`topic`" } else { "`node` or `topic`" };
            let topic = body.text("topic")?.ok_or_else(|| invalid(format!("this fault needs {wanted}")))?;
            let admin = &self.admin()?;
            let leadership = Leadership { admin, topic, partition: body.number("partition")?.unwrap_or(0) };
            let leader = leadership.leader_among(&healthy).await.map_err(refusal)?;
            if fault == Some(ClusterFault::MoveLeader) {
                healthy.retain(|node| named.map_or(*node != leader, |named| *node == named));
                return leadership.move_to(&healthy).await.map_err(refusal);
            }
            leader
        } else {
            named.ok_or_else(|| invalid("this fault needs `node`"))?
        };
        let is_killed = self.lock().nodes[&node].switches.faults().is_killed;
        match fault {
            None => self.start(&[node]).await?,
            Some(ClusterFault::KillNode) => self.switch(node, false).await?,
            Some(_) if is_killed => return Err(invalid(format!("node {node} is killed; send {START_NODE} first"))),
            Some(ClusterFault::HangNode) => self.set(node, |faults| faults.is_paused = true),
            Some(_) => self.set(node, |faults| faults.is_cut_off = true),
        }
        Ok(node)
    }

    async fn trap(&self, fault: ClusterFault, body: &Body) -> Result<Trap> {
        let name = body.text("request")?.ok_or_else(|| invalid("this fault needs `request`, such as Produce"))?;
        let api = API_TABLE.iter().find(|api| api.name.eq_ignore_ascii_case(name));
        let kind =
            api.ok_or_else(|| invalid(format!("there is no request {name}; write it as Produce or OffsetCommit")))?.key;
        let mut fields = vec!["request", "client", "node", "count"];
        fields.extend(WITH_TOPICS.contains(&kind).then_some("topic"));
        let action = match fault {
            ClusterFault::Fail => {
                fields.push("error");
                Action::Fail(error_code(kind, body.text("error")?)?)
            }
            ClusterFault::Delay => {
                fields.push("ms");
                let millis: u32 =
                    body.number("ms")?.ok_or_else(|| invalid("a delay needs `ms`, or --by in the command"))?;
                Action::Strike(Fate::Delay(Duration::from_millis(millis.into())))
            }
            _ => Action::Strike(Fate::Break),
        };
        body.allow(&fields)?;
        let count = body.number("count")?.unwrap_or(1);
        if count == 0 {
            return Err(invalid("`count` must be at least 1"));
        }
        let mut topic = None;
        if let Some(name) = body.text("topic")? {
            let id = self.admin()?.describe_topic(name).await.map_err(|error| refusal(error.into()))?.id;
            topic = Some(Topic { name: name.to_owned(), id });
        }
        Ok(Trap {
            action,
            kind,
            topic,
            client: body.text("client")?.map(str::to_owned),
            node: self.node(body)?,
            count,
            fired: 0,
        })
    }

    /// Brings nodes back, and waits until they serve. Without a majority they cannot, so it only starts them then.
    async fn start(&self, nodes: &[i32]) -> Result<()> {
        for node in nodes {
            self.heal(*node);
            self.switch(*node, true).await?;
        }
        let healthy = self.healthy();
        let handles = self.lock().nodes.clone();
        if 2 * healthy.len() <= handles.len() {
            return Ok(());
        }
        for node in healthy {
            let mut state = handles[&node].state.clone();
            let serving = timeout(FORCE_TIMEOUT, state.wait_for(|state| state.serving || state.end.is_some())).await;
            serving
                .map(drop)
                .map_err(|_| FaultError::Failed(format!("node {node} has started, and does not serve yet")))?;
        }
        Ok(())
    }

    async fn switch(&self, node: i32, runs: bool) -> Result<()> {
        let (done, result) = oneshot::channel();
        // If this fails, it drops the sender of the result.
        drop(self.switches.send(Switch { node, runs, done }).await);
        result.await.unwrap_or_else(|_| Err("the cluster is stopping".to_owned())).map_err(FaultError::Failed)
    }

    /// A new client, because an old one may be connected to a node that hangs, or that is cut off and knows no news.
    fn admin(&self) -> Result<Admin> {
        let healthy = self.healthy();
        let node =
            healthy.first().ok_or_else(|| invalid(format!("all nodes have a fault; send {START_NODE} first")))?;
        let address = self.lock().nodes[node].address.clone();
        let builder =
            Client::builder(&address).client_id(CONSOLE_CLIENT).cluster_config(|it| it.tls.clone_from(&self.tls));
        Ok(builder.connect_lazy().map_err(|error| refusal(error.into()))?.admin().timeout(FORCE_TIMEOUT))
    }

    fn healthy(&self) -> Vec<i32> {
        let state = self.lock();
        state.nodes.iter().filter(|(_, it)| it.switches.faults() == Faults::default()).map(|(node, _)| *node).collect()
    }

    fn node(&self, body: &Body) -> Result<Option<i32>> {
        match body.number("node")? {
            Some(node) if !self.lock().nodes.contains_key(&node) => Err(invalid(format!("there is no node {node}"))),
            node => Ok(node),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Body {
    fn new(json: Value) -> Result<Self> {
        let Value::Object(mut fields) = json else { return Err(invalid("the body must be a JSON object")) };
        fields.retain(|_, value| !value.is_null());
        Ok(Self(fields))
    }

    /// `None` for [`START_NODE`].
    fn fault(&self) -> Result<Option<ClusterFault>> {
        let name = self.text("fault")?.unwrap_or_default();
        let fault = ClusterFault::ALL.into_iter().find(|fault| fault.name() == name);
        if fault.is_none() && name != START_NODE {
            let names = ClusterFault::ALL.map(ClusterFault::name).join(", ");
            return Err(invalid(format!("`fault` must be one of {names}, {START_NODE}")));
        }
        Ok(fault)
    }

    fn allow(&self, names: &[&str]) -> Result<()> {
        match self.0.keys().find(|name| *name != "fault" && !names.contains(&name.as_str())) {
            Some(name) => Err(invalid(format!("`{name}` would have no effect here; use only {}", names.join(", ")))),
            None => Ok(()),
        }
    }

    fn text(&self, name: &str) -> Result<Option<&str>> {
        self.0
            .get(name)
            .map(|value| value.as_str().ok_or_else(|| invalid(format!("`{name}` must be a string"))))
            .transpose()
    }

    fn number<T: TryFrom<u64>>(&self, name: &str) -> Result<Option<T>> {
        let Some(value) = self.0.get(name) else { return Ok(None) };
        let number = value.as_u64().and_then(|number| number.try_into().ok());
        number.map(Some).ok_or_else(|| invalid(format!("`{name}` must be a whole number from 0 to {}", i32::MAX)))
    }
}

fn error_code(kind: ApiKey, name: Option<&str>) -> Result<ErrorCode> {
    let Some(usual) = usual_error(kind) else {
        let kinds = Vec::from_iter(API_TABLE.iter().filter(|api| usual_error(api.key).is_some()).map(|api| api.name));
        return Err(invalid(format!(
            "only these requests can fail: {}; lose-response works for all",
            kinds.join(", ")
        )));
    };
    let Some(name) = name else { return Ok(usual) };
    let mut known = (-1..=i16::MAX)
        .map(ErrorCode::from)
        .filter(|code| code.is_error() && !matches!(code, ErrorCode::Unrecognized(_)));
    known
        .find(|code| code.name() == name)
        .ok_or_else(|| invalid(format!("there is no error {name}; write it as {}", usual.name())))
}

fn invalid(reason: impl Into<String>) -> FaultError {
    FaultError::Invalid(reason.into())
}

fn refusal(error: LeaderError) -> FaultError {
    match error {
        LeaderError::Client(error) if error.kind() == ErrorKind::NotFound => {
            invalid(format!("{error}; create the topic first"))
        }
        LeaderError::NoPartition(_) | LeaderError::NoCandidate(_) => invalid(error.to_string()),
        LeaderError::Timeout(_) | LeaderError::Client(_) => FaultError::Failed(error.to_string()),
    }
}
