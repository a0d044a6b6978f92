//! Tests of a consumer group member against a model coordinator.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_client::{
    Assignor, CommitMode, ConsumerConfig, GroupConfig, Rebalance,
    error::CommitError,
    sans_io::{CommitId, GroupConsumer},
};
use kauri_protocol::{error::ErrorCode, messages::Request, wire::Str};

use crate::support::{
    cluster_config,
    coordinator::{Group, partition_set},
    fill, with,
    world::{Loss, World},
};

const MINUTE: Duration = Duration::from_secs(60);
const SECOND: Duration = Duration::from_secs(1);

fn world() -> World {
    let mut world = World::new(&[1, 2, 3]);
    world.brokers.create("t", 3);
    world.brokers.group = Some(Group::new(2));
    for partition in 0..3 {
        fill(&mut world, partition, 1, 10);
    }
    world
}

fn group(world: &mut World) -> &mut Group {
    world.brokers.group.as_mut().unwrap()
}

fn config() -> GroupConfig {
    with(GroupConfig::new("g", ["t"]), |it| it.commits = CommitMode::Automatic { interval: SECOND })
}

fn member(config: GroupConfig) -> GroupConsumer {
    GroupConsumer::new(cluster_config(), ConsumerConfig::default(), config)
}

/// Processes `count` records, and takes one more without finishing it.
fn process(world: &mut World, member: &mut GroupConsumer, count: usize) {
    let mut done = 0;
    world.run_until(member, MINUTE, |member, _| {
        while done <= count && member.next_record().is_some() {
            done += 1;
        }
        done > count
    });
}

fn until(world: &mut World, member: &mut GroupConsumer, done: impl Fn(&mut GroupConsumer, &mut Group) -> bool) {
    world.run_until(member, MINUTE, |member, world| done(member, world.brokers.group.as_mut().unwrap()));
}

fn rebalance(world: &mut World, member: &mut GroupConsumer) -> Rebalance {
    let mut rebalance = None;
    until_rebalance(world, member, &mut rebalance);
    rebalance.unwrap()
}

fn until_rebalance(world: &mut World, member: &mut GroupConsumer, rebalance: &mut Option<Rebalance>) {
    world.run_until(member, MINUTE, |member, _| {
        *rebalance = member.next_rebalance();
        rebalance.is_some()
    });
}

fn result(world: &mut World, member: &mut GroupConsumer, commit: CommitId) -> Result<(), CommitError> {
    let mut result = None;
    world.run_until(member, MINUTE, |member, _| {
        result = member.next_committed();
        result.is_some()
    });
    let (id, result) = result.unwrap();
    assert_eq!(id, commit);
    result
}

fn committed(world: &mut World) -> i64 {
    group(world).committed.values().sum()
}

#[test]
fn only_processed_records_are_committed() {
    for assignor in [Assignor::Range, Assignor::RoundRobin, Assignor::Sticky, Assignor::CooperativeSticky] {
        let mut world = world();
        let mut member = member(with(config(), |it| it.assignors = vec![assignor]));
        assert_eq!(rebalance(&mut world, &mut member), Rebalance::Assigned(partition_set("t0 t1 t2")));
        process(&mut world, &mut member, 25);
        world.run(&mut member, 3 * SECOND);
        assert_eq!(committed(&mut world), 25, "{assignor:?}");
        member.close(true);
        until(&mut world, &mut member, |member, _| member.is_closed());
        assert_eq!(committed(&mut world), 26, "the application has marked the record as processed");
        assert!(group(&mut world).left);
        let mut next = self::member(config());
        assert_eq!(rebalance(&mut world, &mut next), Rebalance::Assigned(partition_set("t0 t1 t2")));
        let mut rest = 0;
        world.run(&mut next, SECOND);
        while next.next_record().is_some() {
            rest += 1;
        }
        assert_eq!(rest, 4, "the next member resumes at the committed offset");
    }
}

#[test]
fn a_coordinator_change_needs_no_rebalance() {
    let mut world = world();
    let mut member = member(config());
    process(&mut world, &mut member, 5);
    world.down(2);
    group(&mut world).node = 3;
    process(&mut world, &mut member, 5);
    until(&mut world, &mut member, |_, group| group.committed.values().sum::<i64>() >= 11);
    assert_eq!(group(&mut world).joins, 1);
}

