//! Groups of consumers that this node coordinates: it leads the partition that holds them.
//!
//! Owns whom to answer, and the time of the groups (see [`Timers`]). All commands about groups of one partition that come in
//! a turn are one entry. Invariant: who waits for a member is told once, by the response of a command of this very
//! leadership, or that somebody else coordinates now. Heartbeats are answered from what is applied here: a coordinator that
//! was deposed and does not know it yet can only call a member alive a little longer, and no commit of it counts.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_protocol::error::ErrorCode;

use super::{Broker, proposals::Proposal, replica::Owner};
use crate::{
    api::{Event, Waiter},
    command::{Response, WaiterToken},
    coordinator::group::{
        answer::{GroupResponse, Refusal},
        commands::{Action, Batch, ENTRY_KIND, GroupCommand},
        names::{GroupName, MemberId},
        offsets::Committed,
        state::GroupsState,
        timers::Timers,
    },
    ids::{GroupId, LeaderEpoch, PartitionIndex, Term},
    limits::{GROUP_BATCH_BYTES, GROUPS_BYTES_MAX},
    metadata::topic::GROUPS_TOPIC,
    session::RequestId,
    time::{Monotonic, Now, Wall, earliest},
};

/// Of what a client calls itself, in the id of a member.
const MEMBER_PREFIX_BYTES_MAX: usize = 200;

#[derive(Debug, Default)]
pub(super) struct Coordinators {
    led: BTreeMap<GroupId, Led>,
    last_token: u64,
    /// Requests that members wait for, by the token of their command.
    waiting: BTreeMap<WaiterToken, Waiting>,
    by_request: BTreeSet<(RequestId, WaiterToken)>,
    /// Batches that are queued or in the log, by their first tokens.
    under_way: BTreeMap<WaiterToken, UnderWay>,
}

/// A partition of groups that this node leads and serves.
#[derive(Debug)]
struct Led {
    term: Term,
    timers: Timers,
    tidy_at: Monotonic,
    /// What came since the last entry, and the tokens that were given out for it. Those of other partitions lie between.
    batch: Batch,
    tokens: Option<(WaiterToken, WaiterToken)>,
    /// Whose members it may change.
    groups: BTreeSet<GroupName>,
}

#[derive(Debug)]
struct UnderWay {
    partition: GroupId,
    groups: BTreeSet<GroupName>,
}

#[derive(Clone, Copy, Debug)]
struct Waiting {
    partition: GroupId,
    term: Term,
    waiter: Waiter,
}

impl Coordinators {
    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        self.led.values().map(Led::next_deadline).fold(None, earliest)
    }

    /// Requests that wait.
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Nobody waits for it any more.
    pub(super) fn forget(&mut self, request: RequestId) {
        let tokens = self.by_request.range((request, WaiterToken::NONE)..=(request, WaiterToken(u64::MAX)));
        let tokens: Vec<WaiterToken> = tokens.map(|(_, token)| *token).collect();
        for token in tokens {
            self.take(token);
        }
    }

    fn take(&mut self, token: WaiterToken) -> Option<Waiter> {
        let Waiting { waiter, .. } = self.waiting.remove(&token)?;
        self.by_request.remove(&(waiter.request, token));
        Some(waiter)
    }

    fn push(&mut self, partition: GroupId, waiter: Option<Waiter>, command: &GroupCommand) {
        let led = self.led.get_mut(&partition).expect("the caller looked it up");
        self.last_token += 1;
        let token = WaiterToken(self.last_token);
        led.tokens = Some((led.tokens.map_or(token, |(first, _)| first), token));
        led.batch.push(if waiter.is_some() { token } else { WaiterToken::NONE }, command);
        if !matches!(command.action, Action::CommitOffsets(_)) {
            led.groups.insert(command.group.clone());
        }
        if let Some(waiter) = waiter {
            self.waiting.insert(token, Waiting { partition, term: led.term, waiter });
            self.by_request.insert((waiter.request, token));
        }
    }
}

