//! Backups of a cluster in a [`Store`], and restores out of it. docs/design/backups.md explains the decisions.
//!
//! A backup copies from a [`Source`](crate::Source), and a restore into a [`Destination`](crate::Destination). So
//! batches keep their offsets and bytes, as in a mirror.
//!
//! Invariant: a name in the store never gets other content, and a catalog is written after all that it names.

mod barrier;
mod catalog;
mod create;
mod cut;
mod expiry;
mod format;
mod inventory;
mod names;
mod repository;
mod restore;
#[cfg(test)]
mod tests;

use kauri_protocol::wire::Str;

pub use self::{
    catalog::{Catalog, PartitionCopy, TopicCopy},
    create::{CreateOptions, Created},
    expiry::Expired,
    format::Defect,
    inventory::{Damage, Verified},
    names::Run,
    repository::{Clock, Repository, Store, StoreError},
    restore::{Plan, PlannedTopic, RestoreOptions, Selection, Stage},
};

pub type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Cluster(#[from] crate::Error),
    #[error("the store: {what} {name}: {}", .error.message)]
    Store { what: &'static str, name: String, error: StoreError },
    #[error("{name} {defect}")]
    Unreadable { name: String, defect: Defect },
    #[error(
        "nothing was changed: this location holds backups of cluster {stored}, and the cluster is {connected}; give each \
         cluster a location of its own"
    )]
    OtherCluster { stored: Str, connected: Str },
    #[error(
        "this location has no backup of that time and with those topics; `kauri backup list --json` shows what it has"
    )]
    NoBackup,
    #[error("no backup was made, because this run was unlocked while it ran; run it again")]
    Unlocked,
    #[error("interrupted before the backup was complete; the same command goes on from here")]
    Interrupted,
    /// One sentence for each partition.
    #[error("no backup was made; the next run keeps what was copied:\n  {}", .0.join("\n  "))]
    NotBackedUp(Vec<String>),
    /// One sentence for each reason.
    #[error(
        "some topics are incomplete, and take no writes:\n  {}\nRemove the cause and run the same command again. Or \
         accept a topic as it is, with `kauri mirror promote --force --yes --topics NAME`",
        .0.join("\n  ")
    )]
    NotRestored(Vec<String>),
    #[error("the backup has expired during the restore; delete its unfinished topics, and restore a newer one")]
    Expired,
}

/// What long work tells its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event<'a> {
    /// A sentence for the operator.
    Warning(&'a str),
    /// After each object: the bytes of batches so far, and how many partitions are done. A verification counts objects.
    Progress { bytes: u64, done: usize, all: usize },
}

/// How a sentence names a partition.
fn partition_label(topic: &str, partition: i32) -> String {
    format!("partition {partition} of topic {topic}")
}
