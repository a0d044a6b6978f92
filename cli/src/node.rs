//! `kauri node`: lists nodes, and cordons, activates, removes and replaces them. [`super::maintenance`] drains them.
//!
//! Invariant: a command only records an intent in the metadata and watches. The cluster continues without it.

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use kauri_client::{
    Admin, Error,
    admin::{Balance, NodeChange, NodeIntent, NodeStatus},
    error::AdminError,
};
use kauri_protocol::error::ErrorCode;
use tokio::time::sleep;

use super::{
    cluster::{Cluster, block_on, failed},
    failure::{CommandError, ExitStatus, Failure},
    maintenance::Maintenance,
    majority::{USUAL_FACTOR, count_hosts},
    moves::{self, Progress, ROWS_MAX, WATCH_INTERVAL, count, note},
    say,
};

/// Lists, cordons, drains, removes and replaces the nodes of a cluster
#[derive(Debug, Args)]
#[command(after_help = "A node is added by starting it: `kauri server --join`.\n\n\
                        Examples:\n  \
                        kauri node list\n  \
                        kauri node maintenance 2\n  \
                        kauri node remove 4 --dry-run\n  \
                        kauri node remove 4")]
pub(super) struct NodeCommand {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    List(List),
    /// Keeps new replicas off nodes; their existing replicas stay
    #[command(after_help = "Examples:\n  kauri node cordon 4\n  kauri node activate 4      undoes it")]
    Cordon(Nodes),
    Maintenance(Maintenance),
    /// Ends a cordon or a maintenance, or stops a removal
    #[command(after_help = "Examples:\n  kauri node activate 4")]
    Activate(Nodes),
    Remove(Remove),
    Replace(Replace),
}

/// Lists the nodes with their state, replicas and disks
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kauri node list\n  kauri node list --bootstrap one.example.com:9092 --json")]
struct List {
    /// Print a JSON array
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// The nodes that a command is about.
#[derive(Debug, Args)]
struct Selection {
    #[arg(required_unless_present = "host", value_name = "NODE", value_parser = clap::value_parser!(i32).range(0..))]
    nodes: Vec<i32>,
    /// All nodes with this `host` setting; may be repeated
    #[arg(long, value_name = "NAME")]
    host: Vec<String>,
}

/// Why `kauri node` fails.
#[derive(Debug, thiserror::Error)]
enum NodeError {
    #[error("{nodes} cannot be removed: {why}")]
    RemovalRefused { nodes: String, why: String },
    #[error("--with {0} names the old node; for a new disk, start node {0} with an empty directory")]
    ReplacedWithItself(i32),
    #[error("node {0} is no longer leaving: another command has changed its intent")]
    RemovalStopped(i32),
}

impl CommandError for NodeError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::ReplacedWithItself(_) => ExitStatus::Usage,
            Self::RemovalRefused { .. } => ExitStatus::Refused,
            Self::RemovalStopped(_) => ExitStatus::Failed,
        }
    }
}

impl Selection {
    /// Replaces the hosts with their nodes.
    async fn resolve(&mut self, admin: &Admin) -> Result<(), Failure> {
        for name in std::mem::take(&mut self.host) {
            let all = describe(admin, &[]).await?.nodes;
            let here =
                Vec::from_iter(all.iter().filter(|(_, node)| node.host.as_ref() == Some(&name)).map(|(id, _)| *id));
            if here.is_empty() {
                return Err(Failure::NoNode(format!("no node has the host {name}")));
            }
            self.nodes.retain(|node| !here.contains(node));
            self.nodes.extend(here);
        }
        Ok(())
    }
}

#[derive(Debug, Args)]
pub(super) struct Nodes {
    #[command(flatten)]
    selection: Selection,
    /// Print all nodes afterwards, as a JSON array
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    pub(super) cluster: Cluster,
}

/// Moves everything off nodes, and removes them from the cluster
#[derive(Debug, Args)]
#[command(
    after_help = "Name all nodes that are to leave in one command, so that no replica moves twice. A node may be\n\
                        down. The process of a removed node ends with exit code 3.\n\n\
                        Examples:\n  \
                        kauri node remove 4 --dry-run\n  \
                        kauri node remove 4 5\n  \
                        kauri node remove --host rack1-07\n  \
                        kauri node remove 2 3 --lower-replicas\n  \
                        kauri node activate 4      stops the removal\n\n\
                        Exits with 0 when the nodes are removed; with 1 if it failed; with 3 if too few nodes would be left."
)]
struct Remove {
    #[command(flatten)]
    selection: Selection,
    /// Accept that partitions lose replicas if too few nodes stay; they regain them when there are enough nodes again
    #[arg(long)]
    lower_replicas: bool,
    /// Only check and show the plan
    #[arg(long)]
    dry_run: bool,
    /// Begin the removal, and do not watch it
    #[arg(long, conflicts_with = "dry_run")]
    no_wait: bool,
    /// Print the plan as a JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Moves all replicas of a node to one other node, and removes the old node
#[derive(Debug, Args)]
#[command(
    after_help = "Run it before you start the new node with `kauri server --join`: then only the old node's replicas move.\n\
                        The old node may be down.\n\n\
                        Examples:\n  \
                        kauri node replace 4 --with 7\n  \
                        kauri node activate 4      stops it\n\n\
                        Exits with 0 when the old node is removed; with 1 if it failed; with 3 if the cluster refuses."
)]
struct Replace {
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(i32).range(0..))]
    node: i32,
    /// The new node
    #[arg(long, value_name = "NODE", value_parser = clap::value_parser!(i32).range(0..))]
    with: i32,
    /// Begin the replacement without watching it
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    cluster: Cluster,
}

