//! Injects a plan's faults at their scheduled times, and reverts them when they end.
//!
//! Invariant: after the chaos every node runs and every path is open, because plans let no fault last longer.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use rustix::process::Signal;

use super::{RealError, clock::Clock, failed, network::Network, processes::Nodes};
use crate::{
    failure::Failure,
    plan::{Fault, Plan, TimedFault},
    time::{Instant, Span},
    world::node::node_id,
};

/// The time limit for a graceful shutdown.
const STOP_TIMEOUT: Span = Span::seconds(60);

/// A scheduled action.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Begin {
        entry: usize,
    },
    End {
        entry: usize,
    },
    /// One path of a clog reopens.
    Unclog {
        entry: usize,
        way: usize,
    },
    Start {
        node: usize,
    },
    Resume {
        node: usize,
    },
}

pub(super) struct Nemesis {
    clock: Clock,
    network: Arc<Network>,
    /// `None` for an external cluster.
    nodes: Option<Nodes>,
    plan: Vec<TimedFault>,
    due: BTreeSet<(Instant, Step)>,
    /// Nodes that were asked to stop: since when, and how long they stay down.
    stopping: BTreeMap<usize, (Instant, Span)>,
    paused_until: BTreeMap<usize, Instant>,
    faults: BTreeMap<String, (u32, u32)>,
}

impl Nemesis {
    pub(super) fn new(plan: &Plan, clock: Clock, network: Arc<Network>, nodes: Option<Nodes>) -> Self {
        let entries = plan.faults.iter().enumerate();
        let due = entries.map(|(entry, fault)| (clock.began() + fault.at, Step::Begin { entry })).collect();
        Self {
            clock,
            network,
            nodes,
            plan: plan.faults.clone(),
            due,
            stopping: BTreeMap::new(),
            paused_until: BTreeMap::new(),
            faults: BTreeMap::new(),
        }
    }

    /// Per kind of fault, how many were injected and how many were skipped as unsupported.
    pub(super) fn faults(&self) -> BTreeMap<String, (u32, u32)> {
        self.faults.clone()
    }

    /// When the next action is due.
    pub(super) fn next(&self) -> Instant {
        self.due.first().map_or(Instant(u64::MAX), |(at, _)| *at)
    }

    /// Whether all faults have ended and every process is running.
    pub(super) fn is_over(&self) -> bool {
        let runs = |nodes: &Nodes| (0..nodes.len()).all(|index| nodes.runs(index));
        self.due.is_empty() && self.stopping.is_empty() && self.nodes.as_ref().is_none_or(runs)
    }

    /// Whether a majority of our nodes runs, with undisturbed paths to each other and to the first client.
    pub(super) fn has_majority(&self) -> bool {
        let Some(nodes) = &self.nodes else { return false };
        let client = self.network.client(0);
        let serves = |index: usize| {
            nodes.runs(index)
                && !self.stopping.contains_key(&index)
                && !self.paused_until.contains_key(&index)
                && self.network.is_fault_free(client, index)
        };
        let serving: Vec<usize> = (0..nodes.len()).filter(|index| serves(*index)).collect();
        // There are few nodes, so try every subset.
        (0_u32..1 << serving.len()).any(|set| {
            let members =
                || serving.iter().enumerate().filter(move |(bit, _)| set & (1 << bit) != 0).map(|(_, node)| *node);
            members().count() > nodes.len() / 2
                && members().all(|a| members().all(|b| a == b || self.network.is_fault_free(a, b)))
        })
    }

    fn after(&mut self, span: Span, step: Step) {
        self.due.insert((self.clock.now() + span, step));
    }

    /// Runs the due actions and checks the processes. An unexpected exit is a failure.
    pub(super) fn act(&mut self) -> Result<Result<(), Failure>, RealError> {
        while self.next() <= self.clock.now() {
            let (_, step) = self.due.pop_first().expect("a step is due");
            match step {
                Step::Begin { entry } => {
                    let fault = self.plan[entry].fault.clone();
                    let kind = fault.name().to_owned();
                    let possible = self.begin(entry, fault);
                    let (began, left_out) = self.faults.entry(kind).or_default();
                    *(if possible { began } else { left_out }) += 1;
                }
                Step::End { entry } => self.end(entry),
                Step::Unclog { entry, way } => {
                    if let Fault::Clog { ways, .. } = &self.plan[entry].fault {
                        self.network.change(ways[way], |path| path.unclog());
                    }
                }
                Step::Start { node } => {
                    if let Some(nodes) = &mut self.nodes {
                        nodes.node(node).start()?;
                    }
                }
                Step::Resume { node } => self.resume(node),
            }
        }
        Ok(self.supervise_processes())
    }

    fn supervise_processes(&mut self) -> Result<(), Failure> {
        let Some(nodes) = &mut self.nodes else { return Ok(()) };
        for index in 0..nodes.len() {
            let node = nodes.node(index);
            let stop_request = self.stopping.get(&index).copied();
            match (node.ended(), stop_request) {
                (Some(status), Some((_, down))) if status.success() => {
                    self.stopping.remove(&index);
                    self.due.insert((self.clock.now() + down, Step::Start { node: index }));
                }
                (Some(status), _) => {
                    let explanation =
                        format!("node {id} ended with {status}:\n{}", node.log_tail(), id = node_id(index));
                    return Err(Failure::new("never_ends_by_itself", explanation));
                }
                (None, Some((since, _))) if self.clock.now().since(since) > STOP_TIMEOUT => {
                    return Err(Failure::new(
                        "stops_when_asked",
                        format!("node {} still runs, {STOP_TIMEOUT} later", node_id(index)),
                    ));
                }
                (None, _) => {}
            }
        }
        Ok(())
    }

