//! The heartbeat of a member whose partitions the coordinator assigns: it joins, leaves, or moves towards its target.
//!
//! A heartbeat that changes nothing is served from the applied state ([`Heartbeat::unchanged`]). All others are
//! commands, and so are all refusals: a deposed leader must not fence a member.

use std::{collections::BTreeSet, sync::Arc};

use kauri_base::{ids::LogIndex, limits::GROUP_MEMBERS_BYTES_MAX};
use kauri_protocol::messages::consumer_group_heartbeat::{JOIN_EPOCH, LEAVE_EPOCH, STATIC_LEAVE_EPOCH};

use super::{ApplyContext, CommandResult};
pub use crate::coordinator::group::managed::migration::TopicIds;
use crate::coordinator::group::{
    any_group::{Group, GroupType, Kind},
    managed::{
        ManagedGroup,
        assignors::Assignor,
        member::{Member, Partitions, Settings, Subscription},
        migration,
    },
    member::Profile,
    names::{GroupName, InstanceId, MemberId},
    reply::{GroupReply, Membership, Refusal, Replies},
    share::ShareGroup,
    state::GroupsState,
    viewer::Viewer,
};

record! {
    /// Except in a join, a field that is `None` has not changed.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Heartbeat {
        pub group_type: GroupType,
        pub member: MemberId,
        /// The member's epoch, or the epoch that stands for a join or a leave.
        pub epoch: i32,
        pub instance: Option<InstanceId>,
        pub client: Box<str>,
        pub host: Box<str>,
        pub rack: Option<Box<str>>,
        /// In milliseconds, from the group's configuration.
        pub session_timeout: u32,
        /// In milliseconds.
        pub rebalance_timeout: Option<u32>,
        pub members_max: u32,
        pub topics: Option<BTreeSet<Box<str>>>,
        /// An empty expression ends the subscription.
        pub regex: Option<Box<str>>,
        /// The sender, if ACLs are enforced.
        pub viewer: Option<Viewer>,
        pub assignor: Option<Assignor>,
        /// The partitions that the member says it owns.
        pub owned: Option<Partitions>,
        /// The member may have missed a response, so this one has the assignment even if that has not changed.
        pub wants_assignment: bool,
        /// For a join that upgrades a classic group: the topics that its members own.
        pub topic_ids: TopicIds,
    }
}

impl Heartbeat {
    pub fn is_join(&self) -> bool {
        self.epoch == JOIN_EPOCH
    }

