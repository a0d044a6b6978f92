//! `kauri topic reassign`: moves a partition to chosen nodes, cancels moves, or changes a topic's replication factor.

use std::collections::BTreeMap;

use clap::{ArgGroup, Args};
use kauri_client::admin::{NodeIntent, NodeStatus, Reassignments, TopicDescription};

use super::{
    cluster::Cluster,
    failure::{CommandError, ExitStatus, Failure},
    moves::{count, note},
    node::describe,
};

/// Moves a partition to other nodes, cancels moves, or changes the replication factor
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("change").required(true),
    after_help = "--to pins the partition: the balancer leaves it there until `kauri balance --unpin`.\n\
                  --replication-factor unpins the topic.\n\n\
                  Examples:\n  \
                  kauri topic reassign orders --partition 3 --to 4,1,2\n  \
                  kauri topic reassign orders --cancel\n  \
                  kauri topic reassign orders --replication-factor 5"
)]
pub(super) struct Reassign {
    name: String,
    /// Only this partition
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    partition: Option<i32>,
    /// The partition's new nodes, the preferred leader first
    #[arg(long, value_name = "NODE,...", group = "change", requires = "partition", value_delimiter = ',')]
    to: Option<Vec<i32>>,
    /// Return partitions that are moving to their old nodes
    #[arg(long, group = "change")]
    cancel: bool,
    /// Give every partition this many replicas
    #[arg(long, value_name = "N", group = "change", conflicts_with = "partition",
        value_parser = clap::value_parser!(u8).range(1..))]
    replication_factor: Option<u8>,
    #[command(flatten)]
    cluster: Cluster,
}

/// Why no reassignment can be planned.
#[derive(Debug, thiserror::Error)]
enum ReassignError {
    #[error(
        "--replication-factor {factor}: only {nodes} nodes can have a replica, one on each host; add, start or activate nodes first"
    )]
    TooFewNodes { factor: usize, nodes: usize },
}

impl CommandError for ReassignError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Failed
    }
}

impl Reassign {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let failure = |error| Failure::Topic { action: "reassigned", topic: self.name.clone(), error };
        let (admin, topic) = (self.cluster.admin()?, self.cluster.topic(&self.name).await?);
        if let Some(partition) = self.partition.filter(|index| !topic.partitions.contains_key(index)) {
            return Err(Failure::NoPartition { topic: self.name, partition, partitions: topic.partitions.len() });
        }
        let targets: Vec<(i32, Option<Vec<i32>>)> = if let Some(target) = self.partition.zip(self.to.clone()) {
            vec![(target.0, Some(target.1))]
        } else if let Some(factor) = self.replication_factor {
            let moving = admin.list_reassignments().await.map_err(failure)?;
            let targets = with_factor(&topic, &moving, describe(&admin, &[]).await?.nodes, factor.into())?;
            targets.into_iter().map(|(index, nodes)| (index, Some(nodes))).collect()
        } else {
            let moving = admin.list_reassignments().await.map_err(failure)?.into_keys();
            let selected =
                moving.filter(|(name, index)| *name == topic.name && self.partition.is_none_or(|it| it == *index));
            selected.map(|(_, index)| (index, None)).collect()
        };
        if targets.is_empty() {
            note(if self.cancel { "there is no such move" } else { "all partitions have this many replicas already" });
            return Ok(());
        }
        let changed = count(targets.len(), "partition");
        let targets = targets.into_iter().map(|(index, nodes)| (self.name.as_str(), index, nodes));
        let results = admin.reassign_partitions(targets).await.map_err(failure)?;
        if self.replication_factor.is_some() {
            admin.unpin_partitions(Some(&[&self.name])).await.map_err(failure)?;
        }
        if let Some(error) = results.into_values().find_map(Result::err) {
            // The broker's error does not name the unknown node.
            let members = admin.describe_balance(&[]).await.map(|balance| balance.nodes);
            let unknown =
                members.ok().and_then(|members| self.to.iter().flatten().find(|id| !members.contains_key(id)));
            return Err(unknown
                .map_or_else(|| failure(error), |id| Failure::NoNode(format!("node {id} is not in the cluster"))));
        }
        note(&format!("{changed} reassigned; `kauri balance --watch` shows the progress"));
        Ok(())
    }
}

/// Computes the target nodes of each partition for this replication factor.
fn with_factor(
    topic: &TopicDescription,
    moving: &Reassignments,
    mut nodes: BTreeMap<i32, NodeStatus>,
    factor: usize,
) -> Result<Vec<(i32, Vec<i32>)>, Failure> {
    let mut targets = Vec::new();
    for (index, partition) in &topic.partitions {
        let leaving = moving.get(&(topic.name.clone(), *index)).map_or(&[][..], |it| &it.removing);
        let mut target: Vec<i32> = partition.replicas.iter().copied().filter(|node| !leaving.contains(node)).collect();
        if target.len() == factor {
            // Reassigning to the same nodes stops the cluster from restoring replicas dropped in a node removal.
            // Partitions that are moving are left alone.
            if !moving.contains_key(&(topic.name.clone(), *index)) {
                targets.push((*index, target));
            }
            continue;
        }
        // Drop out-of-sync replicas first, then the last ones.
        target.sort_by_key(|node| !partition.in_sync.contains(node));
        target.truncate(factor);
        while target.len() < factor {
            let in_rack = |rack: &Option<String>| {
                target.iter().filter(|id| nodes.get(id).is_some_and(|node| node.rack == *rack)).count()
            };
            let is_taken = |host: &Option<String>| {
                host.is_some() && target.iter().any(|id| nodes.get(id).is_some_and(|node| node.host == *host))
            };
            let fit = nodes.iter().filter(|(id, node)| {
                node.intent == Some(NodeIntent::Active)
                    && node.down_for.is_none()
                    && !target.contains(id)
                    && !is_taken(&node.host)
            });
            let best = fit.min_by_key(|(_, node)| (in_rack(&node.rack), node.replicas)).map(|(id, _)| *id);
            let best = best.ok_or(ReassignError::TooFewNodes { factor, nodes: target.len() })?;
            nodes.entry(best).and_modify(|node| node.replicas += 1);
            target.push(best);
        }
        targets.push((*index, target));
    }
    Ok(targets)
}
