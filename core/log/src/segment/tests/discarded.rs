//! Damaged bytes of deleted records are discarded, and the records after them stay readable.

use super::{ahead::sealed, repair::part, restoring::image, *};

const SEGMENT_BYTES: u64 = 1 << 30;

impl World {
    /// All batches that another replica can fetch, including deleted ones.
    fn read_kept(&mut self) -> Vec<u8> {
        let (mut from, _) = self.log.served_from();
        let mut all = Vec::new();
        while from < self.log.next_offset() {
            let read = self.read_from(from);
            let result = self.log.read_kept(read);
            let batches = self.finish(result).expect("no damage").expect("more batches follow");
            all.extend(bytes_of(&batches));
            from = batches.next_offset.expect("a read returns at least one batch");
        }
        all
    }

    fn scrub_finds_damage(&mut self) -> bool {
        let mut cursor = ScrubCursor::default();
        while let Some(plan) = self.log.scrub(&mut cursor) {
            let result = self.disk.read(plan.action());
            self.log.complete_scrub(&mut cursor, plan, result);
        }
        self.log.is_damaged()
    }

    /// A state transfer to a replica that has nothing.
    fn transfer(&mut self, seed: u64) -> Self {
        let mut other = Self::new(SEGMENT_BYTES, seed);
        let (offset, position) = self.log.served_from();
        other.log.begin_at(offset, position);
        while other.log.next_offset() < self.log.next_offset() {
            let from = other.log.next_offset();
            let read = Read { max_bytes: 100_000, ..self.read_from(from) };
            let result = self.log.read_kept(read);
            let batches = self.finish(result).expect("no damage").expect("more batches follow");
            other.log.append_ahead(Monotonic(0), &bytes_of(&batches).into()).expect("the copied batches are valid");
            other.flush();
        }
        other
    }

    /// Repairs all damage from a replica whose log starts at `begin`.
    fn repair_from(&mut self, reference: &[u8], begin: (Offset, u64)) {
        for _ in 0..100 {
            self.poll(0);
            while self.step().expect("the disk works") {}
            let plan = match self.log.plan_repair(0) {
                RepairStep::Chunks { plan, .. } => plan,
                RepairStep::Rebuild(plan) => {
                    let result = self.disk.read(plan.action());
                    self.log.complete_rebuild(plan, result);
                    continue;
                }
                RepairStep::LoadChecksums(_) => panic!("recovery has already loaded the checksum file"),
                RepairStep::Nothing => break,
            };
            let result = self.disk.read(plan.action());
            let read = self.log.complete_chunks(plan, result);
            let mut range = self.log.still_damaged(&read).expect("the chunk is damaged");
            let mut bytes = part(reference, &range);
            if range.position + (range.skipped as u64) < begin.1 {
                assert!(self.log.skip_deleted(&mut range, Some(begin)));
            }
            bytes[..range.skipped].fill(0);
            assert_eq!(self.log.install_repair(&range, &bytes.into(), false), RepairOutcome::Accepted);
        }
        assert!(!self.log.is_damaged());
    }
}

