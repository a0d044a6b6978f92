//! The world of one run of `kauri-sim-services`. Its clients are machines in another process, behind a [`Pipe`].
//!
//! Invariant: each poll of a machine is one round trip. Its inputs and the world's events wait for that poll.

mod faults;

use std::{cell::RefCell, io, mem, rc::Rc};

use kauri_core::shard::Shard;
use kauri_sim_client::pipe::{Drawn, Pipe, Polled, Setup, Start, Step, Summary, Verdict};

use self::faults::{Fault, TimedFault};
use crate::{
    client::{Client, ClientEffects, ClientInput},
    failure::Failure,
    history::History,
    report::{
        page::{self, Recording, Window},
        trace::{Event, Kind, Trace},
    },
    run::Outcome,
    time::{Instant, Span},
    world::World,
};

/// How often the world checks whether the run is over.
const SLICE: Span = Span::milliseconds(10);

/// The test's process, as its machines and the trace share it.
struct Test {
    pipe: Pipe,
    unsent_trace: String,
    recording: Recording,
    is_over: bool,
}

struct RemoteMachine {
    test: Rc<RefCell<Test>>,
    index: usize,
    inputs: Vec<ClientInput>,
    deadline: Option<Instant>,
}

/// Serves one run. Fails if the test closes the pipe before the end.
pub fn serve(mut pipe: Pipe) -> io::Result<()> {
    pipe.send_greeting()?;
    let Setup { seed, duration, instances } = pipe.receive()?;
    let (plan, faults) = faults::draw(seed, duration, &instances);
    let listed = faults.iter().map(|timed| timed.listed(&instances)).collect();
    let start: Start = pipe.exchange(&Drawn { nodes: plan.nodes.len(), faults: listed })?;

    let recording = Recording::new(instances);
    let test = Rc::new(RefCell::new(Test { pipe, unsent_trace: String::new(), recording, is_over: false }));
    let machines = (0..start.machines).map(|index| -> Box<dyn Client> {
        Box::new(RemoteMachine { test: Rc::clone(&test), index, inputs: Vec::new(), deadline: None })
    });
    let mut world = World::for_services(plan.clone(), machines.collect(), trace(Rc::clone(&test), start.wants_page));
    let enabled = start.faults.iter().map(|position| &faults[*position]);
    let failure = advance(&mut world, enabled, &test, start.deadline).err().map(|it| world.names().apply_to(it));

    let Test { pipe, unsent_trace, recording, .. } = &mut *test.borrow_mut();
    let failure = failure.map(|failure| (failure.checker.to_owned(), failure.to_string()));
    let failure = match pipe.exchange(&Step::End { trace: mem::take(unsent_trace), failure })? {
        Verdict::Passed => None,
        Verdict::Failed { at, explanation } => Some(Failure { checker: "failed", at, explanation }),
    };
    let page = start.wants_page.then(|| {
        let outcome = Outcome::of(&world, failure, true);
        let window = Window { from: Instant::default(), to: world.now(), ..Window::of(&plan, &outcome, recording) };
        page::page(&plan, &outcome, recording, &window)
    });
    pipe.send(&Summary { hash: world.digest(), page })
}

fn trace(test: Rc<RefCell<Test>>, wants_page: bool) -> Trace {
    let kinds: Vec<Kind> =
        [Kind::Process, Kind::Fault].into_iter().chain(wants_page.then_some(Kind::Replica)).collect();
    Trace::to(&kinds, move |traced| {
        let mut test = test.borrow_mut();
        // Replica progress appears only on the page.
        if traced.event.kind() != Kind::Replica {
            test.unsent_trace += &format!("{traced}\n");
        }
        test.recording.add(traced.at, None, traced.event);
    })
}

/// Runs the world until the run is over, or to the deadline.
fn advance<'a>(
    world: &mut World<Shard>,
    faults: impl Iterator<Item = &'a TimedFault>,
    test: &RefCell<Test>,
    deadline: Instant,
) -> Result<(), Failure> {
    let mut faults = faults.peekable();
    while world.now() < deadline && !test.borrow().is_over {
        let until = world.now() + SLICE;
        while let Some(timed) = faults.next_if(|timed| timed.at <= until) {
            if let Fault::Cluster(fault) | Fault::Network(_, fault) = &timed.fault {
                world.run_until(timed.at)?;
                world.inject(fault.clone());
            }
        }
        world.run_until(until)?;
    }
    world.check_all_nodes()
}

impl Client for RemoteMachine {
    fn handle(&mut self, _: Instant, input: ClientInput, _: &mut History) {
        self.inputs.push(input);
    }

    fn poll(&mut self, now: Instant, effects: &mut ClientEffects, _: &mut History) {
        let mut test = self.test.borrow_mut();
        let (trace, inputs) = (mem::take(&mut test.unsent_trace), mem::take(&mut self.inputs));
        let polled = test.pipe.exchange(&Step::Poll { trace, machine: self.index, now, inputs });
        // A closed pipe ends the run. `serve` then gets the error too.
        let polled = polled.unwrap_or_else(|_| Polled { is_over: true, ..Polled::default() });
        polled.notes.into_iter().for_each(|text| test.recording.add(now, Some(self.index), Event::ClientNote { text }));
        test.is_over |= polled.is_over;
        (*effects, self.deadline) = (polled.effects, polled.deadline);
    }

    fn next_deadline(&self) -> Option<Instant> {
        self.deadline
    }

    // The test decides when a run ends.
    fn has_healed(&self, _: &History) -> bool {
        true
    }

    fn waits_for(&self, _: &History) -> String {
        String::new()
    }
}
