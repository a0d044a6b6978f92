//! Cluster formation: the one-time bootstrap of a new cluster.
//!
//! The configuration lists the nodes and the voters of the metadata group. The voter with the lowest id, the
//! *initiator*, asks every node whether it is empty and has the same configuration. When all confirm, it generates the
//! cluster id and a formation record with every node's data directory. Each node persists the record before it sends or
//! uses it.
//!
//! Invariant: a data directory belongs to at most one cluster, for ever. An `Empty` response is a promise to the
//! initiator's current directory: the node then ignores a delayed record from an earlier, wiped directory of the
//! initiator.
//!
//! A wiped or new node, whose directory is not in the record, still adopts the cluster id. The metadata group must then
//! admit it. A node that is configured to join never forms a cluster.
//!
//! Does no I/O: the caller reports received messages and completed writes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use kauri_base::{
    codec::{self, Codec, CodecError, Decoder, Encode},
    config::NodeConfig,
    ids::{ClusterId, DirectoryId, GroupId, MachineKind, NodeId, ReplicaId, Term, Uuid},
    rng::Rng,
    time::{Monotonic, Now},
};
use kauri_log::identity::Identity;

use super::creation::{GroupCreation, GroupMember};
use crate::metadata::TopicConfigs;

/// The retry interval of [`Message::Probe`].
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// For how many rounds of probes a response counts. Over slow paths, those of all nodes rarely arrive in one round. But
/// a node that has long been silent may have lost the data directory that it has named.
const RESPONSE_ROUNDS: u32 = 15;
/// The interval of warnings while the cluster has not formed.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The id and the initial members of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormationRecord {
    pub cluster: ClusterId,
    /// Every configured node, ordered by node id.
    pub members: Vec<GroupMember>,
}

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    enum Message {
        /// Asks whether the receiver is empty and has this configuration hash. `directory` is the sender's.
        Probe { configuration: u64, directory: DirectoryId } = 1,
        /// Confirms a `Probe`. `directory` is the sender's, and `to` the requester's.
        Empty { configuration: u64, directory: DirectoryId, to: DirectoryId } = 2,
        /// The node with data directory `by` belongs to this cluster.
        Formed { by: DirectoryId, record: FormationRecord } = 3,
    }
}

/// An action for the caller, which must keep their order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Make this durable, then call [`Formation::durable`].
    MakeDurable(FormationRecord),
    Send {
        to: NodeId,
        bytes: Bytes,
    },
    /// Log why the cluster cannot form.
    Warn(String),
    /// The cluster has not formed for a while. An operator should know which nodes cannot be reached.
    StillWaiting,
}

/// One node's state machine for cluster formation.
#[derive(Debug)]
pub struct Formation {
    own: NodeId,
    directory: DirectoryId,
    configuration: u64,
    /// The configured nodes, and whether each is a voter of the metadata group.
    nodes: BTreeMap<NodeId, bool>,
    /// The node that forms the cluster: the voter with the lowest id. `None` if this node is configured to join.
    initiator: Option<NodeId>,
    /// Nodes that belong to a cluster and have sent a hello.
    contacts: BTreeSet<NodeId>,
    /// On the node that created the formation record: the nodes that have not confirmed it yet. Not persisted.
    unconfirmed: BTreeSet<NodeId>,
    state: State,
    id_rng: Rng,
    steps: Vec<Step>,
}

#[derive(Debug)]
enum State {
    Empty {
        /// On the node that forms the cluster: the nodes that have lately confirmed that they are empty.
        responses: BTreeMap<NodeId, Response>,
        probe_at: Monotonic,
        /// The first round of requests has begun.
        has_probed: bool,
        warn_at: Monotonic,
        /// The data directory of the node that forms the cluster, once this node has responded `Empty` to it.
        promised: Option<DirectoryId>,
    },
    /// Waits for the record to be durable.
    Forming(FormationRecord),
    Formed(FormationRecord),
}

#[derive(Debug)]
struct Response {
    directory: DirectoryId,
    rounds_left: u32,
}

const VERSION: u8 = 1;

/// Hashes the node ids and voter flags, on which all nodes must agree. Addresses may change and are left out.
pub fn configuration_hash(config: &NodeConfig) -> u64 {
    let nodes: BTreeMap<NodeId, bool> = config.peers.iter().map(|peer| (peer.node, peer.voter)).collect();
    let bytes: Vec<u8> = nodes.into_iter().flat_map(|node| node.to_bytes()).collect();
    codec::hash(&bytes)
}

impl FormationRecord {
    pub fn encode(&self) -> Bytes {
        self.to_versioned(VERSION).into()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Self::from_versioned(bytes, "the record of a formation", VERSION)
    }

    /// The creation record of the metadata group.
    pub fn creation(&self) -> GroupCreation {
        GroupCreation {
            group: GroupId::METADATA,
            topic: None,
            machine: MachineKind::METADATA,
            first_term: Term::default(),
            members: self.members.clone(),
            configs: TopicConfigs::default(),
        }
    }

