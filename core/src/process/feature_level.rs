//! The feature level at which this node writes entries and frames.
//!
//! Invariants: the level only grows, and only on proof that the cluster has finalized the new level. No local group has
//! a higher level. The identity file records a level before the WAL or a checkpoint holds data of that level, so an
//! older build refuses the whole directory. `FinalizeLevel` decides when the cluster's level rises.

use slog::info;

use super::Process;
use crate::{config::NodeConfig, ids::FeatureLevel, io::Exit, metadata::Refusal, network::Network};

impl Process {
    /// Adopts a finalized level from the metadata or a peer's frame. Returns false if this build is too old and exits.
    pub(crate) fn adopt_level(&mut self, config: &NodeConfig, network: &mut Network, level: FeatureLevel) -> bool {
        if level > config.newest_level {
            sometimes!(BuildTooOld);
            // Unlike `end`, this stops the rest of the turn: this build cannot write a state of that level.
            self.halt(Exit::Refused(Refusal::UnknownLevel(level).to_string()));
            return false;
        }
        if level > self.identity.level {
            info!(self.logger, "the cluster has a new feature level"; "level" => level.0);
            self.identity.level = level;
            self.keeper.raise_level(level);
            network.peers_mut().raise_level(level);
        }
        true
    }

    pub(crate) fn entry_level(&self) -> FeatureLevel {
        self.identity.level
    }

    /// Whether the identity file has the current level. WAL and checkpoint writes wait until it does.
    pub(crate) fn is_level_durable(&self) -> bool {
        self.keeper.has_level(self.identity.level)
    }
}
