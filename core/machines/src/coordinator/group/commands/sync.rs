//! SyncGroup: members request their assignments, and the group leader provides them.

use bytes::Bytes;

use super::{ApplyContext, CommandResult};
use crate::coordinator::group::{
    any_group::{Group, Kind},
    classic::{ClassicGroup, Phase},
    member::RebalanceStep,
    names::{InstanceId, MemberId},
    reply::{GroupReply, Refusal, Replies},
};

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Sync {
        pub generation: i32,
        pub member: MemberId,
        pub instance: Option<InstanceId>,
        /// The protocol type that the member expects, if the request has one.
        pub protocol_type: Option<Box<str>>,
        pub protocol: Option<Box<str>>,
        /// Sent by the leader only. Members that are not listed get an empty assignment.
        pub assignments: Vec<(MemberId, Bytes)>,
    }
}

impl Sync {
    pub(super) fn apply(self, group: &mut Group, at: ApplyContext, out: &mut Replies) -> CommandResult {
        match &mut group.kind {
            Kind::Classic(group) => self.sync_classic(group, at, out),
            Kind::Share(_) => Err(Refusal::UnknownMember),
            Kind::Consumer(group) => {
                let mut assigned =
                    group.assigned(group.classic_member(self.generation, &self.member, self.instance.as_ref())?);
                // The member may have joined before the upgrade, when the group chose the protocol.
                assigned.protocol = self.protocol.unwrap_or(assigned.protocol);
                Ok(Some(GroupReply::Assigned(assigned)))
            }
        }
    }

    fn sync_classic(self, group: &mut ClassicGroup, at: ApplyContext, out: &mut Replies) -> CommandResult {
        group.check_generation(self.generation, &self.member, self.instance.as_ref())?;
        let differs = |claimed: &Option<Box<str>>, actual: Option<&str>| {
            claimed.as_deref().is_some_and(|claimed| Some(claimed) != actual)
        };
        // After a downgrade, members know different protocols until they have rejoined.
        let has_other_protocol =
            group.phase != Phase::PreparingRebalance && differs(&self.protocol, group.protocol.as_deref());
        if differs(&self.protocol_type, Some(&group.protocol_type)) || has_other_protocol {
            return Err(Refusal::InconsistentProtocol);
        }
        let leads = group.leader.as_ref() == Some(&self.member);
        let member = group.members.get_mut(&self.member).expect("a syncing member is in the group");
        member.active = at.index;
        match group.phase {
            Phase::Empty | Phase::PreparingRebalance => return Err(Refusal::RebalanceInProgress),
            Phase::Stable => group.respond_to_sync(&self.member, at.waiter, out),
            Phase::CompletingRebalance => {
                if let RebalanceStep::Syncing(waiter) = member.step {
                    // The new request supersedes the pending one.
                    waiter.respond(Err(Refusal::RebalanceInProgress), out);
                }
                member.step = RebalanceStep::Syncing(at.waiter);
                if leads {
                    self.assign(group, out);
                }
            }
        }
        Ok(None)
    }

    fn assign(self, group: &mut ClassicGroup, out: &mut Replies) {
        for (id, assignment) in self.assignments {
            if let Some(member) = group.members.get_mut(&id) {
                member.assignment = assignment;
            }
        }
        group.phase = Phase::Stable;
        let syncing = |(id, member): (&MemberId, &crate::coordinator::group::member::Member)| match member.step {
            RebalanceStep::Syncing(waiter) => Some((id.clone(), waiter)),
            RebalanceStep::Away | RebalanceStep::Joined(_) | RebalanceStep::AwaitingSync | RebalanceStep::Assigned => {
                None
            }
        };
        let waiting: Vec<_> = group.members.iter().filter_map(syncing).collect();
        for (id, waiter) in waiting {
            group.respond_to_sync(&id, waiter, out);
        }
    }
}
