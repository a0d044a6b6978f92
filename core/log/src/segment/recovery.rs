//! Restores a partition's segments at startup, and truncates the bytes that no checksum covers.
//!
//! Checksums come from the log's image in the checkpoint and from the checksum files, which may be newer. Truncation
//! loses nothing, because the image and WAL replay reproduce every batch. Damage within the image's range is marked for
//! online repair; later damaged data is rewritten. Files that contradict the image are an error. Startup reads no
//! batches and usually one checksum file per partition. [`decide`] holds the whole policy.
//!
//! Reference lists that the image does not know may name WAL files that nobody has kept. So a log with such lists is cut
//! back to its image. The lists go last: until the checksum entries are gone, they tell the next start to cut again.

use std::collections::VecDeque;

use kauri_base::{
    ids::{GroupId, Offset, OperationId},
    io::{Directory, DiskAction, DiskOutput, DiskResult, Effects, FileName, Issuer, OperationIds, SegmentFile},
    time::Monotonic,
};

use super::{
    compacted::{Compacted, Opening},
    format::{
        Damage, DamageKind, LogImage, Position, ProvenChunks, ProvenSegment, RecoveryError, Salvaged, SegmentImage,
        checksums, chunk_size, chunks_in,
    },
    partition_log::PartitionLog,
    store::{LogSettings, Operations, Segment, read_bytes},
};

/// Recovery of one partition's segments. [`LogRecovery::poll`] must be called once, and after each `handle` that
/// returned true, until [`LogRecovery::finish`] yields the log.
#[derive(Debug)]
pub struct LogRecovery {
    settings: LogSettings,
    image: LogImage,
    /// False if the log is cut back to its image.
    keeps_later_chunks: bool,
    /// The truncations and removals of the lists that the image does not know.
    reference_cuts: Vec<DiskAction>,
    found: VecDeque<Found>,
    compacted: Compacted,
    stage: Stage,
    operations: Operations,
}

#[derive(Debug)]
enum Stage {
    Start,
    Listing,
    /// Finds the current compacted file.
    Opening(Box<Opening>),
    /// Reads the checksum file of this segment.
    Reading(usize),
    Decided(Decision),
    Cutting(Kept, Vec<FileName>),
    Syncing(Kept),
    CuttingReferences(Kept),
    SyncingReferences(Kept),
    Done(Kept),
    Finished,
}

/// A segment as found in the directory.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Found {
    base: Offset,
    /// Includes the hole at the end of the file that the image's reference lists stand for.
    log_bytes: Option<u64>,
    checksum_bytes: Option<u64>,
    reference_bytes: Option<u64>,
    crc_file: Salvaged,
}

impl Found {
    /// The files that exist.
    fn files(&self, group: GroupId) -> impl Iterator<Item = FileName> + use<> {
        let file = |kind| FileName::Segment { group, base: self.base, kind };
        let log = self.log_bytes.map(|_| file(SegmentFile::Log));
        let checksums = self.checksum_bytes.map(|_| file(SegmentFile::Checksums));
        let references = self.reference_bytes.map(|_| file(SegmentFile::References));
        [log, checksums, references].into_iter().flatten()
    }

    /// A segment whose files are all missing.
    fn nothing(base: Offset) -> Self {
        Self { base, log_bytes: None, checksum_bytes: None, reference_bytes: None, crc_file: Salvaged::default() }
    }
}

/// The segments that recovery keeps.
#[derive(Debug, Default)]
struct Kept {
    /// The segments that the checkpoint lists.
    restored: Vec<Segment>,
    /// The segments created after the checkpoint.
    proven: VecDeque<ProvenSegment>,
    /// Leftover files of trimmed segments.
    gone: Vec<FileName>,
    /// The number of the image's segments whose file is missing.
    missing: usize,
}

impl Kept {
    fn is_empty(&self) -> bool {
        self.restored.is_empty() && self.proven.is_empty()
    }
}

#[derive(Debug, Default)]
struct Decision {
    kept: Kept,
    truncate: Vec<(FileName, u64)>,
    remove: Vec<FileName>,
    /// Checksum files to sync before any new entry is written.
    sync: Vec<FileName>,
}

impl Decision {
    /// Truncates the file if it is longer than `proven`.
    fn cut(&mut self, file: FileName, found: Option<u64>, proven: u64) {
        if found.is_some_and(|bytes| bytes > proven) {
            self.truncate.push((file, proven));
        }
    }
}

