//! Consumer groups and share groups: who reads what, and how far behind. Lists begin with the largest lag. The list of
//! a topic has the groups with an offset or an assigned partition in it, and counts only that topic.
//!
//! Invariant: a view holds the descriptions of a few groups at a time, and copies only what it shows. The history of a
//! group's lag belongs to one session, and grows only while that session looks.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, Hash, RandomState},
    pin::pin,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use axum::{Json, extract::Path, http::StatusCode};
use futures_util::{StreamExt, stream};
use kauri_client::{
    Admin, Error, ErrorCode, ErrorKind, Str,
    admin::{GroupDescription, GroupMember, GroupOffsets, GroupType, OffsetAt, Operation, TopicDescription},
};
use maud::{Markup, html};
use serde::Serialize;
use tokio::time::sleep;

use super::{
    CHANGE_TIMEOUT, Confirmation, ITEMS_PER_OFFSET, candidates, check_confirmed, done, offsets, reports, reset,
    topic::heading,
};
use crate::{
    format::{compact, count, cut, encoded, known, list, number},
    html::{Page, Tone, badge, empty, partition_link, search, table, tiles, topic_path, verdict, with_code},
    inspect::{GROUPS_TOPIC, NODE_TIMEOUT, list_from_coordinators, now_ms},
    plot::{Line, Plot, WINDOW_MS},
    problem::Problem,
    visit::{ListQuery, Missing, Paged, Reply, Visit},
};

/// How many groups the list measures, and how many a session keeps the history of.
const GROUPS_MAX: usize = 500;
/// Measuring a group takes four requests, which cost as much as reading this many partitions.
const ITEMS_PER_GROUP: usize = 40;
/// Beyond this many partitions, their ends come from the reports of the nodes if the user may see those.
const CONFIRMED_ENDS_MAX: usize = 200;
/// The trend compares the lag with that of this long ago.
const TREND_MS: i64 = 30_000;
const TOPICS_NAMED_MAX: usize = 5;
/// The names of the groups that the list measures.
const NAMES_BYTES_MAX: usize = 512 << 10;
/// How many groups the list describes at once, and for how long in all.
const DESCRIBING_MAX: usize = 4;
const DESCRIBING_TIMEOUT: Duration = Duration::from_secs(10);
/// The list measures and drops the descriptions that it has gathered when they take this much memory.
const GATHERED_BYTES_MAX: usize = 4 << 20;
/// How many assigned partitions of a group are read. A classic group's leader can claim millions.
const ASSIGNED_MAX: usize = 100_000;
/// How many topics a summary names in the list.
const LISTED_TOPICS_MAX: usize = 20;
/// How many members and topics the view of one group names.
const SHOWN_MAX: usize = 1000;
/// A longer member id or client id is cut.
const ID_CHARACTERS_MAX: usize = 256;
/// The samples of one session, over all groups.
const SAMPLES_MAX: usize = 32 * GROUPS_MAX;

#[derive(Serialize)]
struct Groups {
    groups: Paged<Summary>,
    missing: Missing,
}

#[derive(Serialize)]
struct Summary {
    group: String,
    #[serde(rename = "type")]
    kind: &'static str,
    state: String,
    member_count: usize,
    topic_count: usize,
    /// The first of `topic_count` topics.
    topics: BTreeSet<String>,
    /// The sum over the partitions whose lag is known, and their number. `None` if there is none.
    lag: Option<i64>,
    measured: usize,
    /// The lag's growth in about the last half minute; `None` until it was measured twice.
    lag_change: Option<i64>,
    /// The partitions that have a committed offset, but whose end is not known.
    unmeasured: usize,
    /// The partition with the largest lag, if any has one.
    furthest_behind: Option<Progress>,
}

impl Summary {
    fn is_share(&self) -> bool {
        self.kind == GroupType::Share.name()
    }
}

#[derive(Serialize)]
struct Group {
    #[serde(flatten)]
    summary: Summary,
    /// How many committed offsets are beyond the ends of their partitions.
    beyond_end: usize,
    /// How many partitions of the group's topics have no committed offset.
    uncommitted: usize,
    lag_history: Vec<Sample>,
    members: Vec<Member>,
    partitions: Paged<Progress>,
    missing: Missing,
}

