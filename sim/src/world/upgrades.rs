//! Rolling upgrades: chooses each machine's build, and checks invariants while the feature level rises.
//!
//! Both builds run the current code. The "old" build supports only the first feature level, and the "new" build also
//! supports the test-only `FeatureLevel::ARTIFICIAL`.
//!
//! - `level_known_by_all`: every member's last registration supports the cluster's feature level.
//! - `level_saved_first`: a node saves a feature level in its identity file before it writes its WAL at that level.
//! - An old build exits only after the level was raised; any other exit is an `unexpected_exit`.

use kauri_core::{
    ids::FeatureLevel,
    io::{Exit, FileName},
    log::identity::Identity,
    metadata::MetadataImage,
};

use crate::{
    failure::Failure,
    fault::effect::FaultEffect,
    plan::Operation,
    time::{Instant, Span},
    world::{World, core::Core, node::node_id},
};

/// The time to install the new build on a node that exited because its build was too old.
const REINSTALL: Span = Span::seconds(1);

#[derive(Debug)]
pub(crate) struct Builds {
    /// The highest level that any node has reached.
    level: FeatureLevel,
    machines: Vec<Machine>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Machine {
    /// When the node last exited because its build was too old. The plan's installs before this time are ignored.
    refused_at: Option<Instant>,
    /// The feature level of the process, and the level last seen in its identity file.
    level: FeatureLevel,
    saved_level: FeatureLevel,
}

impl Builds {
    pub(crate) fn new(nodes: usize) -> Self {
        Self { level: FeatureLevel::FIRST, machines: vec![Machine::default(); nodes] }
    }

    /// Records a node's level after a turn, and checks that all members in `image` support the cluster's level.
    pub(crate) fn follow(&mut self, node: usize, level: FeatureLevel, image: &MetadataImage) -> Result<(), Failure> {
        (self.machines[node].level, self.level) = (level, self.level.max(level));
        match image.nodes().find(|node| node.newest_level() < image.level()) {
            Some(old) => {
                let explanation =
                    format!("the cluster has level {}, which node {} does not know", image.level(), old.id);
                Err(Failure::new("level_known_by_all", explanation))
            }
            None => Ok(()),
        }
    }
}

impl<C: Core> World<C> {
    /// Chooses the build of a node that is about to start.
    pub(crate) fn install_build(&mut self, index: usize) {
        let (now, machine) = (self.now(), &mut self.builds.machines[index]);
        let installs = self.plan.operations().filter_map(|(at, operation)| match operation {
            Operation::Install { nodes, is_old } if nodes.contains(&index) => Some((Instant::default() + at, *is_old)),
            _ => None,
        });
        let last = installs.filter(|(at, _)| *at <= now && Some(*at) > machine.refused_at).last();
        let level = if last.is_some_and(|(_, is_old)| is_old) { FeatureLevel::FIRST } else { FeatureLevel::ARTIFICIAL };
        let before = std::mem::replace(&mut self.nodes[index].configuration.newest_level, level);
        self.fault_effects.add_if(before != level, FaultEffect::BuildChanged);
        (machine.level, machine.saved_level) = Default::default();
    }

    /// Returns whether the process exited because its build lacks the cluster's feature level, and upgrades it if so.
    pub(crate) fn exits_as_outdated(&mut self, index: usize, exit: &Exit) -> bool {
        // A downgraded node that has not registered again may apply a level increase before any other node has reported
        // it.
        let is_requested =
            self.plan.operations().any(|(at, it)| *it == Operation::Finalize && Instant::default() + at <= self.now());
        let possible = if is_requested { self.elasticity.moves.image().common_level() } else { FeatureLevel::FIRST };
        let is_outdated = self.nodes[index].configuration.newest_level < self.builds.level.max(possible);
        if !is_outdated || !matches!(exit, Exit::Refused(why) if why.ends_with("start a newer build")) {
            return false;
        }
        self.builds.machines[index].refused_at = Some(self.now());
        self.kill_exited(index, REINSTALL);
        true
    }

    /// Checks that the feature level was saved before a WAL write. Skipped if disk damage could cause a false alarm.
    pub(crate) fn check_level_saved(&mut self, index: usize) -> Result<(), Failure> {
        let machine = &mut self.builds.machines[index];
        if machine.level <= machine.saved_level || self.plan.budget.disks > 0 {
            return Ok(());
        }
        let identity = self.nodes[index].queue.disk().content(FileName::Identity);
        machine.saved_level =
            identity.and_then(|bytes| Identity::decode(&bytes).ok()).map(|it| it.level).unwrap_or_default();
        if machine.saved_level < machine.level {
            let explanation = format!(
                "node {id} writes at level {}, which its identity file does not name",
                machine.level,
                id = node_id(index)
            );
            return Err(Failure::new("level_saved_first", explanation).at(self.now()));
        }
        Ok(())
    }
}
