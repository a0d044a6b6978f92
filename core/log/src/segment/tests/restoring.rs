//! A log restored from an image equals the original.

use proptest::prelude::*;

use super::{
    crash::{check_whole, read_healed, run_until, workload},
    *,
};

const SEGMENT_BYTES: u64 = 300 * KIB as u64;

/// An image as a checkpoint keeps it: encoded and decoded.
pub(super) fn image(log: &mut PartitionLog) -> LogImage {
    let image = log.image();
    let mut encoded = Vec::new();
    image.encode(&mut encoded);
    let encoded = encoded.concat();
    assert_eq!(encoded.len(), image.encoded_bytes());
    let decoded = LogImage::decode(encoded.into()).expect("the image decodes");
    assert_eq!(decoded.content(), log.content());
    assert_eq!(decoded.tail.concat(), image.tail.concat());
    assert_eq!(LogImage { tail: Vec::new(), ..decoded.clone() }, LogImage { tail: Vec::new(), ..image });
    decoded
}

fn mixed_sizes() -> Vec<usize> {
    let mut sizes = vec![100, 40 * KIB, CHUNK_BYTES - 40 * KIB - 100, 70 * KIB, 200, 5 * KIB];
    sizes.extend([3_000; 20]);
    sizes.extend([31 * KIB, 33 * KIB, 62, 400 * KIB, 3 * KIB, 128 * KIB, 90 * KIB]);
    sizes.extend([2_500; 40]);
    sizes
}

/// The metadata of each segment, for comparison.
fn segment_metadata(log: &PartitionLog) -> Vec<String> {
    let of = |segment: &Segment| {
        let chunks = 0..chunks_in(segment.bytes);
        let crcs: Vec<u32> = chunks.map(|chunk| segment.chunk_crc(chunk)).collect();
        let Segment { base, start, bytes, next_offset, index, max_timestamp, .. } = segment;
        let rest = segment.rest();
        format!("{base} {start:?} {bytes} {next_offset} {max_timestamp:?} {rest:?} {crcs:?} {index:?}")
    };
    log.segments().iter().map(of).collect()
}

/// A log that got the same batches and was never restarted.
fn original(batches: &[AppliedBatch]) -> PartitionLog {
    let mut world = World::new(SEGMENT_BYTES, 1);
    world.append_all(batches);
    world.log
}

/// Compares all observable state with a log that was never restarted.
fn check_same(world: &mut World, batches: &[AppliedBatch]) {
    let end = world.log.next_offset();
    assert_eq!(read_healed(world), concatenated(batches));
    assert_eq!(world.log.content(), original(batches).content());
    for timestamp in (990..1_510).step_by(73) {
        let result = world.log.find_timestamp(Offset(0), end, timestamp);
        let found = world.finish(result).expect("no damage").map(|batches| bytes_of(&batches));
        let wanted = batches.iter().find(|batch| batch.max_timestamp >= timestamp).map(whole);
        assert_eq!(found, wanted, "{timestamp}");
    }
}

#[test]
fn an_image_of_any_moment_restores_the_log() {
    for seed in sample(0..4, 4) {
        let batches = batches_of(&mixed_sizes(), seed);
        let mut world = World::new(SEGMENT_BYTES, seed);
        for (count, batch) in batches.iter().enumerate() {
            world.append(batch);
            let budget = [0, 70 * KIB, usize::MAX][world.rng.below(3) as usize];
            world.poll(budget);
            while world.rng.below(3) > 0 && world.step().expect("the disk works") {}
            if world.rng.below(3) == 0 {
                world.log.release(10 * KIB);
            }
            let image = image(&mut world.log);
            let mut disk = world.disk.clone();
            disk.crash(CRASHES[count % CRASHES.len()], &mut rng(count as u64));
            let mut restored = World::restore(disk, SEGMENT_BYTES, image, seed).expect("no damage");
            check_same(&mut restored, &batches[..=count]);
            assert_eq!(restored.log.max_timestamp(Offset(0)), world.log.max_timestamp(Offset(0)));
            restored.append_all(&batches[count + 1..]);
            assert_eq!(segment_metadata(&restored.log), segment_metadata(&original(&batches)));
            check_whole(&mut restored, &batches);
        }
    }
}

