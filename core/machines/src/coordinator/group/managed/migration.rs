//! Classic members in a consumer group, and the conversion of a live group between the two protocols.
//!
//! A classic member learns from its Heartbeat that it must reconcile. Its JoinGroup reports what it owns, and its
//! SyncGroup returns what the coordinator assigned. Its generation is its member epoch.
//!
//! Invariant: a conversion takes no partition from a member, and invalidates no member's generation or epoch.

use std::{collections::BTreeMap, sync::Arc};

use kauri_base::{
    config::NodeConfig,
    ids::{LogIndex, TopicId},
    limits::GROUP_MEMBERS_BYTES_MAX,
};

use super::{
    AssignedTopic, ManagedGroup,
    member::{Member, Partitions, Settings, Subscription},
};
use crate::{
    coordinator::group::{
        classic::{ClassicGroup, Phase},
        member::{self as classic, Profile, RebalanceStep},
        names::{InstanceId, MemberId},
        reply::{Assigned, Joined, Refusal, Replies},
        subscription::{self, CONSUMER, ClassicSubscription, NAMES_MAX, NamedPartitions},
        viewer::Viewer,
    },
    metadata::MetadataImage,
};

/// The id and the number of partitions of each topic that the classic members of a viewer claim to own. `None` for a
/// topic that is deleted or hidden, so that a false claim reveals nothing.
pub type TopicIds = BTreeMap<Option<Viewer>, BTreeMap<Box<str>, Option<(TopicId, u32)>>>;

impl ManagedGroup {
    /// The sender of a classic request, if it is a classic member in this generation.
    pub(in crate::coordinator::group) fn classic_member(
        &self,
        generation: i32,
        id: &MemberId,
        instance: Option<&InstanceId>,
    ) -> Result<&Member, Refusal> {
        let member = Some(self.check_member(id, instance)?).filter(|it| it.is_classic());
        let member = member.ok_or(Refusal::UnknownMember)?;
        if member.epoch == generation { Ok(member) } else { Err(Refusal::IllegalGeneration) }
    }

    /// Whether a classic member must send JoinGroup. That may stop it, so it waits until all its partitions are free.
    pub(in crate::coordinator::group) fn must_rejoin(&self, member: &Member) -> bool {
        member.epoch != self.target_epoch()
            || !member.revoking.is_empty()
            || member.assigned.len() < member.target.len() && member.missing().all(|it| self.is_free(it))
    }

    /// Whether a joining classic member has a protocol that all others support, as a downgrade needs.
    pub(in crate::coordinator::group) fn accepts(&self, profile: &Profile) -> bool {
        let classic = || self.members.values().filter(|member| member.is_classic());
        let by_all = |name: &str| classic().all(|member| member.settings.profile.metadata(name).is_some());
        profile.protocols.iter().any(|known| by_all(&known.name))
    }

    /// The partitions that the member holds and has named in its JoinGroup request.
    pub(in crate::coordinator::group) fn owned_by(&self, id: &MemberId, owned: &NamedPartitions<'_>) -> Partitions {
        let held = self.members[id].held().map(|(partition, _)| *partition);
        held.filter(|partition| owned.contains(&self.named(partition))).collect()
    }

    /// The SyncGroup response for a classic member.
    pub(in crate::coordinator::group) fn assigned(&self, member: &Member) -> Assigned {
        let assignment = subscription::encode_assignment(&member.assigned.keys().map(|it| self.named(it)).collect());
        Assigned { protocol_type: CONSUMER.into(), protocol: protocol(member), assignment }
    }
}

/// The settings of a classic member.
pub(in crate::coordinator::group) fn settings(profile: &Profile, parsed: &ClassicSubscription<'_>) -> Settings {
    let subscription = Subscription { names: parsed.topics.iter().map(|name| (*name).into()).collect(), regex: None };
    Settings {
        profile: profile.clone(),
        rack: parsed.rack.map(Into::into),
        subscription: Arc::new(subscription),
        assignor: None,
    }
}

/// The JoinGroup response for a classic member. It names no leader, so that no member runs an assignor.
pub(in crate::coordinator::group) fn joined(id: &MemberId, member: &Member) -> Joined {
    Joined {
        generation: member.epoch,
        protocol_type: CONSUMER.into(),
        protocol: protocol(member),
        leader: MemberId::new(""),
        member: id.clone(),
        members: Vec::new(),
        replaced: None,
    }
}

fn protocol(member: &Member) -> Box<str> {
    member.settings.profile.protocols.first().expect("a classic member has a protocol").name.clone()
}

/// What a member of a classic group said in its last JoinGroup request, and the partitions that it was assigned since.
fn claims<'a>(
    group: &ClassicGroup,
    member: &'a classic::Member,
) -> Result<(ClassicSubscription<'a>, NamedPartitions<'a>), Refusal> {
    let parsed = subscription::parse(&member.profile).filter(|_| &*group.protocol_type == CONSUMER);
    parsed.zip(subscription::parse_assignment(&member.assignment)).ok_or(Refusal::CannotUpgrade)
}

