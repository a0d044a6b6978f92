//! Reads the committed offsets of consumer groups, in either cluster.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{
    StreamExt,
    stream::{self, FuturesUnordered},
};
use kauri_client::{
    Admin,
    admin::{GroupListing, GroupType},
    error::AdminError,
    sans_io::RawAdmin,
};
use kauri_protocol::{
    error::ErrorCode,
    messages::{
        MetadataRequest, OffsetFetchRequest, metadata::MetadataRequestTopic, offset_fetch::OffsetFetchRequestGroup,
    },
    wire::Str,
};

use crate::{TopicPartition, link::RETRY_PAUSE};

/// How many groups are read or written at once.
pub(crate) const GROUPS_AT_ONCE: usize = 16;
/// The leaders of its partitions coordinate the groups.
const OFFSETS_TOPIC: &str = "__consumer_offsets";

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
/// Offsets of open transactions are never included. With `waits`, the result has the outcome of those transactions,
/// and also the groups whose coordinator is being elected.
pub(crate) async fn read(
    admin: &Admin,
    is_group: impl Fn(&str) -> bool,
    is_topic: impl Fn(&str) -> bool,
    waits: bool,
) -> (Groups, Option<kauri_client::Error>) {
    let (listed, failure) = list(admin, waits).await;
    let listed = listed.into_iter().filter(|it| it.group_type != GroupType::Share && is_group(&it.group));
    let mut groups: Groups = listed.map(|it| (it.group, GroupOffsets::new())).collect();
    let fetches = groups.iter_mut().map(|(group, offsets)| fetch(admin, group, &is_topic, waits, offsets));
    let results: Vec<_> = stream::iter(fetches).buffer_unordered(GROUPS_AT_ONCE).collect().await;
    groups.retain(|_, offsets| !offsets.is_empty());
    (groups, failure.or(results.into_iter().find_map(Result::err)))
}

/// The groups of all types, and the first failure if any may be missing. `waits` for coordinators that are being elected.
pub(crate) async fn list(admin: &Admin, waits: bool) -> (Vec<GroupListing>, Option<kauri_client::Error>) {
    let mut listed = Vec::new();
    let failure = if waits { list_all(admin, &mut listed).await } else { list_once(admin, &mut listed).await }.err();
    (listed, failure)
}

/// Asks each node once. One that is down does not delay the groups of the others.
async fn list_once(admin: &Admin, listed: &mut Vec<GroupListing>) -> kauri_client::Result<()> {
    let (lister, mut result) = (admin.clone().fail_fast(), Ok(()));
    for node in admin.describe_cluster().await?.nodes.into_keys() {
        result = result.and(lister.list_groups_on(node).await.map(|groups| listed.extend(groups)));
    }
    result
}

/// Asks the nodes until each partition of the offsets topic was listed by its leader. No error would tell that the
/// groups of a partition are missing, because it has no leader or its leader changes.
async fn list_all(admin: &Admin, listed: &mut Vec<GroupListing>) -> kauri_client::Result<()> {
    let (lister, deadline) = (admin.clone().fail_fast(), admin.now().monotonic + admin.time_limit());
    let mut open: BTreeSet<i32> = match admin.describe_topic(OFFSETS_TOPIC).await {
        Ok(topic) => topic.partitions.into_keys().collect(),
        Err(error) if error.is_retriable() => return Err(error),
        // There never was a group, or the login may not describe the topic.
        Err(_) => return admin.list_groups().await.map(|groups| *listed = groups),
    };
    loop {
        let nodes = admin.describe_cluster().await?.nodes.into_keys();
        let mut lists: FuturesUnordered<_> = nodes.map(|node| list_led(&lister, node)).collect();
        while let Some(list) = lists.next().await {
            match list {
                Ok((partitions, groups)) => {
                    open.retain(|partition| !partitions.contains(partition));
                    listed.extend(groups);
                }
                Err(error) if error.is_retriable() => {}
                Err(error) => return Err(error),
            }
            if open.is_empty() {
                return Ok(());
            }
        }
        if admin.now().monotonic >= deadline {
            let last = format!("partitions {open:?} of topic {OFFSETS_TOPIC} have no working leader");
            return Err(AdminError::TimedOut { last }.into());
        }
        admin.sleep(RETRY_PAUSE).await;
    }
}

/// The groups of a node, and the partitions of the offsets topic that it has led all the while, by its own account.
async fn list_led(admin: &Admin, node: i32) -> kauri_client::Result<(Vec<i32>, Vec<GroupListing>)> {
    let led = async || -> kauri_client::Result<BTreeSet<(i32, i32)>> {
        let topics = Some(vec![MetadataRequestTopic { name: Some(OFFSETS_TOPIC.into()), ..Default::default() }]);
        let request = MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
        let partitions = admin.request_once(node, request).await?.topics.into_iter().flat_map(|it| it.partitions);
        Ok(partitions.filter(|it| it.leader_id == node).map(|it| (it.partition_index, it.leader_epoch)).collect())
    };
    let (before, groups, after) = (led().await?, admin.list_groups_on(node).await?, led().await?);
    Ok((before.intersection(&after).map(|(partition, _)| *partition).collect(), groups))
}

/// Collects the partitions over all attempts: a busy group may never have all of them stable at once.
pub(crate) async fn fetch(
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
