//! The replicated state of a partition, and what its commands do.

mod tier_replay;

use std::{convert::Infallible, ops::Range, time::Duration};

use bytes::Bytes;
use kauri_base::{
    codec::{Codec, CodecError, Decoder, Tagged},
    ids::{FeatureLevel, ImageVersion, LeaderEpoch, Offset, ProducerId},
    time::Wall,
};
use kauri_log::segment::{AppliedBatch, Compaction, Row};
use kauri_protocol::{
    error::ErrorCode,
    records::{BatchHeader, BatchView, Batches, HEADER_BYTES, TimestampType},
};
use kauri_replication::command::{ApplyOutput, CommandHeader, Entry, StateMachine};

pub use self::tier_replay::{ReplayStop, TierReplay};
use super::{
    Aborted, AbortedIndex, Compactions, CutId, Gaps, Hold, Holds, Imported, LeaderEpochs, Loss, Losses, Manifest,
    Producers, SequenceCheck, WriteTimes,
    aborted::marker_batch,
    conditions::{ConditionalRecord, KeyWindow, Unmet},
    share::{ShareCommand, ShareRanges, ShareStates, Span},
};
use crate::{
    coordinator::group::names::GroupName,
    metadata::{Topic, topic::MirrorState},
    participant::{Marker, OpenTransaction, ProducerIdentity, Transactions},
};

/// A transaction marker is remembered at least this long, regardless of `producer.id.expiration.ms`.
const MARKER_MEMORY: Duration = Duration::from_secs(900);

record! {
    /// The commands of a partition. Their tags and encodings are part of the on-disk format.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum PartitionCommand {
        /// One record batch, as the producer sent it. If the maximum timestamp in the batch header is wrong, the Raft
        /// entry also carries the correct one.
        Append(Bytes) = APPEND,
        /// Sets the topic settings that affect apply.
        Configure { version: ImageVersion, config: ApplyConfig } = 2,
        /// Expires producers whose last batch is older than `before`.
        ExpireProducers { before: Wall } = 3,
        /// Advances the log start offset. Refused if `to` is past the log end offset.
        AdvanceLogStart { to: Offset } = 4,
        /// Advances the compaction point.
        Compact(Compaction) = 5,
        /// Writes a marker if the transaction is open here. `page_rows` is the page size of the [`AbortedIndex`].
        EndTransaction { marker: Marker, page_rows: u16 } = 6,
        /// Changes the delivery states of share groups. It takes no offset.
        Share(Vec<ShareCommand>) = 7,
        /// Any number of batches of another log. The entry's header has the other fields of the import.
        Import(Bytes) = IMPORT,
        /// Keeps the present records readable for a backup.
        Hold(CutId) = 9,
        Release(CutId) = 10,
        /// Restores delivery states. `seen` is metadata that has the configurations of their groups.
        ImportShares { groups: Vec<(GroupName, ShareRanges)>, seen: ImageVersion } = 11,
        /// Adds an object that is in the store to the manifest, or puts it in place of one that is still local.
        AddObject(Row) = 12,
        /// Puts a page that is in the store in place of the objects that it lists.
        AddPage(Row) = 13,
        /// Lets the replicas drop their records before the end of an object.
        AdvanceLocalStart { to: Offset } = 14,
        /// Records that a part of an object is missing or damaged. From feature level 2.
        AddLoss(Loss) = 15,
        /// Records that such a part was read again. From feature level 2.
        RemoveLoss(Row) = 16,
        /// Turns a recorded loss into a gap. `aborted` replaces the pages of aborted transactions in it. From level 2.
        GiveUp { row: Row, aborted: Vec<Aborted> } = 17,
        /// As `Append`, if the conditions hold. `records` has an element for each record of the batch. From level 2.
        AppendIf { batch: Bytes, records: Vec<ConditionalRecord> } = APPEND_IF,
    }

    /// The topic settings that affect apply. They are replicated as a command, so all replicas agree on them.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct ApplyConfig {
        pub message_bytes_max: u32,
        pub log_append_time: bool,
        /// `None` if the topic never was a mirror.
        pub mirror: Option<MirrorState>,
    }
}

/// The result of a command: the offset of its batch, or the new log start offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendOutcome {
    pub base_offset: Offset,
    /// Set if the topic uses `LogAppendTime`.
    pub log_append_time: Option<Wall>,
    pub log_start_offset: Offset,
    pub imported: Imported,
}

/// Why a command had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendError {
    Refused(ErrorCode),
    Unmet(Unmet),
}

impl AppendError {
    pub fn code(self) -> ErrorCode {
        match self {
            Self::Refused(code) => code,
            Self::Unmet(unmet) => unmet.code(),
        }
    }
}

impl From<ErrorCode> for AppendError {
    fn from(code: ErrorCode) -> Self {
        Self::Refused(code)
    }
}

