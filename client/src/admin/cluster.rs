//! Describes the cluster, and the disks of one broker.

use std::collections::BTreeMap;

use kauri_protocol::{
    messages::{DescribeClusterRequest, DescribeLogDirsRequest},
    wire::Str,
};

use super::{Admin, call::check, dispatcher::Route};
use crate::{Result, metadata::Node};

/// One broker's view of the cluster, from [`Admin::describe_cluster`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterDescription {
    /// Stays the same for the life of the cluster, so it tells two clusters apart.
    pub cluster_id: Str,
    /// The node that takes administrative changes; `None` if the broker knows none.
    pub controller: Option<i32>,
    /// The brokers that clients may connect to, by node id.
    pub nodes: BTreeMap<i32, Node>,
}

/// A directory that a broker keeps partitions in.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogDirectory {
    /// In the broker's file system.
    pub path: Str,
    /// Bytes on disk, by topic and partition.
    pub partitions: BTreeMap<(Str, i32), u64>,
    /// Free bytes, if the broker reports them. Kauri reports 0 while its writes fail for lack of space.
    pub usable_bytes: Option<u64>,
}

impl Admin {
    /// The cluster's id, its brokers and its controller.
    ///
    /// # Errors
    /// Only the [common errors](Admin#errors). It needs no permission.
    pub async fn describe_cluster(&self) -> Result<ClusterDescription> {
        self.call(Route::Any, DescribeClusterRequest::default(), |response| {
            check(response.error_code, response.error_message.as_ref())?;
            let brokers = response.brokers.iter();
            let nodes = brokers.filter_map(|it| Node::new(it.broker_id, &it.host, it.port, it.rack.as_ref()));
            Ok(ClusterDescription {
                cluster_id: response.cluster_id.detached(),
                controller: Some(response.controller_id).filter(|id| *id >= 0),
                nodes: nodes.map(|node| (node.id, node)).collect(),
            })
        })
        .await
    }

    /// The log directories of one broker.
    ///
    /// # Errors
    /// `Unavailable` if the node is down. `AccessDenied` without `Describe` on the cluster.
    pub async fn describe_log_dirs(&self, node: i32) -> Result<Vec<LogDirectory>> {
        self.call(Route::Node(node), DescribeLogDirsRequest { topics: None }, |response| {
            check(response.error_code, None)?;
            let directories = response.results.into_iter().map(|directory| {
                check(directory.error_code, None)?;
                let partitions = directory.topics.into_iter().flat_map(|topic| {
                    let (name, partitions) = (topic.name.detached(), topic.partitions.into_iter());
                    let size = |bytes| u64::try_from(bytes).unwrap_or(0);
                    partitions.map(move |it| ((name.clone(), it.partition_index), size(it.partition_size)))
                });
                let usable_bytes = directory.usable_bytes.try_into().ok();
                Ok(LogDirectory { path: directory.log_dir.detached(), partitions: partitions.collect(), usable_bytes })
            });
            directories.collect()
        })
        .await
    }
}
