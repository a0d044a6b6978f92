//! The sending side of a state transfer: the leader's record of its receivers.
//!
//! Invariant: each announced transfer has exactly one outcome, [`Ended::Installed`] or [`Ended::Failed`], because Raft
//! sends the receiver no entries until it gets the outcome. A snapshot and the log after it are kept while its receiver
//! sends requests.

use std::collections::BTreeMap;

use bytes::Bytes;
use kauri_base::{
    ids::{LogIndex, ReplicaId},
    limits::TRANSFER_IDLE_TIMEOUT,
    time::{Monotonic, earliest},
};

use super::message::{SnapshotHead, SnapshotNumber};
use crate::group::SnapshotPosition;

/// The replicas of one group that fetch from this one, while it leads.
#[derive(Debug, Default)]
pub struct Sender {
    receivers: BTreeMap<ReplicaId, Receiver>,
}

#[derive(Debug)]
struct Receiver {
    last_active: Monotonic,
    /// Raft waits for the outcome.
    announced: bool,
    snapshot: Option<PinnedSnapshot>,
}

#[derive(Debug)]
struct PinnedSnapshot {
    number: SnapshotNumber,
    position: SnapshotPosition,
    image: Bytes,
}

/// How a transfer ended, for Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The replica has durably installed the snapshot at this position.
    Installed(SnapshotPosition),
    Failed,
}

impl Sender {
    /// Records that Raft has sent a snapshot message to the replica.
    pub fn announced(&mut self, now: Monotonic, to: ReplicaId) {
        self.touch(now, to).announced = true;
    }

    /// Records a request of the replica, which restarts its timeout.
    pub fn on_request(&mut self, now: Monotonic, by: ReplicaId) {
        self.touch(now, by);
    }

    fn touch(&mut self, now: Monotonic, replica: ReplicaId) -> &mut Receiver {
        let receiver =
            self.receivers.entry(replica).or_insert(Receiver { last_active: now, announced: false, snapshot: None });
        receiver.last_active = now;
        receiver
    }

    /// Keeps a snapshot for a replica, in place of an earlier one.
    pub fn keep(&mut self, now: Monotonic, replica: ReplicaId, head: &SnapshotHead, image: Bytes) {
        assert_eq!(head.image_bytes, image.len() as u64, "the head of a snapshot describes its image");
        self.touch(now, replica).snapshot =
            Some(PinnedSnapshot { number: head.snapshot, position: head.position, image });
    }

    /// A part of the image kept for this replica. `None` for another snapshot or an offset beyond the image.
    pub fn image(&self, replica: ReplicaId, number: SnapshotNumber, offset: u64, bytes_max: usize) -> Option<Bytes> {
        let kept = self.receivers.get(&replica)?.snapshot.as_ref().filter(|kept| kept.number == number)?;
        let start = usize::try_from(offset).ok().filter(|start| *start <= kept.image.len())?;
        Some(kept.image.slice(start..kept.image.len().min(start.saturating_add(bytes_max))))
    }

    /// Ends a transfer at the receiver's report. Returns the outcome if Raft needs it.
    pub fn ended(&mut self, replica: ReplicaId, ended: Ended) -> Option<Ended> {
        let announced = self.receivers.remove(&replica).is_some_and(|receiver| receiver.announced);
        match ended {
            // An installed snapshot counts even if a former leader sent it.
            Ended::Installed(_) => Some(ended),
            Ended::Failed => announced.then_some(ended),
        }
    }

    /// Drops receivers that have timed out. Returns those whose outcome Raft waits for.
    pub fn expire(&mut self, now: Monotonic) -> Vec<ReplicaId> {
        let mut failed = Vec::new();
        self.receivers.retain(|replica, receiver| {
            let alive = now.since(receiver.last_active) < TRANSFER_IDLE_TIMEOUT;
            if !alive && receiver.announced {
                failed.push(*replica);
            }
            alive
        });
        failed
    }

    pub fn next_deadline(&self) -> Option<Monotonic> {
        self.receivers
            .values()
            .map(|receiver| receiver.last_active + TRANSFER_IDLE_TIMEOUT)
            .fold(None, |a, b| earliest(a, Some(b)))
    }

    /// Entries after this index are needed by a replica that is about to switch to a snapshot.
    pub fn pinned(&self) -> Option<LogIndex> {
        self.receivers.values().filter_map(|receiver| receiver.snapshot.as_ref()).map(|kept| kept.position.index).min()
    }

