//! The clients, faults and checks of a plan, on real processes.
//!
//! What a plan says of clients, networks and crashes is carried out on sockets and with signals: the same clients speak
//! to `kauri server` processes, or to any other cluster that speaks Kafka's protocol, and the same checks judge what they
//! saw. Invariant: nothing here is deterministic, so nothing here decides what is right; that is [`crate::check`].
//!
//! Real disks and clocks are left alone, and real machines do not lose their power: those faults are for simulated ones.

mod clients;
mod clock;
mod cluster;
mod foreign;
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
    foreign::Foreign,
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

/// How often processes are looked at, and whoever waits is told.
const STEP: Span = Span::milliseconds(200);
/// A machine has other things to do than to elect leaders.
const HEAL_MIN: Span = Span::seconds(120);

/// Whom the clients speak to.
#[derive(Clone, Debug)]
pub enum Target {
    /// Processes of their own, of this binary, with their data below this directory. `command` is how one is started:
    /// `Command::new`, or what sees to it that it ends whatever becomes of this process.
    Kauri { binary: PathBuf, directory: PathBuf, command: fn(&Path) -> Command },
    /// A cluster that runs already: one of its addresses.
    Cluster { bootstrap: String },
}

/// What became of a run.
#[derive(Clone, Debug)]
pub struct Report {
    pub seed: u64,
    pub failure: Option<Failure>,
    pub lasted: Span,
    pub acknowledged: u64,
    pub failed: u64,
    pub unknown: u64,
    /// How often a member of a group was told what it is to work on.
    pub assignments: usize,
    pub healed: bool,
    /// Faults by kind: how many began, and how many cannot be had here.
    pub faults: BTreeMap<String, (u32, u32)>,
    /// The kinds of client that this cluster cannot be held to, as plans name them.
    pub left_out: Vec<&'static str>,
    pub fault_effects: FaultEffects,
}

/// Says how far a run is, in so many seconds.
pub type Tell<'a> = &'a mut dyn FnMut(Span, &History);

/// Why a run could not begin or go on. It says nothing about the cluster.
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

/// Runs a plan and judges it.
pub fn run(plan: &Plan, target: &Target, tell: Tell<'_>) -> Result<Report, RealError> {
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
            let cluster = Foreign::look(bootstrap)?;
            suffix = Foreign::suffix(clock);
            left_out = cluster.adapt(&mut plan, &suffix)?;
            (cluster.names, Nemesis::new(&plan, clock, Arc::clone(&network), None))
        }
    };
    // These clients speak plaintext, so nobody can log in.
    if !std::mem::take(&mut plan.workload.auditors).is_empty() {
        left_out.push("auditor");
    }
    trust_clocks(&mut plan);
    let clients = workload::clients_with_names(&plan, &suffix);
    let mut clients =
        Clients::new(clients, clock, Arc::clone(&network), Names::clone(&names), runtime.handle().clone());
    let mut healed = false;
    let mut verdict = live(&plan, clock, &mut clients, &mut nemesis, &mut healed, tell)?;
    if matches!(target, Target::Cluster { .. }) {
        Foreign::tolerate(clients.history_mut());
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
        failure: verdict.err(),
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

/// Clients excuse what comes of clocks that are wrong in the plan. Those of real machines are right.
fn trust_clocks(plan: &mut Plan) {
    plan.nodes.iter_mut().for_each(|node| node.wall_offset_milliseconds = 0);
    plan.faults.retain(|timed| !matches!(timed.fault, Fault::ClockJump { .. }));
}

/// The chaos, and what comes after it; fails if a process ends that should not.
fn live(
    plan: &Plan,
    clock: Clock,
    clients: &mut Clients,
    nemesis: &mut Nemesis,
    healed: &mut bool,
    tell: Tell<'_>,
) -> Result<Result<(), Failure>, RealError> {
    let end = clock.began() + plan.chaos;
    while clock.now() < end {
        clients.run_until(nemesis.next().min(clock.now() + STEP).min(end));
        if let Err(failure) = nemesis.act()? {
            return Ok(Err(failure));
        }
        tell(clock.elapsed(), clients.history());
    }
    clients.heal();
    let end = end + plan.heal.max(HEAL_MIN);
    while clock.now() < end && !*healed {
        clients.run_until(clock.now() + STEP);
        if let Err(failure) = nemesis.act()? {
            return Ok(Err(failure));
        }
        tell(clock.elapsed(), clients.history());
        *healed = clients.have_healed();
    }
    Ok(Ok(()))
}

/// The binary beside this one.
pub fn binary_beside(program: &Path) -> PathBuf {
    program.with_file_name("kauri")
}
