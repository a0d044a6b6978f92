//! Lists, describes and deletes groups of all types, and reads and sets the committed offsets of consumer groups.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        ConsumerGroupDescribeRequest, DeleteGroupsRequest, DescribeGroupsRequest, ListGroupsRequest,
        OffsetCommitRequest, OffsetFetchRequest, ShareGroupDescribeRequest,
        consumer_group_describe::{
            ConsumerGroupMember, DescribedAssignment, DescribedConsumerGroup, MEMBER_TYPE_CLASSIC,
        },
        describe_groups::{DescribedGroup, DescribedGroupMember},
        share_group_describe::{DescribedShareGroup, ShareGroupMember},
    },
    wire::Str,
};

use super::{
    Admin,
    call::{check, only},
    dispatcher::Route,
};
use crate::{
    CommittedOffset, ErrorKind, Result,
    group::{Position, commit_topics, decode_assignment_up_to, decode_topics, fetch_request, fetched_offsets},
};

/// The protocol by which a group's coordinator manages it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum GroupType {
    /// A member assigns. Consumers, Kafka Connect and others use such groups.
    #[default]
    Classic,
    /// A consumer group whose coordinator assigns (KIP-848).
    Consumer,
    /// A queue (KIP-932).
    Share,
    /// A type that this client cannot describe, such as Apache Kafka's streams groups.
    Other,
}

impl GroupType {
    /// Kafka's name, in lower case.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Classic => "classic",
            Self::Consumer => "consumer",
            Self::Share => "share",
            Self::Other => "other",
        }
    }

    /// Brokers that know only classic groups send no name.
    fn named(name: &str) -> Self {
        let mut known = [Self::Classic, Self::Consumer, Self::Share].into_iter();
        known.find(|it| name.is_empty() || name.eq_ignore_ascii_case(it.name())).unwrap_or(Self::Other)
    }
}

impl fmt::Display for GroupType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// A group, as listed by its coordinator.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct GroupListing {
    /// Kafka's `group.id`.
    pub group: Str,
    /// Classic if the broker does not report types.
    pub group_type: GroupType,
    /// `consumer` for consumer groups; empty if the group only stores offsets.
    pub protocol_type: Str,
    /// Empty if the broker does not report group states.
    pub state: Str,
}

/// A group and its members, from [`Admin::describe_group`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupDescription {
    /// Kafka's `group.id`.
    pub group: Str,
    /// Decides which of the optional fields are set, here and in the members.
    pub group_type: GroupType,
    /// `Stable` or `Empty`. During a rebalance `PreparingRebalance` or `CompletingRebalance` in a classic group, and
    /// `Assigning` or `Reconciling` in others.
    pub state: Str,
    /// See [`GroupListing::protocol_type`].
    pub protocol_type: Str,
    /// The name of the partition assignor, if the group is stable.
    pub assignor: Str,
    /// Grows with each change of members or topics. `None` for a classic group.
    pub epoch: Option<i32>,
    /// The epoch for which the target assignment was computed. `None` for a classic group.
    pub assignment_epoch: Option<i32>,
    /// Includes members that have crashed, until their sessions time out.
    pub members: Vec<GroupMember>,
}

/// One member in a [`GroupDescription`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupMember {
    /// Unique in the group. A process that restarts gets another one.
    pub id: Str,
    /// Set for a static member.
    pub instance_id: Option<Str>,
    /// The member's [`Builder::client_id`](crate::Builder::client_id), which need not be unique.
    pub client_id: Str,
    /// The member's IP address as its coordinator sees it, possibly after a `/`.
    pub host: Str,
    /// The assigned partitions; empty unless the member is a consumer.
    pub assignment: BTreeSet<(Str, i32)>,
    /// The partitions that it has when the rebalance ends. Only in groups of the type [`GroupType::Consumer`].
    pub target_assignment: Option<BTreeSet<(Str, i32)>>,
    /// The topics that it subscribes to by name.
    pub topics: BTreeSet<Str>,
    /// The regular expression that it subscribes to.
    pub regex: Option<Str>,
    /// `None` in a classic group.
    pub epoch: Option<i32>,
    /// Whether it uses the classic protocol. During a migration, a consumer group has members of both kinds.
    pub is_classic: bool,
}

