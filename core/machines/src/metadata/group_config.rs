//! The configurations of consumer groups and share groups: their table, and the values that are set.
//!
//! A configuration belongs to a name, so it can precede its group and outlive it. A group's value overrides the
//! cluster's default, which overrides the built-in one. The cluster's bounds limit only the values of groups.
//!
//! Invariant: [`GroupConfigs`] holds names of [`TABLE`] only, each with a legal value in its canonical spelling, so that
//! the getters of [`GroupConfig`] cannot fail.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use kauri_base::{
    codec::{Codec, CodecError, Decoder, Encode},
    config::ConfigKind::{self, Boolean, Choice, Int, Text},
    fair_limits::FairLimits,
    ids::UserId,
};

use super::{
    config_change::{ConfigChange, ConfigOperation, truncated},
    dynamic_config::DynamicConfigs,
    refusal::Refusal,
    security::Author,
    topic::TopicName,
    topic_config::{ConfigKey, ConfigSource, DescribedConfig, Effect, key},
};

/// The encoded size of the configurations of all groups: room for about 20,000 groups with two values each.
pub const GROUP_CONFIGS_BYTES_MAX: usize = 2 << 20;

/// One configuration of a group.
#[derive(Debug)]
pub struct GroupKey {
    pub own: ConfigKey,
    pub cluster: Option<ClusterKeys>,
}

/// The broker configurations that give a number its default and its bounds.
#[derive(Debug)]
pub struct ClusterKeys {
    pub default: ConfigKey,
    pub min: ConfigKey,
    pub max: ConfigKey,
}

const fn plain(name: &'static str, kind: ConfigKind, default: &'static str, documentation: &'static str) -> GroupKey {
    GroupKey { own: key(name, kind, default, Effect::Honoured, documentation), cluster: None }
}

const fn offload(name: &'static str) -> GroupKey {
    let documentation = "Has no effect: assignors run on the leader of the coordinator.";
    GroupKey { own: key(name, Boolean, "true", Effect::Stored, documentation), cluster: None }
}

/// A number with Kafka's three broker configurations. `$kind` is the range of all four.
macro_rules! bounded {
    ($type:literal, $name:literal, $kind:expr, $default:literal in $min:literal to $max:literal, $text:literal) => {
        GroupKey {
            own: key(concat!($type, ".", $name), $kind, $default, Effect::Honoured, $text),
            cluster: Some(ClusterKeys {
                default: key(concat!("group.", $type, ".", $name), $kind, $default, Effect::Honoured, $text),
                min: bounded!(@bound "min", "lowest", $type, $name, $kind, $min),
                max: bounded!(@bound "max", "highest", $type, $name, $kind, $max),
            }),
        }
    };
    (@bound $end:literal, $word:literal, $type:literal, $name:literal, $kind:expr, $value:literal) => {
        key(
            concat!("group.", $type, ".", $end, ".", $name),
            $kind,
            $value,
            Effect::Honoured,
            concat!("The ", $word, " ", $type, ".", $name, " that a group may have."),
        )
    };
}

/// Longer than the longest adaptive heartbeat interval.
const SESSION: ConfigKind = Int(6000, i32::MAX);
const HEARTBEAT: ConfigKind = Int(100, i32::MAX);
const MILLISECONDS: ConfigKind = Int(0, i32::MAX);

pub const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";
pub const DEAD_LETTER_COPY: &str = "errors.deadletterqueue.copy.record.enable";
const OFFSET_RESET: &str = "share.auto.offset.reset";

