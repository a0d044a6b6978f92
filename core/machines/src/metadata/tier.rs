//! The cluster's place in the object store: its id, who owns it, and which nodes can read it.
//!
//! Invariant: once a topic was tiered, the tier's id and owner never change, and a [`Claim`] is replaced only by a
//! higher one.

use std::{collections::BTreeMap, sync::Arc};

use kauri_base::{
    ids::{ClusterId, FeatureLevel, GroupId, ImageVersion, NodeId, TierId, TopicId},
    time::Wall,
};

use super::{MetadataImage, MetadataOutcome, MetadataState, Refusal, Topic, TopicConfigs};

/// How many deleted tiered topics the metadata remembers. A topic that leaves this list before its tombstones
/// are written keeps its objects in the store.
const DELETED_TOPICS_MAX: usize = 4096;

record! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Tier {
        pub id: TierId,
        pub owner: ClusterId,
        /// The cluster's fencing token. It may upload and delete only while the store has no higher one.
        pub claim: Claim,
        /// `kauri recover` has rewritten the metadata since the claim, so this cluster may be a copy.
        pub is_recovered: bool,
        /// Some topic was tiered.
        pub is_used: bool,
    }

    /// An empty object by which a cluster takes the tier. `random` decides between two that take it at once.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub struct Claim {
        pub number: u64,
        pub random: u64,
    }

    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub(super) struct TierState {
        tier: Option<Tier>,
        /// Whether each node has found the tier's claims in its store.
        access: BTreeMap<NodeId, bool>,
    }

    /// Records a claim that is in the store. With a new id it replaces a tier that was never used.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct ClaimTier {
        pub id: TierId,
        pub owner: ClusterId,
        pub claim: Claim,
    }

    /// A node reports whether it reaches the tier. Without a tier, the controller reports that it cannot create one.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct ReportTierAccess {
        pub node: NodeId,
        pub tier: Option<TierId>,
        pub has_access: bool,
    }
}

impl Tier {
    /// The directory of the claims, within that of a tier.
    pub const CLAIMS: &str = "claims";

    /// Whether the metadata lets a node of this cluster upload and delete.
    pub fn is_writable(&self, cluster: Option<ClusterId>) -> bool {
        cluster == Some(self.owner) && !self.is_recovered
    }

    /// The directory of a partition's objects. The topic id is there because group ids repeat after a restore.
    pub fn directory(&self, group: GroupId, topic: TopicId) -> String {
        format!("{}/{group}-{topic}", self.id)
    }

    /// The group in the last part of a [`Self::directory`].
    pub fn group_in(directory: &str) -> Option<GroupId> {
        directory.split_once('-')?.0.parse().ok().map(GroupId)
    }

    /// The topic in the last part of a [`Self::directory`].
    pub fn topic_in(directory: &str) -> Option<TopicId> {
        directory.split_once('-')?.1.parse().ok().map(TopicId)
    }
}

/// An empty object beside the directory of a deleted partition. Its name has the time at which a controller found that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tombstone<'a> {
    pub directory: &'a str,
    pub at: Wall,
}

impl<'a> Tombstone<'a> {
    const INFIX: &'static str = "-deleted-at-";

    pub fn name(self) -> String {
        format!("{}{}{:020}", self.directory, Self::INFIX, self.at.0)
    }

    /// Also takes the name of a temporary file which extends one.
    pub fn parse(name: &'a str) -> Option<Self> {
        let (directory, rest) = name.rsplit_once(Self::INFIX)?;
        Some(Self { directory, at: Wall(rest.get(..20)?.parse().ok()?) })
    }
}

impl Claim {
    pub fn name(self) -> String {
        format!("{:020}-{:016x}", self.number, self.random)
    }

    pub fn parse(name: &str) -> Option<Self> {
        let (number, random) = name.split_once('-')?;
        Some(Self { number: number.parse().ok()?, random: u64::from_str_radix(random, 16).ok()? })
    }
}

impl ClaimTier {
    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        let Self { id, owner, claim } = self;
        let own = Arc::make_mut(&mut state.image.tier);
        let is_used = own.tier.is_some_and(|known| known.is_used);
        match own.tier {
            Some(known) if (known.id, known.owner) == (id, owner) && claim > known.claim => {}
            Some(known) if (known.id, known.claim) == (id, claim) => return Ok(MetadataOutcome::TierChanged),
            Some(known) if known.id == id || is_used => return Err(Refusal::OutdatedClaim),
            Some(_) | None => own.access.clear(),
        }
        own.tier = Some(Tier { id, owner, claim, is_recovered: false, is_used });
        state.image.version = version;
        Ok(MetadataOutcome::TierChanged)
    }
}

impl ReportTierAccess {
    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        state.member(self.node)?;
        let image = &mut state.image;
        if self.tier == image.tier().map(|tier| tier.id) && image.tier_access(self.node) != Some(self.has_access) {
            let access = &mut Arc::make_mut(&mut image.tier).access;
            access.retain(|node, _| image.nodes.contains_key(node));
            access.insert(self.node, self.has_access);
            image.version = version;
        }
        Ok(MetadataOutcome::TierChanged)
    }
}

