//! Replaces replicas whose history differs from that of their group's majority, as after a restore of old disks.
//!
//! Replicas detect the difference by their log hashes. The leader sends a [`Verdict`]. The replica stops, its files are
//! kept in `diverged/`, and it is removed. Its node then asks the controller for a new replica id, and the group fills
//! the new replica as after a disk replacement.
//!
//! Invariant: a replica is discarded only if a majority continues without it, or if the metadata has lost its
//! partition. It is removed only after its files are preserved. Progress need not be persisted: after a crash, the
//! leader repeats its verdict, or the node finds that the metadata still assigns it a replica that it has removed.

mod kept_files;
mod verdict;

use std::{borrow::Cow, collections::BTreeMap, time::Duration};

use kauri_protocol::records::BatchView;
use slog::error;

use self::{kept_files::KeptFiles, verdict::Verdict};
use super::{Host, Repair};
use crate::{
    command::CommandHeader,
    ids::{GroupId, LogIndex, NodeId, PartitionIndex},
    io::{Directory, DiscardedReplica, Effects, Exit},
    limits::REASSIGNMENTS_MAX,
    metadata::{
        MetadataImage, Topic,
        commands::{MoveReport, ReportMoves},
    },
    metrics::{Family, Kind::Gauge},
    network::{Decoded, PeerMessage},
    partition::PartitionCommand,
    process::Process,
    replicas::{Replica, is_electable},
    replication::group::PayloadSource,
    time::{Monotonic, Now},
};

/// A history conflict is reported after it has blocked a group for this long, which is longer than an election.
const STOPPED_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct Divergences {
    /// Replicas that have stopped and are not removed yet.
    pub(super) leaving: BTreeMap<GroupId, DiscardedReplica>,
    pub(super) files: KeptFiles,
    /// Groups in which no history has a majority, and since when. `None` once the conflict has been reported.
    conflicts: BTreeMap<GroupId, Option<Monotonic>>,
}

impl Divergences {
    /// The replicas whose files are in `diverged/`, or on their way there.
    pub(crate) fn given_up(&self) -> impl Iterator<Item = &DiscardedReplica> {
        let kept = self.files.list();
        kept.iter().chain(self.leaving.values().filter(|leaving| !kept.contains(leaving)))
    }

    /// The groups that have stopped because no majority shares a history.
    pub(crate) fn stopped(&self) -> impl Iterator<Item = GroupId> {
        self.conflicts.iter().filter(|(_, since)| since.is_none()).map(|(group, _)| *group)
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.leaving.remove(&group);
    }

    pub(crate) fn measure(&self, image: &MetadataImage, families: &mut Vec<Family>) {
        let mut offsets = Family::new(
            Gauge,
            "kauri_given_up_offsets",
            "Offsets that a replica in diverged/ has and its partition does not. Entries, for metadata and coordinators.",
        );
        for given_up in self.given_up().filter(|given_up| given_up.from < given_up.to) {
            let labels = [
                ("name", Cow::Owned(name_of(image, given_up))),
                ("replica", given_up.replica.0.to_string().into()),
                ("first", given_up.from.to_string().into()),
                ("last", (given_up.to - 1).to_string().into()),
            ];
            offsets.add(labels, (given_up.to - given_up.from) as f64);
        }
        families.extend([
            offsets,
            Family::single(
                Gauge,
                "kauri_diverged_replicas",
                "Replicas that were given up because their history differed, until their files in diverged/ are removed.",
                self.given_up().count() as f64,
            ),
            Family::single(
                Gauge,
                "kauri_conflicting_partitions",
                "Partitions that have stopped because no majority of their replicas shares a history.",
                self.stopped().count() as f64,
            ),
        ]);
    }
}

/// The partition that a replica belonged to, unless it is gone or its group id was reused.
pub(crate) fn partition_of<'a>(
    image: &'a MetadataImage,
    given_up: &DiscardedReplica,
) -> Option<(&'a Topic, PartitionIndex)> {
    let (topic, index) = image.topic_of_group(given_up.group)?;
    topic.partition(index)?.created_with().iter().any(|first| first.id <= given_up.replica).then_some((&**topic, index))
}

/// The unapplied batches in a partition's log. The last leader may have acknowledged them to clients.
fn unapplied_batches(replica: &Replica) -> impl Iterator<Item = BatchView> {
    let group = &replica.group;
    let entries = (group.applied().0 + 1..=group.log().last_log_index().0).filter_map(move |index| {
        let PayloadSource::InMemory(payload) = group.stored(LogIndex(index), 0) else { return None };
        let header = CommandHeader::decode(&payload.context).ok()?;
        Some(PartitionCommand::batches(header.kind, &payload.data))
    });
    entries.flatten()
}

fn name_of(image: &MetadataImage, given_up: &DiscardedReplica) -> String {
    match partition_of(image, given_up) {
        Some((topic, index)) => format!("{}-{index}", topic.name),
        None if given_up.group == GroupId::METADATA => "metadata".to_owned(),
        None => format!("group {}", given_up.group),
    }
}

