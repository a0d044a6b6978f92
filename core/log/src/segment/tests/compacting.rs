//! The result of compaction depends only on the records and the command, despite faults.

use std::collections::BTreeMap;

use kauri_base::time::Monotonic;
use kauri_protocol::records::{BatchBuilder, BatchKind, BatchView, Batches as RecordBatches, Producer};

use super::{restoring::image, *};

const SEGMENT_BYTES: u64 = 3_000;

/// Offset, key and value. A tombstone has no value.
type Seen = (i64, Vec<u8>, Option<u64>);

/// A partition, and a model of its records.
struct Node {
    world: World,
    batches: Vec<AppliedBatch>,
    records: Vec<Seen>,
    decided: Compaction,
    starts: u64,
    settings: PassSettings,
    /// Bytes read and written by all passes.
    disk_bytes: usize,
}

fn applied_batch(base: Offset, records: &[(u64, Option<u64>)], compression: Compression) -> AppliedBatch {
    let mut builder = BatchBuilder::new(compression);
    for (key, value) in records {
        let value = value.map(|value| [&value.to_le_bytes()[..], &[7; 60]].concat());
        builder.append(base.0 + 1, Some(&key.to_le_bytes()), value.as_deref(), &[]).unwrap();
    }
    applied(base, builder, Producer::default())
}

fn applied(base: Offset, builder: BatchBuilder, producer: Producer) -> AppliedBatch {
    let view = BatchView::new(builder.build(producer).unwrap()).unwrap();
    AppliedBatch {
        header: Bytes::copy_from_slice(&view.patch_header(base.0, 3, None)),
        body: view.body(),
        base_offset: base,
        records: view.header().record_count.into(),
        max_timestamp: view.header().max_timestamp,
        leader_epoch: LeaderEpoch(3),
        allocation_bytes: view.bytes().len(),
        is_detached: false,
    }
}

impl Node {
    fn new(seed: u64) -> Self {
        let world = World::new(SEGMENT_BYTES, seed);
        let (batches, records) = (Vec::new(), Vec::new());
        // The keys fit into memory for every other seed.
        let memory_bytes = if seed.is_multiple_of(2) { 1 << 20 } else { 256 };
        let settings =
            PassSettings { memory_bytes, may_spill: true, secret: rng(seed).bytes16(), imported_until: Offset(0) };
        Self { world, batches, records, decided: Compaction::default(), starts: seed << 20, settings, disk_bytes: 0 }
    }

    fn write(&mut self, batches: u64, keys: u64) {
        for _ in 0..batches {
            let base = self.world.log.next_offset();
            let count = 1 + self.world.rng.below(6);
            let records = (0..count).map(|record| {
                let key = self.world.rng.below(keys);
                (key, (self.world.rng.below(4) > 0).then_some(base.0 as u64 + record))
            });
            let records: Vec<_> = records.collect();
            let compression = Compression::ALL[self.world.rng.below(5) as usize];
            for (offset, (key, value)) in (base.0..).zip(&records) {
                self.records.push((offset, key.to_le_bytes().to_vec(), *value));
            }
            let batch = applied_batch(base, &records, compression);
            self.world.append(&batch);
            self.batches.push(batch);
        }
    }

    /// Chooses the compaction target as a leader would.
    fn decide(&mut self, forget: bool) -> Option<Compaction> {
        let policy = CompactionPolicy { ratio: 0.0, settled_before: None, due_before: 0, stable: Offset(i64::MAX) };
        let until = self.world.log.compaction_due(policy)?;
        let tombstones = if forget { self.decided.until } else { self.decided.tombstones };
        self.decided = Compaction { until, tombstones };
        Some(self.decided)
    }

    fn begin_pass(&mut self, target: Compaction) {
        self.world.log.begin_pass(target, self.settings);
    }

    fn compute(&mut self, work: PassWork) {
        let result = work.run();
        self.disk_bytes += result.disk_bytes();
        self.world.log.complete_step(result);
        self.world.poll(0);
    }