/// The replicated state of one partition, without its records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionState {
    level: FeatureLevel,
    configured: Option<(ImageVersion, ApplyConfig)>,
    log_start: Offset,
    next_offset: Offset,
    epochs: LeaderEpochs,
    producers: Producers,
    compactions: Compactions,
    /// Stores the first offset of each open transaction.
    transactions: Transactions<Offset>,
    /// The first offset of the oldest open transaction.
    first_unstable: Option<Offset>,
    aborted: AbortedIndex,
    write_times: WriteTimes,
    shares: ShareStates,
    holds: Holds,
    imported: Imported,
    manifest: Manifest,
    /// These three are empty below feature level 2.
    losses: Losses,
    gaps: Gaps,
    window: KeyWindow,
}

/// The payload of these commands is the batches themselves, without a length before them.
const APPEND: u8 = 1;
const IMPORT: u8 = 8;
/// This payload also begins with its batch, and the list of its records follows.
const APPEND_IF: u8 = 18;

impl PartitionCommand {
    /// The command kind for the entry header.
    pub fn kind(&self) -> u8 {
        self.tag()
    }

    /// The payload of the entry. A batch without conditions is not copied.
    pub fn into_data(self) -> Bytes {
        if let Self::Append(batch) | Self::Import(batch) = self {
            return batch;
        }
        if let Self::AppendIf { batch, records } = self {
            return [&batch[..], &records.to_bytes()].concat().into();
        }
        let mut out = Vec::new();
        self.encode_fields(&mut out);
        Bytes::from(out)
    }

    /// Whether commands of this kind carry record batches. A node with a full disk refuses those batches.
    pub fn is_batch(kind: u8) -> bool {
        matches!(kind, APPEND | IMPORT | APPEND_IF)
    }

    /// How many records a command adds if it is accepted, by its kind and payload.
    pub fn record_count(kind: u8, data: &Bytes) -> u32 {
        Self::batches(kind, data).map(|batch| batch.header().record_count.unsigned_abs()).fold(0, u32::saturating_add)
    }

    /// The batches in the payload of a command.
    pub fn batches(kind: u8, data: &Bytes) -> impl Iterator<Item = BatchView> + use<> {
        let count_max = if kind == APPEND_IF { 1 } else { usize::MAX };
        Batches::new(if Self::is_batch(kind) { data.clone() } else { Bytes::new() })
            .take(count_max)
            .map_while(Result::ok)
    }

    pub fn decode(kind: u8, data: &Bytes) -> Result<Self, CodecError> {
        match kind {
            APPEND => return Ok(Self::Append(data.clone())),
            IMPORT => return Ok(Self::Import(data.clone())),
            APPEND_IF => return Self::decode_append_if(data),
            _ => {}
        }
        let mut from = Decoder::new(data);
        let command = Self::decode_fields(kind, &mut from)?;
        from.finish()?;
        Ok(command)
    }

    fn decode_append_if(data: &Bytes) -> Result<Self, CodecError> {
        let batch = Self::batches(APPEND_IF, data).next().ok_or(CodecError::Value("a conditional batch"))?;
        let mut from = Decoder::new(&data[batch.bytes().len()..]);
        let records: Vec<ConditionalRecord> = from.read()?;
        from.finish()?;
        if usize::try_from(batch.header().record_count) != Ok(records.len()) {
            return Err(CodecError::Value("the records of a conditional batch"));
        }
        Ok(Self::AppendIf { batch: batch.bytes().clone(), records })
    }
}

impl ApplyConfig {
    pub fn of(topic: &Topic) -> Self {
        Self {
            message_bytes_max: topic.configs.max_message_bytes(),
            log_append_time: topic.configs.timestamp_type() == TimestampType::LogAppendTime,
            mirror: topic.mirror_state(),
        }
    }
}

impl PartitionState {
    /// An empty partition, before its first Configure.
    pub fn new() -> Self {
        Self::default()
    }

    pub fn log_start(&self) -> Offset {
        self.log_start
    }

    /// Where the stored records begin. It is below the log start while a hold keeps deleted records.
    pub fn kept_start(&self) -> Offset {
        self.holds.iter().map(|hold| hold.start).fold(self.log_start, Offset::min)
    }

    /// Where the replicas' logs begin. The records from the kept start to here are only in the tier.
    pub fn local_start(&self) -> Offset {
        self.manifest.local_start().max(self.kept_start())
    }

    /// Whether only the tier holds this offset.
    pub fn is_remote(&self, offset: Offset) -> bool {
        offset < self.manifest.local_start() && offset >= self.kept_start()
    }

    /// The first offset that is kept and not in the tier.
    pub fn uploaded_end(&self) -> Offset {
        self.manifest.end().max(self.kept_start())
    }

    pub fn losses(&self) -> &Losses {
        &self.losses
    }

    pub fn gaps(&self) -> &Gaps {
        &self.gaps
    }

    /// Whether readers may ask for a record of this part of the tier.
    pub fn needs(&self, part: &Row) -> bool {
        !self.gaps.covers(part.start.max(self.kept_start())..part.end)
    }

    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Replicas compact at different times, so they could not agree on an object of such records.
    pub fn has_compacted_records(&self) -> bool {
        self.compactions.newest().until > self.kept_start() || self.holds.defers_compaction()
    }

    /// Whether [`PartitionCommand::AddObject`] would change the manifest.
    pub fn accepts_object(&self, object: &Row) -> bool {
        object.end <= self.next_offset
            && !self.has_compacted_records()
            && self.manifest.accepts(object, self.kept_start())
    }