impl NodeCommand {
    pub(super) fn run(self) -> Result<(), Failure> {
        block_on(async {
            match self.action {
                Action::List(list) => list.run().await,
                Action::Cordon(nodes) => nodes.run(NodeIntent::Cordoned).await,
                Action::Maintenance(maintenance) => maintenance.run().await,
                Action::Activate(nodes) => nodes.run(NodeIntent::Active).await,
                Action::Remove(remove) => remove.run().await,
                Action::Replace(replace) => replace.run().await,
            }
        })
    }
}

impl List {
    async fn run(self) -> Result<(), Failure> {
        let balance = describe(&self.cluster.admin()?, &[]).await?;
        say(&if self.json { format!("{:#}\n", moves::nodes_json(&balance)) } else { moves::nodes_table(&balance) })
    }
}

impl Nodes {
    /// Connects, and looks up the nodes of the selected hosts.
    pub(super) async fn connect(&mut self) -> Result<Admin, Failure> {
        let admin = self.cluster.admin()?;
        self.selection.resolve(&admin).await?;
        Ok(admin)
    }

    /// The ids of the selected nodes. [`Nodes::connect`] adds those that `--host` selects.
    pub(super) fn ids(&self) -> &[i32] {
        &self.selection.nodes
    }

    async fn run(mut self, intent: NodeIntent) -> Result<(), Failure> {
        let admin = self.connect().await?;
        self.alter(&admin, intent).await?;
        let balance = describe(&admin, &[]).await?;
        for (id, node) in balance.nodes.iter().filter(|(id, _)| self.ids().contains(id)) {
            note(&format!("node {id}: {}", moves::intents(node)));
        }
        let is_open = |node: &NodeStatus| matches!(node.intent, Some(NodeIntent::Active | NodeIntent::Maintenance));
        let open = count_hosts(balance.nodes.iter().filter(|(_, node)| is_open(node)));
        let what = if balance.nodes.values().any(|node| node.host.is_some()) { "host" } else { "node" };
        if intent == NodeIntent::Cordoned && open < USUAL_FACTOR {
            note(&format!(
                "warning: new replicas can go to {} only, so a topic with more replicas cannot be created",
                count(open, what)
            ));
        }
        self.print(&admin).await
    }

    pub(super) async fn alter(&self, admin: &Admin, intent: NodeIntent) -> Result<(), Failure> {
        let nodes = self.ids().to_vec();
        alter(admin, NodeChange { nodes, intent, lower_replicas: false, validate_only: false, successor: None }).await
    }

    pub(super) async fn print(&self, admin: &Admin) -> Result<(), Failure> {
        if self.json { say(&format!("{:#}\n", moves::nodes_json(&describe(admin, &[]).await?))) } else { Ok(()) }
    }
}

impl Remove {
    async fn run(mut self) -> Result<(), Failure> {
        let admin = self.cluster.admin()?;
        self.selection.resolve(&admin).await?;
        let named = named(&self.selection.nodes);
        let change = |validate_only| NodeChange {
            nodes: self.selection.nodes.clone(),
            intent: NodeIntent::Leaving,
            lower_replicas: self.lower_replicas,
            validate_only,
            successor: None,
        };
        alter(&admin, change(true)).await?;
        let plan = moves_of(describe(&admin, &self.selection.nodes).await?, &self.selection.nodes);
        say(&if self.json { format!("{:#}\n", moves::balance_json(&plan)) } else { self.plan_text(&plan) })?;
        if self.dry_run {
            note(&match plan.moves.iter().filter(|it| it.obstacle.is_some()).count() {
                0 => "nothing was changed; run it without --dry-run to begin".to_owned(),
                blocked => {
                    format!("nothing was changed; the removal would wait for {}", count(blocked, "blocked move"))
                }
            });
            return Ok(());
        }
        alter(&admin, change(false)).await?;
        let ids = self.selection.nodes.iter().map(i32::to_string).collect::<Vec<_>>().join(" ");
        if self.no_wait {
            note(&format!("{named}: leaving; `kauri balance --watch` shows the progress"));
            return Ok(());
        }
        note(&format!(
            "{named}: leaving; Ctrl-C only stops watching, and `kauri node activate {ids}` stops the removal"
        ));
        watch_removal(&admin, &self.selection.nodes).await
    }

