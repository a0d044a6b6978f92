//! Connects [`PartitionLogs`] to the rest of the broker: lends it what it needs, and acts on its events.

use kauri_protocol::ErrorCode;

use super::{
    Broker, Event, Machine, Refusal,
    logs::{Host, LogEvent, PartitionLogs, ReadStart, SearchStart, TimeQuery},
    proposals::Proposal,
    replica::ProposalOrigin,
};
use crate::{
    ids::{GroupId, LeaderEpoch, Offset, PartitionIndex, Waiter},
    io::Effects,
    partition::PartitionCommand,
    time::Now,
};

impl Broker {
    pub(super) fn with_logs<T>(&mut self, work: impl FnOnce(&mut PartitionLogs, &mut Host<'_>) -> T) -> T {
        let mut host = Host {
            is_catching_up: !self.takes_requests() || self.transfers.receiving() > 0,
            is_stopping: self.shutdown.has_begun(),
            is_wal_full: self.backpressure.is_wal_full(),
            replicas: &mut self.replicas,
            peers: &mut self.peers,
            wal: &mut self.wal,
            checkpoints: &mut self.checkpoints,
            moves: &mut self.transfers.moves,
            ids: &mut self.ids,
            image: &self.image,
            config: &self.config,
            logger: &self.logger,
        };
        let result = work(&mut self.logs, &mut host);
        self.take_log_events();
        result
    }

    fn take_log_events(&mut self) {
        for event in self.logs.take_events() {
            match event {
                LogEvent::Read(Waiter { request, part }, outcome) => {
                    self.waits.notify(request, Event::Read { part, outcome });
                }
                LogEvent::Propose(group, command) => self.propose_to_partition(group, command, ProposalOrigin::Nobody),
                LogEvent::EntriesRead(group, first, payloads) => {
                    if let Some(replica) = self.replicas.get_mut(&group) {
                        replica.group.fetched_partly(first, payloads);
                        self.schedule.mark(group);
                    }
                }
                LogEvent::Verified(group) => self.schedule.mark(group),
                LogEvent::EntryDamaged(read) => self.entry_damaged(&read),
                LogEvent::EntryReadForPeer(read, asked, payload) => self.repair_read_ended(&read, &asked, payload),
                LogEvent::TransferRead(pending, result) => self.transfer_read_ended(&pending, result),
                LogEvent::EvictEntries(bytes) => self.evict_entries(bytes),
                // State transfers that waited for memory ask for more.
                LogEvent::MemoryFreed => self.needs_another_turn = true,
                LogEvent::DiskFull(since) => self.backpressure.disk_became_full(since),
            }
        }
    }

    /// Issues the disk operations of partitions at the end of a turn.
    pub(super) fn write_behind(&mut self, now: Now, effects: &mut Effects) {
        self.with_logs(|logs, host| logs.issue_reads_and_removals(host, effects));
        self.leftovers.poll(effects, &mut self.ids);
        let ticks = self.schedule.has_ticked_at(now.monotonic);
        self.with_logs(|logs, host| logs.write_behind(host, now, ticks, effects));
        if !self.logs.pauses_apply() {
            self.schedule.resume_apply();
        }
    }

    /// Whether there is no room for what producers send.
    pub(crate) fn has_full_disk(&self) -> bool {
        self.backpressure.is_wal_full() || self.logs.is_disk_full()
    }

    /// See [`PartitionLogs::read`].
    pub(crate) fn read(&mut self, group: GroupId, read: crate::log::segment::Read, waiter: Waiter) -> ReadStart {
        self.with_logs(|logs, host| logs.read(host, group, read, waiter))
    }

    /// See [`PartitionLogs::search`].
    pub(crate) fn search(&mut self, group: GroupId, query: TimeQuery, waiter: Waiter) -> SearchStart {
        self.with_logs(|logs, host| logs.search(host, group, query, waiter))
    }

    pub(super) fn propose_to_partition(&mut self, id: GroupId, command: PartitionCommand, owner: ProposalOrigin) {
        self.queue_proposal(id, Proposal::new(command.kind(), command.into_data(), owner));
    }

    /// Has the records before an offset deleted, or all that are committed if none is named. The waiter hears of the new
    /// log start offset when it is applied.
    pub(crate) fn delete_records(
        &mut self,
        (topic, index): (&str, i32),
        before: Option<Offset>,
        waiter: Waiter,
    ) -> Result<(), Refusal> {
        let group = self.led_group(topic, index, LeaderEpoch::UNKNOWN)?;
        let configs = self.image.topic_by_name(topic).map(|topic| &topic.configs);
        if configs.is_some_and(|configs| !configs.deletes_old_records()) {
            return Err(ErrorCode::PolicyViolation.into());
        }
        let Machine::Partition(partition) = &self.replicas[&group].machine else {
            return Err(ErrorCode::InvalidTopicException.into());
        };
        // Whether there are so many is judged when it is applied: this node may have been deposed, and not know it.
        let to = before.unwrap_or(partition.state.next_offset());
        self.propose_to_partition(group, PartitionCommand::AdvanceLogStart { to }, ProposalOrigin::Produce(waiter));
        Ok(())
    }

    /// The partitions with a replica here, and the bytes of their batches.
    pub(crate) fn stored_partitions(&self) -> impl Iterator<Item = (&str, PartitionIndex, u64)> {
        self.replicas.iter().filter_map(|(id, replica)| {
            let (topic, index) = self.image.topic_of_group(*id)?;
            Some((topic.name.as_str(), index, replica.partition().map_or(0, |partition| partition.log.kept_bytes())))
        })
    }

    /// Raft entries are kept in memory for followers and apply, within a budget for all groups.
    fn evict_entries(&mut self, beyond: usize) {
        let cached: usize = self.replicas.values().map(|replica| replica.group.cached_bytes()).sum();
        self.backpressure.set_entry_bytes(cached);
        let mut excess = cached.saturating_sub(self.config.resources.entry_cache_bytes).max(beyond.min(cached));
        if excess == 0 {
            return;
        }
        // The largest holders first: they are the busy ones, whose followers are fed from memory anyway.
        let mut holders: Vec<_> =
            self.replicas.iter().map(|(id, replica)| (replica.group.cached_bytes(), *id)).collect();
        holders.sort_unstable_by(|a, b| b.cmp(a));
        for (_, id) in holders {
            if excess == 0 {
                break;
            }
            if let Some(replica) = self.replicas.get_mut(&id) {
                excess = excess.saturating_sub(replica.group.evict(excess));
            }
        }
    }
}
