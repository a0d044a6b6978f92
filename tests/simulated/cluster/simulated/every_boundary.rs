//! Crashes a node at each disk operation in turn while it first starts, creates a topic and stores a few records. Most
//! crash-consistency bugs need at most three operations and appear right after a sync.
//!
//! There is only one node, so no replica can hide a loss. Each crash point and crash mode gets its own run, after which
//! the node must be available and have every acknowledged record.

use std::collections::BTreeMap;

use kauri_core::shard::Shard;
use kauri_sim::{
    check,
    fault::effect::{FaultEffect, FaultEffects},
    plan::Plan,
    report::trace::Trace,
    time::{Instant, Span},
    workload,
    world::World,
};
use slog::{Logger, o};

/// Pairs of the disk's power-loss mode and the crash kind (power loss or process kill).
const CRASH_MODES: [(char, &str); 9] = [
    ('A', "process"),
    ('A', "power"),
    ('B', "power"),
    ('C', "power"),
    ('D', "power"),
    ('E', "power"),
    ('F', "power"),
    ('G', "power"),
    ('H', "power"),
];
/// The length of the fault injection phase. About four records are written in it, all after the first second.
const CHAOS: Span = Span::milliseconds(2_200);

fn plan(seed: u64, sector: u64, mode: char, faults: &str) -> Plan {
    let text = format!(
        "format 2\nseed {seed}\nchaos {CHAOS}\nheal 20s\n\
         configuration wal_file_bytes=65536 wal_budget_bytes=524288 checkpoint_interval=500ms segment_bytes=1048576\n\
         network delay=constant:50us loss=0 fragment=0 bytes_per_microsecond=125\n\
         sockets buffer_bytes=65536 give_up=2s..5s dial_timeout=1s\n\
         node voter=true operation=50us sync=500us bytes_per_microsecond=500 depth=4 sector={sector} \
         power={mode} wall=0 drift=0 rate=0 turn=10us input=3us inputs_max=1000\n\
         topic name=topic partitions=1 replicas=1\n\
         producer client=raw pause=300ms value_bytes=2000\n\
         consumer client=raw fetch_bytes_max=65536\n{faults}"
    );
    text.parse().unwrap_or_else(|error| panic!("{error} in:\n{text}"))
}

/// Runs and checks a plan. Returns counts of the faults that took effect.
fn run(plan: &Plan) -> FaultEffects {
    let fail = |failure: &dyn std::fmt::Display| -> ! { panic!("{failure}; the plan:\n{plan}") };
    let logger = Logger::root(slog::Discard, o!());
    let mut world = World::<Shard>::new(plan.clone(), workload::clients(plan), logger, Trace::default());
    let mut until = Instant::default() + plan.chaos;
    world.run_until(until).unwrap_or_else(|failure| fail(&failure));
    let end = until + plan.heal;
    while until < end && !world.have_clients_healed() {
        until = until + Span::milliseconds(100);
        world.run_until(until).unwrap_or_else(|failure| fail(&failure));
    }
    let healed = world.have_clients_healed();
    check::history(world.history(), healed).unwrap_or_else(|failure| fail(&failure));
    check::progress_after_heal::check(&world.clients_wait_for()).unwrap_or_else(|failure| fail(&failure));
    assert!(world.history().acknowledged().count() > 0, "the run acknowledged a record:\n{plan}");
    world.fault_effects().clone()
}

/// Crashes at each disk operation in turn, in separate runs. Returns the number of operations.
fn crash_at_each(
    moment: &str,
    (from, within): (&str, &str),
    (mode, kind): (char, &str),
    before: &str,
    fault_effects: &mut FaultEffects,
) -> u32 {
    for count in 1.. {
        let sector = if count % 2 == 0 { 512 } else { 4_096 };
        let faults = format!(
            "{before}at {from} aimed node=1 moment={moment} count={count} kind={kind} down=10ms within={within}\n"
        );
        let counted = run(&plan(u64::from(count), sector, mode, &faults));
        fault_effects.merge(&counted);
        if counted.of(FaultEffect::AimedCrash) == 0 {
            return count - 1;
        }
    }
    unreachable!("the loop returns when the run ends")
}

#[test]
fn crash_after_each_operation_of_the_first_run_loses_nothing() {
    let mut fault_effects = FaultEffects::default();
    let mut boundaries = BTreeMap::new();
    for mode in CRASH_MODES {
        boundaries.insert(mode, crash_at_each("any-done", ("0s", "2200ms"), mode, "", &mut fault_effects));
    }
    assert!(boundaries.values().all(|count| *count > 40), "{boundaries:?}");
    let idle: Vec<&str> = [
        FaultEffect::UnsyncedLost,
        FaultEffect::DirectoryEntryLost,
        FaultEffect::DataWithoutSize,
        FaultEffect::SizeWithoutData,
    ]
    .into_iter()
    .filter(|effect| fault_effects.of(*effect) == 0)
    .map(FaultEffect::name)
    .collect();
    assert!(idle.is_empty(), "{idle:?}");
}

#[test]
fn crash_during_each_operation_of_the_first_run_loses_nothing() {
    let mut fault_effects = FaultEffects::default();
    for mode in CRASH_MODES {
        crash_at_each("any-begun", ("0s", "2200ms"), mode, "", &mut fault_effects);
    }
    assert!(
        fault_effects.of(FaultEffect::OperationCut) > 0
            && fault_effects.of(FaultEffect::SectorGarbage) > 0
            && fault_effects.of(FaultEffect::TornWrite) > 0
    );
}

#[test]
fn a_crash_at_every_operation_of_a_recovery_loses_nothing() {
    let mut fault_effects = FaultEffects::default();
    for mode in CRASH_MODES {
        // Crash while records are written, then again during recovery.
        let before = format!("at 1600ms crash nodes=1 kind={} down=5ms\n", mode.1);
        for moment in ["any-done", "any-begun"] {
            let boundaries = crash_at_each(moment, ("1601ms", "600ms"), mode, &before, &mut fault_effects);
            assert!(boundaries > 10, "{mode:?}: {boundaries}");
        }
    }
}
