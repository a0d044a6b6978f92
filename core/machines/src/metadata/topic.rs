//! A topic and its name.
//!
//! Invariant: a [`TopicName`] is legal by Kafka's rules from the moment it exists. Everything here is immutable inside
//! an image; a change makes a new value.

use std::{borrow::Borrow, collections::BTreeSet, fmt, sync::Arc};

use kauri_base::{
    codec::{Codec, CodecError, Decoder},
    ids::{ImageVersion, MachineKind, PartitionIndex, TopicId, UserId},
};
use kauri_protocol::{
    ErrorCode,
    topic::{TOPIC_NAME_BYTES_MAX, is_topic_name_character},
};

use super::{
    partition::Partition,
    refusal::Refusal,
    topic_config::{REMOTE_STORAGE_ENABLE, TopicConfigs},
};

/// A legal topic name. Cloning shares the text.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicName(Arc<str>);

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Topic {
        pub id: TopicId,
        pub name: TopicName,
        /// The state machine that the topic's partitions run.
        pub machine: MachineKind,
        /// The image version of the last change to `configs` or `mirror`. Partitions compare it with their own.
        pub configs_version: ImageVersion,
        pub configs: TopicConfigs,
        /// Its creator named no replication factor, so the factor grows with the cluster.
        pub has_default_factor: bool,
        /// In the order of their index.
        pub partitions: Vec<Partition>,
        /// The user who created or last enlarged the topic, and whose share of the metadata is charged.
        pub owner: Option<UserId>,
        /// Set if the topic was created as a mirror. It stays after promotion.
        pub mirror: Option<Mirror>,
    }

    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Mirror {
        pub source: MirrorSource,
        pub state: MirrorState,
        /// The keys of tiered storage that were set here, and so do not follow the source.
        pub own_keys: BTreeSet<String>,
    }

    /// The topic that a mirror copies.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct MirrorSource {
        pub cluster: Arc<str>,
        pub topic: TopicId,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum MirrorState {
        Mirroring = 1,
        /// As `Mirroring`, but producers wait.
        Promoting = 2,
        /// The topic is ordinary. This state is final.
        Promoted = 3,
    }
}

impl MirrorState {
    /// The error that a producer gets in this state.
    pub fn produce_error(self) -> Option<ErrorCode> {
        match self {
            Self::Mirroring => Some(ErrorCode::PolicyViolation),
            Self::Promoting => Some(ErrorCode::NotEnoughReplicas),
            Self::Promoted => None,
        }
    }
}

impl TopicName {
    /// Kafka's rules: 1 to 249 characters out of `[a-zA-Z0-9._-]`, and neither `.` nor `..`.
    pub fn new(name: &str) -> Result<Self, Refusal> {
        let characters_legal = name.chars().all(is_topic_name_character);
        if name.is_empty() || name.len() > TOPIC_NAME_BYTES_MAX || name == "." || name == ".." || !characters_legal {
            return Err(Refusal::InvalidTopicName);
        }
        Ok(Self(name.into()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Two names with the same key cannot both exist: Kafka's metric names do not tell '.' from '_'.
    pub fn collision_key(&self) -> Arc<str> {
        if self.0.contains('.') { self.0.replace('.', "_").into() } else { Arc::clone(&self.0) }
    }
}

impl Codec for TopicName {
    const BYTES_MIN: usize = 2;

    fn encode(&self, out: &mut Vec<u8>) {
        self.0.encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        Self::new(from.text()?).map_err(|_| CodecError::Value("a topic name"))
    }
}

impl Borrow<str> for TopicName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for TopicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for TopicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl Topic {
    /// Whether its partitions hold the state of a coordinator instead of records.
    pub fn is_internal(&self) -> bool {
        self.machine != MachineKind::PARTITION
    }

    pub fn mirror_state(&self) -> Option<MirrorState> {
        self.mirror.as_ref().map(|mirror| mirror.state)
    }

    /// Whether imports, and nothing else, change the topic's logs.
    pub fn is_mirror(&self) -> bool {
        self.mirror_state().is_some_and(|state| state != MirrorState::Promoted)
    }

    /// The configurations that a mirror gets for those of its source. Tiering is never switched off.
    pub fn mirrored_configs(&self, mut source: TopicConfigs) -> TopicConfigs {
        let own = self.mirror.iter().flat_map(|mirror| &mirror.own_keys).map(String::as_str);
        for key in own.chain(self.configs.is_tiered().then_some(REMOTE_STORAGE_ENABLE)) {
            source.copy_from(&self.configs, key);
        }
        source
    }

    /// The topic's state, if a mirror of `source` may alter it. A promoted topic may only be promoted again.
    pub fn check_mirror(&self, source: &MirrorSource, wanted: Option<MirrorState>) -> Result<MirrorState, Refusal> {
        let state = self.mirror.as_ref().filter(|mirror| mirror.source == *source).ok_or(Refusal::OtherSource)?.state;
        if state == MirrorState::Promoted && wanted != Some(state) { Err(Refusal::Promoted) } else { Ok(state) }
    }

    pub fn partition(&self, index: PartitionIndex) -> Option<&Partition> {
        self.partitions.get(usize::try_from(index.0).ok()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_follow_kafkas_rules() {
        for legal in ["a", "A-b_c.9", "...", "__consumer_offsets", &"x".repeat(249)] {
            assert!(TopicName::new(legal).is_ok(), "{legal}");
        }
        for illegal in ["", ".", "..", "a b", "a/b", "größe", "a\0", &"x".repeat(250)] {
            assert_eq!(TopicName::new(illegal), Err(Refusal::InvalidTopicName), "{illegal}");
        }
    }

    #[test]
    fn names_that_differ_in_dots_only_collide() {
        let key = |name| TopicName::new(name).unwrap().collision_key();
        assert_eq!(key("a.b_c"), key("a_b.c"));
        assert_ne!(key("a.b"), key("a-b"));
    }
}
