//! What the stores need of the memory, of the disk, and of the failing disk of Kauri's own simulation.
#![cfg_attr(not(feature = "simulated-disk"), expect(unreachable_pub, reason = "only that feature exports it"))]

use kauri_client::Bytes;

use crate::BoxError;

/// A key and its value.
pub type Entry = (Vec<u8>, Bytes);
/// A key and its new value; `None` deletes the key.
pub type Write = (Vec<u8>, Option<Bytes>);

/// An ordered map that holds the local state of one instance.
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
