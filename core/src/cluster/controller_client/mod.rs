//! This node's client of the controller, which is the leader of the metadata group.
//!
//! Owns all requests to the controller: commands of Kafka clients ([`calls`]), linearizable reads ([`read_index`]),
//! blocks of producer ids and its own registration. It sends nothing itself: [`ControllerClient::poll`] returns
//! actions. The controller's side is in [`crate::controller`]. [`joining`] finds the metadata group first.
//!
//! Invariant: a starting node serves no metadata until it is registered, because a client may drop its records if its
//! topic is reported as unknown. If the controller is unreachable and security is off, the node serves its stored
//! metadata after a timeout: the partitions that it leads need no controller.

pub(super) mod addresses;
pub(crate) mod calls;
pub(super) mod joining;
mod producer_ids;
pub(crate) mod read_index;

use std::time::Duration;

use bytes::Bytes;
use kauri_protocol::ErrorCode;
use slog::{Logger, warn};

use self::{
    calls::{Caller, Calls, Ended, Forwarded, Step},
    producer_ids::ProducerIds,
    read_index::{MetadataReadIndex, Quorum},
};
use crate::{
    ids::{BootNumber, ImageVersion, NodeId, ProducerId, RequestId, UserId, Waiter},
    io::Exit,
    limits::METADATA_TIMEOUT,
    metadata::{
        MetadataCommand, MetadataOutcome, Refusal,
        commands::{AllocateProducerIds, JoinNode, RegisterNode, ReplaceNode, ReportMoves},
    },
    time::Monotonic,
    waits::{ControllerError, Event},
};

/// The backoff after a refused or lost registration.
const REGISTER_PAUSE: Duration = Duration::from_millis(200);
/// The minimum interval between warnings about failed registrations.
const WARNING_PAUSE: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct ControllerClient {
    logger: Logger,
    registration: RegisterNode,
    /// When to register next; `None` while a registration is in flight and after it has succeeded.
    register_at: Option<Monotonic>,
    warned_at: Option<Monotonic>,
    /// The node cannot register before it belongs to a cluster.
    has_cluster: bool,
    readiness: MetadataReadiness,
    calls: Calls,
    reads: MetadataReadIndex,
    producer_ids: ProducerIds,
    is_reporting_moves: bool,
    /// The boot number for the [`Action::SkipBoots`] that the next poll returns.
    later_boot: Option<BootNumber>,
}

/// How a data directory comes into the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The cluster was formed with this directory.
    Formation,
    /// The node's configuration lists the nodes of the cluster.
    Replacement,
    /// The node's configuration has addresses to join.
    Join,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MetadataReadiness {
    /// Waits for registration, and falls back to the stored metadata at `until`. `None`: there is no fallback.
    Loading { until: Option<Monotonic> },
    /// The node serves its stored metadata, because the controller is unreachable.
    Stale,
    /// The image holds everything that was committed before this node registered.
    Current,
}

/// An action that the controller client needs its owner to perform.
#[derive(Debug)]
pub(crate) enum Action {
    /// Propose the command locally. The result goes to [`ControllerClient::on_result`].
    Propose {
        call: u64,
        command: MetadataCommand,
    },
    /// Send the bytes as [`PeerMessage::CommandRequest`]. The result goes to [`ControllerClient::on_result`].
    Forward {
        to: NodeId,
        call: u64,
        bytes: Bytes,
    },
    /// Request a read index. The result goes to [`ControllerClient::on_read_index`].
    ReadIndex {
        at: NodeId,
        number: u64,
    },
    Wake(RequestId, Event),
    Registered,
    /// The cluster will never accept this data directory.
    Rejected(Exit),
    /// The metadata has a later boot number for this directory, so the directory was rolled back. The node must
    /// register with a boot number above this one.
    SkipBoots(BootNumber),
}

