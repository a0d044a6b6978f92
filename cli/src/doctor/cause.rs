//! The causes that `kauri doctor` reports, each with its name, its reason and its advice.
//!
//! Invariant: an advice names the step that keeps the most records first, and a step that deletes says what it deletes.

use std::{net::IpAddr, time::Duration};

use kauri_console::inspect;
use kauri_protocol::messages::describe_replicas::DescribeReplicasResponse;

use crate::{
    moves::{count, list, size},
    one_line,
    time::{exact, span},
};

/// What remote storage has to do with a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tiering {
    Unused,
    Used,
    /// A node reports a problem with the store.
    Failing,
}

/// Why a partition cannot be written or read, or soon might not be.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    /// Every replica is empty, and waits to be filled by another one.
    AllCopiesLost { tiering: Tiering },
    /// The voters that still have their disks are not a majority.
    MajorityLost,
    /// No replica has an intact copy of an entry.
    EntryLost,
    /// No majority of its running replicas shares a history.
    HistoriesDiffer { down: Vec<i32> },
    /// The nodes of the partition that are up are not a majority.
    NoMajority { down: Vec<i32>, of: usize },
    /// Too many of its replicas cannot apply an entry.
    Held { nodes: Vec<i32> },
    /// A majority is up but elects no leader.
    NoLeader { nodes: Vec<i32> },
    /// The leader cannot be reached from this machine.
    LeaderOutOfReach { node: i32, address: String, error: String },
    /// The leader's disk is full, or no majority has free space.
    DisksFull { nodes: Vec<i32>, tiering: Tiering },
    /// The leader has a majority, but its entries are not committed and applied.
    Stalled { nodes: Vec<i32> },
    /// The leader has a damaged chunk before this offset, and no reachable replica has it intact.
    RecordsDamaged { before: i64 },
    /// Records that only the store has cannot be read.
    TierUnreadable { problem: String, nodes: Vec<i32> },
    /// A node has given up replicas whose history differed, and still has their files.
    GivenUp { node: i32, ranges: Vec<String>, has_records: bool },
    /// Nodes cannot upload or delete tiered records.
    RemoteStorage { problem: String, nodes: Vec<i32> },
    /// The partition is writable, but a minority of its replicas has full disks.
    ReplicasLackRoom { nodes: Vec<i32>, tiering: Tiering },
    /// The partition is writable but under-replicated.
    NotInSync { nodes: Vec<i32> },
    /// The partition has several voters on this host.
    SharedHost { host: String },
    /// The partition would lose its majority with this rack.
    OneRack { rack: String },
    /// The partition is writable, but an open transaction holds its last stable offset back.
    OpenTransaction { id: String, age: Duration, timeout: Duration },
    /// The partition is writable, but a decided transaction still lacks markers.
    MarkersMissing { id: String, age: Duration },
    /// The partition is writable, but its move does not advance.
    MoveBlocked { obstacle: String },
    /// The partition takes imports, and no writes of producers.
    Mirror(inspect::Mirror),
    /// A node has been down for a long time.
    NodeDown { node: i32, time: Duration },
    /// A node is down, and another node has its peer address.
    AddressTaken { node: i32, by: i32, address: String },
    /// There are enough nodes for three replicas, but not enough hosts.
    TooFewHosts { nodes: usize, hosts: usize },
    /// Nodes have one IP address, and do not say that they share a host.
    HostNotSet { nodes: Vec<i32>, address: IpAddr },
    /// The shard thread is the node's bottleneck, although its machine has idle cores.
    ShardBusy { node: i32, percent: i32, idle_cores: i32 },
    /// Deleted records take much of a disk, in WAL files that other records need.
    DeadBytes { node: i32, bytes: u64 },
    /// A node is in maintenance.
    InMaintenance { node: i32 },
    /// Every node has run a newer build for a long time, but the upgrade is not finalized.
    NotFinalized { level: i16, time: Duration },
}