    /// Returns the number of passes.
    fn compact(&mut self, target: Compaction) -> usize {
        let mut passes = 0;
        while self.world.log.compacted_until() < target.until {
            let before = self.world.log.compacted_until();
            self.begin_pass(target);
            assert!(self.pass(usize::MAX) && self.world.log.compacted_until() > before);
            self.trim();
            passes += 1;
        }
        passes
    }

    fn compacted_files(&self) -> Vec<FileName> {
        self.world.disk.files().filter(|file| matches!(file, FileName::Compacted { .. })).collect()
    }

    /// Runs a pass for at most `steps` steps. Returns whether it ended.
    fn pass(&mut self, steps: usize) -> bool {
        for _ in 0..steps {
            match self.world.log.advance_pass() {
                PassStep::Read(result) => {
                    let batches = self.world.finish(result).expect("no damage");
                    let work = self.world.log.feed_pass(batches.unwrap_or_default()).expect("the pass continues");
                    self.compute(work);
                }
                PassStep::Compute(work) => self.compute(work),
                PassStep::Waiting => {
                    self.world.poll(0);
                    self.world.step().expect("the disk works");
                }
                PassStep::Over => return true,
            }
        }
        false
    }

    /// Removes compacted segments, as if the trim record were durable at once.
    fn trim(&mut self) {
        if let Some((begin, _)) = self.world.log.trim() {
            self.world.log.trim_recorded(begin);
        }
        self.world.poll(0);
        while self.world.step().expect("the disk works") {}
    }

    /// Restarts from an image and replays the later batches.
    fn restart(&mut self, image: &LogImage, from: usize, crash: Crash) {
        self.starts += 1;
        let mut disk = self.world.disk.clone();
        disk.crash(crash, &mut rng(self.starts));
        let (before, position) = self.world.log.begins();
        let mut image = image.clone();
        image.trim(before, position);
        self.world = World::restore(disk, SEGMENT_BYTES, image, self.starts).expect("no damage");
        let later: Vec<AppliedBatch> = self.batches[from..].into();
        for batch in later {
            self.world.append(&batch);
        }
    }

    fn read(&mut self) -> Vec<Seen> {
        let mut seen = Vec::new();
        let (mut from, end) = (self.world.log.local_start(), self.world.log.next_offset());
        while from < end {
            let read = self.world.read_from(from);
            let batches = self.world.read(read).expect("no damage");
            for batch in RecordBatches::new(bytes_of(&batches).into()) {
                let batch = batch.unwrap();
                batch.validate_crc().unwrap();
                for record in batch.records(1 << 20).unwrap() {
                    let record = record.unwrap();
                    let value = record.value.map(|value| u64::from_le_bytes(value[..8].try_into().unwrap()));
                    seen.push((record.offset, record.key.unwrap().to_vec(), value));
                }
            }
            from = batches.next_offset.expect("a read returns at least one batch");
        }
        seen
    }

    /// The records that should remain.
    fn expected(&self, done: Compaction) -> Vec<Seen> {
        let mut newest = BTreeMap::new();
        let compacted = self.records.iter().filter(|(offset, ..)| *offset < done.until.0);
        newest.extend(compacted.map(|(offset, key, _)| (key.clone(), *offset)));
        let stays = |(offset, key, value): &&Seen| {
            let is_newest = newest.get(key) == Some(offset);
            let is_forgotten = value.is_none() && *offset < done.tombstones.0;
            *offset >= done.until.0 || is_newest && !is_forgotten
        };
        self.records.iter().filter(stays).cloned().collect()
    }
}

