//! The node's process: its identity on disk, and whether and why it exits.
//!
//! Invariants: the first exit reason wins. After [`Process::halt`], the process writes only its identity file, and
//! exits once that is durable.

mod feature_level;

use slog::{Logger, error, info, warn};

use crate::{
    config::NodeConfig,
    ids::{ClusterId, Uuid},
    io::{Effects, Exit, Notice, OperationIds, ShardLoad},
    log::identity::{Identity, IdentityKeeper},
    network::Network,
    rng::Rng,
    time::Monotonic,
};

pub(crate) struct Process {
    logger: Logger,
    identity: Identity,
    keeper: IdentityKeeper,
    id_rng: Rng,
    notices: Vec<Notice>,
    /// The deadline of a requested shutdown.
    stop_by: Option<Monotonic>,
    /// The metadata replica was removed, so all state that this process derived from its image is invalid.
    must_restart: bool,
    /// A pending exit, delayed until the identity file is durable.
    halted: Option<Exit>,
    exit: Option<Exit>,
    shard_load: ShardLoad,
}

impl Process {
    pub(crate) fn new(logger: Logger, identity: Identity, keeper: IdentityKeeper, id_rng: Rng) -> Self {
        let notices = vec![Notice::Recovered];
        Self {
            logger,
            identity,
            keeper,
            id_rng,
            notices,
            stop_by: None,
            must_restart: false,
            halted: None,
            exit: None,
            shard_load: ShardLoad::default(),
        }
    }

    /// As the driver last reported it.
    pub(crate) fn shard_load(&self) -> ShardLoad {
        self.shard_load
    }

    pub(crate) fn set_shard_load(&mut self, load: ShardLoad) {
        self.shard_load = load;
    }

    /// Ends the process after this turn.
    pub(crate) fn end(&mut self, exit: Exit) {
        self.exit.get_or_insert(exit);
    }

    /// Stops all work at once, and ends the process when its identity file is durable.
    pub(crate) fn halt(&mut self, exit: Exit) {
        self.halted.get_or_insert(exit);
    }

    pub(crate) fn is_halted(&self) -> bool {
        self.halted.is_some()
    }

    pub(crate) fn begin_stop(&mut self, by: Monotonic) {
        info!(self.logger, "stopping");
        self.stop_by = Some(by);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stop_by.is_some()
    }

    pub(crate) fn is_stop_overdue(&self, now: Monotonic) -> bool {
        self.stop_by.is_some_and(|by| now >= by)
    }

    pub(crate) fn require_restart(&mut self) {
        self.must_restart = true;
    }

    pub(crate) fn must_restart(&self) -> bool {
        self.must_restart
    }

    pub(crate) fn on_serving(&mut self) {
        self.notices.push(Notice::Serving);
    }

    pub(crate) fn save_identity(&mut self, ids: &mut OperationIds, effects: &mut Effects) {
        self.keeper.poll(effects, ids);
    }

    /// Adopts the cluster id once the identity file has it.
    pub(crate) fn on_cluster_formed(&mut self, network: &mut Network) {
        self.identity = self.keeper.identity().expect("the identity file is durable after start-up").clone();
        let cluster = self.identity.cluster.expect("a formed cluster's id is in the identity file");
        info!(self.logger, "the cluster is formed"; "cluster" => %cluster);
        network.peers_mut().set_cluster(cluster);
    }

    /// Records whether any group needs this node for its quorum.
    pub(crate) fn set_needed(&mut self, is_needed: bool) {
        if is_needed != self.identity.is_needed {
            self.identity.is_needed = is_needed;
            self.keeper.set_needed(is_needed);
        }
    }

    pub(crate) fn forget_previous_files(&mut self) {
        self.identity.has_previous_files = false;
        self.keeper.forget_previous_files();
    }

    /// Passes the notices and any exit to the driver at the end of a turn.
    pub(crate) fn report_to_driver(&mut self, effects: &mut Effects) {
        effects.notices.append(&mut self.notices);
        if let Some(exit) = &self.exit {
            match exit {
                Exit::Stopped => info!(self.logger, "stopped"),
                Exit::Restart(why) => warn!(self.logger, "the node starts again"; "reason" => why),
                Exit::DiskFailed { .. } | Exit::Damaged { .. } | Exit::Refused(_) | Exit::Removed(_) => {
                    error!(self.logger, "the node ends"; "reason" => %exit);
                }
            }
            effects.exit = Some(exit.clone());
        }
    }

    /// Whether a disk operation failed fatally. Polling then stops, or the component that issued it would assume
    /// success.
    pub(crate) fn has_disk_failed(&self) -> bool {
        matches!(self.exit, Some(Exit::DiskFailed { .. }))
    }

    /// Whether an exit is pending. Until then the node only writes its identity file.
    pub(crate) fn poll_halt(&mut self, ids: &mut OperationIds, effects: &mut Effects) -> bool {
        let Some(exit) = self.halted.clone() else { return false };
        self.save_identity(ids, effects);
        if self.keeper.is_durable() {
            self.end(exit);
        }
        true
    }

    /// 128 random bits, for ids that must never repeat.
    pub(crate) fn random_uuid(&mut self) -> Uuid {
        Uuid(self.id_rng.bytes16())
    }

    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.identity.cluster
    }

    pub(crate) fn assert_invariants(&self, config: &NodeConfig) {
        assert!(self.identity.level <= config.newest_level, "this build supports the node's feature level");
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.halted.is_some() || self.exit.is_some()
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    pub(crate) fn keeper(&self) -> &IdentityKeeper {
        &self.keeper
    }

    pub(crate) fn keeper_mut(&mut self) -> &mut IdentityKeeper {
        &mut self.keeper
    }

    pub(crate) fn id_rng_mut(&mut self) -> &mut Rng {
        &mut self.id_rng
    }
}

/// Whether, by the configuration, the metadata group has a majority without this node. The identity file records the
/// same for the actual membership.
pub(crate) fn cluster_survives_loss(config: &NodeConfig) -> bool {
    let voters = config.peers.iter().filter(|peer| peer.voter);
    let others = voters.clone().filter(|peer| peer.node != config.node).count();
    others * 2 > voters.count() || !config.join.is_empty()
}