    /// Whether a transfer to the replica is announced or running.
    pub fn serves(&self, replica: ReplicaId) -> bool {
        self.receivers.contains_key(&replica)
    }

    /// Bytes of the images that are kept.
    pub fn image_bytes(&self) -> usize {
        self.receivers.values().filter_map(|receiver| receiver.snapshot.as_ref()).map(|kept| kept.image.len()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.receivers.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, time::Duration};

    use kauri_base::ids::{Offset, Term};

    use super::*;
    use crate::{group::Membership, transfer::message::LogEnd};

    const FOLLOWER: ReplicaId = ReplicaId(3);
    const AT: Monotonic = Monotonic(1_000_000_000);

    fn head(number: u64, index: u64, image: &Bytes) -> SnapshotHead {
        SnapshotHead {
            history: crate::group::History::default(),
            snapshot: SnapshotNumber(number),
            position: SnapshotPosition { index: LogIndex(index), term: Term(1) },
            membership: Membership::new([ReplicaId(1), FOLLOWER], []),
            removed: BTreeSet::new(),
            log_start: Offset(0),
            end: LogEnd::default(),
            image_bytes: image.len() as u64,
            image_crc: crc32c::crc32c(image),
        }
    }

    #[test]
    fn a_silent_receiver_is_reported_as_failed_once() {
        let mut sender = Sender::default();
        sender.announced(AT, FOLLOWER);
        sender.on_request(AT, ReplicaId(4));
        assert_eq!(sender.next_deadline(), Some(AT + TRANSFER_IDLE_TIMEOUT));
        assert_eq!(sender.expire(AT + TRANSFER_IDLE_TIMEOUT - Duration::from_nanos(1)), []);
        sender.on_request(AT + Duration::from_secs(1), FOLLOWER);
        assert_eq!(sender.expire(AT + TRANSFER_IDLE_TIMEOUT), [], "active and unannounced transfers do not fail");
        assert!(!sender.serves(ReplicaId(4)));
        assert_eq!(sender.expire(AT + TRANSFER_IDLE_TIMEOUT + Duration::from_secs(1)), [FOLLOWER]);
        assert_eq!(sender.expire(AT + Duration::from_secs(60)), []);
        assert!(sender.is_empty());
    }

    #[test]
    fn raft_gets_installations_and_failures_of_announced_transfers() {
        let mut sender = Sender::default();
        sender.announced(AT, FOLLOWER);
        assert_eq!(sender.ended(FOLLOWER, Ended::Failed), Some(Ended::Failed));
        assert_eq!(sender.ended(FOLLOWER, Ended::Failed), None, "a duplicate report is ignored");
        let installed = Ended::Installed(SnapshotPosition { index: LogIndex(9), term: Term(2) });
        assert_eq!(sender.ended(FOLLOWER, installed), Some(installed), "an earlier leader's snapshot is reported too");
    }

    #[test]
    fn a_snapshot_is_served_in_parts_and_replaced_by_a_later_one() {
        let mut sender = Sender::default();
        let image = Bytes::from_static(b"0123456789");
        sender.keep(AT, FOLLOWER, &head(1, 50, &image), image.clone());
        let part = |sender: &Sender, number, offset| sender.image(FOLLOWER, SnapshotNumber(number), offset, 4);
        assert_eq!(part(&sender, 1, 0).as_deref(), Some(&b"0123"[..]));
        assert_eq!(part(&sender, 1, 8).as_deref(), Some(&b"89"[..]));
        assert_eq!(part(&sender, 1, 10).as_deref(), Some(&b""[..]));
        assert_eq!(part(&sender, 1, 11), None, "the offset is beyond the image");
        assert_eq!(part(&sender, 1, u64::MAX), None);
        assert_eq!(sender.image(ReplicaId(4), SnapshotNumber(1), 0, 4), None, "the snapshot is not replica 4's");
        assert_eq!((sender.pinned(), sender.image_bytes()), (Some(LogIndex(50)), 10));
        sender.keep(AT, FOLLOWER, &head(2, 60, &image), image.clone());
        assert_eq!(part(&sender, 1, 0), None);
        assert_eq!((sender.pinned(), sender.image_bytes()), (Some(LogIndex(60)), 10));
        sender.expire(AT + TRANSFER_IDLE_TIMEOUT);
        assert_eq!((sender.pinned(), sender.image_bytes()), (None, 0));
    }
}