impl LogRecovery {
    /// Recovers a log that is in no checkpoint. It starts empty, and WAL replay refills it.
    pub fn without_image(settings: LogSettings) -> Self {
        Self::new(settings, LogImage::empty(settings.start))
    }

    /// Restores a log from an image. The caller must ensure that no newer image is ever restored, because files are
    /// truncated to the bytes that this image and the checksum files cover.
    pub fn new(settings: LogSettings, image: LogImage) -> Self {
        let (found, compacted, operations) = Default::default();
        Self {
            settings,
            image,
            keeps_later_chunks: true,
            reference_cuts: Vec::new(),
            found,
            compacted,
            stage: Stage::Start,
            operations,
        }
    }

    /// Also truncates the checksummed chunks that follow the image, for a log that will continue with other batches
    /// than the ones that were written there. Call it before the first [`LogRecovery::poll`].
    pub fn discard_after_image(&mut self) {
        self.keeps_later_chunks = false;
    }

    /// Returns the log once, when recovery is done. Fails if the image and the checksum files contradict each other.
    pub fn finish(&mut self, at: Monotonic) -> Result<Option<PartitionLog>, Damage> {
        match std::mem::replace(&mut self.stage, Stage::Finished) {
            Stage::Done(Kept { restored, proven, gone, missing }) => {
                let mut log = PartitionLog::with_segments(self.settings, &self.image, restored, proven);
                log.adopt_files(std::mem::take(&mut self.compacted), gone, missing);
                if !self.reference_cuts.is_empty() {
                    log.set_has_cut_references();
                }
                log.append_tail(at, &self.image)?;
                Ok(Some(log))
            }
            other => {
                self.stage = other;
                Ok(None)
            }
        }
    }

