//! The receiving side of a state transfer.
//!
//! Owns the stages (batches, snapshot, image and remaining batches, report), timeouts, pacing and response sizes.
//! Invariant: one request is in flight, and only its response is accepted. Lost requests are repeated to the leader.
//! Appended batches are not fetched again after a repeated announcement or a leader change.
//!
//! Does not verify or store batches, nor judge whether the switch is possible: its caller does.

use std::time::Duration;

use bytes::Bytes;
use kauri_base::{
    ids::{GroupId, LogIndex, Offset, ReplicaId},
    limits::{
        BATCH_BYTES_MAX, TRANSFER_PAUSE, TRANSFER_RESPONSE_BYTES_MAX, TRANSFER_RESPONSE_BYTES_MIN,
        TRANSFER_RESPONSE_TIMEOUT, TRANSFER_STALL_TIMEOUT,
    },
    time::{Monotonic, earliest},
};
use kauri_log::record::BatchOrigin;
use kauri_protocol::crc;

use super::{
    message::{LogEnd, PeerRequest, PeerResponse, Refusal, Reply, RequestKind, SnapshotHead},
    source_choice::{Source, SourceChoice},
    throttle::Throttle,
};
use crate::group::SnapshotPosition;

/// A replica within this many bytes of its leader's log end requests the snapshot, and then fetches the rest.
const TRANSFER_DELTA_BYTES_MAX: u64 = 8 << 20;
/// How long a replica keeps reporting an installed snapshot to its leader.
const TRANSFER_REPORT: Duration = Duration::from_secs(10);

/// One transfer to one replica.
#[derive(Debug)]
pub struct Receiver {
    group: GroupId,
    replica: ReplicaId,
    /// The announced snapshot index. The transfer is unnecessary once the commit index reaches it.
    target: LogIndex,
    stage: Stage,
    open: Option<InFlight>,
    throttle: Throttle,
    choice: SourceChoice,
    /// The size limit of a response. It halves after each timeout, to cope with a congested link.
    response_limit: usize,
    pause_until: Monotonic,
    /// The time of the last progress. `reached` is the log end at that time.
    progressed: Monotonic,
    reached: Offset,
    /// The last refusal, for diagnostics.
    refusal: Option<Refusal>,
    wake: Option<Monotonic>,
}

#[derive(Debug)]
enum Stage {
    /// Fetching batches, while the gap is large or unknown.
    Behind,
    /// Requesting a snapshot, because the gap is small.
    Snapshot,
    /// Fetching the snapshot's image and remaining batches, then waiting for the switch.
    Delta(Box<Delta>),
    /// The caller is installing the snapshot.
    Switching,
    /// Reporting the installed snapshot to the leader.
    Reporting { position: SnapshotPosition, until: Monotonic },
}

#[derive(Debug)]
struct Delta {
    /// The replica that holds the snapshot.
    source: ReplicaId,
    head: SnapshotHead,
    image: Vec<u8>,
}

/// The request in flight.
#[derive(Debug)]
struct InFlight {
    number: u64,
    to: ReplicaId,
    at: Monotonic,
    source: Source,
    is_move: bool,
}

/// The current state of the receiving replica.
#[derive(Clone, Copy, Debug)]
pub struct LocalReplica {
    /// The replica to fetch from, normally the leader.
    pub source: Option<ReplicaId>,
    pub commit: LogIndex,
    /// The end of the stored batches; `None` for a group without segments.
    pub log: Option<LogEnd>,
    /// Whether the replica has the compacted records that precede its segments.
    pub has_compacted: bool,
    /// Whether there is memory for batches.
    pub room: bool,
    /// Set for a partition move, `None` if the transfer restores redundancy. Only [`Receiver::poll`] reads this.
    pub moving: Option<Move>,
}

/// A transfer to the new replica of a partition that is moving. The caller throttles it through [`LocalReplica::room`].
#[derive(Clone, Copy, Debug)]
pub struct Move {
    /// Serves batches in place of the leader.
    pub follower: Option<ReplicaId>,
    pub response_bytes_max: usize,
}

