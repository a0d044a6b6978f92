//! A member enters the group, or joins its next generation.

use super::{ApplyContext, CommandResult};
use crate::coordinator::group::{
    any_group::{Group, Kind},
    classic::{ClassicGroup, Phase},
    managed::{ManagedGroup, migration},
    member::{Member, Profile, RebalanceStep},
    names::MemberId,
    reply::{GroupReply, Joined, Refusal, Replies},
    subscription::{self, CONSUMER},
};

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Join {
        /// The id from the request, or a newly generated one.
        pub member: MemberId,
        /// Whether the id is newly generated and has not joined yet.
        pub is_new: bool,
        /// Kafka's `group.max.size`.
        pub members_max: u32,
        pub protocol_type: Box<str>,
        pub profile: Profile,
    }
}

impl Join {
    /// By how many bytes the member's profile is larger than the one that it replaces.
    pub(super) fn growth(&self, group: Option<&Group>) -> usize {
        let known = group.and_then(|group| {
            let before = self.profile.instance.as_ref().and_then(|instance| group.static_member(instance));
            group.profile(before.unwrap_or(&self.member))
        });
        // A consumer group stores the subscribed topics a second time.
        let copies = if group.is_some_and(|group| group.managed().is_some()) { 2 } else { 1 };
        copies * self.profile.bytes().saturating_sub(known.map_or(0, Profile::bytes))
    }

    pub(super) fn apply(self, group: &mut Group, at: ApplyContext, out: &mut Replies) -> CommandResult {
        let mut classic = match &mut group.kind {
            Kind::Classic(classic) => return self.join_classic(classic, at, out),
            Kind::Share(_) => return Err(Refusal::InconsistentProtocol),
            Kind::Consumer(managed) if managed.members().is_empty() => {
                ClassicGroup { generation: managed.epoch(), ..ClassicGroup::default() }
            }
            Kind::Consumer(managed) => {
                if let Some(classic) = self.join_managed(managed, at, out)? {
                    group.kind = Kind::Classic(classic);
                }
                return Ok(None);
            }
        };
        let reply = self.join_classic(&mut classic, at, out)?;
        group.kind = Kind::Classic(classic);
        Ok(reply)
    }

    /// Joins a consumer group. Returns the classic group that it becomes if this replaces its last new member.
    fn join_managed(
        self,
        group: &mut ManagedGroup,
        at: ApplyContext,
        out: &mut Replies,
    ) -> Result<Option<ClassicGroup>, Refusal> {
        let (id, instance) = (&self.member, self.profile.instance.as_ref());
        let parsed = subscription::parse(&self.profile)
            .filter(|_| &*self.protocol_type == CONSUMER && group.accepts(&self.profile))
            .ok_or(Refusal::InconsistentProtocol)?;
        let replaces = if self.is_new && !group.members().contains_key(id) {
            instance.and_then(|instance| group.static_member(instance)).cloned()
        } else if group.check_member(id, instance)?.is_classic() {
            Some(id.clone())
        } else {
            return Err(Refusal::UnknownMember);
        };
        let settings = migration::settings(&self.profile, &parsed);
        if replaces.is_none() && group.members().len() >= self.members_max as usize
            || !group.admits(&settings.subscription, replaces.as_ref())
        {
            return Err(Refusal::GroupFull);
        }
        group.admit(id, replaces.as_ref(), settings, at.index, out);
        if group.has_only_classic_members() {
            // Each member was told its preferred protocol, and a stable classic group has only one.
            let agrees = |profile: &Profile| profile.protocols[0].name == self.profile.protocols[0].name;
            let is_stable = group.members().values().all(|it| group.is_settled(it) && agrees(&it.settings.profile));
            let mut classic = migration::downgrade(group, is_stable.then_some(id), out);
            if is_stable {
                let joined = Joined { replaced: replaces, ..classic.joined(id) };
                at.waiter.respond(Ok(GroupReply::Joined(joined)), out);
            } else {
                classic.members.get_mut(id).expect("an admitted member is in the group").step =
                    RebalanceStep::Joined(at.waiter);
            }
            return Ok(Some(classic));
        }
        let owned = group.owned_by(id, &parsed.owned);
        if owned.is_empty() {
            group.respond_or_defer(id, at.waiter, out);
        } else {
            group.reconcile(id, Some(&owned));
            at.waiter.respond(Ok(GroupReply::Joined(migration::joined(id, &group.members()[id]))), out);
        }
        Ok(None)
    }