/// Topic and partition with the offset of the next record to be processed.
pub type GroupOffsets = BTreeMap<(Str, i32), i64>;

impl Admin {
    /// All groups, sorted. Every broker must respond.
    ///
    /// # Errors
    /// As [`Admin::list_groups_on`], for the first broker that fails.
    pub async fn list_groups(&self) -> Result<Vec<GroupListing>> {
        let mut groups = Vec::new();
        for node in self.describe_cluster().await?.nodes.into_keys() {
            groups.extend(self.list_groups_on(node).await?);
        }
        groups.sort();
        groups.dedup();
        Ok(groups)
    }

    /// The groups that one broker coordinates.
    ///
    /// # Errors
    /// `Unavailable` if the node is down. Groups that this client may not describe are left out.
    pub async fn list_groups_on(&self, node: i32) -> Result<Vec<GroupListing>> {
        self.call(Route::Node(node), ListGroupsRequest::default(), |response| {
            check(response.error_code, None)?;
            let listings = response.groups.iter().map(|group| GroupListing {
                group: group.group_id.detached(),
                group_type: GroupType::named(&group.group_type),
                protocol_type: group.protocol_type.detached(),
                state: group.group_state.detached(),
            });
            Ok(listings.collect())
        })
        .await
    }

    /// The state and members of a classic, consumer or share group.
    ///
    /// # Errors
    /// `NotFound` if the group does not exist. `AccessDenied` without `Describe` on the group.
    pub async fn describe_group(&self, group: &str) -> Result<GroupDescription> {
        self.describe_any_group(group, Detail { has_subscriptions: true, partitions_left: usize::MAX }).await
    }

    /// As [`Admin::describe_group`], for monitors that must bound their memory whatever members claim. Members have no
    /// `topics`, `regex` or `target_assignment`, and their assignments end after `partitions_max` partitions in all.
    ///
    /// # Errors
    /// As [`Admin::describe_group`].
    pub async fn describe_group_briefly(&self, group: &str, partitions_max: usize) -> Result<GroupDescription> {
        self.describe_any_group(group, Detail { has_subscriptions: false, partitions_left: partitions_max }).await
    }