    fn plan_text(&self, plan: &Balance) -> String {
        if plan.moves.is_empty() {
            return format!("{}: no replica has to move\n", named(&self.selection.nodes));
        }
        let lowered = plan.moves.iter().filter(|it| it.obstacle.is_none() && it.to.len() < it.from.len()).count();
        let lowered = if lowered > 0 {
            format!("; {} will have fewer replicas", count(lowered, "partition"))
        } else {
            String::new()
        };
        let table = moves::moves_table(&plan.moves, if self.dry_run { usize::MAX } else { ROWS_MAX });
        format!("{table}\nto remove {}: {}{lowered}\n", named(&self.selection.nodes), moves::total(&plan.moves))
    }
}

impl Replace {
    async fn run(self) -> Result<(), Failure> {
        if self.node == self.with {
            return Err(NodeError::ReplacedWithItself(self.node).into());
        }
        let (admin, Self { node, with, .. }) = (self.cluster.admin()?, &self);
        let (nodes, intent, successor) = (vec![*node], NodeIntent::Leaving, Some(*with));
        alter(&admin, NodeChange { nodes, intent, lower_replicas: false, validate_only: false, successor }).await?;
        let balance = describe(&admin, &[]).await?;
        if balance.nodes.contains_key(with) {
            let plan = moves_of(balance, &[*node]).moves;
            say(&format!(
                "{}\nto replace node {node}: {}\n",
                moves::moves_table(&plan, ROWS_MAX),
                moves::total(&plan)
            ))?;
        } else {
            note(&format!(
                "node {node} leaves when node {with} joins: start it with `kauri server --node {with} --join ...`"
            ));
        }
        if self.no_wait {
            return Ok(());
        }
        note(&format!("Ctrl-C only stops watching, and `kauri node activate {node}` stops the replacement"));
        watch_removal(&admin, &[*node]).await
    }
}

/// Shows the progress until the nodes are removed.
async fn watch_removal(admin: &Admin, nodes: &[i32]) -> Result<(), Failure> {
    let mut progress = Progress::new();
    loop {
        let balance = admin.describe_balance(&[]).await;
        let balance = balance.map_err(failed("the removal goes on, but its progress could not be read"))?;
        let mut left = balance.nodes.iter().filter(|(id, _)| nodes.contains(id)).peekable();
        if left.peek().is_none() {
            break;
        }
        let idle = match left.find(|(_, node)| node.intent != Some(NodeIntent::Leaving)) {
            Some((id, node)) if node.successor.is_none() => return Err(NodeError::RemovalStopped(*id).into()),
            Some(_) => "waiting for the new node to join",
            None => "waiting for votes to move and files to be deleted",
        };
        progress.show(&moves_of(balance, nodes).moves, idle);
        sleep(WATCH_INTERVAL).await;
    }
    let took = super::time::span(progress.elapsed());
    drop(progress);
    note(&format!("{}: removed after {took}", named(nodes)));
    Ok(())
}

/// Keeps the moves that the removal of these nodes waits for.
fn moves_of(mut balance: Balance, nodes: &[i32]) -> Balance {
    balance.moves.retain(|it| it.from.iter().chain(&it.to).any(|node| nodes.contains(node)));
    balance
}

pub(super) async fn describe(admin: &Admin, leaving: &[i32]) -> Result<Balance, Failure> {
    admin.describe_balance(leaving).await.map_err(failed("the request to the controller failed"))
}

async fn alter(admin: &Admin, change: NodeChange) -> Result<(), Failure> {
    let nodes = named(&change.nodes);
    admin.alter_nodes(change).await.map_err(|error| match error {
        Error::Admin(AdminError::Refused { error: ErrorCode::PolicyViolation, message: Some(why) }) => {
            NodeError::RemovalRefused { nodes, why: why.to_string() }.into()
        }
        Error::Admin(AdminError::Refused { error: ErrorCode::BrokerIdNotRegistered, message: Some(why) }) => {
            Failure::NoNode(why.to_string())
        }
        error => Failure::Administration { what: format!("{nodes} could not be changed"), error },
    })
}

pub(super) fn named(nodes: &[i32]) -> String {
    let nodes = BTreeSet::from_iter(nodes);
    let list = moves::list(nodes.iter().copied());
    if nodes.len() == 1 { format!("node {list}") } else { format!("nodes {list}") }
}