impl ControllerClient {
    /// `has_metadata`: the disk holds a metadata replica, which the node may serve without the controller.
    pub(crate) fn new(now: Monotonic, logger: Logger, registration: RegisterNode, has_metadata: bool) -> Self {
        let (directory, boot) = (registration.directory, registration.registration.boot);
        Self {
            logger,
            registration,
            register_at: Some(now),
            warned_at: None,
            has_cluster: false,
            readiness: MetadataReadiness::Loading { until: has_metadata.then_some(now + METADATA_TIMEOUT) },
            calls: Calls::new(directory, boot),
            reads: MetadataReadIndex::new(directory, boot),
            producer_ids: ProducerIds::default(),
            is_reporting_moves: false,
            later_boot: None,
        }
    }

    /// Sends a command to the controller. An [`Event::Controller`] follows when this node's image shows the result.
    pub(crate) fn call(
        &mut self,
        now: Monotonic,
        command: MetadataCommand,
        waiter: Waiter,
    ) -> Result<(), ControllerError> {
        self.call_for(None, now, command, waiter)
    }

    /// Like [`Self::call`], but counts against the user's share of pending calls.
    pub(crate) fn call_for(
        &mut self,
        user: Option<UserId>,
        now: Monotonic,
        command: MetadataCommand,
        waiter: Waiter,
    ) -> Result<(), ControllerError> {
        if !self.calls.admit(user) {
            return Err(ControllerError::new(
                ErrorCode::RequestTimedOut,
                "too many metadata changes are queued; nothing was done",
            ));
        }
        self.calls.start(now, command, Caller::Request(waiter));
        Ok(())
    }

    /// Sends a command whose result nobody gets.
    pub(crate) fn send(&mut self, now: Monotonic, command: MetadataCommand) {
        self.calls.start(now, command, Caller::Nobody);
    }

    /// Reports move progress, unless a report is in flight. Leaders repeat their reports until the image shows them.
    pub(crate) fn report_moves(&mut self, now: Monotonic, reports: ReportMoves) {
        if !reports.0.is_empty() && !std::mem::replace(&mut self.is_reporting_moves, true) {
            self.calls.start(now, MetadataCommand::ReportMoves(reports), Caller::Moves);
        }
    }

    /// An [`Event::MetadataConfirmed`] follows when this node's image holds everything that was committed before now.
    pub(crate) fn confirm_metadata(&mut self, request: RequestId) {
        self.reads.wait(request);
    }

    /// Whether `image` is known to include everything committed before `as_of`. If not, starts a linearizable read, so
    /// that a later call can return true.
    pub(crate) fn is_current(&mut self, image: ImageVersion, as_of: Monotonic) -> bool {
        self.reads.is_current(image, as_of)
    }

    /// A time at which `image` included everything committed, if the last linearizable read shows one.
    pub(crate) fn current_as_of(&self, image: ImageVersion) -> Option<Monotonic> {
        self.reads.current_as_of(image)
    }

    /// The metadata group's status as of the last linearizable read.
    pub(crate) fn quorum(&self) -> Option<&Quorum> {
        self.reads.quorum()
    }

    /// Takes an unused producer id. If this node has none left, an [`Event::ProducerIds`] follows.
    pub(crate) fn take_producer_id(&mut self, request: RequestId) -> Option<ProducerId> {
        let id = self.producer_ids.take();
        if id.is_none() {
            self.producer_ids.wait(request);
        }
        id
    }

    pub(crate) fn forget(&mut self, request: RequestId) {
        self.producer_ids.forget(request);
        self.reads.forget(request);
    }

    pub(crate) fn is_registered(&self) -> bool {
        self.readiness == MetadataReadiness::Current
    }

    pub(crate) fn may_serve_metadata(&self) -> bool {
        !matches!(self.readiness, MetadataReadiness::Loading { .. })
    }

    fn warn_unregistered(&mut self, now: Monotonic, error: &ControllerError) {
        if self.warned_at.is_some_and(|at| now.since(at) < WARNING_PAUSE) {
            return;
        }
        self.warned_at = Some(now);
        if error.code == ErrorCode::NotController {
            warn!(self.logger, "this node is not registered yet: check that a majority of the voters runs, and that \
                `[[nodes]]` on the other nodes has this node's peer address";
                "peer_address" => &self.registration.registration.peer_address, "reason" => &error.message);
        } else {
            warn!(self.logger, "this node is not registered yet"; "reason" => &error.message);
        }
    }

