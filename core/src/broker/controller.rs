//! The controller's side of commands and linearizable reads, and the transport between it and each node's client.
//!
//! The controller is the leader of the metadata group. Invariant: a node that is not the controller says so, so that the
//! caller may retry. What a node asks, and when, is in [`super::controller_client`].

use std::collections::BTreeMap;

use slog::warn;

use super::{
    Broker, Machine, Quorum, Replica,
    controller_client::{
        Action,
        calls::{self, Forwarded},
        read_index,
    },
    proposals::Proposal,
    replica::ProposalOrigin,
};
use crate::{
    ids::{GroupId, ImageVersion, NodeId},
    io::{Effects, Exit, Notice},
    metadata::{
        MetadataCommand, MetadataOutcome,
        commands::{MoveReport, ReportMoves},
    },
    replication::group::ReadToken,
    time::Now,
};

/// The node that asks, and its own number of the call or read.
type Origin = (NodeId, u64);

/// What this node owes to clients of the controller.
#[derive(Debug, Default)]
pub(super) struct Controller {
    /// Reads that wait for a majority.
    reading: BTreeMap<ReadToken, Origin>,
    read_results: Vec<(Origin, Option<ImageVersion>)>,
    command_results: Vec<(Origin, Forwarded)>,
}

impl Controller {
    pub(super) fn respond(&mut self, node: NodeId, call: u64, result: Forwarded) {
        self.command_results.push(((node, call), result));
    }

    /// This node's replica of the metadata group is paused. The callers retry.
    pub(super) fn fail_reads(&mut self) {
        self.read_results.extend(std::mem::take(&mut self.reading).into_values().map(|origin| (origin, None)));
    }

    pub(super) fn open_reads(&self) -> usize {
        self.reading.len() + self.read_results.len()
    }
}

impl Broker {
    /// Everything about the metadata group that the groups' progress made possible.
    pub(super) fn advance_metadata(&mut self, now: Now, effects: &mut Effects) {
        self.advance_formation(now, effects);
        if std::mem::take(&mut self.image_moved) {
            self.follow_image(now);
            // Fetches wait for topics that did not exist.
            self.waits.wake(GroupId::METADATA);
        }
        for bytes in self.leaders.take_delta() {
            let others: Vec<NodeId> = self.other_nodes().collect();
            for node in others {
                // A node that is not connected gets all leaders when it connects.
                self.outbox.send(now, &mut self.peers, node, super::peer_messages::GOSSIP, bytes.clone());
            }
        }
        self.send_controller_responses(now);
        let is_busy = self.controller_client.start_due(
            now.monotonic,
            self.identity.cluster.is_some(),
            self.joining.admission(&self.config),
        );
        let controller = if is_busy { self.metadata_leader() } else { None };
        for action in self.controller_client.poll(now.monotonic, controller, self.image.version()) {
            self.act_for_client(now, action);
        }
    }

    fn act_for_client(&mut self, now: Now, action: Action) {
        match action {
            Action::Propose { call, command } => self.propose_metadata(command, ProposalOrigin::Call(call)),
            Action::Forward { to, call, bytes } => {
                if self.peers.send_control(now, to, calls::FORWARD, bytes).is_err() {
                    self.controller_client.on_result(call, Forwarded::NotProposed, self.image.version());
                }
            }
            Action::ReadIndex { at, number } => {
                let is_started = if at == self.config.node {
                    self.start_metadata_read((at, number))
                } else {
                    self.peers.send_control(now, at, read_index::REQUEST, read_index::encode_request(number)).is_ok()
                };
                if !is_started {
                    self.controller_client.on_read_index(now.monotonic, at, number, None);
                }
            }
            Action::Wake(request, event) => self.waits.notify(request, event),
            Action::Registered => {
                self.peers.set_seeds(now, &[]);
                self.follow_confirmed_addresses(now);
                self.notices.push(Notice::Serving);
                self.give_up_orphans(now, self.replicas.keys().copied().collect());
            }
            Action::SkipBoots(registered) => {
                self.keeper.skip_boots(registered);
                self.distrusted.get_or_insert(Exit::Restart("its data directory is a copy from before its last start"));
            }
            Action::Rejected(reason) => {
                self.exit.get_or_insert(Exit::Refused(reason));
            }
        }
    }

    fn send_controller_responses(&mut self, now: Now) {
        for ((node, number), version) in std::mem::take(&mut self.controller.read_results) {
            let confirmed = version.zip(self.led_quorum());
            if node == self.config.node {
                self.controller_client.on_read_index(now.monotonic, node, number, confirmed);
            } else {
                let bytes = read_index::encode_response(number, confirmed.as_ref());
                self.outbox.send(now, &mut self.peers, node, read_index::RESPONSE, bytes);
            }
        }
        for ((node, call), result) in self.controller.command_results.drain(..) {
            self.outbox.send(now, &mut self.peers, node, calls::FORWARDED, result.encode(call));
        }
    }

    pub(super) fn on_forwarded_command(&mut self, from: NodeId, bytes: &[u8]) {
        match calls::decode_forward(bytes) {
            Ok((call, mut command)) if self.leads_metadata() => {
                if let MetadataCommand::DeleteTopic(deletion) = &mut command {
                    // The sender may have just come back, and missed elections.
                    deletion.last_term = deletion.last_term.max(self.last_term_of(deletion.topic));
                }
                self.propose_metadata(command, ProposalOrigin::Forwarded { node: from, call });
            }
            Ok((call, _)) => self.controller.respond(from, call, Forwarded::NotProposed),
            Err(error) => warn!(self.logger, "malformed forwarded command"; "from" => from.0, "reason" => %error),
        }
    }

