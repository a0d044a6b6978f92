//! The side that misses something: what it asks next, and of whom.
//!
//! Owns the order of a transfer (batches until little is missing, a snapshot, its image and the rest of its batches, the
//! report of the switch), time limits, the pace and the size of answers. Invariant: one question is open at a time, and only its answer is
//! taken; whatever is lost is asked again, of the leader; what was appended is never fetched twice. So an
//! announcement that comes again, a new leader or a restart costs at most what was under way.
//!
//! Does not verify or store batches, nor judge whether the switch is possible: its caller does.

use bytes::Bytes;
use kauri_base::{
    ids::{GroupId, LogIndex, Offset, ReplicaId},
    limits::{
        BATCH_BYTES_MAX, TRANSFER_DELTA_BYTES_MAX, TRANSFER_PAUSE, TRANSFER_REPORT, TRANSFER_RESPONSE_BYTES_MAX,
        TRANSFER_RESPONSE_BYTES_MIN, TRANSFER_RESPONSE_TIMEOUT, TRANSFER_STUCK,
    },
    time::{Monotonic, earliest},
};
use kauri_log::record::BatchOrigin;

use super::{
    message::{Ask, LogEnd, PeerRequest, PeerResponse, Refusal, Reply, SnapshotHead},
    source_choice::{Source, SourceChoice},
    throttle::Throttle,
};
use crate::group::SnapshotPosition;

/// One transfer to one replica.
#[derive(Debug)]
pub struct Receiver {
    group: GroupId,
    replica: ReplicaId,
    /// What was announced: once the log gets so far by itself, no transfer is needed.
    target: LogIndex,
    stage: Stage,
    open: Option<Open>,
    throttle: Throttle,
    choice: SourceChoice,
    /// What one answer may hold: less after each one that did not come in time, as on a path that others fill, too.
    answer_bytes_max: usize,
    pause_until: Monotonic,
    /// When it got on last, and where the log ended then.
    progressed: Monotonic,
    reached: Offset,
    /// Why the last question was not answered as asked.
    refusal: Option<Refusal>,
    wake: Option<Monotonic>,
}

#[derive(Debug)]
enum Stage {
    /// Much is missing, or it is not known how much.
    Behind,
    /// Little is missing: a snapshot is asked for.
    Snapshot,
    /// What belongs to the snapshot is fetched, then waits for the switch.
    Delta(Box<Delta>),
    /// The caller switches.
    Switching,
    /// The leader is told of the switch.
    Reporting { position: SnapshotPosition, until: Monotonic },
}

#[derive(Debug)]
struct Delta {
    /// Who keeps it.
    source: ReplicaId,
    head: SnapshotHead,
    image: Vec<u8>,
}

/// The question without an answer.
#[derive(Debug)]
struct Open {
    number: u64,
    to: ReplicaId,
    at: Monotonic,
    source: Source,
    is_move: bool,
}

/// What the replica knows of itself.
#[derive(Clone, Copy, Debug)]
pub struct Local {
    /// Who is asked: whoever leads, as far as it is known.
    pub source: Option<ReplicaId>,
    pub commit: LogIndex,
    /// Where its batches end; none for a group without segments.
    pub log: Option<LogEnd>,
    /// Whether everything is here that others compacted before the log begins here.
    pub is_whole: bool,
    /// Whether there is memory for batches.
    pub room: bool,
    /// `None`: the transfer restores redundancy. Only [`Receiver::poll`] reads this.
    pub moving: Option<Move>,
}

/// A transfer that fills the new replica of a move. The caller paces its batches by [`Local::room`].
#[derive(Clone, Copy, Debug)]
pub struct Move {
    /// Serves batches in place of the leader.
    pub follower: Option<ReplicaId>,
    pub response_bytes_max: usize,
}