#[test]
fn the_newest_record_of_each_key_stays_whatever_the_order_of_passes() {
    for seed in sample(0..30, 7) {
        let mut node = Node::new(seed);
        for round in 0..6 {
            node.write(30, 1 + seed % 9 * 7);
            if round % 2 == 0 {
                node.world.flush();
            }
            let Some(target) = node.decide(round > 2) else { continue };
            node.begin_pass(target);
            assert!(node.pass(usize::MAX));
            assert_eq!(node.world.log.compacted_until(), target.until);
            assert_eq!(node.read(), node.expected(target), "seed {seed}, round {round}");
            node.trim();
            assert!(node.world.log.begins().0 <= target.until && node.world.log.missing_before().is_none());
            assert_eq!(node.read(), node.expected(target), "seed {seed}, round {round}, without segments");
        }
        assert!(node.world.log.begins().0 > Offset(0), "some segments were removed");
        let files: Vec<_> = node.world.disk.files().collect();
        let compacted = files.iter().filter(|file| matches!(file, FileName::Compacted { .. }));
        assert_eq!(compacted.count(), 1, "older compacted files are removed");
    }
}

#[test]
fn a_crash_at_any_moment_loses_nothing() {
    for seed in sample(0..200, 23) {
        let mut node = Node::new(seed);
        node.write(60, 12);
        node.world.flush();
        let mut done = Compaction::default();
        for _ in 0..4 {
            let checkpoint = (image(&mut node.world.log), node.batches.len());
            node.write(20, 12);
            let Some(target) = node.decide(true) else { continue };
            node.begin_pass(target);
            let steps = node.world.rng.below(40 + seed % 2 * 300) as usize;
            if node.pass(steps) {
                node.trim();
            }
            let crash = CRASHES[node.world.rng.below(CRASHES.len() as u64) as usize];
            node.restart(&checkpoint.0, checkpoint.1, crash);
            assert_eq!(node.world.log.missing_before(), None, "seed {seed}");
            // The pass took effect fully or not at all.
            if node.world.log.compacted_until() == target.until {
                done = target;
            }
            assert_eq!(node.world.log.compacted_until(), done.until, "seed {seed}");
            assert_eq!(node.read(), node.expected(done), "seed {seed}");
            node.trim();
            assert!(node.compacted_files().len() <= 1, "seed {seed}: no unfinished or scratch file stays");
        }
    }
}

/// The process is killed with a whole new file in the page cache, and then the power fails.
#[test]
fn startup_syncs_a_compacted_file_before_using_it() {
    let mut counted = 0;
    for steps in 0..60 {
        let mut node = Node::new(2 * steps);
        node.write(40, 8);
        node.world.flush();
        let target = node.decide(false).unwrap();
        node.begin_pass(target);
        node.pass(steps as usize);
        let checkpoint = (image(&mut node.world.log), node.batches.len());
        node.restart(&checkpoint.0, checkpoint.1, Crash::Process);
        counted += usize::from(node.world.log.compacted_until() == target.until);
        let checkpoint = (image(&mut node.world.log), node.batches.len());
        node.trim();
        node.restart(&checkpoint.0, checkpoint.1, Crash::Nothing);
        assert_eq!(node.world.log.missing_before(), None, "{steps} steps");
        let done = if node.world.log.compacted_until() == target.until { target } else { Compaction::default() };
        assert_eq!(node.read(), node.expected(done), "{steps} steps");
    }
    assert!((1..60).contains(&counted));
}

#[test]
fn compaction_may_remove_every_record() {
    let mut node = Node::new(1);
    node.world = World::new(500, 1);
    node.batches = (0..40).map(|offset| applied_batch(Offset(offset), &[(0, None)], Compression::None)).collect();
    node.records = (0..40).map(|offset| (offset, 0u64.to_le_bytes().to_vec(), None)).collect();
    node.world.append_all(&node.batches);
    let until = node.world.log.segments().last().unwrap().base;
    let target = Compaction { until, tombstones: until };
    node.begin_pass(target);
    assert!(node.pass(usize::MAX));
    node.trim();
    assert_eq!(node.world.log.begins().0, until);
    assert_eq!(node.read(), node.expected(target));

    // Retention deletes the whole range during a pass.
    node.begin_pass(Compaction { until: Offset(39), tombstones: Offset(0) });
    node.world.log.advance_local_start(Offset(40));
    assert!(node.pass(usize::MAX));
    node.trim();
    assert_eq!(node.world.disk.files().filter(|file| matches!(file, FileName::Compacted { .. })).count(), 0);
}

