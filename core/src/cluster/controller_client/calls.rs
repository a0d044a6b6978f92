//! Commands to the metadata group from any node.
//!
//! A command is proposed here if this node leads the metadata group, and is otherwise forwarded to the node that does.
//! The outcome is delivered only when this node's image includes the command, so clients read their own writes.
//!
//! Invariant: every call ends exactly once, with its outcome or with an error that says whether it may still be
//! applied. A call is resent only if the receiver reported that it did not propose it.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use kauri_protocol::error::ErrorCode;

use crate::{
    codec::{self, Codec, CodecError, Decoder, Encode},
    ids::{BootNumber, DirectoryId, ImageVersion, NodeId, UserId, Waiter},
    limits::CALLS_MAX,
    metadata::{MetadataCommand, MetadataOutcome, MetadataResponse, Refusal},
    time::Monotonic,
    waits::ControllerError,
};

/// The total timeout of a call, including retries.
const CALL_MAX: Duration = Duration::from_secs(20);
/// The backoff after a node has refused a call, which a new controller does until it serves.
const RETRY: Duration = Duration::from_millis(20);
/// How long to wait for the controller's response. After that, the call's outcome is unknown.
const RESPONSE_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Caller {
    /// A client's request.
    Request(Waiter),
    /// This node registers itself.
    Registration,
    /// This node wants a block of producer ids.
    ProducerIds,
    /// Partition leaders on this node report the progress of their replica moves.
    Moves,
    /// A command that its sender repeats until the image shows it.
    Nobody,
}

#[derive(Debug)]
pub(super) struct Ended {
    pub(super) caller: Caller,
    pub(super) outcome: Result<MetadataOutcome, ControllerError>,
}

/// How to deliver a call.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Propose the command locally, and report the result with `answered`, `not_proposed` or `lost`.
    Propose { call: u64 },
    /// Send these bytes as [`PeerMessage::CommandRequest`].
    Forward { to: NodeId, call: u64, bytes: Bytes },
}

/// This node's pending calls to the controller.
#[derive(Debug, Default)]
pub(super) struct Calls {
    next: u64,
    open: BTreeMap<u64, Call>,
    /// Each user's call numbers, in order, starting with that user's oldest pending call.
    by_user: BTreeMap<UserId, VecDeque<u64>>,
    /// Calls that have not been proposed anywhere yet.
    unsent: BTreeSet<u64>,
    /// Applied calls that wait for this node's image to catch up.
    awaiting_image: BTreeMap<(ImageVersion, u64), (Caller, Result<MetadataOutcome, Refusal>)>,
    ended: Vec<Ended>,
}

#[derive(Debug)]
struct Call {
    caller: Caller,
    command: MetadataCommand,
    deadline: Monotonic,
    /// The node that the call was sent to, and the response deadline.
    sent: Option<(NodeId, Monotonic)>,
    retry: Retry,
}

/// When a call may be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Retry {
    AtOnce,
    /// The call was refused; the next poll starts its backoff.
    Paused,
    At(Monotonic),
}

/// The first request number of this process. It differs for each boot and data directory, so that a response to an
/// earlier process matches no request.
pub(super) fn first_number(directory: DirectoryId, boot: BootNumber) -> u64 {
    codec::hash(&directory.0.0).wrapping_add(boot.0) << 32
}

impl Calls {
    pub(super) fn new(directory: DirectoryId, boot: BootNumber) -> Self {
        Self { next: first_number(directory, boot), ..Self::default() }
    }

    /// Whether a client's call may start. One user may have [`CALLS_MAX`] pending, which is half of the total limit.
    pub(super) fn admit(&mut self, user: Option<UserId>) -> bool {
        self.by_user.retain(|_, calls| {
            calls.drain(..calls.iter().take_while(|call| !self.open.contains_key(call)).count());
            !calls.is_empty()
        });
        let of_users: usize = self.by_user.values().map(VecDeque::len).sum();
        let Some(user) = user else { return self.open.len().saturating_sub(of_users) < CALLS_MAX };
        let own = self.by_user.entry(user).or_default();
        let has_room = own.len() + of_users < 2 * CALLS_MAX;
        own.extend(has_room.then_some(self.next));
        has_room
    }

