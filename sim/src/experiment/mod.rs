//! Measures runs: outages and latencies as clients saw them, and the time that partitions had no leader.
//!
//! Invariant: measuring does not change a run. docs/simulator/experiments.md defines each measure.

mod clients;
mod leaders;
pub mod plot;

use std::{cell::RefCell, rc::Rc};

use kauri_core::shard::Shard;

use self::{clients::Waits, leaders::Leaders};
use crate::{
    fault::effect::FaultEffect,
    plan::{GroupName, Plan},
    report::trace::{Kind, Trace},
    run::{self, Outcome},
    time::Span,
    workload,
    world::World,
};

/// A run's verdict and what was measured in it. Times are per partition of the plan's topics.
#[derive(Clone, Debug)]
pub struct Measured {
    pub outcome: Outcome,
    /// One value for each of [`names`]. `None`: there was nothing to measure.
    pub values: Vec<Option<f64>>,
}

/// What the measures are computed from. The lists are sorted.
struct Observed<'a> {
    outcome: &'a Outcome,
    partitions: u32,
    waits: Waits,
    /// The waits that count as outages.
    outages: Vec<Span>,
    /// `None` if no running node can tell the partitions' groups at the end.
    leaderless: Option<Vec<Span>>,
    elections: Option<usize>,
    faults: usize,
}

type Measure = fn(&Observed<'_>) -> Option<f64>;

const MEASURES: [(&str, Measure); 16] = [
    ("longest_outage_ms", |it| percentile(&it.waits.stalls, 100)),
    ("outages", |it| Some(it.outages.len() as f64)),
    ("outage_ms", |it| Some(it.per_partition(&it.outages))),
    ("longest_leaderless_ms", |it| percentile(it.leaderless.as_ref()?, 100).or(Some(0.0))),
    ("leaderless_ms", |it| Some(it.per_partition(it.leaderless.as_ref()?))),
    ("elections", |it| Some(it.elections? as f64)),
    ("produce_p50_ms", |it| percentile(&it.waits.produce, 50)),
    ("produce_p99_ms", |it| percentile(&it.waits.produce, 99)),
    ("produce_max_ms", |it| percentile(&it.waits.produce, 100)),
    ("end_to_end_p50_ms", |it| percentile(&it.waits.end_to_end, 50)),
    ("end_to_end_p99_ms", |it| percentile(&it.waits.end_to_end, 99)),
    ("end_to_end_max_ms", |it| percentile(&it.waits.end_to_end, 100)),
    ("acknowledged", |it| Some(it.outcome.acknowledged as f64)),
    ("failed", |it| Some(it.outcome.failed as f64)),
    ("unknown", |it| Some(it.outcome.unknown as f64)),
    ("faults", |it| Some(it.faults as f64)),
];

/// How many of [`names`] every table has. The rest count the effects of faults, and most of them are zero.
pub const COMMON_MEASURES: usize = MEASURES.len();

/// The names of all measures.
pub fn names() -> Vec<String> {
    let effects = FaultEffect::ALL.iter().map(|effect| format!("bites_{}", effect.name()));
    MEASURES.iter().map(|(name, _)| (*name).to_owned()).chain(effects).collect()
}

/// Runs and checks a plan. A wait of at least `outage` counts as an outage.
pub fn measure(plan: &Plan, outage: Span) -> Measured {
    let leaders = Rc::new(RefCell::new(Leaders::default()));
    let sink = Rc::clone(&leaders);
    let trace =
        Trace::to(&[Kind::Process, Kind::Fault, Kind::Replica], move |it| sink.borrow_mut().observe(it.at, &it.event));
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let mut world = World::<Shard>::new(plan.clone(), workload::clients(plan), logger, trace);
    let outcome = run::finish(&mut world);

    let names = plan.workload.topics.iter().flat_map(|topic| {
        (0..topic.partitions).map(|index| GroupName::Partition { topic: topic.name.clone(), index: index as i32 })
    });
    let groups: Option<Vec<_>> = names.map(|name| world.group(&name)).collect();
    let leaders = leaders.borrow();
    let leaderless = groups.as_ref().map(|groups| {
        let mut gaps: Vec<Span> = groups.iter().flat_map(|group| leaders.gaps(*group, world.now())).collect();
        gaps.sort_unstable();
        gaps
    });
    let waits = Waits::of(world.history(), plan.partitions(), (!outcome.healed).then(|| world.now()));
    let observed = Observed {
        outcome: &outcome,
        partitions: plan.partitions(),
        outages: waits.stalls.iter().copied().filter(|stall| *stall >= outage).collect(),
        waits,
        leaderless,
        elections: groups.map(|groups| groups.iter().map(|group| leaders.elections(*group)).sum()),
        faults: leaders.faults(),
    };
    let effects = FaultEffect::ALL.iter().map(|effect| Some(outcome.fault_effects.of(*effect) as f64));
    let values = MEASURES.iter().map(|(_, measure)| measure(&observed)).chain(effects).collect();
    Measured { outcome, values }
}

impl Measured {
    /// The value of one of [`names`].
    pub fn value(&self, name: &str) -> Option<f64> {
        self.values[names().iter().position(|known| known == name)?]
    }
}

impl Observed<'_> {
    fn per_partition(&self, spans: &[Span]) -> f64 {
        milliseconds(Span(spans.iter().map(|span| span.0).sum::<u64>() / u64::from(self.partitions)))
    }
}

/// Rounds down to microseconds.
fn milliseconds(span: Span) -> f64 {
    (span.0 / 1_000) as f64 / 1_000.0
}

/// The nearest rank, in milliseconds.
fn percentile(sorted: &[Span], percent: usize) -> Option<f64> {
    Some(milliseconds(sorted[(sorted.len() * percent).div_ceil(100).checked_sub(1)?]))
}
