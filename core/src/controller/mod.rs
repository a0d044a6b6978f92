//! The controller's side of commands and linearizable reads, and the balancer.
//!
//! The controller is the leader of the metadata group. Invariant: any other node refuses a call explicitly, so that the
//! caller may retry. The calling side is in [`crate::cluster`].

mod balancing;
mod traffic_meter;

use std::collections::BTreeMap;

use slog::Logger;

pub use self::balancing::LoadInspection;
pub(crate) use self::balancing::{MoveStatus, NodeStatus};
use self::{balancing::Balancing, traffic_meter::TrafficMeter};
use crate::{
    cluster::{
        Cluster, Forwarded, Quorum,
        controller_client::{calls, read_index},
    },
    config::NodeConfig,
    ids::{GroupId, ImageVersion, NodeId},
    metadata::MetadataCommand,
    network::{Decoded, Network, PeerMessage},
    replicas::{ProposalOrigin, Replicas},
    replication::group::ReadToken,
    storage::Storage,
    time::Now,
};

/// The requesting node, and its number for the call or read.
type Origin = (NodeId, u64);

/// The responses that this node owes as the controller, and the inputs of the balancer.
#[derive(Debug, Default)]
pub(crate) struct Controller {
    /// Reads that wait for a majority.
    reading: BTreeMap<ReadToken, Origin>,
    read_results: Vec<(Origin, Option<ImageVersion>)>,
    command_results: Vec<(Origin, Forwarded)>,
    balancing: Balancing,
    traffic_meter: TrafficMeter,
}

/// The parts of the node that [`Controller`] may read and call.
pub(crate) struct Host<'a> {
    pub(crate) config: &'a NodeConfig,
    pub(crate) logger: &'a Logger,
    pub(crate) network: &'a mut Network,
    pub(crate) replicas: &'a mut Replicas,
    pub(crate) storage: &'a Storage,
    pub(crate) cluster: &'a mut Cluster,
}

impl Controller {
    pub(crate) fn respond(&mut self, node: NodeId, call: u64, result: Forwarded) {
        self.command_results.push(((node, call), result));
    }

    /// Fails all pending reads because the local metadata replica is paused. The callers retry.
    pub(crate) fn fail_reads(&mut self) {
        self.read_results.extend(std::mem::take(&mut self.reading).into_values().map(|origin| (origin, None)));
    }

    pub(crate) fn open_reads(&self) -> usize {
        self.reading.len() + self.read_results.len()
    }

    pub(crate) fn send_responses(&mut self, host: &mut Host<'_>, now: Now) {
        for ((node, number), version) in std::mem::take(&mut self.read_results) {
            let confirmed = version.zip(self.led_quorum(host));
            if node == host.config.node {
                host.cluster.controller_client_mut().on_read_index(now.monotonic, node, number, confirmed);
            } else {
                let bytes = read_index::encode_response(number, confirmed.as_ref());
                host.network.send(now, node, PeerMessage::ReadIndexResponse, bytes);
            }
        }
        for ((node, call), result) in self.command_results.drain(..) {
            host.network.send(now, node, PeerMessage::CommandResponse, result.encode(call));
        }
    }

    pub(crate) fn on_command(&mut self, host: &mut Host<'_>, from: NodeId, bytes: &[u8]) -> Decoded {
        match calls::decode_forward(bytes)? {
            (call, mut command) if host.replicas.leads_metadata() => {
                if let MetadataCommand::DeleteTopic(deletion) = &mut command {
                    // Use the highest term known here too: the sender may have missed elections in the topic's
                    // partitions.
                    deletion.last_term = deletion.last_term.max(host.cluster.last_term_of(deletion.topic));
                }
                host.replicas.propose_metadata(command, ProposalOrigin::Forwarded { node: from, call });
            }
            (call, _) => self.respond(from, call, Forwarded::NotProposed),
        }
        Ok(())
    }

    pub(crate) fn on_read_index_request(&mut self, replicas: &mut Replicas, from: NodeId, bytes: &[u8]) -> Decoded {
        let number = read_index::decode_request(bytes)?;
        if !self.start_metadata_read(replicas, (from, number)) {
            self.read_results.push(((from, number), None));
        }
        Ok(())
    }

    /// Starts a read index request. Returns false if this node is not the controller or too many reads are pending.
    fn start_metadata_read(&mut self, replicas: &mut Replicas, origin: Origin) -> bool {
        let token = replicas.leads_metadata().then(|| replicas.read_index(GroupId::METADATA).ok()).flatten();
        self.reading.extend(token.map(|token| (token, origin)));
        token.is_some()
    }

    pub(crate) fn finish_metadata_read(&mut self, replicas: &Replicas, token: ReadToken, is_confirmed: bool) {
        let Some(origin) = self.reading.remove(&token) else { return };
        let version = replicas.metadata_image().filter(|_| is_confirmed).map(|image| image.version());
        self.read_results.push((origin, version));
    }

    /// The metadata group's replication progress, or `None` if this node no longer leads it.
    fn led_quorum(&self, host: &Host<'_>) -> Option<Quorum> {
        let group = &host.replicas.get(&GroupId::METADATA)?.group;
        let members: Vec<_> = group.progress().into_iter().map(|member| (member.replica, member.matched)).collect();
        let is_led = !members.is_empty();
        is_led.then(|| Quorum {
            leader: host.config.node,
            term: group.term(),
            committed: group.commit_index(),
            members,
        })
    }

    /// Sends this node's read index request to the controller on node `at`.
    pub(crate) fn request_read_index(&mut self, host: &mut Host<'_>, now: Now, at: NodeId, number: u64) {
        let is_started = if at == host.config.node {
            self.start_metadata_read(host.replicas, (at, number))
        } else {
            host.network.try_send(now, at, PeerMessage::ReadIndexRequest, read_index::encode_request(number)).is_ok()
        };
        if !is_started {
            host.cluster.controller_client_mut().on_read_index(now.monotonic, at, number, None);
        }
    }

    pub(crate) fn assert_invariants(&self, replicas: &Replicas) {
        assert!(self.reading.is_empty() || replicas.may_lead(GroupId::METADATA), "only the controller serves reads");
    }
}
