//! The periodic work of a running mirror: all that is copied except batches.
//!
//! It remembers what it has sent, only to save requests, and forgets that regularly. So it also repairs what another
//! mirror or an operator has changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures_util::future::LocalBoxFuture;
use kauri_protocol::{
    messages::{
        alter_mirror::{MIRRORING, PROMOTED},
        describe_mirrors::DescribedMirror,
    },
    wire::Str,
};

use super::{
    Mirror, Pair, Report,
    delay::{Delay, KnownTopics, Progress},
    offsets::GroupPairs,
};
use crate::{DestinationState, Error, Result, Security, Stop, Topic};

/// After this many rounds, everything is sent again.
const ROUNDS_REMEMBERED: u32 = 12;

/// The state of the selected topics after one periodic check.
#[derive(Default)]
pub(super) struct Survey {
    /// The topics that take imports, by their name at the source.
    pub(super) mirrors: BTreeMap<Str, (Arc<Topic>, DescribedMirror)>,
    /// The names of all selected topics.
    pub(super) names: BTreeSet<Str>,
    pub(super) diverged: Vec<Arc<Topic>>,
    /// Whether there are selected topics, and all are promoted.
    pub(super) is_finished: bool,
    pub(super) warnings: Vec<String>,
}

/// A cache of what was sent to the destination, by topic name or cluster id.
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

impl Mirror {
    /// Fails with [`Error::Conflicts`] if a mirror cannot be started. Changes nothing. A topic's conflict counts
    /// only if all topics have one: it stops no other, and is a warning of the running mirror.
    pub fn check(&self) -> LocalBoxFuture<'_, Result<()>> {
        Box::pin(self.check_conflicts())
    }

    async fn check_conflicts(&self) -> Result<()> {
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
        Ok(Survey { names, ..survey })
    }

    /// Copies the offsets of groups, once the records that precede them are copied.
    pub(super) async fn survey_offsets(
        &self,
        known: &KnownTopics,
        progress: &Progress,
        delay: &mut Delay<GroupPairs>,
    ) -> Result<Report> {
        let (mut groups, failure) = self.group_pairs(&known.copied.keys().cloned().collect(), false).await;
        let mut report = Report { warnings: failure.iter().map(Error::to_string).collect(), ..Report::default() };
        if groups.is_empty() {
            return Ok(report);
        }
        let (clock, readers) = (self.source.admin(), self.current_ends(known, |_| true).await?);
        let mut bounds = self.bound(&mut groups, &readers);
        let due = delay.release(groups.clone(), &readers, progress, clock).await.unwrap_or_default();
        report.warnings.extend(delay.warning("the offsets of groups", progress, clock));
        let mirrors = self.destination.mirrors().await?;
        bounds.copies.retain(|(topic, partition), end| {
            let progress = progress.borrow();
            let copy = self.selected(topic).and_then(|name| progress.get(&(name.into(), *partition)));
            // After a truncation of the source, its offsets name other records.
            let Some(copy) = copy.filter(|it| !matches!(it.stop, Some(Stop::Diverged(_)))) else { return false };
            *end = copy.copy.end;
            // A promotion copies newer offsets.
            mirrors.get(topic).is_some_and(|mirror| mirror.state == MIRRORING)
        });
        Ok(report.and(self.copy_offsets(&groups, &due, &bounds).await?))
    }

    /// Copies ACLs, quotas and users, unless the destination has taken the same ones without a remark.
    pub(super) async fn survey_security(&self, memory: &mut Memory<Security>) -> Result<Report> {
        memory.begin_round();
        let source = self.source_security().await?.filter(|(id, security)| memory.sent.get(id) != Some(security));
        memory.sent.retain(|_, _| source.is_none());
        let report = self.copy_security(source.as_ref(), false).await?;
        memory.sent.extend(source.filter(|_| report.differences.is_empty() && report.warnings.is_empty()));
        Ok(report)
    }
}
