//! Tests of the broker's part in backups: pauses, reports and holds.

use std::time::Duration;

use kauri_core::{
    ids::{NodeId, Offset},
    io::{DiskSpace, Input},
};
use kauri_protocol::{
    error::ErrorCode,
    messages::{
        CutRequest, CutResponse, FetchRequest, ProduceRequest,
        cut::{CUT_REPLICA, CutLog, OPEN, PAUSE, RELEASE, RENEW, REPORT, RESUME, UNKNOWN_CUT},
        fetch::ReplicaState,
        list_offsets::MAX_TIMESTAMP,
    },
};

use super::{
    client::*,
    compaction::{CONFIGS, frequent_compaction},
    world::World,
};

const CUT: i64 = 7;

fn step(world: &mut World, node: NodeId, step: i8, token: i64) -> Result<CutResponse, ErrorCode> {
    let connection = world.connect(node);
    let response =
        world.call(connection, &CutRequest { cut: CUT, step, token, pause_ms: 500, ..Default::default() }, 0);
    if response.error_code.is_ok() { Ok(response) } else { Err(response.error_code) }
}

/// Returns the token.
fn pause(world: &mut World, node: NodeId) -> i64 {
    step(world, node, OPEN, 0).and_then(|_| step(world, node, PAUSE, 0)).unwrap().token
}

/// Returns the report about [`GROUP`].
fn resume(world: &mut World, node: NodeId, token: i64) -> CutLog {
    step(world, node, RESUME, token).unwrap();
    world.settle();
    let logs = step(world, node, REPORT, 0).unwrap().report.logs;
    logs.into_iter().find(|it| it.log == GROUP.0.cast_signed()).unwrap()
}

fn held_values(world: &mut World) -> Result<Vec<String>, ErrorCode> {
    let (leader, replica_state) =
        (world.run_until_led(GROUP), ReplicaState { replica_id: CUT_REPLICA, replica_epoch: CUT });
    let mut request = FetchRequest { replica_state, isolation_level: 1, ..fetch_request(0, 0, 0) };
    request.topics[0].topic_id = world.metadata(leader, &[TOPIC]).topics[0].topic_id;
    let connection = world.connect(leader);
    let data = only_data(world.call(connection, &request, 15));
    if data.error_code.is_ok() { Ok(values_of(&data)) } else { Err(data.error_code) }
}

/// A cut holds the record `before`, which is deleted since. Returns the leader too.
fn with_deleted_record() -> (World, NodeId) {
    let mut world = World::formed(3);
    let leader = world.create_topic(3);
    let producer = world.connect(leader);
    world.produce(producer, batch(&["before"]));
    let token = pause(&mut world, leader);
    world.send(producer, &produce_request(-1, batch(&["during"])), 9);
    world.run_for(Duration::from_millis(100));
    assert!(!world.has_response(producer), "a paused leader appends nothing");
    assert_eq!(resume(&mut world, leader, token).end_offset, 1);
    assert_eq!(only_part(world.wait::<ProduceRequest>(producer)).base_offset, 1);
    assert_eq!(world.delete_records(producer, 1), Ok(1));
    (world, leader)
}

#[test]
fn only_the_backup_reads_deleted_records_also_from_a_new_leader_until_its_lease_ends() {
    let (mut world, leader) = with_deleted_record();
    let consumer = world.connect(leader);
    assert_eq!(world.fetch(consumer, 0).error_code, ErrorCode::OffsetOutOfRange);
    assert_eq!([0, MAX_TIMESTAMP].map(|time| world.list_offset(leader, time).offset), [1, 1]);
    world.kill(leader);
    let leader = world.run_until_led(GROUP);
    for _ in 0..3 {
        world.run_for(Duration::from_secs(40));
        step(&mut world, leader, RENEW, 0).unwrap();
    }
    assert_eq!(held_values(&mut world).unwrap(), ["before"]);
    world.run_for(Duration::from_secs(61));
    assert_eq!(held_values(&mut world), Err(UNKNOWN_CUT));
}

#[test]
fn a_hold_gives_way_to_a_filling_disk() {
    let (mut world, leader) = with_deleted_record();
    world.input(leader, Input::DiskSpace(DiskSpace { total_bytes: 100 << 30, free_bytes: 4 << 30 }));
    world.run_for(Duration::from_secs(1));
    assert_eq!(held_values(&mut world), Err(UNKNOWN_CUT));
}

#[test]
fn a_pause_ends_by_itself_and_takes_at_most_a_twentieth_of_the_time() {
    let mut world = World::formed(1);
    let node = world.create_topic(1);
    let (token, producer) = (pause(&mut world, node), world.connect(node));
    assert_eq!(step(&mut world, node, RESUME, token + 1), Err(UNKNOWN_CUT));
    assert_eq!(world.produce(producer, batch(&["late"])).error_code, ErrorCode::None);
    assert_eq!(step(&mut world, node, RESUME, token), Err(UNKNOWN_CUT));
    world.run_for(Duration::from_secs(9));
    assert_eq!(step(&mut world, node, OPEN, 0), Err(ErrorCode::ThrottlingQuotaExceeded));
    world.run_for(Duration::from_secs(1));
    pause(&mut world, node);
}

#[test]
fn compaction_waits_for_the_release() {
    let mut world = World::formed_with(3, frequent_compaction);
    let leader = world.create_topic_with(&CONFIGS);
    world.put(leader, 0, Some("key"), Some("at the cut"));
    let token = pause(&mut world, leader);
    resume(&mut world, leader, token);
    for time in [10, 20, 30] {
        world.put(leader, time, Some("key"), Some("later"));
    }
    world.run_for(Duration::from_secs(10));
    assert_eq!(world.groups(leader)[&GROUP].compacted_until, Offset(0));
    assert_eq!(held_values(&mut world).unwrap(), ["at the cut"]);
    step(&mut world, leader, RELEASE, 0).unwrap();
    world.run_until_compacted(3);
}
