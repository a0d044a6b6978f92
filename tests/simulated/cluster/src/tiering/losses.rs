//! Writes random transactions, loses objects or disks, and checks which records can still be read.

use std::{collections::BTreeSet, ops::Range};

use kauri_core::{
    disaster_recovery::{Plan, RebuildError, Rebuilt, carry_out},
    ids::{GroupId, Offset},
    partition::{AbortScan, ReplayStop, Scanned},
};
use kauri_protocol::{
    ErrorCode,
    messages::{
        GiveUpOffsetsRequest,
        give_up_offsets::{Consent, DescribedLoss, ScannedAbort},
    },
    records::{BatchView, Batches},
};
use slog::{Discard, Logger, o};

use super::{
    A_WHILE, STORE, TIERED, TIME,
    ledger::{Ledger, NODE},
    tiered, with_store,
};
use crate::{client::*, disk::Disk, recover, world::World};

const SEEDS: Range<u64> = 0..6;
/// Ten such objects have two pages of aborted transactions.
const OBJECT_OFFSETS: usize = 420;

impl World {
    fn request_give_up(&mut self, offset: i64, consent: Option<Consent>) -> Option<DescribedLoss> {
        let connection = self.connect(self.leader(GROUP).unwrap());
        let request = GiveUpOffsetsRequest { topic: TOPIC.into(), partition_index: 0, offset, consent };
        let response = self.call(connection, &request, 0);
        assert_eq!(response.error_code, ErrorCode::None);
        response.loss
    }

    /// Removes an object, and gives its offsets up as `kauri storage give-up` does.
    fn lose(&mut self, name: &str) -> (Range<i64>, Scanned) {
        let object = self.stores.get_mut(STORE).unwrap().0.remove(name).unwrap();
        let offset = Batches::new(object).next().unwrap().unwrap().header().base_offset;
        // The cache forgets it.
        self.run_for(8 * A_WHILE);
        let connection = self.connect(self.leader(GROUP).unwrap());
        assert_eq!(self.fetch_waiting(connection, offset).error_code, ErrorCode::KafkaStorageError);
        let DescribedLoss { start_offset, end_offset, scan_from, markers_from, .. } =
            self.request_give_up(offset, None).unwrap();
        let mut scan = AbortScan::new(Offset(scan_from)..Offset(start_offset), Offset(markers_from));
        while !scan.remaining().is_empty() {
            let data = self.fetch_waiting(connection, scan.remaining().start.0);
            // An earlier gap leads right to this loss.
            if data.error_code == ErrorCode::KafkaStorageError {
                scan.skip_to(Offset(start_offset));
            }
            Batches::new(data.records.unwrap().to_bytes()).for_each(|batch| scan.push(&batch.unwrap()));
        }
        let scanned = scan.finish();
        let aborted = scanned.aborted.iter().chain(&scanned.undecided).map(|it| ScannedAbort {
            producer_id: it.producer.0,
            first_offset: it.first.0,
            marker_offset: it.marker.0,
        });
        assert!(
            self.request_give_up(offset, Some(Consent { start_offset, end_offset, aborted: aborted.collect() }))
                .is_some()
        );
        (start_offset..end_offset, scanned)
    }

    fn stored_batches(&self) -> Vec<BatchView> {
        let objects = self.objects().into_iter().map(|name| self.stores[STORE].0[&name].clone());
        objects.flat_map(|object| Batches::new(object).map_while(Result::ok)).collect()
    }

    /// Stops the node, and returns a copy of its disk.
    fn copy_disk(&mut self) -> Disk {
        self.kill(NODE);
        self.nodes[&NODE].disk.clone()
    }

    /// `kauri recover --restored --tier`, with batches of one offset each. The store fails at `fails_at`.
    fn recover_with(&mut self, batches: &[BatchView], fails_at: Option<usize>) -> Result<Rebuilt, RebuildError> {
        let (directories, _) = recover::plan(self, &[NODE]);
        let plan = Plan::restored(&directories).unwrap();
        let wall = self.clocks().wall;
        let disk = &mut self.nodes.get_mut(&NODE).unwrap().disk;
        let mut tier = |_: GroupId, offset: Offset| match offset.0 as usize {
            offset if Some(offset) == fails_at => Err("down".to_owned()),
            offset => Ok(batches.get(offset).cloned()),
        };
        let done = carry_out(
            &plan,
            &directories,
            &mut |_, action| disk.run(action),
            &mut tier,
            wall,
            &Logger::root(Discard, o!()),
        );
        done.unwrap().remove(&GROUP).unwrap()
    }
}

#[test]
fn offsets_that_are_given_up_cost_no_other_record_and_reveal_no_aborted_one() {
    let mut lost_pages = 0;
    for seed in SEEDS {
        let mut ledger = Ledger::new(seed);
        (0..10).for_each(|_| ledger.write(OBJECT_OFFSETS));
        ledger.end_transactions();
        let mut expected = BTreeSet::from_iter(ledger.committed.concat());
        for _ in 0..5 {
            let name = ledger.rng.pick(&ledger.world.objects()).clone();
            let (lost, scanned) = ledger.world.lose(&name);
            expected.retain(|offset| !lost.contains(offset));
            lost_pages += usize::from(!scanned.aborted.is_empty());
            // The operator is told of these.
            for undecided in scanned.undecided {
                let transaction = ledger.committed.iter().filter(|it| it.contains(&undecided.first.0)).flatten();
                for offset in transaction.filter(|offset| (undecided.first.0..undecided.marker.0).contains(offset)) {
                    expected.remove(offset);
                }
            }
            assert_eq!(&ledger.read(0) ^ &expected, BTreeSet::new(), "seed {seed}, after the loss of {lost:?}");
            assert!(ledger.read(lost.end - 1).iter().eq(expected.range(lost.end..)), "seed {seed}");
        }
        ledger.world.kill(NODE);
        ledger.start_node();
        assert_eq!(&ledger.read(0) ^ &expected, BTreeSet::new(), "seed {seed}, after a restart");
        ledger.world.run_for(10 * A_WHILE);
        assert_eq!(ledger.world.tier_problems(NODE), "");
    }
    assert!(lost_pages > 0);
}

