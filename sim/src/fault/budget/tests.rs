//! Tests the damage budget on disks written by a simulated cluster.

use std::{collections::BTreeSet, sync::LazyLock};

use kauri_core::{
    ids::{FileSequence, GroupId},
    io::{DiskAction, FileName},
    shard::Shard,
};
use slog::{Logger, o};

use super::{
    wal::{Item, Log},
    *,
};
use crate::{
    plan::{DiskRegion, Fault, Plan, Swarm, TimedFault},
    report::trace::Trace,
    time::{Instant, Span},
    workload,
    world::World,
};

/// The undamaged disks of three nodes, with a few seconds of records.
fn disks() -> Vec<Disk> {
    static DISKS: LazyLock<Vec<Disk>> = LazyLock::new(|| disks_after(Vec::new()));
    DISKS.iter().map(Disk::durable_state).collect()
}

fn disks_after(faults: Vec<TimedFault>) -> Vec<Disk> {
    disks_of(|plan| plan.faults = faults)
}

fn disks_of(change: impl FnOnce(&mut Plan)) -> Vec<Disk> {
    let swarm: Swarm = "none".parse().unwrap();
    let mut plan = (0..).map(|seed| Plan::draw_with(seed, &swarm)).find(|plan| plan.nodes.len() == 3).unwrap();
    plan.faults.clear();
    plan.workload.topics.iter_mut().for_each(|topic| topic.replicas = 3);
    plan.configuration.wal_file_bytes = 256 << 10;
    // Prevent checkpoints, so that the entries that these tests damage exist only in the WALs.
    plan.configuration.checkpoint_interval = Span::seconds(60);
    plan.configuration.wal_budget_bytes = 64 << 20;
    change(&mut plan);
    let clients = workload::clients(&plan);
    let mut world = World::<Shard>::new(plan, clients, Logger::root(slog::Discard, o!()), Trace::default());
    world.run_until(Instant::default() + Span::seconds(12)).unwrap();
    (0..3).map(|node| world.disk(node).durable_state()).collect()
}

fn durable_bytes(disks: &[Disk]) -> DurableBytes<'_> {
    DurableBytes::read(disks.iter().collect())
}

/// An entry on all nodes that shares its sector with no other kind of record, and its position on node 0.
fn common_entry(disks: &[Disk]) -> (Entry, FileName, u64) {
    let durable_bytes = durable_bytes(disks);
    let is_isolated = |entry: &&Entry| {
        (0..3).all(|node| {
            let position = find_position(&durable_bytes.logs[node], entry);
            // A checkpoint that holds or covers the entry would be another copy.
            let log = &durable_bytes.logs[node];
            let is_alone = log.copies(entry) == 1 && !log.covers_index(entry.group, entry.index);
            is_alone
                && position
                    .is_some_and(|(file, at)| matches!(durable_bytes.impact_at(node, file, at), DamageImpact::Data(_)))
        })
    };
    let entries = durable_bytes.logs[0].writes.iter().rev().flat_map(|write| &write.items);
    let entry = entries
        .filter_map(|item| match item {
            Item::Entry(entry) if entry.payload().end - entry.payload().start > 40 => Some(entry),
            Item::Entry(_) | Item::Fill(_) | Item::Other { .. } => None,
        })
        .find(is_isolated)
        .expect("records were replicated");
    let (file, at) = find_position(&durable_bytes.logs[0], entry).expect("node 0's WAL has the entry");
    (entry.clone(), file, at)
}

fn flip(disk: &mut Disk, file: FileName, at: u64) {
    let byte = disk.durable_content(file, at, 1).unwrap()[0];
    disk.overwrite(file, at, &[!byte]);
}

/// The position of the same entry in another WAL.
fn find_position(log: &Log, wanted: &Entry) -> Option<(FileName, u64)> {
    log.writes.iter().flat_map(|write| &write.items).find_map(|item| match item {
        Item::Entry(entry) if (entry.group, entry.index, entry.crc) == (wanted.group, wanted.index, wanted.crc) => {
            Some((FileName::Wal(entry.file()), entry.payload().start + 20))
        }
        Item::Entry(_) | Item::Fill(_) | Item::Other { .. } => None,
    })
}

