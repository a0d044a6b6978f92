//! What simulations add to the core: coverage points, rare branches, small limits and round trips of stored structures.
//! Compiled only with the feature `simulation`.
//!
//! `sometimes!` declares a state that some run must reach, or that state is untested. `rare!` is occasionally true in
//! runs that enable it, and selects a legal but unusual branch. `limit!` is far below its constant in runs that enable
//! it. Invariant: none affects correctness. All are thread-local, and a thread executes one run at a time.

use std::{cell::Cell, fmt};

macro_rules! sites {
    ($(#[$about:meta])* $set:ident of $site:ident {
        $($(#[doc = $description:literal])+ $name:ident = $text:literal,)*
    }) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $site {
            $($(#[doc = $description])+ $name,)*
        }

        impl $site {
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                }
            }

            pub fn parse(text: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|site| site.name() == text)
            }

            /// A description in one sentence.
            pub fn description(self) -> &'static str {
                match self {
                    $(Self::$name => concat!($($description),+).trim_ascii(),)*
                }
            }
        }

        /// A set of sites.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct $set([u64; $site::ALL.len().div_ceil(64)]);

        impl $set {
            const EMPTY: Self = Self([0; $site::ALL.len().div_ceil(64)]);

            #[must_use]
            pub fn with(mut self, site: $site) -> Self {
                self.0[site as usize / 64] |= 1 << (site as usize % 64);
                self
            }

            pub fn contains(self, site: $site) -> bool {
                self.0[site as usize / 64] & 1 << (site as usize % 64) != 0
            }

            pub fn is_empty(self) -> bool {
                self == Self::EMPTY
            }

            pub fn iter(self) -> impl Iterator<Item = $site> {
                $site::ALL.iter().copied().filter(move |site| self.contains(*site))
            }
        }

        impl FromIterator<$site> for $set {
            fn from_iter<I: IntoIterator<Item = $site>>(sites: I) -> Self {
                sites.into_iter().fold(Self::EMPTY, Self::with)
            }
        }

        impl fmt::Display for $set {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let names: Vec<&str> = self.iter().map(<$site>::name).collect();
                f.write_str(&names.join(","))
            }
        }
    };
}

