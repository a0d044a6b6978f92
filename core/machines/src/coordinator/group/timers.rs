//! The session and rebalance timers of all types of groups, and the heartbeat intervals that members are told.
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
    ids::{ConnectionId, Term, UserId},
    limits::PENDING_MEMBER_IDS_MAX,
    time::{Monotonic, earliest},
};

use super::{
    any_group::{Group, Session},
    classic::{ClassicGroup, Phase},
    commands::{Action, CompleteJoin, ExpireMember, ExpireSync, GroupCommand, RecordSilence, RespondToJoins},
    member::{Member, RebalanceStep},
    names::{GroupName, MemberId},
    state::GroupsState,
};

/// The retry interval for a proposed command that was not applied.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A member's time without a heartbeat is replicated in steps of this length. Clients send one every 3 s by default.
const SILENCE_STEP: Duration = Duration::from_secs(5);
/// A pending member id keeps its group's name in memory, so this many bytes of name count as one id towards the limit.
const NAME_BYTES_PER_ID: usize = 256;
/// The timer of a group takes the memory of this many pending ids.
const IDS_PER_TIMER: usize = 8;
/// How long a join waits for a target that includes its member.
const JOIN_DEFERRAL: Duration = Duration::from_millis(500);
/// The heartbeat interval of a member that is new or waits for a partition, and for how long it gets that.
const SHORT_INTERVAL: Duration = Duration::from_millis(100);
const SHORT_INTERVALS_FOR: Duration = Duration::from_secs(3);
/// The range of the usual heartbeat interval. Members learn of changes only by heartbeat, so it is as short as
/// [`HEARTBEATS_PER_SECOND`] allows.
const INTERVAL_MIN: Duration = Duration::from_millis(500);
const INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The heartbeats that one node should get.
const HEARTBEATS_PER_SECOND: u32 = 1000;

/// The heartbeat interval of settled members, if a node has `members` of them. A session survives two lost heartbeats.
pub fn usual_interval(members: usize, session: Duration) -> Duration {
    let spread = Duration::from_secs(members as u64) / HEARTBEATS_PER_SECOND;
    spread.clamp(INTERVAL_MIN, INTERVAL_MAX).min(session / 3)
}

#[derive(Debug)]
pub struct Timers {
    /// The term of this leadership.
    term: Term,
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
    last_growth: Monotonic,
    member_timers: BTreeMap<MemberId, MemberTimer>,
    /// When the next [`RecordSilence`] is due.
    record_at: Monotonic,
    /// Pending member ids, issued but not yet joined, with their deadlines (KIP-394). A rebalance waits for them.
    pending_ids: BTreeMap<MemberId, Monotonic>,
    /// The user who got the latest pending id.
    pending_id_user: Option<UserId>,
}

/// What only the leader knows about a member.
#[derive(Debug)]
pub struct MemberTimer {
    last_heartbeat: LastHeartbeat,
    /// Since when the member has a pending request.
    waits_since: Option<Monotonic>,
    /// The epoch in which the member must revoke or rejoin, and since when.
    rebalancing_since: Option<(i32, Monotonic)>,
    /// The end of its short heartbeat intervals; `None` if the member is settled and has the usual one.
    short_interval_until: Option<Monotonic>,
    /// The connection of its last heartbeat command, and the newest connection of any heartbeat.
    connections: Option<(ConnectionId, ConnectionId)>,
}

impl MemberTimer {
    fn new(last_heartbeat: LastHeartbeat) -> Self {
        Self {
            last_heartbeat,
            waits_since: None,
            rebalancing_since: None,
            short_interval_until: None,
            connections: None,
        }
    }

    /// The time until the member's next heartbeat.
    pub fn interval(&mut self, now: Monotonic, has_joined: bool, is_settled: bool, usual: Duration) -> Duration {
        if has_joined || !is_settled && self.short_interval_until.is_none() {
            self.short_interval_until = Some(now + SHORT_INTERVALS_FOR);
        }
        if self.short_interval_until.is_some_and(|until| now < until) {
            return usual.min(SHORT_INTERVAL);
        }
        self.short_interval_until = self.short_interval_until.filter(|_| !is_settled);
        usual
    }

    /// Whether the member's last heartbeat command came on another connection, which its response went to.
    pub fn has_reconnected(&self, connection: ConnectionId) -> bool {
        self.connections.is_some_and(|(last, _)| last != connection)
    }

    /// Notes the connection of a heartbeat command. Returns whether the member has used a newer one, unless this is its
    /// second request in a row on the older one.
    pub fn note_connection(&mut self, connection: ConnectionId) -> bool {
        let (last, newest) = self.connections.unwrap_or((connection, connection));
        self.connections = Some((connection, newest.max(connection)));
        connection < newest && connection != last
    }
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
    pub fn new(term: Term, initial_delay: Duration) -> Self {
        Self { term, initial_delay, groups: BTreeMap::new(), due: BTreeSet::new() }
    }

