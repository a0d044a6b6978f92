//! The [`Group`] type: its fields, its start, and the only mutable access to raft-rs.

use std::collections::BTreeSet;

use kauri_base::{
    ids::{GroupId, LogIndex, ReplicaId, Term, WriteNumber},
    limits,
    rng::Rng,
};
use kauri_log::record::{EntryLocation, WalRecord};
use raft::{
    Config, INVALID_ID, NO_LIMIT, RaftState, RawNode, ReadOnlyOption, StateRole,
    prelude::{HardState as RaftHardState, Message},
};
use slog::{Drain, Level, Logger, o};

use super::{
    GroupStart, HardState, LogView, Membership, MembershipApplied, Payload, Role, RoleChange, SnapshotOffer,
    StartError, divergence::Divergence, election_timeout::ElectionTimeout, faulty::Faulty, hibernation::Hibernation,
    log_reads::LogReads, persist_queue::PersistQueue, read_index::ReadIndex,
};

/// Append messages in flight per follower of a group.
const RAFT_INFLIGHT_MESSAGES_MAX: usize = 32;

/// One replica of a Raft group. After any call, [`Group::poll`] returns the resulting work.
pub struct Group {
    pub(super) group: GroupId,
    pub(super) replica: ReplicaId,
    pub(super) node: RawNode<LogView>,
    pub(super) logger: Logger,
    timeout: ElectionTimeout,
    pub(super) queue: PersistQueue,
    /// Every WAL write up to here is durable.
    pub(super) durable: WriteNumber,
    /// The hard state last handed out for writing.
    pub(super) written: HardState,
    /// Messages that may be sent at once.
    pub(super) outbox: Vec<Message>,
    pub(super) membership: Membership,
    /// The index of the last membership change, or a later index.
    pub(super) membership_since: LogIndex,
    /// The last log index when this replica last applied a membership change, or else when it started.
    pub(super) last_at_membership: LogIndex,
    pub(super) applied_memberships: Vec<MembershipApplied>,
    /// Replicas whose messages are accepted.
    pub(super) known: BTreeSet<ReplicaId>,
    pub(super) removed: BTreeSet<ReplicaId>,
    pub(super) reads: ReadIndex,
    pub(super) log_reads: LogReads,
    pub(super) faulty: Faulty,
    pub(super) divergence: Divergence,
    pub(super) hibernation: Hibernation,
    pub(super) snapshot_offer: Option<SnapshotOffer>,
    pub(super) lease_ignored: bool,
    /// Entries up to here were handed out for apply.
    pub(super) delivered: LogIndex,
    pub(super) applied: LogIndex,
    /// The highest commit index in an append of a leader.
    pub(super) leader_commit: LogIndex,
    /// The term in which this leader tried to transfer leadership because it is about to stop being a voter.
    pub(super) handed_over_in: Option<Term>,
    /// Role and term at the end of the last call.
    seen: (u64, StateRole),
    reported: RoleChange,
}

impl Group {
    /// Starts a replica as a follower. A single voter becomes leader at its first tick or by [`Group::campaign`].
    pub fn new(start: GroupStart, timeouts: Rng, logger: &Logger) -> Result<Self, StartError> {
        start.check()?;
        // raft-rs logs its internals at info level. Drop everything below warning unless trace logging is enabled.
        let is_tracing = logger.is_trace_enabled();
        let quiet = logger.clone().filter(move |record| is_tracing || record.level().is_at_least(Level::Warning));
        let logger = Logger::root(quiet.fuse(), o!("group" => start.group.0, "replica" => start.replica.0));
        let commit = start.commit();
        let HardState { term, vote, commit: _ } = start.hard_state;
        let mut log = start.log;
        log.start(
            RaftState::new(
                RaftHardState { term: term.0, vote: vote.map_or(INVALID_ID, |vote| vote.0), commit: commit.0 },
                start.membership.to_conf_state(),
            ),
            start.applied,
        );
        let config = Config {
            id: start.replica.0,
            election_tick: limits::ELECTION_TICKS,
            heartbeat_tick: limits::HEARTBEAT_TICKS,
            min_election_tick: limits::ELECTION_TICKS,
            max_election_tick: 2 * limits::ELECTION_TICKS,
            applied: start.applied.0,
            max_size_per_msg: limit!(RaftMessage, limits::RAFT_MESSAGE_BYTES_MAX as usize) as u64,
            max_inflight_msgs: RAFT_INFLIGHT_MESSAGES_MAX,
            check_quorum: true,
            pre_vote: true,
            // Lease-based reads would depend on clocks.
            read_only_option: ReadOnlyOption::Safe,
            // Followers learn the commit index with the next append or heartbeat, unless they serve consumers: see
            // `send_commits_at_once`. Metadata commits are sent at once, because every node reads its own replica.
            skip_bcast_commit: start.group != GroupId::METADATA,
            // raft-rs's batching would exceed the message size limit. Proposals are already batched by the caller.
            batch_append: false,
            priority: 0,
            // raft-rs cannot enforce this limit, because it never sees committed payloads. See `unapplied_bytes`.
            max_uncommitted_size: NO_LIMIT,
            max_committed_size_per_ready: NO_LIMIT,
        };
        let node = RawNode::new(&config, log, &logger).expect("the Raft configuration and log were validated");
        let mut known = start.membership.members();
        known.extend(start.introduced);
        let mut group = Self {
            group: start.group,
            replica: start.replica,
            divergence: Divergence::new(commit, LogIndex(node.raft.raft_log.last_index()), start.fetched),
            last_at_membership: LogIndex(node.raft.raft_log.last_index()),
            node,
            logger,
            timeout: ElectionTimeout::new(timeouts),
            queue: PersistQueue::default(),
            durable: WriteNumber(0),
            written: HardState { term, vote, commit },
            outbox: Vec::new(),
            membership: start.membership,
            membership_since: start.applied,
            applied_memberships: Vec::new(),
            known,
            removed: start.removed,
            reads: ReadIndex::default(),
            log_reads: LogReads::default(),
            faulty: Faulty::default(),
            hibernation: Hibernation::default(),
            snapshot_offer: None,
            lease_ignored: false,
            delivered: start.applied,
            applied: start.applied,
            leader_commit: commit,
            handed_over_in: None,
            seen: (term.0, StateRole::Follower),
            reported: RoleChange { term, role: Role::Follower, leader: None },
        };
        group.raft(|_| ());
        Ok(group)
    }

