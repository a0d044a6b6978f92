//! The cluster: what the doctor finds, the nodes with their disks and traffic, and the moves.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_client::admin::{Move, NodeIntent};
use kauri_protocol::messages::{
    DescribeReplicasResponse,
    describe_replicas::{TRAFFIC_INTERVAL_MS, TRAFFIC_INTERVALS},
};
use maud::{Markup, html};
use serde::Serialize;

use super::reports;
use crate::{
    Diagnosis,
    format::{count, known, latency, list, number, rate, size, span},
    html::{Page, Tone, badge, findings, partition_link, table, tiles, verdict, with_code},
    inspect::now_ms,
    plot::{Line, Plot},
    visit::{ListQuery, Missing, Paged, Reply, Visit},
};

/// How many partitions and replicas the doctor reads for each partition, with three replicas.
pub(super) const DOCTOR_ITEMS: usize = 4;

#[derive(Serialize)]
struct Cluster {
    cluster_id: String,
    /// The leader of the metadata group.
    controller: Option<i32>,
    doctor: Option<Diagnosis>,
    nodes: Vec<Node>,
    moves: Paged<PartitionMove>,
    missing: Missing,
}

#[derive(Serialize)]
struct Node {
    node: i32,
    up: bool,
    address: Option<String>,
    rack: Option<String>,
    intent: Option<&'static str>,
    leaders: Option<u64>,
    replicas: Option<u64>,
    bytes: Option<u64>,
    disk: Option<Disk>,
    /// Every complete interval of the last minutes, oldest first.
    traffic: Vec<Traffic>,
}

#[derive(Serialize)]
struct Disk {
    total_bytes: u64,
    usable_bytes: u64,
    full: bool,
}

#[derive(Serialize)]
struct Traffic {
    /// The end of the interval.
    time: i64,
    produced_bytes_per_second: f64,
    fetched_bytes_per_second: f64,
    produce_p50_ms: Option<f64>,
    produce_p99_ms: Option<f64>,
}

#[derive(Serialize)]
struct PartitionMove {
    topic: String,
    partition: i32,
    from: Vec<i32>,
    to: Vec<i32>,
    cause: String,
    running_seconds: Option<u64>,
    bytes: u64,
    bytes_left: u64,
    obstacle: Option<String>,
}

pub(super) async fn show(visit: Visit) -> Reply {
    let (admin, query, mut missing) = (visit.admin()?, visit.query::<ListQuery>()?, Missing::default());
    let (cluster, now) = (admin.describe_cluster().await?, now_ms());
    let (reports, doctor) =
        tokio::join!(reports(&admin, &cluster, None, 0..0), (visit.console.setup.doctor)(admin.clone(), None));
    let reports = missing.optional("Disks, traffic and findings", reports);
    let mut doctor = reports.as_ref().and_then(|_| missing.optional("The findings", doctor));
    let balance = doctor.as_mut().and_then(|doctor| doctor.balance.take());
    if doctor.is_some() && balance.is_none() {
        missing.add("The moves and the nodes' counts are missing: no controller responds".to_owned());
    }

    let metadata = || reports.iter().flatten().filter_map(|(node, report)| Some((*node, report.replicas.first()?)));
    let voters = metadata().flat_map(|(_, report)| &report.voters).map(|voter| voter.node_id).filter(|node| *node >= 0);
    let members = balance.iter().flat_map(|balance| balance.nodes.keys()).chain(cluster.nodes.keys()).copied();
    let node = |node: i32| {
        let (listed, status) = (cluster.nodes.get(&node), balance.as_ref().and_then(|it| it.nodes.get(&node)));
        let report = reports.as_ref().and_then(|reports| reports.get(&node));
        Node {
            node,
            up: if reports.is_some() { report.is_some() } else { listed.is_some() },
            address: listed.map(|listed| format!("{}:{}", listed.host, listed.port)),
            rack: listed.and_then(|listed| listed.rack.as_deref()).map(str::to_owned),
            intent: status.and_then(|status| status.intent).map(NodeIntent::name),
            leaders: status.map(|status| status.leaders),
            replicas: status.map(|status| status.replicas),
            bytes: status.map(|status| status.bytes),
            disk: report.and_then(disk),
            traffic: report.map_or_else(Vec::new, |report| traffic(report, now)),
        }
    };
    let nodes = members.chain(voters).collect::<BTreeSet<_>>().into_iter().map(node).collect();
    let leaders = metadata().filter(|(_, report)| report.is_leader);
    let view = Cluster {
        cluster_id: cluster.cluster_id.to_string(),
        controller: leaders.max_by_key(|(_, report)| report.leader_epoch).map(|(node, _)| node),
        doctor,
        nodes,
        moves: query.page_of(balance.into_iter().flat_map(|balance| balance.moves).map(partition_move).collect()),
        missing,
    };
    visit.show(&view, page)
}

