//! A member of the cluster as the metadata group knows it.

use std::{
    collections::BTreeSet,
    num::{NonZeroU32, NonZeroU64},
    ops::RangeInclusive,
};

use kauri_base::{
    codec::{Codec, CodecError, Decoder, Encode},
    config::{Endpoint, Listener},
    ids::{BootNumber, DirectoryId, FeatureLevel, NodeId, ReplicaId},
    limits::{LISTENERS_MAX, NODE_TEXT_BYTES_MAX},
};

use super::creation::GroupMember;

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Node {
        pub id: NodeId,
        /// Whether the node is a voter of the metadata group, or else a learner.
        pub voter: bool,
        /// The node's current data directory.
        pub directory: DirectoryId,
        /// The node's earlier directories, oldest first. They can never register again.
        pub replaced: Vec<DirectoryId>,
        /// Its replica of the metadata group.
        pub metadata_replica: ReplicaId,
        /// Whether the metadata group believes that the node runs.
        pub up: bool,
        pub intent: NodeIntent,
        /// The node's latest registration, if any.
        pub registration: Option<Registration>,
        /// The node that takes over this node's replicas. It may not be a member yet.
        pub successor: Option<NodeId>,
        /// The node is cordoned or leaving, and in maintenance as well.
        pub is_also_in_maintenance: bool,
    }

    /// The state that the operator has requested for a node. Only an active node gets new replicas.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum NodeIntent {
        Active = 0,
        Cordoned = 1,
        /// The node transfers its leaderships, and is not replaced while down. Its next start ends the maintenance.
        Maintenance = 2,
        /// The node's replicas and its role as metadata voter move to other nodes. Then the controller removes the
        /// node.
        Leaving = 3,
    }
}

/// The addresses and capabilities that a node reports at each start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registration {
    pub boot: BootNumber,
    /// The advertised endpoint of each client listener, by its name. At least one.
    pub listeners: Vec<(String, Endpoint)>,
    pub rack: Option<String>,
    /// The name of the machine that the node shares with others.
    pub host: Option<String>,
    /// `host:port` of its listener for peers.
    pub peer_address: String,
    /// See [`kauri_base::config::NodeConfig::capacity`].
    pub capacity: Option<NonZeroU32>,
    /// The size of the node's disk, if known.
    pub disk_bytes: Option<NonZeroU64>,
    /// See [`kauri_base::resources::Resources::replicas`].
    pub replicas_max: u32,
    /// The feature levels that its build supports.
    pub levels: RangeInclusive<FeatureLevel>,
    /// The highest `transaction.version` that its build serves (KIP-890).
    pub transaction_version: u8,
    pub has_remote_storage: bool,
}

/// The machine of a node. A Raft group gets at most one voter on each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostId<'a> {
    Named(&'a str),
    /// A node that has registered no host is its own.
    Alone(NodeId),
}

/// The number of different hosts of these nodes.
pub fn count_hosts<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> usize {
    nodes.into_iter().map(Node::host).collect::<BTreeSet<_>>().len()
}

/// The highest `transaction.version` that this build serves.
pub const TRANSACTION_VERSION: u8 = 2;

impl Registration {
    /// A registration for this build, with one client listener.
    pub fn new(boot: BootNumber, advertised: Endpoint, rack: Option<String>, peer_address: &str) -> Self {
        Self {
            boot,
            listeners: vec![(Listener::DEFAULT_NAME.to_owned(), advertised)],
            rack,
            host: None,
            peer_address: peer_address.to_owned(),
            capacity: None,
            disk_bytes: None,
            replicas_max: u32::MAX,
            levels: FeatureLevel::FIRST..=FeatureLevel::NEWEST,
            transaction_version: TRANSACTION_VERSION,
            has_remote_storage: false,
        }
    }

    pub fn is_legal(&self) -> bool {
        let legal = |text: &str| !text.is_empty() && text.len() <= NODE_TEXT_BYTES_MAX;
        (1..=LISTENERS_MAX).contains(&self.listeners.len())
            && self.listeners.iter().all(|(name, endpoint)| legal(name) && legal(&endpoint.host))
            && self.rack.as_deref().is_none_or(legal)
            && self.host.as_deref().is_none_or(legal)
            && self.peer_address.len() <= NODE_TEXT_BYTES_MAX + ":65535".len()
    }
}

