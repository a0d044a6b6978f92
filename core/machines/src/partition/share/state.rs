//! The replicated delivery state of share groups in one partition, and the commands that change it.
//!
//! Invariants: a group's start offset passes only records that are done or deleted, unless a `Reset` moves it. A dead
//! letter stays pending until it is reported as stored, or the group's state is dropped. A command with an epoch that
//! the partition has passed changes nothing, so the coordinator may repeat and reorder its commands.

use std::collections::BTreeMap;

use bytes::Bytes;
use kauri_base::{
    codec::{Codec, CodecError, Decoder},
    fair_limits::FairLimits,
    ids::{ImageVersion, Offset, UserId},
    time::Wall,
};
use kauri_protocol::ErrorCode;

use super::{Ranges, Span};
use crate::coordinator::group::names::GroupName;

/// The share groups of one partition.
const GROUPS_MAX: usize = 256;
/// The encoded size of their states. Leaders stop handing out new records before it is reached.
const BYTES_MAX: usize = 4 << 20;
/// The encoded size of a range, at most.
const RANGE_BYTES: usize = 19;
/// What one locked record can add: its range, the range that it splits off, and a dead letter.
pub(super) const LOCK_RANGES: usize = 3;
const LOCK_BYTES: usize = LOCK_RANGES * RANGE_BYTES;
/// The encoded size of a group's state without its name and ranges, at most.
const STATE_BYTES: usize = 43;
/// A group may always have this many ranges and locked records together, so that others cannot starve it.
const RANGES_GRANTED: u64 = 100;
/// The size limit for restored states: the normal limit, plus the ranges that each group may have beyond it.
pub const IMPORTED_BYTES_MAX: usize = BYTES_MAX + GROUPS_MAX * RANGES_GRANTED as usize * LOCK_BYTES;
/// The locks that first deliveries leave to redeliveries, which make a full state shrink again.
const REDELIVERY_LOCKS: u64 = 1000;

