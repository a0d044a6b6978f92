//! The configurations of a topic: one table of names, types, defaults and what Kauri does with them.
//!
//! Invariant: a [`TopicConfigs`] holds names of [`TABLE`] only, each with a legal value in its canonical spelling, so
//! that the typed getters below cannot fail.

use std::{collections::BTreeMap, sync::Arc};

use kauri_base::codec::{Codec, CodecError, Decoder, Encode};
pub use kauri_base::config::{ConfigKind, DescribedType};
use kauri_protocol::records::{Compression, TimestampType};

use super::{config_change::truncated, refusal::Refusal};

#[derive(Debug)]
pub struct ConfigKey {
    pub name: &'static str,
    pub kind: ConfigKind,
    pub default: &'static str,
    pub effect: Effect,
    /// One sentence for DescribeConfigs.
    pub documentation: &'static str,
}

impl ConfigKey {
    pub fn described(&self, value: &str, source: ConfigSource) -> DescribedConfig {
        let Self { name, kind, documentation, .. } = *self;
        DescribedConfig {
            name,
            value: value.to_owned(),
            source,
            read_only: false,
            kind: kind.described(),
            documentation,
        }
    }
}

/// What setting a configuration does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Kauri does what Kafka's documentation says.
    Honoured,
    /// Stored and shown, so that tools which set it work; changes nothing.
    Stored,
    /// As `Stored`, and shown only where it was set: Kafka has removed it, or calls it internal.
    Hidden,
}

/// Where a value comes from, in the numbers of DescribeConfigs (KIP-226).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub enum ConfigSource {
    Topic = 1,
    DynamicNode = 2,
    DynamicCluster = 3,
    /// The node's file, environment or flags.
    Static = 4,
    Default = 5,
    Group = 8,
}

/// One configuration as DescribeConfigs shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DescribedConfig {
    pub name: &'static str,
    pub value: String,
    pub source: ConfigSource,
    pub read_only: bool,
    pub kind: DescribedType,
    pub documentation: &'static str,
}

use ConfigKind::{Boolean, Choice, Double, Int, List, Long, Text, Words};
use Effect::{Hidden, Honoured, Stored};

const MAX_DECOMPRESSED_BYTES: &str = "max.decompressed.message.bytes";
const MAX_MESSAGE_BYTES: &str = "max.message.bytes";
const MIN_INSYNC_REPLICAS: &str = "min.insync.replicas";
const CLEANUP_POLICY: &str = "cleanup.policy";
const COMPRESSION_TYPE: &str = "compression.type";
const GZIP_LEVEL: &str = "compression.gzip.level";
const ZSTD_LEVEL: &str = "compression.zstd.level";
const DEAD_LETTERS_ENABLE: &str = "errors.deadletterqueue.group.enable";
const DELETE_RETENTION_MS: &str = "delete.retention.ms";
const MAX_COMPACTION_LAG_MS: &str = "max.compaction.lag.ms";
const MIN_COMPACTION_LAG_MS: &str = "min.compaction.lag.ms";
const MIN_CLEANABLE_DIRTY_RATIO: &str = "min.cleanable.dirty.ratio";
const LOCAL_RETENTION_BYTES: &str = "local.retention.bytes";
const LOCAL_RETENTION_MS: &str = "local.retention.ms";
const REMOTE_COPY_DISABLE: &str = "remote.log.copy.disable";
pub const REMOTE_STORAGE_ENABLE: &str = "remote.storage.enable";
const RETENTION_BYTES: &str = "retention.bytes";
const RETENTION_MS: &str = "retention.ms";
const SEGMENT_BYTES: &str = "segment.bytes";
const SEGMENT_MS: &str = "segment.ms";
const TIMESTAMP_AFTER_MAX_MS: &str = "message.timestamp.after.max.ms";
const TIMESTAMP_BEFORE_MAX_MS: &str = "message.timestamp.before.max.ms";
const TIMESTAMP_TYPE: &str = "message.timestamp.type";

/// The keys that say how a cluster stores a topic. If they are set on a mirror, those of its source do not count.
pub(super) const TIERING_KEYS: [&str; 4] =
    [LOCAL_RETENTION_BYTES, LOCAL_RETENTION_MS, REMOTE_COPY_DISABLE, REMOTE_STORAGE_ENABLE];

