//! Dead letters: their contents, their cost, the users that they act as, and cycles.

use std::time::Duration;

use kauri_core::{
    ids::{ConnectionId, GroupId, NodeId},
    io::Input,
};
use kauri_protocol::{
    acl::{Operation, Resource},
    error::ErrorCode,
    messages::share_acknowledge::{
        ACKNOWLEDGE_ACCEPT as ACCEPT, ACKNOWLEDGE_REJECT as REJECT, ACKNOWLEDGE_RELEASE as RELEASE,
    },
    records::{BatchBuilder, Batches, Compression, NO_PRODUCER, Record},
    sasl::Mechanism,
};

use super::{
    NAME, Session, acknowledge_request, acquired, alter_request, coordinate, fetch_request, given_up::given_up, queue,
    secured_queue, start_and_lag, write,
};
use crate::{
    access::{all_acls, allow},
    client::{self, GROUP, TOPIC, batch_of_bytes, only_data},
    dynamic_configs,
    logins::NODE,
    world::World,
};

const LETTERS: &str = "dlq.story";
const WITH_LETTERS: [(&str, &str); 2] =
    [("errors.deadletterqueue.topic.name", LETTERS), ("errors.deadletterqueue.copy.record.enable", "true")];

/// Creates the dead letter topic, and waits until all letters are in it.
fn letters(world: &mut World, bytes_max: &str) -> Vec<Record> {
    create_letter_topic(world, LETTERS, bytes_max);
    wait_for_letters(world);
    read_letters(world)
}

fn create_letter_topic(world: &mut World, name: &str, bytes_max: &str) {
    let node = world.run_until_led(GroupId::METADATA);
    let factor = i16::try_from(world.nodes.len()).unwrap();
    assert_eq!(world.create_topics(node, &[name], 1, factor).topics[0].error_code, ErrorCode::None);
    for (key, value) in [("max.message.bytes", bytes_max), ("errors.deadletterqueue.group.enable", "true")] {
        assert_eq!(dynamic_configs::alter(world, (2, name), key, Some(value)), ErrorCode::None);
    }
}

fn wait_for_letters(world: &mut World) -> Duration {
    let leader = world.run_until_led(GROUP);
    world.run_until("no letter is pending", |world| world.metric(leader, "kauri_pending_dead_letters") == 0)
}

fn read_letters(world: &mut World) -> Vec<Record> {
    let (leader, mut request) = (world.run_until_led(GroupId(3)), client::fetch_request(0, 0, 0));
    request.topics[0].topic = LETTERS.into();
    let connection = world.connect(leader);
    let bytes = only_data(world.call(connection, &request, 12)).records.unwrap().to_bytes();
    Batches::new(bytes).flat_map(|batch| batch.unwrap().records(usize::MAX).unwrap()).map(Result::unwrap).collect()
}

/// The offset that a letter names, and the length of its value.
fn summary(letter: &Record) -> (i64, Option<usize>) {
    let offset = letter.headers.iter().find(|header| header.key == "__dlq.errors.offset").unwrap().value.unwrap();
    (str::from_utf8(&offset).unwrap().parse().unwrap(), letter.value.as_ref().map(|value| value.len()))
}

#[test]
fn dead_letters_wait_for_their_topic_across_a_failover() {
    let mut world = queue(3, &[WITH_LETTERS[0], WITH_LETTERS[1], ("share.delivery.count.limit", "2")], &[3]);
    let mut session = Session::new(&mut world);
    session.fetch(&mut world, 500);
    session.acknowledge(&mut world, &[(0, 0, REJECT), (1, 1, ACCEPT), (2, 2, RELEASE)]);
    assert_eq!(session.fetch(&mut world, 500), [(2, 2, 2)]);
    world.close(session.connection);
    world.run_for(Duration::from_secs(10));
    let leader = world.leader(GROUP).unwrap();
    assert_eq!((start_and_lag(&mut world), world.metric(leader, "kauri_pending_dead_letters")), ((0, 2), 2));
    world.kill(leader);
    world.run_until_led(GROUP);
    world.start(leader);
    world.run_until_formed();
    assert_eq!(letters(&mut world, "100000").iter().map(summary).collect::<Vec<_>>(), [(0, Some(3)), (2, Some(3))]);
    assert_eq!(start_and_lag(&mut world), (3, 0));
}

