//! The cut-over: turns mirrors into ordinary topics once the source has stopped growing.
//!
//! Invariant: a topic is promoted only after its copy and its groups' offsets were seen complete. Each step can be
//! repeated, so a promotion that was killed is simply run again.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::LocalBoxFuture;
use kauri_client::sans_io::{Monotonic, RawAdmin};
use kauri_protocol::{
    messages::{
        alter_mirror::{MIRRORING, PROMOTED, PROMOTING},
        describe_mirrors::DescribedMirror,
    },
    wire::Str,
};

use super::{Mirror, Pair, Report, Status, Verified, partition_label};
use crate::{Destination, DestinationState, Difference, Error, Pattern, Reader, Result, Stop, TopicPartition};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What [`force_promotion`] cannot guarantee.
pub const FORCED_PROMOTION_RISKS: [&str; 7] = [
    "records that were not copied are lost, and the last transactions may be partial",
    "offsets of groups and position topics are older than the other records, so applications repeat work and counts may \
     be too high; a group whose offsets were never copied starts by its reset policy",
    "an application may skip records if it keeps its position elsewhere than in a group or a position topic, if it \
     writes both its position and its records to position topics, or if a partition had stopped, was denied to the \
     mirror, or was not in the same mirror",
    "if the source deleted records after the last copy of offsets, a group's offset may be below the log start, and \
     auto.offset.reset=latest then skips records; start consumers with earliest",
    "records that the source has deleted or compacted away cannot be processed again, as in the repartition topics and \
     changelogs of streams",
    "a compacted topic may keep keys that the source has deleted, if delete.retention.ms was lowered while the copy lagged",
    "the source's last changes of users, ACLs and configurations may be missing; check `kauri user list` and `kauri acl list`",
];

#[derive(Clone, Copy, Debug)]
pub struct Promotion {
    /// How long the source must not grow, before the promotion and after it.
    pub quiet: Duration,
    /// How long to wait for that.
    pub timeout: Duration,
}

