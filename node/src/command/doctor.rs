//! `kauri doctor`: why partitions cannot be written, what holds their consumers back, and what to do.
//!
//! Owns the judgement, which is a function of what was seen: [`Seen::findings`]. Looks and asks, and changes nothing. What a
//! node keeps to itself, such as a slow disk, is in its metrics.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    time::Duration,
};

use clap::Args;
use kauri_client::admin::{AdminError, Balance, NodeIntent, Operations, PartitionDescription};
use kauri_protocol::error::ErrorCode;
use serde_json::{Value, json};

use super::{
    cluster::{Cluster, block_on},
    failure::Failure,
    moves::{self, span},
    say, transaction,
};

/// Partitions that are named one by one.
const NAMED_MAX: usize = 20;
/// So long a node may take to say how its disk is.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// An election is over by then: what has no leader now is looked at once more.
const ELECTION: Duration = Duration::from_secs(4);

/// A node that is down for less is probably restarting.
const LONG_DOWN: Duration = Duration::from_secs(10 * 60);
/// An upgrade that is not finalized for less is probably still on trial.
const LONG_UNFINALIZED: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// A transaction that is younger is not worth a finding.
const OLD_TRANSACTION_SECONDS: i64 = 10;

/// Says why partitions cannot be written, and what to do
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri doctor --bootstrap one.example.com:9092\n  \
                        kauri doctor orders\n  \
                        kauri doctor --json\n\n\
                        Exit code: 0 if everything can be written, 1 if something cannot.")]
pub(super) struct Doctor {
    /// Only this topic
    topic: Option<String>,
    /// Print a JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

impl Doctor {
    pub(super) fn run(self) -> Result<(), Failure> {
        block_on(self.examine())
    }

    async fn examine(self) -> Result<(), Failure> {
        let (admin, nodes) = (self.cluster.admin()?, self.cluster.admin_within(NODE_TIMEOUT)?);
        let mut seen = self.look(&admin, &nodes).await?;
        if seen.partitions.values().any(|partition| partition.leader.is_none()) {
            tokio::time::sleep(ELECTION).await;
            seen = self.look(&admin, &nodes).await?;
        }
        // Without a controller there are worse findings.
        let balance = nodes.describe_balance(&[]).await.ok();
        balance.iter().for_each(|balance| seen.keep_voters(balance));
        let mut findings = seen.findings();
        findings.extend(balance.iter().flat_map(|balance| seen.findings_of(balance)));
        findings.extend(self.old_transactions(&seen).await);
        let stopped: BTreeSet<&Place> =
            findings.iter().filter(|finding| finding.cause.stops()).flat_map(|finding| &finding.partitions).collect();
        if self.json {
            let findings: Vec<Value> = findings.iter().map(Finding::json).collect();
            let told = json!({
                "partitions": seen.partitions.len(),
                "stopped": stopped.len(),
                "findings": findings,
            });
            say(&format!("{told:#}\n"))?;
        } else {
            say(&findings.iter().map(Finding::text).collect::<String>())?;
            let (all, nodes) = (seen.partitions.len(), seen.nodes.len());
            say(&if stopped.is_empty() {
                format!("{all} partitions on {nodes} nodes can be written\n")
            } else {
                format!("{} of {all} partitions cannot be written\n", stopped.len())
            })?;
        }
        if stopped.is_empty() { Ok(()) } else { Err(Failure::NotWritable(stopped.len())) }
    }

    /// Coordinators that do not answer show in the other findings.
    async fn old_transactions(&self, seen: &Seen) -> Vec<Finding> {
        let cluster = self.cluster.within(NODE_TIMEOUT);
        let old = transaction::older_than(&cluster, OLD_TRANSACTION_SECONDS).await.unwrap_or_default();
        let findings = old.into_iter().map(|found| {
            let places = found.partitions.iter().map(|(topic, index)| (topic.to_string(), *index));
            let (id, seconds) = (super::one_line(&found.id), transaction::age_seconds(&found).unwrap_or_default());
            let cause = if found.state == "Ongoing" {
                Cause::OpenTransaction { id, seconds, timeout: found.timeout.as_secs() }
            } else {
                Cause::MarkersMissing { id, seconds }
            };
            Finding { cause, partitions: places.filter(|place| seen.partitions.contains_key(place)).collect() }
        });
        findings.filter(|finding| !finding.partitions.is_empty()).collect()
    }