/// Every configuration that a group can have, sorted by name.
#[rustfmt::skip]
pub static TABLE: &[GroupKey] = &[
    bounded!("consumer", "assignment.interval.ms", MILLISECONDS, "0" in "0" to "15000", "The shortest time between two assignments of a consumer group."),
    offload("consumer.assignor.offload.enable"),
    bounded!("consumer", "heartbeat.interval.ms", HEARTBEAT, "5000" in "5000" to "15000", "How often settled members of a consumer group send heartbeats. Unless it is set, the interval adapts to the load, from 500 ms up to this default."),
    bounded!("consumer", "session.timeout.ms", SESSION, "45000" in "6000" to "60000", "How long a member of a consumer group may be silent before it is removed."),
    plain(DEAD_LETTER_COPY, Boolean, "false", "Whether a dead letter has the key and the value of its record."),
    plain(DEAD_LETTER_TOPIC, Text, "", "The topic for records that a share group rejects or gives up on. It needs the prefix dlq. and errors.deadletterqueue.group.enable."),
    plain("kauri.share.backoff.max.ms", MILLISECONDS, "60000", "The longest delay before a record is delivered again."),
    plain("kauri.share.backoff.ms", MILLISECONDS, "0", "The delay before the second delivery of a record. It doubles with each further attempt."),
    bounded!("share", "assignment.interval.ms", MILLISECONDS, "0" in "0" to "15000", "The shortest time between two assignments of a share group."),
    offload("share.assignor.offload.enable"),
    plain(OFFSET_RESET, Text, "latest", "Where a share group starts in a new topic: latest, earliest, or by_duration: with a duration of ISO 8601, as in by_duration:PT1H."),
    bounded!("share", "delivery.count.limit", Int(2, 25), "5" in "2" to "10", "How often a share group delivers a record at most."),
    bounded!("share", "heartbeat.interval.ms", HEARTBEAT, "5000" in "5000" to "15000", "How often settled members of a share group send heartbeats. Unless it is set, the interval adapts to the load, from 500 ms up to this default."),
    plain("share.isolation.level", Choice(&["read_committed", "read_uncommitted"]), "read_uncommitted", "Whether a share group waits for transactions to end, and skips aborted records."),
    bounded!("share", "partition.max.record.locks", Int(100, 10_000), "2000" in "100" to "4000", "The most records that a share group has locked in one partition."),
    bounded!("share", "record.lock.duration.ms", Int(1000, 3_600_000), "30000" in "1000" to "60000", "How long a member of a share group has to acknowledge a record."),
    plain("share.renew.acknowledge.enable", Boolean, "true", "Whether members of a share group may renew their locks."),
    bounded!("share", "session.timeout.ms", SESSION, "45000" in "6000" to "60000", "How long a member of a share group may be silent before it is removed."),
];

static DEAD_LETTER_PREFIX: ConfigKey = key(
    "errors.deadletterqueue.topic.name.prefix",
    Text,
    "dlq.",
    Effect::Honoured,
    "How the name of a dead letter topic must begin.",
);

/// The known configuration of this name.
pub fn find(name: &str) -> Option<&'static GroupKey> {
    TABLE.binary_search_by(|key| key.own.name.cmp(name)).ok().map(|position| &TABLE[position])
}

/// The broker configurations that apply to all groups.
pub(super) fn cluster_keys() -> impl Iterator<Item = &'static ConfigKey> {
    let numbers = TABLE.iter().filter_map(|key| key.cluster.as_ref());
    numbers.flat_map(|keys| [&keys.default, &keys.min, &keys.max]).chain([&DEAD_LETTER_PREFIX])
}

/// Where a share group starts in a topic for which it has no state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetReset {
    Latest,
    Earliest,
    /// At the first record that is at most this old.
    ByDuration(Duration),
}

impl OffsetReset {
    fn parse(text: &str) -> Option<Self> {
        match text {
            "latest" => Some(Self::Latest),
            "earliest" => Some(Self::Earliest),
            _ => iso_duration(&text.strip_prefix("by_duration:")?.to_ascii_uppercase()).map(Self::ByDuration),
        }
    }
}

