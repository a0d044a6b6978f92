//! The session and rebalance timers of the group coordinator.
//!
//! The timers exist only on the partition's leader, and produce commands. A new leader restarts all sessions, so a
//! failover expires no member. Long heartbeat gaps are replicated, and a member also expires after two session timeouts
//! of silence across leaders. Frequent elections would otherwise keep a dead member forever.
//!
//! Invariant: a group with pending work has one deadline, no later than that work is due.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_base::{
    ids::UserId,
    limits::GROUP_IDS_GIVEN_MAX,
    time::{Monotonic, earliest},
};

use super::{
    classic::{ClassicGroup, Phase},
    commands::{Action, CompleteJoin, ExpireMember, ExpireSync, GroupCommand, RecordSilence},
    member::{Member, RebalanceStep},
    names::{GroupName, MemberId},
    state::GroupsState,
};

/// The retry interval for a proposed command that was not applied.
const REPEAT: Duration = Duration::from_secs(1);
/// A member's time without a heartbeat is replicated in steps of this length. Clients send one every 3 s by default.
const SILENCE_STEP: Duration = Duration::from_secs(5);
/// A pending member id keeps its group's name in memory, so this many bytes of name count as one id towards the limit.
const NAME_BYTES_PER_ID: usize = 256;

#[derive(Debug)]
pub struct Timers {
    /// How long a first generation waits for more members after each join (`group.initial.rebalance.delay.ms`).
    initial_delay: Duration,
    groups: BTreeMap<GroupName, Timer>,
    due: BTreeSet<(Monotonic, GroupName)>,
}

#[derive(Debug, Default)]
struct Timer {
    due: Monotonic,
    /// The group's phase and generation at the last check.
    phase: Option<(Phase, i32)>,
    since: Monotonic,
    members: usize,
    /// When the number of members last grew.
    grew: Monotonic,
    heard: BTreeMap<MemberId, LastHeartbeat>,
    /// When the next [`RecordSilence`] is due.
    record_at: Monotonic,
    /// Members that had a pending request at the last check.
    waited: BTreeSet<MemberId>,
    /// Pending member ids, issued but not yet joined, with their deadlines (KIP-394). A rebalance waits for them.
    given: BTreeMap<MemberId, Monotonic>,
    /// The user who got the latest pending id.
    given_to: Option<UserId>,
}

#[derive(Clone, Copy, Debug)]
struct LastHeartbeat {
    /// The member's last heartbeat, or the start of this leadership.
    at: Monotonic,
    /// The time without a heartbeat under earlier leaders.
    silent_before: Duration,
}

impl LastHeartbeat {
    fn at(at: Monotonic) -> Self {
        Self { at, silent_before: Duration::ZERO }
    }

    fn expires(self, session: Duration) -> Monotonic {
        self.at + session.min(session.saturating_mul(2).saturating_sub(self.silent_before))
    }

    fn silent_ms(self, now: Monotonic) -> u32 {
        let silence = self.silent_before + now.since(self.at);
        if silence < SILENCE_STEP { 0 } else { u32::try_from(silence.as_millis()).unwrap_or(u32::MAX) }
    }
}

impl Timers {
    pub fn new(initial_delay: Duration) -> Self {
        Self { initial_delay, groups: BTreeMap::new(), due: BTreeSet::new() }
    }

    pub fn next_deadline(&self) -> Option<Monotonic> {
        self.due.first().map(|(due, _)| *due)
    }

    /// Restarts a member's session timer.
    pub fn heard(&mut self, now: Monotonic, group: &GroupName, member: &MemberId) {
        if let Some(heard) = self.groups.get_mut(group).and_then(|timer| timer.heard.get_mut(member)) {
            *heard = LastHeartbeat::at(now);
        }
    }

    /// Registers a pending member id that is valid for `time`. Returns false if there are too many.
    pub fn add_pending_id(
        &mut self,
        now: Monotonic,
        user: Option<UserId>,
        group: &GroupName,
        member: MemberId,
        time: Duration,
    ) -> bool {
        while self.given().map(|(.., weight)| weight).sum::<usize>() >= GROUP_IDS_GIVEN_MAX {
            let Some(loser) = self.eviction_candidate(user, group) else { return false };
            // The client of the evicted id requests a new one.
            let mut timer = self.take(&loser).expect("it holds ids");
            timer.given.pop_first();
            self.set(&loser, now, timer);
        }
        let mut timer = self.take(group).unwrap_or_default();
        timer.given.insert(member, now + time);
        timer.given_to = user;
        self.set(group, now, timer);
        true
    }

    /// Each group with pending ids, their user, and their weight against the limit.
    fn given(&self) -> impl Iterator<Item = (&GroupName, Option<UserId>, usize)> {
        let holding = self.groups.iter().filter(|(_, timer)| !timer.given.is_empty());
        holding.map(|(name, timer)| {
            (name, timer.given_to, timer.given.len() * (1 + name.as_str().len() / NAME_BYTES_PER_ID))
        })
    }

    /// Picks the group that loses a pending member id: the one with the most ids, among the groups of the user with the
    /// most ids. `None` if that is `group`. This way no user or group starves the others.
    fn eviction_candidate(&self, user: Option<UserId>, group: &GroupName) -> Option<GroupName> {
        let mut by_user = BTreeMap::new();
        self.given().for_each(|(_, user, weight)| *by_user.entry(user).or_insert(0) += weight);
        let (most, _) = by_user.into_iter().max_by_key(|(other, weight)| (*weight, *other == user))?;
        let of_user = self.given().filter(|(_, user, _)| *user == most);
        let (name, ..) = of_user.max_by_key(|(name, _, weight)| (*weight, *name == group))?;
        (name != group).then(|| name.clone())
    }

