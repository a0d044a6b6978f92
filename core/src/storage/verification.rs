//! Verifies the remaining replicas of a partition before a move drops one.
//!
//! The replica that leaves may have the last intact copy of a batch. So the leader requests a verification, and repeats
//! the request until it has dropped the replica. Each staying replica reads all its segments. If it finds damage, it
//! waits for the repair, which the leaving replica can still serve, and reads them again.
//!
//! Invariant: a replica responds only after a complete pass without damage that began during this move, and only while
//! it knows of no damage. Nothing is persisted: a replica that restarts reads again.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use slog::warn;

use super::{FinishedRead, Host, Queues, StorageEvent};
use crate::{
    ids::{AssignmentNumber, GroupId, NodeId, Offset, ReplicaId},
    io::{LogReader, OperationIds},
    log::segment::{PartitionLog, ScrubCursor, ScrubPlan},
    network::PeerMessage,
    replication::rpc,
    time::{Monotonic, Now},
};

/// The interval at which a leader repeats its requests.
const REPEAT: Duration = Duration::from_millis(500);
/// A leader relies on a response for this long.
const RESPONSE_VALID: Duration = Duration::from_secs(2);
/// Leader and replica forget a verification that goes unused this long. It is long enough to outlast an election.
const EXPIRY: Duration = Duration::from_secs(20);
/// Verification pauses for as long as it has read, leaving half the disk's time to clients. This is the minimum pause,
/// because timers are too coarse for shorter ones.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// A verification request or response. Its `number` is the move's assignment number.
pub(super) type Message = rpc::Request<Kind>;

record! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(super) enum Kind {
        Verify = 0,
        Intact = 1,
    }
}

/// The verifications that this node awaits as a leader or runs as a replica.
#[derive(Debug, Default)]
pub(crate) struct Verifications {
    awaited: BTreeMap<GroupId, Awaited>,
    passes: BTreeMap<GroupId, Pass>,
    /// Passes take turns read by read, so that a large partition does not delay the moves of small ones.
    queue: VecDeque<GroupId>,
    /// The one open read, and when it began.
    reading: Option<(GroupId, Monotonic, ScrubPlan)>,
    /// The time spent reading since the last pause.
    busy: Duration,
    read_at: Monotonic,
    repeat_at: Monotonic,
    outbox: Vec<Message>,
    bytes: u64,
}

/// The verifications that a leader awaits for one move.
#[derive(Debug, Default)]
struct Awaited {
    number: u64,
    needed_at: Monotonic,
    /// When each replica last said that it is intact.
    responses: BTreeMap<ReplicaId, Option<Monotonic>>,
}

/// A remaining replica's pass over its segments.
#[derive(Debug)]
struct Pass {
    request: Message,
    requested_at: Monotonic,
    cursor: ScrubCursor,
    /// Later segments are not read, so that a pass ends however fast producers write.
    end: Offset,
    /// The pass found damage, or began for an earlier assignment.
    must_repeat: bool,
    is_over: bool,
}

impl Pass {
    fn response(&self) -> Option<Message> {
        let Message { from, to, .. } = self.request;
        (self.is_over && !self.must_repeat).then_some(Message {
            from: to,
            to: from,
            body: Kind::Intact,
            ..self.request
        })
    }
}

fn has_damage(log: &PartitionLog) -> bool {
    log.is_damaged() || log.missing_before().is_some()
}