#[test]
fn deleted_and_oversized_records_get_letters_with_only_the_error_headers() {
    let mut world = queue(1, &WITH_LETTERS, &[1]);
    let (connection, mut session) = (world.connect(NodeId(1)), Session::new(&mut world));
    for bytes in [5_000, 500] {
        world.produce(connection, batch_of_bytes(bytes, 7));
    }
    assert_eq!(session.fetch(&mut world, 500), [(0, 2, 1)]);
    assert_eq!(world.delete_records(connection, 1), Ok(1));
    assert_eq!(session.acknowledge(&mut world, &[(0, 2, REJECT)]), ErrorCode::None);
    assert_eq!(start_and_lag(&mut world), (1, 2));
    let letters = letters(&mut world, "2000");
    assert_eq!(letters.iter().map(summary).collect::<Vec<_>>(), [(0, None), (1, None), (2, Some(500))]);
    assert!(letters.iter().all(|letter| letter.headers.len() == 6));
}

#[test]
fn headers_count_towards_the_size_of_a_copy_and_costly_letters_are_paced() {
    let mut world = queue(1, &WITH_LETTERS, &[]);
    create_letter_topic(&mut world, LETTERS, "100000");
    let (connection, mut session) = (world.connect(NODE), Session::new(&mut world));
    for count in [500_000, 1_000] {
        let mut batch = BatchBuilder::new(Compression::Lz4);
        batch.append(world.clocks().wall.0, None, Some(b"job"), &vec![(&b""[..], None); count]).unwrap();
        assert_eq!(world.produce(connection, batch.build(NO_PRODUCER).unwrap()).error_code, ErrorCode::None);
    }
    assert_eq!(session.fetch(&mut world, 500), [(0, 1, 1)]);
    session.acknowledge(&mut world, &[(0, 1, REJECT)]);
    assert!(wait_for_letters(&mut world) > Duration::from_millis(50));
    let found: Vec<_> = read_letters(&mut world).iter().map(|it| (summary(it), it.headers.len())).collect();
    assert_eq!(found, [((0, None), 6), ((1, Some(3)), 1_006)]);
}

#[test]
fn one_compressed_batch_gives_many_batches_of_letters() {
    let mut world = queue(1, &WITH_LETTERS, &[]);
    let (mut batch, mut session) = (BatchBuilder::new(Compression::Lz4), Session::new(&mut world));
    for length in 0..1_000 {
        batch.append(world.clocks().wall.0, None, Some(&vec![0; length]), &[]).unwrap();
    }
    world.produce(session.connection, batch.build(NO_PRODUCER).unwrap());
    create_letter_topic(&mut world, LETTERS, "10000");
    session.fetch(&mut world, 500);
    for first in [500, 0] {
        session.acknowledge(&mut world, &[(first, first + 499, REJECT)]);
        assert!(wait_for_letters(&mut world) < Duration::from_millis(30), "rejected records share one decompression");
    }
    let expected = (500..1_000).chain(0..500).map(|offset| (offset, Some(offset as usize)));
    assert!(read_letters(&mut world).iter().map(summary).eq(expected));
}

fn configure(world: &mut World, user: ConnectionId, (key, value): (&str, &str)) {
    assert_eq!(dynamic_configs::alter_on(world, user, (32, NAME), key, Some(value)), ErrorCode::None);
}

/// Replaces all ACLs: eve may configure the group, and do these things to topics from `host`.
fn let_eve(world: &mut World, host: &str, rights: &[(Operation, &str)]) {
    coordinate(world, &all_acls());
    let mut rules: Vec<_> =
        rights.iter().map(|(operation, name)| allow("eve", *operation, Resource::Topic, name)).collect();
    rules.iter_mut().for_each(|rule| rule.host = host.into());
    rules.push(allow("eve", Operation::AlterConfigs, Resource::Group, NAME));
    world.grant(&rules);
}

/// Rejects a new record, and returns how many letters stay pending.
fn pending_after_rejection(world: &mut World) -> u64 {
    write(world, 1);
    let mut session = Session::new(world);
    let (offset, ..) = session.fetch(world, 1)[0];
    assert_eq!(session.acknowledge(world, &[(offset, offset, REJECT)]), ErrorCode::None);
    world.run_for(Duration::from_secs(2));
    world.metric(NODE, "kauri_pending_dead_letters")
}

