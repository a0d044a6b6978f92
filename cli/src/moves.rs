//! How commands show nodes and moves: tables, JSON, and the progress line.
//!
//! Tables and JSON go to standard output, and progress to standard error.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

pub(super) use kauri_cli_records::text::note;
use kauri_client::admin::{Balance, Move, NodeIntent, NodeStatus};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{progress::ProgressLine, table::table, time::span};

/// The polling interval of commands that watch progress.
pub(super) const WATCH_INTERVAL: Duration = Duration::from_millis(500);
/// The default number of moves in a table.
pub(super) const ROWS_MAX: usize = 20;
/// The rate is the mean over this time.
const RATE_WINDOW: Duration = Duration::from_secs(15);

pub(super) fn nodes_table(balance: &Balance) -> String {
    let row = |(id, node): (&i32, &NodeStatus)| {
        let metadata = match (*id == balance.controller, node.is_voter) {
            (true, _) => "controller",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        let disk = node.total_bytes.zip(node.usable_bytes).filter(|(total, _)| *total > 0).map(|(total, usable)| {
            format!("{}% of {}", u128::from(total.saturating_sub(usable)) * 100 / u128::from(total), size(total))
        });
        let or_dash = |text: Option<String>| text.filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_owned());
        [
            id.to_string(),
            node.down_for.map_or_else(|| "up".to_owned(), |time| format!("down for {}", span(time))),
            intents(node),
            metadata.to_owned(),
            node.replicas.to_string(),
            node.leaders.to_string(),
            size(node.bytes),
            or_dash(disk),
            or_dash(node.traffic.map(|rate| format!("{}/s", size(rate)))),
            or_dash(node.rack.clone()),
            or_dash(node.host.clone()),
            or_dash(Some(node.peer_address.clone())),
        ]
    };
    let head = [
        "NODE",
        "STATE",
        "INTENT",
        "METADATA",
        "REPLICAS",
        "LEADERS",
        "DATA",
        "DISK",
        "TRAFFIC",
        "RACK",
        "HOST",
        "PEER ADDRESS",
    ];
    table(head, balance.nodes.iter().map(row))
}

/// A table of at most `rows` moves, followed by the obstacles of all moves.
pub(super) fn moves_table(moves: &[Move], rows: usize) -> String {
    let row = |it: &Move| {
        let (partition, bytes) = (format!("{}-{}", it.topic, it.partition), size(it.bytes_left));
        [partition, joined(&it.from), joined(&it.to), bytes, state(it).to_owned(), reason(&it.cause).to_owned()]
    };
    let mut text = table(["PARTITION", "FROM", "TO", "TO COPY", "STATE", "REASON"], moves.iter().take(rows).map(row));
    if moves.len() > rows {
        text.push_str(&format!("and {} more\n", moves.len() - rows));
    }
    text + &obstacles(moves).into_values().collect::<String>()
}

/// Maps each distinct obstacle to its line of output.
fn obstacles(moves: &[Move]) -> BTreeMap<String, String> {
    let mut blocked: BTreeMap<&str, (&Move, usize)> = BTreeMap::new();
    for (obstacle, it) in moves.iter().filter_map(|it| Some((it.obstacle.as_deref()?, it))) {
        blocked.entry(obstacle).or_insert((it, 0)).1 += 1;
    }
    let line = |(obstacle, (first, count)): (&str, (&Move, usize))| {
        let others = if count > 1 { format!(" and {} more", count - 1) } else { String::new() };
        (obstacle.to_owned(), format!("blocked: {}-{}{others}: {obstacle}\n", first.topic, first.partition))
    };
    blocked.into_iter().map(line).collect()
}

/// Such as "12 moves, 3.0 GiB to copy".
pub(super) fn total(moves: &[Move]) -> String {
    format!("{}, {} to copy", count(moves.len(), "move"), size(bytes_left(moves)))
}

