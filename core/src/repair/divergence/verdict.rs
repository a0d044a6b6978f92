//! A leader's message to a replica whose history differs from the majority's. It shows where the histories fork.

use bytes::Bytes;

use crate::{
    codec::{Codec, CodecError},
    ids::{GroupId, LeaderEpoch, LogIndex, ReplicaId},
    replicas::Replica,
};

const VERSION: u8 = 1;

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(super) struct Verdict {
        pub(super) group: GroupId,
        pub(super) leader: ReplicaId,
        pub(super) outvoted: ReplicaId,
        /// The landmarks of the leader's history.
        pub(super) landmarks: Vec<Landmark>,
    }

    /// A milestone of a log history, with the position that is shown to operators.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(super) struct Landmark {
        index: LogIndex,
        hash: u64,
        /// The first offset of the milestone's term. In a group without records, the milestone's log index.
        position: u64,
    }
}

/// The landmarks of a replica's applied entries.
pub(super) fn landmarks(replica: &Replica) -> Vec<Landmark> {
    let history = replica.group.log().history(replica.group.applied());
    let landmarks = history.milestones().iter().map(|milestone| {
        let position = replica.partition().map_or(milestone.index.0, |partition| {
            let before = LeaderEpoch(i32::try_from(milestone.term.0).unwrap_or(i32::MAX) - 1);
            partition.state.epochs().end_of(before, partition.state.next_offset()).1.0.unsigned_abs()
        });
        Landmark { index: milestone.index, hash: milestone.hash, position }
    });
    landmarks.collect()
}

/// The first position at which two histories differ, or an earlier one if their landmarks are too sparse.
pub(super) fn fork(ours: &[Landmark], theirs: &[Landmark]) -> u64 {
    let is_shared = |own: &&Landmark| theirs.iter().any(|other| (other.index, other.hash) == (own.index, own.hash));
    let Some(shared) = ours.iter().rfind(is_shared) else { return 0 };
    let later = ours.iter().chain(theirs).filter(|landmark| landmark.index > shared.index);
    later.min_by_key(|landmark| (landmark.index, landmark.position)).unwrap_or(shared).position
}

impl Verdict {
    pub(super) fn encode(&self) -> Bytes {
        self.to_versioned(VERSION).into()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Self::from_versioned(bytes, "a verdict on a history", VERSION)
    }
}
