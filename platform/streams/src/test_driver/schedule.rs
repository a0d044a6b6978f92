//! Runs the tasks of a test cluster in an order that a seed chooses.
//!
//! Invariant: a record is in its partition from the start, and only becomes readable later. So no partition is quiet
//! before its last record, and no schedule has stragglers.

use std::collections::{BTreeMap, VecDeque};

use kauri_client::Str;

use super::cluster::Cluster;
use crate::Result;

pub(super) struct Schedule {
    random: u64,
    /// The offsets that are not readable yet.
    hidden: BTreeMap<(Str, i32), VecDeque<usize>>,
}

impl Schedule {
    pub(super) fn new(seed: u64) -> Self {
        Self { random: seed, hidden: BTreeMap::new() }
    }

    pub(super) fn hide(&mut self, partition: (Str, i32), offset: usize) {
        self.hidden.entry(partition).or_default().push_back(offset);
    }

    pub(super) fn has_run(&self) -> bool {
        self.hidden.is_empty()
    }

    /// Runs live or on a backlog, with starved tasks, small queues and crashes, until nothing is left to do.
    pub(super) fn run(&mut self, cluster: &mut Cluster) -> Result<()> {
        let (tasks, records) = (cluster.start(), self.hidden.values().map(VecDeque::len).sum::<usize>());
        // Larger inputs take larger strides, so that they have about as many turns.
        let stride = 1 + records / 200;
        cluster.now.room = stride * self.pick(&[1, 1_000, 100_000]);
        let (pace, mut survey, mut lots, mut idle_turns) = (self.pick(&[1, 1, 8, 1_000]), cluster.survey(), vec![], 0);
        for turn in 0.. {
            if turn % (10 * tasks) == 0 {
                lots = (0..tasks).flat_map(|task| vec![task; self.pick(&[1, 20, 20, 100])]).collect();
            }
            self.reveal(cluster, pace * stride);
            cluster.now.steady += cluster.now.patience * self.pick(&[0, 0, 0, 1]);
            if self.below(tasks.max(3)) == 0 {
                survey = cluster.survey();
            }
            let task = self.pick(&lots);
            cluster.observe(task, &survey);
            let steps = cluster.run(task, Some(stride * self.pick(&[1, 3, 12])), None)?;
            match self.below(25) {
                0 => cluster.crash(task),
                1..=12 => drop(cluster.commit(task)?),
                _ => {}
            }
            idle_turns = if steps == 0 && self.hidden.is_empty() { idle_turns + 1 } else { 0 };
            if idle_turns > 20 * tasks {
                break;
            }
        }
        // A quiet partition notes the time in one round, and follows in the next.
        let mut calm_rounds = 0;
        while calm_rounds < 3 {
            cluster.now.steady += cluster.now.patience;
            let (survey, mut has_worked) = (cluster.survey(), false);
            for task in 0..tasks {
                cluster.observe(task, &survey);
                cluster.run(task, None, None)?;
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
        offsets.drain(..count.min(offsets.len())).for_each(|offset| cluster.reveal(partition, offset));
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