impl ClassicGroup {
    /// Looks up the topics that an upgrade needs the ids of.
    pub fn topics_owned(&self, config: &NodeConfig, image: &MetadataImage) -> Result<TopicIds, Refusal> {
        let (mut ids, mut count) = (TopicIds::new(), 0);
        for member in self.members.values() {
            let (Ok((parsed, assigned)), viewer) = (claims(self, member), &member.profile.viewer) else { continue };
            let of_viewer = ids.entry(viewer.clone()).or_default();
            for (name, _) in parsed.owned.into_iter().chain(assigned) {
                if of_viewer.contains_key(name) {
                    continue;
                }
                count += 1;
                if count > NAMES_MAX {
                    return Err(Refusal::GroupFull);
                }
                let topic =
                    image.topic_by_name(name).filter(|_| viewer.iter().all(|it| it.may_describe(config, image, name)));
                of_viewer.insert(name.into(), topic.map(|topic| (topic.id, topic.partitions.len() as u32)));
            }
        }
        Ok(ids)
    }
}

/// The consumer group with the members of a classic group. Their pending requests must be failed by the caller.
pub(in crate::coordinator::group) fn upgrade(
    classic: &ClassicGroup,
    ids: &TopicIds,
    index: LogIndex,
) -> Result<ManagedGroup, Refusal> {
    sometimes!(GroupUpgraded);
    let mut group = ManagedGroup::new(true, classic.generation, index);
    let existing = ids.values().flatten().filter_map(|(name, found)| Some((found.as_ref()?.0, name.clone())));
    group.set_topics(existing.map(|(id, name)| (id, AssignedTopic { name, partitions: 0 })).collect());
    let resolve = |named: &NamedPartitions<'_>, profile: &Profile| {
        let (mut partitions, ids) = (Partitions::new(), ids.get(&profile.viewer));
        for (name, index) in named {
            // The leader saw an earlier assignment if it did not look this topic up.
            let found = ids.and_then(|ids| ids.get(*name)).ok_or(Refusal::Retry)?;
            let exists = |(_, count): &(TopicId, u32)| u32::try_from(index.0).is_ok_and(|index| index < *count);
            partitions.extend(found.filter(exists).map(|(id, _)| (id, *index)));
        }
        Ok::<_, Refusal>(partitions)
    };
    for (id, known) in &classic.members {
        let (parsed, assigned) = claims(classic, known)?;
        let (owned, assigned) = (resolve(&parsed.owned, &known.profile)?, resolve(&assigned, &known.profile)?);
        let epoch = classic.generation_of(id);
        let mut member = Member::new(settings(&known.profile, &parsed), known.active);
        (member.epoch, member.previous_epoch, member.silent_ms) = (epoch, epoch, known.silent_ms);
        // A member that has rejoined owns what it said. Another one may still be revoking what it was not assigned.
        let has_rejoined = known.has_joined() || classic.phase == Phase::CompletingRebalance;
        let kept = if has_rejoined { &owned } else { &assigned };
        member.target = kept.iter().copied().filter(|partition| group.is_free(partition)).collect();
        member.assigned = member.target.iter().map(|partition| (*partition, epoch)).collect();
        member.revoking = owned.union(kept).filter(|it| !member.target.contains(it)).map(|it| (*it, epoch)).collect();
        group.insert(id.clone(), member);
        if group.bytes() > GROUP_MEMBERS_BYTES_MAX || group.names() > NAMES_MAX {
            return Err(Refusal::GroupFull);
        }
    }
    Ok(group)
}

/// The classic group with the members of a consumer group, which are all classic. It rebalances, unless a
/// `stable_leader` is given.
pub(in crate::coordinator::group) fn downgrade(
    group: &ManagedGroup,
    stable_leader: Option<&MemberId>,
    out: &mut Replies,
) -> ClassicGroup {
    let (phase, step) = match stable_leader {
        Some(_) => (Phase::Stable, RebalanceStep::Assigned),
        None => (Phase::PreparingRebalance, RebalanceStep::Away),
    };
    let mut classic = ClassicGroup {
        phase,
        generation: group.epoch(),
        protocol_type: CONSUMER.into(),
        leader: stable_leader.cloned(),
        ..ClassicGroup::default()
    };
    for (id, member) in &group.members {
        if let Some(held) = member.deferred_join {
            held.waiter.respond(Err(Refusal::RebalanceInProgress), out);
        }
        if member.epoch != classic.generation {
            classic.epochs.insert(id.clone(), member.epoch);
        }
        // Include partitions that are being revoked: another upgrade must know that the member may own them.
        let held = member.held().map(|(partition, _)| group.named(partition));
        let assignment = subscription::encode_assignment(&held.collect());
        let Member { active, silent_ms, .. } = *member;
        let profile = member.settings.profile.clone();
        classic.members.insert(id.clone(), classic::Member { profile, step, assignment, active, silent_ms });
    }
    classic.protocol = classic.choose_protocol();
    classic
}
