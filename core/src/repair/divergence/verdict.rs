//! The message by which a leader tells a replica that a majority has another history, and where the two histories part.

use bytes::Bytes;

use crate::{
    codec::{CodecError, Decoder, Encode},
    ids::{GroupId, LeaderEpoch, LogIndex, ReplicaId},
    replicas::Replica,
};

const VERSION: u8 = 1;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Verdict {
    pub(super) group: GroupId,
    pub(super) leader: ReplicaId,
    pub(super) outvoted: ReplicaId,
    /// Of the leader's history.
    pub(super) landmarks: Vec<Landmark>,
}

/// A milestone of a history, with its position as an operator knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Landmark {
    index: LogIndex,
    hash: u64,
    /// The first offset of its term. In a group without records, the index.
    position: u64,
}

/// The landmarks of what a replica has applied.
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

/// The first position at which two histories differ, or an earlier one if their landmarks do not tell.
pub(super) fn fork(ours: &[Landmark], theirs: &[Landmark]) -> u64 {
    let is_shared = |own: &&Landmark| theirs.iter().any(|other| (other.index, other.hash) == (own.index, own.hash));
    let Some(shared) = ours.iter().rfind(is_shared) else { return 0 };
    let later = ours.iter().chain(theirs).filter(|landmark| landmark.index > shared.index);
    later.min_by_key(|landmark| (landmark.index, landmark.position)).unwrap_or(shared).position
}

impl Verdict {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        out.put_u64(self.group.0);
        out.put_u64(self.leader.0);
        out.put_u64(self.outvoted.0);
        out.put_count(self.landmarks.len());
        for landmark in &self.landmarks {
            out.put_u64(landmark.index.0);
            out.put_u64(landmark.hash);
            out.put_u64(landmark.position);
        }
        out.into()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut from = Decoder::new(bytes);
        from.version("a verdict on a history", VERSION)?;
        let (group, leader, outvoted) = (GroupId(from.u64()?), ReplicaId(from.u64()?), ReplicaId(from.u64()?));
        let landmarks = from
            .list(24, |from| Ok(Landmark { index: LogIndex(from.u64()?), hash: from.u64()?, position: from.u64()? }))?;
        from.finish()?;
        Ok(Self { group, leader, outvoted, landmarks })
    }
}
