//! What an earlier life of this data directory left behind: segments of partitions, a write-ahead log, checkpoints.
//!
//! Others fill this node again, but until they have, these files may be the last that is left of something. So those of a
//! partition stay until a leader speaks to the new replica: there is one only if a majority of the group lives without the old
//! one. Everything else goes when each of this node's replicas votes again.
//!
//! Invariant: nothing is written into the directory of a partition before its old files are gone; what comes for it
//! meanwhile is dropped, and sent again. A crash in between repeats what was not done.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use slog::{info, warn};

use super::{Broker, Replica};
use crate::{
    ids::{GroupId, OperationId},
    io::{Directory, DiskAction, DiskError, DiskOperation, DiskOutput, Effects, Exit, FileName, OperationIds},
    log::{
        identity::{DirectoryState, Incarnation},
        segment::Removal,
    },
    startup::{cluster_goes_on, goes_on_without},
};

#[derive(Debug, Default)]
pub(super) struct Leftovers {
    /// New replicas in whose directories old files lie, and whether those are being removed.
    covered: BTreeMap<GroupId, bool>,
    /// The rest is being removed.
    sweep: Option<Sweep>,
}

impl Leftovers {
    /// After a start. `replicas` may have come to be in a life that was not the first.
    pub(super) fn new<'a>(
        incarnation: Incarnation,
        replicas: impl Iterator<Item = (&'a GroupId, &'a Replica)>,
    ) -> Self {
        let is_covered = |replica: &Replica| incarnation.has_earlier && is_untouched(replica) && joined(replica);
        let covered = replicas.filter(|(_, replica)| is_covered(replica)).map(|(group, _)| (*group, false));
        Self { covered: covered.collect(), sweep: None }
    }

    /// The group is gone again. Whether its old files are being removed already.
    pub(super) fn forget(&mut self, group: GroupId) -> bool {
        self.covered.remove(&group).unwrap_or_default()
    }

    /// False if the operation is none of these.
    pub(super) fn handle(
        &mut self,
        operation: OperationId,
        result: &Result<DiskOutput, DiskError>,
    ) -> Result<bool, Exit> {
        self.sweep.as_mut().map_or(Ok(false), |sweep| sweep.handle(operation, result))
    }
}

/// Nothing was ever written for this replica.
fn is_untouched(replica: &Replica) -> bool {
    let is_empty = replica.group.last_index().0 == 0;
    is_empty && replica.partition().is_some_and(|partition| partition.log.bytes() == 0)
}

/// It took the place of another one: the ids of groups are never used again, so a directory can hold old files only then.
fn joined(replica: &Replica) -> bool {
    replica.creation.member(replica.group.replica()).is_none()
}

impl Broker {
    /// Before anything is done for a replica that has just come to be.
    pub(super) fn look_for_leftovers(&mut self, id: GroupId) {
        let replica = &self.replicas[&id];
        // Of many that come to be at once only the new one is looked at.
        if !goes_on_without(replica.group.membership(), replica.group.replica()) && !self.identity.is_needed {
            self.identity.is_needed = true;
            self.keeper.set_needed(true);
        }
        if self.identity.incarnation.has_earlier && replica.partition().is_some() && joined(replica) {
            self.leftovers.covered.insert(id, false);
        }
    }

    /// Whether a message has to wait for old files to be removed, which begins with the first message of a leader.
    pub(super) fn waits_for_leftovers(&mut self, id: GroupId, is_from_leader: bool) -> bool {
        let Some(is_going) = self.leftovers.covered.get_mut(&id) else { return false };
        if is_from_leader && !*is_going {
            *is_going = true;
            self.logs.removals().add_now(Removal::new(id));
        }
        true
    }

    /// Goes on with what can be removed. Called in every turn.
    pub(super) fn advance_leftovers(&mut self, effects: &mut Effects) {
        let (leftovers, removals) = (&mut self.leftovers, self.logs.removals());
        leftovers.covered.retain(|group, is_going| !*is_going || removals.contains(*group));
        let Some(sweep) = &mut leftovers.sweep else { return };
        // A topic may have come to be since it began.
        sweep.poll(|group| self.replicas.contains_key(&group), effects, &mut self.ids);
        if sweep.is_done() {
            sometimes!(LeftoversRemoved);
            info!(self.logger, "removed the files of the previous incarnation");
            leftovers.sweep = None;
            self.identity.incarnation.has_earlier = false;
            self.keeper.forget_earlier();
            self.keeper.poll(effects, &mut self.ids);
        }
    }

    /// Now and then: is everything here again that the metadata want here?
    pub(super) fn tend_leftovers(&mut self) {
        if !self.identity.incarnation.has_earlier || self.leftovers.sweep.is_some() || !self.is_filled() {
            return;
        }
        info!(self.logger, "all replicas have caught up: removing the files of the previous incarnation");
        self.leftovers.sweep = Some(Sweep::new(self.identity.incarnation));
    }