pub(super) const fn key(
    name: &'static str,
    kind: ConfigKind,
    default: &'static str,
    effect: Effect,
    documentation: &'static str,
) -> ConfigKey {
    ConfigKey { name, kind, default, effect, documentation }
}

const FOREVER: &str = "9223372036854775807";
const DURATION: ConfigKind = Long(0, i64::MAX);

/// Every configuration a topic can have, sorted by name. Names and defaults are those of Kafka 4.4.
#[rustfmt::skip]
pub static TABLE: &[ConfigKey] = &[
    key(CLEANUP_POLICY, Words(&["compact", "delete"]), "delete", Honoured, "Whether old records are deleted, or of each key all but the newest, or both. An empty list keeps everything."),
    key(GZIP_LEVEL, Int(-1, 9), "-1", Honoured, "The level at which the leader compresses with gzip; -1 is 6."),
    key("compression.lz4.level", Int(1, 17), "9", Stored, "Has no effect: the leader uses the fast mode of LZ4, as Kafka does by default."),
    key(COMPRESSION_TYPE, Choice(&["gzip", "lz4", "producer", "snappy", "uncompressed", "zstd"]), "producer", Honoured, "The compression of stored batches. The leader converts those that a producer sent with another one; producer keeps all as they are."),
    key(ZSTD_LEVEL, Int(-131_072, 22), "3", Honoured, "The level at which the leader compresses with zstd. Levels above 19 count as 19."),
    key(DELETE_RETENTION_MS, DURATION, "86400000", Honoured, "How long a record that deletes its key stays when the others of its key are gone, in milliseconds."),
    key(DEAD_LETTERS_ENABLE, Boolean, "false", Honoured, "Whether share groups may write their dead letters to this topic."),
    key("file.delete.delay.ms", DURATION, "60000", Stored, "Has no effect."),
    key("flush.messages", Long(1, i64::MAX), FOREVER, Stored, "Has no effect: every acknowledged record is flushed."),
    key("flush.ms", DURATION, FOREVER, Stored, "Has no effect: every acknowledged record is flushed."),
    key("follower.replication.throttled.replicas", List, "", Stored, "Has no effect."),
    key("index.interval.bytes", Int(0, i32::MAX), "4096", Stored, "Has no effect."),
    key("internal.segment.bytes", Int(i32::MIN, i32::MAX), "1073741824", Hidden, "Has no effect. Kafka has it for its own tests."),
    key("leader.replication.throttled.replicas", List, "", Stored, "Has no effect."),
    key(LOCAL_RETENTION_BYTES, Long(-2, i64::MAX), "-2", Honoured, "Bytes of a tiered partition that each replica keeps; -1 keeps all, and -2 as many as retention.bytes."),
    key(LOCAL_RETENTION_MS, Long(-2, i64::MAX), "-2", Honoured, "How long replicas keep the records of a tiered topic, in milliseconds; -1 is forever, and -2 as long as retention.ms."),
    key(MAX_COMPACTION_LAG_MS, Long(1, i64::MAX), FOREVER, Honoured, "When a record is compacted however little there is to compact, in milliseconds."),
    key(MAX_DECOMPRESSED_BYTES, Int(1, i32::MAX - 8), "2147483639", Honoured, "Largest record that a producer may send in a compressed batch, after decompression."),
    key(MAX_MESSAGE_BYTES, Int(0, i32::MAX), "1048588", Honoured, "Largest record batch, after compression. A request has at most 100 MiB whatever this says."),
    key("message.downconversion.enable", Boolean, "true", Hidden, "Has no effect."),
    key("message.format.version", Text, "3.0-IV1", Hidden, "Has no effect."),
    key(TIMESTAMP_AFTER_MAX_MS, DURATION, "3600000", Honoured, "How far a record's timestamp may lie ahead of the broker's clock, in milliseconds."),
    key(TIMESTAMP_BEFORE_MAX_MS, DURATION, FOREVER, Honoured, "How far a record's timestamp may lie behind the broker's clock, in milliseconds."),
    key("message.timestamp.difference.max.ms", DURATION, FOREVER, Hidden, "Has no effect."),
    key(TIMESTAMP_TYPE, Choice(&["CreateTime", "LogAppendTime"]), "CreateTime", Honoured, "Whether producers or the broker stamp records."),
    key(MIN_CLEANABLE_DIRTY_RATIO, Double(0.0, 1.0), "0.5", Honoured, "A log is compacted when more than this share of it never was."),
    key(MIN_COMPACTION_LAG_MS, DURATION, "0", Honoured, "How long a record stays as it is at least, in milliseconds."),
    key(MIN_INSYNC_REPLICAS, Int(1, i32::MAX), "1", Stored, "Every write is on disk on a majority of the replicas before it is acknowledged."),
    key("preallocate", Boolean, "false", Stored, "Has no effect."),
    key("remote.copy.lag.bytes", Long(-1, i64::MAX), "-1", Stored, "Has no effect: records are uploaded when they fill an object."),
    key("remote.copy.lag.ms", Long(-1, i64::MAX), "0", Stored, "Has no effect: records are uploaded when they fill an object."),
    key(REMOTE_COPY_DISABLE, Boolean, "false", Honoured, "Stops the uploads of a tiered topic. New records then stay on the replicas."),
    key("remote.log.delete.on.disable", Boolean, "false", Stored, "Has no effect: tiering cannot be switched off."),
    key(REMOTE_STORAGE_ENABLE, Boolean, "false", Honoured, "Whether records are copied to remote storage, so that replicas keep only the recent ones. It cannot be switched off again."),
    key(RETENTION_BYTES, Long(i64::MIN, i64::MAX), "-1", Honoured, "Bytes of a partition that are kept; a negative number keeps all."),
    key(RETENTION_MS, Long(-1, i64::MAX), "604800000", Honoured, "How long records are kept, in milliseconds; -1 keeps them forever."),
    key(SEGMENT_BYTES, Int(1 << 20, i32::MAX), "1073741824", Honoured, "Size of a segment file."),
    key("segment.index.bytes", Int(4, i32::MAX), "10485760", Stored, "Has no effect."),
    key("segment.jitter.ms", DURATION, "0", Stored, "Has no effect."),
    key(SEGMENT_MS, Long(1, i64::MAX), "604800000", Honoured, "When a segment is closed though it is not full, in milliseconds."),
    key("unclean.leader.election.enable", Boolean, "false", Stored, "Has no effect: no election loses acknowledged records."),
];