impl Broker {
    /// The partition that holds a group, if this node coordinates it.
    ///
    /// # Errors
    ///
    /// In the words of the group APIs, which make clients look for the coordinator again, or wait for it.
    pub(crate) fn coordinated(&self, group: &GroupName) -> Result<GroupId, ErrorCode> {
        let partition = self.coordinators_partition(group).ok_or(ErrorCode::CoordinatorNotAvailable)?;
        self.check_led(partition, LeaderEpoch::UNKNOWN).map_err(|refusal| match refusal.error {
            ErrorCode::OffsetNotAvailable => ErrorCode::CoordinatorLoadInProgress,
            _ => ErrorCode::NotCoordinator,
        })?;
        if self.coordinators.led.contains_key(&partition) {
            Ok(partition)
        } else {
            Err(ErrorCode::CoordinatorLoadInProgress)
        }
    }

    /// The same for what makes groups larger: what room there is on a full disk is not for clients, who try again.
    pub(crate) fn coordinated_with_room(&self, group: &GroupName) -> Result<GroupId, ErrorCode> {
        let partition = self.coordinated(group)?;
        let has_room = !self.has_full_disk() && self.majority_has_room(&self.replicas[&partition]);
        if has_room { Ok(partition) } else { Err(ErrorCode::CoordinatorNotAvailable) }
    }

    /// Whether the groups of a partition are so large that they get no new members and offsets.
    pub(crate) fn are_groups_full(&self, partition: GroupId) -> bool {
        self.groups_in(partition).is_some_and(|groups| groups.bytes() >= GROUPS_BYTES_MAX)
    }

    /// The partition that holds a group; `None` until the topic for them exists.
    pub(crate) fn coordinators_partition(&self, group: &GroupName) -> Option<GroupId> {
        let topic = self.image.topic_by_name(GROUPS_TOPIC)?;
        let index = partition_of(group.as_str(), topic.partitions.len());
        topic.partition(index).map(|partition| partition.group)
    }

    /// The groups of a partition that [`Broker::coordinated`] named.
    pub(crate) fn groups_in(&self, partition: GroupId) -> Option<&GroupsState> {
        self.replicas.get(&partition)?.groups()
    }

    /// Whether the log that an offset was committed for is there, as far as this node knows. A topic of the same name may
    /// have taken the place of the one that was read. Ids of groups only grow, and this node may be the last to hear of the
    /// newer one.
    pub(crate) fn has_log_of(&self, topic: &str, partition: PartitionIndex, committed: &Committed) -> bool {
        let now = self.image.topic_by_name(topic).and_then(|topic| topic.partition(partition));
        let log = committed.position.log;
        now.map_or(!self.image.is_deleted(log), |now| now.group <= log)
    }

    /// All groups that this node coordinates.
    pub(crate) fn coordinated_groups(&self) -> impl Iterator<Item = &GroupsState> {
        self.coordinators.led.keys().filter_map(|partition| self.groups_in(*partition))
    }

    /// Proposes a command about a group of a partition that this node coordinates. An [`Event::Group`] follows.
    pub(crate) fn command_group(&mut self, partition: GroupId, group: &GroupName, action: Action, waiter: Waiter) {
        self.push_command(partition, Some(waiter), &GroupCommand { group: group.clone(), action });
        self.mark(partition);
    }

    /// The entry that is being gathered ends when it is large: one has a limit.
    fn push_command(&mut self, partition: GroupId, waiter: Option<Waiter>, command: &GroupCommand) {
        self.coordinators.push(partition, waiter, command);
        if self.coordinators.led[&partition].batch.bytes() >= GROUP_BATCH_BYTES {
            self.queue_batch(partition);
        }
    }

    /// A sign of life of a member.
    pub(crate) fn heard_member(&mut self, now: Now, partition: GroupId, group: &GroupName, member: &MemberId) {
        if let Some(led) = self.coordinators.led.get_mut(&partition) {
            led.timers.heard(now.monotonic, group, member);
        }
    }