    /// The only way to mutate the raft-rs node. Afterwards it restores the seeded election timeout, and fails pending
    /// reads if term or role changed.
    pub(super) fn raft<R>(&mut self, call: impl FnOnce(&mut RawNode<LogView>) -> R) -> R {
        let result = call(&mut self.node);
        let raft = &mut self.node.raft;
        let ticks = self.timeout.ticks(raft.term, raft.state, raft.leader_id);
        raft.set_randomized_election_timeout(ticks);
        if self.seen != (raft.term, raft.state) {
            self.seen = (raft.term, raft.state);
            self.reads.fail();
            self.node.mut_store().discard_snapshots();
        }
        result
    }

    /// One tick ([`limits::TICK`]) has passed.
    pub fn tick(&mut self) {
        if self.waits_as_single_voter() {
            return;
        }
        if self.is_faulty() {
            self.tick_without_campaign();
            return;
        }
        if self.is_single_voter() && self.role() != Role::Leader {
            // Nobody else could lead: no reason to wait for a timeout.
            self.campaign();
            return;
        }
        self.raft(|node| node.tick());
    }

    /// Advances a new leader's heartbeat timer by less than one interval, to align it with those of other groups.
    pub fn advance_heartbeat_timer(&mut self, ticks: usize) {
        assert!(ticks < limits::HEARTBEAT_TICKS, "the heartbeat timer advances by less than one interval");
        self.raft(|node| {
            for _ in 0..ticks {
                node.tick();
            }
        });
    }

    /// Sends heartbeats now, if this replica is the leader.
    pub fn send_heartbeats(&mut self) {
        self.raft(RawNode::ping);
    }

    /// Tries to become leader, if this replica may.
    pub fn campaign(&mut self) {
        if !self.node.raft.promotable() || self.waits_as_single_voter() || self.is_faulty() {
            return;
        }
        self.raft(|node| node.campaign()).expect("raft-rs never returns an error from campaign");
    }

    /// Steps down as on a failed CheckQuorum, when the caller already knows that a majority is unreachable. Does
    /// nothing on a follower or a single voter.
    pub fn step_down(&mut self) {
        if self.is_leader() && !self.is_single_voter() {
            self.raft(|node| node.raft.become_follower(node.raft.term, INVALID_ID));
        }
    }

    /// While set, votes are granted despite recent contact with a leader. The caller sets it when the leader is lost.
    pub fn ignore_lease(&mut self, ignore: bool) {
        self.lease_ignored = ignore;
    }

    /// Accepts messages of a replica that the group is about to add, or has added.
    pub fn allow_sender(&mut self, replica: ReplicaId) {
        if !self.removed.contains(&replica) {
            self.known.insert(replica);
        }
    }

    /// Whether the only voter must wait for pending WAL writes before it campaigns: it would win at once, and raft-rs
    /// requires a new leader's log to be durable. False for a leader, which must keep sending heartbeats to learners.
    pub(super) fn waits_as_single_voter(&self) -> bool {
        self.is_single_voter() && !self.queue.is_empty() && self.role() != Role::Leader
    }

    pub(super) fn is_single_voter(&self) -> bool {
        self.node.raft.promotable() && self.node.raft.prs().is_singleton()
    }