/// Parses `PnDTnHnMn.nS`, where every part is optional. The result has at most `i64::MAX` milliseconds.
fn iso_duration(text: &str) -> Option<Duration> {
    let text = text.strip_prefix('P').filter(|rest| !rest.is_empty() && !rest.ends_with('T'))?;
    let (days, time) = text.split_once('T').unwrap_or((text, ""));
    let mut seconds = 0.0;
    for (mut rest, units) in [(days, &[('D', 86_400.0)][..]), (time, &[('H', 3600.0), ('M', 60.0), ('S', 1.0)])] {
        for (unit, length) in units {
            let Some((number, after)) = rest.split_once(*unit) else { continue };
            if !number.chars().all(|character| character.is_ascii_digit() || (character, *unit) == ('.', 'S')) {
                return None;
            }
            seconds += number.parse::<f64>().ok()? * length;
            rest = after;
        }
        if !rest.is_empty() {
            return None;
        }
    }
    Duration::try_from_secs_f64(seconds).ok().filter(|duration| i64::try_from(duration.as_millis()).is_ok())
}

/// The values that one group has set. Those that make the broker write dead letters have their author.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupValues(BTreeMap<&'static str, (String, Option<Author>)>);

static NO_VALUES: GroupValues = GroupValues(BTreeMap::new());

impl GroupValues {
    /// Checks what does not depend on the cluster's configuration.
    fn set(&mut self, key: &ConfigKey, value: &str, author: Option<&Author>) -> Result<(), Refusal> {
        let value = key.kind.canonical(value).ok_or_else(|| must_be(key.name, &key.kind.expected()))?;
        let acts_later = [DEAD_LETTER_TOPIC, DEAD_LETTER_COPY].contains(&key.name) && value != key.default;
        match key.name {
            OFFSET_RESET if OffsetReset::parse(&value).is_none() => {
                return Err(must_be(key.name, "latest, earliest, or a duration as in by_duration:PT1H"));
            }
            DEAD_LETTER_TOPIC if value.starts_with("__") || !value.is_empty() && TopicName::new(&value).is_err() => {
                return Err(must_be(key.name, "empty, or the name of a topic that is not internal"));
            }
            _ => self.0.insert(key.name, (value, author.filter(|_| acts_later).cloned())),
        };
        Ok(())
    }
}

fn must_be(name: &str, expected: &str) -> Refusal {
    Refusal::InvalidGroupConfig(format!("the value of '{name}' is not allowed: it must be {expected}"))
}

impl Codec for GroupValues {
    const BYTES_MIN: usize = 4;

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_count(self.0.len());
        for (name, (value, author)) in &self.0 {
            out.put_text(name);
            out.put_text(value);
            author.encode(out);
        }
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let mut values = Self::default();
        for (name, value, author) in
            from.list(5, |from| Ok((from.text()?, from.text()?, from.read::<Option<Author>>()?)))?
        {
            let set = find(name).and_then(|key| values.set(&key.own, value, author.as_ref()).ok());
            set.ok_or(CodecError::Value("a group configuration"))?;
        }
        Ok(values)
    }
}

record! {
    #[derive(Debug, PartialEq, Eq)]
    struct Configured {
        values: GroupValues,
        /// The user who last enlarged the values, and whose share is charged.
        owner: Option<UserId>,
    }
}

impl Configured {
    fn share(&self, group: &str) -> (Option<UserId>, usize) {
        (self.owner, group.len() + self.values.to_bytes().len())
    }
}

/// All groups that have set a value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct GroupConfigs {
    groups: BTreeMap<Arc<str>, Arc<Configured>>,
    bytes: FairLimits,
}

impl GroupConfigs {
    pub(super) fn of<'a>(&'a self, group: &str, cluster: &'a DynamicConfigs) -> GroupConfig<'a> {
        GroupConfig { own: self.groups.get(group).map_or(&NO_VALUES, |known| &known.values), cluster }
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.groups.keys().map(|name| &**name)
    }

    /// Replaces the group's values. Values that do not grow always fit.
    pub(super) fn set(&mut self, group: &str, values: GroupValues, user: Option<UserId>) -> Result<(), Refusal> {
        let before = self.groups.get(group).map_or((None, 0), |known| known.share(group));
        if values.0.is_empty() {
            self.groups.remove(group);
            self.bytes.replace(before, (None, 0));
            return Ok(());
        }
        let mut configured = Configured { values, owner: before.0 };
        let (_, bytes) = configured.share(group);
        if bytes > before.1 {
            let growth = if user == before.0 { bytes - before.1 } else { bytes };
            if !self.bytes.has_room(user, growth, GROUP_CONFIGS_BYTES_MAX) {
                return Err(Refusal::GroupConfigsFull);
            }
            configured.owner = user;
        }
        self.bytes.replace(before, (configured.owner, bytes));
        self.groups.insert(group.into(), Arc::new(configured));
        Ok(())
    }
}

