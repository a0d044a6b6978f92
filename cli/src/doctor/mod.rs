//! `kauri doctor`: why partitions cannot be written, what holds their consumers back, and what to do.
//!
//! [`ClusterView::findings`] combines the reports of all replicas. Invariant: a partition counts as writable only if
//! its leader confirms it, has a majority of working voters, and applies its appended entries. Changes nothing.

mod cause;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    pin::Pin,
    time::Duration,
};

use clap::Args;
use kauri_client::{
    Admin, Error,
    admin::{Balance, NodeIntent, TransactionDescription},
    error::AdminError,
    sans_io::RawAdmin,
};
use kauri_console::{Diagnosis, inspect};
use kauri_protocol::messages::describe_replicas::{
    GivenUpReport, METADATA_TOPIC, ReplicaReport, TierProblemReport, VoterReport,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use self::cause::{Cause, Tiering};
use super::{
    cluster::{Cluster, block_on},
    failure::{CommandError, ExitStatus, Failure, reason},
    majority::{Racks, USUAL_FACTOR, count_hosts, has_majority, shared_hosts, unnamed_hosts},
    say,
};

/// How many partitions a finding lists by name.
const NAMED_MAX: usize = 20;
/// How long a node may take to describe its replicas.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the command rechecks a partition that seems unavailable. An election or a write takes less.
const ELECTION_WAIT: Duration = Duration::from_secs(4);

/// A node that has been down for less than this is probably restarting.
const LONG_DOWN: Duration = Duration::from_secs(10 * 60);
/// An upgrade that has not been finalized is reported after this time.
const LONG_UNFINALIZED: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// Requests to remote storage that have failed for less than this may succeed by themselves.
const LONG_FAILING: Duration = Duration::from_secs(10 * 60);
/// Only older transactions are reported.
const OLD_TRANSACTION: Duration = Duration::from_secs(10);

/// Says why partitions cannot be written or read, and what to do
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri doctor --bootstrap one.example.com:9092\n  \
                        kauri doctor orders\n  \
                        kauri doctor --json\n\n\
                        Exit code: 0 if everything can be written, 1 if something cannot, or if records are lost or unreadable.\n\
                        A mirror topic that takes imports counts as writable.")]
pub(super) struct Doctor {
    /// Only this topic
    topic: Option<String>,
    /// Print a JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Why `kauri doctor` fails.
#[derive(Debug, thiserror::Error)]
enum DoctorError {
    #[error("partitions that cannot be written: {0}")]
    NotWritable(usize),
    #[error("some records are lost or cannot be read; the findings say what to do")]
    NotReadable,
}

impl CommandError for DoctorError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Failed
    }
}

impl Doctor {
    pub(super) fn run(self) -> Result<(), Failure> {
        block_on(self.report())
    }

    async fn report(self) -> Result<(), Failure> {
        if let Some(topic) = &self.topic {
            self.cluster.topic(topic).await?;
        }
        let examiner = Examiner {
            admin: self.cluster.admin()?,
            topic: self.topic,
            node_timeout: NODE_TIMEOUT,
            settle_timeout: ELECTION_WAIT,
        };
        let examined = examiner.examine().await.map_err(|error| match error.code() {
            Some(_) => Failure::Administration { what: "the nodes do not describe their replicas".to_owned(), error },
            None => Failure::Cluster(error),
        })?;
        let (text, nodes) =
            (examined.findings.iter().map(Finding::text).collect::<String>(), examined.seen.nodes.len());
        let withholds_records = examined.findings.iter().any(|finding| finding.cause.withholds_records());
        let diagnosis = examined.diagnosis();
        let Diagnosis { partitions: all, stopped, mirrored, metadata_stopped, .. } = diagnosis;
        if self.json {
            say(&format!("{:#}\n", json!(diagnosis)))?;
        } else {
            say(&text)?;
            if metadata_stopped {
                say("the metadata cannot be written: topics cannot change, and new producers may get no id\n")?;
            }
            if stopped > 0 {
                say(&format!("{stopped} of {all} partitions cannot be written\n"))?;
            } else if mirrored > 0 {
                say(&format!("{mirrored} of {all} partitions are mirrors, which take no writes of producers\n"))?;
            } else if !metadata_stopped {
                say(&format!("{all} partitions on {nodes} nodes can be written\n"))?;
            }
        }
        match stopped + usize::from(metadata_stopped) {
            0 if withholds_records => Err(DoctorError::NotReadable.into()),
            0 => Ok(()),
            stopped => Err(DoctorError::NotWritable(stopped).into()),
        }
    }
}