#[test]
fn revocation_waits_for_the_application() {
    for assignor in [Assignor::Range, Assignor::CooperativeSticky] {
        let mut world = world();
        let mut member = member(with(config(), |it| it.assignors = vec![assignor]));
        rebalance(&mut world, &mut member);
        process(&mut world, &mut member, 3);
        group(&mut world).assigns = Some(partition_set("t0 t1"));
        group(&mut world).rebalance();
        world.run(&mut member, 10 * SECOND);
        assert!(!group(&mut world).is_stable() || assignor.is_cooperative(), "the application is still busy");
        let given = if assignor.is_cooperative() { "t2" } else { "t0 t1 t2" };
        assert_eq!(rebalance(&mut world, &mut member), Rebalance::Revoking(partition_set(given)));
        let joins = group(&mut world).joins;
        world.run(&mut member, 10 * SECOND);
        assert_eq!(group(&mut world).joins, joins, "the application is still processing the record");
        world.run_until(&mut member, MINUTE, |member, world| {
            member.next_rebalance();
            world.brokers.group.as_ref().unwrap().joins > joins
        });
        world.run(&mut member, 2 * SECOND);
        assert_eq!(committed(&mut world), 4, "{assignor:?}: all delivered records are committed");
    }
}

/// Other members get a revoked partition only after this member has rejoined without it.
#[test]
fn partitions_that_never_started_are_revoked_too() {
    let mut world = world();
    let mut member = member(config());
    group(&mut world).loads = true;
    until(&mut world, &mut member, |_, group| group.is_stable());
    world.run(&mut member, SECOND);
    group(&mut world).assigns = Some(partition_set("t0"));
    group(&mut world).rebalance();
    until(&mut world, &mut member, |_, group| group.joins == 3);
    group(&mut world).loads = false;
    assert_eq!(rebalance(&mut world, &mut member), Rebalance::Assigned(partition_set("t0")));
}

#[test]
fn a_subscription_change_during_a_join_takes_effect() {
    let mut world = world();
    world.brokers.create("u", 1);
    let mut member = member(config());
    group(&mut world).holds = true;
    world.run(&mut member, SECOND);
    member.subscribe(["u"]);
    world.run(&mut member, SECOND);
    group(&mut world).holds = false;
    until(&mut world, &mut member, |member, _| member.assignment().eq([(&Str::from("u"), 0)]));
}

#[test]
fn a_closing_member_commits_despite_a_pending_join() {
    let mut world = world();
    let mut member = member(with(config(), |it| it.commits = CommitMode::Automatic { interval: MINUTE }));
    process(&mut world, &mut member, 7);
    group(&mut world).holds = true;
    group(&mut world).rebalance();
    world.run(&mut member, 5 * SECOND);
    let began = world.now.monotonic;
    member.close(true);
    until(&mut world, &mut member, |member, _| member.is_closed());
    assert!(world.now.monotonic.since(began) < 2 * SECOND);
    assert_eq!(committed(&mut world), 8);
    assert!(group(&mut world).left);
}

#[test]
fn closing_during_a_revocation_commits_all_partitions() {
    let mut world = world();
    let mut member = member(with(config(), |it| it.commits = CommitMode::Automatic { interval: MINUTE }));
    rebalance(&mut world, &mut member);
    world.run(&mut member, SECOND);
    while member.next_record().is_some() {}
    group(&mut world).assigns = Some(partition_set("t0 t1"));
    group(&mut world).rebalance();
    assert_eq!(rebalance(&mut world, &mut member), Rebalance::Revoking(partition_set("t2")));
    member.close(true);
    until(&mut world, &mut member, |member, _| member.is_closed());
    assert_eq!(committed(&mut world), 30);
}

#[test]
fn an_automatic_commit_does_not_undo_an_explicit_one() {
    let mut world = world();
    let mut member = member(config());
    world.run_until(&mut member, MINUTE, |member, _| member.next_batch().is_some());
    let commit = member.commit(world.now, MINUTE);
    assert_eq!(result(&mut world, &mut member, commit), Ok(()));
    world.run(&mut member, 10 * SECOND);
    assert_eq!(committed(&mut world), 10);
}

#[test]
fn a_deleted_topic_does_not_hold_the_group_up() {
    let mut world = world();
    let mut member = member(config());
    process(&mut world, &mut member, 5);
    group(&mut world).deleted.insert("t".into());
    group(&mut world).rebalance();
    world.run(&mut member, 5 * SECOND);
    assert_eq!(group(&mut world).joins, 2);
}

