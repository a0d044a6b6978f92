//! Tests of what docs/simulator/experiments.md describes: parameters, rates, roles, message faults and measures.

use kauri_sim::{
    cluster,
    experiment::{self, Measured},
    fault::effect::FaultEffect,
    plan::{Checks, Parameter, Plan, Template},
    report::trace::{Event, Kind},
    time::Span,
};

const DETECTOR: &str = include_str!("../../../../sim/experiments/detector.plan");

/// The cluster and clients of the detector experiment for 20 s, with other settings and faults.
fn text(settings: &str, faults: &str) -> String {
    let is_kept = |line: &&str| !["#", "parameter", "during"].iter().any(|word| line.starts_with(word));
    let lines: Vec<&str> = DETECTOR.lines().filter(is_kept).chain([faults]).collect();
    lines.join("\n").replace("peer_down_after=$detector_timeout", settings).replace("chaos 70s", "chaos 20s")
}

fn plan(settings: &str, faults: &str) -> Plan {
    let plan: Plan = text(settings, faults).parse().unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(plan.to_string().parse().as_ref(), Ok(&plan));
    plan
}

fn measure(settings: &str, faults: &str) -> Measured {
    let measured = experiment::measure(&plan(settings, faults), Span::milliseconds(200));
    assert_eq!(measured.outcome.failure, None);
    measured
}

#[track_caller]
fn assert_between(measured: &Measured, name: &str, least: f64, most: f64) {
    let value = measured.value(name).expect("the metric exists");
    assert!((least..=most).contains(&value), "{name} is {value}");
}

#[test]
fn an_unknown_word_is_refused_with_its_line_and_the_known_words() {
    for (line, unknown, known) in [
        ("prodcer of records", "prodcer", "producer, consumer"),
        ("at 9s crush nodes=1", "crush", "bit-rot"),
        ("at 9s pause node=1 fro=1s", "fro", "node, for"),
        ("at 9s wipe node=1 dwon=1s", "dwon", "node, down"),
        ("at 9s crash nodes=1 kind=hard down=1s", "kind=hard", "process, power"),
        ("at 9s pause node=boss for=1s", "boss", "leader:TOPIC-INDEX"),
        ("at 9s message type=vote action=drop within=1s", "type=vote", "MsgRequestVote"),
        ("during 1s..9s 3/day reset a=1 b=2", "3/day", "N/min"),
        ("at $when reset a=1 b=2", "when", "none"),
    ] {
        let text = text("", line);
        let error = Template::new(&text).and_then(|template| template.plan(0, None)).expect_err(line).to_string();
        let start = format!("line {}: \"{unknown}\" is unknown here; known: ", text.lines().count());
        assert!(error.starts_with(&start) && error[start.len()..].contains(known), "{error}");
    }
    let error = text("", "at 9s pause node=leader:orders-3 for=1s").parse::<Plan>().unwrap_err().to_string();
    assert!(error.contains("names orders-3, which is no partition"), "{error}");
    let error = Template::new(&text("", "parameter idle 1 2")).unwrap_err().to_string();
    assert!(error.ends_with("no line uses this parameter"), "{error}");
}

#[test]
fn a_grid_has_every_combination_and_a_higher_rate_adds_to_the_faults_of_a_lower_one() {
    let mut template = Template::new(DETECTOR).unwrap();
    template
        .vary(Parameter { name: "cuts_per_minute".to_owned(), values: vec!["3".to_owned(), "9".to_owned()] })
        .unwrap();
    assert_eq!((template.points(), template.values(3)), (10, vec!["500ms", "9"]));
    let (few, many) = (template.plan(0, Some(5)).unwrap(), template.plan(3, Some(5)).unwrap());
    assert_eq!((few.seed, few.configuration.peer_down_after), (5, Span::milliseconds(200)));
    assert_eq!((few.faults.len(), many.faults.len()), (3, 9));
    assert!(few.faults.iter().all(|fault| many.faults.contains(fault)));
    assert_ne!(template.plan(0, Some(6)).unwrap().faults, few.faults);
}

