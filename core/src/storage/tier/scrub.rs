//! Reads what only the store holds of the partitions led here, so that a loss is found before a consumer needs it.
//!
//! Two walks go through the manifests. One reads only pages and indexes, and finds missing objects soon. The other reads
//! every block. No position is stored: the order is random, so a node that restarts often does not repeat one part.
//!
//! Invariant: a walk starts at most one GET in a tick and keeps to its rate. It judges nothing: [`Findings`] does.

use std::{collections::BTreeMap, time::Duration};

use super::{
    Context,
    cache::{Content, Part},
    findings::Findings,
    newest_remote,
};
use crate::{
    ids::{GroupId, OperationId},
    io::{StoreOutput, StoreResult, StoreUser},
    rng::Rng,
    storage::Host,
    time::Monotonic,
};

/// The store is read this many times slower than the disks are, because its bytes cost money.
const SLOWER_THAN_DISKS: f64 = 32.0;
/// The pause before the first round. Each later one is four times as long, up to the limit of the walk.
const PAUSE_MIN: Duration = Duration::from_secs(60);
/// The longest pause between two rounds through all blocks, as a multiple of that between rounds through the indexes.
const BLOCK_PAUSES: u32 = 30;
const NEWEST_READS_MAX: usize = 16;

#[derive(Debug)]
pub(super) struct Scrub {
    walks: [Walk; 2],
    /// See [`Scrub::lead`].
    newest: BTreeMap<GroupId, Part>,
    newest_reads: BTreeMap<OperationId, Target>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Depth {
    Indexes,
    Blocks,
}

#[derive(Debug)]
struct Walk {
    depth: Depth,
    /// The partitions that this round has not begun.
    groups: Vec<GroupId>,
    /// What is left of the current partition, the next one last.
    targets: Vec<Target>,
    stage: Stage,
    /// The pause after this round.
    pause: Duration,
}

#[derive(Debug)]
struct Target {
    group: GroupId,
    part: Part,
}

#[derive(Debug)]
enum Stage {
    BetweenRounds { until: Monotonic },
    BetweenReads { until: Monotonic },
    Reading(OperationId, Target),
}

impl Scrub {
    pub(super) fn new(now: Monotonic) -> Self {
        // Each walk begins at the end of an empty round.
        let walk = |depth| Walk {
            depth,
            groups: Vec::new(),
            targets: Vec::new(),
            stage: Stage::BetweenReads { until: now },
            pause: PAUSE_MIN,
        };
        Self {
            walks: [Depth::Indexes, Depth::Blocks].map(walk),
            newest: BTreeMap::new(),
            newest_reads: BTreeMap::new(),
        }
    }

    /// Has the newest object of a partition read at once. A store that was copied too early lacks just that one.
    pub(super) fn lead(&mut self, host: &Host<'_>, group: GroupId) {
        self.newest.extend(newest_remote(host, group).map(|part| (group, part)));
    }

    pub(super) fn read_newest(&mut self, context: &mut Context<'_, '_>) {
        while self.newest_reads.len() < NEWEST_READS_MAX
            && let Some((group, part)) = self.newest.pop_first()
        {
            self.newest_reads.insert(context.start(StoreUser::Scrub, part.request()), Target { group, part });
        }
    }

    pub(super) fn tick(&mut self, context: &mut Context<'_, '_>, led: impl Iterator<Item = GroupId> + Clone) {
        if context.host.config.scrub_bytes_per_second == 0 || led.clone().next().is_none() {
            return;
        }
        for walk in &mut self.walks {
            match walk.stage {
                Stage::BetweenRounds { until } if until <= context.now => {
                    walk.groups.extend(led.clone());
                    shuffle(&mut walk.groups, context.random);
                    walk.read_next(context);
                }
                Stage::BetweenReads { until } if until <= context.now => walk.read_next(context),
                Stage::BetweenRounds { .. } | Stage::BetweenReads { .. } | Stage::Reading(..) => {}
            }
        }
    }

    pub(super) fn on_result(
        &mut self,
        context: &mut Context<'_, '_>,
        findings: &mut Findings,
        id: OperationId,
        result: StoreResult,
    ) {
        if let Some(Target { group, part }) = self.newest_reads.remove(&id) {
            if !matches!(result, Ok(StoreOutput::Bytes(bytes)) if part.content(&bytes).is_some()) {
                findings.suspect(context, group, &part);
            }
            return;
        }
        let walk = self.walks.iter_mut().find(|walk| matches!(walk.stage, Stage::Reading(own, _) if own == id));
        walk.expect("a walk waits for its read").on_result(context, findings, result);
    }
}

impl Walk {
    fn read_next(&mut self, context: &mut Context<'_, '_>) {
        if let Some(target) = self.next_target(context) {
            self.stage = Stage::Reading(context.start(StoreUser::Scrub, target.part.request()), target);
            return;
        }
        let pause = self.pause.min(match self.depth {
            Depth::Indexes => context.host.config.tier_sweep_interval,
            Depth::Blocks => context.host.config.tier_sweep_interval * BLOCK_PAUSES,
        });
        self.stage = Stage::BetweenRounds { until: context.now + pause };
        self.pause = 4 * pause;
    }

    /// `None` at the end of the round. A partition that another node leads by now is left to that one.
    fn next_target(&mut self, context: &mut Context<'_, '_>) -> Option<Target> {
        let replicas = &*context.host.replicas;
        let state_of = |group: GroupId| Some(&replicas.get(&group).filter(|it| it.is_serving())?.partition()?.state);
        loop {
            while let Some(target) = self.targets.pop() {
                if state_of(target.group).is_some_and(|state| state.needs(&target.part.row)) {
                    return Some(target);
                }
            }
            let group = self.groups.pop()?;
            let Some((state, directory)) = state_of(group).zip(context.directory(group)) else { continue };
            let remote = state.manifest().rows().iter().take_while(|row| row.end <= state.local_start());
            self.targets.extend(remote.map(|row| Target { group, part: Part::index(&directory, *row) }));
            shuffle(&mut self.targets, context.random);
        }
    }

    fn on_result(&mut self, context: &mut Context<'_, '_>, findings: &mut Findings, result: StoreResult) {
        let bytes = if let Ok(StoreOutput::Bytes(bytes)) = result { Some(bytes) } else { None };
        let rate = context.host.config.scrub_bytes_per_second.max(1) as f64 / SLOWER_THAN_DISKS;
        let pause = Duration::from_secs_f64(bytes.as_ref().map_or(0, |bytes| bytes.len()) as f64 / rate);
        let next = Stage::BetweenReads { until: context.now + pause };
        let Stage::Reading(_, Target { group, part }) = std::mem::replace(&mut self.stage, next) else {
            unreachable!("a walk that gets a result is reading")
        };
        match bytes.and_then(|bytes| part.content(&bytes)) {
            None => findings.suspect(context, group, &part),
            Some(Content::Rows(rows)) if part.row.is_page() || self.depth == Depth::Blocks => {
                let Some(directory) = context.directory(group) else { return };
                let children = (0..rows.len()).rev().map(|nth| part.child(&directory, &rows, nth));
                self.targets.extend(children.map(|part| Target { group, part }));
            }
            Some(Content::Rows(_) | Content::Block(_)) => {}
        }
    }
}

fn shuffle<T>(items: &mut [T], random: &mut Rng) {
    for last in 1..items.len() {
        items.swap(last, random.below(last as u64 + 1) as usize);
    }
}
