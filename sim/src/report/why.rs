//! Reconstructs the path of one record through the cluster from a trace.
//!
//! A record's unique value identifies it in Raft logs, in messages and on disks. Invariant: every step is an event of
//! the run, and repeated steps appear only once.

use std::collections::BTreeSet;

use kauri_core::ids::{GroupId, LogIndex, Offset, Term};

use crate::{
    history::{Partition, Value},
    report::trace::{Durable, Event, Kind, Replica},
    time::Instant,
    world::node::node_id,
};

/// The kinds of events that a run must record for [`timeline`].
pub const KINDS: &[Kind] = &Kind::ALL;

/// One step in a record's path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub at: Instant,
    pub text: String,
}

/// The values acknowledged or read at an offset. There are several only after a bug or a disaster.
pub fn values_at(events: &[(Instant, Event)], wanted: Partition, at: Offset) -> Vec<Value> {
    let mut values = Vec::new();
    for (_, event) in events {
        let observed = match event {
            Event::Acknowledged { partition, value, offset } if (*partition, *offset) == (wanted, at) => Some(*value),
            Event::Read { partition, records, .. } if *partition == wanted => {
                records.iter().find(|(offset, _)| *offset == at).map(|(_, value)| *value)
            }
            _ => None,
        };
        values.extend(observed.filter(|value| !values.contains(value)));
    }
    values
}

/// The steps of a record, in order; none if nobody sent it.
pub fn timeline(events: &[(Instant, Event)], value: Value) -> Vec<Step> {
    let entries = entries_of(events, value);
    let groups: BTreeSet<GroupId> = entries.iter().map(|(group, ..)| *group).collect();
    // The record's entries that have not been overwritten so far.
    let mut surviving = entries.clone();
    let mut observed = BTreeSet::new();
    let mut steps = Vec::new();
    let begins =
        events.iter().position(|(_, event)| matches!(event, Event::Sent { value: sent, .. } if *sent == value));
    for (at, event) in events.iter().skip(begins.unwrap_or(events.len())) {
        if let Event::Durable { entries, .. } = event {
            for written in entries {
                surviving.retain(|(group, index, term)| {
                    (*group, *index) != (written.group, written.index) || written.term <= *term
                });
            }
        }
        for text in describe_event(event, value, (&entries, &surviving), &groups) {
            if observed.insert(text.clone()) {
                steps.push(Step { at: *at, text });
            }
        }
    }
    // Drop node events after the record's own last step.
    let last = steps.iter().rposition(|step| !is_context(&step.text)).map_or(0, |last| last + 1);
    steps.truncate(last);
    steps
}

type Entries = BTreeSet<(GroupId, LogIndex, Term)>;

/// The Raft entries that hold the record; several if its producer retried.
fn entries_of(events: &[(Instant, Event)], value: Value) -> Entries {
    let durable = events.iter().filter_map(|(_, event)| match event {
        Event::Durable { entries, .. } => Some(entries),
        _ => None,
    });
    let holding = durable.flatten().filter(|entry| entry.values.contains(&value));
    holding.map(|Durable { group, index, term, .. }| (*group, *index, *term)).collect()
}

/// Describes what `event` means for the record `value`, one line per step.
fn describe_event(
    event: &Event,
    value: Value,
    (entries, surviving): (&Entries, &Entries),
    groups: &BTreeSet<GroupId>,
) -> Vec<String> {
    let one = |text: String| vec![text];
    match event {
        Event::Sent { value: of, partition } if *of == value => {
            one(format!("its producer sends {value} to {partition}"))
        }
        Event::Acknowledged { value: of, offset, .. } if *of == value => {
            one(format!("its producer hears that it is at offset {offset}"))
        }
        Event::Failed { value: of, .. } if *of == value => one("its producer hears that it is not there".to_owned()),
        Event::Read { consumer, records, .. } => match records.iter().find(|(_, of)| *of == value) {
            Some((offset, _)) => one(format!("consumer {consumer} reads it at offset {offset}")),
            None => Vec::new(),
        },
        Event::Durable { node, entries: durable } => {
            let of_group = durable.iter().flat_map(|entry| {
                let same =
                    entries.iter().filter(move |(group, index, _)| (*group, *index) == (entry.group, entry.index));
                same.map(move |known| (entry, known))
            });
            let describe = |(entry, (_, index, term)): (&Durable, &(GroupId, LogIndex, Term))| {
                let Durable { group, term: written, .. } = entry;
                if written == term {
                    format!("node {} has it on disk: entry {index} of group {group} in term {term}", node_id(*node))
                } else {
                    format!(
                        "node {} writes another entry {index} of group {group}, of term {written}, not of {term}",
                        node_id(*node)
                    )
                }
            };
            of_group.map(describe).collect()
        }
        Event::Message { from, to, spoken, .. } => {
            let has_entry = spoken.entries.is_some_and(|(first, last)| {
                let is_in_message = |(group, index, _): &&(GroupId, LogIndex, Term)| {
                    *group == spoken.envelope.group && (first..=last).contains(index)
                };
                surviving.iter().any(|entry| is_in_message(&entry))
            });
            if has_entry {
                one(format!("node {} gets it from node {}", node_id(*to), node_id(*from)))
            } else {
                Vec::new()
            }
        }
        Event::Replica { node, replica: Replica { group, term, is_leader, commit, applied, .. } } => {
            let mut texts = Vec::new();
            for (_, index, of) in surviving.iter().filter(|entry| entry.0 == *group) {
                if commit >= index && term >= of {
                    texts.push(format!(
                        "node {} knows that entry {index} of group {group} is committed",
                        node_id(*node)
                    ));
                }
                if applied >= index && term >= of {
                    texts.push(format!("node {} has applied entry {index} of group {group}", node_id(*node)));
                }
            }
            if *is_leader && groups.contains(group) {
                texts.push(format!("{CONTEXT}node {} leads group {group} in term {term}", node_id(*node)));
            }
            texts
        }
        Event::Started { .. } | Event::Crashed { .. } | Event::Exited { .. } => one(format!("{CONTEXT}{event}")),
        _ => Vec::new(),
    }
}

/// The indentation of steps that only give context.
const CONTEXT: &str = "  ";

fn is_context(text: &str) -> bool {
    text.starts_with(CONTEXT)
}