fn disk(report: &DescribeReplicasResponse) -> Option<Disk> {
    let (total_bytes, usable_bytes) = (report.total_bytes.try_into().ok()?, report.usable_bytes.try_into().ok()?);
    Some(Disk { total_bytes, usable_bytes, full: report.is_disk_full })
}

fn traffic(report: &DescribeReplicasResponse, now: i64) -> Vec<Traffic> {
    let busy: BTreeMap<i64, _> = report.traffic.iter().map(|interval| (interval.start_ms, interval)).collect();
    let per_second = |bytes: i64| bytes as f64 * 1000.0 / TRAFFIC_INTERVAL_MS as f64;
    let milliseconds = |micros: i64| (micros >= 0).then(|| micros as f64 / 1000.0);
    let interval = |ago: i64| {
        let start = (now / TRAFFIC_INTERVAL_MS - ago) * TRAFFIC_INTERVAL_MS;
        let found = busy.get(&start);
        Traffic {
            time: start + TRAFFIC_INTERVAL_MS,
            produced_bytes_per_second: found.map_or(0.0, |it| per_second(it.produced_bytes)),
            fetched_bytes_per_second: found.map_or(0.0, |it| per_second(it.fetched_bytes)),
            produce_p50_ms: found.and_then(|it| milliseconds(it.produce_p50_us)),
            produce_p99_ms: found.and_then(|it| milliseconds(it.produce_p99_us)),
        }
    };
    (1..TRAFFIC_INTERVALS).rev().map(interval).collect()
}

fn partition_move(it: Move) -> PartitionMove {
    let Move { topic, partition, from, to, cause, running_for, bytes, bytes_left, obstacle, .. } = it;
    let running_seconds = running_for.map(|time| time.as_secs());
    PartitionMove { topic, partition, from, to, cause, running_seconds, bytes, bytes_left, obstacle }
}

/// Says whether the examined partitions can be written, and then what the doctor has found.
pub(super) fn diagnosis(doctor: Option<&Diagnosis>) -> Markup {
    let Some(doctor) = doctor else { return html! {} };
    let all = count(doctor.partitions, "partition");
    let (tone, text) = match doctor {
        Diagnosis { stopped: 1.., .. } => {
            (Tone::Bad, format!("{} of {all} cannot be written.", number(doctor.stopped)))
        }
        Diagnosis { metadata_stopped: true, .. } => {
            (Tone::Bad, "The metadata cannot be written: topics cannot change, and new producers may get no id.".into())
        }
        Diagnosis { mirrored: 1.., .. } => {
            (Tone::Warning, format!("Mirror topics take no writes of producers: {} of {all}.", number(doctor.mirrored)))
        }
        _ if doctor.findings.is_empty() => {
            (Tone::Good, "Every partition can be written, and all replicas are in sync.".into())
        }
        _ => (Tone::Warning, "Every partition can be written, but something needs attention.".into()),
    };
    html! { (verdict(tone, &html! { (text) })) (findings(&doctor.findings)) }
}