#[derive(Serialize)]
struct Progress {
    topic: String,
    partition: i32,
    /// The start offset in a share group.
    committed_offset: Option<i64>,
    end_offset: Option<i64>,
    lag: Option<i64>,
    /// One of `member_count` members. Only a share group has several.
    member: Option<Identity>,
    member_count: usize,
}

#[derive(Serialize)]
struct Identity {
    id: String,
    client_id: String,
    host: String,
}

impl Identity {
    fn of(member: &GroupMember) -> Self {
        let [id, client_id] = [&member.id, &member.client_id].map(|text| cut(text, ID_CHARACTERS_MAX));
        Self { id, client_id, host: member.host.to_string() }
    }
}

#[derive(Serialize)]
struct Member {
    #[serde(flatten)]
    identity: Identity,
    partitions: usize,
    lag: Option<i64>,
}

/// What the brokers say about a group.
pub(super) struct Found {
    pub(super) description: GroupDescription,
    /// The start offsets of a share group.
    pub(super) committed: GroupOffsets,
    /// The lags of a share group. Its records finish in any order, so they do not follow from the offsets.
    unfinished: Option<GroupOffsets>,
}

impl Found {
    fn assigned(&self) -> usize {
        self.description.members.iter().map(|member| member.assignment.len()).sum()
    }

    /// Drops the offsets, assignments and members of other topics. Returns whether anything is left.
    fn narrow_to(&mut self, topic: &str) -> bool {
        for offsets in self.unfinished.iter_mut().chain([&mut self.committed]) {
            offsets.retain(|key, _| key.0 == topic);
        }
        self.description.members.retain_mut(|member| {
            member.assignment.retain(|key| key.0 == topic);
            !member.assignment.is_empty()
        });
        self.description.members.shrink_to_fit();
        !self.committed.is_empty() || !self.description.members.is_empty()
    }

    /// An estimate of its memory.
    fn bytes(&self) -> usize {
        let members = self.description.members.iter();
        let keys = members.clone().flat_map(|member| &member.assignment).chain(self.committed.keys());
        let texts = members.clone().flat_map(|it| [&it.id, &it.client_id].into_iter().chain(&it.instance_id));
        let texts = texts.chain([&self.description.protocol_type, &self.description.assignor]);
        members.len() * 1024 + keys.map(|(topic, _)| topic).chain(texts).map(|text| 80 + text.len()).sum::<usize>()
    }

    fn lag(&self, key: &(Str, i32), ends: &Ends) -> Option<i64> {
        match &self.unfinished {
            Some(lags) => lags.get(key).copied(),
            None => Some(ends.get(key)?.saturating_sub(*self.committed.get(key)?).max(0)),
        }
    }

    /// The partitions that have an offset or a member, largest lag first.
    fn keys(&self, ends: &Ends) -> Vec<&(Str, i32)> {
        let assigned = self.description.members.iter().flat_map(|member| &member.assignment);
        let mut keys: Vec<_> = self.committed.keys().chain(assigned).collect();
        keys.sort();
        keys.dedup();
        keys.sort_by_cached_key(|key| Reverse(self.lag(key, ends)));
        keys
    }

    fn progress(&self, key: &(Str, i32), ends: &Ends) -> Progress {
        let readers: Vec<_> = self.description.members.iter().filter(|it| it.assignment.contains(key)).collect();
        Progress {
            topic: key.0.to_string(),
            partition: key.1,
            committed_offset: self.committed.get(key).copied(),
            end_offset: ends.get(key),
            lag: self.lag(key, ends),
            member_count: readers.len(),
            member: readers.last().copied().map(Identity::of),
        }
    }