    pub fn holds(&self) -> &Holds {
        &self.holds
    }

    /// A backup whose cut is now may find the tombstones before this offset removed, also by a deferred compaction.
    pub fn tombstone_horizon(&self) -> Offset {
        let newest = self.compactions.newest();
        self.holds.deferred().map_or(newest.tombstones, |next| next.tombstones.clamp(newest.tombstones, newest.until))
    }

    /// Whether releasing the holds would free disk space.
    pub fn holds_back_space(&self) -> bool {
        self.local_start() < self.log_start || self.holds.defers_compaction()
    }

    /// The offset after the last applied record, which is the high watermark on the leader.
    pub fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// Every transaction with records before this offset has ended. It is never below the log start.
    pub fn last_stable_offset(&self) -> Offset {
        self.first_unstable.map_or(self.next_offset, |first| first.max(self.log_start))
    }

    /// Compaction must not pass a record whose transaction may still abort.
    pub fn compactable_end(&self) -> Offset {
        self.last_stable_offset()
    }

    /// The open transactions with their first offsets, and the last markers.
    pub fn transactions(&self) -> &Transactions<Offset> {
        &self.transactions
    }

    pub fn aborted(&self) -> &AbortedIndex {
        &self.aborted
    }

    /// The aborted transactions in memory that overlap the batches at `offsets`, and the offsets of the pages that may
    /// list more. `None` if the batches were deleted or given up since they were read.
    pub fn aborted_in(&self, offsets: &Range<Offset>) -> Option<(Vec<Aborted>, Vec<Offset>)> {
        let (mut rows, mut pages) = self.aborted.find(offsets).filter(|_| !self.gaps.contains(offsets.start))?;
        pages.retain(|page| !self.gaps.contains(*page));
        rows.extend(self.gaps.aborted().iter().filter(|row| row.overlaps(offsets)));
        Some((rows, pages))
    }

    pub fn shares(&self) -> &ShareStates {
        &self.shares
    }

    pub fn imported(&self) -> Imported {
        self.imported
    }

    /// The state of the mirror that the next batch will meet: that of `topic`, unless a newer one is applied.
    pub fn mirror_state(&self, topic: &Topic) -> Option<MirrorState> {
        let applied = self.configured.filter(|(version, _)| *version > topic.configs_version);
        applied.map_or(topic.mirror_state(), |(_, config)| config.mirror)
    }

    pub fn write_times(&self) -> &WriteTimes {
        &self.write_times
    }

    /// Whether [`PartitionCommand::ExpireProducers`] would forget anything if it were stamped `now`.
    pub fn has_idle_producers(&self, before: Wall, now: Wall) -> bool {
        self.producers.iter().any(|producer| producer.last < before && !is_pinned(&self.transactions, producer.id))
            || self.transactions.has_markers_before(markers_before(before, now))
    }

    pub fn epochs(&self) -> &LeaderEpochs {
        &self.epochs
    }

    pub fn producers(&self) -> &Producers {
        &self.producers
    }

    pub fn compactions(&self) -> &Compactions {
        &self.compactions
    }

    /// The image version of the applied configuration.
    pub fn configured_version(&self) -> Option<ImageVersion> {
        self.configured.map(|(version, _)| version)
    }

    /// The command that sets the topic's configuration; `None` if its version or a newer one is already applied.
    pub fn configure(&self, topic: &Topic) -> Option<PartitionCommand> {
        let version = topic.configs_version;
        let outdated = self.configured_version().is_none_or(|known| known < version);
        outdated.then(|| PartitionCommand::Configure { version, config: ApplyConfig::of(topic) })
    }

    /// The result of the stored batch that `retry` repeats. A transactional one must be in the open transaction.
    pub fn original_of(&self, retry: &BatchHeader) -> Option<AppendOutcome> {
        let (base_offset, log_append_time) = self.producers.find(retry.producer, retry.last_sequence())?;
        let is_open = self.transactions.get(ProducerId(retry.producer.id)).is_some_and(|it| it.written <= base_offset);
        (is_open == retry.attributes.is_transactional()).then(|| self.outcome(base_offset, log_append_time))
    }

    fn outcome(&self, base_offset: Offset, log_append_time: Option<Wall>) -> AppendOutcome {
        AppendOutcome { base_offset, log_append_time, log_start_offset: self.log_start, imported: self.imported }
    }

    /// Whether the conditions of a batch would hold if it were applied now.
    pub fn check_conditions(&self, records: &[ConditionalRecord]) -> Result<(), Unmet> {
        self.window.check(self.next_offset, records)
    }

