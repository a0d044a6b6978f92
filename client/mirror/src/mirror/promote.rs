//! The cut-over: turns mirrors into ordinary topics once the source has stopped growing.
//!
//! Invariant: a topic is promoted only after its copy and its groups' offsets were seen complete. Each step can be
//! repeated, so a promotion that was killed is simply run again.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kauri_client::sans_io::{Monotonic, RawAdmin};
use kauri_protocol::{
    messages::{
        alter_mirror::{MIRRORING, PROMOTED, PROMOTING},
        describe_mirrors::DescribedMirror,
    },
    wire::Str,
};

use super::{Mirror, Pair, partition_label, status::compare};
use crate::{Destination, DestinationState, Error, Groups, Pattern, Reader, Result, Stop, TopicPartition, groups};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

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
    /// [`Error::Conflicts`] before any change. [`Error::NotPromoted`] after the timeout: the topics are mirroring
    /// again. [`Error::LeftBehind`] if the source grew after the promotion. After other errors, run it again.
    pub async fn promote(&self, promotion: Promotion, mut on_progress: impl FnMut(Step<'_>)) -> Result<Vec<Str>> {
        let clock = self.source.admin();
        let deadline = clock.now().monotonic + promotion.timeout;
        let pairs = self.pairs().await?;
        let mirrors = self.promotable(&pairs).await?;
        let names: BTreeSet<Str> = pairs.iter().map(|pair| pair.topic.name.clone()).collect();
        let open: Vec<_> = mirrors.iter().filter(|mirror| mirror.state != PROMOTED).cloned().collect();
        if !open.is_empty() {
            self.destination.set_state(&open, PROMOTING).await?;
            on_progress(Step::Promoting);
            let mut watermarks = Watermarks::new();
            loop {
                let obstacles = match self.try_to_finish(&open, promotion.quiet, &mut watermarks).await {
                    Ok(obstacles) => obstacles,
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
        if left.is_empty() { Ok(mirrors.into_iter().map(|it| it.name).collect()) } else { Err(Error::LeftBehind(left)) }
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

    /// Returns what keeps the topics from being promoted. If nothing does, it has copied all but batches a last time.
    async fn try_to_finish(
        &self,
        open: &[DescribedMirror],
        quiet: Duration,
        watermarks: &mut Watermarks,
    ) -> Result<Vec<String>> {
        let open: BTreeSet<&Str> = open.iter().map(|mirror| &mirror.name).collect();
        let mut topics = self.source.current_topics(&self.options.topics).await?;
        topics.retain(|topic| open.contains(&self.destination_name(&topic.name)));
        let pairs = self.prepare(topics, false).await?;
        let requested_at = self.source.admin().now().monotonic;
        let readers = self.readers(&pairs).await?;
        let now = self.source.admin().now().monotonic;
        let mut obstacles: Vec<_> = pairs.iter().filter_map(|pair| pair.prepared.postponed.clone()).collect();
        let mut ends = BTreeMap::new();
        for reader in &readers {
            let (key, end) =
                ((self.destination_name(&reader.topic().name), reader.partition()), reader.ends().high_watermark);
            let seen = watermarks.entry(key.clone()).or_insert((end, now));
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
                let cause = cause.as_deref().unwrap_or("see whether `kauri mirror run` is running");
                obstacles.push(format!("{uncopied} are not copied: {cause}"));
            }
            ends.insert(key, reader.position().end);
        }
        if obstacles.is_empty() {
            let (mut groups, failure) =
                self.source_groups(|topic| open.contains(&self.destination_name(topic)), true).await;
            failure.map_or(Ok(()), Err)?;
            let moved = self.destination.commit(&groups, &ends).await?;
            self.limit_to_source(&mut groups, &readers);
            obstacles = self.moved_too_early(&moved, &groups).await;
            self.copy_security().await?;
        }
        Ok(obstacles)
    }

    /// Names the groups with members here whose offsets are behind the source's. After a promotion they would process
    /// records again, also if they use transactions.
    async fn moved_too_early(&self, moved: &[Str], source: &Groups) -> Vec<String> {
        if moved.is_empty() {
            return Vec::new();
        }
        // A group that cannot be read counts as behind, and the failure of another one does not matter.
        let is_moved = |group: &str| moved.iter().any(|it| it.as_str() == group);
        let (here, _) = groups::read(self.destination.admin(), is_moved, |_| true, false).await;
        let behind = moved.iter().filter(|group| compare(group, &source[*group], here.get(*group)).behind > 0);
        let sentence =
            |group| format!("group {group} has members here, and older offsets than at the source; stop its members");
        behind.map(sentence).collect()
    }
}

/// Promotes the matching mirrors as they are, without their source, and returns their names. Their last transactions
/// may be partial, and the offsets of their groups old.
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
