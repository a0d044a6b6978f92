//! Reads the committed offsets of consumer groups, in either cluster.

use std::collections::BTreeMap;

use futures_util::{StreamExt, stream};
use kauri_client::{Admin, admin::GroupType};
use kauri_protocol::{
    error::ErrorCode,
    messages::{OffsetFetchRequest, offset_fetch::OffsetFetchRequestGroup},
    wire::Str,
};

use crate::TopicPartition;

/// How many groups are read or written at once.
pub(crate) const GROUPS_AT_ONCE: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    pub offset: i64,
    pub leader_epoch: i32,
    pub metadata: Str,
}

pub type GroupOffsets = BTreeMap<TopicPartition, Committed>;
/// The offsets of each group that has any.
pub type Groups = BTreeMap<Str, GroupOffsets>;

/// The offsets of the selected groups in the selected topics, and the first failure if any group may be missing.
///
/// Offsets of open transactions are never included. With `waits`, the result has the outcome of those transactions.
pub(crate) async fn read(
    admin: &Admin,
    is_group: impl Fn(&str) -> bool,
    is_topic: impl Fn(&str) -> bool,
    waits: bool,
) -> (Groups, Option<kauri_client::Error>) {
    let nodes = match admin.describe_cluster().await {
        Ok(cluster) => cluster.nodes,
        Err(error) => return (Groups::new(), Some(error)),
    };
    // A node that is down must not delay the groups of the others, unless the caller needs all.
    let lister = if waits { admin.clone() } else { admin.clone().fail_fast() };
    let (mut groups, mut failure) = (Groups::new(), None);
    for node in nodes.into_keys() {
        let listed = lister.list_groups_on(node).await.map_err(|error| failure.get_or_insert(error));
        let listed = listed.into_iter().flatten().filter(|it| it.group_type != GroupType::Share && is_group(&it.group));
        groups.extend(listed.map(|it| (it.group, GroupOffsets::new())));
    }
    let fetches = groups.iter_mut().map(|(group, offsets)| fetch(admin, group, &is_topic, waits, offsets));
    let results: Vec<_> = stream::iter(fetches).buffer_unordered(GROUPS_AT_ONCE).collect().await;
    groups.retain(|_, offsets| !offsets.is_empty());
    (groups, failure.or(results.into_iter().find_map(Result::err)))
}

/// Collects the partitions over all attempts: a busy group may never have all of them stable at once.
async fn fetch(
    admin: &Admin,
    group: &Str,
    is_topic: impl Fn(&str) -> bool,
    require_stable: bool,
    offsets: &mut GroupOffsets,
) -> kauri_client::Result<()> {
    let groups = vec![OffsetFetchRequestGroup { group_id: group.clone(), topics: None, ..Default::default() }];
    let request = OffsetFetchRequest { groups, require_stable, ..Default::default() };
    let fetched = admin.request(Some(group), request, |response| {
        let (mut error, topics) = match response.groups.into_iter().next() {
            Some(group) => (group.error_code, group.topics),
            None => (response.error_code, response.topics),
        };
        for topic in topics.into_iter().filter(|topic| is_topic(&topic.name)) {
            let name = topic.name.detached();
            for it in topic.partitions {
                let key = (name.clone(), it.partition_index);
                if it.error_code.is_error() && !offsets.contains_key(&key) {
                    error = it.error_code;
                } else if it.error_code.is_ok() && it.committed_offset >= 0 {
                    let (offset, leader_epoch) = (it.committed_offset, it.committed_leader_epoch);
                    let metadata = it.metadata.unwrap_or_default().detached();
                    offsets.insert(key, Committed { offset, leader_epoch, metadata });
                }
            }
        }
        // The group may have been deleted since it was listed.
        if error.is_ok() || error == ErrorCode::GroupIdNotFound { Ok(()) } else { Err(error) }
    });
    fetched.await
}