    /// Whether the call awaits a response from `node`.
    pub(super) fn awaits_node(&self, call: u64, node: NodeId) -> bool {
        self.open.get(&call).is_some_and(|call| call.sent.is_some_and(|(to, _)| to == node))
    }

    pub(super) fn start(&mut self, now: Monotonic, command: MetadataCommand, caller: Caller) {
        let id = self.next;
        self.next += 1;
        self.open.insert(id, Call { caller, command, deadline: now + CALL_MAX, sent: None, retry: Retry::AtOnce });
        self.unsent.insert(id);
    }

    /// Times out late calls and sends unsent ones. `leader` is the controller, if it is reachable.
    pub(super) fn poll(&mut self, now: Monotonic, own: NodeId, leader: Option<NodeId>, steps: &mut Vec<Step>) {
        let late: Vec<u64> = self
            .open
            .iter()
            .filter(|(_, call)| call.deadline <= now || call.sent.is_some_and(|(_, until)| until <= now))
            .map(|(id, _)| *id)
            .collect();
        for id in late {
            let sent = !self.unsent.contains(&id);
            let error = if sent {
                ControllerError::new(
                    ErrorCode::RequestTimedOut,
                    "the controller did not respond in time; the request may still be carried out",
                )
            } else {
                ControllerError::new(ErrorCode::NotController, "the controller cannot be reached")
            };
            self.end(id, Err(error));
        }
        for id in &self.unsent {
            let call = self.open.get_mut(id).expect("an unsent call is open");
            call.retry = match call.retry {
                Retry::Paused => Retry::At(now + RETRY),
                Retry::At(at) if at > now => Retry::At(at),
                Retry::At(_) | Retry::AtOnce => Retry::AtOnce,
            };
        }
        let Some(leader) = leader else { return };
        for id in std::mem::take(&mut self.unsent) {
            let call = self.open.get_mut(&id).expect("an unsent call is open");
            if call.retry != Retry::AtOnce {
                self.unsent.insert(id);
                continue;
            }
            call.sent = Some((leader, now + RESPONSE_MAX));
            steps.push(if leader == own {
                Step::Propose { call: id }
            } else {
                Step::Forward { to: leader, call: id, bytes: encode_forward(id, &call.command) }
            });
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        let next = |call: &Call| match (call.sent, call.retry) {
            (Some((_, until)), _) => until.min(call.deadline),
            // A call that waits for a leader needs no retry timer: the election triggers a poll.
            (None, Retry::At(at)) => at.min(call.deadline),
            (None, Retry::AtOnce | Retry::Paused) => call.deadline,
        };
        self.open.values().map(next).min()
    }

    /// Whether [`Calls::poll`] has work to do.
    pub(super) fn has_work(&self) -> bool {
        !self.open.is_empty()
    }

    pub(super) fn command(&self, call: u64) -> Option<&MetadataCommand> {
        self.open.get(&call).map(|call| &call.command)
    }

    /// Records the response to an applied command.
    pub(super) fn on_response(&mut self, id: u64, response: MetadataResponse, image: ImageVersion) {
        let Some(call) = self.open.remove(&id) else { return };
        self.unsent.remove(&id);
        if let Ok(outcome) = &response.result
            && !fits(&call.command, outcome)
        {
            // The response came from a peer, so fail the call rather than panic. Its outcome is unknown.
            let error = ControllerError::new(ErrorCode::UnknownServerError, "the answer does not fit the request");
            self.ended.push(Ended { caller: call.caller, outcome: Err(error) });
            return;
        }
        // A node whose registration is refused gets no metadata, so do not wait for its image.
        let is_final = call.caller == Caller::Registration && response.result.is_err();
        if response.version <= image || is_final {
            let outcome = response.result.map_err(ControllerError::from);
            self.ended.push(Ended { caller: call.caller, outcome });
        } else {
            self.awaiting_image.insert((response.version, id), (call.caller, response.result));
        }
    }

    /// Schedules a retry, which is safe because the receiver did not propose the command.
    pub(super) fn not_proposed(&mut self, id: u64) {
        if let Some(call) = self.open.get_mut(&id) {
            call.sent = None;
            call.retry = Retry::Paused;
            self.unsent.insert(id);
        }
    }

    /// Fails a call whose outcome is unknown, because leadership moved after it was proposed.
    pub(super) fn lost(&mut self, id: u64) {
        self.end(
            id,
            Err(ControllerError::new(
                ErrorCode::RequestTimedOut,
                "the controller changed; the request may still be carried out",
            )),
        );
    }

    /// Fails the calls sent to a node whose links broke, since their responses are lost.
    pub(super) fn peer_lost(&mut self, node: NodeId) {
        let lost: Vec<u64> = self
            .open
            .iter()
            .filter(|(_, call)| call.sent.is_some_and(|(to, _)| to == node))
            .map(|(id, _)| *id)
            .collect();
        for id in lost {
            self.lost(id);
        }
    }

    /// Ends the calls whose outcome this image includes.
    pub(super) fn image_changed(&mut self, image: ImageVersion) {
        while let Some(entry) = self.awaiting_image.first_entry() {
            if entry.key().0 > image {
                break;
            }
            let (caller, result) = entry.remove();
            self.ended.push(Ended { caller, outcome: result.map_err(ControllerError::from) });
        }
    }

    /// The number of calls whose outcome has not been delivered.
    pub(super) fn len(&self) -> usize {
        self.open.len() + self.awaiting_image.len() + self.ended.len()
    }

    pub(super) fn take_ended(&mut self) -> Vec<Ended> {
        std::mem::take(&mut self.ended)
    }

    fn end(&mut self, id: u64, outcome: Result<MetadataOutcome, ControllerError>) {
        if let Some(call) = self.open.remove(&id) {
            self.unsent.remove(&id);
            self.ended.push(Ended { caller: call.caller, outcome });
        }
    }
}

/// Whether `outcome` is a possible result of `command`.
fn fits(command: &MetadataCommand, outcome: &MetadataOutcome) -> bool {
    match (command, outcome) {
        (MetadataCommand::CreateTopic(command), MetadataOutcome::TopicCreated(topic)) => command.topic == *topic,
        (MetadataCommand::DeleteTopic(command), MetadataOutcome::TopicDeleted(topic)) => command.topic == *topic,
        (MetadataCommand::AddPartitions(command), MetadataOutcome::PartitionsAdded(topic)) => command.topic == *topic,
        (MetadataCommand::Reassign(command), MetadataOutcome::Reassigned(refused)) => {
            refused.iter().all(|(position, _)| (*position as usize) < command.partitions.len())
        }
        (MetadataCommand::FormCluster(_), MetadataOutcome::ClusterFormed)
        | (MetadataCommand::AlterMirror(_), MetadataOutcome::MirrorAltered(_))
        | (MetadataCommand::FinalizeLevel(_), MetadataOutcome::LevelFinalized)
        | (MetadataCommand::ClaimTier(_) | MetadataCommand::ReportTierAccess(_), MetadataOutcome::TierChanged)
        | (MetadataCommand::ReportMoves(_), MetadataOutcome::MovesReported)
        | (
            MetadataCommand::SetNodeIntent(_)
            | MetadataCommand::SetSuccessor(_)
            | MetadataCommand::SetVoters(_)
            | MetadataCommand::RemoveNode(_),
            MetadataOutcome::NodesChanged,
        )
        | (
            MetadataCommand::RegisterNode(_) | MetadataCommand::ReplaceNode(_) | MetadataCommand::JoinNode(_),
            MetadataOutcome::NodeRegistered { .. },
        )
        | (MetadataCommand::AllocateProducerIds(_), MetadataOutcome::ProducerIds { .. })
        | (MetadataCommand::SetNodeLiveness(_), MetadataOutcome::LivenessSet)
        | (
            MetadataCommand::AlterTopicConfigs(_)
            | MetadataCommand::AlterBrokerConfigs(_)
            | MetadataCommand::AlterGroupConfigs(_)
            | MetadataCommand::AlterSecurity(_)
            | MetadataCommand::ImportSecurity(_),
            MetadataOutcome::ConfigsAltered,
        ) => true,
        (
            _,
            MetadataOutcome::ClusterFormed
            | MetadataOutcome::NodeRegistered { .. }
            | MetadataOutcome::TopicCreated(_)
            | MetadataOutcome::MirrorAltered(_)
            | MetadataOutcome::TopicDeleted(_)
            | MetadataOutcome::ProducerIds { .. }
            | MetadataOutcome::LivenessSet
            | MetadataOutcome::ConfigsAltered
            | MetadataOutcome::NodesChanged
            | MetadataOutcome::Reassigned(_)
            | MetadataOutcome::MovesReported
            | MetadataOutcome::LevelFinalized
            | MetadataOutcome::TierChanged
            | MetadataOutcome::PartitionsAdded(_),
        ) => false,
    }
}

const VERSION: u8 = 1;

fn encode_forward(call: u64, command: &MetadataCommand) -> Bytes {
    (call, (command.kind(), command.encode())).to_versioned(VERSION).into()
}

/// A forwarded command: the sender's number of the call, and the command.
pub(crate) fn decode_forward(bytes: &[u8]) -> Result<(u64, MetadataCommand), CodecError> {
    let (call, (kind, fields)): (u64, (u8, Bytes)) = Codec::from_versioned(bytes, "a forwarded command", VERSION)?;
    Ok((call, MetadataCommand::decode(kind, &fields)?))
}

/// The result of a forwarded command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Forwarded {
    Applied(MetadataResponse),
    /// The receiver is not the controller and proposed nothing.
    NotProposed,
    /// Leadership moved after the command was proposed; its outcome is unknown.
    Lost,
}

