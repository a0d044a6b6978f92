//! The newest offset of every key in a stretch of a log.
//!
//! Keys are kept whole: two of them are never taken for one, whatever somebody chose them to be. What that costs is
//! counted, and whoever adds to it stops in time.

use std::collections::BTreeMap;

/// What a key costs beside its bytes: its place in the tree and its allocation.
const KEY_OVERHEAD_BYTES: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Keys {
    newest: BTreeMap<Box<[u8]>, i64>,
    bytes: usize,
}

impl Keys {
    /// A record with this key is at `offset`.
    pub(super) fn note(&mut self, key: &[u8], offset: i64) {
        if let Some(newest) = self.newest.get_mut(key) {
            *newest = offset.max(*newest);
            return;
        }
        self.bytes += key.len() + KEY_OVERHEAD_BYTES;
        self.newest.insert(key.into(), offset);
    }

    pub(super) fn merge(&mut self, other: Self) {
        other.newest.into_iter().for_each(|(key, offset)| self.note(&key, offset));
    }

    /// Whether a later record has the same key.
    pub(super) fn has_newer(&self, key: &[u8], offset: i64) -> bool {
        self.newest.get(key).is_some_and(|newest| *newest > offset)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}
