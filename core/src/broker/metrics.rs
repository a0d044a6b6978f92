//! Collects the metrics of a node: see [`crate::metrics`]. A counter lives in the part that counts it.
//!
//! Only the leader reports a partition, and only the coordinator reports a consumer group, so that sums over all nodes count
//! nothing twice.

use std::borrow::Cow;

use super::{Broker, health::NotReady, leadership::in_sync, replica::Replica};
use crate::{
    coordinator::{
        group::{classic::ClassicGroup, state::GroupsState},
        transaction::TransactionsState,
    },
    ids::GroupId,
    limits::{GROUP_LABEL_BYTES_MAX, GROUP_SAMPLES_MAX},
    metrics::{
        Family,
        Kind::{Counter, Gauge, Histogram},
    },
    time::Now,
};

impl Broker {
    pub(crate) fn measure(&self, now: Now, families: &mut Vec<Family>) {
        self.measure_partitions(now, families);
        self.measure_replicas(families);
        self.measure_groups(families);
        self.measure_transactions(now, families);
        self.measure_storage(now, families);
        self.measure_moves(now, families);
        let mut up = Family::new(Gauge, "kauri_peer_up", "1 if this node reaches that other member of the cluster.");
        for node in self.image.nodes().filter(|node| node.id != self.config.node) {
            let is_up = self.peers.is_up_with(node.id, node.directory);
            up.add([("peer", node.id.to_string().into())], f64::from(u8::from(is_up)));
        }
        families.push(up);
        self.follower_fetch.measure(families);
        self.divergences.measure(&self.image, families);
        families.push(self.security.audit.measure());
    }

    fn measure_partitions(&self, now: Now, families: &mut Vec<Family>) {
        let mut start =
            Family::new(Gauge, "kauri_partition_start_offset", "Offset of the first record, told by the leader.");
        let mut end =
            Family::new(Gauge, "kauri_partition_end_offset", "Offset behind the last record, told by the leader.");
        let mut stable = Family::new(
            Gauge,
            "kauri_partition_last_stable_offset",
            "First offset of the oldest open transaction, for partitions that have one.",
        );
        let (mut led, mut under_replicated) = (0, 0);
        for (id, replica) in self.replicas.iter().filter(|(_, replica)| replica.is_serving()) {
            led += 1;
            // After `kauri recover` a group has fewer voters than its replication factor.
            let factor = self.image.partition_of_group(*id).map_or(0, |partition| {
                partition.replicas.len().min(partition.moving.as_ref().map_or(usize::MAX, |moving| moving.from.len()))
            });
            let wanted = replica.group.membership().voters.len().max(factor);
            under_replicated += usize::from(in_sync(&self.peers, replica, now).len() < wanted);
            let (Some(partition), Some((topic, index))) = (replica.partition(), self.image.topic_of_group(*id)) else {
                continue;
            };
            let labels = || [("topic", Cow::Owned(topic.name.to_string())), ("partition", index.to_string().into())];
            start.add(labels(), partition.state.log_start().0 as f64);
            end.add(labels(), partition.state.next_offset().0 as f64);
            if partition.state.last_stable_offset() < partition.state.next_offset() {
                stable.add(labels(), partition.state.last_stable_offset().0 as f64);
            }
        }
        let single = |name, help, number: usize| Family::single(Gauge, name, help, number as f64);
        families.extend([
            start,
            end,
            stable,
            single("kauri_led_partitions", "Partitions that this node leads.", led),
            single(
                "kauri_under_replicated_partitions",
                "Partitions led here of which some replica is down or far behind.",
                under_replicated,
            ),
            single(
                "kauri_leaderless_partitions",
                "Partitions with a replica here whose leader this node does not know, or does not reach.",
                self.replicas.keys().filter(|id| !self.is_served(**id)).count(),
            ),
        ]);
    }

    /// Whether somebody serves the group, as far as can be seen from here. What nodes told of their leaderships outlives
    /// them, so the leader has to be up, too.
    pub(super) fn is_served(&self, id: GroupId) -> bool {
        match self.leader_of(id) {
            Some(leader) if leader.node == self.config.node => self.replicas.get(&id).is_some_and(Replica::is_serving),
            Some(leader) => {
                // Its node may have come back without its disk, or without the majority that had elected it.
                let runs =
                    self.image.node(leader.node).is_some_and(|node| self.peers.is_up_with(node.id, node.directory));
                let filled = self.replicas.get(&id).filter(|replica| !replica.group.membership().voters.is_empty());
                runs && filled.is_none_or(|replica| {
                    replica.leader_node().is_some() || super::campaigns::is_electable(&self.peers, replica)
                })
            }
            None => false,
        }
    }

