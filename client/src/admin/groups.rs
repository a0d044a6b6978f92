//! Consumer groups: which there are, who their members are, and what they have committed.
//!
//! Each group is asked about at its coordinator, which is looked for first, and again when it moves. The same task asks
//! about a transactional id.

use std::collections::{BTreeMap, BTreeSet};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        DeleteGroupsRequest, DescribeGroupsRequest, ListGroupsResponse, OffsetCommitRequest, Request, Response,
        describe_groups::{DescribedGroup, DescribedGroupMember},
        list_groups::ListedGroup,
    },
    wire::Str,
};

use super::{AdminAnswer, AdminError, Progress, again, transactions};
use crate::{
    cluster::CallError,
    connection::SendError,
    group::{Coordinator, Misunderstood, commit_topics, decode_assignment, fetch_request, fetched_offsets},
};

/// A group, as the broker that coordinates it lists it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupListing {
    pub group: Str,
    /// `consumer` for consumer groups; empty if it only keeps offsets.
    pub protocol_type: Str,
    /// Empty if the broker does not say.
    pub state: Str,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupDescription {
    pub group: Str,
    /// `Stable`, `Empty`, `PreparingRebalance` or `CompletingRebalance`.
    pub state: Str,
    pub protocol_type: Str,
    /// How partitions are shared out, of a stable group.
    pub assignor: Str,
    pub members: Vec<GroupMember>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupMember {
    pub id: Str,
    /// Of a static member.
    pub instance_id: Option<Str>,
    pub client_id: Str,
    pub host: Str,
    /// Topic and partition; empty for members that are no consumers.
    pub assignment: BTreeSet<(Str, i32)>,
}

/// Topic and partition with the offset of the next record to be processed.
pub type GroupOffsets = BTreeMap<(Str, i32), i64>;

#[derive(Debug)]
pub(super) enum GroupAction {
    Describe,
    Delete,
    Offsets {
        /// Whether brokers read one group's fields, which version 8 replaced by a list.
        by_group: bool,
        misunderstood: Misunderstood,
    },
    /// As a client that is no member; the group must have none.
    Commit(GroupOffsets),
    DescribeTransaction,
    FenceProducer,
}

#[derive(Debug)]
pub(super) struct GroupTask {
    pub(super) group: Str,
    pub(super) coordinator: Coordinator,
    pub(super) action: GroupAction,
    /// Whether an attempt without an answer may have been carried out.
    uncertain: bool,
}

impl GroupTask {
    pub(super) fn new(group: &str, action: GroupAction) -> Self {
        let group = Str::from(group);
        let coordinator = match action {
            GroupAction::DescribeTransaction | GroupAction::FenceProducer => Coordinator::of_transaction(group.clone()),
            _ => Coordinator::new(group.clone()),
        };
        Self { coordinator, group, action, uncertain: false }
    }

    pub(super) fn request(&self) -> Request {
        let group = self.group.clone();
        match &self.action {
            GroupAction::Describe => DescribeGroupsRequest { groups: vec![group], ..Default::default() }.into(),
            GroupAction::DescribeTransaction => transactions::describe(group),
            GroupAction::FenceProducer => transactions::fence(group),
            GroupAction::Delete => DeleteGroupsRequest { groups_names: vec![group] }.into(),
            GroupAction::Offsets { by_group, .. } => fetch_request(group, None, *by_group).into(),
            GroupAction::Commit(offsets) => {
                OffsetCommitRequest { group_id: group, topics: commit_topics(offsets), ..Default::default() }.into()
            }
        }
    }

    pub(super) fn take(&mut self, response: Response) -> Progress {
        let (error, message, answer) = match response {
            Response::DescribeGroups(response) => match response.groups.into_iter().next() {
                Some(group) => {
                    let message = group.error_message.as_ref().map(Str::detached);
                    // Older versions know no error for a group that does not exist.
                    let is_missing = group.error_code.is_ok() && group.group_state == "Dead";
                    let error = if is_missing { ErrorCode::GroupIdNotFound } else { group.error_code };
                    (error, message, AdminAnswer::Group(description(group)))
                }
                None => return again(None),
            },
            Response::DeleteGroups(response) => {
                let Some(result) = response.results.first() else { return again(None) };
                let message = (self.uncertain && result.error_code == ErrorCode::GroupIdNotFound)
                    .then_some(Str::from_static("an earlier attempt of this call may have deleted it"));
                (result.error_code, message, AdminAnswer::GroupDeleted)
            }
            Response::OffsetFetch(response) => {
                let (offsets, errors) = fetched_offsets(response);
                let offsets = offsets.into_iter().filter_map(|(place, offset)| Some((place, offset?))).collect();
                (errors.first().copied().unwrap_or_default(), None, AdminAnswer::GroupOffsets(offsets))
            }
            Response::OffsetCommit(response) => {
                let errors = response.topics.iter().flat_map(|topic| {
                    topic
                        .partitions
                        .iter()
                        .map(|partition| (&topic.name, partition.partition_index, partition.error_code))
                });
                let wrong = errors.into_iter().find(|(_, _, error)| error.is_error());
                let message =
                    wrong.map(|(topic, partition, _)| format!("partition {partition} of topic {topic}").into());
                (wrong.map_or(ErrorCode::None, |(_, _, error)| error), message, AdminAnswer::GroupOffsetsSet)
            }
            Response::DescribeTransactions(response) => {
                let Some(told) = response.transaction_states.into_iter().next() else { return again(None) };
                (told.error_code, None, AdminAnswer::Transaction(transactions::description(told)))
            }
            Response::InitProducerId(response) => (response.error_code, None, AdminAnswer::ProducerFenced),
            _ => unreachable!("a response is decoded as its request's API"),
        };
        match error {
            ErrorCode::None => Progress::Done(Ok(answer)),
            error if error.is_retriable() && error != ErrorCode::UnknownTopicOrPartition => {
                if matches!(error, ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable) {
                    self.coordinator.forget(error.to_string());
                }
                again(Some(error))
            }
            error => Progress::Done(Err(AdminError::Refused { error, message })),
        }
    }

    /// Returns whether it is worth while to try again at once, in an older form.
    pub(super) fn take_error(&mut self, error: &CallError) -> bool {
        match (error, &mut self.action) {
            (CallError::Send(SendError::Inexpressible(_)), GroupAction::Offsets { by_group, misunderstood }) => {
                *by_group = !*by_group;
                return misunderstood.may_try_again();
            }
            (CallError::Send(_), _) => {}
            (CallError::Disconnected | CallError::TimedOut | CallError::Unreachable(_), _) => {
                self.uncertain = true;
                self.coordinator.forget(error.to_string());
            }
        }
        false
    }
}

fn description(group: DescribedGroup) -> GroupDescription {
    let is_consumer = group.protocol_type == "consumer";
    let member = |member: DescribedGroupMember| GroupMember {
        id: member.member_id.detached(),
        instance_id: member.group_instance_id.as_ref().map(Str::detached),
        client_id: member.client_id.detached(),
        host: member.client_host.detached(),
        // What other kinds of members are assigned only they can read.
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

/// The groups that one broker coordinates.
pub(super) fn take_list(response: ListGroupsResponse) -> Progress {
    match response.error_code {
        ErrorCode::None => {
            let listing = |group: ListedGroup| GroupListing {
                group: group.group_id.detached(),
                protocol_type: group.protocol_type.detached(),
                state: group.group_state.detached(),
            };
            Progress::Done(Ok(AdminAnswer::Groups(response.groups.into_iter().map(listing).collect())))
        }
        error if error.is_retriable() => again(Some(error)),
        error => Progress::Done(Err(AdminError::Refused { error, message: None })),
    }
}