    /// Whether the member id is pending.
    pub fn is_given(&self, group: &GroupName, member: &MemberId) -> bool {
        self.groups.get(group).is_some_and(|timer| timer.given.contains_key(member))
    }

    /// Drops a pending member id. Returns whether it existed.
    pub fn take_back(&mut self, now: Monotonic, group: &GroupName, member: &MemberId) -> bool {
        let Some(mut timer) = self.take(group) else { return false };
        let was_given = timer.given.remove(member).is_some();
        self.set(group, now, timer);
        was_given
    }

    /// Schedules a check of the group after a command was applied to it.
    pub fn changed(&mut self, now: Monotonic, group: &GroupName) {
        let timer = self.take(group).unwrap_or_default();
        self.set(group, now, timer);
    }

    /// The commands that are due.
    pub fn poll(&mut self, now: Monotonic, state: &GroupsState, out: &mut Vec<GroupCommand>) {
        while self.due.first().is_some_and(|(due, _)| *due <= now) {
            let (_, name) = self.due.pop_first().expect("it was just seen");
            let mut timer = self.groups.remove(&name).expect("what is due is known");
            timer.given.retain(|_, until| *until > now);
            let due = match state.get(&name) {
                Some(group) => timer.look(now, self.initial_delay, group, |action| {
                    out.push(GroupCommand { group: name.clone(), user: None, action });
                }),
                // The group does not exist, so only pending ids can expire.
                None => timer.given.values().min().copied(),
            };
            if let Some(due) = due {
                self.set(&name, due, timer);
            } else if state.get(&name).is_some() {
                self.groups.insert(name, timer);
            }
        }
    }

    fn take(&mut self, group: &GroupName) -> Option<Timer> {
        let timer = self.groups.remove(group)?;
        self.due.remove(&(timer.due, group.clone()));
        Some(timer)
    }

    fn set(&mut self, group: &GroupName, due: Monotonic, mut timer: Timer) {
        timer.due = due;
        self.due.insert((due, group.clone()));
        self.groups.insert(group.clone(), timer);
    }
}

impl Timer {
    /// Emits the commands that are due, and returns the time of the next check.
    fn look(
        &mut self,
        now: Monotonic,
        initial_delay: Duration,
        group: &ClassicGroup,
        mut command: impl FnMut(Action),
    ) -> Option<Monotonic> {
        self.follow(now, group);
        let generation = group.generation();
        let formation = self.since + Duration::from_millis(group.rebalance_timeout().into());
        let step = match group.phase() {
            Phase::Empty => None,
            Phase::PreparingRebalance => {
                let is_awaited = !group.has_all_joined() || !self.given.is_empty();
                let ready = match (group.is_first_generation(), is_awaited) {
                    (true, _) => formation.min(self.grew + initial_delay),
                    (false, true) => formation,
                    (false, false) => now,
                };
                Some((ready, Action::CompleteJoin(CompleteJoin { generation })))
            }
            Phase::CompletingRebalance | Phase::Stable => {
                let is_silent = |member: &Member| member.place == RebalanceStep::AwaitingSync;
                let is_missed = group.members().values().any(is_silent);
                is_missed.then_some((formation, Action::ExpireSync(ExpireSync { generation })))
            }
        };
        if self.record_at <= now {
            self.record_at = now + SILENCE_STEP;
            let changed = group.members().iter().filter_map(|(id, member)| {
                let silent_ms = self.heard[id].silent_ms(now);
                (silent_ms != member.silent_ms).then(|| (id.clone(), silent_ms))
            });
            let members: Vec<_> = changed.collect();
            if !members.is_empty() {
                command(Action::RecordSilence(RecordSilence { members }));
            }
        }
        let mut next = (!group.members().is_empty()).then_some(self.record_at);
        let mut at = |due: Monotonic, action: Action| {
            if due <= now {
                command(action);
                next = earliest(next, Some(now + REPEAT));
            } else {
                next = earliest(next, Some(due));
            }
        };
        if let Some((due, action)) = step {
            at(due, action);
        }
        for (id, member) in group.members() {
            if member.waiter().is_none() {
                let session = Duration::from_millis(member.profile.session_timeout.into());
                let expire = ExpireMember { member: id.clone(), active: member.active };
                at(self.heard[id].expires(session), Action::ExpireMember(expire));
            }
        }
        self.given.values().fold(next, |next, until| earliest(next, Some(*until)))
    }

    /// Updates the timers from the group's current state.
    fn follow(&mut self, now: Monotonic, group: &ClassicGroup) {
        let members = group.members();
        let phase = Some((group.phase(), group.generation()));
        let (is_first_look, has_moved) = (self.phase.is_none(), self.phase != phase);
        if has_moved {
            // The deadline for SyncGroup does not restart when the group becomes stable.
            let is_formed = self.phase == Some((Phase::CompletingRebalance, group.generation()));
            if !is_formed || group.phase() != Phase::Stable {
                self.since = now;
            }
            self.phase = phase;
        }
        if members.len() > self.members {
            self.grew = now;
        }
        self.members = members.len();
        self.given.retain(|id, _| !members.contains_key(id));
        self.heard.retain(|id, _| members.contains_key(id));
        for (id, member) in members {
            let silent_before = Duration::from_millis(member.silent_ms.into());
            // A member with a pending request sends no heartbeats, so its session restarts at the response.
            let heard = self.heard.entry(id.clone()).or_insert(LastHeartbeat { at: now, silent_before });
            if member.waiter().is_some()
                || self.waited.contains(id)
                || has_moved && !is_first_look && member.place != RebalanceStep::Away
            {
                *heard = LastHeartbeat::at(now);
            }
        }
        self.waited =
            members.iter().filter(|(_, member)| member.waiter().is_some()).map(|(id, _)| id.clone()).collect();
    }
}