sites! {
    /// A state that some run must reach.
    CoveragePoints of CoveragePoint {
        /// A file of the write-ahead log is used again.
        WalFileReused = "wal-file-reused",
        /// Recovery rewrites a WAL write that may not have been synced.
        WriteCarriedForward = "write-carried-forward",
        /// Recovery skips an incomplete checkpoint.
        CheckpointPassedOver = "checkpoint-passed-over",
        /// The disk is full.
        DiskFull = "disk-full",
        /// A follower drops an append for lack of space.
        AppendDropped = "append-dropped",
        /// A damaged entry is repaired from another replica.
        EntryRepaired = "entry-repaired",
        /// A replica installs a snapshot.
        StateTransferred = "state-transferred",
        /// Segments before the log start offset are deleted.
        SegmentsTrimmed = "segments-trimmed",
        /// A compacted file takes the place of the segments before its end.
        LogCompacted = "log-compacted",
        /// A compaction pass reads keys back from its scratch file.
        CompactionSpilled = "compaction-spilled",
        /// The index of a closed segment is dropped from memory.
        IndexEvicted = "index-evicted",
        /// A replica copies a compacted file from another replica.
        CompactedCopied = "compacted-copied",
        /// A replica restarts its log, because the others have deleted records that it missed.
        LogBegunAnew = "log-begun-anew",
        /// A snapshot transfer is abandoned.
        TransferAbandoned = "transfer-abandoned",
        /// The new replica of a move gets batches from a follower.
        MoveServedByFollower = "move-served-by-follower",
        /// A replica is quarantined at an entry that it cannot apply.
        ReplicaHeld = "replica-held",
        /// A damaged segment is repaired from another replica.
        SegmentRepaired = "segment-repaired",
        /// A chunk that is damaged on every replica is assembled from several copies.
        CopiesMerged = "copies-merged",
        /// Lost checksums are recomputed from their segment.
        ChecksumsRebuilt = "checksums-rebuilt",
        /// The scrubber finds the newest checkpoint damaged.
        CheckpointDamaged = "checkpoint-damaged",
        /// A node may have lost votes or acknowledgements.
        PromisesForgotten = "promises-forgotten",
        /// An empty data directory replaces a lost one.
        DirectoryReplaced = "directory-replaced",
        /// A node exits because the cluster has finalized a feature level that its build does not know.
        BuildTooOld = "build-too-old",
        /// Files of a previous incarnation are removed.
        LeftoversRemoved = "leftovers-removed",
        /// A duplicate batch is detected.
        DuplicateRecognised = "duplicate-recognised",
        /// A batch of a fenced producer is refused.
        ProducerFenced = "producer-fenced",
        /// A partition forgets a producer that is idle.
        ProducerExpired = "producer-expired",
        /// Leadership ends while reads wait for its confirmation.
        ReadsFailed = "reads-failed",
        /// A node takes over as the coordinator of consumer groups.
        CoordinatorReplaced = "coordinator-replaced",
        /// The session of a consumer group member expires.
        MemberExpired = "member-expired",
        /// An offset commit of an unknown member or an old generation is refused.
        StaleCommitRefused = "stale-commit-refused",
        /// A vote request arrives before its replica is created.
        EarlyVoteKept = "early-vote-kept",
        /// Sequence numbers wrap around to zero.
        SequenceWrapped = "sequence-wrapped",
        /// A batch comes before an earlier one of its producer.
        SequenceGapRefused = "sequence-gap-refused",
        /// An idle group stops its ticks.
        GroupHibernated = "group-hibernated",
        /// A node deleted its replica of a partition that had moved away.
        ReplicaMovedAway = "replica-moved-away",
        /// A move went back to a node whose replica the group had removed already.
        SpentReplicaReported = "spent-replica-reported",
        /// A leader handed over because a move removes its replica.
        LeaderMovedAway = "leader-moved-away",
        /// A follower serves records to a consumer in its rack.
        FollowerServed = "follower-served",
        /// A follower sends a consumer back to the leader.
        ConsumerSentBack = "consumer-sent-back",
        /// A leader hands over, because a follower with its consumers is down.
        ConsumersRecalled = "consumers-recalled",
        /// A coordinator aborts a transaction that has timed out.
        TransactionTimedOut = "transaction-timed-out",
        /// A transactional request is refused because its producer last used another connection.
        ConnectionChallenged = "connection-challenged",
        /// A fetch reads a page of aborted transactions from the log.
        AbortedPageRead = "aborted-page-read",
        /// A job has validated a compressed batch.
        BatchValidatedByJob = "batch-validated-by-job",
        /// A job has given a batch the compression of its topic.
        BatchConverted = "batch-converted",
        /// A checkpoint is done, and frees older WAL files.
        CheckpointDone = "checkpoint-done",
        /// A checkpoint writes an image to a file of its own.
        ImageFileWritten = "image-file-written",
        /// A starting node has loaded a checkpoint.
        CheckpointRestored = "checkpoint-restored",
        /// A starting node has recovered its write-ahead log.
        WalRecovered = "wal-recovered",
        /// A replica begins to fetch a snapshot, because it is behind its leader's log.
        TransferBegun = "transfer-begun",
        /// A leader learns that a replica has installed its snapshot.
        TransferFinished = "transfer-finished",
        /// All members of a classic group have joined its next generation.
        GenerationBegun = "generation-begun",
        /// A consumer group migrates from the classic rebalance protocol to that of KIP-848.
        GroupUpgraded = "group-upgraded",
        /// A group changes back to the classic protocol.
        GroupDowngraded = "group-downgraded",
        /// A group gets a new target assignment.
        TargetAssigned = "target-assigned",
        /// A member's assignment or epoch moves towards its target.
        MemberReconciled = "member-reconciled",
        /// A committed offset expires.
        OffsetExpired = "offset-expired",
        /// The acquisition locks of a share partition are checked, because one is due.
        LockExpired = "lock-expired",
        /// A coordinator decides to commit or to abort a transaction.
        TransactionDecided = "transaction-decided",
        /// All participants of a transaction have its marker.
        TransactionCompleted = "transaction-completed",
        /// A participant or an operator asks the coordinator about an open transaction.
        TransactionResolved = "transaction-resolved",
        /// A leader has stored an object in the tier, and is about to propose its row.
        ObjectUploaded = "object-uploaded",
        /// An object cannot be read back, and is uploaded again.
        ObjectReplaced = "object-replaced",
        /// A node deletes an object of the tier.
        ObjectDeleted = "object-deleted",
        /// A replica applies a new local start offset.
        LocalStartAdvanced = "local-start-advanced",
        /// A page takes the place of objects in a manifest.
        PageAdded = "page-added",
        /// A read gets batches from the tier.
        RemoteRead = "remote-read",
        /// A flush stores where its batches are in the WAL, instead of the batches.
        FlushRefers = "flush-refers",
        /// A read gathers batches from WAL files.
        ReferencesRead = "references-read",
        /// A start cuts off reference lists that its checkpoint does not know.
        ReferencesCut = "references-cut",
        /// Chunks are copied from a kept WAL file into their segment.
        ChunksCopied = "chunks-copied",
        /// A kept WAL file is freed.
        KeptFileFreed = "kept-file-freed",
        /// A full disk makes a node give up its reserve.
        ReserveSpent = "reserve-spent",
    }
}

