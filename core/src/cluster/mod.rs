//! This node's view of the cluster: the metadata image, the leaders of all groups, and which nodes are up.
//!
//! [`Cluster`] also owns the node's client of the controller, and brings the node into the cluster.
//! Invariant: the image is a state that this node's replica of the metadata group has applied.

pub(crate) mod controller_client;
mod formation;
mod gossip;
mod liveness;
mod lost_majority;
mod new_partitions;
mod nodes;
mod views;

use std::collections::BTreeSet;

use slog::Logger;

pub(crate) use self::{
    controller_client::{Action, Admission, calls::Forwarded, read_index::Quorum},
    views::{Leader, Refusal, View},
};
use self::{
    controller_client::{ControllerClient, addresses::AddressBook, joining::Joining, read_index},
    liveness::Liveness,
    lost_majority::LostMajority,
    new_partitions::NewPartitions,
};
use crate::{
    config::NodeConfig,
    ids::{FeatureLevel, GroupId, ImageVersion, NodeId},
    io::{Exit, FileName, OperationIds},
    metadata::{
        MetadataDelta, MetadataImage, MetadataOutcome, Partition, Registration,
        commands::{MoveReport, RegisterNode, ReportMoves},
        formation::Formation,
        leaders::Leaders,
    },
    network::{Decoded, Network, own_address},
    process::Process,
    replicas::Replicas,
    replication::peer::Hello,
    rng::Rng,
    time::{Monotonic, Now, earliest},
    waits::Waits,
};

pub struct Cluster {
    node: NodeId,
    logger: Logger,
    image: MetadataImage,
    /// Partitions with a move under way.
    moving: BTreeSet<GroupId>,
    leaders: Leaders,
    new_partitions: NewPartitions,
    liveness: Liveness,
    lost_majority: LostMajority,
    joining: Joining,
    controller_client: ControllerClient,
}

/// The parts of the node that [`Cluster`] may read and call.
pub(crate) struct Host<'a> {
    pub(crate) config: &'a NodeConfig,
    pub(crate) ids: &'a mut OperationIds,
    pub(crate) waits: &'a mut Waits,
    pub(crate) network: &'a mut Network,
    pub(crate) process: &'a mut Process,
    pub(crate) replicas: &'a mut Replicas,
}