    pub fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        while self.operations.is_empty() && !matches!(self.stage, Stage::Done(_) | Stage::Finished) {
            self.advance(effects, ids);
        }
    }

    /// Starts the next stage. No operation may be in flight.
    fn advance(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        let directory = Directory::Group(self.settings.group);
        self.stage = match std::mem::replace(&mut self.stage, Stage::Finished) {
            Stage::Start => {
                self.operations.start(Issuer::Recovery, DiskAction::List { directory }, effects, ids);
                Stage::Listing
            }
            Stage::Opening(opening) => {
                for action in opening.next_actions() {
                    self.operations.start(Issuer::Recovery, action, effects, ids);
                }
                Stage::Opening(opening)
            }
            Stage::Reading(number) => self.read(number, effects, ids),
            Stage::Decided(decision) => self.cut(decision, effects, ids),
            Stage::Cutting(kept, sync) => {
                for file in sync {
                    self.operations.start(Issuer::Recovery, DiskAction::Sync { file }, effects, ids);
                }
                if !self.reference_cuts.is_empty() {
                    self.operations.start(Issuer::Recovery, DiskAction::SyncDirectory { directory }, effects, ids);
                }
                Stage::Syncing(kept)
            }
            Stage::Syncing(kept) => {
                for action in &self.reference_cuts {
                    sometimes!(ReferencesCut);
                    self.operations.start(Issuer::Recovery, action.clone(), effects, ids);
                }
                Stage::CuttingReferences(kept)
            }
            Stage::CuttingReferences(kept) => {
                // Lists that come back would be harmless, but the driver keeps a changed file open until its sync.
                for action in &self.reference_cuts {
                    if let DiskAction::Truncate { file, .. } = *action {
                        self.operations.start(Issuer::Recovery, DiskAction::Sync { file }, effects, ids);
                    }
                }
                Stage::SyncingReferences(kept)
            }
            Stage::SyncingReferences(kept) => Stage::Done(kept),
            other @ (Stage::Listing | Stage::Done(_) | Stage::Finished) => other,
        };
    }

    fn read(&mut self, number: usize, effects: &mut Effects, ids: &mut OperationIds) -> Stage {
        let found = &self.found[number];
        let bytes = found.checksum_bytes.unwrap_or(0).min(checksums::FILE_BYTES_MAX);
        let length = usize::try_from(bytes).expect("a checksum file fits into memory");
        let file = self.file(found.base, SegmentFile::Checksums);
        self.operations.start(Issuer::Recovery, DiskAction::Read { file, offset: 0, length }, effects, ids);
        Stage::Reading(number)
    }

    fn cut(&mut self, decision: Decision, effects: &mut Effects, ids: &mut OperationIds) -> Stage {
        for (file, length) in decision.truncate {
            self.operations.start(Issuer::Recovery, DiskAction::Truncate { file, length }, effects, ids);
        }
        for file in decision.remove {
            self.operations.start(Issuer::Recovery, DiskAction::Remove { file }, effects, ids);
        }
        Stage::Cutting(decision.kept, decision.sync)
    }

    /// Completes an operation that [`LogRecovery::poll`] issued.
    pub fn handle(&mut self, id: OperationId, result: DiskResult) -> Result<(), RecoveryError> {
        let operation = self.operations.take(id);
        if let Stage::Opening(opening) = &mut self.stage {
            if opening.is_syncing() {
                operation.check(result).map_err(RecoveryError::Disk)?;
                if !self.operations.is_empty() {
                    return Ok(());
                }
                opening.synced();
            } else {
                opening.take(result);
            }
            self.find_compacted()?;
            return Ok(());
        }
        if let Stage::Reading(number) = self.stage {
            // An unreadable file counts as damaged.
            let bytes = result.map(read_bytes).unwrap_or_default();
            let base = self.found[number].base;
            let file = self.file(base, SegmentFile::Checksums);
            let mut crc_file =
                checksums::salvage(self.settings.group, base, &bytes).map_err(|kind| Damage::whole(file, kind))?;
            match self.image.segments.last() {
                _ if self.keeps_later_chunks => {}
                Some(last) if base < last.base => {}
                Some(last) if base == last.base => crc_file.entries.truncate(last.recorded_entries()),
                Some(_) | None => crc_file.entries.clear(),
            }
            self.found[number].crc_file = crc_file;
            self.next_read(number + 1)?;
            return Ok(());
        }
        match operation.check(result).map_err(RecoveryError::Disk)? {
            DiskOutput::Done => {}
            DiskOutput::List(files) => {
                self.stage = Stage::Opening(Box::new(Opening::new(self.settings.group, self.settings.replica, &files)));
                self.found = by_segment(files);
                self.compare_references();
                self.find_compacted()?;
            }
            DiskOutput::Read(_) => unreachable!("log recovery does not read in this stage"),
        }
        Ok(())
    }

    /// Compares the lengths of the reference files with the image.
    fn compare_references(&mut self) {
        for found in self.found.iter_mut().filter(|found| found.base >= self.image.begin.offset) {
            let Some(file_bytes) = found.reference_bytes else { continue };
            let file =
                FileName::Segment { group: self.settings.group, base: found.base, kind: SegmentFile::References };
            let Some(references) = self.image.references_of(found.base) else {
                self.reference_cuts.push(DiskAction::Remove { file });
                continue;
            };
            if file_bytes > references.file_bytes() {
                self.reference_cuts.push(DiskAction::Truncate { file, length: references.file_bytes() });
            }
            found.log_bytes = found.log_bytes.map(|bytes| bytes.max(references.listed_bytes()));
        }
        self.keeps_later_chunks &= self.reference_cuts.is_empty();
    }

    fn decide(&mut self) -> Result<Decision, Damage> {
        let last = self.image.segments().last();
        let with_checksums = self.found.iter().find(|found| Some(found.base) == last && found.checksum_bytes.is_some());
        let checksum_file = with_checksums.map(|found| self.file(found.base, SegmentFile::Checksums));
        let mut decision = decide(&self.settings, &self.image, std::mem::take(&mut self.found))?;
        if !self.reference_cuts.is_empty() {
            // A start that was killed may have cut this file without syncing it.
            decision.sync.extend(checksum_file.filter(|file| !decision.sync.contains(file)));
        }
        Ok(decision)
    }

    /// Continues with the checksum files once the compacted file is chosen.
    fn find_compacted(&mut self) -> Result<(), Damage> {
        match std::mem::replace(&mut self.stage, Stage::Finished) {
            Stage::Opening(opening) if opening.next_actions().is_empty() => {
                // A compacted file is needed only if the segments start after the log start offset.
                let begin = self.image.begin.offset;
                let needed = if begin > self.image.local_start { begin } else { Offset(0) };
                self.compacted = opening.finish(needed);
                self.next_read(0)
            }
            stage => {
                self.stage = stage;
                Ok(())
            }
        }
    }

    /// Selects the next checksum file to read. After the last one, calls [`decide`].
    fn next_read(&mut self, number: usize) -> Result<(), Damage> {
        let settled = &self.image.segments[..self.image.settled()];
        let next = self.found.iter().skip(number).position(|found| {
            let is_settled = settled.binary_search_by_key(&found.base, |segment| segment.base).is_ok();
            found.checksum_bytes.is_some_and(|bytes| bytes > 0) && !is_settled
        });
        self.stage = match next {
            Some(skipped) => Stage::Reading(number + skipped),
            None => Stage::Decided(self.decide()?),
        };
        Ok(())
    }

    fn file(&self, base: Offset, kind: SegmentFile) -> FileName {
        FileName::Segment { group: self.settings.group, base, kind }
    }
}

