//! Starts and completes disk operations, and triggers the faults that aim at them or at coverage points.
//!
//! Invariant: a node that crashes as an operation completes never sees its result. Latencies and effects are modelled
//! in [`crate::world::disk`].

use kauri_core::{
    coverage::CoveragePoints,
    io::{DiskError, Input},
};

use super::{Event, World};
use crate::{
    fault::effect::FaultEffect,
    plan::{Aim, Fault, Moment},
    world::{
        core::{Core, Depth},
        disk::queue::{Boundary, Completion, Slot},
        node::ArmedCrash,
    },
};

impl<C: Core> World<C> {
    pub(super) fn start_operations(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        let start = node.starts;
        let schedule = &mut self.schedule;
        let now = schedule.now();
        let mut begun = Vec::new();
        let is_armed = node.armed_crash.is_some_and(|armed_crash| armed_crash.moment == Aim::Disk(Moment::AnyBegun));
        node.queue.start(now, &mut self.fault_effects, |done, slot| {
            schedule.at(done, Event::Disk { node: index, start, slot });
            if is_armed {
                begun.push(slot);
            }
        });
        begun.retain(|slot| self.nodes[index].queue.is_change(*slot));
        for _ in begun {
            if self.triggers_crash(index, Boundary::Begun) {
                break;
            }
        }
    }

    pub(super) fn disk_done(&mut self, index: usize, slot: Slot) {
        let now = self.schedule.now();
        let Completion { operation, result, boundary, must_exit } =
            self.nodes[index].queue.complete(now, slot, &mut self.fault_effects);
        if boundary == Some(Boundary::WalSynced) {
            self.watch_log(index);
        }
        if boundary.is_some_and(|boundary| self.triggers_crash(index, boundary)) {
            return;
        }
        if let Err(error) = &result
            && let Some(process) = &mut self.nodes[index].process
        {
            process.seen_errors.io |= matches!(error, DiskError::Io { .. });
            process.seen_errors.full |= matches!(error, DiskError::Full);
            if must_exit {
                process.fatal.get_or_insert(operation);
            }
        }
        self.input(index, Input::Disk { operation, result });
        self.start_operations(index);
    }

    /// Crashes the node if it has a crash armed for this point of a disk operation. Returns whether it crashed.
    fn triggers_crash(&mut self, index: usize, boundary: Boundary) -> bool {
        let Some(armed_crash @ ArmedCrash { moment: Aim::Disk(moment), .. }) = self.nodes[index].armed_crash else {
            return false;
        };
        let hit = match (moment, boundary) {
            (Moment::WalWritten, Boundary::WalWritten)
            | (Moment::WalSynced, Boundary::WalSynced)
            | (Moment::OtherDone, Boundary::OtherDone)
            | (Moment::AnyBegun, Boundary::Begun)
            | (Moment::AnyDone, Boundary::WalWritten | Boundary::WalSynced | Boundary::OtherDone) => true,
            (Moment::VoteWritten, Boundary::WalWritten) | (Moment::VoteSynced, Boundary::WalSynced) => {
                armed_crash.vote_in_flight
            }
            (
                Moment::WalWritten
                | Moment::WalSynced
                | Moment::OtherDone
                | Moment::VoteWritten
                | Moment::VoteSynced
                | Moment::AnyDone
                | Moment::AnyBegun,
                Boundary::WalWritten | Boundary::WalSynced | Boundary::OtherDone | Boundary::Begun,
            ) => false,
        };
        hit && self.count_hit(index)
    }

    /// Triggers a fault that aims at one of the points that the node has just reached.
    pub(super) fn reached(&mut self, index: usize, points: CoveragePoints) {
        if let Some(ArmedCrash { moment: Aim::Point(point), .. }) = self.nodes[index].armed_crash
            && points.contains(point)
        {
            self.count_hit(index);
        }
    }

    /// Carries out the node's armed fault at its last hit. Returns whether the node has crashed.
    fn count_hit(&mut self, index: usize) -> bool {
        let now = self.schedule.now();
        let Some(mut armed) = self.nodes[index].armed_crash.take().filter(|armed| now <= armed.until) else {
            return false;
        };
        armed.left -= 1;
        if armed.left > 0 {
            self.nodes[index].armed_crash = Some(armed);
            return false;
        }
        self.fault_effects.add(FaultEffect::AimedCrash);
        if armed.cuts {
            let others = (0..self.nodes.len()).filter(|other| *other != index);
            let ways = others.flat_map(|other| [(index, other), (other, index)]).collect();
            self.inject(Fault::Cut { ways, lasting: armed.down });
            return false;
        }
        self.crash(index, armed.kind, armed.down);
        self.deliver();
        true
    }

    /// The sum of the terms of all replicas of a node: it grows when one of them votes or learns of a new term.
    pub(crate) fn terms(&mut self, index: usize) -> u64 {
        let node = &mut self.nodes[index];
        let Some(process) = &node.process else { return 0 };
        process.core.view(Depth::Shallow, &mut node.view);
        node.view.groups.iter().map(|group| group.term.0).sum()
    }

    /// Called at each WAL write. Treats the write as a vote if a Raft term has grown since the crash was armed.
    pub(super) fn watch_votes(&mut self, index: usize) {
        let Some(armed_crash) = self.nodes[index].armed_crash else { return };
        if matches!(armed_crash.moment, Aim::Disk(Moment::VoteWritten | Moment::VoteSynced))
            && self.terms(index) > armed_crash.terms
        {
            self.nodes[index].armed_crash = Some(ArmedCrash { vote_in_flight: true, ..armed_crash });
        }
    }
}
