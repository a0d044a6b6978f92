//! `kauri balance`: what moves and why, and the balancer's mode.

use clap::Args;
use kauri_client::{
    Admin,
    admin::{Balance, ConfigResource, NodeIntent},
};
use kauri_core::{config::BalanceMode, metadata::MoveCause};
use tokio::time::sleep;

use super::{
    cluster::{Cluster, block_on, failed},
    failure::Failure,
    moves::{self, Progress, ROWS_MAX, WATCH_INTERVAL, note},
    node::describe,
    say,
};

/// Shows which partitions move and why, and sets what the balancer may do
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri balance                          the nodes, the moves and their reasons\n  \
                        kauri balance --watch                  progress, until nothing is left to move\n  \
                        kauri balance --mode suggest           plan moves, and start none\n  \
                        kauri balance --rate 50000000          each node fetches at most 50 MB/s for moves\n  \
                        kauri balance --unpin orders           undo the pins of `kauri topic reassign`")]
pub(super) struct BalanceCommand {
    /// Set the mode of the cluster: auto, suggest or off. Removals go on in every mode
    #[arg(long, value_name = "MODE")]
    mode: Option<BalanceMode>,
    /// Set the bytes per second that each node may fetch for moves; 0 removes this limit
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(i64).range(0..))]
    rate: Option<i64>,
    /// Let the balancer move the partitions of these topics again [default: of all topics]
    #[arg(long, value_name = "TOPIC", num_args = 0..)]
    unpin: Option<Vec<String>>,
    /// Show the progress until nothing is left to move
    #[arg(long)]
    watch: bool,
    /// List every move, not only the first 20
    #[arg(long)]
    all: bool,
    /// Print a JSON object; with --watch, at the end
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

impl BalanceCommand {
    pub(super) fn run(self) -> Result<(), Failure> {
        block_on(async {
            let admin = self.cluster.admin()?;
            self.change(&admin).await?;
            let mut balance = describe(&admin, &[]).await?;
            if self.watch {
                let mut progress = Progress::new();
                while is_busy(&balance) {
                    // Without `auto`, only running moves and removals make progress.
                    let is_auto = balance.mode == BalanceMode::Auto.name();
                    balance.moves.retain(|it| is_auto || it.running_for.is_some() || it.cause == "removal");
                    progress.show(&balance.moves, "waiting for nodes to leave");
                    sleep(WATCH_INTERVAL).await;
                    balance = describe(&admin, &[]).await?;
                }
            }
            let rows = if self.all { usize::MAX } else { ROWS_MAX };
            say(&if self.json { format!("{:#}\n", moves::balance_json(&balance)) } else { text(&balance, rows) })
        })
    }

    async fn change(&self, admin: &Admin) -> Result<(), Failure> {
        let rate = self.rate.map(|rate| (rate > 0).then(|| rate.to_string()));
        let mode = self.mode.map(|mode| ("balance.mode", Some(mode.name())));
        let rate = rate.as_ref().map(|rate| ("follower.replication.throttled.rate", rate.as_deref()));
        if mode.is_some() || rate.is_some() {
            let altered = admin.alter_configs(ConfigResource::AllBrokers, mode.into_iter().chain(rate)).await;
            altered.map_err(failed("the balancer could not be configured"))?;
        }
        if let Some(topics) = &self.unpin {
            for topic in topics {
                self.cluster.topic(topic).await?;
            }
            let topics: Vec<&str> = topics.iter().map(String::as_str).collect();
            let unpinned = admin.unpin_partitions(Some(&topics[..]).filter(|topics| !topics.is_empty())).await;
            note(&format!("partitions unpinned: {}", unpinned.map_err(failed("nothing was unpinned"))?));
        }
        Ok(())
    }
}

/// Whether moves or removals will continue without a further command.
fn is_busy(balance: &Balance) -> bool {
    let is_auto = balance.mode == BalanceMode::Auto.name();
    balance.moves.iter().any(|it| is_auto || it.running_for.is_some() || it.cause == MoveCause::Restore.name())
        || balance.nodes.values().any(|node| node.intent == Some(NodeIntent::Leaving))
}

fn text(balance: &Balance, rows: usize) -> String {
    let mut lines = vec![moves::nodes_table(balance)];
    if balance.moves.is_empty() {
        lines.push(format!("mode {}: nothing moves, and nothing is planned", balance.mode));
    } else {
        lines.push(moves::moves_table(&balance.moves, rows));
        lines.push(format!("mode {}: {}", balance.mode, moves::total(&balance.moves)));
    }
    match balance.mode.parse() {
        Ok(BalanceMode::Suggest) => {
            lines.push("  only removals and restores start; `kauri balance --mode auto` starts all".to_owned());
        }
        Ok(BalanceMode::Off) => {
            lines.push("  only removals and restores are planned; `kauri balance --mode suggest` plans all".to_owned());
        }
        Ok(BalanceMode::Auto) | Err(_) => {}
    }
    if balance.pinned_partitions > 0 {
        let pinned = balance.pinned_partitions;
        lines.push(format!(
            "  partitions that stay where an operator put them: {pinned}; `kauri balance --unpin` frees them"
        ));
    }
    for (id, node) in &balance.nodes {
        if node.down_for.is_some() && node.intent != Some(NodeIntent::Leaving) {
            lines.push(format!("  node {id} is down and gets no replicas; start it, or run `kauri node remove {id}`"));
        } else if matches!(node.intent, Some(NodeIntent::Cordoned | NodeIntent::Maintenance)) {
            lines.push(format!(
                "  node {id} is not active and gets no replicas; `kauri node activate {id}` changes that"
            ));
        }
    }
    lines.join("\n") + "\n"
}