    fn append(
        &mut self,
        entry: &Entry,
        batch: Bytes,
        conditional: Option<&[ConditionalRecord]>,
        batches: &mut Vec<AppliedBatch>,
    ) -> Result<AppendOutcome, AppendError> {
        let (_, config) = self.configured.expect("a leader puts a Configure ahead of its first batch");
        if let Some(error) = config.mirror.and_then(MirrorState::produce_error) {
            return Err(error.into());
        }
        // A follower's copy includes the entry's header, and the batch's own header is copied once more below.
        let allocation_bytes = entry.data.len() + CommandHeader::BYTES_MAX + HEADER_BYTES;
        let view = BatchView::new(batch).expect("a leader proposes only batches that it has checked");
        let header = *view.header();
        if header.batch_bytes > config.message_bytes_max as usize {
            return self.original_of(&header).ok_or(ErrorCode::MessageTooLarge.into());
        }
        let log_append_time = config.log_append_time.then_some(entry.header.stamp);
        let idempotent = header.producer.id >= 0;
        if idempotent {
            match self.check_batch(&header, entry) {
                SequenceCheck::Accept => {}
                SequenceCheck::Duplicate { base_offset, log_append_time } => {
                    return Ok(self.outcome(base_offset, log_append_time));
                }
                SequenceCheck::Reject(error) => return Err(error.into()),
            }
        }
        // After the check for a duplicate, so that a retry does not conflict with its own first copy.
        if let Some(records) = conditional {
            self.check_conditions(records).map_err(AppendError::Unmet)?;
            self.window.extend(self.next_offset, records.iter().map(|record| record.key));
        } else {
            // Nobody has read the keys of this batch, so it counts as a write to every key.
            self.window = KeyWindow::default();
        }
        let base_offset = self.next_offset;
        let leader_epoch = LeaderEpoch::from_term(entry.term);
        let records = i64::from(header.record_count);
        let (patched, max_timestamp) = match (log_append_time, entry.header.correction) {
            (None, Some(right)) => (view.correct_header(base_offset.0, leader_epoch.0, right), right),
            (time, _) => {
                let time = time.map(|time| time.0);
                (view.patch_header(base_offset.0, leader_epoch.0, time), time.unwrap_or(header.max_timestamp))
            }
        };
        self.epochs.wrote(leader_epoch, base_offset);
        if idempotent {
            let last = header.last_sequence();
            self.producers.wrote(
                header.producer,
                last,
                base_offset,
                entry.header.stamp,
                log_append_time,
                self.epochs.last_start(),
            );
            if let Some(tag) = entry.header.transaction {
                let producer = ProducerIdentity::new(header.producer.id, header.producer.epoch);
                let open = OpenTransaction { producer, tag, since: entry.header.stamp, written: base_offset };
                let first = *self.transactions.write(open);
                if self.first_unstable.is_none() {
                    self.first_unstable = Some(first);
                }
            }
            self.producers.evict_excess(|producer| self.transactions.get(producer).is_some());
        }
        self.next_offset = base_offset.plus(records);
        if max_timestamp < 0 {
            self.write_times.mark(self.next_offset, entry.header.stamp);
        }
        batches.push(AppliedBatch {
            header: Bytes::copy_from_slice(&patched),
            body: view.body(),
            base_offset,
            records,
            max_timestamp,
            leader_epoch,
            allocation_bytes,
            is_detached: true,
        });
        Ok(self.outcome(base_offset, log_append_time))
    }

    /// Takes an import only if it begins at the log's end, so that retries and racing mirrors store nothing twice.
    fn import(
        &mut self,
        entry: &Entry,
        records: Bytes,
        batches: &mut Vec<AppliedBatch>,
    ) -> Result<AppendOutcome, ErrorCode> {
        let (_, config) = self.configured.expect("a leader puts a Configure ahead of its first import");
        if config.mirror.is_none_or(|state| state == MirrorState::Promoted) {
            return Err(ErrorCode::PolicyViolation);
        }
        let tag = entry.header.import.expect("a leader proposes an import with its tag");
        if tag.from == self.next_offset {
            let imported = self.imported.extend(tag, records, &mut self.epochs);
            self.next_offset = self.imported.until;
            if imported.iter().any(|batch| batch.max_timestamp < 0) {
                self.write_times.mark(self.next_offset, entry.header.stamp);
            }
            batches.extend(imported);
            self.advance_log_start(tag.log_start);
        }
        Ok(self.outcome(tag.from, None))
    }

    fn advance_log_start(&mut self, to: Offset) {
        self.log_start = self.log_start.max(to);
        self.epochs.forget_before(self.log_start);
        self.follow_kept_start();
        self.write_times.forget_before(self.log_start);
        self.shares.follow_log_start(self.log_start);
        if self.log_start >= self.imported.until {
            self.imported.last_epoch = LeaderEpoch::UNKNOWN;
        }
    }

    fn follow_kept_start(&mut self) {
        self.aborted.forget_before(self.kept_start());
        self.manifest.forget_before(self.kept_start());
        self.losses.forget_before(self.kept_start());
        self.gaps.forget_before(self.kept_start());
    }

    fn give_up(&mut self, row: &Row, aborted: Vec<Aborted>) -> Result<AppendOutcome, ErrorCode> {
        if !self.losses.contains(row) || row.end > self.local_start() {
            return Err(ErrorCode::OffsetOutOfRange);
        }
        if !self.gaps.has_room_for(&aborted) {
            return Err(ErrorCode::PolicyViolation);
        }
        self.gaps.insert(row.offsets(), aborted);
        self.losses.forget_within(&self.gaps);
        Ok(self.outcome(row.end, None))
    }