#[test]
fn records_are_found_by_their_time_among_gaps() {
    let mut node = Node::new(5);
    node.write(80, 10);
    let target = node.decide(false).unwrap();
    node.begin_pass(target);
    assert!(node.pass(usize::MAX));
    node.trim();
    let left = node.read();
    let end = node.world.log.next_offset();
    for timestamp in 0..end.0 + 3 {
        // Each record's timestamp is its batch's base offset plus one.
        let result = node.world.log.find_timestamp(Offset(0), end, timestamp);
        let found = node.world.finish(result).unwrap().and_then(|batches| batches.next_offset);
        let wanted = node.batches.iter().find(|batch| {
            let is_left =
                |(offset, ..): &Seen| (batch.base_offset.0..batch.base_offset.0 + batch.records).contains(offset);
            batch.max_timestamp >= timestamp && left.iter().any(is_left)
        });
        assert_eq!(found, wanted.map(|batch| batch.base_offset.plus(batch.records)), "{timestamp}");
    }
    let (latest, _) = node.world.log.max_timestamp(Offset(0)).unwrap();
    assert_eq!(latest, node.batches.last().unwrap().max_timestamp);
}

#[test]
fn of_several_chunks_with_the_largest_timestamp_the_first_counts() {
    let mut node = Node::new(0);
    for key in 0..8_u64 {
        let mut builder = BatchBuilder::new(Compression::None);
        builder.append(7, Some(&key.to_le_bytes()), Some(&[0; CHUNK_BYTES / 2]), &[]).unwrap();
        node.world.append(&applied(node.world.log.next_offset(), builder, Producer::default()));
    }
    let target = node.decide(false).unwrap();
    node.compact(target);
    assert!(target.until > Offset(4));
    assert_eq!(node.world.log.max_timestamp(Offset(0)), Some((7, Offset(0))));
}

#[test]
fn more_records_than_a_scratch_file_takes_need_several_passes() {
    let mut node = Node::new(1);
    node.settings.memory_bytes = 64;
    node.write(600, 300);
    let target = node.decide(false).unwrap();
    assert!(node.compact(target) > 1);
    assert_eq!(node.read(), node.expected(target));
}

#[test]
fn another_replica_accepts_only_an_exact_copy() {
    let mut node = Node::new(8);
    node.write(300, 200);
    let target = node.decide(false).unwrap();
    node.begin_pass(target);
    assert!(node.pass(usize::MAX));
    node.trim();
    let begins = node.world.log.begins();
    let offer = node.world.log.offer(begins.0).expect("the compacted file is complete");
    assert_eq!(node.world.log.offer(target.until.plus(1)), None);

    let source = node.world.disk.clone();
    let copy = |flip: Option<u64>| {
        let mut other = World::new(SEGMENT_BYTES, 9);
        other.log.begin_at(begins.0, begins.1);
        assert_eq!(other.log.missing_before(), Some(begins.0));
        other.log.begin_copy(offer);
        let mut disk = source.clone();
        loop {
            other.poll(0);
            while other.step().unwrap() {}
            let Some(file_pos) = other.log.copied().filter(|file_pos| *file_pos < offer.file_bytes()) else { break };
            let replica = ReplicaId(1);
            let file = FileName::Compacted { group: GROUP, replica, number: offer.number };
            let DiskOutput::Read(bytes) =
                disk.read(DiskAction::Read { file, offset: file_pos, length: 1_000 }).unwrap()
            else {
                unreachable!("a read returns bytes")
            };
            let mut bytes = bytes.to_vec();
            if let Some(at) = flip.and_then(|at| at.checked_sub(file_pos)).filter(|at| *at < bytes.len() as u64) {
                bytes[at as usize] ^= 1;
            }
            if other.log.copy(bytes.into()).is_err() {
                assert!(flip.is_some());
            }
        }
        other
    };
    let mut other = copy(None);
    assert_eq!(other.log.missing_before(), None);
    assert_eq!(other.log.compacted_until(), target.until);
    let read = Read { from: Offset(0), upper: target.until, max_bytes: 1 << 20, at_least_one: true };
    let result = other.log.read(Read { upper: Offset(i64::MAX), ..read });
    let theirs = other.finish(result).unwrap().unwrap();
    assert_eq!(bytes_of(&theirs), bytes_of(&node.world.read(read).unwrap()));
    for at in [0, offer.data_bytes / 2, offer.data_bytes + 3, offer.file_bytes() - 1] {
        assert_eq!(copy(Some(at)).log.missing_before(), Some(begins.0), "byte {at} was changed");
    }
}

