//! Renders a run as an HTML timeline: faults, a lane for each node with the messages between them, and a lane for each
//! client.
//!
//! Invariant: the page is self-contained and shows only events of the run. The caller chooses the time range.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use kauri_core::ids::GroupId;
use serde_json::{Value as Json, json};
use slog::{Logger, o};

use crate::{
    check, cluster,
    history::{Partition, Value},
    plan::{GroupName, Plan},
    report::{
        names::{self, Names},
        trace::{Event, Events, Kind, Replica, Trace, Traced, describe_fault},
    },
    run::Outcome,
    time::{Instant, Span},
    world::node::node_id,
};

const PAGE: &str = include_str!("page.html");
const PLACEHOLDER: &str = "/*RUN*/null";

/// The events of a run that the page shows.
#[derive(Debug, Default)]
pub struct Recording {
    /// The names of the clients' lanes.
    clients: Vec<String>,
    of_cluster: Events,
    of_clients: Vec<(Instant, usize, Event)>,
}

impl Recording {
    pub(crate) fn new(clients: Vec<String>) -> Self {
        Self { clients, ..Self::default() }
    }

    /// Runs a plan.
    pub fn of(plan: &Plan) -> (Outcome, Self) {
        let recording = Rc::new(RefCell::new(Self::new(Names::of(plan).clients().to_vec())));
        let sink = Rc::clone(&recording);
        let trace =
            Trace::to(&Kind::ALL, move |Traced { at, event, client, .. }| sink.borrow_mut().add(at, client, event));
        (cluster::run(plan, Logger::root(slog::Discard, o!()), trace), recording.take())
    }

    pub(crate) fn add(&mut self, at: Instant, client: Option<usize>, event: Event) {
        match client {
            Some(client) => self.of_clients.push((at, client, event)),
            None => self.of_cluster.push((at, event)),
        }
    }

    /// The steps of the records that the failure names. Each lane has each step once.
    fn marks(&self, outcome: &Outcome) -> Vec<Mark> {
        let words = outcome.failure.iter().flat_map(|failure| names::words(&failure.explanation));
        let mut marks = Vec::new();
        for value in BTreeSet::from_iter(words.filter_map(Value::from_name)) {
            let of_cluster = self.of_cluster.iter().map(|(at, event)| (*at, None, event));
            let of_clients = self.of_clients.iter().map(|(at, client, event)| (*at, Some(*client), event));
            marks.extend(
                of_cluster.chain(of_clients).filter_map(|(at, client, event)| Mark::of(value, at, client, event)),
            );
        }
        let mut seen = BTreeSet::new();
        marks.retain(|mark| seen.insert((mark.lane, mark.text.clone())));
        marks.sort_by_key(|mark| mark.at);
        marks
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Node(usize),
    Client(usize),
}

/// A step of a record that the failure names.
struct Mark {
    at: Instant,
    lane: Lane,
    text: String,
}

impl Mark {
    fn of(record: Value, at: Instant, client: Option<usize>, event: &Event) -> Option<Self> {
        let step = match event {
            Event::Sent { value, .. } if *value == record => "sent".to_owned(),
            Event::Failed { value, .. } if *value == record => "failed".to_owned(),
            Event::Acknowledged { value, offset, .. } if *value == record => format!("acknowledged at offset {offset}"),
            Event::Read { records, .. } => {
                let (offset, _) = records.iter().find(|(_, value)| *value == record)?;
                format!("read at offset {offset}")
            }
            Event::Durable { entries, .. } => {
                let entry = entries.iter().find(|entry| entry.values.contains(&record))?;
                format!("on disk in entry {}", entry.index)
            }
            _ => return None,
        };
        let lane = match event {
            Event::Durable { node, .. } => Lane::Node(*node),
            _ => Lane::Client(client?),
        };
        Some(Self { at, lane, text: format!("{record} {step}") })
    }

    fn json(&self) -> Json {
        match self.lane {
            Lane::Node(node) => json!({ "at": seconds(self.at), "node": node, "text": self.text }),
            Lane::Client(client) => json!({ "at": seconds(self.at), "client": client, "text": self.text }),
        }
    }
}

/// The time range and group that the page shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Window {
    pub from: Instant,
    /// The page adds a margin.
    pub to: Instant,
    /// The name of the group that is shown first.
    pub group: String,
}

impl Window {
    /// The least length by default.
    pub const LENGTH: Span = Span::seconds(15);
    /// The time before the first fault, which shows the healthy cluster.
    const BEFORE: Span = Span::seconds(2);
    /// The time after the last fault has ended, which shows the recovery.
    const AFTER: Span = Span::seconds(5);