#[test]
fn records_after_a_discarded_prefix_are_readable() {
    for seed in sample(0..200, 17) {
        let mut random = rng(seed);
        let sizes: Vec<usize> =
            (0..80).map(|_| 70 + random.below([300, 4_000, 30_000][seed as usize % 3]) as usize).collect();
        let batches = sealed(batches_of(&sizes, seed));
        let (written, later) = batches.split_at(30 + random.below(40) as usize);
        let mut world = World::new(SEGMENT_BYTES, seed);
        world.append_all(written);
        world.flush();
        world.log.release(0);
        let content = world.log.content();
        // All records before `start` are deleted, and another replica has removed those before `begin`.
        let start = 1 + random.below(written.len() as u64 - 1) as usize;
        let begin = 1 + random.below(start as u64) as usize;
        let position = |batch: usize| concatenated(&batches[..batch]).len();
        world.log.advance_local_start(batches[start].base_offset);
        let hit = random.below(position(begin) as u64) as usize;
        world.disk.corrupt(log_file(0), |bytes| bytes[hit] ^= 4);
        let chunk = hit / CHUNK_BYTES;
        let plan = world.log.plan_chunks(0, chunk..chunk + 1);
        let result = world.disk.read(plan.action());
        assert!(world.log.complete_chunks(plan, result).damage.is_some());

        let reference = concatenated(&batches);
        world.repair_from(&reference, (batches[begin].base_offset, position(begin) as u64));
        assert_eq!(world.log.content(), content, "the repair restores the original checksums");
        assert_eq!(world.read_all().expect("no damage"), reference[position(start)..position(written.len())]);
        let Serving::NeedsDisk(plan) = world.log.serve(hit as u64, 1, ServeMode::Verified) else {
            panic!("expected a disk read")
        };
        let result = world.disk.read(plan.action());
        assert!(
            matches!(world.log.complete_serve(plan, result), Serving::Unavailable),
            "discarded bytes are not served"
        );

        let mut other = world.transfer(seed);
        let (_, begins) = other.log.begins();
        assert!(begins <= position(start) as u64, "the transfer copies every readable batch");
        assert_eq!(other.read_kept(), reference[begins as usize..position(written.len())], "served bytes match");

        let image = image(&mut world.log);
        world.disk.crash(Crash::Nothing, &mut rng(seed));
        let mut world = World::restore(world.disk, SEGMENT_BYTES, image, seed).expect("no damage");
        world.append_all(later);
        world.flush();
        world.log.release(0);
        assert_eq!(world.read_all().expect("no damage"), reference[position(start)..]);
        assert_eq!(world.read_kept(), reference[begins as usize..]);
        assert!(!world.scrub_finds_damage());

        // The rest of the chunk is still verified, and can be repaired.
        world.disk.corrupt(log_file(0), |bytes| bytes[begins as usize] ^= 4);
        assert!(world.scrub_finds_damage());
        world.repair_from(&reference, (Offset(0), 0));
        assert_eq!(world.read_kept(), reference[begins as usize..]);
    }
}

#[test]
fn live_records_are_never_discarded() {
    let batches = batches_of(&[700; 200], 1);
    let mut world = World::new(SEGMENT_BYTES, 1);
    world.append_all(&batches);
    world.flush();
    world.log.release(0);
    world.log.advance_local_start(batches[50].base_offset);
    world.disk.corrupt(log_file(0), |bytes| bytes[100] ^= 4);
    let plan = world.log.plan_chunks(0, 0..1);
    let result = world.disk.read(plan.action());
    let read = world.log.complete_chunks(plan, result);
    let mut range = world.log.still_damaged(&read).expect("the chunk is damaged");
    assert!(!world.log.skip_deleted(&mut range, None), "no batch boundary is known");
    assert!(!world.log.skip_deleted(&mut range, Some((batches[51].base_offset, 51 * 700))));
    for nonsense in
        [(Offset(i64::MIN), 35_000), (Offset(0), 35_000), (batches[50].base_offset, 7), (Offset(-1), u64::MAX)]
    {
        assert!(!world.log.skip_deleted(&mut range, Some(nonsense)));
    }
    assert!(world.log.skip_deleted(&mut range, Some((batches[50].base_offset, 50 * 700))));
    assert_eq!(range.skipped, 50 * 700);
    // A copy that differs from the local one needs a second copy to confirm it.
    let mut bytes = part(&concatenated(&batches), &range);
    bytes[40_000] ^= 1;
    assert_eq!(world.log.install_repair(&range, &bytes.into(), false), RepairOutcome::NeedsSecondCopy);
}

#[test]
fn a_discard_survives_further_damage() {
    let batches = sealed(batches_of(&[100_000; 60], 1));
    let (reference, begin) = (concatenated(&batches), (batches[1].base_offset, 100_000));
    let mut world = World::new(SEGMENT_BYTES, 1);
    world.append_all(&batches);
    world.flush();
    world.log.release(0);
    world.log.advance_local_start(begin.0);
    // The deleted batch ends in the second chunk.
    for hit in [10, 70_000] {
        world.disk.corrupt(log_file(0), |bytes| bytes[hit] ^= 4);
        assert!(world.scrub_finds_damage());
        world.repair_from(&reference, begin);
        assert!(world.read_kept() == reference[100_000..]);
    }

    // The checksum file's first sector holds the end of the discarded prefix and the first checksums.
    let checksum_file = world.log.segments()[0].checksum_file();
    world.disk.corrupt(checksum_file, |bytes| bytes[..512].fill(0));
    for is_damaged in [true, false] {
        let image = image(&mut world.log);
        world = World::restore(world.disk, SEGMENT_BYTES, image, 1).expect("recovery succeeds");
        assert_eq!(world.scrub_finds_damage(), is_damaged);
        world.repair_from(&reference, begin);
        assert!(world.read_kept() == reference[100_000..]);
    }
}
