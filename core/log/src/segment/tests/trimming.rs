//! Trimming removes only data below the log start offset.

use super::{ahead::transferred, restoring::image, *};
use crate::segment::{Row, RowKind};

const SEGMENT_BYTES: u64 = 100 * KIB as u64;

/// A command that WAL replay repeats.
#[derive(Clone, Copy, Debug)]
pub(super) enum Command {
    Append(usize),
    /// The log starts with this batch.
    Start(usize),
}

/// A checkpoint: its log image, and how many commands and trim records it covers.
pub(super) struct Checkpoint {
    pub(super) image: LogImage,
    pub(super) commands: usize,
    pub(super) begins: usize,
}

struct Node {
    world: World,
    batches: Vec<AppliedBatch>,
    commands: Vec<Command>,
    kept: Vec<Checkpoint>,
    /// The WAL's trim records.
    begins: Vec<(Offset, u64)>,
    /// The number of synced trim records.
    durable: usize,
    starts: u64,
}

impl Node {
    fn new(seed: u64) -> Self {
        let mut sizes = vec![100, 40 * KIB, CHUNK_BYTES - 40 * KIB - 100, 70 * KIB, 200];
        sizes.extend([9_000; 60]);
        sizes.extend([33 * KIB, 120 * KIB, 3 * KIB, 90 * KIB]);
        let (batches, world) = (batches_of(&sizes, seed), World::new(SEGMENT_BYTES, seed));
        let (commands, kept, begins) = (Vec::new(), Vec::new(), Vec::new());
        Self { world, batches, commands, kept, begins, durable: 0, starts: 0 }
    }

    fn offset(&self, batch: usize) -> Offset {
        self.batches.get(batch).map_or(self.world.log.next_offset(), |batch| batch.base_offset)
    }

    fn apply(&mut self, command: Command) {
        match command {
            Command::Append(batch) => self.world.append(&self.batches[batch].clone()),
            Command::Start(batch) => {
                let offset = self.offset(batch);
                self.world.log.advance_local_start(offset);
            }
        }
    }

    fn command(&mut self, command: Command) {
        self.commands.push(command);
        self.apply(command);
    }

    /// Trims the log and appends the trim record.
    fn trim(&mut self) {
        self.begins.extend(self.world.log.trim());
    }

    /// Makes the trim records durable.
    fn sync(&mut self) {
        for (begin, _) in &self.begins[self.durable..] {
            self.world.log.trim_recorded(*begin);
        }
        self.durable = self.begins.len();
        self.world.poll(0);
    }

    fn checkpoint(&mut self) {
        let image = image(&mut self.world.log);
        // A checkpoint is committed by a later WAL record, which syncs the trim records too.
        self.trim();
        self.sync();
        self.kept.push(Checkpoint { image, commands: self.commands.len(), begins: self.begins.len() });
        if self.kept.len() > 2 {
            self.kept.remove(0);
        }
    }

    /// The process starts again, from the newest checkpoint or from the one before.
    fn restart(&mut self, crash: Crash, from_older: bool) {
        if from_older {
            self.kept.truncate(1);
        }
        let Some(Checkpoint { image, commands, begins }) = self.kept.last() else { return };
        self.starts += 1;
        let mut random = rng(self.starts);
        let mut disk = self.world.disk.clone();
        disk.crash(crash, &mut random);
        // Unsynced records may survive.
        self.begins.truncate(self.durable + random.below((self.begins.len() - self.durable) as u64 + 1) as usize);
        self.durable = self.begins.len();
        let mut image = image.clone();
        self.begins[*begins..].iter().for_each(|(begin, position)| image.trim(*begin, *position));
        self.world = World::restore(disk, SEGMENT_BYTES, image, self.starts).expect("no damage");
        let later: Vec<Command> = self.commands[*commands..].into();
        later.into_iter().for_each(|command| self.apply(command));
        if crash == Crash::Torn {
            // A torn write may have damaged the last block. Repeating the write restores it.
            self.world.flush();
        }
    }

    /// Checks all batches from the log start offset on.
    fn check(&mut self) {
        let start = self.world.log.local_start();
        let end = self.world.log.next_offset();
        let wanted: Vec<_> = self
            .batches
            .iter()
            .filter(|batch| batch.base_offset >= start && batch.base_offset < end)
            .cloned()
            .collect();
        assert_eq!(self.world.read_all().expect("no damage"), concatenated(&wanted));
    }
}

