//! Collects the metrics of a node: see [`crate::metrics`]. Each component keeps its own counters.
//!
//! Only the leader reports a partition, and only the coordinator a consumer group, so sums count nothing twice.

use std::borrow::Cow;

use crate::{
    broker::Broker,
    coordinator::group::memory::GroupMemory,
    coordinator::{
        group::{any_group::Group, state::GroupsState},
        transaction::TransactionsState,
    },
    limits::GROUP_LABEL_BYTES_MAX,
    metrics::{
        Family,
        Kind::{Counter, Gauge, Histogram},
    },
    replicas::{Replica, in_sync},
    resources::Resources,
    storage::{TierProblem, compaction_backlog},
    time::Now,
};

/// The most metric samples that a node reports for individual consumer groups.
const GROUP_SAMPLES_MAX: usize = 20_000;

pub(crate) fn measure(broker: &Broker, now: Now, families: &mut Vec<Family>) {
    measure_partitions(broker, now, families);
    measure_conflicts(broker, families);
    measure_replicas(broker, families);
    measure_groups(broker, families);
    measure_share_groups(broker, families);
    measure_transactions(broker, now, families);
    measure_storage(broker, now, families);
    measure_tier(broker, now, families);
    broker.controller.measure_moves(&broker.config, &broker.network, &broker.replicas, &broker.cluster, now, families);
    measure_move_budgets(broker, families);
    let mut up = Family::new(Gauge, "kauri_peer_up", "1 if this node reaches that other member of the cluster.");
    for node in broker.cluster.image().nodes().filter(|node| node.id != broker.config.node) {
        let is_up = broker.network.is_up_with(node.id, node.directory);
        up.add([("peer", node.id.to_string().into())], f64::from(u8::from(is_up)));
    }
    families.push(up);
    broker.follower_fetch.measure(families);
    broker.repair.divergences().measure(broker.cluster.image(), families);
    families.push(broker.security.audit().measure());
}

fn measure_conflicts(broker: &Broker, families: &mut Vec<Family>) {
    let counts = broker.clients.conflicts();
    let mut conflicts = Family::new(
        Counter,
        "kauri_produce_conflicts_total",
        "Batches that were refused because a condition was false.",
    );
    conflicts.add([("cause", "key".into())], counts.key as f64);
    conflicts.add([("cause", "partition".into())], counts.partition as f64);
    conflicts.add([("cause", "below_window".into())], counts.below_window as f64);
    families.push(conflicts);
}

fn measure_partitions(broker: &Broker, now: Now, families: &mut Vec<Family>) {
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
    for (id, replica) in broker.replicas.iter().filter(|(_, replica)| replica.is_serving()) {
        led += 1;
        // After `kauri recover` a group has fewer voters than its replication factor.
        let factor = broker.cluster.image().partition_of_group(*id).map_or(0, |partition| {
            partition.replicas.len().min(partition.moving.as_ref().map_or(usize::MAX, |moving| moving.from.len()))
        });
        let wanted = replica.group.membership().voters.len().max(factor);
        under_replicated += usize::from(in_sync(&broker.network, replica, now).len() < wanted);
        let (Some(partition), Some((topic, index))) = (replica.partition(), broker.cluster.image().topic_of_group(*id))
        else {
            continue;
        };
        let labels = || [("topic", Cow::Owned(topic.name.to_string())), ("partition", index.to_string().into())];
        start.add(labels(), partition.state.log_start().0 as f64);
        end.add(labels(), partition.state.next_offset().0 as f64);
        if partition.state.last_stable_offset() < partition.state.next_offset() {
            stable.add(labels(), partition.state.last_stable_offset().0 as f64);
        }
    }
    families.extend([
        start,
        end,
        stable,
        gauge("kauri_led_partitions", "Partitions that this node leads.", led),
        gauge(
            "kauri_under_replicated_partitions",
            "Partitions led here of which some replica is down or far behind.",
            under_replicated,
        ),
        gauge(
            "kauri_leaderless_partitions",
            "Partitions with a replica here whose leader this node does not know, or does not reach.",
            broker
                .replicas
                .keys()
                .filter(|id| !broker.cluster.is_served(&broker.network, &broker.replicas, **id))
                .count(),
        ),
    ]);
}