    pub(super) fn on_forwarded_result(&mut self, now: Now, from: NodeId, bytes: &[u8]) {
        match Forwarded::decode(bytes) {
            Ok((call, result)) if self.controller_client.awaits(call, from) => {
                if let Forwarded::Applied(response) = &result
                    && let Ok(MetadataOutcome::NodeRegistered { replica, members }) = &response.result
                {
                    if self.creations.was_destroyed(GroupId::METADATA, *replica) {
                        // It had diverged. The registration is repeated until it names a new replica.
                        let report = (GroupId::METADATA, MoveReport::Spent(*replica));
                        self.controller_client.report_moves(now.monotonic, ReportMoves(vec![report]));
                        return self.controller_client.on_result(call, Forwarded::Lost, self.image.version());
                    }
                    self.on_registered(now, response.version, *replica, members.clone());
                }
                self.controller_client.on_result(call, result, self.image.version());
            }
            // The call has timed out meanwhile.
            Ok(_) => {}
            Err(error) => warn!(self.logger, "malformed controller response"; "from" => from.0, "reason" => %error),
        }
    }

    pub(super) fn on_read_index_request(&mut self, from: NodeId, bytes: &[u8]) {
        match read_index::decode_request(bytes) {
            Ok(number) => {
                if !self.start_metadata_read((from, number)) {
                    self.controller.read_results.push(((from, number), None));
                }
            }
            Err(error) => warn!(self.logger, "malformed read index request"; "from" => from.0, "reason" => %error),
        }
    }

    pub(super) fn on_read_index_response(&mut self, now: Now, from: NodeId, bytes: &[u8]) {
        match read_index::decode_response(from, bytes) {
            Ok((number, confirmed)) => self.controller_client.on_read_index(now.monotonic, from, number, confirmed),
            Err(error) => warn!(self.logger, "malformed read index response"; "from" => from.0, "reason" => %error),
        }
    }

    /// Asks a majority to confirm that this node is the controller. `false`: it is not, or too many reads wait.
    fn start_metadata_read(&mut self, origin: Origin) -> bool {
        self.last_read_token += 1;
        let token = ReadToken(self.last_read_token);
        let replica = self.replicas.get_mut(&GroupId::METADATA).filter(|replica| replica.is_serving());
        let is_started = replica.is_some_and(|replica| replica.group.read_index(token).is_ok());
        if is_started {
            self.controller.reading.insert(token, origin);
            self.schedule.mark(GroupId::METADATA);
        }
        is_started
    }

    pub(super) fn finish_metadata_read(&mut self, token: ReadToken, is_confirmed: bool) {
        let Some(origin) = self.controller.reading.remove(&token) else { return };
        let version = self.metadata_image().filter(|_| is_confirmed).map(|image| image.version());
        self.controller.read_results.push((origin, version));
    }

    /// `None` if this node does not lead the group any more.
    fn led_quorum(&self) -> Option<Quorum> {
        let group = &self.replicas.get(&GroupId::METADATA)?.group;
        let members: Vec<_> = group.progress().into_iter().map(|member| (member.replica, member.matched)).collect();
        let is_led = !members.is_empty();
        is_led.then(|| Quorum {
            leader: self.config.node,
            term: group.term(),
            committed: group.commit_index(),
            members,
        })
    }

    /// The node that leads the metadata group, if it can be reached. One that does not serve yet will in a moment.
    pub(super) fn metadata_leader(&self) -> Option<NodeId> {
        let leader = self.leader_of(GroupId::METADATA)?.node;
        let is_there = if leader == self.config.node { self.leads_metadata() } else { self.peers.is_up(leader) };
        is_there.then_some(leader)
    }

    pub(super) fn leads_metadata(&self) -> bool {
        self.replicas.get(&GroupId::METADATA).is_some_and(Replica::is_serving)
    }

    /// Queues a command of the metadata group, which this node leads.
    pub(super) fn propose_metadata(&mut self, command: MetadataCommand, owner: ProposalOrigin) {
        let Some(replica) = self.replicas.get_mut(&GroupId::METADATA) else {
            self.fail_proposal(owner, true);
            return;
        };
        replica.queue.push(Proposal::new(command.kind(), command.encode(), owner));
        self.schedule.mark(GroupId::METADATA);
    }

    /// For tests/cluster.
    #[cfg(feature = "simulation")]
    pub fn propose_in_test(&mut self, command: MetadataCommand) {
        self.propose_metadata(command, ProposalOrigin::Nobody);
    }

    /// The state of the metadata group as this node applied it.
    pub(super) fn metadata_image(&self) -> Option<&crate::metadata::MetadataImage> {
        // One that could not apply an entry has no state until it is made again; this node goes on with the image it has.
        match &self.replicas.get(&GroupId::METADATA).filter(|replica| !replica.is_rebuilding())?.machine {
            Machine::Metadata(state) => Some(state.image()),
            Machine::Partition(_) | Machine::Coordinator(_) => None,
        }
    }
}