#[test]
fn retained_batches_survive_many_restarts() {
    for seed in sample(0..100, 17) {
        let mut node = Node::new(seed);
        let mut random = rng(seed + 1_000);
        let (mut appended, mut start) = (0, 0);
        while appended < node.batches.len() {
            match random.below(14) {
                0 => {
                    start += random.below((appended - start) as u64 + 1) as usize;
                    node.command(Command::Start(start));
                }
                1 | 2 => node.checkpoint(),
                3 => {
                    let crash = CRASHES[random.below(CRASHES.len() as u64) as usize];
                    node.restart(crash, random.below(3) == 0);
                    node.check();
                }
                4..=6 => {
                    node.world.poll([0, 70 * KIB, usize::MAX][random.below(3) as usize]);
                    while random.below(4) > 0 && node.world.step().expect("the disk works") {}
                }
                7 => node.trim(),
                8 => node.sync(),
                _ => {
                    node.command(Command::Append(appended));
                    appended += 1;
                }
            }
        }
        node.check();
        // With nothing left to read, nothing is left on the disk.
        node.command(Command::Start(appended));
        node.world.flush();
        node.trim();
        node.sync();
        node.world.flush();
        assert_eq!(node.world.log.kept_bytes(), 0, "seed {seed}");
        assert_eq!(node.world.disk.files().next(), None, "seed {seed}");
        assert_eq!(node.world.log.bytes(), concatenated(&node.batches).len() as u64, "trimming keeps the end position");
    }
}

/// Segments newer than the checkpoint are not rewritten.
#[test]
fn a_restart_keeps_the_segments_after_trimmed_ones() {
    let mut node = Node::new(1);
    (0..10).for_each(|batch| node.command(Command::Append(batch)));
    node.checkpoint();
    (10..60).for_each(|batch| node.command(Command::Append(batch)));
    node.world.flush();
    node.command(Command::Start(40));
    node.trim();
    node.sync();
    node.world.flush();
    let files: Vec<_> = node.world.disk.files().collect();
    node.restart(Crash::Nothing, false);
    node.check();
    assert!(node.world.log.unwritten_bytes() < CHUNK_BYTES as u64, "at most the last partial chunk is rewritten");
    // The crash brought back files whose removal was unsynced, so trim again.
    node.trim();
    node.sync();
    node.world.flush();
    assert_eq!(Vec::from_iter(node.world.disk.files()), files);
}

#[test]
fn a_segment_stays_while_it_is_read() {
    let mut node = Node::new(1);
    (0..30).for_each(|batch| node.command(Command::Append(batch)));
    node.world.flush();
    node.checkpoint();
    node.world.log.release(0);
    let read = node.world.read_from(Offset(0));
    let ReadResult::NeedsDisk(plan) = node.world.log.read(read) else { panic!("expected a disk read") };
    node.command(Command::Start(30));
    node.trim();
    assert!(node.world.log.holds_old_segments());
    assert_eq!(node.world.log.begins(), (Offset(0), 0));
    let outcome = node.world.disk.read(plan.action());
    assert!(matches!(node.world.log.complete_read(plan, outcome), Ok(ReadResult::Ready(_))));
    node.trim();
    assert_eq!(node.world.log.begins().0, node.world.log.next_offset());
}

/// Removal must not need a new checkpoint, because a full disk has no room for one.
#[test]
fn files_stay_until_the_trim_record_is_durable() {
    let mut node = Node::new(1);
    (0..30).for_each(|batch| node.command(Command::Append(batch)));
    node.world.flush();
    node.checkpoint();
    let files: Vec<_> = node.world.disk.files().collect();
    node.command(Command::Start(30));
    node.trim();
    node.world.flush();
    assert_eq!(Vec::from_iter(node.world.disk.files()), files);
    node.sync();
    node.world.flush();
    assert_eq!(node.world.disk.files().next(), None);
    node.restart(Crash::Nothing, false);
    node.check();
}

/// Peers have deleted the batches that a replica lacks, so its log restarts at their first batch.
#[test]
fn a_log_restarts_after_batches_that_peers_deleted() {
    let batches = transferred();
    let bytes_before = |batch: usize| concatenated(&batches[..batch]).len() as u64;
    for (stored, begin, crashes) in [(0, 40, true), (7, 20, false), (7, 70, true), (30, 31, true)] {
        let mut world = World::new(SEGMENT_BYTES, 1);
        world.append_all(&batches[..stored]);
        world.flush();
        let at = (batches[begin].base_offset, bytes_before(begin));
        world.log.begin_at(at.0, at.1);
        assert_eq!(world.log.begins(), at);
        let restart = |world: World| {
            let mut world = world;
            let image = image(&mut world.log);
            assert!(image.is_ahead());
            world.disk.crash(Crash::Nothing, &mut rng(1));
            World::restore(world.disk, SEGMENT_BYTES, image, 1).expect("no damage")
        };
        if crashes {
            world = restart(world);
        }
        let part = begin + (batches.len() - begin) / 2;
        world.log.append_ahead(Monotonic(0), &concatenated(&batches[begin..part]).into()).expect("valid batches");
        world.flush();
        if crashes {
            world = restart(world);
        }
        let applied = stored.max(begin - 1);
        for batch in &batches[stored..applied] {
            assert_eq!(world.log.applied_offset(), batch.base_offset);
            world.append(batch);
        }
        let first = world.read_from(Offset(0));
        assert!(matches!(world.log.read(first), ReadResult::Damaged), "a missing batch counts as damage");
        world.log.append_ahead(Monotonic(0), &concatenated(&batches[part..]).into()).expect("valid batches");
        // Either a snapshot or apply takes the state machine to the log's end.
        if crashes {
            assert!(!world.log.applied_to(batches[begin - 1].base_offset, bytes_before(begin - 1)), "before the log");
            assert!(world.log.applied_to(world.log.next_offset(), world.log.bytes()));
        } else {
            world.append_all(&batches[applied..]);
        }
        assert_eq!(world.log.applied_offset(), world.log.next_offset());
        world.log.advance_local_start(at.0);
        assert_eq!(world.read_all().expect("no damage"), concatenated(&batches[begin..]));
        assert_eq!((world.log.bytes(), world.log.content().counted_from), (bytes_before(batches.len()), at.1));
    }
}

