//! `kauri cluster status`: the health of nodes and partitions, as one node reports it.
//!
//! [`Status::of`] derives the status from the metadata. A node is down if a partition lists it and the cluster does
//! not. Without a majority the metadata is stale, so the command also asks each node for its groups' voters.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    io::{self, IsTerminal as _},
    time::Duration,
};

use clap::{Args, Subcommand};
use kauri_client::{
    Admin, Error,
    admin::{ClusterDescription, PartitionDescription, TopicDescription},
    error::AdminError,
    sans_io::RawAdmin,
};
use kauri_protocol::messages::describe_replicas::{METADATA_TOPIC, ReplicaReport};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{
    cluster::{Cluster, block_on},
    failure::{CommandError, ExitStatus, Failure, reason},
    majority::{Racks, has_majority},
    say, say_bytes,
};

/// How many unhealthy partitions are listed by name.
const NAMED_MAX: usize = 20;
/// How long a node may take to respond.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// Clears the screen and moves the cursor to the top.
const CLEAR: &str = "\u{1b}[2J\u{1b}[H";

/// Shows the status of a cluster, or gives a copy of a cluster a new id
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kauri cluster status\n  kauri cluster status --watch")]
pub(super) struct ClusterCommand {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
#[expect(clippy::large_enum_variant, reason = "a process parses one command")]
enum Action {
    Status(Show),
    NewId(super::recover::NewId),
}

/// Shows the nodes, and the partitions that are leaderless, under-replicated or dependent on one rack
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri cluster status --bootstrap one.example.com:9092\n  \
                        kauri cluster status --watch 5s\n  \
                        kauri cluster status --json\n\n\
                        Exits with 1 if the metadata has no majority. `kauri doctor` checks partitions too.")]
struct Show {
    /// Refresh at this interval, until Ctrl-C
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "2s", value_parser = super::time::seconds)]
    watch: Option<Duration>,
    /// Print a JSON object, with --watch one per line
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Why `kauri cluster status` fails.
#[derive(Debug, thiserror::Error)]
enum StatusError {
    #[error("a majority of the metadata voters is down or cut off: start them again; `kauri doctor` names them")]
    NoMetadataMajority,
}

impl CommandError for StatusError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Failed
    }
}

impl ClusterCommand {
    pub(super) fn run(self) -> Result<(), Failure> {
        match self.action {
            Action::Status(show) => block_on(show.run()),
            Action::NewId(new_id) => new_id.run(),
        }
    }
}

impl Show {
    async fn run(self) -> Result<(), Failure> {
        let (admin, nodes) = (self.cluster.admin()?, self.cluster.admin_within(NODE_TIMEOUT)?);
        let clears = self.watch.is_some() && !self.json && io::stdout().is_terminal();
        loop {
            let status = fetch_status(&admin, &nodes).await;
            let is_stopped = status.as_ref().is_ok_and(|status| status.has_metadata_majority == Some(false));
            let text = match (status, self.json, self.watch) {
                (Ok(status), true, Some(_)) => format!("{}\n", status.json()),
                (Ok(status), true, None) => format!("{:#}\n", status.json()),
                (Ok(status), false, _) => status.text(),
                (Err(error), _, None) => return Err(Failure::Cluster(error)),
                // With --watch, keep polling until the cluster is back.
                (Err(error), true, Some(_)) => format!("{}\n", json!({ "error": reason(&error) })),
                (Err(error), false, Some(_)) => format!("could not get the cluster status: {}\n", reason(&error)),
            };
            if clears {
                // Write raw bytes, because `say` would escape the terminal control sequence.
                say_bytes(CLEAR.as_bytes())?;
            }
            say(&text)?;
            let Some(interval) = self.watch else {
                return if is_stopped { Err(StatusError::NoMetadataMajority.into()) } else { Ok(()) };
            };
            tokio::time::sleep(interval).await;
        }
    }
}

