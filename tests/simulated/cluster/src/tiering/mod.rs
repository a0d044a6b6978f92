//! Tests of tiered storage at its real sizes. The simulator has the faults in random order.

mod ledger;
mod losses;

use std::time::Duration;

use bytes::Bytes;
use kauri_core::{
    config::NodeConfig,
    ids::{ConnectionId, NodeId},
    io::{FileName, StoreAction, StoreError},
    metadata::tier::{Claim, Tier},
};
use kauri_protocol::{
    error::ErrorCode,
    messages::{
        AdoptTierRequest, DescribeReplicasRequest, IncrementalAlterConfigsRequest,
        fetch::FetchPartitionData,
        incremental_alter_configs::{ChangedConfig, ChangedResource},
        list_offsets::{EARLIEST_LOCAL_TIMESTAMP, EARLIEST_TIMESTAMP, LATEST_TIERED_TIMESTAMP, MAX_TIMESTAMP},
    },
    records::Producer,
};

use super::{client::*, world::World};

const STORE: &str = "shared";
pub(super) const TIERED: [(&str, &str); 2] = [("remote.storage.enable", "true"), ("local.retention.bytes", "0")];
const TIME: i64 = 1_700_000_000_000;
const A_WHILE: Duration = Duration::from_secs(8);

pub(super) fn with_store(config: &mut NodeConfig) {
    config.remote_storage = Some(STORE.to_owned());
    config.retention_check = Duration::from_secs(1);
    config.deleted_topic_retention = 10 * A_WHILE;
    config.checkpoint_interval = Duration::from_secs(1);
}

/// A tiered topic with the offsets 0 to 5 in three objects, none of them local. Returns its leader.
fn tiered() -> (World, NodeId) {
    let mut world = World::formed_with(3, with_store);
    world.create_topic_with(&TIERED);
    world.run_for(A_WHILE);
    let leader = world.run_until_led(GROUP);
    (0..3).for_each(|object| world.write_object(leader, 2 * object));
    assert_eq!(world.objects().len(), 3);
    (world, leader)
}

impl World {
    /// Writes two records with their offsets as values and times, and waits until they are only in the store.
    fn write_object(&mut self, leader: NodeId, first: i64) {
        let connection = self.connect(leader);
        for offset in first..first + 2 {
            let batch = batch_of(&[&offset.to_string()], TIME + offset, Producer::default());
            assert_eq!(self.produce(connection, batch).base_offset, offset);
        }
        self.close(connection);
        self.run_for(A_WHILE);
    }

    /// The names of the objects with records, in the order of their offsets.
    fn objects(&self) -> Vec<String> {
        let has_records = |name: &&String| !name.contains(Tier::CLAIMS) && name.split('/').count() == 3;
        self.stores[STORE].0.keys().filter(has_records).cloned().collect()
    }

    pub(super) fn fetch_waiting(&mut self, connection: ConnectionId, offset: i64) -> FetchPartitionData {
        only_data(self.call(connection, &fetch_request(offset, 5_000, 1), 12))
    }

    fn read_from(&mut self, connection: ConnectionId, offsets: std::ops::Range<i64>) {
        let mut values = Vec::new();
        while values.len() < offsets.clone().count() {
            let data = self.fetch_waiting(connection, offsets.start + values.len() as i64);
            assert_eq!((data.error_code, values_of(&data).is_empty()), (ErrorCode::None, false), "after {values:?}");
            values.extend(values_of(&data));
        }
        assert_eq!(values, Vec::from_iter(offsets.map(|offset| offset.to_string())));
    }

    /// Sets configurations of the topic. Keys that begin with `log.` are set as the cluster's defaults instead.
    fn configure(&mut self, configs: &[(&str, &str)]) -> Result<(), String> {
        let (resource_type, name) = if configs[0].0.starts_with("log.") { (4, "") } else { (2, TOPIC) };
        let set = |(name, value): &(&str, &str)| ChangedConfig {
            name: (*name).into(),
            config_operation: 0,
            value: Some((*value).into()),
        };
        let resource =
            ChangedResource { resource_type, resource_name: name.into(), configs: configs.iter().map(set).collect() };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
        let connection = self.connect(NodeId(1));
        let response = self.call(connection, &request, 1).responses.remove(0);
        assert!(matches!(response.error_code, ErrorCode::None | ErrorCode::InvalidConfig), "{response:?}");
        response.error_message.map_or(Ok(()), |message| Err(message.to_string()))
    }