    /// `record` adds a sample to the group's history, and returns that.
    fn summary(
        &self,
        ends: &Ends,
        topics_max: usize,
        record: impl FnOnce(Sample) -> Vec<Sample>,
    ) -> (Summary, Vec<Sample>) {
        let (description, keys) = (&self.description, self.keys(ends));
        let lags = keys.iter().filter_map(|key| self.lag(key, ends));
        let (measured, lag) = (lags.clone().count(), lags.fold(0, i64::saturating_add));
        let now = Sample { time: now_ms(), lag };
        let unmeasured = self.committed.keys().filter(|key| self.lag(key, ends).is_none()).count();
        // A partial sum would look as if the lag had dropped.
        let history = if unmeasured == 0 && measured > 0 { record(now) } else { Vec::new() };
        let earlier = history.split_last().map_or(&[][..], |(_, earlier)| earlier);
        let earlier = earlier.iter().rfind(|it| now.time - it.time >= TREND_MS).or(earlier.first());
        let topics: BTreeSet<&Str> = keys.iter().map(|(topic, _)| topic).collect();
        let summary = Summary {
            group: description.group.to_string(),
            kind: description.group_type.name(),
            state: description.state.to_string(),
            member_count: description.members.len(),
            topic_count: topics.len(),
            topics: topics.into_iter().take(topics_max).map(ToString::to_string).collect(),
            lag: (measured > 0).then_some(lag),
            measured,
            lag_change: earlier.map(|earlier| lag - earlier.lag),
            unmeasured,
            furthest_behind: keys.first().map(|key| self.progress(key, ends)).filter(|it| it.lag > Some(0)),
        };
        (summary, history)
    }

    /// The members with the largest lags.
    fn members(&self, ends: &Ends) -> Vec<Member> {
        let lag = |member: &GroupMember| {
            member.assignment.iter().filter_map(|key| self.lag(key, ends)).reduce(i64::saturating_add)
        };
        let mut members: Vec<_> = self.description.members.iter().map(|member| (member, lag(member))).collect();
        members.sort_by_key(|(_, lag)| Reverse(*lag));
        let shown = members.into_iter().take(SHOWN_MAX);
        shown.map(|(it, lag)| Member { identity: Identity::of(it), partitions: it.assignment.len(), lag }).collect()
    }
}

#[derive(Clone, Copy, Serialize)]
struct Sample {
    time: i64,
    lag: i64,
}

/// The lags that a session has seen in the last minutes, by group.
#[derive(Default)]
pub(crate) struct LagHistory {
    /// By the hash of the name, which may have 32 kB, and of the topic if the lag is that of one.
    groups: Mutex<BTreeMap<u64, Vec<Sample>>>,
    hasher: RandomState,
}

impl LagHistory {
    /// Adds a sample, and returns the group's history. `measured` is how many groups the view measures.
    fn record(&self, group: impl Hash, measured: usize, sample: Sample) -> Vec<Sample> {
        let mut groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        let key = self.hasher.hash_one(group);
        let mut samples = groups.remove(&key).unwrap_or_default();
        // A sample replaces one of the same second.
        samples.retain(|old| (sample.time - WINDOW_MS..sample.time / 1000 * 1000).contains(&old.time));
        samples.push(sample);
        samples.drain(..samples.len().saturating_sub(SAMPLES_MAX / measured));
        while groups.len() >= GROUPS_MAX || groups.values().map(Vec::len).sum::<usize>() + samples.len() > SAMPLES_MAX {
            let stalest = groups.iter().min_by_key(|(_, samples)| samples.last().map(|last| last.time));
            let stalest = *stalest.expect("a full lag history has a group to evict").0;
            groups.remove(&stalest);
        }
        groups.insert(key, samples.clone());
        samples
    }
}

pub(super) async fn show_all(visit: Visit) -> Reply {
    let query = visit.query::<ListQuery>()?;
    let (view, items) = measure(&visit, &query, None).await?;
    visit.show(&view, |view, visit| list_page(view, visit, &query.filter).live(items))
}