#[test]
fn a_role_is_resolved_when_its_fault_begins() {
    let faults = "at 0s pause node=leader:orders-1 for=1s\nat 5s crash nodes=leader:orders-0 kind=process down=1s\n\
                  at 10s cut ways=others>leader:orders-0 for=1s";
    let plan = plan("", faults);
    let (outcome, events) = cluster::record(&plan, &[Kind::Fault, Kind::Replica]);
    assert_eq!(outcome.failure, None);
    let (mut leader, mut hit, mut notes) = (0, Vec::new(), Vec::new());
    for (_, event) in &events {
        match event {
            // The first partition has the first group after the metadata.
            Event::Replica { node, replica } if replica.is_leader && replica.group.0 == 1 => leader = *node,
            Event::FaultBegan { injected, .. } => hit.extend(injected.iter().map(|fault| (leader, fault.sites()))),
            Event::Note { text, .. } => notes.push(text.as_str()),
            _ => {}
        }
    }
    assert_eq!(notes, ["skipped: no node is leader:orders-1"]);
    assert!(hit.len() == 3 && hit.iter().all(|(leader, sites)| sites.last() == Some(leader)), "{hit:?}");
    assert!(hit[0].0 != hit[1].0 && hit[1] != hit[2], "{hit:?}");
    assert_eq!(plan.with_one_partition(0).expect("the plan has three partitions").faults, plan.faults[1..]);
}

#[test]
fn a_fault_with_roles_is_traced_once_with_its_nodes() {
    let plan = Plan { heal: Span::ZERO, ..plan("", "at 5s cut ways=1>others for=1s") };
    let (_, events) = cluster::record(&plan, &[Kind::Fault]);
    let lines = events.iter().map(|(_, event)| event.to_string()).filter(|line| line.contains("cut"));
    let cut = "cut ways=1>others for=1s (ways=1>2, ways=1>3)";
    assert_eq!(Vec::from_iter(lines), [format!("fault: {cut}"), format!("over: {cut}")]);
    assert!(events[0].1.is_of_node(2));
}

#[test]
fn a_message_fault_acts_on_one_message() {
    let arrivals = |action: &str| {
        let fault = format!("at 10s message type=MsgAppend group=orders-0 count=3 action={action} within=5s");
        let (outcome, events) =
            cluster::record(&Plan { heal: Span::ZERO, ..plan("", &fault) }, &[Kind::Fault, Kind::Message]);
        assert_eq!(outcome.fault_effects.of(FaultEffect::Message), 1);
        let (hit, node, text) = events
            .iter()
            .find_map(|(at, event)| match event {
                Event::Note { node, text } => Some((*at, (*node)?, text)),
                _ => None,
            })
            .expect("the trace names the message");
        let is_same = |event: &Event| matches!(event, Event::Message { to, spoken, .. } if *to == node && text.contains(&format!(": {spoken},")));
        let after = events.iter().filter(|(_, event)| is_same(event)).map(|(at, _)| at.since(hit));
        // A retransmission may look the same, but comes at another time.
        after.filter(|after| [Span::ZERO, Span::seconds(1)].contains(after)).collect::<Vec<_>>()
    };
    assert_eq!(arrivals("drop"), []);
    assert_eq!(arrivals("delay for=1s"), [Span::seconds(1)]);
    assert_eq!(arrivals("duplicate for=1s"), [Span::ZERO, Span::seconds(1)]);
}

#[test]
fn a_message_can_crash_its_sender_or_its_receiver() {
    let faults = "at 5s message type=MsgAppend group=orders-0 action=crash-sender for=1s within=1s\n\
                  at 12s message type=MsgAppend group=orders-0 action=crash-receiver for=1s within=1s";
    assert_between(&measure("", faults), "bites_power_loss", 2.0, 2.0);
}

#[test]
fn a_cluster_without_faults_has_no_outage_and_measuring_changes_nothing() {
    let measured = measure("", "");
    for name in ["outages", "outage_ms", "leaderless_ms", "elections", "faults"] {
        assert_between(&measured, name, 0.0, 0.0);
    }
    assert_between(&measured, "produce_p50_ms", 5.0, 15.0);
    assert_eq!(measured.outcome.digest, cluster::run_quietly(&plan("", "")).digest);
}

#[test]
fn the_detectors_timeout_decides_how_long_a_silent_leader_is_missed() {
    for (timeout, milliseconds) in [("300ms", 300.0), ("2s", 2_000.0)] {
        let fault = "at 10s crash nodes=leader:orders-0 kind=power down=8s";
        let measured = measure(&format!("peer_down_after={timeout}"), fault);
        assert_between(&measured, "longest_leaderless_ms", milliseconds - 200.0, milliseconds + 300.0);
        assert_between(&measured, "longest_outage_ms", milliseconds - 200.0, 10_000.0);
        assert_between(&measured, "faults", 1.0, 1.0);
    }
}