    fn is_filled(&self) -> bool {
        let is_member = |group: &GroupId| {
            let replica = self.replicas.get(group);
            replica.is_some_and(|replica| replica.group.membership().contains(replica.group.replica()))
        };
        let votes = |group: &GroupId| {
            let replica = self.replicas.get(group);
            replica.is_some_and(|replica| replica.group.membership().voters.contains(&replica.group.replica()))
        };
        let partitions = self.image.topics().flat_map(|topic| &topic.partitions);
        let mut own = partitions.filter(|partition| partition.is_on(self.config.node));
        self.controller_client.is_registered()
            && is_member(&GroupId::METADATA)
            && own.all(|partition| votes(&partition.group))
    }

    /// Whether somebody else has what lies here, for the start that has to know it without being able to read.
    pub(super) fn know_if_needed(&mut self) {
        let goes_on = |replica: &Replica| goes_on_without(replica.group.membership(), replica.group.replica());
        let is_needed = !self.replicas.values().all(goes_on);
        if is_needed != self.identity.is_needed {
            self.identity.is_needed = is_needed;
            self.keeper.set_needed(is_needed);
        }
    }

    /// It is certain that the disk lost something that this node had promised: the process ends, once the next start
    /// can know that.
    pub(super) fn lose_trust(&mut self, reason: String) {
        if self.distrusted.is_some() {
            return;
        }
        self.know_if_needed();
        let (trust, next) = if cluster_goes_on(&self.config) && !self.identity.is_needed {
            (DirectoryState::AcksLost, "the next start goes on as with an empty disk, and the other nodes fill it")
        } else {
            (
                DirectoryState::NeedsOperator,
                "no majority of other replicas has all that lies here, so that this takes a decision",
            )
        };
        self.keeper.set_trust(trust);
        warn!(self.logger, "this node must not continue under its directory id"; "reason" => &reason);
        self.distrusted = Some(Exit::Refused(format!("{reason}; {next}")));
    }

    /// Whether this node has to end, and does nothing else any more.
    pub(super) fn ends_distrusted(&mut self, effects: &mut Effects) -> bool {
        let Some(exit) = &self.distrusted else { return false };
        self.keeper.poll(effects, &mut self.ids);
        if self.keeper.is_durable() {
            self.exit.get_or_insert(exit.clone());
        }
        true
    }
}

/// Removes the files of earlier lives, one after the other.
#[derive(Debug)]
struct Sweep {
    incarnation: Incarnation,
    actions: VecDeque<DiskAction>,
    /// The one under way.
    operation: Option<OperationId>,
}

impl Sweep {
    fn new(incarnation: Incarnation) -> Self {
        let directories = [Directory::Wal, Directory::Checkpoints, Directory::Images, Directory::Groups];
        let actions = directories.into_iter().map(|directory| DiskAction::List { directory }).collect();
        Self { incarnation, actions, operation: None }
    }

    fn is_done(&self) -> bool {
        self.actions.is_empty()
    }

    /// `is_here`: whether the group has a replica on this node.
    fn poll(&mut self, is_here: impl Fn(GroupId) -> bool, effects: &mut Effects, ids: &mut OperationIds) {
        if self.operation.is_some() {
            return;
        }
        while let Some(DiskAction::Remove { file: FileName::Segment { group, .. } | FileName::Compacted { group, .. } }) =
            self.actions.front()
            && is_here(*group)
        {
            self.actions.pop_front();
        }
        if let Some(action) = self.actions.front() {
            let id = ids.next_id();
            self.operation = Some(id);
            effects.disk.push(DiskOperation { id, action: action.clone() });
        }
    }

    fn handle(&mut self, operation: OperationId, result: &Result<DiskOutput, DiskError>) -> Result<bool, Exit> {
        if self.operation != Some(operation) {
            return Ok(false);
        }
        self.operation = None;
        let action = self.actions.pop_front().expect("it was under way");
        match (result, action) {
            (Ok(DiskOutput::List(files)), _) => {
                let old: Vec<FileName> =
                    files.iter().map(|(file, _)| *file).filter(|file| self.is_old(*file)).collect();
                let directories: BTreeSet<Directory> = old.iter().map(|file| file.directory()).collect();
                let removals = old.into_iter().map(|file| DiskAction::Remove { file });
                let syncs = directories.into_iter().map(|directory| DiskAction::SyncDirectory { directory });
                let rest = std::mem::take(&mut self.actions);
                self.actions = removals.chain(syncs).chain(rest).collect();
            }
            (Ok(DiskOutput::Done | DiskOutput::Read(_)), _) => {}
            (Err(error), action) => {
                let (operation, file) = match action {
                    DiskAction::Remove { file } => ("removal", file.path()),
                    DiskAction::SyncDirectory { directory } => ("directory sync", directory.path()),
                    DiskAction::List { directory } => ("listing", directory.path()),
                    other => unreachable!("nothing else is done here: {other:?}"),
                };
                return Err(Exit::DiskFailed { operation, file, error: *error });
            }
        }
        Ok(true)
    }

    fn is_old(&self, file: FileName) -> bool {
        match file {
            // Looked at when its turn comes.
            FileName::Segment { .. } | FileName::Compacted { .. } => true,
            FileName::Wal(_)
            | FileName::Checkpoint(_)
            | FileName::Image { .. }
            | FileName::Identity
            | FileName::IdentityNew => !self.incarnation.has(file),
        }
    }
}