pub(super) async fn show_consumers(visit: Visit, Path(topic): Path<String>) -> Reply {
    let (query, topic) = (visit.query::<ListQuery>()?, visit.admin()?.describe_topic(&topic).await?);
    let (mut view, items) = measure(&visit, &query, Some(&topic)).await?;
    // Somebody may delete a topic because this list is empty.
    if !visit.may(Operation::Describe).await? {
        view.missing.add("Groups may be missing: you see only those that your ACLs let you describe".to_owned());
    }
    visit.show(&view, |view, visit| {
        consumers_page(view, visit, &query.filter, &topic.name, topic.partitions.len()).live(items)
    })
}

/// The list of all groups or of those of one topic, and its cost in items.
async fn measure(
    visit: &Visit,
    query: &ListQuery,
    topic: Option<&TopicDescription>,
) -> Result<(Groups, usize), Problem> {
    let (admin, mut missing) = (visit.admin()?, Missing::default());
    let request = |admin: Admin, node| async move {
        Ok(admin.list_groups_on(node).await?.into_iter().map(|it| (it, node)).collect())
    };
    let (mut listed, unresponsive) = list_from_coordinators(&admin, NODE_TIMEOUT, GROUPS_TOPIC, request).await?;
    if !unresponsive.is_empty() {
        missing.add(format!(
            "Groups may be missing: their coordinators on the nodes {} do not respond",
            list(unresponsive)
        ));
    }
    let mut items = listed.len();
    listed.dedup_by(|a, b| a.0.group == b.0.group);
    listed.retain(|(it, _)| query.matches(&it.group));
    // Those with long names come last, so that they displace no others.
    listed.sort_by_key(|(it, _)| (it.group.len() > NAMES_BYTES_MAX / GROUPS_MAX, it.state == "Empty"));
    let total = listed.len();
    if let Some(topic) = topic {
        candidates::narrow(&admin, topic, &mut listed).await;
        items += total * topic.partitions.len().min(ITEMS_PER_GROUP);
    }

    let (admin, lags, topic) = (&admin, &visit.session()?.lags, topic.map(|it| it.name.as_str()));
    let (mut unexamined, histories) = (listed.len(), listed.len().min(GROUPS_MAX));
    let described = stream::iter(listed).map(|(it, _)| async move { describe(admin, &it.group).await });
    let mut described = pin!(described.buffer_unordered(DESCRIBING_MAX).take_until(sleep(DESCRIBING_TIMEOUT)));
    let (mut groups, mut ends, mut failure, mut cut) = (Vec::new(), Ends::default(), None, 0);
    let (mut kept, mut names_bytes, mut is_full) = (0, 0, false);
    loop {
        let (mut gathered, mut bytes) = (Vec::new(), 0);
        while bytes < GATHERED_BYTES_MAX
            && !is_full
            && let Some(result) = described.next().await
        {
            items += ITEMS_PER_GROUP;
            let Ok(mut group) = result.map_err(|error| failure = Some(error.to_string())) else { continue };
            unexamined -= 1;
            items += group.committed.len();
            cut += usize::from(group.assigned() > ASSIGNED_MAX);
            if topic.is_none_or(|topic| group.narrow_to(topic)) {
                (kept, names_bytes) = (kept + 1, names_bytes + group.description.group.len());
                is_full = kept >= GROUPS_MAX || names_bytes >= NAMES_BYTES_MAX;
                bytes += group.bytes();
                gathered.push(group);
            }
        }
        items += ends.find(admin, gathered.iter().flat_map(|group| group.committed.keys()).collect()).await?;
        for group in gathered {
            let record = |now| lags.record((group.description.group.as_str(), topic), histories, now);
            groups.push(group.summary(&ends, LISTED_TOPICS_MAX, record).0);
        }
        if bytes < GATHERED_BYTES_MAX {
            break;
        }
    }
    if unexamined > 0 {
        let limit = if is_full { "the list is full" } else { "the time for one page is over" };
        let reason = failure.filter(|_| !is_full).unwrap_or_else(|| format!("{limit}; filter by name"));
        missing.add(format!("{} of {} could not be examined: {reason}", number(unexamined), count(total, "group")));
    }
    if cut > 0 {
        missing.add(assignments_are_cut(&count(cut, "group")));
    }
    groups.sort_by(|a, b| (b.lag, &a.group).cmp(&(a.lag, &b.group)));
    Ok((Groups { groups: query.page_of(groups), missing }, items))
}

