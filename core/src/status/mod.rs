//! Reports on a running node, for operators, tools and the simulator's checks.
//!
//! Invariant: reports only read state, and never affect the node's decisions.

mod awaited_markers;
mod health;
mod inspect;
mod metrics;

pub use self::{
    awaited_markers::AwaitedMarker,
    health::readiness::NotReady,
    inspect::{Depth, GroupInspection, Inspection, MachineState, Outstanding, PlacementCounts},
};
pub(crate) use self::{
    awaited_markers::awaited_markers,
    health::{readiness::Readiness, reports::describe_replicas},
    inspect::{inspect, placement_counts, states},
    metrics::measure,
};
pub use crate::{
    controller::LoadInspection,
    storage::{RepairCounts, ScrubCounts},
};
