//! Locks and attempts, across failovers and planned transfers.

use std::time::Duration;

use kauri_core::{
    ids::{GroupId, NodeId},
    io::Input,
};
use kauri_protocol::{
    error::ErrorCode,
    messages::{
        FindCoordinatorRequest, ShareAcknowledgeRequest, ShareFetchRequest,
        share_acknowledge::{ACKNOWLEDGE_ACCEPT as ACCEPT, ACKNOWLEDGE_RELEASE as RELEASE, AcknowledgementBatch},
    },
};

use super::{NAME, Session, acquired, alter_request, coordinate, queue, start_and_lag, write};
use crate::{
    client::{self, GROUP, batch_of_bytes, only_part},
    mirrors, transactions,
};

#[test]
fn failover_redelivers_what_was_in_flight_and_costs_no_attempt() {
    let mut world = queue(3, &[], &[10]);
    let mut session = Session::new(&mut world);
    assert_eq!(session.fetch(&mut world, 1), [(0, 9, 1)]);
    assert_eq!(session.acknowledge(&mut world, &[(0, 1, ACCEPT), (4, 5, ACCEPT), (7, 7, RELEASE)]), ErrorCode::None);
    world.kill(world.leader(GROUP).unwrap());
    assert_eq!(Session::new(&mut world).fetch(&mut world, 500), [(2, 3, 1), (6, 6, 1), (7, 7, 2), (8, 9, 1)]);
}

#[test]
fn delivery_state_survives_a_checkpoint_and_a_restart() {
    let mut world = queue(1, &[], &[6]);
    let mut session = Session::new(&mut world);
    session.fetch(&mut world, 500);
    session.acknowledge(&mut world, &[(0, 0, ACCEPT), (1, 2, RELEASE), (3, 4, ACCEPT)]);
    world.input(NodeId(1), Input::Shutdown);
    world.run_until("the node has stopped", |world| world.nodes[&NodeId(1)].shard.is_none());
    world.start(NodeId(1));
    world.run_until_formed();
    assert_eq!(start_and_lag(&mut world), (1, 3));
    assert_eq!(Session::new(&mut world).fetch(&mut world, 500), [(1, 2, 2), (5, 5, 1)]);
}

#[test]
fn the_gaps_of_a_mirror_are_settled_without_delivery() {
    const FAR: i64 = 9_000_000_000;
    let mut mirror = mirrors::Mirror::new(1, &[]);
    mirror.import(0, &[mirrors::at(5, 1), mirrors::at(FAR, 1)]);
    let mut world = mirror.world;
    let connection = world.connect(NodeId(1));
    world.call(connection, &FindCoordinatorRequest { key: NAME.into(), ..Default::default() }, 3);
    coordinate(&mut world, &alter_request(NAME, 0));
    let mut session = Session::new(&mut world);
    for first in [5, FAR] {
        assert_eq!(session.fetch(&mut world, 2), [(first, first + 1, 1)]);
        assert_eq!(session.acknowledge(&mut world, &[(first, first + 1, ACCEPT)]), ErrorCode::None);
    }
    assert_eq!(start_and_lag(&mut world), (FAR + 2, 0));
}

#[test]
fn isolated_leader_confirms_no_acknowledgement() {
    let mut world = queue(3, &[], &[3]);
    let mut session = Session::new(&mut world);
    session.fetch(&mut world, 500);
    world.isolate(world.leader(GROUP).unwrap());
    assert_eq!(session.acknowledge(&mut world, &[(0, 2, ACCEPT)]), ErrorCode::NotLeaderOrFollower);
}

#[test]
fn planned_transfer_waits_for_acknowledgements_and_redelivers_nothing() {
    let mut world = queue(3, &[], &[5]);
    let (leader, mut session) = (world.leader(GROUP).unwrap(), Session::new(&mut world));
    assert_eq!(session.fetch(&mut world, 500), [(0, 4, 1)]);
    world.send(session.connection, &session.next_fetch(500, 30_000), 2);
    world.run_for(Duration::from_millis(100));
    world.input(leader, Input::Shutdown);
    world.run_for(Duration::from_millis(100));
    assert_eq!(acquired(&world.response::<ShareFetchRequest>(session.connection).expect("the fetch has ended")), []);
    write(&mut world, 2);
    assert_eq!(session.fetch(&mut world, 500), [], "nothing more is acquired");
    world.run_for(Duration::from_secs(1));
    session.send(&mut world, &[(0, 4, ACCEPT)]);
    let waited = world.run_until("another node leads", |world| world.leader(GROUP).is_some_and(|it| it != leader));
    assert!(waited < Duration::from_millis(200), "{waited:?}");
    let confirmed = world.response::<ShareAcknowledgeRequest>(session.connection).expect("the old leader responded");
    assert_eq!(confirmed.responses[0].partitions[0].error_code, ErrorCode::None);
    assert_eq!(Session::new(&mut world).fetch(&mut world, 500), [(5, 6, 1)]);
}