fn position_of(disks: &[Disk], node: usize, wanted: &Entry) -> (FileName, u64) {
    find_position(&Log::read(&disks[node], &mut ParsedFiles::default()), wanted).expect("the node's WAL has the entry")
}

#[test]
fn a_log_is_read_as_it_was_written() {
    let disks = disks();
    for disk in &disks {
        let log = Log::read(disk, &mut ParsedFiles::default());
        let numbers: Vec<u64> = log.writes.iter().map(|write| write.number).collect();
        assert!(numbers.len() > 100 && numbers.is_sorted(), "every write is found");
        assert_eq!(numbers.len() as u64, numbers.last().unwrap() - numbers[0] + 1);
        let files: BTreeSet<FileSequence> = log.writes.iter().map(|write| write.file).collect();
        assert!(files.len() > 1, "the WAL spans several files");
        let entries = log.writes.iter().flat_map(|write| &write.items).filter_map(|item| match item {
            Item::Entry(entry) => Some(entry),
            Item::Fill(_) | Item::Other { .. } => None,
        });
        assert!(entries.clone().count() > 100);
        assert!(entries.into_iter().all(|entry| entry.is_intact(disk)));
        assert!(log.groups().count() >= 12);
    }
}

#[test]
fn the_last_intact_copy_of_an_entry_is_not_damaged() {
    let mut disks = disks();
    let mut copies = DamageBudget::new(DiskBudget { disks: 1, over: false });
    let (entry, file, at) = common_entry(&disks);
    for node in [0, 1] {
        let (file, at) = if node == 0 { (file, at) } else { position_of(&disks, node, &entry) };
        assert_eq!(copies.charge_position(&durable_bytes(&disks), node, (file, at), DamageKind::Flipped), Ok(()));
        flip(&mut disks[node], file, at);
        assert!(!durable_bytes(&disks).has(node, &DamagedData::Entry(entry.clone())));
    }
    let (file, at) = position_of(&disks, 2, &entry);
    let over_budget = copies.charge_position(&durable_bytes(&disks), 2, (file, at), DamageKind::Flipped).unwrap_err();
    assert!(over_budget.groups.contains(&entry.group));
    assert!(over_budget.reason.contains(&format!("entry {} of group {}", entry.index, entry.group)), "{over_budget}");
    // The node with the last copy must not be wiped either, until another copy is repaired.
    let over_budget = copies.charge_node(&durable_bytes(&disks), 2, "gone").unwrap_err();
    assert!(over_budget.reason.contains("last intact copy"), "{over_budget}");
    let (file, at) = position_of(&disks, 1, &entry);
    flip(&mut disks[1], file, at);
    assert_eq!(copies.charge_node(&durable_bytes(&disks), 2, "gone"), Ok(()));
}

#[test]
fn a_damaged_learner_counts_against_an_intact_voter() {
    let mut disks = disks();
    let (entry, ..) = common_entry(&disks);
    let mut copies = DamageBudget::new(DiskBudget { disks: 1, over: false });
    let (file, at) = position_of(&disks, 2, &entry);
    let voter = position_of(&disks, 0, &entry);
    // Node 2 is a learner of this group alone.
    let retained_replicas = (0..1000).flat_map(|group| (0..3).map(move |node| (GroupId(group), node)));
    copies.set_retained_replicas(retained_replicas.filter(|retained| *retained != (entry.group, 2)).collect());
    assert_eq!(copies.charge_position(&durable_bytes(&disks), 2, (file, at), DamageKind::Flipped), Ok(()));
    flip(&mut disks[2], file, at);
    let over_budget = copies.charge_position(&durable_bytes(&disks), 0, voter, DamageKind::Flipped).unwrap_err();
    assert!(over_budget.groups.contains(&entry.group));
    // The learner is repaired.
    flip(&mut disks[2], file, at);
    assert_eq!(copies.charge_position(&durable_bytes(&disks), 0, voter, DamageKind::Flipped), Ok(()));
}