#[test]
fn only_a_recorded_loss_is_given_up_and_the_next_leader_skips_it_too() {
    let (mut world, leader) = tiered();
    assert_eq!(world.request_give_up(0, Some(Consent { start_offset: 0, end_offset: 2, aborted: Vec::new() })), None);
    assert_eq!(world.lose(&world.objects()[1]).0, 2..4);
    world.kill(leader);
    world.run_for(A_WHILE);
    let leader = world.run_until_led(GROUP);
    assert_eq!(world.offset_at(leader, TIME + 2), 4);
    let connection = world.connect(leader);
    world.read_from(connection, 0..2);
    assert_eq!(values_of(&world.fetch_waiting(connection, 2)), ["4", "5"]);
}

#[test]
fn a_recovery_continues_a_stale_copy_with_the_batches_of_the_tier() {
    for seed in SEEDS {
        let mut ledger = Ledger::new(seed);
        ledger.write(seed as usize * 50);
        let stale = ledger.world.copy_disk();
        ledger.start_node();
        (0..5).for_each(|_| ledger.write(OBJECT_OFFSETS));
        let batches = ledger.world.stored_batches();
        ledger.world.kill(NODE);
        ledger.world.nodes.get_mut(&NODE).unwrap().disk = stale;

        let failed = ledger.world.recover_with(&batches, Some(batches.len() - 1));
        assert_eq!(failed, Err(RebuildError::Tier("down".to_owned())));
        let replayed = ledger.world.recover_with(&batches, None).unwrap().replayed;
        assert_eq!(replayed.start.0..replayed.end.0, seed as i64 * 50..batches.len() as i64);
        ledger.start_node();
        ledger.start_producers();
        ledger.write(5 * OBJECT_OFFSETS);
        ledger.end_transactions();
        assert_eq!(&ledger.read(0) ^ &BTreeSet::from_iter(ledger.committed.concat()), BTreeSet::new(), "seed {seed}");
    }
}

#[test]
fn a_recovery_takes_nothing_from_another_history() {
    let mut ledger = Ledger::new(0);
    ledger.write(10);
    let stale = ledger.world.copy_disk();
    ledger.start_node();
    ledger.write(50);
    let batches = ledger.world.stored_batches();
    ledger.world.kill(NODE);
    ledger.world.nodes.get_mut(&NODE).unwrap().disk = stale;
    ledger.world.recover_with(&[], None).unwrap();
    ledger.start_node();
    ledger.start_producers();
    ledger.write(10);
    ledger.world.kill(NODE);
    let replayed = ledger.world.recover_with(&batches, None).unwrap().replayed;
    assert_eq!(replayed.stop, Some(ReplayStop::OtherHistory));
    assert_eq!(replayed.start, replayed.end);
}

#[test]
fn a_recorded_loss_is_not_given_up_while_the_object_may_exist() {
    let (mut world, leader) = tiered();
    let mut stale = world.stores[STORE].clone();
    stale.0.remove(&world.objects()[1]);
    world.stale_stores.insert(leader, stale);
    let connection = world.connect(leader);
    assert_eq!(world.fetch_waiting(connection, 2).error_code, ErrorCode::KafkaStorageError);
    let consent = Some(Consent { start_offset: 2, end_offset: 4, aborted: Vec::new() });
    let request = GiveUpOffsetsRequest { topic: TOPIC.into(), partition_index: 0, offset: 2, consent };
    assert!(world.call(connection, &request, 0).error_message.unwrap().contains("is not lost"));

    world.stale_stores.clear();
    world.is_store_down = true;
    assert!(world.call(connection, &request, 0).error_message.unwrap().contains("cannot be confirmed"));
    world.is_store_down = false;
    assert_eq!(world.request_give_up(2, request.consent), None);
    world.run_for(8 * A_WHILE);
    world.read_from(connection, 0..6);
}

#[test]
fn a_topic_that_a_restore_has_forgotten_stays_when_the_next_one_with_its_group_is_deleted() {
    let mut world = World::formed_with(1, with_store);
    world.run_for(A_WHILE);
    let snapshot = world.copy_disk();
    let mut forgotten = Vec::new();
    for _ in 0..2 {
        forgotten = world.objects();
        world.kill(NODE);
        world.nodes.get_mut(&NODE).unwrap().disk = snapshot.clone();
        world.start(NODE);
        world.run_for(A_WHILE);
        world.create_topic(1);
        assert_eq!(world.configure(&TIERED), Ok(()));
        world.write_object(NODE, 0);
    }
    let connection = world.connect(NODE);
    assert_eq!(world.call(connection, &delete_request(), 6).responses[0].error_code, ErrorCode::None);
    world.run_for(12 * A_WHILE);
    assert_eq!(world.objects(), forgotten);
    assert_eq!(forgotten.len(), 1);
}