#[test]
fn planned_transfer_does_not_wait_for_ever() {
    let mut world = queue(3, &[], &[5]);
    let leader = world.leader(GROUP).unwrap();
    Session::new(&mut world).fetch(&mut world, 500);
    world.input(leader, Input::Shutdown);
    let waited = world.run_until("another node leads", |world| world.leader(GROUP).is_some_and(|it| it != leader));
    assert!((2_000..2_200).contains(&waited.as_millis()), "{waited:?}");
    assert_eq!(Session::new(&mut world).fetch(&mut world, 500), [(0, 4, 1)]);
}

#[test]
fn unacknowledged_record_does_not_stall_its_partition() {
    let mut world = queue(1, &[("share.partition.max.record.locks", "100")], &[50; 6]);
    let mut session = Session::new(&mut world);
    assert_eq!(session.fetch(&mut world, 500), [(0, 99, 1)]);
    assert_eq!(session.fetch(&mut world, 500), [], "no record is acquired beyond the lock limit");
    session.acknowledge(&mut world, &[(1, 99, ACCEPT)]);
    for first in [100, 200] {
        assert_eq!(session.fetch(&mut world, 500), [(first, first + 99, 1)]);
        session.acknowledge(&mut world, &[(first, first + 99, ACCEPT)]);
    }
    assert_eq!(start_and_lag(&mut world), (0, 1));
    assert_eq!(Session::new(&mut world).wait_for(&mut world, 500, 40_000), [(0, 0, 2)], "the record's lock expires");
}

#[test]
fn busy_partition_does_not_starve_one_whose_record_keeps_failing() {
    let mut world = queue(1, &[], &[1]);
    let connection = world.connect(NodeId(1));
    world.call(connection, &client::more_partitions_request(&[(client::TOPIC, 2)]), 3);
    world.run_until_led(GroupId(3));
    let mut start = alter_request(NAME, 0);
    start.topics[0].partitions[0].partition_index = 1;
    assert_eq!(coordinate(&mut world, &start).responses[0].partitions[0].error_code, ErrorCode::None);
    let mut session = Session::new(&mut world);
    for count in 1..=3 {
        assert_eq!(session.fetch(&mut world, 500), [(0, 0, count)]);
        assert_eq!(session.acknowledge(&mut world, &[(0, 0, RELEASE)]), ErrorCode::None);
    }
    // The record is now delivered only alone, and the other partition has a new one for every fetch.
    for expected in [(0, 0, 1), (0, 0, 4)] {
        let written = world.call(connection, &client::produce_parts(-1, vec![(1, client::batch(&["job"]))]), 9);
        assert_eq!(only_part(written).error_code, ErrorCode::None);
        let mut request = session.next_fetch(500, 0);
        request.topics[0].partitions[0].partition_index = 1;
        assert_eq!(acquired(&world.call(session.connection, &request, 2)), [expected]);
    }
}

#[test]
fn backoff_doubles_and_a_new_leader_restarts_it() {
    let mut world = queue(3, &[("kauri.share.backoff.ms", "2000"), ("kauri.share.backoff.max.ms", "5000")], &[1]);
    let mut session = Session::new(&mut world);
    session.fetch(&mut world, 1);
    for (count, seconds) in [(2, 2), (3, 4), (4, 5)] {
        session.acknowledge(&mut world, &[(0, 0, RELEASE)]);
        let released = world.now;
        assert_eq!(session.wait_for(&mut world, 1, 30_000), [(0, 0, count)]);
        assert_eq!(world.now.since(released), Duration::from_secs(seconds));
    }
    session.acknowledge(&mut world, &[(0, 0, RELEASE)]);
    world.kill(world.leader(GROUP).unwrap());
    let mut session = Session::new(&mut world);
    assert_eq!(session.wait_for(&mut world, 1, 4_900), []);
    assert_eq!(session.wait_for(&mut world, 1, 200), [(0, 0, 5)]);
}

