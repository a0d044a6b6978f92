//! Tests that the client events of a trace are enough to rebuild the history that the checks use.

use std::{collections::BTreeMap, rc::Rc};

use kauri_core::{ids::Offset, shard::Shard};
use kauri_sim::{
    cluster,
    history::{Commit, Fetched, History, Outcome, Ownership, Partition, Probe, Read, Search, Send, Value},
    plan::{ClientKind, Plan},
    report::{
        trace::{Event, Kind, Trace},
        trace_groups::GroupEvent,
    },
    time::{Instant, Span},
    workload,
    world::World,
};
use slog::{Logger, o};

/// A history rebuilt from trace events.
#[derive(Debug, Default)]
struct RebuiltHistory {
    sends: Vec<Send>,
    reads: Vec<Read>,
    probes: Vec<Probe>,
    searches: Vec<Search>,
    commits: Vec<Commit>,
    fetched: Vec<Fetched>,
    ownerships: Vec<Ownership>,
    processed: Vec<(Partition, Offset, Value)>,
    refusals: Vec<String>,
}

impl RebuiltHistory {
    fn on_event(&mut self, at: Instant, event: &Event) {
        match event.clone() {
            Event::Sent { partition, value } => {
                self.sends.push(Send { partition, value, invoked: at, outcome: Outcome::Unknown });
            }
            Event::Acknowledged { value, offset, .. } => self.conclude(value, Outcome::Acknowledged { offset, at }),
            Event::Failed { value, .. } => self.conclude(value, Outcome::Failed { at }),
            Event::Read { consumer, partition, records, high_watermark, source } => {
                self.reads.push(Read { consumer, partition, at, records, high_watermark, source });
            }
            Event::LatestOffset { partition, requested_at, end } => {
                self.probes.push(Probe { partition, invoked: requested_at, response: Some((at, end)) });
            }
            Event::OffsetForTimestamp { partition, requested_at, sought, found } => {
                self.searches.push(Search { partition, invoked: requested_at, sought, response: Some((at, found)) });
            }
            Event::Refused { what } => self.refusals.push(what),
            Event::Group(event) => self.on_group_event(at, event),
            event => assert!(matches!(event, Event::ClientNote { .. }), "unexpected trace event {event:?}"),
        }
    }

    fn on_group_event(&mut self, at: Instant, event: GroupEvent) {
        match event {
            GroupEvent::CommitSent { partition, position } => {
                self.commits.push(Commit { partition, position, invoked: at, acknowledged: None });
            }
            GroupEvent::Committed { partition, position, requested_at } => {
                let is_match = |commit: &&mut Commit| {
                    (commit.partition, commit.position, commit.invoked) == (partition, position, requested_at)
                };
                self.commits
                    .iter_mut()
                    .find(is_match)
                    .expect("a result follows its request in the trace")
                    .acknowledged = Some(at);
            }
            GroupEvent::CommitFetched { partition, position, requested_at } => {
                self.fetched.push(Fetched { partition, position, invoked: requested_at, at });
            }
            GroupEvent::Owned { group, generation, member, partitions } => {
                self.ownerships.push(Ownership { group, generation, member, partitions, at });
            }
            GroupEvent::Processed { partition, offset, value } => self.processed.push((partition, offset, value)),
            GroupEvent::Left { .. } | GroupEvent::HasOffsets { .. } | GroupEvent::HasCommitted { .. } => {}
        }
    }

    fn conclude(&mut self, value: Value, outcome: Outcome) {
        let mut sends = self.sends.iter_mut().rev();
        sends.find(|send| send.value == value).expect("a result follows its request in the trace").outcome = outcome;
    }
}

fn run(plan: &Plan, trace: Trace) -> History {
    let logger = Logger::root(slog::Discard, o!());
    let mut world = World::<Shard>::new(plan.clone(), workload::clients(plan), logger, trace);
    world.run_until(Instant::default() + plan.chaos).unwrap_or_else(|failure| panic!("seed {}: {failure}", plan.seed));
    world.history().clone()
}

#[test]
fn history_can_be_rebuilt_from_trace_events() {
    let mut found: BTreeMap<&str, usize> = BTreeMap::new();
    for members in [ClientKind::Raw, ClientKind::Sdk] {
        let has_members = |plan: &Plan| plan.workload.members.first().is_some_and(|member| member.client == members);
        let plan = (0..).map(Plan::draw).find(has_members).expect("half of all seeds have a group");
        let mut plan = plan.ending_at(Span::seconds(14), Span::ZERO);
        plan.faults.clear();
        let (trace, events) = Trace::recording(&[Kind::Client]);
        let history = run(&plan, trace);
        let mut rebuilt = RebuiltHistory::default();
        for (at, event) in Rc::try_unwrap(events).expect("the run is over").into_inner() {
            rebuilt.on_event(at, &event);
        }
        assert_eq!(rebuilt.sends, history.sends());
        assert_eq!(rebuilt.reads, history.reads());
        // Responses may arrive out of request order.
        let mut probes: Vec<Probe> =
            history.probes().iter().filter(|probe| probe.response.is_some()).copied().collect();
        // The history does not record the order of two responses in the same instant.
        let order = |probe: &Probe| (probe.response.map(|(at, _)| at), probe.partition);
        probes.sort_by_key(order);
        rebuilt.probes.sort_by_key(order);
        assert_eq!(rebuilt.probes, probes);
        let mut searches: Vec<Search> =
            history.searches().iter().filter(|search| search.response.is_some()).copied().collect();
        searches.sort_by_key(|search| search.response.map(|(at, _)| at));
        assert_eq!(rebuilt.searches, searches);
        assert_eq!(rebuilt.commits, history.commits());
        assert_eq!(rebuilt.fetched, history.fetches_of_commits());
        assert_eq!(rebuilt.ownerships, history.ownerships());
        rebuilt.processed.sort_unstable();
        rebuilt.processed.dedup();
        assert_eq!(rebuilt.processed, history.processed().collect::<Vec<_>>());
        assert_eq!(rebuilt.refusals, history.refusals());
        for (what, count) in [
            ("reads", rebuilt.reads.len()),
            ("probes", probes.len()),
            ("searches", searches.len()),
            ("commits", rebuilt.commits.len()),
            ("ownerships", rebuilt.ownerships.len()),
            ("processed", rebuilt.processed.len()),
        ] {
            *found.entry(what).or_default() += count;
        }
    }
    assert!(found.values().all(|count| *count > 0), "{found:?}");
}

#[test]
fn tracing_does_not_change_a_run() {
    let plan = Plan::draw(3).ending_at(Span::seconds(6), Span::ZERO);
    let (outcome, events) = cluster::record(&plan, &Kind::ALL);
    let untraced = cluster::run(&plan, Logger::root(slog::Discard, o!()), Trace::default());
    assert!(!events.is_empty());
    assert_eq!(outcome.digest, untraced.digest);
}
