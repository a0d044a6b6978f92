//! When retention runs: the leader of a partition checks it periodically. The rule is in [`crate::log::segment`].
//!
//! Invariant: only a replicated command deletes records. It names an offset, so all replicas delete the same, and a
//! majority of the clocks must agree that the records are old. Each replica records its new log start before it removes
//! files, so retention frees space even on a disk that is too full for a checkpoint.

use std::{collections::VecDeque, time::Duration};

use super::{Host, LogWriter, StorageEvent, Tier};
use crate::{
    ids::{GroupId, Offset, ReplicaId, WriteNumber},
    log::segment::{PartitionLog, Retention, Row},
    metadata::TopicConfigs,
    partition::PartitionCommand,
    replicas::Partition,
    time::{Monotonic, Now, Wall},
};

#[derive(Debug)]
pub(super) struct RetentionTimer {
    at: Monotonic,
}

impl RetentionTimer {
    pub(super) fn new(now: Monotonic, interval: Duration) -> Self {
        // Kafka's log.initial.task.delay.ms: a node that restarts often must still get to its first check.
        Self { at: now + interval.min(Duration::from_secs(30)) }
    }

    /// Moves the next retention check to at most `interval` from now, so that a shortened interval applies at once.
    pub(super) fn check_within(&mut self, now: Monotonic, interval: Duration) {
        self.at = self.at.min(now + interval);
    }

    pub(super) fn next_deadline(&self) -> Option<Monotonic> {
        Some(self.at)
    }

    /// Proposes a new log start offset for the partitions led here that exceed their retention, and tells the tier what
    /// local retention still needs.
    pub(super) fn check(
        &mut self,
        host: &mut Host<'_>,
        writer: &mut LogWriter,
        tier: &mut Tier,
        now: Now,
    ) -> Vec<StorageEvent> {
        let (mut groups, is_periodic) = (tier.take_retention_due(), now.monotonic >= self.at);
        if is_periodic {
            self.at = now.monotonic + host.config.retention_check;
            for (id, partition) in host.replicas.partitions_mut(GroupId(0)) {
                if partition.log.holds_old_segments() {
                    // Retry the trim: a read was using these segments when they were due for deletion.
                    writer.scheduler.touch(id);
                }
                groups.insert(id);
            }
        }
        if groups.is_empty() {
            return Vec::new();
        }
        let (agreed, image, mut due) = (host.network.agreed_wall(now), host.image, Vec::new());
        for id in groups {
            let partition = host.replicas.get(&id).filter(|it| it.is_serving()).and_then(|it| it.partition());
            let (Some(partition), Some((topic, _))) = (partition, image.topic_of_group(id)) else { continue };
            if topic.configs.is_tiered() {
                let local = local_retention(&topic.configs, agreed);
                tier.release(id, start_to_keep(partition, local, partition.state.local_start(), &[]), is_periodic);
            }
            let retention = retention(&topic.configs, agreed);
            // Imports carry the source's log start.
            if topic.is_mirror() || retention == Retention::default() {
                continue;
            }
            let log_start = partition.state.log_start();
            let mut rows = Vec::from_iter(partition.state.manifest().rows_after(log_start).copied());
            // Otherwise records would expire a whole page late.
            if let Some(objects) = rows.first().filter(|it| it.is_page()).and_then(|it| tier.objects_of(host, id, *it))
            {
                rows.splice(..1, objects);
            }
            let partition = host.replicas[&id].partition().expect("the group is a partition");
            let start = start_to_keep(partition, retention, log_start, &rows);
            if start > log_start {
                due.push(StorageEvent::Propose(id, PartitionCommand::AdvanceLogStart { to: start }));
            }
        }
        due
    }
}

fn start_to_keep(partition: &Partition, retention: Retention, start: Offset, tiered: &[Row]) -> Offset {
    let untimed = retention.before.map(|before| partition.state.write_times().written_before(Wall(before)));
    partition.log.start_to_keep(retention, start, tiered, untimed.unwrap_or_default())
}

/// New log starts. Earlier segments are deleted once the trim record is durable.
#[derive(Debug, Default)]
pub(super) struct Trims {
    due: Vec<(GroupId, (Offset, u64))>,
    /// Trim records appended to the WAL, in write order.
    written: VecDeque<(WriteNumber, GroupId, ReplicaId, Offset)>,
}

impl Trims {
    /// Releases the segments before a log's start offset.
    pub(super) fn trim(&mut self, log: &mut PartitionLog) {
        self.due.extend(log.trim().map(|begin| (log.group(), begin)));
    }

    /// Appends the pending trim records, each with the group's commit index. Without that index, a restarted replica
    /// would find segments gone before it had applied their deletion, and could not serve a snapshot.
    pub(super) fn record(&mut self, host: &mut Host<'_>) {
        for (group, (before, position)) in std::mem::take(&mut self.due) {
            let Some((replica, write)) = host.replicas.record_trim(group, before, position) else { continue };
            self.written.push_back((write, group, replica, before));
        }
    }

    /// Lets logs delete the segments whose trim record is durable.
    pub(super) fn finish(&mut self, host: &mut Host<'_>, writer: &mut LogWriter, durable: WriteNumber) {
        while let Some(&(write, group, of, begin)) = self.written.front()
            && write <= durable
        {
            self.written.pop_front();
            let is_same = host.replicas.get(&group).is_some_and(|replica| replica.group.replica() == of);
            if let Some(log) = host.replicas.log_mut(group).filter(|_| is_same) {
                writer.change(log).trim_recorded(begin);
            }
        }
    }
}

/// A topic's retention limits at `now`. Without an agreed time, no record expires by age.
fn retention(configs: &TopicConfigs, now: Option<Wall>) -> Retention {
    if !configs.deletes_old_records() {
        return Retention::default();
    }
    limits(configs.retention_ms(), configs.retention_bytes(), now)
}

/// What each replica of a tiered topic keeps.
fn local_retention(configs: &TopicConfigs, now: Option<Wall>) -> Retention {
    limits(configs.local_retention_ms(), configs.local_retention_bytes(), now)
}

fn limits(age_ms: i64, bytes: i64, now: Option<Wall>) -> Retention {
    Retention {
        before: now.filter(|_| age_ms >= 0).map(|now| now.0.saturating_sub(age_ms)),
        bytes: u64::try_from(bytes).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keeps(configs: &[(&str, &str)], now: Option<i64>) -> Retention {
        retention(&TopicConfigs::new(configs.iter().copied()).unwrap(), now.map(Wall))
    }

    #[test]
    fn retention_follows_the_topic_config() {
        const WEEK: i64 = 7 * 86_400_000;
        assert_eq!(keeps(&[], Some(WEEK + 5)), Retention { before: Some(5), bytes: None });
        assert_eq!(keeps(&[("retention.ms", "-1")], Some(1)), Retention::default());
        let both = [("retention.ms", "10"), ("retention.bytes", "7")];
        assert_eq!(keeps(&both, Some(15)), Retention { before: Some(5), bytes: Some(7) });
        assert_eq!(keeps(&both, None), Retention { before: None, bytes: Some(7) }, "the clocks do not agree");
        assert_eq!(keeps(&[("cleanup.policy", "compact"), ("retention.ms", "1")], Some(15)), Retention::default());
    }
}
