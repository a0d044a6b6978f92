//! Tests that each example in `sim/scenarios` passes and behaves as its header comment says.

use std::{collections::BTreeMap, path::Path};

use kauri_core::ids::{GroupId, Term};
use kauri_sim::{
    cluster,
    fault::effect::FaultEffect,
    plan::Plan,
    report::trace::{Event, Events, Kind},
    run::Outcome,
    time::{Instant, Span},
};

fn scenario(name: &str) -> (Outcome, Events) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../sim/scenarios").join(name);
    let text = std::fs::read_to_string(file).expect("the plan file is readable");
    let plan: Plan = text.parse().unwrap_or_else(|error| panic!("{name}: {error}"));
    let (outcome, events) = cluster::record(&plan, &[Kind::Replica, Kind::Client]);
    assert!(outcome.failure.is_none() && outcome.healed, "{name}: {:?}", outcome.failure);
    (outcome, events)
}

/// Returns the highest term of each group before `until`.
fn terms(events: &Events, until: Span) -> BTreeMap<GroupId, Term> {
    let mut terms = BTreeMap::new();
    for (_, event) in events.iter().take_while(|(at, _)| *at < Instant::default() + until) {
        if let Event::Replica { replica, .. } = event {
            let newest = terms.entry(replica.group).or_insert(replica.term);
            *newest = replica.term.max(*newest);
        }
    }
    terms
}

#[test]
fn nodes_cut_off_from_the_leader_do_not_depose_it() {
    let (outcome, events) = scenario("bridge.plan");
    assert!(outcome.fault_effects.of(FaultEffect::Partition) > 0);
    let before = terms(&events, Span::seconds(20));
    assert_eq!(before.len(), 4, "the Raft groups are three partitions and the metadata");
    assert_eq!(terms(&events, Span::seconds(40)), before);
}

#[test]
fn writes_lost_by_a_disk_are_repaired_from_a_peer() {
    let (outcome, _) = scenario("a-disk-that-lies.plan");
    assert!(
        outcome.fault_effects.of(FaultEffect::PhantomWrite) > 0 && outcome.fault_effects.of(FaultEffect::PowerLoss) > 0
    );
    assert!(
        outcome.fault_effects.of(FaultEffect::EntryRepaired) + outcome.fault_effects.of(FaultEffect::StateTransfer) > 0
    );
}

#[test]
fn nodes_that_lose_their_power_while_they_vote_elect_one_leader() {
    let (outcome, _) = scenario("power-loss-in-an-election.plan");
    assert_eq!(outcome.fault_effects.of(FaultEffect::AimedCrash), 3);
}

#[test]
fn users_log_in_while_the_metadata_group_has_no_leader() {
    let (_, events) = scenario("logins-without-a-controller.plan");
    let leaderless = Instant::default() + Span::seconds(30)..Instant::default() + Span::seconds(60);
    let is_login =
        |event: &Event| matches!(event, Event::ClientNote { text } if text.starts_with("access_control: user-"));
    assert!(events.iter().any(|(at, event)| leaderless.contains(at) && is_login(event)));
}

#[test]
fn a_majority_finishes_promptly_without_the_other_nodes() {
    scenario("a-node-stays-down.plan");
    let failure_with = |line: &str| {
        let plan = format!("{}{line}", include_str!("../../../../sim/scenarios/a-node-stays-down.plan"));
        cluster::record(&plan.parse().unwrap(), &[]).0.failure.map(|failure| failure.checker)
    };
    assert_eq!(failure_with("at 29s stays-down node=2"), Some("progress_after_heal"));
    assert_eq!(failure_with("at 6s cut ways=1>2,2>1,1>3,3>1,2>3,3>2 for=24s"), Some("calm"));
    assert_eq!(failure_with("network delay=constant:30ms"), Some("calm"));
}