fn assignments_are_cut(groups: &str) -> String {
    format!("Some assignments of {groups} are missing: the members have over {} partitions", number(ASSIGNED_MAX))
}

pub(super) async fn show(visit: Visit, Path(name): Path<String>) -> Reply {
    let (admin, query, mut missing) = (visit.admin()?, visit.query::<ListQuery>()?, Missing::default());
    let (group, mut ends, lags) = (describe(&admin, &name).await?, Ends::default(), &visit.session()?.lags);
    let mut items = ITEMS_PER_GROUP + group.committed.len();
    items += ends.find(&admin, group.committed.keys().collect()).await?;
    let shown = query.page_of(group.keys(&ends));
    let mut claimed: Vec<_> = shown.items.iter().copied().filter(|it| !group.committed.contains_key(it)).collect();
    if !claimed.is_empty() {
        // The client would wait for a partition that a member has made up, and track its topic from then on.
        let names: BTreeSet<&str> = claimed.iter().map(|(topic, _)| topic.as_str()).collect();
        let topics = admin.describe_topics(names).await?;
        claimed.retain(|(topic, index)| matches!(topics.get(topic), Some(Ok(it)) if it.partitions.contains_key(index)));
        items += ends.find(&admin, claimed).await?;
    }
    let (summary, lag_history) =
        group.summary(&ends, SHOWN_MAX, |now| lags.record((name.as_str(), None::<&str>), 1, now));
    if group.assigned() > ASSIGNED_MAX {
        missing.add(assignments_are_cut("this group"));
    }
    if summary.member_count > SHOWN_MAX {
        missing.add(format!("Only the {} members with the largest lags are shown", number(SHOWN_MAX)));
    }
    let (members, partitions) = (group.members(&ends), shown.map(|key| group.progress(key, &ends)));
    let beyond_end = group.committed.iter().filter(|(key, at)| ends.get(key).is_some_and(|end| end < **at)).count();
    let topics = admin.describe_topics(BTreeSet::from_iter(group.committed.keys().map(|key| key.0.as_str()))).await?;
    let all = topics.values().flatten().flat_map(|it| it.partitions.keys().map(|index| (it.name.clone(), *index)));
    let assigned = group.description.members.iter().flat_map(|member| &member.assignment);
    let of_other_topics = assigned.filter(|(topic, _)| !topics.contains_key(topic)).collect::<BTreeSet<_>>().len();
    let uncommitted = of_other_topics + all.filter(|key| !group.committed.contains_key(key)).count();
    let view = Group { summary, beyond_end, uncommitted, lag_history, members, partitions, missing };
    visit.show(&view, |view, visit| page(view, visit).live(items))
}

pub(super) async fn delete(visit: Visit, Path(name): Path<String>, Json(body): Json<Confirmation>) -> Reply {
    let admin = visit.admin()?.timeout(CHANGE_TIMEOUT);
    check_confirmed(body.confirm.as_deref(), &name)?;
    match admin.delete_group(&name).await {
        Ok(()) => done(&format!("The group {name} was deleted.")),
        Err(error) if error.code() == Some(ErrorCode::NonEmptyGroup) => Err(Problem::new(
            StatusCode::CONFLICT,
            "The group has members, so it was not deleted. Stop its consumers first; one that has crashed stays a \
             member until its session times out.",
        )),
        Err(error) => Err(error.into()),
    }
}

pub(super) async fn describe(admin: &Admin, group: &str) -> Result<Found, Error> {
    // The description comes last, so that it is not held in its decoded form while the offsets arrive.
    let committed = admin.group_offsets(group).await;
    if let Err(error) = &committed
        && error.kind() == ErrorKind::Unavailable
    {
        return Err(error.clone());
    }
    let description = admin.describe_group_briefly(group, ASSIGNED_MAX + 1).await?;
    if description.group_type != GroupType::Share {
        return Ok(Found { description, committed: committed?, unfinished: None });
    }
    let offsets = admin.share_group_offsets(group).await?;
    let committed = offsets.iter().filter_map(|(key, it)| Some((key.clone(), it.start?))).collect();
    let unfinished = offsets.into_iter().filter_map(|(key, it)| Some((key, it.lag?))).collect();
    Ok(Found { description, committed, unfinished: Some(unfinished) })
}

