//! Consumer groups and share groups: who reads what, and how far behind. Lists begin with the largest lag.
//!
//! Invariant: the history of a group's lag belongs to one session, and grows only while that session looks.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, PoisonError},
};

use axum::extract::Path;
use futures_util::future::join_all;
use kauri_client::{
    Admin, Error, Str,
    admin::{GroupDescription, GroupOffsets, GroupType},
    offsets::OffsetAt,
};
use maud::{Markup, html};
use serde::Serialize;

use super::{offsets, reports, reset};
use crate::{
    format::{compact, count, encoded, known, list, number},
    html::{Page, Tone, badge, empty, partition_link, search, table, tiles, topic_path, verdict, with_code},
    inspect::{GROUPS_TOPIC, NODE_TIMEOUT, list_from_coordinators, now_ms},
    plot::{Line, Plot, WINDOW_MS},
    visit::{ListQuery, Missing, Paged, Reply, Visit},
};

/// How many groups the list measures, and how many a session keeps the history of.
const GROUPS_MAX: usize = 500;
/// Measuring a group takes four requests, which cost as much as reading this many partitions.
const ITEMS_PER_GROUP: usize = 40;
/// ListOffsets wakes a partition's Raft group for a round of heartbeats.
const ITEMS_PER_CONFIRMED_END: usize = 15;
/// Beyond this many partitions, their ends come from the reports of the nodes if the user may see those.
const CONFIRMED_ENDS_MAX: usize = 200;
/// The trend compares the lag with that of this long ago.
const TREND_MS: i64 = 30_000;
const TOPICS_NAMED_MAX: usize = 5;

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
    topics: BTreeSet<String>,
    /// The sum over the partitions whose lag is known.
    lag: i64,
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
    lag_history: Vec<Sample>,
    members: Vec<Member>,
    partitions: Paged<Progress>,
}

#[derive(Clone, Serialize)]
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

#[derive(Clone, Serialize)]
struct Identity {
    id: String,
    client_id: String,
    host: String,
}

#[derive(Serialize)]
struct Member {
    #[serde(flatten)]
    identity: Identity,
    partitions: usize,
    lag: i64,
}

/// What the brokers say about a group.
pub(super) struct Found {
    pub(super) description: GroupDescription,
    /// The start offsets of a share group.
    pub(super) committed: GroupOffsets,
    /// The lags of a share group. Its records finish in any order, so they do not follow from the offsets.
    unfinished: Option<GroupOffsets>,
}

#[derive(Clone, Copy, Serialize)]
struct Sample {
    time: i64,
    lag: i64,
}

/// The lags that a session has seen in the last minutes, by group.
#[derive(Default)]
pub(crate) struct LagHistory(Mutex<BTreeMap<String, Vec<Sample>>>);

impl LagHistory {
    /// Adds a sample, and returns the group's history.
    fn record(&self, group: &str, sample: Sample) -> Vec<Sample> {
        let mut groups = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut samples = groups.remove(group).unwrap_or_default();
        // A sample replaces one of the same second.
        samples.retain(|old| (sample.time - WINDOW_MS..sample.time / 1000 * 1000).contains(&old.time));
        samples.push(sample);
        if groups.len() >= GROUPS_MAX {
            let stalest = groups.iter().min_by_key(|(_, samples)| samples.last().map(|last| last.time));
            let stalest = stalest.map(|(name, _)| name.clone()).expect("there are groups");
            groups.remove(&stalest);
        }
        groups.insert(group.to_owned(), samples.clone());
        samples
    }
}

pub(super) async fn show_all(visit: Visit) -> Reply {
    let (admin, query, mut missing) = (visit.admin()?, visit.query::<ListQuery>()?, Missing::default());
    let ask = |admin: Admin, node| async move { admin.list_groups_on(node).await };
    let (mut listed, silent) = list_from_coordinators(&admin, NODE_TIMEOUT, GROUPS_TOPIC, ask).await?;
    if !silent.is_empty() {
        missing.add(format!("Groups may be missing: their coordinators on the nodes {} do not respond", list(silent)));
    }
    let mut items = listed.len();
    listed.dedup_by(|a, b| a.group == b.group);
    listed.retain(|it| query.matches(&it.group));
    if listed.len() > GROUPS_MAX {
        missing.add(format!(
            "Only {GROUPS_MAX} of {} groups are shown, those with members first: filter by name",
            listed.len()
        ));
        listed.sort_by_key(|it| it.state == "Empty");
        listed.truncate(GROUPS_MAX);
    }
    let asked: Vec<_> = listed.iter().map(|it| describe(&admin, &it.group)).collect();
    let (found, failed): (Vec<_>, Vec<_>) = join_all(asked).await.into_iter().partition(Result::is_ok);
    if let Some(Err(error)) = failed.first() {
        missing.add(format!("{} could not be described: {error}", count(failed.len(), "group")));
    }
    let found: Vec<_> = found.into_iter().flatten().collect();
    let ((ends, read), lags) = (ends(&admin, &found).await?, &visit.session()?.lags);
    items += read;
    let mut groups: Vec<Summary> = Vec::new();
    for group in &found {
        items += ITEMS_PER_GROUP + group.committed.len();
        groups.push(measure(group, &ends, lags, &query).summary);
    }
    groups.sort_by_key(|group| Reverse(group.lag));
    let view = Groups { groups: query.page_of(groups), missing };
    visit.show(&view, |view, visit| list_page(view, visit, &query.filter).live(items))
}

