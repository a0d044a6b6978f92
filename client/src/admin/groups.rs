//! Lists, describes and deletes consumer groups, and reads and sets their committed offsets.

use std::collections::{BTreeMap, BTreeSet};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        DeleteGroupsRequest, DescribeGroupsRequest, ListGroupsRequest, OffsetCommitRequest, OffsetFetchRequest,
        describe_groups::{DescribedGroup, DescribedGroupMember},
    },
    wire::Str,
};

use super::{
    Admin,
    call::{check, only},
    dispatcher::Route,
};
use crate::{
    Result,
    group::{commit_topics, decode_assignment, fetch_request, fetched_offsets},
};

/// A consumer group, as listed by its coordinator.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupListing {
    pub group: Str,
    /// `consumer` for consumer groups; empty if the group only stores offsets.
    pub protocol_type: Str,
    /// Empty if the broker does not report group states.
    pub state: Str,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupDescription {
    pub group: Str,
    /// `Stable`, `Empty`, `PreparingRebalance` or `CompletingRebalance`.
    pub state: Str,
    pub protocol_type: Str,
    /// The name of the partition assignor, if the group is stable.
    pub assignor: Str,
    pub members: Vec<GroupMember>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupMember {
    pub id: Str,
    /// Set for a static member.
    pub instance_id: Option<Str>,
    pub client_id: Str,
    pub host: Str,
    /// The assigned partitions; empty unless the member is a consumer.
    pub assignment: BTreeSet<(Str, i32)>,
}

/// Topic and partition with the offset of the next record to be processed.
pub type GroupOffsets = BTreeMap<(Str, i32), i64>;

impl Admin {
    /// All consumer groups, sorted. Every broker must respond.
    pub async fn list_groups(&self) -> Result<Vec<GroupListing>> {
        let mut groups = Vec::new();
        for node in self.describe_cluster().await?.nodes.into_keys() {
            groups.extend(self.list_groups_on(node).await?);
        }
        groups.sort();
        groups.dedup();
        Ok(groups)
    }

    /// The consumer groups that one broker coordinates.
    pub async fn list_groups_on(&self, node: i32) -> Result<Vec<GroupListing>> {
        self.call(Route::Node(node), ListGroupsRequest::default(), |response| {
            check(response.error_code, None)?;
            let listings = response.groups.iter().map(|group| GroupListing {
                group: group.group_id.detached(),
                protocol_type: group.protocol_type.detached(),
                state: group.group_state.detached(),
            });
            Ok(listings.collect())
        })
        .await
    }

    /// A consumer group's state and members.
    pub async fn describe_group(&self, group: &str) -> Result<GroupDescription> {
        let request = DescribeGroupsRequest { groups: vec![group.into()], ..Default::default() };
        self.call(Route::group(group), request, |response| {
            let group = only(response.groups)?;
            // Older versions of DescribeGroups report a missing group as "Dead", without an error.
            let is_missing = group.error_code.is_ok() && group.group_state == "Dead";
            let error = if is_missing { ErrorCode::GroupIdNotFound } else { group.error_code };
            check(error, group.error_message.as_ref()).map(|()| description(group))
        })
        .await
    }

    /// Deletes a consumer group that has no members, with its offsets.
    pub async fn delete_group(&self, group: &str) -> Result<()> {
        let request = DeleteGroupsRequest { groups_names: vec![group.into()] };
        self.call_with(Route::group(group), request, |response, _, call| {
            let error = only(response.results)?.error_code;
            call.check_repeat(error, ErrorCode::GroupIdNotFound, "deleted it")?;
            check(error, None)
        })
        .await
    }

    /// A consumer group's committed offsets, by topic and partition.
    pub async fn group_offsets(&self, group: &str) -> Result<GroupOffsets> {
        self.fetch_offsets(group, false).await
    }

    /// As [`Admin::group_offsets`], but waits for transactions that have offsets pending (KIP-447).
    pub async fn stable_group_offsets(&self, group: &str) -> Result<GroupOffsets> {
        self.fetch_offsets(group, true).await
    }

    async fn fetch_offsets(&self, group: &str, require_stable: bool) -> Result<GroupOffsets> {
        let request = OffsetFetchRequest { require_stable, ..fetch_request(group.into(), None) };
        self.call(Route::group(group), request, |response| {
            let (offsets, errors) = fetched_offsets(response);
            errors.into_iter().try_for_each(|error| check(error, None))?;
            Ok(offsets.into_iter().filter_map(|(partition, offset)| Some((partition, offset?.offset))).collect())
        })
        .await
    }

    /// Sets offsets of a consumer group that has no members: topic, partition, and the offset of the next record.
    pub async fn set_group_offsets<'a>(
        &self,
        group: &str,
        offsets: impl IntoIterator<Item = (&'a str, i32, i64)>,
    ) -> Result<()> {
        let offsets =
            offsets.into_iter().map(|(topic, partition, offset)| ((topic.into(), partition), offset)).collect();
        let request =
            OffsetCommitRequest { group_id: group.into(), topics: commit_topics(&offsets), ..Default::default() };
        self.call(Route::group(group), request, |response| {
            for topic in response.topics {
                if let Some(failed) = topic.partitions.iter().find(|it| it.error_code.is_error()) {
                    let message = format!("partition {} of topic {}", failed.partition_index, topic.name);
                    return check(failed.error_code, Some(&message.into()));
                }
            }
            Ok(())
        })
        .await
    }
}

fn description(group: DescribedGroup) -> GroupDescription {
    let is_consumer = group.protocol_type == "consumer";
    let member = |member: DescribedGroupMember| GroupMember {
        id: member.member_id.detached(),
        instance_id: member.group_instance_id.as_ref().map(Str::detached),
        client_id: member.client_id.detached(),
        host: member.client_host.detached(),
        // Other protocol types have their own assignment formats.
        assignment: if is_consumer {
            decode_assignment(member.member_assignment).unwrap_or_default()
        } else {
            BTreeSet::new()
        },
    };
    GroupDescription {
        members: group.members.into_iter().map(member).collect(),
        group: group.group_id.detached(),
        state: group.group_state.detached(),
        protocol_type: group.protocol_type.detached(),
        assignor: group.protocol_data.detached(),
    }
}