/// How far a promotion is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step<'a> {
    /// A sentence about something that differs here. It comes before the topics take writes.
    Warning(&'a str),
    /// Producers may move now. They wait at the destination.
    Promoting,
    /// A sentence about the first obstacle.
    Waiting(&'a str),
    /// The topics take writes. The source is watched once more.
    Promoted,
}

/// The high watermark of each partition, and since when it is unchanged.
type Watermarks = BTreeMap<TopicPartition, (i64, Monotonic)>;

impl Mirror {
    /// Promotes all selected topics, and returns their names. Producers wait meanwhile. It copies no batches, so a
    /// mirror must be running.
    ///
    /// # Errors
    /// [`Error::Conflicts`] before any change, and [`Error::Differences`] before producers move.
    /// [`Error::NotPromoted`] after the timeout: the topics are mirroring
    /// again. [`Error::LeftBehind`] if the source grew after the promotion. After other errors, run it again.
    pub async fn promote(&self, promotion: Promotion, mut on_progress: impl FnMut(Step<'_>)) -> Result<Vec<Str>> {
        self.promote_boxed(promotion, &mut on_progress).await
    }

    fn promote_boxed<'a>(
        &'a self,
        promotion: Promotion,
        mut on_progress: &'a mut dyn FnMut(Step<'_>),
    ) -> LocalBoxFuture<'a, Result<Vec<Str>>> {
        Box::pin(async move {
            let clock = self.source.admin();
            let pairs = self.pairs().await?;
            let mirrors = self.promotable(&pairs).await?;
            let names: BTreeSet<Str> = pairs.iter().map(|pair| pair.topic.name.clone()).collect();
            let open: Vec<_> = mirrors.iter().filter(|mirror| mirror.state != PROMOTED).cloned().collect();
            if !open.is_empty() {
                let mut warned = BTreeSet::new();
                let mut warn = |warnings: Vec<String>, on_progress: &mut dyn FnMut(Step<'_>)| {
                    warnings
                        .iter()
                        .filter(|it| warned.insert(String::clone(it)))
                        .for_each(|it| on_progress(Step::Warning(it)));
                };
                let is_open = |pair: &Pair| pair.mirror().is_some_and(|mirror| mirror.state != PROMOTED);
                let pairs: Vec<_> = pairs.into_iter().filter(is_open).collect();
                let report = self.copy_rest(&pairs, false).await?;
                let report = report.and(self.compare_compacted(pairs, &mut on_progress).await?);
                warn(report.warnings, &mut on_progress);
                if !report.differences.is_empty() {
                    return Err(Error::Differences(report.differences));
                }
                warn(warnings(self.status().await?), &mut on_progress);
                let deadline = clock.now().monotonic + promotion.timeout;
                self.destination.set_state(&open, PROMOTING).await?;
                on_progress(Step::Promoting);
                let mut watermarks = Watermarks::new();
                loop {
                    let obstacles = match self.try_to_finish(&open, promotion.quiet, &mut watermarks).await {
                        Ok(report) => {
                            warn(report.warnings, &mut on_progress);
                            [report.obstacles, report.differences].concat()
                        }
                        Err(error) if error.is_retriable() => vec![error.to_string()],
                        Err(error) => return Err(error),
                    };
                    let Some(first) = obstacles.first() else { break };
                    on_progress(Step::Waiting(first));
                    if clock.now().monotonic >= deadline {
                        self.destination.set_state(&open, MIRRORING).await?;
                        return Err(Error::NotPromoted(obstacles));
                    }
                    clock.sleep(POLL_INTERVAL).await;
                }
                self.destination.set_state(&open, PROMOTED).await?;
                on_progress(Step::Promoted);
                clock.sleep(promotion.quiet).await;
            }
            let mut pairs = self.pairs().await?;
            pairs.retain(|pair| names.contains(&pair.topic.name) && pair.mirror().is_some());
            let left: Vec<_> = self.readers(&pairs).await?.iter().filter_map(uncopied).collect();
            if left.is_empty() {
                Ok(mirrors.into_iter().map(|it| it.name).collect())
            } else {
                Err(Error::LeftBehind(left))
            }
        })
    }

    /// The mirrors of all selected topics, with those that the source has deleted.
    async fn promotable(&self, pairs: &[Pair]) -> Result<Vec<DescribedMirror>> {
        let mut conflicts = Vec::new();
        for Pair { topic, prepared } in pairs {
            let name = &topic.name;
            match &prepared.state {
                DestinationState::Mirror(_) => {}
                DestinationState::Missing => {
                    conflicts.push(format!("topic {name} has no mirror; run `kauri mirror run` first"));
                }
                DestinationState::Diverged => conflicts.push(format!("topic {name}: {}", Stop::replaced())),
                DestinationState::Conflict(conflict) => conflicts.push(conflict.clone()),
            }
        }
        if conflicts.is_empty() {
            let stopped = |reader: &Reader| Some(format!("{}: {}", partition_label(reader), reader.stop()?));
            conflicts.extend(self.readers(pairs).await?.iter().filter_map(stopped));
        }
        let source = self.source.cluster_id().await?;
        let mut mirrors = self.destination.mirrors().await?;
        mirrors.retain(|name, mirror| self.selected(name).is_some() && mirror.source_cluster_id == source);
        if mirrors.is_empty() && conflicts.is_empty() {
            conflicts.push(format!("no mirror of this source matches {}", self.options.topics));
        }
        if conflicts.is_empty() { Ok(mirrors.into_values().collect()) } else { Err(Error::Conflicts(conflicts)) }
    }

    /// Only the records show a missed tombstone, because `delete.retention.ms` may have been lower at any time.
    async fn compare_compacted(&self, mut pairs: Vec<Pair>, on_progress: &mut impl FnMut(Step<'_>)) -> Result<Report> {
        pairs.retain(|pair| pair.topic.has_policy("compact") && !self.options.source.allows_stale);
        let (mut report, mut done) = (Report::default(), 0);
        let found = if self.options.accepts_differences { &mut report.warnings } else { &mut report.differences };
        if !pairs.is_empty() {
            on_progress(Step::Waiting("comparing the compacted topics"));
            let compared = self.verify_pairs(pairs, |Verified { topic, partition, difference, .. }, all| {
                done += 1;
                on_progress(Step::Waiting(&format!("compared {done} of {all} compacted partitions")));
                let advice = "delete the topic here, and the mirror copies it again";
                found.extend(difference.map(|it| format!("partition {partition} of topic {topic}: {it}; {advice}")));
            });
            compared.await?;
        }
        Ok(report)
    }

    /// Returns what keeps the topics from being promoted. If nothing does, it has copied all but batches a last time.
    async fn try_to_finish(
        &self,
        open: &[DescribedMirror],
        quiet: Duration,
        watermarks: &mut Watermarks,
    ) -> Result<Report> {
        let open: BTreeSet<&Str> = open.iter().map(|mirror| &mirror.name).collect();
        let mut topics = self.source.current_topics(&self.options.topics).await?;
        topics.retain(|topic| open.contains(&self.destination_name(&topic.name)));
        let pairs = self.prepare(topics, false).await?;
        let requested_at = self.source.admin().now().monotonic;
        let readers = self.readers(&pairs).await?;
        let now = self.source.admin().now().monotonic;
        let mut obstacles: Vec<_> = pairs.iter().filter_map(|pair| pair.prepared.postponed.clone()).collect();
        for reader in &readers {
            let (key, end) =
                ((self.destination_name(&reader.topic().name), reader.partition()), reader.ends().high_watermark);
            let seen = watermarks.entry(key).or_insert((end, now));
            if seen.0 != end {
                *seen = (end, now);
            }
            if let Some(stop) = reader.stop() {
                obstacles.push(format!("{}: {stop}", partition_label(reader)));
            } else if requested_at.since(seen.1) < quiet {
                let seconds = quiet.as_secs_f64();
                obstacles.push(format!("{} has not been quiet at the source for {seconds} s", partition_label(reader)));
            } else if let Some(uncopied) = uncopied(reader) {
                let cause = self.source.open_transaction(reader).await;
                let cause = cause.as_deref().unwrap_or("see whether `kauri mirror run` is running, and its warnings");
                obstacles.push(format!("{uncopied} are not copied: {cause}"));
            }
        }
        if obstacles.is_empty() {
            self.copy_rest(&pairs, true).await
        } else {
            Ok(Report { obstacles, ..Report::default() })
        }
    }

    /// Copies all but batches. Offsets move forwards only at the end, when no record that precedes them is missing.
    async fn copy_rest(&self, pairs: &[Pair], is_last: bool) -> Result<Report> {
        let security = self.copy_security(self.source_security().await?.as_ref(), false).await?;
        let mut report = security.and(match self.copy_group_configs(false).await {
            Err(error) if !error.is_retriable() => Report { differences: vec![error.to_string()], ..Report::default() },
            report => report?,
        });
        let topics = pairs.iter().map(|pair| pair.topic.name.clone()).collect();
        let (mut groups, failure) = self.group_pairs(&topics, is_last).await;
        failure.filter(|error| is_last || !error.is_retriable()).map_or(Ok(()), Err)?;
        let readers = self.readers(pairs).await?;
        let bounds = self.bound(&mut groups, &readers);
        report.obstacles.extend(readers.iter().filter_map(uncopied).map(|it| format!("{it} are not copied")));
        let due = if is_last && report.obstacles.is_empty() { &groups } else { &BTreeMap::new() };
        report = report.and(self.copy_offsets(&groups, due, &bounds).await?);
        if is_last && report.obstacles.is_empty() {
            report.warnings.extend(self.still_behind(groups).await?);
        }
        if self.options.accepts_differences {
            report.warnings.append(&mut report.differences);
        }
        Ok(report)
    }
}