impl Codec for GroupConfigs {
    const BYTES_MIN: usize = 4;

    fn encode(&self, out: &mut Vec<u8>) {
        self.groups.encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, CodecError> {
        let groups: BTreeMap<Arc<str>, Arc<Configured>> = from.read()?;
        Ok(Self { bytes: groups.iter().map(|(name, group)| group.share(name)).collect(), groups })
    }
}

/// The configuration in force for one group.
#[derive(Clone, Copy, Debug)]
pub struct GroupConfig<'a> {
    own: &'a GroupValues,
    cluster: &'a DynamicConfigs,
}

impl<'a> GroupConfig<'a> {
    pub fn consumer_session_timeout(self) -> Duration {
        self.duration("consumer.session.timeout.ms")
    }

    pub fn share_session_timeout(self) -> Duration {
        self.duration("share.session.timeout.ms")
    }

    /// The interval that an operator set, which is shorter than the session. `None`: the interval adapts.
    pub fn consumer_heartbeat_interval(self) -> Option<Duration> {
        self.chosen("consumer.heartbeat.interval.ms").filter(|interval| *interval < self.consumer_session_timeout())
    }

    /// Like [`Self::consumer_heartbeat_interval`].
    pub fn share_heartbeat_interval(self) -> Option<Duration> {
        self.chosen("share.heartbeat.interval.ms").filter(|interval| *interval < self.share_session_timeout())
    }

    pub fn consumer_assignment_interval(self) -> Duration {
        self.duration("consumer.assignment.interval.ms")
    }

    pub fn share_assignment_interval(self) -> Duration {
        self.duration("share.assignment.interval.ms")
    }

    pub fn lock_duration(self) -> Duration {
        self.duration("share.record.lock.duration.ms")
    }

    /// From 2 to 25.
    pub fn delivery_count_limit(self) -> u16 {
        u16::try_from(number(self.text("share.delivery.count.limit")))
            .expect("the validated delivery limit is at most 25")
    }

    /// From 100 to 10,000.
    pub fn record_locks_max(self) -> usize {
        number(self.text("share.partition.max.record.locks")) as usize
    }

    pub fn allows_renew(self) -> bool {
        self.text("share.renew.acknowledge.enable") == "true"
    }

    pub fn reads_committed(self) -> bool {
        self.text("share.isolation.level") == "read_committed"
    }

    pub fn offset_reset(self) -> OffsetReset {
        OffsetReset::parse(self.text(OFFSET_RESET)).expect("a stored offset reset policy was validated")
    }

    /// How long a record waits after this many failed attempts.
    pub fn backoff(self, failed_attempts: u16) -> Duration {
        let factor = 2u32.saturating_pow(failed_attempts.saturating_sub(1).into());
        self.duration("kauri.share.backoff.ms").saturating_mul(factor).min(self.duration("kauri.share.backoff.max.ms"))
    }

