//! Computes target assignments on the coordinator's leader.
//!
//! Assignors need the metadata, which apply must not read, and may differ between builds. So the leader runs them and
//! proposes the result. It keeps no result: a target is current if computing it again changes nothing.
//!
//! Invariants: a group has at most one [`SetTarget`] in flight. A target gives a member only topics that it may
//! describe. One call works for [`TURN_NANOS`] plus one run of an assignor, with and without regular expressions each.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use kauri_base::{
    config::NodeConfig,
    ids::{LogIndex, TopicId, UserId},
    time::Monotonic,
};

use super::{
    AssignedTopic, ManagedGroup, Topics,
    assignors::{Input, Pool},
    member::{Member, Partitions},
    patterns::{self, Resolver},
};
use crate::{
    coordinator::{
        LeaderContext,
        group::{
            any_group::{Group, Kind},
            commands::{Action, GroupCommand, SetTarget},
            names::GroupName,
            share,
            state::GroupsState,
            timers::RETRY_INTERVAL,
        },
        pace::TURN_NANOS,
    },
    metadata::{MetadataImage, Topic},
};

/// The cost of one member, topic or partition in a check or in an assignor.
const ELEMENT_NANOS: usize = 300;
/// How often a leader looks whether its metadata has reached that of the current target.
const METADATA_RETRY: Duration = Duration::from_millis(100);
/// How long it waits for that. It never happens if `kauri recover` has discarded the end of the metadata log.
const METADATA_WAIT: Duration = Duration::from_secs(10);
/// How long a share group's target waits for its partitions, so that the response to the first join has all of them.
const INITIALIZATION_WAIT: Duration = Duration::from_millis(400);

#[derive(Debug, Default)]
pub(in crate::coordinator::group) struct Targets {
    groups: BTreeMap<GroupName, TrackedGroup>,
    /// When to look at each group. A group may be listed more than once.
    due: BTreeSet<(Monotonic, GroupName)>,
    /// Owners take turns, so that the costly expressions of one delay no other.
    queues: VecDeque<Queue>,
}

/// One owner's groups with regular expressions that need a target. One is resolved at a time, which bounds the memory.
#[derive(Debug)]
struct Queue {
    owner: Option<UserId>,
    groups: VecDeque<GroupName>,
    /// The work on the first of them.
    resolver: Option<Resolver>,
}

#[derive(Debug, Default)]
struct TrackedGroup {
    /// The base at which the target was found to be current, or is being checked, since the last change of topics.
    checked: Option<LogIndex>,
    is_queued: bool,
    /// The base of the last proposed target. The proposal is in flight while the group has that base.
    proposed: Option<(LogIndex, Monotonic)>,
    not_before: Monotonic,
    /// Since when this node's metadata is older than the target's.
    lags_since: Option<Monotonic>,
    /// Since when a share group has subscribed to partitions that are not initialized.
    unready_since: Option<Monotonic>,
}

impl Targets {
    pub(in crate::coordinator::group) fn changed(&mut self, now: Monotonic, group: &GroupName) {
        self.due.insert((now, group.clone()));
    }

    pub(in crate::coordinator::group) fn topics_changed(&mut self, now: Monotonic) {
        for (name, tracked) in self.groups.iter_mut().filter(|(_, tracked)| tracked.checked.is_some()) {
            tracked.checked = None;
            self.due.insert((now, name.clone()));
        }
    }

    pub(in crate::coordinator::group) fn next_deadline(&self) -> Option<Monotonic> {
        if self.queues.is_empty() { self.due.first().map(|(due, _)| *due) } else { Some(Monotonic(0)) }
    }

    /// Adds the targets that are due to `out`. Returns the estimated processor time in nanoseconds.
    pub(in crate::coordinator::group) fn poll(
        &mut self,
        context: &LeaderContext<'_>,
        state: &GroupsState,
        out: &mut Vec<GroupCommand>,
    ) -> usize {
        let (now, mut nanos) = (context.now.monotonic, 0);
        while nanos < TURN_NANOS && self.due.first().is_some_and(|(due, _)| *due <= now) {
            let (_, name) = self.due.pop_first().expect("the deadline queue is not empty");
            nanos += state.get(&name).and_then(Group::share).map_or(0, |it| it.members.names()) * ELEMENT_NANOS;
            if let Some(group) = self.needs_check(context, state, &name) {
                if members(group).regexes().next().is_some() {
                    self.groups.entry(name.clone()).or_default().is_queued = true;
                    match self.queues.iter_mut().find(|queue| queue.owner == group.owner) {
                        Some(queue) => queue.groups.push_back(name),
                        None => {
                            self.queues.push_back(Queue { owner: group.owner, groups: [name].into(), resolver: None });
                        }
                    }
                } else {
                    let target = compute(group, context.config, context.image, None, &mut nanos);
                    self.groups.entry(name.clone()).or_default().checked = Some(members(group).header.base);
                    out.extend(target.and_then(|target| self.propose(context, state, name, target)));
                }
            }
        }
        // Regular expressions get time of their own, so that busy groups without them cannot delay them for ever.
        let mut regex_nanos = 0;
        while regex_nanos < TURN_NANOS
            && let Some(mut queue) = self.queues.pop_front()
        {
            out.extend(self.resolve(&mut queue, context, state, &mut regex_nanos));
            self.queues.extend(Some(queue).filter(|queue| !queue.groups.is_empty()));
        }
        nanos + regex_nanos
    }

