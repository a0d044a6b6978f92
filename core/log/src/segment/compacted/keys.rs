//! The newest offset of every key in a range of a log.
//!
//! A key is represented by its 128-bit SipHash under a secret that each pass draws anew. Producers therefore cannot
//! choose keys that collide, and the chance of a collision among a billion keys is below 10^-20.

use std::fmt;

use siphasher::sip128::SipHasher24;

/// The size of an [`Entry`], in memory and in the scratch file.
pub(super) const ENTRY_BYTES: usize = 24;

pub(super) type Digest = [u64; 2];
/// A record: its key and its offset.
pub(super) type Entry = (Digest, i64);

pub(super) fn digest(secret: &[u8; 16], key: &[u8]) -> Digest {
    SipHasher24::new_with_key(secret).hash(key).as_u64().into()
}

/// How many keys a [`Keys`] holds in this much memory.
pub(super) fn capacity(bytes: usize) -> usize {
    (bytes / ENTRY_BYTES * 3 / 4).max(1)
}

/// A hash table with linear probing, at most three quarters full. `HashMap` would round its size up to a power of two.
#[derive(Default)]
pub(super) struct Keys {
    /// The digest, and the offset plus one. A free slot is all zeros, so the OS allocates only the pages in use.
    slots: Vec<[u64; 3]>,
    len: usize,
}

impl Keys {
    /// Makes room for this many keys in total.
    pub(super) fn reserve(&mut self, keys: usize) {
        let slots = keys + keys / 3 + 1;
        if slots <= self.slots.len() {
            return;
        }
        for slot in std::mem::replace(&mut self.slots, vec![[0; 3]; slots]).into_iter().filter(|slot| slot[2] != 0) {
            let slot_index = self.slot_index([slot[0], slot[1]]);
            self.slots[slot_index] = slot;
        }
    }

    /// Inserts a record, in offset order. Returns the previous offset of its key.
    pub(super) fn track(&mut self, (digest, offset): Entry) -> Option<i64> {
        if self.len + self.len / 3 + 1 >= self.slots.len() {
            self.reserve(2 * self.len + 1);
        }
        let slot_index = self.slot_index(digest);
        let before = std::mem::replace(&mut self.slots[slot_index], [digest[0], digest[1], offset.cast_unsigned() + 1]);
        self.len += usize::from(before[2] == 0);
        before[2].checked_sub(1).map(u64::cast_signed)
    }

    /// Whether a later record has the same key.
    pub(super) fn has_newer(&self, (digest, offset): Entry) -> bool {
        self.len > 0 && self.slots[self.slot_index(digest)][2] > (offset + 1).cast_unsigned()
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The slot of the key, or the free one that it would get.
    fn slot_index(&self, digest: Digest) -> usize {
        let mut slot_index = ((u128::from(digest[0]) * self.slots.len() as u128) >> 64) as usize;
        loop {
            let [first, second, offset] = self.slots[slot_index];
            if offset == 0 || [first, second] == digest {
                return slot_index;
            }
            slot_index = if slot_index + 1 == self.slots.len() { 0 } else { slot_index + 1 };
        }
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} keys", self.len)
    }
}