fn measure_tier(broker: &Broker, now: Now, families: &mut Vec<Family>) {
    let (tier, image) = (broker.storage.tier(), broker.image());
    let (counts, mut remote_bytes, mut waiting_bytes) = (tier.counts(), 0u64, 0u64);
    for (id, replica) in broker.replicas.iter().filter(|(_, replica)| image.tier().is_some() && replica.is_serving()) {
        let Some(partition) = replica.partition() else { continue };
        remote_bytes += partition.state.manifest().bytes();
        if image.topic_of_group(*id).is_some_and(|(topic, _)| topic.configs.is_tiered()) {
            waiting_bytes += partition.log.bytes_from(partition.state.uploaded_end()).end();
        }
    }
    let (mut failing, mut lost, mut is_unusable) = (0.0f64, 0, false);
    for (_, problem) in
        tier.problems(&broker.config, image, &broker.replicas, broker.process.cluster_id(), now.monotonic)
    {
        match problem {
            TierProblem::Failing { lasting, .. }
            | TierProblem::Unreadable { lasting, .. }
            | TierProblem::StoresDiffer { lasting, .. }
            | TierProblem::Compacted { lasting, .. } => {
                failing = failing.max(lasting.as_secs_f64());
            }
            TierProblem::Lost { .. } => lost += 1,
            TierProblem::NoStore
            | TierProblem::OtherStore
            | TierProblem::NoClaim
            | TierProblem::Recovered
            | TierProblem::OtherCluster(_)
            | TierProblem::Superseded => is_unusable = true,
        }
    }
    let mut requests = Family::new(Counter, "kauri_tier_requests_total", "Requests to remote storage.");
    for (request, count) in ["put", "get", "list", "delete"].into_iter().zip(counts.store.requests) {
        requests.add([("request", request.into())], count as f64);
    }
    let total = |name, help, count: u64| Family::single(Counter, name, help, count as f64);
    families.extend([
        requests,
        total("kauri_tier_errors_total", "Requests to remote storage that failed.", counts.store.errors),
        total("kauri_tier_uploaded_bytes_total", "Bytes sent to remote storage.", counts.store.uploaded_bytes),
        total("kauri_tier_fetched_bytes_total", "Bytes read from remote storage.", counts.store.fetched_bytes),
        total("kauri_tier_cache_hits_total", "Reads of tiered records that found them in memory.", counts.hits),
        total("kauri_tier_cache_misses_total", "Reads of tiered records that did not.", counts.misses),
        gauge("kauri_tier_cache_bytes", "Memory for reads of tiered records.", counts.cache_bytes),
        gauge(
            "kauri_tier_upload_memory_bytes",
            "Memory for objects that are uploaded or read back.",
            counts.upload_bytes,
        ),
        gauge(
            "kauri_tier_remote_bytes",
            "Records in remote storage, of the partitions led here.",
            remote_bytes as usize,
        ),
        gauge(
            "kauri_tier_waiting_bytes",
            "Records of tiered partitions led here that are not uploaded yet.",
            waiting_bytes as usize,
        ),
        gauge("kauri_tier_lost_objects", "Objects, or blocks of them, that are missing or damaged.", lost),
        gauge(
            "kauri_tier_read_only",
            "1 if this node neither uploads nor deletes, because it does not own or does not find the tier.",
            usize::from(is_unusable),
        ),
        Family::single(
            Gauge,
            "kauri_tier_failing_seconds",
            "How long reads, uploads or deletions have been failing.",
            failing,
        ),
    ]);
}

