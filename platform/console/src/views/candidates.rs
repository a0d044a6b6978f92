//! Narrows the search for the consumers of a topic, for which Kafka has no request. It fetches the topic's offsets for
//! many groups at once (KIP-709), so that few groups have to be described.
//!
//! Invariant: a group is dropped only if it has no members, and its coordinator has said that it has no such offset.

use std::{collections::BTreeMap, time::Duration};

use kauri_client::{
    Admin, Str,
    admin::{GroupListing, GroupType, TopicDescription},
    sans_io::RawAdmin,
};
use kauri_protocol::messages::{
    OffsetFetchRequest,
    offset_fetch::{OffsetFetchRequestGroup, OffsetFetchRequestTopic},
};
use tokio::time::timeout;

/// The bounds of one request. A name can have 32 kB, and the metadata of an offset 4 KiB.
const GROUPS_MAX: usize = 100;
const OFFSETS_MAX: usize = 4000;
const TIMEOUT: Duration = Duration::from_secs(5);

/// `listed` has each group with its coordinator. Those with an offset in the topic move to the front.
pub(super) async fn narrow(admin: &Admin, topic: &TopicDescription, listed: &mut Vec<(GroupListing, i32)>) {
    let batch_size = (OFFSETS_MAX / topic.partitions.len().max(1)).min(GROUPS_MAX);
    if batch_size == 0 {
        return;
    }
    let partition_indexes = topic.partitions.keys().copied().collect();
    let topics =
        Some(vec![OffsetFetchRequestTopic { name: topic.name.clone(), topic_id: topic.id, partition_indexes }]);
    let (mut by_node, mut has_offset) = (BTreeMap::<i32, Vec<Str>>::new(), BTreeMap::new());
    for (it, node) in listed.iter().filter(|(it, _)| it.group_type != GroupType::Share) {
        by_node.entry(*node).or_default().push(it.group.clone());
    }
    let of_group =
        |name: &Str| OffsetFetchRequestGroup { group_id: name.clone(), topics: topics.clone(), ..Default::default() };
    let fetch = async {
        for (node, names) in &by_node {
            for batch in names.chunks(batch_size) {
                let request = OffsetFetchRequest { groups: batch.iter().map(of_group).collect(), ..Default::default() };
                let Ok(response) = admin.request_once(*node, request).await else { break };
                for group in response.groups {
                    let offsets = || group.topics.iter().flat_map(|topic| &topic.partitions);
                    if group.error_code.is_ok()
                        && offsets().all(|it| it.error_code.is_ok())
                        && let Some(name) = batch.iter().find(|name| **name == group.group_id)
                    {
                        has_offset.insert(name.clone(), offsets().any(|it| it.committed_offset >= 0));
                    }
                }
            }
        }
    };
    // The groups that it does not reach stay candidates.
    timeout(TIMEOUT, fetch).await.ok();
    listed.retain(|(it, _)| it.state != "Empty" || has_offset.get(&it.group) != Some(&false));
    listed.sort_by_cached_key(|(it, _)| has_offset.get(&it.group) != Some(&true));
}