#[test]
fn a_stalled_application_loses_its_partitions() {
    for takes_something in [true, false] {
        let mut world = world();
        let mut member = member(with(config(), |it| it.processing_time_max = 10 * SECOND));
        world.run_until(&mut member, MINUTE, |member, _| !takes_something || member.next_record().is_some());
        world.run(&mut member, 20 * SECOND);
        assert!(group(&mut world).left);
        let commit = member.commit(world.now, SECOND);
        assert_eq!(result(&mut world, &mut member, commit), Err(CommitError::Lost), "a departed member can't commit");
        let mut rebalance = None;
        while let Some(next) = member.next_rebalance() {
            rebalance = Some(next);
        }
        assert_eq!(rebalance, Some(Rebalance::Lost(partition_set("t0 t1 t2"))));
        process(&mut world, &mut member, 5);
    }
}

#[test]
fn an_expelled_member_rejoins() {
    let mut world = world();
    let mut member = member(config());
    process(&mut world, &mut member, 5);
    group(&mut world).expel();
    assert_eq!(rebalance(&mut world, &mut member), Rebalance::Lost(partition_set("t0 t1 t2")));
    assert_eq!(rebalance(&mut world, &mut member), Rebalance::Assigned(partition_set("t0 t1 t2")));
}

#[test]
fn a_topic_created_later_is_assigned_soon() {
    let mut world = world();
    let mut member = member(GroupConfig::new("g", ["t", "u"]));
    rebalance(&mut world, &mut member);
    world.run(&mut member, 20 * SECOND);
    world.brokers.create("u", 2);
    let began = world.now.monotonic;
    until(&mut world, &mut member, |member, _| {
        while member.next_rebalance().is_some() {}
        member.assignment().count() == 5
    });
    assert!(world.now.monotonic.since(began) < 10 * SECOND);
}

/// An eager assignor moves partitions at once, so a late commit by their old owner would move their offsets back.
#[test]
fn an_eager_leader_revokes_all_partitions_before_it_rejoins_for_a_new_topic() {
    for assignor in [Assignor::Range, Assignor::RoundRobin, Assignor::Sticky] {
        let mut world = world();
        let mut member = member(with(GroupConfig::new("g", ["t", "u"]), |it| it.assignors = vec![assignor]));
        assert_eq!(rebalance(&mut world, &mut member), Rebalance::Assigned(partition_set("t0 t1 t2")));
        process(&mut world, &mut member, 3);
        let joins = group(&mut world).joins;
        world.brokers.create("u", 1);
        world.run(&mut member, 10 * SECOND);
        assert_eq!(group(&mut world).joins, joins, "{assignor:?}: the application still works on a record");
        assert_eq!(rebalance(&mut world, &mut member), Rebalance::Revoking(partition_set("t0 t1 t2")));
        assert_eq!(rebalance(&mut world, &mut member), Rebalance::Assigned(partition_set("t0 t1 t2 u0")));
        assert_eq!(committed(&mut world), 4);
    }
}

#[test]
fn a_topic_created_during_a_repeated_sync_is_read() {
    let mut world = world();
    let mut member = member(GroupConfig::new("g", ["t", "u"]));
    until(&mut world, &mut member, |_, group| group.is_stable());
    world.down(2);
    world.brokers.create("u", 2);
    world.run(&mut member, SECOND);
    world.up(2);
    until(&mut world, &mut member, |member, _| {
        while member.next_rebalance().is_some() {}
        member.assignment().count() == 5
    });
}

#[test]
fn a_successful_heartbeat_clears_the_last_failure() {
    let mut world = world();
    let mut member = member(config());
    rebalance(&mut world, &mut member);
    world.run(&mut member, SECOND);
    group(&mut world).node = 3;
    until(&mut world, &mut member, |member, _| member.last_failure().is_some());
    world.run(&mut member, 10 * SECOND);
    assert_eq!(member.last_failure(), None);
}

