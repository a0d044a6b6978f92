//! One run of one plan, from the first start of its nodes to the verdict.
//!
//! Invariant: the outcome depends on the plan and the build alone.

use kauri_core::coverage::{self, CoveragePoints};
use slog::Logger;

use crate::{
    check::{self, nothing_left_over::Leftovers},
    client::Client,
    failure::Failure,
    fault::effect::FaultEffects,
    history::Outcome as SendOutcome,
    panic,
    plan::{Checks, Plan, TimedFault},
    report::{names::Names, trace::Trace},
    time::{Instant, Span},
    world::{World, core::Core, elastic, node::node_id},
};

/// How often the healing phase checks whether all clients are done.
const HEAL_STEP: Span = Span::milliseconds(500);
/// Time for replicas to apply and persist the records that clients have seen.
const SETTLE: Span = Span::seconds(2);

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    pub seed: u64,
    /// The hash of all events.
    pub digest: u64,
    pub failure: Option<Failure>,
    /// What a run that passed could not check, beyond what [`Plan::checks`] leaves out.
    pub not_checked: Vec<String>,
    pub simulated: Span,
    pub acknowledged: u64,
    pub failed: u64,
    pub unknown: u64,
    pub fault_effects: FaultEffects,
    /// The plan's faults whose kind never had an effect.
    pub idle: Vec<TimedFault>,
    /// Progress was made after the chaos.
    pub healed: bool,
    pub events: u64,
    pub turns: u64,
    /// The coverage points that the core reached.
    pub coverage: CoveragePoints,
    /// For the events of the run. `failure` and `not_checked` have them already.
    pub names: Names,
}

impl Outcome {
    /// Summarizes a finished run.
    pub fn of<C: Core>(world: &World<C>, failure: Option<Failure>, healed: bool) -> Self {
        let plan = &world.plan;
        let planned = plan.faults.iter().enumerate().filter(|(entry, _)| !world.resolved_roles.is_derived(*entry));
        let (events, turns) = world.events();
        let mut outcome = Self {
            seed: plan.seed,
            digest: world.digest(),
            failure: failure.map(|failure| world.names().apply_to(failure)),
            not_checked: Vec::new(),
            simulated: world.now().since(Instant::default()),
            acknowledged: 0,
            failed: 0,
            unknown: 0,
            fault_effects: world.fault_effects().clone(),
            idle: planned
                .map(|(_, timed)| timed)
                .filter(|timed| world.fault_effects().is_idle(&timed.fault))
                .cloned()
                .collect(),
            healed,
            events,
            turns,
            coverage: coverage::reached(),
            names: world.names().clone(),
        };
        for send in world.history().sends() {
            match send.outcome {
                SendOutcome::Acknowledged { .. } | SendOutcome::Delivered | SendOutcome::Deleted => {
                    outcome.acknowledged += 1;
                }
                SendOutcome::Failed { .. } => outcome.failed += 1,
                SendOutcome::Unknown => outcome.unknown += 1,
            }
        }
        outcome
    }
}

/// Runs a plan with the clients of its workload.
pub fn run<C: Core>(plan: &Plan, clients: Vec<Box<dyn Client>>, logger: Logger, trace: Trace) -> Outcome {
    finish(&mut World::<C>::new(plan.clone(), clients, logger, trace))
}

/// Runs a world to its verdict. The caller can inspect it afterwards.
pub fn finish<C: Core>(world: &mut World<C>) -> Outcome {
    let plan = world.plan.clone();
    let mut healed = false;
    // A client that panics ends this run, and not those of other seeds.
    let verdict = panic::catch(|| run_and_check(&plan, world, &mut healed))
        .unwrap_or_else(|message| Err(Failure::new("panic", format!("outside of all nodes: {message}"))));
    let not_checked = if verdict.is_ok() { not_checked(world, healed) } else { Vec::new() };
    let not_checked = not_checked.iter().map(|what| world.names().apply(what)).collect();
    Outcome { not_checked, ..Outcome::of(world, verdict.err(), healed) }
}

/// Names what [`run_and_check`] has skipped in a run that passed.
fn not_checked<C: Core>(world: &World<C>, healed: bool) -> Vec<String> {
    let mut skipped = Vec::new();
    if !healed {
        for (partition, count) in check::acknowledged_lost::unread(world.history()) {
            skipped.push(format!("{count} acknowledged records of {partition}, which could not be read again"));
        }
    }
    skipped.extend(world.clients_wait_for().iter().map(|waits| format!("the results of a stuck client: {waits}")));
    if world.plan.checks == Checks::Client {
        return skipped;
    }
    if world.is_over_budget() {
        skipped
            .push("segments, refills, leaders, readiness and leftovers, because the damage is over budget".to_owned());
        return skipped;
    }
    for node in (0..world.plan.nodes.len()).filter(|node| world.nodes_with_intact_wal().all(|it| it != *node)) {
        skipped.push(format!("the segments of node {}, which had damage in other files", node_id(node)));
    }
    if world.plan.heal == Span::ZERO {
        skipped.push("leaders, readiness and leftovers, because the plan has no healing phase".to_owned());
    }
    skipped
}

