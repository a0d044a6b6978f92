//! `kauri recover`: continues from the remaining replicas after a majority of disks is permanently lost.
//!
//! Reports which data is kept and lost, and changes nothing without `--yes`.
//! [`kauri_core::disaster_recovery`] makes the plan.
//! This module finds, locks and reads the directories, and prints the report.

mod error;
mod new_id;
mod report;
mod tier;

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::Args;
use kauri::{
    driver::{Clock, DataDirectory, DataDirectoryError, Disk},
    identity_file,
};
use kauri_core::{
    disaster_recovery::{Directory, Plan, carry_out, take_back},
    io::DiskAction,
    log::identity::Identity,
};
use slog::{Discard, Logger, o};

pub(super) use self::new_id::NewId;
use self::{error::RecoverError, tier::Tier};
use super::{failure::Failure, log::node_paths, say};

/// Continues from the remaining replicas after a majority of disks was lost or restored from snapshots
#[derive(Debug, Args)]
#[command(after_help = "Give every data directory that is left, of all nodes; none of them may run.\n\
                        Without --yes nothing is changed.\n\n\
                        Examples:\n  \
                        kauri recover --data-dir /var/lib/kauri --dry-run\n  \
                        kauri recover --data-dir /mnt/node1 --data-dir /mnt/node4 --json --dry-run\n  \
                        kauri recover --data-dir /mnt/node1 --data-dir /mnt/node4 --yes\n  \
                        kauri recover --data-dir /mnt/1 --data-dir /mnt/2 --data-dir /mnt/3 --restored --yes\n  \
                        kauri recover --data-dir /mnt/node1 --tier s3://bucket/tier --yes\n  \
                        kauri recover --data-dir /var/lib/kauri --take-back\n\n\
                        Exits with 0 if there was nothing to do, if it was done, or after --dry-run;\n\
                        with 1 if it failed; with 3 if there is something to do and --yes was not\n\
                        given, or if a node runs on a directory.")]
pub(super) struct Recover {
    /// A remaining data directory; repeat it for each
    #[arg(long, value_name = "DIR", required = true)]
    data_dir: Vec<PathBuf>,
    /// Apply the plan; data that it reports as lost is lost permanently
    #[arg(long)]
    yes: bool,
    /// The directories come from snapshots: every partition continues from its newest copy
    #[arg(long)]
    restored: bool,
    /// The nodes' remote_storage: tiered partitions also take the records that it holds beyond their copies
    #[arg(long, value_name = "LOCATION")]
    tier: Option<String>,
    /// Only say what would be done
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// Restore directories to their state before their nodes abandoned them, if no other node has filled them since
    #[arg(long, conflicts_with_all = ["yes", "dry_run", "json", "restored", "tier"])]
    take_back: bool,
}

/// A locked data directory.
struct Opened {
    path: PathBuf,
    disk: Disk,
    identity: Identity,
}

impl Recover {
    pub(super) fn run(self) -> Result<(), Failure> {
        let logger = Logger::root(Discard, o!());
        let opened = Opened::all(&self.data_dir)?;
        let mut disks = |number: usize, action: DiskAction| opened[number].disk.execute(action);
        let mut directories = Vec::new();
        for (number, node) in opened.iter().enumerate() {
            directories.push(Directory::read(node.identity.clone(), number, &mut disks, &logger));
        }
        let paths: Vec<&Path> = opened.iter().map(|node| node.path.as_path()).collect();
        if self.take_back {
            for (number, directory) in directories.iter().enumerate() {
                let path = paths[number];
                let taken = take_back(directory, number, &mut disks);
                let identity = taken.map_err(|why| RecoverError::NotTakenBack { path: path.to_owned(), why })?;
                say(&format!("{}: node {} is restored to its previous state\n", path.display(), identity.node))?;
            }
            return Ok(());
        }
        let plan = if self.restored { Plan::restored(&directories) } else { Plan::new(&directories) };
        let plan = plan.map_err(|conflict| report::conflict(&conflict, &paths))?;
        let tier = Tier::open(self.tier.as_deref(), &plan)?;
        let is_needed = plan.is_needed();
        let outcomes = if self.yes && is_needed {
            if !self.json {
                say(&report::text(&plan, &paths, &tier))?;
            }
            let done = carry_out(&plan, &directories, &mut disks, &mut tier.reads(), Clock::new().now().wall, &logger);
            Some(
                done.map_err(|(number, exit)| RecoverError::RecoverStopped {
                    path: opened[number].path.clone(),
                    exit,
                })?,
            )
        } else {
            None
        };
        match (&outcomes, self.json) {
            (outcomes, true) => say(&report::json(&plan, &paths, &tier, outcomes.as_ref()))?,
            (Some(outcomes), false) => say(&(report::outcomes(&plan, outcomes)
                + &tier.outcomes(&plan, outcomes)
                + &report::next(&plan, &paths)))?,
            (None, false) if is_needed => say(&(report::text(&plan, &paths, &tier) + &report::next(&plan, &paths)))?,
            (None, false) => say(&report::text(&plan, &paths, &tier))?,
        }
        let failed = outcomes.iter().flatten().filter(|(_, outcome)| outcome.is_err()).count();
        if failed > 0 {
            return Err(RecoverError::NotRecovered(failed).into());
        }
        if plan.directories.iter().all(|directory| directory.unreadable.is_some()) {
            return Err(RecoverError::NothingReadable.into());
        }
        if is_needed && !self.yes && !self.dry_run { Err(RecoverError::NoConsent.into()) } else { Ok(()) }
    }
}

impl Opened {
    fn all(paths: &[PathBuf]) -> Result<Vec<Self>, Failure> {
        let mut opened: Vec<Self> = Vec::new();
        for path in paths {
            for path in node_paths(path)? {
                // Reject a directory given twice, which would otherwise fail with a misleading "in use" error.
                let is_same = |other: &&Self| fs::canonicalize(&other.path).ok() == fs::canonicalize(&path).ok();
                if let Some(other) = opened.iter().find(is_same) {
                    return Err(RecoverError::SameDirectory { first: other.path.clone(), second: path }.into());
                }
                opened.push(Self::new(&path)?);
            }
        }
        Ok(opened)
    }

    fn new(path: &Path) -> Result<Self, Failure> {
        let locked = DataDirectory::open(path).map_err(|error| match error {
            DataDirectoryError::Locked { path } => RecoverError::NodeRuns { path }.into(),
            DataDirectoryError::NotADirectory { .. }
            | DataDirectoryError::Foreign { .. }
            | DataDirectoryError::Unusable { .. } => Failure::DataDirectory(error),
        })?;
        let identity = identity_file::read_supported(path)?;
        let disk = Disk::new(locked).map_err(|error| Failure::File { path: path.to_owned(), error })?;
        Ok(Self { path: path.to_owned(), disk, identity })
    }
}
