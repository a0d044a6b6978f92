//! Delays the offsets of groups and the records of position topics, which claim that other records were written.
//!
//! Invariant: a value is released only when the copies have reached high watermarks that were read after it. So after a
//! forced promotion, applications repeat work and skip none. A stopped or denied partition delays nothing.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use kauri_client::{
    Admin,
    sans_io::{Monotonic, RawAdmin},
};
use kauri_protocol::wire::Str;

use super::{Mirror, PartitionProgress};
use crate::{Error, Position, Reader, Result, Topic, TopicPartition};

/// How long a new value waits for the copies, before it is left to a later round.
const WAIT: Duration = Duration::from_millis(800);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const WARNING_DELAY: Duration = Duration::from_secs(30);

/// The partitions of a running mirror, by their name at the source.
pub(super) type Progress = RefCell<BTreeMap<TopicPartition, PartitionProgress>>;
/// The offset that each copy must reach. It is `i64::MAX` while the source's partition is unavailable.
type Goals = BTreeMap<TopicPartition, i64>;

/// The selected topics as of the last survey.
#[derive(Default)]
pub(super) struct KnownTopics {
    pub(super) copied: BTreeMap<Str, Arc<Topic>>,
    /// They are promoted, or cannot have a mirror.
    pub(super) left_out: BTreeSet<Str>,
}

/// The oldest value that waits. Newer ones are dropped, so that a copy that always lags still releases values.
pub(super) struct Delay<T>(Option<(T, Goals, Monotonic)>);

impl<T> Delay<T> {
    pub(super) const NEW: Self = Self(None);

    /// Returns this value or an earlier one, if one is due. The readers must have been opened after it was read.
    pub(super) async fn release(
        &mut self,
        value: T,
        readers: &[Reader],
        progress: &Progress,
        clock: &Admin,
    ) -> Option<T> {
        let goals = readers.iter().filter(|reader| reader.stop().is_none()).map(|reader| {
            let goal = if reader.link.is_lost() { i64::MAX } else { reader.ends().high_watermark };
            ((reader.topic().name.clone(), reader.partition()), goal)
        });
        let (goals, since): (Goals, _) = (goals.collect(), clock.now().monotonic);
        for _ in 0..WAIT.as_millis() / POLL_INTERVAL.as_millis() {
            if lagging(&goals, progress).is_none() {
                self.0 = None;
                return Some(value);
            }
            clock.sleep(POLL_INTERVAL).await;
        }
        let due = self.0.take_if(|(_, earlier, _)| {
            // A partition may have become available, or have been truncated or deleted.
            earlier.iter_mut().for_each(|(key, goal)| *goal = goals.get(key).map_or(0, |now| *now.min(goal)));
            lagging(earlier, progress).is_none()
        });
        self.0.get_or_insert((value, goals, since));
        due.map(|(value, ..)| value)
    }

    /// A sentence about a long delay. `what` is plural.
    pub(super) fn warning(&self, what: &str, progress: &Progress, clock: &Admin) -> Option<String> {
        let (_, goals, _) = self.0.as_ref().filter(|it| clock.now().monotonic.since(it.2) >= WARNING_DELAY)?;
        let (topic, _) = lagging(goals, progress)?;
        Some(format!("{what} wait until the copy of topic {topic} has caught up; see `kauri mirror status`"))
    }
}

fn lagging<'a>(goals: &'a Goals, progress: &Progress) -> Option<&'a TopicPartition> {
    let progress = progress.borrow();
    let end = |key| {
        progress.get(key).map_or(0, |it| if it.stop.is_some() || it.is_denied() { i64::MAX } else { it.copy.end })
    };
    goals.iter().find(|(key, goal)| end(*key) < **goal).map(|(key, _)| key)
}

impl Mirror {
    pub(super) fn holds_positions(&self, topic: &Topic) -> bool {
        self.options.position_topics.as_ref().map_or_else(|| topic.has_policy("compact"), |it| it.matches(&topic.name))
    }

    /// Tries once to open a reader for each partition that is copied, or that the next survey will find.
    pub(super) async fn current_ends(
        &self,
        known: &KnownTopics,
        is_wanted: impl Fn(&Topic) -> bool,
    ) -> Result<Vec<Reader>> {
        let cluster_id = self.source.cluster_id().await?;
        let listed = self.source.admin().describe_all_topics().await.map_err(Error::source("listing topics"))?;
        let mut topics: BTreeMap<_, _> =
            known.copied.iter().map(|(name, it)| (name.clone(), (Arc::clone(it), it.partitions))).collect();
        for listed in listed.into_values().flatten() {
            let (name, partitions) = (listed.name, i32::try_from(listed.partitions.len()).unwrap_or(i32::MAX));
            if let Some((_, count)) = topics.get_mut(&name) {
                *count = partitions.max(*count);
            } else if !listed.is_internal && self.options.topics.matches(&name) && !known.left_out.contains(&name) {
                let (cluster_id, id, configs) = (cluster_id.clone(), listed.id, Vec::new());
                let topic = Topic { name: name.clone(), cluster_id, id, partitions, leader_epoch: -1, configs };
                topics.insert(name, (Arc::new(topic), partitions));
            }
        }
        let mut readers = Vec::new();
        for (topic, count) in topics.values().filter(|(topic, _)| is_wanted(topic)) {
            readers.extend((0..*count).map(|partition| self.source.reader(topic, partition, Position::default())));
        }
        self.source.try_open(readers.iter_mut().collect()).await;
        Ok(readers)
    }
}