/// Joins the files of each segment, ordered by base offset.
fn by_segment(files: Vec<(FileName, u64)>) -> VecDeque<Found> {
    let mut segments = std::collections::BTreeMap::<Offset, Found>::new();
    for (file, bytes) in files {
        let FileName::Segment { base, kind, .. } = file else { continue };
        let found = segments.entry(base).or_insert_with(|| Found::nothing(base));
        match kind {
            SegmentFile::Log => found.log_bytes = Some(bytes),
            SegmentFile::Checksums => found.checksum_bytes = Some(bytes),
            SegmentFile::References => found.reference_bytes = Some(bytes),
        }
    }
    segments.into_values().collect()
}

/// Decides which bytes to keep. The kept segments form a prefix, and all but the last are closed.
fn decide(settings: &LogSettings, image: &LogImage, found: VecDeque<Found>) -> Result<Decision, Damage> {
    let mut decision = Decision::default();
    let mut known = image.segments.iter().peekable();
    let mut start = image.begin.position;
    let mut complete = true;
    let mut newest = None;
    for found in with_missing(image, found) {
        if found.base < image.begin.offset {
            decision.kept.gone.extend(found.files(settings.group));
            continue;
        }
        let Some(listed) = known.next_if(|segment| segment.base == found.base) else {
            if known.peek().is_some() && found.crc_file.entries.iter().any(Option::is_some) {
                let file = FileName::Segment { group: settings.group, base: found.base, kind: SegmentFile::Log };
                return Err(Damage::whole(file, DamageKind::SegmentUnknown));
            }
            let waits = known.peek().is_some();
            // The first segment must start where the image does.
            complete &= found.base == image.begin.offset || !decision.kept.is_empty() || waits;
            complete = decision.keep_unlisted(settings, found, complete, &mut newest) || waits && complete;
            continue;
        };
        let next_offset = known.peek().map_or(image.next_offset, |next| next.base);
        let mut segment = if decision.kept.restored.len() < image.settled() {
            decision.keep_settled(settings, listed, start, next_offset, &found)
        } else {
            let (segment, is_closed) =
                decision.keep_listed(settings, image, listed, (start, next_offset), &found, &mut newest)?;
            complete = is_closed;
            segment
        };
        decision.kept.missing += usize::from(found.log_bytes.is_none() && segment.disk_bytes > 0);
        // Missing bytes count as damage.
        let stored_chunks = chunks_in(found.log_bytes.unwrap_or(0));
        (stored_chunks..segment.disk_chunks()).filter(|_| found.log_bytes.unwrap_or(0) < segment.disk_bytes).for_each(
            |chunk| {
                segment.marks.damage(chunk);
            },
        );
        start = segment.end();
        decision.kept.restored.push(segment);
    }
    // A killed process may have left checksum entries or a truncation unsynced. Sync them before adding entries.
    decision.sync.extend(newest.filter(|newest| !decision.sync.contains(newest)));
    Ok(decision)
}

/// Adds placeholders for the image's segments that have no files.
fn with_missing(image: &LogImage, found: VecDeque<Found>) -> Vec<Found> {
    let mut all: Vec<Found> = found.into();
    for listed in &image.segments {
        if let Err(nth) = all.binary_search_by_key(&listed.base, |found| found.base) {
            all.insert(nth, Found::nothing(listed.base));
        }
    }
    all
}

impl Decision {
    /// Restores a closed, fully applied segment. Checks only file lengths; checksums are loaded on demand.
    fn keep_settled(
        &mut self,
        settings: &LogSettings,
        listed: &SegmentImage,
        start: Position,
        next_offset: Offset,
        found: &Found,
    ) -> Segment {
        let mut segment = Segment::settled(settings.group, listed, start, next_offset);
        if found.checksum_bytes.is_none_or(|bytes| bytes < segment.checksum_file_bytes()) {
            segment.marks.suspect();
        }
        self.cut(segment.log_file(), found.log_bytes, segment.bytes);
        self.cut(segment.checksum_file(), found.checksum_bytes, segment.checksum_file_bytes());
        segment
    }

