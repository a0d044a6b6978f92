//! The scenarios and their arguments.
//!
//! tests/checks lists the scenarios that CI runs. tests/clients/README.md specifies members, workers, senders and
//! copiers.

mod burst;
mod catch_up;
mod compaction;
mod connect;
mod connections;
mod copiers;
mod delivery;
mod doctor;
mod elastic;
mod feed;
mod flip;
mod follower_fetch;
mod groups;
mod hostile;
mod kill;
mod many_groups;
mod members;
mod memory;
mod metrics;
mod migration;
mod partitions;
mod power_cut;
mod proxy;
mod queue;
mod recover;
mod replicas;
mod scripts;
mod sdk;
mod sdk_programs;
mod upgrade;
mod wipe;
mod writer;

use std::path::PathBuf;

use clap::Subcommand;

/// How much of a scenario to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    Quick,
    Full,
}

#[derive(Subcommand)]
pub enum Scenario {
    /// Kill a leader while a producer writes
    KillLeader,
    /// Kill all nodes while a producer writes
    KillAll,
    /// Kill a consumer group's coordinator, and then a member
    Groups,
    /// Run thousands of group members, and let a hundred join at once
    ManyGroups,
    /// Delete data directories while a producer writes
    Wipe,
    /// Add, drain, upgrade and remove nodes while a producer writes
    Elastic,
    /// Upgrade a loaded cluster from an older build, node by node, and go back
    Upgrade {
        /// The `kauri` of the older build
        old: PathBuf,
        /// The command of a copier
        #[arg(last = true, required = true)]
        copier: Vec<String>,
    },
    /// Measure produce latency while a fourth node is filled
    LargeMove,
    /// Check that a balanced cluster moves nothing
    BalanceRest,
    /// Grow from one node to thirty, and shrink again
    ThirtyNodes,
    /// Check that a fourth node evens out disk usage; needs root and 14 GiB of memory
    DiskBalance,
    /// Fill all disks, delete records and write again; needs root
    FullDisk,
    /// Corrupt sectors on two of three nodes
    Flip,
    /// Recover from the loss of two of three data directories
    Recover,
    /// Cut the power of one, two and all nodes while a producer writes
    PowerCut,
    /// Check that power cuts reveal a planted bug
    PowerCutPlanted,
    /// Check the Prometheus metrics
    Metrics,
    /// Check `kauri doctor` while nodes are killed
    Doctor,
    /// Check peak memory under full load
    Memory,
    /// Measure thousands of replicas on one node
    Replicas,
    /// Measure thousands of partitions on three nodes
    Partitions,
    /// Let a node catch up by snapshot
    CatchUp,
    /// Write, read and compact a topic while a node is killed
    Compaction,
    /// Connect thousands of clients to one node at once
    Burst,
    /// Serve 15,000 fetch sessions on one node
    Connections,
    /// Send malformed and abusive requests beside a normal client
    Hostile,
    /// Check the SDK, also while a node restarts
    Sdk,
    /// Run the same checks of the SDK on Apache Kafka
    SdkKafka { jars: PathBuf },
    /// Kill workers of Kafka Connect, and nodes
    Connect { jars: String },
    /// Move partitions and unregister a node with Kafka's tools
    ReassignTools { jars: PathBuf },
    /// Raise the feature level with kafka-features
    FeatureTool { jars: PathBuf },
    /// Kill and pause members of a consumer group, and kill nodes
    Members {
        /// The shell command of a member
        member: String,
    },
    /// Move a live group to the consumer protocol and back, and kill nodes
    Migration {
        kills: usize,
        /// The shell command of each member
        #[arg(required = true)]
        members: Vec<String>,
    },
    /// Kill and restart nodes under the workers of a share group
    Queue(queue::Options),
    /// Be a member of a consumer group, with the SDK
    SdkMember,
    /// Be a worker of a share group, with the SDK
    SdkWorker,
    /// Check that consumers in three racks read from followers
    FollowerFetch {
        /// The shell command of a member for each rack; the node of the last one is stopped
        #[arg(required = true, num_args = 3)]
        members: Vec<String>,
    },
    /// Kill programs that copy a topic exactly once, and nodes
    Copiers(copiers::Options),
    /// Compare the delivery reports of producers under faults with the stored records
    Delivery(delivery::Options),
    /// Run a command beside a cluster, whose addresses are in KAURI_BOOTSTRAP
    With {
        nodes: usize,
        /// Start Apache Kafka from the jars in this directory
        #[arg(long, value_name = "JARS")]
        apache_kafka: Option<PathBuf>,
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Start nodes, print them as a line of JSON, and kill them when standard input closes
    ///
    /// The input lines `kill ID` and `start ID [FLAG...]` kill a node and start it again. The flags are those of
    /// `kauri server`. Each line prints the nodes again. A node may not serve yet when it is printed.
    Cluster(scripts::ClusterOptions),
}

impl Scenario {
    /// Panics if a check fails.
    pub fn run(self, extent: Extent) {
        match self {
            Self::KillLeader => kill::leader(extent),
            Self::KillAll => kill::all(extent),
            Self::Groups => groups::run(extent),
            Self::ManyGroups => many_groups::run(extent),
            Self::Wipe => wipe::run(extent),
            Self::Elastic => elastic::run(extent),
            Self::Upgrade { old, copier } => upgrade::run(&old, copier),
            Self::LargeMove => elastic::measure_a_move(extent),
            Self::BalanceRest => elastic::rest(extent),
            Self::ThirtyNodes => elastic::thirty_nodes(extent),
            Self::DiskBalance => scripts::disk_balance(),
            Self::FullDisk => scripts::full_disk(),
            Self::Flip => flip::run(extent),
            Self::Recover => recover::run(extent),
            Self::PowerCut => power_cut::run(extent),
            Self::PowerCutPlanted => power_cut::planted(extent),
            Self::Metrics => metrics::run(),
            Self::Doctor => doctor::run(),
            Self::Memory => memory::run(extent),
            Self::Replicas => replicas::run(extent),
            Self::Partitions => partitions::run(extent),
            Self::CatchUp => catch_up::run(extent),
            Self::Compaction => compaction::run(extent),
            Self::Burst => burst::run(extent),
            Self::Connections => connections::run(extent),
            Self::Hostile => hostile::run(extent),
            Self::Sdk => sdk::on_kauri(),
            Self::SdkKafka { jars } => sdk::on_apache_kafka(&jars),
            Self::Connect { jars } => connect::run(extent, &jars),
            Self::ReassignTools { jars } => scripts::reassign_tools(&jars),
            Self::FeatureTool { jars } => scripts::feature_tool(&jars),
            Self::Members { member } => members::run(extent, &member),
            Self::Migration { kills, members } => migration::run(kills, &members),
            Self::Queue(options) => queue::run(extent, options),
            Self::SdkMember => sdk_programs::member(),
            Self::SdkWorker => sdk_programs::worker(),
            Self::FollowerFetch { members } => follower_fetch::run(&members),
            Self::Copiers(options) => copiers::run(options),
            Self::Delivery(options) => delivery::run(&options),
            Self::With { nodes, apache_kafka, command } => scripts::with(nodes, apache_kafka.as_deref(), &command),
            Self::Cluster(options) => scripts::serve(options),
        }
    }
}

fn name_and_value(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("it has no `=`")?;
    Ok((name.to_owned(), value.to_owned()))
}
