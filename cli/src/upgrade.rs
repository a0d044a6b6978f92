//! `kauri upgrade`: shows which builds the nodes run, and raises the cluster's feature level.
//!
//! The controller decides whether a level may be raised. This command does not replace any binary.

use clap::{Args, Subcommand};
use kauri_client::{Error, admin::Balance, error::AdminError};
use kauri_protocol::{error::ErrorCode, messages::update_features::KAURI_VERSION};
use serde_json::{Value, json};

use super::{
    cluster::{Cluster, block_on},
    failure::{CommandError, ExitStatus, Failure},
    moves::note,
    node::{describe, named},
    say,
    table::table,
    time::span,
};

/// Shows the progress of an upgrade, and finalizes it
#[derive(Debug, Args)]
#[command(
    after_help = "Replace the binary of one node after the other. Until you finalize, each node can go back to the old one.\n\n\
                        Examples:\n  \
                        kauri upgrade status\n  \
                        kauri upgrade finalize"
)]
pub(super) struct UpgradeCommand {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Shows the cluster's feature level, and the newest level that each node knows
    #[command(after_help = "Examples:\n  kauri upgrade status\n  kauri upgrade status --json")]
    Status(Options),
    /// Raises the cluster's feature level; older builds cannot start afterwards
    #[command(after_help = "Every node must have started with the new build, also a node that is down now.\n\n\
                            Examples:\n  \
                            kauri upgrade finalize\n  \
                            kauri upgrade finalize --level 2\n\n\
                            Exits with 0 when the cluster has the level; with 1 if it failed; with 3 if a node does not know it.")]
    Finalize {
        /// The feature level [default: the newest that any node supports]
        #[arg(long, value_parser = clap::value_parser!(i16).range(1..))]
        level: Option<i16>,
        #[command(flatten)]
        options: Options,
    },
}

#[derive(Debug, Args)]
struct Options {
    /// Print the status as a JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Why `kauri upgrade` fails.
#[derive(Debug, thiserror::Error)]
enum UpgradeError {
    #[error("the feature level stays as it is: {0}")]
    LevelRefused(String),
}

impl CommandError for UpgradeError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Refused
    }
}

impl UpgradeCommand {
    pub(super) fn run(self) -> Result<(), Failure> {
        block_on(async {
            match self.action {
                Action::Status(Options { json, cluster }) => {
                    let balance = describe(&cluster.admin()?, &[]).await?;
                    say(&if json { format!("{:#}\n", status_json(&balance)) } else { status_text(&balance) })
                }
                Action::Finalize { level, options } => finalize(level, options).await,
            }
        })
    }
}

async fn finalize(level: Option<i16>, Options { json, cluster }: Options) -> Result<(), Failure> {
    let admin = cluster.admin()?;
    let before = describe(&admin, &[]).await?;
    let level = level.unwrap_or(newest_level(&before));
    admin.finalize_feature(KAURI_VERSION, level).await.map_err(|error| match error {
        Error::Admin(AdminError::Refused { error: ErrorCode::InvalidUpdateVersion, message: Some(why) }) => {
            UpgradeError::LevelRefused(why.to_string()).into()
        }
        error => Failure::Administration { what: format!("feature level {level} could not be finalized"), error },
    })?;
    note(&match level == before.feature_level {
        true => format!("the cluster has feature level {level} already"),
        false => format!("the cluster has feature level {level}; older builds cannot start any more"),
    });
    if json { say(&format!("{:#}\n", status_json(&describe(&admin, &[]).await?))) } else { Ok(()) }
}

fn newest_level(balance: &Balance) -> i16 {
    balance.nodes.values().map(|node| node.newest_level).fold(balance.feature_level, i16::max)
}

/// The nodes that do not support the newest feature level in the cluster.
fn outdated(balance: &Balance) -> Vec<i32> {
    let newest = newest_level(balance);
    balance.nodes.iter().filter(|(_, node)| node.newest_level < newest).map(|(id, _)| *id).collect()
}

fn status_text(balance: &Balance) -> String {
    let rows = balance.nodes.iter().map(|(id, node)| {
        let state = node.down_for.map_or_else(|| "up".to_owned(), |time| format!("down for {}", span(time)));
        [id.to_string(), state, node.newest_level.to_string()]
    });
    let (level, newest, outdated) = (balance.feature_level, newest_level(balance), outdated(balance));
    let next = match (newest > level, outdated.is_empty()) {
        (false, _) => "no node knows a newer one".to_owned(),
        (true, true) => format!("every node knows level {newest}: run `kauri upgrade finalize`"),
        (true, false) => format!("for level {newest}, upgrade {}", named(&outdated)),
    };
    format!("{}\nthe cluster has feature level {level}; {next}\n", table(["NODE", "STATE", "NEWEST LEVEL"], rows))
}

fn status_json(balance: &Balance) -> Value {
    let nodes = balance.nodes.iter();
    let nodes =
        nodes.map(|(id, it)| json!({ "node": id, "up": it.down_for.is_none(), "newest_level": it.newest_level }));
    json!({
        "feature_level": balance.feature_level,
        "newest_level": newest_level(balance),
        "outdated_nodes": outdated(balance),
        "nodes": nodes.collect::<Vec<_>>(),
    })
}