fn measure_replicas(broker: &Broker, families: &mut Vec<Family>) {
    families.extend([
        gauge("kauri_replicas", "Replicas on this node.", broker.replicas.len()),
        gauge("kauri_active_replicas", "Replicas that do not hibernate.", broker.replicas.active().count()),
        gauge("kauri_filling_replicas", "Replicas that fetch what they missed.", broker.repair.receiving()),
        gauge(
            "kauri_held_replicas",
            "Replicas that stand still because this build cannot apply an entry.",
            broker.replicas.values().filter(|replica| replica.hold.is_some()).count(),
        ),
        gauge(
            "kauri_damaged_replicas",
            "Replicas with damage to be repaired.",
            broker.storage.damaged_replicas(&broker.replicas),
        ),
        gauge(
            "kauri_lost_partitions",
            "Partitions that stand still because no replica holds an entry any more.",
            broker.repair.repairs().lost().count(),
        ),
        counter(
            "kauri_elections_won_total",
            "Times that a replica of this node became the leader.",
            broker.replicas.campaigns().won(),
        ),
        counter(
            "kauri_compactions_total",
            "Times that a replica of this node was compacted, or copied what another one had compacted.",
            broker.storage.counts().compactions,
        ),
        counter(
            "kauri_move_verified_bytes_total",
            "Bytes that this node has read before moves dropped other replicas.",
            broker.storage.counts().verified_bytes,
        ),
        counter(
            "kauri_repaired_total",
            "Entries and chunks of segments that were damaged and replaced by those of other nodes.",
            broker.repair.repairs().repaired + broker.storage.counts().repairs.repaired,
        ),
    ]);
}

fn measure_groups(broker: &Broker, families: &mut Vec<Family>) {
    let help = "The estimated processor time of assignors, regular expressions and the upkeep of share groups.";
    families.push(Family::single(
        Counter,
        "kauri_group_work_seconds_total",
        help,
        broker.coordinators.pace().total().as_secs_f64(),
    ));
    let mut members = Family::new(Gauge, "kauri_group_members", "Members of a consumer group.");
    let mut rebalances =
        Family::new(Counter, "kauri_group_rebalances_total", "Generations or epochs that a consumer group has had.");
    let mut states = Family::new(Gauge, "kauri_group_info", "Always 1; the labels give a group's type and state.");
    let mut offsets = Family::new(
        Gauge,
        "kauri_group_committed_offset",
        "What a consumer group has committed; kauri_partition_end_offset minus this is its lag.",
    );
    // Limit the samples: clients choose group names, and groups stay for a week. Groups with members come first.
    let has_members = |(_, group): &(_, &Group)| group.member_count() > 0;
    let (running, others): (Vec<_>, Vec<_>) = broker
        .coordinators
        .led_coordinators::<GroupsState>(&broker.replicas)
        .flat_map(|groups| groups.iter())
        .partition(has_members);
    let (mut reported, mut omitted) = (0, 0);
    for (name, group) in running.into_iter().chain(others) {
        let samples = 3 + group.offsets().iter().count();
        if reported + samples > GROUP_SAMPLES_MAX || name.as_str().len() > GROUP_LABEL_BYTES_MAX {
            omitted += 1;
            continue;
        }
        reported += samples;
        let label = || [("group", Cow::Owned(name.as_str().to_owned()))];
        members.add(label(), group.member_count() as f64);
        rebalances.add(label(), f64::from(group.epoch()));
        let [group_label] = label();
        states
            .add([group_label, ("type", group.group_type().name().into()), ("state", group.state_name().into())], 1.0);
        add_offsets(broker, &mut offsets, name.as_str(), group);
    }
    families.extend([
            members,
            rebalances,
            states,
            offsets,
            Family::single(
                Gauge,
                "kauri_groups_left_out",
                "Groups that are coordinated here and not told of one by one, because they are too many or their names too long.",
                f64::from(omitted),
            ),
        ]);
}