    /// The time that has all faults, the failure, and the records that the failure names.
    pub fn of(plan: &Plan, outcome: &Outcome, recording: &Recording) -> Self {
        let start = Instant::default();
        let failed = outcome.failure.as_ref().and_then(|failure| failure.at);
        let faults = plan.faults.iter().flat_map(|timed| [start + timed.at, start + timed.at + timed.fault.lasting()]);
        let marks = recording.marks(outcome).into_iter().map(|mark| mark.at);
        let times = BTreeSet::from_iter(faults.chain(marks).chain(failed));
        let first = times.first().copied().unwrap_or(start);
        let last = times.last().copied().unwrap_or(start);
        let to = (last + Self::AFTER).max(start + Self::LENGTH).min(start + outcome.simulated);
        let from = first.0.saturating_sub(Self::BEFORE.0).min(to.0.saturating_sub(Self::LENGTH.0));
        Self { from: Instant(from), to, group: Self::first_group(plan, outcome) }
    }

    /// The group that the failure names, or else a fault. Otherwise a partition, because clients act only on those.
    fn first_group(plan: &Plan, outcome: &Outcome) -> String {
        let names = &outcome.names;
        let of_failure = outcome.failure.iter().filter_map(|failure| names.first_in(&failure.explanation));
        let of_faults = plan.faults.iter().flat_map(|timed| timed.fault.groups()).map(GroupName::to_string);
        let mut candidates = of_failure.map(str::to_owned).chain(of_faults).chain([names.partition(Partition(0))]);
        let known = candidates.find(|candidate| names.groups().any(|name| name == candidate));
        known.unwrap_or_else(|| GroupName::Metadata.to_string())
    }

    fn overlaps(&self, from: Instant, to: Instant) -> bool {
        from <= self.to && to >= self.from
    }
}

/// The lists of objects that the page's script reads.
struct Lists<'a> {
    lists: BTreeMap<&'static str, Vec<Json>>,
    names: &'a Names,
    window: &'a Window,
}

/// Renders the page for a run.
pub fn page(plan: &Plan, outcome: &Outcome, recording: &Recording, window: &Window) -> String {
    let names = ["states", "faults", "leaders", "commits", "messages", "points", "actions", "list"];
    let mut lists = Lists { lists: names.map(|name| (name, Vec::new())).into(), names: &outcome.names, window };
    (0..plan.nodes.len()).for_each(|node| lists.add_states(node, &recording.of_cluster));
    lists.add_replicas(&recording.of_cluster);
    recording.of_cluster.iter().for_each(|(at, event)| lists.add_cluster_event(*at, event));
    for (at, client, event) in recording.of_clients.iter().filter(|(at, ..)| window.overlaps(*at, *at)) {
        lists.add_action(*at, *client, recording.clients.get(*client), event);
    }
    let failure = outcome.failure.as_ref();
    let mut run = json!({
        "seed": plan.seed.to_string(),
        "nodes": plan.nodes.len(),
        "clients": recording.clients,
        "from": seconds(window.from),
        "to": seconds(window.to),
        "ends": seconds(Instant::default() + outcome.simulated),
        "group": window.group,
        "groups": BTreeSet::from_iter(outcome.names.groups()),
        "failure": failure.map(ToString::to_string),
        "rule": failure.and_then(|failure| check::rule(failure.checker)),
        "failed": failure.and_then(|failure| failure.at).map(seconds),
        "marks": recording.marks(outcome).iter().map(Mark::json).collect::<Json>(),
        "skipped": outcome.not_checked.join("; "),
    });
    lists.lists.into_iter().for_each(|(name, objects)| run[name] = objects.into());
    // An escaped `<` cannot close the `<script>` element.
    PAGE.replacen(PLACEHOLDER, &run.to_string().replace('<', "\\u003c"), 1)
}

fn seconds(at: Instant) -> f64 {
    at.0 as f64 / 1e9
}