/// The end offsets that a view has asked for. `None` if no leader has responded.
#[derive(Default)]
struct Ends(BTreeMap<(Str, i32), Option<i64>>);

impl Ends {
    fn get(&self, key: &(Str, i32)) -> Option<i64> {
        *self.0.get(key)?
    }

    /// Adds the ends of these partitions, and returns the cost in items.
    async fn find(&mut self, admin: &Admin, keys: Vec<&(Str, i32)>) -> Result<usize, Error> {
        let keys: BTreeSet<_> = keys.into_iter().filter(|key| !self.0.contains_key(key)).collect();
        let keys: Vec<_> = keys.into_iter().cloned().collect();
        self.0.extend(keys.iter().map(|key| (key.clone(), None)));
        if keys.len() > CONFIRMED_ENDS_MAX {
            let topics: BTreeSet<&Str> = keys.iter().map(|(topic, _)| topic).collect();
            let only = topics.first().filter(|_| topics.len() == 1).map(ToString::to_string);
            if let Ok(reports) = reports(admin, &admin.describe_cluster().await?, only, 0..i32::MAX).await {
                let replicas = || reports.values().flat_map(|report| &report.replicas);
                for leader in replicas().filter(|replica| replica.is_leader) {
                    // A deposed leader may not know of its successor yet.
                    let end = self.0.entry((leader.topic.clone(), leader.partition_index)).or_default();
                    *end = Some(leader.end_offset).max(*end);
                }
                return Ok(replicas().count());
            }
        }
        let found = offsets(admin, &keys, OffsetAt::Latest).await?;
        self.0.extend(found.into_iter().map(|(key, end)| (key, Some(end))));
        Ok(ITEMS_PER_OFFSET * keys.len())
    }
}

pub(super) fn group_path(group: &str) -> String {
    format!("/groups/{}", encoded(group))
}

fn list_page(view: &Groups, visit: &Visit, filter: &str) -> Page {
    let body = html! {
        header.title { h1 { "Consumer groups" } (search("Group name", filter, &html! {})) }
        (view.missing.html())
        @if view.groups.total == 0 && !view.missing.is_empty() {
            (empty("The groups cannot be listed", &html! { p { "The " a href="/" { "cluster's page" } " says why." } }))
        } @else if view.groups.total == 0 {
            (empty(if filter.is_empty() { "No consumer groups yet" } else { "No group has this in its name" }, &html! {
                p { (with_code("Start a consumer with a `group.id`. Its group appears here, with its lag.")) }
            }))
        } @else {
            (list_table(view, visit, "Topics", |it| html! {
                @for topic in it.topics.iter().take(TOPICS_NAMED_MAX) { a href=(topic_path(topic)) { (topic) } " " }
                @if it.topic_count > TOPICS_NAMED_MAX { "…" }
            }))
        }
    };
    Page::new("Consumer groups", body)
}

fn consumers_page(view: &Groups, visit: &Visit, filter: &str, topic: &str, partitions: usize) -> Page {
    let body = html! {
        (heading(topic, "Consumers"))
        div.title { p.muted { "Members and lags count only this topic." } (search("Group name", filter, &html! {})) }
        (view.missing.html())
        @if view.groups.total > 0 {
            (list_table(view, visit, "Lag known for", |it| html! { (number(it.measured)) " of " (count(partitions, "partition")) }))
        } @else if !view.missing.is_empty() {
            (empty("The consumers are not known", &html! { p { "None of the groups that were examined reads this topic." } }))
        } @else {
            (empty(if filter.is_empty() { "No group reads this topic" } else { "No group of this topic has this in its name" }, &html! {
                p { "A group appears here when it has a partition or an offset. Consumers without a group cannot be listed." }
            }))
        }
    };
    Page::new(format!("Consumers of {topic}"), body)
}