pub(super) async fn show(visit: Visit, Path(name): Path<String>) -> Reply {
    let (admin, query) = (visit.admin()?, visit.query::<ListQuery>()?);
    let found = [describe(&admin, &name).await?];
    let (ends, read) = ends(&admin, &found).await?;
    let [group] = &found;
    let view = measure(group, &ends, &visit.session()?.lags, &query);
    visit.show(&view, |view, visit| page(view, visit).live(ITEMS_PER_GROUP + group.committed.len() + read))
}

pub(super) async fn describe(admin: &Admin, group: &str) -> Result<Found, Error> {
    let (description, committed) = tokio::join!(admin.describe_group(group), admin.group_offsets(group));
    let description = description?;
    if description.group_type != GroupType::Share {
        return Ok(Found { description, committed: committed?, unfinished: None });
    }
    let offsets = admin.share_group_offsets(group).await?;
    let committed = offsets.iter().filter_map(|(place, it)| Some((place.clone(), it.start?))).collect();
    let unfinished = offsets.into_iter().filter_map(|(place, it)| Some((place, it.lag?))).collect();
    Ok(Found { description, committed, unfinished: Some(unfinished) })
}

/// The end offsets of the partitions that these groups read, and the cost of finding them in items.
async fn ends(admin: &Admin, groups: &[Found]) -> Result<(GroupOffsets, usize), Error> {
    let mut places = BTreeSet::new();
    for Found { description, committed, .. } in groups {
        places
            .extend(committed.keys().chain(description.members.iter().flat_map(|member| &member.assignment)).cloned());
    }
    if places.len() > CONFIRMED_ENDS_MAX {
        let topics: BTreeSet<&Str> = places.iter().map(|(topic, _)| topic).collect();
        let only = topics.first().filter(|_| topics.len() == 1).map(ToString::to_string);
        if let Ok(reports) = reports(admin, &admin.describe_cluster().await?, only, 0..i32::MAX).await {
            let replicas: Vec<_> = reports.into_values().flat_map(|report| report.replicas).collect();
            let (mut ends, read) = (GroupOffsets::new(), replicas.len());
            for leader in replicas.into_iter().filter(|replica| replica.is_leader) {
                // A deposed leader may not know of its successor yet.
                let end = ends.entry((leader.topic, leader.partition_index)).or_default();
                *end = leader.end_offset.max(*end);
            }
            return Ok((ends, read));
        }
    }
    let places = Vec::from_iter(places);
    Ok((offsets(admin, &places, OffsetAt::Latest).await?, ITEMS_PER_CONFIRMED_END * places.len()))
}

