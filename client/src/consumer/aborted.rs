//! Tells which batches of a fetch response belong to aborted transactions (KIP-98).
//!
//! The broker names each aborted transaction by its producer and first offset, and its marker in the log ends it.

use std::collections::{BTreeSet, VecDeque};

use kauri_protocol::{
    messages::fetch::AbortedTransaction,
    records::{BatchError, BatchView},
};

/// The aborted transactions of one partition in one fetch response.
#[derive(Debug)]
pub struct AbortedFilter {
    /// Those that have not begun yet, by first offset.
    ahead: VecDeque<AbortedTransaction>,
    /// The producers of those that have begun and not ended.
    producers: BTreeSet<i64>,
}

impl AbortedFilter {
    /// Takes the aborted transactions of one partition in a fetch response, in any order.
    pub fn new(mut aborted: Vec<AbortedTransaction>) -> Self {
        aborted.sort_by_key(|aborted| aborted.first_offset);
        Self { ahead: aborted.into(), producers: BTreeSet::new() }
    }

    /// Whether the batch holds aborted records. It must get every batch in order, markers too.
    ///
    /// # Errors
    /// If a marker is malformed, or takes more than `limit_bytes` uncompressed.
    pub fn hides(&mut self, batch: &BatchView, limit_bytes: usize) -> Result<bool, BatchError> {
        let header = batch.header();
        while self.ahead.front().is_some_and(|aborted| aborted.first_offset <= header.last_offset()) {
            self.producers.extend(self.ahead.pop_front().map(|aborted| aborted.producer_id));
        }
        if header.attributes.is_control() {
            if let Some(record) = batch.records(limit_bytes)?.next()
                && record?.key.as_deref().is_some_and(is_abort_marker)
            {
                self.producers.remove(&header.producer.id);
            }
            return Ok(false);
        }
        Ok(header.attributes.is_transactional() && self.producers.contains(&header.producer.id))
    }
}

/// The key of a marker: version, then 0 for an abort or 1 for a commit, 16 bits each.
fn is_abort_marker(key: &[u8]) -> bool {
    matches!(key, [_, _, 0, 0, ..])
}