sites! {
    /// A branch that is rare in production but always safe, so the simulator may force it.
    RareSites of Rare {
        /// An abort marker moves a short list of aborted transactions into the log.
        ShortAbortedPage = "short-aborted-page",
        /// A WAL record gets a write of its own instead of sharing one.
        LoneWrite = "lone-write",
        /// A message finds the send window to its peer full.
        WindowFull = "window-full",
        /// A linearizable read finds too many others waiting.
        ReadsBusy = "reads-busy",
        /// A fetch that waits for records ends without any.
        FetchEndsEarly = "fetch-ends-early",
        /// A leader transfers leadership to any replica that has caught up.
        LeadershipMoves = "leadership-moves",
        /// A leader refuses one batch with a transient error.
        BatchRefused = "batch-refused",
        /// A leader refuses the first batch of an empty partition with a transient error.
        FirstBatchRefused = "first-batch-refused",
        /// A coordinator sends a marker once more, a second later.
        MarkerRepeated = "marker-repeated",
        /// A new transactional id has only a few epochs left.
        FewEpochsLeft = "few-epochs-left",
        /// A job validates a compressed batch that is small.
        SmallBatchOffloaded = "small-batch-offloaded",
        /// A request for a snapshot or a lost entry cannot be sent.
        RequestNotSent = "request-not-sent",
        /// A replica refuses transferred batches, and requests them again.
        BatchesRefused = "batches-refused",
        /// A replica discards a fetched snapshot, and requests it again.
        SnapshotDiscarded = "snapshot-discarded",
        /// A checkpoint is abandoned, as if the disk were full.
        CheckpointAbandoned = "checkpoint-abandoned",
        /// A compaction pass is abandoned between two steps.
        CompactionAbandoned = "compaction-abandoned",
    }
}

