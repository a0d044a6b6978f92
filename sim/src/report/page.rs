//! Renders a run as an HTML timeline: a lane per node, faults above the lanes, and messages between them.
//!
//! Invariant: the page is self-contained and shows only events of the run. The caller chooses the time range.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use kauri_core::ids::GroupId;

use crate::{
    history::{Partition, Value},
    plan::Plan,
    report::trace::{Event, Kind, Replica},
    run::Outcome,
    time::{Instant, Span},
};

const PAGE: &str = include_str!("page.html");
const PLACEHOLDER: &str = "/*RUN*/null";

/// The kinds of events that a run must record for the page.
pub const KINDS: &[Kind] = &Kind::ALL;

/// The time range and group that the page shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    pub from: Instant,
    pub to: Instant,
    /// The group that is shown first.
    pub group: GroupId,
}

impl Window {
    /// The default length.
    pub const LENGTH: Span = Span::seconds(15);

    /// The default window: the time before the failure, or else the start of the run.
    pub fn of(outcome: &Outcome) -> Self {
        const AFTER_FAILURE: Span = Span::milliseconds(500);
        let end = Instant::default() + outcome.simulated;
        let failed = outcome.failure.as_ref().map(|failure| failure.at.unwrap_or(end));
        let named = outcome.failure.as_ref().and_then(|failure| named_group(&failure.explanation));
        let group = named.unwrap_or(GroupId::METADATA);
        match failed {
            Some(at) => Self {
                from: Instant(at.since(Instant::default() + Self::LENGTH).0),
                to: (at + AFTER_FAILURE).min(end),
                group,
            },
            None => Self { from: Instant::default(), to: (Instant::default() + Self::LENGTH).min(end), group },
        }
    }
}

/// The first group that a failure message mentions.
fn named_group(explanation: &str) -> Option<GroupId> {
    let (_, rest) = explanation.split_once("group ")?;
    let digits = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
    rest[..digits].parse().ok().map(GroupId)
}

/// Named JavaScript arrays of objects.
#[derive(Default)]
struct Lists(BTreeMap<&'static str, String>);

impl Lists {
    fn add(&mut self, list: &'static str, object: std::fmt::Arguments<'_>) {
        let text = self.0.entry(list).or_default();
        let comma = if text.is_empty() { "" } else { "," };
        write!(text, "{comma}{{{object}}}").expect("writing to a String cannot fail");
    }
}

/// Renders the page for a run's events.
pub fn page(plan: &Plan, outcome: &Outcome, events: &[(Instant, Event)], window: Window) -> String {
    let mut lists = Lists::default();
    let mut groups = BTreeSet::from([window.group.0]);
    states(&mut lists, plan.nodes.len(), events, window);
    faults(&mut lists, events, Instant::default() + outcome.simulated, window);
    replicas(&mut lists, &mut groups, events, window);
    for (at, event) in events.iter().filter(|(at, _)| (window.from..=window.to).contains(at)) {
        let (at, text) = (seconds(*at), quoted(&event.to_string()));
        match event {
            Event::Message { from, to, sent, spoken } => {
                let sent = sent.map_or(at, seconds);
                let group = spoken.envelope.group.0;
                lists.add(
                    "messages",
                    format_args!(
                        "at:{at},sent:{sent},from:{from},to:{to},group:{group},beat:{},text:{text}",
                        spoken.is_heartbeat()
                    ),
                );
                if !spoken.is_heartbeat() {
                    lists.add("list", format_args!("at:{at},group:{group},text:{text}"));
                }
            }
            Event::Crashed { node, .. } | Event::Exited { node, .. } | Event::Note { node: Some(node), .. } => {
                lists.add("points", format_args!("at:{at},node:{node},text:{text}"));
                lists.add("list", format_args!("at:{at},group:null,text:{text}"));
            }
            Event::Replica { replica, .. } => {
                lists.add("list", format_args!("at:{at},group:{},text:{text}", replica.group.0));
            }
            // One write may cover several groups, so list it under each.
            Event::Durable { entries, .. } => {
                for group in entries.iter().map(|entry| entry.group.0).collect::<BTreeSet<_>>() {
                    lists.add("list", format_args!("at:{at},group:{group},text:{text}"));
                }
            }
            _ => lists.add("list", format_args!("at:{at},group:null,text:{text}")),
        }
    }
    let partitions = partitions(events);
    let names: Vec<String> = groups
        .iter()
        .map(|group| {
            let name = match partitions.get(group) {
                Some(partition) => format!("{group} ({partition})"),
                None if *group == GroupId::METADATA.0 => format!("{group} (metadata)"),
                None => group.to_string(),
            };
            quoted(&name)
        })
        .collect();
    let failure = outcome.failure.as_ref();
    let mut run = format!(
        "{{seed:{},nodes:{},from:{},to:{},ends:{},group:{},groups:{:?},names:[{}],failure:{},failed:{}",
        plan.seed,
        plan.nodes.len(),
        seconds(window.from),
        seconds(window.to),
        seconds(Instant::default() + outcome.simulated),
        window.group.0,
        groups.iter().collect::<Vec<_>>(),
        names.join(","),
        failure.map_or("null".to_owned(), |failure| quoted(&failure.to_string())),
        failure.and_then(|failure| failure.at).map_or("null".to_owned(), |at| seconds(at).to_string()),
    );
    write!(run, ",skipped:{}", quoted(&outcome.not_checked.join("; "))).expect("writing to a String cannot fail");
    for list in ["states", "faults", "leaders", "commits", "messages", "points", "list"] {
        let objects = lists.0.remove(list).unwrap_or_default();
        write!(run, ",{list}:[{objects}]").expect("writing to a String cannot fail");
    }
    run.push('}');
    PAGE.replacen(PLACEHOLDER, &run, 1)
}

/// Quotes `text` as a JavaScript string, escaping `<` so that it cannot close the `<script>` element.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string().replace('<', "\\u003c")
}

