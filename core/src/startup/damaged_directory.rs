//! What becomes of a start that cannot explain what it finds in its directory.
//!
//! A node that does not know for certain how far it voted and what it acknowledged must never speak under its old id. The
//! first thing is to look again, because reads go wrong, too. If nothing helps, another life begins in the directory: under
//! a new id and with a log of its own, as on an empty disk, and the other nodes fill it. What the life before left stays
//! until then.
//!
//! Invariant: no life is given up that holds what no majority elsewhere has, which the identity knows, whatever else can be
//! read; nor because of a newer build's files, a disk that cannot be written, or on the word of a single read.

use std::collections::{BTreeSet, VecDeque};

use crate::{
    config::NodeConfig,
    ids::{CheckpointNumber, FileSequence, OperationId, ReplicaId},
    io::{Directory, DiskAction, DiskError, DiskOperation, DiskOutput, Effects, Exit, FileName, OperationIds},
    log::identity::Incarnation,
    replication::group::Membership,
};

/// Said by every start of a directory that somebody has to decide about.
pub(super) const BARRED: &str = "this disk lost what it had made durable, so this node must not go on as who it was; and \
    it has replicas of partitions or of the metadata that no majority of others has, so it does not give them up by itself: \
    save what you need of it (kauri log dump), then empty the directory";

/// Whether an end means that something is missing of what was durable, or cannot be read.
pub(super) fn is_loss(exit: &Exit) -> bool {
    match exit {
        Exit::Damaged { .. } => true,
        Exit::DiskFailed { operation, file, error: DiskError::Io { .. } } => {
            *operation == "read" && *file != FileName::Identity.path()
        }
        Exit::DiskFailed { .. } | Exit::Refused(_) | Exit::Stopped => false,
    }
}

/// Whether the metadata group goes on without this node for good.
pub(crate) fn cluster_goes_on(config: &NodeConfig) -> bool {
    let voters = config.peers.iter().filter(|peer| peer.voter);
    let others = voters.clone().filter(|peer| peer.node != config.node).count();
    others * 2 > voters.count()
}

/// Whether a group goes on when this replica of it is gone for good: if it voted, a majority of voters is elsewhere.
pub(crate) fn goes_on_without(membership: &Membership, replica: ReplicaId) -> bool {
    let has_majority = |voters: &BTreeSet<ReplicaId>| {
        let others = voters.iter().filter(|voter| **voter != replica).count();
        voters.is_empty() || others * 2 > voters.len()
    };
    has_majority(&membership.voters) && has_majority(&membership.voters_outgoing)
}

/// Finds out which numbers the present life has not used.
#[derive(Debug)]
pub(super) struct Survivors {
    left: VecDeque<Directory>,
    operation: Option<OperationId>,
    newest_file: FileSequence,
    newest_checkpoint: CheckpointNumber,
}

impl Survivors {
    pub(super) fn new() -> Self {
        Self {
            left: VecDeque::from([Directory::Wal, Directory::Checkpoints, Directory::Images]),
            operation: None,
            newest_file: FileSequence(0),
            newest_checkpoint: CheckpointNumber(0),
        }
    }

    /// The next life, once it is known what is there.
    pub(super) fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) -> Option<Incarnation> {
        if self.operation.is_some() {
            return None;
        }
        let Some(directory) = self.left.front().copied() else {
            return Some(Incarnation {
                first_file: FileSequence(self.newest_file.0 + 1),
                first_checkpoint: CheckpointNumber(self.newest_checkpoint.0 + 1),
                has_earlier: true,
            });
        };
        let id = ids.next_id();
        self.operation = Some(id);
        effects.disk.push(DiskOperation { id, action: DiskAction::List { directory } });
        None
    }

    pub(super) fn handle(
        &mut self,
        operation: OperationId,
        result: &Result<DiskOutput, DiskError>,
    ) -> Result<(), Exit> {
        if self.operation != Some(operation) {
            return Ok(());
        }
        self.operation = None;
        let directory = self.left.pop_front().expect("it was listed");
        let files = match result {
            Ok(DiskOutput::List(files)) => files,
            Ok(DiskOutput::Done | DiskOutput::Read(_)) => panic!("a listing is answered by a list"),
            Err(error) => {
                return Err(Exit::DiskFailed { operation: "listing", file: directory.path(), error: *error });
            }
        };
        for (file, _) in files {
            match file {
                FileName::Wal(sequence) => self.newest_file = self.newest_file.max(*sequence),
                FileName::Checkpoint(number) | FileName::Image { checkpoint: number, .. } => {
                    self.newest_checkpoint = self.newest_checkpoint.max(*number);
                }
                FileName::Identity | FileName::IdentityNew | FileName::Segment { .. } | FileName::Compacted { .. } => {}
            }
        }
        Ok(())
    }
}
