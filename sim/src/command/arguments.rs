//! The options that several commands share.

use std::{
    collections::BTreeSet,
    num::NonZeroUsize,
    ops::Range,
    sync::atomic::{AtomicU64, Ordering},
};

use kauri_sim::{
    plan::{Checks, GroupName, Plan, Swarm, UnknownKind},
    report::names::Names,
    time::{Instant, Span},
};

use super::Failed;

/// More threads than this would only compete for cores, and might fail to start.
const JOBS_MAX: usize = 1_024;

#[derive(clap::Args)]
pub(super) struct Jobs {
    /// How many plans run at a time [default: one per core]
    #[arg(long, value_name = "N")]
    jobs: Option<NonZeroUsize>,
}

impl Jobs {
    pub(super) fn count(&self) -> usize {
        self.jobs.or_else(|| std::thread::available_parallelism().ok()).map_or(1, |jobs| jobs.get().min(JOBS_MAX))
    }

    /// The number of threads to use: at most one per seed.
    pub(super) fn threads(&self, seeds: &Range<u64>) -> usize {
        self.count().min(usize::try_from(seeds.end - seeds.start).unwrap_or(usize::MAX))
    }
}

#[derive(Clone, clap::Args)]
pub(super) struct DiskFaults {
    /// The damage to disks that seeds may draw: all, none, default, or names such as bit-rot,wipe
    ///
    /// With the suffix +over every seed exceeds the plan's damage budget; with +within none does.
    #[arg(long, value_name = "KINDS", value_parser = swarm)]
    disk_faults: Option<(String, Swarm)>,
}

fn swarm(text: &str) -> Result<(String, Swarm), UnknownKind> {
    Ok((text.to_owned(), text.parse()?))
}

impl DiskFaults {
    pub(super) fn draw(&self, seed: u64) -> Plan {
        Plan::of_seed(seed, &self.disk_faults.clone().map(|(_, swarm)| swarm).unwrap_or_default())
    }

    /// The option for a replay command, with a leading space. Empty if it was not given.
    pub(super) fn words(&self) -> String {
        self.disk_faults.as_ref().map(|(text, _)| format!(" --disk-faults {text}")).unwrap_or_default()
    }
}

#[derive(Clone, clap::Args)]
pub(super) struct ChecksOption {
    /// Which checks judge a run: all, or only those of what clients see [default: as in the plan, or all]
    #[arg(long, value_name = "all|client", value_parser = checks)]
    checks: Option<Checks>,
}

fn checks(text: &str) -> Result<Checks, &'static str> {
    Checks::ALL.into_iter().find(|checks| checks.name() == text).ok_or("expected all or client")
}

impl ChecksOption {
    pub(super) fn apply(&self, plan: Plan) -> Plan {
        Plan { checks: self.checks.unwrap_or(plan.checks), ..plan }
    }

    /// The option for a replay command, with a leading space. Empty if it was not given.
    pub(super) fn words(&self) -> String {
        self.checks.map(|checks| format!(" --checks {}", checks.name())).unwrap_or_default()
    }
}

/// Parses a time since the run began, as plans and traces print it. A bare number means seconds.
pub(super) fn instant(text: &str) -> Result<Instant, &'static str> {
    let unit = if text.ends_with(|last: char| last.is_ascii_digit()) { "s" } else { "" };
    let span = format!("{text}{unit}").parse::<Span>().ok();
    let span = span.filter(|span| *span < Span::seconds(1_000_000_000));
    span.map(|span| Instant::default() + span).ok_or("expected a time since the run began, such as 20s or 1500ms")
}

/// Parses the name of a Raft group, as traces print it.
pub(super) fn group(text: &str) -> Result<String, &'static str> {
    text.parse().map(|group: GroupName| group.to_string())
}

/// Refuses a group that the run has never had.
pub(super) fn check_group(group: Option<&str>, names: &Names) -> Result<(), Failed> {
    let known = BTreeSet::from_iter(names.groups());
    let Some(unknown) = group.filter(|group| !known.contains(group)) else { return Ok(()) };
    Err(Failed::Usage(format!("the run has no partition {unknown}; it has: {}", Vec::from_iter(known).join(", "))))
}

/// Claims the next seed. The counter stops at `end`, so it cannot wrap around.
pub(crate) fn take_seed(next: &AtomicU64, end: u64) -> Option<u64> {
    next.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |seed| (seed < end).then(|| seed + 1)).ok()
}

/// Parses `A..B`, or a single seed `A`.
pub(crate) fn seeds(text: &str) -> Result<Range<u64>, &'static str> {
    let range = || match text.split_once("..") {
        Some((first, end)) => Some(first.parse().ok()?..end.parse().ok()?),
        None => text.parse::<u64>().ok().map(|seed| seed..seed.saturating_add(1)),
    };
    range().filter(|range| !range.is_empty()).ok_or("expected one seed, or A..B with A below B")
}

/// Like [`seeds`], for commands that keep a result for each seed.
pub(super) fn few_seeds(text: &str) -> Result<Range<u64>, &'static str> {
    Some(seeds(text)?).filter(|range| range.end - range.start <= 100_000).ok_or("expected at most 100,000 seeds")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_are_limited_by_seeds_and_the_seed_counter_does_not_wrap() {
        let threads = |jobs, seeds| Jobs { jobs: NonZeroUsize::new(jobs) }.threads(seeds);
        assert_eq!((threads(999_999, &(7..8)), threads(2, &(0..500))), (1, 2));
        let next = AtomicU64::new(u64::MAX - 1);
        let taken: Vec<u64> = std::iter::repeat_with(|| take_seed(&next, u64::MAX)).take(5).flatten().collect();
        assert_eq!(taken, [u64::MAX - 1]);
    }

    #[test]
    fn a_time_has_a_known_unit_or_is_in_seconds() {
        assert_eq!(["1.5", "1.5s", "1500ms"].map(instant), [Ok(Instant(1_500_000_000)); 3]);
        assert!(instant("1m").is_err());
    }

    #[test]
    fn seeds_are_a_range_that_is_not_empty() {
        assert_eq!(seeds("3..9"), Ok(3..9));
        assert_eq!(seeds("3"), Ok(3..4));
        for wrong in ["", "9..3", "3..3", "x..4", "..4", "18446744073709551615"] {
            assert!(seeds(wrong).is_err(), "{wrong}");
        }
    }
}