#[test]
fn fetch_waits_for_its_minimum_of_bytes() {
    let mut world = queue(1, &[], &[1]);
    let mut session = Session::new(&mut world);
    let (request, asked) = (ShareFetchRequest { min_bytes: 1 << 20, ..session.next_fetch(500, 700) }, world.now);
    assert_eq!(acquired(&world.call(session.connection, &request, 2)), [(0, 0, 1)]);
    assert_eq!(world.now.since(asked), Duration::from_millis(700));
}

#[test]
fn members_that_read_from_disk_at_once_get_different_records() {
    let mut world = queue(1, &[], &[]);
    let connection = world.connect(NodeId(1));
    for fill in 0..40 {
        assert_eq!(world.produce(connection, batch_of_bytes(200_000, fill)).error_code, ErrorCode::None);
    }
    world.run_for(client::A_WHILE);
    let mut sessions: Vec<Session> = (0..4).map(|_| Session::new(&mut world)).collect();
    world.nodes.get_mut(&NodeId(1)).unwrap().disk_stalled = true;
    for session in &mut sessions {
        world.send(session.connection, &session.next_fetch(5, 10_000), 2);
    }
    world.settle();
    assert!(sessions.iter().all(|session| !world.has_response(session.connection)), "the records are on disk");
    world.nodes.get_mut(&NodeId(1)).unwrap().disk_stalled = false;
    let mut all: Vec<_> =
        sessions.iter().flat_map(|it| acquired(&world.wait::<ShareFetchRequest>(it.connection))).collect();
    all.sort_unstable();
    assert_eq!(all, [(0, 4, 1), (5, 9, 1), (10, 14, 1), (15, 19, 1)]);
}

#[test]
fn broker_settles_markers_and_aborted_records() {
    let mut world = queue(1, &[("share.isolation.level", "read_committed")], &[1]);
    let connection = world.connect(NodeId(1));
    world.call(connection, &FindCoordinatorRequest { key: "t".into(), key_type: 1, ..Default::default() }, 3);
    let started = world.call(connection, &transactions::init(30_000), 4);
    let (mut producer, mut session) = ((started.producer_id, started.producer_epoch), Session::new(&mut world));
    assert_eq!(session.fetch(&mut world, 500), [(0, 0, 1)]);
    for is_commit in [false, true, false] {
        let written = world.call(connection, &transactions::produce(producer, 0, "in"), 12);
        assert_eq!(only_part(written).error_code, ErrorCode::None);
        let ended = world.call(connection, &transactions::end(producer, is_commit), 5);
        producer = (ended.producer_id, ended.producer_epoch);
    }
    world.call(connection, &transactions::produce(producer, 0, "open"), 12);
    write(&mut world, 1);
    assert_eq!(session.fetch(&mut world, 500), [(3, 3, 1)]);
    session.acknowledge(&mut world, &[(0, 0, ACCEPT), (3, 3, ACCEPT)]);
    assert_eq!(start_and_lag(&mut world), (7, 2));
}

#[test]
fn fetch_of_no_bytes_only_acknowledges() {
    let mut world = queue(1, &[], &[2, 2, 2]);
    let mut session = Session::new(&mut world);
    assert_eq!(session.fetch(&mut world, 2), [(0, 1, 1)]);
    let mut request = ShareFetchRequest { max_bytes: 0, ..session.next_fetch(500, 0) };
    let accept = AcknowledgementBatch { first_offset: 0, last_offset: 1, acknowledge_types: vec![ACCEPT] };
    request.topics[0].partitions[0].acknowledgement_batches = vec![accept];
    assert_eq!(acquired(&world.call(session.connection, &request, 2)), []);
    assert_eq!(start_and_lag(&mut world), (2, 4));
    let request = ShareFetchRequest { max_bytes: 1, ..session.next_fetch(500, 0) };
    assert_eq!(acquired(&world.call(session.connection, &request, 2)), [(2, 3, 1)]);
}

#[test]
fn idle_members_take_turns() {
    let mut world = queue(1, &[], &[]);
    let mut sessions = [Session::new(&mut world), Session::new(&mut world)];
    for session in &mut sessions {
        world.send(session.connection, &session.next_fetch(1, 20_000), 2);
        world.settle();
    }
    for offset in 0..4 {
        world.settle();
        write(&mut world, 1);
        let session = &mut sessions[offset as usize % 2];
        assert_eq!(acquired(&world.wait::<ShareFetchRequest>(session.connection)), [(offset, offset, 1)]);
        world.send(session.connection, &session.next_fetch(1, 20_000), 2);
    }
}