    pub(super) fn offset_at(&mut self, node: NodeId, timestamp: i64) -> i64 {
        let connection = self.connect(node);
        let found = self.call(connection, &list_offsets_request(timestamp), 10).topics.remove(0).partitions.remove(0);
        assert_eq!(found.error_code, ErrorCode::None);
        found.offset
    }

    fn tier_problems(&mut self, node: NodeId) -> String {
        let connection = self.connect(node);
        let request = DescribeReplicasRequest { limit: i32::MAX, ..Default::default() };
        self.call(connection, &request, 0).tier_problems.iter().map(|problem| problem.message.as_str()).collect()
    }
}

#[test]
fn records_leave_the_disks_and_readers_find_them_in_the_store() {
    let (mut world, leader) = tiered();
    let offsets = [EARLIEST_TIMESTAMP, EARLIEST_LOCAL_TIMESTAMP, LATEST_TIERED_TIMESTAMP, MAX_TIMESTAMP, TIME + 3];
    assert_eq!(offsets.map(|at| world.offset_at(leader, at)), [0, 6, 5, 5, 3]);
    // A new disk copies nothing that is in the store.
    world.kill(leader);
    world.nodes.get_mut(&leader).unwrap().disk = Default::default();
    world.start(leader);
    world.run_for(4 * A_WHILE);
    let is_old = |file| matches!(file, FileName::Segment { group: GROUP, base, .. } if base.0 < 4);
    assert!(!world.nodes.values().any(|node| node.disk.files().any(is_old)));
    assert_eq!(world.groups(leader)[&GROUP].log_start.0, 6);
    let leader = world.run_until_led(GROUP);
    let connection = world.connect(leader);
    world.read_from(connection, 0..6);
    world.assert_nothing_waits();
}

#[test]
fn an_outage_delays_no_producer_and_resets_no_consumer() {
    let (mut world, leader) = tiered();
    world.is_store_down = true;
    let (reader, began) = (world.connect(leader), world.now);
    world.write_object(leader, 6);
    assert_eq!(world.now.since(began), A_WHILE);
    world.read_from(reader, 6..8);
    // The sixth fetch waits until 30 s are over.
    let errors = Vec::from_iter((0..8).map(|_| world.fetch_waiting(reader, 0).error_code));
    assert_eq!(errors, [[ErrorCode::None; 5].as_slice(), &[ErrorCode::KafkaStorageError; 3]].concat());
    let problems = world.tier_problems(leader);
    assert!(["uploads", "requests to remote storage"].iter().all(|it| problems.contains(&format!("{it} have failed"))));
    assert_eq!(world.offset_at(leader, EARLIEST_LOCAL_TIMESTAMP), 6);
    world.is_store_down = false;
    world.run_for(5 * A_WHILE);
    assert_eq!((world.offset_at(leader, EARLIEST_LOCAL_TIMESTAMP), world.tier_problems(leader)), (8, String::new()));
    world.read_from(reader, 0..8);
}

#[test]
fn a_missing_or_damaged_object_is_named_and_never_skipped() {
    for is_missing in [true, false] {
        let (mut world, leader) = tiered();
        let (name, reader) = (world.objects()[1].clone(), world.connect(leader));
        let store = &mut world.stores.get_mut(STORE).unwrap().0;
        let mut damaged = store.remove(&name).unwrap().to_vec();
        damaged[64] ^= 1;
        store.extend((!is_missing).then(|| (name.clone(), Bytes::from(damaged))));
        world.read_from(reader, 0..2);
        assert_eq!(world.fetch_waiting(reader, 2).error_code, ErrorCode::KafkaStorageError);
        assert_eq!(world.list_offset(leader, TIME + 3).error_code, ErrorCode::KafkaStorageError);
        let problems = world.tier_problems(leader);
        assert!(problems.contains("offsets 2 to 3") && problems.contains(&name), "{problems}");
        assert_eq!(world.delete_records(reader, 4), Ok(4));
        world.run_for(A_WHILE);
        assert_eq!((world.objects().len(), world.tier_problems(leader)), (1, String::new()));
        world.read_from(reader, 4..6);
    }
}

