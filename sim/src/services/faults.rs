//! Generates a seed's list of cluster faults and service instance faults.
//!
//! Invariant: the list depends only on the seed, the duration and the instances, so indexes into it identify a shrunk
//! run. Every fault ends within the duration.

use kauri_sim_client::pipe::{CRASH_WITHIN, InstanceFault, ListedFault, Target};

use crate::{
    plan::{self, Plan},
    rng::Rng,
    time::{Instant, Span},
};

/// Ranges of fault durations. The last range exceeds the SDK's default session timeout of 15 seconds.
const LASTING_MILLISECONDS: [(u64, u64); 3] = [(0, 2_000), (2_000, 10_000), (16_000, 30_000)];
/// The mean time between instance faults.
const MEAN_GAP: Span = Span::seconds(6);
const KINDS: [Kind; 6] = [Kind::Crash, Kind::Crash, Kind::Pause, Kind::Outage, Kind::Cut, Kind::LostResponses];

pub(super) struct TimedFault {
    pub(super) at: Instant,
    pub(super) fault: Fault,
}

pub(super) enum Fault {
    Cluster(plan::Fault),
    /// A network fault of an instance, with a description that omits the simulator's site numbers.
    Network(String, plan::Fault),
    Instance(usize, InstanceFault),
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
pub(super) fn draw(seed: u64, duration: Span, instances: &[String]) -> (Plan, Vec<TimedFault>) {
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

fn draw_one(kind: Kind, rng: &mut Rng, nodes: usize, instances: &[String], lasting: Span) -> Fault {
    let index = rng.index(instances.len());
    let (name, site) = (&instances[index], nodes + index);
    let responses = (0..nodes).map(|node| (node, site));
    let cut = |what, ways| Fault::Network(format!("{name}: {what} for {lasting}"), plan::Fault::Cut { ways, lasting });
    match kind {
        Kind::Crash => Fault::Instance(index, InstanceFault::Crash { requests: rng.index(12), down: lasting }),
        Kind::Pause => Fault::Instance(index, InstanceFault::Pause { lasting }),
        Kind::Outage => Fault::Instance(index, InstanceFault::Outage { lasting }),
        Kind::Cut => cut("cut off from the cluster", responses.chain((0..nodes).map(|node| (site, node))).collect()),
        Kind::LostResponses => cut("no responses from the cluster", responses.collect()),
    }
}

impl TimedFault {
    /// The fault as the test sees it.
    pub(super) fn listed(&self, instances: &[String]) -> ListedFault {
        let (description, target) = match &self.fault {
            Fault::Cluster(fault) => (format!("cluster: {fault}"), Target::Cluster),
            Fault::Network(text, _) => (text.clone(), Target::Network),
            &Fault::Instance(index, fault) => {
                (format!("{}: {fault}", instances[index]), Target::Instance { index, fault })
            }
        };
        ListedFault { at: self.at, description, target }
    }
}