    /// Starts the node's own calls that are due. Returns whether [`Self::poll`] needs to know the controller.
    pub(super) fn start_due(&mut self, now: Monotonic, has_cluster: bool, admission: Admission) -> bool {
        self.has_cluster = has_cluster;
        if self.register_at.take_if(|at| has_cluster && *at <= now).is_some() {
            let node = self.registration.clone();
            let command = match admission {
                Admission::Formation => MetadataCommand::RegisterNode(node),
                Admission::Replacement => MetadataCommand::ReplaceNode(ReplaceNode(node)),
                Admission::Join => MetadataCommand::JoinNode(JoinNode(node)),
            };
            self.calls.start(now, command, Caller::Registration);
        }
        if self.producer_ids.should_request(now) {
            let command = AllocateProducerIds { node: self.registration.node, count: producer_ids::BLOCK };
            self.calls.start(now, MetadataCommand::AllocateProducerIds(command), Caller::ProducerIds);
        }
        self.calls.has_work() || self.reads.is_open()
    }

    /// Returns the due actions. `controller` is set if reachable; `image` is the version that this node serves.
    pub(crate) fn poll(&mut self, now: Monotonic, controller: Option<NodeId>, image: ImageVersion) -> Vec<Action> {
        let (mut steps, mut actions) = (Vec::new(), Vec::new());
        actions.extend(self.later_boot.take().map(Action::SkipBoots));
        self.calls.image_changed(image);
        if self.calls.has_work() {
            self.calls.poll(now, self.registration.node, controller, &mut steps);
        }
        actions.extend(steps.into_iter().map(|step| match step {
            Step::Propose { call } => {
                Action::Propose { call, command: self.calls.command(call).expect("a proposed call is open").clone() }
            }
            Step::Forward { to, call, bytes } => Action::Forward { to, call, bytes },
        }));
        for ended in self.calls.take_ended() {
            self.end_call(now, ended, &mut actions);
        }
        if matches!(self.readiness, MetadataReadiness::Loading { until: Some(until) } if until <= now) {
            // The local metadata replica may be new and still empty.
            self.readiness = if image == ImageVersion(0) {
                MetadataReadiness::Loading { until: None }
            } else {
                warn!(self.logger, "the controller cannot be reached: serving the metadata from before the restart");
                MetadataReadiness::Stale
            };
        }
        actions.extend(self.reads.poll(now, controller).map(|(at, number)| Action::ReadIndex { at, number }));
        actions.extend(self.reads.caught_up(image).map(|request| Action::Wake(request, Event::MetadataConfirmed)));
        actions
    }