/// The two lists differ in one column.
fn list_table(view: &Groups, visit: &Visit, column: &str, cell: impl Fn(&Summary) -> Markup) -> Markup {
    html! {
        (table("Consumer groups", &["Group", "Type", "State", ">Members", column, ">Lag", "Trend", "Furthest behind"], &html! {
            @for it in &view.groups.items {
                tr {
                    th.wrap scope="row" { a href=(group_path(&it.group)) { bdi { (it.group) } } }
                    td { (it.kind) }
                    td { (state(&it.state)) }
                    td.n { (number(it.member_count)) }
                    td.wrap.links { (cell(it)) }
                    td.n { b { (lag_text(it)) } }
                    td { (trend(it)) }
                    td.wrap { @if let Some(worst) = &it.furthest_behind {
                        (partition_link(&worst.topic, worst.partition)) ", read by " (readers(worst))
                    } }
                }
            }
        }))
        (view.groups.pager(visit))
    }
}

fn page(view: &Group, visit: &Visit) -> Page {
    let it = &view.summary;
    let points = view.lag_history.iter().map(|sample| (sample.time, Some(sample.lag as f64))).collect();
    let plot = Plot {
        title: "Lag in offsets, while this console was open",
        format: compact,
        width: 1180,
        now: view.lag_history.last().map_or(0, |last| last.time),
        lines: vec![Line { name: "All partitions".to_owned(), points }],
        advice: "No lag was measured. Keep this page open to record it.",
    };
    let body = html! {
        header.title { h1 { a.muted href="/groups" { "Consumer groups" } span.muted { " / " } bdi { (it.group) } } (badge(Tone::Plain, it.kind)) (state(&it.state)) (trend(it)) }
        (explanation(view))
        (view.missing.html())
        (tiles(&[("Lag", lag_text(it)), ("Members", number(it.member_count)), ("Topics", number(it.topic_count)), ("Partitions", number(view.partitions.total))]))
        (plot.html())
        section #members { @if !view.members.is_empty() {
            h2 { "Members" }
            (table("Members", &["Client", "Member id", ">Partitions", ">Lag"], &html! { @for member in &view.members {
                tr {
                    th.wrap scope="row" { (reader(Some(&member.identity))) }
                    td.wrap { code.muted { (member.identity.id) } }
                    td.n { (number(member.partitions)) }
                    td.n { b { (known(member.lag, number)) } }
                }
            } }))
        } }
        section #partitions {
            h2 { "Partitions" }
            (table("Partitions", &["Partition", "Read by", if it.is_share() { ">Start offset" } else { ">Committed offset" }, ">End offset", ">Lag"], &html! {
                @for it in &view.partitions.items {
                    tr {
                        th scope="row" { (partition_link(&it.topic, it.partition)) }
                        td.wrap { (readers(it)) }
                        td.n { (known(it.committed_offset, number)) }
                        td.n { (known(it.end_offset, number)) }
                        td.n { b { (known(it.lag, number)) } }
                    }
                }
            }))
            (view.partitions.pager(visit))
        }
        details #reset .card.action { summary { "Reset offsets" } (reset::form(&it.group, &it.topics)) }
        // A question instead of a field, because the name of a group can have characters that nobody can type.
        details #delete .card.action data-fixed {
            summary { "Delete the group" }
            form.fields method="post" data-api={ "DELETE /api" (group_path(&it.group)) } data-then="/groups"
                data-body=(serde_json::json!({ "confirm": it.group })) data-confirm={ "Delete the group " (it.group) "? This cannot be undone." } {
                p.muted.full { "This deletes its offsets in all topics. Consumers that come back start as a new group, and so skip records or read them again." }
                button.danger { "Delete the group" }
                output {}
            }
        }
    };
    Page::new(format!("Group {}", it.group), body)
}

