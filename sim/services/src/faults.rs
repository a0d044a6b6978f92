//! Generates a seed's list of cluster faults and service instance faults.
//!
//! Invariant: the list depends only on the seed, the duration and the instances, so indexes into it identify a shrunk
//! run. Every fault ends within the duration.

use std::fmt;

use kauri_sim::{
    plan::{self, Plan},
    rng::Rng,
    time::{Instant, Span},
};

/// A pending crash fires after this time, even if its instance has not sent enough requests to trigger it.
pub(crate) const CRASH_WITHIN: Span = Span::seconds(3);
/// Ranges of fault durations. The last range exceeds the SDK's default session timeout of 15 seconds.
const LASTING_MILLISECONDS: [(u64, u64); 3] = [(0, 2_000), (2_000, 10_000), (16_000, 30_000)];
/// The mean time between instance faults.
const MEAN_GAP: Span = Span::seconds(6);
const KINDS: [Kind; 6] = [Kind::Crash, Kind::Crash, Kind::Pause, Kind::Outage, Kind::Cut, Kind::LostResponses];

pub(crate) struct TimedFault {
    pub(crate) at: Instant,
    pub(crate) fault: Fault,
}

pub(crate) enum Fault {
    Cluster(plan::Fault),
    /// A network fault of an instance, with a description that omits the simulator's site numbers.
    Network(String, plan::Fault),
    Instance(&'static str, InstanceFault),
}

#[derive(Clone, Copy)]
pub(crate) enum InstanceFault {
    /// Like SIGKILL, right after `requests` more requests or outside calls.
    Crash { requests: usize, down: Span },
    /// Like SIGSTOP.
    Pause { lasting: Span },
    /// Outside calls are slow, and some fail.
    Outage { lasting: Span },
}

#[derive(Clone, Copy)]
enum Kind {
    Crash,
    Pause,
    Outage,
    Cut,
    LostResponses,
}

/// Returns a seed's cluster plan without faults, and all its faults sorted by time.
pub(crate) fn draw(seed: u64, duration: Span, instances: &[&'static str]) -> (Plan, Vec<TimedFault>) {
    let mut plan = Plan { chaos: duration, ..Plan::draw_for_services(seed) };
    let mut rng = Rng::new(seed, "faults of services", 0, 0);
    // Keep only a sample of the faults: with all of them, consumer groups do too little work to expose bugs.
    let one_in = *rng.pick(&[1, 4, 8, 16, 64]);
    let mut faults = Vec::new();
    for plan::TimedFault { at, fault } in plan.faults.drain(..) {
        if rng.below(one_in) == 0 && at + fault.lasting() <= duration {
            faults.push(TimedFault { at: Instant(at.0), fault: Fault::Cluster(fault) });
        }
    }
    // Omit some fault kinds per seed, as one can mask another: a crash clears state that a pause made stale.
    let kinds = [(); 3].map(|()| *rng.pick(&KINDS));
    let mut at = rng.exponential(MEAN_GAP);
    while at + CRASH_WITHIN < duration {
        let (least, most) = *rng.pick(&LASTING_MILLISECONDS);
        let left = duration - CRASH_WITHIN - at;
        let lasting = Span::milliseconds(rng.range(least, most).min(left.0 / 1_000_000));
        let fault = draw_one(*rng.pick(&kinds), &mut rng, plan.nodes.len(), instances, lasting);
        faults.push(TimedFault { at: Instant(at.0), fault });
        let may_overlap = rng.below(3) == 0;
        at += rng.exponential(MEAN_GAP) + if may_overlap { Span::ZERO } else { lasting };
    }
    faults.sort_by_key(|timed| timed.at);
    (plan, faults)
}

fn draw_one(kind: Kind, rng: &mut Rng, nodes: usize, instances: &[&'static str], lasting: Span) -> Fault {
    let index = rng.index(instances.len());
    let (name, site) = (instances[index], nodes + index);
    let responses = (0..nodes).map(|node| (node, site));
    let cut = |what, ways| Fault::Network(format!("{name}: {what} for {lasting}"), plan::Fault::Cut { ways, lasting });
    match kind {
        Kind::Crash => Fault::Instance(name, InstanceFault::Crash { requests: rng.index(12), down: lasting }),
        Kind::Pause => Fault::Instance(name, InstanceFault::Pause { lasting }),
        Kind::Outage => Fault::Instance(name, InstanceFault::Outage { lasting }),
        Kind::Cut => cut("cut off from the cluster", responses.chain((0..nodes).map(|node| (site, node))).collect()),
        Kind::LostResponses => cut("no responses from the cluster", responses.collect()),
    }
}

impl fmt::Display for TimedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.fault {
            Fault::Cluster(fault) => write!(f, "{} cluster: {fault}", self.at),
            Fault::Network(text, _) => write!(f, "{} {text}", self.at),
            Fault::Instance(name, fault) => write!(f, "{} {name}: {fault}", self.at),
        }
    }
}

impl fmt::Display for InstanceFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Crash { requests: 0, down } => write!(f, "crash, down for {down}"),
            Self::Crash { requests, down } => write!(f, "crash after request {requests} from now, down for {down}"),
            Self::Pause { lasting } => write!(f, "pause for {lasting}"),
            Self::Outage { lasting } => write!(f, "outage of outside calls for {lasting}"),
        }
    }
}