#[test]
fn the_last_intact_copy_of_a_batch_is_not_damaged() {
    // A checkpoint with a small tail limit forces records into segments.
    let mut disks = disks_of(|plan| {
        plan.configuration.checkpoint_interval = Span::seconds(1);
        plan.configuration.checkpoint_tail_bytes = 16 << 10;
        plan.workload.topics.iter_mut().for_each(|topic| (topic.partitions, topic.first) = (1, 1));
        for producer in &mut plan.workload.producers {
            (producer.pause, producer.records, producer.value_bytes) = (Span::milliseconds(100), 10, 8000);
        }
    });
    let is_long = |(file, _): &(FileName, u64)| {
        let is_log = matches!(file, FileName::Segment { kind: SegmentFile::Log, .. });
        is_log && disks.iter().all(|disk| disk.readable(*file, 5_000, 1).is_some_and(|byte| !byte.is_empty()))
    };
    let (file, _) = disks[0].durable_files(DiskRegion::Log).into_iter().find(is_long).expect("node 0 has the segment");
    let mut copies = DamageBudget::new(DiskBudget { disks: 1, over: false });
    // A sector boundary within the records of one batch.
    let mut end = 0;
    let mut batches = Batches::new(disks[0].durable_content(file, 0, 5_000).unwrap()).map_while(Result::ok);
    let boundary = batches
        .find_map(|batch| {
            let start = end;
            end += batch.header().batch_bytes as u64;
            Some((start + 64).next_multiple_of(512)).filter(|boundary| *boundary < end)
        })
        .expect("a batch crosses a sector boundary");
    for (node, at) in [(0, boundary - 2), (1, boundary - 1)] {
        assert_eq!(copies.charge_position(&durable_bytes(&disks), node, (file, at), DamageKind::Flipped), Ok(()));
        flip(&mut disks[node], file, at);
    }
    let over_budget =
        copies.charge_position(&durable_bytes(&disks), 2, (file, boundary), DamageKind::Flipped).unwrap_err();
    assert!(over_budget.reason.contains("no other node keeps an intact copy"), "{over_budget}");
}

#[test]
fn the_last_copy_of_an_unreadable_page_is_kept_although_its_segment_is_shorter() {
    // A segment counts as a copy only if the node has the group's Raft log. Every node has the metadata log.
    let group = GroupId::METADATA;
    let file = FileName::Segment { group, base: Offset(0), kind: SegmentFile::Log };
    let write = |disk: &mut Disk, offset, bytes| {
        disk.perform(DiskAction::Write { file, offset, slices: vec![vec![7; bytes].into()] }, 0).unwrap();
        disk.perform(DiskAction::Sync { file }, u64::MAX).unwrap();
        disk.perform(DiskAction::SyncDirectory { directory: Directory::Group(group) }, u64::MAX).unwrap();
    };
    let mut disks = disks();
    disks.iter_mut().zip([9_000, 9_000, 5_000]).for_each(|(disk, bytes)| write(disk, 0, bytes));
    let mut copies = DamageBudget::new(DiskBudget { disks: 1, over: false });
    assert_eq!(copies.charge_position(&durable_bytes(&disks), 0, (file, 7_000), DamageKind::Unreadable), Ok(()));
    disks[0].make_unreadable(file, 7_000);
    write(&mut disks[0], 9_000, 1_000);
    let over_budget = copies.charge_node(&durable_bytes(&disks), 1, "gone").unwrap_err();
    assert!(over_budget.reason.contains("last intact copy"), "{over_budget}");
    // The third replica catches up.
    write(&mut disks[2], 5_000, 5_000);
    assert_eq!(copies.charge_node(&durable_bytes(&disks), 1, "gone"), Ok(()));
}