    pub(crate) fn readiness(&self) -> Result<(), NotReady> {
        self.readiness.check(self)
    }

    fn measure_replicas(&self, families: &mut Vec<Family>) {
        let single = |name, help, number: usize| Family::single(Gauge, name, help, number as f64);
        let counter = |name, help, number: u64| Family::single(Counter, name, help, number as f64);
        families.extend([
            single("kauri_replicas", "Replicas on this node.", self.replicas.len()),
            single(
                "kauri_active_replicas",
                "Replicas that do not hibernate.",
                self.schedule.active(&self.replicas).count(),
            ),
            single("kauri_filling_replicas", "Replicas that fetch what they missed.", self.transfers.receiving()),
            single(
                "kauri_held_replicas",
                "Replicas that stand still because this build cannot apply an entry.",
                self.replicas.values().filter(|replica| replica.hold.is_some()).count(),
            ),
            single(
                "kauri_damaged_replicas",
                "Replicas with damage to be repaired.",
                self.logs.damaged_replicas(&self.replicas),
            ),
            single(
                "kauri_lost_partitions",
                "Partitions that stand still because no replica holds an entry any more.",
                self.repairs.lost().count(),
            ),
            counter(
                "kauri_elections_won_total",
                "Times that a replica of this node became the leader.",
                self.campaigns.won(),
            ),
            counter(
                "kauri_compactions_total",
                "Times that a replica of this node was compacted, or copied what another one had compacted.",
                self.logs.counts().compactions,
            ),
            counter(
                "kauri_move_verified_bytes_total",
                "Bytes that this node has read before moves dropped other replicas.",
                self.logs.counts().verified_bytes,
            ),
            counter(
                "kauri_repaired_total",
                "Entries and chunks of segments that were damaged and replaced by those of other nodes.",
                self.repairs.repaired + self.logs.counts().repairs.repaired,
            ),
        ]);
    }

    fn measure_groups(&self, families: &mut Vec<Family>) {
        let mut members = Family::new(Gauge, "kauri_group_members", "Members of a consumer group.");
        let mut rebalances =
            Family::new(Counter, "kauri_group_rebalances_total", "Generations that a consumer group has had.");
        let mut offsets = Family::new(
            Gauge,
            "kauri_group_committed_offset",
            "What a consumer group has committed; kauri_partition_end_offset minus this is its lag.",
        );
        // Names are whatever clients call their groups, and stay for a week. Those that run come first.
        let has_members = |(_, group): &(_, &ClassicGroup)| !group.members().is_empty();
        let (running, others): (Vec<_>, Vec<_>) =
            self.led_coordinators::<GroupsState>().flat_map(|groups| groups.iter()).partition(has_members);
        let (mut told, mut untold) = (0, 0);
        for (name, group) in running.into_iter().chain(others) {
            let samples = 2 + group.offsets().iter().count();
            if told + samples > GROUP_SAMPLES_MAX || name.as_str().len() > GROUP_LABEL_BYTES_MAX {
                untold += 1;
                continue;
            }
            told += samples;
            let label = || [("group", Cow::Owned(name.as_str().to_owned()))];
            members.add(label(), group.members().len() as f64);
            rebalances.add(label(), f64::from(group.generation()));
            self.add_offsets(&mut offsets, name.as_str(), group);
        }
        families.extend([
            members,
            rebalances,
            offsets,
            Family::single(
                Gauge,
                "kauri_groups_left_out",
                "Groups that are coordinated here and not told of one by one, because they are too many or their names too long.",
                f64::from(untold),
            ),
        ]);
    }