/// The caller's action after a response.
#[derive(Debug, PartialEq, Eq)]
pub enum ReceiverAction {
    Nothing,
    /// Verify these batches and append them ahead of the state machine.
    Append {
        from: Offset,
        origin: BatchOrigin,
        batches: Bytes,
    },
    /// Reset the log to begin at this boundary, because the earlier batches are deleted.
    Begin(LogEnd, BatchOrigin),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferStatus {
    UnderWay,
    /// The whole snapshot is fetched. The caller switches to it when possible.
    Complete,
    /// Ordinary replication has reached the announced index.
    Unneeded,
    /// The leader knows that the snapshot is installed, or no longer needs to be told.
    Reported,
    /// The transfer has made no progress for too long.
    Stuck,
}

/// A fully fetched snapshot.
#[derive(Debug)]
pub struct Complete {
    pub head: SnapshotHead,
    pub image: Bytes,
}

impl Receiver {
    /// `target` is the index of the announced snapshot.
    pub fn new(now: Monotonic, group: GroupId, replica: ReplicaId, target: LogIndex) -> Self {
        Self {
            group,
            replica,
            target,
            stage: Stage::Behind,
            open: None,
            throttle: Throttle::default(),
            choice: SourceChoice::new(now),
            response_limit: limit!(TransferResponse, TRANSFER_RESPONSE_BYTES_MAX),
            pause_until: now,
            progressed: now,
            reached: Offset(0),
            refusal: None,
            // The first request is due.
            wake: Some(now),
        }
    }

    /// Handles a repeated announcement, which only raises the target index.
    pub fn announced(&mut self, target: LogIndex) {
        self.target = self.target.max(target);
    }

    /// The next request, if one is due. `number` counts the requests of all transfers of this process.
    pub fn poll(&mut self, now: Monotonic, local: &LocalReplica, number: &mut u64) -> Option<PeerRequest> {
        self.wake = None;
        if let Some(log) = local.log
            && log.next_offset > self.reached
        {
            self.reached = log.next_offset;
            self.progressed = now;
        }
        if !local.has_compacted {
            // The compacted file is being copied separately. That counts as progress, and the snapshot waits for it.
            self.progressed = now;
            if let Stage::Snapshot = self.stage {
                self.stage = Stage::Behind;
            }
        }
        self.drop_stale_request(now, local);
        if let Some(open) = &self.open {
            self.wake = Some(open.at + TRANSFER_RESPONSE_TIMEOUT);
            return None;
        }
        let leader = local.source?;
        let mut body = self.next_request(local)?;
        let at = match body {
            RequestKind::Batches { .. } | RequestKind::Image { .. } => self.pause_until.max(self.throttle.ready_at()),
            RequestKind::Snapshot | RequestKind::Installed { .. } | RequestKind::GaveUp => self.pause_until,
        };
        if at > now {
            self.wake = Some(at);
            return None;
        }
        let is_behind = matches!((&self.stage, body), (Stage::Behind, RequestKind::Batches { .. }));
        let follower = local.moving.and_then(|moving| moving.follower).filter(|_| is_behind);
        let source = follower.map_or(Source::Leader, |_| self.choice.next(now));
        let to = follower.filter(|_| source == Source::Follower).unwrap_or(leader);
        if let (RequestKind::Batches { bytes_max, .. }, Some(moving)) = (&mut body, local.moving) {
            let most =
                if source == Source::Keepalive { TRANSFER_RESPONSE_BYTES_MIN } else { moving.response_bytes_max };
            *bytes_max = self.response_limit.min(most) as u32;
        }
        *number += 1;
        self.open = Some(InFlight { number: *number, to, at: now, source, is_move: local.moving.is_some() });
        self.wake = Some(now + TRANSFER_RESPONSE_TIMEOUT);
        Some(PeerRequest { group: self.group, from: self.replica, to, number: *number, body })
    }

    /// Drops a request that has timed out or went to a former leader.
    fn drop_stale_request(&mut self, now: Monotonic, local: &LocalReplica) {
        let is_late = |open: &mut InFlight| now.since(open.at) >= TRANSFER_RESPONSE_TIMEOUT;
        if let Some(late) = self.open.take_if(is_late) {
            if late.source == Source::Follower {
                self.choice.fall_back(now);
            } else if local.source == Some(late.to) {
                self.response_limit = (self.response_limit / 2).max(TRANSFER_RESPONSE_BYTES_MIN);
            }
        }
        self.open
            .take_if(|open| open.source != Source::Follower && local.source.is_some_and(|source| source != open.to));
        let Some(source) = local.source else { return };
        // A former leader's snapshot is still valid, but nobody retains the entries after it any more.
        if let Stage::Delta(delta) = &self.stage
            && delta.source != source
        {
            self.stage = Stage::Snapshot;
        }
    }