sites! {
    /// A size that only divides work, so that any value is safe. Runs write too little to reach the real one.
    SmallLimits of Limit {
        /// The largest image that a checkpoint holds itself.
        InlineImage = "inline-image",
        /// One write of a checkpoint.
        CheckpointWrite = "checkpoint-write",
        /// One read of a checkpoint, at a start or by the scrubber.
        CheckpointRead = "checkpoint-read",
        /// One read of the write-ahead log at a start.
        WalRead = "wal-read",
        /// The unwritten bytes at which a partition is written to its segment.
        SegmentFlush = "segment-flush",
        /// The flushed batches that a partition keeps in memory.
        TailKept = "tail-kept",
        /// The entries of one Raft message.
        RaftMessage = "raft-message",
        /// The largest append that takes the lane for small messages.
        RaftLane = "raft-lane",
        /// The messages of one frame to a peer.
        PeerFrame = "peer-frame",
        /// The entries that are applied at once.
        Apply = "apply",
        /// One response of a snapshot transfer.
        TransferResponse = "transfer-response",
        /// The distance from its leader at which a replica requests the snapshot.
        TransferDelta = "transfer-delta",
        /// One read of a compaction pass.
        CompactionRead = "compaction-read",
        /// One write of a compacted file.
        CompactionWrite = "compaction-write",
        /// The buckets of a compaction's scratch file.
        SpillBuckets = "spill-buckets",
        /// The records that searches by time read in one turn.
        SearchTurn = "search-turn",
        /// One response with the report of a backup's cut.
        CutPage = "cut-page",
        /// The part of a segment that has one checksum. It is the same on all nodes, because it is part of the format.
        SegmentChunk = "segment-chunk",
        /// An object of the tier.
        TierObject = "tier-object",
        /// The objects that a page lists.
        TierPage = "tier-page",
        /// One read of an object.
        TierBlock = "tier-block",
        /// The cache of the tier.
        TierCache = "tier-cache",
        /// The chunks that one reference list covers. Like a chunk, it is part of the format.
        SegmentStripe = "segment-stripe",
        /// The shortest run of a partition's bytes that may stay in the WAL.
        LongRun = "long-run",
        /// The bytes per second from which long runs stay in the WAL.
        WalLoad = "wal-load",
        /// The seconds for which a mostly dead WAL file is kept.
        CopyDelay = "copy-delay",
        /// The offsets whose keys a partition remembers for conditions. It is part of the format.
        KeyWindow = "key-window",
    }
}

impl Limit {
    /// In bytes, unless the limit names another unit.
    fn small(self) -> usize {
        match self {
            Self::LongRun => 0,
            Self::SpillBuckets | Self::SegmentStripe | Self::CopyDelay => 2,
            Self::WalLoad => 16 << 10,
            Self::InlineImage | Self::PeerFrame | Self::RaftLane | Self::CutPage => 256,
            Self::CheckpointWrite | Self::TailKept | Self::Apply | Self::CompactionWrite => 1 << 10,
            Self::CheckpointRead | Self::CompactionRead | Self::SearchTurn | Self::TransferDelta => 4 << 10,
            Self::SegmentChunk | Self::TierObject => 4 << 10,
            Self::TierPage => 4,
            Self::KeyWindow => 8,
            Self::TierBlock => 1 << 10,
            Self::TierCache => 128 << 10,
            Self::RaftMessage | Self::WalRead | Self::SegmentFlush => 8 << 10,
            Self::TransferResponse => crate::limits::TRANSFER_RESPONSE_BYTES_MIN,
        }
    }
}

/// An enabled branch is taken once in this many opportunities.
const TAKEN_ONE_IN: u32 = 16;
/// A branch that discards work is taken at most this often in a run, so that the work gets done in the end.
const DISCARDS_MAX: u8 = 4;
/// Enough for all partitions of a run. Without a limit, a partition whose producer has given up its first batch can stay
/// empty: each refusal also holds the next batches back, and each new leader counts the sequence gap anew.
const FIRST_REFUSALS_MAX: u8 = 64;
/// One in this many stored structures is also decoded with a flipped bit.
const FLIPPED_ONE_IN: u64 = 3;

