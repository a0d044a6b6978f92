//! Nodes of two builds run together until the feature level is finalized.

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        ApiVersionsRequest, UpdateFeaturesRequest,
        update_features::{FeatureUpdateKey, KAURI_VERSION, TRANSACTION_VERSION},
    },
};

use super::world::World;
use kauri_core::{
    ids::{FeatureLevel, NodeId},
    io::Exit,
};

const NEW: i16 = FeatureLevel::ARTIFICIAL.0 as i16;

impl World {
    /// Three nodes of the old build, with a topic.
    fn old() -> Self {
        let mut world = Self::formed_with(3, |config| config.newest_level = FeatureLevel::FIRST);
        world.change_config = |_| {};
        world.nodes.values_mut().for_each(|node| node.has_old_build = true);
        world.create_topic(3);
        world.append("old");
        world
    }

    fn restart_as(&mut self, node: i32, has_old_build: bool) {
        if self.nodes[&NodeId(node)].shard.is_some() {
            self.kill(NodeId(node));
        }
        self.nodes.get_mut(&NodeId(node)).unwrap().has_old_build = has_old_build;
        self.start(NodeId(node));
    }

    fn install(&mut self, node: i32, has_old_build: bool) {
        self.restart_as(node, has_old_build);
        self.append("restarted");
    }

    fn update_feature(&mut self, feature: &str, max_version_level: i16, validate_only: bool) -> ErrorCode {
        let update = FeatureUpdateKey { feature: feature.into(), max_version_level, ..Default::default() };
        let request = UpdateFeaturesRequest { feature_updates: vec![update], validate_only, ..Default::default() };
        let connection = self.connect(NodeId(1));
        self.call(connection, &request, 2).error_code
    }

    fn finalize(&mut self) -> ErrorCode {
        self.update_feature(KAURI_VERSION, NEW, false)
    }

    /// Returns the finalized feature level from ApiVersions.
    fn level(&mut self) -> i16 {
        let (client_software_name, client_software_version) = ("story".into(), "1".into());
        let request = ApiVersionsRequest { client_software_name, client_software_version, ..Default::default() };
        let connection = self.connect(NodeId(1));
        let features = self.call(connection, &request, 3).finalized_features;
        features.iter().find(|feature| &*feature.name == KAURI_VERSION).unwrap().max_version_level
    }

    fn run_until_too_old(&mut self, node: i32) {
        self.run_until("the old build ends", |world| {
            matches!(&world.nodes[&NodeId(node)].exit, Some(Exit::Refused(why)) if why.contains("start a newer build"))
        });
    }
}

#[test]
fn a_new_cluster_has_the_newest_level_of_its_founders() {
    assert_eq!(World::formed(3).level(), NEW);
    let mut mixed = World::formed_with(3, |config| {
        if config.node == NodeId(2) {
            config.newest_level = FeatureLevel::FIRST;
        }
    });
    assert_eq!(mixed.level(), 1);
}

#[test]
fn downgrade_works_until_finalization_then_exits_without_writing() {
    let mut world = World::old();
    (1..=3).for_each(|node| world.install(node, false));
    assert!(world.image().upgraded_at().is_some());
    assert_eq!(world.update_feature(KAURI_VERSION, NEW, true), ErrorCode::None);
    assert_eq!(world.level(), 1);

    world.install(2, true);
    assert_eq!((world.finalize(), world.image().upgraded_at()), (ErrorCode::InvalidUpdateVersion, None));
    world.install(2, false);
    assert_eq!((world.finalize(), world.level(), world.image().upgraded_at()), (ErrorCode::None, NEW, None));
    world.append("new");

    world.kill(NodeId(2));
    let before = world.nodes[&NodeId(2)].disk.clone();
    world.restart_as(2, true);
    world.run_until_too_old(2);
    assert!(world.nodes[&NodeId(2)].disk == before);
    world.install(2, false);
    assert_eq!(world.read_all().len(), 8);
}

#[test]
fn a_node_that_is_down_counts_with_its_last_build() {
    let mut world = World::old();
    (1..=2).for_each(|node| world.install(node, false));
    world.kill(NodeId(3));
    world.run_until("it is down", |world| !world.image().is_live(NodeId(3)));
    assert_eq!(world.finalize(), ErrorCode::InvalidUpdateVersion);

    world.install(3, false);
    world.kill(NodeId(3));
    world.append("down");
    assert_eq!(world.finalize(), ErrorCode::None);
    // Node 3's directory still has the old level, so it learns the finalized level only from its peers.
    world.restart_as(3, true);
    world.run_until_too_old(3);
    world.install(3, false);
    world.run_until_equal(super::client::GROUP);
}

#[test]
fn an_old_build_cannot_join_a_newer_cluster() {
    let mut world = World::formed(1);
    world.change_config = |config| config.newest_level = FeatureLevel::FIRST;
    world.join(NodeId(2));
    world.run_until_too_old(2);
    assert_eq!(world.image().nodes().len(), 1);
}

#[test]
fn lower_and_unknown_feature_levels_are_rejected() {
    let mut world = World::formed(1);
    for (feature, level) in
        [(KAURI_VERSION, NEW), (TRANSACTION_VERSION, 2), ("share.version", 2), ("streams.version", 0)]
    {
        assert_eq!(world.update_feature(feature, level, false), ErrorCode::None, "{feature}");
    }
    let wrong = [1, 0, -1, NEW + 1, 256 + NEW].map(|level| (KAURI_VERSION, level));
    for (feature, level) in
        wrong.into_iter().chain([(TRANSACTION_VERSION, 1), ("share.version", 0), ("streams.version", 1)])
    {
        assert_eq!(world.update_feature(feature, level, false), ErrorCode::InvalidUpdateVersion, "{feature} {level}");
    }
    assert_eq!(world.level(), NEW);
}

#[test]
fn conditions_are_refused_until_the_upgrade_is_finalized() {
    let write = |world: &mut World| {
        world.run_for(std::time::Duration::from_secs(1));
        let leader = world.run_until_led(super::client::GROUP);
        let connection = world.connect(leader);
        world.produce(connection, super::conditions::if_unchanged(&["a"], "0:4")).error_code
    };
    let mut world = World::old();
    for node in 1..=3 {
        world.install(node, false);
    }
    assert_eq!(write(&mut world), ErrorCode::InvalidRecord);
    assert_eq!(world.finalize(), ErrorCode::None);
    assert_eq!(write(&mut world), ErrorCode::None);
    assert_eq!(write(&mut world), ErrorCode::OffsetOutOfRange);
}