    /// A new id for a member, unique for ever: what the client calls itself, if that is not long, and 128 random bits.
    pub(crate) fn mint_member(&mut self, client: &str) -> MemberId {
        let client = Some(client).filter(|client| client.len() <= MEMBER_PREFIX_BYTES_MAX).unwrap_or("member");
        MemberId::new(&format!("{client}-{}", crate::ids::Uuid(self.mint.bytes16())))
    }

    /// The client shall join again with this id within `time`. `false`: too many have such ids and do not join.
    pub(crate) fn give_member_id(
        &mut self,
        now: Now,
        partition: GroupId,
        group: &GroupName,
        member: MemberId,
        time: Duration,
    ) -> bool {
        let led = self.coordinators.led.get_mut(&partition);
        led.is_some_and(|led| led.timers.give_id(now.monotonic, group, member, time))
    }

    /// Whether the id was given out, and nobody has joined with it.
    pub(crate) fn is_given(&self, partition: GroupId, group: &GroupName, member: &MemberId) -> bool {
        self.coordinators.led.get(&partition).is_some_and(|led| led.timers.is_given(group, member))
    }

    /// A client leaves that had an id and did not join.
    pub(crate) fn take_member_id_back(
        &mut self,
        now: Now,
        partition: GroupId,
        group: &GroupName,
        member: &MemberId,
    ) -> bool {
        let led = self.coordinators.led.get_mut(&partition);
        led.is_some_and(|led| led.timers.take_back(now.monotonic, group, member))
    }

    /// This node leads the group and serves it.
    pub(super) fn begin_coordinating(&mut self, now: Now, id: GroupId) {
        let Some(replica) = self.replicas.get(&id) else { return };
        let Some(groups) = replica.groups() else { return };
        if groups.iter().next().is_some() {
            sometimes!(CoordinatorReplaced);
        }
        let led = Led {
            term: replica.group.term(),
            timers: Timers::new(now.monotonic, groups, self.config.group_initial_delay),
            batch: Batch::default(),
            tidy_at: now.monotonic + self.config.offsets_retention_check,
            tokens: None,
            groups: BTreeSet::new(),
        };
        self.coordinators.led.insert(id, led);
    }

    /// It does not any more: members look for the next coordinator, which knows all that was applied.
    pub(super) fn stop_coordinating(&mut self, id: GroupId) {
        if self.coordinators.led.remove(&id).is_none() {
            return;
        }
        let waiting = self.coordinators.waiting.iter().filter(|(_, waiting)| waiting.partition == id);
        let waiting: Vec<WaiterToken> = waiting.map(|(token, _)| *token).collect();
        self.fail_members(waiting);
    }

    fn fail_members(&mut self, tokens: Vec<WaiterToken>) {
        for token in tokens {
            let waiter = self.coordinators.take(token).expect("its key was just listed");
            let outcome = Err(ErrorCode::NotCoordinator);
            self.events.push_back((waiter.request, Event::Group { part: waiter.part, outcome }));
        }
    }

    /// Queues what is due by time, and everything that came since the last call: one entry for each partition.
    pub(super) fn advance_coordinators(&mut self, now: Now) {
        let due: Vec<GroupId> =
            self.coordinators.led.iter().filter(|(_, led)| led.is_due(now)).map(|(id, _)| *id).collect();
        for id in due {
            self.poll_timers(now, id);
            let led = self.coordinators.led.get_mut(&id).expect("its key was just listed");
            if !led.batch.is_empty() {
                self.queue_batch(id);
            }
        }
    }

    fn queue_batch(&mut self, id: GroupId) {
        let led = self.coordinators.led.get_mut(&id).expect("the caller looked it up");
        let batch = std::mem::take(&mut led.batch);
        let (first, last) = led.tokens.take().expect("each command of the batch has one");
        let groups = std::mem::take(&mut led.groups);
        self.coordinators.under_way.insert(first, UnderWay { partition: id, groups });
        let replica = self.replicas.get_mut(&id).expect("a replica that goes is not led any more");
        let owner = Owner::Members { first, last };
        replica.queue.push(Proposal { kind: ENTRY_KIND, data: batch.encode(), correction: None, owner });
        self.report_proposed(id);
        self.mark(id);
    }

