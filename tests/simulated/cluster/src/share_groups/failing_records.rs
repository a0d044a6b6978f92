//! Records that fail delay no others, and take none with them.

use std::time::Duration;

use kauri_core::ids::NodeId;
use kauri_protocol::{
    error::ErrorCode,
    messages::{
        ShareFetchRequest,
        create_topics::CreatableReplicaAssignment,
        share_acknowledge::{
            ACKNOWLEDGE_ACCEPT as ACCEPT, ACKNOWLEDGE_REJECT as REJECT, ACKNOWLEDGE_RELEASE as RELEASE,
        },
    },
    wire::Uuid,
};

use super::{NAME, Run, Session, acquired, alter_request, coordinate, queue, start_and_lag, write};
use crate::{
    client::{GROUP, batch, create_request, produce_request},
    world::World,
};

const BACKOFF: (&str, &str) = ("kauri.share.backoff.ms", "20000");

/// Acknowledges all that can be acquired now, with `kinds` in turn by offset. Returns the number of records.
fn work(world: &mut World, kinds: &[i8]) -> i64 {
    let (mut session, mut count) = (Session::new(world), 0);
    loop {
        let mut runs = Vec::new();
        for (first, last, _) in session.fetch(world, 2_000) {
            count += last + 1 - first;
            match kinds {
                [kind] => runs.push((first, last, *kind)),
                _ => runs.extend((first..=last).map(|offset| (offset, offset, kinds[offset as usize % kinds.len()]))),
            }
        }
        if runs.is_empty() {
            return count;
        }
        assert_eq!(session.acknowledge(world, &runs), ErrorCode::None);
    }
}

#[test]
fn records_in_backoff_and_pending_letters_stop_no_others() {
    for kinds in [&[RELEASE][..], &[RELEASE, ACCEPT], &[RELEASE, REJECT, ACCEPT]] {
        let mut world = queue(3, &[BACKOFF, ("errors.deadletterqueue.topic.name", "dlq.missing")], &[1_000; 9]);
        assert_eq!(work(&mut world, kinds), 9_000);
        world.kill(world.leader(GROUP).unwrap());
        write(&mut world, 10);
        assert_eq!(work(&mut world, &[ACCEPT]), 10);
        world.run_for(Duration::from_secs(20));
        assert_eq!(work(&mut world, &[ACCEPT]), 9_000 / kinds.len() as i64);
    }
}

#[test]
fn redeliveries_obey_the_limit_of_locks() {
    let mut world = queue(1, &[BACKOFF, ("share.partition.max.record.locks", "100")], &[50; 6]);
    assert_eq!(work(&mut world, &[RELEASE]), 300);
    let mut session = Session::new(&mut world);
    assert_eq!(session.wait_for(&mut world, 500, 30_000), [(0, 99, 2)]);
    assert_eq!(session.fetch(&mut world, 500), []);
}

#[test]
fn redeliveries_cannot_overfill_the_state_and_a_full_state_empties() {
    let mut world = queue(1, &[BACKOFF], &[2_000; 100]);
    assert_eq!(work(&mut world, &[RELEASE]), 200_000);
    world.run_for(Duration::from_secs(20));
    assert!((140_000..150_000).contains(&work(&mut world, &[RELEASE, ACCEPT])));
    world.run_for(Duration::from_secs(40));
    work(&mut world, &[ACCEPT]);
    assert_eq!(start_and_lag(&mut world), (200_000, 0));
}

#[test]
fn many_delays_end_at_most_a_sixteenth_late() {
    let mut world = queue(1, &[BACKOFF], &[200]);
    let (mut session, began, step) = (Session::new(&mut world), world.now, Duration::from_millis(10));
    session.fetch(&mut world, 500);
    for offset in 0..200 {
        session.acknowledge(&mut world, &[(offset, offset, RELEASE)]);
        world.run_for(step);
    }
    let mut next = 0;
    while next < 200 {
        let (first, last, _) = session.wait_for(&mut world, 500, 30_000)[0];
        let waited = |offset: i64| world.now.since(began + step * offset as u32).as_millis();
        assert!(first == next && waited(last) >= 20_000 && waited(first) <= 21_250, "{first}..={last} is mistimed");
        next = last + 1;
    }
}

/// The worker takes all that it can get before it begins, and record 7 makes it crash or hang.
#[test]
fn poison_record_takes_no_other_with_it() {
    for (limit, hangs) in [("2", false), ("2", true), ("3", false), ("4", true), ("5", false), ("10", false)] {
        let configs = [("share.delivery.count.limit", limit), ("share.record.lock.duration.ms", "1000")];
        let mut world = queue(1, &configs, &[10, 10]);
        let (mut session, mut done) = (Session::new(&mut world), 0);
        while start_and_lag(&mut world).1 > 0 {
            let fetches = std::iter::repeat_with(|| session.fetch(&mut world, 500));
            let held: Vec<_> = fetches.take_while(|runs| !runs.is_empty()).flatten().collect();
            assert_ne!(held, []);
            if held.iter().any(|(first, last, _)| (*first..=*last).contains(&7)) {
                if !hangs {
                    world.close(session.connection);
                }
                world.run_for(Duration::from_secs(2));
                session = Session::new(&mut world);
                continue;
            }
            for (first, last, _) in held {
                assert_eq!(session.acknowledge(&mut world, &[(first, last, ACCEPT)]), ErrorCode::None);
                done += last + 1 - first;
            }
        }
        assert_eq!(done, 19, "wrong number of processed records with a limit of {limit} attempts");
    }
}