#[test]
fn retention_takes_whole_segments_from_the_front() {
    let mut node = Node::new(1);
    (0..node.batches.len()).for_each(|batch| node.command(Command::Append(batch)));
    let log = &node.world.log;
    let segments: Vec<(Offset, u64, i64)> =
        log.segments().iter().map(|segment| (segment.base, segment.bytes, segment.max_timestamp.unwrap().0)).collect();
    assert!(segments.len() > 5);
    let keep = |before, bytes| log.start_to_keep(Retention { before, bytes }, Offset(0), &[], Offset(0));
    assert_eq!(keep(None, None), Offset(0));
    assert_eq!(keep(Some(i64::MAX), None), log.next_offset(), "the last segment expires too");
    assert_eq!(keep(Some(segments[0].2), None), Offset(0), "the last record is too new");
    let all: u64 = segments.iter().map(|(_, bytes, _)| bytes).sum();
    assert_eq!(keep(None, Some(all)), Offset(0));
    assert_eq!(keep(None, Some(all - segments[0].1)), segments[1].0);
    assert_eq!(keep(None, Some(all - segments[0].1 + 1)), Offset(0), "retention keeps at least the configured bytes");
    assert_eq!(keep(None, Some(0)), log.next_offset());
    // Bytes below the log start offset do not count.
    let (second, rest) = (segments[1].0, all - segments[0].1);
    assert_eq!(log.start_to_keep(Retention { before: None, bytes: Some(rest) }, second, &[], Offset(0)), second);
    // An object counts in place of the segment that it holds, not beside it.
    let object =
        Row { start: Offset(0), end: second, max_timestamp: 0, bytes: segments[0].1, crc: 0, kind: RowKind::Block };
    let keep =
        |bytes| log.start_to_keep(Retention { before: None, bytes: Some(bytes) }, Offset(0), &[object], Offset(0));
    assert_eq!([keep(rest + 1), keep(rest)], [Offset(0), second]);
}

#[test]
fn rolling_by_age_is_limited_by_unsynced_segments() {
    let mut world = World::new(1 << 30, 1);
    world.log.limit_segments(1 << 30, 1_000);
    world.log.allow_extra_unsynced_segments(200);
    let mut random = rng(1);
    for offset in 0..300 {
        world.append(&batch(Offset(offset), 1, 100, 2_000 * offset, &mut random));
    }
    assert_eq!((world.log.segments().len(), world.log.extra_unsynced_segments()), (SEGMENTS_UNSYNCED_OWN + 200, 200));
    assert!(world.log.memory_bytes() < 2 << 20, "{}", world.log.memory_bytes());
    world.flush();
    world.append(&batch(Offset(300), 1, 100, 600_000, &mut random));
    assert_eq!(world.log.segments().last().unwrap().base, Offset(300));
}

#[test]
fn rolling_by_age_is_limited_by_small_segments() {
    let (mut world, mut random) = (World::new(1 << 30, 1), rng(1));
    world.log.limit_segments(1 << 30, 1_000);
    world.log.allow_extra_small_segments(4);
    let mut append = |offsets: std::ops::Range<i64>, bytes| {
        for offset in offsets {
            world.append(&batch(Offset(offset), 1, bytes, 2_000 * offset, &mut random));
            world.flush();
        }
        world.log.segments().len() - SEGMENTS_SMALL_OWN
    };
    assert_eq!(append(0..100, 100), 4);
    assert_eq!(append(100..104, 65 << 10), 4 + 3);
}

#[test]
fn a_segment_ends_when_its_first_record_is_old() {
    let mut world = World::new(1 << 30, 1);
    world.log.limit_segments(1 << 30, 1_000);
    let mut random = rng(1);
    for (offset, timestamp) in [5_000, 5_900, 3_000, 6_000, 6_001, 7_000, 7_002].into_iter().enumerate() {
        world.append(&batch(Offset(offset as i64), 1, 100, timestamp, &mut random));
    }
    world.flush();
    let image = image(&mut world.log);
    let bases = |log: &PartitionLog| log.segments().iter().map(|segment| segment.base.0).collect::<Vec<_>>();
    assert_eq!(bases(&world.log), [0, 4, 6]);
    // Segments also roll by age after a restart.
    let mut world = World::restore(world.disk, 1 << 30, image, 1).expect("no damage");
    world.log.limit_segments(1 << 30, 1_000);
    for (offset, timestamp) in [(7, 8_002), (8, 8_003)] {
        world.append(&batch(Offset(offset), 1, 100, timestamp, &mut random));
    }
    assert_eq!(bases(&world.log), [0, 4, 6, 8]);
}