fn measure_share_groups(broker: &Broker, families: &mut Vec<Family>) {
    let mut by_partition = [
        ("kauri_share_group_start_offset", "Offset before which a share group has finished all records."),
        ("kauri_share_group_lag", "Records of a partition that a share group has not finished."),
        ("kauri_share_group_locked_records", "Records of a partition that members of a share group are working on."),
        ("kauri_share_group_pending_dead_letters", "Dead letters of a share group that are not in their topic yet."),
    ]
    .map(|(name, help)| Family::new(Gauge, name, help));
    let (mut reported, mut pending) = (0, 0);
    for (id, replica) in broker.replicas.iter().filter(|(_, replica)| replica.is_serving()) {
        let (Some(partition), Some((topic, index))) = (replica.partition(), broker.image().topic_of_group(*id)) else {
            continue;
        };
        for (group, state) in partition.state.shares().iter() {
            pending += state.letters().offsets();
            if reported >= GROUP_SAMPLES_MAX || group.as_str().len() > GROUP_LABEL_BYTES_MAX {
                continue;
            }
            reported += by_partition.len();
            let (lag, locked) =
                (state.lag(partition.state.next_offset()), broker.share_groups.locked(&(*id, group.clone())));
            let values = [state.start().0.unsigned_abs(), lag, locked, state.letters().offsets()];
            for (family, value) in by_partition.iter_mut().zip(values) {
                let labels =
                    [("group", group.to_string()), ("topic", topic.name.to_string()), ("partition", index.to_string())];
                family.add(labels.map(|(name, value)| (name, Cow::Owned(value))), value as f64);
            }
        }
    }
    families.extend(by_partition);
    let help = "Records of partitions led here that a share group gave up without a dead letter.";
    let mut given_up = Family::new(Counter, "kauri_share_records_given_up_total", help);
    for (cause, records) in [
        ("exhausted", broker.share_groups.given_up().exhausted()),
        ("rejected", broker.share_groups.given_up().rejected()),
        ("letter_discarded", broker.share_groups.discarded_letters()),
    ] {
        given_up.add([("cause", Cow::Borrowed(cause))], records as f64);
    }
    families.push(given_up);
    families.extend([
        gauge(
            "kauri_pending_dead_letters",
            "Dead letters of all partitions led here that are not in their topics yet.",
            pending,
        ),
        counter(
            "kauri_dead_letters_total",
            "Dead letters of partitions led here that were stored.",
            broker.share_groups.stored_letters(),
        ),
        gauge("kauri_share_sessions", "Share sessions on this node.", broker.share_groups.sessions().len()),
    ]);
}

fn measure_transactions(broker: &Broker, now: Now, families: &mut Vec<Family>) {
    let all =
        broker.coordinators.led_coordinators::<TransactionsState>(&broker.replicas).flat_map(|state| state.iter());
    let starts: Vec<i64> = all.filter(|(_, it)| it.phase.is_running()).map(|(_, it)| it.started.0).collect();
    let oldest = starts.iter().min().map_or(0, |start| broker.network.wall(now).0.saturating_sub(*start).max(0));
    let (committed, aborted) = broker.coordinators.transactions().completed();
    families.extend([
        gauge("kauri_open_transactions", "Transactions coordinated here that are not complete.", starts.len()),
        Family::single(Gauge, "kauri_oldest_transaction_seconds", "Age of the oldest of them.", oldest as f64 / 1e3),
        counter(
            "kauri_committed_transactions_total",
            "Commits that this node completed as their coordinator.",
            committed,
        ),
        counter("kauri_aborted_transactions_total", "Aborts that this node completed as their coordinator.", aborted),
    ]);
}

fn add_offsets(broker: &Broker, offsets: &mut Family, name: &str, group: &Group) {
    let there = group
        .offsets()
        .iter()
        .filter(|(topic, partition, it)| it.is_current(broker.cluster.image(), topic, *partition));
    for (topic, partition, committed) in there {
        let labels = [
            ("group", Cow::Owned(name.to_owned())),
            ("topic", Cow::Owned(topic.to_owned())),
            ("partition", partition.to_string().into()),
        ];
        offsets.add(labels, committed.position.offset.0 as f64);
    }
}

