//! Starts and completes disk operations, and triggers the crashes aimed at them.
//!
//! Invariant: a node that crashes as an operation completes never sees its result. Latencies and effects are modelled
//! in [`crate::world::disk`].

use kauri_core::io::{DiskError, Input};

use super::{Event, World};
use crate::{
    fault::effect::FaultEffect,
    plan::Moment,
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
        let is_aimed = node.aim.is_some_and(|aim| aim.moment == Moment::AnyBegun);
        node.queue.start(now, &mut self.fault_effects, |done, slot| {
            schedule.at(done, Event::Disk { node: index, start, slot });
            if is_aimed {
                begun.push(slot);
            }
        });
        begun.retain(|slot| self.nodes[index].queue.is_change(*slot));
        for _ in begun {
            if self.is_aimed_at(index, Boundary::Begun) {
                break;
            }
        }
    }

    pub(super) fn disk_done(&mut self, index: usize, slot: Slot) {
        let now = self.schedule.now();
        let Completion { operation, result, boundary, must_end } =
            self.nodes[index].queue.complete(now, slot, &mut self.fault_effects);
        if boundary == Some(Boundary::WalSynced) {
            self.watch_log(index);
        }
        if boundary.is_some_and(|boundary| self.is_aimed_at(index, boundary)) {
            return;
        }
        if let Err(error) = &result
            && let Some(process) = &mut self.nodes[index].process
        {
            process.seen_errors.io |= matches!(error, DiskError::Io { .. });
            process.seen_errors.full |= matches!(error, DiskError::Full);
            if must_end {
                process.fatal.get_or_insert(operation);
            }
        }
        self.input(index, Input::Disk { operation, result });
        self.start_operations(index);
    }

    /// Crashes the node if it has a crash armed for this point of a disk operation. Returns whether it crashed.
    fn is_aimed_at(&mut self, index: usize, boundary: Boundary) -> bool {
        let now = self.schedule.now();
        let Some(aim) = &mut self.nodes[index].aim else { return false };
        if now > aim.until {
            self.nodes[index].aim = None;
            return false;
        }
        let hit = match (aim.moment, boundary) {
            (Moment::WalWritten, Boundary::WalWritten)
            | (Moment::WalSynced, Boundary::WalSynced)
            | (Moment::OtherDone, Boundary::OtherDone)
            | (Moment::AnyBegun, Boundary::Begun)
            | (Moment::AnyDone, Boundary::WalWritten | Boundary::WalSynced | Boundary::OtherDone) => true,
            (Moment::VoteWritten, Boundary::WalWritten) | (Moment::VoteSynced, Boundary::WalSynced) => {
                aim.vote_in_flight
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
        if !hit {
            return false;
        }
        aim.left -= 1;
        if aim.left > 0 {
            return false;
        }
        let aim = *aim;
        self.fault_effects.add(FaultEffect::AimedCrash);
        self.crash(index, aim.kind, aim.down);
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
        let Some(aim) = self.nodes[index].aim else { return };
        if matches!(aim.moment, Moment::VoteWritten | Moment::VoteSynced) && self.terms(index) > aim.terms {
            self.nodes[index].aim = Some(ArmedCrash { vote_in_flight: true, ..aim });
        }
    }
}