impl Verifications {
    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        (self.reading.is_none() && !self.queue.is_empty()).then_some(self.read_at)
    }

    /// Bytes read since the start.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.awaited.remove(&group);
        self.passes.remove(&group);
        self.queue.retain(|queued| *queued != group);
    }

    fn on_request(&mut self, now: Monotonic, request: Message, log: &PartitionLog) {
        let group = request.group;
        if let Some(pass) = self.passes.get_mut(&group) {
            if request.number < pass.request.number {
                return;
            }
            pass.must_repeat |= has_damage(log) || request.number > pass.request.number;
            (pass.request, pass.requested_at) = (request, now);
            self.outbox.extend(pass.response());
            if !pass.is_over || !pass.must_repeat || has_damage(log) {
                return;
            }
        }
        let (cursor, end) = (ScrubCursor::default(), log.next_offset());
        self.passes.insert(group, Pass { request, requested_at: now, cursor, end, must_repeat: false, is_over: false });
        self.queue.push_back(group);
    }

    fn repeat_requests(&mut self, host: &Host<'_>, now: Monotonic) {
        self.repeat_at = now + REPEAT;
        let reading = self.reading.as_ref().map(|(group, ..)| *group);
        self.passes.retain(|group, pass| now.since(pass.requested_at) < EXPIRY || reading == Some(*group));
        self.queue.retain(|group| self.passes.contains_key(group));
        self.awaited.retain(|&group, awaited| {
            let target = host.image.partition_of_group(group).filter(|partition| partition.moving.is_some());
            let is_needed =
                target.is_some_and(|it| it.assignment.0 == awaited.number) && now.since(awaited.needed_at) < EXPIRY;
            let Some(replica) = host.replicas.get(&group).filter(|it| is_needed && it.is_serving()) else {
                return false;
            };
            let (from, number) = (replica.group.replica(), awaited.number);
            self.outbox.extend(awaited.responses.keys().map(|&to| Message {
                group,
                from,
                to,
                number,
                body: Kind::Verify,
            }));
            true
        });
    }

    /// Whether these replicas of a group led here are known to be intact. If not, requests their verification; each
    /// response causes a [`StorageEvent::Verified`].
    pub(crate) fn are_verified(
        &mut self,
        now: Monotonic,
        (group, leader): (GroupId, ReplicaId),
        AssignmentNumber(number): AssignmentNumber,
        replicas: &[ReplicaId],
    ) -> bool {
        let awaited = self.awaited.entry(group).or_default();
        if awaited.number != number {
            awaited.responses.clear();
        }
        (awaited.number, awaited.needed_at) = (number, now);
        for &to in replicas {
            awaited.responses.entry(to).or_insert_with(|| {
                self.outbox.push(Message { group, from: leader, to, number, body: Kind::Verify });
                None
            });
        }
        replicas.iter().all(|replica| awaited.responses[replica].is_some_and(|at| now.since(at) < RESPONSE_VALID))
    }

    pub(super) fn on_message(
        &mut self,
        host: &Host<'_>,
        queues: &mut Queues,
        now: Monotonic,
        from: NodeId,
        message: Message,
    ) {
        let replica = host.addressee(from, message.group, message.from, message.to);
        let Some(partition) = replica.and_then(|replica| replica.partition()) else { return };
        match message.body {
            Kind::Verify => self.on_request(now, message, &partition.log),
            Kind::Intact => {
                let awaited = self.awaited.get_mut(&message.group);
                if let Some(awaited) = awaited.filter(|awaited| awaited.number == message.number) {
                    awaited.responses.insert(message.from, Some(now));
                    queues.events.push(StorageEvent::Verified(message.group));
                }
            }
        }
    }

    /// Advances verifications in every turn. Repeated requests need no deadline, because ticks are frequent enough.
    pub(super) fn poll(&mut self, host: &mut Host<'_>, queues: &mut Queues, now: Now) {
        if now.monotonic >= self.repeat_at {
            self.repeat_requests(host, now.monotonic);
        }
        loop {
            while let Some(group) = self.next_pass(now.monotonic) {
                let log = host.replicas.log_mut(group).expect("a verification ends when its replica is removed");
                if !self.start_read(queues, host.ids, now.monotonic, log) && has_damage(log) {
                    warn!(host.logger, "a move waits until the damage of this replica is repaired"; "group" => group.0);
                }
            }
            let Some(message) = self.outbox.pop() else { return };
            match host.replicas.get(&message.group).and_then(|replica| replica.node_of(message.to)) {
                Some(node) if node == host.config.node => {
                    self.on_message(host, queues, now.monotonic, node, message);
                }
                Some(node) => {
                    // The leader repeats its request if either message is lost.
                    let _ = host.network.try_send(now, node, PeerMessage::Verification, message.encode());
                }
                None => {}
            }
        }
    }

    /// Takes the pass whose turn it is, if a read may start.
    fn next_pass(&mut self, now: Monotonic) -> Option<GroupId> {
        if self.reading.is_none() && now >= self.read_at { self.queue.pop_front() } else { None }
    }

    /// Starts the next read of the log's pass. Returns false if the pass is over.
    fn start_read(
        &mut self,
        queues: &mut Queues,
        ids: &mut OperationIds,
        now: Monotonic,
        log: &mut PartitionLog,
    ) -> bool {
        let pass = self.passes.get_mut(&log.group()).expect("a group that is queued for verification has a pass");
        // Verification skips segments under repair, so a damaged log needs another pass.
        pass.must_repeat |= has_damage(log);
        if !pass.cursor.has_passed(pass.end)
            && let Some(plan) = log.scrub(&mut pass.cursor)
        {
            queues.reads.start(ids, LogReader::Verification, plan.action());
            self.reading = Some((log.group(), now, plan));
            return true;
        }
        pass.is_over = true;
        self.outbox.extend(pass.response());
        false
    }

    pub(super) fn finish_read(&mut self, queues: &mut Queues, log: Option<&mut PartitionLog>, read: FinishedRead) {
        let (group, began, plan) = self.reading.take().expect("a verification keeps the plan of its open read");
        self.bytes += plan.bytes() as u64;
        self.busy += read.ended_at.since(began);
        if self.busy >= PAUSE_MIN {
            self.read_at = read.ended_at + std::mem::take(&mut self.busy).min(PAUSE_MAX);
        }
        let Some(log) = log else { return };
        let pass = self.passes.get_mut(&group).expect("a verification does not expire during its read");
        self.queue.push_back(group);
        if let Some(damage) = log.complete_scrub(&mut pass.cursor, plan, read.result).damage {
            pass.must_repeat = true;
            queues.damage.report(group, &damage);
        }
    }
}