    /// The group, if its target may be outdated and a new one can be proposed now. Otherwise schedules the next look.
    fn needs_check<'a>(
        &mut self,
        context: &LeaderContext<'_>,
        state: &'a GroupsState,
        name: &GroupName,
    ) -> Option<&'a Group> {
        let now = context.now.monotonic;
        if self.groups.get(name).is_some_and(|tracked| tracked.is_queued) {
            return None;
        }
        let Some(group) = active(state, name) else {
            self.groups.remove(name);
            return None;
        };
        let (tracked, header) = (self.groups.entry(name.clone()).or_default(), members(group).header);
        if tracked.checked == Some(header.base) && !members(group).is_target_stale() {
            return None;
        }
        let lags = context.image.version() < header.metadata_version;
        tracked.lags_since = lags.then(|| tracked.lags_since.unwrap_or(now));
        if tracked.not_before <= now {
            if tracked.lags_since.is_some_and(|since| now < since + METADATA_WAIT) {
                tracked.not_before = now + METADATA_RETRY;
            } else if context.has_full_disk {
                tracked.not_before = now + RETRY_INTERVAL;
            }
        }
        let in_flight = tracked.proposed.filter(|(base, _)| *base == header.base).map(|(_, at)| at + RETRY_INTERVAL);
        let is_unready = group.share().is_some_and(|share| !share.unready_topics(context.image).is_empty());
        tracked.unready_since = is_unready.then(|| tracked.unready_since.unwrap_or(now));
        let initialized = tracked.unready_since.map(|since| since + INITIALIZATION_WAIT);
        let due = tracked.not_before.max(in_flight.max(initialized).unwrap_or_default());
        if now < due {
            self.due.insert((due, name.clone()));
            return None;
        }
        Some(group)
    }

    /// Continues with the first group in the queue.
    fn resolve(
        &mut self,
        queue: &mut Queue,
        context: &LeaderContext<'_>,
        state: &GroupsState,
        nanos: &mut usize,
    ) -> Option<GroupCommand> {
        let name = queue.groups.front()?.clone();
        let tracked = self.groups.get_mut(&name).expect("a queued group is tracked");
        let mut target = None;
        if let Some(group) = active(state, &name) {
            let resolver = queue.resolver.get_or_insert_with(|| {
                tracked.checked = Some(members(group).header.base);
                Resolver::new(context.image, members(group))
            });
            if !resolver.advance(members(group), context.config, nanos) {
                return None;
            }
            // A member that brought a new expression meanwhile has made the target stale, so the work is repeated.
            let is_resolved =
                |it: &Member| it.settings.subscription.regex.is_none() || resolver.matches(&it.settings).is_some();
            if members(group).members.values().all(is_resolved) {
                target = compute(group, context.config, &resolver.image, Some(resolver), nanos);
            }
        }
        (tracked.is_queued, queue.resolver) = (false, None);
        queue.groups.pop_front();
        self.due.insert((context.now.monotonic, name.clone()));
        self.propose(context, state, name, target?)
    }

    /// The command for a target. Without room for it, the group keeps its old target and is tried again.
    fn propose(
        &mut self,
        context: &LeaderContext<'_>,
        state: &GroupsState,
        name: GroupName,
        target: SetTarget,
    ) -> Option<GroupCommand> {
        let (now, group) = (context.now.monotonic, state.get(&name)?);
        let tracked = self.groups.entry(name.clone()).or_default();
        // Check again afterwards, because apply may ignore the command.
        (tracked.checked, tracked.proposed) = (None, Some((target.base, now)));
        tracked.not_before = now + assignment_interval(context.image, &name, group);
        self.due.insert((now + RETRY_INTERVAL, name.clone()));
        let has_room = target.has_room(state, &name) && context.has_memory(group.owner, members(group).growth(&target));
        has_room.then(|| GroupCommand { group: name, user: None, action: Action::SetTarget(target) })
    }
}

/// The group, if it has members whose partitions the coordinator assigns.
fn active<'a>(state: &'a GroupsState, name: &GroupName) -> Option<&'a Group> {
    state.get(name).filter(|group| group.managed().is_some() && group.member_count() > 0)
}

fn members(group: &Group) -> &ManagedGroup {
    group.managed().expect("an active group is a managed group")
}

/// The least time between two targets.
fn assignment_interval(image: &MetadataImage, name: &GroupName, group: &Group) -> Duration {
    let config = image.group_config(name.as_str());
    match group.kind() {
        Kind::Classic(_) | Kind::Consumer(_) => config.consumer_assignment_interval(),
        Kind::Share(_) => config.share_assignment_interval(),
    }
}

