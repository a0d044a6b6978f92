//! `kauri node maintenance`: prepares nodes for a stop.
//!
//! Invariant: without `--allow-unavailable`, it exits with 0 only if every Raft group keeps a majority without these
//! nodes and others in maintenance. The broker decides that (CheckStop). The command stops no node.

use clap::Args;
use kauri_client::{
    Admin, Error,
    admin::{Balance, NodeIntent, Outage},
    error::AdminError,
};
use kauri_protocol::error::ErrorCode;
use tokio::time::{Instant, sleep};

use super::{
    failure::{CommandError, ExitStatus, Failure},
    moves::{WATCH_INTERVAL, count, note},
    node::{Nodes, describe, named},
};

/// How many partitions a message lists by name.
const NAMED_MAX: usize = 5;

/// Moves all leaderships off nodes, and waits until they can be stopped
#[derive(Debug, Args)]
#[command(
    after_help = "The cluster does not replace the replicas of a node in maintenance while it is down. The node's\n\
                  next start ends the maintenance. A cordon or a removal goes on.\n\n\
                  Examples:\n  \
                  kauri node maintenance 2 && systemctl restart kauri\n  \
                  kauri node maintenance --host rack1-07 && reboot\n  \
                  kauri node activate 2      ends it without a restart\n\n\
                  Exits with 0 when the nodes can be stopped; with 1 if they still lead after --timeout; with 3 if a\n\
                  stop would cost a majority. It waits up to --timeout for other replicas that are down or behind."
)]
pub(super) struct Maintenance {
    /// Accept that partitions lose their majority and are unavailable while the nodes are stopped
    #[arg(long)]
    allow_unavailable: bool,
    #[command(flatten)]
    nodes: Nodes,
}

/// Why nodes are not ready to be stopped.
#[derive(Debug, thiserror::Error)]
enum MaintenanceError {
    #[error(
        "{nodes}: in maintenance, but leaderships are left: {leaders}; `kauri doctor` shows which other replicas are down or behind"
    )]
    StillLeading { nodes: String, leaders: u64 },
    #[error("{state}: {outage}; --allow-unavailable accepts that")]
    UnsafeToStop { state: String, outage: String },
    #[error(
        "the stop could not be checked, because a node runs an older build; use that build's `kauri` while any node runs it"
    )]
    StopNotChecked,
}

impl CommandError for MaintenanceError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::UnsafeToStop { .. } => ExitStatus::Refused,
            Self::StillLeading { .. } | Self::StopNotChecked => ExitStatus::Failed,
        }
    }
}

impl Maintenance {
    pub(super) async fn run(mut self) -> Result<(), Failure> {
        let admin = self.nodes.connect().await?;
        let nodes = named(self.nodes.ids());
        let refuse_if_unsafe = |outage: Outage, state: String| {
            if outage.is_empty() || self.allow_unavailable {
                return Ok(outage);
            }
            Err(MaintenanceError::UnsafeToStop { state, outage: explain(&outage) })
        };
        refuse_if_unsafe(self.outage(&admin).await?, format!("nothing was changed: do not stop {nodes}"))?;
        self.nodes.alter(&admin, NodeIntent::Maintenance).await?;
        self.drain(&admin).await?;
        // Check again: another operator may have started a maintenance meanwhile, or a node may have failed.
        let outage = refuse_if_unsafe(self.outage(&admin).await?, format!("in maintenance, but do not stop {nodes}"))?;
        note(&if outage.is_empty() {
            format!("{nodes}: in maintenance, and ready to be stopped")
        } else {
            format!("{nodes}: in maintenance; warning: {}", explain(&outage))
        });
        self.nodes.print(&admin).await
    }

    async fn drain(&self, admin: &Admin) -> Result<(), Failure> {
        let started = Instant::now();
        loop {
            let leaders = leaders_left(&describe(admin, &[]).await?, self.nodes.ids());
            if leaders == 0 {
                return Ok(());
            }
            if started.elapsed() >= self.nodes.cluster.timeout() {
                return Err(MaintenanceError::StillLeading { nodes: named(self.nodes.ids()), leaders }.into());
            }
            sleep(WATCH_INTERVAL / 5).await;
        }
    }

    /// The outage that a stop would cause. Waits while other nodes may still catch up, as in a rolling restart.
    async fn outage(&self, admin: &Admin) -> Result<Outage, Failure> {
        let (started, mut has_reported) = (Instant::now(), false);
        loop {
            let outage = admin.check_stop(self.nodes.ids()).await.map_err(|error| match error {
                Error::Admin(AdminError::Refused { error: ErrorCode::BrokerIdNotRegistered, message: Some(why) }) => {
                    Failure::NoNode(why.to_string())
                }
                Error::Admin(AdminError::Unsendable(_)) => MaintenanceError::StopNotChecked.into(),
                error => Failure::Administration { what: "the stop could not be checked".to_owned(), error },
            })?;
            let can_wait = !self.allow_unavailable && started.elapsed() < self.nodes.cluster.timeout();
            if outage.is_empty() || outage.has_too_few_replicas || !can_wait {
                return Ok(outage);
            }
            if !outage.missing_nodes.is_empty() && !std::mem::replace(&mut has_reported, true) {
                note(&format!("waiting for {}", named(&outage.missing_nodes)));
            }
            sleep(WATCH_INTERVAL).await;
        }
    }
}

/// Counts the leaderships on these nodes that could move elsewhere, including the metadata group's.
fn leaders_left(balance: &Balance, nodes: &[i32]) -> u64 {
    let selected = nodes.iter().filter_map(|node| balance.nodes.get(node));
    let has_successor =
        balance.nodes.iter().any(|(id, node)| node.is_voter && node.down_for.is_none() && !nodes.contains(id));
    selected.map(|node| node.leaders.saturating_sub(node.sole_replicas)).sum::<u64>()
        + u64::from(has_successor && nodes.contains(&balance.controller))
}

fn explain(outage: &Outage) -> String {
    let Outage { includes_metadata, partitions, missing_nodes, has_too_few_replicas, .. } = outage;
    let mut names: Vec<String> =
        partitions.iter().take(NAMED_MAX).map(|(topic, index)| format!("{topic}-{index}")).collect();
    names.extend((partitions.len() > NAMED_MAX).then(|| "...".to_owned()));
    let groups = [
        includes_metadata.then(|| "the metadata group".to_owned()),
        (!names.is_empty()).then(|| format!("{} ({})", count(partitions.len(), "partition"), names.join(", "))),
    ];
    let mut text = groups.into_iter().flatten().collect::<Vec<_>>().join(" and ") + " would have no majority";
    if !missing_nodes.is_empty() {
        let verb = if missing_nodes.len() == 1 { "is" } else { "are" };
        text += &format!("; {} {verb} down, behind or in maintenance", named(missing_nodes));
    }
    if *has_too_few_replicas {
        text += "; a group needs three replicas to lose one, and five to lose two";
    } else if missing_nodes.is_empty() {
        text += "; no leader is known, and `kauri doctor` tells why";
    }
    text
}
