//! One topic: what the doctor finds in it, and its partitions with their replicas, offsets and sizes.

use std::collections::BTreeMap;

use axum::extract::Path;
use kauri_client::admin::OffsetAt;
use maud::{Markup, html};
use serde::Serialize;

use super::{
    cluster::{DOCTOR_ITEMS, diagnosis},
    offsets, reports,
};
use crate::{
    Diagnosis,
    format::{encoded, known, number, size},
    html::{Page, Tone, badge, table, topic_path},
    visit::{ListQuery, Missing, Paged, Reply, Visit},
};

#[derive(Serialize)]
struct Topic {
    name: String,
    internal: bool,
    doctor: Option<Diagnosis>,
    partitions: Paged<Partition>,
    missing: Missing,
}

#[derive(Serialize)]
struct Partition {
    partition: i32,
    leader: Option<i32>,
    replicas: Vec<i32>,
    in_sync: Vec<i32>,
    start_offset: Option<i64>,
    end_offset: Option<i64>,
    /// Of its largest replica.
    bytes: Option<u64>,
    /// In remote storage, and not uploaded yet. `None` unless the topic is tiered and its leader responds.
    remote_bytes: Option<u64>,
    waiting_bytes: Option<u64>,
}

pub(super) async fn show(visit: Visit, Path(name): Path<String>) -> Reply {
    let (admin, query, mut missing) = (visit.admin()?, visit.query::<ListQuery>()?, Missing::default());
    let (cluster, topic) = tokio::try_join!(admin.describe_cluster(), admin.describe_topic(&name))?;
    let shown = query.page_of(topic.partitions.into_iter().collect());
    let led = shown.items.iter().filter(|(_, partition)| partition.leader.is_some());
    let led: Vec<_> = led.map(|(index, _)| (topic.name.clone(), *index)).collect();
    let (starts, ends, reports, doctor) = tokio::join!(
        offsets(&admin, &led, OffsetAt::Earliest),
        offsets(&admin, &led, OffsetAt::Latest),
        reports(&admin, &cluster, Some(name.clone()), query.positions()),
        (visit.console.setup.doctor)(admin.clone(), Some(name.clone())),
    );
    let (starts, ends, reports) = (starts?, ends?, missing.optional("Sizes and findings", reports));
    let doctor = reports.as_ref().and_then(|_| missing.optional("The findings", doctor));
    let (mut sizes, mut tiered) = (BTreeMap::<i32, u64>::new(), BTreeMap::new());
    for replica in reports.iter().flatten().flat_map(|(_, it)| &it.replicas).filter(|it| it.topic == topic.name) {
        let bytes = sizes.entry(replica.partition_index).or_default();
        *bytes = replica.bytes.unsigned_abs().max(*bytes);
        tiered.extend((replica.is_leader && replica.remote_bytes >= 0).then_some((replica.partition_index, replica)));
    }
    // Without a majority the metadata is stale, so believe it only about nodes that respond.
    let responds = |node: &i32| reports.as_ref().is_none_or(|reports| reports.contains_key(node));
    let partitions = shown.items.into_iter().map(|(partition, it)| Partition {
        partition,
        leader: it.leader.filter(responds),
        replicas: it.replicas,
        in_sync: it.in_sync.into_iter().filter(responds).collect(),
        start_offset: starts.get(&(topic.name.clone(), partition)).copied(),
        end_offset: ends.get(&(topic.name.clone(), partition)).copied(),
        bytes: sizes.get(&partition).copied(),
        remote_bytes: tiered.get(&partition).map(|it| it.remote_bytes.unsigned_abs()),
        waiting_bytes: tiered.get(&partition).map(|it| it.waiting_bytes.unsigned_abs()),
    });
    let partitions = query.paged(shown.total, partitions.collect());
    visit.show(&Topic { name, internal: topic.is_internal, doctor, partitions, missing }, page)
}

/// The title of a topic's pages, with links between them.
pub(super) fn heading(name: &str, current: &str) -> Markup {
    let path = topic_path(name);
    let tabs = [
        ("Partitions", path.clone()),
        ("Records", format!("{path}/records")),
        ("Consumers", format!("{path}/consumers")),
        ("Raft", format!("/raft?topic={}", encoded(name))),
        ("Settings", format!("{path}/settings")),
    ];
    html! {
        header.title { h1 { a.muted href="/topics" { "Topics" } span.muted { " / " } (name) } }
        nav.tabs aria-label="Topic" {
            @for (tab, path) in tabs { a href=(path) aria-current=[(tab == current).then_some("page")] { (tab) } }
        }
    }
}

fn page(view: &Topic, visit: &Visit) -> Page {
    let stopping = view.doctor.iter().flat_map(|doctor| &doctor.findings).filter(|finding| finding.stops);
    let causes: BTreeMap<i32, &str> = stopping
        .flat_map(|finding| {
            finding.partitions.iter().filter(|it| it.topic == view.name).map(|it| (it.partition, finding.cause))
        })
        .collect();
    let is_tiered = view.partitions.items.iter().any(|it| it.remote_bytes.is_some());
    let sizes: &[&str] = if is_tiered { &[">Local", ">Remote", ">Not uploaded"] } else { &[">Size"] };
    let headings =
        [&["Partition", "State", "Leader", "Replicas", ">First offset", ">End offset"], sizes, &["Open"]].concat();
    let body = html! {
        (heading(&view.name, "Partitions"))
        (diagnosis(view.doctor.as_ref()))
        (view.missing.html())
        (table("Partitions", &headings, &html! {
            @for it in &view.partitions.items { (row(&view.name, it, causes.get(&it.partition).copied(), is_tiered)) }
        }))
        (view.partitions.pager(visit))
    };
    Page::new(&view.name, body).live((DOCTOR_ITEMS + 1) * view.partitions.total)
}

fn row(topic: &str, it: &Partition, stopped_by: Option<&str>, is_tiered: bool) -> Markup {
    html! {
        tr id={ "partition-" (it.partition) } {
            th scope="row" { (it.partition) }
            td {
                @if let Some(cause) = stopped_by { (badge(Tone::Bad, &format!("cannot be written: {cause}"))) }
                @else if it.leader.is_none() { (badge(Tone::Bad, "no leader")) }
                @else if it.in_sync.len() < it.replicas.len() { (badge(Tone::Warning, "under-replicated")) }
                @else { (badge(Tone::Good, "in sync")) }
            }
            td data-flash { (known(it.leader, |node| format!("Node {node}"))) }
            td { @for node in &it.replicas {
                @if it.in_sync.contains(node) { (badge(Tone::Plain, &node.to_string())) }
                @else { (badge(Tone::Warning, &format!("{node} out of sync"))) }
                " "
            } }
            td.n { (known(it.start_offset, number)) }
            td.n { (known(it.end_offset, number)) }
            td.n { (known(it.bytes, size)) }
            @if is_tiered { td.n { (known(it.remote_bytes, size)) } td.n { (known(it.waiting_bytes, size)) } }
            td { a href={ (topic_path(topic)) "/records?partition=" (it.partition) } { "Records" } }
        }
    }
}