#[test]
fn an_entry_that_can_never_be_committed_needs_no_copy() {
    let ways = vec![(0, 1), (1, 0), (0, 2), (2, 0)];
    let cut = Fault::Cut { ways, lasting: Span::seconds(10) };
    // Try several cut times: the isolated leader must receive a write before it steps down.
    let (disks, (file, at)) = (0..10)
        .find_map(|moment| {
            let at = Span::seconds(6) + Span::milliseconds(200 * moment);
            let disks = disks_after(vec![TimedFault { at, fault: cut.clone() }]);
            let durable_bytes = durable_bytes(&disks);
            // Skip sectors that also hold hard state: damage there counts as losing the node.
            let mut forks = (0..20).filter_map(|draw| durable_bytes.pick_fork(0, 1, &mut Rng::new(draw, "test", 0, 0)));
            let position =
                forks.find(|(file, at)| matches!(durable_bytes.impact_at(0, *file, *at), DamageImpact::Data(_)));
            position.map(|position| (disks, position))
        })
        .expect("the deposed leader has a conflicting entry");
    let durable_bytes = durable_bytes(&disks);
    let DamageImpact::Data(pieces) = durable_bytes.impact_at(0, file, at) else {
        panic!("the position is in an entry's payload")
    };
    assert!(pieces.iter().all(|piece| !durable_bytes.has(1, piece) && !durable_bytes.has(2, piece)));
    let mut copies = DamageBudget::new(DiskBudget { disks: 1, over: false });
    assert_eq!(copies.charge_position(&durable_bytes, 0, (file, at), DamageKind::Flipped), Ok(()));

    // The entry can still commit while no other log has a later term.
    let alone = DurableBytes::read(vec![&disks[0], &disks[0]]);
    assert!(pieces.iter().all(|piece| !alone.is_outvoted(0, piece)));
}

#[test]
fn damage_to_both_copies_of_a_directory_counts_as_losing_the_node() {
    let mut disks = disks();
    let mut copies = DamageBudget::new(DiskBudget { disks: 1, over: false });
    let log = Log::read(&disks[0], &mut ParsedFiles::default());
    let mut pairs = log.writes.windows(2).rev().skip(10);
    let pair = pairs.find(|pair| pair[0].file == pair[1].file).expect("files hold many writes");
    for write in pair {
        let file = FileName::Wal(write.file);
        assert_eq!(
            copies.charge_position(&durable_bytes(&disks), 0, (file, write.offset + 50), DamageKind::Flipped),
            Ok(())
        );
        flip(&mut disks[0], file, write.offset + 50);
    }
    let over_budget = copies.charge_node(&durable_bytes(&disks), 1, "gone").unwrap_err();
    assert!(over_budget.reason.contains("left"), "node 0 counts as lost: {over_budget}");
}

#[test]
fn one_of_three_disks_may_be_wiped_and_a_second_loses_groups() {
    let disks = disks();
    let mut within = DamageBudget::new(DiskBudget { disks: 1, over: false });
    assert_eq!(within.charge_node(&durable_bytes(&disks), 1, "its disk is empty"), Ok(()));
    assert!(within.charge_node(&durable_bytes(&disks), 2, "its disk is empty").is_err());
    assert_eq!(within.charge_node(&durable_bytes(&disks), 1, "its disk is empty"), Ok(()), "a node is charged once");
    assert!(within.lost_groups().is_empty() && within.is_node_damaged(1) && !within.is_node_damaged(2));

    let mut over = DamageBudget::new(DiskBudget { disks: 1, over: true });
    over.charge_node(&durable_bytes(&disks), 1, "its disk is empty").unwrap();
    assert!(over.lost_groups().is_empty(), "every group keeps a majority of its replicas");
    over.charge_node(&durable_bytes(&disks), 2, "its disk is empty").unwrap();
    assert!(over.lost_groups().contains_key(&GroupId::METADATA) && over.lost_groups().len() >= 12);
}

/// The plan includes crashes, power losses, damage and recycled files.
#[test]
fn incremental_and_full_reads_of_a_wal_agree() {
    let plan = (0..).map(Plan::draw).find(|plan| plan.nodes.len() == 3 && plan.faults.len() > 100).unwrap();
    let clients = workload::clients(&plan);
    let mut world = World::<Shard>::new(plan, clients, Logger::root(slog::Discard, o!()), Trace::default());
    let mut known: [ParsedFiles; 3] = Default::default();
    let mut writes = 0;
    let seconds = if std::env::var_os("TEST_EXHAUSTIVE").is_some() { 60 } else { 15 };
    for second in 1..seconds {
        world.run_until(Instant::default() + Span::seconds(second)).unwrap();
        for (node, known) in known.iter_mut().enumerate() {
            let log = Log::read(world.disk(node), known);
            assert!(log == Log::read(world.disk(node), &mut ParsedFiles::default()), "node {node} after {second} s");
            writes += log.writes.len();
        }
    }
    assert!(writes > 1_000, "only {writes} writes were compared");
}
