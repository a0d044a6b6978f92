//! The Raft state of each replica, as its own node reports it. It needs no leader and no controller.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_client::Str;
use kauri_protocol::messages::describe_replicas::METADATA_TOPIC;
use maud::{Markup, html};
use serde::{Deserialize, Serialize};

use super::{reports, topic::heading};
use crate::{
    format::number,
    html::{Page, Tone, badge, partition_link, table, with_code},
    visit::{ListQuery, Paged, Reply, Visit},
};

/// The view reads one page of partitions, so its cost does not depend on the size of the cluster.
const REFRESH: Duration = Duration::from_secs(1);

#[derive(Serialize)]
struct Raft {
    topic: Option<String>,
    /// Whether each node responds.
    nodes: BTreeMap<i32, bool>,
    metadata: Group,
    partitions: Paged<Group>,
}

#[derive(Default, Serialize)]
struct Group {
    topic: String,
    partition: i32,
    /// The serving leader with the highest term.
    leader: Option<i32>,
    voters: BTreeSet<i32>,
    /// By node. Those of nodes that do not respond are missing.
    replicas: BTreeMap<i32, Replica>,
}

#[derive(Serialize)]
struct Replica {
    role: String,
    term: i32,
    last_index: i64,
    commit_index: i64,
    applied_index: i64,
}

#[derive(Deserialize)]
struct Options {
    topic: Option<String>,
}

pub(super) async fn show(visit: Visit) -> Reply {
    let (admin, query, Options { topic }) = (visit.admin()?, visit.query::<ListQuery>()?, visit.query()?);
    let cluster = admin.describe_cluster().await?;
    let reports = reports(&admin, &cluster, topic.clone(), query.positions()).await?;
    let mut groups: BTreeMap<(bool, Str, i32), Group> = BTreeMap::new();
    for (node, response) in &reports {
        for it in &response.replicas {
            let new = || Group { topic: it.topic.to_string(), partition: it.partition_index, ..Group::default() };
            let group =
                groups.entry((it.topic.starts_with("__"), it.topic.clone(), it.partition_index)).or_insert_with(new);
            if it.is_leader && group.leader.is_none_or(|other| group.replicas[&other].term < it.leader_epoch) {
                group.leader = Some(*node);
            }
            group.voters.extend(it.voters.iter().map(|voter| voter.node_id).filter(|node| *node >= 0));
            let replica = Replica {
                role: it.role.to_string(),
                term: it.leader_epoch,
                last_index: it.last_index,
                commit_index: it.commit_index,
                applied_index: it.applied_index,
            };
            group.replicas.insert(*node, replica);
        }
    }
    let nodes = groups.values().flat_map(|group| &group.voters).chain(cluster.nodes.keys());
    let nodes = nodes.map(|node| (*node, reports.contains_key(node))).collect();
    let metadata = groups.remove(&(true, METADATA_TOPIC.into(), 0));
    let metadata = metadata.unwrap_or_else(|| Group { topic: METADATA_TOPIC.to_owned(), ..Group::default() });
    let total = reports.values().map(|response| response.partition_count.unsigned_abs() as usize).max().unwrap_or(0);
    let partitions = query.paged(total, groups.into_values().collect());
    visit.show(&Raft { topic, nodes, metadata, partitions }, page)
}

fn page(view: &Raft, visit: &Visit) -> Page {
    let nodes = view.nodes.iter().map(|(node, up)| format!("Node {node}{}", if *up { "" } else { " (down)" }));
    let nodes: Vec<String> = nodes.collect();
    let headings: Vec<&str> = ["Raft group", "Leader"].into_iter().chain(nodes.iter().map(String::as_str)).collect();
    let body = html! {
        @if let Some(topic) = &view.topic { (heading(topic, "Raft")) } @else { header.title { h1 { "Raft" } } }
        p.muted {
            "Every partition is a Raft group. An entry commits when a majority of the replicas has it on disk. "
            "When a leader fails, the others elect a new one in a higher term."
        }
        (table("Replicas", &headings, &html! {
            (row(&view.metadata, &view.nodes))
            @for group in &view.partitions.items { (row(group, &view.nodes)) }
        }))
        (view.partitions.pager(visit))
        @if view.partitions.total == 0 {
            p.muted { (with_code("There are no partitions to show. Create a topic, for example with `kauri topic create orders`.")) }
        }
    };
    Page::new("Raft", body).every(REFRESH)
}

fn row(group: &Group, nodes: &BTreeMap<i32, bool>) -> Markup {
    html! {
        tr id={ "group-" (group.topic) "-" (group.partition) } {
            th scope="row" { (partition_link(&group.topic, group.partition)) }
            td data-flash { @if let Some(node) = group.leader { "Node " (node) } @else { (badge(Tone::Bad, "none")) } }
            @for (node, up) in nodes {
                td.replica {
                    @if let Some(it) = group.replicas.get(node) {
                        @let tone = match it.role.as_str() { "leader" => Tone::Good, "follower" | "learner" => Tone::Plain, _ => Tone::Warning };
                        (badge(tone, &it.role))
                        " term " b data-flash { (it.term) } " commit " b { (number(it.commit_index)) }
                    } @else if !up && group.voters.contains(node) { (badge(Tone::Bad, "down")) }
                }
            }
        }
    }
}