fn bytes_left(moves: &[Move]) -> u64 {
    moves.iter().map(|it| it.bytes_left).fold(0, u64::saturating_add)
}

fn intent(node: &NodeStatus) -> &'static str {
    node.intent.map_or("unknown", NodeIntent::name)
}

/// Such as "leaving, maintenance, successor 7".
pub(super) fn intents(node: &NodeStatus) -> String {
    let is_also_in_maintenance = node.is_in_maintenance && node.intent != Some(NodeIntent::Maintenance);
    let maintenance = if is_also_in_maintenance { ", maintenance" } else { "" };
    let successor = node.successor.map(|next| format!(", successor {next}")).unwrap_or_default();
    format!("{}{maintenance}{successor}", intent(node))
}

fn state(it: &Move) -> &'static str {
    match (&it.obstacle, it.running_for) {
        (Some(_), _) => "blocked",
        (None, Some(_)) => "running",
        (None, None) => "planned",
    }
}

fn reason(cause: &str) -> &str {
    match cause {
        "repair" => "a node is down for too long",
        "removal" => "a node leaves",
        "restore" => "a removal took a replica",
        "operator" => "an operator asked for it",
        "cancellation" => "its move was cancelled",
        "factor" => "it follows the default replication factor",
        "hosts" => "two replicas are on one host",
        "racks" => "its replicas can be in more racks",
        "disk" => "a disk is fuller than the others",
        "traffic" => "a node has more traffic than the others",
        "replicas" => "replica counts are uneven",
        "leaders" => "leader counts are uneven",
        other => other,
    }
}

pub(super) fn nodes_json(balance: &Balance) -> Value {
    let node = |(id, node): (&i32, &NodeStatus)| {
        json!({
            "node": id,
            "up": node.down_for.is_none(),
            "down_seconds": node.down_for.map(|time| time.as_secs()),
            "intent": intent(node),
            "in_maintenance": node.is_in_maintenance,
            "successor": node.successor,
            "controller": *id == balance.controller,
            "voter": node.is_voter,
            "replicas": node.replicas,
            "leaders": node.leaders,
            "bytes": node.bytes,
            "disk_total_bytes": node.total_bytes,
            "disk_usable_bytes": node.usable_bytes,
            "traffic_bytes_per_second": node.traffic,
            "rack": node.rack,
            "host": node.host,
            "peer_address": node.peer_address,
        })
    };
    balance.nodes.iter().map(node).collect()
}

pub(super) fn balance_json(balance: &Balance) -> Value {
    let one = |it: &Move| {
        json!({
            "topic": it.topic,
            "partition": it.partition,
            "from": it.from,
            "to": it.to,
            "cause": it.cause,
            "state": state(it),
            "running_seconds": it.running_for.map(|time| time.as_secs()),
            "bytes": it.bytes,
            "bytes_left": it.bytes_left,
            "obstacle": it.obstacle,
        })
    };
    json!({
        "mode": balance.mode,
        "pinned_partitions": balance.pinned_partitions,
        "bytes_left": bytes_left(&balance.moves),
        "nodes": nodes_json(balance),
        "moves": balance.moves.iter().map(one).collect::<Value>(),
    })
}

/// The progress of moves. Also reports blocked ones.
pub(super) struct Progress {
    started: Instant,
    display: ProgressLine,
    /// Elapsed times, each with the bytes left to copy.
    samples: VecDeque<(Duration, u64)>,
    obstacles: BTreeMap<String, String>,
}

impl Progress {
    pub(super) fn new() -> Self {
        let (samples, obstacles) = Default::default();
        Self { started: Instant::now(), display: ProgressLine::new(), samples, obstacles }
    }

    /// Updates the progress line. Shows the text `otherwise` if there are no moves.
    pub(super) fn show(&mut self, moves: &[Move], otherwise: &str) {
        let now = self.started.elapsed();
        let obstacles = obstacles(moves);
        let new = obstacles.iter().filter(|(obstacle, _)| !self.obstacles.contains_key(*obstacle));
        new.for_each(|(_, line)| self.display.note(line.trim_end()));
        self.obstacles = obstacles;
        let line = if moves.is_empty() { otherwise.to_owned() } else { self.line(now, moves) };
        self.display.show(&line);
    }