    fn compact(&mut self, next: Compaction, now: Wall) {
        self.compactions.decide(next, now);
        // Record the write time for retention: compaction may leave a batch with only records that have no timestamp.
        self.write_times.mark(self.next_offset, now);
        // Do not trim up to `until`: each replica needs those aborted transactions to compact its own log.
        self.aborted.forget_before(self.compactions.newest().tombstones);
    }

    /// Checks a batch with a producer id: its epoch, whether it is a duplicate, its transaction, its sequence.
    fn check_batch(&mut self, header: &BatchHeader, entry: &Entry) -> SequenceCheck {
        let producer = ProducerIdentity::new(header.producer.id, header.producer.epoch);
        if self.transactions.is_fenced(producer) {
            return SequenceCheck::Reject(ErrorCode::InvalidProducerEpoch);
        }
        let open = self.transactions.get(producer.id);
        let verdict =
            self.producers.check_batch(header.producer, header.last_sequence(), entry.header.stamp, entry.term);
        let Some(tag) = entry.header.transaction else {
            let interrupts = open.is_some() && verdict == SequenceCheck::Accept;
            return if interrupts { SequenceCheck::Reject(ErrorCode::InvalidTxnState) } else { verdict };
        };
        // Compare transaction numbers: after a restore, a stale open transaction may have the same epoch and sequences.
        let first = open.filter(|open| open.tag.number == tag.number).map(|open| open.written);
        match verdict {
            SequenceCheck::Reject(ErrorCode::InvalidProducerEpoch) => verdict,
            // The match is from an earlier, possibly aborted transaction. Kafka would acknowledge and lose the new
            // batch.
            SequenceCheck::Duplicate { base_offset, .. }
                if !self.transactions.has_ended(producer.id, tag.number)
                    && first.is_none_or(|first| base_offset < first) =>
            {
                SequenceCheck::Reject(ErrorCode::OutOfOrderSequenceNumber)
            }
            SequenceCheck::Duplicate { .. } => verdict,
            SequenceCheck::Accept | SequenceCheck::Reject(_) => {
                match self.transactions.admit(producer.id, tag.number) {
                    Err(error) => SequenceCheck::Reject(error),
                    Ok(()) if first.is_some() || verdict != SequenceCheck::Accept => verdict,
                    Ok(()) if self.aborted.is_full() => SequenceCheck::Reject(ErrorCode::PolicyViolation),
                    // Each transaction of version 2 has its own epoch, so its first batch has sequence 0 (KIP-890).
                    Ok(())
                        if tag.version >= 2 && header.producer.base_sequence != 0 && !self.has_producer(producer) =>
                    {
                        SequenceCheck::Reject(ErrorCode::OutOfOrderSequenceNumber)
                    }
                    Ok(()) => verdict,
                }
            }
        }
    }

    /// Whether a batch of this producer and epoch is remembered.
    pub fn has_producer(&self, producer: ProducerIdentity) -> bool {
        self.producers.epoch_of(producer.id) == Some(producer.epoch)
    }

    fn end_transaction(&mut self, entry: &Entry, marker: Marker, page_rows: u16) -> Option<AppliedBatch> {
        let first = self.transactions.end(marker, entry.header.stamp)?;
        if self.first_unstable == Some(first) {
            self.find_first_unstable();
        }
        let (base_offset, leader_epoch) = (self.next_offset, LeaderEpoch::from_term(entry.term));
        let aborted = Aborted { producer: marker.producer.id, first, marker: base_offset };
        let page = if marker.is_commit { Vec::new() } else { self.aborted.insert(aborted, page_rows) };
        let batch = marker_batch(marker, entry.header.stamp, &page);
        self.epochs.wrote(leader_epoch, base_offset);
        self.window.add_marker(base_offset);
        self.next_offset = base_offset.plus(1);
        Some(applied_at(&batch, base_offset, leader_epoch))
    }

    fn find_first_unstable(&mut self) {
        self.first_unstable = self.transactions.iter().map(|open| open.written).min();
    }

    fn expire_producers(&mut self, before: Wall, now: Wall) {
        self.producers.expire(before, |producer| is_pinned(&self.transactions, producer));
        self.transactions.forget_markers(markers_before(before, now));
    }
}

/// A batch whose timestamps are final, as the log stores it.
fn applied_at(batch: &BatchView, base_offset: Offset, leader_epoch: LeaderEpoch) -> AppliedBatch {
    AppliedBatch {
        header: Bytes::copy_from_slice(&batch.patch_header(base_offset.0, leader_epoch.0, None)),
        body: batch.body(),
        base_offset,
        records: batch.header().record_count.into(),
        max_timestamp: batch.header().max_timestamp,
        leader_epoch,
        allocation_bytes: batch.bytes().len(),
        is_detached: false,
    }
}

/// A producer does not expire while its transaction is open.
fn is_pinned(transactions: &Transactions<Offset>, producer: ProducerId) -> bool {
    transactions.get(producer).is_some()
}