    /// Restores a checkpointed segment that `keep_settled` does not handle. Also returns whether it is closed.
    fn keep_listed(
        &mut self,
        settings: &LogSettings,
        image: &LogImage,
        listed: &SegmentImage,
        (start, next_offset): (Position, Offset),
        found: &Found,
        newest: &mut Option<FileName>,
    ) -> Result<(Segment, bool), Damage> {
        let file = |kind| FileName::Segment { group: settings.group, base: listed.base, kind };
        let (log, checksums) = (file(SegmentFile::Log), file(SegmentFile::Checksums));
        let last = image.segments.last().is_some_and(|last| last.base == listed.base);
        let recorded = listed.recorded_entries();
        let rest = u32::try_from(u64::from(listed.bytes) % chunk_size()).expect("a chunk is below 4 GiB");
        let (mut proof, lost) = found.crc_file.fill(recorded, listed.closed.then_some(rest));
        if let Some(closing) =
            proof.closing.as_mut().filter(|_| listed.closed && last && lost.contains(&(recorded - 1)))
        {
            // Derive the lost CRC from the checkpoint now, because the log's running CRC needs it before repair can
            // run.
            closing.crc = image.rest_crc();
        }
        if proof.segment_bytes() > found.log_bytes.unwrap_or(0) {
            // Missing bytes beyond the image are rewritten by replay.
            let bytes = found.log_bytes.unwrap_or(0).max(u64::from(listed.bytes));
            proof.shorten(chunks_in(bytes), listed.closed);
        }
        check_image(listed, last, &proof, checksums)?;
        let proven = proof.segment_bytes().max(u64::from(listed.bytes));
        self.cut(log, found.log_bytes, proven);
        if found.checksum_bytes > Some(proof.file_bytes()) {
            self.truncate.push((checksums, proof.file_bytes()));
            self.sync.push(checksums);
        }
        if proof.entries() > recorded {
            *newest = Some(checksums);
        }
        let is_closed = proof.closing.is_some();
        let mut segment = Segment::restored(settings.group, listed, start, next_offset, proof);
        segment.mark_lost(&lost, found.crc_file.has_header);
        Ok((segment, is_closed))
    }

    /// Keeps the checksummed prefix of a segment that is not in the image, or removes it. Returns whether it is closed.
    fn keep_unlisted(
        &mut self,
        settings: &LogSettings,
        found: Found,
        complete: bool,
        newest: &mut Option<FileName>,
    ) -> bool {
        let file = |kind| FileName::Segment { group: settings.group, base: found.base, kind };
        let (log, checksums) = (file(SegmentFile::Log), file(SegmentFile::Checksums));
        let (mut proof, _) = found.crc_file.fill(0, None);
        if proof.segment_bytes() > found.log_bytes.unwrap_or(0) {
            proof.shorten(chunks_in(found.log_bytes.unwrap_or(0)), false);
        }
        if proof.entries() == 0 || !complete || !found.crc_file.has_header {
            self.remove.extend(found.log_bytes.map(|_| log));
            self.remove.extend(found.checksum_bytes.map(|_| checksums));
            return false;
        }
        self.cut(log, found.log_bytes, proof.segment_bytes());
        if found.checksum_bytes > Some(proof.file_bytes()) {
            self.truncate.push((checksums, proof.file_bytes()));
            self.sync.push(checksums);
        }
        *newest = Some(checksums);
        let is_closed = proof.closing.is_some();
        self.kept.proven.push_back(ProvenSegment { base: found.base, proof });
        is_closed
    }
}

/// Fails if the checksum file contradicts the image.
fn check_image(image: &SegmentImage, last: bool, proof: &ProvenChunks, file: FileName) -> Result<(), Damage> {
    let damage = |number, kind| Damage::entry(file, number, kind);
    let full = chunks_in(u64::from(image.bytes));
    let first = image.proven_chunks as usize;
    for (nth, entry) in image.entries.iter().enumerate().take(full - first) {
        if proof.chunks.get(first + nth).is_some_and(|chunk| chunk != entry) {
            return Err(damage(first + nth, DamageKind::ChecksumContradiction));
        }
    }
    let (ends, bytes) = (proof.segment_bytes(), u64::from(image.bytes));
    let fits = match proof.closing {
        Some(closing) => {
            // Only the image's last segment may have grown, and only if it was open.
            let exact = image.closed || !last;
            let same = image.rest().filter(|_| ends == bytes).is_none_or(|rest| rest.closing() == closing.closing());
            same && if exact { ends == bytes } else { ends >= bytes }
        }
        None => last || ends <= bytes,
    };
    if fits { Ok(()) } else { Err(damage(full, DamageKind::ChecksumContradiction)) }
}
