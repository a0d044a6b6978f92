//! Moves partitions, sets the requested state (intent) of nodes, and describes the balance of a cluster.
//!
//! Reassignments and features are Kafka's (KIP-455, KIP-584). Only Kauri supports the other operations.

use std::{collections::BTreeMap, time::Duration};

use kauri_protocol::{
    messages::{
        AlterNodesRequest, AlterPartitionReassignmentsRequest, CheckStopRequest, DescribeBalanceRequest,
        ListPartitionReassignmentsRequest, UnpinPartitionsRequest, UpdateFeaturesRequest,
        alter_partition_reassignments::{ReassignablePartition, ReassignableTopic},
        describe_balance::{BalanceMove, BalanceNode},
        update_features::FeatureUpdateKey,
    },
    wire::Str,
};

use super::{
    Admin,
    call::{check, to_result},
    dispatcher::Route,
};
use crate::{Error, Result};

/// The state that an operator has requested for a node. Only an active node gets new replicas, and only
/// [`Self::Active`] ends a cordon or a removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeIntent {
    /// The normal state: the balancer moves replicas to and from the node.
    Active,
    /// The node serves its replicas, but gets no new ones.
    Cordoned,
    /// The node hands its leaderships over, and is not replaced while it is down. Its next start ends the maintenance.
    Maintenance,
    /// The node's replicas move to other nodes. Then the node is removed, and its process ends.
    Leaving,
}

/// See [`Admin::alter_nodes`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeChange {
    /// The ids of the nodes to change.
    pub nodes: Vec<i32>,
    /// The state that all of them get.
    pub intent: NodeIntent,
    /// Lets nodes leave even if fewer nodes remain than a partition has replicas. Such partitions lose replicas.
    pub lower_replicas: bool,
    /// Only checks whether the controller would accept the change.
    pub validate_only: bool,
    /// The node that gets the replicas of the single leaving node. If it has not joined yet, the removal waits for it.
    pub successor: Option<i32>,
}

/// The controller's view of nodes and moves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Balance {
    /// The id of the node whose view this is.
    pub controller: i32,
    /// `auto`, `suggest` or `off`.
    pub mode: String,
    /// Partitions whose nodes an operator chose.
    pub pinned_partitions: u64,
    /// The cluster's `kauri.version`.
    pub feature_level: i16,
    /// How long all nodes have supported a higher feature level; `None` if some node does not.
    pub upgraded_for: Option<Duration>,
    /// By node id, including nodes that are down.
    pub nodes: BTreeMap<i32, NodeStatus>,
    /// Running moves, then planned moves in starting order, then moves that cannot be planned.
    pub moves: Vec<Move>,
}

/// The state and load of one node in a [`Balance`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeStatus {
    /// `None` if this client does not know the intent.
    pub intent: Option<NodeIntent>,
    /// Also true for a node in maintenance whose `intent` is to be cordoned or to leave.
    pub is_in_maintenance: bool,
    /// See [`NodeChange::successor`].
    pub successor: Option<i32>,
    /// `None` while the node is up. A new controller counts from its election.
    pub down_for: Option<Duration>,
    /// Whether the node is a voter in the metadata group.
    pub is_voter: bool,
    /// The node's failure domain (Kafka's `broker.rack`), if it has one.
    pub rack: Option<String>,
    /// The name of the machine, if the node has registered one. Nodes with the same name fail together.
    pub host: Option<String>,
    /// Empty if the node has never started.
    pub peer_address: String,
    /// The highest `kauri.version` that the node supported at its last start.
    pub newest_level: i16,
    /// Includes replicas that are being added or removed.
    pub replicas: u64,
    /// The number of partitions that the node leads.
    pub leaders: u64,
    /// Partitions that have no other replica.
    pub sole_replicas: u64,
    /// The size of the node's replicas on disk.
    pub bytes: u64,
    /// The size of the node's file system.
    pub total_bytes: Option<u64>,
    /// The free space in that file system; `None` if it is not known.
    pub usable_bytes: Option<u64>,
    /// Bytes of records per second that the node receives and sends with the preferred leaders in place. `None`: the
    /// controller has not measured it yet.
    pub traffic: Option<u64>,
}

/// A running, planned or blocked change of one partition's replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Move {
    /// The name of the partition's topic.
    pub topic: String,
    /// The partition's index, counted from 0.
    pub partition: i32,
    /// The ids of the nodes that have the replicas before the move.
    pub from: Vec<i32>,
    /// The target nodes or, if no move can be planned, the nodes that can stay.
    pub to: Vec<i32>,
    /// `repair`, `removal`, `restore`, `operator`, `cancellation`, `factor`, `hosts`, `racks`, `disk`, `traffic`,
    /// `replicas` or `leaders`.
    pub cause: String,
    /// `None` if the move has not started.
    pub running_for: Option<Duration>,
    /// The bytes to copy, summed over all new replicas.
    pub bytes: u64,
    /// The part of `bytes` that is not copied yet.
    pub bytes_left: u64,
    /// Why the move is blocked, and how to unblock it.
    pub obstacle: Option<String>,
}