/// The expiry cutoff for markers: that of idle producers, but old enough that no earlier batch is still in flight.
fn markers_before(idle_before: Wall, now: Wall) -> Wall {
    idle_before.min(Wall(now.0.saturating_sub(MARKER_MEMORY.as_millis() as i64)))
}

impl StateMachine for PartitionState {
    type Response = Result<AppendOutcome, AppendError>;
    type Intent = Infallible;

    fn on_leader(&self) -> Vec<Infallible> {
        Vec::new()
    }

    fn apply(&mut self, entry: &Entry, out: &mut ApplyOutput<Self::Response>) {
        self.level = self.level.max(entry.header.level);
        let command = PartitionCommand::decode(entry.header.kind, &entry.data)
            .expect("a committed command decodes at this replica's feature level");
        match command {
            PartitionCommand::Append(batch) => {
                let outcome = self.append(entry, batch, None, &mut out.batches);
                out.respond(entry, outcome);
            }
            PartitionCommand::AppendIf { batch, records } => {
                let outcome = self.append(entry, batch, Some(&records), &mut out.batches);
                out.respond(entry, outcome);
            }
            PartitionCommand::Import(records) => {
                let outcome = self.import(entry, records, &mut out.batches).map_err(AppendError::from);
                out.respond(entry, outcome);
            }
            PartitionCommand::Configure { version, config } => {
                if self.configured_version().is_none_or(|known| known < version) {
                    self.configured = Some((version, config));
                }
            }
            PartitionCommand::ExpireProducers { before } => self.expire_producers(before, entry.header.stamp),
            PartitionCommand::AdvanceLogStart { to } => {
                if to > self.next_offset {
                    out.respond(entry, Err(ErrorCode::OffsetOutOfRange.into()));
                    return;
                }
                self.advance_log_start(to);
                out.respond(entry, Ok(self.outcome(self.log_start, None)));
            }
            PartitionCommand::Compact(next) => {
                if next.until <= self.compactable_end() && self.manifest.rows().is_empty() {
                    self.holds.admit(next).into_iter().for_each(|next| self.compact(next, entry.header.stamp));
                }
            }
            PartitionCommand::AddObject(object) => {
                if self.accepts_object(&object) {
                    self.manifest.add_object(object);
                }
            }
            PartitionCommand::AddPage(page) => self.manifest.add_page(page),
            PartitionCommand::AdvanceLocalStart { to } => self.manifest.advance_local_start(to),
            PartitionCommand::AddLoss(loss) => {
                if self.level >= FeatureLevel::SECOND && self.needs(&loss.row) {
                    self.losses.insert(loss);
                }
            }
            PartitionCommand::RemoveLoss(row) => self.losses.remove(&row),
            PartitionCommand::GiveUp { row, aborted } => {
                let outcome = self.give_up(&row, aborted).map_err(AppendError::from);
                out.respond(entry, outcome);
            }
            PartitionCommand::Hold(cut) => {
                self.holds.insert(Hold { cut, start: self.log_start, end: self.next_offset, defers: false });
                self.follow_kept_start();
                out.respond(entry, Ok(self.outcome(self.next_offset, None)));
            }
            PartitionCommand::Release(cut) => {
                self.holds.release(cut).into_iter().for_each(|next| self.compact(next, entry.header.stamp));
                self.follow_kept_start();
            }
            PartitionCommand::ImportShares { groups, seen } => {
                let log = Span::new(self.log_start, self.next_offset);
                let result = groups.iter().try_for_each(|group| self.shares.import(group, seen, log));
                out.respond(entry, result.map(|()| self.outcome(log.end, None)).map_err(AppendError::from));
            }
            PartitionCommand::Share(commands) => {
                let log = Span::new(self.log_start, self.next_offset);
                commands.into_iter().for_each(|command| self.shares.apply(command, log));
                out.respond(entry, Ok(self.outcome(log.end, None)));
            }
            PartitionCommand::EndTransaction { marker, page_rows } => {
                let base_offset = self.next_offset;
                out.batches.extend(self.end_transaction(entry, marker, page_rows));
                out.respond(entry, Ok(self.outcome(base_offset, None)));
            }
        }
    }

    fn level(&self) -> FeatureLevel {
        self.level
    }

    fn encode(&self, out: &mut Vec<u8>) {
        self.configured.encode(out);
        self.log_start.encode(out);
        self.next_offset.encode(out);
        self.epochs.encode(out);
        self.producers.encode(out);
        self.compactions.encode(out);
        self.transactions.encode(out);
        self.aborted.encode(out);
        self.write_times.encode(out);
        self.shares.encode(out);
        self.imported.encode(out);
        self.holds.encode(out);
        self.manifest.encode(out);
        if self.level >= FeatureLevel::SECOND {
            self.losses.encode(out);
            self.gaps.encode(out);
            self.window.encode(out);
        }
    }