/// All replicas write the same block at the same time, so one power loss may destroy every copy.
#[test]
fn a_block_destroyed_by_a_torn_write_is_rewritten() {
    let mut damaged = 0;
    for seed in 0..40 {
        let batches = batches_of(&[700; 60], seed);
        let mut world = World::new(1 << 30, seed);
        world.log.prove_chunks(usize::MAX);
        let checkpointed = 5 + seed as usize;
        world.append_all(&batches[..checkpointed]);
        world.flush();
        let image = image(&mut world.log);
        world.append(&batches[checkpointed]);
        if world.rng.below(2) == 0 {
            world.flush();
        }
        world.append_all(&batches[checkpointed + 1..50]);
        world.poll(usize::MAX);
        // Complete the write but not its sync.
        world.step().expect("the disk works");
        world.disk.crash(Crash::Blocks, &mut rng(seed));

        let mut restored = World::restore(world.disk, 1 << 30, image, seed).expect("no damage");
        append_rest(&mut restored, &batches);
        if restored.read_all().is_err() {
            assert!(restored.log.unwritten().repairs, "the damaged block is rewritten at once");
            damaged += 1;
        }
        restored.flush();
        restored.log.release(0);
        assert_eq!(restored.disk.content(log_file(0)), concatenated(&batches));
    }
    assert!(damaged > 20, "only {damaged} crashes damaged synced bytes");
}

/// A killed process leaves a dirty last block in the page cache. A power loss can destroy it even after the next
/// process has moved on to another segment.
#[test]
fn the_last_block_of_a_rolled_segment_survives_an_unsynced_write() {
    for seed in sample(0..40, 7) {
        let batches = batches_of(&[700; 60], seed);
        let mut world = World::new(1 << 30, seed);
        let synced = 5 + seed as usize;
        world.append_all(&batches[..synced]);
        world.flush();
        let first = image(&mut world.log);
        world.append_all(&batches[synced..synced + 5]);
        world.poll(usize::MAX);
        world.step().expect("the disk works");
        // The sync may or may not complete.
        world.disk.crash(Crash::Process, &mut rng(seed));

        // With a smaller limit, the next batch starts a new segment.
        let mut next = World::restore(world.disk, 1_000, first.clone(), seed).expect("no damage");
        append_rest(&mut next, &batches[..synced + 7]);
        for _ in 0..seed {
            next.poll(usize::MAX);
            next.step().expect("the disk works");
        }
        let last = if seed % 3 == 0 { first } else { image(&mut next.log) };
        next.disk.crash(Crash::Blocks, &mut rng(seed));

        let mut restored = World::restore(next.disk, 1_000, last, seed).expect("no damage");
        append_rest(&mut restored, &batches);
        check_whole(&mut restored, &batches);
    }
}

/// Like `run_until`, and takes an image every few operations.
fn run_with_images(world: &mut World, batches: &[AppliedBatch], operations: usize) -> (Vec<LogImage>, bool) {
    let mut images = Vec::new();
    let crashed = run_until(world, batches, operations, |world| images.push(world.log.image()));
    (images, crashed)
}

/// Replays the batches after the image.
pub(super) fn append_rest(world: &mut World, batches: &[AppliedBatch]) {
    let next = world.log.applied_offset();
    let rest = batches.iter().filter(|batch| batch.base_offset >= next);
    rest.for_each(|batch| world.append(batch));
}

#[test]
fn every_generation_of_images_restores_after_a_crash_at_any_operation() {
    let batches = workload();
    for (number, crash) in CRASHES.into_iter().enumerate() {
        // Each crash point is tested with some of the crash kinds.
        for operations in sample((number % 2..).step_by(2), 11) {
            let mut world = World::new(SEGMENT_BYTES, operations as u64);
            let (images, crashed) = run_with_images(&mut world, &batches, operations);
            world.disk.crash(crash, &mut rng(operations as u64));
            let oldest = images.len().saturating_sub(1) * (operations % 3) / 3;
            for image in images.into_iter().skip(oldest).step_by(3) {
                let restored = World::restore(world.disk.clone(), SEGMENT_BYTES, image, 1);
                let mut restored =
                    restored.unwrap_or_else(|exit| panic!("{crash:?} after {operations} operations: {exit}"));
                append_rest(&mut restored, &batches);
                check_whole(&mut restored, &batches);
            }
            if !crashed {
                break;
            }
        }
    }
}

#[test]
fn a_crash_during_the_restoration_loses_nothing() {
    let batches = workload();
    for crash in CRASHES {
        for operations in [20, 45, 70] {
            let mut world = World::new(SEGMENT_BYTES, operations as u64);
            let (images, _) = run_with_images(&mut world, &batches, operations);
            world.disk.crash(crash, &mut rng(operations as u64));
            for image in sample(images.iter().rev().step_by(5), 5) {
                let mut complete = false;
                for steps in sample(0.., 3) {
                    let mut disk = world.disk.clone();
                    complete |= restore_until(&mut disk, image.clone(), steps);
                    disk.crash(crash, &mut rng(steps as u64));
                    let mut restored = World::restore(disk, SEGMENT_BYTES, image.clone(), 1).expect("no damage");
                    append_rest(&mut restored, &batches);
                    check_whole(&mut restored, &batches);
                    if complete {
                        break;
                    }
                }
            }
        }
    }
}

