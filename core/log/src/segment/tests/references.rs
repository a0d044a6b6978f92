//! Batches that stay in the WAL are read as they were appended, whatever interrupts a flush, a start or a copy.

use std::{collections::BTreeSet, sync::LazyLock};

use kauri_base::{ids::FileSequence, time::Wall};

use super::{restoring::image, *};

const SEGMENT_BYTES: u64 = 1700 * KIB as u64;
const BATCHES_PER_FILE: usize = 3;
const BODY_BYTES: usize = 150 * KIB;
const FIRST_LISTS: FileName = FileName::Segment { group: GROUP, base: Offset(0), kind: SegmentFile::References };

/// A segment with three stripes, and one with two.
static BATCHES: LazyLock<Vec<AppliedBatch>> = LazyLock::new(|| batches_of(&[HEADER_BYTES + BODY_BYTES; 18], 1));

fn wal_files() -> BTreeSet<FileSequence> {
    (0..BATCHES.len()).map(|number| extent_of(number).file).collect()
}

fn extent_of(number: usize) -> Extent {
    Extent {
        file: FileSequence((1 + number / BATCHES_PER_FILE) as u64),
        offset: (number % BATCHES_PER_FILE * BODY_BYTES) as u64,
        length: BODY_BYTES as u32,
    }
}

impl World {
    /// An empty log, beside a WAL that has all batches.
    fn beside_wal(seed: u64) -> Self {
        let mut world = Self::new(SEGMENT_BYTES, seed);
        for (file, batches) in wal_files().into_iter().zip(BATCHES.chunks(BATCHES_PER_FILE)) {
            world.disk.put(FileName::Wal(file), Vec::from_iter(batches.iter().map(|it| &it.body[..])).concat());
        }
        world
    }

    fn referring(seed: u64) -> Self {
        let mut world = Self::beside_wal(seed);
        world.append_placed(0..BATCHES.len());
        world.flush();
        world
    }

    fn append_placed(&mut self, numbers: std::ops::Range<usize>) {
        for number in numbers {
            let place = Place { extent: extent_of(number), applied_at: Wall(0) };
            self.log.append_placed(Monotonic(0), BATCHES[number].clone(), Some(place)).unwrap();
        }
    }

    /// As the WAL does: a file that no range covers is gone at once.
    fn release_before(&mut self, end: FileSequence) {
        self.log.forget_places_before(end);
        for &file in wal_files().range(..end) {
            if !self.log.references().any(|(_, references)| references.files.contains(file)) {
                self.disk.delete(FileName::Wal(file));
            }
        }
    }

    /// Copies the first segment out of `files`. `None` if that takes more than `steps`.
    fn copy_out_of(&mut self, files: &BTreeSet<FileSequence>, steps: usize) -> Option<CopyOutcome> {
        let mut copy = self.log.begin_segment_copy(Offset(0), files).unwrap();
        let mut results = Vec::new();
        for _ in 0..steps {
            match copy.advance(results).unwrap() {
                Step::Disk(actions) => results = actions.into_iter().map(|action| self.disk.run(action)).collect(),
                Step::Done(outcome) => {
                    self.log.end_segment_copy(&copy);
                    return Some(outcome);
                }
            }
        }
        None
    }

    fn after_crash(mut self, crash: Crash, image: &LogImage) -> Self {
        self.disk.crash(crash, &mut self.rng);
        Self::restore(self.disk, SEGMENT_BYTES, image.clone(), self.rng.next_u64()).unwrap()
    }

    #[track_caller]
    fn assert_is_whole(&mut self) {
        self.flush();
        self.log.release(0);
        assert!(self.read_all().expect("no damage") == concatenated(&BATCHES));
    }
}

#[test]
fn whole_stripes_are_not_written_again() {
    let mut world = World::referring(1);
    let written: usize = world.disk.trace.iter().map(crash::written_bytes).sum();
    assert!((written as u64) < world.log.bytes() / 10, "{written} bytes");
    world.assert_is_whole();
}

#[test]
fn a_list_has_the_documented_layout() {
    let world = World::referring(1);
    let list = &world.disk.content(FIRST_LISTS)[..4096];
    let mut expected = 4u16.to_le_bytes().to_vec();
    for chunk in concatenated(&BATCHES).chunks(CHUNK_BYTES).take(8) {
        expected.extend(crc32c::crc32c(chunk).to_le_bytes());
    }
    expected.extend(1u64.to_le_bytes());
    expected.extend(0u64.to_le_bytes());
    expected.extend(153_600u32.to_le_bytes());
    expected.extend(61u16.to_le_bytes());
    expected.extend(&BATCHES[0].header);
    assert_eq!(list[..expected.len()], expected);
    let checked = [&7u64.to_le_bytes()[..], &[0; 16], &list[..4092]].concat();
    assert_eq!(list[4092..], crc32c::crc32c(&checked).to_le_bytes());
}