fn seconds(at: Instant) -> f64 {
    at.0 as f64 / 1e9
}

/// When each node was down, starting and serving.
fn states(lists: &mut Lists, nodes: usize, events: &[(Instant, Event)], window: Window) {
    for node in 0..nodes {
        let mut state = ("down", "not started".to_owned(), Instant::default());
        let ends = events.iter().filter(|(_, event)| event.kind() == Kind::Process && event.is_of_node(node));
        let changes = ends.filter_map(|(at, event)| {
            let next = match event {
                Event::Started { .. } => "starting",
                Event::Reached { what: "serving", .. } => "serving",
                Event::Crashed { .. } | Event::Exited { .. } => "down",
                _ => return None,
            };
            Some((next, event.to_string(), *at))
        });
        for next in changes.chain([("", String::new(), window.to)]) {
            let (name, text, since) = std::mem::replace(&mut state, next);
            if state.2 >= window.from && since <= window.to {
                let text = quoted(&text);
                lists.add(
                    "states",
                    format_args!(
                        "node:{node},state:\"{name}\",from:{},to:{},text:{text}",
                        seconds(since),
                        seconds(state.2)
                    ),
                );
            }
        }
    }
}

fn faults(lists: &mut Lists, events: &[(Instant, Event)], end: Instant, window: Window) {
    for (at, event) in events {
        let Event::FaultBegan { fault, .. } = event else { continue };
        let to = (*at + fault.lasting()).min(end);
        if *at <= window.to && to >= window.from {
            let text = quoted(&fault.to_string());
            lists.add("faults", format_args!("from:{},to:{},text:{text}", seconds(*at), seconds(to)));
        }
    }
}

/// Maps each group to its partition, inferred from the records in its log.
fn partitions(events: &[(Instant, Event)]) -> BTreeMap<u64, Partition> {
    let sent = events.iter().filter_map(|(_, event)| match event {
        Event::Sent { partition, value } => Some((*value, *partition)),
        _ => None,
    });
    let sent: BTreeMap<Value, Partition> = sent.collect();
    let durable = events.iter().filter_map(|(_, event)| match event {
        Event::Durable { entries, .. } => Some(entries),
        _ => None,
    });
    let groups = durable.flatten().filter_map(|entry| Some((entry.group.0, *sent.get(entry.values.first()?)?)));
    groups.collect()
}

/// Adds the leadership periods and each replica's commit index over time.
fn replicas(lists: &mut Lists, groups: &mut BTreeSet<u64>, events: &[(Instant, Event)], window: Window) {
    let mut leads: BTreeMap<(usize, GroupId), (Instant, u64)> = BTreeMap::new();
    let ended = |lists: &mut Lists, (node, group): (usize, GroupId), (since, term): (Instant, u64), at: Instant| {
        if at >= window.from && since <= window.to {
            let (from, to) = (seconds(since), seconds(at));
            lists.add("leaders", format_args!("node:{node},group:{},term:{term},from:{from},to:{to}", group.0));
        }
    };
    for (at, event) in events.iter().filter(|(at, _)| *at <= window.to) {
        match event {
            Event::Replica { node, replica: Replica { group, term, is_leader, commit, .. } } => {
                groups.insert(group.0);
                let key = (*node, *group);
                let known = leads.get(&key).copied();
                if known.is_some_and(|(_, known)| !is_leader || known != term.0) {
                    ended(lists, key, leads.remove(&key).expect("the replica is a leader"), *at);
                }
                if *is_leader {
                    leads.entry(key).or_insert((*at, term.0));
                }
                lists.add(
                    "commits",
                    format_args!("at:{},node:{node},group:{},commit:{}", seconds(*at), group.0, commit.0),
                );
            }
            Event::Crashed { node, .. } | Event::Exited { node, .. } => {
                let gone: Vec<_> = leads.keys().filter(|(of, _)| of == node).copied().collect();
                for key in gone {
                    ended(lists, key, leads.remove(&key).expect("the replica is a leader"), *at);
                }
            }
            _ => {}
        }
    }
    for (key, lead) in leads {
        ended(lists, key, lead, window.to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_group_of_a_failure_is_shown_first() {
        assert_eq!(named_group("node 1 has applied entry 9 of group 14, and"), Some(GroupId(14)));
        assert_eq!(named_group("entry 9 of group 3"), Some(GroupId(3)));
        assert_eq!(named_group("two records have one offset"), None);
    }

    #[test]
    fn a_string_cannot_end_the_script() {
        assert_eq!(quoted("a \"b\"\n\\</script>"), r#""a \"b\"\n\\\u003c/script>""#);
    }
}