    fn end_call(&mut self, now: Monotonic, Ended { caller, outcome }: Ended, actions: &mut Vec<Action>) {
        match (caller, outcome) {
            (Caller::Request(Waiter { request, part }), outcome) => {
                actions.push(Action::Wake(request, Event::Controller { part, outcome }));
            }
            (Caller::Registration, Ok(_)) => {
                self.readiness = MetadataReadiness::Current;
                actions.push(Action::Registered);
            }
            (Caller::Registration, Err(error)) if error.code == ErrorCode::DuplicateBrokerRegistration => {
                let exit = if error.is_node_removed { Exit::Removed } else { Exit::Refused };
                actions.push(Action::Rejected(exit(error.message)));
            }
            (Caller::Registration, Err(error)) => {
                self.warn_unregistered(now, &error);
                self.register_at = Some(now + REGISTER_PAUSE);
            }
            (Caller::ProducerIds, Ok(MetadataOutcome::ProducerIds { first, count })) => {
                let waiting = self.producer_ids.arrived(now, first, count);
                actions.extend(waiting.into_iter().map(|request| Action::Wake(request, Event::ProducerIds)));
            }
            (Caller::ProducerIds, _) => self.producer_ids.failed(now),
            (Caller::Moves, _) => self.is_reporting_moves = false,
            (Caller::Nobody, _) => {}
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        let loading = if let MetadataReadiness::Loading { until } = self.readiness { until } else { None };
        let register = self.register_at.filter(|_| self.has_cluster);
        [loading, register, self.producer_ids.retry_at, self.calls.next_deadline(), self.reads.next_deadline()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Whether the call still awaits a result from node `from`.
    pub(crate) fn awaits(&self, call: u64, from: NodeId) -> bool {
        self.calls.awaits_node(call, from)
    }

    /// Handles a command's result. By the next poll, this node's image must have reached version `image`.
    pub(crate) fn on_result(&mut self, call: u64, result: Forwarded, image: ImageVersion) {
        match result {
            Forwarded::Applied(response) => {
                if let Err(Refusal::StaleBoot { registered, .. }) = response.result {
                    self.later_boot = Some(registered);
                }
                self.calls.on_response(call, response, image);
            }
            Forwarded::NotProposed => self.calls.not_proposed(call),
            Forwarded::Lost => self.calls.lost(call),
        }
    }

    /// Handles a read index response. `confirmed` is `None` if the sender could not confirm its leadership.
    pub(crate) fn on_read_index(
        &mut self,
        now: Monotonic,
        from: NodeId,
        number: u64,
        confirmed: Option<(ImageVersion, Quorum)>,
    ) {
        self.reads.complete(now, from, number, confirmed);
    }

    /// Stops waiting for responses from a disconnected peer.
    pub(crate) fn on_peer_lost(&mut self, node: NodeId) {
        self.calls.peer_lost(node);
        self.reads.peer_lost(node);
    }

    /// Open calls, requests that wait for a read, and requests that wait for producer ids.
    pub(crate) fn outstanding(&self) -> (usize, usize, usize) {
        (self.calls.len(), self.reads.len(), self.producer_ids.waiting())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ids::{BootNumber, ConnectionId, DirectoryId, LogIndex, ReplicaId, Term},
        metadata::{MetadataResponse, Registration},
    };

    const NOW: Monotonic = Monotonic(0);
    const CONTROLLER: NodeId = NodeId(2);

    fn client() -> ControllerClient {
        let registration = Registration::new(BootNumber(1), "n1:9092".parse().unwrap(), None, "n1:9192");
        let node = RegisterNode { node: NodeId(1), directory: DirectoryId::default(), registration };
        ControllerClient::new(NOW, Logger::root(slog::Discard, slog::o!()), node, true)
    }

    #[test]
    fn metadata_is_served_once_the_image_shows_the_registration() {
        let mut client = client();
        assert!(client.start_due(NOW, true, Admission::Formation));
        let [Action::Forward { call, .. }, ..] = client.poll(NOW, Some(CONTROLLER), ImageVersion(3))[..] else {
            panic!()
        };
        let result = Ok(MetadataOutcome::NodeRegistered { replica: ReplicaId(1), members: Vec::new() });
        client.on_result(
            call,
            Forwarded::Applied(MetadataResponse { version: ImageVersion(5), result }),
            ImageVersion(3),
        );
        assert!(client.poll(NOW, None, ImageVersion(4)).is_empty() && !client.may_serve_metadata());
        assert!(
            matches!(client.poll(NOW, None, ImageVersion(5))[..], [Action::Registered]) && client.may_serve_metadata()
        );
    }

    #[test]
    fn without_a_controller_only_stored_metadata_is_served() {
        for (image, serves) in [(0, false), (3, true)] {
            let mut client = client();
            client.poll(client.next_deadline().unwrap(), None, ImageVersion(image));
            assert_eq!((client.may_serve_metadata(), client.is_registered()), (serves, false));
        }
    }

    #[test]
    fn a_request_is_not_confirmed_by_a_read_that_began_before_it() {
        let mut client = client();
        let [early, late] = [1, 2].map(|sequence| RequestId { connection: ConnectionId(1), sequence });
        client.confirm_metadata(early);
        let [Action::ReadIndex { number, .. }] = client.poll(NOW, Some(CONTROLLER), ImageVersion(3))[..] else {
            panic!()
        };
        client.confirm_metadata(late);
        let quorum = Quorum { leader: CONTROLLER, term: Term(1), committed: LogIndex(3), members: Vec::new() };
        client.on_read_index(NOW, CONTROLLER, number, Some((ImageVersion(3), quorum)));
        let actions = client.poll(NOW, Some(CONTROLLER), ImageVersion(3));
        assert!(matches!(actions[..], [Action::ReadIndex { .. }, Action::Wake(woken, _)] if woken == early));
    }
}
