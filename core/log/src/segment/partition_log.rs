//! A partition's log: the owners of its state, and the order in which they act.
//!
//! Invariant: `log_start <= next_offset`, and every byte after the synced position is in the tail.

use std::{
    collections::VecDeque,
    ops::{
        ControlFlow::{Break, Continue},
        Range,
    },
};

use bytes::Bytes;
use kauri_base::{
    ids::{GroupId, LeaderEpoch, Offset, OperationId},
    io::{DiskError, DiskOutput, Effects, Exit, FileName, OperationIds, SegmentFile},
    limits::{SEGMENT_BYTES_MAX, SEGMENT_FLUSH_BYTES, SEGMENT_SMALL_BYTES, SEGMENTS_SMALL_OWN, SEGMENTS_UNSYNCED_OWN},
    time::Monotonic,
};

use super::{
    compacted::{
        Compacted, Compaction, Dirt, NotTheFile, Offer, PartPlan, PassResult, PassSettings, PassStep, PassWork,
    },
    flush_policy::Unwritten,
    format::{
        AppliedBatch, AppliedImage, Begin, Content, Damage, DamageKind, LogImage, Position, ProvenSegment, ReadError,
        applied_batch, check_header, last_block,
    },
    removal::Removal,
    repair::{
        Care, ChunkPlan, ChunkRead, Look, Mended, Mending, RepairPlanner, ScrubCursor, ScrubPlan, Scrubbed, ServePlan,
        Serving, Want, mark_unread, plan_rescue, read_rescued, rescue_batches, serve, still_damaged,
    },
    retention::Retention,
    store::{
        AheadError, Allowance, Arrival, Batches, Behind, Goal, LogSettings, Read, ReadPlan, ReadResult, Reader,
        Segment, Segments, Tail, Trimming, Writeback, check_ahead, pass_over,
    },
};

/// The applied batches of one partition. [`PartitionLog::poll`] must be called after each `handle` that returned true,
/// and whenever the caller wants bytes written.
#[derive(Debug)]
pub struct PartitionLog {
    settings: LogSettings,
    segments: Segments,
    /// What is left of what lay before them.
    compacted: Compacted,
    trimming: Trimming,
    /// Proven segments that the write-ahead log has not led to yet.
    proven: VecDeque<ProvenSegment>,
    tail: Tail,
    writeback: Writeback,
    mending: Mending,
    planner: RepairPlanner,
    log_start: Offset,
    /// The state machine, if it is behind the last batch.
    behind: Option<Behind>,
    /// Files that were gone when this process started, with bytes that had been written.
    missing_segments: usize,
    /// What stands in the last block of what was appended, as long as files go on behind it.
    replayed_edge: Bytes,
    /// While so many segments are not on disk, only its size ends a segment.
    unsynced_segments_max: usize,
    /// The same for [`PartitionLog::extra_small_segments`].
    small_segments_max: usize,
}

impl PartitionLog {
    /// A new partition, without files.
    pub fn new(settings: LogSettings) -> Self {
        Self::with_segments(settings, &LogImage::empty(settings.start), Vec::new(), VecDeque::new())
    }

    /// Takes over the other findings of recovery. The `gone` files wait for a new trim record: the old one may be unsynced.
    pub(super) fn adopt_files(&mut self, compacted: Compacted, gone: Vec<FileName>, missing: usize) {
        self.trimming.add(gone);
        (self.compacted, self.missing_segments) = (compacted, missing);
    }

    pub(super) fn with_segments(
        settings: LogSettings,
        image: &LogImage,
        segments: Vec<Segment>,
        proven: VecDeque<ProvenSegment>,
    ) -> Self {
        let synced = segments.last().map_or(image.begin.position, Segment::disk_end);
        let is_closed = segments.last().is_some_and(|last| last.proven_closing.is_some());
        let edge = Bytes::copy_from_slice(&image.edge);
        let (edge, replayed_edge) = if image.ends_at(synced) { (edge, Bytes::new()) } else { (Bytes::new(), edge) };
        // What is closed is durable to its last byte.
        let edge = if is_closed { Bytes::new() } else { edge };
        let has_files = !segments.is_empty() || !proven.is_empty();
        Self {
            settings: LogSettings { segment_bytes: settings.segment_bytes.min(SEGMENT_BYTES_MAX), ..settings },
            behind: image.applied.map(|applied| Behind::restored(applied, image.begin, &segments)),
            segments: Segments::new(image, segments),
            compacted: Compacted::default(),
            trimming: Trimming::default(),
            tail: Tail::default(),
            writeback: Writeback::new(&settings, synced, edge, has_files),
            proven,
            mending: Mending::default(),
            planner: RepairPlanner::default(),
            log_start: image.log_start,
            missing_segments: 0,
            replayed_edge,
            unsynced_segments_max: SEGMENTS_UNSYNCED_OWN,
            small_segments_max: usize::MAX,
        }
    }

