//! A single replica must recover from every power loss without help from a peer.

use kauri_base::rng::Rng;
use proptest::prelude::*;

use super::{
    crash::{run_until, workload},
    repair::intact,
    restoring::{append_rest, image},
    trimming::{Checkpoint, Command},
    *,
};

/// All kinds of crash, with more weight on kills and on destroyed blocks.
const CRASHES: [Crash; 8] = [
    Crash::Process,
    Crash::Process,
    Crash::Nothing,
    Crash::FilePrefix,
    Crash::Subset,
    Crash::Torn,
    Crash::Blocks,
    Crash::Blocks,
];

impl World {
    /// Finds damage by reading, repairs it locally, and checks that the log equals `batches`.
    fn check_single_replica(&mut self, batches: &[AppliedBatch]) {
        self.flush();
        self.log.release(0);
        for batch in batches {
            let read = self.read_from(batch.base_offset);
            let mut result = self.log.read(Read { max_bytes: 1, ..read });
            while let ReadResult::NeedsDisk(plan) = result {
                let outcome = self.disk.read(plan.action());
                let Ok(next) = self.log.complete_read(plan, outcome) else { break };
                result = next;
            }
        }
        self.repair(|range| panic!("only this replica had {:?} from {} on", range.chunks, range.position));
        assert!(self.read_all().expect("no damage") == concatenated(batches));
    }

    /// Runs until a checksum file has an unsynced write.
    fn write_an_entry(&mut self) {
        let is_entry = |action: &DiskAction| {
            matches!(action, DiskAction::Write { file: FileName::Segment { kind: SegmentFile::Checksums, .. }, .. })
        };
        self.disk.trace.clear();
        while !self.disk.trace.iter().any(is_entry) {
            assert!(self.step().expect("the disk works"), "there is an entry to write");
        }
    }
}

#[test]
fn an_image_taken_during_replay_holds_the_last_block() {
    for seed in sample(0..20, 7) {
        let batches = intact(batches_of(&[700; 600], seed));
        let mut world = World::new(1 << 30, seed);
        world.append_all(&batches[..300]);
        world.flush();
        world.disk.crash(Crash::Process, &mut rng(seed));
        let mut world = World::start(world.disk, 1 << 30, seed).expect("no damage");
        let replayed = 150 + seed as usize;
        world.append_all(&batches[..replayed]);
        let image = image(&mut world.log);
        // A power loss destroys the checksum entries newer than the image, so recovery truncates the segment. A second
        // power loss tears the next write.
        world.append_all(&batches[replayed..500]);
        world.poll(usize::MAX);
        world.write_an_entry();
        world.disk.crash(Crash::Blocks, &mut rng(seed));
        let mut world = World::restore(world.disk, 1 << 30, image.clone(), seed).expect("no damage");
        append_rest(&mut world, &batches[..550]);
        world.poll(usize::MAX);
        world.step().expect("the disk works");
        world.disk.crash(Crash::Blocks, &mut rng(seed));
        let mut world = World::restore(world.disk, 1 << 30, image, seed).expect("no damage");
        append_rest(&mut world, &batches);
        world.check_single_replica(&batches);
    }
}

#[test]
fn rolled_segments_are_closed_after_a_restart() {
    let batches = intact(batches_of(&[50 * KIB; 60], 1));
    let segment_bytes = 300 * KIB as u64;
    let mut world = World::new(segment_bytes, 1);
    world.append_all(&batches[..12]);
    let image = loop {
        world.poll(usize::MAX);
        assert!(world.step().expect("the disk works"));
        let image = image(&mut world.log);
        if image.segments.len() > 1 && !image.segments[0].closed {
            break image;
        }
    };
    world.disk.crash(Crash::Nothing, &mut rng(1));
    let mut world = World::restore(world.disk, segment_bytes, image, 1).expect("no damage");
    append_rest(&mut world, &batches);
    world.flush();
    let (_, before) = world.log.segments().split_last().expect("the log has segments");
    assert!(before.iter().all(|segment| segment.proven_closing.is_some()));
}

/// A log whose flush ended within a large batch, and whose last synced checksum entry a torn write then destroyed.
fn lost_entry_of_a_batch_in_two_writes() -> (World, Vec<AppliedBatch>) {
    let mut sizes = vec![3_000; 40];
    sizes.push(200 * KIB);
    sizes.extend([3_000; 100]);
    let batches = intact(batches_of(&sizes, 1));
    let mut world = World::new(1 << 30, 1);
    world.append_all(&batches[..50]);
    world.poll(3 * CHUNK_BYTES);
    while world.step().expect("the disk works") {}
    let image = image(&mut world.log);
    assert!(image.overlap > 0);
    world.poll(usize::MAX);
    world.write_an_entry();
    world.disk.crash(Crash::Blocks, &mut rng(1));
    (World::restore(world.disk, 1 << 30, image, 1).expect("no damage"), batches)
}

