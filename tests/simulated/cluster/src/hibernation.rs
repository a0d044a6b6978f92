//! Partitions that hibernate fail over as quickly as busy ones.

use std::time::Duration;

use kauri_protocol::error::ErrorCode;

use super::{client::*, world::World};

#[test]
fn an_idle_partition_fails_over_and_returns_to_its_preferred_leader() {
    for fail in [World::kill, World::isolate] {
        let mut world = World::formed(3);
        let old = world.create_topic(3);
        world.run_for(Duration::from_secs(10));
        assert!(world.nodes.keys().all(|node| world.inspect(*node).active_groups == 1), "only metadata is awake");

        fail(&mut world, old);
        let took = world.run_until("another node leads", |world| world.leader(GROUP).is_some_and(|new| new != old));
        assert!(took < Duration::from_secs(2), "{took:?}");
        let new = world.run_until_led(GROUP);
        let producer = world.connect(new);
        assert_eq!(world.produce(producer, batch(&["missed"])).error_code, ErrorCode::None);
        world.run_for(Duration::from_secs(10));
        assert_eq!(world.inspect(new).active_groups, 1, "a node that is down keeps no group awake");

        if std::mem::take(&mut world.cuts).is_empty() {
            world.start(old);
        }
        let took = world.run_until("the preferred node leads", |world| world.leader(GROUP) == Some(old));
        assert!(took < Duration::from_secs(22), "{took:?}");
        assert_eq!(world.read_all(), ["missed"]);
    }
}