    fn join_classic(self, group: &mut ClassicGroup, at: ApplyContext, out: &mut Replies) -> CommandResult {
        if !group.has_room_for(&self.member, self.members_max) {
            if group.members.contains_key(&self.member) {
                group.remove(&self.member, out);
            }
            return Err(Refusal::GroupFull);
        }
        if !group.accepts(&self.protocol_type, &self.profile) {
            return Err(Refusal::InconsistentProtocol);
        }
        if self.is_new && !group.members.contains_key(&self.member) {
            let before = self.profile.instance.as_ref().and_then(|instance| group.static_member(instance)).cloned();
            return match before {
                Some(before) => self.replace(&before, group, at, out),
                None => {
                    self.add_member(group, at, out);
                    Ok(None)
                }
            };
        }
        group.check_member(&self.member, self.profile.instance.as_ref())?;
        self.rejoin(group, at, out)
    }

    fn add_member(self, group: &mut ClassicGroup, at: ApplyContext, out: &mut Replies) {
        if group.phase == Phase::Empty {
            group.protocol_type = self.protocol_type;
        }
        if group.phase != Phase::PreparingRebalance {
            group.prepare_rebalance(out);
        }
        let step = RebalanceStep::Joined(at.waiter);
        let member =
            Member { profile: self.profile, step, assignment: Default::default(), active: at.index, silent_ms: 0 };
        group.members.insert(self.member, member);
    }

    /// Replaces and fences a restarted static member's old id. A stable group rebalances only if its protocol changes.
    fn replace(
        self,
        before: &MemberId,
        group: &mut ClassicGroup,
        at: ApplyContext,
        out: &mut Replies,
    ) -> CommandResult {
        let old = group.members.remove(before).expect("the replaced static member is in the group");
        if let Some(waiter) = old.waiter() {
            waiter.respond(Err(Refusal::FencedInstance), out);
        }
        let id = self.member;
        if group.leader.as_ref() == Some(before) {
            group.leader = Some(id.clone());
        }
        let step =
            if group.phase == Phase::Stable { RebalanceStep::Assigned } else { RebalanceStep::Joined(at.waiter) };
        let member = Member { profile: self.profile, step, assignment: old.assignment, active: at.index, silent_ms: 0 };
        group.members.insert(id.clone(), member);
        if group.phase == Phase::Stable && group.choose_protocol() == group.protocol {
            let mut joined = group.joined(&id);
            joined.replaced = Some(before.clone());
            return Ok(Some(GroupReply::Joined(joined)));
        }
        if group.phase != Phase::PreparingRebalance {
            // The group leader may be assigning partitions to the old member id right now, so restart the rebalance.
            group.prepare_rebalance(out);
            group.members.get_mut(&id).expect("the new member was just inserted").step =
                RebalanceStep::Joined(at.waiter);
        }
        Ok(None)
    }

    fn rejoin(self, group: &mut ClassicGroup, at: ApplyContext, out: &mut Replies) -> CommandResult {
        let leads = group.leader.as_ref() == Some(&self.member);
        let member = group.members.get_mut(&self.member).expect("a rejoining member is in the group");
        member.active = at.index;
        let is_same = member.profile.protocols == self.profile.protocols;
        // An unchanged member gets the current generation again: it may have lost the response. The leader of a stable
        // group rejoins in order to trigger a rebalance.
        let responds_now = match group.phase {
            Phase::Empty | Phase::PreparingRebalance => false,
            Phase::CompletingRebalance => is_same,
            Phase::Stable => is_same && !leads,
        };
        if responds_now {
            if let RebalanceStep::Syncing(waiter) = member.step {
                waiter.respond(Err(Refusal::RebalanceInProgress), out);
            }
            // A stable group does not wait for this member's SyncGroup request.
            member.step =
                if group.phase == Phase::Stable { RebalanceStep::Assigned } else { RebalanceStep::AwaitingSync };
            return Ok(Some(GroupReply::Joined(group.joined(&self.member))));
        }
        if let RebalanceStep::Joined(waiter) = member.step {
            // The new request supersedes the pending one.
            waiter.respond(Err(Refusal::RebalanceInProgress), out);
        }
        member.profile = self.profile;
        if group.phase != Phase::PreparingRebalance {
            group.prepare_rebalance(out);
        }
        group.members.get_mut(&self.member).expect("a rejoining member is in the group").step =
            RebalanceStep::Joined(at.waiter);
        Ok(None)
    }
}