/// Says who lags, and what to do.
fn explanation(view: &Group) -> Markup {
    let it = &view.summary;
    let (tone, text) = match (&it.furthest_behind, view.members.first().filter(|member| member.lag > Some(0))) {
        _ if it.unmeasured > 0 => (
            Tone::Bad,
            html! {
                "The lag of " (count(it.unmeasured, "partition")) " is not known, because no leader responds. The "
                a href="/" { "cluster's page" } " says why."
            },
        ),
        _ if view.beyond_end > 0 => (
            Tone::Bad,
            html! {
                "In " (count(view.beyond_end, "partition")) ", the committed offset is beyond the end, so consumers may "
                "skip records or read them again. Reset the offsets."
            },
        ),
        (None, _) if it.measured == 0 => {
            (Tone::Plain, html! { "The group has committed no offset yet, so it has no lag to measure." })
        }
        (None, _) if view.uncommitted > 0 => (
            Tone::Plain,
            html! {
                "The group has no offset in " (count(view.uncommitted, "partition")) " of its topics, so the lag there "
                "is not known. It has no lag in the others."
            },
        ),
        (None, _) => (Tone::Good, html! { "The group has caught up." }),
        (Some(Progress { member: Some(_), .. }), _) if it.is_share() => (
            Tone::Warning,
            html! { "The queue has " (known(it.lag, |lag| count(lag, "unfinished record"))) ". If that keeps growing, add consumers to the group." },
        ),
        (Some(Progress { member: Some(_), .. }), Some(member)) => (
            Tone::Warning,
            html! {
                (reader(Some(&member.identity))) " is furthest behind, with a lag of " (known(member.lag, number))
                ". If that keeps growing, check this consumer, or add consumers to the group."
            },
        ),
        (Some(worst), _) => (
            Tone::Warning,
            html! {
                "No member reads " (partition_link(&worst.topic, worst.partition)) ", which has a lag of "
                (known(worst.lag, number)) ". Start a consumer of this group, or reset its offsets."
            },
        ),
    };
    verdict(tone, &text)
}

fn lag_text(group: &Summary) -> String {
    known(group.lag, |lag| format!("{}{}", if group.unmeasured > 0 { "at least " } else { "" }, number(lag)))
}

fn state(state: &str) -> Markup {
    let tone = match state {
        "Stable" => Tone::Good,
        "Empty" => Tone::Plain,
        _ => Tone::Warning,
    };
    badge(tone, state)
}

fn trend(group: &Summary) -> Markup {
    match group.lag_change.filter(|_| group.lag > Some(0)) {
        Some(1..) => badge(Tone::Warning, "lag grows"),
        Some(..0) => badge(Tone::Good, "lag shrinks"),
        Some(0) => badge(Tone::Plain, "lag stays"),
        None => html! {},
    }
}

fn readers(partition: &Progress) -> Markup {
    if partition.member_count > 1 {
        html! { (count(partition.member_count, "member")) }
    } else {
        reader(partition.member.as_ref())
    }
}

fn reader(member: Option<&Identity>) -> Markup {
    html! {
        @if let Some(member) = member { b { bdi { (member.client_id) } } " at " (member.host.trim_start_matches('/')) }
        @else { span.muted { "no member" } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_is_bounded_however_often_and_however_many_groups_are_measured() {
        let history = LagHistory::default();
        let lengths = (0..2 * WINDOW_MS).step_by(400).map(|time| history.record("a", 1, Sample { time, lag: 1 }).len());
        assert!((100..=301).contains(&lengths.max().unwrap()));
        for group in 0..2 * GROUPS_MAX {
            history.record(group, 1, Sample { time: 2 * WINDOW_MS, lag: 1 });
        }
        assert_eq!(history.groups.lock().unwrap().len(), GROUPS_MAX);
        let history = LagHistory::default();
        for (group, second) in (0..100).flat_map(|group| (0..200).map(move |second| (group, second))) {
            history.record(group, 1, Sample { time: 1000 * second, lag: 1 });
        }
        assert!(history.groups.lock().unwrap().values().flatten().count() <= SAMPLES_MAX);
    }
}
