//! Planted bugs, to see whether the simulator finds them. Compiled only with the feature `simulation`.
//!
//! Invariant: at most one bug is planted in a process, and none unless it was selected by name. A bug is one branch
//! behind `planted!` at the place that it breaks.

use std::sync::atomic::{AtomicU8, Ordering};

/// Declares the bugs with their command-line names. Users see each doc comment as the bug's description.
macro_rules! mutants {
    ($($(#[doc = $says:literal])+ $bug:ident = $name:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Mutant {
            $($(#[doc = $says])+ $bug,)*
        }

        impl Mutant {
            pub const ALL: &'static [Self] = &[$(Self::$bug,)*];

            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$bug => $name,)*
                }
            }

            /// Describes the bug in one sentence.
            pub fn says(self) -> &'static str {
                match self {
                    $(Self::$bug => concat!($($says),+).trim_ascii(),)*
                }
            }
        }
    };
}

mutants! {
    /// A partition accepts a write of a transaction whose marker it has applied.
    EndedTransactionWrites = "ended-transaction-writes",
    /// A repeated marker ends the producer's next transaction.
    MarkerEndsNextTransaction = "marker-ends-next-transaction",
    /// Checkpoints and snapshots leave open transactions out.
    ImageWithoutOpenTransactions = "image-without-open-transactions",
    /// A partition forgets the sequence numbers of an idle producer whose transaction is open.
    OpenProducerExpires = "open-producer-expires",
    /// The last stable offset follows the newest open transaction instead of the oldest.
    NewestTransactionHoldsOffset = "newest-transaction-holds-offset",
    /// A fetch names only the aborted transactions whose markers it returns.
    AbortedOnlyWithinFetch = "aborted-only-within-fetch",
    /// Compaction treats an aborted record as the newest of its key.
    AbortedKeyCounts = "aborted-key-counts",
    /// Compaction passes the last stable offset.
    CompactionPassesOpenTransaction = "compaction-passes-open-transaction",
    /// A transaction completes after the first participant has its marker.
    CompleteAfterOneMarker = "complete-after-one-marker",
    /// The next transaction begins while markers of the last one are missing.
    JoinWhileEnding = "join-while-ending",
    /// A new transaction coordinator does not send the markers that its predecessor began to send.
    MarkersNotResumed = "markers-not-resumed",
    /// An abort marker commits the offsets of its transaction.
    AbortCommitsOffsets = "abort-commits-offsets",
    /// When a producer runs out of epochs, the marker of its last transaction names its new producer id.
    MarkerNamesNewProducer = "marker-names-new-producer",
    /// A transactional request is accepted although it arrives late, on a connection that its producer has left.
    LateRequestAccepted = "late-request-accepted",
    /// The timer of a transaction outlives it, and aborts whichever transaction of the producer is open then.
    TimeoutEndsNextTransaction = "timeout-ends-next-transaction",
    /// A committed offset expires while a transaction has another one pending.
    OffsetExpiresWhilePending = "offset-expires-while-pending",
    /// Markers wait for room on a full disk, as batches do.
    MarkersWaitForRoom = "markers-wait-for-room",
    /// A coordinator drops offsets that are old by its own clock, ignoring the clocks of other nodes.
    OwnClockTrusted = "own-clock-trusted",
    /// The leader of a partition deletes records that are old by its own clock, ignoring the clocks of other nodes.
    OwnClockDeletes = "own-clock-deletes",
    /// The leader of a partition forgets producers that are idle by its own clock, ignoring the clocks of other nodes.
    OwnClockExpires = "own-clock-expires",
    /// While no majority agrees on the time, entries get timestamps from the leader's own clock.
    OwnClockStamps = "own-clock-stamps",
    /// The WAL reports a write as durable before its sync completes.
    AcknowledgeBeforeSync = "acknowledge-before-sync",
    /// A failed sync of the WAL is treated as successful.
    SyncErrorIgnored = "sync-error-ignored",
    /// A vote is sent before it is durable.
    VoteBeforeSync = "vote-before-sync",
    /// A response that needs no write of its own does not wait for the writes before it.
    AnswerOvertakesWrites = "answer-overtakes-writes",
    /// An entry is applied once it is durable here, whether it is committed or not.
    AppliedBeforeCommit = "applied-before-commit",
    /// A checkpoint says that a group has no members.
    CheckpointWithoutMembership = "checkpoint-without-membership",
    /// A checkpoint forgets where a partition's log ends.
    CheckpointWithoutNextOffset = "checkpoint-without-next-offset",
    /// A checkpoint forgets the batches that idempotent producers may repeat.
    CheckpointWithoutProducers = "checkpoint-without-producers",
    /// A checkpoint names bytes of segments that were never synced.
    CheckpointAheadOfSync = "checkpoint-ahead-of-sync",
    /// An older checkpoint is removed although the checkpoint in progress refers to its entries.
    CheckpointLosesOlderOne = "checkpoint-loses-older-one",
    /// WAL files are reused although they hold unapplied entries.
    WalReleasedUnderTail = "wal-released-under-tail",
    /// Trimmed segments are removed before the new log start offset is durable.
    SegmentsRemovedEarly = "segments-removed-early",
    /// Compaction drops the newest record of a key instead of those before it.
    NewestOfKeyDropped = "newest-of-key-dropped",
    /// A replica that was down does not copy the file that the others compacted meanwhile.
    CompactedNotCopied = "compacted-not-copied",
    /// Compaction drops tombstones at once, before consumers can read them.
    TombstonesForgottenEarly = "tombstones-forgotten-early",
    /// A restart loses the log start offset.
    LogStartForgotten = "log-start-forgotten",
    /// A trim is recorded without the commit index that justifies it.
    TrimWithoutCommit = "trim-without-commit",
    /// A snapshot transfer omits the last batches that the snapshot has applied.
    TransferLosesLastChunk = "transfer-loses-last-chunk",
    /// A snapshot is installed before its WAL record is durable.
    SwitchBeforeSync = "switch-before-sync",
    /// Recovery accepts a stale write in a reused WAL file.
    StaleRecordAccepted = "stale-record-accepted",
    /// Recovery appends to the file that a crash cut short, instead of starting a new one.
    ContinueCutFile = "continue-cut-file",
    /// Recovery ends the log at the first damage, as if the write had been torn.
    DamageTakenForTorn = "damage-taken-for-torn",
    /// A write begins in the block in which the one before it ends.
    SharedBlock = "shared-block",
    /// After a crash, the unsynced end of a segment is not rewritten unless the segment grows.
    EndLeftInDoubt = "end-left-in-doubt",
    /// A replica acknowledges entries whose payload it has lost.
    FaultyAcknowledged = "faulty-acknowledged",
    /// A lost payload is replaced by that of another entry with the same index.
    FillOfAnotherTerm = "fill-of-another-term",
    /// A node with a new disk gets the replica ids that the old one had.
    WipedKeepsReplicaIds = "wiped-keeps-replica-ids",
    /// Members of a cluster tell a node with an empty disk that they are empty too.
    FormedCallsItselfEmpty = "formed-calls-itself-empty",
    /// A replica takes the place of another before it has caught up.
    SwapBeforeCatchUp = "swap-before-catch-up",
    /// A replica that joins later starts with the first membership of its group.
    LaterReplicaStartsAsMember = "later-replica-starts-as-member",
    /// Another replica's bytes are sent, and written over damaged ones, without verifying their checksums.
    RepairUnverified = "repair-unverified",
    /// Scrubbing skips the last finished chunk of a segment.
    ScrubSkipsLastChunk = "scrub-skips-last-chunk",
    /// A replica ignores damage of its own that it finds while serving a repair request.
    HelperHidesDamage = "helper-hides-damage",
    /// Repair refuses the only verified copy of a chunk, although no other replica has one.
    OnlyCopyRefused = "only-copy-refused",
    /// A follower drops a whole append when only a part of it fits into its log.
    LargeAppendRefused = "large-append-refused",
    /// A replica skips an entry that it cannot apply.
    PoisonSkipped = "poison-skipped",
    /// Disaster recovery continues from the shortest remaining copy.
    RecoverTakesShorterCopy = "recover-takes-shorter-copy",
    /// A recovered group keeps the members it had.
    RecoveredKeepsMembers = "recovered-keeps-members",
    /// A new leader serves before it has applied its own first entry.
    ServesBeforeFirstEntry = "serves-before-first-entry",
    /// A leader reports its log end offset without confirming its leadership.
    StaleLeaderAnswers = "stale-leader-answers",
    /// A leader rejects an offset beyond its log end without confirming its leadership.
    StaleLeaderDenies = "stale-leader-denies",
    /// A replica serves consumers without contact to a leader, so a removed replica never stops.
    RemovedReplicaServes = "removed-replica-serves",
    /// A follower serves the next batch of its Raft log before it is committed.
    FollowerServesUncommitted = "follower-serves-uncommitted",
    /// A follower reports an offset that it has not applied yet as out of range.
    FollowerDeniesOffset = "follower-denies-offset",
    /// A follower uses its high watermark as the last stable offset.
    StableOffsetIsWatermark = "stable-offset-is-watermark",
    /// Batches of an earlier epoch of a producer are accepted.
    EpochIgnored = "epoch-ignored",
    /// Sequence numbers overflow to negative values instead of wrapping to zero.
    SequenceWrapLost = "sequence-wrap-lost",
    /// Batches of a producer are accepted in any order.
    SequenceOrderIgnored = "sequence-order-ignored",
    /// A duplicate batch is acknowledged with the offset of the last batch.
    DuplicateAtWrongOffset = "duplicate-at-wrong-offset",
    /// A consumer group accepts offset commits from earlier generations.
    OldGenerationCommits = "old-generation-commits",
    /// A coordinator returns committed offsets without confirming its leadership.
    StaleCoordinatorAnswers = "stale-coordinator-answers",
    /// A leader forgets that it refused a batch when it checks the producer's next batch in flight.
    RefusalForgotten = "refusal-forgotten",
    /// A new partition is announced to clients before it has a leader that accepts records.
    LeaderAnnouncedEarly = "leader-announced-early",
    /// A starting node reports topics as unknown before it has loaded the metadata.
    TopicsDeniedTooEarly = "topics-denied-too-early",
    /// Each new controller restarts the timers of nodes that are down.
    AbsenceForgotten = "absence-forgotten",
    /// Fetch sessions are numbered from one in every process.
    FetchSessionsFromOne = "fetch-sessions-from-one",
    /// A failed proposal about a node's liveness is never retried.
    LivenessProposedOnce = "liveness-proposed-once",
    /// An allow ACL overrides a deny ACL.
    AllowBeatsDeny = "allow-beats-deny",
    /// Of the prefixes that match a name, only the longest counts.
    LongestPrefixOnly = "longest-prefix-only",
    /// A change of ACLs or users is acknowledged before the other nodes have applied it.
    RevocationAcknowledgedEarly = "revocation-acknowledged-early",
    /// The connections of a user that was removed stay open.
    SessionOutlivesUser = "session-outlives-user",
    /// A connection is served after the end of its session.
    SessionNeverEnds = "session-never-ends",
    /// A user may write with any producer id.
    ForeignProducerAccepted = "foreign-producer-accepted",
    /// Metadata reports a topic as unknown before it authorizes the client.
    ExistenceBeforeAuthorization = "existence-before-authorization",
    /// Only the target replicas of a move may exchange messages, so leaving replicas are cut off at once.
    PlacesFollowTarget = "places-follow-target",
    /// A leader orders assignments by their highest replica id, so a cancelled move looks outdated.
    CancelTakenForOutdated = "cancel-taken-for-outdated",
    /// A voter is removed before the replica that replaces it votes.
    VoterLeavesFirst = "voter-leaves-first",
    /// A leader that a move removes does not hand over.
    LeaderNeverLeaves = "leader-never-leaves",
    /// A group never leaves a joint configuration.
    JointNeverLeft = "joint-never-left",
    /// A replica is deleted only if it has applied its own removal.
    RemovalUnheard = "removal-unheard",
    /// A replica is deleted as soon as the target does not name it.
    DeletedBeforeSettled = "deleted-before-settled",
    /// The controller raises the feature level although a node that is down has an older build.
    LevelRaisedWithoutAbsentNode = "level-raised-without-absent-node",
    /// A leader writes entries at the newest level of its build.
    NewFormatTooEarly = "new-format-too-early",
    /// A node writes at a new feature level before its identity file names that level.
    LevelSavedLate = "level-saved-late",
    /// The balancer moves replicas of one leaving node to another leaving node.
    TwoLeavingNodesSwap = "two-leaving-nodes-swap",
    /// The balancer does not count the bytes that are on their way to a node.
    DiskBookedTwice = "disk-booked-twice",
    /// The balancer still counts a moving replica on its old node.
    BalanceForgetsMovesUnderWay = "balance-forgets-moves-under-way",
    /// The balancer moves a partition for traffic again without a pause.
    TrafficNeverPauses = "traffic-never-pauses",
    /// Groups are processed in hash map order, which differs between runs.
    OrderOfHashes = "order-of-hashes",
}

/// The planted bug's position in [`Mutant::ALL`], counted from 1. Zero means none.
static PLANTED: AtomicU8 = AtomicU8::new(0);

impl Mutant {
    /// Whether the bug only makes runs differ from each other, while each run is correct.
    pub fn is_about_determinism(self) -> bool {
        self == Self::OrderOfHashes
    }

    /// Plants this bug instead of any other.
    pub fn plant(self) {
        PLANTED.store(self.number(), Ordering::Relaxed);
    }

    pub fn is_planted(self) -> bool {
        PLANTED.load(Ordering::Relaxed) == self.number()
    }

    fn number(self) -> u8 {
        self as u8 + 1
    }
}
