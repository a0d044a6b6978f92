//! The writes of the open transaction to one partition of a store.
//!
//! Invariant: reads see the writes, and the storage sees none of them before [`Overlay::commit`].

use std::{
    collections::{BTreeMap, btree_map},
    ops::Bound,
};

use kauri_client::Bytes;

use super::{Checkpoint, Entry, KeyRange, StorePartition};
use crate::Result;

/// The memory that an entry takes beside its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 128;
/// How many entries expire in one step, so that a large window does not outlast the transaction.
const EXPIRED_MAX: usize = 1000;
/// Keys that expire begin with a small tag or a timestamp, so they are less than this one.
pub(crate) const EXPIRING_END: [u8; 1] = [0x80];

pub(crate) struct Overlay {
    committed: StorePartition,
    checkpoint: Checkpoint,
    writes: BTreeMap<Vec<u8>, Option<Bytes>>,
    bytes: usize,
    /// What the writes since the last `keep` have replaced in `writes`, oldest first.
    undo: Vec<(Vec<u8>, Option<Option<Bytes>>)>,
    /// Ranges that are known to have no entries, as start and end. They spare `expire` a search through tombstones.
    empty: Vec<(&'static [u8], Vec<u8>)>,
}

/// The first entries of a range. There may be none although more follow.
pub(crate) struct Page {
    pub(crate) entries: Vec<Entry>,
    pub(crate) rest: Option<KeyRange>,
}

impl Overlay {
    pub(crate) fn new(committed: StorePartition, checkpoint: Checkpoint) -> Self {
        Self { committed, checkpoint, writes: BTreeMap::new(), bytes: 0, undo: Vec::new(), empty: Vec::new() }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.writes.get(key).map_or_else(|| self.committed.get(key), |value| Ok(value.clone()))
    }

    /// Looks at `limit` committed entries and `limit` writes at most.
    pub(crate) fn page(&self, range: &KeyRange, limit: usize) -> Result<Page> {
        if range.is_empty() {
            return Ok(Page { entries: Vec::new(), rest: None });
        }
        let committed = self.committed.range(range, limit)?.into_iter().map(|(key, value)| (key, Some(value)));
        let to = range.to.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let written = self.writes.range::<[u8], _>((Bound::Included(&*range.from), to)).take(limit);
        let mut merged: BTreeMap<_, _> = committed.collect();
        merged.extend(written.map(|(key, value)| (key.clone(), value.clone())));
        // Only the first `limit` keys are certain to be complete: either side may have more behind its last one.
        let rest =
            merged.keys().nth(limit - 1).map(|last| KeyRange { from: KeyRange::after(last), to: range.to.clone() });
        let entries = merged.into_iter().take(limit).filter_map(|(key, value)| Some((key, value?))).collect();
        Ok(Page { entries, rest })
    }

    /// Visits all entries of a range in order.
    pub(crate) fn scan(&self, range: KeyRange, mut visit: impl FnMut(Entry) -> Result<()>) -> Result<()> {
        let mut rest = Some(range);
        while let Some(range) = rest {
            let page = self.page(&range, 1000)?;
            page.entries.into_iter().try_for_each(&mut visit)?;
            rest = page.rest;
        }
        Ok(())
    }

    /// Deletes and returns the first entries with `from <= key < to`. Also returns whether more may follow.
    pub(crate) fn expire(&mut self, from: &'static [u8], to: &[u8]) -> Result<(Vec<Entry>, bool)> {
        let first = self.empty.iter().find(|(start, _)| *start == from).map_or(from, |(_, end)| end);
        if first >= to {
            return Ok((Vec::new(), false));
        }
        let Page { entries, rest } = self.page(&KeyRange::between(first, to), EXPIRED_MAX)?;
        let has_more = rest.is_some();
        let rest = if has_more { rest } else { self.page(&KeyRange::between(to, EXPIRING_END), 1)?.rest };
        // `from` is the key after the last one that was seen, and that one may still exist.
        let next = rest.map_or(EXPIRING_END.into(), |rest| rest.from[..rest.from.len() - 1].to_vec());
        entries.iter().for_each(|(key, _)| self.put(key.clone(), None));
        self.empty.retain(|(start, _)| *start != from);
        self.empty.push((from, next));
        Ok((entries, has_more))
    }

