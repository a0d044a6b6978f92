//! When retention runs: the leader of a partition checks it periodically. The rule is in [`crate::log::segment`].
//!
//! Invariant: only a replicated command deletes records. It names an offset, so all replicas delete the same, and a
//! majority of the clocks must agree that the records are old. Each replica records its new log start before it removes
//! files, so retention frees space even on a disk that is too full for a checkpoint.

use std::{collections::VecDeque, time::Duration};

use super::{Host, LogWriter, StorageEvent};
use crate::{
    ids::{GroupId, Offset, ReplicaId, WriteNumber},
    log::segment::{PartitionLog, Retention},
    metadata::TopicConfigs,
    partition::PartitionCommand,
    replicas::Machine,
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

    /// Proposes a new log start offset for the partitions led here that exceed their retention.
    pub(super) fn check(&mut self, host: &Host<'_>, writer: &mut LogWriter, now: Now) -> Vec<StorageEvent> {
        if now.monotonic < self.at {
            return Vec::new();
        }
        self.at = now.monotonic + host.config.retention_check;
        let agreed = host.network.agreed_wall(now);
        let mut due = Vec::new();
        for (id, replica) in host.replicas.iter() {
            let Machine::Partition(partition) = &replica.machine else { continue };
            if partition.log.holds_old_segments() {
                // Retry the trim: a read was using these segments when they were due for deletion.
                writer.scheduler.touch(*id);
            }
            let Some((topic, _)) = host.image.topic_of_group(*id).filter(|_| replica.is_serving()) else { continue };
            if topic.is_mirror() {
                // Imports carry the source's log start.
                continue;
            }
            let retention = retention(&topic.configs, agreed);
            let untimed = retention.before.map(|before| partition.state.write_times().written_before(Wall(before)));
            let start = partition.log.start_to_keep(retention, untimed.unwrap_or_default());
            if start > partition.state.log_start() {
                due.push(StorageEvent::Propose(*id, PartitionCommand::AdvanceLogStart { to: start }));
            }
        }
        due
    }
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
    let age = Some(configs.retention_ms()).filter(|age| *age >= 0);
    Retention {
        before: now.zip(age).map(|(now, age)| now.0.saturating_sub(age)),
        bytes: u64::try_from(configs.retention_bytes()).ok(),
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