    async fn look(&self, admin: &Operations, nodes: &Operations) -> Result<Seen, Failure> {
        let cluster = admin.describe_cluster().await.map_err(Failure::Cluster)?;
        let topics = match &self.topic {
            Some(topic) => vec![self.cluster.topic(topic).await?],
            None => {
                let topics = admin.list_topics().await.map_err(Failure::Cluster)?;
                topics.into_values().filter_map(Result::ok).collect()
            }
        };
        let mut seen = Seen::default();
        for topic in topics {
            let places =
                topic.partitions.into_iter().map(|(index, partition)| ((topic.name.to_string(), index), partition));
            seen.partitions.extend(places);
        }
        let replicas = seen.partitions.values().flat_map(|partition| partition.replicas.iter().copied());
        seen.nodes = replicas.map(|node| (node, NodeSeen::Down)).collect();
        let asked = cluster.nodes.into_values().map(|node| {
            let nodes = nodes.clone();
            let address = format!("{}:{}", node.host, node.port);
            (node.id, tokio::spawn(async move { NodeSeen::new(address, nodes.describe_log_dirs(node.id).await) }))
        });
        for (id, answer) in asked.collect::<Vec<_>>() {
            let node = answer.await.expect("asking a node does not panic");
            seen.nodes.insert(id, node);
        }
        Ok(seen)
    }
}

/// Topic and partition.
type Place = (String, i32);

#[derive(Debug, Default)]
struct Seen {
    nodes: BTreeMap<i32, NodeSeen>,
    partitions: BTreeMap<Place, PartitionDescription>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum NodeSeen {
    /// The others do not list it.
    Down,
    /// The others reach it, and this machine does not.
    OutOfReach {
        address: String,
        error: String,
    },
    Up {
        disk_is_full: bool,
    },
}

impl NodeSeen {
    fn new(address: String, answer: Result<Vec<kauri_client::admin::LogDirectory>, AdminError>) -> Self {
        match answer {
            Ok(directories) => {
                Self::Up { disk_is_full: directories.iter().any(|directory| directory.usable_bytes == Some(0)) }
            }
            // It speaks, so it is there.
            Err(AdminError::Refused { error, .. }) => Self::Up { disk_is_full: error == ErrorCode::KafkaStorageError },
            Err(error) => Self::OutOfReach { address, error: error.to_string() },
        }
    }
}

/// Why a partition cannot be written, or soon might not be.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    /// So many of the nodes that hold it are down that the others are no majority.
    NoMajority { down: Vec<i32>, of: usize },
    /// A majority is up and elects nobody.
    NoLeader { nodes: Vec<i32> },
    /// Who leads it cannot be reached from here.
    LeaderOutOfReach { node: i32, address: String, error: String },
    /// No majority of its disks has room.
    DisksFull { nodes: Vec<i32> },
    /// It can be written, and lacks a replica.
    NotInSync { nodes: Vec<i32> },
    /// It can be written, and a transaction holds its last stable offset back.
    OpenTransaction { id: String, seconds: i64, timeout: u64 },
    /// The same, and the transaction is decided.
    MarkersMissing { id: String, seconds: i64 },
    /// It can be written, and its move does not advance.
    MoveBlocked { obstacle: String },
    /// Of no partition: a node is down for long.
    NodeDown { node: i32, time: Duration },
    /// Of no partition: a node is down, and another one has its peer address.
    AddressTaken { node: i32, by: i32, address: String },
    /// Of no partition: a node is in maintenance.
    InMaintenance { node: i32 },
    /// Of no partition: every node has had a newer build for long.
    NotFinalized { level: i16, time: Duration },
}

impl Cause {
    const fn stops(&self) -> bool {
        matches!(
            self,
            Self::NoMajority { .. } | Self::NoLeader { .. } | Self::LeaderOutOfReach { .. } | Self::DisksFull { .. }
        )
    }

    const fn name(&self) -> &'static str {
        match self {
            Self::NoMajority { .. } => "no-majority",
            Self::NoLeader { .. } => "no-leader",
            Self::LeaderOutOfReach { .. } => "leader-out-of-reach",
            Self::DisksFull { .. } => "disks-full",
            Self::NotInSync { .. } => "not-in-sync",
            Self::OpenTransaction { .. } => "open-transaction",
            Self::MarkersMissing { .. } => "markers-missing",
            Self::MoveBlocked { .. } => "move-blocked",
            Self::NodeDown { .. } => "node-down",
            Self::AddressTaken { .. } => "peer-address-taken",
            Self::InMaintenance { .. } => "node-in-maintenance",
            Self::NotFinalized { .. } => "upgrade-not-finalized",
        }
    }