impl Cause {
    /// What a node reports about its thread and its disk.
    pub(super) fn of_load(node: i32, report: &DescribeReplicasResponse) -> Vec<Self> {
        let mut causes = Vec::new();
        // A second shard needs one core for itself, and one for its sockets and its disk.
        if report.busy_percent >= 80 && report.idle_cores >= 2 {
            causes.push(Self::ShardBusy { node, percent: report.busy_percent, idle_cores: report.idle_cores });
        }
        if report.total_bytes > 0 && report.dead_bytes > report.total_bytes / 10 {
            causes.push(Self::DeadBytes { node, bytes: report.dead_bytes.unsigned_abs() });
        }
        causes
    }

    pub(super) const fn stops(&self) -> bool {
        matches!(
            self,
            Self::MajorityLost
                | Self::AllCopiesLost { .. }
                | Self::EntryLost
                | Self::HistoriesDiffer { .. }
                | Self::Held { .. }
                | Self::Stalled { .. }
                | Self::NoMajority { .. }
                | Self::NoLeader { .. }
                | Self::LeaderOutOfReach { .. }
                | Self::DisksFull { .. }
        )
    }

    /// Whether records are lost or unreadable, although their partition may be writable.
    pub(super) const fn withholds_records(&self) -> bool {
        matches!(
            self,
            Self::RecordsDamaged { .. } | Self::TierUnreadable { .. } | Self::GivenUp { has_records: true, .. }
        )
    }