/// The same examination with shorter waits, because a page repeats it and may show an election in progress.
pub(super) fn for_console(
    admin: Admin,
    topic: Option<String>,
) -> Pin<Box<dyn Future<Output = Result<Diagnosis, Error>> + Send>> {
    let examiner = Examiner { admin, topic, node_timeout: inspect::NODE_TIMEOUT, settle_timeout: 2 * POLL_INTERVAL };
    Box::pin(async move { Ok(examiner.examine().await?.diagnosis()) })
}

struct Examiner {
    admin: Admin,
    /// `None`: all topics.
    topic: Option<String>,
    node_timeout: Duration,
    /// How long a partition that seems unavailable is rechecked.
    settle_timeout: Duration,
}

struct Examined {
    seen: ClusterView,
    findings: Vec<Finding>,
    balance: Option<Balance>,
}

impl Examined {
    fn diagnosis(self) -> Diagnosis {
        let stopping = self.findings.iter().filter(|finding| finding.cause.stops());
        let mut stopped: BTreeSet<&TopicPartition> = stopping.flat_map(|finding| &finding.partitions).collect();
        let metadata_stopped = stopped.remove(&metadata_partition());
        let mirrors = self.findings.iter().filter(|finding| matches!(finding.cause, Cause::Mirror(_)));
        Diagnosis {
            partitions: self.seen.partitions.len() - 1,
            stopped: stopped.len(),
            mirrored: mirrors.map(|finding| finding.partitions.len()).sum(),
            metadata_stopped,
            findings: self.findings.into_iter().map(Finding::into_report).collect(),
            balance: self.balance,
        }
    }
}

impl Examiner {
    async fn examine(&self) -> Result<Examined, Error> {
        let nodes = self.admin.clone().timeout(self.node_timeout);
        let (polled, balance, transactions) = tokio::join!(
            self.poll_until_settled(&nodes),
            nodes.describe_balance(&[]),
            inspect::running_transactions(&nodes, self.node_timeout, self.topic.as_deref(), |_| true),
        );
        // Ignore errors of the controller and the coordinators: other findings already report those.
        let ((seen, mut findings), balance) = (polled?, balance.ok());
        findings.extend(balance.iter().flat_map(|balance| seen.findings_of(balance)));
        if let Some(balance) = &balance {
            let unnamed = unnamed_hosts(balance, self.node_timeout).await.into_iter();
            let causes = unnamed.map(|(address, nodes)| Cause::HostNotSet { nodes, address });
            findings.extend(causes.map(|cause| Finding { cause, partitions: Vec::new() }));
        }
        findings
            .extend(transactions.into_iter().flat_map(|running| running.oldest).filter_map(|it| seen.finding_of(&it)));
        // Without a controller, the request would only wait for its timeout.
        if balance.is_some() {
            findings.extend(
                seen.mirror_findings(&inspect::mirrors(&nodes, self.topic.as_deref()).await.unwrap_or_default()),
            );
        }
        Ok(Examined { seen, findings, balance })
    }

    async fn poll_until_settled(&self, nodes: &Admin) -> Result<(ClusterView, Vec<Finding>), Error> {
        let mut seen = self.poll_cluster(nodes).await?;
        let until = Instant::now() + self.settle_timeout;
        if seen.nodes.values().any(|node| matches!(node, NodeView::OutOfReach { .. })) {
            // Check again: the other nodes responded early, perhaps before noticing that a node had failed.
            seen = self.poll_cluster(nodes).await?.after(&seen);
        }
        loop {
            let findings = seen.findings();
            if !findings.iter().any(|finding| finding.cause.stops()) || Instant::now() >= until {
                return Ok((seen, findings));
            }
            sleep(POLL_INTERVAL).await;
            seen = self.poll_cluster(nodes).await?.after(&seen);
        }
    }