    /// The group and the member, unless the heartbeat is a join or will be refused.
    pub fn sender<'a>(&self, group: &'a Group) -> Option<(&'a ManagedGroup, &'a Member)> {
        let group = group.managed().filter(|_| group.group_type() == self.group_type && !self.is_join())?;
        Some((group, self.check(group).ok()?))
    }

    /// The response, if the heartbeat changes nothing.
    pub fn unchanged(&self, group: &Group) -> Option<Membership> {
        let (group, member) = self.sender(group).filter(|(_, member)| member.epoch == self.epoch)?;
        if group.can_reconcile(member, self.owned.as_ref())
            || self.resubscribes(&member.settings)
            || self.settings(Some(member)) != member.settings
        {
            return None;
        }
        // A deposed leader may know an outdated assignment, so it must only confirm what the member owns already.
        let is_owned = self.owned.as_ref().is_some_and(|owned| owned.iter().eq(member.assigned.keys()));
        (!self.wants_assignment || is_owned || !group.is_exclusive())
            .then(|| Membership { epoch: member.epoch, assignment: self.wants_assignment.then(|| member.assignment()) })
    }

    /// Whether the heartbeat may lead to a partition of the member being given to another one.
    pub fn releases_partitions(&self, member: &Member) -> bool {
        let leaving = member.assigned.keys().filter(|it| !member.target.contains(it)).chain(member.revoking.keys());
        self.owned.as_ref().is_some_and(|owned| leaving.into_iter().any(|partition| !owned.contains(partition)))
    }

    fn check<'a>(&self, group: &'a ManagedGroup) -> Result<&'a Member, Refusal> {
        let member = group.check_member(&self.member, self.instance.as_ref())?;
        if member.is_classic() {
            return Err(Refusal::UnknownMember);
        }
        let owns_only_its_own =
            || self.owned.as_ref().map_or(self.wants_assignment, |owned| owned.iter().all(|it| member.holds(it)));
        let has_lost_response = self.epoch == member.previous_epoch && (!group.is_exclusive() || owns_only_its_own());
        match self.epoch {
            LEAVE_EPOCH | STATIC_LEAVE_EPOCH => Ok(member),
            epoch if (epoch == member.epoch || has_lost_response) && !member.is_away => Ok(member),
            _ => Err(Refusal::FencedEpoch),
        }
    }

    /// Whether the heartbeat changes the subscription. It takes time by the size of the heartbeat alone.
    fn resubscribes(&self, Settings { subscription, .. }: &Settings) -> bool {
        self.topics.as_ref().is_some_and(|names| *names != subscription.names)
            || self.regex.as_deref().is_some_and(|regex| regex != subscription.regex.as_deref().unwrap_or_default())
    }

    /// Whether the heartbeat adds a member, or makes one larger.
    pub(super) fn needs_more_memory(&self, group: Option<&Group>) -> bool {
        let id = self.instance.as_ref().and_then(|it| group?.static_member(it)).unwrap_or(&self.member);
        match group.and_then(|group| group.managed()?.members().get(id)) {
            _ if self.epoch < JOIN_EPOCH => false,
            Some(known) => self.settings(Some(known)).bytes(id) > known.settings.bytes(id),
            None => self.is_join(),
        }
    }

    /// The member's settings after this heartbeat.
    fn settings(&self, known: Option<&Member>) -> Settings {
        let mut settings = match known {
            Some(known) if !self.is_join() => known.settings.clone(),
            _ => Settings {
                profile: Profile {
                    instance: self.instance.clone(),
                    client: self.client.clone(),
                    host: self.host.clone(),
                    viewer: None,
                    session_timeout: 0,
                    rebalance_timeout: 0,
                    protocols: Vec::new(),
                },
                rack: None,
                subscription: Arc::default(),
                assignor: None,
            },
        };
        if self.resubscribes(&settings) {
            let Subscription { names, regex } = &*settings.subscription;
            let regex = self.regex.as_ref().or(regex.as_ref()).filter(|regex| !regex.is_empty()).cloned();
            settings.subscription =
                Arc::new(Subscription { names: self.topics.as_ref().unwrap_or(names).clone(), regex });
        }
        settings.profile.session_timeout = self.session_timeout;
        settings.profile.rebalance_timeout = self.rebalance_timeout.unwrap_or(settings.profile.rebalance_timeout);
        settings.rack = self.rack.clone().or(settings.rack);
        settings.profile.viewer.clone_from(&self.viewer);
        settings.assignor = self.assignor.or(settings.assignor);
        settings
    }

    pub(super) fn apply(
        self,
        state: &mut GroupsState,
        name: &GroupName,
        at: ApplyContext,
        out: &mut Replies,
    ) -> CommandResult {
        let known = state.get(name);
        let converted = self.convert(known, at.index)?;
        let group =
            converted.as_ref().or(known.and_then(Group::managed)).expect("the group is managed or was just converted");
        let replaces = if self.is_join() {
            self.check_join(group)?
        } else {
            self.check(group)?;
            Some(self.member.clone())
        };
        if self.epoch < JOIN_EPOCH {
            let group =
                state.group_mut(name).and_then(Group::managed_mut).expect("a leaving member's group is managed");
            if self.epoch == STATIC_LEAVE_EPOCH {
                group.suspend(&self.member, at.index, out);
            } else {
                group.remove(&self.member, out);
            }
            return Ok(Some(GroupReply::Member(Membership { epoch: self.epoch, assignment: None })));
        }

        let before = replaces.as_ref().map(|id| (id, &group.members()[id]));
        let (settings, epoch_before) = (self.settings(before.map(|(_, it)| it)), before.map(|(_, it)| it.epoch));
        let conversion = converted.as_ref().map_or(0, ManagedGroup::bytes);
        let growth = conversion.saturating_sub(known.map_or(0, Group::bytes_without_offsets))
            + settings.bytes(&self.member).saturating_sub(before.map_or(0, |(id, it)| it.settings.bytes(id)));
        if !group.admits(&settings.subscription, replaces.as_ref())
            || !state.members_may_grow(name, at.user, growth, GROUP_MEMBERS_BYTES_MAX)
        {
            return Err(Refusal::GroupFull);
        }

        let group = state.group_or_new(name, at.user);
        if let Some(converted) = converted {
            if let Kind::Classic(classic) = &group.kind {
                classic.fail_pending_requests(out);
            }
            group.kind = match self.group_type {
                GroupType::Classic | GroupType::Consumer => Kind::Consumer(converted),
                GroupType::Share => Kind::Share(ShareGroup::new(converted)),
            };
        }
        let group = group.managed_mut().expect("the group is managed or was just converted");
        group.admit(&self.member, replaces.as_ref(), settings, at.index, out);
        let has_lost_response = !self.is_join() && epoch_before != Some(self.epoch);
        if !has_lost_response {
            group.confirm_epoch(&self.member);
        }
        if self.is_join() {
            group.respond_or_defer(&self.member, at.waiter, out);
            return Ok(None);
        }
        let has_changed = group.reconcile(&self.member, self.owned.as_ref());
        let member = &group.members()[&self.member];
        let assignment = (has_changed || has_lost_response || self.wants_assignment).then(|| member.assignment());
        Ok(Some(GroupReply::Member(Membership { epoch: member.epoch, assignment })))
    }

    /// The members of a group that this heartbeat creates or converts; `None` if the group has the right type.
    fn convert(&self, known: Option<&Group>, index: LogIndex) -> Result<Option<ManagedGroup>, Refusal> {
        match (known.map(Group::kind), self.group_type) {
            (Some(Kind::Consumer(_)), GroupType::Consumer) | (Some(Kind::Share(_)), GroupType::Share) => Ok(None),
            (_, GroupType::Classic) | (Some(Kind::Share(_)), _) | (Some(_), GroupType::Share) => {
                Err(Refusal::OtherType)
            }
            // The group has expired or was downgraded. Clients rejoin after this error, and give up after `OtherType`.
            (None | Some(Kind::Classic(_)), _) if !self.is_join() => Err(Refusal::UnknownMember),
            (None, GroupType::Share) => Ok(Some(ManagedGroup::new(false, 1, index))),
            (None, GroupType::Consumer) => Ok(Some(ManagedGroup::new(true, 1, index))),
            (Some(Kind::Classic(classic)), GroupType::Consumer) => {
                migration::upgrade(classic, &self.topic_ids, index).map(Some)
            }
        }
    }

    /// The member whose place a joining member takes: its own, that of its static predecessor, or none.
    fn check_join(&self, group: &ManagedGroup) -> Result<Option<MemberId>, Refusal> {
        let is_member = group.members().contains_key(&self.member);
        match self.instance.as_ref().and_then(|instance| group.static_member(instance)) {
            Some(owner) if *owner != self.member => {
                // A classic member cannot say that it leaves for now.
                let has_left = group.members()[owner].is_away || group.members()[owner].is_classic();
                if has_left && !is_member { Ok(Some(owner.clone())) } else { Err(Refusal::UnreleasedInstance) }
            }
            _ if is_member => Ok(Some(self.member.clone())),
            _ if group.members().len() >= self.members_max as usize => Err(Refusal::GroupFull),
            _ => Ok(None),
        }
    }
}