    async fn describe_any_group(&self, group: &str, detail: Detail) -> Result<GroupDescription> {
        // Each type has its own API, to which groups of other types do not exist.
        let is_other = |result: &Result<_>| {
            result.as_ref().is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unsupported))
        };
        let mut result = self.describe_classic_group(group, detail).await;
        if is_other(&result) {
            result = self.describe_consumer_group(group, detail).await;
        }
        if is_other(&result) {
            result = self.describe_share_group(group, detail).await;
        }
        if is_other(&result) {
            // The group may have become classic meanwhile.
            result = self.describe_classic_group(group, detail).await;
        }
        result
    }

    async fn describe_consumer_group(&self, group: &str, detail: Detail) -> Result<GroupDescription> {
        let request = ConsumerGroupDescribeRequest { group_ids: vec![group.into()], ..Default::default() };
        self.call(Route::group(group), request, |response| {
            let group = only(response.groups)?;
            check(group.error_code, group.error_message.as_ref()).map(|()| consumer_description(&group, detail))
        })
        .await
    }

    async fn describe_share_group(&self, group: &str, detail: Detail) -> Result<GroupDescription> {
        let request = ShareGroupDescribeRequest { group_ids: vec![group.into()], ..Default::default() };
        self.call(Route::group(group), request, |response| {
            let group = only(response.groups)?;
            check(group.error_code, group.error_message.as_ref()).map(|()| share_description(&group, detail))
        })
        .await
    }

    async fn describe_classic_group(&self, group: &str, detail: Detail) -> Result<GroupDescription> {
        let request = DescribeGroupsRequest { groups: vec![group.into()], ..Default::default() };
        self.call(Route::group(group), request, |response| {
            let group = only(response.groups)?;
            // Older versions of DescribeGroups report a missing group as "Dead", without an error.
            let is_missing = group.error_code.is_ok() && group.group_state == "Dead";
            let error = if is_missing { ErrorCode::GroupIdNotFound } else { group.error_code };
            check(error, group.error_message.as_ref()).map(|()| classic_description(group, detail))
        })
        .await
    }

    /// Deletes a group that has no members, with its offsets.
    ///
    /// # Errors
    /// `NotFound` if the group does not exist. NON_EMPTY_GROUP if it has members. `AccessDenied` without `Delete` on
    /// the group.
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
    ///
    /// # Errors
    /// `AccessDenied` without `Describe` on the group. A missing group is no error: it has no offsets.
    pub async fn group_offsets(&self, group: &str) -> Result<GroupOffsets> {
        self.fetch_offsets(group, false, |it| it.offset).await
    }

    /// As [`Admin::group_offsets`], with the metadata that was committed with each offset.
    ///
    /// # Errors
    /// As [`Admin::group_offsets`].
    pub async fn group_commits(&self, group: &str) -> Result<BTreeMap<(Str, i32), CommittedOffset>> {
        self.fetch_offsets(group, false, |it| it).await
    }

    /// As [`Admin::group_offsets`], but waits for transactions that have offsets pending (KIP-447).
    ///
    /// # Errors
    /// As [`Admin::group_offsets`], and `Unavailable` if such a transaction outlasts the timeout.
    pub async fn stable_group_offsets(&self, group: &str) -> Result<GroupOffsets> {
        self.fetch_offsets(group, true, |it| it.offset).await
    }

    async fn fetch_offsets<T>(
        &self,
        group: &str,
        require_stable: bool,
        part: fn(CommittedOffset) -> T,
    ) -> Result<BTreeMap<(Str, i32), T>> {
        let request = OffsetFetchRequest { require_stable, ..fetch_request(group.into(), None) };
        self.call(Route::group(group), request, |response| {
            let (offsets, errors) = fetched_offsets(response);
            errors.into_iter().try_for_each(|error| check(error, None))?;
            Ok(offsets.into_iter().filter_map(|(partition, offset)| Some((partition, part(offset?)))).collect())
        })
        .await
    }

    /// Makes a consumer group or a share group continue at the offsets from [`Admin::plan_offset_reset`]. The group must
    /// have no members. A missing group is created.
    ///
    /// # Errors
    /// As [`Admin::set_share_group_offsets`] for a share group, and otherwise as [`Admin::set_group_offsets`].
    pub async fn reset_offsets(&self, group: &str, group_type: GroupType, offsets: &GroupOffsets) -> Result<()> {
        let offsets: Vec<_> =
            offsets.iter().map(|((topic, index), offset)| (topic.as_str(), *index, *offset)).collect();
        if group_type == GroupType::Share {
            self.set_share_group_offsets(group, offsets).await
        } else {
            self.set_group_offsets(group, offsets).await
        }
    }

    /// Sets offsets of a consumer group that has no members: topic, partition, and the offset of the next record.
    ///
    /// # Errors
    /// UNKNOWN_MEMBER_ID if the group has members. `NotFound` if a partition does not exist; the others may have been
    /// set. `AccessDenied` without `Read` on the group and the topics.
    pub async fn set_group_offsets<'a>(
        &self,
        group: &str,
        offsets: impl IntoIterator<Item = (&'a str, i32, i64)>,
    ) -> Result<()> {
        let by_name = |offset| Position { topic_id: Default::default(), offset };
        let offsets = offsets
            .into_iter()
            .map(|(topic, partition, offset)| ((topic.into(), partition), by_name(offset)))
            .collect();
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

fn classic_description(group: DescribedGroup, mut detail: Detail) -> GroupDescription {
    let is_consumer = group.protocol_type == "consumer";
    let member = |member: DescribedGroupMember| GroupMember {
        id: member.member_id.detached(),
        instance_id: member.group_instance_id.as_ref().map(Str::detached),
        client_id: member.client_id.detached(),
        host: member.client_host.detached(),
        // Other protocol types have their own formats.
        assignment: is_consumer
            .then_some(member.member_assignment)
            .and_then(|it| decode_assignment_up_to(it, detail.partitions_left).ok())
            .inspect(|assigned| detail.partitions_left -= assigned.len())
            .unwrap_or_default(),
        topics: (is_consumer && detail.has_subscriptions)
            .then_some(member.member_metadata)
            .and_then(|it| decode_topics(it).ok())
            .unwrap_or_default(),
        is_classic: true,
        ..GroupMember::default()
    };
    GroupDescription {
        members: group.members.into_iter().map(member).collect(),
        group: group.group_id.detached(),
        state: group.group_state.detached(),
        protocol_type: group.protocol_type.detached(),
        assignor: group.protocol_data.detached(),
        group_type: GroupType::Classic,
        epoch: None,
        assignment_epoch: None,
    }
}

fn consumer_description(group: &DescribedConsumerGroup, mut detail: Detail) -> GroupDescription {
    let member = |member: &ConsumerGroupMember| GroupMember {
        id: member.member_id.detached(),
        instance_id: member.instance_id.as_ref().map(Str::detached),
        client_id: member.client_id.detached(),
        host: member.client_host.detached(),
        assignment: detail.partitions(&member.assignment),
        target_assignment: detail.has_subscriptions.then(|| detail.partitions(&member.target_assignment)),
        topics: detail.topics(&member.subscribed_topic_names),
        regex: member
            .subscribed_topic_regex
            .as_ref()
            .filter(|regex| detail.has_subscriptions && !regex.is_empty())
            .map(Str::detached),
        epoch: Some(member.member_epoch),
        is_classic: member.member_type == MEMBER_TYPE_CLASSIC,
    };
    GroupDescription {
        group: group.group_id.detached(),
        group_type: GroupType::Consumer,
        state: group.group_state.detached(),
        protocol_type: GroupType::Consumer.name().into(),
        assignor: group.assignor_name.detached(),
        epoch: Some(group.group_epoch),
        assignment_epoch: Some(group.assignment_epoch),
        members: group.members.iter().map(member).collect(),
    }
}

fn share_description(group: &DescribedShareGroup, mut detail: Detail) -> GroupDescription {
    let member = |member: &ShareGroupMember| GroupMember {
        id: member.member_id.detached(),
        client_id: member.client_id.detached(),
        host: member.client_host.detached(),
        assignment: detail.partitions(&member.assignment),
        topics: detail.topics(&member.subscribed_topic_names),
        epoch: Some(member.member_epoch),
        ..GroupMember::default()
    };
    GroupDescription {
        group: group.group_id.detached(),
        group_type: GroupType::Share,
        state: group.group_state.detached(),
        protocol_type: GroupType::Share.name().into(),
        assignor: group.assignor_name.detached(),
        epoch: Some(group.group_epoch),
        assignment_epoch: Some(group.assignment_epoch),
        members: group.members.iter().map(member).collect(),
    }
}

/// How much a description says about its members.
#[derive(Clone, Copy)]
struct Detail {
    has_subscriptions: bool,
    partitions_left: usize,
}

impl Detail {
    fn topics(self, names: &[Str]) -> BTreeSet<Str> {
        if self.has_subscriptions { names.iter().map(Str::detached).collect() } else { BTreeSet::new() }
    }

    fn partitions(&mut self, assignment: &DescribedAssignment) -> BTreeSet<(Str, i32)> {
        let partitions = assignment.topic_partitions.iter().flat_map(|topic| {
            let name = topic.topic_name.detached();
            topic.partitions.iter().map(move |partition| (name.clone(), *partition))
        });
        let partitions: BTreeSet<_> = partitions.take(self.partitions_left).collect();
        self.partitions_left -= partitions.len();
        partitions
    }
}