    pub fn next_deadline(&self) -> Option<Monotonic> {
        self.due.first().map(|(due, _)| *due)
    }

    /// Restarts a member's session timer.
    pub fn renew_session(&mut self, now: Monotonic, group: &GroupName, member: &MemberId) {
        if let Some(timer) = self.groups.get_mut(group).and_then(|timer| timer.member_timers.get_mut(member)) {
            timer.last_heartbeat = LastHeartbeat::at(now);
        }
    }

    /// The timers of a member of the applied state.
    pub fn member(&mut self, now: Monotonic, group: &GroupName, member: &MemberId) -> Option<&mut MemberTimer> {
        let members = &mut self.groups.get_mut(group)?.member_timers;
        Some(members.entry(member.clone()).or_insert_with(|| MemberTimer::new(LastHeartbeat::at(now))))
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
        while self.pending_ids().map(|(.., weight)| weight).sum::<usize>() >= PENDING_MEMBER_IDS_MAX {
            let Some(evicted) = self.eviction_candidate(user, group) else { return false };
            // The client of the evicted id requests a new one.
            let mut timer = self.take(&evicted).expect("a group with pending member ids has a timer");
            timer.pending_ids.pop_first();
            self.set(&evicted, now, timer);
        }
        let mut timer = self.take(group).unwrap_or_default();
        timer.pending_ids.insert(member, now + time);
        timer.pending_id_user = user;
        self.set(group, now, timer);
        true
    }

    /// Each group with pending ids, their user, and their weight against the limit.
    fn pending_ids(&self) -> impl Iterator<Item = (&GroupName, Option<UserId>, usize)> {
        let holding = self.groups.iter().filter(|(_, timer)| !timer.pending_ids.is_empty());
        holding.map(|(name, timer)| {
            (
                name,
                timer.pending_id_user,
                IDS_PER_TIMER.max(timer.pending_ids.len() * (1 + name.as_str().len() / NAME_BYTES_PER_ID)),
            )
        })
    }

    /// Picks the group that loses a pending member id: the one with the most ids, among the groups of the user with the
    /// most ids. `None` if that is `group`. This way no user or group starves the others.
    fn eviction_candidate(&self, user: Option<UserId>, group: &GroupName) -> Option<GroupName> {
        let mut by_user = BTreeMap::new();
        self.pending_ids().for_each(|(_, user, weight)| *by_user.entry(user).or_insert(0) += weight);
        let (most, _) = by_user.into_iter().max_by_key(|(other, weight)| (*weight, *other == user))?;
        let of_user = self.pending_ids().filter(|(_, user, _)| *user == most);
        let (name, ..) = of_user.max_by_key(|(name, _, weight)| (*weight, *name == group))?;
        (name != group).then(|| name.clone())
    }

    /// Whether the member id is pending.
    pub fn is_pending_id(&self, group: &GroupName, member: &MemberId) -> bool {
        self.groups.get(group).is_some_and(|timer| timer.pending_ids.contains_key(member))
    }

    /// Drops a pending member id. Returns whether it existed.
    pub fn remove_pending_id(&mut self, now: Monotonic, group: &GroupName, member: &MemberId) -> bool {
        let Some(mut timer) = self.take(group) else { return false };
        let was_pending = timer.pending_ids.remove(member).is_some();
        self.set(group, now, timer);
        was_pending
    }

    /// Schedules a check of the group after a command was applied to it.
    pub fn changed(&mut self, now: Monotonic, group: &GroupName) {
        let timer = self.take(group).unwrap_or_default();
        self.set(group, now, timer);
    }

