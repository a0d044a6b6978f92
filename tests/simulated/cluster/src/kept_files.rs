//! Tests of WAL files that are kept because segments refer to them, with the real limits of load and stripes.

use std::time::Duration;

use kauri_protocol::ErrorCode;

use super::{client::*, world::World};
use kauri_core::{
    config::NodeConfig,
    ids::{FeatureLevel, NodeId},
    io::{DiskSpace, FileName, Input, SegmentFile},
    limits::WAL_FILES_MIN,
};

const NODE: NodeId = NodeId(1);
const SECOND: Duration = Duration::from_secs(1);

fn small(config: &mut NodeConfig) {
    config.wal_budget_bytes = WAL_FILES_MIN * config.wal_file_bytes;
    config.segment_bytes = 50_000_000;
    config.checkpoint_interval = SECOND;
}

impl World {
    /// Writes batches of one record and a megabyte, at 40 MB/s.
    pub(super) fn write_heavily(&mut self, batches: u8) {
        let leader = self.run_until_led(GROUP);
        let connection = self.connect(leader);
        for fill in 0..batches {
            assert_eq!(self.produce(connection, batch_of_bytes(1_000_000, fill)).error_code, ErrorCode::None);
            self.run_for(SECOND / 40);
        }
    }

    pub(super) fn has_references(&self, node: NodeId) -> bool {
        self.nodes[&node]
            .disk
            .files()
            .any(|file| matches!(file, FileName::Segment { kind: SegmentFile::References, .. }))
    }
}

fn with_kept_files() -> World {
    let mut world = World::formed_with(1, small);
    world.create_topic(1);
    world.write_heavily(250);
    world.run_for(5 * SECOND);
    world
}

#[test]
fn kept_files_outgrow_the_wal_and_stay_while_they_are_live() {
    let mut world = with_kept_files();
    assert!(world.metric(NODE, "kauri_wal_kept_bytes") > 120_000_000);
    world.input(NODE, Input::DiskSpace(DiskSpace { total_bytes: 100 << 30, free_bytes: 10 << 30 }));
    world.run_for(5 * SECOND);
    assert!(world.metric(NODE, "kauri_wal_copied_bytes_total") < 30_000_000, "a copy would free nothing");
}

#[test]
fn kept_files_go_only_when_the_trim_is_durable() {
    let mut world = with_kept_files();
    let kept = world.metric(NODE, "kauri_wal_kept_bytes");
    let connection = world.connect(NODE);
    world.send(connection, &delete_records_request(220), 2);
    world.step_until("the records are deleted", |world| world.has_response(connection));
    world.nodes.get_mut(&NODE).unwrap().disk_stalled = true;
    world.run_for(2 * SECOND);
    assert_eq!(world.metric(NODE, "kauri_wal_kept_bytes"), kept);
    world.nodes.get_mut(&NODE).unwrap().disk_stalled = false;
    world.run_until("files are freed", |world| world.metric(NODE, "kauri_wal_kept_bytes") < kept / 2);
}

#[test]
fn a_node_at_the_first_feature_level_writes_no_new_kind_of_file() {
    let mut world = World::formed_with(1, |config| config.newest_level = FeatureLevel::FIRST);
    world.create_topic(1);
    world.write_heavily(40);
    assert!(!world.has_references(NODE));
    assert!(world.nodes[&NODE].disk.files().all(|file| file != FileName::Reserve));
}