/// A turn takes over 150 ms, so an echo is later than the detector's timeout, while no node is silent for that long.
#[test]
fn starved_nodes_keep_their_leaders() {
    let faults = [1, 2, 3].map(|node| format!("at 5s slow-node node={node} factor=150 for=12s")).join("\n");
    let text =
        text("", &("producer\n".repeat(7) + &faults)).replace("node count=3", "node count=3 turn=1ms input=100us");
    let measured = experiment::measure(&text.parse().unwrap(), Span::milliseconds(200));
    assert_eq!(measured.outcome.failure, None);
    assert_between(&measured, "produce_max_ms", 500.0, 5_000.0);
    assert_between(&measured, "elections", 0.0, 0.0);
}

#[test]
fn keepalives_cover_long_turns_but_not_a_hung_core() {
    let with_turns_of = |milliseconds: u32| {
        let fault = format!("at 10s slow-node node=leader:orders-0 factor={milliseconds} for=8s");
        let text = text("", &fault).replace("node count=3", "node count=3 turn=1ms input=1us");
        let measured = experiment::measure(&text.parse().unwrap(), Span::milliseconds(200));
        assert_eq!(measured.outcome.failure, None);
        measured
    };
    assert_between(&with_turns_of(700), "elections", 0.0, 0.0);
    assert_between(&with_turns_of(3_000), "elections", 1.0, 100.0);
}

#[test]
fn a_request_timeout_may_be_shorter_than_the_usual_wait_of_a_fetch() {
    let mut plan = plan("", "");
    plan.behaviour.request_timeout = Some(Span::milliseconds(500));
    assert_eq!(cluster::run_quietly(&plan).failure, None);
}

#[test]
fn a_run_that_ends_without_nodes_does_not_report_that_it_always_had_leaders() {
    let plan = Plan { heal: Span::ZERO, ..plan("", "at 15s crash nodes=1,2,3 kind=power down=10s") };
    assert_eq!(experiment::measure(&plan, Span::milliseconds(200)).value("leaderless_ms"), None);
}

#[test]
fn a_fault_that_could_not_do_what_it_says_is_refused() {
    for (line, expected) in [
        ("at 9s cut ways=any>any for=1s", "names a node twice"),
        ("at 9s reset a=any b=any", "names a node twice"),
        ("at 9s crash nodes=any,any kind=power down=1s", "names a node twice"),
        ("at 9s message type=MsgAppend action=delay within=1s", "needs a time"),
    ] {
        let error = text("", line).parse::<Plan>().expect_err(line).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn heartbeats_follow_the_election_timeout() {
    let heartbeats = |settings| {
        let plan = Plan { heal: Span::ZERO, ..plan(settings, "") };
        let is_match = |event: &Event| matches!(event, Event::Message { spoken, .. } if spoken.is_heartbeat() && spoken.envelope.group.0 == 0);
        cluster::record(&plan, &[Kind::Message])
            .1
            .iter()
            .filter(|(at, event)| at.0 > 5_000_000_000 && is_match(event))
            .count()
    };
    let (usual, fast) = (heartbeats(""), heartbeats("election_timeout=1s"));
    assert!((4 * usual..=6 * usual).contains(&fast), "expected about 5 times {usual} heartbeats, got {fast}");
}

#[test]
fn clients_alone_notice_lost_records_but_not_what_happens_inside() {
    let plan: Plan = include_str!("../../../../sim/experiments/disks-that-forget.plan").parse().unwrap();
    let failure = |checks| cluster::run_quietly(&Plan { checks, ..plan.clone() }).failure.expect("records are lost");
    let (inside, outside) = (failure(Checks::All), failure(Checks::Client));
    assert!(inside.at.is_some() && inside.checker != outside.checker, "{inside}");
    assert!(["acknowledged_lost", "inconsistent_offsets", "never_refused"].contains(&outside.checker), "{outside}");
}

/// The producer is stuck behind its lost batches, so no offset is used twice, and only the loss can fail the run.
#[test]
fn lost_records_fail_a_run_whose_clients_are_stuck() {
    // Three seconds are too few to tell a lost end of the log from a stale high watermark.
    for (client, heal, checker) in
        [("raw", "20s", "acknowledged_lost"), ("sdk", "20s", "acknowledged_lost"), ("raw", "3s", "silent_stop")]
    {
        let text = include_str!("one-disk-that-forgets.plan").replace("heal 20s", &format!("heal {heal}"));
        let text = text.replace("consumer client=raw", &format!("consumer client={client}"));
        let outcome = cluster::run_quietly(&text.parse().unwrap());
        assert_eq!((outcome.healed, outcome.failure.map(|it| it.checker)), (false, Some(checker)), "{client}");
    }
}
