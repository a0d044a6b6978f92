//! The leader's work for share groups: it initializes the partitions that members subscribe to, and turns pending
//! changes into orders for the partitions' leaders.
//!
//! Invariant: every pending change is ordered once in each term. The node repeats an order until it gets a response.
//! Where a group starts is read from an image that has every change from before the subscription.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_base::{
    ids::{TopicId, UserId},
    time::{Monotonic, Wall},
};

use super::{Order, RESTORE, SeenTopic, ShareGroup};
use crate::{
    coordinator::{
        LeaderContext,
        group::{
            commands::{Action, GroupCommand, ShareChange},
            names::GroupName,
            state::GroupsState,
        },
        pace::TURN_NANOS,
    },
    metadata::group_config::OffsetReset,
    partition::share::{Start, StateEpoch},
};

/// How long until the same command is proposed again, as when a partition had no room for the group.
const REPEAT: Duration = Duration::from_secs(5);
/// How often the partitions of a group with members are asked whether they still have its state. One that
/// `kauri recover` has rebuilt from an old copy may not.
const VERIFY_INTERVAL: Duration = Duration::from_secs(20);
/// The bounds of the pause until the next look at whether the image is current. It doubles.
const IMAGE_RETRY: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(200));
/// The cost of looking at a subscribed name, and that of an order or a new state for one partition.
const NAME_NANOS: usize = 200;
const PARTITION_NANOS: usize = 1000;

#[derive(Debug, Default)]
pub(in crate::coordinator::group) struct Orders {
    groups: BTreeMap<GroupName, Watched>,
    /// When to look at each group. A group may be listed more than once.
    due: BTreeSet<(Monotonic, GroupName)>,
    unsent: Vec<Order>,
    needs_current_image: bool,
}

#[derive(Debug)]
struct Watched {
    /// The pending changes up to this epoch were ordered.
    ordered: StateEpoch,
    /// The topics that a command was proposed for, with their numbers of partitions, and until when that counts.
    proposed: BTreeMap<(TopicId, usize), Monotonic>,
    /// Since when this leader knows that a subscribed topic lacks state.
    lacking: BTreeMap<TopicId, Monotonic>,
    verify_at: Monotonic,
}

impl Orders {
    pub(in crate::coordinator::group) fn changed(&mut self, now: Monotonic, group: &GroupName) {
        self.due.insert((now, group.clone()));
    }

    pub(in crate::coordinator::group) fn topics_changed(&mut self, now: Monotonic) {
        self.due.extend(self.groups.keys().map(|group| (now, group.clone())));
    }

    pub(in crate::coordinator::group) fn next_deadline(&self) -> Option<Monotonic> {
        self.due.first().map(|(due, _)| *due)
    }

    pub(in crate::coordinator::group) fn take(&mut self) -> Vec<Order> {
        std::mem::take(&mut self.unsent)
    }

    pub(in crate::coordinator::group) fn take_needs_current_image(&mut self) -> bool {
        std::mem::take(&mut self.needs_current_image)
    }

    /// Adds the commands that are due to `out`. Returns the estimated processor time in nanoseconds.
    pub(in crate::coordinator::group) fn poll(
        &mut self,
        context: &LeaderContext<'_>,
        state: &GroupsState,
        out: &mut Vec<GroupCommand>,
    ) -> usize {
        let (now, mut nanos) = (context.now.monotonic, 0);
        while nanos < TURN_NANOS && self.next_deadline().is_some_and(|due| due <= now) {
            let (_, name) = self.due.pop_first().expect("the deadline queue is not empty");
            let Some((owner, group)) = state.get(&name).and_then(|group| Some((group.owner, group.share()?))) else {
                self.groups.remove(&name);
                continue;
            };
            let watched = self.groups.entry(name.clone()).or_insert_with(|| Watched {
                ordered: StateEpoch::default(),
                proposed: BTreeMap::new(),
                lacking: BTreeMap::new(),
                verify_at: now + VERIFY_INTERVAL / 4,
            });
            let verifies = watched.verify_at <= now;
            if verifies {
                watched.verify_at = now + VERIFY_INTERVAL;
            }
            let (verifies, ordered) = (verifies && !group.members.members().is_empty(), watched.ordered);
            if verifies || ordered != group.epoch {
                for (partition, log, confirmed) in group.slots() {
                    let pending = group.pending.get(&log).filter(|pending| pending.epoch > ordered);
                    let verified = confirmed.filter(|_| verifies).map(|epoch| (epoch, RESTORE));
                    if let Some((epoch, change)) = pending.map(|it| (it.epoch, it.change)).or(verified) {
                        nanos += PARTITION_NANOS;
                        self.unsent.push(Order { group: name.clone(), owner, partition, log, epoch, change });
                    }
                }
            }
            watched.ordered = group.epoch;
            let changes = watched.changes(context, (&name, owner), group, &mut nanos);
            out.extend(changes.map(|it| GroupCommand { group: name.clone(), user: None, action: Action::Share(it) }));
            let unconfirmed = watched.lacking.values().filter(|since| context.image_as_of < Some(**since)).max();
            let retry = unconfirmed.map(|since| now + now.since(*since).clamp(IMAGE_RETRY.0, IMAGE_RETRY.1));
            self.needs_current_image |= retry.is_some();
            let next = watched.proposed.values().copied().chain(retry).fold(watched.verify_at, Monotonic::min);
            if !watched.proposed.is_empty() || !group.members.members().is_empty() {
                self.due.insert((next, name));
            }
        }
        nanos
    }
}