/// What an operator should know of a status before the promotion.
fn warnings(Status { topics, groups, security, mut warnings }: Status) -> Vec<String> {
    let skipped = topics.iter().flat_map(|topic| &topic.skipped_configs);
    warnings.extend(skipped.map(|key| format!("configuration {key} is not copied")));
    let queues = groups.iter().filter(|group| group.is_share && group.ahead == 0).map(|group| &group.name);
    warnings.extend(queues.map(|it| format!("share group {it} repeats jobs that it finished after its start offsets")));
    let ahead = groups.iter().filter(|group| group.ahead > 0).map(|group| &group.name);
    warnings
        .extend(ahead.map(|it| format!("group {it} has run here, and keeps offsets that are ahead of the source's")));
    warnings.extend(security.iter().filter(|it| !matches!(it, Difference::ExtraAcl(_))).map(ToString::to_string));
    warnings
}

/// Promotes the matching mirrors as they are, without their source, and returns their names. Tell the operator the
/// [`FORCED_PROMOTION_RISKS`].
pub async fn force_promotion(destination: &Destination, topics: &Pattern) -> Result<Vec<Str>> {
    let mirrors = matching_mirrors(destination, topics).await?;
    destination.set_state(&mirrors, PROMOTED).await?;
    Ok(mirrors.into_iter().map(|mirror| mirror.name).collect())
}

/// Returns the matching mirrors that are not promoted to mirroring, and returns their names. Waiting producers fail.
pub async fn cancel_promotion(destination: &Destination, topics: &Pattern) -> Result<Vec<Str>> {
    let mut mirrors = matching_mirrors(destination, topics).await?;
    mirrors.retain(|mirror| mirror.state != PROMOTED);
    destination.set_state(&mirrors, MIRRORING).await?;
    Ok(mirrors.into_iter().map(|mirror| mirror.name).collect())
}

/// The topics that match, and are or were mirrors. Fails with [`Error::Conflicts`] if there is none.
pub async fn matching_mirrors(destination: &Destination, topics: &Pattern) -> Result<Vec<DescribedMirror>> {
    let mirrors: Vec<_> = destination.mirrors().await?.into_values().filter(|it| topics.matches(&it.name)).collect();
    if mirrors.is_empty() { Err(Error::Conflicts(vec![format!("no mirror matches {topics}")])) } else { Ok(mirrors) }
}

/// Names the offsets that the source has and the copy lacks.
fn uncopied(reader: &Reader) -> Option<String> {
    let (first, end) = (reader.position().end, reader.ends().high_watermark);
    (first < end).then(|| format!("offsets {first} to {} of {}", end - 1, partition_label(reader)))
}