    async fn poll_cluster(&self, nodes: &Admin) -> Result<ClusterView, Error> {
        let cluster = self.admin.describe_cluster().await?;
        let topics = match &self.topic {
            Some(topic) => vec![self.admin.describe_topic(topic).await?],
            None => self.admin.describe_all_topics().await?.into_values().filter_map(Result::ok).collect(),
        };
        let mut seen = ClusterView { racks: Racks::of(&cluster), ..ClusterView::default() };
        seen.partitions.insert(metadata_partition(), PartitionView::default());
        for topic in topics {
            for (index, partition) in topic.partitions {
                seen.nodes.extend(partition.replicas.iter().map(|node| (*node, NodeView::Down)));
                let partition =
                    PartitionView { leader: partition.leader, nodes: partition.replicas, ..Default::default() };
                seen.partitions.insert((topic.name.to_string(), index), partition);
            }
        }
        let requests = cluster.nodes.into_values().map(|node| {
            let (nodes, topic, address) = (nodes.clone(), self.topic.clone(), format!("{}:{}", node.host, node.port));
            (node.id, address, tokio::spawn(async move { nodes.describe_replicas(node.id, topic.as_deref()).await }))
        });
        for (id, address, response) in requests.collect::<Vec<_>>() {
            let node = match response.await.expect("a request task does not panic") {
                Ok(response) => {
                    seen.of_load.extend(Cause::of_load(id, &response));
                    seen.given_up.insert(id, response.given_up);
                    seen.tier_problems.insert(id, response.tier_problems);
                    for report in response.replicas {
                        if let Some(partition) =
                            seen.partitions.get_mut(&(report.topic.to_string(), report.partition_index))
                        {
                            if &*report.topic == METADATA_TOPIC && report.leader_id >= 0 {
                                partition.leader = Some(report.leader_id);
                            }
                            partition.reports.insert(id, report);
                        }
                    }
                    NodeView::Up { disk_is_full: response.is_disk_full }
                }
                Err(error @ Error::Admin(AdminError::Refused { .. } | AdminError::Unsendable(_))) => return Err(error),
                Err(error) => NodeView::OutOfReach { address, error: reason(&error) },
            };
            seen.nodes.insert(id, node);
        }
        Ok(seen)
    }
}

type TopicPartition = (String, i32);

#[derive(Debug, Default)]
struct ClusterView {
    nodes: BTreeMap<i32, NodeView>,
    racks: Racks,
    /// Includes the metadata group.
    partitions: BTreeMap<TopicPartition, PartitionView>,
    /// The diverged replicas that each node has given up.
    given_up: BTreeMap<i32, Vec<GivenUpReport>>,
    tier_problems: BTreeMap<i32, Vec<TierProblemReport>>,
    of_load: Vec<Cause>,
}

/// A problem of remote storage, with all that report it.
struct SharedProblem<'a> {
    report: &'a TierProblemReport,
    nodes: BTreeSet<i32>,
    partitions: BTreeSet<TopicPartition>,
}

fn metadata_partition() -> TopicPartition {
    (METADATA_TOPIC.to_owned(), 0)
}

#[derive(Debug, Default)]
struct PartitionView {
    /// The leader that clients are sent to.
    leader: Option<i32>,
    /// The nodes of its replicas, whether they vote or not.
    nodes: Vec<i32>,
    reports: BTreeMap<i32, ReplicaReport>,
    /// Since the first check, the partition has applied an entry or has had none to apply.
    has_advanced: bool,
}

impl PartitionView {
    /// The leader with the highest epoch. A deposed leader that is cut off may still claim to lead.
    fn leader_report(&self) -> Option<(i32, &ReplicaReport)> {
        let leaders = self.reports.iter().filter(|(_, report)| report.is_leader);
        leaders.max_by_key(|(_, report)| report.leader_epoch).map(|(node, report)| (*node, report))
    }

    fn newest_report(&self) -> Option<&ReplicaReport> {
        self.reports.values().filter(|report| !report.voters.is_empty()).max_by_key(|report| report.applied_index)
    }

    fn is_tiered(&self) -> bool {
        self.reports.values().any(|report| report.remote_bytes >= 0)
    }

    fn is_advancing(&self) -> bool {
        self.has_advanced || self.leader_report().is_some_and(|(_, report)| !report.has_unapplied)
    }
}

/// The nodes of the voters that pass a test, sorted.
fn voter_nodes(report: &ReplicaReport, predicate: impl Fn(&VoterReport) -> bool) -> Vec<i32> {
    let voters =
        report.voters.iter().chain(&report.outgoing_voters).filter(|voter| voter.node_id >= 0 && predicate(voter));
    sorted(voters.map(|voter| voter.node_id))
}