/// The Raft groups that would have no majority if some nodes stopped. See [`Admin::check_stop`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Outage {
    /// Whether the metadata group would lose its majority.
    pub includes_metadata: bool,
    /// The partitions that would lose their majority, as topic and index.
    pub partitions: Vec<(Str, i32)>,
    /// Other nodes of these groups that are down, behind or in maintenance.
    pub missing_nodes: Vec<i32>,
    /// A Raft group has too few replicas on other nodes for a majority, even if `missing_nodes` recover.
    pub has_too_few_replicas: bool,
}

/// A move in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reassignment {
    /// The target replicas, followed by the replicas being removed.
    pub replicas: Vec<i32>,
    /// The ids of the nodes that get a new replica.
    pub adding: Vec<i32>,
    /// The ids of the nodes that lose their replica when the move ends.
    pub removing: Vec<i32>,
}

/// The moves in progress, by topic and partition.
pub type Reassignments = BTreeMap<(Str, i32), Reassignment>;
/// A result for each topic and partition.
pub type Reassigned = BTreeMap<(Str, i32), Result<()>>;

impl NodeIntent {
    /// The variant's name in lower case, as the protocol spells it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Cordoned => "cordoned",
            Self::Maintenance => "maintenance",
            Self::Leaving => "leaving",
        }
    }
}

impl Outage {
    /// Whether every group keeps a majority.
    pub fn is_empty(&self) -> bool {
        !self.includes_metadata && self.partitions.is_empty()
    }
}

impl Admin {
    /// Moves each partition to these nodes, the preferred leader first; `None` cancels its move. Returns when the moves
    /// have begun. Kauri's balancer leaves such a partition alone until it is unpinned.
    ///
    /// # Errors
    /// `AccessDenied` without `Alter` on the cluster. Missing partitions and invalid targets are reported per
    /// partition.
    pub async fn reassign_partitions<'a>(
        &self,
        targets: impl IntoIterator<Item = (&'a str, i32, Option<Vec<i32>>)>,
    ) -> Result<Reassigned> {
        let mut topics: BTreeMap<&str, Vec<ReassignablePartition>> = BTreeMap::new();
        for (topic, partition_index, replicas) in targets {
            topics.entry(topic).or_default().push(ReassignablePartition { partition_index, replicas });
        }
        let topics =
            topics.into_iter().map(|(name, partitions)| ReassignableTopic { name: name.into(), partitions }).collect();
        self.call(Route::Any, AlterPartitionReassignmentsRequest { topics, ..Default::default() }, |response| {
            check(response.error_code, response.error_message.as_ref())?;
            let results = response.responses.iter().flat_map(|topic| {
                let name = topic.name.detached();
                topic.partitions.iter().map(move |it| {
                    let result = to_result(it.error_code, it.error_message.as_ref()).map_err(Error::from);
                    ((name.clone(), it.partition_index), result)
                })
            });
            Ok(results.collect())
        })
        .await
    }

    /// All moves in progress.
    ///
    /// # Errors
    /// `AccessDenied` without `Describe` on the cluster.
    pub async fn list_reassignments(&self) -> Result<Reassignments> {
        self.call(Route::Any, ListPartitionReassignmentsRequest::default(), |response| {
            check(response.error_code, response.error_message.as_ref())?;
            let moves = response.topics.into_iter().flat_map(|topic| {
                let name = topic.name.detached();
                topic.partitions.into_iter().map(move |it| {
                    let (replicas, adding, removing) = (it.replicas, it.adding_replicas, it.removing_replicas);
                    ((name.clone(), it.partition_index), Reassignment { replicas, adding, removing })
                })
            });
            Ok(moves.collect())
        })
        .await
    }

    /// Lets the balancer move the partitions of these topics again, or of all for `None`. Returns how many were pinned.
    ///
    /// # Errors
    /// `AccessDenied` without `Alter` on the cluster.
    pub async fn unpin_partitions(&self, topics: Option<&[&str]>) -> Result<u64> {
        let topics = topics.map(|topics| topics.iter().copied().map(Str::from).collect());
        self.call(Route::Any, UnpinPartitionsRequest { topics }, |response| {
            check(response.error_code, response.error_message.as_ref()).map(|()| unsigned(response.unpinned))
        })
        .await
    }

    /// Sets the intent of nodes. [`Admin::describe_balance`] shows the moves that follow.
    ///
    /// # Errors
    /// `Refused` if a node is unknown, or if too few nodes would remain. `AccessDenied` without `Alter` on the cluster.
    pub async fn alter_nodes(&self, change: NodeChange) -> Result<()> {
        let NodeChange { nodes: node_ids, intent, lower_replicas, validate_only, successor } = change;
        let successor_id = successor.unwrap_or(-1);
        let intent = Str::from_static(intent.name());
        let request = AlterNodesRequest { node_ids, intent, lower_replicas, validate_only, successor_id };
        self.call(Route::Any, request, |response| check(response.error_code, response.error_message.as_ref())).await
    }