#[test]
fn retention_and_the_deletion_of_a_topic_empty_the_store() {
    let (mut world, leader) = tiered();
    let object_bytes = 2 * batch(&["0"]).len();
    assert_eq!(world.configure(&[("retention.bytes", &(2 * object_bytes).to_string())]), Ok(()));
    world.run_for(A_WHILE);
    assert_eq!((world.offset_at(leader, EARLIEST_TIMESTAMP), world.objects().len()), (2, 2));
    let connection = world.connect(leader);
    assert_eq!(world.call(connection, &delete_request(), 6).responses[0].error_code, ErrorCode::None);
    // The delay goes on across restarts.
    for _ in 0..4 {
        assert_eq!(world.objects().len(), 2);
        world.run_for(3 * A_WHILE);
        (1..=3).for_each(|node| world.kill(NodeId(node)));
        (1..=3).for_each(|node| world.start(NodeId(node)));
    }
    assert_eq!(world.stores[STORE].0.keys().find(|name| !name.contains(Tier::CLAIMS)), None);
}

/// Its nodes have not looked at the claims since the other cluster took the tier.
#[test]
fn a_replaced_cluster_deletes_nothing_until_it_adopts_the_tier() {
    let (mut world, leader) = tiered();
    let tier = world.objects()[0].split('/').next().unwrap().to_owned();
    let claim = format!("{tier}/{}/{}", Tier::CLAIMS, Claim { number: 2, random: 0 }.name());
    world.stores.get_mut(STORE).unwrap().0.insert(claim, Bytes::new());
    let (before, connection) = (world.stores.clone(), world.connect(leader));
    assert_eq!(world.delete_records(connection, 4), Ok(4));
    world.run_for(A_WHILE);
    world.write_object(leader, 6);
    assert_eq!(world.stores, before);
    assert!(world.tier_problems(leader).contains("another cluster has adopted it"));
    world.read_from(connection, 4..8);
    assert_eq!(world.call(connection, &AdoptTierRequest::default(), 0).error_code, ErrorCode::None);
    world.run_for(A_WHILE);
    assert_eq!((world.objects().len(), world.tier_problems(leader)), (2, String::new()));
    assert_eq!(world.offset_at(leader, EARLIEST_LOCAL_TIMESTAMP), 8);
}

#[test]
fn settings_that_would_lose_records_are_refused_with_the_reason() {
    let refused = |change: fn(&mut NodeConfig), steps: &[&[(&str, &str)]], reason: &str| {
        let mut world = World::formed_with(3, change);
        world.create_topic_with(&[]);
        world.run_for(A_WHILE);
        let (last, earlier) = steps.split_last().unwrap();
        earlier.iter().for_each(|configs| assert_eq!(world.configure(configs), Ok(())));
        let message = world.configure(last).unwrap_err();
        assert!(message.contains(reason), "{message}");
    };
    refused(|_| {}, &[&TIERED], "has no remote_storage");
    refused(
        |config| config.remote_storage = Some(config.node.to_string()),
        &[&TIERED],
        "the same bucket or shared directory",
    );
    refused(with_store, &[&[("cleanup.policy", "compact")], &TIERED], "must not include compact");
    refused(with_store, &[&TIERED, &[("cleanup.policy", "compact,delete")]], "must not include compact");
    refused(with_store, &[&TIERED, &[("log.cleanup.policy", "compact")]], "set cleanup.policy=delete on it first");
    refused(with_store, &[&TIERED, &[("local.retention.ms", "-1")]], "must not exceed retention.ms");
    refused(with_store, &[&TIERED, &[("remote.storage.enable", "false")]], "cannot be switched off");
}

#[test]
fn compacted_records_block_uploads_and_the_operator_is_told() {
    let mut world = World::formed_with(3, |config| {
        with_store(config);
        config.compaction_check = Duration::from_secs(1);
    });
    let leader = world.create_topic_with(&[("segment.ms", "1")]);
    (0..2).for_each(|object| world.write_object(leader, 2 * object));
    assert_eq!(world.configure(&[("cleanup.policy", "compact")]), Ok(()));
    world.run_for(A_WHILE);
    assert_eq!(world.configure(&[("cleanup.policy", "delete"), TIERED[0], TIERED[1]]), Ok(()));
    let leader = world.run_until_led(GROUP);
    world.write_object(leader, 4);
    let problems = world.tier_problems(leader);
    assert!(problems.contains("were compacted") && world.objects().is_empty(), "{problems}");
    let connection = world.connect(leader);
    assert_eq!(world.delete_records(connection, 4), Ok(4));
    world.run_for(A_WHILE);
    assert_eq!((world.offset_at(leader, EARLIEST_LOCAL_TIMESTAMP), world.tier_problems(leader)), (6, String::new()));
    world.read_from(connection, 4..6);
}