    fn next_request(&self, local: &LocalReplica) -> Option<RequestKind> {
        let batches = |log: LogEnd, upper| {
            let bytes_max = self.response_limit as u32;
            local.room.then_some(RequestKind::Batches { from: log.next_offset, upper, bytes_max })
        };
        match &self.stage {
            Stage::Behind => match local.log {
                Some(log) => batches(log, Offset(i64::MAX)),
                None => Some(RequestKind::Snapshot),
            },
            Stage::Snapshot => Some(RequestKind::Snapshot),
            Stage::Delta(delta) => match local.log {
                _ if !delta.has_image() => Some(RequestKind::Image {
                    snapshot: delta.head.snapshot,
                    offset: delta.image.len() as u64,
                    bytes_max: self.response_limit as u32,
                }),
                Some(log) if !delta.has_batches(Some(log)) => batches(log, delta.head.end.next_offset),
                Some(_) | None => None,
            },
            Stage::Switching => None,
            Stage::Reporting { position, .. } => Some(RequestKind::Installed { position: *position }),
        }
    }

    /// Handles a response. `None` if it does not match the request in flight.
    pub fn on_response(
        &mut self,
        now: Monotonic,
        local: &LocalReplica,
        response: PeerResponse,
    ) -> Option<ReceiverAction> {
        let expected = self.next_request(local);
        // A single large batch cannot be requested in parts, and may time out on every try. So a late response that
        // carries such a batch is accepted as the response to the retry.
        let is_large_and_next = match (&response.reply, expected) {
            (Reply::Batches { from, batches, .. }, Some(RequestKind::Batches { from: next, .. })) => {
                *from == next && batches.iter().map(Bytes::len).sum::<usize>() > TRANSFER_RESPONSE_BYTES_MAX
            }
            _ => false,
        };
        let open = self.open.take_if(|open| {
            (response.group, response.from, response.to) == (self.group, open.to, self.replica)
                && (response.number == open.number || is_large_and_next)
        })?;
        self.response_limit = (self.response_limit + TRANSFER_RESPONSE_BYTES_MIN)
            .min(limit!(TransferResponse, TRANSFER_RESPONSE_BYTES_MAX));
        match (response.reply, expected) {
            (
                Reply::Batches { from, end, origin, batches },
                Some(RequestKind::Batches { from: expected, bytes_max, .. }),
            ) if from == expected => {
                let batches = match <[Bytes; 1]>::try_from(batches) {
                    Ok([batches]) => batches,
                    Err(slices) => Bytes::from(slices.concat()),
                };
                if batches.len() > BATCH_BYTES_MAX.max(bytes_max as usize) {
                    self.reject(now);
                    return Some(ReceiverAction::Nothing);
                }
                self.batches(now, local, &open, end, batches.len());
                Some(if batches.is_empty() {
                    ReceiverAction::Nothing
                } else {
                    ReceiverAction::Append { from, origin, batches }
                })
            }
            (reply, _) if open.source == Source::Follower => {
                self.follower_declined(now, &reply);
                Some(ReceiverAction::Nothing)
            }
            (Reply::Snapshot(head), Some(RequestKind::Snapshot)) => {
                self.snapshot(now, local, open.to, *head);
                Some(ReceiverAction::Nothing)
            }
            (
                Reply::Image { snapshot, offset, bytes },
                Some(RequestKind::Image { snapshot: of, offset: at, bytes_max }),
            ) if snapshot == of && offset == at && bytes.len() <= bytes_max as usize => {
                self.image(now, &bytes);
                Some(ReceiverAction::Nothing)
            }
            (Reply::Ack, Some(RequestKind::Installed { position })) => {
                self.stage = Stage::Reporting { position, until: now };
                Some(ReceiverAction::Nothing)
            }
            (Reply::LogStart(at, origin), Some(RequestKind::Batches { from: expected, .. }))
                if at.next_offset > expected =>
            {
                // Drop any snapshot that is being fetched: the batches that it needs may have been deleted too.
                self.stage = Stage::Behind;
                // The caller resets the log only if it is idle, so this response may be needed again. Send the next
                // request to the leader, because a follower may still serve the deleted batches.
                self.choice.use_leader_once();
                Some(ReceiverAction::Begin(at, origin))
            }
            (Reply::Refused(refusal), _) => {
                self.refused(now, refusal);
                Some(ReceiverAction::Nothing)
            }
            // The response is stale or invalid, so the request is repeated.
            (
                Reply::Batches { .. } | Reply::Snapshot(_) | Reply::Image { .. } | Reply::LogStart(..) | Reply::Ack,
                _,
            ) => {
                self.pause_until = now + TRANSFER_PAUSE;
                Some(ReceiverAction::Nothing)
            }
        }
    }