/// The known configuration of this name.
pub fn find(name: &str) -> Option<&'static ConfigKey> {
    TABLE.binary_search_by(|key| key.name.cmp(name)).ok().map(|position| &TABLE[position])
}

/// Defaults of topic configurations that are set for the cluster, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicDefaults(pub(super) Arc<BTreeMap<&'static str, String>>);

/// The configuration of one topic: its overrides, then the cluster's defaults, then Kafka's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicConfigs {
    explicit: BTreeMap<&'static str, String>,
    /// The cluster's defaults. Not encoded with each topic, because the metadata image stores them once.
    defaults: TopicDefaults,
}

impl TopicConfigs {
    /// Checks names and values. A name given twice has its last value.
    pub fn new<'a>(configs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<Self, Refusal> {
        let mut checked = Self::default();
        for (name, value) in configs {
            checked.set(find(name).ok_or_else(|| Refusal::UnknownConfig(truncated(name)))?, Some(value))?;
        }
        Ok(checked)
    }

    /// `None` restores the default.
    pub(super) fn set(&mut self, key: &ConfigKey, value: Option<&str>) -> Result<(), Refusal> {
        match value.map(|value| key.kind.canonical(value)) {
            Some(Some(value)) => self.explicit.insert(key.name, value),
            Some(None) => return Err(Refusal::InvalidConfigValue(key.name.to_owned())),
            None => self.explicit.remove(key.name),
        };
        Ok(())
    }

    /// Takes a value that is in force at the source of a mirror. It becomes an override if it is one there, or if it
    /// differs from the default here. Returns false if the name or the value is refused.
    pub fn adopt(&mut self, name: &str, value: &str, is_override: bool) -> bool {
        let Some(key) = find(name) else { return false };
        // The only lists are those of throttled replicas, which name the source's brokers.
        if matches!(key.kind, List) {
            return true;
        }
        let is_default = key.kind.canonical(value).is_some_and(|it| Some(it) == key.kind.canonical(self.value(key)));
        is_default && !is_override || self.set(key, Some(value)).is_ok()
    }

    /// Uses these defaults from now on.
    pub fn inherit(&mut self, defaults: &TopicDefaults) {
        self.defaults = defaults.clone();
    }

    /// A copy without the topic's overrides.
    pub(super) fn cleared(&self) -> Self {
        Self { explicit: BTreeMap::new(), defaults: self.defaults.clone() }
    }

    /// A copy with the cluster's defaults turned into overrides, so that it is complete without a metadata image.
    pub(super) fn flattened(&self) -> Self {
        let values = self.defaults.0.iter().chain(&self.explicit).map(|(name, value)| (*name, value.clone()));
        Self { explicit: values.collect(), defaults: TopicDefaults::default() }
    }

    fn configured(&self, name: &str) -> Option<&str> {
        self.explicit.get(name).or_else(|| self.defaults.0.get(name)).map(String::as_str)
    }

    /// The topic's overrides, sorted by name.
    pub fn explicit(&self) -> impl Iterator<Item = (&'static str, &str)> {
        self.explicit.iter().map(|(name, value)| (*name, value.as_str()))
    }

    /// The size of the free-text overrides. All other values are short.
    pub(super) fn text_bytes(&self) -> usize {
        let is_text = |name: &str| find(name).is_some_and(|key| matches!(key.kind, List | Text));
        self.explicit().filter(|(name, _)| is_text(name)).map(|(_, value)| value.len()).sum()
    }

    pub fn is_explicit(&self, key: &ConfigKey) -> bool {
        self.explicit.contains_key(key.name)
    }

    /// The effective value: the override, or the default.
    pub fn value(&self, key: &ConfigKey) -> &str {
        self.configured(key.name).unwrap_or(key.default)
    }

    /// All of the topic's configurations, with defaults, sorted by name. Hidden ones appear only if they were set.
    pub fn describe(&self) -> impl Iterator<Item = DescribedConfig> {
        TABLE.iter().filter(|key| key.effect != Hidden || self.is_explicit(key)).map(|key| {
            let source = match self.configured(key.name) {
                Some(_) if self.is_explicit(key) => ConfigSource::Topic,
                Some(_) => ConfigSource::DynamicCluster,
                None => ConfigSource::Default,
            };
            key.described(self.value(key), source)
        })
    }

    pub fn max_message_bytes(&self) -> u32 {
        u32::try_from(self.number(MAX_MESSAGE_BYTES)).expect("a validated size limit is not negative")
    }

    /// The size limit of one record in a compressed batch.
    pub fn max_decompressed_bytes(&self) -> usize {
        usize::try_from(self.number(MAX_DECOMPRESSED_BYTES)).expect("a validated size limit is not negative")
    }

    /// The compression of stored batches, and its level if it has levels. `None`: that of each producer.
    pub fn compression(&self) -> Option<(Compression, Option<i32>)> {
        let level = |name| Some(i32::try_from(self.number(name)).expect("a validated level fits an i32"));
        match self.configured(COMPRESSION_TYPE)? {
            "uncompressed" => Some((Compression::None, None)),
            "gzip" => Some((Compression::Gzip, level(GZIP_LEVEL))),
            "snappy" => Some((Compression::Snappy, None)),
            "lz4" => Some((Compression::Lz4, None)),
            "zstd" => Some((Compression::Zstd, level(ZSTD_LEVEL))),
            _ => None,
        }
    }

    pub fn timestamp_type(&self) -> TimestampType {
        match self.named(TIMESTAMP_TYPE) {
            "LogAppendTime" => TimestampType::LogAppendTime,
            _ => TimestampType::CreateTime,
        }
    }

    /// Milliseconds a record's timestamp may be behind the clock.
    pub fn timestamp_before_max_ms(&self) -> i64 {
        self.number(TIMESTAMP_BEFORE_MAX_MS)
    }

    /// Milliseconds a record's timestamp may be ahead of the clock.
    pub fn timestamp_after_max_ms(&self) -> i64 {
        self.number(TIMESTAMP_AFTER_MAX_MS)
    }

    /// Size of a segment file, if it was set for this topic or the cluster; the node's default otherwise.
    pub fn segment_bytes(&self) -> Option<u64> {
        self.configured(SEGMENT_BYTES).map(|value| value.parse().expect("a stored numeric configuration was validated"))
    }

    /// Capped at `max.compaction.lag.ms` for compacted topics, because the active segment is not compacted.
    pub fn segment_ms(&self) -> i64 {
        let segment_ms = self.number(SEGMENT_MS);
        if self.compacts() { segment_ms.min(self.max_compaction_lag_ms()) } else { segment_ms }
    }

    /// Whether `cleanup.policy` includes `compact`.
    pub fn compacts(&self) -> bool {
        self.named(CLEANUP_POLICY).split(',').any(|policy| policy == "compact")
    }

    /// From 0 to 1.
    pub fn min_cleanable_dirty_ratio(&self) -> f64 {
        self.named(MIN_CLEANABLE_DIRTY_RATIO).parse().expect("a stored numeric configuration was validated")
    }

    pub fn min_compaction_lag_ms(&self) -> i64 {
        self.number(MIN_COMPACTION_LAG_MS)
    }

    pub fn max_compaction_lag_ms(&self) -> i64 {
        self.number(MAX_COMPACTION_LAG_MS)
    }

    pub fn delete_retention_ms(&self) -> i64 {
        self.number(DELETE_RETENTION_MS)
    }

    /// Whether `cleanup.policy` includes `delete`.
    pub fn deletes_old_records(&self) -> bool {
        self.named(CLEANUP_POLICY).split(',').any(|policy| policy == "delete")
    }

    /// Negative: without limit.
    pub fn retention_bytes(&self) -> i64 {
        self.number(RETENTION_BYTES)
    }

    /// -1: forever.
    pub fn retention_ms(&self) -> i64 {
        self.number(RETENTION_MS)
    }

    pub fn is_tiered(&self) -> bool {
        self.named(REMOTE_STORAGE_ENABLE) == "true"
    }

    pub fn is_copy_disabled(&self) -> bool {
        self.named(REMOTE_COPY_DISABLE) == "true"
    }

    /// Negative: without limit.
    pub fn local_retention_bytes(&self) -> i64 {
        Some(self.number(LOCAL_RETENTION_BYTES)).filter(|bytes| *bytes != -2).unwrap_or_else(|| self.retention_bytes())
    }

    /// -1: forever.
    pub fn local_retention_ms(&self) -> i64 {
        Some(self.number(LOCAL_RETENTION_MS)).filter(|age| *age != -2).unwrap_or_else(|| self.retention_ms())
    }

    /// Why these configurations do not go with tiered storage. The rules are Kafka's.
    pub(super) fn tiering_conflict(&self) -> Option<&'static str> {
        let exceeds = |local: i64, total: i64| total >= 0 && !(0..=total).contains(&local);
        if self.compacts() {
            Some("cleanup.policy must not include compact")
        } else if exceeds(self.local_retention_ms(), self.retention_ms()) {
            Some("local.retention.ms must not exceed retention.ms")
        } else if exceeds(self.local_retention_bytes(), self.retention_bytes()) {
            Some("local.retention.bytes must not exceed retention.bytes")
        } else {
            None
        }
    }

    /// Takes the value of a key from `other`, or its lack of one.
    pub fn copy_from(&mut self, other: &Self, name: &str) {
        self.explicit.retain(|own, _| *own != name);
        self.explicit.extend(other.explicit.get_key_value(name).map(|(name, value)| (*name, value.clone())));
    }

    pub fn accepts_dead_letters(&self) -> bool {
        self.named(DEAD_LETTERS_ENABLE) == "true"
    }

    fn named(&self, name: &str) -> &str {
        self.value(find(name).expect("the configuration key is in the table"))
    }

    fn number(&self, name: &str) -> i64 {
        self.named(name).parse().expect("a stored numeric configuration was validated")
    }
}