/// What came of an answer.
#[derive(Debug, PartialEq, Eq)]
pub enum Taken {
    Nothing,
    /// To be verified and appended ahead of the state machine: batches from this offset on.
    Append {
        from: Offset,
        origin: BatchOrigin,
        batches: Bytes,
    },
    /// The log is to go on there: what lies between is gone everywhere.
    Begin(LogEnd, BatchOrigin),
}

/// How a transfer stands when nothing is to be asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    UnderWay,
    /// Everything of the snapshot is here: the caller switches when that is possible.
    Complete,
    /// Raft brought everything that was announced.
    Needless,
    /// The leader knows of the switch, or does not need to.
    Reported,
    /// It did not get on for too long.
    Stuck,
}

/// A state to switch to.
#[derive(Debug)]
pub struct Complete {
    pub head: SnapshotHead,
    pub image: Bytes,
}

impl Receiver {
    /// `target` is where the announced state stands.
    pub fn new(now: Monotonic, group: GroupId, replica: ReplicaId, target: LogIndex) -> Self {
        Self {
            group,
            replica,
            target,
            stage: Stage::Behind,
            open: None,
            throttle: Throttle::default(),
            choice: SourceChoice::new(now),
            answer_bytes_max: TRANSFER_RESPONSE_BYTES_MAX,
            pause_until: now,
            progressed: now,
            reached: Offset(0),
            refusal: None,
            // The first question is due.
            wake: Some(now),
        }
    }

    /// A state was announced again, which changes nothing but what is aimed at.
    pub fn announced(&mut self, target: LogIndex) {
        self.target = self.target.max(target);
    }

    /// The next question, if it is time for one. `number` is counted over all transfers of this process.
    pub fn poll(&mut self, now: Monotonic, local: &Local, number: &mut u64) -> Option<PeerRequest> {
        self.wake = None;
        if let Some(log) = local.log
            && log.next_offset > self.reached
        {
            self.reached = log.next_offset;
            self.progressed = now;
        }
        if !local.is_whole {
            // That is copied meanwhile, and gets on by itself; so does the log.
            self.progressed = now;
            if let Stage::Snapshot = self.stage {
                self.stage = Stage::Behind;
            }
        }
        self.follow(now, local);
        if let Some(open) = &self.open {
            self.wake = Some(open.at + TRANSFER_RESPONSE_TIMEOUT);
            return None;
        }
        let leader = local.source?;
        let mut ask = self.ask(local)?;
        let at = match ask {
            Ask::Batches { .. } | Ask::Image { .. } => self.pause_until.max(self.throttle.ready_at()),
            Ask::Snapshot | Ask::Installed { .. } | Ask::GaveUp => self.pause_until,
        };
        if at > now {
            self.wake = Some(at);
            return None;
        }
        let is_behind = matches!((&self.stage, ask), (Stage::Behind, Ask::Batches { .. }));
        let follower = local.moving.and_then(|moving| moving.follower).filter(|_| is_behind);
        let source = follower.map_or(Source::Leader, |_| self.choice.next(now));
        let to = follower.filter(|_| source == Source::Follower).unwrap_or(leader);
        if let (Ask::Batches { bytes_max, .. }, Some(moving)) = (&mut ask, local.moving) {
            let most =
                if source == Source::Keepalive { TRANSFER_RESPONSE_BYTES_MIN } else { moving.response_bytes_max };
            *bytes_max = self.answer_bytes_max.min(most) as u32;
        }
        *number += 1;
        self.open = Some(Open { number: *number, to, at: now, source, is_move: local.moving.is_some() });
        self.wake = Some(now + TRANSFER_RESPONSE_TIMEOUT);
        Some(PeerRequest { group: self.group, from: self.replica, to, number: *number, ask })
    }

