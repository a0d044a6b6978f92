//! `kauri node maintenance`: prepares nodes for a stop.
//!
//! Invariant: it exits with 0 only if every group keeps a majority without these nodes and without the others in maintenance,
//! unless the operator has accepted the opposite. Does not stop anything.

use std::{collections::BTreeSet, fmt};

use clap::Args;
use kauri_client::admin::{Balance, NodeIntent, NodeStatus, Operations, TopicDescription};
use tokio::time::{Instant, sleep};

use super::{
    failure::Failure,
    moves::{self, WATCH_INTERVAL, count, note},
    node::{Nodes, describe, named},
};

/// Partitions that a message names one by one.
const NAMED_MAX: usize = 5;

/// Moves all leaderships off nodes, and waits until they can be stopped
#[derive(Debug, Args)]
#[command(
    after_help = "The cluster does not replace the replicas of a node in maintenance while it is down. The node's\n\
                  next start ends the maintenance. A cordon or a removal goes on.\n\n\
                  Examples:\n  \
                  kauri node maintenance 2 && systemctl restart kauri\n  \
                  kauri node activate 2      ends it without a restart\n\n\
                  Exits with 0 when the nodes can be stopped; with 1 if they still lead after --timeout; with 3 if a\n\
                  stop would cost a majority. It waits up to --timeout for other replicas that are down or behind."
)]
pub(super) struct Maintenance {
    /// Accept that partitions without another majority are unavailable while the nodes are stopped
    #[arg(long)]
    allow_unavailable: bool,
    #[command(flatten)]
    nodes: Nodes,
}

impl Maintenance {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let (admin, nodes) = (self.nodes.cluster.admin()?, named(&self.nodes.nodes));
        let refuse_if_unsafe = |outage: Outage, state: String| {
            if outage.is_empty() || self.allow_unavailable {
                return Ok(outage);
            }
            Err(Failure::UnsafeToStop { state, outage: outage.to_string() })
        };
        refuse_if_unsafe(self.outage(&admin).await?, format!("nothing was changed: do not stop {nodes}"))?;
        self.nodes.alter(&admin, NodeIntent::Maintenance).await?;
        self.drain(&admin).await?;
        // Another operator may have begun a maintenance at the same moment, or a node may have failed.
        let outage = refuse_if_unsafe(self.outage(&admin).await?, format!("in maintenance, but do not stop {nodes}"))?;
        note(&if outage.is_empty() {
            format!("{nodes}: in maintenance, and ready to be stopped")
        } else {
            format!("{nodes}: in maintenance; warning: {outage}")
        });
        self.nodes.print(&admin).await
    }

    async fn drain(&self, admin: &Operations) -> Result<(), Failure> {
        let started = Instant::now();
        loop {
            let leaders = leaders_left(&describe(admin, &[]).await?, &self.nodes.nodes);
            if leaders == 0 {
                return Ok(());
            }
            if started.elapsed() >= self.nodes.cluster.timeout() {
                return Err(Failure::StillLeading { nodes: named(&self.nodes.nodes), leaders });
            }
            sleep(WATCH_INTERVAL / 5).await;
        }
    }

    /// Waits while other nodes can still prevent it: in a rolling restart, the last node is catching up.
    async fn outage(&self, admin: &Operations) -> Result<Outage, Failure> {
        let (started, mut has_told) = (Instant::now(), false);
        loop {
            let topics = admin.list_topics().await.map_err(Failure::Cluster)?;
            let topics: Vec<TopicDescription> = topics.into_values().filter_map(Result::ok).collect();
            let outage = Outage::of(&self.nodes.nodes, &describe(admin, &[]).await?, &topics);
            let can_wait = !self.allow_unavailable && started.elapsed() < self.nodes.cluster.timeout();
            if outage.is_empty() || outage.is_certain || !can_wait {
                return Ok(outage);
            }
            if !std::mem::replace(&mut has_told, true) {
                note(&format!("waiting for {}", named(&Vec::from_iter(outage.missing))));
            }
            sleep(WATCH_INTERVAL).await;
        }
    }
}

/// What these nodes lead and other nodes can lead, the metadata group included.
fn leaders_left(balance: &Balance, nodes: &[i32]) -> u64 {
    let meant = nodes.iter().filter_map(|node| balance.nodes.get(node));
    let has_successor =
        balance.nodes.iter().any(|(id, node)| node.is_voter && node.down_for.is_none() && !nodes.contains(id));
    meant.map(|node| node.leaders.saturating_sub(node.sole_replicas)).sum::<u64>()
        + u64::from(has_successor && nodes.contains(&balance.controller))
}

/// The groups that would have no majority after a stop of some nodes.
#[derive(Debug, Default, PartialEq, Eq)]
struct Outage {
    has_metadata: bool,
    partitions: Vec<String>,
    /// Their other voters that are down, behind or in maintenance.
    missing: BTreeSet<i32>,
    /// A group has too few other voters, whatever their state.
    is_certain: bool,
}

impl Outage {
    fn of(stopping: &[i32], balance: &Balance, topics: &[TopicDescription]) -> Self {
        let mut outage = Self::default();
        let is = |id: &i32, test: fn(&NodeStatus) -> bool| balance.nodes.get(id).is_some_and(test);
        let mut loses_majority = |voters: &[i32], in_sync: &[i32]| {
            let stays = |id: &i32| in_sync.contains(id) && is(id, |it| it.down_for.is_none() && !it.is_in_maintenance);
            let (stopped, others): (Vec<i32>, Vec<i32>) = voters.iter().partition(|id| stopping.contains(id));
            let is_lost = stopped.iter().any(|id| is(id, |it| it.down_for.is_none()))
                && others.iter().filter(|id| stays(id)).count() <= voters.len() / 2;
            if is_lost {
                outage.is_certain |= others.len() <= voters.len() / 2;
                outage.missing.extend(others.iter().filter(|id| !stays(id)));
            }
            is_lost
        };
        let voters: Vec<i32> = balance.nodes.keys().copied().filter(|id| is(id, |it| it.is_voter)).collect();
        let has_metadata = loses_majority(&voters, &voters);
        let (moving, mut partitions) = (moves::running(balance), Vec::new());
        for topic in topics {
            for (index, partition) in &topic.partitions {
                let voters = moves::voters(partition, moving.get(&(&*topic.name, *index)).copied());
                if loses_majority(&voters, &partition.in_sync) {
                    partitions.push(format!("{}-{index}", topic.name));
                }
            }
        }
        Self { has_metadata, partitions, ..outage }
    }

    fn is_empty(&self) -> bool {
        !self.has_metadata && self.partitions.is_empty()
    }
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let more = if self.partitions.len() > NAMED_MAX { ", ..." } else { "" };
        let names = self.partitions[..self.partitions.len().min(NAMED_MAX)].join(", ");
        let partitions = format!("{} ({names}{more})", count(self.partitions.len(), "partition"));
        match (self.has_metadata, self.partitions.is_empty()) {
            (true, true) => write!(f, "the metadata group")?,
            (true, false) => write!(f, "the metadata group and {partitions}")?,
            (false, _) => write!(f, "{partitions}")?,
        }
        write!(f, " would have no majority")?;
        if !self.missing.is_empty() {
            let verb = if self.missing.len() == 1 { "is" } else { "are" };
            write!(f, "; {} {verb} down, behind or in maintenance", named(&Vec::from_iter(self.missing.clone())))?;
        }
        if self.is_certain {
            write!(f, "; a group needs three replicas to lose one, and five to lose two")?;
        }
        Ok(())
    }
}