/// Runs recovery for at most `steps` operations. Returns whether it finished.
fn restore_until(disk: &mut Disk, image: LogImage, steps: usize) -> bool {
    let (mut ids, mut effects) = (OperationIds::default(), Effects::default());
    let mut rng = rng(steps as u64);
    let mut recovery = LogRecovery::new(settings(SEGMENT_BYTES), image);
    for _ in 0..=steps {
        recovery.poll(&mut effects, &mut ids);
        disk.issue(effects.disk.drain(..));
        let Some((id, result)) = disk.try_step(&mut rng) else { return true };
        recovery.handle(id, result).expect("no damage");
    }
    false
}

#[test]
fn a_restoration_reads_only_one_checksum_file() {
    let batches = batches_of(&[50 * KIB; 300], 1);
    let mut world = World::new(60 * KIB as u64, 1);
    world.append_all(&batches);
    world.flush();
    assert_eq!(world.log.files().count(), 300);
    let image = image(&mut world.log);
    world.disk.trace.clear();
    let mut restored = World::restore(world.disk, 60 * KIB as u64, image, 1).expect("no damage");
    for (number, action) in restored.disk.trace.iter().enumerate() {
        match action {
            DiskAction::List { .. } => assert_eq!(number, 0),
            DiskAction::Read { file, .. } => {
                assert_eq!((number, *file), (1, checksum_file(batches[299].base_offset.0)));
            }
            DiskAction::Sync { .. }
            | DiskAction::Truncate { .. }
            | DiskAction::Create { .. }
            | DiskAction::Allocate { .. }
            | DiskAction::Write { .. }
            | DiskAction::SyncDirectory { .. }
            | DiskAction::Rename { .. }
            | DiskAction::Previous(_)
            | DiskAction::Remove { .. } => panic!("{action:?}"),
        }
    }
    assert_eq!(restored.log.memory_bytes(), 0, "the restored log holds nothing in memory");
    assert_eq!(restored.log.max_timestamp(Offset(0)), world.log.max_timestamp(Offset(0)));
    let known = |world: &World| world.log.segments().iter().filter(|segment| segment.is_loaded).count();
    assert_eq!(known(&restored), 1);
    let read = Read { max_bytes: 1, ..restored.read_from(batches[100].base_offset) };
    assert_eq!(bytes_of(&restored.read(read).expect("no damage")), whole(&batches[100]));
    assert_eq!(known(&restored), 2, "a read loads the segment's checksums");
    check_same(&mut restored, &batches);
}

#[test]
fn two_readers_may_load_the_same_checksum_file() {
    let batches = batches_of(&[50 * KIB; 9], 1);
    let mut world = World::new(SEGMENT_BYTES, 1);
    world.append_all(&batches);
    world.flush();
    let image = image(&mut world.log);
    let mut restored = World::restore(world.disk, SEGMENT_BYTES, image, 1).expect("no damage");
    let plans = [0, 3].map(|nth: usize| {
        let read = Read { max_bytes: 1, ..restored.read_from(batches[nth].base_offset) };
        let ReadResult::NeedsDisk(plan) = restored.log.read(read) else { panic!("expected a disk read") };
        (plan, nth)
    });
    for (plan, nth) in plans {
        let outcome = restored.disk.read(plan.action());
        let result = restored.log.complete_read(plan, outcome).expect("no damage");
        let found = restored.finish(result).expect("no damage").expect("there is a batch");
        assert_eq!(bytes_of(&found), whole(&batches[nth]));
    }
}

#[test]
fn checksummed_bytes_after_an_image_are_not_rewritten() {
    let batches = workload();
    let mut world = World::new(SEGMENT_BYTES, 1);
    world.append_all(&batches[..5]);
    let image = image(&mut world.log);
    world.append_all(&batches[5..]);
    world.flush();
    let proven: u64 = world.log.files().map(|(_, bytes)| bytes).sum();
    world.disk.crash(Crash::Nothing, &mut rng(1));
    let mut restored = World::restore(world.disk, SEGMENT_BYTES, image, 1).expect("no damage");
    append_rest(&mut restored, &batches);
    assert_eq!(restored.log.unwritten_bytes(), restored.log.bytes() - proven);
    check_whole(&mut restored, &batches);
}