    pub(super) const fn name(&self) -> &'static str {
        match self {
            Self::AllCopiesLost { .. } => "all-copies-lost",
            Self::RecordsDamaged { .. } => "records-damaged",
            Self::TierUnreadable { .. } => "remote-storage-unreadable",
            Self::ReplicasLackRoom { .. } => "replicas-lack-room",
            Self::MajorityLost => "majority-lost",
            Self::EntryLost => "entry-lost",
            Self::HistoriesDiffer { .. } => "histories-differ",
            Self::GivenUp { .. } => "offsets-given-up",
            Self::RemoteStorage { .. } => "remote-storage",
            Self::Held { .. } => "replicas-held",
            Self::Stalled { .. } => "writes-stalled",
            Self::NoMajority { .. } => "no-majority",
            Self::NoLeader { .. } => "no-leader",
            Self::LeaderOutOfReach { .. } => "leader-out-of-reach",
            Self::DisksFull { .. } => "disks-full",
            Self::NotInSync { .. } => "not-in-sync",
            Self::SharedHost { .. } => "voters-share-a-host",
            Self::TooFewHosts { .. } => "too-few-hosts",
            Self::HostNotSet { .. } => "host-not-set",
            Self::ShardBusy { .. } => "shard-busy",
            Self::DeadBytes { .. } => "dead-bytes",
            Self::OneRack { .. } => "depends-on-one-rack",
            Self::OpenTransaction { .. } => "open-transaction",
            Self::MarkersMissing { .. } => "markers-missing",
            Self::MoveBlocked { .. } => "move-blocked",
            Self::Mirror(mirror) => mirror.state,
            Self::NodeDown { .. } => "node-down",
            Self::AddressTaken { .. } => "peer-address-taken",
            Self::InMaintenance { .. } => "node-in-maintenance",
            Self::NotFinalized { .. } => "upgrade-not-finalized",
        }
    }

    pub(super) fn why(&self) -> String {
        match self {
            Self::AllCopiesLost { .. } => "all their replicas were on disks that are lost".to_owned(),
            Self::RecordsDamaged { before } => {
                format!("records just before offset {before} are damaged, and no reachable replica has them intact")
            }
            Self::ReplicasLackRoom { nodes, .. } => {
                format!("they can be written, but the disks of the nodes {} are full", list(nodes))
            }
            Self::MajorityLost => "too many of their voters have lost their disks to ever elect a leader".to_owned(),
            Self::EntryLost => "an entry of their log is damaged on every replica that has it".to_owned(),
            Self::HistoriesDiffer { down } => {
                let down = if down.is_empty() { String::new() } else { format!(" without the nodes {}", list(down)) };
                format!("their replicas have different histories, as after a restore, and none has a majority{down}")
            }
            Self::GivenUp { node, ranges, .. } => {
                format!("node {node} had another history than the cluster, and gave up {}", ranges.join("; "))
            }
            Self::RemoteStorage { problem, nodes } | Self::TierUnreadable { problem, nodes } => {
                format!("on the nodes {}: {problem}", list(nodes))
            }
            Self::Held { nodes } => format!("the replicas on the nodes {} cannot apply an entry", list(nodes)),
            Self::Stalled { nodes } => format!("their leaders finish no write on the nodes {}", list(nodes)),
            Self::NoMajority { down, of } => {
                format!("of the {of} nodes that hold them, {} do not answer: {}", down.len(), list(down))
            }
            Self::SharedHost { host } => format!("host {host} has several of their voters, which would fail together"),
            Self::TooFewHosts { nodes, hosts } => {
                format!(
                    "the {nodes} nodes are on {}, so new topics get no more replicas than that",
                    count(*hosts, "host")
                )
            }
            Self::ShardBusy { node, percent, idle_cores } => format!(
                "the thread for the partitions of node {node} is {percent} % busy, beside {idle_cores} idle cores"
            ),
            Self::DeadBytes { node, bytes } => format!(
                "node {node} has about {} of deleted records in WAL files that other records need",
                size(*bytes)
            ),
            Self::HostNotSet { nodes, address } => {
                format!(
                    "the nodes {} are at {address} and name no common host, so one machine may hold a majority of a partition",
                    list(nodes)
                )
            }
            Self::OneRack { rack } => {
                format!("rack {rack} has at least half of their voters, so its loss would stop them")
            }
            Self::MoveBlocked { obstacle } => obstacle.clone(),
            Self::Mirror(mirror) => {
                format!("they are a mirror of {}, and take no writes until they are promoted", one_line(&mirror.source))
            }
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
            Self::DisksFull { nodes, .. } => format!("the disks of the nodes {} are full", list(nodes)),
            Self::NotInSync { nodes } if nodes.is_empty() => {
                "they can be written, but a voter has lost its disk, and their moves have not replaced it yet"
                    .to_owned()
            }
            Self::NotInSync { nodes } => {
                format!("they can be written, but the replicas on the nodes {} are down or behind", list(nodes))
            }
            Self::OpenTransaction { id, age, timeout } => format!(
                "read_committed consumers wait for the transaction of {id}, which is open for {} and times out after {}",
                span(*age),
                exact(*timeout)
            ),
            Self::MarkersMissing { id, age } => {
                format!(
                    "the transaction of {id} began {} ago and is decided, but some of its markers are not written",
                    span(*age)
                )
            }
        }
    }

    pub(super) fn advice(&self) -> &'static str {
        match self {
            Self::HistoriesDiffer { .. } => {
                "start the nodes that are down; if none is left, stop all nodes, copy their data directories, and run \
                 `kauri recover`, which continues one history and gives up the records of the others"
            }
            Self::GivenUp { .. } => {
                "diverged/ in its data directory has the only copy of these records: move it to a safe place, and see \
                 docs/operations/diverged-replicas.md"
            }
            Self::AllCopiesLost { tiering: Tiering::Used | Tiering::Failing } => {
                "do not delete the topic: its records in remote storage would go too, by default a day later. `kauri restore LOCATION --tier \
                 --topic TOPIC --as NEW` brings back what was uploaded, from feature level 2 on. An old data directory or a backup may have \
                 newer ones: see docs/operations/recover.md#a-partition-without-any-copy"
            }
            Self::RecordsDamaged { .. } => {
                "start every replica that is down. Otherwise restore a backup under another name, or seek consumers past \
                 the offsets in the leader's log. The last resort is `kauri topic delete-records` before that offset, which \
                 also deletes all earlier records: see docs/operations/damage-segments.md#a-batch-that-is-intact-nowhere"
            }
            Self::AllCopiesLost { tiering: Tiering::Unused } => {
                "give an old data directory to `kauri recover`, or a backup to `kauri restore` with --as. The last resort is \
                 to delete the topic and create it again, which also deletes the records of its other partitions: see \
                 docs/operations/recover.md#a-partition-without-any-copy"
            }
            Self::MajorityLost | Self::EntryLost => {
                "waiting does not help: keep every data directory, old ones too, stop all nodes, and run `kauri recover` \
                 as docs/operations/recover.md describes. It gives up the records that no remaining copy has"
            }
            Self::RemoteStorage { .. } | Self::TierUnreadable { .. } => {
                "see docs/operations/tiered-storage.md#when-something-fails; `kauri storage verify` checks all objects"
            }
            Self::Held { .. } => "their logs name the entry and the reason: start them with a build that can apply it",
            Self::Stalled { .. } => {
                "check kauri_filling_replicas there: writes go on when a majority has caught up. Otherwise check \
                 their disks (kauri_wal_write_seconds) and the network between them"
            }
            Self::NoMajority { .. } => {
                "start them again; if their disks are lost for good, read docs/operations/recover.md before you start anything"
            }
            Self::NoLeader { .. } => {
                "check the end of their logs, and kauri_held_replicas and kauri_damaged_replicas in their metrics"
            }
            Self::LeaderOutOfReach { .. } => {
                "its `advertised` must be an address that clients reach: change its configuration, or allow \
                 connections from this machine"
            }
            Self::DisksFull { tiering, .. } | Self::ReplicasLackRoom { tiering, .. } => how_to_make_room(*tiering),
            Self::NotInSync { .. } => {
                "stop no other node, and start those that are down; replicas catch up automatically, and /readyz shows when"
            }
            Self::SharedHost { .. } => {
                "`kauri balance` shows whether they are moving; if not, add a host or correct `host`: see docs/operations/sizing.md"
            }
            Self::TooFewHosts { .. } => "add hosts, or correct `host` if the nodes are on different machines",
            Self::ShardBusy { .. } => {
                "add a directory to the `data_dir` of its server, which may be on the same disk: see docs/operations/sizing.md"
            }
            Self::DeadBytes { .. } => "nothing: the node frees that room when it needs it",
            Self::HostNotSet { .. } => {
                "if they share a machine, give them the same `host`: see docs/operations/sizing.md"
            }
            Self::OneRack { .. } => {
                "`kauri balance` shows whether they are moving; if not, give them three replicas in three racks: see \
                 docs/operations/elasticity.md#racks"
            }
            Self::OpenTransaction { .. } => {
                "check its producer; only it can commit. The timeout or `kauri transaction abort ID` discards the \
                 transaction's records"
            }
            Self::MarkersMissing { .. } => "make all these partitions writable; the markers follow automatically",
            Self::MoveBlocked { .. } => {
                "remove the obstacle; `kauri topic reassign TOPIC --cancel` cancels a move, and `kauri node activate` a removal"
            }
            Self::Mirror(mirror) => match mirror.state {
                "restoring" => {
                    "wait for `kauri restore`; if it has ended, run it again. Deleting the topic deletes what it has restored"
                }
                "promoting" => "producers wait; if no `kauri mirror promote` runs, run it again, or give it --cancel",
                _ => "`kauri mirror status` shows the lag, and `kauri mirror promote` ends the migration",
            },
            Self::NodeDown { .. } => "start it; if it is gone for good, run `kauri node remove NODE`",
            Self::AddressTaken { .. } => {
                "start the old node at another address, or run `kauri node replace OLD --with NEW`"
            }
            Self::InMaintenance { .. } => "when the work is done, restart it or run `kauri node activate NODE`",
            Self::NotFinalized { .. } => "run `kauri upgrade finalize` when you no longer need the old build",
        }
    }
}

/// Each advice warns about tiered topics, because `kauri doctor TOPIC` does not see whether others are tiered.
const fn how_to_make_room(tiering: Tiering) -> &'static str {
    match tiering {
        Tiering::Unused => {
            "enlarge the disk or add a node, which deletes nothing; nor does a lower local retention of a tiered topic. \
             Otherwise `kauri topic configure TOPIC --set retention.bytes=...` or `kauri topic delete-records` deletes \
             the oldest records for good: see docs/operations/operations.md#disk-space"
        }
        Tiering::Used => {
            "for tiered topics run `kauri topic configure TOPIC --set local.retention.bytes=0`, with \
             remote.log.copy.disable=false; or enlarge the disk. Neither loses a record. A lower retention.bytes deletes \
             the oldest records for good, first those in remote storage: see docs/operations/operations.md#disk-space"
        }
        Tiering::Failing => {
            "first repair remote storage, as its finding says: records leave the disk only once they are uploaded, and \
             beyond local.retention.bytes. Or enlarge the disk. Neither loses a record. A lower retention.bytes deletes \
             the oldest records for good, first those in remote storage: see docs/operations/operations.md#disk-space"
        }
    }
}
