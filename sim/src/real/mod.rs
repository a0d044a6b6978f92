//! Runs a plan's clients, faults and checks against real broker processes.
//!
//! Faults are injected through sockets and signals. The simulator's clients talk to `kauri server` processes or any
//! Kafka-compatible cluster. Invariant: this nondeterministic module leaves history checks to [`crate::check`].
//!
//! Disk faults, clock faults and power losses exist only in simulation.

mod clients;
mod clock;
mod cluster;
mod external;
mod names;
mod nemesis;
mod network;
mod ports;
mod processes;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use self::{
    clients::Clients,
    clock::Clock,
    external::ExternalCluster,
    names::Names,
    nemesis::Nemesis,
    network::Network,
    processes::{Nodes, Program},
};
pub use self::{cluster::FaultyCluster, ports::free as free_ports};
use crate::{
    check,
    failure::Failure,
    fault::effect::FaultEffects,
    history::{History, Outcome},
    plan::{Fault, Plan},
    time::Span,
    workload,
};

/// The interval between process checks and progress callbacks.
const STEP: Span = Span::milliseconds(200);
/// The minimum time limit for healing, generous because a real machine may be under load.
const HEAL_MIN: Span = Span::seconds(120);

/// The cluster that the clients connect to.
#[derive(Clone, Debug)]
pub enum Target {
    /// New processes of `binary`, with their data below `directory`. `command` is `Command::new`, or a wrapper that
    /// kills the child when this process exits.
    Kauri { binary: PathBuf, directory: PathBuf, command: fn(&Path) -> Command },
    /// A running cluster, given by one of its addresses.
    Cluster { bootstrap: String },
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    pub seed: u64,
    pub failure: Option<Failure>,
    pub lasted: Span,
    pub acknowledged: u64,
    pub failed: u64,
    pub unknown: u64,
    /// How many assignments the members of consumer groups received.
    pub assignments: usize,
    pub healed: bool,
    /// Per kind of fault, how many were injected and how many were skipped as unsupported.
    pub faults: BTreeMap<String, (u32, u32)>,
    /// The kinds of clients that were removed for this cluster, by their names in plans.
    pub left_out: Vec<&'static str>,
    pub fault_effects: FaultEffects,
}

/// A progress callback, which receives the elapsed time and the history.
pub type ProgressCallback<'a> = &'a mut dyn FnMut(Span, &History);

/// A failure of the test harness, not of a check.
#[derive(Debug, thiserror::Error)]
pub enum RealError {
    #[error("{what}: {error}")]
    Io { what: String, error: io::Error },
    #[error("the cluster at {0} did not answer as a cluster does: {1}")]
    NoCluster(String, String),
    #[error("the cluster has {brokers} brokers, and plans are for {nodes}: use --nodes {brokers}")]
    Nodes { brokers: usize, nodes: usize },
}

fn failed(what: impl Into<String>) -> impl FnOnce(io::Error) -> RealError {
    |error| RealError::Io { what: what.into(), error }
}

/// Runs a plan and checks the result.
pub fn run(plan: &Plan, target: &Target, on_progress: ProgressCallback<'_>) -> Result<Report, RealError> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.map_err(failed("threads for the network cannot be started"))?;
    let clock = Clock::start();
    let network = Arc::new(Network::new(plan, clock));
    let mut plan = plan.clone();
    let (mut suffix, mut left_out) = (String::new(), Vec::new());
    let (names, mut nemesis) = match target {
        Target::Kauri { binary, directory, command } => {
            let program = Program { binary: binary.clone(), command: *command };
            let nodes = Nodes::start(&plan, &program, directory, &network, runtime.handle())?;
            (nodes.names(), Nemesis::new(&plan, clock, Arc::clone(&network), Some(nodes)))
        }
        Target::Cluster { bootstrap } => {
            let cluster = ExternalCluster::discover(bootstrap)?;
            suffix = ExternalCluster::suffix(clock);
            left_out = cluster.adapt(&mut plan, &suffix)?;
            cluster.create_topics(&plan.workload.topics).map_err(failed("the topics cannot be created"))?;
            (cluster.names, Nemesis::new(&plan, clock, Arc::clone(&network), None))
        }
    };
    // This workload needs to log in, and real runs have security off.
    left_out.extend(plan.workload.retain(|kind| kind.word != "access_control"));
    trust_clocks(&mut plan);
    let clients = workload::clients_with_names(&plan, &suffix);
    let mut clients =
        Clients::new(clients, clock, Arc::clone(&network), Names::clone(&names), runtime.handle().clone());
    let mut healed = false;
    let mut verdict = live(&plan, clock, &mut clients, &mut nemesis, &mut healed, on_progress)?;
    if matches!(target, Target::Cluster { .. }) {
        ExternalCluster::ignore_known_differences(clients.history_mut());
    }
    if verdict.is_ok() {
        verdict = check::history(clients.history(), healed)
            .and_then(|()| check::progress_after_heal::check(&clients.wait_for()));
    }
    if verdict.is_ok() {
        verdict = nemesis.verify_logs()?;
    }
    let mut report = Report {
        seed: plan.seed,
        failure: verdict.err().map(|failure| crate::report::names::Names::of(&plan).apply_to(failure)),
        lasted: clock.elapsed(),
        acknowledged: 0,
        failed: 0,
        unknown: 0,
        assignments: clients.history().ownerships().len(),
        healed,
        faults: nemesis.faults(),
        left_out,
        fault_effects: network.fault_effects(),
    };
    for send in clients.history().sends() {
        match send.outcome {
            Outcome::Acknowledged { .. } | Outcome::Delivered | Outcome::Deleted => report.acknowledged += 1,
            Outcome::Failed { .. } => report.failed += 1,
            Outcome::Unknown => report.unknown += 1,
        }
    }
    runtime.shutdown_background();
    Ok(report)
}

/// Removes the plan's clock errors. Real clocks are correct, so clients must not tolerate the effects of wrong ones.
fn trust_clocks(plan: &mut Plan) {
    plan.nodes.iter_mut().for_each(|node| node.wall_offset_milliseconds = 0);
    plan.faults.retain(|timed| !matches!(timed.fault, Fault::ClockJump { .. }));
}

/// Runs the chaos and the healing phase. Fails if a process exits unexpectedly.
fn live(
    plan: &Plan,
    clock: Clock,
    clients: &mut Clients,
    nemesis: &mut Nemesis,
    healed: &mut bool,
    on_progress: ProgressCallback<'_>,
) -> Result<Result<(), Failure>, RealError> {
    let end = clock.began() + plan.chaos;
    while clock.now() < end {
        clients.run_until(nemesis.next().min(clock.now() + STEP).min(end));
        if let Err(failure) = nemesis.act()? {
            return Ok(Err(failure));
        }
        on_progress(clock.elapsed(), clients.history());
    }
    clients.heal();
    let end = end + plan.heal.max(HEAL_MIN);
    while clock.now() < end && !*healed {
        clients.run_until(clock.now() + STEP);
        if let Err(failure) = nemesis.act()? {
            return Ok(Err(failure));
        }
        on_progress(clock.elapsed(), clients.history());
        *healed = clients.have_healed();
    }
    Ok(Ok(()))
}

/// The path of `kauri` in the same directory as `program`.
pub fn binary_beside(program: &Path) -> PathBuf {
    program.with_file_name("kauri")
}
