//! One run, from the start of the cluster to the check. Each run needs its own process.
//!
//! Invariant: a run passes only if the check was called and has returned.

use std::{
    collections::VecDeque,
    panic::{AssertUnwindSafe, catch_unwind},
    rc::Rc,
};

use kauri_core::shard::Shard;
use kauri_sim::{
    client::Client,
    failure::Failure,
    report::{
        page::{self, Window},
        trace::{Kind, Trace},
    },
    run::Outcome,
    time::{Instant, Span},
    world::World,
};

use crate::{
    Run, Simulation,
    child::{self, Case, ChildMessage},
    faults::{self, Fault, TimedFault},
    host, journal,
    machine::Machine,
    observer::{self, Progress},
    watchdog,
};

/// The time limit for services after the last fault. An abandoned transaction can block readers for a minute.
const FINISH_WITHIN: Span = Span::seconds(120);
/// How often the run checks whether it has failed or ended.
const SLICE: Span = Span::milliseconds(10);

pub(crate) fn run(simulation: Simulation, case: &Case, check: impl FnOnce(&Run)) -> ! {
    let (plan, faults) = faults::draw(case.seed, simulation.duration, &simulation.instance_names());
    let faults: Vec<&TimedFault> = case.faults.iter().map(|position| &faults[*position]).collect();
    watchdog::start(simulation.blocking_max);
    kauri_client::simulate_thread(&host::Sdk);
    let _tracing = journal::open();

    println!("nodes 0, 1 and 2 have the ids 1, 2 and 3 in messages of the SDK");
    let progress = Rc::<Progress>::default();
    let mut machines: Vec<Box<dyn Client>> = Vec::new();
    for (name, program) in simulation.instances {
        println!("{name} is site {} in network faults", plan.nodes.len() + machines.len());
        progress.set_awaited(name, true);
        let own = faults.iter().filter_map(|timed| match timed.fault {
            Fault::Instance(instance, fault) => (instance == name).then_some((timed.at, fault)),
            Fault::Cluster(_) | Fault::Network(..) => None,
        });
        machines.push(Box::new(Machine::new(&plan, name, program, Rc::clone(&progress), own.collect())));
    }
    let observer = simulation.observer.into_program(case.seed, simulation.duration, Rc::clone(&progress));
    machines.push(Box::new(Machine::new(&plan, observer::NAME, observer, Rc::clone(&progress), VecDeque::new())));
    let kinds = [Kind::Process, Kind::Fault].into_iter().chain(case.page.is_some().then_some(Kind::Replica));
    let mut world = World::for_services(plan.clone(), machines, Trace::to(&kinds.collect::<Vec<_>>(), journal::event));

    let deadline = Instant::default() + simulation.duration + FINISH_WITHIN;
    let ended = catch_unwind(AssertUnwindSafe(|| match advance(&mut world, &faults, &progress, deadline) {
        Ok(Some(run)) => check(&run),
        Ok(None) => {
            let error = journal::last_service_error().map(|error| format!("\nThe last error of a service: {error}"));
            journal::fail(
                format_args!("the services are stuck {FINISH_WITHIN} after the faults"),
                progress.obstacle.take() + &error.unwrap_or_default(),
            );
        }
        Err(failure) => {
            journal::fail(format_args!("Kauri failed its check {}; please report this", failure.checker), &failure);
        }
    }));
    if ended.is_err() {
        journal::fail("a service or the check panicked", "The panic hook was replaced or bypassed; see the trace.");
    }
    host::set_turn(None);

    if let Some(path) = &case.page {
        let journal = journal::close();
        let outcome = Outcome::of(&world, journal.failure, true);
        let window = Window { from: Instant::default(), to: world.now(), ..Window::of(&outcome) };
        if let Err(error) = std::fs::write(path, page::page(&plan, &outcome, &journal.events, window)) {
            println!("cannot write {}: {error}", path.display());
        }
    }
    child::send_to_parent(ChildMessage::Hash, format_args!("{:016x}", world.digest()));
    std::process::exit(0)
}

/// Runs until the observer has the result. Returns `None` at the deadline, or after a failure in the journal.
fn advance(
    world: &mut World<Shard>,
    faults: &[&TimedFault],
    progress: &Progress,
    deadline: Instant,
) -> Result<Option<Run>, Failure> {
    let mut faults = faults.iter().peekable();
    while world.now() < deadline && !journal::has_failed() {
        if let Some(run) = progress.result.take() {
            world.check_all_nodes()?;
            return Ok(Some(run));
        }
        let until = world.now() + SLICE;
        while let Some(timed) = faults.next_if(|timed| timed.at <= until) {
            if let Fault::Cluster(fault) | Fault::Network(_, fault) = &timed.fault {
                world.run_until(timed.at)?;
                world.inject(fault.clone());
            }
        }
        world.run_until(until)?;
    }
    Ok(None)
}