    /// The Raft groups that a stop of these nodes would make unavailable. It changes nothing.
    ///
    /// Before stopping nodes, call this, set [`NodeIntent::Maintenance`], and call this again. The first check finds
    /// lagging replicas, which the second may miss: maintenance moves leaders, and a new leader needs up to 2 s to
    /// notice lag. The second check finds other nodes that entered maintenance meanwhile, which count as stopped.
    ///
    /// A partition counts as unavailable during an election, so repeat a check that finds an outage, up to a deadline.
    /// That does not help with [`Outage::has_too_few_replicas`].
    ///
    /// # Errors
    /// BROKER_ID_NOT_REGISTERED if a node is unknown. `AccessDenied` without `Describe` on the cluster.
    pub async fn check_stop(&self, nodes: &[i32]) -> Result<Outage> {
        self.call(Route::Any, CheckStopRequest { node_ids: nodes.to_vec() }, |response| {
            check(response.error_code, response.error_message.as_ref())?;
            let partitions = response.topics.into_iter().flat_map(|topic| {
                let name = topic.name.detached();
                topic.partition_indexes.into_iter().map(move |index| (name.clone(), index))
            });
            Ok(Outage {
                includes_metadata: response.includes_metadata,
                partitions: partitions.collect(),
                missing_nodes: response.missing_node_ids,
                has_too_few_replicas: response.has_too_few_replicas,
            })
        })
        .await
    }

    /// The controller's view of nodes and moves. It plans as if the nodes of `assume_leaving` were leaving.
    ///
    /// # Errors
    /// `Unavailable` while there is no controller. `AccessDenied` without `Describe` on the cluster.
    pub async fn describe_balance(&self, assume_leaving: &[i32]) -> Result<Balance> {
        let request = DescribeBalanceRequest { assume_leaving: assume_leaving.to_vec() };
        self.call_with(Route::Any, request, |response, _, call| {
            // Other brokers respond with NOT_CONTROLLER and name the controller.
            if response.controller_id >= 0 {
                call.redirect(response.controller_id);
            }
            check(response.error_code, response.error_message.as_ref())?;
            Ok(Balance {
                controller: response.controller_id,
                mode: response.mode.to_string(),
                pinned_partitions: unsigned(response.pinned_partitions),
                feature_level: response.feature_level,
                upgraded_for: response.upgraded_ms.try_into().ok().map(Duration::from_millis),
                nodes: response.nodes.iter().map(|node| (node.node_id, node_status(node))).collect(),
                moves: response.moves.into_iter().map(move_status).collect(),
            })
        })
        .await
    }

    /// Raises the cluster's level of a feature (KIP-584). This cannot be undone.
    ///
    /// # Errors
    /// `Refused` if the level is below the current one, or a node does not support it. `AccessDenied` without `Alter`
    /// on the cluster.
    pub async fn finalize_feature(&self, feature: &str, level: i16) -> Result<()> {
        let update = FeatureUpdateKey { feature: feature.into(), max_version_level: level, ..Default::default() };
        let request = UpdateFeaturesRequest { feature_updates: vec![update], ..Default::default() };
        self.call(Route::Any, request, |response| {
            check(response.error_code, response.error_message.as_ref())?;
            response.results.iter().try_for_each(|it| check(it.error_code, it.error_message.as_ref()))
        })
        .await
    }
}

fn node_status(node: &BalanceNode) -> NodeStatus {
    let intents = [NodeIntent::Active, NodeIntent::Cordoned, NodeIntent::Maintenance, NodeIntent::Leaving];
    let intent = intents.into_iter().find(|intent| intent.name() == &*node.intent);
    NodeStatus {
        intent,
        is_in_maintenance: intent == Some(NodeIntent::Maintenance) || node.is_also_in_maintenance,
        down_for: (!node.is_up).then(|| Duration::from_millis(unsigned(node.down_ms))),
        successor: Some(node.successor_id).filter(|successor| *successor >= 0),
        is_voter: node.is_voter,
        rack: node.rack.as_ref().map(Str::to_string),
        host: Some(node.host.to_string()).filter(|host| !host.is_empty()),
        peer_address: node.peer_address.to_string(),
        newest_level: node.newest_level,
        replicas: unsigned(node.replicas),
        leaders: unsigned(node.leaders),
        sole_replicas: unsigned(node.sole_replicas),
        bytes: unsigned(node.bytes),
        total_bytes: node.total_bytes.try_into().ok(),
        usable_bytes: node.usable_bytes.try_into().ok(),
        traffic: node.traffic.try_into().ok(),
    }
}

fn move_status(entry: BalanceMove) -> Move {
    Move {
        topic: entry.topic.to_string(),
        partition: entry.partition_index,
        from: entry.from,
        to: entry.to,
        cause: entry.cause.to_string(),
        running_for: entry.running_ms.try_into().ok().map(Duration::from_millis),
        bytes: unsigned(entry.bytes),
        bytes_left: unsigned(entry.bytes_left),
        obstacle: entry.obstacle.as_ref().map(Str::to_string),
    }
}

fn unsigned(number: impl TryInto<u64>) -> u64 {
    number.try_into().unwrap_or(0)
}