    /// The commands that are due.
    pub fn poll(&mut self, now: Monotonic, state: &GroupsState, out: &mut Vec<GroupCommand>) {
        while self.due.first().is_some_and(|(due, _)| *due <= now) {
            let (_, name) = self.due.pop_first().expect("the deadline queue is not empty");
            let mut timer = self.groups.remove(&name).expect("a group with a deadline has a timer");
            timer.pending_ids.retain(|_, until| *until > now);
            let due = match state.get(&name) {
                Some(group) => timer.emit_due(now, self.term, self.initial_delay, group, |action| {
                    out.push(GroupCommand { group: name.clone(), user: None, action });
                }),
                // The group does not exist, so only pending ids can expire.
                None => timer.pending_ids.values().min().copied(),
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
    fn emit_due(
        &mut self,
        now: Monotonic,
        term: Term,
        initial_delay: Duration,
        group: &Group,
        mut command: impl FnMut(Action),
    ) -> Option<Monotonic> {
        let sessions = group.sessions();
        self.sync_with(now, term, group, &sessions);
        let step = match group.classic() {
            Some(group) => self.rebalance_step(now, initial_delay, group),
            None => {
                let held_since = self.member_timers.values().filter_map(|member| member.waits_since).min();
                held_since.map(|since| (since + JOIN_DEFERRAL, Action::RespondToJoins(RespondToJoins)))
            }
        };
        // Both are ordered by member id.
        let members = || sessions.iter().zip(self.member_timers.values());
        if self.record_at <= now {
            let changed = members().filter_map(|(session, timer)| {
                let silent_ms = timer.last_heartbeat.silent_ms(now);
                (silent_ms != session.silent_ms).then(|| (session.id.clone(), silent_ms))
            });
            let members: Vec<_> = changed.collect();
            if !members.is_empty() {
                command(Action::RecordSilence(RecordSilence { members }));
            }
            self.record_at = now + SILENCE_STEP;
        }
        let mut next = (!sessions.is_empty()).then_some(self.record_at);
        let mut at = |due: Monotonic, action: Action| {
            if due <= now {
                command(action);
                next = earliest(next, Some(now + RETRY_INTERVAL));
            } else {
                next = earliest(next, Some(due));
            }
        };
        if let Some((due, action)) = step {
            at(due, action);
        }
        for (Session { id, profile, active, .. }, timer) in members().filter(|(_, timer)| timer.waits_since.is_none()) {
            let expires = timer.last_heartbeat.expires(Duration::from_millis(profile.session_timeout.into()));
            let rebalance_timeout = Duration::from_millis(profile.rebalance_timeout.into());
            let due = timer.rebalancing_since.map_or(expires, |(_, since)| expires.min(since + rebalance_timeout));
            at(due, Action::ExpireMember(ExpireMember { member: (*id).clone(), active: *active }));
        }
        self.pending_ids.values().fold(next, |next, until| earliest(next, Some(*until)))
    }

    /// The command that ends the current phase of a classic group, and when it is due.
    fn rebalance_step(
        &self,
        now: Monotonic,
        initial_delay: Duration,
        group: &ClassicGroup,
    ) -> Option<(Monotonic, Action)> {
        let generation = group.generation();
        let formation = self.since + Duration::from_millis(group.rebalance_timeout().into());
        let is_absent_static = |member: &Member| member.profile.instance.is_some() && !member.has_joined();
        match group.phase() {
            Phase::Empty => None,
            // The command would change nothing, and be due again as soon as it is applied.
            Phase::PreparingRebalance if group.members().values().all(is_absent_static) => None,
            Phase::PreparingRebalance => {
                let is_awaited = !group.has_all_joined() || !self.pending_ids.is_empty();
                let ready = match (group.is_first_generation(), is_awaited) {
                    (true, _) => formation.min(self.last_growth + initial_delay),
                    (false, true) => formation,
                    (false, false) => now,
                };
                Some((ready, Action::CompleteJoin(CompleteJoin { generation })))
            }
            Phase::CompletingRebalance | Phase::Stable => {
                let is_silent = |member: &Member| member.step == RebalanceStep::AwaitingSync;
                let is_unreachable = group.members().values().any(is_silent);
                is_unreachable.then_some((formation, Action::ExpireSync(ExpireSync { generation })))
            }
        }
    }

    /// Updates the timers from the group's current state. Afterwards `member_timers` has exactly the group's members.
    fn sync_with(&mut self, now: Monotonic, term: Term, group: &Group, sessions: &[Session<'_>]) {
        let phase = group.classic().map(|group| (group.phase(), group.generation()));
        if self.phase != phase {
            // The deadline for SyncGroup does not restart when the group becomes stable.
            let is_formed = self.phase == Some((Phase::CompletingRebalance, group.epoch()));
            if !is_formed || phase != Some((Phase::Stable, group.epoch())) {
                self.since = now;
            }
            self.phase = phase;
        }
        if sessions.len() > self.members {
            self.last_growth = now;
        }
        self.members = sessions.len();
        self.pending_ids.retain(|id, _| group.profile(id).is_none());
        self.member_timers.retain(|id, _| group.profile(id).is_some());
        for session in sessions {
            let last_heartbeat =
                LastHeartbeat { at: now, silent_before: Duration::from_millis(session.silent_ms.into()) };
            let timer =
                self.member_timers.entry(session.id.clone()).or_insert_with(|| MemberTimer::new(last_heartbeat));
            // A member with a pending request sends no heartbeats, so its session restarts at the response. A request
            // to an earlier leader has failed: if its member is alive, it sends another one.
            let is_waiting = session.waiter.is_some_and(|waiter| waiter.term == term);
            if is_waiting || timer.waits_since.is_some() {
                timer.last_heartbeat = LastHeartbeat::at(now);
            }
            timer.waits_since = is_waiting.then(|| timer.waits_since.unwrap_or(now));
            let known = |epoch| timer.rebalancing_since.filter(|(known, _)| *known == epoch).unwrap_or((epoch, now));
            timer.rebalancing_since = session.rebalancing_epoch.map(known);
        }
    }
}