fn measure(
    Found { description, committed, unfinished }: &Found,
    ends: &GroupOffsets,
    history: &LagHistory,
    query: &ListQuery,
) -> Group {
    let lag = |place: &(Str, i32)| match unfinished {
        Some(lags) => lags.get(place).copied(),
        None => Some(ends.get(place)?.saturating_sub(*committed.get(place)?).max(0)),
    };
    let mut readers: BTreeMap<&(Str, i32), Vec<Identity>> = committed.keys().map(|place| (place, Vec::new())).collect();
    let mut members = Vec::new();
    for member in &description.members {
        let identity = Identity {
            id: member.id.to_string(),
            client_id: member.client_id.to_string(),
            host: member.host.to_string(),
        };
        for place in &member.assignment {
            readers.entry(place).or_default().push(identity.clone());
        }
        let lag = member.assignment.iter().filter_map(lag).fold(0, i64::saturating_add);
        members.push(Member { identity, partitions: member.assignment.len(), lag });
    }
    members.sort_by_key(|member| Reverse(member.lag));
    let progress = readers.into_iter().map(|(place, mut readers)| Progress {
        topic: place.0.to_string(),
        partition: place.1,
        committed_offset: committed.get(place).copied(),
        end_offset: ends.get(place).copied(),
        lag: lag(place),
        member_count: readers.len(),
        member: readers.pop(),
    });
    let mut partitions: Vec<Progress> = progress.collect();
    partitions.sort_by_key(|it| Reverse(it.lag));

    let now = Sample { time: now_ms(), lag: partitions.iter().filter_map(|it| it.lag).fold(0, i64::saturating_add) };
    let unmeasured = committed.keys().filter(|place| lag(place).is_none()).count();
    // A partial sum would look as if the lag had dropped.
    let lag_history = if unmeasured == 0 { history.record(&description.group, now) } else { Vec::new() };
    let earlier = lag_history.split_last().map_or(&[][..], |(_, earlier)| earlier);
    let earlier = earlier.iter().rfind(|it| now.time - it.time >= TREND_MS).or(earlier.first());
    let summary = Summary {
        group: description.group.to_string(),
        kind: description.group_type.name(),
        state: description.state.to_string(),
        member_count: members.len(),
        topics: partitions.iter().map(|it| it.topic.clone()).collect(),
        lag: now.lag,
        lag_change: earlier.map(|earlier| now.lag - earlier.lag),
        unmeasured,
        furthest_behind: partitions.first().filter(|it| it.lag > Some(0)).cloned(),
    };
    Group { summary, lag_history, members, partitions: query.page_of(partitions) }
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
            (table("Consumer groups", &["Group", "Type", "State", ">Members", "Topics", ">Lag", "Trend", "Furthest behind"], &html! {
                @for it in &view.groups.items {
                    tr {
                        th.wrap scope="row" { a href=(group_path(&it.group)) { bdi { (it.group) } } }
                        td { (it.kind) }
                        td { (state(&it.state)) }
                        td.n { (number(it.member_count)) }
                        td.wrap.links {
                            @for topic in it.topics.iter().take(TOPICS_NAMED_MAX) { a href=(topic_path(topic)) { (topic) } " " }
                            @if it.topics.len() > TOPICS_NAMED_MAX { "…" }
                        }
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
    };
    Page::new("Consumer groups", body)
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
        (tiles(&[("Lag", lag_text(it)), ("Members", number(it.member_count)), ("Topics", number(it.topics.len())), ("Partitions", number(view.partitions.total))]))
        (plot.html())
        section #members { @if !view.members.is_empty() {
            h2 { "Members" }
            (table("Members", &["Client", "Member id", ">Partitions", ">Lag"], &html! { @for member in &view.members {
                tr {
                    th.wrap scope="row" { (reader(Some(&member.identity))) }
                    td.wrap { code.muted { (member.identity.id) } }
                    td.n { (number(member.partitions)) }
                    td.n { b { (number(member.lag)) } }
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
    };
    Page::new(format!("Group {}", it.group), body)
}

/// Says who lags, and what to do.
fn explanation(view: &Group) -> Markup {
    let it = &view.summary;
    let (tone, text) = match (&it.furthest_behind, view.members.first().filter(|member| member.lag > 0)) {
        _ if it.unmeasured > 0 => (
            Tone::Bad,
            html! {
                "The lag of " (count(it.unmeasured, "partition")) " is not known, because no leader responds. The "
                a href="/" { "cluster's page" } " says why."
            },
        ),
        (None, _) if view.partitions.items.iter().all(|it| it.committed_offset.is_none()) => {
            (Tone::Plain, html! { "The group has committed no offset yet, so it has no lag to measure." })
        }
        (None, _) => (Tone::Good, html! { "The group has caught up." }),
        (Some(Progress { member: Some(_), .. }), _) if it.is_share() => (
            Tone::Warning,
            html! { "The queue has " (count(it.lag, "unfinished record")) ". If that keeps growing, add consumers to the group." },
        ),
        (Some(Progress { member: Some(_), .. }), Some(member)) => (
            Tone::Warning,
            html! {
                (reader(Some(&member.identity))) " is furthest behind, with a lag of " (number(member.lag))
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
    format!("{}{}", if group.unmeasured > 0 { "at least " } else { "" }, number(group.lag))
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
    match group.lag_change.filter(|_| group.lag > 0) {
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
        let lengths = (0..2 * WINDOW_MS).step_by(400).map(|time| history.record("a", Sample { time, lag: 1 }).len());
        assert!((100..=301).contains(&lengths.max().unwrap()));
        for group in 0..2 * GROUPS_MAX {
            history.record(&group.to_string(), Sample { time: 2 * WINDOW_MS, lag: 1 });
        }
        assert_eq!(history.0.lock().unwrap().len(), GROUPS_MAX);
    }
}
