//! `kauri node maintenance`: prepares nodes for a stop.
//!
//! Invariant: it exits with 0 only if every group keeps a majority without these nodes and without the others in maintenance,
//! unless the operator has accepted the opposite. Does not stop anything.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use clap::Args;
use kauri_client::admin::{Balance, Move, NodeIntent, NodeStatus, Operations, TopicDescription};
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
            if !outage.missing.is_empty() && !std::mem::replace(&mut has_told, true) {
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
    /// Replicas on the nodes whose topics this user cannot describe.
    unseen: u64,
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
        // The replicas that a removal is about to drop are no help either.
        let will_drop = |it: &&Move| it.to.len() < it.from.len() && (it.running_for.is_some() || it.obstacle.is_none());
        let lowered: BTreeMap<_, _> =
            balance.moves.iter().filter(will_drop).map(|it| ((&*it.topic, it.partition), &it.to)).collect();
        for topic in topics {
            for (index, partition) in &topic.partitions {
                let place = (&*topic.name, *index);
                let voters = moves::voters(partition, moving.get(&place).copied());
                if std::iter::once(&voters)
                    .chain(lowered.get(&place).copied())
                    .any(|it| loses_majority(it, &partition.in_sync))
                {
                    partitions.push(format!("{}-{index}", topic.name));
                }
            }
        }
        let seen =
            |id| topics.iter().flat_map(|it| it.partitions.values()).filter(|it| it.replicas.contains(id)).count();
        let running = balance.nodes.iter().filter(|(id, node)| stopping.contains(id) && node.down_for.is_none());
        let unseen = running.map(|(id, node)| node.replicas.saturating_sub(seen(id) as u64)).sum();
        Self { has_metadata, partitions, unseen, ..outage }
    }

    fn is_empty(&self) -> bool {
        !self.has_metadata && self.partitions.is_empty() && self.unseen == 0
    }
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let more = if self.partitions.len() > NAMED_MAX { ", ..." } else { "" };
        let names = self.partitions[..self.partitions.len().min(NAMED_MAX)].join(", ");
        let partitions = format!("{} ({names}{more})", count(self.partitions.len(), "partition"));
        match (self.has_metadata, self.partitions.is_empty()) {
            (false, true) => {
                return write!(
                    f,
                    "replicas that cannot be checked: {}; this user needs Describe on all topics",
                    self.unseen
                );
            }
            (true, true) => write!(f, "the metadata group")?,
            (true, false) => write!(f, "the metadata group and {partitions}")?,
            (false, false) => write!(f, "{partitions}")?,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_of_a_topic_that_the_user_cannot_describe_prevents_a_stop() {
        let outage = |replicas| {
            let node = NodeStatus {
                intent: Some(NodeIntent::Active),
                is_in_maintenance: false,
                successor: None,
                down_for: None,
                is_voter: true,
                rack: None,
                peer_address: String::new(),
                newest_level: 1,
                replicas,
                leaders: 0,
                sole_replicas: 0,
                bytes: 0,
                total_bytes: None,
                usable_bytes: None,
                traffic: None,
            };
            let balance = Balance {
                controller: 1,
                mode: "auto".to_owned(),
                pinned_partitions: 0,
                feature_level: 1,
                upgraded_for: None,
                nodes: (1..=3).map(|id| (id, node.clone())).collect(),
                moves: Vec::new(),
            };
            Outage::of(&[2], &balance, &[])
        };
        assert!(outage(0).is_empty());
        assert!(!outage(1).is_empty() && outage(1).to_string().contains("Describe on all topics"));
    }
}
