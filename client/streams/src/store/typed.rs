//! The typed keys and values of a store, and ranges of its keys.
//!
//! A stored value is a big-endian timestamp followed by the codec's bytes. A null value has no bytes, and the
//! complement of its timestamp.

use std::ops::{Bound, RangeBounds};

use kauri_client::Bytes;

use crate::{
    BoxError, Codec, Error, Result, Store,
    codec::{decode, split_i64},
    task::State,
    topology::StoreId,
};

/// The limit of an encoded key. It leaves room for prefixes below the 65,535 bytes that a storage allows.
const KEY_BYTES_MAX: usize = 60_000;

/// The keys from `from` to before `to`. The default is all keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyRange {
    pub(crate) from: Vec<u8>,
    pub(crate) to: Option<Vec<u8>>,
}

impl KeyRange {
    pub(crate) fn between(from: impl Into<Vec<u8>>, to: impl Into<Vec<u8>>) -> Self {
        Self { from: from.into(), to: Some(to.into()) }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.to.as_ref().is_some_and(|to| *to <= self.from)
    }

    /// The least key that is greater than `key`.
    pub(crate) fn after(key: &[u8]) -> Vec<u8> {
        [key, &[0]].concat()
    }

    /// The least key that is greater than all keys with this prefix.
    pub(crate) fn end_of_prefix(prefix: &[u8]) -> Vec<u8> {
        let last = prefix.iter().rposition(|byte| *byte < u8::MAX).expect("a key prefix has a tag byte below 0xff");
        [&prefix[..last], &[prefix[last] + 1]].concat()
    }
}

impl<K: Codec, V: Codec> Store<K, V> {
    pub(crate) fn encode_key(&self, key: &K::Item) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        K::encode(key, &mut bytes).map_err(|error| self.unwritable(&error))?;
        match bytes.len() {
            ..=KEY_BYTES_MAX => Ok(bytes),
            length => {
                Err(self.unwritable(&format!("a key has {length} bytes, and the limit is {KEY_BYTES_MAX}").into()))
            }
        }
    }

    pub(crate) fn encode_range(&self, keys: impl RangeBounds<K::Item>) -> Result<KeyRange> {
        let after = |key| Ok::<_, Error>(KeyRange::after(&self.encode_key(key)?));
        let from = match keys.start_bound() {
            Bound::Included(key) => self.encode_key(key)?,
            Bound::Excluded(key) => after(key)?,
            Bound::Unbounded => Vec::new(),
        };
        let to = match keys.end_bound() {
            Bound::Included(key) => Some(after(key)?),
            Bound::Excluded(key) => Some(self.encode_key(key)?),
            Bound::Unbounded => None,
        };
        Ok(KeyRange { from, to })
    }

    pub(crate) fn encode_value(&self, value: &V::Item, timestamp: i64) -> Result<Bytes> {
        let is_null = V::is_null(value);
        let mut bytes = Vec::with_capacity(16);
        bytes.extend(if is_null { !timestamp } else { timestamp }.to_be_bytes());
        if !is_null {
            V::encode(value, &mut bytes).map_err(|error| self.unwritable(&error))?;
        }
        Ok(bytes.into_boxed_slice().into())
    }

    pub(crate) fn decode_key(&self, bytes: &[u8]) -> Result<K::Item> {
        K::decode(bytes).map_err(|error| self.unreadable(&error))
    }

    /// The value and its timestamp.
    pub(crate) fn decode_value(&self, bytes: &[u8]) -> Result<(V::Item, i64)> {
        let decoded = split_i64(bytes)
            .and_then(|(stamp, rest)| Ok((decode::<V>((stamp >= 0).then_some(rest))?, stamp.max(!stamp))));
        decoded.map_err(|error| self.unreadable(&error))
    }

    pub(crate) fn decode_entry(&self, key: &[u8], value: &[u8]) -> Result<(K::Item, V::Item)> {
        Ok((self.decode_key(key)?, self.decode_value(value)?.0))
    }

    pub(crate) fn unreadable(&self, error: &BoxError) -> Error {
        let advice = "if its types or its operator have changed, undo that, rename the store, or reset the application";
        Error::Function(format!("an entry of store {} is malformed: {error}; {advice}", self.name()))
    }

    fn unwritable(&self, error: &BoxError) -> Error {
        Error::Function(format!("an entry of store {} cannot be encoded: {error}", self.name()))
    }
}

/// A store as its operator uses it.
pub(crate) struct Typed<K, V> {
    pub(crate) id: StoreId,
    store: Store<K, V>,
}

impl<K: Codec, V: Codec> Typed<K, V> {
    pub(crate) fn new(id: StoreId, store: Store<K, V>) -> Self {
        Self { id, store }
    }

    /// The value of an encoded key, and its timestamp.
    pub(crate) fn get(&self, state: &mut State, key: &[u8]) -> Result<Option<(V::Item, i64)>> {
        state.store(self.id).get(key)?.map(|bytes| self.decode_value(&bytes)).transpose()
    }

    pub(crate) fn put(&self, state: &mut State, key: Vec<u8>, value: &V::Item, timestamp: i64) -> Result<()> {
        state.store(self.id).put(key, Some(self.encode_value(value, timestamp)?));
        Ok(())
    }

    pub(crate) fn delete(&self, state: &mut State, key: Vec<u8>) {
        state.store(self.id).put(key, None);
    }
}

impl<K, V> std::ops::Deref for Typed<K, V> {
    type Target = Store<K, V>;

    fn deref(&self) -> &Store<K, V> {
        &self.store
    }
}

impl<K, V: Codec> Clone for Typed<K, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<K, V: Codec> Copy for Typed<K, V> {}
