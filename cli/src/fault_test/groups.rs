//! Asks the coordinators about the service's consumer groups and share groups, and removes members from them.
//!
//! Invariant: removing a member does only what the end of its session would do later.

use std::collections::{BTreeMap, BTreeSet};

use kauri_client::{
    Admin, Client, ErrorCode, ErrorKind, Str,
    admin::{GroupDescription, GroupType},
    sans_io::RawAdmin,
};
use kauri_protocol::messages::{
    LeaveGroupRequest, LeaveGroupResponse, ShareGroupHeartbeatRequest, consumer_group_heartbeat::LEAVE_EPOCH,
    leave_group::MemberIdentity,
};

use super::{
    Error,
    commits::{Commits, Reading},
    output::{Contents, read_topic},
    service::Instance,
};

pub(super) type Partition = (Str, i32);
pub(super) type Offsets = BTreeMap<Partition, i64>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum GroupKind {
    Consumer,
    Share,
}

/// The groups that the service has named in its requests.
#[derive(Clone, Default)]
pub(super) struct Groups(BTreeMap<Str, GroupKind>);

impl Groups {
    pub(super) fn insert(&mut self, group: &Str, kind: GroupKind) {
        if !group.is_empty() {
            self.0.insert(group.detached(), kind);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn has_share_group(&self) -> bool {
        self.0.values().any(|kind| *kind == GroupKind::Share)
    }

    /// The highest offset that any group has committed in each partition.
    pub(super) async fn committed(&self, admin: &Admin) -> Result<Offsets, Error> {
        let mut highest = Offsets::new();
        for group in self.0.keys() {
            for (partition, offset) in self.offsets(admin, group).await? {
                let known = highest.entry(partition).or_default();
                *known = offset.max(*known);
            }
        }
        Ok(highest)
    }

    pub(super) async fn are_stable(&self, admin: &Admin) -> Result<bool, Error> {
        Ok(self.describe(admin).await?.iter().all(is_stable))
    }

    /// Says what a group has yet to do. This covers the topics between the stages of a service too.
    ///
    /// `written` are the input and what the service has produced to. Another topic may be a table that is never committed.
    /// `is_overdue` says that the service has been quiet for long enough to have made its first commits.
    pub(super) async fn unfinished_work(
        &self,
        client: &Client,
        written: &[String],
        commits: &mut Commits,
        is_overdue: bool,
    ) -> Result<Option<String>, Error> {
        let admin = client.admin();
        for description in self.describe(&admin).await? {
            let group = &description.group;
            if !is_stable(&description) {
                return Ok(Some(format!("group {group} is rebalancing")));
            }
            let committed = self.offsets(&admin, group).await?;
            let assigned = description.members.iter().flat_map(|member| &member.assignment);
            for topic in BTreeSet::from_iter(assigned.map(|(topic, _)| topic)) {
                let has_commit = committed.keys().any(|(it, _)| it == topic);
                let reading = Reading::Assigned { group: group.clone(), topic: topic.clone() };
                let is_written = written.iter().any(|it| it == topic.as_str());
                if !(has_commit || is_written) || !commits.expects(reading, has_commit, is_overdue) {
                    continue;
                }
                // End offsets would count markers and aborted records, which a consumer need not commit.
                let Contents { records, is_complete: true } = read_topic(client, topic).await? else {
                    return Ok(Some(format!("a transaction in {topic} is still open")));
                };
                let ends = records.into_iter().map(|it| ((it.topic, it.partition), it.offset + 1)).collect();
                if let Some(lag) = describe_lag(&committed, &ends) {
                    return Ok(Some(format!("in group {group}, {lag}")));
                }
            }
        }
        Ok(None)
    }

    /// Removes the members of an instance, and returns whether it had any.
    pub(super) async fn expire(&self, admin: &Admin, instance: Instance) -> Result<bool, Error> {
        let host = instance.address().to_string();
        let is_gone = |code| match code {
            ErrorCode::None | ErrorCode::UnknownMemberId => Ok(()),
            code => Err(code),
        };
        let mut had_members = false;
        for GroupDescription { group, group_type, members, .. } in self.describe(admin).await? {
            for member in members.into_iter().filter(|member| member.host.ends_with(&host)) {
                had_members = true;
                let group_id = group.clone();
                if group_type == GroupType::Share {
                    let request = ShareGroupHeartbeatRequest {
                        group_id,
                        member_id: member.id,
                        member_epoch: LEAVE_EPOCH,
                        ..Default::default()
                    };
                    admin.request(Some(&group), request, |response| is_gone(response.error_code)).await?;
                } else {
                    let identity =
                        MemberIdentity { member_id: member.id, group_instance_id: member.instance_id, reason: None };
                    let request = LeaveGroupRequest { group_id, members: vec![identity], ..Default::default() };
                    let have_left = |response: LeaveGroupResponse| {
                        is_gone(response.error_code)?;
                        response.members.iter().try_for_each(|member| is_gone(member.error_code))
                    };
                    admin.request(Some(&group), request, have_left).await?;
                }
            }
        }
        Ok(had_members)
    }

    async fn offsets(&self, admin: &Admin, group: &Str) -> Result<Offsets, Error> {
        if self.0[group] == GroupKind::Consumer {
            return Ok(admin.group_offsets(group).await?);
        }
        let offsets = if_found(admin.share_group_offsets(group).await)?.unwrap_or_default();
        Ok(offsets.into_iter().filter_map(|(partition, offset)| Some((partition, offset.start?))).collect())
    }

    async fn describe(&self, admin: &Admin) -> Result<Vec<GroupDescription>, Error> {
        let mut descriptions = Vec::new();
        for group in self.0.keys() {
            descriptions.extend(if_found(admin.describe_group(group).await)?);
        }
        Ok(descriptions)
    }
}

/// Names the first partition that is not committed up to its end.
pub(super) fn describe_lag(committed: &Offsets, ends: &Offsets) -> Option<String> {
    ends.iter().find_map(|(partition @ (topic, index), end)| match committed.get(partition) {
        Some(offset) if offset >= end => None,
        Some(offset) => Some(format!("{topic}-{index} is done up to offset {offset} of {end}")),
        None => Some(format!("{topic}-{index} has no committed offset")),
    })
}

fn is_stable(group: &GroupDescription) -> bool {
    group.state == "Stable" || group.members.is_empty()
}

/// A group does not exist until the first request that names it has succeeded.
fn if_found<T>(result: kauri_client::Result<T>) -> kauri_client::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