    /// Appends the batches that an image carries.
    pub(super) fn append_tail(&mut self, at: Monotonic, image: &LogImage) -> Result<(), Damage> {
        let last = self.segments.last().map(Segment::checksum_file);
        let mut on_disk = image.overlap as usize;
        for (header, bytes) in image.tail_batches() {
            self.append_from(at, applied_batch(header, &bytes), std::mem::take(&mut on_disk))?;
            // Segments may begin elsewhere now, so only here it is known where the state machine is in them.
            if image.applied.is_some_and(|applied| applied.next_offset == self.next_offset()) {
                self.behind = Some(Behind::at_end(&self.segments, self.next_offset()));
            }
        }
        match last {
            // The one part of an image's content that was read from a side file is the end of a closed segment.
            Some(file) if self.segments.content() != image.content => {
                Err(Damage::whole(file, DamageKind::ChecksumContradiction))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// What a checkpoint keeps of this log. No I/O, no copy of a batch.
    pub fn image(&mut self) -> LogImage {
        self.let_go();
        let end = self.segments.end();
        let synced = self.writeback.synced().min(end);
        let (begin, next_offset) = if synced == end {
            (end, self.next_offset())
        } else {
            self.tail.batch_at(synced).expect("the tail has it")
        };
        let (segments, content_crc) = self.segments.image(synced);
        let edge = match segments.last() {
            Some(last) if last.closed => Bytes::new(),
            Some(_) if synced < self.writeback.synced() => self.replayed_edge.clone(),
            Some(_) => self.writeback.edge().clone(),
            None => Bytes::new(),
        };
        LogImage {
            log_start: self.log_start,
            begin: self.segments.begin(),
            next_offset,
            content_crc,
            content: self.segments.content(),
            segments,
            overlap: u32::try_from(synced - begin).expect("less than a batch"),
            applied: self.behind.map(|behind| behind.image(self.segments.begin(), &self.segments)),
            edge,
            tail: self.tail.slices(begin..end),
            only_trimmed: false,
        }
    }

    /// From now on segments end by these limits; see [`LogSettings`].
    pub fn limit_segments(&mut self, bytes: u64, milliseconds: i64) {
        self.settings.segment_bytes = bytes.min(SEGMENT_BYTES_MAX);
        self.settings.segment_ms = milliseconds;
    }

    /// Segments that are not on disk, beyond the [`SEGMENTS_UNSYNCED_OWN`] that every log may have.
    pub fn extra_unsynced_segments(&self) -> usize {
        self.unsynced_segments().saturating_sub(SEGMENTS_UNSYNCED_OWN)
    }

    /// From now on age ends a segment only while [`PartitionLog::extra_unsynced_segments`] stays within `count`; at first 0.
    pub fn allow_extra_unsynced_segments(&mut self, count: usize) {
        self.unsynced_segments_max = SEGMENTS_UNSYNCED_OWN + count;
    }

    /// Segments beyond the [`SEGMENTS_SMALL_OWN`] that every log may have, and one for each [`SEGMENT_SMALL_BYTES`].
    pub fn extra_small_segments(&self) -> usize {
        let paid = usize::try_from((self.bytes() - self.begins().1) / SEGMENT_SMALL_BYTES).unwrap_or(usize::MAX);
        self.segments.len().saturating_sub(SEGMENTS_SMALL_OWN).saturating_sub(paid)
    }

    /// From now on age ends a segment only while [`PartitionLog::extra_small_segments`] is below `count`; at first always.
    pub fn allow_extra_small_segments(&mut self, count: usize) {
        self.small_segments_max = count;
    }

    fn unsynced_segments(&self) -> usize {
        self.segments.len() - self.segments.partition_point(|segment| segment.end() <= self.writeback.synced())
    }

    pub fn group(&self) -> GroupId {
        self.settings.group
    }

    /// The first offset that may be read.
    pub fn log_start(&self) -> Offset {
        self.log_start
    }

    /// The offset of the next batch.
    pub fn next_offset(&self) -> Offset {
        self.segments.next_offset()
    }

    /// Bytes of all batches that there ever were.
    pub fn bytes(&self) -> u64 {
        self.segments.end().0
    }

    /// Bytes of the batches that are here, and of what compaction left.
    pub fn kept_bytes(&self) -> u64 {
        self.segments.end() - self.segments.begin().position + self.compacted.bytes()
    }

    /// Files that were gone when this process started, with bytes that had been written.
    pub fn missing_segments(&self) -> usize {
        self.missing_segments
    }

    /// Bytes of memory that batches keep alive here.
    pub fn memory_bytes(&self) -> usize {
        self.tail.bytes()
    }

    /// Bytes that are neither on disk nor on their way there.
    pub fn unwritten_bytes(&self) -> u64 {
        self.unsynced_bytes().saturating_sub(self.writeback.writing())
    }

    /// What waits to be written.
    pub fn unwritten(&self) -> Unwritten {
        let heals = self.writeback.rewrites(&self.segments).is_some_and(|number| {
            let segment = &self.segments[number];
            segment.sound_until(segment.disk_bytes - 1) != u64::MAX
        });
        Unwritten { group: self.group(), bytes: self.unwritten_bytes(), since: self.dirty_since(), heals }
    }

    /// Bytes that are not known to be on disk.
    pub fn unsynced_bytes(&self) -> u64 {
        self.segments.end().0.saturating_sub(self.writeback.synced().0)
    }

    /// When the oldest byte that is not on disk was appended (or an earlier one that was read or written with it).
    pub fn dirty_since(&self) -> Option<Monotonic> {
        if self.unsynced_bytes() == 0 { None } else { self.tail.since(self.writeback.synced()) }
    }

    /// Enough waits to be worth a sync of its own.
    pub fn wants_flush(&self) -> bool {
        self.unwritten_bytes() >= SEGMENT_FLUSH_BYTES as u64
    }

    /// The last write found no room. A budget tries again.
    pub fn disk_full(&self) -> bool {
        self.writeback.disk_full()
    }

    /// What replicas agree on at equal next offset.
    pub fn content(&self) -> Content {
        self.segments.content()
    }

    /// The segment files with the length that is proven for each: what no crash can take away.
    pub fn files(&self) -> impl Iterator<Item = (FileName, u64)> {
        self.segments.iter().map(|segment| (segment.log_file(), segment.proven_bytes()))
    }

    /// Adds the next batch that the state machine accepted, or compares it with what was appended ahead. Damage means
    /// that what is here differs from what the write-ahead log leads to; the log must not be used any more then.
    pub fn append(&mut self, at: Monotonic, batch: AppliedBatch) -> Result<(), Damage> {
        check_header(&batch);
        assert_eq!(batch.base_offset, self.applied_offset(), "offsets are dense");
        self.behind = match self.behind {
            Some(Behind::Before { position, .. }) => pass_over(&self.segments, &self.settings, position, &batch)?,
            Some(Behind::Within(mut within)) => {
                within.compare(&self.segments, &batch)?.then_some(Behind::Within(within))
            }
            None => return self.append_from(at, batch, 0),
        };
        Ok(())
    }

    /// Adds a batch behind the last one. Its first `present` bytes are in the last segment already.
    fn append_from(&mut self, at: Monotonic, batch: AppliedBatch, present: usize) -> Result<(), Damage> {
        assert_eq!(batch.base_offset, self.next_offset(), "offsets are dense");
        let bytes = batch.header.len() + batch.body.len();
        let last_offset = Offset(batch.base_offset.0 + i64::from(batch.records) - 1);
        // Producers choose timestamps. A file for each batch would take the syncs and inodes that all partitions need.
        let may_age = self.unsynced_segments() < self.unsynced_segments_max
            && self.extra_small_segments() < self.small_segments_max;
        let timestamp = may_age.then_some(batch.max_timestamp);
        let rolls = |last: &Segment| last.ends_before(bytes as u64, last_offset, timestamp, &self.settings);
        if present == 0 && self.segments.last().is_none_or(rolls) {
            self.roll();
        }
        let position = self.segments.end() - present as u64;
        let segment = self.segments.append(&batch, present)?;
        if segment.end() > self.writeback.synced() {
            self.replayed_edge = Bytes::new();
        } else {
            let in_header = present.min(batch.header.len());
            let (header, body) = (batch.header.slice(in_header..), batch.body.slice(present - in_header..));
            self.replayed_edge = last_block::edge(&[self.replayed_edge.clone(), header, body], segment.bytes);
        }
        // What is proven is read from disk if anybody wants it.
        if self.segments.end() > self.writeback.synced() || self.tail.first_offset().is_some() {
            let AppliedBatch { header, body, base_offset, allocation_bytes, .. } = batch;
            self.tail.append(Arrival { header, body, allocation_bytes, position, base_offset, at });
        }
        Ok(())
    }

    /// Begins the next segment: the one on disk if there is one, else a new one.
    fn roll(&mut self) {
        let start = self.segments.end();
        let (group, base) = (self.settings.group, self.next_offset());
        self.tail.begin_segment();
        let goes_on = self.proven.front().is_some_and(|proven| proven.base == base);
        let segment = match if goes_on { self.proven.pop_front() } else { None } {
            None => {
                // Files that do not go on here are what a crash left of removed ones: nothing names them.
                self.discard_proven();
                Segment::new(group, base, start)
            }
            Some(proven) => {
                let segment = Segment::proven(group, proven.base, start, proven.proof);
                self.writeback.adopt(segment.disk_end());
                segment
            }
        };
        self.segments.push(segment);
        self.replayed_edge = Bytes::new();
    }

    /// Moves the log start offset: nothing before it is read any more, and [`PartitionLog::trim`] may let segments go.
    pub fn advance_log_start(&mut self, offset: Offset) {
        assert!(offset <= self.applied_offset(), "the log starts at or before its end");
        self.log_start = self.log_start.max(offset);
    }

    /// Starts a write of about `budget` bytes unless one is under way, and whatever follows earlier writes (which
    /// needs no budget). Returns the bytes of the write.
    pub fn poll(&mut self, budget: usize, effects: &mut Effects, ids: &mut OperationIds) -> u64 {
        assert!(self.log_start <= self.next_offset(), "the log starts at or before its end");
        assert!(self.writeback.synced() >= self.segments.begin().position, "removed segments are not written");
        self.trimming.poll(effects, ids);
        self.compacted.poll(effects, ids);
        // A file with the name of a new one may still have to go.
        let budget = if self.trimming.holds_writes() { 0 } else { budget };
        let bytes = self.writeback.poll(&self.segments, &mut self.tail, budget, effects, ids);
        self.mending.poll(self.settings.group, &self.segments, effects, ids);
        bytes
    }

    /// Returns false if the operation is not this log's.
    pub fn handle(&mut self, id: OperationId, result: Result<DiskOutput, DiskError>) -> Result<bool, Exit> {
        if self.mending.owns(id) {
            self.mending.handle(&mut self.segments, id, result)?;
            return Ok(true);
        }
        if self.trimming.owns(id) {
            self.trimming.handle(id, result)?;
            return Ok(true);
        }
        if self.compacted.owns(id) {
            self.compacted.handle(id, result)?;
            return Ok(true);
        }
        self.writeback.handle(&mut self.segments, id, result)
    }

    /// Whether a write or sync is in flight.
    pub fn is_writing(&self) -> bool {
        self.writeback.in_flight()
    }

    /// Frees the oldest batches that are on disk until at most `keep` bytes of memory are held.
    pub fn release(&mut self, keep: usize) {
        self.tail.release(self.writeback.synced(), keep);
    }

    /// Batches from the one that holds `read.from` on, or from the next one if that is compacted away: from memory without
    /// copying, or by a plan.
    pub fn read(&mut self, read: Read) -> ReadResult {
        if read.from < self.log_start || read.from > self.next_offset() {
            return ReadResult::OutOfRange;
        }
        if let Some(batches) = read_rescued(&self.segments, &self.compacted, read) {
            return ReadResult::Ready(batches);
        }
        self.look_everywhere(read.from, self.goal(read))
    }

    /// As [`PartitionLog::read`], from [`PartitionLog::begins`] on and as they were written, whether readers may see them
    /// or not: for other replicas.
    pub fn read_kept(&mut self, read: Read) -> ReadResult {
        if read.from < self.segments.begin().offset || read.from > self.next_offset() {
            return ReadResult::OutOfRange;
        }
        let goal = self.goal(read);
        self.reader().look_for(read.from, goal)
    }

    fn goal(&self, read: Read) -> Goal {
        let Read { upper, max_bytes, at_least_one, .. } = read;
        Goal::Batches(Allowance { upper: upper.min(self.next_offset()), max_bytes, at_least_one })
    }

    fn reader(&mut self) -> Reader<'_> {
        Reader { segments: &mut self.segments, tail: &mut self.tail }
    }

    /// The first batch at or behind `from`, wholly below `upper`, whose header names a timestamp of at least
    /// `timestamp`: exactly that batch, or [`ReadResult::Empty`] if there is none. If, against its header, no record
    /// of it is that young, look again from the offset behind it.
    pub fn find_timestamp(&mut self, from: Offset, upper: Offset, timestamp: i64) -> ReadResult {
        self.look_everywhere(
            from.max(self.log_start),
            Goal::Timestamp { timestamp, upper: upper.min(self.next_offset()) },
        )
    }

    /// The largest timestamp, and the base offset of the first batch that has it. If the log starts within a segment,
    /// that record may be deleted: then it is only an upper bound.
    pub fn max_timestamp(&self) -> Option<(i64, Offset)> {
        let read_from = self.log_start.max(self.compacted.until());
        let kept = self.segments.iter().filter(|segment| segment.next_offset > read_from);
        let compacted = self.compacted.max_timestamp(self.log_start);
        compacted
            .into_iter()
            .chain(kept.filter_map(|segment| segment.max_timestamp))
            .reduce(|best, next| if next.0 > best.0 { next } else { best })
    }

    /// Makes batches of what a planned read returned. `NeedsDisk` if the batch that is looked for is larger than the
    /// read was.
    pub fn complete_read(
        &mut self,
        plan: ReadPlan,
        result: Result<DiskOutput, DiskError>,
    ) -> Result<ReadResult, ReadError> {
        if let FileName::Compacted { .. } = plan.file {
            return Ok(match self.compacted.complete_part_read(&plan, result)? {
                Break(found) => found,
                Continue(next) => self.look_everywhere(next, plan.goal),
            });
        }
        self.segments.given_back(plan.file);
        let scanned =
            plan.scan(result).inspect_err(|error| mark_unread(&mut self.segments, &self.mending, &plan, error))?;
        self.reader().resume(&plan, scanned)
    }

    /// Gives back a plan whose read was not carried out, or whose result nobody wants.
    pub fn cancel_read(&mut self, plan: ReadPlan) {
        match plan.file {
            FileName::Compacted { .. } => self.compacted.given_back(plan.file),
            file => self.segments.given_back(file),
        }
    }

    /// Plans that were not given back.
    fn reads(&self) -> usize {
        self.segments.iter().map(|segment| segment.reads).sum::<usize>() + self.compacted.reads()
    }

    /// Ends the partition: removes its files once everything that uses them is over.
    pub fn remove(self) -> Removal {
        let reads = self.reads();
        let Self { settings, writeback, mending, trimming, mut compacted, .. } = self;
        compacted.abandon();
        Removal::after(settings.group, writeback, mending, trimming, compacted, reads)
    }

    /// The offset of the next batch that the state machine leads to: [`PartitionLog::next_offset`] unless batches were
    /// appended ahead of it.
    pub fn applied_offset(&self) -> Offset {
        self.behind.map_or(self.next_offset(), |behind| behind.next_offset())
    }

    /// Where the batches end that the state machine applied, in the bytes of the partition.
    pub fn applied_bytes(&self) -> u64 {
        self.behind.map_or(self.bytes(), |behind| behind.image(self.segments.begin(), &self.segments).position)
    }

    /// The state machine was replaced by one that has applied the batches up to an offset, which end after so many bytes
    /// of the partition: only what is behind is compared. False, and nothing changed, if that is not known to be a
    /// place where this log can go on.
    #[must_use]
    pub fn applied_to(&mut self, next_offset: Offset, position: u64) -> bool {
        if next_offset == self.next_offset() {
            self.behind = None;
            return true;
        }
        let place = AppliedImage { next_offset, position, rest_crc: None };
        // Of a state before what is here nobody could tell what came next.
        let Behind::Within(within) = Behind::restored(place, self.segments.begin(), &self.segments) else {
            return false;
        };
        // What is known of settled segments is on disk only.
        let is_known = self.segments.get(within.segment..).is_some_and(|rest| rest.iter().all(|segment| segment.known));
        if next_offset > self.next_offset() || position >= self.bytes() || !is_known {
            return false;
        }
        self.behind = Some(Behind::Within(within));
        true
    }

    /// Appends whole batches, back to back, that a state transfer brought: the bytes that every replica has from
    /// [`PartitionLog::next_offset`] on. All of them, or none if any is not sound; the offset behind the last one.
    pub fn append_ahead(&mut self, at: Monotonic, bytes: &Bytes) -> Result<Offset, AheadError> {
        let batches = check_ahead(&self.segments, bytes)?;
        for (header, bytes) in batches {
            let behind = self.behind.unwrap_or_else(|| Behind::at_end(&self.segments, self.next_offset()));
            self.append_from(at, applied_batch(header, &bytes), 0)?;
            self.behind = Some(behind);
        }
        Ok(self.next_offset())
    }

    /// Offset of the first batch that is here, or of the next one if there is none, and the bytes of the partition
    /// before it.
    pub fn begins(&self) -> (Offset, u64) {
        (self.segments.begin().offset, self.segments.begin().position.0)
    }

    /// Lets go of the first segments if they lie before the log start offset and nothing refers to them. Returns where the
    /// log begins, as [`PartitionLog::begins`], if that has to be recorded before their files can go; whoever records it
    /// says so by [`PartitionLog::begin_recorded`].
    pub fn trim(&mut self) -> Option<(Offset, u64)> {
        self.let_go();
        self.trimming.wants_record().then(|| self.begins())
    }

    fn let_go(&mut self) {
        self.compacted.forget_before(self.log_start, self.segments.begin().offset);
        let count = (0..self.segments.len()).take_while(|number| self.may_go(*number)).count();
        if count == 0 {
            return;
        }
        sometimes!(SegmentsTrimmed);
        let gone = self.segments.remove_front(count);
        if self.writeback.synced() < self.segments.begin().position {
            self.writeback.adopt(self.segments.begin().position);
        }
        self.writeback.segments_gone(count);
        self.mending.segments_gone(count);
        self.planner.segments_gone(count);
        if let Some(Behind::Within(within)) = &mut self.behind {
            within.segments_gone(count);
        }
        self.trimming.add(gone.iter().flat_map(Segment::files));
    }

    fn may_go(&self, number: usize) -> bool {
        let segment = &self.segments[number];
        let is_free = segment.next_offset <= self.needed_from() && segment.reads == 0 && !self.mending.is_in(number);
        // What was not written yet never will be.
        let is_over = segment.proven_closing.is_some() || self.proven.is_empty() && self.writeback.is_idle();
        is_free && is_over && segment.bytes >= segment.disk_bytes
    }

    /// What lies before this offset is not read from segments any more.
    fn needed_from(&self) -> Offset {
        let compacted = if self.compacted.damaged_chunks() == 0 { self.compacted.until() } else { Offset(0) };
        // A state machine that is behind it has yet to lead there.
        if compacted <= self.applied_offset() { self.log_start.max(compacted) } else { self.log_start }
    }

    /// It is durable that this log begins at `begin` or behind it; [`PartitionLog::poll`] must follow.
    pub fn begin_recorded(&mut self, begin: Offset) {
        self.trimming.recorded(begin);
    }

    /// Whether something is old and stays until [`PartitionLog::trim`] is called again.
    pub fn holds_old_segments(&self) -> bool {
        self.trimming.waits_for_record()
            || self.segments.first().is_some_and(|first| first.next_offset <= self.needed_from())
    }

    /// Whether nothing is under way that refers to what is here.
    pub fn is_at_rest(&self) -> bool {
        self.reads() == 0 && self.mending.is_idle() && self.writeback.is_idle() && !self.trimming.holds_writes()
    }

    /// Lets go of everything, and begins behind it: at a batch with this offset and so many bytes before it. The state
    /// machine is where it was, and what it leads to is not kept until it comes there.
    pub fn begin_at(&mut self, offset: Offset, position: u64) {
        assert!(self.is_at_rest(), "the caller asked");
        assert!(offset > self.next_offset() && position > self.bytes(), "a log begins anew behind its end");
        self.compacted.abandon();
        let behind = Behind::Before { next_offset: self.applied_offset(), position: Position(self.applied_bytes()) };
        self.discard_proven();
        self.trimming.add(self.segments.iter().flat_map(Segment::files));
        let position = Position(position);
        self.segments.reset(Begin { offset, position, counted: position });
        self.tail = Tail::default();
        self.writeback = Writeback::new(&self.settings, position, Bytes::new(), true);
        self.planner = RepairPlanner::default();
        self.behind = Some(behind);
    }

    /// Has the files removed that are proven and were not come to. No checkpoint names them, and new ones may get their
    /// names.
    fn discard_proven(&mut self) {
        let group = self.settings.group;
        let unnamed = self.proven.drain(..).flat_map(|proven| {
            [SegmentFile::Log, SegmentFile::Checksums].map(|kind| FileName::Segment { group, base: proven.base, kind })
        });
        self.trimming.add_useless(unnamed);
    }

    /// Where the log may start if no more is kept than this: at a segment, or at its end, never before where it starts now.
    /// Segments without any timestamp are too old below `untimed_until`. Age never rolls them, so the log may start within one.
    pub fn start_to_keep(&self, retention: Retention, untimed_until: Offset) -> Offset {
        retention.start_to_keep(&self.segments, &self.compacted, self.log_start, untimed_until)
    }

    /// Memory that the indexes and checksums of its segments take.
    pub fn index_bytes(&self) -> usize {
        self.segments.iter().map(Segment::index_bytes).sum()
    }

    fn evictable(&mut self) -> impl Iterator<Item = &mut Segment> {
        let is_idle = self.mending.is_idle() && self.planner.is_idle();
        self.segments.evictable(self.applied_offset()).filter(move |_| is_idle)
    }

    /// As [`PartitionLog::begins`], but after any discarded bytes: the first batch that another replica can get.
    pub fn served_from(&self) -> (Offset, u64) {
        let needed_from = self.needed_from();
        let old = self.segments.iter().take_while(|segment| segment.first_offset() <= needed_from);
        old.filter(|segment| segment.discarded.place > 0).last().map_or(self.begins(), |segment| {
            (segment.first_offset(), segment.start.0 + u64::from(segment.discarded.place))
        })
    }

    /// Reduces `want` to the bytes after the deleted records at its start. Returns false if no batch boundary is known
    /// that has only deleted records before it. `peer_begin` is [`PartitionLog::served_from`] of another replica.
    pub fn skip_deleted(&self, want: &mut Want, peer_begin: Option<(Offset, u64)>) -> bool {
        want.skip_deleted(&self.segments, self.needed_from(), peer_begin)
    }

    /// Whatever can be read here of what is wanted; `None` if that has changed meanwhile.
    pub fn plan_salvage(&mut self, want: &Want) -> Option<ChunkPlan> {
        want.plan_salvage(&mut self.segments)
    }

    /// Verifies what was read, and marks what is damaged.
    pub fn complete_chunks(&mut self, plan: ChunkPlan, result: Result<DiskOutput, DiskError>) -> ChunkRead {
        plan.complete(&mut self.segments, &self.mending, result)
    }

    /// As [`PartitionLog::complete_chunks`], also for reads piece by piece: they go on as long as a plan comes back.
    #[expect(clippy::result_large_err, reason = "the plan moves once for each read of the disk")]
    pub fn complete_piece(
        &mut self,
        plan: ChunkPlan,
        result: Result<DiskOutput, DiskError>,
    ) -> Result<ChunkRead, ChunkPlan> {
        plan.complete_piece(&mut self.segments, &self.mending, result)
    }

    /// Bytes of the partition from a position on for another replica.
    pub fn serve(&mut self, position: u64, length: usize, care: Care) -> Serving {
        serve(&mut self.segments, &mut self.tail, position, length, care)
    }

    /// Goes on with a read for another replica.
    pub fn complete_serve(&mut self, plan: ServePlan, result: Result<DiskOutput, DiskError>) -> Serving {
        match plan {
            ServePlan::Learn { plan, position, length, care } => match self.complete_read(plan, result) {
                Ok(ReadResult::Empty) => self.serve(position, length, care),
                Ok(ReadResult::Ready(_) | ReadResult::NeedsDisk(_) | ReadResult::OutOfRange | ReadResult::Damaged) => {
                    unreachable!("nothing was looked for")
                }
                Err(_) => Serving::Unavailable,
            },
            ServePlan::Chunks { plan, position, length, care } => match self.complete_piece(plan, result) {
                Ok(read) => read.served(&self.segments, &mut self.tail, position, length, care),
                Err(plan) => Serving::NeedsDisk(ServePlan::Chunks { plan, position, length, care }),
            },
        }
    }

    /// Gives back a plan whose read was not carried out.
    pub fn cancel_serve(&mut self, plan: ServePlan) {
        self.segments.given_back(plan.file());
    }

    /// Whether anything is known to be damaged.
    pub fn is_damaged(&self) -> bool {
        self.segments.iter().any(|segment| !segment.marks.is_empty())
    }

    /// Chunks that readers do not get.
    pub fn damaged_chunks(&self) -> usize {
        self.segments.iter().map(|segment| segment.marks.chunks()).sum::<usize>() + self.compacted.damaged_chunks()
    }

    /// Whether something repaired is on its way to the disk.
    pub fn is_mending(&self) -> bool {
        !self.mending.is_idle()
    }

    /// Whether the last repair found the disk full. Nothing was repaired then.
    pub fn is_mending_without_room(&self) -> bool {
        self.mending.disk_full()
    }

    /// What to do about the first damage at or behind a position of the partition, from the start again behind the last
    /// one. What is known is repaired before what has to be found out, and that before what nobody here knows.
    pub fn look_again(&mut self, from: u64) -> Look {
        self.planner.look_again(&mut self.segments, &mut self.mending, from)
    }

    /// Goes on with finding out what a side file said; the number of entries that were found out, if it is over.
    pub fn complete_rebuild(&mut self, plan: ChunkPlan, result: Result<DiskOutput, DiskError>) -> Option<usize> {
        self.planner.complete_rebuild(&mut self.segments, &self.mending, plan, result)
    }

    /// What of a second look is still damaged: the first such bytes.
    pub fn want(&self, read: &ChunkRead) -> Option<Want> {
        still_damaged(&self.segments, read)
    }

    /// Takes what another replica sent for what was wanted. Of bytes whose checksum is lost here, too, it takes those
    /// that two copies agree on, or if `only` says that there is no third copy, those of the only other replica, which
    /// verified them.
    pub fn mend(&mut self, want: &Want, bytes: &Bytes, only: bool) -> Mended {
        want.mend(&mut self.segments, &mut self.mending, bytes, only)
    }

    /// The offsets that may be unreadable until `want` is repaired.
    pub fn offsets_of(&self, want: &Want) -> Option<Range<Offset>> {
        let segment = &self.segments[self.segments.segment_at(want.position)?];
        let (first, end) = segment.span(&want.chunks);
        Some(first.offset..end.offset)
    }

    /// What was wanted, put together of the copies that there are: each is damaged, but perhaps each elsewhere. `None` if
    /// they do not lead to the checksums that are recorded here.
    pub fn merge(&self, want: &Want) -> Option<Bytes> {
        want.merge(&self.segments)
    }

    /// The read for [`PartitionLog::rescue`]. `None` if a rescue is impossible or would find nothing new.
    pub fn plan_rescue(&mut self, want: &Want) -> Option<ChunkPlan> {
        plan_rescue(&mut self.segments, want)
    }

    /// Keeps the batches that are intact in some copy, and takes their bytes from `budget`. Returns the offsets that remain
    /// unreadable, or `None` if the segment changed during the read.
    pub fn rescue(
        &mut self,
        want: &Want,
        read: &ChunkRead,
        epoch_at: impl Fn(Offset) -> Option<LeaderEpoch>,
        budget: &mut usize,
    ) -> Option<Vec<Range<Offset>>> {
        rescue_batches(&mut self.segments, &mut self.tail, self.log_start, want, read, epoch_at, budget)
    }

    /// The next read of a walk; `None` when everything was walked over.
    pub fn scrub(&mut self, cursor: &mut ScrubCursor) -> Option<ScrubPlan> {
        cursor.next_read(&mut self.segments, &mut self.compacted)
    }

    /// Goes on with a walk.
    pub fn complete_scrub(
        &mut self,
        cursor: &mut ScrubCursor,
        plan: ScrubPlan,
        result: Result<DiskOutput, DiskError>,
    ) -> Scrubbed {
        cursor.complete(&mut self.segments, &self.mending, &mut self.compacted, plan, result)
    }

    /// The checksum of the segment that begins at a position and has so many bytes, if the last walk found it whole.
    pub fn digest(&self, position: u64, bytes: u64) -> Option<u32> {
        self.segments.digest(position, bytes)
    }

    /// Everything before this offset is compacted here.
    pub fn compacted_until(&self) -> Offset {
        self.compacted.until()
    }

    /// Whether it is an operation of a compacted file.
    pub fn compacts(&self, operation: OperationId) -> bool {
        self.compacted.owns(operation)
    }

    /// Whether a compacted file is being made.
    pub fn is_compacting(&self) -> bool {
        self.compacted.is_compacting()
    }

    /// Gives up what is being made.
    pub fn abandon_compaction(&mut self) {
        self.compacted.abandon();
    }

    /// Gives up a pass because it came to something damaged. Others may have let go of what would repair that, because they
    /// have compacted it: then this log can do with what they have, too.
    pub fn abandon_damaged_pass(&mut self, target: Compaction) {
        self.compacted.abandon_damaged_pass(target);
    }

    /// The offset before which something is missing here that others may have compacted: it is to be copied from one of
    /// them.
    pub fn lacks_before(&self) -> Option<Offset> {
        self.compacted.lacks_before(&self.segments, self.log_start)
    }

    /// Whether everything from an offset on is here.
    pub fn reaches_back_to(&self, log_start: Offset) -> bool {
        self.segments.begin().offset <= log_start.max(self.compacted.until()) || planted!(CompactedNotCopied)
    }

    /// Another replica, which lacks nothing, has nothing before this offset.
    pub fn known_gone_before(&mut self, offset: Offset) {
        self.compacted.known_gone_before(offset);
    }

    /// Nobody has another copy: whoever reads it next finds out whether it is still damaged.
    pub fn forget_compacted_damage(&mut self) {
        self.compacted.forget_damage();
    }

    /// The compacted file that is here, for another replica that lacks what lies before an offset.
    pub fn offer(&self, before: Offset) -> Option<Offer> {
        self.compacted.offer(before)
    }

    /// Forgets the copies that others began and did not go on with; whether files can go.
    pub fn forget_offers(&mut self, now: Monotonic) -> bool {
        self.compacted.forget_offers(now)
    }

    /// Begins to copy what another replica has. Nothing else is being made.
    pub fn begin_copy(&mut self, offer: Offer) {
        self.compacted.begin_copy(&self.settings, offer);
    }

    /// Where a copy goes on; `None` if there is none, or if it waits for the disk.
    pub fn copied(&self) -> Option<u64> {
        self.compacted.copied()
    }

    /// The next bytes of a copy.
    pub fn copy(&mut self, bytes: Bytes) -> Result<(), NotTheFile> {
        self.compacted.copy(bytes)
    }

    /// Bytes of the segments before `until` that are not compacted here.
    pub fn uncompacted_bytes(&self, until: Offset) -> u64 {
        let done = self.compacted.until().max(self.log_start);
        let before = self.segments.iter().take_while(|segment| segment.base.max(done) < until);
        before.filter(|segment| segment.next_offset > done).map(|segment| segment.bytes).sum()
    }

    /// How far the log should be compacted now; nothing if that is not worth while.
    pub fn compaction_due(&self, dirt: Dirt) -> Option<Offset> {
        self.compacted.compaction_due(&self.segments, self.log_start, dirt)
    }

    /// Begins to compact. The state machine has passed `target.until`, and nothing is lacking.
    pub fn begin_pass(&mut self, target: Compaction, settings: PassSettings) {
        self.compacted.begin_pass(&self.settings, self.log_start, target, settings);
    }

    /// The next step. To be called after each step, and after each operation while the pass waits.
    pub fn advance_pass(&mut self) -> PassStep {
        match self.compacted.next_step(self.log_start) {
            Break(step) => step,
            Continue(read) => PassStep::Read(self.read(read)),
        }
    }

    /// Gives a pass what was read for it. `None` if it was abandoned.
    pub fn feed_pass(&mut self, batches: Batches) -> Option<PassWork> {
        self.compacted.pass_work(self.log_start, batches.slices)
    }

    /// Takes the result of [`PassWork::run`]; [`PartitionLog::poll`] must follow.
    pub fn complete_step(&mut self, result: PassResult) {
        self.compacted.complete_step(&self.settings, result);
    }

    /// Looks where readers may look: in what is compacted, then in segments.
    fn look_everywhere(&mut self, from: Offset, goal: Goal) -> ReadResult {
        let until = self.compacted.until();
        if from < until
            && let Some(result) = self.compacted.look_in_part(from, 0, goal)
        {
            // Segments are no substitute for a damaged file: they hold aborted batches, and readers expect none here.
            return result;
        }
        let from = from.max(until);
        if from < self.segments.begin().offset { ReadResult::Damaged } else { self.reader().look_for(from, goal) }
    }

    /// Bytes of the compacted file with this number for another replica, from a place on; `None` if it is gone.
    pub fn plan_offered(&mut self, now: Monotonic, number: u64, offset: u64, bytes_max: usize) -> Option<PartPlan> {
        self.compacted.plan_offered(now, number, offset, bytes_max)
    }

    /// What was read for another replica; `None` if it is damaged.
    pub fn complete_offered(&mut self, plan: PartPlan, result: Result<DiskOutput, DiskError>) -> Option<Bytes> {
        self.compacted.complete_offered(plan, result)
    }
}

/// Evicts the least recently read indexes of these logs, until the evictable ones take at most `budget_bytes`.
pub fn evict_indexes<'a>(logs: impl Iterator<Item = &'a mut PartitionLog>, budget_bytes: usize) {
    let mut segments: Vec<&mut Segment> = logs.flat_map(PartitionLog::evictable).collect();
    segments.sort_by_key(|segment| segment.idle_sweeps);
    let mut bytes = 0;
    for segment in segments {
        bytes += segment.index_bytes();
        segment.idle_sweeps = segment.idle_sweeps.saturating_add(1);
        if bytes > budget_bytes {
            sometimes!(IndexEvicted);
            segment.evict();
        }
    }
}

#[cfg(test)]
impl PartitionLog {
    pub(super) fn segments(&self) -> &Segments {
        &self.segments
    }

    pub(super) fn compacted(&self) -> &Compacted {
        &self.compacted
    }

    pub(super) fn plan_chunks(&mut self, segment: usize, chunks: Range<usize>) -> ChunkPlan {
        ChunkPlan::new(&mut self.segments, segment, chunks)
    }

    pub(super) fn prove_chunks(&mut self, chunks: usize) {
        (self.settings.prove_chunks, self.writeback.prove_chunks) = (chunks, chunks);
    }
}