record! {
    /// Orders the resets and drops of one group in one partition. The group's coordinator chooses it.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
    pub struct StateEpoch(pub u64);

    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ShareCommand {
        pub group: GroupName,
        pub epoch: StateEpoch,
        pub action: ShareAction,
    }

    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum ShareAction {
        /// Starts delivery anew at `start`, clamped to the log. With `keeps`, an existing state only takes the epoch.
        Reset { start: Offset, keeps: bool, owner: Option<UserId> } = 1,
        Drop = 2,
        /// Records what became of records. `seen` is the metadata by which the leader made dead letters due.
        Settle { changes: Changes, seen: ImageVersion } = 3,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Change {
        /// The records are available again, after this many deliveries.
        Failed(u16) = 1,
        /// The records are never delivered again.
        Done = 2,
        /// The records are done once their dead letters are stored.
        LetterDue(Letter) = 3,
        LetterStored = 4,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Letter {
        pub cause: Cause,
        pub deliveries: u16,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Cause {
        Rejected = 1,
        /// The last delivery attempt failed.
        Exhausted = 2,
    }

    /// What a coordinator asks of a partition's leader, which turns it into a [`ShareAction`].
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum StateChange {
        Reset { start: Start, keeps: bool } = 1,
        Drop = 2,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Start {
        At(Offset) = 1,
        /// The first record with this timestamp or a later one.
        Since(Wall) = 2,
    }

    /// The partition's response to a [`StateChange`].
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum StateReply {
        Applied = 1,
        /// Nothing changed, because the partition has reached this epoch.
        Passed(StateEpoch) = 2,
        /// The partition has no room for another group of this user.
        Full = 3,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(super) enum Progress {
        Failed(u16) = 1,
        Done = 2,
        AwaitsLetter = 3,
    }

    /// What a backup keeps of a [`ShareState`] besides its start. The encoding is a part of the format of backups.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ShareRanges {
        progress: Ranges<Progress>,
        letters: Ranges<Letter>,
    }

    /// The delivery state of one group.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct ShareState {
        owner: Option<UserId>,
        epoch: StateEpoch,
        start: Offset,
        /// From `start` on. A record without a value has had no delivery that counts.
        progress: Ranges<Progress>,
        /// Pending dead letters. They outlast a reset, and the deletion of their records.
        letters: Ranges<Letter>,
        letters_seen: ImageVersion,
    }
}

pub type Changes = Vec<(Span, Change)>;

/// How many more records a group may lock, so that the state stays within its limit however they are settled.
#[derive(Clone, Copy, Debug)]
pub struct Lockable {
    pub(super) fresh: u64,
    pub(super) again: u64,
    /// The records before this offset may always be delivered again, so that a full state cannot block itself.
    pub(super) granted: Offset,
}

impl Lockable {
    /// Whether no record may be delivered for the first time.
    pub fn is_full(self) -> bool {
        self.fresh == 0
    }
}

impl Start {
    pub const EARLIEST: Self = Self::At(Span::ALL.start);
    pub const LATEST: Self = Self::At(Span::ALL.end);
}

impl ShareState {
    pub fn epoch(&self) -> StateEpoch {
        self.epoch
    }

    /// No record before this offset is delivered any more.
    pub fn start(&self) -> Offset {
        self.start
    }

    /// The offsets before `end` that are not done.
    pub fn lag(&self, end: Offset) -> u64 {
        let done = self.progress.iter().filter(|(_, progress)| *progress == Progress::Done);
        Span::new(self.start, end).len() - done.map(|(span, _)| span.len()).sum::<u64>()
    }

    pub fn letters(&self) -> &Ranges<Letter> {
        &self.letters
    }

    /// The newest metadata by which a dead letter became due. Older metadata may lack the group's dead letter topic.
    pub fn letters_seen(&self) -> ImageVersion {
        self.letters_seen
    }

    /// The encoded [`ShareRanges`]. Empty if there are none.
    pub fn export(&self) -> Bytes {
        let ranges = ShareRanges { progress: self.progress.clone(), letters: self.letters.clone() };
        if self.ranges() == 0 { Bytes::new() } else { ranges.to_bytes().into() }
    }

    pub(super) fn progress(&self) -> &Ranges<Progress> {
        &self.progress
    }

    fn ranges(&self) -> usize {
        self.progress.len() + self.letters.len()
    }

    fn settle(&mut self, span: Span, change: Change, seen: ImageVersion) {
        let unpassed = span.since(self.start);
        match change {
            Change::Failed(deliveries) => self.progress.set(unpassed, Progress::Failed(deliveries)),
            Change::Done => self.progress.set(unpassed, Progress::Done),
            Change::LetterDue(letter) => {
                self.progress.set(unpassed, Progress::AwaitsLetter);
                self.letters.set(span, letter);
                self.letters_seen = self.letters_seen.max(seen);
            }
            Change::LetterStored => {
                self.letters.remove(span);
                let waiting = self.progress.within(span).filter(|(_, progress)| *progress == Progress::AwaitsLetter);
                for (span, _) in waiting.collect::<Vec<_>>() {
                    self.progress.set(span, Progress::Done);
                }
            }
        }
    }

    /// Moves the start to at least `to`, and then past the records that are done.
    fn advance(&mut self, to: Offset) {
        self.start = self.start.max(to);
        let next = self.progress.within(Span::ALL.since(self.start)).next();
        if let Some((span, Progress::Done)) = next.filter(|(span, _)| span.start == self.start) {
            self.start = span.end;
        }
        self.progress.remove(Span::ALL.before(self.start));
    }
}

/// The delivery states of all share groups in one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShareStates {
    groups: BTreeMap<GroupName, ShareState>,
    /// The highest epoch of any `Drop`. It fences late resets of all groups without a state, so none needs a tombstone.
    dropped: StateEpoch,
    /// The number of groups, by owner.
    counts: FairLimits,
    bytes: FairLimits,
}

impl ShareStates {
    pub fn get(&self, group: &GroupName) -> Option<&ShareState> {
        self.groups.get(group)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&GroupName, &ShareState)> {
        self.groups.iter()
    }

    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// The result of a `Reset` or `Drop` that was just applied.
    pub fn reply_to(&self, command: &ShareCommand) -> StateReply {
        match (self.groups.get(&command.group), &command.action) {
            (Some(_), ShareAction::Reset { keeps: true, .. }) | (None, ShareAction::Drop) => StateReply::Applied,
            (Some(state), ShareAction::Reset { .. }) if state.epoch == command.epoch => StateReply::Applied,
            (Some(state), _) => StateReply::Passed(state.epoch),
            (None, _) if command.epoch <= self.dropped => StateReply::Passed(self.dropped),
            (None, _) => StateReply::Full,
        }
    }

    /// `own` is the group's [`Locks::charge`](super::Locks::charge), and `all` that of all groups together.
    pub fn lockable(&self, state: &ShareState, own: u64, all: u64) -> Lockable {
        let locks = |bytes: usize| (bytes / LOCK_BYTES) as u64;
        let free = locks(BYTES_MAX.saturating_sub(self.bytes.total())).saturating_sub(all);
        let share = state.owner.map_or(free, |_| free.saturating_sub(locks(self.bytes.of(state.owner)) + own) / 2);
        let granted = RANGES_GRANTED.saturating_sub(state.ranges() as u64 + own);
        // The first offsets add few ranges, and the start takes those along. Only letters can stay behind it.
        let has_old_letters = state.letters.within(Span::ALL.before(state.start)).next().is_some();
        Lockable {
            fresh: share.saturating_sub(REDELIVERY_LOCKS).max(granted),
            again: share.max(granted),
            granted: Span::ALL.since(state.start).take(if has_old_letters { 0 } else { RANGES_GRANTED }).end,
        }
    }

    /// `log` spans the partition's records.
    pub(in crate::partition) fn apply(&mut self, ShareCommand { group, epoch, action }: ShareCommand, log: Span) {
        self.count(&group, false);
        match (action, self.groups.get_mut(&group)) {
            (ShareAction::Reset { start, keeps, .. }, Some(state)) if epoch > state.epoch => {
                state.epoch = epoch;
                if !keeps {
                    (state.start, state.progress) = (start.clamp(log.start, log.end), Ranges::default());
                }
            }
            (ShareAction::Reset { start, owner, .. }, None) if epoch > self.dropped => {
                if self.counts.has_room(owner, 1, GROUPS_MAX) && self.bytes.has_room(owner, 0, BYTES_MAX) {
                    let start = start.clamp(log.start, log.end);
                    self.groups.insert(group.clone(), ShareState { owner, epoch, start, ..ShareState::default() });
                }
            }
            (ShareAction::Drop, state) => {
                if state.is_none_or(|state| state.epoch <= epoch) {
                    self.groups.remove(&group);
                    self.dropped = self.dropped.max(epoch);
                }
            }
            (ShareAction::Settle { changes, seen }, Some(state)) if epoch == state.epoch => {
                changes.into_iter().for_each(|(span, change)| state.settle(span.before(log.end), change, seen));
                state.advance(log.start);
            }
            (ShareAction::Reset { .. } | ShareAction::Settle { .. }, _) => {}
        }
        self.count(&group, true);
    }

    /// Gives a group the ranges of a backup, unless it has progress of its own. `log` spans the partition's records.
    pub(in crate::partition) fn import(
        &mut self,
        (group, ranges): &(GroupName, ShareRanges),
        seen: ImageVersion,
        log: Span,
    ) -> Result<(), ErrorCode> {
        let state = self.groups.get_mut(group).ok_or(ErrorCode::GroupIdNotFound)?;
        if !state.progress.is_empty() {
            return Ok(());
        }
        let mut imported = ShareState { letters_seen: seen, ..state.clone() };
        ranges.progress.within(log).for_each(|(span, progress)| imported.progress.set(span, progress));
        ranges.letters.within(Span::ALL.before(log.end)).for_each(|(span, letter)| imported.letters.set(span, letter));
        imported.advance(log.start);
        let (before, after) = (bytes_of(group, state), bytes_of(group, &imported));
        if self.bytes.total() - before + after > IMPORTED_BYTES_MAX {
            return Err(ErrorCode::MessageTooLarge);
        }
        self.bytes.resize(state.owner, before, after);
        *state = imported;
        Ok(())
    }

    /// Moves every start that the log start has passed.
    pub(in crate::partition) fn follow_log_start(&mut self, log_start: Offset) {
        for (group, state) in &mut self.groups {
            let before = bytes_of(group, state);
            state.advance(log_start);
            self.bytes.resize(state.owner, before, bytes_of(group, state));
        }
    }

    /// Adds a group to the shares of its owner, or takes it out.
    fn count(&mut self, group: &GroupName, adds: bool) {
        let Some(state) = self.groups.get(group) else { return };
        let (before, after, bytes) = (usize::from(!adds), usize::from(adds), bytes_of(group, state));
        self.counts.resize(state.owner, before, after);
        self.bytes.resize(state.owner, before * bytes, after * bytes);
    }
}

fn bytes_of(group: &GroupName, state: &ShareState) -> usize {
    STATE_BYTES + group.as_str().len() + state.ranges() * RANGE_BYTES
}

impl Codec for ShareStates {
    const BYTES_MIN: usize = 12;

    fn encode(&self, out: &mut Vec<u8>) {
        self.groups.encode(out);
        self.dropped.encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let groups: BTreeMap<GroupName, ShareState> = from.read()?;
        let counts = groups.values().map(|state| (state.owner, 1)).collect();
        let bytes = groups.iter().map(|(group, state)| (state.owner, bytes_of(group, state))).collect();
        Ok(Self { groups, dropped: from.read()?, counts, bytes })
    }
}
