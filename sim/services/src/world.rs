//! One run, from the start of `kauri-sim` to the check. Each run needs its own process.
//!
//! Invariant: a run passes only if the check was called and has returned.

use std::{
    collections::VecDeque,
    error::Error,
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    rc::Rc,
};

use kauri_sim_client::{
    pipe::{Drawn, Pipe, Polled, Setup, Start, Step, Summary, Target},
    time::{Instant, Span},
};

use crate::{
    Run, Simulation,
    child::{self, Case, ChildMessage},
    host, journal,
    machine::Machine,
    observer::{self, Progress},
    simulator::Simulator,
    watchdog,
};

/// The time limit for services after the last fault. An abandoned transaction can block readers for a minute.
const FINISH_WITHIN: Span = Span::seconds(120);

pub(crate) fn run(simulation: Simulation, case: &Case, check: impl FnOnce(&Run)) -> ! {
    watchdog::start(simulation.blocking_max);
    kauri_client::simulate_thread(&host::Sdk);
    let _tracing = journal::open();
    match run_in_simulator(simulation, case, check) {
        Ok(hash) => child::send_to_parent(ChildMessage::Hash, format_args!("{hash:016x}")),
        Err(error) => journal::fail(
            "kauri-sim ended early",
            format_args!(
                "Cannot talk to it: {error}\nThe trace ends with its last output. If nothing killed it, please report this."
            ),
        ),
    }
    std::process::exit(0)
}

/// Returns the hash of the world.
fn run_in_simulator(simulation: Simulation, case: &Case, check: impl FnOnce(&Run)) -> Result<u64, Box<dyn Error>> {
    let mut simulator = Simulator::start()?;
    let (pipe, duration) = (&mut simulator.pipe, simulation.duration);
    let drawn = pipe.exchange(&Setup { seed: case.seed, duration, instances: simulation.instance_names() })?;
    let progress = Rc::<Progress>::default();
    // Never dropped, because the destructors of services must not run outside of their turns.
    let machines = machines(simulation, case, &drawn, &progress).leak();
    pipe.send(&Start {
        faults: case.faults.clone(),
        machines: machines.len(),
        deadline: Instant::default() + duration + FINISH_WITHIN,
        wants_page: case.page.is_some(),
    })?;
    poll_machines(pipe, machines, &progress)?;

    if let Some(run) = progress.result.get() {
        unless_failed(|| check(run));
    } else {
        let error = journal::last_service_error().map(|error| format!("\nThe last error of a service: {error}"));
        journal::fail(
            format_args!("the services are stuck {FINISH_WITHIN} after the faults"),
            progress.obstacle.take() + &error.unwrap_or_default(),
        );
    }

    let Summary { hash, page } = pipe.exchange(&journal::close())?;
    if let (Some(path), Some(page)) = (&case.page, page)
        && let Err(error) = std::fs::write(path, page)
    {
        println!("cannot write {}: {error}", path.display());
    }
    Ok(hash)
}

/// The machines of the instances, and then that of the observer.
fn machines(simulation: Simulation, case: &Case, drawn: &Drawn, progress: &Rc<Progress>) -> Vec<Machine> {
    println!("nodes 1, 2 and 3 have the host names node-0, node-1 and node-2 in messages of the SDK");
    let machine =
        |name, program, faults| Machine::new(case.seed, drawn.nodes, name, program, Rc::clone(progress), faults);
    let mut machines = Vec::new();
    for (instance, (name, program)) in simulation.instances.into_iter().enumerate() {
        println!("{name} is site {} in network faults", drawn.nodes + instance + 1);
        progress.set_awaited(name, true);
        let own =
            case.faults.iter().map(|position| &drawn.faults[*position]).filter_map(|listed| match listed.target {
                Target::Instance { index, fault } => (index == instance).then_some((listed.at, fault)),
                Target::Cluster | Target::Network => None,
            });
        machines.push(machine(name, program, own.collect()).with_hang(simulation.hang.clone()));
    }
    let observer = simulation.observer.into_program(case.seed, simulation.duration, Rc::clone(progress));
    machines.push(machine(observer::NAME, observer, VecDeque::new()));
    machines
}

/// Polls the machine that the world names, until the world ends.
fn poll_machines(pipe: &mut Pipe, machines: &mut [Machine], progress: &Progress) -> io::Result<()> {
    loop {
        match pipe.receive()? {
            Step::Poll { trace, machine, now, inputs } => {
                print!("{trace}");
                let machine = &mut machines[machine];
                let (effects, deadline) =
                    unless_failed(|| (machine.poll(now, inputs), machine.next_deadline())).unwrap_or_default();
                let is_over = journal::has_failed() || progress.result.get().is_some();
                pipe.send(&Polled { effects, deadline, notes: journal::take_notes(), is_over })?;
            }
            Step::End { trace, failure } => {
                print!("{trace}");
                if let Some((checker, description)) = failure {
                    journal::fail(format_args!("Kauri failed its check {checker}; please report this"), description);
                }
                return Ok(());
            }
        }
    }
}

/// Calls the user's code, unless the run has failed. A panic fails the run.
fn unless_failed<T>(code: impl FnOnce() -> T) -> Option<T> {
    if journal::has_failed() {
        return None;
    }
    let result = catch_unwind(AssertUnwindSafe(code));
    if result.is_err() {
        journal::fail("a service or the check panicked", "The panic hook was replaced or bypassed; see the trace.");
        host::set_turn(None);
    }
    result.ok()
}