    /// Gives up what a former leader was asked, and what took too long.
    fn follow(&mut self, now: Monotonic, local: &Local) {
        let is_late = |open: &mut Open| now.since(open.at) >= TRANSFER_RESPONSE_TIMEOUT;
        if let Some(late) = self.open.take_if(is_late) {
            if late.source == Source::Follower {
                self.choice.fall_back(now);
            } else if local.source == Some(late.to) {
                self.answer_bytes_max = (self.answer_bytes_max / 2).max(TRANSFER_RESPONSE_BYTES_MIN);
            }
        }
        self.open
            .take_if(|open| open.source != Source::Follower && local.source.is_some_and(|source| source != open.to));
        let Some(source) = local.source else { return };
        // What a former leader keeps is a state that was committed, but nobody holds the log behind it for us any more.
        if let Stage::Delta(delta) = &self.stage
            && delta.source != source
        {
            self.stage = Stage::Snapshot;
        }
    }

    fn ask(&self, local: &Local) -> Option<Ask> {
        let batches = |log: LogEnd, upper| {
            let bytes_max = self.answer_bytes_max as u32;
            local.room.then_some(Ask::Batches { from: log.next_offset, upper, bytes_max })
        };
        match &self.stage {
            Stage::Behind => match local.log {
                Some(log) => batches(log, Offset(i64::MAX)),
                None => Some(Ask::Snapshot),
            },
            Stage::Snapshot => Some(Ask::Snapshot),
            Stage::Delta(delta) => match local.log {
                _ if !delta.has_image() => Some(Ask::Image {
                    snapshot: delta.head.snapshot,
                    offset: delta.image.len() as u64,
                    bytes_max: self.answer_bytes_max as u32,
                }),
                Some(log) if !delta.has_batches(Some(log)) => batches(log, delta.head.end.next_offset),
                Some(_) | None => None,
            },
            Stage::Switching => None,
            Stage::Reporting { position, .. } => Some(Ask::Installed { position: *position }),
        }
    }

    /// Takes an answer; nothing if it is not the answer to the open question.
    pub fn answer(&mut self, now: Monotonic, local: &Local, answer: PeerResponse) -> Option<Taken> {
        let asked = self.ask(local);
        // One large batch cannot be requested in parts, and may always take longer than the timeout. So it also counts as the
        // response to a repetition of its request.
        let is_large_and_next = match (&answer.reply, asked) {
            (Reply::Batches { from, batches, .. }, Some(Ask::Batches { from: next, .. })) => {
                *from == next && batches.iter().map(Bytes::len).sum::<usize>() > TRANSFER_RESPONSE_BYTES_MAX
            }
            _ => false,
        };
        let open = self.open.take_if(|open| {
            (answer.group, answer.from, answer.to) == (self.group, open.to, self.replica)
                && (answer.number == open.number || is_large_and_next)
        })?;
        self.answer_bytes_max = (self.answer_bytes_max + TRANSFER_RESPONSE_BYTES_MIN).min(TRANSFER_RESPONSE_BYTES_MAX);
        match (answer.reply, asked) {
            (Reply::Batches { from, end, origin, batches }, Some(Ask::Batches { from: asked, bytes_max, .. }))
                if from == asked =>
            {
                let batches = match <[Bytes; 1]>::try_from(batches) {
                    Ok([batches]) => batches,
                    Err(slices) => Bytes::from(slices.concat()),
                };
                if batches.len() > BATCH_BYTES_MAX.max(bytes_max as usize) {
                    self.reject(now);
                    return Some(Taken::Nothing);
                }
                self.batches(now, local, &open, end, batches.len());
                Some(if batches.is_empty() { Taken::Nothing } else { Taken::Append { from, origin, batches } })
            }
            (reply, _) if open.source == Source::Follower => {
                self.follower_declined(now, &reply);
                Some(Taken::Nothing)
            }
            (Reply::Snapshot(head), Some(Ask::Snapshot)) => {
                self.snapshot(now, local, open.to, *head);
                Some(Taken::Nothing)
            }
            (Reply::Image { snapshot, offset, bytes }, Some(Ask::Image { snapshot: of, offset: at, bytes_max }))
                if snapshot == of && offset == at && bytes.len() <= bytes_max as usize =>
            {
                self.image(now, &bytes);
                Some(Taken::Nothing)
            }
            (Reply::Noted, Some(Ask::Installed { position })) => {
                self.stage = Stage::Reporting { position, until: now };
                Some(Taken::Nothing)
            }
            (Reply::Begins(at, origin), Some(Ask::Batches { from: asked, .. })) if at.next_offset > asked => {
                // What belonged to a snapshot may be gone, too.
                self.stage = Stage::Behind;
                // The log is reset only while it is at rest, and a follower may still serve the obsolete batches.
                self.choice.ask_leader_once();
                Some(Taken::Begin(at, origin))
            }
            (Reply::Refused(refusal), _) => {
                self.refused(now, refusal);
                Some(Taken::Nothing)
            }
            // The log moved on meanwhile, or the answer is nonsense: it is asked again.
            (
                Reply::Batches { .. } | Reply::Snapshot(_) | Reply::Image { .. } | Reply::Begins(..) | Reply::Noted,
                _,
            ) => {
                self.pause_until = now + TRANSFER_PAUSE;
                Some(Taken::Nothing)
            }
        }
    }

