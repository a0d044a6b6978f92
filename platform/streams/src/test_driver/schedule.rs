//! Runs the tasks of a test cluster in an order that a seed chooses.
//!
//! Invariant: a record is in its partition from the start, and only becomes readable later. So no partition is quiet
//! before its last record, and no schedule has stragglers.

use std::collections::{BTreeMap, VecDeque};

use super::cluster::{Cluster, Partition, Run};
use crate::Result;

pub(super) struct Schedule {
    random: u64,
    /// The offsets that are not readable yet.
    hidden: BTreeMap<Partition, VecDeque<usize>>,
}

impl Schedule {
    pub(super) fn new(seed: u64) -> Self {
        Self { random: seed, hidden: BTreeMap::new() }
    }

    pub(super) fn hide(&mut self, partition: Partition, offset: usize) {
        self.hidden.entry(partition).or_default().push_back(offset);
    }

    pub(super) fn has_run(&self) -> bool {
        self.hidden.is_empty()
    }

    /// Runs live or on a backlog, with starved tasks, small queues and crashes, until nothing is left to do.
    pub(super) fn run(&mut self, cluster: &mut Cluster) -> Result<()> {
        let tasks = cluster.start();
        self.run_at_random(cluster, tasks)?;
        Self::settle(cluster, tasks)
    }

    /// Gives turns to random tasks, until all records are readable and many turns have made no step.
    fn run_at_random(&mut self, cluster: &mut Cluster, tasks: usize) -> Result<()> {
        let records = self.hidden.values().map(VecDeque::len).sum::<usize>();
        // Larger inputs take larger strides, so that they have about as many turns.
        let stride = 1 + records / 200;
        cluster.now.room = stride * self.pick(&[1, 1_000, 100_000]);
        let pace = self.pick(&[1, 1, 8, 1_000]);
        let mut survey = cluster.survey();
        let mut lots = vec![];
        let mut idle_turns = 0;
        for turn in 0.. {
            if turn % (10 * tasks) == 0 {
                // Each turn draws a lot, so a task that has only one starves for a while.
                lots.clear();
                for task in 0..tasks {
                    lots.extend(std::iter::repeat_n(task, self.pick(&[1, 20, 20, 100])));
                }
            }
            self.reveal(cluster, pace * stride);
            cluster.now.steady += cluster.now.patience * self.pick(&[0, 0, 0, 1]);
            // Most turns see an outdated survey.
            if self.below(tasks.max(3)) == 0 {
                survey = cluster.survey();
            }
            let task = self.pick(&lots);
            cluster.observe(task, &survey);
            let steps = cluster.run(task, Run::Steps(stride * self.pick(&[1, 3, 12])))?;
            match self.below(25) {
                0 => cluster.crash(task),
                1..=12 => {
                    cluster.commit(task)?;
                }
                // The transaction stays open.
                _ => {}
            }
            idle_turns = if steps == 0 && self.hidden.is_empty() { idle_turns + 1 } else { 0 };
            if idle_turns > 20 * tasks {
                break;
            }
        }
        Ok(())
    }

    /// Runs and commits all tasks in order, until none has work.
    fn settle(cluster: &mut Cluster, tasks: usize) -> Result<()> {
        // A quiet partition notes the time in one round, and follows in the next.
        let mut calm_rounds = 0;
        while calm_rounds < 3 {
            cluster.now.steady += cluster.now.patience;
            let survey = cluster.survey();
            let mut has_worked = false;
            for task in 0..tasks {
                cluster.observe(task, &survey);
                cluster.run(task, Run::UntilBlocked)?;
                has_worked |= cluster.commit(task)?;
            }
            calm_rounds = if has_worked { 0 } else { calm_rounds + 1 };
        }
        Ok(())
    }

    /// Makes up to `count` records of one partition readable, now and then.
    fn reveal(&mut self, cluster: &mut Cluster, count: usize) {
        let index = self.below(2 * self.hidden.len() + 1);
        let Some((partition, offsets)) = self.hidden.iter_mut().nth(index) else { return };
        for offset in offsets.drain(..count.min(offsets.len())) {
            cluster.reveal(partition, offset);
        }
        self.hidden.retain(|_, offsets| !offsets.is_empty());
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// SplitMix64, which spares applications a dependency.
    fn below(&mut self, bound: usize) -> usize {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }
}