    fn line(&mut self, now: Duration, moves: &[Move]) -> String {
        let left = bytes_left(moves);
        self.samples.retain(|(at, _)| *at + RATE_WINDOW >= now);
        self.samples.push_back((now, left));
        let of = |wanted: &str| moves.iter().filter(|it| state(it) == wanted).count();
        let states = ["running", "planned", "blocked"].into_iter().filter(|state| of(state) > 0);
        let states: Vec<String> = states.map(|state| format!("{} {state}", of(state))).collect();
        let mut line = format!("moves: {}; {} left", states.join(", "), size(left));
        let (since, before) = self.samples[0];
        let rate = (u128::from(before.saturating_sub(left)) * 1000).checked_div(now.saturating_sub(since).as_millis());
        if let Some(rate) = rate.and_then(|rate| u64::try_from(rate).ok()).filter(|rate| *rate > 0) {
            line.push_str(&format!(", {}/s, about {}", size(rate), span(Duration::from_secs(left.div_ceil(rate)))));
        }
        line
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }
}

pub(super) fn size(bytes: u64) -> String {
    let units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
    units.into_iter().find(|(_, shift)| bytes >> shift > 0).map_or_else(
        || format!("{bytes} B"),
        |(unit, shift)| {
            let tenths = (u128::from(bytes) * 10) >> shift;
            format!("{}.{} {unit}", tenths / 10, tenths % 10)
        },
    )
}

pub(super) fn joined(nodes: &[i32]) -> String {
    nodes.iter().map(i32::to_string).collect::<Vec<_>>().join(",")
}

/// Formats node ids as a comma-separated list.
pub(super) fn list<'a>(nodes: impl IntoIterator<Item = &'a i32>) -> String {
    nodes.into_iter().map(i32::to_string).collect::<Vec<_>>().join(", ")
}

pub(super) fn count(number: usize, what: &str) -> String {
    if number == 1 { format!("1 {what}") } else { format!("{number} {what}s") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn moving(partition: i32, bytes_left: u64, obstacle: Option<&str>) -> Move {
        let mut moving = Move::default();
        moving.topic = "orders".to_owned();
        moving.partition = partition;
        moving.from = vec![1, 2, 4];
        moving.to = vec![1, 2, 3];
        moving.cause = "removal".to_owned();
        moving.running_for = Some(Duration::ZERO);
        moving.bytes = 1 << 30;
        moving.bytes_left = bytes_left;
        moving.obstacle = obstacle.map(str::to_owned);
        moving
    }

    #[test]
    fn progress_has_a_rate_once_bytes_were_copied() {
        let mut progress = Progress::new();
        let mut line = |seconds, left| progress.line(Duration::from_secs(seconds), &[moving(0, left, None)]);
        assert_eq!(line(0, 1 << 30), "moves: 1 running; 1.0 GiB left");
        assert_eq!(line(8, 768 << 20), "moves: 1 running; 768.0 MiB left, 32.0 MiB/s, about 24 s");
        assert_eq!(line(9, 2 << 30), "moves: 1 running; 2.0 GiB left", "producers are faster than the move");
    }

    #[test]
    fn an_obstacle_is_named_even_if_its_moves_have_no_row() {
        let moves = [moving(0, 1536, None), moving(1, 0, Some("no room")), moving(2, 0, Some("no room"))];
        let expected = "PARTITION  FROM   TO     TO COPY  STATE    REASON\n\
                        orders-0   1,2,4  1,2,3  1.5 KiB  running  a node leaves\n\
                        and 2 more\n\
                        blocked: orders-1 and 1 more: no room\n";
        assert_eq!(moves_table(&moves, 1), expected);
    }
}