#[test]
fn checksums_in_an_image_count_like_a_checksum_file() {
    let batches = workload();
    let lazy = LogSettings { prove_chunks: 1_000, ..settings(1 << 30) };
    let mut world = World::new(1 << 30, 1);
    world.log = PartitionLog::new(lazy);
    world.append_all(&batches);
    world.flush();
    assert_eq!(world.log.files().map(|(_, proven)| proven).sum::<u64>(), 0, "no checksum entry is written yet");
    let syncs = world.disk.trace.iter().filter(|action| matches!(action, DiskAction::Sync { .. })).count();
    assert_eq!(syncs, 2, "only the two new files are synced");
    let image = image(&mut world.log);
    world.disk.crash(Crash::Nothing, &mut rng(1));
    let mut restored = World::restore(world.disk, 1 << 30, image, 1).expect("no damage");
    assert_eq!(restored.log.unsynced_bytes(), 0, "the restored log has no unsynced bytes");
    check_whole(&mut restored, &batches);
}

#[test]
fn a_file_that_was_removed_once_and_comes_back_is_removed_again() {
    let batches = workload();
    let mut world = World::new(1 << 30, 1);
    world.append_all(&batches[..30]);
    world.flush();
    let image = image(&mut world.log);
    let stale = batches[10].base_offset.0;
    let write = |file| DiskAction::Write { file, offset: 0, slices: vec![Bytes::from_static(b"stale")] };
    let mut ids = OperationIds::default();
    for file in [log_file(stale), checksum_file(stale)] {
        world.disk.issue([DiskOperation { id: ids.next_id(Issuer::Recovery), action: write(file) }]);
        world.disk.step(&mut rng(1)).1.expect("the disk works");
    }
    let mut restored = World::restore(world.disk, 1 << 30, image, 1).expect("the stale file is ignored");
    assert!(restored.disk.files().all(|file| file != log_file(stale)));
    append_rest(&mut restored, &batches);
    check_whole(&mut restored, &batches);
}

/// Restarts repeatedly from recent images. A run is (crash, operations, segment size, percent appended, image age).
fn restart_many_times(seed: u64, incarnations: &[(usize, usize, u64, usize, usize)], unproven: usize) {
    let batches = workload();
    let mut disk = Disk::default();
    let mut random = rng(seed);
    let mut images = vec![LogImage::empty(Offset(0))];
    for &(crash, operations, segment, percent, generation) in incarnations {
        // Restoring an image invalidates all newer ones.
        images.truncate(images.len().saturating_sub(generation - 1).max(1));
        let image = images.last().expect("an image was taken").clone();
        let segment_bytes = segment * 60 * KIB as u64;
        let mut world = World::restore(disk, segment_bytes, image, random.next_u64()).expect("no damage");
        world.log.prove_chunks(unproven);
        let known = batches.iter().filter(|batch| batch.base_offset < world.log.next_offset()).count();
        let end = known.max(batches.len() * percent / 100);
        run_until(&mut world, &batches[known..end], operations, |world| images.push(image_of(world)));
        world.disk.crash(CRASHES[crash], &mut random);
        disk = world.disk;
    }
    let image = images.pop().expect("an image was taken");
    let mut world = World::restore(disk, SEGMENT_BYTES, image, seed).expect("no damage");
    append_rest(&mut world, &batches);
    check_whole(&mut world, &batches);
}

#[test]
fn a_kill_then_a_torn_write_with_smaller_segments_loses_nothing() {
    restart_many_times(8_342_770_014_381_043_567, &[(0, 8, 3, 7, 1), (4, 0, 1, 1, 1)], 1);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases(40)))]

    #[test]
    fn many_restarts_from_images_lose_nothing(
        seed in any::<u64>(),
        incarnations in prop::collection::vec((0..5usize, 0..60usize, 1..12u64, 1..100usize, 1..4usize), 1..6),
        unproven in prop::sample::select(vec![1usize, 3, 64]),
    ) {
        restart_many_times(seed, &incarnations, unproven);
    }
}

fn image_of(world: &mut World) -> LogImage {
    image(&mut world.log)
}

#[test]
fn the_least_recently_read_indexes_are_evicted_and_loaded_again() {
    let batches = batches_of(&[50 * KIB; 60], 1);
    let mut world = World::new(SEGMENT_BYTES, 1);
    world.append_all(&batches);
    world.flush();
    world.log.release(0);
    let before = image(&mut world.log);
    evict_indexes([&mut world.log].into_iter(), usize::MAX);
    let read = Read { max_bytes: 1, ..world.read_from(world.log.segments()[1].base) };
    world.read(read).expect("no damage");
    let budget = world.log.segments()[1].index_bytes();
    evict_indexes([&mut world.log].into_iter(), budget);
    let count = world.log.segments().len();
    let in_memory = (0..count).filter(|number| world.log.segments()[*number].index_bytes() > 0);
    assert_eq!(in_memory.collect::<Vec<_>>(), [1, count - 1]);
    assert!(count > 4 && image(&mut world.log) == before);
    check_same(&mut world, &batches);
}