    fn measure_transactions(&self, now: Now, families: &mut Vec<Family>) {
        let all = self.led_coordinators::<TransactionsState>().flat_map(|state| state.iter());
        let starts: Vec<i64> = all.filter(|(_, it)| it.phase.is_running()).map(|(_, it)| it.started.0).collect();
        let oldest = starts.iter().min().map_or(0, |start| self.wall(now).0.saturating_sub(*start).max(0));
        let (committed, aborted) = self.transactions.completed();
        families.extend([
            Family::single(
                Gauge,
                "kauri_open_transactions",
                "Transactions coordinated here that are not complete.",
                starts.len() as f64,
            ),
            Family::single(
                Gauge,
                "kauri_oldest_transaction_seconds",
                "Age of the oldest of them.",
                oldest as f64 / 1e3,
            ),
            Family::single(
                Counter,
                "kauri_committed_transactions_total",
                "Commits that this node completed as their coordinator.",
                committed as f64,
            ),
            Family::single(
                Counter,
                "kauri_aborted_transactions_total",
                "Aborts that this node completed as their coordinator.",
                aborted as f64,
            ),
        ]);
    }

    fn add_offsets(&self, offsets: &mut Family, name: &str, group: &ClassicGroup) {
        let there =
            group.offsets().iter().filter(|(topic, partition, it)| it.is_current(&self.image, topic, *partition));
        for (topic, partition, committed) in there {
            let labels = [
                ("group", Cow::Owned(name.to_owned())),
                ("topic", Cow::Owned(topic.to_owned())),
                ("partition", partition.to_string().into()),
            ];
            offsets.add(labels, committed.position.offset.0 as f64);
        }
    }

    fn measure_storage(&self, now: Now, families: &mut Vec<Family>) {
        let logs = self.replicas.values().filter_map(Replica::partition).map(|partition| &partition.log);
        families.extend([
            Family::single(
                Gauge,
                "kauri_compaction_backlog_bytes",
                "Bytes of segments on this node that are due for compaction and not compacted yet.",
                super::logs::compaction_backlog(&self.replicas, &self.image, self.wall(now)) as f64,
            ),
            Family::single(
                Gauge,
                "kauri_segment_index_bytes",
                "Memory that the indexes and checksums of segments take.",
                logs.map(|log| log.index_bytes()).sum::<usize>() as f64,
            ),
            Family::single(
                Counter,
                "kauri_scrubbed_bytes_total",
                "Bytes that the scrubber has read to find damage.",
                self.logs.counts().scrub.bytes as f64,
            ),
        ]);
        let mut writes = Family::new(
            Histogram,
            "kauri_wal_write_seconds",
            "Time from the first record of a write to the write-ahead log until it is synced.",
        );
        writes.add_times([], self.wal.times());
        let mut memory = Family::new(Gauge, "kauri_memory_bytes", "Memory that has a budget, by what it holds.");
        let partitions = self.replicas.values().filter_map(|replica| replica.partition());
        let uses = [
            ("entries", self.replicas.values().map(|replica| replica.group.cached_bytes()).sum()),
            ("records not in segments yet", partitions.map(|partition| partition.log.memory_bytes()).sum()),
            ("proposals", self.proposed_bytes.total()),
            ("write-ahead log", self.wal.queued_bytes()),
        ];
        for (holds, bytes) in uses {
            let bytes: usize = bytes;
            memory.add([("holds", holds.into())], bytes as f64);
        }
        families.extend([
            writes,
            Family::single(
                Gauge,
                "kauri_wal_fill_ratio",
                "How much of the write-ahead log's budget is in use; producers are slowed down from 0.7 on.",
                f64::from(self.wal.fill().0) / 1000.0,
            ),
            Family::single(
                Gauge,
                "kauri_wal_disk_bytes",
                "What the files of the write-ahead log take.",
                self.wal.disk_bytes() as f64,
            ),
            Family::single(
                Gauge,
                "kauri_disk_full",
                "1 while nothing can be written for want of room.",
                f64::from(u8::from(self.has_full_disk())),
            ),
            memory,
        ]);
        if let Some(space) = self.disk_space() {
            let single = |name, help, bytes: u64| Family::single(Gauge, name, help, bytes as f64);
            families.extend([
                single("kauri_disk_size_bytes", "Size of the data directory's file system.", space.total_bytes),
                single("kauri_disk_free_bytes", "Space on it that this node can still use.", space.free_bytes),
            ]);
        }
        if let Some(offset) = self.peers.median_clock_offset(now) {
            families.push(Family::single(
                Gauge,
                "kauri_clock_offset_seconds",
                "How far the median of all nodes' clocks is ahead of this node's.",
                offset as f64 / 1000.0,
            ));
        }
    }
}