const RIGHTS: [(Operation, &str); 2] = [(Operation::Read, TOPIC), (Operation::Write, LETTERS)];

#[test]
fn letters_need_the_present_access_of_everybody_who_configured_them() {
    let [topic, copy] = WITH_LETTERS;
    for (hers, other) in [(topic, copy), (copy, topic)] {
        let mut world = secured_queue();
        create_letter_topic(&mut world, LETTERS, "10000");
        let (admin, eve) = (world.connect(NODE), world.connect_as(NODE, "eve"));
        let_eve(&mut world, "127.0.0.1", &RIGHTS);
        configure(&mut world, eve, hers);
        configure(&mut world, admin, other);
        assert_eq!(pending_after_rejection(&mut world), 0);
        for (pending, (host, rights)) in (1..).zip([("*", &RIGHTS[..1]), ("*", &RIGHTS[1..]), ("10.0.0.1", &RIGHTS)]) {
            let_eve(&mut world, host, rights);
            assert_eq!(pending_after_rejection(&mut world), pending, "{host} {rights:?}");
        }
        let refused = dynamic_configs::alter_on(&mut world, eve, (32, NAME), hers.0, Some(hers.1));
        assert_eq!((refused, read_letters(&mut world).len()), (ErrorCode::TopicAuthorizationFailed, 1));
        configure(&mut world, admin, hers);
        configure(&mut world, eve, ("share.delivery.count.limit", "3"));
        assert_eq!((pending_after_rejection(&mut world), read_letters(&mut world).len()), (0, 5));
    }
}

#[test]
fn letters_outlast_a_password_and_a_restart_but_not_their_user() {
    let mut world = secured_queue();
    create_letter_topic(&mut world, LETTERS, "10000");
    let_eve(&mut world, "*", &RIGHTS);
    world.add_user("eve", "first");
    let eve = world.connect_unauthenticated(NODE);
    world.log_in(eve, Mechanism::Plain, "eve", "first");
    configure(&mut world, eve, WITH_LETTERS[0]);
    world.add_user("eve", "second");
    world.input(NODE, Input::Shutdown);
    world.run_until("the node has stopped", |world| world.nodes[&NODE].shard.is_none());
    world.start(NODE);
    world.run_until_formed();
    assert_eq!(pending_after_rejection(&mut world), 0);
    world.remove_user("eve");
    assert_eq!(pending_after_rejection(&mut world), 1);
    world.add_user("eve", "another person");
    assert_eq!(pending_after_rejection(&mut world), 2);
}

#[test]
fn a_record_passes_each_topic_of_a_cycle_once() {
    for (topics, copies) in [(1, "true"), (2, "false"), (3, "true")] {
        let mut world = queue(1, &[], &[1]);
        let cycle = &["dlq.a", "dlq.b", "dlq.c"][..topics];
        cycle.iter().for_each(|name| create_letter_topic(&mut world, name, "10000"));
        // Each topic has a group of its name, which rejects its record.
        for (source, target) in [TOPIC].iter().chain(cycle).copied().zip(cycle.iter().cycle()) {
            dynamic_configs::alter(&mut world, (32, source), WITH_LETTERS[0].0, Some(target));
            dynamic_configs::alter(&mut world, (32, source), WITH_LETTERS[1].0, Some(copies));
            let mut start = alter_request(source, 0);
            start.topics[0].topic_name = source.into();
            coordinate(&mut world, &start);
            let (id, connection) = (world.metadata(NODE, &[source]).topics[0].topic_id, world.connect(NODE));
            let (mut fetch, mut reject) =
                (fetch_request(id, "m", 0, 9), acknowledge_request(id, "m", 1, &[(0, 0, REJECT)]));
            (fetch.group_id, reject.group_id) = (Some(source.into()), Some(source.into()));
            assert_eq!(acquired(&world.call(connection, &fetch, 2)), [(0, 0, 1)]);
            assert_eq!(world.call(connection, &reject, 2).responses[0].partitions[0].error_code, ErrorCode::None);
            wait_for_letters(&mut world);
        }
        assert_eq!(world.metric(NODE, "kauri_dead_letters_total"), topics as u64);
        assert_eq!(given_up(&world, NODE, "letter_discarded"), 1);
    }
}
