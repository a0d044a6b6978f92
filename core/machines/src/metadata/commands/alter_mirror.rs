//! Creates, enlarges, configures or promotes a mirror topic, in one atomic command.
//!
//! The command names its topic by name and source, and skips what is already done. So two mirrors may race.

use std::sync::Arc;

use kauri_base::ids::{ImageVersion, MachineKind, NodeId, Term, TopicId};

use super::{AddPartitions, CreateTopic, MetadataOutcome, Specified};
use crate::metadata::{
    image::Footprint,
    refusal::Refusal,
    state::{MetadataState, NEW_TOPIC_TERM_MAX},
    topic::{Mirror, MirrorSource, MirrorState, Topic},
    topic_config::TopicConfigs,
};

/// The terms of a mirror's partitions start this far above the source's leader epoch, which may grow until promotion.
const EPOCHS_SKIPPED: u64 = 100_000;

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct AlterMirror {
        pub name: String,
        pub source: MirrorSource,
        /// The id that the topic gets if it is created.
        pub topic: TopicId,
        /// `None` keeps the state.
        pub state: Option<MirrorState>,
        /// The index of the first of `partitions`.
        pub first_index: u32,
        /// The nodes of each new partition's replicas, the preferred leader first.
        pub partitions: Vec<Vec<NodeId>>,
        /// The highest leader epoch of the source's partitions.
        pub source_epoch: u32,
        /// The topic's new overrides. `None` keeps them.
        pub configs: Option<TopicConfigs>,
    }
}

impl AlterMirror {
    /// Validates the command, also for `validate_only` requests. Returns whether it changes anything.
    pub fn check(&self, state: &MetadataState) -> Result<bool, Refusal> {
        if self.first_term().0 > NEW_TOPIC_TERM_MAX {
            return Err(Refusal::SourceEpochTooHigh);
        }
        let Some(known) = state.image.topic_by_name(&self.name) else {
            let is_planned = self.first_index == 0 && self.state.is_none();
            return if is_planned { self.creation().check(state).map(|_| true) } else { Err(Refusal::OutdatedPlan) };
        };
        let before = known.check_mirror(&self.source, self.state)?;
        if before == MirrorState::Promoted {
            return Ok(false);
        }
        if known.partitions.len() < self.first_index as usize {
            return Err(Refusal::OutdatedPlan);
        }
        let growth = self.growth(known);
        growth.as_ref().map(|growth| growth.check(state)).transpose()?;
        let count = known.partitions.len() + growth.as_ref().map_or(0, |growth| growth.partitions.len());
        let configs = &self.configs.clone().map_or_else(|| known.configs.clone(), |it| known.mirrored_configs(it));
        if !known.configs.is_tiered() {
            state.image.check_tiering(None, configs)?;
        }
        state.image.check_change(known, None, Footprint::new(&known.name, configs, count))?;
        Ok(growth.is_some()
            || self.state.is_some_and(|state| state != before)
            || configs.explicit().ne(known.configs.explicit()))
    }

    pub(super) fn apply(self, state: &mut MetadataState, version: ImageVersion) -> Result<MetadataOutcome, Refusal> {
        let changes = self.check(state)?;
        let known = state.image.topic_by_name(&self.name);
        let (id, count) = known.map_or((self.topic, 0), |known| (known.id, known.partitions.len()));
        if !changes {
            return Ok(MetadataOutcome::MirrorAltered(id));
        }
        match known.map(|known| self.growth(known)) {
            None => self.creation().apply(state, version).map(drop)?,
            Some(Some(growth)) => growth.apply(state, version).map(drop)?,
            Some(None) => {}
        }
        let first_term = self.first_term();
        let known = state.image.topic(id).expect("the mirror exists by now");
        let configs = self.configs.map(|configs| known.mirrored_configs(configs));
        configs.iter().for_each(|configs| state.note_tiering(configs));
        let topics = Arc::make_mut(&mut state.image.topics);
        let mut topic = topics.remove(id);
        let own = Arc::make_mut(&mut topic);
        own.partitions[count..].iter_mut().for_each(|new| new.first_term = new.first_term.max(first_term));
        let mirror_state = self.state.or(own.mirror_state()).unwrap_or(MirrorState::Mirroring);
        let own_keys = own.mirror.take().map(|mirror| mirror.own_keys).unwrap_or_default();
        own.mirror = Some(Mirror { source: self.source, state: mirror_state, own_keys });
        if let Some(mut configs) = configs {
            configs.inherit(&state.image.dynamic_configs.topic_defaults());
            own.configs = configs;
        }
        own.configs_version = version;
        topics.insert(topic);
        state.image.version = version;
        Ok(MetadataOutcome::MirrorAltered(id))
    }

    fn first_term(&self) -> Term {
        Term(u64::from(self.source_epoch) + EPOCHS_SKIPPED)
    }

    /// The topic has no owner: a migration may fill more of the cluster than one user's share.
    fn creation(&self) -> CreateTopic {
        let configs = self.configs.iter().flat_map(TopicConfigs::explicit);
        CreateTopic {
            name: self.name.clone(),
            topic: self.topic,
            machine: MachineKind::PARTITION,
            partitions: self.partitions.clone(),
            chosen: Specified::Nothing,
            configs: configs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            owner: None,
        }
    }

    /// The partitions that the topic still lacks.
    fn growth(&self, known: &Topic) -> Option<AddPartitions> {
        let to = u32::try_from(known.partitions.len()).expect("a partition count fits 31 bits");
        let new = self.partitions.get(to.checked_sub(self.first_index)? as usize..).filter(|new| !new.is_empty())?;
        Some(AddPartitions { topic: known.id, to, partitions: new.to_vec(), are_pinned: false, user: None })
    }
}
