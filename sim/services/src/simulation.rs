//! The builder of a test: its topics, input, services and end condition.
//!
//! Invariant: the test process and each child process build the same [`Simulation`], but only the children run it.

use std::{fmt::Display, ops::Range, rc::Rc, time::Duration};

use kauri_client::{NewRecord, NewTopic};
use kauri_sim_client::time::{Instant, Span};

use crate::{Failure, Run, child::Case, hang::Hang, observer::Observer, process::Program, search, world};

/// The length of the period for which the simulator generates broker faults.
const DURATION_MAX: Duration = Duration::from_secs(100);

/// A test of services against a cluster of three nodes.
///
/// Each run executes the test function again in a new process, up to [`Simulation::check`]. So it must be a plain
/// `#[test]` with one simulation, and code after `check` does not see what a run has changed.
///
/// | Variable | Effect |
/// |---|---|
/// | `KAURI_SIM_SEEDS=7` or `0..1000` | replaces [`Simulation::seeds`] |
/// | `KAURI_SIM_FAULTS=3,17`, `all` or `none` | runs with these faults of the seed, and prints the trace |
/// | `KAURI_SIM_TWICE=1` | checks every seed for determinism, instead of every 16th |
/// | `KAURI_SIM_PROGRAM=/opt/kauri-sim` | runs the cluster in this program, instead of the `kauri-sim` on the `PATH` |
#[must_use = "nothing runs until `check` is called"]
pub struct Simulation {
    pub(crate) observer: Observer,
    pub(crate) instances: Vec<(&'static str, Program)>,
    pub(crate) seeds: Range<u64>,
    pub(crate) duration: Span,
    pub(crate) blocking_max: Duration,
    pub(crate) hang: Option<Hang>,
    has_random_faults: bool,
}

/// One process of a service.
#[derive(Clone, Copy, Debug)]
pub struct Instance {
    name: &'static str,
    index: usize,
}

impl Instance {
    /// The instance's name, such as `billing-0`. It survives restarts, so it can be a transactional id.
    pub fn name(self) -> &'static str {
        self.name
    }

    /// The instance's index within its service, from 0.
    pub fn index(self) -> usize {
        self.index
    }
}

impl Default for Simulation {
    fn default() -> Self {
        Self::new()
    }
}

impl Simulation {
    pub fn new() -> Self {
        Self {
            observer: Observer::default(),
            instances: Vec::new(),
            seeds: 0..50,
            duration: Span::seconds(60),
            blocking_max: Duration::from_secs(10),
            hang: None,
            has_random_faults: true,
        }
    }

    /// Creates a topic from a name or a [`NewTopic`] before the services start. Others are created on first use.
    pub fn topic(mut self, topic: impl Into<NewTopic>, partitions: i32) -> Self {
        self.observer.topics.push(topic.into().partitions(partitions));
        self
    }

    /// Writes values or [`NewRecord`]s exactly once and in order, at random times within the
    /// [duration](Self::duration).
    pub fn input(mut self, topic: &str, records: impl IntoIterator<Item: Into<NewRecord<'static>>>) -> Self {
        self.observer.inputs.entry(topic.to_owned()).or_default().extend(records.into_iter().map(Into::into));
        self
    }

    /// Runs `instances` processes of `main`, each on its own tokio runtime. Any address reaches the simulated cluster.
    ///
    /// An instance restarts after a crash, or one second after it returns an error; returning `Ok` ends it. A panic in
    /// any task fails the run. All instances share statics and the captures of `main`, even across crashes.
    ///
    /// # Panics
    /// If another service has this name.
    #[track_caller]
    pub fn service<E: Display>(
        mut self,
        name: &str,
        instances: usize,
        main: impl AsyncFn(Instance) -> Result<(), E> + 'static,
    ) -> Self {
        let main = Rc::new(main);
        for index in 0..instances {
            let instance = Instance { name: format!("{name}-{index}").leak(), index };
            assert!(self.instances.iter().all(|(other, _)| *other != instance.name), "two services are named {name}");
            let main = Rc::clone(&main);
            let program: Program = Box::new(move || {
                let main = Rc::clone(&main);
                Box::pin(async move { main(instance).await.map_err(|error| error.to_string()) })
            });
            self.instances.push((instance.name, program));
        }
        self
    }

    /// The seeds to run. The default is `0..50`.
    pub fn seeds(self, seeds: Range<u64>) -> Self {
        Self { seeds, ..self }
    }

    /// The virtual time during which input arrives and faults occur. The default is 60 seconds.
    ///
    /// # Panics
    /// If it is more than 100 seconds.
    #[track_caller]
    pub fn duration(self, duration: Duration) -> Self {
        assert!(duration <= DURATION_MAX, "the duration is {DURATION_MAX:?} at most; run more seeds instead");
        Self { duration: Span(duration.as_nanos() as u64), ..self }
    }

    /// Node 1, 2 or 3 reads no requests of services during this time since the start. It keeps leading its partitions,
    /// so clients can only retry. A second call replaces the first.
    ///
    /// # Panics
    ///
    /// If there is no such node.
    #[track_caller]
    pub fn hang_broker(self, node: usize, during: Range<Duration>) -> Self {
        assert!((1..=3).contains(&node), "there is no node {node}; the nodes are 1 to 3");
        let instant = |time: Duration| Instant(time.as_nanos() as u64);
        Self { hang: Some(Hang::new(node - 1, instant(during.start)..instant(during.end))), ..self }
    }

    /// Leaves out the faults of the seed, as for a check of latency. The seed still decides all timing.
    pub fn without_random_faults(self) -> Self {
        Self { has_random_faults: false, ..self }
    }

    /// Ends a run when the faults are over and `is_done` holds. By default a run ends when consumer groups read all
    /// input and have committed all records of their topics, and each instance without a group has returned `Ok`. It
    /// fails if that takes more than two virtual minutes.
    pub fn until(mut self, is_done: impl Fn(&Run) -> bool + 'static) -> Self {
        self.observer.until = Some(Box::new(is_done));
        self
    }

    /// The real time that an instance may compute or block without yielding before the run fails. Default: 10 seconds.
    pub fn blocking_max(self, blocking_max: Duration) -> Self {
        Self { blocking_max, ..self }
    }

    /// Runs the seeds, and calls `check` at the end of each run.
    ///
    /// # Panics
    /// With the [`Failure`] of the first seed that fails.
    #[track_caller]
    pub fn check(self, check: impl FnOnce(&Run)) {
        if let Some(failure) = self.find_failure(check) {
            panic!("{failure}");
        }
    }

    /// Like [`Simulation::check`], but returns the failure. Use it to prove that a check finds a planted bug.
    #[must_use]
    pub fn find_failure(self, check: impl FnOnce(&Run)) -> Option<Failure> {
        assert!(!self.instances.is_empty(), "the simulation has no instance; add one with `service`");
        match Case::of_this_process() {
            Some(case) if self.has_random_faults => world::run(self, &case, check),
            Some(case) => world::run(self, &Case { faults: Vec::new(), ..case }, check),
            None => search::first_failure(&self),
        }
    }

    pub(crate) fn instance_names(&self) -> Vec<String> {
        self.instances.iter().map(|(name, _)| (*name).to_owned()).collect()
    }
}