    fn batches(&mut self, now: Monotonic, local: &Local, open: &Open, end: LogEnd, bytes: usize) {
        let log = local.log.expect("a group without segments asks for no batches");
        let gap = end.bytes.saturating_sub(log.bytes + bytes as u64);
        if !open.is_move {
            self.throttle.fetched(now, bytes, gap);
        }
        match &self.stage {
            // The follower may be far behind, so only the leader can tell that little is missing.
            _ if open.source == Source::Follower && (bytes == 0 || gap == 0) => self.choice.fall_back(now),
            _ if open.source == Source::Follower => self.choice.follower_served(),
            Stage::Behind if !local.is_whole => {
                if bytes == 0 {
                    self.pause_until = now + TRANSFER_PAUSE;
                }
            }
            Stage::Behind if gap <= TRANSFER_DELTA_BYTES_MAX || bytes == 0 => self.stage = Stage::Snapshot,
            // It promised more: whoever leads there knows why.
            Stage::Delta(_) if bytes == 0 => self.pause_until = now + TRANSFER_PAUSE,
            Stage::Behind | Stage::Snapshot | Stage::Delta(_) | Stage::Switching | Stage::Reporting { .. } => {}
        }
    }

    /// A follower has responded without batches that can be appended.
    fn follower_declined(&mut self, now: Monotonic, reply: &Reply) {
        match reply {
            // Only the leader decides where this log begins.
            Reply::Begins(..) => self.choice.ask_leader_once(),
            // Batches come here if memory has become short since the request.
            Reply::Refused(Refusal::Busy) | Reply::Batches { .. } => {
                self.choice.follower_busy(now);
                self.pause_until = now + TRANSFER_PAUSE;
            }
            Reply::Refused(_) | Reply::Snapshot(_) | Reply::Image { .. } | Reply::Noted => self.choice.fall_back(now),
        }
    }

    fn snapshot(&mut self, now: Monotonic, local: &Local, source: ReplicaId, head: SnapshotHead) {
        // A leader that is behind what is committed here has just been elected, and will not stay behind. Batches that are
        // here already, because a former leader had applied more, are compared when the state machine comes to them.
        let behind = head.position.index <= local.commit;
        if behind || !head.membership.contains(self.replica) {
            self.pause_until = now + TRANSFER_PAUSE;
            return;
        }
        self.stage = Stage::Delta(Box::new(Delta { source, head, image: Vec::new() }));
        self.check_image(now);
    }

    fn image(&mut self, now: Monotonic, bytes: &Bytes) {
        let Stage::Delta(delta) = &mut self.stage else { unreachable!("an image is asked for only for a snapshot") };
        let left = delta.head.image_bytes - delta.image.len() as u64;
        if bytes.is_empty() || bytes.len() as u64 > left {
            self.again(now);
            return;
        }
        delta.image.extend_from_slice(bytes);
        let left = left - bytes.len() as u64;
        self.throttle.fetched(now, bytes.len(), left);
        self.progressed = now;
        self.check_image(now);
    }