/// The mount of one node has gone, and an empty directory is in its place.
#[test]
fn a_leader_that_has_lost_the_shared_directory_drops_no_record() {
    let (mut world, leader) = tiered();
    let shared = std::mem::take(world.stores.get_mut(STORE).unwrap());
    world.write_object(leader, 6);
    assert_eq!(world.offset_at(leader, EARLIEST_LOCAL_TIMESTAMP), 6);
    assert!(world.tier_problems(leader).contains("check the location and the mount"));
    world.stores.insert(STORE.to_owned(), shared);
    world.run_for(5 * A_WHILE);
    assert_eq!(world.offset_at(leader, EARLIEST_LOCAL_TIMESTAMP), 8);
    let connection = world.connect(leader);
    world.read_from(connection, 0..8);
}

#[test]
fn a_batch_that_is_larger_than_all_budgets_is_uploaded_and_read() {
    let mut world = World::formed_with(3, |config| {
        with_store(config);
        (config.resources.tier_cache_bytes, config.resources.tier_upload_bytes) = (100_000, 100_000);
    });
    let leader = world.create_topic_with(&TIERED);
    let (connection, large) = (world.connect(leader), batch_of_bytes(1_000_000, 7));
    (0..2).for_each(|offset| assert_eq!(world.produce(connection, large.clone()).base_offset, offset));
    world.run_for(A_WHILE);
    let leader = world.run_until_led(GROUP);
    assert_eq!(world.offset_at(leader, EARLIEST_LOCAL_TIMESTAMP), 2);
    let connection = world.connect(leader);
    for offset in 0..2 {
        assert_eq!(world.fetch_waiting(connection, offset).records.unwrap().to_bytes()[21..], large[21..]);
    }
}

#[test]
fn the_scrub_finds_a_loss_that_outlasts_restarts_and_ends_with_its_repair() {
    for is_missing in [true, false] {
        let (mut world, leader) = tiered();
        let name = world.objects()[1].clone();
        let store = &mut world.stores.get_mut(STORE).unwrap().0;
        let intact = store.remove(&name).unwrap();
        let mut damaged = intact.to_vec();
        damaged[64] ^= 1;
        store.extend((!is_missing).then(|| (name.clone(), Bytes::from(damaged))));
        world.run_for(6 * A_WHILE);
        assert!(world.tier_problems(leader).contains(&name));

        // Without a store, nothing can find the loss a second time.
        world.is_store_down = true;
        (1..=3).for_each(|node| world.kill(NodeId(node)));
        (1..=3).for_each(|node| world.start(NodeId(node)));
        world.run_for(A_WHILE);
        let leader = world.run_until_led(GROUP);
        assert!(world.tier_problems(leader).contains(&name));

        world.is_store_down = false;
        world.stores.get_mut(STORE).unwrap().0.insert(name, intact);
        world.run_for(4 * A_WHILE);
        let leader = world.run_until_led(GROUP);
        assert_eq!(world.tier_problems(leader), "");
    }
}

#[test]
fn reads_that_fail_while_listings_work_are_reported_with_the_reason_and_not_as_a_loss() {
    for (error, reason) in [(StoreError::Denied("archived".into()), "archived"), (StoreError::NotFound, "neither")] {
        let (mut world, leader) = tiered();
        world.store_fault =
            Some(Box::new(move |_, action| matches!(action, StoreAction::Get { .. }).then(|| error.clone())));
        let reader = world.connect(leader);
        world.fetch_waiting(reader, 0);
        world.run_for(2 * A_WHILE);
        let problems = world.tier_problems(leader);
        assert!(problems.contains(reason) && !problems.contains("delete"), "{problems}");
        assert_eq!(world.metric(leader, "kauri_tier_lost_objects"), 0);
        world.store_fault = None;
        world.run_for(4 * A_WHILE);
        assert_eq!(world.tier_problems(leader), "");
    }
}

#[test]
fn a_node_without_the_store_leads_no_tiered_partition_until_it_has_it_again() {
    for error in [StoreError::Denied("wrong key".into()), StoreError::Unavailable("no route".into())] {
        let (mut world, cut_off) = tiered();
        world.store_fault = Some(Box::new(move |node, _| (node == cut_off).then(|| error.clone())));
        world.write_object(cut_off, 6);
        world.run_for(7 * A_WHILE);
        let leader = world.run_until_led(GROUP);
        assert_ne!(leader, cut_off);
        let reader = world.connect(leader);
        world.read_from(reader, 0..8);
        world.store_fault = None;
        world.run_for(5 * A_WHILE);
        assert_eq!(world.leader(GROUP), Some(cut_off));
    }
}