fn sorted(nodes: impl Iterator<Item = i32>) -> Vec<i32> {
    nodes.collect::<BTreeSet<_>>().into_iter().collect()
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum NodeView {
    /// The cluster metadata does not list the node.
    Down,
    /// The cluster lists the node, but this machine cannot reach it.
    OutOfReach {
        address: String,
        error: String,
    },
    Up {
        disk_is_full: bool,
    },
}

#[derive(Debug, PartialEq, Eq)]
struct Finding {
    cause: Cause,
    partitions: Vec<TopicPartition>,
}

impl ClusterView {
    /// The findings, worst first. At most one of them says whether a partition can be written.
    fn findings(&self) -> Vec<Finding> {
        let mut findings: BTreeMap<Cause, Vec<TopicPartition>> = BTreeMap::new();
        findings.extend(self.of_load.iter().map(|cause| (cause.clone(), Vec::new())));
        let mut of_metadata = None;
        let tiering = self.tiering();
        for (key, partition) in &self.partitions {
            for rack in partition.newest_report().into_iter().flat_map(|report| self.racks.needed_by(report)) {
                findings.entry(Cause::OneRack { rack: rack.clone() }).or_default().push(key.clone());
            }
            if let Some((_, report)) = partition.leader_report()
                && report.damaged_before >= 0
            {
                findings.entry(Cause::RecordsDamaged { before: report.damaged_before }).or_default().push(key.clone());
            }
            match self.cause(partition, tiering) {
                // Not a problem: clients never have to connect to the controller.
                Some(Cause::LeaderOutOfReach { .. }) if key.0 == METADATA_TOPIC => {}
                Some(cause) if key.0 == METADATA_TOPIC => of_metadata = Some((cause, vec![key.clone()])),
                Some(cause) => findings.entry(cause).or_default().push(key.clone()),
                None => {}
            }
        }
        for (&node, reports) in self.given_up.iter().filter(|(_, reports)| !reports.is_empty()) {
            let keys = reports.iter().filter_map(|it| Some((it.topic.as_ref()?.to_string(), it.partition_index)));
            let ranges = reports.iter().map(given_up_range).collect();
            let has_records =
                reports.iter().any(|it| it.topic.is_some() && it.has_records && it.first_offset < it.end_offset);
            findings.insert(Cause::GivenUp { node, ranges, has_records }, keys.collect());
        }
        findings.extend(self.tier_findings());
        findings.into_iter().chain(of_metadata).map(|(cause, partitions)| Finding { cause, partitions }).collect()
    }

    /// Requests that fail count as one problem, because an outage fails those of all partitions.
    fn tier_findings(&self) -> impl Iterator<Item = (Cause, Vec<TopicPartition>)> {
        // A full disk cannot wait for the store to come back by itself.
        let is_urgent = self.nodes.values().any(|node| *node == NodeView::Up { disk_is_full: true });
        let mut found = BTreeMap::new();
        for (node, report) in self.tier_problems.iter().flat_map(|(node, all)| all.iter().map(move |it| (*node, it))) {
            let lasting = u64::try_from(report.lasting_ms).ok().map(Duration::from_millis);
            if is_urgent || report.blocks_reads || lasting.is_none_or(|lasting| lasting >= LONG_FAILING) {
                let key = (report.blocks_reads, lasting.is_none().then_some(&report.message));
                let first = SharedProblem { report, nodes: BTreeSet::new(), partitions: BTreeSet::new() };
                let shared = found.entry(key).or_insert(first);
                shared.nodes.insert(node);
                shared
                    .partitions
                    .extend(report.topic.as_ref().map(|topic| (topic.to_string(), report.partition_index)));
            }
        }
        found.into_values().map(|shared| {
            let problem = super::one_line(&shared.report.message);
            let nodes = Vec::from_iter(shared.nodes);
            let cause = if shared.report.blocks_reads {
                Cause::TierUnreadable { problem, nodes }
            } else {
                Cause::RemoteStorage { problem, nodes }
            };
            (cause, Vec::from_iter(shared.partitions))
        })
    }

    /// Any topic may have filled a disk, so this looks at all partitions.
    fn tiering(&self) -> Tiering {
        if !self.partitions.values().any(PartitionView::is_tiered) {
            Tiering::Unused
        } else if self.tier_problems.values().flatten().any(|problem| !problem.blocks_reads) {
            Tiering::Failing
        } else {
            Tiering::Used
        }
    }

    /// Notes which partitions have advanced since an earlier check.
    fn after(mut self, earlier: &Self) -> Self {
        let applied = |partition: &PartitionView| partition.newest_report().map(|report| report.applied_index);
        for (key, partition) in &mut self.partitions {
            partition.has_advanced = earlier
                .partitions
                .get(key)
                .is_some_and(|before| before.is_advancing() || applied(before) < applied(partition));
        }
        self
    }

    /// Findings from the controller: blocked moves, and nodes that need an operator.
    fn findings_of(&self, balance: &Balance) -> Vec<Finding> {
        let mut findings: BTreeMap<Cause, Vec<TopicPartition>> = BTreeMap::new();
        for it in &balance.moves {
            let key = (it.topic.clone(), it.partition);
            if let Some(obstacle) = it.obstacle.clone().filter(|_| self.partitions.contains_key(&key)) {
                findings.entry(Cause::MoveBlocked { obstacle }).or_default().push(key);
            }
        }
        for (key, partition) in &self.partitions {
            for host in partition.newest_report().into_iter().flat_map(|report| shared_hosts(balance, report)) {
                findings.entry(Cause::SharedHost { host: super::one_line(host) }).or_default().push(key.clone());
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
        let (nodes, hosts) = (balance.nodes.len(), count_hosts(&balance.nodes));
        if hosts < nodes.min(USUAL_FACTOR) {
            findings.insert(Cause::TooFewHosts { nodes, hosts }, Vec::new());
        }
        if let Some(time) = balance.upgraded_for.filter(|time| *time >= LONG_UNFINALIZED) {
            findings.insert(Cause::NotFinalized { level: balance.feature_level, time }, Vec::new());
        }
        findings.into_iter().map(|(cause, partitions)| Finding { cause, partitions }).collect()
    }

    /// The finding about a transaction that has been running for long.
    fn finding_of(&self, found: &TransactionDescription) -> Option<Finding> {
        let age = inspect::age(found).filter(|age| *age >= OLD_TRANSACTION)?;
        let id = super::one_line(&found.id);
        let cause = if found.state == "Ongoing" {
            Cause::OpenTransaction { id, age, timeout: found.timeout }
        } else {
            Cause::MarkersMissing { id, age }
        };
        let keys = found.partitions.iter().map(|(topic, index)| (topic.to_string(), *index));
        let partitions: Vec<_> = keys.filter(|key| self.partitions.contains_key(key)).collect();
        (!partitions.is_empty()).then_some(Finding { cause, partitions })
    }

    fn mirror_findings(&self, mirrors: &BTreeMap<String, inspect::Mirror>) -> Vec<Finding> {
        let mut found: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (mirror, key) in self.partitions.keys().filter_map(|key| Some((mirrors.get(&key.0)?, key))) {
            found.entry(mirror).or_default().push(key.clone());
        }
        found.into_iter().map(|(it, partitions)| Finding { cause: Cause::Mirror(it.clone()), partitions }).collect()
    }

    fn responds(&self, node: i32) -> bool {
        matches!(self.nodes.get(&node), Some(NodeView::Up { .. }))
    }

    fn cause(&self, partition: &PartitionView, tiering: Tiering) -> Option<Cause> {
        let Some((leader, report)) = partition.leader_report() else { return Some(self.without_leader(partition)) };
        let is_held = |voter: &VoterReport| partition.reports.get(&voter.node_id).is_some_and(|it| it.is_held);
        let is_full = |node: i32| self.nodes.get(&node) == Some(&NodeView::Up { disk_is_full: true });
        let is_available = |voter: &VoterReport| voter.is_up && !is_held(voter);
        if !has_majority(report, is_available) {
            // A leader without a working majority is about to step down, so treat the partition as leaderless.
            return Some(self.without_leader(partition));
        }
        // The metadata group can still write to a full disk, because space is reserved for it.
        let lacks_space = |node: i32| is_full(node) && &*report.topic != METADATA_TOPIC;
        if lacks_space(leader) || !has_majority(report, |voter| is_available(voter) && !lacks_space(voter.node_id)) {
            return Some(Cause::DisksFull { nodes: voter_nodes(report, |voter| is_full(voter.node_id)), tiering });
        }
        // An idle partition has nothing to apply, but its next write would wait for the voters that are far behind.
        if !partition.is_advancing() || !report.has_unapplied && !has_majority(report, |voter| voter.is_in_sync) {
            return Some(Cause::Stalled { nodes: voter_nodes(report, is_available) });
        }
        let full = voter_nodes(report, |voter| lacks_space(voter.node_id));
        if !full.is_empty() {
            return Some(Cause::ReplicasLackRoom { nodes: full, tiering });
        }
        let in_sync = voter_nodes(report, |voter| voter.is_in_sync && is_available(voter));
        let expected = voter_nodes(report, |_| true).into_iter().chain(report.required_node_ids.iter().copied());
        let behind = sorted(expected.filter(|node| !in_sync.contains(node)));
        (!behind.is_empty() || report.voters.iter().any(|voter| voter.is_lost))
            .then_some(Cause::NotInSync { nodes: behind })
    }

    fn without_leader(&self, partition: &PartitionView) -> Cause {
        // Ignore a reported leader that has lost its disk: an idle follower may not have noticed yet.
        let lost = partition.newest_report().map_or_else(Vec::new, |report| voter_nodes(report, |voter| voter.is_lost));
        if let Some(node) = partition.leader
            && !lost.contains(&node)
            && let Some(NodeView::OutOfReach { address, error }) = self.nodes.get(&node)
        {
            return Cause::LeaderOutOfReach { node, address: address.clone(), error: error.clone() };
        }
        let unresponsive = |nodes: &[i32]| sorted(nodes.iter().copied().filter(|node| !self.responds(*node)));
        let Some(report) = partition.newest_report() else {
            let (down, of) = (unresponsive(&partition.nodes), partition.nodes.len());
            return if !down.is_empty() {
                Cause::NoMajority { down, of }
            } else if of > 0 && partition.reports.len() == of {
                Cause::AllCopiesLost { tiering: if partition.is_tiered() { Tiering::Used } else { Tiering::Unused } }
            } else {
                Cause::NoLeader { nodes: sorted(partition.nodes.iter().copied()) }
            };
        };
        let nodes = sorted(voter_nodes(report, |_| true).into_iter().chain(partition.nodes.iter().copied()));
        let down: Vec<i32> = unresponsive(&nodes).into_iter().filter(|node| !lost.contains(node)).collect();
        let runs = |voter: &VoterReport| !voter.is_lost && (voter.is_up || self.responds(voter.node_id));
        let is_held = |voter: &VoterReport| partition.reports.get(&voter.node_id).is_some_and(|it| it.is_held);
        // Suggest the lossy `kauri recover` only if no node is down: one may have a newer membership or the lost entry.
        if down.is_empty() && !has_majority(report, |voter| !voter.is_lost) {
            Cause::MajorityLost
        } else if down.is_empty() && partition.reports.values().any(|report| report.has_lost_entry) {
            Cause::EntryLost
        } else if !down.is_empty() && !has_majority(report, runs) {
            Cause::NoMajority { down, of: nodes.len() }
        } else if partition.reports.values().any(|report| report.has_conflict) {
            Cause::HistoriesDiffer { down }
        } else if has_majority(report, runs) && !has_majority(report, |voter| runs(voter) && !is_held(voter)) {
            Cause::Held { nodes: voter_nodes(report, is_held) }
        } else {
            Cause::NoLeader { nodes: voter_nodes(report, runs) }
        }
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
        writeln!(text, "  why: {}\n  do:  {}\n", cause.why(), cause.advice()).expect("writing to a String cannot fail");
        text
    }

    fn into_report(self) -> kauri_console::Finding {
        let Self { cause, partitions } = self;
        let partitions =
            partitions.into_iter().map(|(topic, partition)| kauri_console::TopicPartition { topic, partition });
        let (why, advice) = (cause.why(), cause.advice());
        kauri_console::Finding {
            cause: cause.name(),
            stops: cause.stops(),
            why,
            advice,
            partitions: partitions.collect(),
        }
    }
}

fn given_up_range(report: &GivenUpReport) -> String {
    let GivenUpReport { topic, partition_index, has_records, first_offset, end_offset, path } = report;
    let unit = if *has_records { "offsets" } else { "entries" };
    let range = if first_offset < end_offset {
        format!("{unit} {first_offset} to {}", end_offset - 1)
    } else {
        format!("no {unit}")
    };
    let name = topic.as_ref().map_or("a topic that is gone".to_owned(), |topic| format!("{topic}-{partition_index}"));
    format!("{range} of {name} ({path})")
}

#[cfg(test)]
mod tests;