thread_local! {
    static REACHED: Cell<CoveragePoints> = const { Cell::new(CoveragePoints::EMPTY) };
    static RECENT: Cell<CoveragePoints> = const { Cell::new(CoveragePoints::EMPTY) };
    static CHOSEN: Cell<RareSites> = const { Cell::new(RareSites::EMPTY) };
    static SMALL: Cell<SmallLimits> = const { Cell::new(SmallLimits::EMPTY) };
    static PASSED: Cell<u32> = const { Cell::new(0) };
    static DISCARDS: Cell<[u8; Rare::ALL.len()]> = const { Cell::new([0; Rare::ALL.len()]) };
    /// The round trips of this run. `None` on a thread without a run, and during a round trip.
    static ROUND_TRIPS: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Begins a run on this thread, with the `chosen` rare branches and the `small` limits enabled.
pub fn begin(chosen: RareSites, small: SmallLimits) {
    REACHED.take();
    RECENT.take();
    CHOSEN.set(chosen);
    SMALL.set(small);
    PASSED.set(0);
    DISCARDS.take();
    ROUND_TRIPS.set(Some(0));
}

/// The points reached on this thread since the last [`begin`].
pub fn reached() -> CoveragePoints {
    REACHED.get()
}

/// The points reached on this thread since the last call.
pub fn take_recent() -> CoveragePoints {
    RECENT.take()
}

pub fn reach(point: CoveragePoint) {
    REACHED.set(REACHED.get().with(point));
    RECENT.set(RECENT.get().with(point));
}

pub fn limit(limit: Limit, real: usize) -> usize {
    if SMALL.get().contains(limit) { real.min(limit.small()) } else { real }
}

/// False outside of a run, so that a real node of a build with this feature does not prepare their arguments.
pub fn has_round_trips() -> bool {
    ROUND_TRIPS.get().is_some()
}

/// Panics unless `bytes` decode to `value`. If they have a checksum, a sample with one flipped bit must be refused.
pub fn round_trip<T: PartialEq + fmt::Debug>(
    value: &T,
    bytes: &[u8],
    has_checksum: bool,
    decode: impl Fn(&[u8]) -> Option<T>,
) {
    // A decoder may encode, to compare.
    let Some(count) = ROUND_TRIPS.take() else { return };
    assert_eq!(decode(bytes).as_ref(), Some(value), "a stored structure decodes to what was encoded");
    let random = count.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16;
    if has_checksum && random.is_multiple_of(FLIPPED_ONE_IN) {
        let (bit, mut flipped) = ((random / FLIPPED_ONE_IN) as usize % (8 * bytes.len()), bytes.to_vec());
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(decode(&flipped), None, "{value:?} is refused when bit {bit} is flipped");
    }
    ROUND_TRIPS.set(Some(count + 1));
}

pub fn is_taken(site: Rare) -> bool {
    if !CHOSEN.get().contains(site) {
        return false;
    }
    PASSED.set(PASSED.get().wrapping_add(1));
    // This sequence has no period that retries could fall in step with.
    let every_other = PASSED.get().count_ones().is_multiple_of(2);
    match site {
        // A partition is empty only once, and an id is new only once.
        Rare::FirstBatchRefused => every_other && may_discard(site),
        Rare::FewEpochsLeft => every_other,
        Rare::RequestNotSent | Rare::BatchesRefused | Rare::SnapshotDiscarded => every_other && may_discard(site),
        Rare::CheckpointAbandoned | Rare::CompactionAbandoned => {
            PASSED.get().is_multiple_of(TAKEN_ONE_IN) && may_discard(site)
        }
        _ => PASSED.get().is_multiple_of(TAKEN_ONE_IN),
    }
}

fn may_discard(site: Rare) -> bool {
    let mut discards = DISCARDS.get();
    discards[site as usize] = discards[site as usize].saturating_add(1);
    DISCARDS.set(discards);
    discards[site as usize] <= if site == Rare::FirstBatchRefused { FIRST_REFUSALS_MAX } else { DISCARDS_MAX }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rare_branches_and_small_limits_apply_only_if_enabled() {
        begin(RareSites::default().with(Rare::LoneWrite), SmallLimits::from_iter([Limit::Apply]));
        assert_eq!([Limit::Apply, Limit::WalRead].map(|it| limit(it, 1 << 20)), [1 << 10, 1 << 20]);
        let taken = |site| (0..160).filter(|_| is_taken(site)).count();
        assert_eq!((taken(Rare::LoneWrite), taken(Rare::WindowFull)), (10, 0));
        reach(CoveragePoint::DiskFull);
        assert_eq!(reached().to_string(), "disk-full");
        assert!(take_recent() == reached() && take_recent().is_empty());
        begin(RareSites::default(), SmallLimits::default());
        assert!(reached().is_empty() && taken(Rare::LoneWrite) == 0);
    }

    #[test]
    #[should_panic(expected = "is flipped")]
    fn a_decoder_that_ignores_its_checksum_is_caught() {
        begin(RareSites::default(), SmallLimits::default());
        round_trip(&7, &[7, 7], true, |bytes| Some(bytes[0]));
    }
}