fn measure_storage(broker: &Broker, now: Now, families: &mut Vec<Family>) {
    let logs = broker.replicas.values().filter_map(Replica::partition).map(|partition| &partition.log);
    families.extend([
        gauge(
            "kauri_compaction_backlog_bytes",
            "Bytes of segments on this node that are due for compaction and not compacted yet.",
            compaction_backlog(&broker.replicas, broker.cluster.image(), broker.network.wall(now)),
        ),
        gauge(
            "kauri_segment_index_bytes",
            "Memory that the indexes and checksums of segments take.",
            logs.map(|log| log.index_bytes()).sum::<usize>(),
        ),
        counter(
            "kauri_scrubbed_bytes_total",
            "Bytes that the scrubber has read to find damage.",
            broker.storage.counts().scrub.bytes,
        ),
    ]);
    let mut writes = Family::new(
        Histogram,
        "kauri_wal_write_seconds",
        "Time from the first record of a write to the write-ahead log until it is synced.",
    );
    writes.add_times([], broker.replicas.wal().times());
    let mut memory = Family::new(Gauge, "kauri_memory_bytes", "Memory that has a budget, by what it holds.");
    let partitions = broker.replicas.values().filter_map(|replica| replica.partition());
    let uses = [
        ("entries", broker.replicas.values().map(|replica| replica.group.cached_bytes()).sum()),
        ("records not in segments yet", partitions.map(|partition| partition.log.memory_bytes()).sum()),
        ("proposals", broker.replicas.proposed_bytes().total()),
        ("groups", GroupMemory::of(None, &broker.config, broker.image(), &broker.replicas).total()),
        ("replicas", broker.replicas.len() * Resources::REPLICA_BYTES),
        ("users, ACLs and quotas", broker.image().security().memory_bytes()),
        ("write-ahead log", broker.replicas.wal().queued_bytes()),
    ];
    for (holds, bytes) in uses {
        let bytes: usize = bytes;
        memory.add([("holds", holds.into())], bytes as f64);
    }
    let kept = broker.storage.counts().kept;
    families.extend([
        writes,
        Family::single(
            Gauge,
            "kauri_wal_fill_ratio",
            "How much of the write-ahead log's budget is in use; producers are slowed down from 0.7 on.",
            f64::from(broker.replicas.wal().fill().0) / 1000.0,
        ),
        gauge(
            "kauri_wal_disk_bytes",
            "What the files of the write-ahead log take, except the kept ones.",
            broker.replicas.wal().disk_bytes(),
        ),
        gauge(
            "kauri_wal_kept_bytes",
            "What the old WAL files take that hold records in place of their segments.",
            kept.kept_bytes,
        ),
        gauge(
            "kauri_wal_dead_bytes",
            "An estimate of the kept bytes that no segment needs. They are freed when room is short.",
            kept.dead_bytes,
        ),
        Family::single(
            Counter,
            "kauri_wal_copied_bytes_total",
            "Bytes copied from kept WAL files into segments.",
            kept.copied_bytes as f64,
        ),
        Family::single(
            Gauge,
            "kauri_disk_full",
            "1 while nothing can be written for want of room.",
            f64::from(u8::from(broker.replicas.has_full_disk())),
        ),
        memory,
    ]);
    if let Some(space) = broker.storage.disk_space() {
        families.extend([
            gauge("kauri_disk_size_bytes", "Size of the data directory's file system.", space.total_bytes),
            gauge("kauri_disk_free_bytes", "Space on it that this node can still use.", space.free_bytes),
        ]);
    }
    if let Some(offset) = broker.network.median_clock_offset(now) {
        families.push(Family::single(
            Gauge,
            "kauri_clock_offset_seconds",
            "How far the median of all nodes' clocks is ahead of this node's.",
            offset as f64 / 1000.0,
        ));
    }
}

fn measure_move_budgets(broker: &Broker, families: &mut Vec<Family>) {
    let budget = &broker.storage.moves().fetching;
    let rate = budget.rate();
    families.extend([
        counter("kauri_moved_bytes_total", "Bytes that this node has fetched for moves.", budget.total_bytes),
        counter(
            "kauri_move_served_bytes_total",
            "Bytes that this node has sent for moves.",
            broker.storage.moves().serving.total_bytes,
        ),
        gauge("kauri_move_budget_bytes", "Bytes per second that this node may fetch for moves.", rate),
    ]);
}

fn gauge(name: &'static str, help: &'static str, count: impl TryInto<u64>) -> Family {
    Family::single(Gauge, name, help, count.try_into().map_or(f64::NAN, |count| count as f64))
}

fn counter(name: &'static str, help: &'static str, count: u64) -> Family {
    Family::single(Counter, name, help, count as f64)
}