impl Codec for TopicConfigs {
    const BYTES_MIN: usize = 4;

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_count(self.explicit.len());
        for (name, value) in &self.explicit {
            out.put_text(name);
            out.put_text(value);
        }
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let pairs = from.list(4, |from| Ok((from.text()?, from.text()?)))?;
        Self::new(pairs).map_err(|_| CodecError::Value("a topic configuration"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn single(name: &str, value: &str) -> Result<String, Refusal> {
        Ok(TopicConfigs::new([(name, value)])?.explicit.into_values().next().unwrap())
    }

    #[test]
    fn the_table_is_sorted_and_its_defaults_are_legal() {
        assert!(TABLE.is_sorted_by(|a, b| a.name < b.name));
        for key in TABLE {
            assert_eq!(key.kind.canonical(key.default).as_deref(), Some(key.default), "{}", key.name);
            assert!(!key.documentation.is_empty());
        }
    }

    #[test]
    fn values_are_read_back_as_from_kafka() {
        for (name, value) in [
            ("cleanup.policy", ""),
            ("cleanup.policy", "compact,delete"),
            ("max.message.bytes", "2147483647"),
            ("min.cleanable.dirty.ratio", "0.0"),
            ("min.cleanable.dirty.ratio", "1.0"),
            ("min.cleanable.dirty.ratio", "0.001"),
            ("min.cleanable.dirty.ratio", "1.0E-4"),
            ("remote.log.copy.disable", "true"),
            ("retention.bytes", "-2"),
            ("leader.replication.throttled.replicas", &["100:1"; 3000].join(",")),
        ] {
            assert_eq!(single(name, value).as_deref(), Ok(value), "{name}");
        }
        assert_eq!(single("cleanup.policy", "delete, compact,delete").unwrap(), "delete,compact");
        assert_eq!(single("preallocate", "TRUE").unwrap(), "true");
        assert_eq!(single("retention.ms", " +0100 ").unwrap(), "100");
        assert_eq!(single("min.cleanable.dirty.ratio", "0.10").unwrap(), "0.1");
    }

    #[test]
    fn unknown_names_and_illegal_values_are_refused() {
        assert_eq!(single("no.such.thing", "1"), Err(Refusal::UnknownConfig("no.such.thing".to_owned())));
        for (name, value) in [
            ("cleanup.policy", "shred"),
            ("cleanup.policy", "delete,"),
            ("compression.type", "GZIP"),
            ("max.message.bytes", "-1"),
            ("max.message.bytes", "2147483648"),
            ("segment.bytes", "14"),
            ("retention.ms", "-2"),
            ("retention.ms", "9223372036854775808"),
            ("min.cleanable.dirty.ratio", "NaN"),
            ("preallocate", "yes"),
            ("leader.replication.throttled.replicas", &"x,".repeat(20_000)),
        ] {
            assert_eq!(single(name, value), Err(Refusal::InvalidConfigValue(name.to_owned())), "{name}={value}");
        }
    }

    #[test]
    fn the_error_for_an_invalid_value_lists_the_valid_ones() {
        let error_of = |name, value| single(name, value).unwrap_err().to_string();
        assert_eq!(
            error_of("retention.ms", "soon"),
            "the value of 'retention.ms' is not allowed: it must be a whole number from -1 to 9223372036854775807"
        );
        assert_eq!(
            error_of("cleanup.policy", "shred"),
            "the value of 'cleanup.policy' is not allowed: it must be one or several of compact, delete, with commas between them"
        );
    }

    #[test]
    fn unset_keys_have_kafkas_defaults() {
        let configs = TopicConfigs::new([("retention.ms", "-1"), ("message.timestamp.type", "LogAppendTime")]).unwrap();
        assert_eq!(configs.retention_ms(), -1);
        assert_eq!(configs.timestamp_type(), TimestampType::LogAppendTime);
        assert_eq!(configs.max_message_bytes(), 1_048_588);
        assert_eq!(configs.segment_bytes(), None);
        assert_eq!(configs.explicit().count(), 2);
    }

    #[test]
    fn a_description_has_every_configuration_and_its_source() {
        let configs = TopicConfigs::new([("retention.ms", "5"), ("message.downconversion.enable", "false")]).unwrap();
        let described: Vec<_> = configs.describe().collect();
        let find = |name| described.iter().find(|config| config.name == name);
        let retention = find("retention.ms").unwrap();
        assert_eq!(
            (retention.value.as_str(), retention.source, retention.kind),
            ("5", ConfigSource::Topic, DescribedType::Long)
        );
        let policy = find("cleanup.policy").unwrap();
        assert_eq!(
            (policy.value.as_str(), policy.source, policy.kind),
            ("delete", ConfigSource::Default, DescribedType::List)
        );
        assert_eq!(find("message.downconversion.enable").map(|config| config.source), Some(ConfigSource::Topic));
        assert_eq!(find("message.format.version"), None, "a key that Kafka removed is listed only if it is set");
    }
}