async fn fetch_status(admin: &Admin, nodes: &Admin) -> Result<Status, Error> {
    let (cluster, topics) = (admin.describe_cluster().await?, admin.describe_all_topics().await?);
    let topics: Vec<TopicDescription> = topics.into_values().filter_map(Result::ok).collect();
    let mut responses = JoinSet::new();
    for node in cluster.nodes.keys().copied() {
        let nodes = nodes.clone();
        responses.spawn(async move { (node, nodes.describe_replicas(node, None).await) });
    }
    let (mut unresponsive, mut reports) = (BTreeSet::new(), Vec::new());
    while let Some(joined) = responses.join_next().await {
        match joined.expect("a request task does not panic") {
            (_, Ok(response)) => reports.extend(response.replicas),
            (node, Err(Error::Admin(AdminError::TimedOut { .. }))) => drop(unresponsive.insert(node)),
            // A node that responds with an error is up.
            (_, Err(_)) => {}
        }
    }
    Ok(Status::of(&cluster, &topics, &unresponsive).with_voters(&Racks::of(&cluster), reports))
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Status {
    cluster: String,
    nodes: BTreeMap<i32, NodeStatus>,
    topics: usize,
    partitions: usize,
    /// Partitions that can be neither written nor read.
    leaderless: Vec<UnhealthyPartition>,
    /// Partitions that one more failure may leave without a leader.
    under_replicated: Vec<UnhealthyPartition>,
    /// Whether some node reaches a majority of the metadata voters. `None` if no node has described its replicas.
    has_metadata_majority: Option<bool>,
    /// The partitions that the loss of each rack would stop, including the metadata group.
    dependent_on_rack: BTreeMap<String, Vec<(String, i32)>>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct NodeStatus {
    /// `None` if the node is down.
    address: Option<String>,
    /// The cluster lists the node, but it does not respond to this machine.
    is_unresponsive: bool,
    rack: Option<String>,
    leads: usize,
    replicas: usize,
}

#[derive(Debug, PartialEq, Eq)]
struct UnhealthyPartition {
    topic: String,
    partition: i32,
    /// Nodes with a replica that is not in sync.
    missing: Vec<i32>,
}

impl Status {
    fn of(cluster: &ClusterDescription, topics: &[TopicDescription], unresponsive: &BTreeSet<i32>) -> Self {
        let node = |(id, node): (&i32, &kauri_client::admin::Node)| {
            let address = Some(format!("{}:{}", node.host, node.port));
            let rack = node.rack.as_ref().map(ToString::to_string);
            (*id, NodeStatus { address, is_unresponsive: unresponsive.contains(id), rack, ..NodeStatus::default() })
        };
        let mut status = Self {
            cluster: cluster.cluster_id.to_string(),
            nodes: cluster.nodes.iter().map(node).collect(),
            topics: topics.len(),
            ..Self::default()
        };
        for topic in topics {
            for (index, partition) in &topic.partitions {
                status.add(&topic.name, *index, partition);
            }
        }
        status
    }

    /// Adds what the replicas of all nodes report about their groups.
    fn with_voters(mut self, racks: &Racks, mut reports: Vec<ReplicaReport>) -> Self {
        reports.retain(|report| !report.voters.is_empty());
        let of_metadata = reports.iter().filter(|report| &*report.topic == METADATA_TOPIC);
        self.has_metadata_majority = of_metadata.map(|report| has_majority(report, |voter| voter.is_up)).max();
        reports.sort_by_key(|report| report.applied_index);
        let newest: BTreeMap<_, _> =
            reports.iter().map(|it| ((it.topic.to_string(), it.partition_index), it)).collect();
        for (key, report) in newest {
            for rack in racks.needed_by(report) {
                self.dependent_on_rack.entry(rack.clone()).or_default().push(key.clone());
            }
        }
        self
    }

    fn add(&mut self, topic: &str, index: i32, partition: &PartitionDescription) {
        self.partitions += 1;
        for node in &partition.replicas {
            self.nodes.entry(*node).or_default().replicas += 1;
        }
        for node in &partition.offline {
            // Metadata still lists a node for a while after it went down.
            let node = self.nodes.entry(*node).or_default();
            (node.address, node.is_unresponsive) = (None, false);
        }
        if let Some(leader) = partition.leader {
            self.nodes.entry(leader).or_default().leads += 1;
        }
        let in_sync: BTreeSet<&i32> = partition.in_sync.iter().collect();
        let missing: Vec<i32> = partition.replicas.iter().filter(|node| !in_sync.contains(node)).copied().collect();
        let list = match partition.leader {
            None => &mut self.leaderless,
            Some(_) if !missing.is_empty() => &mut self.under_replicated,
            Some(_) => return,
        };
        list.push(UnhealthyPartition { topic: topic.to_owned(), partition: index, missing });
    }

    fn text(&self) -> String {
        let Self { cluster, topics, partitions, .. } = self;
        let mut text = format!("cluster {cluster}  topics {topics}  partitions {partitions}\n");
        for (id, node) in &self.nodes {
            let address = node.address.as_deref().unwrap_or("DOWN");
            let rack = node.rack.as_ref().map_or_else(String::new, |rack| format!("  rack {rack}"));
            let unresponsive = if node.is_unresponsive { "  DOES NOT ANSWER" } else { "" };
            let (leads, replicas) = (node.leads, node.replicas);
            writeln!(text, "  node {id}  {address}{unresponsive}{rack}  leads {leads}  replicas {replicas}")
                .expect("writing to a String cannot fail");
        }
        let lists = [
            (&self.leaderless, "without a leader: a majority of their nodes is down, or an election is under way"),
            (&self.under_replicated, "with replicas that are not in sync: one more failure may stop them"),
        ];
        for (unhealthy, what) in lists {
            if unhealthy.is_empty() {
                continue;
            }
            writeln!(text, "{} partitions {what}", unhealthy.len()).expect("writing to a String cannot fail");
            for one in unhealthy.iter().take(NAMED_MAX) {
                let nodes: Vec<String> = one.missing.iter().map(i32::to_string).collect();
                let nodes = if nodes.is_empty() { String::new() } else { format!("  not on {}", nodes.join(",")) };
                writeln!(text, "  {}-{}{nodes}", one.topic, one.partition).expect("writing to a String cannot fail");
            }
            if unhealthy.len() > NAMED_MAX {
                writeln!(text, "  and {} more", unhealthy.len() - NAMED_MAX).expect("writing to a String cannot fail");
            }
        }
        for (rack, keys) in &self.dependent_on_rack {
            let partitions = keys.iter().filter(|(topic, _)| topic != METADATA_TOPIC).count();
            let metadata = if partitions < keys.len() { "the metadata and " } else { "" };
            writeln!(
                text,
                "the loss of rack {rack} would stop {metadata}{partitions} partitions; `kauri doctor` names them"
            )
            .expect("writing to a String cannot fail");
        }
        if self.has_metadata_majority.is_none() {
            text.push_str(
                "not checked: the metadata majority and racks, which needs Kauri and Describe on the cluster\n",
            );
        }
        if self.has_metadata_majority == Some(false) {
            text.push_str("the metadata has no majority: topics cannot change, and this status may be stale\n");
        } else if self.nodes.values().any(|node| node.is_unresponsive) {
            text.push_str("nodes do not answer: their status may be stale; `kauri doctor` says more\n");
        } else if self.leaderless.is_empty() && self.under_replicated.is_empty() {
            text.push_str("all partitions have a leader, and all replicas are in sync\n");
        }
        text
    }

    fn json(&self) -> Value {
        let nodes = self.nodes.iter().map(|(id, node)| {
            json!({
                "node": id,
                "up": node.address.is_some() && !node.is_unresponsive,
                "address": node.address,
                "rack": node.rack,
                "leads": node.leads,
                "replicas": node.replicas,
            })
        });
        let unhealthy = |list: &[UnhealthyPartition]| {
            let one = |one: &UnhealthyPartition| json!({ "topic": one.topic, "partition": one.partition, "not_in_sync": one.missing });
            list.iter().map(one).collect::<Vec<_>>()
        };
        let dependent = self.dependent_on_rack.iter().flat_map(|(rack, keys)| {
            keys.iter().map(move |(topic, partition)| json!({ "rack": rack, "topic": topic, "partition": partition }))
        });
        json!({
            "cluster": self.cluster,
            "topics": self.topics,
            "partitions": self.partitions,
            "nodes": nodes.collect::<Vec<_>>(),
            "leaderless": unhealthy(&self.leaderless),
            "under_replicated": unhealthy(&self.under_replicated),
            "metadata_majority": self.has_metadata_majority,
            "dependent_on_rack": dependent.collect::<Vec<_>>(),
        })
    }
}

#[cfg(test)]
mod tests {
    use kauri_client::admin::Node;
    use kauri_protocol::messages::describe_replicas::VoterReport;

    use super::*;

    fn cluster(nodes: &[i32]) -> ClusterDescription {
        let node = |id: &i32| {
            let mut node = Node::default();
            (node.id, node.host, node.port) = (*id, format!("n{id}"), 9092);
            (*id, node)
        };
        let mut cluster = ClusterDescription::default();
        cluster.cluster_id = "c".into();
        cluster.controller = Some(1);
        cluster.nodes = nodes.iter().map(node).collect();
        cluster
    }

    fn topic(partitions: &[(Option<i32>, &[i32])]) -> TopicDescription {
        let partition = |(leader, in_sync): &(Option<i32>, &[i32])| {
            let mut partition = PartitionDescription::default();
            partition.leader = *leader;
            partition.leader_epoch = 1;
            partition.replicas = vec![1, 2, 3];
            partition.in_sync = in_sync.to_vec();
            partition
        };
        let partitions = (0..).zip(partitions.iter().map(partition)).collect();
        let mut topic = TopicDescription::default();
        topic.name = "t".into();
        topic.partitions = partitions;
        topic
    }

    #[test]
    fn a_healthy_cluster_is_reported_as_healthy() {
        let status =
            Status::of(&cluster(&[1, 2, 3]), &[topic(&[(Some(1), &[1, 2, 3]), (Some(2), &[3, 2, 1])])], &[].into());
        let expected = "cluster c  topics 1  partitions 2\n  \
                        node 1  n1:9092  leads 1  replicas 2\n  \
                        node 2  n2:9092  leads 1  replicas 2\n  \
                        node 3  n3:9092  leads 0  replicas 2\n\
                        all partitions have a leader, and all replicas are in sync\n";
        assert_eq!(Status { has_metadata_majority: Some(true), ..status }.text(), expected);
    }

    /// Without a majority, the metadata stays stale indefinitely.
    #[test]
    fn listed_nodes_that_do_not_respond_are_flagged() {
        let status = Status::of(&cluster(&[1, 2, 3]), &[topic(&[(Some(1), &[1, 2, 3])])], &[2, 3].into());
        let text = status.text();
        assert!(text.contains("  node 1  n1:9092  leads 1  replicas 1\n"), "{text}");
        assert!(text.contains("  node 2  n2:9092  DOES NOT ANSWER  leads 0  replicas 1\n"), "{text}");
        assert!(text.contains("may be stale") && !text.contains("all partitions have a leader"), "{text}");
        assert_eq!((&status.json()["nodes"][0]["up"], &status.json()["nodes"][1]["up"]), (&true.into(), &false.into()));
    }

    #[test]
    fn down_nodes_and_unhealthy_partitions_are_listed() {
        let status = Status::of(&cluster(&[1, 2]), &[topic(&[(Some(1), &[1, 2]), (None, &[2])])], &[].into());
        let text = status.text();
        assert!(text.contains("node 3  DOWN  leads 0  replicas 2"), "{text}");
        assert!(text.contains("1 partitions without a leader") && text.contains("  t-1  not on 1,3\n"), "{text}");
        assert!(text.contains("one more failure may stop them\n  t-0  not on 3\n"), "{text}");
        let json = status.json();
        assert_eq!(
            json["nodes"][2],
            json!({ "node": 3, "up": false, "address": null, "rack": null, "leads": 0, "replicas": 2 })
        );
        assert_eq!(json["leaderless"], json!([{ "topic": "t", "partition": 1, "not_in_sync": [1, 3] }]));
    }

    #[test]
    fn metadata_voters_in_one_of_three_racks_or_without_a_majority_are_reported() {
        let text = |racks: &str, down: &[i32]| {
            let mut cluster = cluster(&[1, 2, 3, 4]);
            cluster.nodes.values_mut().zip(racks.split(',')).for_each(|(node, rack)| node.rack = Some(rack.into()));
            let voter = |node_id| VoterReport { node_id, is_up: !down.contains(&node_id), ..Default::default() };
            let report = ReplicaReport {
                topic: METADATA_TOPIC.into(),
                voters: (1..=3).map(voter).collect(),
                ..Default::default()
            };
            Status::of(&cluster, &[], &[].into()).with_voters(&Racks::of(&cluster), vec![report]).text()
        };
        assert!(text("a,a,b,c", &[]).contains("the loss of rack a would stop the metadata"));
        assert!(!text("a,b,c,a", &[1]).contains("metadata") && !text("a,a,b,b", &[]).contains("metadata"));
        assert!(text("a,b,c,a", &[1, 2]).contains("the metadata has no majority"));
    }
}