impl Codec for Registration {
    const BYTES_MIN: usize = 40;

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.boot.0);
        out.put_count(self.listeners.len());
        for (name, endpoint) in &self.listeners {
            out.put_text(name);
            out.put_text(&endpoint.host);
            out.put_u16(endpoint.port);
        }
        // These names are never empty, so the empty string encodes `None`.
        out.put_text(self.rack.as_deref().unwrap_or_default());
        out.put_text(self.host.as_deref().unwrap_or_default());
        out.put_text(&self.peer_address);
        out.put_u32(self.capacity.map_or(0, NonZeroU32::get));
        out.put_u64(self.disk_bytes.map_or(0, NonZeroU64::get));
        out.put_u32(self.replicas_max);
        out.put(&[self.levels.start().0, self.levels.end().0, self.transaction_version]);
        out.put_bool(self.has_remote_storage);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            boot: BootNumber(from.u64()?),
            listeners: from.list(6, |from| {
                Ok((from.text()?.to_owned(), Endpoint { host: from.text()?.to_owned(), port: from.u16()? }))
            })?,
            rack: Some(from.text()?).filter(|rack| !rack.is_empty()).map(str::to_owned),
            host: Some(from.text()?).filter(|host| !host.is_empty()).map(str::to_owned),
            peer_address: from.text()?.to_owned(),
            capacity: NonZeroU32::new(from.u32()?),
            disk_bytes: NonZeroU64::new(from.u64()?),
            replicas_max: from.u32()?,
            levels: FeatureLevel(from.u8()?)..=FeatureLevel(from.u8()?),
            transaction_version: from.u8()?,
            has_remote_storage: from.bool()?,
        })
    }
}

impl NodeIntent {
    pub const ALL: [Self; 4] = [Self::Active, Self::Cordoned, Self::Maintenance, Self::Leaving];

    pub fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Cordoned => "cordoned",
            Self::Maintenance => "maintenance",
            Self::Leaving => "leaving",
        }
    }
}

impl Node {
    /// A member that has not registered yet.
    pub(super) fn new(member: GroupMember) -> Self {
        Self {
            id: member.node,
            voter: member.voter,
            directory: member.directory,
            replaced: Vec::new(),
            metadata_replica: member.replica,
            registration: None,
            up: false,
            intent: NodeIntent::Active,
            is_also_in_maintenance: false,
            successor: None,
        }
    }

    /// Intents accumulate; only [`NodeIntent::Active`] clears them.
    pub(super) fn add_intent(&mut self, new: NodeIntent) {
        use NodeIntent::{Active, Cordoned, Leaving, Maintenance};
        if new == Active {
            (self.intent, self.is_also_in_maintenance, self.successor) = (new, false, None);
            return;
        }
        let is_in_maintenance = self.is_in_maintenance() || new == Maintenance;
        self.intent = [Leaving, Cordoned].into_iter().find(|it| [self.intent, new].contains(it)).unwrap_or(new);
        self.is_also_in_maintenance = is_in_maintenance && self.intent != Maintenance;
    }

    /// See [`NodeIntent::Maintenance`].
    pub fn is_in_maintenance(&self) -> bool {
        self.intent == NodeIntent::Maintenance || self.is_also_in_maintenance
    }

    /// A new start ends a maintenance. The node gets its leaderships back when its replicas have caught up.
    pub(super) fn register(&mut self, registration: Registration) {
        let is_restart = self.registration.as_ref().is_none_or(|known| known.boot != registration.boot);
        if is_restart && self.intent == NodeIntent::Maintenance {
            self.intent = NodeIntent::Active;
        }
        self.is_also_in_maintenance &= !is_restart;
        self.registration = Some(registration);
        self.up = true;
    }

    /// Whether the node is up and registered, so that it can serve clients and get replicas.
    pub fn is_live(&self) -> bool {
        self.up && self.registration.is_some()
    }

    /// The highest feature level in the node's latest registration.
    pub fn newest_level(&self) -> FeatureLevel {
        self.registration.as_ref().map_or(FeatureLevel::FIRST, |known| *known.levels.end())
    }

    /// The advertised address of the named listener, if the node's latest registration has it.
    pub fn advertised(&self, listener: &str) -> Option<&Endpoint> {
        let listeners = &self.registration.as_ref()?.listeners;
        listeners.iter().find(|(name, _)| name == listener).map(|(_, endpoint)| endpoint)
    }

    pub fn rack(&self) -> Option<&str> {
        self.registration.as_ref()?.rack.as_deref()
    }

    pub fn host(&self) -> HostId<'_> {
        let name = self.registration.as_ref().and_then(|known| known.host.as_deref());
        name.map_or(HostId::Alone(self.id), HostId::Named)
    }
}
