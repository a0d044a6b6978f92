use std::time::Duration;

use kauri_base::{ids::Term, time::Monotonic};
use kauri_replication::command::StateMachine;

use super::{Coordinator, commit, id, join, join_as, leave, sync};
use crate::coordinator::group::{
    classic::Phase,
    commands::{Action, GroupCommand},
    reply::Refusal,
    state::GroupsState,
    timers::Timers,
};

const DELAY: Duration = Duration::from_secs(3);

/// A coordinator whose commands are applied when they are due.
struct Timed {
    coordinator: Coordinator,
    timers: Timers,
    now: Monotonic,
}

impl Timed {
    fn new(coordinator: Coordinator) -> Self {
        let now = Monotonic(7);
        Self { timers: new_leader(now, &coordinator.state), coordinator, now }
    }

    fn submit(&mut self, action: Action) -> u64 {
        let token = self.coordinator.submit(action);
        self.timers.changed(self.now, &Coordinator::name());
        self.apply_due();
        token
    }

    fn apply_due(&mut self) {
        loop {
            let mut due = Vec::new();
            self.timers.poll(self.now, &self.coordinator.state, &mut due);
            if due.is_empty() {
                return;
            }
            for GroupCommand { group, action, .. } in due {
                self.coordinator.execute(action).unwrap();
                self.timers.changed(self.now, &group);
            }
        }
    }

    /// Lets time pass, from one deadline to the next.
    fn pass(&mut self, seconds: u64) {
        self.apply_due();
        let end = self.now + Duration::from_secs(seconds);
        while let Some(due) = self.timers.next_deadline().filter(|due| *due <= end) {
            assert!(due > self.now, "a poll leaves no overdue timer");
            self.now = due;
            self.apply_due();
        }
        self.now = end;
    }

    fn phase(&self) -> Phase {
        self.coordinator.group().phase()
    }
}

#[test]
fn a_first_generation_waits_for_members_as_long_as_more_come() {
    let mut group = Timed::new(Coordinator::default());
    for (member, seconds) in [("a", 2), ("b", 2), ("c", 2)] {
        group.submit(join(member, true));
        group.pass(seconds);
        assert_eq!(group.phase(), Phase::PreparingRebalance);
    }
    group.pass(1);
    assert_eq!((group.phase(), group.coordinator.group().generation()), (Phase::CompletingRebalance, 1));
}

#[test]
fn the_next_generation_forms_as_soon_as_everybody_has_joined() {
    let mut group = Timed::new(Coordinator::stable(&["a", "b"]));
    group.submit(join("c", true));
    group.submit(join("a", false));
    assert_eq!(group.phase(), Phase::PreparingRebalance);
    group.submit(join("b", false));
    assert_eq!((group.phase(), group.coordinator.group().generation()), (Phase::CompletingRebalance, 2));
}

#[test]
fn a_rebalance_waits_for_a_pending_member_id() {
    let mut group = Timed::new(Coordinator::stable(&["a"]));
    let name = Coordinator::name();
    assert!(group.timers.add_pending_id(group.now, None, &name, id("b"), Duration::from_secs(10)));
    group.submit(join("a", false));
    assert_eq!(group.phase(), Phase::PreparingRebalance);
    assert!(group.timers.is_pending_id(&name, &id("b")));
    group.submit(join("b", true));
    assert_eq!((group.phase(), group.coordinator.group().members().len()), (Phase::CompletingRebalance, 2));
    assert!(!group.timers.is_pending_id(&name, &id("b")), "a joined member's id is no longer pending");

    group.timers.add_pending_id(group.now, None, &name, id("c"), Duration::from_secs(10));
    group.coordinator.settle(&["a", "b"]);
    group.submit(join("a", false));
    group.submit(join("b", false));
    group.pass(9);
    assert_eq!(group.phase(), Phase::PreparingRebalance);
    group.pass(1);
    assert_eq!(group.phase(), Phase::CompletingRebalance, "the wait for a pending id times out");
}

#[test]
fn a_pending_member_id_of_an_empty_group_expires() {
    let mut group = Timed::new(Coordinator::default());
    let name = Coordinator::name();
    group.timers.add_pending_id(group.now, None, &name, id("a"), Duration::from_secs(10));
    assert!(group.timers.remove_pending_id(group.now, &name, &id("a")));
    assert!(!group.timers.remove_pending_id(group.now, &name, &id("a")));
    group.timers.add_pending_id(group.now, None, &name, id("a"), Duration::from_secs(10));
    group.pass(10);
    assert!(!group.timers.is_pending_id(&name, &id("a")));
    assert_eq!(group.timers.next_deadline(), None);
}

#[test]
fn only_members_without_heartbeats_expire() {
    let mut group = Timed::new(Coordinator::stable(&["a", "b"]));
    group.apply_due();
    for _ in 0..5 {
        group.pass(20);
        group.timers.renew_session(group.now, &Coordinator::name(), &id("a"));
    }
    let members = group.coordinator.group().members();
    assert!(members.contains_key(&id("a")) && !members.contains_key(&id("b")));
    assert_eq!(group.phase(), Phase::PreparingRebalance, "removing a member starts a rebalance");
}