impl Cluster {
    pub(crate) fn new(
        now: Now,
        config: &NodeConfig,
        logger: Logger,
        process: &mut Process,
        replicas: &Replicas,
        random: Rng,
    ) -> Result<Self, Exit> {
        let (identity, address) = (process.identity(), own_address(config));
        let registration = Registration {
            levels: FeatureLevel::FIRST..=config.newest_level,
            capacity: config.capacity,
            host: config.host.clone(),
            has_remote_storage: config.remote_storage.is_some(),
            replicas_max: config.resources.replicas.try_into().unwrap_or(u32::MAX),
            listeners: config.advertised_listeners(),
            ..Registration::new(identity.boot, config.advertised().clone(), config.rack.clone(), address)
        };
        let registration = RegisterNode { node: config.node, directory: identity.directory, registration };
        // If logins are required, never serve the stored metadata: its users and ACLs may have been revoked since.
        let has_metadata = replicas.contains_key(&GroupId::METADATA) && !config.requires_login();
        let controller_client = ControllerClient::new(now.monotonic, logger.clone(), registration, has_metadata);
        let formation = Formation::new(now, config, identity, random).map_err(|error| Exit::Damaged {
            file: FileName::Identity.path(),
            offset: 0,
            what: format!("the record of the cluster's formation: {error}"),
        })?;
        Ok(Self {
            node: config.node,
            image: MetadataImage::empty(),
            moving: BTreeSet::new(),
            leaders: Leaders::new(config.node),
            new_partitions: NewPartitions::default(),
            liveness: Liveness::default(),
            lost_majority: LostMajority::default(),
            joining: Joining::new(logger.clone(), formation, AddressBook::new(config, process.keeper_mut())),
            controller_client,
            logger,
        })
    }

    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        let own = earliest(self.lost_majority.next_deadline(), self.joining.next_deadline());
        earliest(own, self.controller_client.next_deadline())
    }

    /// Serves a newer image, and returns the earlier one. `is_starting`: the node takes no requests yet.
    pub(crate) fn replace_image(
        &mut self,
        host: &mut Host<'_>,
        now: Now,
        image: MetadataImage,
        delta: &MetadataDelta,
        is_starting: bool,
    ) -> MetadataImage {
        let first = self.image.version() == ImageVersion(0);
        // Wake hibernating leaders when a node's intent changes: their preferred leader may be allowed to lead again.
        let is_back =
            |node: &NodeId| image.node(*node).map(|node| node.intent) != self.image.node(*node).map(|node| node.intent);
        for node in delta.nodes.iter().copied().filter(is_back) {
            host.replicas.wake_groups_of(node);
        }
        let earlier = std::mem::replace(&mut self.image, image);
        for partition in delta.changed.iter().chain(&delta.created).flat_map(|topic| &topic.partitions) {
            match partition.moving {
                Some(_) => self.moving.insert(partition.group),
                None => self.moving.remove(&partition.group),
            };
        }
        self.moving.retain(|group| !self.image.is_deleted(*group));
        self.new_partitions.follow(now, delta, first || is_starting);
        if first || !delta.nodes.is_empty() {
            self.on_nodes_changed(host, now);
        }
        earlier
    }

    pub(crate) fn has_moves(&self) -> bool {
        !self.moving.is_empty()
    }

    pub(crate) fn on_node_up(&mut self, node: NodeId) {
        self.lost_majority.node_up(node);
        self.joining.on_peer_up(node);
    }

    pub(crate) fn on_node_down(&mut self, now: Now, node: NodeId) {
        self.lost_majority.node_down(now.monotonic, node);
        self.controller_client.on_peer_lost(node);
    }

    pub(crate) fn on_hello(&mut self, from: NodeId, hello: &Hello) {
        self.joining.on_hello(from, hello);
    }

    /// Starts the calls to the controller that are due, and returns the actions for the broker.
    pub(crate) fn poll_controller_client(&mut self, host: &mut Host<'_>, now: Now) -> Vec<Action> {
        let is_busy = self.controller_client.start_due(
            now.monotonic,
            host.process.identity().cluster.is_some(),
            self.joining.admission(host.config),
        );
        let controller = if is_busy { self.metadata_leader(host.network, host.replicas) } else { None };
        self.controller_client.poll(now.monotonic, controller, self.image.version())
    }

    pub(crate) fn on_call_result(&mut self, call: u64, result: Forwarded) {
        self.controller_client.on_result(call, result, self.image.version());
    }

    pub(crate) fn on_command_response(&mut self, host: &mut Host<'_>, now: Now, from: NodeId, bytes: &[u8]) -> Decoded {
        match Forwarded::decode(bytes)? {
            (call, result) if self.controller_client.awaits(call, from) => {
                if let Forwarded::Applied(response) = &result
                    && let Ok(MetadataOutcome::NodeRegistered { replica, members }) = &response.result
                {
                    if host.replicas.was_destroyed(GroupId::METADATA, *replica) {
                        // The assigned replica diverged and was removed here. Register again until the controller
                        // assigns a new one.
                        let report = (GroupId::METADATA, MoveReport::Retired(*replica));
                        self.controller_client.report_moves(now.monotonic, ReportMoves(vec![report]));
                        self.on_call_result(call, Forwarded::Lost);
                        return Ok(());
                    }
                    self.on_registered(host, now, response.version, *replica, members.clone());
                }
                self.on_call_result(call, result);
            }
            // The call has timed out meanwhile.
            _ => {}
        }
        Ok(())
    }

    pub(crate) fn on_read_index_response(&mut self, now: Now, from: NodeId, bytes: &[u8]) -> Decoded {
        let (number, confirmed) = read_index::decode_response(from, bytes)?;
        self.controller_client.on_read_index(now.monotonic, from, number, confirmed);
        Ok(())
    }

    pub(crate) fn moving_partitions(&self) -> impl Iterator<Item = &Partition> {
        self.moving.iter().filter_map(|group| self.image.partition_of_group(*group))
    }

    pub(crate) fn assert_invariants(&self, replicas: &Replicas) {
        let applied = replicas.metadata_image().filter(|_| !replicas.has_newer_image());
        assert!(applied.is_none_or(|image| image.version() == self.image.version()), "the served image is up to date");
        let moving = self.image.partitions().filter(|partition| partition.moving.is_some());
        assert_eq!(moving.map(|partition| partition.group).collect::<BTreeSet<_>>(), self.moving);
    }

    pub(crate) fn controller_client(&self) -> &ControllerClient {
        &self.controller_client
    }

    pub(crate) fn controller_client_mut(&mut self) -> &mut ControllerClient {
        &mut self.controller_client
    }

    pub(crate) fn image(&self) -> &MetadataImage {
        &self.image
    }

    pub(crate) fn joining(&self) -> &Joining {
        &self.joining
    }

    pub(crate) fn leaders(&self) -> &Leaders {
        &self.leaders
    }

    pub(crate) fn liveness(&self) -> &Liveness {
        &self.liveness
    }
}
