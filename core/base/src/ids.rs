//! Identifiers and positions as distinct types.
//!
//! Invariant: no id or position crosses a function boundary as a bare integer, and these types never convert
//! implicitly. A term becomes a leader epoch only in [`LeaderEpoch::from_term`].

use std::fmt;

pub use kauri_protocol::wire::Uuid;

use crate::{codec, io::Issuer, record};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        record! {
            $(#[$doc])*
            #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
            pub struct $name(pub $inner);
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    };
}

macro_rules! uuid {
    ($(#[$doc:meta])* $name:ident) => {
        record! {
            $(#[$doc])*
            #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
            pub struct $name(pub Uuid);
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    };
}

/// A disk operation or a job in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OperationId {
    /// Counted from 1 over all issuers, and unique while the process lives.
    pub number: u64,
    pub issuer: Issuer,
}

/// One request of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId {
    pub connection: ConnectionId,
    /// Counted from zero per connection.
    pub sequence: u64,
}

/// One pending part of a request, for example one partition of a produce request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Waiter {
    pub request: RequestId,
    pub part: u32,
}

record! {
    /// The kind of state machine that a Raft group runs. The coordinators define their own constants for it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub struct MachineKind(pub u8);
}

impl MachineKind {
    pub const METADATA: Self = Self(0);
    /// A partition of records.
    pub const PARTITION: Self = Self(1);
}

record! {
    /// Selects the formats of commands, images, checkpoint sections and peer frames. Each group's state names its
    /// level, so replicas of different builds write the same bytes. See docs/design/formats.md.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub struct FeatureLevel(pub u8);
}

impl FeatureLevel {
    /// The level of a group before its first command.
    pub const FIRST: Self = Self(1);
    /// The formats that release 0.2 adds.
    pub const SECOND: Self = Self(2);
    /// The highest level that a node offers by default. Only a release adds a level.
    pub const NEWEST: Self = Self::SECOND;
    /// Simulates the next release's level in upgrade tests. It has the formats of [`Self::NEWEST`], and a node offers
    /// it only if its configuration says so.
    pub const ARTIFICIAL: Self = Self(Self::NEWEST.0 + 1);

    /// The level with this number, if this build supports it.
    pub fn supported(number: u8) -> Option<Self> {
        (Self::FIRST.0..=Self::ARTIFICIAL.0).contains(&number).then_some(Self(number))
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Default for FeatureLevel {
    fn default() -> Self {
        Self::FIRST
    }
}

number!(
    /// An authenticated user, as a hash of the name. Used to account for shared resources, never for authorization.
    UserId(u64)
);

impl UserId {
    /// `name`: the principal without `User:`.
    pub fn of(name: &str) -> Self {
        Self(codec::hash(name.as_bytes()))
    }
}

number!(
    /// A node of the cluster; Kafka calls it broker id. Never negative.
    NodeId(i32)
);
number!(
    /// A Raft group. The metadata group is group 0; it allocates the other ids and never reuses one.
    GroupId(u64)
);
number!(
    /// One replica of one group: raft-rs's peer id. Never zero, and never reused within its group.
    ReplicaId(u64)
);
number!(
    /// The version of a group's replica assignment; zero at creation. Later numbers come from the same counter as
    /// replica ids, so each is higher than every replica id in its assignment and in earlier ones.
    AssignmentNumber(u64)
);
number!(
    /// Counts the starts of a data directory. It is durable before the node contacts a peer.
    BootNumber(u64)
);
number!(
    /// A Raft term.
    Term(u64)
);
number!(
    /// A position in a group's Raft log. The first entry of a group has index 2: groups start at truncated index 1, so
    /// that an empty replica can only be filled from a snapshot.
    LogIndex(u64)
);
number!(
    /// A position in a partition: the number of a record in the order of the log.
    Offset(i64)
);
number!(
    /// Kafka's leader epoch: the Raft term in 32 bits.
    LeaderEpoch(i32)
);
number!(
    /// An idempotent producer.
    ProducerId(i64)
);
number!(
    /// Fences earlier incarnations of a producer id.
    ProducerEpoch(i16)
);
number!(
    /// The number of a partition within its topic.
    PartitionIndex(i32)
);
number!(
    /// One client connection of one node, unique while the process lives.
    ConnectionId(u64)
);
number!(
    /// One connection to or from a peer, unique while the process lives.
    LinkId(u64)
);
number!(
    /// The number of one WAL write of a shard, counted from 1 over all its WAL files.
    WriteNumber(u64)
);
number!(
    /// The number of a WAL file of a shard, counted from 1. A recycled file gets a new number.
    FileSequence(u64)
);
number!(
    /// The number of a checkpoint of a shard, counted from 1.
    CheckpointNumber(u64)
);
number!(
    /// The version of the metadata image: the applied Raft index of group 0.
    ImageVersion(u64)
);
uuid!(
    /// A cluster's id, generated when the cluster forms.
    ClusterId
);
uuid!(
    /// A data directory's id, generated at its first use, so that a wiped disk gets a new one.
    DirectoryId
);
uuid!(
    /// One topic. A topic re-created under the same name has another id.
    TopicId
);
uuid!(
    /// The directory in the object store that holds a cluster's tiered records.
    TierId
);

impl GroupId {
    pub const METADATA: Self = Self(0);
}

impl LinkId {
    /// The first id of accepted links. Ids of dialled links have the top bit set, so they never collide.
    pub const FIRST_ACCEPTED: Self = Self(1);
}

impl LogIndex {
    /// Every group's log starts after this index (see [`LogIndex`]).
    pub const TRUNCATED_AT_CREATION: Self = Self(1);

    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl LeaderEpoch {
    /// The value that clients send when they know no epoch.
    pub const UNKNOWN: Self = Self(-1);

    /// The only conversion from a term to an epoch. Panics after 2^31 elections.
    pub fn from_term(term: Term) -> Self {
        Self(i32::try_from(term.0).expect("a Raft term stays below 2^31"))
    }
}

impl Offset {
    pub fn plus(self, records: impl Into<i64>) -> Self {
        Self(self.0 + records.into())
    }
}

impl ProducerId {
    /// A batch without a producer id.
    pub const NONE: Self = Self(-1);
}