impl Watched {
    /// The commands that bring the group in line with the topics.
    fn changes(
        &mut self,
        context: &LeaderContext<'_>,
        (name, owner): (&GroupName, Option<UserId>),
        group: &ShareGroup,
        nanos: &mut usize,
    ) -> impl Iterator<Item = ShareChange> + use<> {
        let (now, image) = (context.now, context.image);
        // A proposal counts only while its reason lasts, so that a later need for the same command is not delayed.
        let earlier = std::mem::take(&mut self.proposed);
        let mut is_due = |key| {
            let until = earlier.get(&key).copied().filter(|until| *until > now.monotonic);
            self.proposed.insert(key, until.unwrap_or(now.monotonic + REPEAT));
            until.is_none()
        };
        let is_deleted = |id: TopicId, log| {
            image.is_deleted(log) || image.topic_of_group(log).is_some_and(|(other, _)| other.id != id)
        };
        let deleted =
            group.topics.iter().filter(|(id, it)| it.partitions.first().is_some_and(|it| is_deleted(**id, it.0)));
        let deleted: Vec<TopicId> = deleted.map(|(id, _)| *id).filter(|id| is_due((*id, 0))).collect();
        let (mut topics, lacked) = (Vec::new(), std::mem::take(&mut self.lacking));
        for topic in group.unready_topics(image) {
            let known = group.topics.get(&topic.id).map_or(&[][..], |known| &known.partitions);
            let is_absent = |(log, confirmed): &(_, Option<_>)| confirmed.is_none() && !group.pending.contains_key(log);
            let key = (topic.id, topic.partitions.len());
            let lacks_state = known.len() < topic.partitions.len() || known.iter().any(is_absent);
            if lacks_state {
                let since = lacked.get(&topic.id).copied().unwrap_or(now.monotonic);
                self.lacking.insert(topic.id, since);
                // A lagging image may lack `share.auto.offset.reset`, and its default would skip records.
                if context.image_as_of < Some(since) && !earlier.contains_key(&key) {
                    continue;
                }
            }
            // `is_due` also keeps an earlier proposal on record, so it is asked even if nothing lacks state now.
            let may_propose = (lacks_state || earlier.contains_key(&key)) && is_due(key);
            if may_propose && lacks_state && !context.has_full_disk {
                topics.push(SeenTopic::of(topic));
            }
        }
        *nanos += group.members.names() * NAME_NANOS;
        *nanos += topics.iter().map(|topic| topic.partitions.len()).sum::<usize>() * PARTITION_NANOS;
        if !topics.is_empty() && !context.has_memory(owner, ShareGroup::growth(Some(group), topics.iter())) {
            topics.clear();
        }
        let start = match image.group_config(name.as_str()).offset_reset() {
            OffsetReset::Latest => Start::LATEST,
            OffsetReset::Earliest => Start::EARLIEST,
            OffsetReset::ByDuration(age) => {
                let age = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
                Start::Since(Wall(context.agreed_wall.unwrap_or(now.wall).0.saturating_sub(age).max(0)))
            }
        };
        let forget = (!deleted.is_empty()).then_some(ShareChange::Forget(deleted));
        forget.into_iter().chain((!topics.is_empty()).then_some(ShareChange::Initialize { topics, start }))
    }
}
