//! The list of topics with their sizes and health, and the creation of a topic.

use std::collections::BTreeMap;

use axum::{Json, http::StatusCode, response::IntoResponse};
use kauri_client::{
    Admin, NewTopic, Str,
    admin::{LogDirectory, TopicDescription},
};
use maud::{Markup, html};
use serde::{Deserialize, Serialize};

use super::{CHANGE_TIMEOUT, done};
use crate::{
    format::{known, number, size},
    html::{Page, Tone, badge, empty, search, table, topic_path, with_code},
    inspect::{Mirror, NODE_TIMEOUT, mirrors, query_nodes},
    visit::{ListQuery, Missing, Paged, Reply, Visit},
};

#[derive(Serialize)]
struct Topics {
    topics: Paged<Topic>,
    missing: Missing,
}

#[derive(Serialize)]
struct Topic {
    name: String,
    internal: bool,
    mirror: Option<Mirror>,
    partitions: usize,
    replication_factor: usize,
    /// Of the largest replica of each partition.
    bytes: Option<u64>,
    leaderless: usize,
    under_replicated: usize,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Options {
    internal: bool,
}

pub(super) async fn show(visit: Visit) -> Reply {
    let (admin, query, options) = (visit.admin()?, visit.query::<ListQuery>()?, visit.query::<Options>()?);
    let cluster = admin.describe_cluster().await?;
    let request = |admin: Admin, node| async move { admin.describe_log_dirs(node).await };
    let (quick, mut missing) = (admin.clone().timeout(NODE_TIMEOUT), Missing::default());
    let (all, disks) = tokio::join!(admin.describe_all_topics(), query_nodes(quick.clone(), &cluster, request));
    let disks = missing.optional("The sizes", disks);
    // They need the same permission as the sizes. The request comes last, because it may wait for a controller.
    let mirrors = if disks.is_some() { mirrors(&quick, None).await } else { Ok(BTreeMap::new()) };
    let mut mirrors = missing.optional("The states of mirrors", mirrors).unwrap_or_default();
    let mut all: Vec<TopicDescription> = all?.into_values().flatten().collect();
    let items = all.iter().flat_map(|topic| topic.partitions.values()).map(|it| 1 + it.replicas.len() / 2).sum();
    all.retain(|topic| query.matches(&topic.name) && (options.internal || !topic.is_internal));
    let shown = query.page_of(all);
    let topics = query.paged(
        shown.total,
        shown.items.iter().map(|it| topic(it, mirrors.remove(it.name.as_str()), disks.as_ref())).collect(),
    );
    visit.show(&Topics { topics, missing }, |view, visit| page(view, visit, &query.filter, &options).live(items))
}

/// `disks` has the nodes that respond. Without a majority, the metadata goes on naming the others as leaders.
fn topic(topic: &TopicDescription, mirror: Option<Mirror>, disks: Option<&BTreeMap<i32, Vec<LogDirectory>>>) -> Topic {
    let responds = |node: &i32| disks.is_none_or(|disks| disks.contains_key(node));
    let (led, leaderless): (Vec<_>, Vec<_>) =
        topic.partitions.values().partition(|it| it.leader.as_ref().is_some_and(responds));
    let bytes = |disks: &BTreeMap<i32, Vec<LogDirectory>>| {
        let largest =
            |key: (Str, i32)| disks.values().flatten().filter_map(|it| it.partitions.get(&key).copied()).max();
        topic.partitions.keys().filter_map(|index| largest((topic.name.clone(), *index))).sum()
    };
    Topic {
        name: topic.name.to_string(),
        internal: topic.is_internal,
        mirror,
        partitions: topic.partitions.len(),
        replication_factor: topic.partitions.values().map(|it| it.replicas.len()).min().unwrap_or(0),
        bytes: disks.map(bytes),
        leaderless: leaderless.len(),
        under_replicated: led
            .iter()
            .filter(|it| it.in_sync.iter().filter(|node| responds(node)).count() < it.replicas.len())
            .count(),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CreateTopic {
    name: String,
    partitions: Option<i32>,
    replication_factor: Option<i16>,
    #[serde(default)]
    settings: BTreeMap<String, String>,
}

pub(super) async fn create(visit: Visit, Json(creation): Json<CreateTopic>) -> Reply {
    let CreateTopic { name, partitions, replication_factor, settings: configs } = creation;
    let mut topic = NewTopic::new(&name);
    topic.partitions = partitions;
    topic.replication_factor = replication_factor;
    topic.configs = configs;
    visit.admin()?.timeout(CHANGE_TIMEOUT).create_topic(topic).await?;
    Ok((StatusCode::CREATED, done(&format!("The topic {name} was created."))?).into_response())
}

fn page(view: &Topics, visit: &Visit, filter: &str, options: &Options) -> Page {
    let internal = html! {
        label.check { input type="checkbox" name="internal" value="true" checked[options.internal]; "Internal topics" }
    };
    let body = html! {
        header.title { h1 { "Topics" } (search("Topic name", filter, &internal)) }
        details #create .card.action { summary { "Create a topic" } (creation_form()) }
        (view.missing.html())
        @if view.topics.total > 0 {
            (table("Topics", &["Topic", "State", ">Partitions", ">Replicas", ">Size", "Open"], &html! {
                @for topic in &view.topics.items { (row(topic)) }
            }))
            (view.topics.pager(visit))
        } @else if filter.is_empty() {
            (empty("No topics yet", &html! {
                p { (with_code("Create one above, or write to a new one: `echo hello | kauri produce greetings`")) }
                @if visit.console.setup.security.is_some() { p { "You see only the topics that your ACLs let you describe." } }
            }))
        } @else {
            (empty("No topic has this in its name", &html! { p { a href="/topics" { "Show all topics" } } }))
        }
    };
    Page::new("Topics", body)
}

fn row(topic: &Topic) -> Markup {
    let path = topic_path(&topic.name);
    html! {
        tr id={ "topic-" (topic.name) } {
            th scope="row" { a href=(path) { (topic.name) } @if topic.internal { " " (badge(Tone::Plain, "internal")) } }
            td {
                @if let Some(mirror) = &topic.mirror { (badge(Tone::Warning, mirror.state)) " " }
                @if topic.leaderless > 0 { (badge(Tone::Bad, &format!("{} without a leader", number(topic.leaderless)))) " " }
                @if topic.under_replicated > 0 { (badge(Tone::Warning, &format!("{} under-replicated", number(topic.under_replicated)))) }
                @if topic.leaderless + topic.under_replicated == 0 { (badge(Tone::Good, "in sync")) }
            }
            td.n { (number(topic.partitions)) }
            td.n { (topic.replication_factor) }
            td.n { (known(topic.bytes, size)) }
            td { a href={ (path) "/records" } aria-label={ "Records of " (topic.name) } { "Records" } }
        }
    }
}

fn creation_form() -> Markup {
    html! {
        form.fields method="post" data-api="POST /api/topics" data-then="/topics/{name}" {
            label.wide { "Name" input name="name" required maxlength="249" autocomplete="off"; }
            label { "Partitions" input name="partitions" type="number" min="1" placeholder="default"; }
            label { "Replication factor" input name="replication_factor" type="number" min="1" placeholder="default"; }
            label { "Cleanup"
                select name="cleanup.policy" data-in="settings" {
                    option value="" { "default" }
                    option value="delete" { "delete old records" }
                    option value="compact" { "keep the last of each key" }
                }
            }
            button.primary { "Create" }
            output {}
        }
    }
}