/// Like Java's consumer, the worker fetches from all nodes at once. Each node leads a topic with two poison records.
#[test]
fn poison_records_take_none_of_other_nodes_with_them() {
    for limit in [2, 3, 5] {
        let (mut world, topics) = spread_queue(limit);
        let (mut sessions, mut done, mut crashes, began) = (Vec::new(), 0, 0, world.now);
        while world.now.since(began) < Duration::from_secs(60) && done < 3 * 18 {
            if sessions.is_empty() {
                sessions = worker(&mut world, &topics, crashes);
            }
            let held = fetch_from_all(&mut world, &mut sessions);
            if held.iter().flatten().any(|(first, last, _)| [7, 15].iter().any(|it| (first..=last).contains(&it))) {
                sessions.drain(..).for_each(|session| world.close(session.connection));
                crashes += 1;
            }
            for (session, runs) in sessions.iter_mut().zip(held) {
                for (first, last, _) in runs {
                    assert_eq!(session.acknowledge(&mut world, &[(first, last, ACCEPT)]), ErrorCode::None);
                    done += last + 1 - first;
                }
            }
        }
        assert_eq!(done, 3 * 18, "wrong number of processed records with a limit of {limit} attempts");
    }
}

#[test]
fn a_claim_ends_if_the_member_stays_busy_or_the_claiming_node_dies() {
    for dies in [false, true] {
        let (mut world, topics) = spread_queue(2);
        let mut crashed = worker(&mut world, &topics, 0).remove(0);
        crashed.fetch(&mut world, 500);
        world.close(crashed.connection);
        let mut sessions = worker(&mut world, &topics, 1);
        assert_eq!(sessions[1].fetch(&mut world, 5), [(0, 4, 1)]);
        assert_eq!(fetch_from_all(&mut world, &mut sessions[..1]), [[]]);
        assert_eq!(sessions[2].fetch(&mut world, 5), []);
        if dies {
            world.kill(topics[0].1);
        }
        assert_eq!(sessions[2].wait_for(&mut world, 5, if dies { 6_000 } else { 1_100 }), [(0, 4, 1)]);
    }
}

#[test]
fn a_fetch_gets_a_suspect_without_a_wait_and_below_its_minimum_of_bytes() {
    let mut world = queue(3, &[("share.delivery.count.limit", "2")], &[5]);
    let mut crashed = Session::new(&mut world);
    crashed.fetch(&mut world, 500);
    world.close(crashed.connection);
    let mut session = Session::new(&mut world);
    assert_eq!(session.fetch(&mut world, 500), [(0, 0, 2)]);
    session.acknowledge(&mut world, &[(0, 0, ACCEPT)]);
    let (request, began) = (ShareFetchRequest { min_bytes: 1 << 20, ..session.next_fetch(500, 5_000) }, world.now);
    assert_eq!(acquired(&world.call(session.connection, &request, 2)), [(1, 1, 2)]);
    // The client cannot acknowledge while this fetch waits.
    assert_eq!(session.wait_for(&mut world, 500, 5_000), []);
    assert!(world.now.since(began) < Duration::from_millis(100));
}

/// Three nodes, each the leader of one topic with four batches of five records.
fn spread_queue(attempts: u16) -> (World, Vec<(Uuid, NodeId)>) {
    let mut world = queue(3, &[("share.delivery.count.limit", &attempts.to_string())], &[]);
    let topics = [("a", NodeId(1)), ("b", NodeId(2)), ("c", NodeId(3))].map(|(name, leader)| {
        let (connection, mut create) = (world.connect(leader), create_request(&[name], -1, -1));
        create.topics[0].assignments =
            vec![CreatableReplicaAssignment { partition_index: 0, broker_ids: vec![leader.0] }];
        let topic = world.call(connection, &create, 7).topics.remove(0);
        let (mut reset, mut produce) = (alter_request(NAME, 0), produce_request(-1, batch(&["job"; 5])));
        (reset.topics[0].topic_name, produce.topic_data[0].name) = (name.into(), name.into());
        coordinate(&mut world, &reset);
        (0..4).for_each(|_| _ = world.call(connection, &produce, 9));
        (topic.topic_id, leader)
    });
    (world, topics.into())
}

fn worker(world: &mut World, topics: &[(Uuid, NodeId)], number: u32) -> Vec<Session> {
    let session =
        |&(topic, node)| Session { connection: world.connect(node), topic, member: number.to_string(), epoch: 0 };
    topics.iter().map(session).collect()
}

fn fetch_from_all(world: &mut World, sessions: &mut [Session]) -> Vec<Vec<Run<i16>>> {
    for session in &mut *sessions {
        world.send(session.connection, &session.next_fetch(5, 50), 2);
    }
    sessions.iter().map(|session| acquired(&world.wait::<ShareFetchRequest>(session.connection))).collect()
}

#[test]
fn last_attempts_alternate_with_new_records_and_run_concurrently_after_a_release() {
    let mut world = queue(1, &[("share.delivery.count.limit", "2")], &[100, 10]);
    let mut session = Session::new(&mut world);
    session.fetch(&mut world, 100);
    session.acknowledge(&mut world, &[(0, 99, RELEASE)]);
    for expected in [(0, 0, 2), (100, 109, 1), (1, 1, 2), (2, 2, 2)] {
        assert_eq!(session.fetch(&mut world, 500), [expected]);
    }
}
