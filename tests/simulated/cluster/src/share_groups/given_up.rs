//! When a record is given up, and how that is counted.

use std::time::Duration;

use kauri_core::{ids::NodeId, metrics::Value};
use kauri_protocol::{
    error::ErrorCode,
    messages::{
        share_acknowledge::{
            ACKNOWLEDGE_ACCEPT as ACCEPT, ACKNOWLEDGE_REJECT as REJECT, ACKNOWLEDGE_RELEASE as RELEASE,
        },
        share_fetch::CLOSE_SESSION_EPOCH,
    },
};

use super::{NAME, Session, queue, start_and_lag};
use crate::{client::GROUP, dynamic_configs, world::World};

const LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";

/// How a worker's delivery of record 0 ends.
#[derive(Clone, Copy, Debug)]
enum End {
    Release,
    Close,
    /// As franz-go closes.
    ReleaseAndClose,
    Disconnect,
    Expiry,
}

/// A new worker gets record 0. Returns its delivery count.
fn deliver(world: &mut World, end: End) -> i16 {
    let mut session = Session::new(world);
    let [(0, 0, count)] = session.fetch(world, 1)[..] else { panic!("the record is not delivered") };
    if matches!(end, End::Close | End::ReleaseAndClose) {
        session.epoch = CLOSE_SESSION_EPOCH;
    }
    match end {
        End::Release | End::ReleaseAndClose => {
            assert_eq!(session.acknowledge(world, &[(0, 0, RELEASE)]), ErrorCode::None);
        }
        End::Close => assert_eq!(session.acknowledge(world, &[]), ErrorCode::None),
        End::Disconnect => world.close(session.connection),
        End::Expiry => world.run_for(Duration::from_secs(30)),
    }
    world.settle();
    count
}

pub(super) fn given_up(world: &World, node: NodeId, cause: &str) -> u64 {
    let families = world.nodes[&node].shard.as_ref().unwrap().measure(world.clocks());
    let family = families.iter().find(|family| family.name == "kauri_share_records_given_up_total").unwrap();
    let sample = family.samples.iter().find(|sample| sample.labels[0].1 == cause).unwrap();
    let Value::Number(number) = sample.value else { panic!("the metric is a counter") };
    number as u64
}

/// As in franz-go's `TestShareGroupETL`, and when a deployment shrinks.
#[test]
fn workers_that_stop_together_do_not_use_up_the_attempts_of_a_job() {
    for end in [End::Close, End::ReleaseAndClose, End::Disconnect] {
        let mut world = queue(1, &[], &[1]);
        deliver(&mut world, end);
        deliver(&mut world, end);
        assert_eq!(Session::new(&mut world).fetch(&mut world, 1), [], "{end:?}");
        world.run_for(Duration::from_secs(1));
        assert_eq!(deliver(&mut world, end), 3, "{end:?}");
    }
}

#[test]
fn a_job_that_always_fails_is_given_up_and_counted() {
    for end in [End::Release, End::Close, End::ReleaseAndClose, End::Disconnect, End::Expiry] {
        let mut world = queue(1, &[("share.delivery.count.limit", "3")], &[1]);
        for count in 1..=3 {
            assert_eq!(given_up(&world, NodeId(1), "exhausted"), 0, "{end:?}");
            assert_eq!(deliver(&mut world, end), count, "{end:?}");
            world.run_for(Duration::from_secs(1));
        }
        assert_eq!(start_and_lag(&mut world), (1, 0), "{end:?}");
        assert_eq!(given_up(&world, NodeId(1), "exhausted"), 1, "{end:?}");
    }
}

#[test]
fn rejections_are_counted_once_they_are_committed() {
    let mut world = queue(3, &[], &[5]);
    let leader = world.leader(GROUP).unwrap();
    let mut session = Session::new(&mut world);
    session.fetch(&mut world, 500);
    assert_eq!(session.acknowledge(&mut world, &[(0, 0, ACCEPT), (1, 2, REJECT), (3, 3, ACCEPT)]), ErrorCode::None);
    world.isolate(leader);
    assert_eq!(session.acknowledge(&mut world, &[(4, 4, REJECT)]), ErrorCode::NotLeaderOrFollower);
    assert_eq!(given_up(&world, leader, "rejected"), 2);
}

#[test]
fn a_record_with_a_pending_letter_is_counted_only_if_that_is_discarded() {
    let mut world = queue(1, &[(LETTER_TOPIC, "dlq.missing")], &[2]);
    let mut session = Session::new(&mut world);
    session.fetch(&mut world, 500);
    assert_eq!(session.acknowledge(&mut world, &[(0, 1, REJECT)]), ErrorCode::None);
    assert_eq!(given_up(&world, NodeId(1), "letter_discarded"), 0);
    assert_eq!(dynamic_configs::alter(&mut world, (32, NAME), LETTER_TOPIC, None), ErrorCode::None);
    world.run_for(Duration::from_secs(3));
    assert_eq!(given_up(&world, NodeId(1), "letter_discarded"), 2);
    assert_eq!(given_up(&world, NodeId(1), "rejected"), 0);
}