/// Checks that all segments are intact and equal across replicas. Call once repairs have had time to finish.
fn check_segments<C: Core>(world: &World<C>, healed: bool) -> Result<(), Failure> {
    (0..world.plan.nodes.len()).try_for_each(|node| world.check_references(node))?;
    let is_gone = |node, group, before| world.has_deleted(node, group, before);
    check::equal_segment_bytes::check(world.nodes_with_intact_wal().map(|node| (node, world.disk(node))), &is_gone)?;
    if healed {
        let disks = world.repairable().map(|node| (node, world.disk(node)));
        check::compacted_files::check(disks, |group| world.log_start(group))?;
        check::segments_verify::check(world.repairable().map(|node| (node, world.disk(node))), &is_gone)?;
    }
    Ok(())
}

/// Lets the clients finish while some nodes stay down, and then starts those. Returns when the last fault has ended.
fn finish_without_minority<C: Core>(plan: &Plan, world: &mut World<C>) -> Result<Instant, Failure> {
    let chaos_ends = Instant::default() + plan.chaos;
    let mut until = chaos_ends;
    if plan.heal == Span::ZERO || plan.staying_down().is_empty() {
        return Ok(until);
    }
    while until < chaos_ends + plan.heal && !world.have_clients_healed() {
        until = until + HEAL_STEP;
        world.run_until(until)?;
    }
    check::history(world.history(), false)?;
    check::progress_after_heal::check(&world.clients_wait_for()).map_err(|failure| {
        let down = Vec::from_iter(plan.staying_down().into_iter().map(|node| node_id(node).0));
        let explanation = format!("while the nodes {down:?} stay down, {}", failure.explanation);
        Failure { explanation, ..failure }
    })?;
    world.end_staying_down();
    Ok(until)
}

fn run_and_check<C: Core>(plan: &Plan, world: &mut World<C>, healed: &mut bool) -> Result<(), Failure> {
    world.run_until(Instant::default() + plan.chaos)?;
    world.check_calm()?;
    let chaos_ends = finish_without_minority(plan, world)?;
    let mut until = chaos_ends;
    let is_quiet = |world: &World<C>| {
        world.have_clients_healed()
            && (plan.budget.over || world.check_replicas_restored().is_ok() && world.are_all_ready().is_ok())
            && (world.is_over_budget() || world.are_leaders_known().is_ok())
            && world.check_converged().is_ok()
    };
    // Allow extra time, because the last replica move may start at the end of the healing phase.
    let rest = if plan.elastic.is_some() && plan.heal > Span::ZERO { elastic::STABLE_AFTER } else { Span::ZERO };
    let has_time = |world: &World<C>| {
        let heal_ends = chaos_ends + plan.heal;
        world.now() < heal_ends || world.now() < heal_ends + rest && world.have_clients_healed()
    };
    while has_time(world) && !is_quiet(world) {
        until = until + HEAL_STEP;
        world.run_until(until)?;
    }
    *healed = world.have_clients_healed();
    let mut leftovers = Leftovers::of(world);
    if *healed {
        let floor = Instant::default() + if plan.focus.is_some() { Span::ZERO } else { check::floor::SIMULATED };
        until = (until + SETTLE).max(floor);
        world.run_until(until)?;
    }
    let mut segments = check_segments(world, *healed);
    // Allow more time for segment repairs: replicas with damage in the same chunk wait up to ten seconds per attempt
    // for each other, and consumers may not have read the newest records yet.
    while *healed && (leftovers.remain(world) || segments.is_err() || !is_quiet(world)) && has_time(world) {
        until = until + HEAL_STEP;
        world.run_until(until)?;
        segments = check_segments(world, *healed);
    }
    // Check safety before liveness, because a safety failure is more informative.
    plan.checks.inside(world.check_all_nodes().and(segments))?;
    check::history(world.history(), *healed)?;
    if world.is_over_budget() {
        // Damage may block progress. Clients cannot tell that from a silent loss, so `Checks::Client` needs this too.
        return check::may_stop::over_budget(&world.stopped());
    }
    plan.checks.inside(check::may_stop::within_budget(&world.stopped()))?;
    check::progress_after_heal::check(&world.clients_wait_for())?;
    if plan.checks == Checks::All {
        world.check_converged()?;
        world.check_replicas_restored()?;
        if plan.heal > Span::ZERO {
            world.are_all_ready()?;
            world.are_leaders_known()?;
            leftovers.check(world)?;
        }
    }
    if plan.is_full() {
        check::floor::check(world.now().since(Instant::default()), world.history().written())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kauri_core::shard::Shard;
    use slog::o;

    use super::*;
    use crate::{
        client::{ClientEffects, ClientInput},
        history::History,
        workload,
    };

    struct PanickingClient;

    impl Client for PanickingClient {
        fn handle(&mut self, _: Instant, _: ClientInput, _: &mut History) {}

        fn poll(&mut self, _: Instant, _: &mut ClientEffects, _: &mut History) {
            panic!("nobody expected this");
        }

        fn next_deadline(&self) -> Option<Instant> {
            None
        }

        fn has_healed(&self, _: &History) -> bool {
            true
        }

        fn waits_for(&self, _: &History) -> String {
            String::new()
        }
    }

    #[test]
    fn a_client_panic_fails_only_its_run() {
        let plan = Plan::draw(1);
        let mut clients = workload::clients(&plan);
        clients[0] = Box::new(PanickingClient);
        let outcome = run::<Shard>(&plan, clients, Logger::root(slog::Discard, o!()), Trace::default());
        let failure = outcome.failure.expect("the client's panic fails the run");
        assert_eq!(failure.checker, "panic");
        assert!(failure.explanation.contains("nobody expected this"), "{failure}");
    }
}