#[test]
fn the_entry_of_a_partly_written_batch_is_rebuilt() {
    let (mut world, batches) = lost_entry_of_a_batch_in_two_writes();
    append_rest(&mut world, &batches);
    world.check_single_replica(&batches);
}

#[test]
fn a_rebuild_that_is_too_early_succeeds_later() {
    let (mut world, batches) = lost_entry_of_a_batch_in_two_writes();
    let mut steps = 0;
    while let RepairStep::Rebuild(plan) = world.log.plan_repair(0) {
        let result = world.disk.read(plan.action());
        steps += 1;
        if world.log.complete_rebuild(plan, result).is_some() {
            break;
        }
    }
    assert!(steps > 0);
    append_rest(&mut world, &batches);
    world.check_single_replica(&batches);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases(60)))]

    /// Several restarts from recent images, each with its own segment size, crash kind and run length.
    #[test]
    fn many_restarts_of_a_single_replica_lose_nothing(
        seed in any::<u64>(),
        incarnations in prop::collection::vec((0..CRASHES.len(), 0..60usize, 1..12u64, 1..100usize, 1..4usize), 1..6),
        unproven in prop::sample::select(vec![1usize, 3, 64]),
    ) {
        let batches = intact(workload());
        let mut disk = Disk::default();
        let mut random = rng(seed);
        let mut images = vec![LogImage::empty(Offset(0))];
        for (crash, operations, segment, percent, generation) in incarnations {
            images.truncate(images.len().saturating_sub(generation - 1).max(1));
            let restored = images.last().expect("an image was taken").clone();
            let mut world = World::restore(disk, segment * 60 * KIB as u64, restored, random.next_u64()).expect("no damage");
            world.log.prove_chunks(unproven);
            let known = batches.iter().filter(|batch| batch.base_offset < world.log.next_offset()).count();
            let end = known.max(batches.len() * percent / 100);
            run_until(&mut world, &batches[known..end], operations, |world| images.push(image(&mut world.log)));
            world.disk.crash(CRASHES[crash], &mut random);
            disk = world.disk;
        }
        let last = images.pop().expect("an image was taken");
        let mut world = World::restore(disk, 300 * KIB as u64, last, seed).expect("no damage");
        append_rest(&mut world, &batches);
        world.check_single_replica(&batches);
    }
}

/// A single replica under checkpoints, deletions, full disks, transfers, partial repairs, kills and power losses.
struct Scenario {
    world: World,
    batches: Vec<AppliedBatch>,
    commands: Vec<Command>,
    checkpoints: Vec<Checkpoint>,
    /// The trim records, of which the first `durable` are synced.
    begins: Vec<(Offset, u64)>,
    durable: usize,
    random: Rng,
}

impl Scenario {
    fn new(seed: u64) -> Self {
        let mut sizes = vec![100, 40 * KIB, CHUNK_BYTES - 40 * KIB - 100, 70 * KIB, 200];
        sizes.extend([9_000; 60]);
        sizes.extend([33 * KIB, 120 * KIB, 3 * KIB, 90 * KIB]);
        sizes.extend([700; 60]);
        Self {
            world: World::new(100 * KIB as u64, seed),
            batches: intact(batches_of(&sizes, seed)),
            commands: Vec::new(),
            checkpoints: vec![Checkpoint { image: LogImage::empty(Offset(0)), commands: 0, begins: 0 }],
            begins: Vec::new(),
            durable: 0,
            random: rng(!seed),
        }
    }

    fn below(&mut self, limit: usize) -> usize {
        self.random.below(limit as u64) as usize
    }

    fn apply(&mut self, command: Command) {
        match command {
            Command::Append(batch) => self.world.append(&self.batches[batch]),
            Command::Start(batch) => {
                let end = self.world.log.next_offset();
                let start = self.batches.get(batch).map_or(end, |batch| batch.base_offset);
                self.world.log.advance_local_start(start);
            }
        }
    }

    fn sync_begins(&mut self) {
        self.begins[self.durable..].iter().for_each(|(begin, _)| self.world.log.trim_recorded(*begin));
        self.durable = self.begins.len();
        self.world.poll(0);
    }

