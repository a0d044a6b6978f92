//! Dispatches messages from peers.

use slog::{info, warn};

use super::{
    Broker, balancing,
    controller_client::{calls, joining, read_index},
    divergence, follower_fetch, full_disks,
    logs::PartitionLogs,
    preferred_leader, repair, security, traffic_meter, transactions, transfer,
};
use crate::{
    ids::NodeId,
    replication::peer::{ControlKind, PeerEvent, Rejection},
    time::Now,
};

/// Control messages of formation and of the gossip about leaders; those of calls are in [`controller`].
pub(super) const FORMATION: ControlKind = ControlKind(1);
pub(super) const GOSSIP: ControlKind = ControlKind(2);

impl Broker {
    pub(super) fn other_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.peers.others()
    }

    /// For a node that may have missed anything.
    fn tell_everything(&mut self, now: Now, node: NodeId) {
        self.outbox.forget_large(node);
        for bytes in self.leaders.digest() {
            self.outbox.send(now, &mut self.peers, node, GOSSIP, bytes);
        }
        self.tell_metadata_members(now, node);
        self.tell_full_disk_to(now, node);
        self.ask_for_image(now, node);
        self.balancing.report_again(node);
    }

    pub(super) fn take_peer_events(&mut self, now: Now) {
        // What is handled may make new events; the vectors are reused.
        let mut events = std::mem::take(&mut self.peer_events);
        for event in events.drain(..) {
            match event {
                PeerEvent::Up(node) => {
                    info!(self.logger, "a node can be reached"; "node" => node.0);
                    self.peer_up(node);
                    self.joining.on_peer_up(node);
                    self.tell_everything(now, node);
                }
                PeerEvent::Down(node) => {
                    info!(self.logger, "a node cannot be reached"; "node" => node.0,
                        "peer_address" => self.peers.address_of(node).map(|address| address.escape_debug().to_string()));
                    self.peer_down(now, node);
                }
                PeerEvent::Unreachable(node) => {
                    self.unreachable(node);
                    if self.peers.is_up(node) {
                        self.tell_everything(now, node);
                    }
                    // A call may have been lost with the link; what became of it is unknown.
                    self.controller_client.on_peer_lost(node);
                }
                PeerEvent::Hello { from, boot: _, cluster: _, hello } => self.joining.on_hello(from, &hello),
                PeerEvent::Raft { from, envelope, message } => self.step(from, envelope, message),
                PeerEvent::Control { from, kind, bytes } => match kind {
                    FORMATION => self.receive_formation_message(now, from, &bytes),
                    GOSSIP => {
                        match self.leaders.merge(from, &bytes, &self.image) {
                            // Whoever created a topic waits for its leaders.
                            Ok(changed) => changed.into_iter().for_each(|group| {
                                self.reveal_partition(now, group);
                                self.waits.wake(group);
                            }),
                            Err(_) => warn!(self.logger, "malformed leader gossip"; "from" => from.0),
                        }
                    }
                    transfer::REQUEST => self.heard_transfer_question(now, from, &bytes),
                    transfer::RESPONSE => self.heard_transfer_answer(now, from, &bytes),
                    repair::REQUEST => self.heard_repair_question(from, &bytes),
                    repair::RESPONSE => self.heard_repair_answer(from, &bytes),
                    kind if PartitionLogs::MESSAGES.contains(&kind) => {
                        self.with_logs(|logs, host| logs.receive(host, now, from, kind, &bytes));
                    }
                    transactions::MESSAGES => self.receive_transaction_messages(from, &bytes),
                    follower_fetch::REPORTS => self.receive_follower_reports(now, from, &bytes),
                    security::MESSAGE => self.receive_barrier_message(from, &bytes),
                    calls::FORWARD => self.on_forwarded_command(from, &bytes),
                    calls::FORWARDED => self.on_forwarded_result(now, from, &bytes),
                    read_index::REQUEST => self.on_read_index_request(from, &bytes),
                    read_index::RESPONSE => self.on_read_index_response(now, from, &bytes),
                    joining::MEMBERS => self.heard_metadata_members(now, from, &bytes),
                    joining::REPLACED => self.told_replaced(from, &bytes),
                    preferred_leader::ELECT_PREFERRED => self.heard_election(from, &bytes),
                    full_disks::FULL_DISK => self.heard_full_disk(from, &bytes),
                    balancing::LOAD => self.receive_load(from, &bytes),
                    divergence::VERDICT => self.receive_verdict(now, from, &bytes),
                    traffic_meter::REPORT => self.receive_traffic(from, &bytes),
                    unknown => {
                        warn!(self.logger, "a message of an unknown kind"; "from" => from.0, "kind" => unknown.0);
                    }
                },
                PeerEvent::Level(level) => {
                    self.follow_level(level);
                }
                PeerEvent::IdInUse { address } => self.told_id_in_use(&address),
                PeerEvent::Rejected { from, reason, .. } => {
                    if let Rejection::Level(level) = reason {
                        self.follow_level(level);
                    }
                    if let (Some(node), Rejection::ReplacedDirectory(directory)) = (from, &reason) {
                        self.heard_replaced_directory(now, node, *directory);
                    }
                    if let Rejection::PositionLost { .. } = reason {
                        self.lose_trust(format!(
                            "{reason}: this disk lost what it had made durable, so this node must not vote as itself"
                        ));
                    }
                    if self.closed_links.should_warn(now.monotonic, from, &reason) {
                        warn!(self.logger, "a link was closed"; "node" => from.map(|node| node.0), "reason" => %reason);
                    }
                }
            }
        }
        if self.peer_events.is_empty() {
            self.peer_events = events;
        }
    }
}