    fn decode(from: &mut Decoder<'_>, level: FeatureLevel) -> Result<Self, CodecError> {
        let mut state = Self {
            level,
            configured: from.read()?,
            log_start: from.read()?,
            next_offset: from.read()?,
            epochs: from.read()?,
            producers: Producers::decode(from)?,
            compactions: from.read()?,
            transactions: from.read()?,
            first_unstable: None,
            aborted: from.read()?,
            write_times: from.read()?,
            shares: from.read()?,
            imported: from.read()?,
            holds: from.read()?,
            manifest: from.read()?,
            losses: if level >= FeatureLevel::SECOND { from.read()? } else { Losses::default() },
            gaps: if level >= FeatureLevel::SECOND { from.read()? } else { Gaps::default() },
            window: if level >= FeatureLevel::SECOND { from.read()? } else { KeyWindow::default() },
        };
        state.find_first_unstable();
        let ends = [
            state.log_start,
            state.compactions.newest().until,
            state.last_stable_offset(),
            state.imported.until,
            state.manifest.end(),
        ];
        if state.kept_start() < Offset(0) || ends.iter().any(|end| *end > state.next_offset) {
            return Err(CodecError::Value("the offsets of a partition"));
        }
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use kauri_base::ids::{LogIndex, ReplicaId, Term};
    use kauri_protocol::records::{BatchBuilder, Compression, HEADER_BYTES, Producer};
    use kauri_replication::command::{CommandHeader, WaiterToken};
    use proptest::prelude::*;

    use super::*;

    fn batch(producer: Producer, records: usize) -> Bytes {
        let mut builder = BatchBuilder::new(Compression::None);
        for record in 0..records {
            let value = Bytes::from(format!("value {record}"));
            builder.append(1000 + record as i64, None, Some(&value), &[]).unwrap();
        }
        builder.build(producer).unwrap()
    }

    fn entry(index: u64, term: u64, stamp: i64, command: PartitionCommand) -> Entry {
        let header = CommandHeader {
            kind: command.kind(),
            origin: ReplicaId(1),
            token: WaiterToken(index),
            stamp: Wall(stamp),
            ..CommandHeader::default()
        };
        Entry { index: LogIndex(index), term: Term(term), header, data: command.into_data() }
    }

    fn configure(version: u64, message_bytes_max: u32, log_append_time: bool) -> PartitionCommand {
        let config = ApplyConfig { message_bytes_max, log_append_time, mirror: None };
        PartitionCommand::Configure { version: ImageVersion(version), config }
    }

    fn apply(
        state: &mut PartitionState,
        entry: &Entry,
    ) -> (Option<Result<AppendOutcome, ErrorCode>>, Vec<AppliedBatch>) {
        let mut out = ApplyOutput::default();
        state.apply(entry, &mut out);
        (out.responses.pop().map(|response| response.response.map_err(AppendError::code)), out.batches)
    }

    fn idempotent(epoch: i16, base_sequence: i32) -> Producer {
        Producer { id: 5, epoch, base_sequence }
    }

    #[test]
    fn offsets_are_dense_and_a_retried_batch_gets_its_original_offset() {
        let mut state = PartitionState::new();
        apply(&mut state, &entry(2, 1, 0, configure(1, 1 << 20, false)));
        let first = entry(3, 1, 0, PartitionCommand::Append(batch(idempotent(0, 0), 3)));
        let (outcome, batches) = apply(&mut state, &first);
        assert_eq!(outcome.unwrap().unwrap().base_offset, Offset(0));
        assert_eq!(batches[0].records, 3);
        let (outcome, batches) =
            apply(&mut state, &entry(4, 2, 0, PartitionCommand::Append(batch(idempotent(0, 3), 2))));
        assert_eq!(outcome.unwrap().unwrap().base_offset, Offset(3));
        assert_eq!(batches[0].leader_epoch, LeaderEpoch(2));
        let (outcome, batches) = apply(&mut state, &entry(5, 2, 0, retry_of_first()));
        assert_eq!(outcome.unwrap().unwrap().base_offset, Offset(0));
        assert!(batches.is_empty(), "a duplicate is not appended");
        assert_eq!(state.next_offset(), Offset(5));
        assert_eq!(state.epochs().epoch_at(Offset(2)), Some(LeaderEpoch(1)));
        assert_eq!(state.epochs().epoch_at(Offset(3)), Some(LeaderEpoch(2)));

        fn retry_of_first() -> PartitionCommand {
            PartitionCommand::Append(batch(idempotent(0, 0), 3))
        }
    }

    #[test]
    fn the_log_holds_offset_epoch_and_append_time_in_a_batch_whose_checksum_is_valid() {
        let mut state = PartitionState::new();
        apply(&mut state, &entry(2, 1, 0, configure(1, 1 << 20, true)));
        apply(&mut state, &entry(3, 1, 0, PartitionCommand::Append(batch(Producer::default(), 4))));
        let append = entry(4, 9, 77_000, PartitionCommand::Append(batch(Producer::default(), 2)));
        let (outcome, batches) = apply(&mut state, &append);
        assert_eq!(outcome.unwrap().unwrap().log_append_time, Some(Wall(77_000)));
        let bytes = Bytes::from([&batches[0].header[..], &batches[0].body[..]].concat());
        let view = BatchView::new(bytes).unwrap();
        view.validate_crc().unwrap();
        assert_eq!(view.header().base_offset, 4);
        assert_eq!(view.header().partition_leader_epoch, 9);
        assert_eq!(view.header().max_timestamp, 77_000);
    }

    #[test]
    fn the_log_holds_the_largest_timestamp_that_the_leader_found() {
        let mut state = PartitionState::new();
        apply(&mut state, &entry(2, 1, 0, configure(1, 1 << 20, false)));
        let sent = batch(Producer::default(), 2);
        let mut append = entry(3, 1, 77_000, PartitionCommand::Append(sent.clone()));
        append.header.correction = Some(5_000);
        let stored = |batch: &AppliedBatch| BatchView::new([&batch.header[..], &batch.body].concat().into()).unwrap();
        let (_, batches) = apply(&mut state, &append);
        let view = stored(&batches[0]);
        view.validate_crc().unwrap();
        assert_eq!((view.header().max_timestamp, batches[0].max_timestamp), (5_000, 5_000));
        assert_eq!(batches[0].body.as_ptr(), sent[HEADER_BYTES..].as_ptr(), "the records are not copied");
        // With `LogAppendTime` the records' own timestamps are ignored.
        apply(&mut state, &entry(4, 1, 0, configure(2, 1 << 20, true)));
        append.index = LogIndex(5);
        let (_, batches) = apply(&mut state, &append);
        let view = stored(&batches[0]);
        view.validate_crc().unwrap();
        assert_eq!((view.header().max_timestamp, batches[0].max_timestamp), (77_000, 77_000));
    }

    #[test]
    fn overlapping_holds_defer_only_the_compactions_that_follow_them() {
        use PartitionCommand::{Compact, Hold, Release};
        let mut state = PartitionState { next_offset: Offset(100), ..PartitionState::new() };
        let compact = |until, tombstones| Compact(Compaction { until: Offset(until), tombstones: Offset(tombstones) });
        // After each command: the compaction point, and the horizon that a cut would report.
        let steps = [
            (compact(10, 0), 10, 0),
            (Hold(CutId(1)), 10, 0),
            (compact(15, 0), 10, 0),
            (compact(20, 10), 10, 10),
            (Hold(CutId(2)), 10, 10),
            (compact(30, 10), 10, 10),
            (Release(CutId(1)), 20, 10),
            (compact(40, 20), 20, 20),
            (Hold(CutId(3)), 20, 20),
            (Release(CutId(3)), 20, 20),
            (Release(CutId(2)), 40, 20),
        ];
        for ((command, until, horizon), index) in steps.into_iter().zip(1..) {
            apply(&mut state, &entry(index, 1, 0, command));
            assert_eq!(
                (state.compactions().newest().until.0, state.tombstone_horizon().0),
                (until, horizon),
                "{index}"
            );
        }
    }

    #[test]
    fn an_older_configuration_is_ignored_and_a_large_batch_refused() {
        let mut state = PartitionState::new();
        apply(&mut state, &entry(2, 1, 0, configure(5, 100, false)));
        apply(&mut state, &entry(3, 1, 0, configure(4, 1 << 20, false)));
        let (outcome, _) = apply(&mut state, &entry(4, 1, 0, PartitionCommand::Append(batch(Producer::default(), 9))));
        assert_eq!(outcome, Some(Err(ErrorCode::MessageTooLarge)));
        assert_eq!(state.next_offset(), Offset(0));
    }

    proptest! {
        #[test]
        fn replicas_and_images_agree_whatever_is_applied(
            steps in proptest::collection::vec((0..4i64, 0..2i16, 0..6i32, 1..4usize, 0..50i64, 0..5u8), 0..40),
        ) {
            let mut a = PartitionState::new();
            let mut b = PartitionState::new();
            let start = entry(2, 1, 0, configure(1, 1 << 20, false));
            apply(&mut a, &start);
            apply(&mut b, &start);
            for ((id, epoch, base_sequence, records, stamp, other), index) in steps.into_iter().zip(3..) {
                let command = if other == 0 {
                    PartitionCommand::ExpireProducers { before: Wall(stamp) }
                } else if other == 1 {
                    PartitionCommand::AdvanceLogStart { to: Offset(stamp) }
                } else {
                    let producer = Producer { id: id - 1, epoch: if id == 0 { -1 } else { epoch }, base_sequence: if id == 0 { -1 } else { base_sequence } };
                    PartitionCommand::Append(batch(producer, records))
                };
                let entry = entry(index, 1 + index / 10, stamp, command);
                let (before, log_start) = (a.next_offset(), a.log_start());
                let (outcome, batches) = apply(&mut a, &entry);
                prop_assert_eq!(apply(&mut b, &entry).0, outcome);
                if let [batch] = &batches[..] {
                    prop_assert_eq!(batch.base_offset, before);
                    prop_assert_eq!(a.next_offset(), before.plus(batch.records));
                } else {
                    prop_assert_eq!(a.next_offset(), before);
                }
                prop_assert!(log_start <= a.log_start() && a.log_start() <= a.next_offset());
                let mut image = Vec::new();
                b.encode_image(&mut image);
                b = PartitionState::restore_image(&image).unwrap();
                prop_assert_eq!(&a, &b);
                prop_assert_eq!(a.state_hash(), b.state_hash());
            }
        }
    }
}