/// A damaged index or trailer makes the whole file useless at the next start, and for a replica that copies it.
#[test]
fn damage_anywhere_in_a_file_is_found_by_scrubbing_and_never_copied() {
    let compacted = || {
        let mut node = Node::new(8);
        node.write(300, 200);
        let target = node.decide(false).unwrap();
        node.begin_pass(target);
        assert!(node.pass(usize::MAX));
        node.trim();
        let offer = node.world.log.offer(target.until).expect("the compacted file is complete");
        (node.world, offer)
    };
    let (mut intact, offer) = compacted();
    let copy = |world: &mut World| -> Option<Vec<_>> {
        let split = offer.data_bytes + 7;
        let reads = [(0, split as usize), (split, 1 << 20)].into_iter().map(|(at, bytes)| {
            let plan = world.log.plan_offered(Monotonic(0), offer.number, at, bytes).unwrap();
            let result = world.disk.read(plan.action());
            world.log.complete_offered(plan, result)
        });
        reads.collect()
    };
    let file = FileName::Compacted { group: GROUP, replica: ReplicaId(1), number: offer.number };
    let mut whole = Vec::new();
    intact.disk.corrupt(file, |bytes| whole = bytes.to_vec());
    for flip in [None, Some(0), Some(offer.data_bytes - 1), Some(offer.data_bytes), Some(offer.file_bytes() - 1)] {
        for is_walk in [true, false] {
            let (mut world, _) = compacted();
            if let Some(at) = flip {
                world.disk.corrupt(file, |bytes| bytes[at as usize] ^= 1);
            }
            let mut is_noticed = false;
            if is_walk {
                let mut cursor = ScrubCursor::default();
                while let Some(plan) = world.log.scrub(&mut cursor) {
                    let result = world.disk.read(plan.action());
                    is_noticed |= world.log.complete_scrub(&mut cursor, plan, result).damage.is_some();
                }
            } else {
                is_noticed = copy(&mut world).inspect(|parts| assert!(parts.concat() == whole, "{flip:?}")).is_none();
            }
            let expected = flip.is_some_and(|at| is_walk || at < offer.data_bytes);
            let wants_copy = world.log.missing_before().is_some();
            assert_eq!((is_noticed, wants_copy), (expected, expected), "{flip:?}, walk: {is_walk}");
        }
    }
}

#[test]
fn the_batch_before_the_last_stable_offset_is_not_compacted() {
    let mut node = Node::new(1);
    node.write(600, 20);
    let due = |stable| {
        node.world.log.compaction_due(CompactionPolicy { ratio: 0.0, settled_before: None, due_before: 0, stable })
    };
    let stable = due(Offset(i64::MAX)).expect("some segments are closed");
    assert!(due(stable) < Some(stable));
    assert_eq!(due(stable.plus(1)), Some(stable));
}

#[test]
fn the_cost_is_linear_in_the_number_of_keys_that_do_not_fit_into_memory() {
    let cost = |keys| {
        let mut node = Node::new(1);
        node.settings.memory_bytes = 2048;
        for _ in 0..2 {
            node.write(keys / 4, keys);
            let target = node.decide(false).unwrap();
            assert_eq!(node.compact(target), 1);
            assert_eq!(node.read(), node.expected(target));
        }
        node.disk_bytes
    };
    let (few, many) = (cost(500), cost(4000));
    assert!(many < 9 * few, "{few} bytes, and {many} for eight times as many keys");
}