    /// The topic may be missing, or may not accept dead letters.
    pub fn dead_letter_topic(self) -> Option<&'a str> {
        Some(self.text(DEAD_LETTER_TOPIC)).filter(|name| !name.is_empty())
    }

    pub fn copies_dead_letters(self) -> bool {
        self.text(DEAD_LETTER_COPY) == "true"
    }

    /// Who named the dead letter topic, and who switched copies on. `None` stands for a client without a login.
    pub fn dead_letter_authors(self) -> impl Iterator<Item = Option<&'a Author>> {
        let keys = [DEAD_LETTER_TOPIC].into_iter().chain(self.copies_dead_letters().then_some(DEAD_LETTER_COPY));
        keys.filter_map(|key| Some(self.own.0.get(key)?.1.as_ref()))
    }

    /// All configurations with the values in force, sorted by name.
    pub fn describe(self) -> impl Iterator<Item = DescribedConfig> {
        TABLE.iter().map(move |key| {
            let (value, source) = self.value(key);
            key.own.described(value, source)
        })
    }

    /// The group's values after these changes. `replaces` deletes all others.
    pub(super) fn changed(
        self,
        replaces: bool,
        changes: &[ConfigChange],
        author: Option<&Author>,
    ) -> Result<GroupValues, Refusal> {
        let mut values = if replaces { GroupValues::default() } else { self.own.clone() };
        for change in changes {
            let key = match find(&change.name) {
                Some(key) => key,
                None if change.operation == ConfigOperation::Delete => continue,
                None => {
                    let message = format!("'{}' is not a group configuration", truncated(&change.name));
                    return Err(Refusal::InvalidGroupConfig(message));
                }
            };
            match change.value_after(key.own.kind, "")? {
                Some(value) => {
                    values.set(&key.own, &value, author)?;
                    self.check_bounds(key, &values.0[key.own.name].0)?;
                }
                None => drop(values.0.remove(key.own.name)),
            }
        }
        let after = GroupConfig { own: &values, cluster: self.cluster };
        for kind in ["consumer", "share"] {
            let (heartbeat, session) = (format!("{kind}.heartbeat.interval.ms"), format!("{kind}.session.timeout.ms"));
            let is_changed = changes.iter().any(|change| change.name == heartbeat || change.name == session);
            if is_changed && after.duration(&session) <= after.duration(&heartbeat) {
                return Err(must_be(&session, &format!("greater than {heartbeat}")));
            }
        }
        Ok(values)
    }

    fn check_bounds(self, key: &GroupKey, value: &str) -> Result<(), Refusal> {
        let (name, prefix) = (key.own.name, self.of_cluster(&DEAD_LETTER_PREFIX));
        if name == DEAD_LETTER_TOPIC && !value.is_empty() && !value.starts_with(prefix) {
            return Err(must_be(name, &format!("a name that begins with '{}'", truncated(prefix))));
        }
        match &key.cluster {
            Some(keys) if self.clamped(keys, value) != value => {
                let (min, max) = (self.of_cluster(&keys.min), self.of_cluster(&keys.max));
                Err(must_be(name, &format!("from {min} to {max}, as {} and {} say", keys.min.name, keys.max.name)))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// The bounds may have changed since the group set its value.
    fn clamped(self, keys: &ClusterKeys, value: &'a str) -> &'a str {
        let at_least = std::cmp::max_by_key(value, self.of_cluster(&keys.min), |text| number(text));
        std::cmp::min_by_key(at_least, self.of_cluster(&keys.max), |text| number(text))
    }

    fn of_cluster(self, key: &ConfigKey) -> &'a str {
        self.cluster.get(None, key.name).unwrap_or(key.default)
    }

    fn value(self, key: &GroupKey) -> (&'a str, ConfigSource) {
        if let Some((value, _)) = self.own.0.get(key.own.name) {
            return (
                key.cluster.as_ref().map_or(value.as_str(), |keys| self.clamped(keys, value)),
                ConfigSource::Group,
            );
        }
        let default = key.cluster.as_ref().and_then(|keys| self.cluster.get(None, keys.default.name));
        default.map_or((key.own.default, ConfigSource::Default), |value| (value, ConfigSource::DynamicCluster))
    }

    fn named(self, name: &str) -> (&'a str, ConfigSource) {
        self.value(find(name).expect("the configuration key is in the table"))
    }

    fn text(self, name: &str) -> &'a str {
        self.named(name).0
    }

    fn duration(self, name: &str) -> Duration {
        Duration::from_millis(number(self.text(name)).into())
    }

    /// The duration, unless it is the built-in default.
    fn chosen(self, name: &str) -> Option<Duration> {
        (self.named(name).1 != ConfigSource::Default).then(|| self.duration(name))
    }
}

fn number(text: &str) -> u32 {
    text.parse().expect("a stored numeric configuration was validated")
}