#[test]
fn a_deleted_claim_is_replaced_but_not_in_an_empty_mount_point() {
    let (mut world, leader) = tiered();
    let mut shared = std::mem::take(world.stores.get_mut(STORE).unwrap());
    world.write_object(leader, 6);
    world.run_for(A_WHILE);
    let connection = world.connect(leader);
    let refusal = world.call(connection, &AdoptTierRequest::default(), 0).error_message.unwrap();
    assert!(refusal.contains("neither the cluster's claim nor its objects"), "{refusal}");

    shared.0.retain(|name, _| !name.contains(Tier::CLAIMS));
    world.stores.insert(STORE.to_owned(), shared);
    assert!(world.tier_problems(leader).contains("kauri storage adopt"));
    assert_eq!(world.call(connection, &AdoptTierRequest::default(), 0).error_code, ErrorCode::None);
    world.run_for(2 * A_WHILE);
    assert_eq!(world.offset_at(leader, EARLIEST_LOCAL_TIMESTAMP), 8);
    assert_eq!(world.tier_problems(leader), "");
    world.read_from(connection, 0..8);
}

#[test]
fn small_fetches_that_compete_for_the_cache_load_each_block_once() {
    let mut world = World::formed_with(3, |config| {
        with_store(config);
        config.resources.tier_cache_bytes = 1_500_000;
    });
    let leader = world.create_topic_with(&TIERED);
    let connection = world.connect(leader);
    // Two blocks of ten batches, of which the cache holds one.
    (0..20).for_each(|offset| assert_eq!(world.produce(connection, batch_of_bytes(100_000, 7)).base_offset, offset));
    world.run_for(A_WHILE);
    let read_back = world.metric(leader, "kauri_tier_fetched_bytes_total");
    let mut readers = [0..10, 10..20];
    for _ in 0..30 {
        for left in readers.iter_mut().filter(|left| left.start < left.end) {
            let mut request = fetch_request(left.start, 100, 1);
            request.topics[0].partitions[0].partition_max_bytes = 65_536;
            left.start += values_of(&only_data(world.call(connection, &request, 12))).len() as i64;
        }
    }
    assert_eq!(readers, [10..10, 20..20]);
    let fetched = world.metric(leader, "kauri_tier_fetched_bytes_total") - read_back;
    assert!((2_000_000..2_100_000).contains(&fetched), "{fetched}");
}

#[test]
fn no_record_is_dropped_while_any_replica_has_a_stale_store() {
    for stale in (1..=3).map(NodeId) {
        let (mut world, leader) = tiered();
        world.stale_stores.insert(stale, world.stores[STORE].clone());
        world.write_object(leader, 6);
        world.run_for(2 * A_WHILE);
        assert_eq!(world.offset_at(leader, EARLIEST_LOCAL_TIMESTAMP), 6);
        assert!(world.tier_problems(leader).contains("give both the same location"));
        world.stale_stores.clear();
        world.run_for(8 * A_WHILE);
        assert_eq!(world.offset_at(leader, EARLIEST_LOCAL_TIMESTAMP), 8);
        assert_eq!(world.tier_problems(leader), "");
        let connection = world.connect(leader);
        world.read_from(connection, 0..8);
    }
}

#[test]
fn an_object_that_is_damaged_before_the_replicas_drop_its_records_is_uploaded_again() {
    let (mut world, leader) = tiered();
    world.store_fault = Some(Box::new(move |node, action| {
        (node != leader && matches!(action, StoreAction::Get { .. })).then(|| StoreError::Denied("no reads".into()))
    }));
    world.write_object(leader, 6);
    assert_eq!(world.offset_at(leader, EARLIEST_LOCAL_TIMESTAMP), 6, "the leader's own read is not enough");
    let name = world.objects()[3].clone();
    let object = world.stores.get_mut(STORE).unwrap().0.get_mut(&name).unwrap();
    *object = [&[0xff], &object[1..]].concat().into();
    world.store_fault = None;
    world.run_for(4 * A_WHILE);
    assert_eq!(world.offset_at(leader, EARLIEST_LOCAL_TIMESTAMP), 8);
    let connection = world.connect(leader);
    world.read_from(connection, 0..8);
}

#[test]
fn a_store_that_was_copied_too_early_is_noticed_at_the_start() {
    let (mut world, leader) = tiered();
    let copy = world.stores.clone();
    world.write_object(leader, 6);
    (1..=3).for_each(|node| world.kill(NodeId(node)));
    world.stores = copy;
    (1..=3).for_each(|node| world.start(NodeId(node)));
    world.run_for(A_WHILE);
    let leader = world.run_until_led(GROUP);
    assert!(world.tier_problems(leader).contains("offsets 6 to 7"));
}
