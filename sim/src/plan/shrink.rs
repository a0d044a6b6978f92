//! Looks for the smallest plan that still fails as a given one does.
//!
//! Delta debugging (Zeller and Hildebrandt 2002) removes faults, then nodes, clients, topics and partitions, until
//! nothing more can be removed. Invariant: the result fails the same check, and does not depend on the number of jobs.
//! The caller enforces the time limit.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

use kauri_core::coverage::RareSites;

use crate::{failure::Failure, plan::Plan, time::Span};

/// How long a shortened run continues after the time of the failure, which may be reported slightly later.
const MARGIN: Span = Span::seconds(1);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failing {
    pub plan: Plan,
    pub failure: Failure,
}

pub struct Shrinker<'a> {
    pub run: &'a (dyn Fn(&Plan) -> Option<Failure> + Sync),
    /// How many plans are run at a time.
    pub jobs: usize,
    /// Whether time remains. Called before each run.
    pub has_time: &'a (dyn Fn() -> bool + Sync),
    /// Called with each smaller plan that still fails.
    pub progress: &'a mut dyn FnMut(&Failing),
}

impl Shrinker<'_> {
    /// Returns the smallest failing plan found. The plan stays valid, so it passes once the bug is fixed.
    pub fn shrink(mut self, mut failing: Failing) -> Failing {
        let heal = failing.plan.heal;
        self.shorten(&mut failing);
        loop {
            let before = failing.plan.clone();
            self.remove_faults(&mut failing);
            // Reduced plans skip the minimum-work check (`floor`), so removing parts would hide its failure.
            if failing.failure.checker != "floor" {
                self.remove_parts(&mut failing);
            }
            if failing.plan == before || !(self.has_time)() {
                break;
            }
            self.shorten(&mut failing);
        }
        // Restore the healing phase. This does not affect a failure that occurs earlier.
        let plan = failing.plan.with_time_to_heal(heal);
        Failing { plan, ..failing }
    }

    /// Ends the plan just after the failure. If the failure is found only after the run, tries a shorter chaos.
    fn shorten(&mut self, failing: &mut Failing) {
        let Failing { plan, failure } = &*failing;
        let part = |parts: u64| {
            let shorter = plan.ending_at(Span(plan.chaos.0 / parts), plan.heal);
            shorter.with_faults(|position| {
                shorter.faults[position].at + shorter.faults[position].fault.lasting() <= shorter.chaos
            })
        };
        let candidates = match failure.at {
            Some(at) => {
                vec![plan.ending_at(Span(at.0.next_multiple_of(Span::milliseconds(1).0)) + MARGIN, Span::ZERO)]
            }
            None if failure.checker == "floor" => Vec::new(),
            None => vec![part(4), part(2)],
        };
        self.take_first(failing, candidates);
    }

    /// Removes faults in chunks of decreasing size.
    fn remove_faults(&mut self, failing: &mut Failing) {
        let mut size = failing.plan.faults.len();
        while size > 1 {
            size = size.div_ceil(2);
            let mut from = 0;
            while from < failing.plan.faults.len() {
                let without = (from..failing.plan.faults.len()).step_by(size).map(|start| {
                    let gone = start..start + size;
                    failing.plan.with_faults(|position| !gone.contains(&position))
                });
                let candidates = without.collect();
                // Skip the earlier chunks, which were just found to be necessary.
                match self.take_first(failing, candidates) {
                    Some(position) => from += position * size,
                    None => break,
                }
            }
        }
        if failing.plan.faults.len() == 1 {
            let without = failing.plan.with_faults(|_| false);
            self.take_first(failing, vec![without]);
        }
    }

    /// Removes as many small limits, rare branches, nodes, clients, topics and partitions as possible.
    fn remove_parts(&mut self, failing: &mut Failing) {
        let smaller: [fn(&Plan) -> Vec<Plan>; 6] = [
            |plan| {
                let without = |limit| plan.small.iter().filter(|other| *other != limit).collect();
                plan.small.iter().map(|limit| Plan { small: without(limit), ..plan.clone() }).collect()
            },
            |plan| vec![Plan { rare: RareSites::default(), ..plan.clone() }],
            |plan| (0..plan.nodes.len()).rev().filter_map(|node| plan.without_node(node)).collect(),
            |plan| (0..plan.clients()).rev().filter_map(|client| plan.without_client(client)).collect(),
            |plan| (0..plan.workload.topics.len()).rev().filter_map(|topic| plan.without_topic(topic)).collect(),
            |plan| (0..plan.workload.topics.len()).filter_map(|topic| plan.with_one_partition(topic)).collect(),
        ];
        for smaller in smaller {
            loop {
                let candidates = smaller(&failing.plan);
                if self.take_first(failing, candidates).is_none() {
                    break;
                }
            }
        }
    }

    /// Adopts the first candidate that fails the same check, if any, and returns its index.
    fn take_first(&mut self, failing: &mut Failing, mut candidates: Vec<Plan>) -> Option<usize> {
        let next = AtomicUsize::new(0);
        let first: Mutex<Option<(usize, Failure)>> = Mutex::new(None);
        let lock = || first.lock().expect("the lock is not poisoned");
        let work = || {
            loop {
                let position = next.fetch_add(1, Ordering::Relaxed);
                // Candidates before a failing one still run, because the lowest index wins.
                let is_superseded = |first: &(usize, Failure)| first.0 < position;
                if position >= candidates.len() || lock().as_ref().is_some_and(is_superseded) || !(self.has_time)() {
                    return;
                }
                if candidates[position] == failing.plan {
                    continue;
                }
                let failure =
                    (self.run)(&candidates[position]).filter(|found| found.checker == failing.failure.checker);
                let mut first = lock();
                if let Some(failure) = failure
                    && first.as_ref().is_none_or(|(known, _)| position < *known)
                {
                    *first = Some((position, failure));
                }
            }
        };
        thread::scope(|scope| {
            for _ in 0..self.jobs.min(candidates.len()) {
                scope.spawn(work);
            }
        });
        let (position, failure) = first.into_inner().expect("the lock is not poisoned")?;
        *failing = Failing { plan: candidates.swap_remove(position), failure };
        (self.progress)(failing);
        Some(position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        plan::{Fault, TimedFault},
        time::Instant,
    };

    fn jumps(plan: &Plan) -> Vec<i64> {
        let jump = |fault: &TimedFault| match fault.fault {
            Fault::ClockJump { milliseconds, .. } => Some(milliseconds),
            _ => None,
        };
        plan.faults.iter().filter_map(jump).collect()
    }

    /// A fake run in which faults 17 and 71 together cause a failure at 40 seconds.
    fn run(plan: &Plan) -> Option<Failure> {
        let jumps = jumps(plan);
        let checker = match (jumps.contains(&17), jumps.contains(&71)) {
            (true, true) if plan.chaos > Span::seconds(40) && plan.nodes.len() >= 2 => "order",
            (true, _) => "another property",
            _ => return None,
        };
        Some(Failure::new(checker, "").at(Instant(40_000_000_000)))
    }

    fn shrunk(jobs: usize, has_time: &(dyn Fn() -> bool + Sync)) -> Failing {
        let mut plan = Plan::draw(1);
        while plan.nodes.len() < 3 || plan.elastic.is_some() {
            plan = Plan::draw(plan.seed + 1);
        }
        let jump = |at: u64| TimedFault {
            at: Span::milliseconds(100 * at),
            fault: Fault::ClockJump { node: 0, milliseconds: at as i64 },
        };
        plan.faults = (0..100).map(jump).collect();
        let failure = run(&plan).unwrap();
        Shrinker { run: &run, jobs, has_time, progress: &mut |_| {} }.shrink(Failing { plan, failure })
    }

    #[test]
    fn only_the_parts_needed_for_the_failure_remain() {
        let Failing { plan, failure } = shrunk(1, &|| true);
        assert_eq!(jumps(&plan), [17, 71]);
        assert_eq!((plan.nodes.len(), plan.partitions(), plan.clients()), (2, 1, 3));
        assert_eq!((plan.chaos, plan.heal), (Span::seconds(41), Span::seconds(60)), "shrinking keeps the heal time");
        assert_eq!(failure.checker, "order");
    }

    #[test]
    fn the_result_does_not_depend_on_the_number_of_jobs() {
        assert_eq!(shrunk(1, &|| true), shrunk(4, &|| true));
    }

    #[test]
    fn the_result_still_fails_when_time_runs_out() {
        let runs = AtomicUsize::new(0);
        let Failing { plan, failure } = shrunk(1, &|| runs.fetch_add(1, Ordering::Relaxed) < 9);
        assert_eq!(run(&plan), Some(failure));
        assert!(plan.faults.len() < 100);
    }
}