#[test]
fn members_that_miss_the_join_or_sync_deadline_are_removed() {
    let mut group = Timed::new(Coordinator::stable(&["a", "b"]));
    group.submit(join("a", false));
    for _ in 0..29 {
        group.pass(10);
        group.timers.renew_session(group.now, &Coordinator::name(), &id("b"));
    }
    assert_eq!(group.phase(), Phase::PreparingRebalance);
    group.pass(10);
    assert_eq!((group.phase(), group.coordinator.group().members().len()), (Phase::CompletingRebalance, 1));
    for _ in 0..30 {
        group.timers.renew_session(group.now, &Coordinator::name(), &id("a"));
        group.pass(10);
    }
    assert!(group.coordinator.state.get(&Coordinator::name()).is_none_or(|group| group.member_count() == 0));
}

/// The generation's deadline for SyncGroup has long passed when the member returns.
#[test]
fn a_static_member_that_comes_back_late_stays() {
    let mut coordinator = Coordinator::default();
    coordinator.submit(Action::Join(join_as("s-1", true, Some("s"), &[("range", "orders")])));
    coordinator.complete();
    coordinator.settle(&["s-1"]);
    let mut group = Timed::new(coordinator);
    for _ in 0..100 {
        group.pass(10);
        group.timers.renew_session(group.now, &Coordinator::name(), &id("s-1"));
    }
    group.submit(Action::Join(join_as("s-2", true, Some("s"), &[("range", "orders")])));
    group.pass(40);
    assert_eq!((group.phase(), group.coordinator.group().members().len()), (Phase::Stable, 1));
}

/// A member sends no heartbeats while its SyncGroup request is pending.
#[test]
fn the_session_restarts_when_a_pending_sync_fails() {
    let mut coordinator = Coordinator::default();
    coordinator.submit(join("a", true));
    coordinator.submit(join("b", true));
    coordinator.complete();
    let mut group = Timed::new(coordinator);
    group.submit(Action::Sync(sync("b", 1, &["a", "b"])));
    for _ in 0..6 {
        group.pass(10);
        group.timers.renew_session(group.now, &Coordinator::name(), &id("a"));
    }
    group.submit(join("c", true));
    group.pass(40);
    assert!(group.coordinator.group().members().contains_key(&id("b")));
}

/// A failover loses no state and causes no rebalance.
#[test]
fn a_new_coordinator_restarts_all_sessions() {
    let mut group = Timed::new(Coordinator::stable(&["a", "b"]));
    group.apply_due();
    group.pass(40);
    group.timers = new_leader(group.now, &group.coordinator.state);
    group.apply_due();
    group.pass(40);
    assert_eq!(group.phase(), Phase::Stable);
    assert_eq!(group.coordinator.group().heartbeat(1, &id("b"), None), Ok(()));
    group.coordinator.execute(commit(Some("b"), 1, 3)).unwrap();
    group.submit(leave("a"));
    assert_eq!(group.coordinator.group().heartbeat(1, &id("b"), None), Err(Refusal::RebalanceInProgress));
}

#[test]
fn a_dead_member_expires_although_no_coordinator_lasts_for_a_session() {
    let mut group = Timed::new(Coordinator::stable(&["a", "b"]));
    for round in 1..=20 {
        group.timers = new_leader(group.now, &group.coordinator.state);
        group.pass(7);
        if round % 3 == 0 {
            group.timers.renew_session(group.now, &Coordinator::name(), &id("a"));
        }
        group.pass(3);
        let stay = ["a", "b"].map(|member| group.coordinator.group().members().contains_key(&id(member)));
        assert_eq!(stay, [true, round < 9], "after {round} times 10 s");
    }
}

/// The coordinator fails during a rebalance, and the members retry at the next one.
#[test]
fn a_rebalance_goes_on_at_the_next_coordinator() {
    let mut group = Timed::new(Coordinator::stable(&["a", "b"]));
    group.submit(join("a", false));
    group.timers = new_leader(group.now, &group.coordinator.state);
    group.apply_due();
    group.submit(join("b", false));
    let lost = group.submit(Action::Sync(sync("b", 2, &["a", "b"])));
    group.timers = new_leader(group.now, &group.coordinator.state);
    group.coordinator.responses.clear();
    let a = group.submit(join("a", false));
    assert_eq!(group.coordinator.joined(a).generation, 2, "the join survives the coordinator change");
    let again = group.submit(Action::Sync(sync("b", 2, &["a", "b"])));
    group.submit(Action::Sync(sync("a", 2, &["a", "b"])));
    assert_eq!(group.coordinator.assigned(again), "b");
    assert!(group.coordinator.responses.contains_key(&lost));
    assert_eq!(group.coordinator.group().generation(), 2);
}

/// The member's JoinGroup request fails with the coordinator, and the member never repeats it.
#[test]
fn a_request_to_an_earlier_coordinator_keeps_no_member_alive() {
    let mut group = Timed::new(Coordinator::stable(&["a", "b"]));
    group.submit(join("a", false));
    group.timers = Timers::new(Term(2), DELAY);
    group.timers.changed(group.now, &Coordinator::name());
    group.pass(40);
    group.timers.renew_session(group.now, &Coordinator::name(), &id("b"));
    group.submit(join("b", false));
    assert_eq!(group.phase(), Phase::CompletingRebalance);
    group.pass(5);
    assert_eq!(group.coordinator.group().members().keys().collect::<Vec<_>>(), [&id("b")]);
}

fn new_leader(now: Monotonic, state: &GroupsState) -> Timers {
    let mut timers = Timers::new(Term(1), DELAY);
    state.on_leader().iter().for_each(|watch| timers.changed(now, &watch.0));
    timers
}
