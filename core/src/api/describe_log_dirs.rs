//! DescribeLogDirs: the disk usage of this node's partitions.

use std::collections::{BTreeMap, BTreeSet};

use kauri_protocol::{
    messages::{
        DescribeLogDirsRequest, DescribeLogDirsResponse,
        describe_log_dirs::{DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic},
    },
    wire::Str,
};

use super::{Operation, Progress, RequestContext, access, done, views};
use crate::{broker::Broker, metadata::node::NodeIntent, time::Now};

pub(super) fn start(
    broker: &mut Broker,
    _: Now,
    context: &RequestContext,
    request: DescribeLogDirsRequest,
) -> Progress {
    if let Err(error_code) = access(broker, context).cluster(Operation::Describe) {
        return done(context, &DescribeLogDirsResponse { error_code, ..Default::default() });
    }
    let requested = request.topics.map(|topics| {
        let mut requested: BTreeMap<Str, BTreeSet<i32>> = BTreeMap::new();
        for topic in topics {
            requested.entry(topic.topic).or_default().extend(topic.partitions);
        }
        requested
    });
    let mut topics: BTreeMap<String, Vec<DescribeLogDirsPartition>> = BTreeMap::new();
    for (topic, index, bytes) in views::stored_partitions(broker) {
        let is_requested = requested
            .as_ref()
            .is_none_or(|requested| requested.get(topic).is_some_and(|partitions| partitions.contains(&index.0)));
        if is_requested {
            topics.entry(topic.to_owned()).or_default().push(DescribeLogDirsPartition {
                partition_index: index.0,
                partition_size: i64::try_from(bytes).unwrap_or(i64::MAX),
                ..Default::default()
            });
        }
    }
    let topics =
        topics.into_iter().map(|(name, partitions)| DescribeLogDirsTopic { name: Str::from(name), partitions });
    let (space, signed) = (broker.storage.disk_space(), |bytes| i64::try_from(bytes).unwrap_or(i64::MAX));
    let result = DescribeLogDirsResult {
        log_dir: Str::from(broker.config.directory.as_str()),
        topics: topics.collect(),
        total_bytes: space.map_or(-1, |space| signed(space.total_bytes)),
        // Report 0 if writes fail: the driver's free space may be stale, and ignores disk quotas.
        usable_bytes: if broker.replicas.has_full_disk() {
            0
        } else {
            space.map_or(-1, |space| signed(space.free_bytes))
        },
        is_cordoned: broker
            .image()
            .node(broker.config.node)
            .is_some_and(|node| matches!(node.intent, NodeIntent::Cordoned | NodeIntent::Leaving)),
        ..Default::default()
    };
    done(context, &DescribeLogDirsResponse { results: vec![result], ..Default::default() })
}
