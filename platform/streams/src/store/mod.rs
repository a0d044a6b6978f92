//! Local state: one ordered map of bytes for the instance, and its division into the partitions of stores.
//!
//! Invariant: the [`Storage`] holds only what a committed transaction has written to a changelog. Each partition of a
//! store has a [`Checkpoint`], which changes in the same atomic write as its entries.

#[cfg(feature = "disk")]
pub(crate) mod disk;
mod memory;
mod overlay;
mod partition;
mod short;
mod typed;

use kauri_client::Bytes;

pub(crate) use self::{
    memory::Memory,
    overlay::{Overlay, TIMES_END},
    partition::{Checkpoint, StorePartition, instance_id, new_instance_id},
    typed::{Entries, KEY_BYTES_MAX, KeyRange, Typed, split_value},
};
use crate::BoxError;

/// A key and its value.
pub type Entry = (Vec<u8>, Bytes);
/// A key and its new value; `None` deletes the key.
pub type Write = (Vec<u8>, Option<Bytes>);

/// An ordered map that holds the local state of one instance; see [`App::storage`](crate::App::storage).
///
/// It is a cache of the changelogs. After a crash it may return to any earlier commit, or be empty. It must never show
/// a commit in part, or without the commits before it. Keys have 1 to 65,535 bytes, and never begin with a zero.
pub trait Storage: Send + Sync + 'static {
    /// The value that the last commit left for this key, if any.
    ///
    /// # Errors
    /// Fails if the state is unreadable or damaged. [`Storage::clear`] tells what follows.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, BoxError>;

    /// The first `limit` entries with `from <= key < to`, in ascending order. `from` is less than `to`.
    ///
    /// # Errors
    /// As [`Storage::get`].
    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Entry>, BoxError>;

    /// Applies all writes atomically. No key occurs twice.
    ///
    /// # Errors
    /// Fails if the state cannot be written. [`Storage::clear`] tells what follows.
    fn commit(&self, writes: Vec<Write>) -> Result<(), BoxError>;

    /// Becomes empty after another method has failed, so that the state is restored from the changelogs. By default the
    /// application stops instead.
    ///
    /// # Errors
    /// Fails if the storage cannot become empty. The application then stops.
    fn clear(&self) -> Result<(), BoxError> {
        Err("this storage cannot be cleared".into())
    }
}