/// How many partitions of a subscribed topic may be assigned.
fn assignable(group: &Group, topic: &Topic) -> u32 {
    match group.kind() {
        Kind::Classic(_) | Kind::Consumer(_) => topic.partitions.len() as u32,
        Kind::Share(share) => share.assignable(topic.id),
    }
}

fn assign(group: &Group, input: &Input<'_>) -> Vec<Partitions> {
    match group.kind() {
        Kind::Classic(_) | Kind::Consumer(_) => members(group).assignor().assign(input),
        Kind::Share(share) => share::assignor::assign(input, |partition| share.is_ready(partition)),
    }
}

/// The group's next target; `None` if the present one is current.
fn compute(
    group: &Group,
    config: &NodeConfig,
    image: &MetadataImage,
    resolver: Option<&Resolver>,
    nanos: &mut usize,
) -> Option<SetTarget> {
    let managed = members(group);
    let (input, topics) = input(group, config, image, resolver, nanos);
    let has_same_topics = topics.iter().eq(managed.topics.iter().filter(|(_, topic)| topic.partitions > 0));
    // An ACL can change one member's topics and not those of the group.
    let has_acls = input.members.iter().any(|member| member.settings.profile.viewer.is_some());
    if has_same_topics && !managed.is_target_stale() && !has_acls {
        return None;
    }
    let targets = assign(group, &input);
    *nanos += targets.iter().map(Partitions::len).sum::<usize>() * ELEMENT_NANOS;
    *nanos += input.pools.iter().map(|pool| pool.members.len()).sum::<usize>() * ELEMENT_NANOS;
    let targets = managed.members.iter().zip(targets);
    let changed = targets.filter(|((_, member), target)| member.target != *target);
    let changes: Vec<_> = changed.map(|((id, _), target)| (id.clone(), target)).collect();
    (managed.is_target_stale() || !has_same_topics || !changes.is_empty()).then(|| SetTarget {
        base: managed.header.base,
        epoch: managed.header.epoch,
        metadata_version: image.version().max(managed.header.metadata_version),
        topics: (!has_same_topics).then_some(topics),
        changes,
    })
}

/// The assignor's input, and the topics in it.
fn input<'a>(
    group: &'a Group,
    config: &NodeConfig,
    image: &MetadataImage,
    resolver: Option<&Resolver>,
    nanos: &mut usize,
) -> (Input<'a>, Topics) {
    let members: Vec<&Member> = members(group).members.values().collect();
    let all: Vec<TopicId> = resolver.iter().flat_map(|_| image.topics_after(None)).map(|topic| topic.id).collect();
    // Members with equal subscriptions and rights form a class, which is looked up once. Equal values share an address.
    let (mut known, mut classes) = (BTreeMap::new(), Vec::<Vec<usize>>::new());
    let mut subscribers: BTreeMap<TopicId, Vec<usize>> = BTreeMap::new();
    let mut elements = members.len();
    for (index, Member { settings, .. }) in members.iter().enumerate() {
        let matched = resolver.and_then(|resolver| resolver.matches(settings));
        let viewer = settings.profile.viewer.as_ref().filter(|_| !settings.subscription.names.is_empty());
        let key = (Arc::as_ptr(&settings.subscription), matched.map(|it| it.as_ptr()), viewer.map(|it| it.key(image)));
        let class = *known.entry(key).or_insert(classes.len());
        if class == classes.len() {
            classes.push(Vec::new());
            let named = settings.subscription.names.iter().filter_map(|name| image.topic_by_name(name));
            let named =
                named.filter(|topic| viewer.is_none_or(|it| it.may_describe(config, image, topic.name.as_str())));
            for topic in named.map(|it| it.id).chain(matched.into_iter().flat_map(|it| patterns::select(&all, it))) {
                let classes = subscribers.entry(topic).or_default();
                classes.extend((classes.last() != Some(&class)).then_some(class));
            }
            elements += settings.subscription.names.len() + matched.map_or(0, |_| all.len());
        }
        classes[class].push(index);
    }
    *nanos += elements * ELEMENT_NANOS;
    let (mut pools, mut topics) = (BTreeMap::<Vec<usize>, Vec<(TopicId, u32)>>::new(), Topics::new());
    for (id, classes) in subscribers {
        let topic = image.topic(id).expect("a subscribed topic id is in the image");
        let partitions = assignable(group, topic);
        if partitions > 0 {
            pools.entry(classes).or_default().push((id, partitions));
            topics.insert(id, AssignedTopic { name: topic.name.as_str().into(), partitions });
        }
    }
    let pool = |(subscribed, topics): (Vec<usize>, _)| {
        let mut members: Vec<usize> = subscribed.iter().flat_map(|class| &classes[*class]).copied().collect();
        members.sort_unstable();
        Pool { topics, members }
    };
    (Input { members, pools: pools.into_iter().map(pool).collect() }, topics)
}