    /// `None` deletes the key.
    pub(crate) fn put(&mut self, key: Vec<u8>, value: Option<Bytes>) {
        for (start, end) in &mut self.empty {
            if value.is_some() && **start <= *key && key < *end {
                end.clone_from(&key);
            }
        }
        let replaced = self.replace(key.clone(), Some(value));
        self.undo.push((key, replaced));
    }

    /// Makes the writes so far safe from [`Overlay::undo`].
    pub(crate) fn keep(&mut self) {
        self.undo.clear();
    }

    pub(crate) fn undo(&mut self) {
        self.empty.clear();
        while let Some((key, write)) = self.undo.pop() {
            self.replace(key, write);
        }
    }

    /// The last write to each key.
    pub(crate) fn writes(&self) -> btree_map::Iter<'_, Vec<u8>, Option<Bytes>> {
        self.writes.iter()
    }

    /// An estimate of the memory that the writes take; zero only if there are none.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// An offset that the changelog will have reached once the writes are committed.
    pub(crate) fn least_changelog_end(&self) -> i64 {
        self.checkpoint.position + i64::from(!self.writes.is_empty())
    }

    /// Moves the writes into the storage. `last_offset` is that of the last one in the changelog, if it is known.
    pub(crate) fn commit(&mut self, last_offset: Option<i64>, wall_ms: i64) -> Result<()> {
        if self.writes.is_empty() {
            return Ok(());
        }
        // An older checkpoint is safe: a restore applies the same writes again.
        if let Some(offset) = last_offset {
            self.checkpoint = Checkpoint { position: offset + 1, current_at: wall_ms, ..self.checkpoint };
        }
        self.bytes = 0;
        self.committed.commit(std::mem::take(&mut self.writes), self.checkpoint)
    }

    fn replace(&mut self, key: Vec<u8>, write: Option<Option<Bytes>>) -> Option<Option<Bytes>> {
        let fixed = ENTRY_OVERHEAD_BYTES + key.len();
        let bytes =
            |write: &Option<Option<Bytes>>| write.as_ref().map_or(0, |it| fixed + it.as_ref().map_or(0, Bytes::len));
        self.bytes += bytes(&write);
        let replaced = match write {
            Some(value) => self.writes.insert(key, value),
            None => self.writes.remove(&key),
        };
        self.bytes -= bytes(&replaced);
        replaced
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;
    use crate::store::{Memory, Storage};

    proptest! {
        #[test]
        fn reads_equal_a_map_through_commits_undos_and_expiry(
            steps in prop::collection::vec((0..10u8, prop::collection::vec(prop_oneof![0..2u8, 254..=255u8], 0..3)), 0..80),
            limit in 1..5usize,
        ) {
            let storage: Arc<dyn Storage> = Arc::new(Memory::default());
            let [before, own, after] = [254, 255, 256].map(|partition| StorePartition::new(&storage, "s", partition));
            for neighbour in [before, after] {
                neighbour.commit([(vec![], Some(Bytes::new()))], Checkpoint::default()).unwrap();
            }
            let mut overlay = Overlay::new(own, Checkpoint::default());
            let (mut model, mut kept) = (BTreeMap::new(), BTreeMap::new());
            for (number, (action, key)) in steps.into_iter().enumerate() {
                match action {
                    0 | 1 => {
                        overlay.keep();
                        kept = model.clone();
                        if action == 0 {
                            overlay.commit(None, 0).unwrap();
                        }
                    }
                    2 => {
                        overlay.undo();
                        model = kept.clone();
                    }
                    3 => {
                        let to = key.min(EXPIRING_END.into());
                        let later = model.split_off(&to);
                        let expected = Vec::from_iter(std::mem::replace(&mut model, later));
                        prop_assert_eq!(overlay.expire(&[], &to).unwrap(), (expected, false));
                        continue;
                    }
                    4 | 5 => {
                        model.remove(&key);
                        overlay.put(key.clone(), None);
                    }
                    _ => {
                        model.insert(key.clone(), Bytes::from(number.to_string()));
                        overlay.put(key.clone(), Some(number.to_string().into()));
                    }
                }
                let (mut seen, mut rest) = (Vec::new(), Some(KeyRange::default()));
                while let Some(range) = rest {
                    let page = overlay.page(&range, limit).unwrap();
                    seen.extend(page.entries);
                    rest = page.rest;
                }
                prop_assert_eq!(seen, Vec::from_iter(model.clone()));
                prop_assert_eq!(overlay.get(&key).unwrap(), model.get(&key).cloned());
                prop_assert_eq!(overlay.bytes() == 0, overlay.writes().len() == 0);
            }
        }
    }
}