impl MetadataState {
    /// Makes the tier read-only until it is adopted. `version` is the index of the recovered state.
    pub fn disown_tier(&mut self, version: ImageVersion) {
        if let Some(tier) = &mut Arc::make_mut(&mut self.image.tier).tier {
            tier.is_recovered = true;
            self.image.version = version;
        }
    }

    pub(super) fn note_deletion(&mut self, topic: &Topic) {
        if topic.configs.is_tiered() && self.image.level >= FeatureLevel::SECOND {
            let deleted = Arc::make_mut(&mut self.image.deleted_tiered);
            deleted.push(topic.id);
            deleted.drain(..deleted.len().saturating_sub(DELETED_TOPICS_MAX));
        }
    }

    /// Call it when a topic gets these configurations.
    pub(super) fn note_tiering(&mut self, configs: &TopicConfigs) {
        if configs.is_tiered() {
            Arc::make_mut(&mut self.image.tier).tier.iter_mut().for_each(|tier| tier.is_used = true);
        }
    }
}

impl MetadataImage {
    /// `None` until a controller with `remote_storage` has written the first claim.
    pub fn tier(&self) -> Option<&Tier> {
        self.tier.tier.as_ref()
    }

    /// Whether this cluster has deleted the topic of a partition's [directory](Tier::directory), given by its last part.
    ///
    /// A restore of the disks forgets the newest topics, and gives their groups to others. Feature level 1 cannot tell.
    pub fn has_deleted(&self, directory: &str) -> bool {
        Tier::group_in(directory).is_some_and(|group| self.is_deleted(group))
            && (self.level < FeatureLevel::SECOND
                || Tier::topic_in(directory).is_some_and(|it| self.deleted_tiered.contains(&it)))
    }

    /// The node's last [`ReportTierAccess`].
    pub fn tier_access(&self, node: NodeId) -> Option<bool> {
        self.tier.access.get(&node).copied()
    }

    /// Whether the node has a store, and has last reported that it finds the tier there.
    pub fn reaches_tier(&self, node: NodeId) -> bool {
        let registration = self.node(node).and_then(|node| node.registration.as_ref());
        registration.is_some_and(|it| it.has_remote_storage) && self.tier_access(node) == Some(true)
    }

    /// The live nodes that [reach the tier](Self::reaches_tier).
    pub fn nodes_with_tier(&self) -> impl Iterator<Item = NodeId> {
        self.nodes().filter(|node| node.is_live() && self.reaches_tier(node.id)).map(|node| node.id)
    }

    /// Checks a change of a topic's configurations, or those of a new topic, against the rules of tiered storage.
    pub fn check_tiering(&self, before: Option<&TopicConfigs>, after: &TopicConfigs) -> Result<(), Refusal> {
        let invalid = |reason: &str| Err(Refusal::InvalidTiering(reason.to_owned()));
        match (before.filter(|before| before.is_tiered()), after.tiering_conflict()) {
            (None, _) if !after.is_tiered() => Ok(()),
            (Some(_), _) if !after.is_tiered() => invalid(
                "remote.storage.enable cannot be switched off; set remote.log.copy.disable=true to stop the uploads",
            ),
            // A default of the cluster has caused the conflict, so it must not block other changes.
            (Some(before), conflict) if conflict == before.tiering_conflict() => Ok(()),
            (_, Some(conflict)) => invalid(conflict),
            (Some(_), None) => Ok(()),
            (None, None) => self.check_tier_access(),
        }
    }

    /// A directory that the nodes do not share would hold the only copy of records, so all must have found the tier.
    fn check_tier_access(&self) -> Result<(), Refusal> {
        // From level 2 on, nodes also report an outage. One that hits all of them says nothing against their locations.
        let is_outage = self.level() >= FeatureLevel::SECOND
            && self.tier().is_some_and(|tier| tier.is_used)
            && self.nodes_with_tier().next().is_none();
        let mut unreported = None;
        for node in self.nodes().filter(|node| node.is_live()) {
            let has_store = node.registration.as_ref().is_some_and(|it| it.has_remote_storage);
            let reason = match self.tier_access(node.id) {
                _ if !has_store => "has no remote_storage; start all nodes with the same location",
                Some(false) if is_outage => continue,
                Some(false) => {
                    "cannot use its remote_storage; all nodes need the same bucket or shared directory, and \
                     `kauri doctor` shows the cause"
                }
                Some(true) if self.tier().is_some() => continue,
                Some(true) | None => {
                    unreported = Some(node.id);
                    continue;
                }
            };
            return Err(Refusal::InvalidTiering(format!("node {} {reason}", node.id)));
        }
        match unreported {
            Some(node) => Err(Refusal::TierNotChecked(node)),
            None => self.tier().map(drop).ok_or(Refusal::NotFormed),
        }
    }
}