    fn batches(&mut self, now: Monotonic, local: &LocalReplica, open: &InFlight, end: LogEnd, bytes: usize) {
        let log = local.log.expect("only a partition requests record batches");
        let gap = end.bytes.saturating_sub(log.bytes + bytes as u64);
        if !open.is_move {
            self.throttle.fetched(now, bytes, gap);
        }
        match &self.stage {
            // The follower may be far behind, so only the leader can tell that little is missing.
            _ if open.source == Source::Follower && (bytes == 0 || gap == 0) => self.choice.fall_back(now),
            _ if open.source == Source::Follower => self.choice.follower_served(),
            Stage::Behind if !local.has_compacted => {
                if bytes == 0 {
                    self.pause_until = now + TRANSFER_PAUSE;
                }
            }
            Stage::Behind if gap <= limit!(TransferDelta, TRANSFER_DELTA_BYTES_MAX as usize) as u64 || bytes == 0 => {
                self.stage = Stage::Snapshot;
            }
            // The snapshot includes batches that the source did not send. Retry after a pause.
            Stage::Delta(_) if bytes == 0 => self.pause_until = now + TRANSFER_PAUSE,
            Stage::Behind | Stage::Snapshot | Stage::Delta(_) | Stage::Switching | Stage::Reporting { .. } => {}
        }
    }

    /// A follower has responded without batches that can be appended.
    fn follower_declined(&mut self, now: Monotonic, reply: &Reply) {
        match reply {
            // Only the leader decides where this log begins.
            Reply::LogStart(..) => self.choice.use_leader_once(),
            // `Reply::Batches` gets here only if this node has run short of memory since it sent the request.
            Reply::Refused(Refusal::Busy) | Reply::Batches { .. } => {
                self.choice.follower_busy(now);
                self.pause_until = now + TRANSFER_PAUSE;
            }
            Reply::Refused(_) | Reply::Snapshot(_) | Reply::Image { .. } | Reply::Ack => self.choice.fall_back(now),
        }
    }

    fn snapshot(&mut self, now: Monotonic, local: &LocalReplica, source: ReplicaId, head: SnapshotHead) {
        // A snapshot at or below the local commit index comes from a new leader that is still catching up: retry later.
        // A snapshot may end before the stored batches; the extra ones are checked when their entries are applied.
        let behind = head.position.index <= local.commit;
        if behind || !head.membership.contains(self.replica) {
            self.pause_until = now + TRANSFER_PAUSE;
            return;
        }
        self.stage = Stage::Delta(Box::new(Delta { source, head, image: Vec::new() }));
        self.check_image(now);
    }

    fn image(&mut self, now: Monotonic, bytes: &Bytes) {
        let Stage::Delta(delta) = &mut self.stage else { unreachable!("only the Delta stage fetches image bytes") };
        let left = delta.head.image_bytes - delta.image.len() as u64;
        if bytes.is_empty() || bytes.len() as u64 > left {
            self.restart(now);
            return;
        }
        delta.image.extend_from_slice(bytes);
        let left = left - bytes.len() as u64;
        self.throttle.fetched(now, bytes.len(), left);
        self.progressed = now;
        self.check_image(now);
    }

    fn check_image(&mut self, now: Monotonic) {
        let Stage::Delta(delta) = &self.stage else { unreachable!("the image is checked only in the Delta stage") };
        if delta.has_image() && crc::of(&delta.image) != delta.head.image_crc {
            self.restart(now);
        }
    }

    fn refused(&mut self, now: Monotonic, refusal: Refusal) {
        self.refusal = Some(refusal);
        match refusal {
            Refusal::NotLeader
            | Refusal::Busy
            | Refusal::NotMember
            | Refusal::NoBatches
            | Refusal::Unreadable
            | Refusal::TooLarge => {
                self.pause_until = now + TRANSFER_PAUSE;
            }
            Refusal::Gone => self.restart(now),
        }
    }

    /// Requests a new snapshot after a pause.
    fn restart(&mut self, now: Monotonic) {
        self.stage = Stage::Snapshot;
        self.pause_until = now + TRANSFER_PAUSE;
    }

    /// Records that the last request could not be sent.
    pub fn not_sent(&mut self, now: Monotonic) {
        self.open = None;
        self.reject(now);
    }

    /// Discards a fetched snapshot that cannot be installed.
    pub fn discard(&mut self, now: Monotonic) {
        self.restart(now);
    }