    fn poll_timers(&mut self, now: Now, id: GroupId) {
        let Some(groups) = self.replicas.get(&id).and_then(|replica| replica.groups()) else { return };
        let agreed_wall = self.agreed_wall(now);
        let led = self.coordinators.led.get_mut(&id).expect("the caller looked it up");
        let mut due = Vec::new();
        led.timers.poll(now.monotonic, groups, &mut due);
        if led.tidy_at <= now.monotonic {
            led.tidy_at = now.monotonic + self.config.offsets_retention_check;
            let retention = i64::try_from(self.config.offsets_retention.as_millis()).unwrap_or(i64::MAX);
            let agreed_wall = if planted!(OwnClockTrusted) { Some(now.wall) } else { agreed_wall };
            let old = agreed_wall.map(|wall| Wall(wall.0.saturating_sub(retention)));
            due.extend(groups.unneeded(|log| self.image.is_deleted(log), old));
        }
        for command in due {
            self.push_command(id, None, &command);
        }
    }

    /// A batch was applied. `batch`: it was proposed by this leadership.
    pub(super) fn members_answered(
        &mut self,
        now: Now,
        id: GroupId,
        batch: Option<Owner>,
        responses: impl Iterator<Item = Response<GroupResponse>>,
    ) {
        for Response { term, token, response, .. } in responses {
            // Another start of this node, or an earlier leadership, may have given out the same token.
            if self
                .coordinators
                .waiting
                .get(&token)
                .is_some_and(|waiting| (waiting.partition, waiting.term) == (id, term))
            {
                let waiter = self.coordinators.take(token).expect("it was just seen");
                self.events.push_back((
                    waiter.request,
                    Event::Group { part: waiter.part, outcome: response.map_err(Refusal::code) },
                ));
            }
        }
        let Some(Owner::Members { first, .. }) = batch else { return };
        let under_way = self.coordinators.under_way.remove(&first).expect("it is there as long as its owner is");
        if let Some(led) = self.coordinators.led.get_mut(&id) {
            for group in under_way.groups {
                led.timers.changed(now.monotonic, &group);
            }
        }
    }

    /// A batch will not be applied, or not by this leadership.
    pub(super) fn members_failed(&mut self, first: WaiterToken, last: WaiterToken) {
        let UnderWay { partition, .. } =
            self.coordinators.under_way.remove(&first).expect("it is there as long as its owner is");
        let range = self.coordinators.waiting.range(first..=last);
        let failed = range.filter(|(_, waiting)| waiting.partition == partition).map(|(token, _)| *token).collect();
        self.fail_members(failed);
    }
}

impl Led {
    fn next_deadline(&self) -> Option<Monotonic> {
        earliest(self.timers.next_deadline(), Some(self.tidy_at))
    }

    fn is_due(&self, now: Now) -> bool {
        !self.batch.is_empty() || self.next_deadline().is_some_and(|due| due <= now.monotonic)
    }
}

/// Where Kafka puts a group: Java's hash of its name, without the sign, modulo the number of partitions.
fn partition_of(group: &str, partitions: usize) -> PartitionIndex {
    let hash = group.encode_utf16().fold(0i32, |hash, unit| hash.wrapping_mul(31).wrapping_add(unit.into()));
    let hash = if hash == i32::MIN { 0 } else { hash.abs() };
    let partitions = i32::try_from(partitions).expect("a topic has far fewer partitions");
    PartitionIndex(hash % partitions)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As Java has them: `Math.abs("...".hashCode()) % 50`; the last one's hash is the smallest number, which has no
    /// positive counterpart.
    #[test]
    fn groups_are_where_kafka_has_them() {
        for (group, partition) in [("", 0), ("a", 47), ("test", 48), ("group-1", 49), ("polygenelubricants", 0)] {
            assert_eq!(partition_of(group, 50), PartitionIndex(partition), "{group}");
        }
    }
}
