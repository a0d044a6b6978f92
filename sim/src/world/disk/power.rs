//! Power loss modes: which unsynced changes survive.
//!
//! Invariant: synced changes survive, with one exception that real devices share: with [`PowerMode::Garbage`], a sector
//! being written may hold garbage, even in its synced bytes. So the core must not rewrite a sector that holds data it
//! needs.

use kauri_core::io::{FileName, SegmentFile};

use super::{
    Disk, STALE_FILES_MAX,
    directory::Surviving,
    file::{Change, File, Pending, Sequence},
    pages::{PAGE_BYTES, Pages},
};
use crate::{
    fault::effect::{FaultEffect, FaultEffects},
    plan::line::named_enum,
    rng::Rng,
};

/// The maximum number of sector ranges that are filled with garbage per unsynced change.
const GARBAGE_RUNS_MAX: u64 = 48;

named_enum! {
    /// Which unsynced changes survive a power loss.
    pub enum PowerMode {
        /// Mode A: no unsynced change survives.
        None = "A",
        /// Mode B: the operations up to a random point survive, in execution order, as with an ordered journal.
        Prefix = "B",
        /// Mode C: a random subset of the writes survives.
        Subset = "C",
        /// Mode D: a random subset of the writes survives, and each of them may keep only some of its sectors.
        Torn = "D",
        /// Mode E: like `Torn`, but lost sectors may hold zeros, random bytes or old data of another file.
        Garbage = "E",
        /// Mode F: new file sizes survive, but the appended range holds zeros or old data of another file.
        SizeWithoutData = "F",
        /// Mode G: written data survives, but new file sizes do not, so the tail is missing.
        DataWithoutSize = "G",
        /// Mode H: like `Torn`, and each change to a directory's entries survives independently of the others.
        NamesReordered = "H",
    }
}

/// The outcome of an unsynced change in a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ChangeOutcome {
    Lost,
    Survives,
    /// An arbitrary subset of its sectors survives.
    Torn,
}

/// One power loss of one disk.
pub(super) struct Outage<'a> {
    rng: &'a mut Rng,
    fault_effects: &'a mut FaultEffects,
    mode: PowerMode,
    sector_bytes: u64,
    /// With [`PowerMode::Prefix`], the last operation that survives.
    cut: Sequence,
    /// In modes C to H, the independent chance of each operation to survive.
    survive_percent: u64,
    lost_before: bool,
    /// Old data that may appear in allocated but unwritten blocks.
    stale_data: Vec<Pages>,
}

impl Disk {
    /// Simulates a power loss, which discards the page cache.
    pub(crate) fn lose_power(
        &mut self,
        rng: &mut Rng,
        mode: PowerMode,
        sector_bytes: u64,
        fault_effects: &mut FaultEffects,
    ) {
        let oldest = self.sequence.saturating_sub(64);
        let cut = if rng.coin() { rng.range(oldest, self.sequence) } else { rng.range(0, self.sequence) };
        let survive_percent = *rng.pick(&[10u64, 50, 90]);
        let stale_data = match mode {
            PowerMode::Garbage | PowerMode::SizeWithoutData => {
                // Garbage may come from existing files too, because a free block can hold an old copy of their data.
                self.stale_data.iter().cloned().chain(self.files.values().map(File::durable_content).cloned()).collect()
            }
            PowerMode::None
            | PowerMode::Prefix
            | PowerMode::Subset
            | PowerMode::Torn
            | PowerMode::DataWithoutSize
            | PowerMode::NamesReordered => Vec::new(),
        };
        let mut outage =
            Outage { rng, fault_effects, mode, sector_bytes, cut, survive_percent, lost_before: false, stale_data };
        let segments =
            self.entries.all().filter(|(name, _)| matches!(name, FileName::Segment { kind: SegmentFile::Log, .. }));
        let synced = Vec::from_iter(segments.map(|(_, inode)| (inode, self.files[&inode].durable_content().clone())));
        for file in self.files.values_mut() {
            file.lose_power(|durable, pending| outage.apply_to(durable, pending));
        }
        self.has_torn_segment |= synced.iter().any(|(inode, before)| {
            let last_page = before.size().saturating_sub(PAGE_BYTES as u64);
            !self.files[inode].read(last_page, PAGE_BYTES).starts_with(&before.read(last_page, PAGE_BYTES))
        });
        self.entries.lose_power(|sequences| outage.surviving_names(sequences));
        self.forget_unlinked();
    }
}

