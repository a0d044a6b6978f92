//! The periodic work of a running mirror: all that is copied except batches.
//!
//! It remembers what it has sent, only to save requests, and forgets that regularly. So it also repairs what another
//! mirror or an operator has changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kauri_protocol::{
    messages::{alter_mirror::PROMOTED, describe_mirrors::DescribedMirror},
    wire::Str,
};

use super::{Mirror, Pair};
use crate::{DestinationState, Error, Groups, Result, Topic, TopicPartition};

/// After this many rounds, everything is sent again.
const ROUNDS_REMEMBERED: u32 = 12;

/// The state of the selected topics after one periodic check.
#[derive(Default)]
pub(super) struct Survey {
    /// The topics that take imports, by their name at the source.
    pub(super) mirrors: BTreeMap<Str, (Arc<Topic>, DescribedMirror)>,
    pub(super) diverged: Vec<Arc<Topic>>,
    /// Whether there are selected topics, and all are promoted.
    pub(super) is_finished: bool,
    pub(super) warnings: Vec<String>,
}

/// A cache of what was sent to the destination, by topic or group name.
pub(super) struct Memory<T> {
    rounds: u32,
    sent: BTreeMap<Str, T>,
}

impl<T> Memory<T> {
    pub(super) const NEW: Self = Self { rounds: 0, sent: BTreeMap::new() };

    fn begin_round(&mut self) {
        self.rounds = (self.rounds + 1) % ROUNDS_REMEMBERED;
        if self.rounds == 0 {
            self.sent.clear();
        }
    }
}

/// The offsets of a group, with the ends that limited them.
pub(super) type SentGroup = Vec<(TopicPartition, i64)>;

impl Mirror {
    /// Fails with [`Error::Conflicts`] if a mirror cannot be started. Changes nothing. A topic's conflict counts
    /// only if all topics have one: it stops no other, and is a warning of the running mirror.
    pub async fn check(&self) -> Result<()> {
        let mut conflicts = Vec::new();
        for pair in self.pairs().await? {
            let DestinationState::Conflict(conflict) = pair.prepared.state else {
                conflicts.clear();
                break;
            };
            conflicts.push(conflict);
        }
        if !self.options.skips_security {
            conflicts.extend(self.source.security().await?.conflict(&self.destination.security().await?));
        }
        if conflicts.is_empty() { Ok(()) } else { Err(Error::Conflicts(conflicts)) }
    }

    /// Creates, enlarges and configures mirror topics.
    pub(super) async fn survey(&self, memory: &mut Memory<Pair>) -> Result<Survey> {
        memory.begin_round();
        self.check_clusters_differ().await?;
        let topics = self.source.topics(&self.options.topics).await?;
        let mirrors = self.destination.mirrors().await?;
        let names: BTreeSet<Str> = topics.iter().map(|topic| topic.name.clone()).collect();
        memory.sent.retain(|name, _| names.contains(name));
        let is_current = |topic: &Arc<Topic>| {
            memory.sent.get(&topic.name).is_some_and(|pair| {
                pair.topic == *topic
                    && pair.prepared.postponed.is_none()
                    && pair.mirror().is_some_and(|mirror| mirrors.get(&mirror.name) == Some(mirror))
            })
        };
        let changed: Vec<_> = topics.into_iter().filter(|topic| !is_current(topic)).collect();
        if !changed.is_empty() {
            let pairs = self.prepare(changed, false).await?;
            memory.sent.extend(pairs.into_iter().map(|pair| (pair.topic.name.clone(), pair)));
        }

        let mut survey = Survey { is_finished: !names.is_empty(), ..Survey::default() };
        let mut skipped = BTreeSet::new();
        for (name, Pair { topic, prepared }) in &memory.sent {
            match &prepared.state {
                DestinationState::Mirror(mirror) if mirror.state == PROMOTED => continue,
                DestinationState::Mirror(mirror) => {
                    survey.mirrors.insert(name.clone(), (topic.clone(), mirror.clone()));
                }
                DestinationState::Diverged => survey.diverged.push(Arc::clone(topic)),
                DestinationState::Conflict(conflict) => survey.warnings.push(conflict.clone()),
                // The next round tries again.
                DestinationState::Missing => {}
            }
            survey.is_finished = false;
            survey.warnings.extend(prepared.postponed.clone());
            skipped.extend(prepared.skipped_configs.iter().map(Str::as_str));
        }
        survey.warnings.extend(skipped.into_iter().map(|key| format!("configuration {key} is not copied")));
        let active = mirrors.values().filter(|mirror| mirror.state != PROMOTED);
        let deleted = active.filter_map(|mirror| self.selected(&mirror.name)).filter(|name| !names.contains(*name));
        survey.warnings.extend(deleted.map(|name| format!("topic {name} is not at the source; its mirror stays")));
        if survey.mirrors.values().any(|(topic, _)| topic.id.is_zero()) {
            let warning = "the source's topics have no ids, so one that is deleted and created again may go unnoticed; \
                           run `kauri mirror verify` before the promotion";
            survey.warnings.push(warning.to_owned());
        }
        if names.is_empty() {
            let pattern = &self.options.topics;
            survey
                .warnings
                .push(format!("the source has no topic yet that matches {pattern} and that this login sees"));
        }
        Ok(survey)
    }

    /// Copies the offsets of groups, up to `ends`, and then ACLs, quotas and users. Returns warnings.
    pub(super) async fn copy_groups_and_security(
        &self,
        ends: BTreeMap<TopicPartition, i64>,
        memory: &mut Memory<SentGroup>,
    ) -> Vec<String> {
        memory.begin_round();
        let topics: BTreeSet<&Str> = ends.keys().map(|(topic, _)| topic).collect();
        let is_mirrored = |topic: &str| topics.contains(&self.destination_name(topic));
        let (mut groups, failure) = self.source_groups(is_mirrored, false).await;
        let limited = |groups: &Groups, group: &Str| -> SentGroup {
            let offsets = groups[group].iter();
            offsets.filter_map(|(key, it)| Some((key.clone(), it.offset.min(*ends.get(key)?)))).collect()
        };
        let mut sent: BTreeMap<_, _> = groups.keys().map(|group| (group.clone(), limited(&groups, group))).collect();
        groups.retain(|group, _| memory.sent.get(group) != sent.get(group));
        let mut warnings: Vec<String> = failure.iter().map(Error::to_string).collect();
        match self.destination.commit(&groups, &ends).await {
            Ok(moved) => {
                // A group with members gets another attempt in each round, because they may leave.
                sent.retain(|group, _| !moved.contains(group));
                memory.sent = sent;
                warnings
                    .extend(moved.iter().map(|group| format!("group {group} has members here, and keeps its offsets")));
            }
            Err(error) => warnings.push(error.to_string()),
        }
        match self.copy_security().await {
            Ok(refusals) => warnings.extend(refusals),
            Err(error) => warnings.push(error.to_string()),
        }
        warnings
    }

    pub(super) async fn copy_security(&self) -> Result<Vec<String>> {
        if self.options.skips_security {
            return Ok(Vec::new());
        }
        self.destination.add_security(&self.source.security().await?).await
    }
}