#[test]
fn a_commit_is_tried_again_and_ends_in_time() {
    let mut world = world();
    let mut member = member(with(config(), |it| it.commits = CommitMode::Manual));
    process(&mut world, &mut member, 4);
    group(&mut world).commit_errors.extend([ErrorCode::CoordinatorLoadInProgress, ErrorCode::RebalanceInProgress]);
    let commit = member.commit(world.now, MINUTE);
    assert_eq!(result(&mut world, &mut member, commit), Ok(()));
    assert_eq!(committed(&mut world), 5);
    group(&mut world).commit_errors.push_back(ErrorCode::OffsetMetadataTooLarge);
    let commit = member.commit_offsets(world.now, [("t", 0, 7)], MINUTE);
    let refused = CommitError::Refused { topic: "t".into(), partition: 0, error: ErrorCode::OffsetMetadataTooLarge };
    assert_eq!(result(&mut world, &mut member, commit), Err(refused));
    (1..=3).for_each(|node| world.down(node));
    let commit = member.commit_offsets(world.now, [("t", 0, 8)], 5 * SECOND);
    assert!(matches!(result(&mut world, &mut member, commit), Err(CommitError::TimedOut { .. })));
}

#[test]
fn an_idle_member_sends_few_requests() {
    let mut world = world();
    let mut member = member(config());
    world.run(&mut member, SECOND);
    while member.next_record().is_some() {}
    world.run(&mut member, 10 * SECOND);
    world.keep_requests = true;
    world.run(&mut member, MINUTE);
    let mut requests: BTreeMap<String, usize> = BTreeMap::new();
    for (_, request) in &world.requests {
        if !matches!(request, Request::Fetch(_)) {
            *requests.entry(format!("{:?}", request.api_key())).or_default() += 1;
        }
    }
    assert_eq!(requests, BTreeMap::from([("Heartbeat".to_owned(), 20)]));
}

#[test]
fn a_missing_subscribed_topic_is_reported_once_and_read_after_its_creation() {
    let mut world = world();
    let mut member = member(with(config(), |it| it.topics = ["later".into()].into()));
    let mut error = None;
    world.run_until(&mut member, MINUTE, |member, _| {
        error = member.next_error();
        error.is_some()
    });
    assert!(error.unwrap().to_string().starts_with("topic later: it does not exist"));
    world.run(&mut member, 5 * SECOND);
    assert_eq!(member.next_error(), None);
    world.brokers.create("later", 1);
    assert_eq!(rebalance(&mut world, &mut member), Rebalance::Assigned(BTreeSet::from([("later".into(), 0)])));
}

#[test]
fn the_coordinator_is_found_through_another_broker_if_the_first_is_isolated() {
    let mut world = world();
    world.brokers.isolated = Some(1);
    process(&mut world, &mut member(config()), 20);
}

/// Returns a group member that is rejoining, and whose JoinGroup response the coordinator withholds.
fn joining(world: &mut World) -> GroupConsumer {
    let mut member = member(config());
    process(world, &mut member, 5);
    group(world).holds = true;
    group(world).rebalance();
    world.run(&mut member, 4 * SECOND);
    member
}

#[test]
fn a_join_on_a_dead_connection_is_repeated_within_the_session() {
    for (loss, bound) in [(Loss::Reset, 3 * SECOND), (Loss::Dropped, 31 * SECOND)] {
        let mut world = world();
        let mut member = joining(&mut world);
        world.lose_silently(2, loss);
        group(&mut world).holds = false;
        world.run_until(&mut member, bound, |_, world| group(world).is_stable());
    }
}

#[test]
fn a_member_keeps_its_partitions_and_commits_during_a_long_rebalance() {
    let mut world = world();
    let mut member = joining(&mut world);
    world.run(&mut member, 100 * SECOND);
    process(&mut world, &mut member, 5);
    world.run(&mut member, 3 * SECOND);
    assert_eq!(committed(&mut world), 11);
    group(&mut world).holds = false;
    until(&mut world, &mut member, |_, group| group.is_stable());
    assert_eq!(member.next_rebalance(), None);
}

#[test]
fn a_silent_leader_and_coordinator_is_left_long_before_the_request_timeout() {
    let mut world = world();
    let mut member = member(config());
    process(&mut world, &mut member, 29);
    world.mute(2);
    group(&mut world).node = 3;
    world.brokers.partition("t", 1).move_to(3);
    fill(&mut world, 1, 1, 10);
    world.run_until(&mut member, 12 * SECOND, |member, world| {
        while member.next_record().is_some() {}
        committed(world) == 40
    });
    assert_eq!(group(&mut world).joins, 1);
}