    /// Whether the cluster was formed with this data directory.
    pub fn names(&self, node: NodeId, directory: DirectoryId) -> bool {
        self.member(node).is_some_and(|member| member.directory == directory)
    }

    fn member(&self, node: NodeId) -> Option<&GroupMember> {
        self.members.iter().find(|member| member.node == node)
    }
}

impl Codec for FormationRecord {
    const BYTES_MIN: usize = ClusterId::BYTES_MIN + Bytes::BYTES_MIN;

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_uuid(self.cluster.0);
        out.put_counted(&self.creation().encode());
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let cluster = ClusterId(from.uuid()?);
        let creation = GroupCreation::decode(from.counted()?)?;
        if creation.group != GroupId::METADATA || creation.topic.is_some() {
            return Err(CodecError::Value("the record of a formation"));
        }
        Ok(Self { cluster, members: creation.members })
    }
}

impl Message {
    fn encode(&self) -> Bytes {
        self.to_versioned(VERSION).into()
    }
}

impl Formation {
    /// Starts as an empty node or as a member of a cluster, according to the identity file.
    ///
    /// # Errors
    ///
    /// Fails if the stored formation record is damaged or from a newer build.
    pub fn new(now: Now, config: &NodeConfig, identity: &Identity, id_rng: Rng) -> Result<Self, CodecError> {
        let state = match identity.cluster {
            None => State::Empty {
                responses: BTreeMap::new(),
                probe_at: now.monotonic + if config.join.is_empty() { config.formation_delay } else { Duration::ZERO },
                has_probed: false,
                warn_at: now.monotonic + WARNING_INTERVAL,
                promised: None,
            },
            Some(_) => State::Formed(FormationRecord::decode(&identity.formation)?),
        };
        Ok(Self {
            own: config.node,
            directory: identity.directory,
            configuration: configuration_hash(config),
            nodes: config.peers.iter().map(|peer| (peer.node, peer.voter)).collect(),
            initiator: config
                .peers
                .iter()
                .filter(|peer| peer.voter && config.join.is_empty())
                .map(|peer| peer.node)
                .min(),
            contacts: BTreeSet::new(),
            unconfirmed: BTreeSet::new(),
            state,
            id_rng,
            steps: Vec::new(),
        })
    }

    /// The formation record, once it is durable on this node.
    pub fn record(&self) -> Option<&FormationRecord> {
        match &self.state {
            State::Formed(record) => Some(record),
            State::Empty { .. } | State::Forming(_) => None,
        }
    }

    /// The cluster was formed without this data directory.
    pub fn is_late_joiner(&self) -> bool {
        self.record().is_some_and(|record| !record.names(self.own, self.directory))
    }

    fn formed(&self, record: &FormationRecord) -> Bytes {
        Message::Formed { by: self.directory, record: record.clone() }.encode()
    }

    /// Handles a peer's hello.
    pub fn hello(&mut self, from: NodeId, configuration: u64, empty: bool) {
        // It may come from a new process, which has promised nothing.
        if let State::Empty { responses, .. } = &mut self.state {
            responses.remove(&from);
        }
        match &self.state {
            State::Formed(record) if empty => {
                let bytes = self.formed(record);
                self.steps.push(Step::Send { to: from, bytes });
            }
            State::Empty { .. } if !empty => {
                self.contacts.insert(from);
            }
            State::Empty { .. } if configuration != self.configuration && self.initiator.is_some() => {
                self.steps.push(Step::Warn(format!(
                    "node {from} is configured with other nodes or voters than this one: no cluster forms until both agree"
                )));
            }
            State::Empty { .. } | State::Forming(_) | State::Formed(_) => {}
        }
    }

    /// Resends this round's request to a peer that has just connected.
    pub fn peer_up(&mut self, node: NodeId) {
        if matches!(self.state, State::Empty { has_probed: true, .. }) && self.nodes.contains_key(&node) {
            let probe = Message::Probe { configuration: self.configuration, directory: self.directory };
            self.steps.push(Step::Send { to: node, bytes: probe.encode() });
        }
    }

    /// Handles a peer's message. Returns true once, on the formation record's creator, when all nodes have the record.
    pub fn message(&mut self, from: NodeId, bytes: &[u8]) -> Result<bool, CodecError> {
        let message = Message::from_versioned(bytes, "a message about formation", VERSION)?;
        let initiator = self.initiator;
        let own = self.directory;
        match (message, &mut self.state) {
            (Message::Probe { .. }, State::Formed(record)) => {
                let bytes = Message::Formed { by: own, record: record.clone() }.encode();
                self.steps.push(Step::Send { to: from, bytes });
            }
            (Message::Probe { configuration, directory }, State::Empty { promised, .. }) => {
                if configuration == self.configuration && Some(from) == initiator {
                    *promised = Some(directory);
                    let response = Message::Empty { configuration, directory: own, to: directory };
                    self.steps.push(Step::Send { to: from, bytes: response.encode() });
                }
            }
            (Message::Empty { configuration, directory, to }, State::Empty { responses, .. }) => {
                if configuration == self.configuration && to == self.directory && self.nodes.contains_key(&from) {
                    responses.insert(from, Response { directory, rounds_left: RESPONSE_ROUNDS });
                    self.form_if_complete();
                }
            }
            (Message::Formed { by, record }, State::Empty { promised, .. }) => {
                let promised = *promised;
                self.join(record, (from, by), promised);
            }
            (Message::Formed { .. }, State::Formed(_)) => {
                return Ok(self.unconfirmed.remove(&from) && self.unconfirmed.is_empty());
            }
            (Message::Probe { .. } | Message::Formed { .. }, State::Forming(_))
            | (Message::Empty { .. }, State::Forming(_) | State::Formed(_)) => {}
        }
        Ok(false)
    }