impl Outage<'_> {
    /// Decides which unsynced changes of one file survive.
    fn apply_to(&mut self, durable: &mut Pages, pending: Vec<Pending>) {
        match self.mode {
            PowerMode::None
            | PowerMode::Prefix
            | PowerMode::Subset
            | PowerMode::Torn
            | PowerMode::Garbage
            | PowerMode::NamesReordered => {
                let mut interrupted = Vec::new();
                for Pending { sequence, change } in pending {
                    let outcome = self.outcome(sequence, &change);
                    self.apply(durable, &change, outcome);
                    if outcome != ChangeOutcome::Survives {
                        interrupted.push(change);
                    }
                }
                if self.mode == PowerMode::Garbage {
                    interrupted.iter().for_each(|change| self.corrupt(durable, change));
                }
            }
            PowerMode::SizeWithoutData => {
                for Pending { sequence, change } in pending {
                    self.grow_without_data(durable, sequence, &change);
                }
            }
            PowerMode::DataWithoutSize => self.keep_size(durable, pending),
        }
    }

    fn outcome(&mut self, sequence: Sequence, change: &Change) -> ChangeOutcome {
        let outcome = match self.mode {
            PowerMode::None => ChangeOutcome::Lost,
            PowerMode::Prefix if sequence <= self.cut => ChangeOutcome::Survives,
            PowerMode::Prefix => ChangeOutcome::Lost,
            PowerMode::Subset
            | PowerMode::Torn
            | PowerMode::Garbage
            | PowerMode::SizeWithoutData
            | PowerMode::DataWithoutSize
            | PowerMode::NamesReordered => {
                if self.rng.below(100) >= self.survive_percent {
                    ChangeOutcome::Lost
                } else if self.mode != PowerMode::Subset && change.length() > self.sector_bytes {
                    ChangeOutcome::Torn
                } else {
                    ChangeOutcome::Survives
                }
            }
        };
        match outcome {
            ChangeOutcome::Lost => {
                self.lost_before = true;
                self.fault_effects.add(FaultEffect::UnsyncedLost);
            }
            ChangeOutcome::Torn => self.fault_effects.add(FaultEffect::TornWrite),
            ChangeOutcome::Survives => self.fault_effects.add_if(self.lost_before, FaultEffect::Reordered),
        }
        outcome
    }

    fn apply(&mut self, durable: &mut Pages, change: &Change, outcome: ChangeOutcome) {
        match outcome {
            ChangeOutcome::Lost => {}
            ChangeOutcome::Survives => change.apply(durable),
            ChangeOutcome::Torn => tear(self.rng, self.sector_bytes, change, durable),
        }
    }

    /// Fills some sectors of a lost or torn change with garbage.
    fn corrupt(&mut self, durable: &mut Pages, change: &Change) {
        let first = change.offset() / self.sector_bytes;
        let end = (change.offset() + change.length()).div_ceil(self.sector_bytes);
        let mut sector = first;
        let mut runs = 0;
        // Scale the length of each sector range with the change, so that the garbage spreads over large changes too.
        let longest = 1 + (end - first) / 8;
        while sector < end && runs < GARBAGE_RUNS_MAX {
            let run = self.rng.range(1, longest).min(end - sector);
            if self.rng.coin() {
                let hit = run.min(self.rng.range(1, 16));
                self.fill_with_garbage(durable, sector * self.sector_bytes, hit * self.sector_bytes);
                runs += 1;
            }
            sector += run;
        }
    }

    /// Fills a range with garbage, without extending the file.
    fn fill_with_garbage(&mut self, durable: &mut Pages, offset: u64, length: u64) {
        let end = (offset + length).min(durable.size());
        if offset >= end {
            return;
        }
        let length = end - offset;
        self.fault_effects.add(FaultEffect::SectorGarbage);
        match self.rng.below(4) {
            0 => durable.zero(offset, length),
            1 => self.fill_with_stale_data(durable, offset, length),
            _ => {
                let mut bytes = vec![0; usize::try_from(length).expect("the length of a write fits into usize")];
                for chunk in bytes.chunks_mut(8) {
                    chunk.copy_from_slice(&self.rng.next_u64().to_le_bytes()[..chunk.len()]);
                }
                durable.write(offset, &bytes);
            }
        }
    }

    /// Fills a range with data of another live or removed file.
    fn fill_with_stale_data(&mut self, durable: &mut Pages, offset: u64, length: u64) {
        durable.zero(offset, length);
        if self.stale_data.is_empty() {
            return;
        }
        let from = self.rng.index(self.stale_data.len());
        let from = &self.stale_data[from];
        let page = PAGE_BYTES as u64;
        // Copy from a random page, or from the same offset: in a file of the same kind, that data looks most valid.
        let at = if self.rng.coin() { offset } else { self.rng.below(from.size() / page + 1) * page + offset % page };
        let bytes = from.read(at, usize::try_from(length).expect("simulated files fit into memory"));
        durable.write(offset, &bytes);
    }

    /// Mode F: the file grows, but the new range may not hold the written data.
    fn grow_without_data(&mut self, durable: &mut Pages, sequence: Sequence, change: &Change) {
        let (start, size) = (change.offset(), durable.size());
        let end = match change {
            Change::Write { .. } | Change::Zero { .. } => start + change.length(),
            Change::Resize { size } => *size,
        };
        if end <= size {
            let outcome = self.outcome(sequence, change);
            self.apply(durable, change, outcome);
            return;
        }
        durable.resize(end);
        match self.rng.below(3) {
            // Blocks that were allocated and never written hold whatever they held before.
            0 => {
                self.fault_effects.add(FaultEffect::SizeWithoutData);
                let mut at = start.max(size);
                while at < end {
                    let page = PAGE_BYTES as u64;
                    let run = (self.rng.range(1, 64) * page - at % page).min(end - at);
                    if self.rng.coin() {
                        self.fill_with_stale_data(durable, at, run);
                    }
                    at += run;
                }
            }
            1 => self.fault_effects.add(FaultEffect::SizeWithoutData),
            _ => self.apply(durable, change, ChangeOutcome::Survives),
        }
        assert!(durable.size() >= end, "this power mode keeps the file's new size");
    }

    /// Mode G: the file keeps an earlier size.
    fn keep_size(&mut self, durable: &mut Pages, pending: Vec<Pending>) {
        let mut sizes = vec![durable.size()];
        for Pending { sequence, change } in pending {
            match &change {
                Change::Resize { .. } => self.fault_effects.add(FaultEffect::UnsyncedLost),
                Change::Write { .. } | Change::Zero { .. } => {
                    let outcome = self.outcome(sequence, &change);
                    self.apply(durable, &change, outcome);
                    sizes.push(durable.size());
                }
            }
        }
        let all = durable.size();
        let kept = if self.rng.below(4) > 0 { sizes[0] } else { *self.rng.pick(&sizes) };
        self.fault_effects.add_if(kept < all, FaultEffect::DataWithoutSize);
        durable.resize(kept);
    }

    /// Which of the unsynced changes of one directory survive.
    fn surviving_names(&mut self, sequences: &[Sequence]) -> Surviving {
        let surviving = match self.mode {
            PowerMode::None => Surviving::First(0),
            PowerMode::Prefix => Surviving::First(sequences.partition_point(|sequence| *sequence <= self.cut)),
            PowerMode::Subset
            | PowerMode::Torn
            | PowerMode::Garbage
            | PowerMode::SizeWithoutData
            | PowerMode::DataWithoutSize => Surviving::First(self.rng.index(sequences.len() + 1)),
            PowerMode::NamesReordered => {
                let kept: Vec<bool> = sequences.iter().map(|_| self.rng.coin()).collect();
                self.fault_effects.add_if(kept.windows(2).any(|pair| !pair[0] && pair[1]), FaultEffect::NamesReordered);
                Surviving::Subset(kept)
            }
        };
        for position in 0..sequences.len() {
            self.fault_effects.add_if(!surviving.has(position), FaultEffect::DirectoryEntryLost);
        }
        surviving
    }
}

/// Simulates a torn write: splits the change into sector ranges of random length, and applies each with 50% chance.
pub(super) fn tear(rng: &mut Rng, sector_bytes: u64, change: &Change, pages: &mut Pages) {
    let sectors = change.length().div_ceil(sector_bytes);
    let longest_run = 1 + rng.below(sectors.clamp(1, 32));
    // Sectors are aligned to the file, so a write may start in the middle of one.
    let misalignment = change.offset() % sector_bytes;
    let mut sector = 0;
    while sector <= sectors {
        let run = rng.range(1, longest_run);
        if rng.coin() {
            let start = (sector * sector_bytes).saturating_sub(misalignment);
            let end = ((sector + run) * sector_bytes - misalignment).min(change.length());
            if start < end {
                change.apply_range(pages, start, end);
            }
        }
        sector += run;
    }
}

/// Keeps a removed file's content, for [`PowerMode::Garbage`] and [`PowerMode::SizeWithoutData`].
pub(super) fn keep_stale_data(stale_data: &mut std::collections::VecDeque<Pages>, file: &File) {
    if file.durable_content().size() > 0 {
        stale_data.push_back(file.durable_content().clone());
        if stale_data.len() > STALE_FILES_MAX {
            stale_data.pop_front();
        }
    }
}