    fn why(&self) -> String {
        match self {
            Self::NoMajority { down, of } => {
                format!("of the {of} nodes that hold them, {} do not answer: {}", down.len(), list(down))
            }
            Self::MoveBlocked { obstacle } => obstacle.clone(),
            Self::NodeDown { node, time } => format!("node {node} is down for at least {}", span(*time)),
            Self::AddressTaken { node, by, address } => {
                format!("node {node} is down, and node {by} has its peer address {address}")
            }
            Self::InMaintenance { node } => format!("node {node} leads nothing, and is not replaced while it is down"),
            Self::NotFinalized { level, time } => {
                format!(
                    "the cluster has feature level {level}, and every node has known a newer one for {}",
                    span(*time)
                )
            }
            Self::NoLeader { nodes } => format!("the nodes {} are up and elect no leader", list(nodes)),
            Self::LeaderOutOfReach { node, address, error } => {
                format!("node {node} leads them, and {address} cannot be reached from here: {error}")
            }
            Self::DisksFull { nodes } => format!("the disks of the nodes {} are full", list(nodes)),
            Self::NotInSync { nodes } => {
                format!("they can be written, but the replicas on the nodes {} are down or behind", list(nodes))
            }
            Self::OpenTransaction { id, seconds, timeout } => format!(
                "read_committed consumers wait for the transaction of {id}, which is open for {seconds} s and times out after {timeout} s"
            ),
            Self::MarkersMissing { id, seconds } => {
                format!(
                    "the transaction of {id} began {seconds} s ago and is decided, but some of its markers are not written"
                )
            }
        }
    }