    /// Records that the received batches were invalid. They are requested again from the leader.
    pub fn reject(&mut self, now: Monotonic) {
        self.choice.fall_back(now);
        self.pause(now);
    }

    /// The caller cannot use the last response yet. The request is repeated after a pause.
    pub fn pause(&mut self, now: Monotonic) {
        self.pause_until = now + TRANSFER_PAUSE;
    }

    pub fn status(&self, now: Monotonic, local: &LocalReplica) -> TransferStatus {
        match &self.stage {
            Stage::Reporting { position, until } => {
                // A commit index beyond the snapshot shows that the leader already knows that the snapshot is
                // installed.
                if *until <= now || local.commit > position.index {
                    TransferStatus::Reported
                } else {
                    TransferStatus::UnderWay
                }
            }
            Stage::Behind | Stage::Snapshot | Stage::Delta(_) if local.commit >= self.target => {
                TransferStatus::Unneeded
            }
            Stage::Behind | Stage::Snapshot | Stage::Delta(_)
                if now.since(self.progressed) >= TRANSFER_STALL_TIMEOUT =>
            {
                TransferStatus::Stuck
            }
            Stage::Delta(delta) if delta.has_image() && delta.has_batches(local.log) => TransferStatus::Complete,
            Stage::Behind | Stage::Snapshot | Stage::Delta(_) | Stage::Switching => TransferStatus::UnderWay,
        }
    }

    /// The stage, the request in flight and the last refusal, for log messages.
    pub fn describe(&self) -> String {
        let stage = match &self.stage {
            Stage::Behind => "fetches batches".to_owned(),
            Stage::Snapshot => "asks for a snapshot".to_owned(),
            Stage::Delta(delta) => {
                let SnapshotHead { position, end, image_bytes, .. } = &delta.head;
                let (index, image, to) = (position.index.0, delta.image.len(), end.next_offset.0);
                format!("fetches the snapshot of index {index}: {image} of {image_bytes} bytes, batches to {to}")
            }
            Stage::Switching => "switches".to_owned(),
            Stage::Reporting { .. } => "reports".to_owned(),
        };
        let open = self.open.as_ref().map_or("none", |_| "one");
        format!("{stage}; questions open: {open}; last refusal: {:?}", self.refusal)
    }

    /// The metadata of the snapshot that is being fetched.
    pub fn head(&self) -> Option<&SnapshotHead> {
        match &self.stage {
            Stage::Delta(delta) => Some(&delta.head),
            Stage::Behind | Stage::Snapshot | Stage::Switching | Stage::Reporting { .. } => None,
        }
    }

    /// Takes the fetched snapshot. No request is sent until [`Receiver::installed`].
    ///
    /// # Panics
    /// If the snapshot is not complete.
    pub fn complete(&mut self) -> Complete {
        let Stage::Delta(delta) = std::mem::replace(&mut self.stage, Stage::Switching) else {
            panic!("a transfer completes only from the Delta stage")
        };
        self.wake = None;
        assert!(delta.has_image(), "a transfer completes only with the whole snapshot image");
        Complete { head: delta.head, image: Bytes::from(delta.image) }
    }

    /// Records that the switch is durable, and starts reporting it to the leader.
    pub fn installed(&mut self, now: Monotonic, position: SnapshotPosition) {
        self.open = None;
        self.pause_until = now;
        self.stage = Stage::Reporting { position, until: now + TRANSFER_REPORT };
    }

    /// The request that tells the leader that this transfer is abandoned.
    pub fn give_up(&self, to: ReplicaId, number: &mut u64) -> PeerRequest {
        *number += 1;
        PeerRequest { group: self.group, from: self.replica, to, number: *number, body: RequestKind::GaveUp }
    }

    /// When to poll if nothing else happens. Set by [`Receiver::poll`].
    pub fn next_deadline(&self) -> Option<Monotonic> {
        let end = match self.stage {
            Stage::Reporting { until, .. } => Some(until),
            Stage::Behind | Stage::Snapshot | Stage::Delta(_) | Stage::Switching => None,
        };
        earliest(self.wake, end)
    }
}

impl Delta {
    fn has_image(&self) -> bool {
        self.image.len() as u64 == self.head.image_bytes
    }

    fn has_batches(&self, log: Option<LogEnd>) -> bool {
        log.is_none_or(|log| log.next_offset >= self.head.end.next_offset)
    }
}

#[cfg(test)]
mod tests;