fn page(view: &Cluster, visit: &Visit) -> Page {
    let up = view.nodes.iter().filter(|node| node.up).count();
    let latest = || view.nodes.iter().filter_map(|node| node.traffic.last());
    let sum = |value: fn(&Traffic) -> f64| known(latest().map(value).reduce(|a, b| a + b), rate);
    let partitions = view.doctor.as_ref().map(|doctor| doctor.partitions);
    let plot = |title, format, advice, value: fn(&Traffic) -> Option<f64>| {
        let line = |node: &Node| Line {
            name: format!("Node {}", node.node),
            points: node.traffic.iter().map(|it| (it.time, value(it))).collect(),
        };
        let now = latest().next().map_or(0, |it| it.time);
        Plot { title, format, width: 380, now, lines: view.nodes.iter().map(line).collect(), advice }.html()
    };
    let unwritten = "Nothing was written in the last five minutes. Try `kauri bench produce`.";
    let body = html! {
        header.title { h1 { "Cluster" } code.muted { (view.cluster_id) } }
        (diagnosis(view.doctor.as_ref()))
        (view.missing.html())
        (tiles(&[
            ("Nodes up", format!("{up} of {}", view.nodes.len())),
            ("Partitions, with internal ones", known(partitions, number)),
            ("Produced", sum(|it| it.produced_bytes_per_second)),
            ("Fetched", sum(|it| it.fetched_bytes_per_second)),
        ]))
        @if latest().next().is_some() {
            div #plots .plots {
                (plot("Produced", rate as fn(f64) -> String, unwritten, |it| Some(it.produced_bytes_per_second)))
                (plot("Fetched", rate, "No consumer has fetched in the last five minutes.", |it| Some(it.fetched_bytes_per_second)))
                (plot("Produce latency, 99th percentile", latency, "It appears with the first record.", |it| it.produce_p99_ms))
            }
        }
        section #nodes {
            h2 { "Nodes" }
            (table("Nodes", &["Node", "State", "Address", ">Leads", ">Replicas", ">Stored", "Disk"], &html! {
                @for node in &view.nodes { (node_row(node, view.controller)) }
            }))
        }
        section #moves {
            h2 { "Moves" }
            @if view.moves.total == 0 {
                p.muted { (with_code("No partition is moving. Moves begin when a node joins or leaves, or with `kauri topic reassign`.")) }
            } @else {
                (table("Moves", &["Partition", "From nodes", "To nodes", "Cause", "Progress"], &html! {
                    @for it in &view.moves.items { (move_row(it)) }
                }))
                (view.moves.pager(visit))
            }
        }
    };
    Page::new("Cluster", body).live(DOCTOR_ITEMS * partitions.unwrap_or(0))
}

fn node_row(node: &Node, controller: Option<i32>) -> Markup {
    html! {
        tr id={ "node-" (node.node) } {
            th scope="row" { "Node " (node.node) }
            td {
                @if node.up { (badge(Tone::Good, "up")) } @else { (badge(Tone::Bad, "down")) }
                @if controller == Some(node.node) { " " (badge(Tone::Plain, "controller")) }
                @if let Some(intent) = node.intent.filter(|it| *it != NodeIntent::Active.name()) { " " (badge(Tone::Warning, intent)) }
            }
            td {
                code { (known(node.address.clone(), String::from)) }
                @if let Some(rack) = &node.rack { span.muted { " rack " (rack) } }
            }
            td.n { (known(node.leaders, number)) }
            td.n { (known(node.replicas, number)) }
            td.n { (known(node.bytes, size)) }
            td { @if let Some(disk) = &node.disk {
                meter max=(disk.total_bytes) high=(disk.total_bytes / 10 * 9) optimum="0"
                    value=(disk.total_bytes.saturating_sub(disk.usable_bytes)) aria-label="Used space" {}
                @if disk.full { (badge(Tone::Bad, "full")) }
                @else { span.muted { (size(disk.usable_bytes)) " free of " (size(disk.total_bytes)) } }
            } }
        }
    }
}

fn move_row(it: &PartitionMove) -> Markup {
    html! {
        tr {
            td { (partition_link(&it.topic, it.partition)) }
            td { (list(&it.from)) }
            td { (list(&it.to)) }
            td { (it.cause) }
            td.wrap {
                @if let Some(obstacle) = &it.obstacle { (badge(Tone::Warning, "blocked")) " " (with_code(obstacle)) }
                @else if let Some(seconds) = it.running_seconds {
                    meter max=(it.bytes.max(1)) value=(it.bytes.saturating_sub(it.bytes_left)) aria-label="Copied" {}
                    span.muted { (size(it.bytes_left)) " left after " (span(Duration::from_secs(seconds))) }
                } @else { span.muted { "planned, " (size(it.bytes)) } }
            }
        }
    }
}