    /// Starts a fault. Returns false if this cluster does not support it.
    fn begin(&mut self, entry: usize, fault: Fault) -> bool {
        match fault {
            // Power losses and crashes aimed at disk operations become plain kills.
            Fault::Crash { nodes, down, .. } => nodes.into_iter().fold(false, |hit, node| self.crash(node, down) | hit),
            Fault::Aimed { node, down, .. } => self.crash(node, down),
            Fault::Shutdown { node, down } => {
                let Some(nodes) = &mut self.nodes else { return false };
                if nodes.node(node).lacks_signal_handler() {
                    return self.crash(node, down);
                }
                if nodes.node(node).runs() && !self.stopping.contains_key(&node) {
                    nodes.node(node).signal(Signal::TERM);
                    self.stopping.insert(node, (self.clock.now(), down));
                }
                true
            }
            Fault::Pause { node, lasting } => {
                let Some(nodes) = &mut self.nodes else { return false };
                nodes.node(node).signal(Signal::STOP);
                let until = self.clock.now() + lasting;
                let known = self.paused_until.entry(node).or_insert(until);
                *known = until.max(*known);
                self.after(lasting, Step::Resume { node });
                true
            }
            Fault::Cut { ways, lasting } => {
                let ways = self.own(ways);
                ways.iter().for_each(|way| self.network.change(*way, |path| path.cut()));
                self.after(lasting, Step::End { entry });
                !ways.is_empty()
            }
            Fault::Clog { ways, lasting } => {
                let step = Span(lasting.0 / (ways.len() as u64 + 1));
                for (way, ends) in ways.into_iter().enumerate() {
                    self.network.change(ends, |path| path.clog());
                    self.after(step * (way as u64 + 1), Step::Unclog { entry, way });
                }
                true
            }
            Fault::Loss { ways, loss, lasting } => {
                let ways = self.own(ways);
                ways.iter().for_each(|way| self.network.change(*way, |path| path.lose(loss)));
                self.after(lasting, Step::End { entry });
                !ways.is_empty()
            }
            Fault::Reset { a, b } => {
                self.network.reset(a, b);
                !self.own(vec![(a, b)]).is_empty()
            }
            Fault::SlowNode { .. }
            | Fault::SlowDisk { .. }
            | Fault::DiskStall { .. }
            | Fault::Disk { .. }
            | Fault::Poison { .. }
            | Fault::Disaster { .. }
            | Fault::Restore { .. }
            | Fault::LowDisk { .. }
            | Fault::Store { .. }
            | Fault::StaysDown { .. }
            | Fault::Rehost { .. }
            | Fault::Operator(_)
            | Fault::Message { .. }
            | Fault::ByRole(_)
            | Fault::ClockJump { .. } => false,
        }
    }

    /// Keeps the paths that pass through the proxies. Traffic between the nodes of an external cluster does not.
    fn own(&self, ways: Vec<(usize, usize)>) -> Vec<(usize, usize)> {
        let is_client = |site: usize| site >= self.network.client(0);
        ways.into_iter().filter(|(from, to)| self.nodes.is_some() || is_client(*from) || is_client(*to)).collect()
    }

    fn end(&mut self, entry: usize) {
        match self.plan[entry].fault.clone() {
            Fault::Cut { ways, .. } => {
                self.own(ways).into_iter().for_each(|way| self.network.change(way, |path| path.heal()));
            }
            Fault::Loss { ways, .. } => self.own(ways).into_iter().for_each(|way| self.network.reset_loss(way)),
            other => unreachable!("the fault {other} has no end step"),
        }
    }

    fn crash(&mut self, node: usize, down: Span) -> bool {
        let Some(nodes) = &mut self.nodes else { return false };
        if nodes.node(node).runs() {
            nodes.node(node).kill();
            self.stopping.remove(&node);
            self.after(down, Step::Start { node });
        }
        true
    }

    fn resume(&mut self, node: usize) {
        // Resume the node only if no overlapping pause is still active.
        if self.paused_until.get(&node).is_some_and(|until| *until <= self.clock.now())
            && let Some(nodes) = &mut self.nodes
        {
            self.paused_until.remove(&node);
            nodes.node(node).signal(Signal::CONT);
        }
    }

    /// Stops the nodes and runs `kauri log verify` on their files.
    pub(super) fn verify_logs(&mut self) -> Result<Result<(), Failure>, RealError> {
        let Some(nodes) = &mut self.nodes else { return Ok(Ok(())) };
        for index in 0..nodes.len() {
            nodes.node(index).signal(Signal::TERM);
        }
        let until = self.clock.now() + STOP_TIMEOUT;
        while (0..nodes.len()).any(|index| nodes.node(index).runs() && nodes.node(index).ended().is_none()) {
            if self.clock.now() > until {
                let explanation = format!("not all nodes ended within {STOP_TIMEOUT}");
                return Ok(Err(Failure::new("stops_when_asked", explanation)));
            }
            std::thread::park_timeout(Duration::from_millis(50));
        }
        for index in 0..nodes.len() {
            if let Err(report) = nodes.node(index).verify_log().map_err(failed("kauri log verify"))? {
                return Ok(Err(Failure::new("segments_verify", format!("node {}: {report}", node_id(index)))));
            }
        }
        Ok(Ok(()))
    }
}