impl Forwarded {
    pub(crate) fn encode(&self, call: u64) -> Bytes {
        let mut out = vec![VERSION];
        out.put_u64(call);
        match self {
            Self::NotProposed => out.put_u8(0),
            Self::Lost => out.put_u8(1),
            Self::Applied(response) => {
                out.put_u8(2);
                out.put_counted(&response.encode());
            }
        }
        Bytes::from(out)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<(u64, Self), CodecError> {
        let mut from = Decoder::new(bytes);
        from.version("the answer to a forwarded command", VERSION)?;
        let call = from.u64()?;
        let forwarded = match from.u8()? {
            0 => Self::NotProposed,
            1 => Self::Lost,
            2 => Self::Applied(MetadataResponse::decode(from.counted()?)?),
            _ => return Err(CodecError::Value("the answer to a forwarded command")),
        };
        from.finish()?;
        Ok((call, forwarded))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ids::{ConnectionId, ProducerId, RequestId, Term, TopicId, Uuid},
        metadata::commands::DeleteTopic,
    };

    const NOW: Monotonic = Monotonic(1);
    const OWN: NodeId = NodeId(1);
    const LEADER: NodeId = NodeId(2);

    fn command() -> MetadataCommand {
        MetadataCommand::DeleteTopic(DeleteTopic { topic: TopicId(Uuid([7; 16])), last_term: Term(3) })
    }

    fn caller() -> Caller {
        Caller::Request(Waiter { request: RequestId { connection: ConnectionId(1), sequence: 1 }, part: 0 })
    }

    fn response(version: u64) -> MetadataResponse {
        let outcome = MetadataOutcome::TopicDeleted(TopicId(Uuid([7; 16])));
        MetadataResponse { version: ImageVersion(version), result: Ok(outcome) }
    }

    #[test]
    fn the_calls_of_one_user_leave_room_for_others() {
        let mut calls = Calls::default();
        let mut fill = |user| {
            let mut start = || calls.admit(user).then(|| calls.start(NOW, command(), caller()));
            std::iter::from_fn(&mut start).count()
        };
        assert_eq!([Some(UserId(1)), Some(UserId(2)), None].map(&mut fill), [CALLS_MAX, CALLS_MAX / 2, CALLS_MAX]);
        calls.poll(NOW + CALL_MAX, OWN, None, &mut Vec::new());
        assert!(calls.admit(Some(UserId(1))) && calls.by_user.len() == 1);
    }

    #[test]
    fn an_outcome_waits_for_this_nodes_image() {
        let mut calls = Calls::default();
        calls.start(NOW, command(), caller());
        let mut steps = Vec::new();
        calls.poll(NOW, OWN, Some(LEADER), &mut steps);
        let [Step::Forward { to: LEADER, bytes, .. }] = &steps[..] else { panic!("{steps:?}") };
        assert_eq!(decode_forward(bytes), Ok((0, command())));
        calls.on_response(0, response(10), ImageVersion(9));
        assert!(calls.take_ended().is_empty());
        calls.image_changed(ImageVersion(10));
        assert_eq!(calls.take_ended().len(), 1);
        assert_eq!(calls.next_deadline(), None);
    }

    #[test]
    fn a_call_is_resent_only_if_it_was_not_proposed() {
        let mut calls = Calls::default();
        calls.start(NOW, command(), caller());
        let mut steps = Vec::new();
        calls.poll(NOW, OWN, None, &mut steps);
        assert!(steps.is_empty(), "no leader is known");
        calls.poll(NOW, OWN, Some(LEADER), &mut steps);
        calls.not_proposed(0);
        calls.poll(NOW, OWN, Some(OWN), &mut steps);
        assert_eq!(steps.len(), 1, "a refused call is retried only after a pause");
        let later = calls.next_deadline().unwrap();
        assert!(later <= NOW + RETRY);
        calls.poll(later, OWN, Some(OWN), &mut steps);
        assert_eq!(steps[1], Step::Propose { call: 0 });
        calls.lost(0);
        let ended = calls.take_ended();
        assert_eq!(ended[0].outcome.as_ref().unwrap_err().code, ErrorCode::RequestTimedOut);
        steps.clear();
        calls.poll(later, OWN, Some(OWN), &mut steps);
        assert!(steps.is_empty());
    }

    #[test]
    fn responses_to_other_calls_are_rejected() {
        let directory = |number| DirectoryId(Uuid([number; 16]));
        let mut calls = Calls::new(directory(1), BootNumber(3));
        calls.start(NOW, command(), caller());
        let mut steps = Vec::new();
        calls.poll(NOW, OWN, Some(LEADER), &mut steps);
        let first = |calls: Calls| calls.next;
        let earlier = first(Calls::new(directory(1), BootNumber(2)));
        assert!(!calls.awaits_node(earlier, LEADER), "a call of an earlier process had this number");
        let replaced = first(Calls::new(directory(2), BootNumber(3)));
        assert!(!calls.awaits_node(replaced, LEADER), "a call of the replaced directory had this number");
        let call = first(Calls::new(directory(1), BootNumber(3)));
        assert!(calls.awaits_node(call, LEADER) && !calls.awaits_node(call, NodeId(3)));
        let other = MetadataOutcome::ProducerIds { first: ProducerId(5), count: 1 };
        calls.on_response(call, MetadataResponse { version: ImageVersion(1), result: Ok(other) }, ImageVersion(1));
        assert_eq!(calls.take_ended()[0].outcome.as_ref().unwrap_err().code, ErrorCode::UnknownServerError);
    }

    #[test]
    fn responses_round_trip() {
        for forwarded in [Forwarded::NotProposed, Forwarded::Lost, Forwarded::Applied(response(3))] {
            assert_eq!(Forwarded::decode(&forwarded.encode(9)), Ok((9, forwarded)));
        }
        assert!(Forwarded::decode(&[1, 0, 0]).is_err());
    }
}