    fn check_image(&mut self, now: Monotonic) {
        let Stage::Delta(delta) = &self.stage else { unreachable!("the caller just put it there") };
        if delta.has_image() && crc32c::crc32c(&delta.image) != delta.head.image_crc {
            self.again(now);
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
            Refusal::Gone => self.again(now),
        }
    }

    /// From the question for a snapshot on.
    fn again(&mut self, now: Monotonic) {
        self.stage = Stage::Snapshot;
        self.pause_until = now + TRANSFER_PAUSE;
    }

    /// The question that was asked last did not leave this node.
    pub fn not_sent(&mut self, now: Monotonic) {
        self.open = None;
        self.reject(now);
    }

    /// The state that was complete cannot be switched to.
    pub fn discard(&mut self, now: Monotonic) {
        self.again(now);
    }

    /// What was to be appended is not what it should be.
    pub fn reject(&mut self, now: Monotonic) {
        self.choice.fall_back(now);
        self.pause(now);
    }

    /// The caller cannot use the last response yet. The request is repeated after a pause.
    pub fn pause(&mut self, now: Monotonic) {
        self.pause_until = now + TRANSFER_PAUSE;
    }

    pub fn standing(&self, now: Monotonic, local: &Local) -> Standing {
        match &self.stage {
            Stage::Reporting { position, until } => {
                // Entries behind the place come from a leader that knows.
                if *until <= now || local.commit > position.index { Standing::Reported } else { Standing::UnderWay }
            }
            Stage::Behind | Stage::Snapshot | Stage::Delta(_) if local.commit >= self.target => Standing::Needless,
            Stage::Behind | Stage::Snapshot | Stage::Delta(_) if now.since(self.progressed) >= TRANSFER_STUCK => {
                Standing::Stuck
            }
            Stage::Delta(delta) if delta.has_image() && delta.has_batches(local.log) => Standing::Complete,
            Stage::Behind | Stage::Snapshot | Stage::Delta(_) | Stage::Switching => Standing::UnderWay,
        }
    }

    /// What it is at, for whoever looks for the reason why it does not get on: of the stage, of the open question, of the
    /// last refusal.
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

    /// The snapshot that is complete.
    pub fn head(&self) -> Option<&SnapshotHead> {
        match &self.stage {
            Stage::Delta(delta) => Some(&delta.head),
            Stage::Behind | Stage::Snapshot | Stage::Switching | Stage::Reporting { .. } => None,
        }
    }

    /// Takes out the state to switch to: nothing is asked until [`Receiver::installed`].
    ///
    /// # Panics
    /// If it is not complete.
    pub fn complete(&mut self) -> Complete {
        let Stage::Delta(delta) = std::mem::replace(&mut self.stage, Stage::Switching) else {
            panic!("a state is switched to when there is one")
        };
        self.wake = None;
        assert!(delta.has_image(), "a state is switched to when it is complete");
        Complete { head: delta.head, image: Bytes::from(delta.image) }
    }

    /// The switch is durable: the leader is told from now on.
    pub fn installed(&mut self, now: Monotonic, position: SnapshotPosition) {
        self.open = None;
        self.pause_until = now;
        self.stage = Stage::Reporting { position, until: now + TRANSFER_REPORT };
    }

    /// The message that ends a transfer that is not gone on with.
    pub fn give_up(&self, to: ReplicaId, number: &mut u64) -> PeerRequest {
        *number += 1;
        PeerRequest { group: self.group, from: self.replica, to, number: *number, ask: Ask::GaveUp }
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
        if planted!(TransferLosesLastChunk) {
            return log.is_none_or(|log| log.bytes + TRANSFER_RESPONSE_BYTES_MAX as u64 >= self.head.end.bytes);
        }
        log.is_none_or(|log| log.next_offset >= self.head.end.next_offset)
    }
}

#[cfg(test)]
mod tests;