impl Lists<'_> {
    fn add(&mut self, list: &'static str, object: Json) {
        self.lists.get_mut(list).expect("the list exists").push(object);
    }

    /// Adds a period, if the window shows a part of it.
    fn add_period(&mut self, list: &'static str, (from, to): (Instant, Instant), mut object: Json) {
        if self.window.overlaps(from, to) {
            (object["from"], object["to"]) = (seconds(from).into(), seconds(to.min(self.window.to)).into());
            self.add(list, object);
        }
    }

    fn add_cluster_event(&mut self, at: Instant, event: &Event) {
        if let Event::FaultBegan { fault, injected, .. } = event
            && !injected.is_empty()
        {
            self.add_period("faults", (at, at + fault.lasting()), json!({ "text": describe_fault(fault, injected) }));
        }
        if !self.window.overlaps(at, at) {
            return;
        }
        let (at, text) = (seconds(at), self.names.apply(&event.to_string()));
        let groups = BTreeSet::from_iter(event.groups().into_iter().map(|group| self.names.group(group)));
        match event {
            Event::Message { from, to, sent, spoken } => {
                let (sent, beat) = (sent.map_or(at, seconds), spoken.is_heartbeat());
                let message = json!({
                    "at": at, "sent": sent, "from": from, "to": to, "group": groups.first(), "beat": beat, "text": text,
                });
                self.add("messages", message);
                if beat {
                    return;
                }
            }
            Event::Crashed { node, .. } | Event::Exited { node, .. } | Event::Note { node: Some(node), .. } => {
                self.add("points", json!({ "at": at, "node": node, "text": text }));
            }
            _ => {}
        }
        self.add("list", json!({ "at": at, "groups": groups, "text": text }));
    }

    fn add_action(&mut self, at: Instant, client: usize, name: Option<&String>, event: &Event) {
        let result = match event {
            Event::Failed { .. } | Event::Refused { .. } => "bad",
            Event::Acknowledged { .. } => "good",
            Event::Read { records, .. } if !records.is_empty() => "good",
            _ => "other",
        };
        let text = self.names.apply(&event.to_string());
        // An instance of a service may be named like a partition, such as `orders-0`.
        let without_name = name.and_then(|name| text.strip_prefix(name)).unwrap_or(&text);
        let groups = Vec::from_iter(self.names.first_in(without_name));
        let action = json!({ "at": seconds(at), "client": client, "result": result, "groups": groups, "text": text });
        self.add("actions", action);
    }

    /// When a node was down, starting and serving.
    fn add_states(&mut self, node: usize, events: &Events) {
        let mut state = ("down", format!("node {}: not started", node_id(node)), Instant::default());
        let own = events.iter().filter(|(_, event)| event.kind() == Kind::Process && event.is_of_node(node));
        let changes = own.filter_map(|(at, event)| {
            let next = match event {
                Event::Started { .. } => "starting",
                Event::Reached { what: "serving", .. } => "serving",
                Event::Crashed { .. } | Event::Exited { .. } => "down",
                _ => return None,
            };
            Some((next, self.names.apply(&event.to_string()), *at))
        });
        for next in Vec::from_iter(changes).into_iter().chain([("", String::new(), self.window.to)]) {
            let (name, text, since) = std::mem::replace(&mut state, next);
            self.add_period("states", (since, state.2), json!({ "node": node, "state": name, "text": text }));
        }
    }

    /// The terms of the leaders, and each replica's commit index over time.
    fn add_replicas(&mut self, events: &Events) {
        let mut leads: BTreeMap<(usize, GroupId), (Instant, u64)> = BTreeMap::new();
        let mut ended = Vec::new();
        for (at, event) in events.iter().take_while(|(at, _)| *at <= self.window.to) {
            match event {
                Event::Replica { node, replica: Replica { group, term, is_leader, commit, .. } } => {
                    let key = (*node, *group);
                    if leads.get(&key).is_some_and(|(_, known)| !is_leader || *known != term.0) {
                        ended.extend(leads.remove_entry(&key).map(|lead| (lead, *at)));
                    }
                    if *is_leader {
                        leads.entry(key).or_insert((*at, term.0));
                    }
                    let group = self.names.group(*group);
                    self.add(
                        "commits",
                        json!({ "at": seconds(*at), "node": node, "group": group, "commit": commit.0 }),
                    );
                }
                Event::Crashed { node, .. } | Event::Exited { node, .. } => {
                    ended
                        .extend(leads.iter().filter(|((of, _), _)| of == node).map(|(key, lead)| ((*key, *lead), *at)));
                    leads.retain(|(of, _), _| of != node);
                }
                _ => {}
            }
        }
        let end = self.window.to;
        for (((node, group), (since, term)), until) in ended.into_iter().chain(leads.into_iter().map(|it| (it, end))) {
            let leader = json!({ "node": node, "group": self.names.group(group), "term": term });
            self.add_period("leaders", (since, until), leader);
        }
    }
}