    /// Handles a formation record that a member of that cluster sent to this empty node.
    fn join(&mut self, record: FormationRecord, (from, by): (NodeId, DirectoryId), promised: Option<DirectoryId>) {
        // Ignore a record from before the initiator was wiped if this node has responded `Empty` to the initiator
        // since. Accept it only if the initiator can no longer form a second cluster: either the initiator itself sent
        // the record, or this node was wiped too and the sender, which holds the record, will never respond `Empty`.
        let initiated_by = self.initiator.and_then(|initiator| record.member(initiator)).map(|member| member.directory);
        let was_wiped = !record.names(self.own, self.directory);
        let is_released = if Some(from) == self.initiator { promised == Some(by) } else { was_wiped };
        if promised.is_some() && initiated_by != promised && !is_released {
            return;
        }
        self.form(record);
    }

    fn form_if_complete(&mut self) {
        let State::Empty { responses, .. } = &self.state else { return };
        let directory_of = |node: NodeId| {
            if node == self.own { Some(self.directory) } else { responses.get(&node).map(|it| it.directory) }
        };
        let members: Option<Vec<GroupMember>> = self
            .nodes
            .iter()
            .zip(1..)
            .map(|((node, voter), replica)| {
                Some(GroupMember {
                    replica: ReplicaId(replica),
                    node: *node,
                    directory: directory_of(*node)?,
                    voter: *voter,
                })
            })
            .collect();
        if let Some(members) = members {
            let directories: BTreeSet<DirectoryId> = members.iter().map(|member| member.directory).collect();
            if directories.len() < members.len() {
                self.steps.push(Step::Warn(
                    "two nodes have the same data directory id, because one directory was copied: no cluster forms until \
                     each node has a directory of its own"
                        .to_owned(),
                ));
                return;
            }
            let cluster = ClusterId(Uuid(self.id_rng.bytes16()));
            self.unconfirmed = self.nodes.keys().copied().filter(|node| *node != self.own).collect();
            self.form(FormationRecord { cluster, members });
        }
    }

    fn form(&mut self, record: FormationRecord) {
        self.state = State::Forming(record.clone());
        self.steps.push(Step::MakeDurable(record));
    }

    /// The record given by [`Step::MakeDurable`] is durable.
    pub fn durable(&mut self) {
        let State::Forming(record) = &self.state else { unreachable!("only a forming cluster writes its record") };
        let record = record.clone();
        let bytes = self.formed(&record);
        for node in self.nodes.keys().filter(|node| **node != self.own) {
            self.steps.push(Step::Send { to: *node, bytes: bytes.clone() });
        }
        self.state = State::Formed(record);
    }

    pub fn poll(&mut self, now: Now) -> Vec<Step> {
        // Every empty node sends `Probe`, in case it missed the formation record. Only the initiator gets `Empty` back.
        let is_initiator = self.initiator == Some(self.own);
        if let State::Empty { responses, probe_at, has_probed, warn_at, .. } = &mut self.state
            && *probe_at <= now.monotonic
        {
            *probe_at = now.monotonic + PROBE_INTERVAL;
            *has_probed = true;
            if *warn_at <= now.monotonic {
                *warn_at = now.monotonic + WARNING_INTERVAL;
                self.steps.push(Step::StillWaiting);
            }
            responses.retain(|_, response| {
                response.rounds_left -= 1;
                response.rounds_left > 0
            });
            let probe = Message::Probe { configuration: self.configuration, directory: self.directory }.encode();
            let contacts = self.contacts.iter().filter(|node| !self.nodes.contains_key(node));
            for node in self.nodes.keys().chain(contacts).filter(|node| **node != self.own) {
                self.steps.push(Step::Send { to: *node, bytes: probe.clone() });
            }
            // A single node needs no confirmations, but forms no cluster once an existing cluster has contacted it.
            if is_initiator && (self.nodes.len() > 1 || self.contacts.is_empty()) {
                self.form_if_complete();
            }
        }
        std::mem::take(&mut self.steps)
    }

    pub fn next_deadline(&self) -> Option<Monotonic> {
        match &self.state {
            State::Empty { probe_at, .. } => Some(*probe_at),
            State::Forming(_) | State::Formed(_) => None,
        }
    }
}

#[cfg(test)]
#[path = "formation_tests.rs"]
mod tests;