    fn advice(&self) -> &'static str {
        match self {
            Self::NoMajority { .. } => {
                "start them again; if their disks are lost for good, read docs/recover.md before you start anything"
            }
            Self::NoLeader { .. } => {
                "check the end of their logs, and kauri_held_replicas and kauri_damaged_replicas in their metrics"
            }
            Self::LeaderOutOfReach { .. } => {
                "its `advertised` must be an address that clients reach: change its configuration, or allow \
                 connections from this machine"
            }
            Self::DisksFull { .. } => {
                "make room: `kauri topic configure TOPIC --set retention.bytes=...`, `kauri topic delete-records`, or a larger disk"
            }
            Self::NotInSync { .. } => "start the nodes that are down; their replicas catch up automatically",
            Self::OpenTransaction { .. } => {
                "check its producer; wait for the timeout, or use `kauri transaction abort ID`"
            }
            Self::MarkersMissing { .. } => "make all these partitions writable; the markers follow automatically",
            Self::MoveBlocked { .. } => {
                "remove the obstacle; `kauri topic reassign TOPIC --cancel` cancels a move, and `kauri node activate` a removal"
            }
            Self::NodeDown { .. } => "start it, or remove it with `kauri node remove NODE`",
            Self::AddressTaken { .. } => {
                "start the old node at another address, or run `kauri node replace OLD --with NEW`"
            }
            Self::InMaintenance { .. } => "when the work is done, restart it or run `kauri node activate NODE`",
            Self::NotFinalized { .. } => "run `kauri upgrade finalize` when you no longer need the old build",
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Finding {
    cause: Cause,
    partitions: Vec<Place>,
}

impl Seen {
    /// What is wrong, the worst first. Each partition has one cause at most.
    fn findings(&self) -> Vec<Finding> {
        let mut findings: BTreeMap<Cause, Vec<Place>> = BTreeMap::new();
        for (place, partition) in &self.partitions {
            if let Some(cause) = self.cause(partition) {
                findings.entry(cause).or_default().push(place.clone());
            }
        }
        findings.into_iter().map(|(cause, partitions)| Finding { cause, partitions }).collect()
    }

    /// A replica that a move is still filling or has dropped does not vote, and nothing is wrong with it.
    fn keep_voters(&mut self, balance: &Balance) {
        for it in moves::running(balance).into_values() {
            if let Some(partition) = self.partitions.get_mut(&(it.topic.clone(), it.partition)) {
                partition.replicas = moves::voters(partition, Some(it));
            }
        }
    }

    /// What the controller knows: blocked moves, and nodes that need an operator.
    fn findings_of(&self, balance: &Balance) -> Vec<Finding> {
        let mut findings: BTreeMap<Cause, Vec<Place>> = BTreeMap::new();
        for it in &balance.moves {
            let place = (it.topic.clone(), it.partition);
            if let Some(obstacle) = it.obstacle.clone().filter(|_| self.partitions.contains_key(&place)) {
                findings.entry(Cause::MoveBlocked { obstacle }).or_default().push(place);
            }
        }
        for (&node, status) in &balance.nodes {
            let down = status.down_for.filter(|time| *time >= LONG_DOWN).map(|time| Cause::NodeDown { node, time });
            let drained = status.is_in_maintenance.then_some(Cause::InMaintenance { node });
            let is_lost = status.down_for.is_some() && status.intent != Some(NodeIntent::Leaving);
            let mut others = balance.nodes.iter().filter(|(_, other)| is_lost && other.down_for.is_none());
            let taken = others.find(|(_, other)| other.peer_address == status.peer_address);
            let taken = taken.map(|(&by, other)| Cause::AddressTaken { node, by, address: other.peer_address.clone() });
            findings.extend(down.into_iter().chain(taken).chain(drained).map(|cause| (cause, Vec::new())));
        }
        if let Some(time) = balance.upgraded_for.filter(|time| *time >= LONG_UNFINALIZED) {
            findings.insert(Cause::NotFinalized { level: balance.feature_level, time }, Vec::new());
        }
        findings.into_iter().map(|(cause, partitions)| Finding { cause, partitions }).collect()
    }

    fn cause(&self, partition: &PartitionDescription) -> Option<Cause> {
        let replicas = &partition.replicas;
        let among = |is: &dyn Fn(&i32) -> bool| {
            let nodes: BTreeSet<i32> = replicas.iter().copied().filter(|node| is(node)).collect();
            nodes.into_iter().collect::<Vec<_>>()
        };
        // Without a majority nobody can decide that a node is down. Then it counts whether it answers here.
        let is_down = |node: &i32| match self.nodes.get(node) {
            None | Some(NodeSeen::Down) => true,
            Some(NodeSeen::OutOfReach { .. }) => partition.leader.is_none(),
            Some(NodeSeen::Up { .. }) => partition.offline.contains(node),
        };
        let is_full = |node: &i32| self.nodes.get(node) == Some(&NodeSeen::Up { disk_is_full: true });
        let is_majority = |count: usize| count > replicas.len() / 2;
        let (down, full) = (among(&is_down), among(&is_full));
        let Some(leader) = partition.leader else {
            return Some(if is_majority(replicas.len() - down.len()) {
                Cause::NoLeader { nodes: among(&|node| !is_down(node)) }
            } else {
                Cause::NoMajority { down, of: replicas.len() }
            });
        };
        if let Some(NodeSeen::OutOfReach { address, error }) = self.nodes.get(&leader) {
            return Some(Cause::LeaderOutOfReach { node: leader, address: address.clone(), error: error.clone() });
        }
        if !full.is_empty() && !is_majority(among(&|node| !is_down(node) && !is_full(node)).len()) {
            return Some(Cause::DisksFull { nodes: full });
        }
        let behind = among(&|node| !partition.in_sync.contains(node));
        (!behind.is_empty()).then_some(Cause::NotInSync { nodes: behind })
    }
}

impl Finding {
    fn text(&self) -> String {
        let Self { cause, partitions } = self;
        let mut named: Vec<String> =
            partitions.iter().take(NAMED_MAX).map(|(topic, index)| format!("{topic}-{index}")).collect();
        if partitions.len() > NAMED_MAX {
            named.push(format!("and {} more", partitions.len() - NAMED_MAX));
        }
        let mut text = format!("{}: {}", cause.name(), named.join(", ")).trim_end().to_owned() + "\n";
        writeln!(text, "  why: {}\n  do:  {}\n", cause.why(), cause.advice()).expect("it is a string");
        text
    }

    fn json(&self) -> Value {
        let partitions = self.partitions.iter().map(|(topic, index)| json!({ "topic": topic, "partition": index }));
        json!({
            "cause": self.cause.name(),
            "stops": self.cause.stops(),
            "why": self.cause.why(),
            "do": self.cause.advice(),
            "partitions": partitions.collect::<Vec<_>>(),
        })
    }
}

fn list(nodes: &[i32]) -> String {
    nodes.iter().map(i32::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const UP: NodeSeen = NodeSeen::Up { disk_is_full: false };
    const FULL: NodeSeen = NodeSeen::Up { disk_is_full: true };

    /// The cause for one partition on the nodes 1, 2 and 3.
    fn cause(nodes: [NodeSeen; 3], leader: Option<i32>, in_sync: &[i32]) -> Option<Cause> {
        let partition = PartitionDescription {
            leader,
            leader_epoch: 1,
            replicas: vec![1, 2, 3],
            in_sync: in_sync.to_vec(),
            offline: Vec::new(),
        };
        let seen = Seen {
            nodes: (1..).zip(nodes).collect(),
            partitions: BTreeMap::from([(("orders".to_owned(), 0), partition)]),
        };
        let mut findings = seen.findings();
        assert!(findings.len() <= 1);
        findings.pop().map(|finding| finding.cause)
    }

    #[test]
    fn an_upgrade_is_named_when_it_is_not_finalized_for_a_week() {
        let findings = |days: u64| {
            let balance = Balance {
                controller: 1,
                mode: "auto".to_owned(),
                pinned_partitions: 0,
                feature_level: 1,
                upgraded_for: Some(Duration::from_secs(days * 24 * 60 * 60)),
                nodes: BTreeMap::new(),
                moves: Vec::new(),
            };
            Seen::default().findings_of(&balance).iter().map(Finding::text).collect::<String>()
        };
        assert_eq!(findings(6), "");
        assert!(findings(7).contains("kauri upgrade finalize"));
    }

    #[test]
    fn a_partition_that_is_well_has_no_cause() {
        assert_eq!(cause([UP, UP, UP], Some(1), &[1, 2, 3]), None);
    }

    #[test]
    fn two_of_three_nodes_that_are_down_are_named() {
        let found = cause([UP, NodeSeen::Down, NodeSeen::Down], None, &[1]);
        assert_eq!(found, Some(Cause::NoMajority { down: vec![2, 3], of: 3 }));
        let finding = Finding { cause: found.unwrap(), partitions: vec![("orders".to_owned(), 0)] };
        let text = "no-majority: orders-0\n  why: of the 3 nodes that hold them, 2 do not answer: 2, 3\n  do:  start them again";
        assert!(finding.text().starts_with(text), "{}", finding.text());
        assert!(finding.cause.stops());
    }

    /// The last of them cannot know that the others will not be back in a moment.
    #[test]
    fn nodes_that_are_listed_and_do_not_answer_are_named_as_well() {
        let gone = || NodeSeen::OutOfReach { address: "n:9092".to_owned(), error: "refused".to_owned() };
        assert_eq!(cause([gone(), UP, gone()], None, &[1, 2, 3]), Some(Cause::NoMajority { down: vec![1, 3], of: 3 }));
    }

    #[test]
    fn a_majority_that_elects_nobody_is_not_blamed_on_nodes_that_are_down() {
        let found = cause([UP, UP, NodeSeen::Down], None, &[1, 2]);
        assert_eq!(found, Some(Cause::NoLeader { nodes: vec![1, 2] }));
    }

    #[test]
    fn a_leader_that_only_others_reach_is_one_of_the_configuration() {
        let far = NodeSeen::OutOfReach { address: "inside:9092".to_owned(), error: "refused".to_owned() };
        let found = cause([far.clone(), UP, UP], Some(1), &[1, 2, 3]);
        let expected =
            Cause::LeaderOutOfReach { node: 1, address: "inside:9092".to_owned(), error: "refused".to_owned() };
        assert_eq!(found, Some(expected));
        assert_eq!(cause([far, UP, UP], Some(2), &[1, 2, 3]), None, "others lead");
    }

    #[test]
    fn full_disks_stop_a_partition_only_if_no_majority_has_room() {
        assert_eq!(cause([FULL, FULL, UP], Some(1), &[1, 2, 3]), Some(Cause::DisksFull { nodes: vec![1, 2] }));
        assert_eq!(cause([UP, FULL, NodeSeen::Down], Some(1), &[1, 2]), Some(Cause::DisksFull { nodes: vec![2] }));
        assert_eq!(cause([UP, FULL, UP], Some(1), &[1, 2, 3]), None);
    }

    #[test]
    fn a_replica_that_is_behind_stops_nothing() {
        let found = cause([UP, UP, NodeSeen::Down], Some(1), &[1, 2]).unwrap();
        assert_eq!(found, Cause::NotInSync { nodes: vec![3] });
        assert!(!found.stops());
    }
}
