//! Runs simulated clusters of the production core, [`Shard`].

use std::{rc::Rc, sync::Arc};

use kauri_core::{
    config::NodeConfig,
    ids::GroupId,
    io::{Effects, Input, Urgency},
    metadata::{Leaders, MetadataImage, Topic},
    replication::group::{Membership, Role},
    shard::Shard,
    status::{self, GroupInspection, Inspection, MachineState, NotReady, PlacementCounts},
    time::{Monotonic, Now},
};
use slog::Logger;

use crate::{
    plan::Plan,
    report::trace::{Events, Kind, Trace},
    run::{self, Outcome},
    workload,
    world::core::{Core, Depth, GroupView, LeaderView, Members, NodeView, PartitionView},
};

pub fn run(plan: &Plan, logger: Logger, trace: Trace) -> Outcome {
    run::run::<Shard>(plan, workload::clients(plan), logger, trace)
}

/// Runs a plan without logs and without a trace.
pub fn run_quietly(plan: &Plan) -> Outcome {
    run(plan, Logger::root(slog::Discard, slog::o!()), Trace::default())
}

/// Runs a plan and records the events of `kinds`.
pub fn record(plan: &Plan, kinds: &[Kind]) -> (Outcome, Events) {
    let (trace, events) = Trace::recording(kinds);
    let outcome = run(plan, Logger::root(slog::Discard, slog::o!()), trace);
    (outcome, Rc::try_unwrap(events).expect("the finished run has dropped its trace").into_inner())
}

impl Core for Shard {
    fn start(config: NodeConfig, logger: Logger) -> Self {
        Self::new(config, logger)
    }

    fn handle(&mut self, now: Now, input: Input) -> Urgency {
        Self::handle(self, now, input)
    }

    fn poll(&mut self, now: Now, effects: &mut Effects) {
        Self::poll(self, now, effects);
        self.assert_invariants();
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        Self::next_deadline(self)
    }

    fn view(&self, depth: Depth, view: &mut NodeView) {
        if depth == Depth::Deep {
            self.assert_sums();
        }
        view.groups.clear();
        view.led.clear();
        view.awaited_markers = self.awaited_markers();
        // A core cannot be inspected during recovery.
        let Some(Inspection {
            groups,
            entry_bytes,
            tail_bytes,
            wal_queued_bytes,
            received,
            repaired,
            lost,
            damaged,
            given_up,
            conflicting,
            missing_segments,
            ..
        }) = self.inspect(inspection_depth(depth))
        else {
            return;
        };
        view.buffered_bytes = entry_bytes + tail_bytes + wal_queued_bytes;
        view.states_received = received;
        view.entries_repaired = repaired;
        view.lost = lost;
        view.diverged = given_up.iter().map(|replica| replica.group).chain(conflicting).collect();
        view.damaged = damaged;
        view.missing_segments = missing_segments;
        view.held = groups.iter().filter(|group| group.held.is_some()).count() as u64;
        for group in groups {
            view.groups.push(group_view(&group));
            if group.role == Role::Leader
                && let Some(Membership { voters, .. }) = group.membership
            {
                view.led.push(LeaderView { group: group.group, voters, is_changing: group.changing });
            }
        }
    }

    fn states_received(&self) -> u64 {
        Self::states_received(self)
    }

    fn partitions(&self) -> Vec<(String, i32, GroupId)> {
        let Some(image) = self.image() else { return Vec::new() };
        let of_topic = |topic: &Arc<Topic>| {
            let name = topic.name.to_string();
            let groups: Vec<GroupId> = topic.partitions.iter().map(|partition| partition.group).collect();
            (0..).zip(groups).map(move |(index, group)| (name.clone(), index, group))
        };
        image.topics().flat_map(of_topic).collect()
    }

    fn readiness(&self) -> Result<(), NotReady> {
        Self::readiness(self)
    }

    fn image(&self) -> Option<&MetadataImage> {
        Self::image(self)
    }

    fn leaders(&self) -> Option<&Leaders> {
        Self::leaders(self)
    }

    fn states(&self) -> Vec<(GroupId, MachineState<'_>)> {
        Self::states(self)
    }

    fn logs(&self) -> Vec<&kauri_core::log::segment::PartitionLog> {
        Self::logs(self)
    }

    fn placement_counts(&self) -> PlacementCounts {
        Self::placement_counts(self)
    }

    fn placement(&self) -> Option<Inspection> {
        self.inspect(status::Depth::Placement)
    }

    fn members(&self) -> Vec<Members> {
        let groups = self.placement().map(|inspection| inspection.groups).unwrap_or_default();
        let members = |group: GroupInspection| {
            let membership = group.membership?;
            Some(Members {
                group: group.group,
                replica: group.replica,
                is_joint: membership.is_joint(),
                voters: membership.voters,
                learners: membership.learners,
            })
        };
        groups.into_iter().filter_map(members).collect()
    }
}

fn inspection_depth(depth: Depth) -> status::Depth {
    match depth {
        Depth::Shallow => status::Depth::Shallow,
        Depth::Deep => status::Depth::Deep,
    }
}

fn group_view(inspected: &GroupInspection) -> GroupView {
    let &GroupInspection {
        group,
        replica,
        role,
        term,
        serving,
        commit,
        applied,
        last,
        faulty,
        state_hash,
        log_start,
        compacted_until,
        next_offset,
        ..
    } = inspected;
    GroupView {
        group,
        replica,
        term,
        is_leader: role == Role::Leader,
        serves: serving,
        commit,
        applied,
        last,
        faulty,
        state_hash,
        partition: (group != GroupId::METADATA).then_some(PartitionView { log_start, compacted_until, next_offset }),
    }
}