#[test]
fn only_committed_records_count_with_any_amount_of_memory() {
    for seed in sample(0..60, 11) {
        let mut node = Node::new(seed);
        node.settings.memory_bytes = [256, 1024, 1 << 20][seed as usize % 3];
        node.settings.may_spill = seed % 2 == 0;
        for _ in 0..2 {
            let mut open: BTreeMap<i64, Vec<Seen>> = BTreeMap::new();
            for step in (0..150).rev() {
                // The last three steps end all transactions.
                let id = if step < 3 { step } else { node.world.rng.below(3) as i64 };
                let (base, draw) = (node.world.log.next_offset(), node.world.rng.below(80));
                let (kind, key) = if step < 3 || draw < 20 {
                    node.records.extend(open.remove(&id).filter(|_| draw % 2 == 1).unwrap_or_default());
                    (BatchKind::TransactionMarker, vec![0, 0, 0, draw as u8 % 2])
                } else {
                    open.entry(id).or_default().push((base.0, draw.to_le_bytes().to_vec(), Some(0)));
                    (BatchKind::Transactional, draw.to_le_bytes().to_vec())
                };
                let mut builder = BatchBuilder::with_kind(Compression::None, kind);
                builder.append(1, Some(&key), Some(&[0; 8]), &[]).unwrap();
                node.world.append(&applied(base, builder, Producer { id, epoch: 0, base_sequence: 0 }));
            }
            node.records.sort();
            // The first compaction ends at an offset where transactions are still open.
            let first = node.decide(false).unwrap();
            node.compact(first);
            node.write(40, 30);
            let target = node.decide(false).unwrap();
            node.compact(target);
            assert_eq!(node.read(), node.expected(target), "seed {seed}");
        }
    }
}

#[test]
fn retention_counts_all_bytes_of_batches_that_are_larger_than_a_chunk() {
    let mut node = Node::new(0);
    node.world.append_all(&batches_of(&[200 * KIB; 4], 1));
    let target = node.decide(false).unwrap();
    node.compact(target);
    let bytes: Vec<u64> = node.world.log.compacted().chunk_summaries().map(|index_entry| index_entry.bytes).collect();
    assert_eq!(bytes, [200 << 10; 3]);
}

#[test]
fn retention_may_advance_during_a_pass() {
    for seed in sample(0..100, 11) {
        let mut node = Node::new(seed);
        node.write(30, 60);
        let first = node.decide(false).unwrap();
        node.compact(first);
        node.write(40, 60);
        let target = node.decide(false).unwrap();
        node.begin_pass(target);
        let steps = node.world.rng.below(10 + seed % 2 * seed * 2);
        node.pass(steps as usize);
        let start = node.world.rng.below(target.until.0 as u64) as i64;
        node.world.log.advance_local_start(Offset(start));
        node.trim();
        assert!(node.pass(usize::MAX));
        let [read, expected] = [node.read(), node.expected(target)]
            .map(|records| records.into_iter().filter(|(offset, ..)| *offset >= start).collect::<Vec<_>>());
        assert_eq!(read, expected, "seed {seed}");
    }
}

#[test]
fn a_damaged_scratch_file_ends_the_pass_and_removes_no_record() {
    let mut node = Node::new(1);
    node.write(200, 100);
    let target = node.decide(false).unwrap();
    node.begin_pass(target);
    while node.compacted_files().is_empty() {
        node.pass(1);
    }
    node.trim();
    let sync = DiskAction::Sync { file: node.compacted_files()[0] };
    node.world.disk.issue([DiskOperation { id: node.world.ids.next_id(Issuer::Recovery), action: sync }]);
    node.world.disk.step(&mut node.world.rng).1.unwrap();
    // Flip a bit in the record offset of the scratch file's first entry.
    node.world.disk.corrupt(node.compacted_files()[0], |bytes| bytes[16] ^= 1);
    assert!(node.pass(usize::MAX));
    node.trim();
    assert_eq!((node.read(), node.compacted_files()), (node.records.clone(), Vec::new()));
}