impl Repair {
    /// Sends verdicts to diverged replicas and reports removed ones. Called periodically, since messages may be lost.
    pub(crate) fn watch_histories(&mut self, host: &mut Host<'_>, now: Now) {
        let before = std::mem::take(&mut self.divergences.conflicts);
        for (id, replica) in host.replicas.active().filter(|(_, replica)| !replica.is_paused()) {
            let is_up = |member| replica.node_of(member).is_some_and(|node| host.network.is_up(node));
            for outvoted in replica.group.outvoted(is_up) {
                let Some(node) = replica.node_of(outvoted) else { continue };
                let (leader, landmarks) = (replica.group.replica(), verdict::landmarks(replica));
                let verdict = Verdict { group: *id, leader, outvoted, landmarks };
                let _ = host.network.try_send(now, node, PeerMessage::Verdict, verdict.encode());
            }
            if replica.group.has_unresolved_conflict() && is_electable(host.network, replica) {
                let mut since = before.get(id).copied().unwrap_or(Some(now.monotonic));
                if since.take_if(|since| now.monotonic.since(*since) >= STOPPED_AFTER).is_some() {
                    error!(host.logger, "no majority of a partition's replicas shares a history, so it has stopped: start \
                        the nodes that are down, or else stop all nodes and run `kauri recover`"; "group" => id.0,
                        "partition" => host.cluster.image().topic_of_group(*id).map(|(topic, index)| format!("{}-{index}", topic.name)));
                }
                self.divergences.conflicts.insert(*id, since);
            }
        }
        if host.cluster.controller_client().is_registered() {
            let assigned = host.replicas.destroyed().iter().filter(|(group, own)| {
                let partition = host.cluster.image().partition_of_group(*group);
                partition.is_some_and(|partition| partition.replicas.iter().any(|replica| replica.id == *own))
            });
            let reports = assigned.take(REASSIGNMENTS_MAX).map(|(group, own)| (*group, MoveReport::Retired(*own)));
            let reports = ReportMoves(reports.collect());
            host.cluster.controller_client_mut().report_moves(now.monotonic, reports);
        }
    }

    pub(crate) fn on_verdict(&mut self, host: &mut Host<'_>, from: NodeId, bytes: &[u8]) -> Decoded {
        let Verdict { group, leader, outvoted, landmarks } = Verdict::decode(bytes)?;
        if let Some(replica) = host.replicas.get(&group)
            && replica.group.replica() == outvoted
            && replica.node_of(leader) == Some(from)
        {
            let fork = verdict::fork(&verdict::landmarks(replica), &landmarks);
            self.discard(host, group, fork, "a majority of the replicas has another history");
        }
        Ok(())
    }

    /// Discards the replicas among `groups` whose creation was undone by a metadata rollback.
    pub(crate) fn discard_orphans(&mut self, host: &mut Host<'_>, groups: Vec<GroupId>) {
        for id in groups {
            let Some(own) = host.replicas.get(&id).and_then(|replica| replica.creation.topic) else { continue };
            let is_orphan = match host.cluster.image().topic_of_group(id) {
                // Compare the initial replicas too: a partition that was created again has the same index but new
                // replicas.
                Some((topic, index)) => {
                    let first = topic.partition(index).and_then(|partition| partition.created_with().first());
                    (topic.id, index) != own
                        || first.is_some_and(|first| host.replicas[&id].creation.member(first.id).is_none())
                }
                // Until the node is registered, its image may be older than the replica.
                None => host.cluster.controller_client().is_registered() && !host.cluster.image().is_deleted(id),
            };
            if is_orphan {
                self.discard(host, id, 0, "the metadata no longer has the creation of its partition");
            }
        }
    }

    /// Stops a diverged replica. `fork` is the first differing offset, or the first index in a group without records.
    fn discard(&mut self, host: &mut Host<'_>, id: GroupId, fork: u64, why: &str) {
        if !host.replicas.mark_diverged(id) {
            return;
        }
        let replica = &host.replicas[&id];
        let (unit, to) = match replica.partition() {
            Some(partition) => {
                let unapplied: u64 =
                    unapplied_batches(replica).map(|batch| u64::from(batch.header().record_count.unsigned_abs())).sum();
                ("offsets", partition.log.applied_offset().0.unsigned_abs() + unapplied)
            }
            None => ("entries", replica.group.applied().next().0),
        };
        let given_up = DiscardedReplica { group: id, replica: replica.group.replica(), from: fork.min(to), to };
        let range = if fork < to { format!("{unit} {fork} to {}", to - 1) } else { format!("no {unit}") };
        error!(host.logger, "a replica has diverged and is given up; its files are kept";
            "partition" => name_of(host.cluster.image(), &given_up), "given_up" => range, "why" => why, "group" => id.0,
            "replica" => given_up.replica.0, "kept_in" => Directory::Diverged.path());
        self.divergences.leaving.insert(id, given_up);
        self.stopped.push(id);
    }

    /// Preserves the files of stopped replicas in `diverged/`, one replica at a time.
    pub(super) fn advance_divergences(&mut self, host: &mut Host<'_>, now: Now, effects: &mut Effects) {
        let Divergences { leaving, files, .. } = &mut self.divergences;
        if let Some((id, given_up)) = leaving.last_key_value().filter(|_| files.is_idle()) {
            let replica = &host.replicas[id];
            if let Some(partition) = replica.partition() {
                if host.storage.complete_files(&partition.log) {
                    files
                        .keep(*given_up, unapplied_batches(replica).flat_map(|batch| batch.bytes().to_vec()).collect());
                }
            } else if !replica.is_rebuilding() {
                files.keep(*given_up, replica.machine.image().into());
            }
        }
        files.poll(now.monotonic, effects, host.ids);
        if host.process.must_restart() && !host.replicas.is_ending(GroupId::METADATA) {
            host.process.end(Exit::Restart("its copy of the metadata has diverged, and is fetched anew"));
        }
    }

    /// Takes a diverged replica whose files are now preserved, for the broker to remove.
    pub(crate) fn take_diverged(&mut self, process: &mut Process) -> Option<GroupId> {
        let kept = self
            .divergences
            .files
            .take_finished()
            .filter(|kept| self.divergences.leaving.get(&kept.group) == Some(kept))?;
        if kept.group == GroupId::METADATA {
            process.require_restart();
        }
        Some(kept.group)
    }
}