#[test]
fn a_crash_in_a_flush_loses_nothing() {
    for crash in CRASHES {
        for operations in sample(0..45, 7) {
            let mut world = World::beside_wal(operations);
            world.append_placed(0..5);
            world.flush();
            let image = image(&mut world.log);
            world.append_placed(5..BATCHES.len());
            for _ in 0..operations {
                world.poll(usize::MAX);
                world.step().unwrap();
            }
            let mut world = world.after_crash(crash, &image);
            world.append_all(&BATCHES[5..]);
            world.release_before(FileSequence(u64::MAX));
            world.assert_is_whole();
        }
    }
}

#[test]
fn a_crash_while_a_start_cuts_lists_loses_nothing() {
    let mut first = World::beside_wal(1);
    first.append_placed(0..5);
    first.flush();
    let image = image(&mut first.log);
    first.append_placed(5..BATCHES.len());
    first.flush();
    for crash in [Crash::Process, Crash::Subset] {
        for operations in 0..16 {
            let mut world = World { disk: first.disk.clone(), ..World::new(SEGMENT_BYTES, operations) };
            let mut recovery = LogRecovery::new(settings(SEGMENT_BYTES), image.clone());
            for _ in 0..operations {
                recovery.poll(&mut world.effects, &mut world.ids);
                world.disk.issue(world.effects.disk.drain(..));
                if world.disk.pending() > 0 {
                    let (id, result) = world.disk.step(&mut world.rng);
                    recovery.handle(id, result).unwrap();
                }
            }
            let mut world = world.after_crash(crash, &image).after_crash(Crash::Subset, &image);
            world.append_all(&BATCHES[5..]);
            world.release_before(FileSequence(u64::MAX));
            world.assert_is_whole();
        }
    }
}

#[test]
fn a_copy_that_follows_an_interrupted_one_is_durable() {
    let files = BTreeSet::from([FileSequence(1), FileSequence(2)]);
    for crash in [Crash::Process, Crash::Torn] {
        for steps in 0..9 {
            let mut world = World::referring(steps as u64);
            let image = image(&mut world.log);
            world.copy_out_of(&files, steps);
            let mut world = world.after_crash(crash, &image);
            let outcome = world.copy_out_of(&files, usize::MAX);
            assert_eq!(outcome, Some(CopyOutcome::Synced { still_needed: BTreeSet::new() }));
            files.iter().for_each(|file| world.disk.delete(FileName::Wal(*file)));
            world.after_crash(Crash::Nothing, &image).assert_is_whole();
        }
    }
}

#[test]
fn a_file_stays_while_a_list_or_a_chunk_is_unreadable() {
    let files = BTreeSet::from([FileSequence(1)]);
    for unreadable in [FIRST_LISTS, FileName::Wal(FileSequence(1))] {
        let mut world = World::referring(1);
        world.disk.bad_sector = Some((unreadable, 100));
        assert_eq!(world.copy_out_of(&files, usize::MAX), Some(CopyOutcome::Synced { still_needed: files.clone() }));
    }
}

#[test]
fn a_flush_in_flight_holds_its_files() {
    let mut world = World::beside_wal(1);
    world.append_placed(0..4);
    // This flush ends with the first stripe, so that the next one refers too.
    world.poll(usize::MAX);
    while world.step().unwrap() {}
    world.append_placed(4..BATCHES.len());
    world.poll(usize::MAX);
    world.release_before(FileSequence(4));
    assert!(world.log.begin_segment_copy(Offset(0), &wal_files()).is_none());
    world.assert_is_whole();
}

#[test]
fn batches_in_released_files_are_copied() {
    let mut world = World::beside_wal(1);
    world.append_placed(0..BATCHES.len());
    world.release_before(FileSequence(3));
    world.assert_is_whole();
    assert_eq!(world.log.references().count(), 2);
}

#[test]
fn a_flipped_bit_in_the_wal_or_in_a_list_is_never_served() {
    for file in [FIRST_LISTS, FileName::Wal(FileSequence(1))] {
        let mut world = World::referring(1);
        world.log.release(0);
        world.disk.flip(file, 100);
        assert!(world.read_all().is_err());
    }
}