    /// Term, role and leader, if any of them changed since the last call.
    pub fn take_role_change(&mut self) -> Option<RoleChange> {
        let now = RoleChange { term: self.term(), role: self.role(), leader: self.leader() };
        if now == self.reported {
            return None;
        }
        self.reported = now;
        Some(now)
    }

    /// Whether a tick left work for [`Group::poll`]. After a message, proposal or read, poll without checking this.
    pub fn has_work(&self) -> bool {
        let unreported = RoleChange { term: self.term(), role: self.role(), leader: self.leader() } != self.reported;
        unreported
            || self.node.has_ready()
            || !self.outbox.is_empty()
            || self.membership.is_joint()
            || self.has_held_back()
    }

    /// Records the WAL location of an entry.
    pub fn placed(&mut self, index: LogIndex, term: Term, location: EntryLocation) {
        self.node.mut_store().placed(index, term, location);
    }

    /// Compacts the log up to `index`. Those entries must be applied, and not needed by a lagging member or recovery.
    pub fn compact(&mut self, index: LogIndex) {
        self.node.mut_store().compact(index);
    }

    /// Drops payloads of applied entries from memory until `bytes` are freed; returns how many were.
    pub fn evict(&mut self, bytes: usize) -> usize {
        self.node.mut_store().evict(bytes, LogIndex(u64::MAX))
    }

    /// Like [`Group::evict`], but a leader keeps the entries that one of its members lacks.
    pub fn evict_replicated(&mut self, bytes: usize) -> usize {
        let matched = self.progress().into_iter().map(|member| member.matched).min();
        self.node.mut_store().evict(bytes, matched.unwrap_or(LogIndex(u64::MAX)))
    }

    /// Caches a payload that was not requested, as recovery does. Ignored if the payload is not needed.
    pub fn supply(&mut self, index: LogIndex, term: Term, payload: Payload) {
        self.node.mut_store().supply(index, term, payload.detached());
    }

    /// A hard state record, if the commit index has advanced since the last one. Writing it is optional: it lets
    /// recovery apply entries without waiting for an election.
    pub fn commit_record(&mut self) -> Option<WalRecord> {
        // Do not write ahead of a queued vote record, or record a commit index beyond the written entries.
        let commit = self.commit_index().min(self.log().last_log_index());
        if commit <= self.written.commit || self.queue.holds_unwritten() {
            return None;
        }
        self.written.commit = commit;
        Some(self.hard_state_record())
    }

    pub(super) fn hard_state_record(&self) -> WalRecord {
        WalRecord::HardState {
            group: self.group,
            replica: self.replica,
            term: self.written.term,
            vote: self.written.vote.unwrap_or(ReplicaId(0)),
            commit: self.written.commit,
        }
    }

    pub fn group(&self) -> GroupId {
        self.group
    }

    pub fn replica(&self) -> ReplicaId {
        self.replica
    }

    pub fn role(&self) -> Role {
        self.node.raft.state.into()
    }

    pub fn is_leader(&self) -> bool {
        self.role() == Role::Leader
    }

    pub fn leader(&self) -> Option<ReplicaId> {
        match self.node.raft.leader_id {
            INVALID_ID => None,
            leader => Some(ReplicaId(leader)),
        }
    }

    pub fn term(&self) -> Term {
        Term(self.node.raft.term)
    }

    pub fn commit_index(&self) -> LogIndex {
        LogIndex(self.node.raft.raft_log.committed)
    }

    /// The last index that is durable on this replica.
    pub fn persisted_index(&self) -> LogIndex {
        LogIndex(self.node.raft.raft_log.persisted)
    }

    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    pub fn last_index(&self) -> LogIndex {
        LogIndex(self.node.raft.raft_log.last_index())
    }

    /// Whether an entry of this term is committed. Until then, a leader's commit index may be stale.
    pub fn commit_is_current_term(&self) -> bool {
        self.node.raft.commit_to_current_term()
    }

    /// Whether an entry of this term is applied. Until then, a leader serves no requests.
    pub fn applied_is_current_term(&self) -> bool {
        self.node.raft.apply_to_current_term()
    }

    /// The membership as of the applied index.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Former members.
    pub fn removed(&self) -> &BTreeSet<ReplicaId> {
        &self.removed
    }

    /// The Raft log, up to the last entry that was handed to the caller for writing.
    pub fn log(&self) -> &LogView {
        self.node.store()
    }

    /// Panics unless the counters equal what they count. Visits the whole log.
    pub fn assert_invariants(&self) {
        self.log().assert_invariants();
        self.reads.assert_invariants();
    }

    /// Payload bytes that are in the log but not applied. They count against the proposal budget.
    pub fn unapplied_bytes(&self) -> usize {
        self.log().unapplied_bytes() + self.node.raft.raft_log.unstable.entries_size
    }

    /// Payload bytes of entries kept in memory.
    pub fn cached_bytes(&self) -> usize {
        self.log().cached_bytes()
    }
}