    /// Takes a checkpoint after `commands` commands.
    fn checkpoint(&mut self, commands: usize) {
        let image = image(&mut self.world.log);
        self.begins.extend(self.world.log.trim());
        self.sync_begins();
        self.checkpoints.push(Checkpoint { image, commands, begins: self.begins.len() });
        if self.checkpoints.len() > 2 {
            self.checkpoints.remove(0);
        }
    }

    fn restart(&mut self) {
        let crash = CRASHES[self.below(CRASHES.len())];
        if self.below(4) == 0 {
            self.checkpoints.truncate(1);
        }
        let mut disk = std::mem::take(&mut self.world.disk);
        disk.room = None;
        disk.crash(crash, &mut self.random);
        let recorded = self.begins.len() - self.durable;
        let survived = self.durable + self.below(recorded + 1);
        self.begins.truncate(survived);
        self.durable = survived;
        let Checkpoint { image, commands, begins } = self.checkpoints.last().expect("an image was taken");
        let (mut image, commands) = (image.clone(), *commands);
        self.begins[*begins..].iter().for_each(|(begin, position)| image.trim(*begin, *position));
        let segment_bytes = ((1 + self.below(12)) * 30 * KIB) as u64;
        self.world = World::restore(disk, segment_bytes, image, self.random.next_u64()).expect("no damage");
        let unproven = [1, 2, 64][self.below(3)];
        self.world.log.prove_chunks(unproven);
        let replayed = self.commands[commands..].to_vec();
        let early = if self.below(3) == 0 { self.below(replayed.len() + 1) } else { usize::MAX };
        for (nth, command) in replayed.into_iter().enumerate() {
            if nth == early {
                self.checkpoint(commands + nth);
            }
            if self.below(6) == 0 {
                self.work();
            }
            self.apply(command);
        }
    }

    fn work(&mut self) {
        let budget = [0, 70 * KIB, usize::MAX][self.below(3)];
        self.world.poll(budget);
        while self.below(4) > 0 && self.world.step().expect("the disk works") {}
    }

    fn repair_a_little(&mut self) {
        let World { log, disk, .. } = &mut self.world;
        match log.plan_repair(0) {
            RepairStep::LoadChecksums(plan) => {
                let result = disk.read(plan.action());
                let _ = log.complete_read(plan, result).expect("damage is marked, not returned");
            }
            RepairStep::Rebuild(plan) => {
                let result = disk.read(plan.action());
                log.complete_rebuild(plan, result);
            }
            RepairStep::Chunks { plan, .. } => {
                let result = disk.read(plan.action());
                log.complete_chunks(plan, result);
            }
            RepairStep::Nothing => {}
        }
    }

    fn check(&mut self) {
        self.world.disk.room = None;
        let stored = self.world.log.local_start()..self.world.log.next_offset();
        let left: Vec<_> = self.batches.iter().filter(|batch| stored.contains(&batch.base_offset)).cloned().collect();
        self.world.check_single_replica(&left);
    }

    fn live(&mut self) {
        let (mut appended, mut start) = (0, 0);
        while appended < self.batches.len() {
            match self.below(20) {
                0 => {
                    start += self.below(appended - start + 1) / 2;
                    self.commands.push(Command::Start(start));
                    self.apply(Command::Start(start));
                }
                1 | 2 => self.checkpoint(self.commands.len()),
                3 => {
                    self.restart();
                    if self.below(3) == 0 {
                        self.check();
                    }
                }
                4..=6 => self.work(),
                7 => self.begins.extend(self.world.log.trim()),
                8 => self.sync_begins(),
                9 => self.repair_a_little(),
                10 => self.world.disk.room = (self.below(3) == 0).then(|| self.random.below(100 * KIB as u64)),
                11 if self.below(4) == 0 => {
                    let next = self.world.log.next_offset();
                    let rest = self.batches.iter().filter(|batch| batch.base_offset >= next);
                    let ahead: Vec<u8> = rest.take(3).map(whole).collect::<Vec<_>>().concat();
                    if !ahead.is_empty() {
                        self.world.log.append_ahead(Monotonic(0), &ahead.into()).expect("valid batches");
                    }
                }
                _ => {
                    self.commands.push(Command::Append(appended));
                    self.apply(Command::Append(appended));
                    appended += 1;
                }
            }
        }
        self.check();
        self.apply(Command::Start(appended));
        self.world.flush();
        self.begins.extend(self.world.log.trim());
        self.sync_begins();
        self.world.flush();
        assert_eq!((self.world.log.kept_bytes(), self.world.disk.files().count()), (0, 0), "all segments are removed");
    }
}

#[test]
fn a_single_replica_survives_random_faults() {
    for seed in sample(0..200, 23) {
        println!("seed {seed}");
        Scenario::new(seed).live();
    }
}
